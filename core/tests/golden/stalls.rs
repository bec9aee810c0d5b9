//! The reports of version 32 about jobs that make no progress.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    shortage::Stall,
};

pub fn commands() -> Vec<Command> {
    let report = |stall| JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Stalled(stall) };
    let reports = [Some(Stall::PausedForDisk), Some(Stall::DumpWaits), None].map(report).to_vec();
    vec![Command::Report { node: NodeId(1), reports }]
}
