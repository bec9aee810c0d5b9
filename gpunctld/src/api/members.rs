//! The controllers of the cluster: who they are, and another one or one less.

use std::net::SocketAddr;

use gpun_proto::{folders::CONTROLLERS_MAX, pb};
use gpun_raft_store::{Member, MemberError};
use tokio::sync::oneshot;

use super::{Error, service::Service};
use crate::{leader::event::Event, network::identity::Caller};

impl Service {
    /// The controllers, by number.
    pub fn members(&self) -> Vec<pb::Member> {
        let status = self.store.status();
        let newest = status.last_log_index.unwrap_or(0);
        let members = status.members.into_iter().map(|one| {
            let is_here = one.member.node_id == status.node_id;
            pb::Member {
                id: one.member.node_id,
                address: one.member.addr,
                leader: is_here && status.role.is_leader,
                term: status.role.term,
                last_log_index: newest,
                // Of the others it is known what stands in their logs.
                applied_index: if is_here { status.applied_index } else { one.matched_index }.unwrap_or(0),
                pid: if is_here { std::process::id() } else { 0 },
            }
        });
        members.collect()
    }

    /// Makes the controller that listens at `address` one of the cluster's, and waits until it knows what the others do.
    ///
    /// # Errors
    /// The caller is not root, or the group does not change.
    pub async fn add_member(&self, caller: &Caller, id: u64, address: String) -> Result<(), Error> {
        may_change(caller)?;
        let is_address = address.parse::<SocketAddr>().is_ok_and(|address| address.port() > 0);
        if !(1..=CONTROLLERS_MAX).contains(&id) || !is_address {
            let text =
                format!("controllers have numbers from 1 to {CONTROLLERS_MAX}, and an address such as 127.0.0.1:700");
            return Err(Error::Invalid(text));
        }
        let status = self.store.status();
        if status.members.iter().any(|one| one.voter && one.member == Member { node_id: id, addr: address.clone() }) {
            return Ok(());
        }
        if let Some(known) = status.members.iter().find(|one| one.member.node_id == id && one.member.addr != address) {
            return Err(Error::Invalid(format!(
                "controller {id} is the one at {}: remove it first",
                known.member.addr
            )));
        }
        self.store.add_learner(&Member { node_id: id, addr: address }).await?;
        let voters = self.voters().chain([id]).collect::<Vec<_>>();
        self.change_voters(&voters).await
    }

    /// Lets a controller leave the cluster.
    ///
    /// # Errors
    /// The caller is not root, the controller is the one that leads, or the group does not change.
    pub async fn remove_member(&self, caller: &Caller, id: u64) -> Result<(), Error> {
        may_change(caller)?;
        let status = self.store.status();
        if !status.members.iter().any(|one| one.member.node_id == id) {
            return Err(Error::NotFound(format!("there is no controller {id}")));
        }
        let left = self.voters().filter(|voter| *voter != id).collect::<Vec<_>>();
        let Some(next) = left.first() else {
            return Err(Error::Invalid("the last controller can't be removed: `gpun down` stops the cluster".into()));
        };
        if id == status.node_id {
            self.store.transfer_leadership(*next).await?;
            return Err(Error::Unavailable(format!("controller {id} leads, and hands over to {next}: ask again")));
        }
        self.change_voters(&left).await
    }

    /// Comes back when the nodes have been told too: whoever stops the old controllers then loses none.
    async fn change_voters(&self, voters: &[u64]) -> Result<(), Error> {
        self.store.change_voters(voters).await?;
        let addresses = self.store.members().await?.into_iter().map(|one| one.addr).collect();
        let (told, are_told) = oneshot::channel();
        let _ = self.events.send(Event::OtherControllers { addresses, told }).await;
        let _ = are_told.await;
        Ok(())
    }

    fn voters(&self) -> impl Iterator<Item = u64> + use<> {
        self.store.status().members.into_iter().filter(|one| one.voter).map(|one| one.member.node_id)
    }
}

fn may_change(caller: &Caller) -> Result<(), Error> {
    if caller.uid() == 0 {
        Ok(())
    } else {
        Err(Error::Denied("only root may change which controllers there are".into()))
    }
}

impl From<MemberError> for Error {
    fn from(error: MemberError) -> Self {
        let text = error.to_string();
        match error {
            MemberError::NotLeader { .. } => Self::Unavailable(text),
            MemberError::AlreadyInitialized | MemberError::Refused(_) => Self::Invalid(text),
            MemberError::Stopped(_) => Self::Internal(text),
        }
    }
}
