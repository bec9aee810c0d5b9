//! Decides which relays for checkpoints the leader opens. A node asks for one when a firewall keeps it from the node
//! that has a job's checkpoint.
//!
//! The relay leads to that node's port for steps, and passes on only a request for objects. An object is given only
//! for its name, and is encrypted.

use std::{io, net::SocketAddr};

use gpun_core::{
    NodeId, State,
    authz::{Call, Caller, Subject, authorize},
};
use gpun_proto::{
    admission::{ConnectionLimiter, ConnectionLimits, ConnectionPermit},
    pb::{ToStep, to_step},
    step::{first_frame, frame},
};
use tokio::io::AsyncRead;

use crate::leader::volatile::VolatileState;

/// Most such relays at a time, for one machine and for all. A fetch needs one, or four from a node of an earlier
/// version. The limits keep connections, memory and processor time for the controller's other work.
const LIMITS: ConnectionLimits = ConnectionLimits { per_user: 8, total: 24, reserve: 0 };

const REQUEST_MAX_BYTES: usize = 1024;

/// Admits relays for checkpoints, and counts those that are open.
pub(crate) struct CheckpointRelays {
    open: ConnectionLimiter,
}

impl Default for CheckpointRelays {
    fn default() -> Self {
        Self { open: ConnectionLimiter::new(LIMITS) }
    }
}

impl CheckpointRelays {
    /// Counts one more relay for the caller's machine. The error is the text for the caller.
    pub(super) fn admit(&self, state: &State, caller: &Caller) -> Result<ConnectionPermit, String> {
        let call = Call::MoveJobFiles;
        authorize(state, caller, call, Subject::Any).map_err(|denial| denial.explain(caller, call))?;
        if let Some(machine) = caller.machine()
            && state.machines().is_apart(machine)
        {
            return Err(format!("{machine} takes only sealed jobs, whose checkpoints are in the depot"));
        }
        // The limiter counts machines in place of users. It would not limit the number 0, which it takes for root.
        let node = caller.machine().and_then(|machine| state.node_named(machine));
        let number = node.map_or(u32::MAX, |node| node.id.0.saturating_add(1));
        self.open.enter(number).map_err(|_| "it is relaying too many checkpoints; try again later".to_owned())
    }
}

/// Returns the node that serves its vault at `address`. The error is the text for the caller.
pub(super) fn node_at(state: &State, volatile: &VolatileState, address: &str) -> Result<NodeId, String> {
    let wanted: SocketAddr = address.parse().map_err(|_| "the node's address is not valid".to_owned())?;
    let mut nodes = state
        .nodes()
        .filter(|node| !state.machines().is_apart(&node.name) && volatile.health_of(node.id).steps_at == Some(wanted));
    match (nodes.next(), nodes.next()) {
        (Some(node), None) => Ok(node.id),
        // Two machines behind one router may have the same port. The wrong one would call the checkpoint missing.
        (Some(first), Some(second)) => {
            Err(format!("both {} and {} have the address {wanted}", first.name, second.name))
        }
        (None, _) => Err(format!("no node has the address {wanted}")),
    }
}

/// Reads the caller's first frame for the node, and returns it if it asks for an object. After such a frame, a node
/// serves nothing else on that connection.
pub(super) async fn read_object_request(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let request: ToStep = first_frame(from, REQUEST_MAX_BYTES).await?;
    match request.message {
        Some(to_step::Message::Object(_)) => Ok(frame(&request)),
        _ => Err(io::Error::other("a relay for checkpoints was asked for something else")),
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::command::Identity;
    use gpun_proto::pb::{StepHello, StepObject};

    use super::*;

    #[tokio::test]
    async fn a_relay_for_checkpoints_leads_to_no_step() {
        let object = to_step::Message::Object(StepObject { list: true, ..StepObject::default() });
        let hello = to_step::Message::Hello(StepHello::default());
        for (message, is_passed) in [(Some(object), true), (Some(hello), false), (None, false)] {
            let sent = frame(&ToStep { message });
            let passed = read_object_request(&mut sent.as_slice()).await.ok();
            assert_eq!(passed, is_passed.then_some(sent));
        }
    }

    #[test]
    fn only_root_of_a_member_gets_relays_and_only_a_few() {
        let state = State::default();
        let relays = CheckpointRelays::default();
        let alice = Caller::User(Identity { uid: 7001, gid: 7001 });
        let removed = Caller::LentMachine { user: Identity::ROOT, machine: "lab".to_owned() };
        for caller in [alice, removed] {
            assert!(relays.admit(&state, &caller).is_err(), "{caller:?}");
        }

        let root = Caller::User(Identity::ROOT);
        let mut open: Vec<_> = (0..LIMITS.per_user).map(|_| relays.admit(&state, &root).unwrap()).collect();
        assert!(relays.admit(&state, &root).unwrap_err().contains("too many"));
        open.pop();
        assert!(relays.admit(&state, &root).is_ok());
    }
}
