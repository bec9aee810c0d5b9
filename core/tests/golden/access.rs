//! The commands of version 33.

use gpun_core::{
    Command, JobId, TimeMs,
    command::{Act, Identity},
    logins::LoginId,
    people::{PersonChange, SshKey},
};

pub(super) fn commands() -> Vec<Command> {
    let name = || "carol".to_owned();
    let change =
        |change| Command::Act { who: Identity::ROOT, act: Act::ChangePerson { uid: 1004, name: name(), change } };
    let key = SshKey { fingerprint: "SHA256:a".to_owned(), comment: "laptop".to_owned(), expires: TimeMs(u64::MAX) };
    vec![
        Command::Act { who: Identity::ROOT, act: Act::Bar { name: name(), uid: Some(1003) } },
        Command::SetUserId { name: name(), uid: Some(1004) },
        Command::Act { who: Identity::ROOT, act: Act::LiftBar { name: name() } },
        Command::RevokeToken { user: name(), token: LoginId { expires: TimeMs(u64::MAX), number: 7 } },
        Command::HoldBrokenJob { job: JobId(2), fault: "the planner failed on it".to_owned() },
        Command::Act { who: Identity::ROOT, act: Act::Announce("New drivers on Friday".to_owned()) },
        change(PersonChange::Identify),
        change(PersonChange::SetSshKey(key)),
        Command::CompareReplicas,
    ]
}
