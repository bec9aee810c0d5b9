//! Serves jobs in which people work: tells their terminals when the job ends, and measures whether a session is idle.

use std::collections::BTreeMap;
use std::time::Duration;

use gpun_init::ssh_files::{self, JobStay};
use gpun_node::Now;
use gpun_node::agent::Key;
use gpun_node::idle::Work;

use super::{Daemon, NodeEvent, now};
use crate::gpu::monitor;
use crate::sys::Linux;

/// Remembers what has been done for each running job. All times are on the boot clock.
#[derive(Default)]
pub(super) struct Sessions {
    /// The end that was last written for the job's terminals. `None` means that the job has no time limit.
    announced_end_ms: BTreeMap<Key, Option<u64>>,
    measured_ms: BTreeMap<Key, u64>,
}

impl Daemon {
    /// Announces changed ends, and reports the work of sessions to the node. Returns the time until the next reading.
    pub(super) fn check_sessions(&mut self) -> Option<Duration> {
        let now = now();
        self.announce_ends(now);
        let due = self.take_due_sessions(now.boot_ms);
        let wait = self.time_to_next_reading(now.boot_ms);
        for key in due {
            if let Some(work) = self.read_work(key) {
                self.tell_node(NodeEvent::Worked(key, work));
            }
        }
        wait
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

    /// Reads how much CPU and GPU time a job has used so far.
    fn read_work(&self, key: Key) -> Option<Work> {
        let dir = self.disk.job_dir(key);
        let usage = self.cgroups.usage(&Linux, &dir.read_launch().ok()?.cgroup());
        let gpu = monitor::read_usage(&dir).map_or(0, |used| used.work());
        Some(Work { cpu_us: usage.user_us.saturating_add(usage.sys_us), gpu })
    }
}

/// Converts a time on the boot clock to Unix seconds and to local text, such as `Mon 04 Jan 17:12 CET`.
fn to_wall_clock(boot_ms: u64, now: Now) -> Option<(u64, String)> {
    let unix_s = now.wall.0.saturating_add(boot_ms.saturating_sub(now.boot_ms)) / 1000;
    let timestamp = jiff::Timestamp::from_second(unix_s.try_into().ok()?).ok()?;
    let local = timestamp.to_zoned_datetime(jiff::tz::TimeZone::system());
    Some((unix_s, local.strftime("%a %d %b %H:%M %Z").to_string()))
}
