//! The forecasts of saving that came with version 30.

use gpun_core::{
    Attempt, Command, JobId, MemoryMib, NodeId,
    command::{JobEvent, JobReport},
    grace::SlowSave,
    node::Inventory,
};

use crate::build::cpus;

pub fn commands() -> Vec<Command> {
    let inventory = Box::new(Inventory { saves_max: Some(MemoryMib(5)), ..cpus(4) });
    let slow = SlowSave { memory: MemoryMib(1), takes_s: 4, allowed_s: 2, grace_s: 3 };
    let report = |slow| JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::SlowSave(slow) };
    vec![
        Command::RegisterNode { name: "n35".into(), inventory },
        Command::Report { node: NodeId(1), reports: vec![report(Some(slow)), report(None)] },
    ]
}
