//! Decides what the two nodes of a move do ahead of it. [`gpun_core::arrival`] describes the method.
//!
//! The source writes the public names of stored chunks into a *journal*. Each store begins a new *round* of it, which
//! outdates the names of the last. The next node reads the journal piece by piece.

/// The least memory for which a move is announced. A smaller job is fetched before an order has passed the log.
pub const ANNOUNCED_BYTES_MIN: u64 = gpun_core::prefetch::AHEAD_BYTES_MIN;

/// The most names in one message.
pub const NAMES_PER_MESSAGE: usize = 4096;

/// The longest time before the end of lending hours at which a job's memory is copied.
pub const LEAD_MAX_S: u64 = 900;

/// The time that is allowed for choosing the next node, and for starting the copy.
const LEAD_MIN_S: u64 = 20;

/// The assumed speed of a copy. It is on the slow side, but not by much: what the job writes after it is sent again.
const COPY_BYTES_PER_S: u64 = 50 << 20;

/// How long a job's return waits for a next node that does not ask.
const SILENCE_MAX_MS: u64 = 10_000;

/// How long a job's return waits for a copy that makes no progress.
const STALL_MAX_MS: u64 = 30_000;

/// A name counts as this many bytes against an arrival's limit, because chunks may be small.
const BYTES_PER_NAME: u64 = 64 << 10;

/// The most names that a node accepts for one arrival, whatever its size.
const NAMES_MAX: u64 = 1 << 20;

/// Returns how long before its departure the copy of a job with this much memory begins.
pub fn lead_s(memory_bytes: u64) -> u64 {
    (LEAD_MIN_S + memory_bytes / COPY_BYTES_PER_S).min(LEAD_MAX_S)
}

/// The reason why a node expects a job to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveCause {
    /// The job is being saved. Somebody waits for that, so nothing is copied ahead.
    Saving,
    /// The lending hours end soon.
    Hours,
    /// The job returns home. That waits for the copy, at most until this time of the boot clock.
    Return { until_ms: u64 },
}

/// The progress of the copy of a running job's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyProgress {
    NotBegun,
    Storing,
    /// The copy is in the vault, or has failed.
    Stored,
    /// The next node has fetched all that it will.
    Fetched,
}

/// A move as its source sees it.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingMove {
    pub cause: MoveCause,
    copy: CopyProgress,
    /// When the next node last asked for names, or else when the move was announced.
    heard_ms: u64,
    /// The last value for [`OutgoingMove::on_work_reported`], and when that first came.
    work: u64,
    work_changed_ms: u64,
}

impl OutgoingMove {
    pub fn new(cause: MoveCause, now_ms: u64) -> Self {
        Self { cause, copy: CopyProgress::NotBegun, heard_ms: now_ms, work: 0, work_changed_ms: now_ms }
    }

    /// Notes a request of the next node. Returns true if the copy of the job's memory must begin now.
    pub fn on_request(&mut self, has_fetched_all: bool, now_ms: u64) -> bool {
        self.heard_ms = now_ms;
        let begins = self.copy == CopyProgress::NotBegun && self.cause != MoveCause::Saving;
        if begins {
            self.copy = CopyProgress::Storing;
        } else if self.copy == CopyProgress::Stored && has_fetched_all {
            self.copy = CopyProgress::Fetched;
        }
        begins
    }

    /// Notes a number that changes whenever the next node has learnt of a stored chunk, or has fetched one.
    pub fn on_work_reported(&mut self, work: u64, now_ms: u64) {
        if work != self.work {
            self.work = work;
            self.work_changed_ms = now_ms;
        }
    }

    pub fn on_copy_stored(&mut self) {
        self.copy = CopyProgress::Stored;
    }

    /// Returns true while the job's return home has to wait.
    pub fn delays_return(&self, now_ms: u64) -> bool {
        let MoveCause::Return { until_ms } = self.cause else { return false };
        let given_up_ms = (self.heard_ms + SILENCE_MAX_MS).min(self.work_changed_ms + STALL_MAX_MS);
        self.copy != CopyProgress::Fetched && now_ms < until_ms.min(given_up_ms)
    }
}

/// A place in a journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalPosition {
    /// A random number. 0 means that there is no journal.
    pub round: u64,
    /// The number of names before the place.
    pub index: u64,
}

/// The effect of a piece of the journal on the names that wait to be fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PieceUse {
    Append,
    /// The piece begins a new round.
    Replace,
}

/// The next node's progress through a journal, which it does not trust.
#[derive(Clone, Copy, Debug)]
pub struct JournalReader {
    next: JournalPosition,
    names_left: u64,
}

impl JournalReader {
    pub fn new(bytes_max: u64) -> Self {
        Self { next: JournalPosition::default(), names_left: (bytes_max / BYTES_PER_NAME).min(NAMES_MAX) }
    }

    pub fn next_position(&self) -> JournalPosition {
        self.next
    }

    /// Takes a piece of `count` names. Returns `None` if it is repeated, leaves a gap or exceeds a limit.
    pub fn accept(&mut self, start: JournalPosition, count: usize) -> Option<PieceUse> {
        let usage = if start.round == self.next.round { PieceUse::Append } else { PieceUse::Replace };
        let expected_index = if usage == PieceUse::Append { self.next.index } else { 0 };
        if start.index != expected_index || count > NAMES_PER_MESSAGE {
            return None;
        }
        self.names_left = self.names_left.checked_sub(count as u64)?;
        self.next = JournalPosition { round: start.round, index: start.index + count as u64 };
        Some(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_is_read_once_and_within_its_limits() {
        let mut reader = JournalReader::new(10 * BYTES_PER_NAME);
        let rows = [
            (7, 0, 3, Some(PieceUse::Replace)),
            (7, 0, 3, None),
            (7, 4, 1, None),
            (7, 3, 2, Some(PieceUse::Append)),
            (8, u64::MAX, 1, None),
            (8, 0, 6, None),
            (8, 0, 5, Some(PieceUse::Replace)),
            (9, 0, 1, None),
        ];
        for (round, index, count, expected) in rows {
            assert_eq!(reader.accept(JournalPosition { round, index }, count), expected, "{round} {index} {count}");
        }
        assert_eq!(JournalReader::new(u64::MAX).accept(JournalPosition::default(), NAMES_PER_MESSAGE + 1), None);
    }

    #[test]
    fn memory_is_copied_once_and_never_for_a_job_that_is_being_saved() {
        for (cause, copies) in [(MoveCause::Saving, false), (MoveCause::Hours, true)] {
            let mut outgoing = OutgoingMove::new(cause, 0);
            assert_eq!([outgoing.on_request(true, 1), outgoing.on_request(true, 2)], [copies, false]);
            assert!(!outgoing.delays_return(2));
        }
    }

    #[test]
    fn a_return_waits_only_while_the_copy_makes_progress() {
        for hangs_at_ms in [0_u64, 100_000] {
            let mut outgoing = OutgoingMove::new(MoveCause::Return { until_ms: LEAD_MAX_S * 1000 }, 0);
            for now_ms in (0..=hangs_at_ms + STALL_MAX_MS).step_by(500) {
                outgoing.on_work_reported(now_ms.min(hangs_at_ms), now_ms);
                outgoing.on_request(false, now_ms);
                assert_eq!(outgoing.delays_return(now_ms), now_ms < hangs_at_ms + STALL_MAX_MS, "{now_ms}");
            }
        }
    }

    #[test]
    fn a_return_waits_for_the_copy_but_not_for_ever() {
        let mut outgoing = OutgoingMove::new(MoveCause::Return { until_ms: 20_000 }, 0);
        assert!(outgoing.delays_return(SILENCE_MAX_MS - 1) && !outgoing.delays_return(SILENCE_MAX_MS));
        outgoing.on_request(true, 1_000);
        outgoing.on_request(true, 2_000);
        outgoing.on_copy_stored();
        outgoing.on_request(false, 19_000);
        assert!(outgoing.delays_return(19_999) && !outgoing.delays_return(20_000));
        outgoing.on_request(true, 19_500);
        assert!(!outgoing.delays_return(19_500));
    }
}
