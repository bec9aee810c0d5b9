//! Tells the controller how large a job a lent node can save within its owner's grace.

use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_core::MemoryMib;
use gpun_core::lending::LendingPolicy;
use gpun_node::policy::grace_s;

use crate::checkpoint::saving::forecast::differs_notably;
use crate::checkpoint::saving::timing;
use crate::policy;

/// How often the node's speeds are read again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The [`gpun_core::node::Inventory::saves_max`] with which a node registers.
pub(super) struct SaveLimit {
    node_dir: PathBuf,
    grace: Duration,
    pub registered: Option<MemoryMib>,
}

impl SaveLimit {
    pub(super) fn read(node_dir: &Path, terms: &LendingPolicy, is_apart: bool) -> Self {
        let grace = Duration::from_secs(grace_s(terms));
        let is_lent = is_apart || policy::is_lent(node_dir, terms);
        let registered = is_lent.then(|| timing::save_speed(node_dir).largest_job(grace));
        Self { node_dir: node_dir.to_owned(), grace, registered }
    }

    /// Returns when measurements have changed the limit enough that the node should register again.
    pub(super) async fn outdated(&self) {
        let Some(registered) = self.registered else { return std::future::pending().await };
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if differs_notably(registered, timing::save_speed(&self.node_dir).largest_job(self.grace)) {
                return;
            }
        }
    }
}
