//! Recurring jobs, and the table from which each user's come.
//!
//! An entry of a table is one job with one id. When a run is over, the job returns to the queue with the next time of
//! its [`Schedule`] as its begin time. So an entry never runs twice at once, and a time that passes during a run is
//! skipped. The client has parsed the table; its text is kept only to be shown and edited.
//!
//! `job_submit.lua` sees an entry only when its table is installed.

mod schedule;

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

pub use self::schedule::{FieldValues, Schedule, ZoneOffsets};
use crate::{
    Digest, JobId, Shared, State,
    command::{Identity, Submit},
    job::{Hold, Job, JobState, Owner},
};

/// The longest table, in bytes.
pub const TEXT_MAX: usize = 64 << 10;
/// The most entries in a table.
pub const ENTRIES_MAX: usize = 256;

/// The part of a request that comes from an entry of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Recurrence {
    #[n(0)]
    pub schedule: Schedule,
    /// False once the entry is removed, changed or disabled. A run that has begun is then the last.
    #[n(1)]
    pub is_active: bool,
}

/// A user's table of recurring jobs.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Crontab {
    /// The text as it was installed.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub text: Vec<u8>,
    #[n(1)]
    pub zone: ZoneOffsets,
    /// The entries whose jobs recur.
    #[n(2)]
    pub entries: Vec<CronEntry>,
    /// The lines of entries whose jobs were cancelled or cannot run again.
    #[n(3)]
    pub disabled_lines: BTreeSet<u32>,
    /// `None` for a table that was installed without entries.
    #[n(4)]
    pub user: Option<CronUser>,
}

/// A table's user, as the leader last found them in its directory. A table lasts for years, so each run takes its
/// groups from here.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CronUser {
    #[n(0)]
    pub owner: Owner,
    /// Whether the uid is now unknown, or has another name. The table's jobs are then held and not cancelled, because a
    /// directory that does not answer looks the same.
    #[n(1)]
    pub is_gone: bool,
}

/// An entry of an installed table.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct CronEntry {
    #[n(0)]
    pub job: JobId,
    /// See [`NewCronEntry::lines`].
    #[n(1)]
    pub lines: Vec<u32>,
    /// See [`NewCronEntry::digest`].
    #[n(2)]
    pub digest: Digest,
}

/// A table that replaces a user's present one. The proposer has checked the caller's rights and the sizes.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(map)]
pub struct NewCrontab {
    /// The table's user.
    #[n(0)]
    pub uid: u32,
    /// The user who installs the table, and so cancels the jobs of entries that it lacks.
    #[n(1)]
    pub who: Identity,
    /// An empty text without entries removes the table.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub text: Vec<u8>,
    #[n(3)]
    pub zone: ZoneOffsets,
    #[n(4)]
    pub entries: Vec<NewCronEntry>,
}

/// An entry of a [`NewCrontab`].
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
#[cbor(map)]
pub struct NewCronEntry {
    /// The lines of the text that hold the entry and its options, counted from 1.
    #[n(0)]
    pub lines: Vec<u32>,
    /// The digest of the schedule and the job. An entry keeps its job for as long as this stays the same.
    #[n(1)]
    pub digest: Digest,
    #[n(2)]
    pub schedule: Schedule,
    #[n(3)]
    pub submit: Submit,
}

impl State {
    /// Returns a user's table of recurring jobs.
    pub fn crontab(&self, uid: u32) -> Option<&Crontab> {
        self.crontabs.get(&uid).map(|table| &**table)
    }

    /// Returns the tables of all users.
    pub fn crontabs(&self) -> impl Iterator<Item = &Crontab> {
        self.crontabs.values().map(|table| &**table)
    }
}

impl Job {
    /// Returns whether the job is an entry of its user's table, and so returns to the queue after each run.
    pub fn recurs(&self) -> bool {
        self.spec.cron.as_ref().is_some_and(|cron| cron.is_active)
    }

    /// Returns whether a recurring job waits for a new run, and not to continue one that had to leave its node.
    pub(crate) fn is_between_runs(&self) -> bool {
        self.state == JobState::Pending && self.checkpoint.is_none() && self.moved.is_none()
    }

    /// Updates a recurring job to its user's present groups, and holds it for as long as the user is gone.
    pub(crate) fn follow_user(&mut self, user: &CronUser) {
        if *self.owner != user.owner {
            self.owner = Shared::new(user.owner.clone());
        }
        // Operators cannot hold a recurring job, so only a priority of 0 gives it the same kind of hold.
        self.hold = match self.hold {
            Hold::None if user.is_gone => Hold::Admin,
            Hold::Admin if !user.is_gone && self.spec.priority != Some(0) => Hold::None,
            hold => hold,
        };
    }
}
