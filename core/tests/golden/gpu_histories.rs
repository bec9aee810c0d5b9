//! The field of version 31 in the report of an end.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{EndKind, JobEvent, JobReport, PartEndReport},
    gpu_history::{GpuHistory, GpuPoint},
};

use crate::build::{EXIT_OK, START, ended};

pub(super) fn commands() -> Vec<Command> {
    let points = vec![Some(GpuPoint { percent: Some(90), memory_mib: 80_000 }), None];
    let gpu_history = Some(Box::new(GpuHistory { start: START, step_s: 5, points }));
    let event = JobEvent::Ended(PartEndReport { gpu_history, ..ended(START, EndKind::Exited, EXIT_OK) });
    vec![Command::Report { node: NodeId(1), reports: vec![JobReport { job: JobId(1), attempt: Attempt(1), event }] }]
}
