//! Compares the time that saving each job would take with the grace of the machine's owner.
//!
//! Any node forecasts a drain when its owner asks. A lent one also measures its disk and its jobs' private files in the
//! background, and tells the jobs that could not be saved in time.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use gpun_core::MemoryMib;
use gpun_core::command::JobEvent;
use gpun_core::grace::SlowSave;
use gpun_host::log::Discard as _;
use gpun_node::agent::{Held, Key, Stage};
use gpun_node::shimlink::ShimCommand;
use gpun_proto::EVICTION_GRACE_S;
use gpun_proto::pb::OwnerAnswer;

use super::{Daemon, NodeEvent};
use crate::checkpoint::saving::forecast::{SaveNeed, differs_notably};
use crate::checkpoint::{dump_time, gpu, handled_bytes, saving::handover, saving::sizes, saving::timing};
use crate::container::image;
use crate::disk_use::DiskUse;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::{notice, policy};

const SURVEY_INTERVAL: Duration = Duration::from_secs(5);

/// A survey that a dump delays is tried again this often, so that it fits between frequent periodic checkpoints.
const DELAYED_SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// An unknown disk is measured after the daemon has run for this time, when the machine's boot is over.
const TRIAL_DELAY: Duration = Duration::from_secs(300);

/// An unknown disk is measured earlier if the jobs hold this much memory.
const TRIAL_MEMORY_BYTES: u64 = 1 << 30;

const TRIAL_RETRY_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct GraceWatch {
    started: Instant,
    next_survey: Instant,
    disk_tried: Option<Instant>,
    private_files: BTreeMap<Key, DiskUse>,
    /// Each job's last report to the controller on the current stream. `None` means that the job fits again.
    reported: BTreeMap<Key, Option<SlowSave>>,
}

impl GraceWatch {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            next_survey: now + SURVEY_INTERVAL,
            disk_tried: None,
            private_files: BTreeMap::new(),
            reported: BTreeMap::new(),
        }
    }

    /// Has the next survey report again, because the last stream may have lost messages.
    pub(super) fn forget_reports(&mut self) {
        self.reported.clear();
    }
}

/// The dump that a job would get if all jobs had to leave now.
#[derive(Clone, Copy)]
struct DumpForecast {
    bytes: u64,
    time: Duration,
}

impl Daemon {
    /// Surveys the jobs of a lent node if that is due. Returns the time until the next survey.
    pub(super) fn check_grace(&mut self) -> Option<Duration> {
        if Instant::now() >= self.grace.next_survey {
            self.grace.next_survey = Instant::now() + SURVEY_INTERVAL;
            if self.site.apart || policy::is_lent(&self.site.node_dir, self.lender.policy()) {
                self.survey_jobs();
            }
        }
        self.lender.has_guests().then(|| self.grace.next_survey.saturating_duration_since(Instant::now()))
    }

    fn survey_jobs(&mut self) {
        self.grace.private_files.retain(|key, _| self.node.runs(*key));
        self.grace.reported.retain(|key, _| self.node.runs(*key));
        // While a job is dumped, its memory and the disk are not as they usually are.
        let is_dumping = self.node.ledger.view.held.iter().any(|(key, held)| {
            self.node.runs(*key)
                && (held.done.released_ms.is_some() || handover::is_under_way(&self.disk.job_dir(*key)))
        });
        if is_dumping {
            self.grace.next_survey = Instant::now() + DELAYED_SURVEY_INTERVAL;
            return;
        }
        let forecasts = self.forecast_dumps();
        self.measure_disk_if_due(forecasts.values().map(|forecast| forecast.bytes).fold(0, u64::saturating_add));
        for (key, forecast) in forecasts {
            let dir = self.disk.job_dir(key);
            self.grace.private_files.entry(key).or_default().update(dir.path(), measure_private_files);
            self.judge_job(key, forecast);
        }
    }

    fn measure_disk_if_due(&mut self, memory_bytes: u64) {
        let is_needed = memory_bytes >= TRIAL_MEMORY_BYTES || self.grace.started.elapsed() >= TRIAL_DELAY;
        let is_due = self.grace.disk_tried.is_none_or(|tried| tried.elapsed() >= TRIAL_RETRY_INTERVAL);
        if !is_needed || !is_due || !self.claims.claims().is_empty() {
            return;
        }
        self.grace.disk_tried = Some(Instant::now());
        let node_dir = self.site.node_dir.clone();
        // This is a plain thread, because the daemon would wait for a blocking task of tokio before it exits.
        std::thread::Builder::new()
            .name("disk-speed".to_owned())
            .spawn(move || {
                if let Err(error) = timing::measure_unknown_disk(&node_dir) {
                    tracing::warn!(%error, "cannot measure the disk's speed; retrying in an hour");
                }
            })
            .log_err();
    }

    /// Tells a job once that it could not be saved in time, and keeps the controller's knowledge of that up to date.
    fn judge_job(&mut self, key: Key, forecast: DumpForecast) {
        let Some(held) = self.node.ledger.view.held.get(&key) else { return };
        let grace_s = self.lender.grace_s();
        let reported = self.grace.reported.get(&key).copied();
        let verdict = judge(forecast, allowed_time(held, grace_s), grace_s, reported.flatten());
        let dir = self.disk.job_dir(key);
        let warned_file = dir.entry(JobEntry::SlowSaveTold);
        // A job that saves its training loses little without a dump, so its output is left alone.
        if let Some(slow) = verdict
            && File::create_new(&warned_file).is_ok()
            && !held.is_training()
            && let Ok(spec) = dir.read_launch_outline()
        {
            let warning = format!("it is unlikely to be saved if {} is taken back: {slow}", spec.node_name);
            let text = format!("{}: *** JOB {} AT {{time}}: {warning} ***", spec.signature(), spec.job_id);
            self.send_to_supervisor(key, ShimCommand::Notice { text: notice::expand(&text) });
        }
        if reported != Some(verdict) && (verdict.is_some() || warned_file.exists()) {
            self.grace.reported.insert(key, verdict);
            self.tell_node(NodeEvent::Reports(vec![key.report(JobEvent::SlowSave(verdict))]));
        }
    }

    /// Forecasts the dump of each running job that a drain would dump.
    fn forecast_dumps(&self) -> BTreeMap<Key, DumpForecast> {
        let jobs = self.node.ledger.view.held.iter();
        let needs: BTreeMap<Key, SaveNeed> =
            jobs.filter_map(|(key, held)| Some((*key, self.save_need(*key, held)?))).collect();
        if needs.is_empty() {
            return BTreeMap::new();
        }
        let all: Vec<SaveNeed> = needs.values().copied().collect();
        let speed = timing::save_speed(&self.site.node_dir);
        let mut forecasts = BTreeMap::new();
        for (key, need) in needs {
            forecasts.insert(key, DumpForecast { bytes: need.bytes(), time: speed.time_for(need, &all) });
        }
        forecasts
    }

    /// Returns `None` for a job that does not run, or that is known not to be dumped.
    fn save_need(&self, key: Key, held: &Held) -> Option<SaveNeed> {
        if !matches!(held.stage, Stage::Running { .. }) || held.wish.by_itself || held.done.unsaved {
            return None;
        }
        let dir = self.disk.job_dir(key);
        let spec = dir.read_launch_outline().ok()?;
        if spec.means.criu.is_none() || spec.moves.nodes > 1 || image::why_unsavable(&dir, &spec).is_some() {
            return None;
        }
        let memory_bytes = handled_bytes(&self.cgroups, &spec.cgroup());
        let mut need = SaveNeed { memory_bytes, ..SaveNeed::default() };
        // Memory that has left the GPUs is in the job's own already, but the latest reading may still show it.
        if let Some(given) = &spec.gpus
            && !gpu::is_off(&dir)
        {
            let shares = self.site.gpus.readings().into_iter().flat_map(|reading| reading.jobs);
            need.gpu_bytes = shares.filter(|(job, _)| *job == key.job).map(|(_, share)| share.memory.0 << 20).sum();
            if need.gpu_bytes > 0 {
                need.gpu_bytes_s = given.permit.as_ref().ok()?.bytes_s;
            }
        }
        Some(need)
    }

    /// Adds to an answer for the owner what saving each guest needs, and how long `gpun drain --now` would take.
    pub(super) fn describe_drain(&self, answer: &mut OwnerAnswer) {
        let forecasts = self.forecast_dumps();
        let mut expected = Duration::ZERO;
        let mut limit = Duration::ZERO;
        for guest in answer.guests.iter_mut().filter(|guest| !guest.gone) {
            let key = Key::new(guest.job_id, guest.attempt);
            if !self.node.runs(key) {
                continue;
            }
            let Some(held) = self.node.ledger.view.held.get(&key) else { continue };
            let forecast = forecasts.get(&key);
            if let Some(forecast) = forecast {
                guest.save_ms = Some(forecast.time.as_millis() as u64);
                guest.save_bytes = forecast.bytes;
                guest.exceeds_grace = forecast.time > allowed_time(held, EVICTION_GRACE_S);
                guest.file_bytes = self.grace.private_files.get(&key).and_then(DiskUse::bytes).unwrap_or(0);
                expected = expected.max(forecast.time);
            }
            // The node cannot know how long a job takes to save its own work, or to exit.
            if guest.exceeds_grace || held.is_training() || (forecast.is_none() && held.warning.is_some()) {
                limit = Duration::from_secs(EVICTION_GRACE_S);
            } else if forecast.is_none() {
                let has_parts = held.wish.relays_departure;
                let exit_s = if has_parts { EVICTION_GRACE_S } else { held.wish.kill_wait_s.min(EVICTION_GRACE_S) };
                limit = limit.max(Duration::from_secs(exit_s));
            }
        }
        let drain_time = expected.max(limit).min(Duration::from_secs(EVICTION_GRACE_S));
        answer.drain_ms = Some(drain_time.as_millis() as u64);
        answer.is_drain_ms_a_limit = !limit.is_zero() && limit == drain_time;
    }
}

fn measure_private_files(job_folder: &Path) -> Option<u64> {
    Some(sizes::private_bytes(&JobDir::new(job_folder)))
}

/// Returns how much of a grace the dump of a job may take.
fn allowed_time(held: &Held, grace_s: u64) -> Duration {
    dump_time(Duration::from_secs(held.dump_s(grace_s)))
}

/// Returns what the controller should know of a job, given what it was `told` before. Each change costs an entry in the
/// replicated log, so a job has to fit with a margin before it counts as fitting again, and small changes are ignored.
fn judge(forecast: DumpForecast, allowed: Duration, grace_s: u64, told: Option<SlowSave>) -> Option<SlowSave> {
    if forecast.time <= allowed {
        return told.filter(|told| told.grace_s == grace_s && forecast.time > allowed * 4 / 5);
    }
    let now = SlowSave {
        memory: MemoryMib(forecast.bytes >> 20),
        takes_s: (forecast.time.as_millis() as u64).div_ceil(1000),
        allowed_s: allowed.as_secs(),
        grace_s,
    };
    told.filter(|told| told.grace_s == grace_s && !differs_notably(told.memory, now.memory)).or(Some(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_hears_only_of_notable_changes() {
        // Each row has the job's GiB, of which one takes a second, the grace, and the seconds that are reported.
        let rows = [
            (50, 60, None),
            (70, 60, Some(70)),
            (80, 60, Some(70)),
            (100, 60, Some(100)),
            (55, 60, Some(100)),
            (40, 60, None),
            (55, 60, None),
            (55, 30, Some(55)),
            (55, 60, None),
        ];
        let mut told = None;
        for (nth, (gib, grace_s, expected)) in rows.into_iter().enumerate() {
            let forecast = DumpForecast { bytes: gib << 30, time: Duration::from_secs(gib) };
            told = judge(forecast, Duration::from_secs(grace_s), grace_s, told);
            assert_eq!(told.map(|slow| slow.takes_s), expected, "row {nth}");
        }
    }
}
