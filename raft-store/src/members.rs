//! Reads and changes the membership of the cluster.
//!
//! A new member is first added as a *learner*, which receives the log but has no vote. Once it has caught up,
//! [`Store::change_voters`] makes it a voter. Only the leader can change the membership, and only one change may be in
//! progress at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;

use openraft::errors::{ClientWriteError, Fatal, InitializeError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ChangeMembers, ServerState};

use crate::apply::Apply;
use crate::error::MemberError;
use crate::handle::Store;
use crate::network::Member;
use crate::propose::{LeaseWait, awaits_majority, leader_of};
use crate::types::TypeConfig;

impl<A: Apply> Store<A> {
    /// Returns true if the store has members. [`Store::initialize`] must then not be called.
    pub async fn is_initialized(&self) -> Result<bool, MemberError> {
        self.inner.raft.is_initialized().await.map_err(stopped)
    }

    /// Returns all members according to this member's log. The list is empty until the store is initialised.
    pub async fn members(&self) -> Result<Vec<Member>, MemberError> {
        // This asks Raft's core, because the metrics may not have been published yet.
        let members = self.inner.raft.with_raft_state(|state| {
            let nodes = state.membership_state.effective().nodes();
            nodes.map(|(id, node)| Member { node_id: *id, addr: node.addr.clone() }).collect()
        });
        members.await.map_err(stopped)
    }

    /// Makes this member a cluster of one that others reach at `addr`, unless the store is already initialised. Then
    /// waits until the member leads.
    pub async fn initialize_single(&self, addr: &str) -> Result<(), MemberError> {
        if !self.is_initialized().await? {
            self.initialize(&[Member { node_id: self.inner.config.node_id, addr: addr.into() }]).await?;
        }
        let wait = self.inner.raft.wait(Some(self.inner.config.open_wait));
        match wait.state(ServerState::Leader, "the only member leads").await {
            Ok(_) => Ok(()),
            Err(error) => Err(MemberError::Refused(error.to_string())),
        }
    }

    /// Creates a cluster of these members. Call it once, on one of them, while none of them is initialised.
    pub async fn initialize(&self, members: &[Member]) -> Result<(), MemberError> {
        let nodes: BTreeMap<u64, BasicNode> =
            members.iter().map(|member| (member.node_id, BasicNode::new(member.addr.clone()))).collect();
        self.inner.raft.initialize(nodes).await.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_)) => MemberError::AlreadyInitialized,
            RaftError::APIError(other) => MemberError::Refused(other.to_string()),
            RaftError::Fatal(fatal) => stopped(fatal),
        })
    }

    /// Adds a member without a vote, and waits until it has caught up. Only the leader can do this.
    pub async fn add_learner(&self, member: &Member) -> Result<(), MemberError> {
        let node = BasicNode::new(member.addr.clone());
        self.change_membership(|| self.inner.raft.add_learner(member.node_id, node.clone(), true)).await
    }

    /// Removes a member that has no vote. Only the leader can do this.
    pub async fn remove_learner(&self, node_id: u64) -> Result<(), MemberError> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node_id]));
        self.change_membership(|| self.inner.raft.change_membership(change.clone(), false)).await
    }

    /// Makes exactly these members the voters. All must have been added before, and the other voters leave the cluster.
    /// Only the leader can do this.
    pub async fn change_voters(&self, node_ids: &[u64]) -> Result<(), MemberError> {
        let voters: BTreeSet<u64> = node_ids.iter().copied().collect();
        self.change_membership(|| self.inner.raft.change_membership(voters.clone(), false)).await
    }

    /// Changes the address of a member. Only the leader can do this.
    pub async fn move_member(&self, member: &Member) -> Result<(), MemberError> {
        let change = ChangeMembers::SetNodes(BTreeMap::from([(member.node_id, BasicNode::new(member.addr.clone()))]));
        self.change_membership(|| self.inner.raft.change_membership(change.clone(), true)).await
    }

    /// Asks another voter to become the leader. Only the leader can do this.
    pub async fn transfer_leadership(&self, node_id: u64) -> Result<(), MemberError> {
        self.inner.raft.trigger().transfer_leader(node_id).await.map_err(stopped)
    }

    /// Calls `request`, and repeats it while the leader waits for a majority.
    async fn change_membership<F>(&self, request: impl Fn() -> F) -> Result<(), MemberError>
    where
        F: Future<
            Output = Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
        >,
    {
        let lease = LeaseWait::new(&self.inner.config);
        loop {
            match request().await {
                Ok(_) => return Ok(()),
                // A change in two steps resumes at the step that was refused.
                Err(RaftError::APIError(error)) if lease.wait_to_retry(&error).await => {}
                Err(error) => return Err(member_error(error)),
            }
        }
    }
}

pub(crate) fn stopped(fatal: Fatal<TypeConfig>) -> MemberError {
    MemberError::Stopped(fatal.to_string())
}

fn member_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MemberError {
    match error {
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(forward) | ClientWriteError::LogEntryDiscarded(forward),
        ) => MemberError::NotLeader { leader: leader_of(&forward) },
        RaftError::APIError(other) if awaits_majority(&other) => MemberError::NotLeader { leader: None },
        RaftError::APIError(other) => MemberError::Refused(other.to_string()),
        RaftError::Fatal(fatal) => stopped(fatal),
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::{ChangeMembershipError, UncommittedLeaderLog};

    use super::*;

    #[test]
    fn a_change_that_a_new_leader_cannot_make_yet_may_be_repeated() {
        let leader_log_id = crate::types::LogId::new(crate::types::LeaderId { term: 2, node_id: 2 }, 7);
        let early = UncommittedLeaderLog { committed: None, leader_log_id };
        let error = ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(early));
        assert!(matches!(member_error(RaftError::APIError(error)), MemberError::NotLeader { leader: None }));
    }
}
