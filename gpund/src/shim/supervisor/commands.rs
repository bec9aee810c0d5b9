//! Carries out gpund's commands. Signals and notices become orders to the container's process 1.

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::agent::Cause;
use gpun_node::phase::{Phase, Usage};
use gpun_node::shimlink::{ShimCommand, Target};
use gpun_node::supervisor::Event;

use super::{ChildTask, Supervisor};
use crate::launch::attempts::end_cause;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::step::record::StepFiles;
use crate::sys::process::hold_init;

impl Supervisor<'_> {
    /// Carries out a command. Only [`ShimCommand::Usage`] returns a value.
    pub(crate) fn act(&mut self, command: ShimCommand) -> Result<Option<Usage>, String> {
        if !matches!(command, ShimCommand::Usage | ShimCommand::AskTraining(_)) {
            self.end_round_pause();
        }
        match command {
            ShimCommand::Usage => return Ok(Some(self.cgroups.usage(self.sys, &self.spec.cgroup()))),
            ShimCommand::Kill | ShimCommand::Signal { signal: libc::SIGKILL, to: Target::All } => {
                self.handle(Event::Kill)?
            }
            ShimCommand::AbortLaunch => self.abort_launch()?,
            ShimCommand::Signal { signal, to } => self.signal(signal, to)?,
            ShimCommand::Save => self.handle(Event::Save)?,
            ShimCommand::Release { within_s } => self.release(within_s)?,
            ShimCommand::AskTraining(request) => self.ask_training(request)?,
            ShimCommand::Stay => self.handle(Event::Stay)?,
            ShimCommand::RunEpilog(_) => return Err("no epilog is waiting".into()),
            ShimCommand::SendAway => self.mark_sent_away(),
            ShimCommand::Fail { reason, cause } => {
                // srun then waits for the reason.
                if self.spec.hold && !self.is_killed() {
                    self.mark_sent_away();
                }
                self.handle(Event::Fail { reason, cause })?;
            }
            ShimCommand::Evict { reason } => self.handle(Event::Evict { reason })?,
            ShimCommand::Freeze { on } => {
                self.lease.on_freeze_command(on);
                self.set_paused(on)?;
            }
            ShimCommand::Notice { text } => {
                self.sys.create(&self.dir.notice(), text.as_bytes(), 0o644, None).map_err(|error| error.to_string())?;
                self.order_init(Order::Notice)?;
            }
        }
        Ok(None)
    }

    /// Kills an attempt whose script cannot have begun. The OCI runtime lets the script run before it exits itself.
    fn abort_launch(&mut self) -> Result<(), String> {
        if self.phase != Phase::Creating || self.child.as_ref().is_some_and(|child| child.task == ChildTask::Create) {
            return Ok(());
        }
        self.handle(Event::Kill)
    }

    /// A `within_s` of 0 means that the job must not be saved.
    fn release(&mut self, within_s: u64) -> Result<(), String> {
        let kind = if self.spec.training.is_some() { "checkpoints of memory" } else { "checkpoints" };
        let obstacle = match within_s {
            0 if end_cause(&self.dir) == Some(Cause::TimeLimit) => Some("it had reached its time limit".to_owned()),
            0 => Some(format!("{kind} are turned off for it")),
            _ => self.reason_to_skip_dump().or_else(|| self.reason_to_signal()),
        };
        self.lease.on_release();
        self.handle(Event::Release { within_s, obstacle })
    }

    fn signal(&mut self, signal: i32, to: Target) -> Result<(), String> {
        let Ok(number @ 1..=64) = u8::try_from(signal) else { return Err(format!("there is no signal {signal}")) };
        self.watch_signal_handlers();
        if signal == libc::SIGTERM && to == Target::All {
            // An earlier gpund sends no `SendAway`.
            if self.supervision.eviction_failure().is_some() {
                self.mark_sent_away();
            }
            // A program below the script's shell may need longer than that shell, to save its work.
            self.order_init(Order::AwaitAll)?;
            if self.start_parking() {
                return Ok(());
            }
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

    pub(super) fn set_paused(&mut self, on: bool) -> Result<(), String> {
        self.note_full_disk();
        if on {
            self.flush_volume_in_background();
        }
        self.handle(Event::Freeze { on })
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
        let folder = self.dir.entry(JobEntry::StepContainers);
        for name in self.sys.list_dirs(&folder).unwrap_or_default() {
            if let Ok(Some(running)) = JobDir::new(folder.join(name)).read_running()
                && let Ok(init) = hold_init(&running)
            {
                // A container that has just ended needs no signal.
                init.order(order).log_err();
            }
        }
    }
}
