//! The event loop of a running step: forwards input, output and signals, and decides how the step ends.
//!
//! # Method
//!
//! A session has one [`Link`] for each node of the step, and runs on one thread. Each round of its loop does this:
//!
//! 1. It handles the messages that have been received, and advances the reconnection of links that are not open.
//! 2. It returns if every link has ended, with the node's last message or because the node is lost.
//! 3. It acts on the deadlines that have passed, such as `--wait`, `--time` and the delay before SIGKILL.
//! 4. It polls the signals, the allocation, the input and the open links until the next deadline, and reads from those
//!    that are ready.
//!
//! This file has the loop and the nodes' messages. [`termination`] has the signals and deadlines that end a step early,
//! and [`state`] has what the loop remembers from round to round.
//!
//! # Invariants
//!
//! - A step that is ended early still runs the loop to its end. The session only signals the tasks and waits for the
//!   nodes to report, so the output that the tasks write while they exit is kept.
//! - Once `SessionState::terminated_at` is set, SIGKILL follows after `kill_wait` and is repeated at that interval.
//! - A message is acknowledged only after it has been handled, and both sides resend what is not acknowledged. A
//!   reconnection therefore neither loses nor repeats input or output.
//! - At most `INPUT_WINDOW` pieces of input are on their way to a task.
//! - Errors in sending are ignored after the launch, because a node that has gone is noticed when its link is read.
//!
//! # Limits
//!
//! Writes block. While nobody reads srun's output, the session handles no signal and no deadline. Of the tasks that
//! share a source of input, the slowest sets the pace.

mod sleep;
mod state;
mod termination;

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    ops::Range,
    os::fd::{AsFd, BorrowedFd},
    time::{Duration, Instant},
};

use gpun_proto::{
    core::job::ExitStatus,
    pb::{StepLaunch, StepSignal, TaskBytes, from_step::Message as FromNode, to_step::Message as ToNode},
    step::PIECE_BYTES,
};
use nix::{
    errno::Errno,
    libc::SIGKILL,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signalfd::SignalFd,
};

use self::state::{LinkEnd, SessionState};
use super::{
    ends::TaskExit,
    link::{Link, ReconnectEvent},
    signals::sleep_unless_ended,
    streams::{OutputStream, Streams},
    terminal::RawMode,
    x11::X11Forwarding,
};
use crate::{job::allocation::Allocation, out::complain};

/// The longest that srun waits for the nodes to record the step's end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a link that is not open is checked. It has no descriptor that could be polled.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long the job of an SSH connection waits for a node before the user is told. The line may land in the middle of
/// an editor's screen, so a short wait passes in silence.
const SSH_WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// The exit status of a step that a drain has ended although its tasks exit with 0. A shell reports it for SIGTERM.
const TERMINATED_STATUS: u8 = 143;

/// The longest that srun waits for the controller to learn that its job has reached the time limit.
const TIMEOUT_RECORD_WAIT: Duration = Duration::from_secs(5);

/// The settings of a session. Most come from srun's options.
#[derive(Debug, Clone, Default)]
pub(crate) struct SessionOptions {
    /// The step's name in messages, such as `StepId=7.0`.
    pub step: String,
    /// The number of tasks on all nodes together.
    pub tasks: u32,
    pub exit_rules: Vec<ExitRule>,
    /// Whether the first Ctrl-C is forwarded to the tasks, instead of printing their states.
    pub forwards_interrupts: bool,
    /// Whether the first Ctrl-C kills the step.
    pub quit_on_interrupt: bool,
    /// Whether the first task has a terminal.
    pub pty: bool,
    /// Whether messages other than errors are suppressed.
    pub quiet: bool,
    /// Whether a line is printed for tasks that fail.
    pub reports_failed_tasks: bool,
    /// Whether such a line is left out if the previous one reported the same exit.
    pub omits_repeated_exits: bool,
    /// The position of the only node for which the line about a cancelled step is printed. `None` means all nodes.
    pub cancelled_line_node: Option<usize>,
    /// Whether the tasks on the other nodes keep running when a node is lost.
    pub no_kill: bool,
    /// The time between SIGTERM and SIGKILL when the step is terminated.
    pub kill_wait: Duration,
    /// Whether the session must end the allocation, because the controller does not end it along with the step.
    pub releases_allocation: bool,
    /// Whether the step carries an SSH connection. The terminal then belongs to another program, and any signal ends
    /// the step.
    pub carries_ssh: bool,
    /// See [`gpun_proto::step::PASSIVE_VARIABLE`].
    pub is_passive: bool,
    /// Whether this process runs in a container of the step's job, and so receives SIGTERM when that job ends.
    pub is_in_its_job: bool,
}

/// When some tasks must exit, and the effect on the whole step. Each part of `srun A : B` has its own.
#[derive(Debug, Clone)]
pub(crate) struct ExitRule {
    pub ranks: Range<u32>,
    /// Whether the step is terminated as soon as one of these tasks fails.
    pub kill_on_bad_exit: bool,
    /// How long the step may run after one of these tasks has ended. `None` means unlimited.
    pub wait: Option<Duration>,
    /// How long these tasks may run. `None` means as long as the job.
    pub time_limit: Option<Duration>,
}

/// A source of standard input. No task has more than one.
pub(crate) struct InputSource {
    pub file: File,
    /// Each of these tasks receives a copy of what is read.
    pub tasks: Vec<u32>,
}

impl InputSource {
    pub(crate) fn stdin(tasks: Vec<u32>) -> io::Result<Self> {
        Ok(Self { file: io::stdin().as_fd().try_clone_to_owned()?.into(), tasks })
    }
}

/// The conversation with all nodes of a step.
pub(crate) struct Session {
    links: Vec<Link>,
    options: SessionOptions,
    /// The allocation that was made for the step. It is `None` for a step in an existing job.
    allocation: Option<Allocation>,
    /// Present while this process's terminal passes every key to the task's terminal.
    raw_mode: Option<RawMode>,
    x11: Option<X11Forwarding>,
}

/// Ends an allocation whose steps have all ended, unless the controller has.
fn release(mut allocation: Allocation, state: &SessionState, status: u8) {
    // The node's report makes the job time out, and the tasks' answer to SIGTERM must not overtake it.
    let deadline = Instant::now() + TIMEOUT_RECORD_WAIT;
    while state.is_job_timed_out && !allocation.is_over() && Instant::now() < deadline {
        std::thread::sleep(RECONNECT_POLL_INTERVAL);
        allocation.apply_updates();
    }
    if allocation.is_over() {
        return;
    }
    if state.is_interrupted {
        allocation.cancel();
    } else {
        allocation.finish(ExitStatus { code: status, signal: 0 });
    }
}

/// The sources that one call of `poll` found readable.
#[derive(Default)]
struct Readable {
    signals: bool,
    allocation: bool,
    /// Indices into [`SessionState::inputs`], in ascending order.
    inputs: Vec<usize>,
    /// Indices into [`Session::links`].
    links: Vec<usize>,
}

impl Session {
    pub(crate) fn new(links: Vec<Link>, options: SessionOptions, allocation: Option<Allocation>) -> Self {
        Self { links, options, allocation, raw_mode: None, x11: None }
    }

    pub(super) fn with_x11(self, x11: Option<X11Forwarding>) -> Self {
        Self { x11, ..self }
    }

    /// Starts the tasks, waits until all have ended, and returns the exit status for this process.
    ///
    /// `launches` has one entry for each link, or is empty if the session attaches to tasks that already run.
    pub(crate) fn run(
        mut self,
        launches: Vec<StepLaunch>,
        signals: &SignalFd,
        mut streams: Streams,
        inputs: Vec<InputSource>,
    ) -> u8 {
        for (link, launch) in self.links.iter_mut().zip(launches) {
            if let Err(error) = link.send(ToNode::Launch(Box::new(launch))) {
                complain(&format!("srun: error: {}: {error}", link.node));
                return 1;
            }
        }
        self.enter_raw_mode();
        let mut state = SessionState::new(inputs, self.links.len());
        state.exits.omits_repeats = self.options.omits_repeated_exits;
        let result = self.run_event_loop(&mut state, signals, &mut streams);
        if result.is_ok() {
            self.wait_until_links_close(&state);
        }
        // The terminal is restored before the last messages, whose line feeds would not work in raw mode.
        self.raw_mode = None;
        let flushed = streams.finish();
        self.report_failed_tasks(&mut state);
        if !self.options.quiet && !state.is_forced {
            self.explain_early_end(&state);
        }
        if state.is_evicted && !state.is_forced && self.options.is_in_its_job {
            wait_for_job_end(signals);
        }
        let status = self.exit_status(&state, result.and(flushed));
        if let Some(allocation) = self.allocation
            && self.options.releases_allocation
        {
            release(allocation, &state, status);
        }
        status
    }

    fn enter_raw_mode(&mut self) {
        if self.options.pty {
            self.raw_mode = RawMode::enter();
        }
    }

    /// Waits for the nodes to record the step's end, so that the user's next command sees it.
    fn wait_until_links_close(&mut self, state: &SessionState) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        for (link, end) in self.links.iter_mut().zip(&state.link_ends) {
            if *end != Some(LinkEnd::Lost) {
                link.wait_closed(deadline);
            }
        }
    }

    /// Says that tasks were killed, and why the job ended if a machine's owner or another job was the cause.
    fn explain_early_end(&mut self, state: &SessionState) {
        let has_lost_node = state.has_lost_node();
        if state.exits.any_killed() && !has_lost_node && !state.is_job_end_reported {
            complain(&format!("srun: Force Terminated {}", self.options.step));
        }
        if let Some(allocation) = &mut self.allocation
            && (state.exits.any_signalled() || state.is_evicted || has_lost_node || allocation.is_unsaved())
        {
            allocation.explain_end(state.is_evicted);
        }
    }

    /// Returns this process's exit status, and prints the error in `result` unless it is a closed pipe.
    fn exit_status(&self, state: &SessionState, result: io::Result<()>) -> u8 {
        // A signal is how the SSH client normally ends its connection.
        if self.options.carries_ssh && state.is_forced {
            return 0;
        }
        if let Err(error) = result {
            if error.kind() == io::ErrorKind::BrokenPipe {
                return crate::out::BROKEN_PIPE_STATUS;
            }
            complain(&format!("srun: error: cannot write the tasks' output: {error}"));
            return 1;
        }
        let status = state.exits.highest_status();
        if state.is_mpi_aborted {
            // The other tasks were killed by this process, and their signals would hide the code of the one that
            // aborted.
            state.exits.highest_status_of_unkilled().max(1)
        } else if state.has_lost_node() {
            status.max(1)
        } else if state.is_evicted && status == 0 && !self.options.carries_ssh {
            TERMINATED_STATUS
        } else {
            status
        }
    }

    /// Runs until every link has ended.
    fn run_event_loop(
        &mut self,
        state: &mut SessionState,
        signals: &SignalFd,
        streams: &mut Streams,
    ) -> io::Result<()> {
        loop {
            for index in 0..self.links.len() {
                self.handle_received(index, state, streams)?;
                if state.link_ends[index].is_none() {
                    self.poll_reconnect(index, state);
                }
                // A new connection may have delivered the step's last messages along with its greeting.
                self.handle_received(index, state, streams)?;
                self.forward_x11(index, state);
            }
            if state.link_ends.iter().all(Option::is_some) {
                return Ok(());
            }
            let now = Instant::now();
            self.handle_deadlines(state, now);
            let readable = self.wait_for_events(state, signals, now)?;
            if readable.signals {
                while let Ok(Some(info)) = signals.read_signal() {
                    self.handle_signal(state, info.ssi_signo as i32, info.ssi_pid);
                }
            }
            if readable.allocation {
                self.handle_allocation_update(state);
            }
            // A source is removed at its end, which changes the indices of the later ones.
            for index in readable.inputs.into_iter().rev() {
                self.forward_input(index, state);
            }
            for index in readable.links {
                if !self.links[index].read()? {
                    self.handle_lost_node(index, state);
                }
            }
        }
    }

    fn forward_x11(&mut self, index: usize, state: &SessionState) {
        let Some(x11) = &mut self.x11 else { return };
        x11.forward(index, &mut self.links[index]);
        if state.link_ends[index].is_some() {
            x11.close_node(index);
        }
    }

    /// Blocks until a source is readable or the next deadline has passed.
    fn wait_for_events(&self, state: &SessionState, signals: &SignalFd, now: Instant) -> io::Result<Readable> {
        let mut fds = Vec::new();
        let signals_slot = add_to_poll(&mut fds, signals.as_fd());
        let mut link_slots = Vec::new();
        let mut reconnect_check = None;
        for (index, link) in self.links.iter().enumerate() {
            if state.link_ends[index].is_some() {
                continue;
            }
            if link.is_open() {
                link_slots.push((index, add_to_poll(&mut fds, link.as_fd())));
            } else {
                reconnect_check = Some(now + RECONNECT_POLL_INTERVAL);
            }
        }
        for descriptor in self.x11.iter().flat_map(X11Forwarding::descriptors) {
            add_to_poll(&mut fds, descriptor);
        }
        let allocation_slot = match &self.allocation {
            Some(allocation) if !state.is_revoked => Some(add_to_poll(&mut fds, allocation.as_fd())),
            _ => None,
        };
        let mut input_slots = Vec::new();
        for (index, input) in state.inputs.iter().enumerate() {
            if state.may_send(input) {
                input_slots.push((index, add_to_poll(&mut fds, input.file.as_fd())));
            }
        }

        let deadline = [state.next_deadline(&self.options, now), reconnect_check].into_iter().flatten().min();
        match poll(&mut fds, poll_timeout(deadline, now)) {
            Err(Errno::EINTR) | Ok(0) => return Ok(Readable::default()),
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }

        let is_ready: Vec<bool> = fds.iter().map(|fd| fd.any().unwrap_or(true)).collect();
        Ok(Readable {
            signals: is_ready[signals_slot],
            allocation: allocation_slot.is_some_and(|slot| is_ready[slot]),
            inputs: input_slots.into_iter().filter(|(_, slot)| is_ready[*slot]).map(|(index, _)| index).collect(),
            links: link_slots.into_iter().filter(|(_, slot)| is_ready[*slot]).map(|(index, _)| index).collect(),
        })
    }

    /// Advances the reconnection of a link that is not open, and tells the user where the job is.
    fn poll_reconnect(&mut self, index: usize, state: &mut SessionState) {
        let link = &mut self.links[index];
        // There is no point in waiting for a node for a step that is being ended.
        if link.is_following() && (state.is_forced || state.terminated_at.is_some()) {
            if let Some(allocation) = &self.allocation {
                allocation.cancel();
            }
            state.link_ends[index] = Some(LinkEnd::Lost);
            return;
        }
        let event = link.poll_reconnect();
        if self.options.carries_ssh && event != ReconnectEvent::Lost {
            self.report_wait_to_ssh_user(index, event, state);
            self.watch_sleep(index, state);
            return;
        }
        let step = &self.options.step;
        let node = &link.node;
        let notice = match event {
            ReconnectEvent::Nothing => return,
            ReconnectEvent::Lost => return self.handle_lost_node(index, state),
            ReconnectEvent::JobWaits => {
                format!("{step} had to leave {node}, and is waiting for a node; press Ctrl-C twice to give up")
            }
            ReconnectEvent::Moved => format!("{step} continues on {node}"),
        };
        // Raw mode ends while the job waits, so that Ctrl-C reaches this process.
        let line_end = if self.raw_mode.take().is_some() { "\n" } else { "" };
        if !self.options.quiet {
            complain(&format!("{line_end}srun: {notice}"));
        }
        if event == ReconnectEvent::Moved {
            self.enter_raw_mode();
        }
    }

    /// Prints one line once the job of an SSH connection has waited for a node for [`SSH_WAIT_NOTICE_DELAY`].
    fn report_wait_to_ssh_user(&self, index: usize, event: ReconnectEvent, state: &mut SessionState) {
        if event == ReconnectEvent::JobWaits {
            state.unreported_wait_since = Some(Instant::now());
        } else if !self.links[index].is_following() || self.links[index].yield_stage.is_some() {
            state.unreported_wait_since = None;
        }
        if state.unreported_wait_since.is_some_and(|since| since.elapsed() > SSH_WAIT_NOTICE_DELAY) {
            state.unreported_wait_since = None;
            let step = &self.options.step;
            eprint!(
                "\r\ngpun: {step} had to leave its node, and is waiting for another. This connection will resume.\r\n"
            );
        }
    }

    /// Abandons a node whose connection has ended for good before its tasks did.
    fn handle_lost_node(&mut self, index: usize, state: &mut SessionState) {
        state.link_ends[index] = Some(LinkEnd::Lost);
        if !self.options.carries_ssh {
            complain(&format!("srun: error: {}: the connection ended before the step did", self.links[index].node));
        }
        for task in &self.links[index].tasks {
            state.input_credit.remove(task);
        }
        // The tasks on the other nodes would wait for the lost ones.
        let has_other_nodes = state.link_ends.contains(&None);
        if !self.options.no_kill && state.terminated_at.is_none() && has_other_nodes {
            self.print_aborted();
            self.ask_tasks_to_exit();
            state.terminated_at = Some(Instant::now());
        }
    }

    /// Handles all messages that a link has already received.
    fn handle_received(&mut self, index: usize, state: &mut SessionState, streams: &mut Streams) -> io::Result<()> {
        while state.link_ends[index].is_none()
            && let Some(message) = self.links[index].next_received()?
        {
            self.handle_message(index, message, state, streams)?;
        }
        Ok(())
    }

    fn handle_message(
        &mut self,
        index: usize,
        message: FromNode,
        state: &mut SessionState,
        streams: &mut Streams,
    ) -> io::Result<()> {
        match message {
            FromNode::Done(_) => state.link_ends[index] = Some(LinkEnd::Finished),
            FromNode::Refused(reason) => {
                complain(&format!("srun: error: {reason}"));
                let first_task = self.links[index].tasks.first().copied().unwrap_or(0);
                // No task has started on this node. One is recorded as failed, so that the exit status is not 0.
                state.exits.add(first_task, TaskExit { code: 1, signal: 0, out_of_memory: false });
                state.link_ends[index] = Some(LinkEnd::Finished);
                // The tasks on the other nodes would wait for ever for those that never started.
                self.signal_tasks(SIGKILL);
            }
            FromNode::Output(piece) => streams.write(piece.task, OutputStream::Output, &piece.bytes)?,
            FromNode::Error(piece) => streams.write(piece.task, OutputStream::Error, &piece.bytes)?,
            FromNode::InputTaken(task) => {
                if let Some(credit) = state.input_credit.get_mut(&task) {
                    *credit += 1;
                }
            }
            FromNode::Fence(data) => {
                state.fence_data[index] = Some(data);
                self.check_fence(state);
            }
            FromNode::X11(message) => {
                if let Some(x11) = &mut self.x11 {
                    x11.receive(index, &mut self.links[index], message);
                }
            }
            FromNode::Aborted(reason) => self.abort_mpi_program(state, &reason),
            FromNode::Ended(ended) => {
                let exit = TaskExit {
                    code: u8::try_from(ended.code).unwrap_or(u8::MAX),
                    signal: u8::try_from(ended.signal).unwrap_or(u8::MAX),
                    out_of_memory: ended.out_of_memory,
                };
                self.report_job_end_of_task(state, &ended);
                state.record_exit(ended.task, exit, &self.options.exit_rules);
                state.is_evicted |= ended.sent_away;
                state.is_job_timed_out |= ended.job_timed_out;
                self.check_fence(state);
            }
            _ => {}
        }
        Ok(())
    }

    /// Completes the fence of an MPI program, or aborts the program if the fence can never complete.
    ///
    /// A fence is a barrier at which the tasks exchange data. Once every node has sent the data of its tasks, each node
    /// receives the data of all.
    fn check_fence(&mut self, state: &mut SessionState) {
        if state.fence_data.iter().all(Option::is_some) {
            let joined = state.fence_data.iter_mut().filter_map(Option::take).flatten().collect();
            self.send_to_all(&ToNode::Fenced(joined));
        } else if state.fence_data.iter().any(Option::is_some)
            && let Some(task) = self.task_that_missed_fence(state)
        {
            self.abort_mpi_program(
                state,
                &format!("task {task} exited before MPI_Init, and the others are waiting for it"),
            );
        }
    }

    /// Returns a task that has ended on a node that has not reached the fence.
    fn task_that_missed_fence(&self, state: &SessionState) -> Option<u32> {
        let late_nodes = self.links.iter().zip(&state.fence_data).filter(|(_, data)| data.is_none());
        late_nodes.flat_map(|(link, _)| &link.tasks).copied().find(|task| state.exits.contains(*task))
    }

    /// Prints the failures of tasks that have not been reported yet.
    fn report_failed_tasks(&self, state: &mut SessionState) {
        if !self.options.reports_failed_tasks {
            return;
        }
        for link in &self.links {
            for line in state.exits.take_failure_lines(&link.node, &link.tasks) {
                complain(&line);
            }
        }
    }

    fn send_to_all(&mut self, message: &ToNode) {
        self.send_where(|_| true, message);
    }

    fn send_where(&mut self, is_meant: impl Fn(&Link) -> bool, message: &ToNode) {
        for link in self.links.iter_mut().filter(|link| is_meant(link)) {
            #[expect(clippy::let_underscore_must_use, reason = "a node that has gone is noticed when its link is read")]
            let _ = link.send(message.clone());
        }
    }

    fn signal_tasks(&mut self, signal: i32) {
        self.send_to_all(&ToNode::Signal(StepSignal { signal, ..StepSignal::default() }));
    }

    /// Reads one piece of input and sends it, or the end of the input, to each task of that source.
    fn forward_input(&mut self, index: usize, state: &mut SessionState) {
        let mut buffer = vec![0; PIECE_BYTES - state.sleep.held_bytes()];
        let tasks: BTreeSet<u32> = state.inputs[index].tasks.iter().copied().collect();
        let length = match state.inputs[index].file.read(&mut buffer) {
            Ok(length) => length,
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => return,
            // Other errors end the input. For example, a background process may not read its terminal.
            Err(_) => 0,
        };
        buffer.truncate(length);
        let is_end = length == 0;
        if is_end {
            state.inputs.remove(index);
        } else if self.options.carries_ssh && !self.options.is_passive {
            let is_away = self.links.iter().any(|link| link.yield_stage.is_some());
            let Some(piece) = state.sleep.hold_keep_alives(buffer, is_away) else { return };
            buffer = piece;
        } else if self.options.pty && !state.has_read_keys {
            state.has_read_keys = true;
            // A Ctrl-D that was typed before the terminal entered raw mode arrives as a NUL byte.
            buffer.retain(|byte| *byte != 0);
            if buffer.is_empty() {
                return;
            }
        }
        for link in &mut self.links {
            for task in link.tasks.clone().into_iter().filter(|task| tasks.contains(task)) {
                let Some(credit) = state.input_credit.get_mut(&task) else { continue };
                *credit = credit.saturating_sub(1);
                let message = if is_end {
                    ToNode::InputEnd(task)
                } else {
                    ToNode::Input(TaskBytes { task, bytes: buffer.clone() })
                };
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "a node that has gone is noticed when its link is read"
                )]
                let _ = link.send(message);
            }
        }
    }
}

/// Appends `fd` to the descriptors that are polled for reading, and returns its index.
fn add_to_poll<'fd>(fds: &mut Vec<PollFd<'fd>>, fd: BorrowedFd<'fd>) -> usize {
    fds.push(PollFd::new(fd, PollFlags::POLLIN));
    fds.len() - 1
}

/// Returns the timeout for `poll`. It is rounded up, so that the deadline has passed when `poll` returns.
fn poll_timeout(deadline: Option<Instant>, now: Instant) -> PollTimeout {
    let Some(deadline) = deadline else { return PollTimeout::NONE };
    let remaining = deadline.saturating_duration_since(now) + Duration::from_millis(1);
    PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)
}

/// Blocks until this process is asked to end.
///
/// This keeps a batch script from continuing with its next line after a drain has ended a step. The script's own
/// SIGTERM follows, and process 1 sends one to this process too. Without a controller that may take a long time.
fn wait_for_job_end(signals: &SignalFd) {
    while sleep_unless_ended(signals, Duration::MAX).is_none() {}
}
