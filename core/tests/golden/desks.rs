//! The commands and fields of version 34 for desks.

use gpun_core::{
    Command, Digest, RequestId, TimeMs,
    desks::{Binding, DeskAccount, DeskOrigin, LabJoin, SignIn},
    settings::Settings,
    spec::JobSpec,
};

use crate::build::tasks;

pub(super) fn commands(submit: &dyn Fn(u8, JobSpec) -> Command) -> Vec<Command> {
    let account = DeskAccount::new("desk", 1005, "ubuntu");
    let mut origin = DeskOrigin::default();
    (origin.account, origin.home, origin.permit) = (account.clone(), "/home/ubuntu".into(), Some(RequestId([7; 16])));
    let mut join = LabJoin::new(Digest([1; 32]), "ws2", Digest([2; 32]), "vision", Digest([3; 32]));
    join.accounts.push((1000, "ubuntu".into(), "anna".into()));
    let sign_ins = [
        SignIn::WithLab(join),
        SignIn::AsNewPerson(account.clone(), "anna".into()),
        SignIn::Bind(Binding::new(account.clone(), 1004, "dora", Some(TimeMs(9)))),
        SignIn::End(account),
    ];
    let settings = Box::new(Settings { open_sign_in: true, ..Settings::default() });
    let mut commands = Vec::from(sign_ins.map(|change| Command::SignIn(Box::new(change))));
    commands.push(submit(215, JobSpec { desk: Some(Box::new(origin)), ..tasks(1) }));
    commands.push(Command::Configure { settings, partitions: Vec::new() });
    commands
}
