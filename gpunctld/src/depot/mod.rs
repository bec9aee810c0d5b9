//! Connects the depot's server to this member of the Raft group.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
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
use gpun_depot_server::{ClusterLink, DepotHost, settings::Settings};
use gpun_proto::{decode, encode, pb};
use gpun_raft_store::{Member, Store};

use crate::{api::Error, audit, holder, log::app::StateMachine, users::UserDirectory};

/// A member that is up has answered its leader within this time.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(2);

/// How long a leader may lack the depot's store while another controller reaches it. A check takes up to 20 s, so the
/// controllers notice the start and the end of an outage that far apart.
const STORE_PATIENCE: Duration = Duration::from_secs(25);

const STORE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The [`ClusterLink`] of a member of the Raft group.
struct RaftLink {
    store: Store<StateMachine>,
    cluster_folder: PathBuf,
    own: Member,
    users: UserDirectory,
}

/// Creates the depot of the member `own`. `keep_free` bytes of its disk are left to the cluster's state.
pub(crate) fn create(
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

/// Has this member give up the lead while only others can serve the depot. Runs for ever.
pub(crate) async fn report_store_access(depot: Arc<DepotHost>, store: Store<StateMachine>) {
    loop {
        store.set_degraded(depot.lacks_store().then_some(STORE_PATIENCE));
        tokio::time::sleep(STORE_POLL_INTERVAL).await;
    }
}

impl RaftLink {
    /// Returns the member whose folder has the depot, unless that is in a store.
    fn primary(&self) -> Option<Member> {
        let members: Vec<Member> = self.store.status().members.into_iter().map(|status| status.member).collect();
        let numbers: Vec<u64> = members.iter().map(|member| member.node_id).collect();
        let primary = primary_among(&numbers, self.store.view().view.depot_primary())?;
        members.into_iter().find(|member| member.node_id == primary)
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
        self.primary().is_some_and(|primary| primary.node_id == self.own.node_id)
    }

    fn hears_primary(&self) -> bool {
        let answer = self.primary().and_then(|primary| self.store.last_answer(primary.node_id));
        answer.is_some_and(|answer| answer.age < ANSWER_AGE_MAX)
    }

    fn audit(&self, caller: &Caller, row: Call, action: &Action, refusal: Option<&str>) -> Result<(), DepotError> {
        let refusal = refusal.unwrap_or_default().to_owned();
        let request = pb::ReportCallRequest { refusal, ..audit::report(caller, row, "a controller", action) };
        let own = std::slice::from_ref(&self.own.addr);
        let sent = gpun_proto::peers::ask(&self.cluster_folder, own, |client| client.report_call(&request).map(drop));
        sent.map_err(|error| DepotError::Unavailable(format!("cannot add to the audit trail: {error}")))
    }

    fn primary_elsewhere(&self) -> Option<String> {
        let is_in_store = self.store.view().view.store_claim().is_some();
        let serving = if is_in_store { self.store.status().role.leader } else { self.primary() }?;
        (serving.node_id != self.own.node_id).then_some(serving.addr)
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

    fn other_controllers(&self) -> Vec<u64> {
        let numbers = self.store.status().members.into_iter().map(|status| status.member.node_id);
        numbers.filter(|number| *number != self.own.node_id).collect()
    }

    fn own_number(&self) -> u64 {
        self.own.node_id
    }

    fn own_address(&self) -> Option<String> {
        Some(self.own.addr.clone())
    }
}
