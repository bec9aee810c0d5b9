//! Draws nodes' reports, which need not fit what their jobs have done.

use gpun_core::{
    Attempt, Command,
    checkpoint::Checkpoint,
    command::{EndKind, JobEvent, JobReport, PartEndReport, StepEnded},
    job::{ExitStatus, Job, Usage},
    moves::PartEndCause,
    run::PartEnd,
    shortage::Stall,
    testing,
    training::{LeaveAnswer, PartTraining, TrainingSave},
};

use super::Draw;

const CAUSES: [PartEndCause; 5] = [
    PartEndCause::Other,
    PartEndCause::NotBackOnGpu,
    PartEndCause::RestoreInterrupted,
    PartEndCause::DiskFull,
    PartEndCause::OverDiskLimit,
];

impl Draw<'_> {
    pub(super) fn report(&self) -> Command {
        let Some(job) = self.job(Job::holds_resources) else { return Command::Tick };
        let nodes = job.run.iter().flat_map(|run| &run.allocs).map(|alloc| alloc.node);
        let node = self.among(nodes).filter(|_| self.percent(95)).unwrap_or_else(|| self.node());
        let attempt = Attempt(job.attempt.0.saturating_sub(self.percent(5).into()));
        Command::Report { node, reports: self.list(100, || JobReport { job: job.id, attempt, event: self.event() }) }
    }

    fn event(&self) -> JobEvent {
        let at = self.moment();
        variant!(self, JobEvent {
            12 Launched => JobEvent::Launched { at },
            16 Ended => JobEvent::Ended(self.part_end()),
            3 StepEnded => JobEvent::StepEnded(self.step_end()),
            1 Launching => JobEvent::Launching { at },
            4 Saved => JobEvent::Saved(self.checkpoint()),
            1 NotSaved => JobEvent::NotSaved { why: self.text() },
            1 Idle => JobEvent::Idle,
            1 Unused => JobEvent::Unused(self.percent(70)),
            2 Leaving => JobEvent::Leaving { warning_s: self.amount() },
            1 ImageFetched => JobEvent::ImageFetched,
            1 InEpilog => JobEvent::InEpilog(PartEnd { at, exit: self.exit(), usage: self.usage() }),
            3 Training => JobEvent::Training(self.training().into()),
            1 GpusIdle => JobEvent::GpusIdle(self.maybe(70, || gpun_core::notice::IdleGpuReport {
                idle_s: self.one_of([0, 3600, u32::MAX]),
                ends_in_s: self.one_of([None, Some(0), Some(u32::MAX)]),
            })),
            1 RunsPyTorch => JobEvent::RunsPyTorch,
            1 Resumed => JobEvent::Resumed,
            1 SlowSave => JobEvent::SlowSave(None),
            1 MoveExpected => JobEvent::MoveExpected(self.percent(70)),
            1 Stalled => JobEvent::Stalled(self.one_of([None, Some(Stall::PausedForDisk), Some(Stall::DumpWaits)])),
        })
    }

    fn part_end(&self) -> PartEndReport {
        let mut files = gpun_core::own_files::FileUse::default();
        [files.has_resumed, files.has_written, files.has_saved_on_signal] =
            [20, 50, 10].map(|percent| self.percent(percent));
        let how = variant!(self, EndKind {
            6 Exited => EndKind::Exited,
            2 TimeLimit => EndKind::TimeLimit,
            1 OutOfMemory => EndKind::OutOfMemory,
            1 LaunchFailed => EndKind::LaunchFailed,
            1 Lost => EndKind::Lost,
            3 Ordered => EndKind::Ordered,
            5 Released => EndKind::Released,
            1 RestoreFailed => EndKind::RestoreFailed,
            1 OtherUser => EndKind::OtherUser,
            1 FilesChanged => EndKind::FilesChanged,
            1 GpuUnsavable => EndKind::GpuUnsavable,
            1 GpuFailed => EndKind::GpuFailed,
            1 Shortage => EndKind::Shortage,
        });
        PartEndReport {
            at: self.moment(),
            how,
            exit: self.exit(),
            text: self.maybe(20, || self.text()),
            usage: self.usage(),
            drain: self.maybe(1, || self.text()),
            checkpoint: self.maybe(if how == EndKind::Released { 70 } else { 10 }, || self.checkpoint()),
            ran_ms: self.maybe(50, || self.amount()),
            training: self.maybe(30, || self.training().into()),
            script_usage: None,
            delivered: self.maybe(50, Default::default),
            saved_steps: self.list(10, || (self.below(2), Default::default())),
            gpu_history: None,
            files,
            cause: self.maybe(20, || CAUSES[self.below(CAUSES.len() as u32) as usize]),
        }
    }

    fn step_end(&self) -> StepEnded {
        StepEnded {
            step: self.below(2),
            at: self.moment(),
            exit: self.exit(),
            usage: self.usage(),
            cancelled: self.percent(20),
            oom: self.percent(10),
            ran_ms: self.maybe(50, || self.amount()),
            timed_out: self.percent(10),
            task_usage: self.maybe(30, Box::default),
            job_timed_out: self.percent(10),
            interrupted: self.percent(10),
            precedes_checkpoint: self.percent(20),
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            manifest: self.digest(),
            at: self.moment(),
            ran_s: self.amount(),
            bytes: self.amount(),
            steps: self.list(30, || self.below(2)),
            took_ms: self.maybe(50, || self.amount()),
            ..testing::checkpoint()
        }
    }

    fn training(&self) -> PartTraining {
        let save =
            || TrainingSave { step: self.amount(), fits: 1, ran_s: self.amount(), bytes: self.amount(), took_ms: 1 };
        PartTraining {
            live_fits: self.below(2),
            saved: self.maybe(70, save),
            answered_saves: self.below(2),
            leave: self.maybe(40, || self.one_of([LeaveAnswer::NoFit, LeaveAnswer::Saved, LeaveAnswer::Unsaved])),
            ..PartTraining::default()
        }
    }

    pub(super) fn exit(&self) -> ExitStatus {
        ExitStatus { code: self.one_of([0, 0, 1, 2]), signal: self.one_of([0, 0, 0, 9]) }
    }

    fn usage(&self) -> Usage {
        Usage {
            max_rss_kib: self.amount(),
            user_ms: self.amount(),
            system_ms: self.amount(),
            gpu: None,
            energy_j: self.maybe(50, || self.amount()),
        }
    }
}
