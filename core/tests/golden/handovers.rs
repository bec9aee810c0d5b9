//! The commands with which another machine takes over a job's deliveries.

use gpun_core::{
    Command, Digest, JobId,
    command::Act,
    depot::{DepotEvent, Workspace},
    handover::HandoverStep,
    spec::JobSpec,
};

use crate::build::tasks;

pub(super) fn commands(act: &dyn Fn(Act) -> Command, submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let workspace = Workspace { porter: "n1".into(), location: Some(Digest([8; 32])), ..Workspace::default() };
    let mut commands = vec![submit(213, JobSpec { workspace: Some(Box::new(workspace)), ..tasks(1) })];
    let steps = [
        HandoverStep::Ask("n2".into()),
        HandoverStep::Decline("n2".into(), "another folder".into()),
        HandoverStep::Accept("n2".into()),
        HandoverStep::End,
    ];
    commands.extend(steps.map(|step| act(Act::Depot(DepotEvent::Handover(JobId(1013), step)))));
    commands
}
