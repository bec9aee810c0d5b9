//! Decides whether a user id from another machine means one of the cluster's people. See ADR 0067.
//!
//! Rights go by user id. Where two people have the same one, each would act as the other.

use std::io;

use gpun_core::State;
use gpun_proto::{
    caller::UserSocket,
    known::local_name,
    preamble::NodeUser,
    trust::{MachineIdentity, Role},
};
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
    // An id without an account on a controller's machine is served as it would be on the leader's.
    if local.name.is_none() && (is_lent || recorded.is_some() || machine.role == Role::Controller) {
        return Ok(());
    }
    let found = name_on_this_machine(uid).await?;
    let place = if machine.role == Role::Controller { "this machine" } else { &machine.name };
    let problem = match (found.or(recorded), &local.name) {
        (Some(here), Some(there)) if here != *there => {
            format!("user id {uid} is {there} on {place} but somebody else in the cluster")
        }
        (Some(_), _) => return Ok(()),
        (None, _) if is_lent || serves_accepted_job(state, &local, machine, socket) => return Ok(()),
        (None, _) => format!("the cluster has no user with the id {uid}"),
    };
    Err(format!(
        "{problem}: ask an operator for an account with the same name and user id on {place} and on each controller's \
         machine"
    ))
}

pub(super) async fn name_on_this_machine(uid: u32) -> Result<Option<String>, String> {
    let found = spawn_blocking(move || local_name(uid)).await.map_err(io::Error::other).flatten();
    found.map_err(|error| format!("the controller cannot look up user id {uid}: {error}"))
}

/// Returns true if a caller whom the cluster cannot name may be one of that id's jobs on `machine`, or its sync agent.
/// Such jobs come from a controller's machine, or from an earlier release.
fn serves_accepted_job(state: &State, local: &NodeUser, machine: &MachineIdentity, socket: UserSocket) -> bool {
    let uid = local.who.uid;
    let on_node = state.node_named(&machine.name).into_iter().flat_map(|node| &node.taken.jobs);
    let mut jobs = on_node.filter_map(|id| state.job(*id));
    // A node starts no plain job under an id to which it gives another name.
    let may_be_job = local.name.is_none() && jobs.any(|job| job.owner.uid == uid && !job.spec.is_sealed());
    // A controller's certificate does not name the nodes on its machine.
    let mut nodes = state.nodes().filter(|node| machine.role == Role::Controller || node.name == machine.name);
    may_be_job || (socket == UserSocket::Depot && nodes.any(|node| state.ported(&node.name, uid).next().is_some()))
}
