//! The state that a session's event loop keeps from round to round, and the deadlines that follow from it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use gpun_proto::step::INPUT_WINDOW;

use super::{ExitRule, InputSource, SessionOptions, sleep::SleepWatch};
use crate::step::ends::{TaskExit, TaskExits};

/// Tasks that end within this time of each other are reported together.
const EXIT_REPORT_DELAY: Duration = Duration::from_millis(300);

/// How the conversation with a node ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkEnd {
    /// The node has sent its last message.
    Finished,
    /// The connection ended before that, and was not restored.
    Lost,
}

/// Everything that changes during a session, except for the links themselves.
pub(super) struct SessionState {
    pub exits: TaskExits,
    /// How each link has ended, in the order of the links. `None` means that it has not.
    pub link_ends: Vec<Option<LinkEnd>>,
    /// The data that each node has sent for the current fence of an MPI program, in the order of the links.
    pub fence_data: Vec<Option<Vec<u8>>>,

    /// The sources of input whose end has not been read.
    pub inputs: Vec<InputSource>,
    /// How many more pieces of input may be sent to each running task that takes input.
    pub input_credit: BTreeMap<u32, u32>,
    /// Whether anything has been read for a task that has a terminal.
    pub has_read_keys: bool,

    started_at: Instant,
    /// When `--wait` ends the step, and the value of that option.
    pub wait: Option<(Instant, Duration)>,
    /// Whether a task has failed under `--kill-on-bad-exit`.
    pub has_bad_exit: bool,
    /// When the earliest task ended that may not have been reported yet.
    pub unreported_exit_at: Option<Instant>,
    /// When the tasks were asked to exit, or when they last got SIGKILL because they had not.
    pub terminated_at: Option<Instant>,
    /// When each part that has reached its time limit was last signalled, by the index of its [`ExitRule`].
    pub timed_out_at: BTreeMap<usize, Instant>,
    /// When the tasks on other nodes must be told that the job ends.
    pub job_end_notice_due: Option<Instant>,
    /// When the user last pressed Ctrl-C.
    pub interrupted_at: Option<Instant>,
    /// Since when the job of an SSH connection has waited for a node. It is cleared once the user has been told.
    pub unreported_wait_since: Option<Instant>,
    pub sleep: SleepWatch,

    /// Whether a signal to this process or `--wait` has ended the step. A double Ctrl-C does not count.
    pub is_forced: bool,
    /// Whether the end of the allocation has been handled.
    pub is_revoked: bool,
    /// Whether the user has been told that the job or the step was cancelled, or that the job's time is over.
    pub is_job_end_reported: bool,
    /// Whether an MPI program was terminated because one of its tasks aborted or ended early.
    pub is_mpi_aborted: bool,
    /// Whether a task ended because the job had to leave its node.
    pub is_evicted: bool,
    /// Whether a task ended after its job had reached the time limit.
    pub is_job_timed_out: bool,
    /// Whether Ctrl-C has ended the step.
    pub is_interrupted: bool,
}

impl SessionState {
    pub(super) fn new(inputs: Vec<InputSource>, link_count: usize) -> Self {
        Self {
            exits: TaskExits::default(),
            link_ends: vec![None; link_count],
            fence_data: vec![None; link_count],
            input_credit: inputs.iter().flat_map(|input| &input.tasks).map(|task| (*task, INPUT_WINDOW)).collect(),
            inputs,
            has_read_keys: false,
            started_at: Instant::now(),
            wait: None,
            has_bad_exit: false,
            unreported_exit_at: None,
            terminated_at: None,
            timed_out_at: BTreeMap::new(),
            job_end_notice_due: None,
            interrupted_at: None,
            unreported_wait_since: None,
            sleep: SleepWatch::default(),
            is_forced: false,
            is_revoked: false,
            is_job_end_reported: false,
            is_mpi_aborted: false,
            is_evicted: false,
            is_job_timed_out: false,
            is_interrupted: false,
        }
    }

    pub(crate) fn record_exit(&mut self, task: u32, exit: TaskExit, rules: &[ExitRule]) {
        self.exits.add(task, exit);
        self.input_credit.remove(&task);
        self.unreported_exit_at.get_or_insert_with(Instant::now);
        let Some(rule) = rules.iter().find(|rule| rule.ranks.contains(&task)) else { return };
        self.has_bad_exit |= rule.kill_on_bad_exit && exit.status() != 0;
        let wait = rule.wait.and_then(|wait| Some((Instant::now().checked_add(wait)?, wait)));
        self.wait = self.wait.into_iter().chain(wait).min();
    }

    pub(crate) fn has_lost_node(&self) -> bool {
        self.link_ends.contains(&Some(LinkEnd::Lost))
    }

    /// Returns whether some task of `input` still runs, and all that do have room for another piece.
    pub(crate) fn may_send(&self, input: &InputSource) -> bool {
        input.tasks.iter().filter_map(|task| self.input_credit.get(task)).min().is_some_and(|credit| *credit > 0)
    }

    /// Returns when the tasks that have ended must be reported.
    pub(crate) fn report_deadline(&self) -> Option<Instant> {
        Some(self.unreported_exit_at? + EXIT_REPORT_DELAY)
    }

    /// Returns when `--wait` terminates the step, unless it is being terminated already.
    pub(crate) fn wait_deadline(&self) -> Option<Instant> {
        if self.terminated_at.is_some() {
            return None;
        }
        self.wait.map(|(deadline, _)| deadline)
    }

    /// Returns when a part's time limit calls for its next signal: first SIGTERM, and then SIGKILL.
    pub(crate) fn time_limit_deadline(&self, options: &SessionOptions, part: usize) -> Option<Instant> {
        let rule = &options.exit_rules[part];
        let limit = rule.time_limit?;
        if rule.ranks.clone().all(|task| self.exits.contains(task)) {
            return None;
        }
        match self.timed_out_at.get(&part) {
            Some(signalled_at) => Some(*signalled_at + options.kill_wait),
            None if self.terminated_at.is_some() => None,
            None => Some(self.started_at + limit),
        }
    }

    /// Returns when the tasks of a terminated step get SIGKILL.
    pub(crate) fn kill_deadline(&self, options: &SessionOptions) -> Option<Instant> {
        Some(self.terminated_at? + options.kill_wait)
    }

    /// Returns the earliest deadline that has not passed.
    pub(crate) fn next_deadline(&self, options: &SessionOptions, now: Instant) -> Option<Instant> {
        let deadlines =
            [self.report_deadline(), self.wait_deadline(), self.kill_deadline(options), self.job_end_notice_due];
        let time_limits = (0..options.exit_rules.len()).map(|part| self.time_limit_deadline(options, part));
        deadlines.into_iter().chain(time_limits).flatten().filter(|deadline| *deadline >= now).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_its_own_time_limit() {
        let rule = |ranks, limit_s: Option<u64>| ExitRule {
            ranks,
            kill_on_bad_exit: false,
            wait: None,
            time_limit: limit_s.map(Duration::from_secs),
        };
        let exit_rules = vec![rule(0..1, Some(60)), rule(1..3, Some(300)), rule(3..4, None)];
        let options = SessionOptions { exit_rules, kill_wait: Duration::from_secs(30), ..SessionOptions::default() };
        let due_s = |state: &SessionState| {
            [0, 1, 2].map(|part| Some((state.time_limit_deadline(&options, part)? - state.started_at).as_secs()))
        };
        let mut state = SessionState::new(Vec::new(), 3);
        assert_eq!(due_s(&state), [Some(60), Some(300), None]);
        state.timed_out_at.insert(0, state.started_at + Duration::from_secs(60));
        assert_eq!(due_s(&state), [Some(90), Some(300), None]);
        for task in [0, 1] {
            state.record_exit(task, TaskExit { code: 0, signal: 15, out_of_memory: false }, &options.exit_rules);
        }
        assert_eq!(due_s(&state), [None, Some(300), None]);
        state.terminated_at = Some(state.started_at);
        assert_eq!(due_s(&state), [None; 3]);
    }
}
