//! The depot's record of a job on disk. Fields are added, never changed or reused; 1 to 4 are those of version 20.

use gpun_proto::pb::{DepotDiversion, DepotOccasion, DepotSnapshot, DepotUnsent};
use prost::Message;

/// The file `note` in a job's folder.
#[derive(Clone, Message)]
pub(crate) struct JobRecord {
    /// The last attempt that has begun.
    #[prost(uint32, tag = "1")]
    pub attempt: u32,
    /// The job's output, its errors, and the depot's own last lines, in that order.
    #[prost(message, repeated, tag = "2")]
    pub streams: Vec<StreamRecord>,
    /// The list of results in a record of version 20. [`JobRecord::migrate`] makes it a snapshot.
    #[prost(bytes = "vec", tag = "3")]
    result: Vec<u8>,
    /// The list that the user's folder was last merged to; empty means `base`.
    #[prost(bytes = "vec", tag = "4")]
    pub delivered: Vec<u8>,
    /// The list that was sent from home.
    #[prost(bytes = "vec", tag = "5")]
    pub base: Vec<u8>,
    /// When `base` was made, in Unix milliseconds.
    #[prost(uint64, tag = "6")]
    pub copied_ms: u64,
    #[prost(message, optional, tag = "7")]
    pub home: Option<HomeRecord>,
    /// The job's latest files. The facts about those that the node has not sent are in `attempts`.
    #[prost(message, optional, tag = "8")]
    pub snapshot: Option<DepotSnapshot>,
    #[prost(uint32, tag = "9")]
    pub snapshot_attempt: u32,
    #[prost(enumeration = "DepotOccasion", tag = "10")]
    pub snapshot_occasion: i32,
    /// The attempts that have begun, the latest last.
    #[prost(message, repeated, tag = "11")]
    pub attempts: Vec<AttemptRecord>,
    #[prost(message, repeated, tag = "12")]
    pub earlier: Vec<EarlierFiles>,
    /// A delivery that has begun is finished as it is, because its journal at home refers to its lists.
    #[prost(message, optional, tag = "13")]
    pub delivery: Option<DeliveryRecord>,
    #[prost(message, repeated, tag = "14")]
    pub diversions: Vec<DepotDiversion>,
    /// The lines that deliveries have reported.
    #[prost(string, repeated, tag = "15")]
    pub notes: Vec<String>,
    /// The contents of the third stream.
    #[prost(bytes = "vec", tag = "16")]
    pub last_lines: Vec<u8>,
    /// The number of `notes` that have been added to the last lines.
    #[prost(uint32, tag = "17")]
    pub notes_told: u32,
    /// The lines on missing files that were last added to the last lines.
    #[prost(string, repeated, tag = "18")]
    pub status_told: Vec<String>,
    /// The reason why the results do not come home by themselves.
    #[prost(string, optional, tag = "19")]
    pub needs_pull: Option<String>,
    /// The user has asked for all files. Later deliveries bring all too, or they would delete those.
    #[prost(bool, tag = "20")]
    pub wants_all: bool,
    #[prost(bool, tag = "21")]
    pub is_discarded: bool,
    /// The job has gone back to a checkpoint after a delivery, so it may lack files that were pushed.
    #[prost(bool, tag = "22")]
    pub has_gone_back: bool,
    /// The job has ended, and the depot keeps only what is not at home. To run again it needs a new copy of its
    /// workspace.
    #[prost(bool, tag = "23")]
    pub is_released: bool,
    /// The depot has contents that are not at home.
    #[prost(bool, tag = "24")]
    pub holds_files: bool,
    /// Something was not at home when the user discarded the job's files.
    #[prost(bool, tag = "25")]
    pub has_discarded_files: bool,
    /// When the latest periodic snapshot was deposited, in Unix milliseconds.
    #[prost(uint64, tag = "60")]
    pub round_ms: u64,
    /// When a periodic snapshot last had all files; 0 means never.
    #[prost(uint64, tag = "61")]
    pub whole_round_ms: u64,
    /// The files that the latest periodic snapshot has replaced or deleted.
    #[prost(message, optional, tag = "62")]
    pub previous_round: Option<EarlierFiles>,
    /// The list of the files at home that periodic deliveries have brought. It may be empty.
    #[prost(bytes = "vec", tag = "63")]
    pub interim: Vec<u8>,
    /// The latest is last.
    #[prost(message, repeated, tag = "64")]
    pub pushes: Vec<PushRecord>,
    /// A snapshot has come since `delivered` was last checked against `pushes`.
    #[prost(bool, tag = "65")]
    pub is_unaligned: bool,
    /// Files have come home before the job's end, and may be gone by then. The depot keeps them for the last delivery.
    #[prost(bool, tag = "66")]
    pub has_early_deliveries: bool,
    /// A round of this attempt has brought more than logs since the job's last checkpoint.
    #[prost(bool, tag = "67")]
    pub has_saved_itself: bool,
    /// The job has `--checkpoint=training`. For any other job, `.gpun-training` is an ordinary folder.
    #[prost(bool, tag = "68")]
    pub saves_training: bool,
    /// A job with `--resume` has taken over the saves of this one.
    #[prost(bool, tag = "69")]
    pub has_given_saves: bool,
    /// The latest attempt when the record came from a released copy, or 0. The copy may have lacked its last snapshot.
    #[prost(uint32, tag = "70")]
    pub recalled_attempt: u32,
    #[prost(message, optional, tag = "71")]
    pub other_folder: Option<OtherFolder>,
    /// The snapshot lacks files, so its `restart` and `home` are those of an earlier one.
    #[prost(bool, tag = "72")]
    pub restarts_from_older: bool,
    /// The list of the job's own files that were at home when it last went back to an earlier state. It may be empty.
    #[prost(bytes = "vec", tag = "73")]
    pub lost: Vec<u8>,
    #[prost(message, repeated, tag = "74")]
    pub before_restarts: Vec<FilesBeforeRestart>,
    /// The last attempt that has started from `base` because the job's own files were lost, or 0.
    #[prost(uint32, tag = "76")]
    pub attempt_after_loss: u32,
    /// The user has stopped waiting for results that the depot has lost.
    #[prost(bool, tag = "77")]
    pub has_discarded_loss: bool,
}

/// The job's own files when it started again after a move.
#[derive(Clone, Message)]
pub(crate) struct FilesBeforeRestart {
    /// The paths are those of `gpun workspace pull --all`.
    #[prost(bytes = "vec", tag = "1")]
    pub list: Vec<u8>,
    /// How long the job had run by then.
    #[prost(uint64, tag = "2")]
    pub ran_s: u64,
    /// The attempt that has left these files.
    #[prost(uint32, tag = "3")]
    pub attempt: u32,
}

/// The last pull went into a folder that is not proven to be the job's own.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct OtherFolder {
    /// The lines that each such pull shows.
    #[prost(string, repeated, tag = "1")]
    pub lines: Vec<String>,
    /// The attempt whose output was made due again, or 0.
    #[prost(uint32, tag = "2")]
    pub rewound_attempt: u32,
}

/// The facts about a job that a delivery needs after the state has forgotten it.
#[derive(Clone, Message)]
pub(crate) struct HomeRecord {
    #[prost(string, tag = "1")]
    pub workspace: String,
    #[prost(uint32, tag = "2")]
    pub umask: u32,
    /// The job as `squeue` names it.
    #[prost(string, tag = "3")]
    pub label: String,
    /// The job has `--open-mode=append`.
    #[prost(bool, tag = "4")]
    pub appends: bool,
    /// See [`crate::desks::name`].
    #[prost(string, tag = "5")]
    pub desk: String,
}

/// The progress of one stream on its way home.
#[derive(Clone, Message)]
pub(crate) struct StreamRecord {
    /// The file at home. An empty path means no file.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The offset of the node's file in the depot's. A job that appends keeps what it wrote before it started again.
    #[prost(uint64, tag = "2")]
    pub base: u64,
    /// How many bytes are at home.
    #[prost(uint64, tag = "3")]
    pub delivered: u64,
    /// The file at home must still be created, or truncated at `delivered`.
    #[prost(bool, tag = "4")]
    pub cut: bool,
    /// [`gpun_proto::pb::DepotOutput::tried_at`] of the next piece.
    #[prost(uint64, optional, tag = "5")]
    pub tried_at: Option<u64>,
    /// The length of that piece.
    #[prost(uint64, tag = "6")]
    pub tried: u64,
    /// How many delivered bytes have been replaced by a hole.
    #[prost(uint64, tag = "7")]
    pub freed: u64,
    /// Somebody else has changed the file at home. Its offsets are no longer the stream's, so it is only appended to.
    #[prost(bool, tag = "8")]
    pub is_displaced: bool,
}

/// Says what an attempt's node has deposited, and what it still has.
#[derive(Clone, Message)]
pub(crate) struct AttemptRecord {
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The node that ran the attempt. Among lent machines, only this one may deposit for it.
    #[prost(string, tag = "2")]
    pub node: String,
    /// The node has promised a last snapshot, and none has come.
    #[prost(bool, tag = "3")]
    pub owes_snapshot: bool,
    /// The occasion of its last snapshot, once one has come.
    #[prost(enumeration = "DepotOccasion", optional, tag = "4")]
    pub ended_as: Option<i32>,
    /// The next attempt has continued from the state in which this one was saved.
    #[prost(bool, tag = "5")]
    pub is_continued: bool,
    /// The node has removed what it had not sent.
    #[prost(bool, tag = "6")]
    pub is_abandoned: bool,
    #[prost(message, optional, tag = "7")]
    pub unsent_results: Option<DepotUnsent>,
    #[prost(message, optional, tag = "8")]
    pub unsent_others: Option<DepotUnsent>,
    /// The bytes of output that are only on the node.
    #[prost(uint64, tag = "9")]
    pub unsent_output: u64,
}

/// Files of an attempt that the job did not continue from. They come home in a folder of their own.
#[derive(Clone, Message)]
pub(crate) struct EarlierFiles {
    #[prost(uint32, tag = "1")]
    pub attempt: u32,
    /// A list of only those files that were nowhere else.
    #[prost(bytes = "vec", tag = "2")]
    pub list: Vec<u8>,
    /// The files are from a periodic snapshot. The attempt may also have files that its node has sent after its end.
    #[prost(bool, tag = "60")]
    pub is_round: bool,
}

/// A merge into the user's folder that has been handed out and is not finished.
#[derive(Clone, Message)]
pub(crate) struct DeliveryRecord {
    /// The list that the folder is being merged to.
    #[prost(bytes = "vec", tag = "1")]
    pub target: Vec<u8>,
    /// The files are on disk at home, and the sync agent has still to remove its journal.
    #[prost(bool, tag = "2")]
    pub is_merged: bool,
    /// The job runs, and its files come home at an interval, so the next delivery replaces these without a copy.
    #[prost(bool, tag = "60")]
    pub is_periodic: bool,
    /// The list of the files that come again if they are missing at home. The name is empty if there are none.
    #[prost(bytes = "vec", tag = "61")]
    pub restorable: Vec<u8>,
}

/// Changes at home that were offered to the running job. The lists are those of a [`gpun_proto::pb::DepotPushOrder`].
#[derive(Clone, Message)]
pub(crate) struct PushRecord {
    #[prost(bytes = "vec", tag = "1")]
    pub before: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub after: Vec<u8>,
    /// The depot does not know which of the two versions the job was given.
    #[prost(bool, tag = "3")]
    pub is_in_doubt: bool,
}

/// Returns a snapshot in which one list is the results, the workspace and what a new attempt starts from.
pub(crate) fn snapshot_of_results(list: Vec<u8>, taken_ms: u64) -> DepotSnapshot {
    DepotSnapshot {
        results: list.clone(),
        workspace: list.clone(),
        restart: list,
        taken_ms,
        ..DepotSnapshot::default()
    }
}

/// Returns true for the occasions after which an attempt's files no longer change.
pub(crate) fn is_last(occasion: DepotOccasion) -> bool {
    !matches!(occasion, DepotOccasion::Requested | DepotOccasion::Checkpoint | DepotOccasion::Periodic)
}

/// Returns true if the latest attempt's node has deposited for the last time, and so may have removed its files.
pub(crate) fn has_last_snapshot(record: &JobRecord) -> bool {
    record.find_attempt(record.attempt).is_some_and(|attempt| attempt.ended_as.is_some())
}

impl JobRecord {
    /// Converts a record of version 20, which was last written at `written_ms`.
    pub(crate) fn migrate(&mut self, written_ms: u64) {
        if !self.result.is_empty() {
            self.holds_files = self.result != self.delivered;
            self.snapshot = Some(snapshot_of_results(std::mem::take(&mut self.result), written_ms));
            self.snapshot_attempt = self.attempt;
        }
    }

    /// Returns the list that was last at home.
    pub(crate) fn delivered_list(&self) -> &[u8] {
        if self.delivered.is_empty() { &self.base } else { &self.delivered }
    }

    /// Returns true while a delivery has yet to find out whether files of earlier ones are missing at home.
    pub(crate) fn is_restoring(&self) -> bool {
        self.delivery.as_ref().is_some_and(|delivery| !delivery.restorable.is_empty())
    }

    /// Returns the list from which the job would start.
    pub(crate) fn restart_list(&self) -> &[u8] {
        self.snapshot.as_ref().map_or(&self.base, |snapshot| &snapshot.restart)
    }

    pub(crate) fn label(&self) -> &str {
        self.home.as_ref().map_or("", |home| &home.label)
    }

    pub(crate) fn desk(&self) -> &str {
        self.home.as_ref().map_or("", |home| &home.desk)
    }

    pub(crate) fn workspace(&self) -> &str {
        self.home.as_ref().map_or("", |home| &home.workspace)
    }

    pub(crate) fn find_attempt(&self, number: u32) -> Option<&AttemptRecord> {
        self.attempts.iter().find(|attempt| attempt.number == number)
    }

    pub(crate) fn find_attempt_mut(&mut self, number: u32) -> Option<&mut AttemptRecord> {
        self.attempts.iter_mut().find(|attempt| attempt.number == number)
    }

    /// Returns true if a snapshot of that attempt is the job's latest state. Otherwise it is kept as [`EarlierFiles`].
    ///
    /// Rescued files are never the latest state, because a power cut may have torn them.
    pub(crate) fn is_latest_state(&self, attempt: u32, occasion: DepotOccasion) -> bool {
        let is_continued = self.find_attempt(attempt).is_some_and(|attempt| attempt.is_continued);
        occasion != DepotOccasion::Rescued && (attempt == self.attempt || is_continued)
    }

    /// Returns the attempt whose results or output should come home by themselves and are still on its node.
    pub(crate) fn attempt_with_unsent_results(&self) -> Option<&AttemptRecord> {
        let attempt = self.find_attempt(self.attempt)?;
        let is_rescued = attempt.ended_as.is_some() && attempt.ended_as() == DepotOccasion::Rescued;
        let has_unsent = attempt.unsent_results.is_some() || attempt.unsent_output > 0;
        (has_unsent && !is_rescued).then_some(attempt)
    }
}

impl AttemptRecord {
    pub(crate) fn unsent(&self) -> impl Iterator<Item = &DepotUnsent> {
        self.unsent_results.iter().chain(&self.unsent_others)
    }

    pub(crate) fn has_unsent(&self) -> bool {
        self.unsent().next().is_some() || self.unsent_output > 0
    }

    /// Returns true while the node has, or may have, files that the depot lacks.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_abandoned && (self.owes_snapshot || self.has_unsent())
    }

    /// Stops expecting anything from the node.
    pub(crate) fn close(&mut self) {
        self.owes_snapshot = false;
        self.unsent_results = None;
        self.unsent_others = None;
        self.unsent_output = 0;
    }
}
