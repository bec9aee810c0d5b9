//! A program's own files count as a save.
//!
//! The cluster cannot tell what a file holds. So a node reports only how the job has used its files, without its output,
//! logs and caches. A script that has started again counts as *resumed* once it reads a file that an earlier run wrote.

use minicbor::{Decode, Encode};

use crate::{TimeMs, job::Job};

/// What a node has seen of a run's use of its own files. It looks only for what its launch has asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct FileUse {
    #[cbor(n(0), default, skip_if = "std::ops::Not::not")]
    pub has_resumed: bool,
    #[cbor(n(1), default, skip_if = "std::ops::Not::not")]
    pub has_written: bool,
    /// The job handles the signal that told it to leave, and has written a file since.
    #[cbor(n(2), default, skip_if = "std::ops::Not::not")]
    pub has_saved_on_signal: bool,
}

impl FileUse {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What a job's runs have shown about its own files. Each move hands it on to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct OwnFiles {
    /// The middle of the job's first run. Its last save is later, whereas inputs that it prepares once are earlier.
    #[n(0)]
    pub saves_since: Option<TimeMs>,
    /// When its script was last placed to start again.
    #[n(1)]
    pub last_start: Option<TimeMs>,
    #[cbor(n(2), default, skip_if = "std::ops::Not::not")]
    pub has_resumed: bool,
    /// The job has passed a time limit with nothing but its files. It passes another only if it resumes.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub has_passed_limit: bool,
    /// See [`FileUse::has_saved_on_signal`].
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub has_saved_on_signal: bool,
    /// A new start of the script has failed, perhaps on the files of an earlier run, and the job has gone back to its spare.
    #[cbor(n(5), default, skip_if = "std::ops::Not::not")]
    pub has_failed_to_start_again: bool,
}

impl OwnFiles {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if the job has had a whole run to save its work, and has not resumed from that so far.
    pub fn has_yet_to_resume(self) -> bool {
        self.has_passed_limit && !self.has_resumed
    }
}

impl Job {
    pub fn own_files(&self) -> OwnFiles {
        self.moved.as_ref().map(|moved| moved.own_files).unwrap_or_default()
    }

    /// Returns the times between which the job's earlier runs wrote, if it matters whether this one reads their files.
    /// A plain job is watched only for its total, because that costs requests to its file server.
    pub fn times_of_earlier_runs(&self) -> Option<(TimeMs, TimeMs)> {
        let files = self.own_files();
        let matters = self.spec.is_sealed() || self.spec.protection().total_s > 0;
        let is_known = files.has_resumed || self.training_save().is_some();
        files.saves_since.zip(files.last_start).filter(|_| matters && !is_known)
    }
}
