//! Carries out gpund's commands. Signals and notices become orders to the container's process 1.

use std::io;
use std::time::Instant;

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::phase::{Leaving, Phase, Usage};
use gpun_node::shimlink::{ShimCommand, Target};

use super::{ChildTask, KILL_PATIENCE, Supervisor};
use crate::checkpoint::{gpu, saving::handover};
use crate::launch::folder::JobDir;
use crate::step::own_container;
use crate::step::record::StepFiles;
use crate::sys::clock::boot_ms;
use crate::sys::process::hold_init;

impl Supervisor<'_> {
    /// Carries out a command. Only [`ShimCommand::Usage`] returns a value.
    pub fn act(&mut self, command: ShimCommand) -> Result<Option<Usage>, String> {
        if !matches!(command, ShimCommand::Usage | ShimCommand::AskTraining(_)) {
            self.end_round_pause();
        }
        match command {
            ShimCommand::Usage => return Ok(Some(self.cgroups.usage(self.sys, &self.spec.cgroup()))),
            ShimCommand::Kill | ShimCommand::Signal { signal: libc::SIGKILL, to: Target::All } => self.kill()?,
            ShimCommand::AbortLaunch => self.abort_launch()?,
            ShimCommand::Signal { signal, to } => self.signal(signal, to)?,
            ShimCommand::Save => self.start_checkpoint()?,
            ShimCommand::Release { within_s } => self.start_eviction(within_s)?,
            ShimCommand::AskTraining(request) => self.ask_training(request)?,
            ShimCommand::Stay => self.is_eviction_withdrawn = true,
            ShimCommand::RunEpilog(_) => return Err("no epilog is waiting".into()),
            ShimCommand::SendAway => {
                self.mark_sent_away();
                self.order_init(Order::AwaitAll)?;
            }
            ShimCommand::Fail { reason } => self.kill_for_fault(reason)?,
            ShimCommand::Evict { reason } => self.evict_for_gpus(Leaving::GpuFailed, reason)?,
            ShimCommand::Freeze { on } => self.set_frozen(on)?,
            ShimCommand::Notice { text } => {
                self.sys.create(&self.dir.notice(), text.as_bytes(), 0o644, None).map_err(|error| error.to_string())?;
                self.order_init(Order::Notice)?;
            }
        }
        Ok(None)
    }

    /// Kills an attempt whose script cannot have begun. The OCI runtime lets the script run before it exits itself.
    fn abort_launch(&mut self) -> Result<(), String> {
        if self.phase != Phase::Creating || self.child_task() == Some(ChildTask::Create) {
            return Ok(());
        }
        self.kill()
    }

    fn signal(&mut self, signal: i32, to: Target) -> Result<(), String> {
        let Ok(number @ 1..=64) = u8::try_from(signal) else { return Err(format!("there is no signal {signal}")) };
        // An earlier gpund sends no `SendAway`.
        if signal == libc::SIGTERM && to == Target::All && self.unsaved_reason.is_some() && !self.is_eviction_withdrawn
        {
            self.mark_sent_away();
        }
        if signal == libc::SIGTERM && to == Target::All && self.start_parking() {
            return Ok(());
        }
        if signal == libc::SIGKILL
            && let Target::Step(step) = to
        {
            // The file only decides what srun prints, so the step is killed without it too.
            self.sys.create(&StepFiles::new(self.dir.path(), step).killed(), b"", 0o600, None).log_err();
        }
        self.order_init(match to {
            Target::Script => Order::Script(number),
            Target::Group => Order::Group(number),
            Target::Steps => Order::Steps(number),
            Target::Step(step) => Order::Step(step, number),
            Target::All => Order::All(number),
        })
    }

    pub(super) fn set_frozen(&mut self, is_frozen: bool) -> Result<(), String> {
        self.note_full_disk();
        self.frozen_ms = is_frozen.then(|| self.frozen_ms.unwrap_or_else(boot_ms));
        // The job would run without its GPU memory.
        if !is_frozen && gpu::is_off(&self.dir) {
            return Ok(());
        }
        self.lease.on_freeze_command(is_frozen);
        self.note_pause(is_frozen);
        if is_frozen {
            self.flush_volume_in_background();
        }
        // The job's files must not change before they are copied. The end of the dump resumes it.
        if !is_frozen && matches!(self.child_task(), Some(ChildTask::Dump(_))) && handover::is_under_way(&self.dir) {
            return Ok(());
        }
        self.cgroups
            .freeze(self.sys, &self.spec.cgroup(), is_frozen)
            .map_err(|error| format!("cannot pause or resume the job: {error}"))
    }

    /// Creates the file that tells the job's steps why they end. A full disk must not keep the job from its signal, so
    /// errors are ignored.
    fn mark_sent_away(&self) {
        self.sys.create(&self.dir.sent_away(), b"", 0o600, None).log_err();
    }

    /// Sends an order to process 1, or queues it until that process exists.
    pub(super) fn order_init(&mut self, order: Order) -> Result<(), String> {
        match &self.phase {
            Phase::Creating => self.queued_orders.push_back(order),
            Phase::Running(running) => {
                self.sys.order(running.init_pid, order).map_err(|error| error.to_string())?;
                if matches!(order, Order::Steps(_) | Order::Step(..) | Order::All(_)) {
                    self.order_step_containers(order);
                }
            }
            Phase::Ended(_) => return Err("the job has ended".into()),
        }
        Ok(())
    }

    /// Sends an order to process 1 of each step that has a container of its own.
    fn order_step_containers(&self, order: Order) {
        let folder = self.dir.path().join(own_container::FOLDER);
        for name in self.sys.list_dirs(&folder).unwrap_or_default() {
            if let Ok(Some(running)) = JobDir::new(folder.join(name)).read_running()
                && let Ok(init) = hold_init(&running)
            {
                // A container that has just ended needs no signal.
                init.order(order).log_err();
            }
        }
    }

    fn kill_for_fault(&mut self, reason: String) -> Result<(), String> {
        if self.has_ended() || self.is_killed {
            return Err("the job has already ended or been killed".into());
        }
        self.fault = Some(reason);
        // srun then waits for the reason.
        if self.spec.hold {
            self.mark_sent_away();
        }
        self.kill()
    }

    /// Kills the job, and the child that works on it. The attempt ends when their exits are collected.
    pub(super) fn kill(&mut self) -> Result<(), String> {
        let was_killed = std::mem::replace(&mut self.is_killed, true);
        let is_late = self.dump_deadline.is_some_and(|deadline| deadline <= Instant::now());
        if is_late && (self.is_dumping_for_eviction() || self.postponed_eviction.is_some()) {
            self.unsaved_reason = Some("saving it took too long".to_owned());
        }
        // The child is killed first, because a process that CRIU traces does not die.
        if let Some(child) = self.abandon_dump().or(self.child) {
            self.sys.kill(child.pid, libc::SIGKILL).map_err(|error| error.to_string())?;
        }
        if !was_killed {
            self.park_before_kill();
        }
        self.kill_container().map_err(|error| error.to_string())
    }

    pub(super) fn kill_container(&self) -> io::Result<()> {
        if let Phase::Running(running) = &self.phase {
            // With process 1 the kernel ends the whole pid namespace, however fast the job forks. The process has not
            // been collected, so its pid cannot belong to another.
            self.sys.kill(running.init_pid, libc::SIGKILL).log_err();
        }
        self.cgroups.kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE)
    }
}
