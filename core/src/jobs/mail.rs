//! Mail about jobs: the events that a user subscribes to, and the letters that have yet to be sent.
//!
//! An entry that changes a job writes its letters into the job's record. The leader removes them with
//! [`crate::Command::TakeLetters`], and sends them only after that. So no later leader sends a letter again.

use minicbor::{Decode, Encode};

use crate::{
    TimeLimit, TimeMs,
    job::{ExitStatus, Hold, Job, JobState, Reason},
    notice::Notice,
    spec::JobSpec,
    version,
};

/// The most unsent letters of a job. Further ones are dropped, as for a job that is requeued over and over.
const LETTERS_MAX: usize = 16;

/// An event that a user can be notified of (`--mail-type`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum MailEvent {
    /// The job's dependency can no longer be met.
    #[n(0)]
    InvalidDependency,
    #[n(1)]
    Begin,
    #[n(2)]
    End,
    /// The job has ended in a state that [`JobState::is_failure`].
    #[n(3)]
    Fail,
    /// The job has returned to the queue.
    #[n(4)]
    Requeue,
    /// The job's files have left a burst buffer. This never happens, because there are no burst buffers.
    #[n(5)]
    StageOut,
    /// The job has used 50 % of its time limit.
    #[n(6)]
    Time50,
    /// The job has used 80 % of its time limit.
    #[n(7)]
    Time80,
    /// The job has used 90 % of its time limit.
    #[n(8)]
    Time90,
    /// The job has reached its time limit.
    #[n(9)]
    Time,
}

/// A job's mail options.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct MailOptions {
    /// The events to report, sorted.
    #[cbor(n(0), default)]
    pub on: Vec<MailEvent>,
    /// Whether each task of an array is reported, instead of the array as a whole.
    #[cbor(n(1), default)]
    pub each_task: bool,
    /// The recipients. `None` means the job's owner.
    #[n(2)]
    pub to: Option<String>,
    /// Set by `--mail-type=NONE`, which also stops the notices that a job gets without asking.
    #[cbor(n(3), default, skip_if = "std::ops::Not::not")]
    pub is_off: bool,
}

impl MailOptions {
    fn has(&self, occasion: MailEvent) -> bool {
        self.on.contains(&occasion)
    }
}

impl JobSpec {
    /// Removes mail options without an effect. An invalid recipient is no reason to refuse a job that asks for no mail.
    pub fn drop_unused_mail(&mut self) {
        if let Some(mail) = &mut self.mail
            && mail.on.is_empty()
        {
            mail.to.take_if(|to| !is_address(to));
            self.mail.take_if(|mail| mail.to.is_none() && !mail.is_off);
        }
    }
}

/// A notification that has yet to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Letter {
    /// The position among all letters of the job, counted from 1.
    #[n(0)]
    pub number: u32,
    #[n(1)]
    pub occasion: MailEvent,
    /// The time that the job had waited or run, depending on the occasion.
    #[n(2)]
    pub seconds: u64,
    /// The job's state when the letter was written.
    #[n(3)]
    pub state: JobState,
    #[n(4)]
    pub exit: ExitStatus,
    /// Set if the letter is about a whole array.
    #[n(5)]
    pub array: Option<ArraySummary>,
    /// Takes the place of `occasion`, which is [`MailEvent::Requeue`] then.
    #[n(6)]
    pub notice: Option<Notice>,
}

impl Letter {
    /// Returns a letter about one job as it is now. Its outbox numbers it.
    pub fn new(job: &Job, occasion: MailEvent, seconds: u64) -> Self {
        Self { number: 0, occasion, seconds, state: job.state, exit: job.exit, array: None, notice: None }
    }
}

/// A summary of the results of an array's tasks, for the one letter about all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct ArraySummary {
    /// The state in which all tasks so far have ended. `None` if their states differ, or if no task has ended.
    #[n(0)]
    pub state: Option<JobState>,
    /// Whether any task has ended.
    #[cbor(n(1), default)]
    pub ended: bool,
    /// Whether any task has failed.
    #[cbor(n(2), default)]
    pub failed: bool,
    /// The lowest exit code.
    #[cbor(n(3), default)]
    pub least: u32,
    /// The highest exit code.
    #[cbor(n(4), default)]
    pub greatest: u32,
    /// The highest signal that ended a task.
    #[cbor(n(5), default)]
    pub signal: u32,
}

impl ArraySummary {
    /// Returns the summary with the result of one more task.
    #[must_use]
    pub fn with(self, job: &Job) -> Self {
        let code = u32::from(job.exit.code);
        let signal = u32::from(job.exit.signal);
        let all_agree = !self.ended || self.state == Some(job.state);
        Self {
            state: all_agree.then_some(job.state),
            ended: true,
            failed: self.failed || job.state.is_failure(),
            least: if self.ended { self.least.min(code) } else { code },
            greatest: self.greatest.max(code),
            signal: self.signal.max(signal),
        }
    }
}

/// The outbox of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct MailOutbox {
    /// The unsent letters, oldest first.
    #[cbor(n(0), default, skip_if = "Vec::is_empty")]
    pub letters: Vec<Letter>,
    /// The number of letters that were ever written.
    #[cbor(n(1), default)]
    pub written: u32,
    /// The last fraction of the time limit that was reported since the job started from its beginning, such as
    /// [`MailEvent::Time80`].
    #[n(2)]
    pub told: Option<MailEvent>,
    /// The run time that the job's saved training held when its script last started.
    #[n(3)]
    pub trained_s: Option<u64>,
    /// Set from a hold that the job's user has not set until its notice, which is written once the job waits.
    #[cbor(n(4), default, skip_if = "std::ops::Not::not")]
    pub is_hold_untold: bool,
}

impl MailOutbox {
    /// Returns true if no letter was ever written.
    pub fn is_empty(&self) -> bool {
        // An empty outbox is left out of the job's record, so `written` and `told` count as well as the letters.
        *self == Self::default()
    }

    /// Adds a letter with the next number, unless the outbox is full or has the same notice already.
    pub fn write(&mut self, letter: Letter) {
        let is_repeat = letter.notice.is_some() && self.letters.iter().any(|unsent| unsent.notice == letter.notice);
        if self.letters.len() < LETTERS_MAX && !is_repeat {
            self.written = self.written.wrapping_add(1);
            self.letters.push(Letter { number: self.written, ..letter });
        }
    }

    /// Removes the letters up to and including the number `through`, and returns how many there were.
    pub fn take(&mut self, through: u32) -> usize {
        let before = self.letters.len();
        self.letters.retain(|letter| letter.number > through);
        before - self.letters.len()
    }
}

/// A snapshot of a job before a change, from which [`MailSnapshot::until`] finds the events to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MailSnapshot {
    pub(crate) attempt: u32,
    restarts: u32,
    is_over: bool,
    has_lost_dependency: bool,
    ran_s: u64,
    pub(crate) earlier_run_s: u64,
    pub(crate) is_pending: bool,
    pub(crate) is_asleep: bool,
    pub(crate) hold: Hold,
    pub(crate) move_notice: Option<Notice>,
}

impl MailSnapshot {
    pub fn of(job: &Job, now: TimeMs) -> Self {
        Self {
            attempt: job.attempt.0,
            restarts: job.restarts,
            is_over: job.is_over(),
            has_lost_dependency: job.reason == Reason::DependencyNeverSatisfied,
            ran_s: job.run.as_ref().map_or(0, |run| now.since_s(run.placed)),
            earlier_run_s: job.earlier_run_s(),
            is_pending: job.state == JobState::Pending,
            is_asleep: job.is_asleep(),
            hold: job.ordered_hold(),
            move_notice: job.move_notice(),
        }
    }

    /// Returns the events between this snapshot and the job as it is now, each with the seconds of the last wait or run.
    pub fn until(self, job: &Job, now: TimeMs) -> Vec<(MailEvent, u64)> {
        let current = Self::of(job, now);
        let mut events = Vec::new();
        // A job that waits out a shortage is placed again and again, and its user was told the first time.
        if current.attempt > self.attempt && job.shortage.is_none() {
            let waited_s = now.since_s(job.eligible.unwrap_or(job.submitted));
            events.push((MailEvent::Begin, waited_s));
        }
        if current.restarts > self.restarts {
            events.push((MailEvent::Requeue, self.ran_s));
        }
        if current.has_lost_dependency && !self.has_lost_dependency {
            events.push((MailEvent::InvalidDependency, 0));
        }
        if current.is_over && !self.is_over {
            let ended = job.ended.unwrap_or(now);
            let ran_s = job.run.as_ref().map_or(0, |run| ended.since_s(run.placed));
            // Users subscribe to the time limit and to the end separately, so a timeout is both events.
            if job.state == JobState::Timeout {
                events.push((MailEvent::Time, ran_s));
            }
            let end = if job.state.is_failure() { MailEvent::Fail } else { MailEvent::End };
            events.push((end, ran_s));
        }
        events
    }
}

impl Job {
    /// Returns the occasion as which an event is reported, or `None` if the user has not subscribed to it.
    ///
    /// A user who has subscribed to ends but not to failures receives a failure as an end.
    pub(crate) fn wants_letter(&self, occasion: MailEvent) -> Option<MailEvent> {
        let wanted = self.spec.mail.as_ref()?;
        if wanted.has(occasion) {
            Some(occasion)
        } else if occasion == MailEvent::Fail && wanted.has(MailEvent::End) {
            Some(MailEvent::End)
        } else {
            None
        }
    }

    /// Returns the time and the occasion of a running job's next letter about a fraction of its time limit.
    ///
    /// The run time before a restore counts towards the limit, and suspensions do not.
    ///
    /// Letters are part of the replicated state, so an old entry must write the same ones as on an older controller.
    pub(crate) fn letter_due_under(&self, version: u16) -> Option<(TimeMs, MailEvent)> {
        let wanted = self.spec.mail.as_ref()?;
        if self.state != JobState::Running || self.end_order.is_some() {
            return None;
        }
        let run = self.run.as_ref()?;
        let TimeLimit::Seconds(limit_s) = self.time_limit else { return None };
        let suspended_ms = self.suspension.map_or(0, |suspension| suspension.total_ms);
        let before_restore_s = if version >= version::RESTORED_MAIL { run.resumed_s.unwrap_or(0) } else { 0 };
        for (occasion, percent) in [(MailEvent::Time50, 50), (MailEvent::Time80, 80), (MailEvent::Time90, 90)] {
            let is_reported = self.post.told.is_some_and(|told| told >= occasion);
            if wanted.has(occasion) && !is_reported {
                let one_percent_ms = limit_s.saturating_mul(10);
                let fraction_ms = one_percent_ms.saturating_mul(percent);
                let left_ms = fraction_ms.saturating_sub(before_restore_s.saturating_mul(1000));
                let after_ms = left_ms.saturating_add(suspended_ms);
                return Some((TimeMs(run.placed.0.saturating_add(after_ms)), occasion));
            }
        }
        None
    }
}

/// Returns true if `text` is a comma-separated list of user names and addresses.
///
/// Such a list is safe as an argument of a mail program: it cannot be taken for an option or add a header.
pub fn is_address(text: &str) -> bool {
    text.split(',').all(is_single_address)
}

fn is_single_address(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"@._+-%=#~!&'*/^{}".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Entry, Shared, State, mirror::Discard, run::Run, spec::JobSpec};

    /// Returns a job with a limit of 100 s that was restored at second 1000, after it had run for `resumed_s`.
    fn restored_job(resumed_s: u64) -> Job {
        let mail = MailOptions { on: vec![MailEvent::Time50, MailEvent::Time90], ..MailOptions::default() };
        let run = Run::new("p".to_owned(), Vec::new(), TimeMs(1_000_000));
        Job {
            spec: Shared::new(JobSpec { mail: Some(mail), ..JobSpec::default() }),
            state: JobState::Running,
            time_limit: TimeLimit::Seconds(100),
            run: Some(Run { resumed_s: Some(resumed_s), ..run }),
            ..crate::testing::job()
        }
    }

    #[test]
    fn the_time_before_a_restore_counts_for_letters() {
        for (resumed_s, due_s) in [(0, 1050), (30, 1020), (70, 1000)] {
            let due = restored_job(resumed_s).letter_due_under(version::RESTORED_MAIL);
            assert_eq!(due, Some((TimeMs(due_s * 1000), MailEvent::Time50)), "{resumed_s}");
        }
    }

    #[test]
    fn a_letter_is_due_by_the_version_of_the_log() {
        let job = restored_job(30);
        let mut state = State::default();
        state.jobs.insert(job.id, Shared::new(job));
        state.index();
        // The first entry of the later version finds the letter about 50 % overdue. The next one is about 90 %.
        for (version, next_due_s) in [(version::CALLERS, 1050), (version::RESTORED_MAIL, 1060)] {
            state.apply(Entry { version, stamp: TimeMs(1_030_000), commands: vec![Command::Tick] }, &mut Discard);
            assert_eq!(state.next_due(), Some(TimeMs(next_due_s * 1000)), "version {version}");
        }
    }

    #[test]
    fn an_address_is_no_option_and_no_header() {
        for text in ["alice", "a.b+c@uni-x.edu", "x@y.z,bob"] {
            assert!(is_address(text), "{text}");
        }
        for text in ["", "-oQ/tmp", "a,-f", "a b", "a\nBcc: x", "a,", "|cat", "<a@b>", "$(x)", "ä@b"] {
            assert!(!is_address(text), "{text}");
        }
    }
}
