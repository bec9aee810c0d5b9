//! Gives [`gpun_node::supervisor::Supervision`] the facts about the real job, and carries out its actions.

use std::time::Duration;

use gpun_core::TimeMs;
use gpun_host::log::Discard as _;
use gpun_node::Now;
use gpun_node::supervisor::{Action, Container, DumpPurpose, Event, Facts};

use super::{ChildTask, KILL_PATIENCE, Supervisor, WorkingChild, log};
use crate::checkpoint::{self, gpu, saving::fallback, saving::handover};
use crate::launch::shim_mode::ShimMode;
use crate::sys::clock::boot_ms;

/// How often the supervisor looks whether a dumper has resumed a job that is paused.
const DUMPER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Supervisor<'_> {
    /// Passes an event to the state machine, and does what that decides.
    pub(super) fn handle(&mut self, event: Event) -> Result<(), String> {
        let mut supervision = self.supervision.clone();
        let result = supervision.handle(event, self);
        self.supervision = supervision;
        result
    }

    /// Like [`Supervisor::handle`], for an event that nobody waits to hear the result of.
    pub(super) fn handle_or_log(&mut self, event: Event) {
        if let Err(error) = self.handle(event) {
            log(&error);
        }
    }

    /// Returns the time until the next check.
    pub(in crate::shim) fn check_dumper(&mut self) -> Duration {
        if !self.supervision.watches_dumper() {
            return Duration::MAX;
        }
        self.handle_or_log(Event::Tick);
        DUMPER_CHECK_INTERVAL
    }

    fn start_dumper(&mut self, purpose: DumpPurpose, within_s: u64) -> Result<(), String> {
        let mode = if purpose == DumpPurpose::Periodic { ShimMode::Keep } else { ShimMode::Dump };
        handover::reset(&self.dir).map_err(|error| format!("cannot prepare its dump: {error}"))?;
        let child = self.in_network(|| self.spawn_shim(mode, &[within_s.to_string()])).map_err(|error| error.reason)?;
        self.child = Some(WorkingChild { process: child, task: ChildTask::Save });
        Ok(())
    }

    /// The exit of a dumper or a mover is ignored from now on. That of a start's child ends the start.
    fn kill_child(&mut self) -> Result<(), String> {
        let Some(pid) = self.child.as_ref().map(|child| child.process.pid) else { return Ok(()) };
        self.child.take_if(|child| child.task == ChildTask::Save);
        self.sys.kill(pid, libc::SIGKILL).map_err(|error| error.to_string())
    }

    fn kill_container(&self) -> Result<(), String> {
        if let Some(init_pid) = self.init_pid() {
            // With process 1 the kernel ends the whole pid namespace, however fast the job forks. The process has not
            // been collected, so its pid cannot belong to another.
            self.sys.kill(init_pid, libc::SIGKILL).log_err();
        }
        self.cgroups
            .kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE)
            .map_err(|error| format!("cannot kill the job: {error}"))
    }
}

impl Container for Supervisor<'_> {
    fn now(&self) -> Now {
        Now { boot_ms: boot_ms(), wall: TimeMs(self.sys.now_ms()) }
    }

    fn facts(&self) -> Facts {
        Facts {
            is_dump_under_way: handover::is_under_way(&self.dir),
            has_whole_dump: handover::has_whole_dump(&self.dir),
            is_off_gpus: gpu::is_off(&self.dir),
            are_gpus_released: gpu::is_released(&self.dir),
            is_starved: self.is_starved(),
            last_saved: checkpoint::last_saved(self.sys, &self.dir),
        }
    }

    fn perform(&mut self, action: &Action) -> Result<(), String> {
        match *action {
            Action::StartDumper { purpose, within_s } => self.start_dumper(purpose, within_s)?,
            Action::StartMover => self.start_mover(ChildTask::Save)?,
            Action::AskToLeave { within_s } => {
                let dump_time = checkpoint::dump_time(Duration::from_secs(within_s));
                handover::ask_to_leave(&self.dir, dump_time).map_err(|error| error.to_string())?;
            }
            Action::AbandonDumper => {
                self.kill_child().log_err();
                self.keep_interrupted_checkpoint();
            }
            Action::KillChild => self.kill_child()?,
            Action::Park => self.park_before_kill(),
            Action::KillJob => self.kill_container()?,
            Action::Resume => checkpoint::resume_after_dump(self.sys, &self.dir, &self.spec, &self.cgroups)
                .map_err(|error| format!("cannot resume the job after the dump: {error}"))?,
            Action::Freeze { on } => self
                .cgroups
                .freeze(self.sys, &self.spec.cgroup(), on)
                .map_err(|error| format!("cannot pause or resume the job: {error}"))?,
            Action::NotePause { on } => self.note_pause(on),
            Action::KeepCheckpoint(ref saved) => self.keep_checkpoint(saved.clone()),
            Action::DiscardFallback => fallback::discard(&self.dir),
            Action::Report(ref event) => self.pending_events.push(event.clone()),
        }
        Ok(())
    }
}
