//! Adds up the machines' daily totals of GPU use by lab, for two periods.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

use gpun_compat::figures::{NO_LAB, history_start};
use gpun_core::{
    State, TimeMs,
    authz::{Caller, Viewer, is_operator},
    gpu_use::{Day, GpuUseRecord, GpuUseView, LabGpuUse, PeriodGpuUse},
    layout::GPU,
    mirror::{Table, decode},
};
use gpun_proto::pb;
use gpun_raft_store::MirrorRead;

use super::{Error, blocking, service::Service};
use crate::{leader::retention, log::propose::clock_now};

impl Service {
    /// Returns `None` if the figures are private.
    pub(crate) async fn gpu_use(
        &self,
        caller: &Caller,
        request: pb::ShowGpuUseRequest,
    ) -> Result<Option<GpuUseView>, Error> {
        let _slot = self.listings.slot(caller.uid()).await?;
        let state = self.fresh_view().await?;
        if !Viewer::new(&state, caller).sees_gpu_use() {
            return Ok(None);
        }
        let now = clock_now();
        let today = Day::of(now);
        // Whoever watches today's total of a small lab grow learns at which hours its people work.
        let sees_today = is_operator(&state, caller.identity());
        let [period, baseline] = choose_days(&request, if sees_today { Day(today.0 + 1) } else { today });
        let hides_today = !sees_today && request.until_ms.is_none();

        let oldest_record = retention::history_size(&self.store).map_err(Error::internal)?.oldest;
        let history = history_start(state.nodes().map(|node| &**node), oldest_record).unwrap_or_default()..now;
        let mirror = self.store.mirror();
        blocking(move || {
            let period = add_up(&state, &*mirror, period, &history)?;
            let baseline = add_up(&state, &*mirror, baseline, &history)?;
            Ok(Some(GpuUseView { period, baseline, hides_today }))
        })
        .await?
    }
}

/// Returns the days of the period and of its baseline. Each has at least one, and none from `limit` on.
fn choose_days(request: &pb::ShowGpuUseRequest, limit: Day) -> [Range<Day>; 2] {
    let day = |ms| Day::nearest(TimeMs(ms)).min(limit);
    let period = at_least_one_day(day(request.from_ms)..request.until_ms.map_or(limit, day));
    let length = period.end.0 - period.start.0;
    let baseline = match (request.baseline_from_ms.map(day), request.baseline_until_ms.map(day)) {
        (Some(start), Some(end)) => start..end,
        (Some(start), None) => start..Day(start.0 + length).min(limit),
        (None, Some(end)) => end.minus(length)..end,
        (None, None) => period.start.minus(length)..period.start,
    };
    [period, at_least_one_day(baseline)]
}

fn at_least_one_day(days: Range<Day>) -> Range<Day> {
    let end = days.end.max(Day(1));
    days.start.min(end.minus(1))..end
}

/// Adds up the records of `days`. The rest of the present machines' time counts as not measured, within `history`.
fn add_up(
    state: &State,
    mirror: &dyn MirrorRead,
    days: Range<Day>,
    history: &Range<TimeMs>,
) -> Result<PeriodGpuUse, Error> {
    let length_ms = days.end.start().min(history.end).0.saturating_sub(days.start.start().max(history.start).0);
    let mut machines = BTreeMap::new();
    for node in state.nodes() {
        let gpus = u64::from(node.gres_count(GPU, None));
        if gpus > 0 {
            let lab = node.inventory.lab.as_deref().unwrap_or(NO_LAB);
            machines.insert(node.name.clone(), PresentMachine { lab, unmeasured_ms: gpus.saturating_mul(length_ms) });
        }
    }

    let mut labs: BTreeMap<String, LabGpuUse> = BTreeMap::new();
    let first_key = days.start.key("");
    let end_key = days.end.key("");
    let mut add_record = |key: &[u8], value: &[u8]| {
        let (Some((_, name)), Ok(record)) = (Day::from_key(key), decode::<GpuUseRecord>(value)) else {
            tracing::error!(?key, "cannot read a total of GPU use; counting its time as not measured");
            return true;
        };
        // An owner may name the lab only when lending begins, after the baseline.
        let mut present_lab = NO_LAB;
        if let Some(machine) = machines.get_mut(name) {
            machine.unmeasured_ms = machine.unmeasured_ms.saturating_sub(record.used.measured_ms);
            present_lab = machine.lab;
        }
        labs.entry(record.lab.unwrap_or_else(|| present_lab.to_owned())).or_default().used.add(&record.used);
        true
    };
    mirror
        .scan(Table::GpuUse as u8, Bound::Included(&first_key), Bound::Excluded(&end_key), &mut add_record)
        .map_err(Error::internal)?;
    for machine in machines.into_values() {
        let row = labs.entry(machine.lab.to_owned()).or_default();
        row.unmeasured_ms = row.unmeasured_ms.saturating_add(machine.unmeasured_ms);
    }
    Ok(PeriodGpuUse { days, labs })
}

struct PresentMachine<'a> {
    lab: &'a str,
    unmeasured_ms: u64,
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        Command, Entry,
        command::ENTRY_VERSION,
        gpu_use::GpuUse,
        mirror::{Discard, encode},
        node::{GresInventory, Inventory},
    };
    use gpun_raft_store::{MemMirror, MirrorBatch};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn periods_are_whole_days_that_the_caller_may_see() {
        let at = |day: u64, hour: u64| (day * 24 + hour) * HOUR_MS;
        let rows = [
            (at(90, 0), None, None, None, [90..100, 80..90]),
            // These are local midnights east and west of Greenwich.
            (at(49, 16), Some(at(60, 5)), None, None, [50..60, 40..50]),
            (at(90, 0), None, Some(at(10, 0)), None, [90..100, 10..20]),
            (at(90, 0), None, None, Some(at(30, 0)), [90..100, 20..30]),
            (at(90, 0), None, Some(at(10, 0)), Some(at(40, 0)), [90..100, 10..40]),
            (at(99, 23), None, None, None, [99..100, 98..99]),
            (u64::MAX, Some(u64::MAX), Some(u64::MAX), None, [99..100, 99..100]),
            (0, Some(0), None, None, [0..1, 0..1]),
        ];
        for (from_ms, until_ms, baseline_from_ms, baseline_until_ms, expected) in rows {
            let request = pb::ShowGpuUseRequest { from_ms, until_ms, baseline_from_ms, baseline_until_ms };
            assert_eq!(choose_days(&request, Day(100)).map(|days| days.start.0..days.end.0), expected, "{request:?}");
        }
    }

    #[test]
    fn time_without_a_record_is_not_measured_and_a_machine_that_has_left_still_counts() {
        let gres = vec![GresInventory { name: GPU.into(), kind: None, count: 2, files: Vec::new() }];
        let memory = gpun_core::MemoryMib(1000);
        let inventory = Inventory { cpus: 1, memory, gres, lab: Some("physics".into()), ..Inventory::default() };
        let commands = vec![Command::RegisterNode { name: "n1".into(), inventory: Box::new(inventory) }];
        let mut state = State::default();
        state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1), commands }, &mut Discard);
        let mut batch = MirrorBatch::new();
        for (day, machine, lab) in
            [(2, "n1", None), (3, "n1", Some("physics")), (3, "gone", Some("bio")), (4, "n1", None)]
        {
            let used = GpuUse { measured_ms: 10 * HOUR_MS, ..GpuUse::default() };
            let record = GpuUseRecord { lab: lab.map(str::to_owned), used };
            batch.put(Table::GpuUse as u8, &Day(day).key(machine), encode(&record));
        }
        let mut mirror = MemMirror::new();
        mirror.write(&batch);

        let sums = add_up(&state, &mirror, Day(0)..Day(4), &(Day(2).start()..Day(9).start())).unwrap();
        let hours = |lab: &str| [sums.labs[lab].used.idle_ms(), sums.labs[lab].unmeasured_ms].map(|ms| ms / HOUR_MS);
        assert_eq!([hours("physics"), hours("bio")], [[20, 76], [10, 0]]);
    }
}
