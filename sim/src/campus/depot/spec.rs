//! The input and the results of a campus run whose jobs are sealed.

use std::collections::BTreeSet;

use crate::message::Ms;

/// The depot of a campus, and what passes through it. Rates are in bytes per second, and of links in each direction.
///
/// Each job on one node is sealed: its states count only once they are in the depot. A job on several nodes cannot be
/// sealed, and saves into a shared folder.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Depot {
    pub link_rate: u64,
    /// The rate of writing and reading together.
    pub disk_rate: u64,
    /// The quota of each user.
    pub user_bytes: u64,
    /// The link of each of [`crate::campus::Campus::machines`].
    pub node_link_rates: Vec<u64>,
    /// The states of each job in [`crate::campus::Campus::work`].
    pub state_sizes: Vec<StateSizes>,
    /// The absences with notice at which the owner shuts her machine down: its index, and the start of the absence.
    pub shutdowns: BTreeSet<(usize, Ms)>,
    /// Lets all uploads run at once, so that a test can show what the queue gains. A real depot has no such setting.
    pub skips_queue: bool,
}

/// The sizes of a job's states, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StateSizes {
    /// A checkpoint of memory.
    pub dump: u64,
    /// A training's save.
    pub save: u64,
}

impl StateSizes {
    pub fn new(dump: u64, save: u64) -> Self {
        Self { dump, save }
    }
}

/// What became of the states of a campus with a [`Depot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DepotOutcome {
    /// Jobs that an owner's return has sent away, and whose last state has arrived or is still being sent.
    pub sent_after_return: u64,
    /// The times of those from her return until they are safe, or else until the end of the period.
    pub median_until_safe: Option<Ms>,
    pub longest_until_safe: Option<Ms>,
    /// The last states of jobs that left a machine, for which their user's quota had no room.
    pub given_up_for_quota: u64,
    /// Likewise, those whose machine was shut down or lost its power while it sent them.
    pub given_up_at_power_off: u64,
    /// Likewise, those that were not on the machine's disk at the end of an owner's grace.
    pub given_up_after_grace: u64,
    /// Periodic states for which the quota had no room beside the share of results.
    pub periodic_refused: u64,
    /// The time that the depot's link would have needed at its full rate for all uploads, and for all downloads.
    pub upload_ms: Ms,
    pub download_ms: Ms,
    /// The time in which either direction of the depot's link slowed transfers down.
    pub link_full_ms: Ms,
    pub disk_full_ms: Ms,
}

impl DepotOutcome {
    pub fn given_up(&self) -> u64 {
        self.given_up_for_quota + self.given_up_at_power_off + self.given_up_after_grace
    }
}
