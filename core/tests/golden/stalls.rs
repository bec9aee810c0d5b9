//! The reports about jobs that make no progress.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    notice::IdleGpuReport,
    shortage::Stall,
};

pub(super) fn commands() -> Vec<Command> {
    let report = |stall| JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Stalled(stall) };
    let mut reports = [Some(Stall::PausedForDisk), Some(Stall::DumpWaits), None].map(report).to_vec();
    let event = JobEvent::GpusIdle(Some(IdleGpuReport { idle_s: 1800, ends_in_s: Some(1800) }));
    reports.push(JobReport { event, ..report(None) });
    vec![Command::Report { node: NodeId(1), reports }]
}
