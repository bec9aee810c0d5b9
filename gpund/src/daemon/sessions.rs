//! Serves jobs in which people work: tells their terminals when the job ends, and measures whether a session is idle.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, SystemTime};

use gpun_core::desired::DesiredJob;
use gpun_init::ssh_files::{self, JobStay};
use gpun_node::Now;
use gpun_node::agent::Key;
use gpun_node::idle::Work;

use super::{Daemon, NodeEvent, now};
use crate::gpu::monitor;
use crate::step::record::StepFiles;
use crate::sys::Linux;

/// How often an unused session is checked for input.
const INPUT_INTERVAL: Duration = Duration::from_secs(1);

/// The same while it gives way. Input from just before the dump has to be seen before the session's files are removed.
const YIELDING_INPUT_INTERVAL: Duration = Duration::from_millis(20);

/// Remembers what has been done for each running job. All times are on the boot clock.
#[derive(Default)]
pub(super) struct Sessions {
    /// The end that was last written for the job's terminals. `None` means that the job has no time limit.
    announced_end_ms: BTreeMap<Key, Option<u64>>,
    measured_ms: BTreeMap<Key, u64>,
    /// The last time of [`ssh_files::INPUT`]. The job can set it, so only its changes count.
    input_stamps: BTreeMap<Key, SystemTime>,
}

impl Daemon {
    /// Announces changed ends, and reports the work of sessions to the node. Returns the time until the next reading.
    pub(super) fn check_sessions(&mut self) -> Option<Duration> {
        let now = now();
        self.announce_ends(now);
        let due = self.take_due_sessions(now.boot_ms);
        let wait = self.time_to_next_reading(now.boot_ms);
        self.check_input(|job| job.is_unused || due.contains(&Key { job: job.job, attempt: job.attempt }));
        for key in due {
            self.report_work(key);
        }
        let jobs = self.node.desired().into_iter().flat_map(|desired| &desired.jobs);
        let unused = jobs.filter(|job| job.is_unused);
        unused.map(|job| if job.gives_way { YIELDING_INPUT_INTERVAL } else { INPUT_INTERVAL }).chain(wait).min()
    }

    /// Tells the node which of the selected sessions have had input, or may have had.
    pub(super) fn check_input(&mut self, is_selected: impl Fn(&DesiredJob) -> bool) {
        let stamps = &mut self.sessions.input_stamps;
        stamps.retain(|key, _| self.node.runs(*key));
        let Some(desired) = self.node.desired() else { return };
        let mut used = Vec::new();
        for job in desired.jobs.iter().filter(|job| job.yield_s.is_some() && is_selected(job)) {
            let key = Key { job: job.job, attempt: job.attempt };
            if !self.node.runs(key) {
                continue;
            }
            let dir = self.disk.job_dir(key);
            let file = dir.run().join(ssh_files::FOLDER).join(ssh_files::INPUT);
            let stamp = fs::symlink_metadata(file).and_then(|metadata| metadata.modified()).ok();
            let has_input = stamp.is_some_and(|stamp| stamps.insert(key, stamp) != Some(stamp));
            // Nobody records the input of `srun`, nor that of an earlier version's SSH server.
            let mut steps = job.steps.iter().map(|step| StepFiles::new(dir.path(), step.step));
            let may_have_input = steps.any(|step| step.is_begun() && (stamp.is_none() || !step.is_connection()));
            if has_input || (may_have_input && !job.gives_way) {
                used.push(key);
            }
        }
        for key in used {
            self.node.note_input(key, now());
        }
    }

    /// Writes the [`JobStay`] of each job that has had a step, if its end has changed.
    fn announce_ends(&mut self, now: Now) {
        let announced = &mut self.sessions.announced_end_ms;
        announced.retain(|key, _| self.node.runs(*key));
        let Some(desired) = self.node.desired() else { return };
        for job in &desired.jobs {
            let key = Key { job: job.job, attempt: job.attempt };
            let has_had_step = announced.contains_key(&key) || (!job.steps.is_empty() && self.node.runs(key));
            if !has_had_step {
                continue;
            }
            let Some(held) = self.node.ledger.view.held.get(&key) else { continue };
            let end_ms = held.end_ms(&held.wish);
            if announced.insert(key, end_ms) == Some(end_ms) {
                continue;
            }
            let end = end_ms.and_then(|end_ms| to_wall_clock(end_ms, now));
            let stay = JobStay { job: job.job.0, node: self.site.node_name.clone(), end };
            let file = self.disk.job_dir(key).run().join(ssh_files::STAY);
            if let Err(error) = gpun_host::file::replace_unsynced(&file, stay.encode().as_bytes(), 0o644) {
                tracing::debug!(job = %key, %error, "cannot announce a job's end time on its terminals");
            }
        }
    }

    /// Returns the sessions whose reading is due, and counts them as read.
    fn take_due_sessions(&mut self, now_ms: u64) -> Vec<Key> {
        let measured = &mut self.sessions.measured_ms;
        measured.retain(|key, _| self.node.runs(*key));
        let mut due = Vec::new();
        for (key, interval_ms) in self.node.sessions() {
            if measured.get(&key).is_none_or(|last_ms| last_ms + interval_ms <= now_ms) {
                measured.insert(key, now_ms);
                due.push(key);
            }
        }
        due
    }

    fn time_to_next_reading(&self, now_ms: u64) -> Option<Duration> {
        let measured = &self.sessions.measured_ms;
        let next_ms = self.node.sessions().filter_map(|(key, interval_ms)| Some(measured.get(&key)? + interval_ms));
        Some(Duration::from_millis(next_ms.min()? - now_ms))
    }

    /// Tells the node how much CPU and GPU time a job has used so far.
    fn report_work(&mut self, key: Key) {
        let dir = self.disk.job_dir(key);
        let Ok(spec) = dir.read_launch() else { return };
        // A session that an earlier version has started must never count as unused.
        if !spec.moves.can_stay_whole {
            self.node.note_input(key, now());
        }
        let usage = self.cgroups.usage(&Linux, &spec.cgroup());
        let gpu = monitor::read_usage(&dir).map_or(0, |used| used.work());
        self.tell_node(NodeEvent::Worked(key, Work { cpu_us: usage.user_us.saturating_add(usage.sys_us), gpu }));
    }
}

/// Converts a time on the boot clock to Unix seconds and to local text, such as `Mon 04 Jan 17:12 CET`.
fn to_wall_clock(boot_ms: u64, now: Now) -> Option<(u64, String)> {
    let unix_s = now.wall.0.saturating_add(boot_ms.saturating_sub(now.boot_ms)) / 1000;
    let timestamp = jiff::Timestamp::from_second(unix_s.try_into().ok()?).ok()?;
    let local = timestamp.to_zoned_datetime(jiff::tz::TimeZone::system());
    Some((unix_s, local.strftime("%a %d %b %H:%M %Z").to_string()))
}
