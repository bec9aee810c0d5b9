//! Follows a step's tasks from their start to their end, and carries out what srun asks for meanwhile.
//!
//! Process 1 of the container forks each task, and reports its pid inside the container. The task opens its streams,
//! reports that it is ready, and waits at the start pipe. The kernel attaches the task's pid on the host to that
//! report. When both pids of every task are known and agree, the tasks are moved into the step's cgroup, and each is
//! sent one byte that lets it run its program. So what a task starts is in the cgroup too. A task that cannot
//! be moved is logged, and runs anyway.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::agent::Cause;
use gpun_proto::pb::from_step::Message as ToSrun;
use gpun_proto::pb::to_step::Message as FromSrun;
use gpun_proto::pb::{FromStep, StepSignal, TaskBytes, TaskEnded, TaskStarted};
use gpun_proto::step::PIECE_BYTES;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::away::{NOT_NOW, PauseRequest, SavedStep, SavedTask};
use super::placed::{Placement, record_task_pids};
use super::pmi::{Pmi, PmiEvent};
use super::record::{StepEnd, StepFiles};
use super::run::log;
use super::status::{StatusSocket, TaskStatus};
use super::streams::{Input, Valve};
use super::terminal::Terminal;
use super::x11::{self, Display};
use super::{grant, task};
use crate::launch::attempts;
use crate::sys::{clock, raw, wait_for_orders};

/// How long tasks may take to get ready, from the order to start them.
const READY_WAIT: Duration = Duration::from_secs(60);

/// The time between two checks that the container and the tasks still exist.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A task that is missing from the container's processes in more checks in a row than this counts as killed. One check
/// proves nothing, because the kernel's list may omit a task, and the report of its end may be on its way.
const MISSED_CHECKS_MAX: u32 = 25;

const SIGKILL: u8 = libc::SIGKILL as u8;

/// How a task ended. In the order, any signal outranks any exit code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskExit {
    signal: u8,
    code: u8,
}

impl TaskExit {
    const KILLED: Self = Self { code: 0, signal: SIGKILL };
}

/// The state of one task.
#[derive(Default)]
pub(super) struct TrackedTask {
    /// The task's number in the step.
    pub number: u32,
    /// The number by which process 1 knows the task. See [`task::sequence`].
    pub sequence: u32,
    /// The pid inside the container, as process 1 reported it.
    pub container_pid: Option<i32>,
    /// The pid on the host of the process that reported the task as ready.
    pub host_pid: Option<i32>,
    pub missed_checks: u32,
    pub exit: Option<TaskExit>,
    /// The task's usage, as process 1 reported it.
    pub usage: Option<gpun_init::ResourceUsage>,
    /// The task's sides of its streams, held until it has opened them itself.
    pub held_open: Vec<File>,
    pub input: Option<Sender<Input>>,
}

impl TrackedTask {
    pub(super) fn restored(saved: &SavedTask) -> Self {
        Self {
            number: saved.number,
            sequence: saved.sequence,
            container_pid: saved.inside,
            exit: saved.end.map(|(code, signal)| TaskExit { code, signal }),
            ..Self::default()
        }
    }

    fn save(&self) -> SavedTask {
        SavedTask {
            number: self.number,
            sequence: self.sequence,
            inside: self.container_pid,
            end: self.exit.map(|exit| (exit.code, exit.signal)),
            input: self.input.as_ref().is_some_and(|input| !input.is_closed()),
        }
    }

    fn is_live(&self) -> bool {
        self.exit.is_none()
    }
}

/// A task that waits at the start pipe.
struct ReadyTask {
    number: u32,
    /// The task's position among the step's tasks on this node.
    local: usize,
    host_pid: i32,
}

/// srun has sent more input than it may.
#[derive(Debug)]
struct InputOverflow;

/// The channels from the conversation with srun.
pub(super) struct StepInputs {
    pub from_srun: Receiver<FromSrun>,
    pub from_watchers: Receiver<FromSrun>,
    pub pause_requests: Receiver<PauseRequest>,
}

/// A step while its tasks run.
pub(super) struct RunningStep<'a> {
    pub tasks: Vec<TrackedTask>,
    /// The pipe at which the tasks wait, until they are released.
    pub start_pipe: Option<File>,
    /// The start pipe after the release. It stays open, because a pipe that nobody holds loses its contents.
    pub used_start_pipe: Option<File>,
    /// The channel for messages that do not wait behind the tasks' output.
    pub to_srun: UnboundedSender<FromStep>,
    pub placement: Placement<'a>,
    pub started: Instant,
    /// True if the job started the step in answer to the SIGTERM of an eviction, such as in a trap.
    pub began_after_sending_away: bool,
    /// The step's end, as far as it is known.
    pub end: StepEnd,
    pub terminal: Option<Terminal>,
    pub pmi: Option<Pmi>,
    pub display: Option<Display>,
    /// True while all tasks of an MPI program wait for those of other nodes.
    pub is_in_fence: bool,
    pub valve: Valve,
    pub save_obstacle: Option<&'static str>,
    /// True while the job is being saved. The step does not end meanwhile.
    pub is_paused: bool,
    /// True if the step has ever been written to a checkpoint.
    pub was_saved: bool,
    pub files: StepFiles,
}

impl RunningStep<'_> {
    /// Starts the tasks unless they were restored. Returns when all have ended, and what they left has been killed.
    pub(super) async fn run(&mut self, status: &StatusSocket, inputs: &mut StepInputs) {
        wait_for_orders(self.placement.init.pid);
        if self.start_pipe.is_some() {
            for task in &self.tasks {
                self.placement.init.order(Order::Start(task.sequence));
            }
        }
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_srun = true;
        while self.is_paused || self.tasks.iter().any(TrackedTask::is_live) {
            tokio::select! {
                Some(request) = inputs.pause_requests.recv() => self.on_pause_request(request, status),
                report = status.next() => match report {
                    Ok((sender, sequence, report)) => self.on_status(sender, sequence, report),
                    Err(_) => self.give_up(),
                },
                message = inputs.from_srun.recv(), if has_srun => {
                    has_srun = match message {
                        Some(message) => self.on_message(message).is_ok(),
                        None => false,
                    };
                    if !has_srun {
                        inputs.from_srun.close();
                        // Without srun, nobody waits for the step.
                        self.is_paused = false;
                        self.cancel();
                    }
                }
                Some(message) = inputs.from_watchers.recv() => {
                    // A watcher has no window for input, and loses what does not fit.
                    self.on_message(message).log_err();
                }
                event = next_pmi_event(&mut self.pmi) => self.on_pmi_event(event),
                () = x11::serve(&mut self.display), if !self.is_paused => {}
                _ = checks.tick() => self.run_checks(status),
            }
        }
        // The machine's owner has ended the step, whatever its tasks made of the signal.
        self.end.cancelled |= self.placement.is_sent_away();
        self.placement.kill_cgroup();
        self.placement.remove_cgroup();
    }

    fn send(&self, message: ToSrun) {
        self.to_srun.send(FromStep { message: Some(message) }).ignore_closed();
    }

    fn run_checks(&mut self, status: &StatusSocket) {
        let is_late = self.start_pipe.is_some() && self.started.elapsed() > READY_WAIT;
        let is_container_alive = self.placement.init.is_alive();
        self.is_paused &= is_container_alive;
        if is_late {
            log("the tasks did not get ready in time; cancelling the step");
        }
        if is_late || !is_container_alive {
            // Process 1 may have reported some ends before it exited.
            self.read_waiting_status(status);
            self.give_up();
        }
        self.end_vanished_tasks();
        self.hang_up_idle_shell();
    }

    /// Ends the tasks that have disappeared without a report, which process 1 could not send or was kept from sending.
    fn end_vanished_tasks(&mut self) {
        if self.start_pipe.is_some() {
            return;
        }
        let children = self.placement.init.children();
        let mut vanished = Vec::new();
        for task in self.tasks.iter_mut().filter(|task| task.is_live()) {
            let exists = children.iter().any(|child| Some(child.container_pid) == task.container_pid);
            task.missed_checks = if exists { 0 } else { task.missed_checks + 1 };
            if task.missed_checks > MISSED_CHECKS_MAX {
                vanished.push(task.sequence);
            }
        }
        for sequence in vanished {
            self.on_task_exit(sequence, TaskExit::KILLED);
        }
    }

    /// Sends SIGHUP to a shell at its prompt during an eviction. Such a shell ignores SIGTERM, and the machine's owner
    /// should not wait for it.
    fn hang_up_idle_shell(&self) {
        if let Some(terminal) = &self.terminal
            && self.placement.is_sent_away()
            && terminal.shows_prompt(&self.placement.init)
        {
            self.placement.signal_groups(libc::SIGHUP as u8);
        }
    }

    fn on_pmi_event(&mut self, event: PmiEvent) {
        let why = match event {
            PmiEvent::Fence(contribution) if !self.is_in_fence => {
                self.is_in_fence = true;
                return self.send(ToSrun::Fence(contribution));
            }
            // srun has to answer one fence before there can be another.
            PmiEvent::Fence(_) => "its MPI library began a fence before the previous one had finished".to_owned(),
            PmiEvent::Abort(why) => why,
        };
        self.pmi = None;
        self.send(ToSrun::Aborted(why));
    }

    fn on_pause_request(&mut self, request: PauseRequest, status: &StatusSocket) {
        match request {
            PauseRequest::Stand(answer) => {
                let verdict = self.check_can_pause().and_then(|()| self.close_windows());
                self.is_paused = verdict.is_ok();
                answer.send(verdict).ignore_closed();
            }
            PauseRequest::Tell(answer) => {
                self.read_waiting_status(status);
                self.was_saved = true;
                self.record_saved_usage();
                answer
                    .send(SavedStep {
                        grant: self.placement.grant.clone(),
                        tasks: self.tasks.iter().map(TrackedTask::save).collect(),
                        end: self.end.clone(),
                        terminal: self.terminal_number(),
                        display: self.display.as_ref().map(|display| display.state),
                        ..SavedStep::default()
                    })
                    .ignore_closed();
            }
            PauseRequest::GoOn => self.is_paused = false,
        }
    }

    /// Tasks that have ended are left out, because the checkpoint carries their usage to the step's end.
    fn record_saved_usage(&self) {
        let live = self.tasks.iter().filter(|task| task.is_live());
        let usage = live.map(|task| (task.number, self.placement.usage_of_ended(task.number, None))).collect();
        if let Err(error) = self.files.write_saved_usage(&usage) {
            log(&format!("cannot record the usage of a saved step: {error}"));
        }
    }

    fn check_can_pause(&self) -> Result<(), &'static str> {
        if let Some(obstacle) = self.save_obstacle {
            return Err(obstacle);
        }
        // A checkpoint does not hold the start pipe's contents, so every task must have taken its byte.
        if self.start_pipe.is_some() || self.used_start_pipe.as_ref().is_some_and(has_unread_bytes) {
            return Err(NOT_NOW);
        }
        if let Some(number) = self.terminal_number()
            && Terminal::held_by(&self.placement.init, number).is_err()
        {
            return Err("it has a terminal, in a job that an earlier version started");
        }
        Ok(())
    }

    /// Closes the X11 connections of a job that has to leave, and tells the user. The error says why they stay open.
    fn close_windows(&mut self) -> Result<(), &'static str> {
        let Some(display) = &mut self.display else { return Ok(()) };
        let closed = display.close_for_dump(&self.placement.job_dir)?;
        if !closed.is_empty()
            && let Some(task) = self.tasks.first()
        {
            let text = format!("gpun: the job has to leave {}, so its X11 windows were closed\n", self.placement.node);
            self.send(ToSrun::Error(TaskBytes { task: task.number, bytes: text.into_bytes() }));
        }
        for message in closed {
            self.send(ToSrun::X11(message));
        }
        Ok(())
    }

    fn terminal_number(&self) -> Option<u32> {
        self.terminal.as_ref()?.number()
    }

    fn read_waiting_status(&mut self, status: &StatusSocket) {
        for (sender, sequence, report) in status.waiting() {
            self.on_status(sender, sequence, report);
        }
    }

    /// Handles a report about a task. `sender` is the pid on the host of the process that sent it.
    fn on_status(&mut self, sender: i32, sequence: u32, report: TaskStatus) {
        let is_from_init = sender == self.placement.init.pid;
        let Some(task) = self.tasks.iter_mut().find(|task| task.sequence == sequence && task.is_live()) else { return };
        match report {
            TaskStatus::Started { pid } if is_from_init && task.container_pid.is_none() => {
                task.container_pid = Some(pid);
                let started = TaskStarted { task: task.number, pid: pid as u32 };
                self.send(ToSrun::Started(started));
            }
            TaskStatus::Ready => task.host_pid = Some(sender),
            TaskStatus::Used(usage) if is_from_init => task.usage = Some(usage),
            TaskStatus::Ended { code, signal, max_rss_kib, user_us, system_us } if is_from_init => {
                let basic = gpun_init::ResourceUsage { max_rss_kib, user_us, system_us, ..Default::default() };
                task.usage = task.usage.or(Some(basic));
                self.end.max_rss_kib = self.end.max_rss_kib.max(max_rss_kib);
                self.end.user_us = self.end.user_us.saturating_add(user_us);
                self.end.system_us = self.end.system_us.saturating_add(system_us);
                self.on_task_exit(sequence, TaskExit { code, signal });
            }
            // The job's own processes can write to the socket, but may not speak for process 1.
            TaskStatus::Started { .. } | TaskStatus::Used(_) | TaskStatus::Ended { .. } => return,
        }
        for task in self.tasks.iter_mut().filter(|task| task.host_pid.is_some() || !task.is_live()) {
            task.held_open.clear();
        }
        self.release_tasks_if_ready();
    }

    fn on_task_exit(&mut self, sequence: u32, exit: TaskExit) {
        let out_of_memory = exit.signal == SIGKILL && self.placement.had_oom();
        self.end.oom |= out_of_memory;
        let Some(task) = self.tasks.iter_mut().find(|task| task.sequence == sequence) else { return };
        task.exit = Some(exit);
        task.input = None;
        let number = task.number;
        self.end.tasks.insert(number, self.placement.usage_of_ended(number, task.usage));
        let job_end = attempts::job_end(&self.placement.job_dir);
        let end_cause = job_end.map(|end| end.cause);
        let term_ms = job_end.and_then(|end| end.term_ms);
        self.end.job_timed_out = end_cause == Some(Cause::TimeLimit);
        self.send(ToSrun::Ended(TaskEnded {
            task: number,
            code: exit.code.into(),
            signal: exit.signal.into(),
            out_of_memory,
            sent_away: !self.began_after_sending_away && self.placement.is_sent_away(),
            job_cancelled: end_cause == Some(Cause::Cancelled),
            job_timed_out: self.end.job_timed_out,
            step_cancelled: exit.signal == SIGKILL && self.files.killed().exists(),
            job_ending_ms: term_ms.map_or(0, |term_ms| clock::boot_ms().saturating_sub(term_ms)),
        }));
        if let Some(pmi) = &self.pmi {
            pmi.ended(number);
        }
        if exit > (TaskExit { code: self.end.code, signal: self.end.signal }) {
            self.end.code = exit.code;
            self.end.signal = exit.signal;
        }
    }

    /// Once every task is ready, moves them into the step's cgroup and lets them begin together.
    fn release_tasks_if_ready(&mut self) {
        let Some(ready) = self.verify_ready_tasks() else { return };
        let Some(mut start_pipe) = self.start_pipe.take() else { return };
        for task in &ready {
            match self.placement.enter(task.host_pid, self.tasks.len(), task.local) {
                Ok(cpus) => self.report_binding(task, cpus.as_deref()),
                Err(error) => log(&format!("cannot put a task into the step's cgroup: {error}")),
            }
        }
        let pids: Vec<(u32, i32)> = ready.iter().map(|task| (task.number, task.host_pid)).collect();
        record_task_pids(&self.files, &pids);
        if start_pipe.write_all(&vec![b'g'; ready.len()]).is_err() {
            log("cannot release the tasks");
        }
        self.used_start_pipe = Some(start_pipe);
    }

    /// Returns the live tasks if all of them are ready. Forgets reports of readiness that came from another process
    /// than the one that process 1 forked.
    fn verify_ready_tasks(&mut self) -> Option<Vec<ReadyTask>> {
        if self.tasks.iter().any(|task| task.is_live() && (task.host_pid.is_none() || task.container_pid.is_none())) {
            return None;
        }
        let mut ready = Vec::new();
        let mut are_all_ready = true;
        for (local, task) in self.tasks.iter_mut().enumerate().filter(|(_, task)| task.is_live()) {
            match task.host_pid {
                Some(host_pid) if self.placement.init.container_pid_of_child(host_pid) == task.container_pid => {
                    ready.push(ReadyTask { number: task.number, local, host_pid });
                }
                _ => {
                    task.host_pid = None;
                    are_all_ready = false;
                }
            }
        }
        are_all_ready.then_some(ready)
    }

    /// Writes the CPUs to which a task is bound to its standard error, for `--cpu-bind=verbose`.
    fn report_binding(&self, task: &ReadyTask, cpus: Option<&[u32]>) {
        if !self.placement.bind.as_ref().is_some_and(|bind| bind.verbose) {
            return;
        }
        let kind = if cpus.is_some() { "MASK" } else { "NONE" };
        let mask = grant::mask(cpus.unwrap_or(&self.placement.grant.cpus));
        let node = &self.placement.node;
        let ReadyTask { number, local, host_pid } = *task;
        let text = format!("cpu-bind={kind} - {node}, task {number:>2} {local:>2} [{host_pid}]: mask 0x{mask} set\n");
        self.send(ToSrun::Error(TaskBytes { task: number, bytes: text.into_bytes() }));
    }

    /// Carries out a message from srun or a watcher.
    fn on_message(&mut self, message: FromSrun) -> Result<(), InputOverflow> {
        match message {
            FromSrun::Input(piece) if piece.bytes.len() > PIECE_BYTES => return Err(InputOverflow),
            FromSrun::Input(piece) => self.queue_input(piece.task, Input::Bytes(piece.bytes))?,
            FromSrun::InputEnd(task) => self.queue_input(task, Input::End)?,
            FromSrun::Signal(signal) => self.on_signal(&signal),
            FromSrun::Resize(size) => {
                if let Some(terminal) = &self.terminal {
                    task::resize(&terminal.0, &size).log_err();
                }
            }
            FromSrun::Fenced(joined) => {
                if let Some(pmi) = &self.pmi
                    && self.is_in_fence
                {
                    self.is_in_fence = false;
                    pmi.fenced(joined);
                }
            }
            FromSrun::X11(message) => {
                if let Some(display) = &mut self.display {
                    display.receive(message);
                }
            }
            FromSrun::Hello(_) | FromSrun::Object(_) | FromSrun::Launch(_) | FromSrun::Heard(_) => {}
        }
        Ok(())
    }

    fn on_signal(&mut self, signal: &StepSignal) {
        if signal.signal == libc::SIGKILL {
            // The tasks of a job that is ending have their grace period, and are killed with the job after it.
            if !attempts::is_ending(&self.placement.job_dir) {
                self.cancel();
            }
        } else if signal.job_ends {
            self.placement.signal_tasks(Order::TERMINATE);
        } else {
            self.end.timed_out |= signal.timed_out;
            self.end.interrupted |= signal.cancels;
            let Ok(number @ 1..=64) = u8::try_from(signal.signal) else { return };
            // An earlier srun marks only the time limit.
            if signal.to_group || signal.timed_out {
                self.placement.signal_groups(number);
            } else {
                self.placement.signal_tasks(number);
            }
        }
    }

    /// Queues input for a task. Input for a task that takes none is dropped.
    fn queue_input(&self, number: u32, input: Input) -> Result<(), InputOverflow> {
        let task = self.tasks.iter().find(|task| task.number == number);
        let Some(queue) = task.and_then(|task| task.input.as_ref()) else { return Ok(()) };
        match self.valve.queue_input(queue, input) {
            Err(TrySendError::Full(_)) => Err(InputOverflow),
            Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
        }
    }

    /// Kills the tasks, and marks the step as cancelled.
    fn cancel(&mut self) {
        self.end.cancelled = true;
        // Tasks that wait at the start pipe are not in the step's cgroup yet.
        if self.placement.init.is_alive() {
            self.placement.signal_tasks(SIGKILL);
        }
        self.placement.kill_cgroup();
    }

    /// Cancels the step, and counts its remaining tasks as killed. No report of their ends will come, because the
    /// container has exited or process 1 does not respond.
    fn give_up(&mut self) {
        self.cancel();
        let live: Vec<u32> = self.tasks.iter().filter(|task| task.is_live()).map(|task| task.sequence).collect();
        for sequence in live {
            self.on_task_exit(sequence, TaskExit::KILLED);
        }
    }

    /// Closes this side of all streams, so that the conversation ends once it has sent the remaining output.
    pub(super) fn close_streams(&mut self) {
        for task in &mut self.tasks {
            task.held_open.clear();
            task.input = None;
        }
        self.terminal = None;
        self.display = None;
        // Replacing the sender drops it, which closes the conversation's channel.
        let (closed, _) = unbounded_channel();
        self.to_srun = closed;
    }
}

fn has_unread_bytes(pipe: &File) -> bool {
    raw::queued_bytes(pipe.as_fd(), libc::FIONREAD).is_ok_and(|bytes| bytes > 0)
}

/// Waits for the next event of an MPI program. Never returns for other steps.
async fn next_pmi_event(pmi: &mut Option<Pmi>) -> PmiEvent {
    match pmi {
        Some(pmi) => pmi.next().await,
        None => std::future::pending().await,
    }
}
