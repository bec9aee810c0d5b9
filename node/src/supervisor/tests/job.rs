//! A model of a job and of the children that work on it. It follows the stages of the real dumpers, and checks each action.

use std::collections::VecDeque;

use gpun_core::TimeMs;

use crate::Now;
use crate::phase::Leaving;
use crate::shimlink;
use crate::supervisor::{Action, ChildExit, ChildFailure, Container, DumpPurpose, Facts, FailureKind};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Gpus {
    #[default]
    None,
    Kept,
    /// The machine's owner gets them as soon as a job that has to leave is off them.
    Claimed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Child {
    /// A dumper that has not touched the job yet.
    Preparing(DumpPurpose),
    /// CRIU writes, and the private folders are copied.
    Writing(DumpPurpose),
    /// A periodic dump is whole, and its dumper puts the job back on its GPUs.
    PuttingBack,
    /// The job runs while its periodic dump is stored.
    Storing,
    Mover,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Job {
    pub now_ms: u64,
    pub gpus: Gpus,
    pub facts: Facts,
    pub child: Option<Child>,
    pub is_frozen: bool,
    pub is_killed: bool,
    /// A dump is complete, and no process has run since.
    pub is_dump_current: bool,
    is_asked_to_leave: bool,
    pub reports: VecDeque<shimlink::Event>,
}

pub(super) fn checkpoint() -> Leaving {
    let manifest = "07".repeat(32);
    Leaving::Saved { manifest, bytes: 1, at_ms: 1, paused_ms: 0, steps: Vec::new(), gpus: None, gpu_mib: None }
}

fn failure(kind: FailureKind) -> ChildExit {
    ChildExit::Failed(ChildFailure::new(kind, "it has failed"))
}

impl Job {
    pub(super) fn with(gpus: Gpus) -> Self {
        Self { gpus, ..Self::default() }
    }

    /// Lets the child complete its stage. Returns its exit if that was the last.
    pub(crate) fn advance_child(&mut self, is_drained: bool) -> Option<ChildExit> {
        let (next, exit) = match self.child? {
            Child::Preparing(purpose) => {
                (self.facts.is_dump_under_way, self.is_frozen) = (true, true);
                self.facts.is_off_gpus = self.gpus != Gpus::None;
                let has_to_leave = purpose == DumpPurpose::Leaving || self.is_asked_to_leave;
                self.facts.are_gpus_released = self.gpus == Gpus::Claimed && is_drained && has_to_leave;
                (Some(Child::Writing(purpose)), None)
            }
            Child::Writing(purpose) => {
                (self.facts.has_whole_dump, self.is_dump_current) = (true, true);
                if purpose == DumpPurpose::Leaving || self.is_asked_to_leave {
                    (None, Some(ChildExit::Succeeded))
                } else {
                    (Some(Child::PuttingBack), None)
                }
            }
            Child::PuttingBack => {
                self.facts.is_off_gpus = false;
                self.resume();
                if self.is_asked_to_leave {
                    (None, Some(failure(FailureKind::Other)))
                } else {
                    (Some(Child::Storing), None)
                }
            }
            Child::Storing => {
                self.facts.last_saved = Some(checkpoint());
                (None, Some(ChildExit::Succeeded))
            }
            Child::Mover => {
                (self.facts.is_off_gpus, self.facts.has_whole_dump) = (false, false);
                self.thaw();
                (None, Some(ChildExit::Succeeded))
            }
        };
        self.child = next;
        exit
    }

    pub(crate) fn fail_child(&mut self) -> Option<ChildExit> {
        Some(failure(match self.child.take()? {
            Child::PuttingBack if self.facts.is_off_gpus => FailureKind::NotBackOnGpus,
            Child::Mover => FailureKind::Shortage,
            _ => FailureKind::Other,
        }))
    }

    fn resume(&mut self) {
        (self.facts.has_whole_dump, self.facts.is_dump_under_way) = (false, false);
        self.thaw();
    }

    fn thaw(&mut self) {
        assert!(!self.facts.is_off_gpus, "the job runs without its GPU memory");
        (self.is_frozen, self.is_dump_current) = (false, false);
    }

    fn start(&mut self, child: Child) {
        assert!(
            self.child.is_none() && !self.is_killed,
            "{child:?} is started beside another child, or for a dead job"
        );
        self.child = Some(child);
    }
}

impl Container for Job {
    fn now(&self) -> Now {
        Now { boot_ms: self.now_ms, wall: TimeMs(self.now_ms + 1) }
    }

    fn facts(&self) -> Facts {
        self.facts.clone()
    }

    fn perform(&mut self, action: &Action) -> Result<(), String> {
        match *action {
            Action::StartDumper { purpose, .. } => {
                assert!(!self.facts.is_dump_under_way, "a dump begins before the job is resumed from the last");
                self.is_asked_to_leave = false;
                self.start(Child::Preparing(purpose));
            }
            Action::StartMover => {
                assert!(!self.facts.are_gpus_released, "the job returns to GPUs that the owner has");
                self.start(Child::Mover);
            }
            Action::AskToLeave { .. } => self.is_asked_to_leave = true,
            Action::AbandonDumper => {
                assert!(!self.facts.is_dump_under_way, "a dump under way is lost");
                self.child = None;
            }
            Action::KillChild => self.child = None,
            Action::KillJob => {
                assert_eq!(self.child, None, "a process that CRIU traces does not die");
                self.is_killed = true;
            }
            Action::Resume => self.resume(),
            Action::Freeze { on: true } => {
                assert!(!self.facts.is_off_gpus, "the driver's thread is frozen");
                self.is_frozen = true;
            }
            Action::Freeze { on: false } => {
                assert!(!matches!(self.child, Some(Child::Writing(_))), "the job runs before its files are copied");
                self.thaw();
            }
            Action::KeepCheckpoint(ref saved) => self.reports.push_back(shimlink::Event::Saved(saved.clone())),
            Action::Report(ref event) => self.reports.push_back(event.clone()),
            Action::Park | Action::NotePause { .. } | Action::DiscardFallback => {}
        }
        Ok(())
    }
}
