//! Ends a step early: because of a signal to this process, a deadline, a failed task, or the end of the allocation.
//!
//! The lines that are printed here repeat those of Slurm's srun word for word.

use std::time::{Duration, Instant};

use gpun_compat::text::moment;
use gpun_proto::pb::{StepSignal, to_step::Message as ToNode};
use nix::{
    libc::{SIGCONT, SIGINT, SIGKILL, SIGTERM},
    sys::signal::Signal,
};

use super::{Session, state::SessionState};
use crate::{
    out::complain,
    slurm,
    step::{ends::format_tasks, link::Link, terminal},
};

/// A second Ctrl-C within this time of the first ends the step.
const CTRL_C_WINDOW: Duration = Duration::from_secs(1);

/// How long srun waits before it tells the tasks that the job ends, so that no task is signalled twice.
///
/// When a job is cancelled, each node signals its tasks itself. When the job reaches its time limit or its script ends,
/// only the first node does, and srun has to tell the others.
const JOB_END_NOTICE_DELAY: Duration = Duration::from_millis(400);

/// The end of the "CANCELLED" line when a time limit is the cause.
const DUE_TO_TIME_LIMIT: &str = " DUE TO TIME LIMIT";

impl Session {
    /// Acts on the deadlines that have passed, and on `--kill-on-bad-exit`.
    pub(super) fn handle_deadlines(&mut self, state: &mut SessionState, now: Instant) {
        let has_running_tasks = state.exits.count() < self.options.tasks as usize;
        if has_running_tasks && has_passed(state.report_deadline(), now) {
            state.unreported_exit_at = None;
            self.report_failed_tasks(state);
        }
        if self.options.kill_on_bad_exit
            && has_running_tasks
            && state.exits.any_failed()
            && state.terminated_at.is_none()
        {
            self.report_failed_tasks(state);
            self.terminate(state, now);
        }
        if let Some(wait) = self.options.wait
            && has_running_tasks
            && has_passed(state.wait_deadline(&self.options), now)
        {
            complain(&format!("srun: First task exited {}s ago", wait.as_secs()));
            self.print_task_states(state);
            self.terminate(state, now);
        }
        if has_passed(state.time_limit_deadline(&self.options), now) {
            state.terminated_at = Some(now);
            self.print_aborted();
            self.print_cancelled(DUE_TO_TIME_LIMIT);
            self.signal_tasks(SIGCONT);
            self.send_to_all(&ToNode::Signal(StepSignal { signal: SIGTERM, timed_out: true, job_ends: false }));
        }
        if has_passed(state.job_end_notice_due, now) {
            state.job_end_notice_due = None;
            self.send_to_all(&ToNode::Signal(StepSignal { signal: SIGTERM, timed_out: false, job_ends: true }));
        }
        if has_passed(state.kill_deadline(&self.options), now) {
            state.terminated_at = Some(now);
            self.signal_tasks(SIGKILL);
        }
    }

    /// Handles a signal that this process has received. Signals without a special meaning are forwarded to the tasks.
    pub(super) fn handle_signal(&mut self, state: &mut SessionState, number: i32, sender_pid: u32) {
        if self.options.carries_ssh {
            state.is_forced = true;
            self.signal_tasks(SIGKILL);
            return;
        }
        let Ok(signal) = Signal::try_from(number) else { return };
        match signal {
            Signal::SIGWINCH => {
                if self.options.pty
                    && let Some(size) = terminal::window_size()
                {
                    self.send_to_all(&ToNode::Resize(size));
                }
            }
            Signal::SIGCONT => complain("srun: got SIGCONT"),
            Signal::SIGINT if self.options.quit_on_interrupt => self.kill_step(state),
            // While the job is between two nodes, there is no task to which Ctrl-C could be forwarded.
            Signal::SIGINT if !self.options.forwards_interrupts || self.links.iter().any(Link::is_following) => {
                self.handle_ctrl_c(state);
            }
            // Process 1 of the container announces the end of the job. The tasks get their time to save their work.
            Signal::SIGTERM if sender_pid == 1 => {
                self.announce_forced_end(state);
                state.job_end_notice_due = Some(Instant::now() + JOB_END_NOTICE_DELAY);
                state.terminated_at.get_or_insert_with(Instant::now);
            }
            Signal::SIGTERM | Signal::SIGHUP => self.kill_step(state),
            _ => self.signal_tasks(number),
        }
    }

    /// Prints the tasks' states at the first Ctrl-C. A second one within [`CTRL_C_WINDOW`] forwards SIGINT, and tasks
    /// that ignore it get SIGKILL after `kill_wait`.
    fn handle_ctrl_c(&mut self, state: &mut SessionState) {
        let now = Instant::now();
        let previous = state.interrupted_at.replace(now);
        if previous.is_none_or(|previous| now > previous + CTRL_C_WINDOW) {
            complain("srun: interrupt (one more within 1 sec to abort)");
            self.print_task_states(state);
            return;
        }
        complain(&format!("srun: sending Ctrl-C to {}", self.options.step));
        complain("srun: forcing job termination");
        self.print_aborted();
        self.signal_tasks(SIGINT);
        state.terminated_at = Some(now);
    }

    /// Reports an allocation that was ended from outside. The nodes signal the tasks themselves.
    ///
    /// The report belongs before those of the tasks' exits, so it is left out once a task has ended.
    pub(super) fn handle_allocation_update(&mut self, state: &mut SessionState) {
        let Some(allocation) = &mut self.allocation else { return };
        allocation.apply_updates();
        if !allocation.is_over() || state.is_revoked {
            return;
        }
        state.is_revoked = true;
        if state.exits.count() > 0 || state.terminated_at.is_some() {
            return;
        }
        let cause = if allocation.is_timed_out() { DUE_TO_TIME_LIMIT } else { "" };
        self.print_aborted();
        self.print_cancelled(cause);
    }

    /// Terminates an MPI program, which cannot continue without one of its tasks.
    pub(super) fn abort_mpi_program(&mut self, state: &mut SessionState, reason: &str) {
        if state.terminated_at.is_none() {
            complain(&format!("srun: error: {}: {reason}", self.options.step));
            state.is_mpi_aborted = true;
            self.terminate(state, Instant::now());
        }
    }

    /// Sends SIGTERM to the tasks. SIGKILL follows after `kill_wait`.
    fn terminate(&mut self, state: &mut SessionState, now: Instant) {
        state.terminated_at = Some(now);
        complain(&format!("srun: Terminating {}", self.options.step));
        self.print_cancelled("");
        self.ask_tasks_to_exit();
    }

    /// Sends SIGTERM, and before it SIGCONT, because a stopped task cannot handle a signal.
    pub(super) fn ask_tasks_to_exit(&mut self) {
        self.signal_tasks(SIGCONT);
        self.signal_tasks(SIGTERM);
    }

    fn kill_step(&mut self, state: &mut SessionState) {
        self.announce_forced_end(state);
        self.signal_tasks(SIGKILL);
    }

    fn announce_forced_end(&self, state: &mut SessionState) {
        state.is_forced = true;
        complain("srun: forcing job termination");
        self.print_aborted();
        self.print_cancelled("");
    }

    fn print_task_states(&self, state: &SessionState) {
        let (exited, running): (Vec<u32>, Vec<u32>) =
            (0..self.options.tasks).partition(|task| state.exits.contains(*task));
        for (tasks, label) in [(running, "running"), (exited, "exited")] {
            if !tasks.is_empty() {
                complain(&format!("srun: {} {}: {label}", self.options.step, format_tasks(&tasks)));
            }
        }
    }

    pub(super) fn print_aborted(&self) {
        let seconds = self.options.kill_wait.as_secs() + 2;
        complain(&format!("srun: Job step aborted: Waiting up to {seconds} seconds for job step to finish."));
    }

    /// Prints, for each node, the line that Slurm's nodes write into the output of a step that is ended from outside.
    fn print_cancelled(&self, cause: &str) {
        let now = slurm::now_s();
        let time = moment::show(now, now, &crate::zone::local(), &moment::Style::Standard);
        let step = self.options.step.trim_start_matches("StepId=");
        for link in &self.links {
            let signature = link.signature();
            let node = &link.node;
            complain(&format!("{signature}: error: *** STEP {step} ON {node} CANCELLED AT {time}{cause} ***"));
        }
    }
}

fn has_passed(deadline: Option<Instant>, now: Instant) -> bool {
    deadline.is_some_and(|deadline| now >= deadline)
}
