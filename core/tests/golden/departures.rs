//! The commands that came with version 21.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
};

pub fn commands() -> Vec<Command> {
    let reports = vec![JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Leaving { warning_s: 25 } }];
    vec![Command::Report { node: NodeId(1), reports }]
}
