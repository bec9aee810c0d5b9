//! Acts that name users and groups get their numbers here: the log holds what was known when it was asked for.

use gpun_core::{Refusal, accounting::Change, command::Act};

use crate::users::Users;

/// True if the user directory is to be asked; that may take a while.
pub fn are_in(act: &Act) -> bool {
    match act {
        Act::CreateReservation(_) | Act::Account(_) => true,
        Act::UpdateReservation { change, .. } => change.users.is_some(),
        Act::CreatePartition { change, .. } | Act::UpdatePartition { change, .. } => change.allow_groups.is_some(),
        _ => false,
    }
}

/// Fills in the numbers.
///
/// # Errors
/// A reservation is for somebody whom nobody knows.
pub fn fill_in(mut act: Act, users: &Users) -> Result<Act, Refusal> {
    let uid = |name: &String| users.uid(name).ok_or(Refusal::ReservationUsers);
    match &mut act {
        Act::CreateReservation(wanted) => wanted.uids = wanted.users.iter().map(uid).collect::<Result<_, _>>()?,
        Act::UpdateReservation { change, .. } => {
            for (name, number) in change.users.iter_mut().flatten() {
                *number = uid(name)?;
            }
        }
        Act::CreatePartition { change, .. } | Act::UpdatePartition { change, .. } => {
            for (name, number) in change.allow_groups.iter_mut().flatten() {
                // As with Slurm, one that is not known is kept, and nobody is in it.
                *number = users.group(name).unwrap_or(u32::MAX);
            }
        }
        Act::Account(changes) => {
            for change in changes {
                if let Change::AddUser { name, uid } | Change::ChangeUser { name, uid, .. } = change {
                    *uid = users.uid_of_name(name);
                }
            }
        }
        _ => {}
    }
    Ok(act)
}
