//! The commands that came with version 32.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    checkpoint::CheckpointOptions,
    command::{Act, JobEvent, JobReport, PartitionChange},
    depot::DepotEvent,
    node::Inventory,
    spec::JobSpec,
    training::{FitId, PartTraining, ProblemKind, Resumption, TrainingProblem, TrainingSave},
};

use crate::build::{cpus, tasks};

pub(super) fn commands(act: &dyn Fn(Act) -> Command, submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let inventory = Box::new(Inventory { saves_trainings: true, resumes_trainings: true, ..cpus(4) });
    let best = CheckpointOptions { training: true, best: true, ..CheckpointOptions::default() };
    let change = Box::new(PartitionChange { checkpoint: Some(best), ..PartitionChange::default() });
    let resume = Resumption {
        job: JobId(901),
        origin: JobId(900),
        seed: 2,
        saved: Some(TrainingSave { step: 3, fits: 4, ran_s: 5, bytes: 6, took_ms: 7 }),
        saved_fit: Some(FitId(8)),
        was_interrupted: true,
        conditions: None,
    };
    let checkpoint = Some(CheckpointOptions { total_s: 9, ..best });
    let problem = Some(TrainingProblem { kind: ProblemKind::Incomplete, reason: "without env".into() });
    let event = JobEvent::Training(Box::new(PartTraining { problem, ..PartTraining::default() }));
    vec![
        Command::RegisterNode { name: "n32".into(), inventory },
        act(Act::UpdatePartition { name: "projects".into(), change }),
        submit(132, JobSpec { checkpoint, resume: Some(Box::new(resume)), ..tasks(1) }),
        submit(133, JobSpec { is_rehearsal: true, ..tasks(1) }),
        Command::Report { node: NodeId(1), reports: vec![JobReport { job: JobId(1), attempt: Attempt(1), event }] },
        act(Act::Depot(DepotEvent::TrainingDiscarded(JobId(1)))),
    ]
}
