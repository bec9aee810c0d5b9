//! The commands of version 34 about a job's own files and its spare checkpoint.

use gpun_core::{
    Attempt, Command, JobId, NodeId,
    command::{JobEvent, JobReport, PartEndReport},
    spare::GoBack,
};

pub(super) fn commands() -> Vec<Command> {
    let (job, attempt, node) = (JobId(1), Attempt(1), NodeId(1));
    let mut ended = PartEndReport::default();
    [ended.files.has_resumed, ended.files.has_written, ended.files.has_saved_on_signal] = [true; 3];
    let report = |event| Command::Report { node, reports: vec![JobReport { job, attempt, event }] };
    let commands = vec![
        report(JobEvent::Resumed),
        report(JobEvent::Ended(ended)),
        Command::GoBack(GoBack::new(job, attempt, node)),
    ];
    commands
}
