//! The data of the campus page's chart: how many GPUs and CPUs jobs held during the last day.
//!
//! A GPU that several jobs share counts once, as it does in the page's tiles.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use gpun_core::{
    NodeId, State, TimeMs,
    authz::{Call, Caller},
    gpu::GPUS_MAX,
    job::Job,
    layout::GPU,
};
use gpun_proto::pb;

use super::{Json, JsonResult, LoggedIn, types};
use crate::{
    api::{Error, blocking, read::records::Visibility, service::Service},
    log::propose::clock_now,
};

/// The chart has this many steps, which cover one day.
const STEPS: usize = 96;
const STEP_MS: u64 = 900_000;
const CACHE_TIME: Duration = Duration::from_secs(60);

pub(super) async fn usage(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::UseDashboard)?;
    let compute = compute_usage(&browser.service, &browser.caller);
    Ok(Json::of(&browser.http.page_cache.usage.get((), CACHE_TIME, compute).await?))
}

/// Sums up the records of all jobs of the last day. The result names no job, so all callers share it.
async fn compute_usage(service: &Service, caller: &Caller) -> Result<types::Usage, Error> {
    let now = clock_now();
    let state = service.view();
    let start = TimeMs(now.0.saturating_sub(STEPS as u64 * STEP_MS));
    let request = pb::ListRecordsRequest { from_ms: start.0, until_ms: now.0, duplicates: true, ..Default::default() };
    let (_slot, records) = service.open_records(caller, request, Visibility::All).await?;
    blocking(move || {
        let mut holdings = Holdings::default();
        records.visit_unsorted(|record| holdings.add_attempt(&state, &record.view.job, start..now))?;
        let gpus = Steps::of(&holdings.distinct_gpus());
        let cpus = Steps::of(&holdings.cpus);
        let mut usage = types::Usage {
            start: start.as_s(),
            step: STEP_MS / 1000,
            gpus: gpus.means,
            cpus: cpus.means,
            gpu_peaks: gpus.peaks,
            cpu_peaks: cpus.peaks,
            gpus_total: 0,
            cpus_total: 0,
        };
        for node in state.nodes().filter(|node| !node.is_gone()) {
            usage.gpus_total += u64::from(node.gres_count(GPU, None));
            usage.cpus_total += u64::from(node.inventory.cpus);
        }
        Ok(usage)
    })
    .await?
}

/// How an amount that jobs hold changes over time. The keys are milliseconds since the first step began.
#[derive(Default)]
struct AmountChanges(BTreeMap<u64, i64>);

impl AmountChanges {
    fn hold(&mut self, span: &Range<u64>, amount: i64) {
        *self.0.entry(span.start).or_default() += amount;
        *self.0.entry(span.end).or_default() -= amount;
    }

    /// Returns the spans in which something is held, in order and each with the amount.
    fn spans(&self) -> Vec<(Range<u64>, u64)> {
        let mut spans = Vec::new();
        let mut amount: i64 = 0;
        let mut since = 0;
        for (at, change) in &self.0 {
            if amount > 0 {
                spans.push((since..*at, amount as u64));
            }
            amount += change;
            since = *at;
        }
        spans
    }
}

#[derive(Default)]
struct Holdings {
    cpus: AmountChanges,
    /// The number of jobs on each GPU, by its node and its position there.
    jobs_by_gpu: BTreeMap<(NodeId, u32), AmountChanges>,
}

impl Holdings {
    fn add_attempt(&mut self, state: &State, job: &Job, day: Range<TimeMs>) {
        let Some(run) = &job.run else { return };
        let from = run.placed.max(day.start);
        let until = job.ended.unwrap_or(day.end).min(day.end);
        if from >= until {
            return;
        }
        let span = from.0 - day.start.0..until.0 - day.start.0;
        for alloc in &run.allocs {
            self.cpus.hold(&span, alloc.cpus.len() as i64);
            let Some(node) = state.node(alloc.node) else { continue };
            for position in node.inventory.gpus_used(&alloc.gres).iter().take(GPUS_MAX as usize) {
                self.jobs_by_gpu.entry((node.id, position)).or_default().hold(&span, 1);
            }
        }
    }

    fn distinct_gpus(&self) -> AmountChanges {
        let mut gpus = AmountChanges::default();
        for (span, _) in self.jobs_by_gpu.values().flat_map(AmountChanges::spans) {
            gpus.hold(&span, 1);
        }
        gpus
    }
}

/// The mean and the highest amount in each step.
struct Steps {
    means: Vec<f64>,
    peaks: Vec<u64>,
}

impl Steps {
    /// The changes must lie within the day.
    fn of(changes: &AmountChanges) -> Self {
        let mut steps = Self { means: vec![0.0; STEPS], peaks: vec![0; STEPS] };
        for (span, amount) in changes.spans() {
            for step in span.start / STEP_MS..span.end.div_ceil(STEP_MS) {
                let overlap_ms = span.end.min((step + 1) * STEP_MS) - span.start.max(step * STEP_MS);
                let index = step as usize;
                steps.means[index] += overlap_ms as f64 * amount as f64 / STEP_MS as f64;
                steps.peaks[index] = steps.peaks[index].max(amount);
            }
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_counts_in_the_mean_by_its_part_of_the_step_and_in_the_peak_in_full() {
        let day_ms = STEPS as u64 * STEP_MS;
        let mut changes = AmountChanges::default();
        changes.hold(&(450_000..2_025_000), 4);
        changes.hold(&(900_000..day_ms), 1);
        changes.hold(&(day_ms - 1000..day_ms), 8);
        let steps = Steps::of(&changes);
        assert_eq!(steps.means[..4], [2.0, 5.0, 2.0, 1.0]);
        assert_eq!(steps.peaks[..4], [4, 5, 5, 1]);
        assert_eq!(steps.peaks[STEPS - 1], 9);
    }

    #[test]
    fn a_gpu_that_jobs_share_or_hand_over_counts_once() {
        let mut holdings = Holdings::default();
        for (position, span) in [(0, 0..20), (0, 10..30), (0, 30..40), (1, 35..40)] {
            holdings.jobs_by_gpu.entry((NodeId(1), position)).or_default().hold(&span, 1);
        }
        assert_eq!(Steps::of(&holdings.distinct_gpus()).peaks[0], 2);
        let held_ms: u64 = holdings.distinct_gpus().spans().iter().map(|(span, n)| (span.end - span.start) * n).sum();
        assert_eq!(held_ms, 45);
    }
}
