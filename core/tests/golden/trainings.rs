//! The commands that came with version 28.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId,
    checkpoint::CheckpointOptions,
    command::{EndKind, JobEvent, JobReport, PartEndReport},
    node::Inventory,
    spec::JobSpec,
    training::{FitId, LeaveAnswer, PartTraining, ProblemKind, TrainingProblem, TrainingSave},
};

use crate::build::{BY_SIGKILL, START, cpus, ended, tasks};

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let inventory = Box::new(Inventory { saves_trainings: true, ..cpus(4) });
    let checkpoint = Some(CheckpointOptions { training: true, ..CheckpointOptions::default() });
    let training = Some(part(ProblemKind::NotLoaded, LeaveAnswer::Saved));
    let events = [
        JobEvent::RunsPyTorch,
        JobEvent::Training(part(ProblemKind::Declined, LeaveAnswer::NoFit)),
        JobEvent::Training(part(ProblemKind::SaveFailed, LeaveAnswer::Unsaved)),
        JobEvent::Ended(PartEndReport { training, ..ended(START, EndKind::Exited, BY_SIGKILL) }),
    ];
    let reports = events.map(|event| JobReport { job: JobId(1), attempt: Attempt(1), event }).into();
    vec![
        Command::RegisterNode { name: "n11".into(), inventory },
        submit(230, JobSpec { checkpoint, ..tasks(1) }),
        Command::Report { node: NodeId(1), reports },
    ]
}

fn part(kind: ProblemKind, leave: LeaveAnswer) -> Box<PartTraining> {
    Box::new(PartTraining {
        live_fits: 1,
        saved: Some(TrainingSave { step: 2, fits: 3, ran_s: 4, bytes: 5, took_ms: 6 }),
        resumed_step: Some(7),
        step_ms: Some(8),
        problem: Some(TrainingProblem { kind, reason: "why".into() }),
        answered_saves: 9,
        leave: Some(leave),
        gpu_memory: Some(MemoryMib(10)),
        saved_fit: Some(FitId(11)),
        resumed_fit: Some(FitId(12)),
        ..PartTraining::default()
    })
}
