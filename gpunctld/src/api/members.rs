//! Manages the cluster's controllers: lists, adds and removes them, and replaces their key.

use std::{net::SocketAddr, time::Duration};

use gpun_core::{
    Command, Outcome, Refusal,
    audit::Action,
    authz::{Caller, Viewer},
    command::{Act, Identity},
    settings::Settings,
};
use gpun_host::{folders::CONTROLLERS_MAX, log::Discard as _};
use gpun_proto::{
    decode, pb,
    preamble::{Preamble, dial},
};
use gpun_raft_store::{Member, MemberError, MemberStatus, Store};
use tokio::sync::oneshot;

use super::{Error, service::Service};
use crate::{
    audit,
    leader::event::LoopEvent,
    log::{app::StateMachine, propose::Proposer},
};

/// Time without an answer after which a controller counts as unreachable.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Reserves a number that no controller has ever had.
///
/// A controller that came back empty under its old number could vote twice, and would take part in past memberships
/// while it replays them.
pub(crate) async fn reserve_controller_number(store: &Store<StateMachine>, proposer: &Proposer) -> Result<u64, Error> {
    loop {
        let members = store.status().members;
        if members.len() as u64 >= CONTROLLERS_MAX {
            return Err(too_many_controllers());
        }
        let highest = highest_number(&members).max(store.view().view.last_controller());
        let number =
            highest.checked_add(1).ok_or_else(|| Error::Invalid("no controller numbers are left".to_owned()))?;
        match proposer.propose(Command::UseControllerNumber { number }).await? {
            // A concurrent call took this number, so try the next.
            Outcome::Refused(Refusal::RecordExists { .. }) => {}
            Outcome::Refused(refusal) => return Err(refusal.into()),
            _ => return Ok(number),
        }
    }
}

pub(super) fn is_reachable(store: &Store<StateMachine>, id: u64) -> bool {
    store.last_answer(id).is_some_and(|answer| answer.age < SILENCE_MAX)
}

fn too_many_controllers() -> Error {
    Error::Invalid(format!("there are already {CONTROLLERS_MAX} controllers, which is the limit"))
}

fn highest_number(members: &[MemberStatus]) -> u64 {
    members.iter().map(|controller| controller.member.node_id).max().unwrap_or(0)
}

impl Service {
    /// Returns the controllers, sorted by number.
    pub(crate) fn members(&self) -> Vec<pb::Member> {
        let status = self.store.status();
        let newest = status.last_log_index.unwrap_or(0);
        let mut members = Vec::new();
        for controller in status.members {
            let is_self = controller.member.node_id == status.node_id;
            // For other controllers, the leader knows only how far their logs match its own.
            let applied_index = if is_self { status.applied_index } else { controller.matched_index };
            members.push(pb::Member {
                id: controller.member.node_id,
                address: controller.member.addr,
                leader: is_self && status.role.is_leader,
                term: status.role.term,
                last_log_index: newest,
                applied_index: applied_index.unwrap_or(0),
                pid: if is_self { std::process::id() } else { 0 },
            });
        }
        members
    }

    /// Returns the versions of controllers and nodes, which controllers answer, and which nodes have the current key.
    pub(crate) fn contact(&self, caller: &Caller) -> pb::ShowContactReply {
        let mut reply = pb::ShowContactReply::default();
        for controller in self.store.status().members {
            let id = controller.member.node_id;
            reply.problems.extend(self.problem_of(id).map(|problem| (id, problem)));
            let Some(answer) = self.store.last_answer(id) else { continue };
            reply
                .controllers
                .insert(id, pb::ControllerContact { answers: self.is_reachable(id), version: answer.version });
        }
        let state = self.view();
        let key = self.keys.authority().public();
        let viewer = Viewer::new(&state, caller);
        for node in state.nodes().filter(|node| viewer.sees_node(&node.name)) {
            let Some(greeting) = self.volatile.health_of(node.id).greeting else { continue };
            let contact = pb::NodeContact { has_key: greeting.cluster == Some(key), version: greeting.version.into() };
            reply.nodes.insert(node.name.clone(), contact);
        }
        reply
    }

    fn problem_of(&self, id: u64) -> Option<String> {
        let rebuilt = "its state differed from the others', and was rebuilt. Please report this bug, then remove \
            state/diverged-* in its folder";
        self.obstacle_to_leading(id).or_else(|| self.store.was_rebuilt(id).then(|| rebuilt.to_owned()))
    }

    fn obstacle_to_leading(&self, id: u64) -> Option<String> {
        let silence = (!self.is_reachable(id)).then(|| "it is not responding".to_owned());
        self.store.impairment_of(id).map(|impairment| impairment.to_string()).or(silence)
    }

    /// Succeeds if controller `id` is this leader.
    ///
    /// # Errors
    /// Otherwise it hands over and returns [`Error::Unavailable`]. Ask the new leader again.
    pub(crate) async fn hand_over(&self, id: u64) -> Result<(), Error> {
        audit::note(Action::new("make leader", format!("controller {id}")));
        if id == self.store.status().node_id {
            return Ok(());
        }
        if !self.voters().any(|voter| voter == id) {
            return Err(Error::NotFound(format!("there is no controller {id}: see `gpun controller list`")));
        }
        if let Some(why) = self.obstacle_to_leading(id) {
            return Err(Error::Invalid(format!("controller {id} cannot lead: {why}")));
        }
        self.store.transfer_leadership(id).await?;
        Err(Error::Unavailable(format!("controller {id} has not taken over yet: try again")))
    }

    fn is_reachable(&self, id: u64) -> bool {
        is_reachable(&self.store, id)
    }

    /// Reserves a number for a new controller. See [`reserve_controller_number`].
    pub(crate) async fn number_for_member(&self) -> Result<u64, Error> {
        audit::name("reserve number of controller");
        reserve_controller_number(&self.store, &self.proposer).await
    }

    /// Adds the controller that listens at `address`, and waits until it has caught up and votes. A former controller
    /// at the same address that no longer answers is removed.
    pub(crate) async fn add_member(&self, id: u64, address: String) -> Result<(), Error> {
        if id == 0 || !address.parse::<SocketAddr>().is_ok_and(|address| address.port() > 0) {
            return Err(Error::Invalid(
                "a controller needs a number of at least 1, and an address such as 10.0.0.6:6817".into(),
            ));
        }
        let members = self.store.status().members;
        let new = Member { node_id: id, addr: address };
        if members.iter().any(|controller| controller.voter && controller.member == new) {
            return Ok(());
        }
        let others: Vec<&Member> =
            members.iter().map(|controller| &controller.member).filter(|other| **other != new).collect();
        for Member { node_id, addr } in &others {
            if *node_id == id || (*addr == new.addr && self.is_reachable(*node_id)) {
                return Err(Error::Invalid(format!("controller {node_id} already exists, at {addr}: remove it first")));
            }
        }
        let (replaced, staying): (Vec<&Member>, Vec<&Member>) =
            others.into_iter().partition(|other| other.addr == new.addr);
        if staying.len() as u64 >= CONTROLLERS_MAX {
            return Err(too_many_controllers());
        }
        // An unreachable voter could cost the others their majority.
        if let Err(error) = dial(&new.addr, &self.keys.tls, &Preamble::Messages).await {
            let text = format!("the leader cannot reach {}: {error}. Is that port open in the firewalls?", new.addr);
            return Err(Error::Invalid(text));
        }
        for former in replaced {
            self.remove_member(former.node_id).await?;
        }
        self.store.add_learner(&new).await?;
        let voters = self.voters().chain([id]).collect::<Vec<_>>();
        self.change_voters(&voters).await
    }

    /// Removes a controller from the cluster.
    ///
    /// # Errors
    /// If that controller is the leader, it hands over and returns [`Error::Unavailable`]. Ask the new leader again.
    pub(crate) async fn remove_member(&self, id: u64) -> Result<(), Error> {
        let status = self.store.status();
        let Some(leaving) = status.members.iter().find(|controller| controller.member.node_id == id) else {
            return Err(Error::NotFound(format!("there is no controller {id}")));
        };
        let remaining = self.voters().filter(|voter| *voter != id).collect::<Vec<_>>();
        if remaining.is_empty() {
            return Err(Error::Invalid(
                "cannot remove the last controller: use `gpun down` to stop the cluster".into(),
            ));
        }
        let (reachable, unreachable): (Vec<u64>, Vec<u64>) =
            remaining.iter().partition(|voter| self.is_reachable(**voter));
        if let Some(silent) = unreachable.first()
            && unreachable.len() >= reachable.len()
        {
            return Err(Error::Unavailable(format!(
                "removing controller {id} would leave no majority, because controller {silent} is not responding: \
                 remove that one first"
            )));
        }
        if let Some(next) = reachable.first()
            && id == status.node_id
        {
            self.store.transfer_leadership(*next).await?;
            return Err(Error::Unavailable(format!(
                "controller {id} is the leader, and is handing over to {next}: try again"
            )));
        }
        if leaving.voter {
            self.change_voters(&remaining).await?;
        } else {
            self.store.remove_learner(id).await?;
        }
        // Controllers added by an earlier version have not reserved their numbers. A refusal only means that this
        // number is reserved already.
        self.proposer
            .propose(Command::UseControllerNumber { number: highest_number(&status.members) })
            .await
            .warn_err("cannot record a removed controller's number");
        Ok(())
    }

    /// Records the settings that a controller on another machine has read from its configuration file.
    pub(crate) async fn configure(&self, request: &pb::ConfigureRequest) -> Result<(), Error> {
        let settings: Settings = decode(&request.settings).map_err(Error::unreadable)?;
        let partitions = request.partitions.iter().map(|bytes| decode(bytes)).collect::<Result<_, _>>();
        let settings = Box::new(Settings { mail: true, ..settings });
        let command = Command::Configure { settings, partitions: partitions.map_err(Error::unreadable)? };
        match self.proposer.propose(command).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }

    /// Installs a new key on all controllers, and revokes all invitations. Nodes get the key with their next stream.
    pub(crate) async fn rekey(&self) -> Result<(), Error> {
        audit::note(Action::new("replace key of cluster", ""));
        let members = self.store.members().await?;
        self.keys.replace(&members).await.map_err(|error| {
            Error::Invalid(format!(
                "{error:#}. The old key is still valid: start or remove that controller, and run rekey again"
            ))
        })?;
        // Anyone who had the old key may have made an invitation. One that is valid for 0 s is revoked.
        for (secret, invitation) in self.view().machines().invited.clone() {
            let act = Act::Invite { secret, role: invitation.role, valid_s: 0 };
            self.proposer.propose(Command::Act { who: Identity::ROOT, act }).await?;
        }
        Ok(())
    }

    /// Changes the voters, and waits until the nodes have been told, so that no node is lost if the old controllers are
    /// stopped right afterwards.
    async fn change_voters(&self, voters: &[u64]) -> Result<(), Error> {
        self.store.change_voters(voters).await?;
        let addresses = self.store.members().await?.into_iter().map(|controller| controller.addr).collect();
        let (told, nodes_told) = oneshot::channel();
        self.events.send(LoopEvent::OtherControllers { addresses, told }).await.ignore_closed();
        nodes_told.await.ignore_closed();
        Ok(())
    }

    fn voters(&self) -> impl Iterator<Item = u64> + use<> {
        self.store
            .status()
            .members
            .into_iter()
            .filter(|controller| controller.voter)
            .map(|controller| controller.member.node_id)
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
