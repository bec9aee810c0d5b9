//! Counts the bytes that each user has in the depot.
//!
//! A user's folder is counted once, and the sum then follows what is added and removed. That sum errs upwards, as a
//! file may be sent twice or not arrive, so the folder is counted again before a user is refused.
//!
//! A job's state stays until its next one has arrived whole. It does not count meanwhile, and is then called *replaced*.
//! Replaced states are exempt up to the size of one quota, so no node can make a user hold more than two.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use gpun_core::JobId;
pub(crate) use gpun_depot::list::BLOCK_BYTES;
use gpun_depot::{error::DepotError, size};
use parking_lot::Mutex;

/// The shortest time between two counts of a user's folder.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The limit that each user has, and each user's running sum.
pub(crate) struct Quota {
    /// The most bytes that one user may have.
    limit: AtomicU64,
    usage: Mutex<BTreeMap<u32, UserUsage>>,
}

struct UserUsage {
    bytes: u64,
    /// The time at which the last recount began, or `None` if another is worthwhile at once.
    counted: Option<Instant>,
    /// The parts of `bytes` that do not count.
    replaced: BTreeMap<(JobId, StateKind), u64>,
}

/// What a job can continue from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StateKind {
    Checkpoint,
    Save,
}

impl UserUsage {
    fn counted_bytes(&self, limit: u64) -> u64 {
        let replaced = self.replaced.values().copied().fold(0, u64::saturating_add);
        self.bytes.saturating_sub(replaced.min(limit))
    }
}

impl Quota {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit: limit.into(), usage: Mutex::default() }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    pub(crate) fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Returns a user's sum, or `None` if the user's folder has not been counted yet.
    pub(crate) fn used(&self, uid: u32) -> Option<u64> {
        self.usage.lock().get(&uid).map(|usage| usage.counted_bytes(self.limit()))
    }

    /// Exempts this many bytes of a counted user, in place of those that were exempt for that state.
    pub(crate) fn set_replaced(&self, uid: u32, job: JobId, kind: StateKind, bytes: u64) {
        let mut all = self.usage.lock();
        let Some(usage) = all.get_mut(&uid) else { return };
        usage.replaced.remove(&(job, kind));
        usage.replaced.extend((bytes > 0).then_some(((job, kind), bytes)));
    }

    pub(crate) fn is_replaced(&self, uid: u32, job: JobId, kind: StateKind) -> bool {
        self.usage.lock().get(&uid).is_some_and(|usage| usage.replaced.contains_key(&(job, kind)))
    }

    pub(crate) fn has_room(&self, uid: u32, bytes: u64) -> bool {
        self.used(uid).unwrap_or(0).saturating_add(bytes) <= self.limit()
    }

    pub(crate) fn set_used(&self, uid: u32, bytes: u64) {
        self.usage.lock().entry(uid).or_insert(UserUsage { bytes, counted: None, replaced: BTreeMap::new() }).bytes =
            bytes;
    }

    /// Returns true if the caller should clean and count the folder of a user who has no room. That is the case at most
    /// once in [`RECOUNT_INTERVAL`].
    pub(crate) fn begin_recount(&self, uid: u32) -> bool {
        let mut all = self.usage.lock();
        let Some(usage) = all.get_mut(&uid) else { return true };
        let is_due = usage.counted.is_none_or(|at| at.elapsed() > RECOUNT_INTERVAL);
        if is_due {
            usage.counted = Some(Instant::now());
        }
        is_due
    }

    /// Notes that files of a user are no longer needed, so that cleaning would gain room.
    pub(crate) fn allow_recount(&self, uid: u32) {
        if let Some(usage) = self.usage.lock().get_mut(&uid) {
            usage.counted = None;
        }
    }

    /// Adds bytes to a counted user's sum, unless it would exceed the limit by more than `overdraft`.
    pub(crate) fn charge(&self, uid: u32, bytes: u64, overdraft: u64) -> Result<(), DepotError> {
        if let Some(usage) = self.usage.lock().get_mut(&uid)
            && usage.counted_bytes(self.limit()).saturating_add(bytes) <= self.limit().saturating_add(overdraft)
        {
            usage.bytes += bytes;
            return Ok(());
        }
        Err(self.refusal())
    }

    /// Returns the refusal of a file that exceeds the quota. A lent machine may read it, so it names no job.
    pub(crate) fn refusal(&self) -> DepotError {
        DepotError::NoRoom(format!(
            "this exceeds the {} that a user may have in the depot (`user_gib` in gpunion.toml); `gpun workspace \
             usage` shows which of your jobs hold the room",
            size(self.limit())
        ))
    }

    /// Subtracts the size of a removed file from a user's sum.
    pub(crate) fn release(&self, uid: u32, bytes: u64) {
        if let Some(usage) = self.usage.lock().get_mut(&uid) {
            usage.bytes = usage.bytes.saturating_sub(bytes);
        }
    }
}
