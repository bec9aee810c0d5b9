//! The controllers of the cluster: who they are, and another one or one less.

use std::{net::SocketAddr, time::Duration};

use gpun_core::{
    Command, Outcome, Refusal,
    command::{Act, Identity},
    settings::Settings,
    version,
};
use gpun_proto::{
    decode,
    errand::{Errand, dial},
    folders::CONTROLLERS_MAX,
    pb,
};
use gpun_raft_store::{Member, MemberError, MemberStatus, Store};
use tokio::sync::oneshot;

use super::{Error, service::Service};
use crate::{
    leader::event::Event,
    log::{app::App, propose::Proposer},
};

/// A controller that has not answered for so long counts as away.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A number that no controller has had. One that came back empty under its old number could vote twice, and would take part in the
/// memberships of the past while it replays them.
///
/// # Errors
/// There are enough controllers, or the number is not recorded.
pub async fn take_number(store: &Store<App>, proposer: &Proposer) -> Result<u64, Error> {
    loop {
        let members = store.status().members;
        if members.len() as u64 >= CONTROLLERS_MAX {
            return Err(Error::Invalid(format!("there are {CONTROLLERS_MAX} controllers, and more do not help")));
        }
        let highest = highest(&members).max(store.view().view.last_controller());
        let number = highest.checked_add(1).ok_or_else(|| Error::Invalid("no number is left".to_owned()))?;
        match proposer.propose(Command::UseControllerNumber { number }).await? {
            // Another call was quicker.
            Outcome::Refused(Refusal::RecordExists { .. }) => {}
            Outcome::Refused(refusal) => return Err(refusal.into()),
            _ => return Ok(number),
        }
    }
}

fn highest(members: &[MemberStatus]) -> u64 {
    members.iter().map(|one| one.member.node_id).max().unwrap_or(0)
}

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

    /// What was heard of the controllers and the nodes.
    pub fn contact(&self) -> pb::ShowContactReply {
        let controllers = self.store.status().members.into_iter().filter_map(|one| {
            let id = one.member.node_id;
            let version = version::said(self.store.last_answer(id)?.version).into();
            Some((id, pb::ControllerContact { answers: self.answers(id), version }))
        });
        let (state, key) = (self.view(), self.keys.authority().public());
        let nodes = state.nodes().filter_map(|node| {
            let said = self.volatile.health_of(node.id).greeting?;
            Some((
                node.name.clone(),
                pb::NodeContact { has_key: said.cluster == Some(key), version: said.version.into() },
            ))
        });
        pb::ShowContactReply { controllers: controllers.collect(), nodes: nodes.collect() }
    }

    fn answers(&self, id: u64) -> bool {
        self.store.last_answer(id).is_some_and(|answer| answer.age < SILENCE_MAX)
    }

    /// See [`take_number`].
    pub async fn number_for_member(&self) -> Result<u64, Error> {
        take_number(&self.store, &self.proposer).await
    }

    /// Makes the controller that listens at `address` one of the cluster's, and waits until it knows what the others do. One that
    /// was at this address before is gone, and leaves.
    ///
    /// # Errors
    /// The group does not change.
    pub async fn add_member(&self, id: u64, address: String) -> Result<(), Error> {
        if id == 0 || !address.parse::<SocketAddr>().is_ok_and(|address| address.port() > 0) {
            return Err(Error::Invalid("controllers have numbers from 1, and an address such as 10.0.0.6:6817".into()));
        }
        let (members, new) = (self.store.status().members, Member { node_id: id, addr: address });
        if members.iter().any(|one| one.voter && one.member == new) {
            return Ok(());
        }
        let others = members.iter().map(|one| &one.member).filter(|one| **one != new);
        let clashes = |one: &&Member| one.node_id == id || (one.addr == new.addr && self.answers(one.node_id));
        if let Some(Member { node_id, addr }) = others.clone().find(clashes) {
            return Err(Error::Invalid(format!("controller {node_id} is the one at {addr}: remove it first")));
        }
        if others.clone().filter(|one| one.addr != new.addr).count() as u64 >= CONTROLLERS_MAX {
            return Err(Error::Invalid(format!("there are {CONTROLLERS_MAX} controllers, and more do not help")));
        }
        // With a vote and out of reach it could cost the others their majority.
        if let Err(error) = dial(&new.addr, &self.keys.tls, &Errand::Messages).await {
            let text = format!("the leader cannot reach {}: {error}. Is that port open in the firewalls?", new.addr);
            return Err(Error::Invalid(text));
        }
        for gone in others.filter(|one| one.addr == new.addr) {
            self.remove_member(gone.node_id).await?;
        }
        self.store.add_learner(&new).await?;
        let voters = self.voters().chain([id]).collect::<Vec<_>>();
        self.change_voters(&voters).await
    }

    /// Lets a controller leave the cluster.
    ///
    /// # Errors
    /// The controller is the one that leads, or the group does not change.
    pub async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let status = self.store.status();
        let Some(leaves) = status.members.iter().find(|one| one.member.node_id == id) else {
            return Err(Error::NotFound(format!("there is no controller {id}")));
        };
        let left = self.voters().filter(|voter| *voter != id).collect::<Vec<_>>();
        if left.is_empty() {
            return Err(Error::Invalid("the last controller can't be removed: `gpun down` stops the cluster".into()));
        }
        let (here, away): (Vec<u64>, Vec<u64>) = left.iter().partition(|voter| self.answers(**voter));
        if let Some(silent) = away.first().filter(|_| away.len() >= here.len()) {
            return Err(Error::Unavailable(format!(
                "without controller {id} no majority would be left, since controller {silent} does not answer: remove that one first"
            )));
        }
        if let Some(next) = here.first().filter(|_| id == status.node_id) {
            self.store.transfer_leadership(*next).await?;
            return Err(Error::Unavailable(format!("controller {id} leads, and hands over to {next}: ask again")));
        }
        match leaves.voter {
            true => self.change_voters(&left).await?,
            false => self.store.remove_learner(id).await?,
        }
        // Those that an earlier version has added have not taken their numbers. A refusal says that it is known.
        let _ = self.proposer.propose(Command::UseControllerNumber { number: highest(&status.members) }).await;
        Ok(())
    }

    /// Records the settings that a controller on another machine has read.
    ///
    /// # Errors
    /// They are refused.
    pub async fn configure(&self, request: &pb::ConfigureRequest) -> Result<(), Error> {
        let settings: Settings = decode(&request.settings).map_err(Error::unreadable)?;
        let partitions = request.partitions.iter().map(|one| decode(one)).collect::<Result<_, _>>();
        // Mail is sent from here.
        let settings = Box::new(Settings { mail: self.view().settings().mail, ..settings });
        let command = Command::Configure { settings, partitions: partitions.map_err(Error::unreadable)? };
        match self.proposer.propose(command).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// Gives all controllers a new key, and ends all invitations. Nodes get the key with their next stream.
    ///
    /// # Errors
    /// A controller does not take it.
    pub async fn rekey(&self) -> Result<(), Error> {
        let members = self.store.members().await?;
        let versions = members.iter().filter_map(|one| self.store.last_answer(one.node_id));
        if versions.map(|answer| version::said(answer.version)).any(|said| said < version::CONTROLLERS) {
            return Err(Refusal::Upgrading.into());
        }
        self.keys.replace(&members).await.map_err(|error| {
            Error::Invalid(format!(
                "{error:#}. The old key still counts: start or remove that controller, and rekey again"
            ))
        })?;
        // Whoever had the old key may have invited themselves.
        for (secret, invitation) in self.view().machines().invited.clone() {
            let act = Act::Invite { secret, role: invitation.role, valid_s: 0 };
            self.proposer.propose(Command::Act { who: Identity::ROOT, act }).await?;
        }
        Ok(())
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
