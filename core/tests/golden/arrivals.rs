//! The commands of version 30 that are about expected moves.

use gpun_core::{
    Attempt, Command, JobId, NodeId, TimeMs,
    arrival::{Arrival, ExpectedMove},
    command::{JobEvent, JobReport},
    node::Inventory,
};

use crate::build::cpus;

pub(super) fn commands() -> Vec<Command> {
    let expected = ExpectedMove { job: JobId(1), attempt: Attempt(1), since: TimeMs(2) };
    let report = JobReport { job: expected.job, attempt: expected.attempt, event: JobEvent::MoveExpected(true) };
    let arrival = Arrival { expected, source: NodeId(2), bytes_max: 3, is_sealed: true };
    vec![
        Command::RegisterNode { name: "n11".into(), inventory: Box::new(Inventory { expects_jobs: true, ..cpus(4) }) },
        Command::Report { node: NodeId(1), reports: vec![report] },
        Command::ExpectJobs { node: NodeId(1), arrivals: vec![arrival] },
    ]
}
