//! The commands that came with version 21.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{Act, Identity, JobEvent, JobReport},
    depot::DepotEvent,
};

pub(super) fn commands() -> Vec<Command> {
    let reports = vec![JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Leaving { warning_s: 25 } }];
    let held = Act::Depot(DepotEvent::Held(JobId(1013), "no workspace".into()));
    vec![Command::Report { node: NodeId(1), reports }, Command::Act { who: Identity { uid: 0, gid: 0 }, act: held }]
}
