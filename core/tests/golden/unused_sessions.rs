//! The setting and the reports by which unused sessions give way.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport},
    settings::Settings,
};

pub(super) fn commands() -> Vec<Command> {
    let settings = Box::new(Settings { session_yield_s: Some(900), ..Settings::default() });
    let report = |is_unused| JobReport { job: JobId(1), attempt: Attempt(1), event: JobEvent::Unused(is_unused) };
    vec![
        Command::Configure { settings, partitions: Vec::new() },
        Command::Report { node: NodeId(1), reports: vec![report(true), report(false)] },
    ]
}
