//! The fields of version 29 in a step's request and in the reports of ends.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId, RequestId,
    command::{EndKind, JobEvent, JobReport, PartEndReport, StepEnded},
    delivery::Delivered,
    spec::MemoryRequest,
    step::{NewStep, StepSpec},
    task_usage::TaskUsage,
};

use crate::build::{ALICE, EXIT_OK, START, digest, ended, step_ended};

pub(super) fn commands() -> Vec<Command> {
    let inherited_memory = Some(MemoryRequest::PerNode(MemoryMib(2)));
    let spec = StepSpec { inherited_memory, needs_gpus: true, ..StepSpec::default() };
    let new = Box::new(NewStep { job: JobId(1), request: RequestId([218; 16]), spec, token: digest(9) });
    let step_end = StepEnded { job_timed_out: true, interrupted: true, ..step_ended(0, START, EXIT_OK) };
    let part_end = PartEndReport {
        delivered: Some(Delivered { signal: 1, message: 2 }),
        saved_steps: vec![(3, TaskUsage { tasks: 4, ..TaskUsage::default() })],
        ..ended(START, EndKind::Exited, EXIT_OK)
    };
    let events = [JobEvent::StepEnded(step_end), JobEvent::Ended(part_end)];
    let reports = events.map(|event| JobReport { job: JobId(1), attempt: Attempt(1), event }).into();
    vec![Command::CreateStep { who: ALICE, new }, Command::Report { node: NodeId(1), reports }]
}
