//! Resolves the names of users and groups in an act to their numbers.
//!
//! This happens before the act is proposed, so the log holds the numbers that were valid at the time of the request.

use gpun_core::{Refusal, accounting::Change, command::Act};

use crate::users::UserDirectory;

/// Returns whether the act may contain names, which need a slow lookup in the user directory.
pub(super) fn need_lookup(act: &Act) -> bool {
    match act {
        Act::CreateReservation(_) | Act::Account(_) | Act::Bar { .. } => true,
        Act::UpdateReservation { change, .. } => change.users.is_some(),
        Act::CreatePartition { change, .. } | Act::UpdatePartition { change, .. } => change.allow_groups.is_some(),
        _ => false,
    }
}

/// Fills in the number of each name. An unknown user is an error only in a reservation and in a bar.
pub(super) fn resolve(mut act: Act, users: &UserDirectory) -> Result<Act, Refusal> {
    match &mut act {
        Act::CreateReservation(reservation) => {
            reservation.uids =
                reservation.users.iter().map(|name| reservation_uid(users, name)).collect::<Result<_, _>>()?;
        }
        Act::UpdateReservation { change, .. } => {
            for (name, number) in change.users.iter_mut().flatten() {
                *number = reservation_uid(users, name)?;
            }
        }
        Act::CreatePartition { change, .. } | Act::UpdatePartition { change, .. } => {
            for (name, number) in change.allow_groups.iter_mut().flatten() {
                // As in Slurm, an unknown group is kept and has no members.
                *number = users.gid_of_group(name).unwrap_or(u32::MAX);
            }
        }
        Act::Account(changes) => {
            for change in changes {
                if let Change::AddUser { name, uid } | Change::ChangeUser { name, uid, .. } = change {
                    *uid = users.uid_of_name(name);
                }
            }
        }
        Act::Bar { name, uid } => {
            let unknown = || Refusal::UnknownRecord { what: format!("user {name:.80}") };
            *uid = Some(users.uid_of_user(name).ok_or_else(unknown)?);
        }
        _ => {}
    }
    Ok(act)
}

fn reservation_uid(users: &UserDirectory, name: &str) -> Result<u32, Refusal> {
    users.uid_of_user(name).ok_or(Refusal::ReservationUsers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_default_account(name: &str, uid: Option<u32>) -> Act {
        Act::Account(vec![Change::ChangeUser {
            name: name.to_owned(),
            uid,
            default_account: Some("physics".to_owned()),
            admin: None,
            default_wckey: None,
        }])
    }

    #[test]
    fn a_client_cannot_choose_the_uid_of_a_user() {
        for (name, uid) in [("root", Some(0)), ("gpun-no-such-user", None)] {
            let sent = choose_default_account(name, Some(4711));
            assert!(need_lookup(&sent));
            assert_eq!(resolve(sent, &UserDirectory::default()), Ok(choose_default_account(name, uid)));
        }
    }
}
