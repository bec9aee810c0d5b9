//! Tells the controller of the dumps that wait for the depot, because their jobs seem to run until then.

use std::time::Duration;

use gpun_core::command::JobEvent;
use gpun_core::moves::DUMP_WAITS;
use gpun_node::agent::{Key, Stage};

use super::{Daemon, NodeEvent};
use crate::checkpoint::waiting_dump;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Daemon {
    /// Reports each waiting dump once on a stream. Returns when to call this again.
    pub(super) fn report_waiting_dumps(&mut self) -> Option<Duration> {
        let held = &self.node.ledger.view.held;
        self.reported_dumps.retain(|key| held.contains_key(key));
        let leaving: Vec<Key> = held
            .iter()
            .filter(|(_, held)| held.done.before_release.is_some() && !matches!(held.stage, Stage::Ended { .. }))
            .map(|(key, _)| *key)
            .filter(|key| !self.reported_dumps.contains(key))
            .collect();
        for &key in &leaving {
            if waiting_dump::exists(&self.disk.job_dir(key)) {
                self.reported_dumps.insert(key);
                self.tell_node(NodeEvent::Reports(vec![key.report(JobEvent::NotSaved { why: DUMP_WAITS.to_owned() })]));
            }
        }
        (!leaving.is_empty()).then_some(POLL_INTERVAL)
    }
}
