//! Keeps the user and the time zone of each table of recurring jobs up to date.
//!
//! `apply` can read neither the directory of users nor zone files. Without this task, a table would run for ever with
//! the groups that its user had at its installation.

use std::time::Duration;

use gpun_compat::scrontab::schedule::zone_offsets;
use gpun_core::{Command, State, TimeMs, cron::CronUser, job::Owner};
use gpun_raft_store::Store;
use jiff::tz::TimeZone;

use crate::{
    log::{app::StateMachine, propose::Proposer},
    users::UserDirectory,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Checks all tables at intervals, until the task is aborted.
pub(crate) async fn run(store: Store<StateMachine>, proposer: Proposer) {
    loop {
        let state = store.view().view.clone();
        let now = proposer.log_time();
        let commands = super::in_background(move || find_changes(&state, now)).await;
        for command in commands.unwrap_or_default() {
            if let Err(error) = proposer.propose(command).await {
                tracing::warn!(%error, "cannot update a table of recurring jobs; retrying later");
                break;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns a command for each table that is out of date. This blocks on the directory of users.
fn find_changes(state: &State, now: TimeMs) -> Vec<Command> {
    let users = UserDirectory::default();
    let mut commands = Vec::new();
    for table in state.crontabs().filter(|table| !table.entries.is_empty()) {
        let Some(stored) = &table.user else { continue };
        let user = present_user(&stored.owner, look_up(&users, &stored.owner));
        let zone = zone_offsets(&TimeZone::system(), now);
        if user != *stored || zone != table.zone {
            commands.push(Command::RefreshCrontab { user: Box::new(user), zone });
        }
    }
    commands
}

/// Returns the directory's record for the uid of `stored`. The gid is kept if the user is still in that group.
fn look_up(users: &UserDirectory, stored: &Owner) -> Option<Owner> {
    let at_login = users.owner(stored.uid, users.primary_gid(stored.uid)?);
    if at_login.groups.contains(&stored.gid) { Some(users.owner(stored.uid, stored.gid)) } else { Some(at_login) }
}

/// Decides whose table it is now. A user whom the directory has never known is not gone.
fn present_user(stored: &Owner, found: Option<Owner>) -> CronUser {
    let had_name = stored.user != stored.uid.to_string();
    match found {
        Some(owner) if !had_name || owner.user == stored.user => CronUser { owner, is_gone: false },
        _ => CronUser { owner: stored.clone(), is_gone: had_name },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(name: &str, groups: &[u32]) -> Owner {
        Owner { uid: 7, user: name.to_owned(), groups: groups.to_vec(), ..Owner::default() }
    }

    #[test]
    fn a_user_is_gone_if_the_uid_has_lost_its_name() {
        for (stored, found, wanted, is_gone) in [
            (owner("ann", &[1, 2]), Some(owner("ann", &[1])), owner("ann", &[1]), false),
            (owner("ann", &[1]), None, owner("ann", &[1]), true),
            (owner("ann", &[1]), Some(owner("bob", &[2])), owner("ann", &[1]), true),
            (owner("7", &[]), None, owner("7", &[]), false),
            (owner("7", &[]), Some(owner("ann", &[1])), owner("ann", &[1]), false),
        ] {
            assert_eq!(present_user(&stored, found), CronUser { owner: wanted, is_gone });
        }
    }

    #[test]
    fn a_group_that_the_user_has_left_is_replaced() {
        let stored = Owner { uid: 0, gid: 3_999_999_998, ..Owner::default() };
        assert_eq!(look_up(&UserDirectory::default(), &stored).map(|owner| owner.gid), Some(0));
    }
}
