//! The report of version 34 about a map's progress and a rehearsal's comparison.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    training::{Comparison, MapProgress, PartTraining},
};

fn report(part: PartTraining) -> Command {
    let event = JobEvent::Training(Box::new(part));
    Command::Report { node: NodeId(1), reports: vec![JobReport { job: JobId(1), attempt: Attempt(1), event }] }
}

pub(super) fn commands() -> Vec<Command> {
    let progress = Some(MapProgress::new(1, Some(2), Some(3)));
    let comparisons = [Comparison::Equal, Comparison::Close, Comparison::Pending, Comparison::Different];
    comparisons.map(|each| report(PartTraining { progress, comparison: Some(each), ..PartTraining::default() })).into()
}
