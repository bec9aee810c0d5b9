//! Connects the depot's server to this member of the Raft group.

pub mod lease;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use gpun_control::depot::primary_among;
use gpun_core::{
    Outcome, State,
    audit::Action,
    authz::{Call, Caller},
    command::{Act, Identity},
    depot::DepotEvent,
};
use gpun_depot::error::DepotError;
use gpun_depot_server::{ClusterLink, DepotHost, GrantLease, settings::Settings};
use gpun_proto::{decode, encode, pb};
use gpun_raft_store::{Member, Store};

use crate::{api::Error, audit, holder, log::app::StateMachine, users::UserDirectory};

/// The [`ClusterLink`] of a member of the Raft group.
struct RaftLink {
    store: Store<StateMachine>,
    cluster_folder: PathBuf,
    own: Member,
    users: UserDirectory,
}

/// Creates the depot of the member `own`. `keep_free` bytes of its disk are left to the cluster's state.
pub fn create(
    store: Store<StateMachine>,
    cluster: &Path,
    own: Member,
    settings: Settings,
    keep_free: u64,
) -> Arc<DepotHost> {
    let users = UserDirectory::with_people_in(store.clone());
    let link = RaftLink { store, cluster_folder: cluster.to_owned(), own, users };
    DepotHost::new(Arc::new(link), cluster, settings, keep_free)
}

impl RaftLink {
    fn member_numbers(&self) -> Vec<u64> {
        self.store.status().members.iter().map(|status| status.member.node_id).collect()
    }
}

impl ClusterLink for RaftLink {
    fn state(&self) -> State {
        self.store.view().view.clone()
    }

    fn version(&self) -> u64 {
        self.store.view().applied_index
    }

    fn propose(&self, news: &DepotEvent) -> Result<bool, DepotError> {
        // The depot's primary need not be the leader, so it sends its news as a client would, through its own address.
        let request = pb::ActRequest { act: encode(&Act::Depot(news.clone())) };
        let own = std::slice::from_ref(&self.own.addr);
        match gpun_proto::peers::ask(&self.cluster_folder, own, |quick| quick.act(&request)) {
            Ok(reply) => Ok(matches!(decode(&reply.outcome), Ok(Outcome::Done { count: 1.. }))),
            Err(error) => Err(DepotError::Unavailable(error.to_string())),
        }
    }

    fn leads(&self) -> bool {
        self.store.watch_role().borrow().is_leader
    }

    fn keeps_folder(&self) -> bool {
        primary_among(&self.member_numbers(), self.store.view().view.depot_primary()) == Some(self.own.node_id)
    }

    fn audit(&self, caller: &Caller, row: Call, action: &Action, refusal: Option<&str>) -> Result<(), DepotError> {
        let refusal = refusal.unwrap_or_default().to_owned();
        let request = pb::ReportCallRequest { refusal, ..audit::report(caller, row, "a controller", action) };
        let own = std::slice::from_ref(&self.own.addr);
        let sent = gpun_proto::peers::ask(&self.cluster_folder, own, |client| audit::send_report(client, &request));
        sent.map_err(|error| DepotError::Unavailable(format!("cannot add to the audit trail: {error}")))
    }

    fn primary_elsewhere(&self) -> Option<String> {
        if self.store.view().view.store_claim().is_some() {
            let leader = self.store.status().role.leader?;
            return (leader.node_id != self.own.node_id).then_some(leader.addr);
        }
        let primary = primary_among(&self.member_numbers(), self.store.view().view.depot_primary())?;
        let mut members = self.store.status().members.into_iter().map(|status| status.member);
        members.find(|member| member.node_id == primary && primary != self.own.node_id).map(|member| member.addr)
    }

    fn has_others_rights(&self, who: &Identity) -> bool {
        crate::person::look_up_corrections(&self.state(), who).has_others_rights
    }

    fn require_holder(&self, uid: u32) -> Result<(), DepotError> {
        let user = self.users.owner(uid, uid);
        holder::require(&self.store.view().view, &*self.store.mirror(), &user).map_err(|error| match error {
            Error::Invalid(why) => DepotError::Denied(why),
            other => DepotError::Unavailable(other.to_string()),
        })
    }

    fn own_number(&self) -> u64 {
        self.own.node_id
    }

    fn own_address(&self) -> Option<String> {
        Some(self.own.addr.clone())
    }

    fn keep_lease(&self, grant: &GrantLease<'_>) {
        lease::run(self, grant);
    }
}
