//! The transitions of [`Supervision`].

use super::{
    Action, ChildExit, Departure, DumpPurpose, Event, Eviction, Facts, FailureKind, GpuMove, KillCause, State,
    Supervision,
};
use crate::Now;
use crate::phase::{ExitCause, Leaving};
use crate::shimlink;

/// How long a small job may be frozen for a checkpoint. The dumper adds time for a large one.
const CHECKPOINT_WITHIN_S: u64 = 120;

/// A dumper gives up at most this long before its deadline, so that it can still say why.
const DUMP_MARGIN_MS: u64 = 500;

impl Supervision {
    /// Returns the actions that follow from an event, in their order.
    ///
    /// # Errors
    /// Says why a command is refused. Nothing has changed then.
    pub fn step(&mut self, event: Event, facts: &Facts, now: Now) -> Result<Vec<Action>, String> {
        let mut step = Step { job: self, facts, now, actions: Vec::new() };
        match event {
            Event::Started => step.start(),
            Event::Save => step.save()?,
            Event::Release { within_s, obstacle } => step.release(within_s, obstacle)?,
            Event::Stay => step.stay(),
            Event::Freeze { on } => step.set_paused(on),
            Event::Kill => step.kill_on_order(),
            Event::Fail { .. } if matches!(step.job.state, State::Killed(_) | State::Exited) => {
                return Err("the job has already ended or been killed".into());
            }
            Event::Fail { reason, cause } => step.kill(KillCause::Fault { reason, cause }),
            Event::Evict { reason } => step.depart(Departure::unsaved(Leaving::GpuFailed, reason)),
            // The dumper reads the request after it has marked its dump, so one of the two sees the other's file.
            Event::AskedToLeave { is_written: true } if facts.is_dump_under_way => {}
            Event::AskedToLeave { .. } => step.actions.push(Action::AbandonDumper),
            Event::ChildExited(exit) => step.on_child_exit(&exit),
            Event::Tick if step.job.watches_dumper() && !facts.is_dump_under_way => step.freeze_if_paused(),
            Event::Tick => {}
            Event::Exited => step.on_exit(),
        }
        Ok(step.actions)
    }
}

struct Step<'a> {
    job: &'a mut Supervision,
    facts: &'a Facts,
    now: Now,
    actions: Vec<Action>,
}

impl Step<'_> {
    fn start(&mut self) {
        match self.job.state {
            State::Starting => self.job.state = State::Running,
            // The kill came while the container was being created, and may have missed its processes.
            State::Killed(_) => self.actions.push(Action::KillJob),
            _ => {}
        }
    }

    fn save(&mut self) -> Result<(), String> {
        if self.job.state != State::Running {
            return Err("it is already being saved, or is not running".into());
        }
        if self.job.eviction == Eviction::Withdrawn {
            self.job.eviction = Eviction::None;
        }
        self.start_dumper(DumpPurpose::Periodic, CHECKPOINT_WITHIN_S);
        Ok(())
    }

    fn start_dumper(&mut self, purpose: DumpPurpose, within_s: u64) {
        self.job.state = if purpose == DumpPurpose::Periodic { State::Checkpointing } else { State::Dumping };
        self.job.past_failure = None;
        self.actions.push(Action::StartDumper { purpose, within_s });
    }

    /// The order may be repeated. Only one that follows a withdrawal leads to another try.
    fn release(&mut self, within_s: u64, obstacle: Option<String>) -> Result<(), String> {
        match self.job.state {
            State::Starting => return Err("it has not started".into()),
            State::Exited => return Err("the job has ended".into()),
            State::Killed(_) => return Ok(()),
            _ => {}
        }
        // The daemon expects a job to run after its eviction has failed, whatever had paused it.
        let was_paused = self.job.paused_ms.take().is_some();
        self.actions.push(Action::NotePause { on: false });
        let obstacle = self.job.eviction_failure().map(str::to_owned).or(obstacle);
        if let Some(why) = obstacle.filter(|_| self.job.state != State::Dumping) {
            self.job.eviction = Eviction::Failed(why);
            if was_paused {
                self.thaw_unless_held();
            }
            // A daemon that allows no time knows the result.
            if within_s > 0 && self.job.may_run() {
                self.report_eviction_failure();
            }
            return Ok(());
        }
        let deadline_ms = self.now.boot_ms.saturating_add(within_s.saturating_mul(1000));
        self.job.eviction = Eviction::Due { deadline_ms };
        match self.job.state {
            State::Running => self.start_dumper(DumpPurpose::Leaving, within_s),
            State::Checkpointing => self.actions.push(Action::AskToLeave { within_s }),
            _ => {}
        }
        Ok(())
    }

    fn stay(&mut self) {
        match std::mem::replace(&mut self.job.eviction, Eviction::Withdrawn) {
            Eviction::None => self.job.eviction = Eviction::None,
            Eviction::Failed(why) => self.job.past_failure = Some(why),
            Eviction::Due { .. } | Eviction::Withdrawn => {}
        }
    }

    fn set_paused(&mut self, on: bool) {
        self.job.paused_ms = on.then(|| self.job.paused_ms.unwrap_or(self.now.boot_ms));
        self.actions.push(Action::NotePause { on });
        if on { self.freeze_if_paused() } else { self.thaw_unless_held() }
    }

    /// A job that is off its GPUs is frozen when it is back on them.
    fn freeze_if_paused(&mut self) {
        if self.job.is_paused() && !self.facts.is_off_gpus && !self.job.is_killed() {
            self.actions.push(Action::Freeze { on: true });
        }
    }

    /// The job must not run without its GPU memory, nor before its files are copied. It is resumed after that.
    fn thaw_unless_held(&mut self) {
        let has_child = matches!(self.job.state, State::Checkpointing | State::Dumping | State::Returning { .. });
        if !(self.facts.is_off_gpus || (has_child && self.facts.is_dump_under_way)) {
            self.actions.push(Action::Freeze { on: false });
        }
    }

    fn on_child_exit(&mut self, exit: &ChildExit) {
        match self.job.state {
            State::Starting | State::Running | State::Killed(_) | State::Exited => {}
            // A dump may lack the process that the kernel has killed.
            _ if self.facts.is_starved => self.kill(KillCause::Ordered),
            State::Checkpointing => self.on_checkpoint_end(exit),
            State::Dumping => self.on_dump_end(exit),
            State::Returning { deaths } => self.on_mover_exit(exit, deaths),
        }
    }

    fn on_checkpoint_end(&mut self, exit: &ChildExit) {
        let why = exit.explain("the process that saves it");
        let is_off_gpus_for_good = exit.kind() == Some(FailureKind::NotBackOnGpus);
        let has_dump = self.facts.has_whole_dump && (*exit == ChildExit::Succeeded || is_off_gpus_for_good);
        if has_dump && is_off_gpus_for_good && !self.has_to_leave() {
            return self.leave_without_gpus(why);
        }
        if has_dump && (self.has_to_leave() || self.is_too_late_to_stay()) {
            return self.depart(Departure::Dumped { at_ms: self.now.wall.0, gpu_failure: None });
        }
        if let (ChildExit::Succeeded, Some(saved), false) = (exit, &self.facts.last_saved, has_dump) {
            self.actions.push(Action::KeepCheckpoint(saved.clone()));
            return self.run_on();
        }
        // A checkpoint that has made way for an eviction has not failed.
        if matches!(self.job.eviction, Eviction::None | Eviction::Failed(_)) && !has_dump {
            self.actions.push(Action::Report(shimlink::Event::NotSaved { why: why.clone(), is_past: false }));
            self.job.past_failure = Some(why.clone());
        }
        self.resume(why);
    }

    fn on_dump_end(&mut self, exit: &ChildExit) {
        if *exit == ChildExit::Succeeded && (self.has_to_leave() || self.is_too_late_to_stay()) {
            return self.depart(Departure::Dumped { at_ms: self.now.wall.0, gpu_failure: None });
        }
        let why = exit.explain("the process that saves it");
        if self.has_to_leave() {
            self.job.eviction = Eviction::Failed(why.clone());
        } else {
            self.actions.push(Action::DiscardFallback);
        }
        self.resume(why);
    }

    fn has_to_leave(&self) -> bool {
        matches!(self.job.eviction, Eviction::Due { .. })
    }

    /// Returns true if a job has to leave with its dump although its eviction is withdrawn. Its way back to the GPUs
    /// may fail, and would outdate the dump, because the job's other processes run meanwhile.
    fn is_too_late_to_stay(&self) -> bool {
        self.facts.is_off_gpus && self.facts.has_whole_dump
    }

    /// Lets the job run again after a dump that it does not leave with. `why` says what became of that dump.
    fn resume(&mut self, why: String) {
        if self.facts.are_gpus_released {
            return self.depart(Departure::unsaved(Leaving::Lost, why));
        }
        if self.facts.is_off_gpus {
            return self.start_mover(0);
        }
        // An eviction's dump follows this too, because the job's steps have to run in order to get ready for it.
        self.actions.push(Action::Resume);
        // The daemon signals a job that was not saved, and only now can the job act on that.
        if self.job.state != State::Checkpointing {
            self.report_eviction_failure();
        }
        self.run_on();
    }

    /// Catches up on the orders that have waited for a child.
    fn run_on(&mut self) {
        self.job.state = State::Running;
        if let Eviction::Due { deadline_ms } = self.job.eviction {
            let within_s = deadline_ms.saturating_sub(self.now.boot_ms).div_ceil(1000).max(1);
            return self.start_dumper(DumpPurpose::Leaving, within_s);
        }
        self.freeze_if_paused();
    }

    fn report_eviction_failure(&mut self) {
        if let Eviction::Failed(why) = &self.job.eviction {
            self.actions.push(Action::Report(shimlink::Event::NotSaved { why: why.clone(), is_past: false }));
        }
    }

    fn start_mover(&mut self, deaths: u32) {
        self.job.state = State::Returning { deaths };
        self.actions.push(Action::StartMover);
    }

    fn on_mover_exit(&mut self, exit: &ChildExit, deaths: u32) {
        match GpuMove::after(exit, deaths) {
            GpuMove::Done => self.resume("its GPUs were given to the machine's owner".to_owned()),
            GpuMove::TryAgain => self.start_mover(deaths + 1),
            GpuMove::LacksMemory(why) => self.leave_without_gpus(why),
            GpuMove::Failed(why) if self.facts.has_whole_dump => self.leave_without_gpus(why),
            GpuMove::Failed(why) => {
                // If a failed dump came first, its reason tells the user more.
                let earlier = self.job.eviction_failure().or(self.job.past_failure.as_deref());
                self.depart(Departure::unsaved(Leaving::GpuUnsavable, earlier.map_or(why, str::to_owned)));
            }
        }
    }

    /// Ends a job that cannot return to its GPUs, without counting that against it.
    fn leave_without_gpus(&mut self, why: String) {
        self.depart(if self.facts.has_whole_dump {
            Departure::Dumped { at_ms: self.now.wall.0, gpu_failure: Some(why) }
        } else {
            Departure::Unsaved { leaving: Leaving::Lost, cause: ExitCause::NotBackOnGpu, why }
        });
    }

    fn kill_on_order(&mut self) {
        if let Eviction::Due { deadline_ms } = self.job.eviction
            && !self.job.is_killed()
            && self.now.boot_ms.saturating_add(DUMP_MARGIN_MS) >= deadline_ms
        {
            self.job.eviction = Eviction::Failed("saving it took too long".to_owned());
        }
        self.kill(KillCause::Ordered);
    }

    fn depart(&mut self, departure: Departure) {
        self.kill(KillCause::Departs(departure));
    }

    fn kill(&mut self, cause: KillCause) {
        // The child is killed first, because a process that CRIU traces does not die.
        self.actions.push(Action::KillChild);
        if !matches!(self.job.state, State::Killed(_) | State::Exited) {
            self.job.state = State::Killed(cause);
            self.actions.push(Action::Park);
        }
        self.actions.push(Action::KillJob);
    }

    /// A job that has died on its way back to its GPUs leaves with its dump. Its exit status counts for nothing,
    /// because a script may exit with 0 after its program has died.
    fn on_exit(&mut self) {
        if self.job.is_killed() {
            return;
        }
        self.job.state = State::Exited;
        if self.is_too_late_to_stay() && !self.facts.is_starved {
            self.actions.push(Action::KillChild);
            let gpu_failure = Some("it ended on the way".to_owned());
            self.job.state =
                State::Killed(KillCause::Departs(Departure::Dumped { at_ms: self.now.wall.0, gpu_failure }));
        }
    }
}
