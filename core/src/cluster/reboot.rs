//! Reboots of nodes, as `scontrol reboot` requests them.
//!
//! A reboot is *issued* as soon as its node has no job. From then on the node takes none, and its desired document
//! tells it to run its reboot program. The reboot is over when the node registers with another [`Inventory::boot`].
//! The controller never names the program: a node whose owner has configured none cannot be rebooted.

use minicbor::{Decode, Encode};

use crate::{
    Refusal, TimeMs,
    node::{Inventory, Node, NodeMark},
};

/// The state that a node gets after its reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum NextState {
    /// The node takes no jobs until an operator resumes it.
    #[n(0)]
    Down,
    /// The node returns to service, also if it was drained or down.
    #[n(1)]
    Resume,
    /// The node's drain ends.
    #[n(2)]
    Undrain,
}

/// The options of `scontrol reboot`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct RebootRequest {
    /// Whether the node takes no new jobs while it waits for its present ones.
    #[n(0)]
    pub is_asap: bool,
    /// `None` leaves an operator's drain or down state as it is, unless `is_asap` is set.
    #[n(1)]
    pub next_state: Option<NextState>,
    #[n(2)]
    pub reason: Option<String>,
}

/// A reboot that has been requested and is not over.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Reboot {
    #[n(0)]
    pub mark: NodeMark,
    /// See [`RebootRequest::is_asap`].
    #[n(1)]
    pub is_asap: bool,
    #[n(2)]
    pub next_state: Option<NextState>,
}

impl Node {
    /// Returns true if the node has been told to reboot. A machine whose owner is using it is left alone.
    pub fn is_rebooting(&self) -> bool {
        self.reboot.is_some() && self.taken.jobs.is_empty() && self.inventory.taken_back.is_none()
    }

    /// Returns true if a reboot keeps new jobs away until the present ones have ended.
    pub(crate) fn drains_for_reboot(&self) -> bool {
        self.reboot.as_ref().is_some_and(|reboot| reboot.is_asap)
    }

    /// Checks that the node can be rebooted.
    pub(crate) fn check_reboot(&self) -> Result<(), Refusal> {
        if self.inventory.boot.is_some() { Ok(()) } else { Err(Refusal::NodeState) }
    }

    /// Records a request. As in Slurm, a second one is ignored.
    pub(crate) fn request_reboot(&mut self, request: &RebootRequest, uid: u32, since: TimeMs) {
        if self.reboot.is_some() {
            return;
        }
        let usual_reason = match &self.drain {
            _ if request.is_asap => "Reboot ASAP",
            Some(drain) => drain.reason.as_str(),
            None => "reboot requested",
        };
        let mark = NodeMark { reason: request.reason.as_deref().unwrap_or(usual_reason).to_owned(), uid, since };
        let next_state = request.next_state.or(request.is_asap.then_some(NextState::Undrain));
        self.reboot = Some(Box::new(Reboot { mark, is_asap: request.is_asap, next_state }));
    }

    /// Checks that the node has a reboot that has not been issued yet.
    pub(crate) fn check_cancel_reboot(&self) -> Result<(), Refusal> {
        if self.reboot.is_some() && !self.is_rebooting() { Ok(()) } else { Err(Refusal::NodeState) }
    }

    /// Ends the node's reboot if it registers with `inventory` from another boot.
    ///
    /// `silence` is the reason of a node that is down because it did not answer, which a reboot excuses.
    pub(crate) fn complete_reboot(&mut self, inventory: &Inventory, silence: &str) {
        if inventory.boot == self.inventory.boot {
            return;
        }
        let Some(reboot) = self.reboot.take() else { return };
        // The node has only lost its reboot program.
        if inventory.boot.is_none() {
            return;
        }
        self.down.take_if(|mark| mark.reason == silence || reboot.next_state == Some(NextState::Resume));
        match reboot.next_state {
            // This is a drain, because a node that is down may return by itself when it registers once more.
            Some(NextState::Down) => {
                let reason = format!("{} : reboot complete", reboot.mark.reason);
                self.drain = Some(NodeMark { reason, ..reboot.mark });
            }
            Some(NextState::Resume | NextState::Undrain) => {
                self.drain = None;
                self.failing = false;
            }
            None => {}
        }
    }
}
