//! The commands for recurring jobs, messages and changes of mail, which came with version 29.

use gpun_core::{
    Command, JobId, RequestId,
    command::{Act, JobChange},
    cron::{CronUser, NewCronEntry, NewCrontab, Schedule, ZoneOffsets},
    mail::{MailEvent, MailOptions},
    spec::JobSpec,
};

use crate::build::{ALICE, START, digest, one, submission, tasks, update};

pub(super) fn commands() -> Vec<Command> {
    let schedule = Schedule { minutes: Some(1), hours: Some(2), days: Some(4), months: Some(8), weekdays: Some(16) };
    let spec = JobSpec { cpus_total: Some(2), exclusive_user: true, ..tasks(1) };
    let submit = submission(RequestId([219; 16]), &ALICE, spec);
    let user = Box::new(CronUser { owner: submit.owner.clone(), is_gone: true });
    let table = NewCrontab {
        uid: ALICE.uid,
        who: ALICE,
        text: b"entry\n".to_vec(),
        zone: ZoneOffsets { first_minutes: 60, changes: vec![(START.plus_s(86_400), 120)] },
        entries: vec![NewCronEntry { lines: vec![1], digest: digest(9), schedule, submit }],
    };
    let mail_events = Some(MailOptions { on: vec![MailEvent::End], ..MailOptions::default() });
    let mail = JobChange { mail_events, mail_to: Some("bob".into()), ..JobChange::default() };
    vec![
        Command::SetCrontab(Box::new(table)),
        Command::RefreshCrontab { user, zone: ZoneOffsets::default() },
        Command::Act { who: ALICE, act: Act::Notify { jobs: one(JobId(1)), text: "hello".into() } },
        Command::Act { who: ALICE, act: update(JobId(1), mail) },
    ]
}
