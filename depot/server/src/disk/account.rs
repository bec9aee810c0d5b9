//! Decides how much room the depot's disk has, and what gives way when that is short. Nothing here touches a file.
//!
//! The things of all users give way in this order, and only as far as the room is needed:
//!
//! 1. Garbage, which nothing refers to.
//! 2. [Caches](Worth::Cache), the longest unused first.
//! 3. [Older versions](Worth::OlderVersion) of jobs' files and checkpoints, the oldest first.
//!
//! What a job needs, the only copy of anybody's work, and the reserve never do.

use std::{cmp::Reverse, time::Duration};

use gpun_depot::error::DepotError;

/// Once caches give way, they also free the disk's size divided by this. Otherwise each chunk of a checkpoint would
/// cost a look at all users' files.
const SLACK_DIVISOR: u64 = 100;

/// The quota divided by this is left to results, and likewise the disk's room. Periodic checkpoints, and files that
/// wait for a pull, do not take that part.
const RESULTS_DIVISOR: u64 = 4;

/// The disk at one moment, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Balance {
    pub size: u64,
    pub free: u64,
    /// Has been granted to writers, and is not written yet.
    pub promised: u64,
    /// Is left to the cluster's state.
    pub reserve: u64,
}

impl Balance {
    /// Returns how many bytes may still be granted.
    pub(crate) fn room(self) -> u64 {
        self.free.saturating_sub(self.promised).saturating_sub(self.reserve)
    }

    /// Returns how many bytes must be freed before `wanted` fit. That includes what others have taken of the reserve.
    pub(crate) fn shortfall(self, wanted: u64) -> u64 {
        wanted.saturating_add(self.promised).saturating_add(self.reserve).saturating_sub(self.free)
    }
}

/// The room of one user, by the quota and by the disk.
#[derive(Clone, Copy)]
pub(crate) struct UserRoom {
    pub quota: u64,
    pub in_quota: u64,
    pub on_disk: u64,
}

impl UserRoom {
    /// Returns the part of a quota that is left to results.
    pub(crate) fn results_share(quota: u64) -> u64 {
        quota / RESULTS_DIVISOR
    }

    /// Returns the room that the disk must have for `bytes` to fit beside the share of results.
    pub(crate) fn with_results_share(bytes: u64) -> u64 {
        bytes.saturating_add(bytes.div_ceil(RESULTS_DIVISOR - 1))
    }

    pub(crate) fn for_results(self) -> u64 {
        self.in_quota.min(self.on_disk)
    }

    pub(crate) fn for_others(self) -> u64 {
        self.others_in_quota().min(self.others_on_disk())
    }

    /// Returns true if it is the disk that keeps `bytes` out, and false if it is the quota.
    pub(crate) fn is_disk_short(self, bytes: u64) -> bool {
        bytes <= self.in_quota && self.others_on_disk() < bytes.max(self.others_in_quota())
    }

    fn others_in_quota(self) -> u64 {
        self.in_quota.saturating_sub(Self::results_share(self.quota))
    }

    fn others_on_disk(self) -> u64 {
        self.on_disk - self.on_disk / RESULTS_DIVISOR
    }
}

/// A request for room.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Demand {
    /// Less than this is of no use, so nothing but garbage gives way unless it can all be had.
    Whole(u64),
    /// Each part of this is of use, as for files that are sent one by one.
    Parts(u64),
}

impl Demand {
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Self::Whole(bytes) | Self::Parts(bytes) => bytes,
        }
    }
}

/// What the loss of something would cost. The variants are in the order in which they give way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Worth {
    /// A data folder, workspace or image that no job needs. It can be sent or fetched again.
    Cache,
    /// A job's files or checkpoint, of which the depot has a later version.
    OlderVersion,
    /// A job needs it, or is about to.
    Needed,
}

/// Something on the disk that is removed as a whole.
pub(crate) struct Holding<Id> {
    pub id: Id,
    pub worth: Worth,
    pub unused_for: Duration,
    /// Its removal frees at most this much, since holdings share contents.
    pub bytes: u64,
}

/// The contents of a disk. Tests implement this without one.
pub(crate) trait Contents {
    type Id;

    fn balance(&self) -> Result<Balance, DepotError>;

    fn remove_garbage(&mut self);

    /// Returns the things that may give way at some time. What is left out never does.
    fn holdings(&mut self) -> Vec<Holding<Self::Id>>;

    /// Removes these holdings, except those that have come to be needed since they were listed.
    fn remove(&mut self, ids: Vec<Self::Id>);
}

/// Removes what gives way to a demand. Returns true if the demand then fits.
pub(crate) fn make_room<C: Contents>(contents: &mut C, demand: Demand) -> Result<bool, DepotError> {
    if fits(contents, demand)? {
        return Ok(true);
    }
    contents.remove_garbage();
    if fits(contents, demand)? {
        return Ok(true);
    }
    let mut queue = contents.holdings();
    queue.retain(|holding| holding.worth != Worth::Needed);
    queue.sort_by_key(|holding| (holding.worth, Reverse(holding.unused_for)));
    // Only the disk shows what a removal has gained, so it is measured after each.
    loop {
        let count = count_giving_way(&queue, contents.balance()?, demand);
        if count == 0 {
            return fits(contents, demand);
        }
        contents.remove(queue.drain(..count).map(|holding| holding.id).collect());
    }
}

fn fits(contents: &impl Contents, demand: Demand) -> Result<bool, DepotError> {
    Ok(contents.balance()?.shortfall(demand.bytes()) == 0)
}

/// Returns how many holdings at the front of the queue are to be removed next.
fn count_giving_way<Id>(queue: &[Holding<Id>], balance: Balance, demand: Demand) -> usize {
    let shortfall = balance.shortfall(demand.bytes());
    let spare = queue.iter().fold(0_u64, |sum, holding| sum.saturating_add(holding.bytes));
    if shortfall == 0 || (matches!(demand, Demand::Whole(_)) && spare < shortfall) {
        return 0;
    }
    let mut freed = 0_u64;
    for (count, holding) in queue.iter().enumerate() {
        let slack = if holding.worth == Worth::Cache { balance.size / SLACK_DIVISOR } else { 0 };
        if freed >= shortfall.saturating_add(slack) {
            return count;
        }
        freed = freed.saturating_add(holding.bytes);
    }
    queue.len()
}
