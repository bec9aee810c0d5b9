//! The fields and variants for sessions.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    settings::Settings,
    spec::JobSpec,
};

use crate::build::tasks;

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let settings = Box::new(Settings { session_idle_s: Some(60), ..Settings::default() });
    let reports = vec![JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Idle }];
    vec![
        Command::Configure { settings, partitions: Vec::new() },
        submit(250, JobSpec { session: true, ..tasks(1) }),
        Command::Report { node: NodeId(1), reports },
    ]
}
