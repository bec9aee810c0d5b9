//! The forecasts of saving that came with version 30.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId,
    command::{JobEvent, JobReport, StepEnded},
    grace::SlowSave,
    node::Inventory,
};

use crate::build::{EXIT_OK, START, cpus, step_ended};

pub(super) fn commands() -> Vec<Command> {
    let inventory = Box::new(Inventory { saves_max: Some(MemoryMib(5)), ..cpus(4) });
    let slow = SlowSave { memory: MemoryMib(1), takes_s: 4, allowed_s: 2, grace_s: 3 };
    let step_end = StepEnded { precedes_checkpoint: true, ..step_ended(0, START, EXIT_OK) };
    let events = [JobEvent::SlowSave(Some(slow)), JobEvent::SlowSave(None), JobEvent::StepEnded(step_end)];
    let reports = events.into_iter().map(|event| JobReport { job: JobId(1), attempt: Attempt(1), event }).collect();
    vec![Command::RegisterNode { name: "n35".into(), inventory }, Command::Report { node: NodeId(1), reports }]
}
