//! Ends a step early: because of a signal to this process, a deadline, a failed task, or the end of the allocation.
//!
//! The lines that are printed here repeat those of Slurm's srun word for word.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use gpun_compat::text::moment;
use gpun_proto::{
    core::command::Act,
    pb::{StepSignal, TaskEnded, to_step::Message as ToNode},
};
use nix::{
    libc::{SIGCONT, SIGINT, SIGKILL, SIGTERM},
    sys::signal::Signal,
};

use super::{Session, state::SessionState};
use crate::{
    cluster, controller,
    job::session::reference,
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

/// How long the controller may take to record that a step is killed. The tasks are killed without its answer too.
const KILL_RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of the "CANCELLED" line when a time limit is the cause.
const DUE_TO_TIME_LIMIT: &str = " DUE TO TIME LIMIT";

const FORCING_TERMINATION: &str = "srun: forcing job termination";

impl Session {
    /// Acts on the deadlines that have passed, and on `--kill-on-bad-exit`.
    pub(super) fn handle_deadlines(&mut self, state: &mut SessionState, now: Instant) {
        let has_running_tasks = state.exits.count() < self.options.tasks as usize;
        if has_running_tasks && has_passed(state.report_deadline(), now) {
            state.unreported_exit_at = None;
            self.report_failed_tasks(state);
        }
        if state.has_bad_exit && has_running_tasks && state.terminated_at.is_none() {
            self.report_failed_tasks(state);
            self.terminate(state, now);
        }
        if let Some((_, wait)) = state.wait
            && has_running_tasks
            && has_passed(state.wait_deadline(), now)
        {
            complain(&format!("srun: First task exited {}s ago", wait.as_secs()));
            self.print_task_states(state);
            if state.is_evicted {
                // The other tasks may be saving their work.
                self.terminate(state, now);
            } else {
                complain(&format!("srun: Terminating {}", self.options.step));
                state.terminated_at = Some(now);
                self.kill_step(state);
            }
        }
        for part in 0..self.options.exit_rules.len() {
            if has_passed(state.time_limit_deadline(&self.options, part), now) {
                self.enforce_time_limit(state, part, now);
            }
        }
        if has_passed(state.job_end_notice_due, now) {
            state.job_end_notice_due = None;
            self.send_to_all(&ToNode::Signal(StepSignal { job_ends: true, ..for_groups(SIGTERM) }));
        }
        if has_passed(state.kill_deadline(&self.options), now) {
            state.terminated_at = Some(now);
            self.signal_tasks(SIGKILL);
        }
    }

    /// Terminates the tasks of one part of `srun A : B`, or kills them if it has done that before.
    fn enforce_time_limit(&mut self, state: &mut SessionState, part: usize, now: Instant) {
        let ranks = self.options.exit_rules[part].ranks.clone();
        let is_of_part = |link: &Link| link.tasks.iter().any(|task| ranks.contains(task));
        if state.timed_out_at.insert(part, now).is_some() {
            return self.send_where(is_of_part, &ToNode::Signal(for_groups(SIGKILL)));
        }
        if state.timed_out_at.len() == self.options.exit_rules.len() {
            state.terminated_at = Some(now);
        }
        self.print_cancelled_where(is_of_part, DUE_TO_TIME_LIMIT, slurm::now_s());
        self.send_where(is_of_part, &ToNode::Signal(for_groups(SIGCONT)));
        self.send_where(is_of_part, &ToNode::Signal(StepSignal { timed_out: true, ..for_groups(SIGTERM) }));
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
            Signal::SIGINT if self.options.quit_on_interrupt => self.interrupt_step(state),
            // While the job is between two nodes, there is no task to which Ctrl-C could be forwarded.
            Signal::SIGINT if !self.options.forwards_interrupts || self.links.iter().any(Link::is_following) => {
                self.handle_ctrl_c(state);
            }
            Signal::SIGINT => {
                if !self.options.pty {
                    self.print_sending_ctrl_c();
                }
                self.send_to_all(&ToNode::Signal(for_groups(SIGINT)));
            }
            // Process 1 of the container announces the end of the job. The tasks get their time to save their work.
            Signal::SIGTERM if sender_pid == 1 => {
                complain(FORCING_TERMINATION);
                self.announce_forced_end(state);
                state.job_end_notice_due = Some(Instant::now() + JOB_END_NOTICE_DELAY);
                state.terminated_at.get_or_insert_with(Instant::now);
            }
            Signal::SIGTERM | Signal::SIGHUP | Signal::SIGQUIT => {
                if signal == Signal::SIGQUIT {
                    complain("srun: Quit");
                }
                complain(FORCING_TERMINATION);
                self.kill_step(state);
            }
            _ => self.signal_tasks(number),
        }
    }

    /// Prints the tasks' states at the first Ctrl-C. A second one within [`CTRL_C_WINDOW`] ends the step.
    fn handle_ctrl_c(&mut self, state: &mut SessionState) {
        let now = Instant::now();
        let previous = state.interrupted_at.replace(now);
        if previous.is_none_or(|previous| now > previous + CTRL_C_WINDOW) {
            complain("srun: interrupt (one more within 1 sec to abort)");
            self.print_task_states(state);
            return;
        }
        self.interrupt_step(state);
    }

    /// Forwards SIGINT, and tasks that ignore it get SIGKILL after `kill_wait`. A job that was allocated for the step
    /// counts as cancelled.
    fn interrupt_step(&mut self, state: &mut SessionState) {
        self.print_sending_ctrl_c();
        complain(FORCING_TERMINATION);
        self.print_aborted();
        self.print_cancelled();
        state.is_interrupted = true;
        self.send_to_all(&ToNode::Signal(StepSignal { cancels: true, ..for_groups(SIGINT) }));
        state.terminated_at.get_or_insert_with(Instant::now);
    }

    /// Reports an allocation that was ended from outside. The nodes signal the tasks themselves.
    ///
    /// Once a task has ended, the job may also be over because the step is. Then only the nodes know of a cancellation.
    pub(super) fn handle_allocation_update(&mut self, state: &mut SessionState) {
        let Some(allocation) = &mut self.allocation else { return };
        allocation.apply_updates();
        if !allocation.is_over() || state.is_revoked {
            return;
        }
        state.is_revoked = true;
        if allocation.is_timed_out() {
            self.report_job_end(state, DUE_TO_TIME_LIMIT, slurm::now_s());
        } else if state.exits.count() == 0 {
            self.report_job_end(state, "", slurm::now_s());
        }
    }

    /// Reports that the job or the step was ended from outside, if the node says that this is why a task has ended.
    pub(super) fn report_job_end_of_task(&self, state: &mut SessionState, ended: &TaskEnded) {
        if !self.options.reports_failed_tasks {
            return;
        }
        // When the job ends, an srun inside it reports the SIGTERM that it receives itself.
        let is_outside_job = !self.options.is_in_its_job;
        let cancelled_s = cancellation_time_s(ended, slurm::now_s());
        if is_outside_job && ended.job_timed_out {
            self.report_job_end(state, DUE_TO_TIME_LIMIT, cancelled_s);
        } else if ended.step_cancelled || (is_outside_job && ended.job_cancelled) {
            self.report_job_end(state, "", cancelled_s);
        }
    }

    /// Prints Slurm's lines for a step that is ended from outside, unless the step's end has been explained already.
    fn report_job_end(&self, state: &mut SessionState, cause: &str, cancelled_s: i64) {
        if state.is_job_end_reported || state.is_forced || state.terminated_at.is_some() {
            return;
        }
        state.is_job_end_reported = true;
        self.print_aborted();
        self.print_cancelled_where(|_| true, cause, cancelled_s);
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
        self.print_cancelled();
        self.ask_tasks_to_exit();
    }

    /// Sends SIGTERM, and before it SIGCONT, because a stopped task cannot handle a signal.
    pub(super) fn ask_tasks_to_exit(&mut self) {
        self.signal_tasks(SIGCONT);
        self.send_to_all(&ToNode::Signal(for_groups(SIGTERM)));
    }

    fn kill_step(&mut self, state: &mut SessionState) {
        // After the SIGTERM of the job's end the tasks have a grace period, which only the nodes respect.
        if !state.is_forced {
            self.kill_through_controller();
        }
        self.announce_forced_end(state);
        self.signal_tasks(SIGKILL);
    }

    /// Kills the step as `scancel` does, so that its record says who did.
    fn kill_through_controller(&self) {
        let Ok(mut client) = controller::connect_to(&cluster::dir(), Duration::ZERO) else { return };
        if client.set_timeout(Some(KILL_RECORD_TIMEOUT)).is_err() {
            return;
        }
        let steps: BTreeSet<(u32, u32)> = self.links.iter().map(Link::step_id).collect();
        for (job, step) in steps {
            if controller::act(&mut client, &Act::SignalStep { jobs: reference(job), step, signal: SIGKILL }).is_err() {
                return;
            }
        }
    }

    fn announce_forced_end(&self, state: &mut SessionState) {
        state.is_forced = true;
        self.print_aborted();
        self.print_cancelled();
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

    fn print_sending_ctrl_c(&self) {
        complain(&format!("srun: sending Ctrl-C to {}", self.options.step));
    }

    pub(super) fn print_aborted(&self) {
        let seconds = self.options.kill_wait.as_secs() + 2;
        complain(&format!("srun: Job step aborted: Waiting up to {seconds} seconds for job step to finish."));
    }

    fn print_cancelled(&self) {
        self.print_cancelled_where(|_| true, "", slurm::now_s());
    }

    /// Prints, for each node, the line that Slurm's nodes write into the output of a step that is ended from outside.
    fn print_cancelled_where(&self, is_meant: impl Fn(&Link) -> bool, cause: &str, cancelled_s: i64) {
        let time = moment::show(cancelled_s, slurm::now_s(), &crate::zone::local(), &moment::Style::Standard);
        for (node_id, link) in self.links.iter().enumerate() {
            if !is_meant(link) || self.options.cancelled_line_node.is_some_and(|only| only != node_id) {
                continue;
            }
            let signature = link.signature();
            let node = &link.node;
            let (job, step) = link.step_id();
            complain(&format!("{signature}: error: *** STEP {job}.{step} ON {node} CANCELLED AT {time}{cause} ***"));
        }
    }
}

/// Returns when a task that has just ended was told to, in Unix seconds. It may have saved its work since.
fn cancellation_time_s(ended: &TaskEnded, now_s: i64) -> i64 {
    let ending_s = u32::try_from(ended.job_ending_ms / 1000).unwrap_or(0);
    now_s - i64::from(ending_s)
}

/// Returns a signal that also reaches the tasks' children.
fn for_groups(signal: i32) -> StepSignal {
    StepSignal { signal, to_group: true, ..StepSignal::default() }
}

fn has_passed(deadline: Option<Instant>, now: Instant) -> bool {
    deadline.is_some_and(|deadline| now >= deadline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_was_cancelled_when_its_job_got_sigterm() {
        for (job_ending_ms, expected) in [(0, 1000), (2050, 998), (u64::MAX, 1000)] {
            let ended = TaskEnded { job_ending_ms, ..TaskEnded::default() };
            assert_eq!(cancellation_time_s(&ended, 1000), expected, "{job_ending_ms}");
        }
    }
}
