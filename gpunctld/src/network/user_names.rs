//! Decides whether a user id from another machine means one of the cluster's people.
//!
//! Rights go by user id. Where two people have the same one, each would act as the other.

use std::io;

use gpun_core::State;
use gpun_proto::{caller::UserSocket, known::local_name, preamble::NodeUser, trust::MachineIdentity};
use tokio::task::spawn_blocking;

/// Checks that the cluster knows a caller's id, and by the name that it has on her machine. The error is the text for
/// the caller.
pub(super) async fn check_user_name(
    local: NodeUser,
    machine: &MachineIdentity,
    socket: UserSocket,
    state: &State,
) -> Result<(), String> {
    let uid = local.who.uid;
    let recorded = state.present_person(uid).map(|person| person.name.clone());
    // A lent machine's users may only ask about that machine, so they need no account in the cluster.
    let is_lent = machine.role.is_lent();
    if local.name.is_none() && (is_lent || recorded.is_some()) {
        return Ok(());
    }
    let found = spawn_blocking(move || local_name(uid)).await.map_err(io::Error::other).flatten();
    let found = found.map_err(|error| format!("the controller cannot look up user id {uid}: {error}"))?;
    let machine = &machine.name;
    match (found.or(recorded), &local.name) {
        (Some(here), Some(there)) if here != *there => Err(format!(
            "user id {uid} is {there} on {machine} but somebody else in the cluster: use the cluster from a machine \
             where your user id is the same as in the cluster"
        )),
        (Some(_), _) => Ok(()),
        (None, _) if is_lent || serves_accepted_job(state, &local, machine, socket) => Ok(()),
        (None, there) => Err(format!(
            "the cluster has no user with the id {uid}: ask an operator to add your account on the controller's \
             machine, as with `useradd --uid {uid} {}`",
            there.as_deref().unwrap_or("NAME")
        )),
    }
}

/// Returns true if a caller whom the cluster cannot name may be one of that id's jobs on `machine`, or its sync agent.
/// Such jobs come from a controller's machine, or from an earlier release.
fn serves_accepted_job(state: &State, local: &NodeUser, machine: &str, socket: UserSocket) -> bool {
    let uid = local.who.uid;
    let on_node = state.node_named(machine).into_iter().flat_map(|node| &node.taken.jobs);
    let mut jobs = on_node.filter_map(|id| state.job(*id));
    // A node starts no plain job under an id to which it gives another name.
    let may_be_job = local.name.is_none() && jobs.any(|job| job.owner.uid == uid && !job.spec.is_sealed());
    may_be_job || (socket == UserSocket::Depot && state.ported(machine, uid).next().is_some())
}
