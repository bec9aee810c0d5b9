//! Pauses jobs before their writes fail on the node's disk, and tells the controller which jobs only seem to run.
//!
//! Sealed jobs and jobs with files in `/tmp` are paused when less than a quarter of the disk's reserve is left. They
//! run on when half of it is free, or leave after ten minutes. The pause does not count against their time limits.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use gpun_core::command::JobEvent;
use gpun_core::shortage::{DISK_PAUSE_S, Stall};
use gpun_node::agent::{Eviction, Held, Key, Stage};
use gpun_proto::EVICTION_GRACE_S;

use super::{Daemon, NodeEvent};
use crate::checkpoint::{saving::handover, saving::sizes, saving::waiting_dump, saving::waiting_save};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Stalls {
    pub is_disk_exhausted: bool,
    paused_since: BTreeMap<Key, Instant>,
    /// Each job's last report on the current stream.
    pub reported: BTreeMap<Key, Option<Stall>>,
}

/// Returns true if a job has been dumped to leave, or has saved its training for that.
fn is_sending_state(held: &Held) -> bool {
    held.done.before_release.is_some()
        || held.training.as_ref().is_some_and(|status| status.have_ranks_saved_to_leave())
}

impl Daemon {
    pub(super) fn evict_for_disk(&mut self, key: Key, eviction: Eviction) {
        // A job that is frozen for its dump writes no more.
        if eviction == Eviction::Killed && handover::is_under_way(&self.disk.job_dir(key)) {
            return;
        }
        tracing::warn!(job = %key, ?eviction, "the disk is full; sending a job away");
        for action in self.node.evict_for_disk(key, eviction) {
            self.carry_out(action);
        }
    }

    /// Has the agent pause the jobs that use an exhausted disk, and evicts them if no room comes. Returns when to call
    /// this again.
    pub(super) fn pause_for_disk(&mut self) -> Option<Duration> {
        let earlier = std::mem::take(&mut self.stalls.paused_since);
        let keys = if self.stalls.is_disk_exhausted { self.node.ledger.keys() } else { Vec::new() };
        for key in keys {
            let is_leaving = self.node.ledger.view.held.get(&key).is_some_and(|held| held.done.disk_eviction.is_some());
            if !self.node.runs(key) || is_leaving || !sizes::uses_node_disk(&self.disk.job_dir(key)) {
                continue;
            }
            let since = earlier.get(&key).copied().unwrap_or_else(Instant::now);
            self.stalls.paused_since.insert(key, since);
            if since.elapsed().as_secs() >= DISK_PAUSE_S {
                self.evict_for_disk(key, Eviction::Saved { within_s: EVICTION_GRACE_S });
            }
        }
        self.node.ledger.view.paused_for_disk = self.stalls.paused_since.keys().copied().collect();
        self.stalls.is_disk_exhausted.then_some(POLL_INTERVAL)
    }

    /// Reports the stalls that have begun or ended. Returns when to call this again.
    pub(super) fn report_stalls(&mut self) -> Option<Duration> {
        let all = &self.node.ledger.view.held;
        self.stalls.reported.retain(|key, _| all.contains_key(key));
        let mut reports = Vec::new();
        let mut wait = None;
        for (&key, held) in all.iter().filter(|(_, held)| !matches!(held.stage, Stage::Ended { .. })) {
            let stall = self.stall_of(key, held);
            // The end of a pause may have been lost with an earlier stream.
            let matters = stall.is_some() || held.done.was_cut_off_ms > 0 || self.stalls.reported.contains_key(&key);
            if matters && self.stalls.reported.insert(key, stall) != Some(stall) {
                reports.push(key.report(JobEvent::Stalled(stall)));
            }
            wait = wait.or(is_sending_state(held).then_some(POLL_INTERVAL));
        }
        if !reports.is_empty() {
            self.tell_node(NodeEvent::Reports(reports));
        }
        wait
    }

    fn stall_of(&self, key: Key, held: &Held) -> Option<Stall> {
        let dir = self.disk.job_dir(key);
        if is_sending_state(held) && (waiting_dump::awaits_depot(&dir) || waiting_save::awaits_depot(&dir)) {
            return Some(Stall::DumpWaits);
        }
        (held.done.frozen && self.stalls.paused_since.contains_key(&key)).then_some(Stall::PausedForDisk)
    }
}
