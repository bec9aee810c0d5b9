//! Carries out what [`gpun_control::depot`] decides: claims the depot through the log, and renews the primary's lease.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use gpun_control::depot::{PrimaryFacts, PrimarySilence, primary_among};
use gpun_core::depot::{DepotEvent, DepotPrimary};
use gpun_depot_server::{ClusterLink, GrantLease};
use gpun_host::{file, log::Discard as _};
use gpun_proto::{pb, peers};
use gpun_raft_store::Store;

use super::RaftLink;
use crate::log::{app::StateMachine, propose::clock_now};

/// How often the primary is determined.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often a member that catches up looks at its applied index.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often the primary asks the leader to confirm it.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long the leader may take for that, and then this member to catch up with it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader to which no majority has answered for this long may itself be the one that is cut off.
const MAJORITY_SILENCE_MAX: Duration = Duration::from_secs(2);

/// The length of a lease that nobody has to confirm.
const UNCONTESTED_LEASE_MS: u64 = 10_000;

/// The next step of a controller whose depot has a copy.
pub(crate) enum LeaseStep {
    Claim(DepotPrimary),
    /// A lease without a length needs no confirmation.
    Renew {
        term: u64,
        lease_ms: Option<u64>,
    },
}

/// Gathers a controller's [`PrimaryFacts`].
pub(crate) struct LeaseWatch {
    silence: PrimarySilence,
    counted: Option<tokio::time::Instant>,
    takeover: Option<Takeover>,
    /// Has [`Takeover::former`], so that a restart does not skip the wait.
    takeover_file: PathBuf,
}

/// A claim of this controller, until the former primary's lease is known to be over.
struct Takeover {
    former: u64,
    recorded_at: Option<tokio::time::Instant>,
}

impl LeaseWatch {
    pub(crate) fn new(cluster_folder: &Path, own: u64) -> Self {
        let takeover_file = cluster_folder.join(format!("depot-takeover-{own}"));
        let former = fs::read_to_string(&takeover_file).ok().and_then(|text| text.parse().ok());
        let takeover = former.map(|former| Takeover { former, recorded_at: None });
        Self { silence: PrimarySilence::default(), counted: None, takeover, takeover_file }
    }

    fn begin_takeover(&mut self, former: u64) -> io::Result<()> {
        file::replace(&self.takeover_file, former.to_string().as_bytes(), 0o600)?;
        self.takeover = Some(Takeover { former, recorded_at: None });
        Ok(())
    }

    fn end_takeover(&mut self) {
        self.takeover = None;
        fs::remove_file(&self.takeover_file).warn_err("cannot record that the depot has been taken over");
    }

    pub(crate) fn next_step(&mut self, store: &Store<StateMachine>) -> Option<LeaseStep> {
        let state = &store.view().view;
        let status = store.status();
        let members: Vec<u64> = status.members.iter().map(|status| status.member.node_id).collect();
        let recorded = state.depot_primary();
        let has_majority = store.majority_silence().is_some_and(|silence| silence < MAJORITY_SILENCE_MAX);
        let led_term = (status.role.is_leader && has_majority).then_some(status.role.term);
        // A controller that is removed hands the depot over by itself.
        if !members.is_empty() && self.takeover.as_ref().is_some_and(|takeover| !members.contains(&takeover.former)) {
            self.end_takeover();
        }
        let watched = match (primary_among(&members, recorded)?, &self.takeover) {
            (primary, Some(takeover)) if primary == status.node_id => takeover.former,
            (primary, _) => primary,
        };
        let answer = store.last_answer(watched);
        let since_answer_ms = answer.map_or(u64::MAX, |answer| answer.age.as_millis() as u64);
        let passed_ms =
            self.counted.replace(tokio::time::Instant::now()).map_or(0, |at| at.elapsed().as_millis() as u64);
        let facts = PrimaryFacts {
            own: status.node_id,
            members: &members,
            recorded,
            keeper_silent_ms: self.silence.count(led_term, passed_ms, since_answer_ms),
            node_down_s: state.settings().node_down_s,
        };
        if let Some(claim) = facts.claim(clock_now(), rand::random()) {
            if let Some(former) = recorded
                && let Err(error) = self.begin_takeover(former.controller)
            {
                tracing::warn!(%error, "cannot begin to take the depot over; retrying");
                return None;
            }
            return Some(LeaseStep::Claim(claim));
        }
        let primary = recorded.filter(|primary| primary.controller == facts.own && members.contains(&facts.own))?;
        if let Some(takeover) = &mut self.takeover {
            let recorded_for = takeover.recorded_at.get_or_insert_with(tokio::time::Instant::now).elapsed();
            if !facts.is_former_lease_over(recorded_for.as_millis() as u64) {
                return None;
            }
            tracing::warn!(from = takeover.former, "taking the depot over from a controller that was silent");
            self.end_takeover();
        }
        Some(LeaseStep::Renew { term: primary.term, lease_ms: facts.lease_ms() })
    }
}

/// Claims the depot when that is due, and holds a lease while this controller keeps it. This never returns.
pub(super) fn run(link: &RaftLink, grant: &GrantLease<'_>) {
    let mut lease_watch = LeaseWatch::new(&link.cluster_folder, link.own.node_id);
    let mut renewed: Option<Instant> = None;
    loop {
        match lease_watch.next_step(&link.store) {
            Some(LeaseStep::Claim(claim)) => {
                if let Err(error) = link.tell(&DepotEvent::Keeper(claim)) {
                    tracing::debug!(%error, "cannot claim the depot; retrying");
                }
            }
            Some(LeaseStep::Renew { term, lease_ms })
                if renewed.is_none_or(|renewed| renewed.elapsed() > RENEW_INTERVAL) =>
            {
                renewed = renew_lease(link, grant, term, lease_ms);
            }
            _ => {}
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

/// Renews the lease, and returns the time from which it counts.
fn renew_lease(link: &RaftLink, grant: &GrantLease<'_>, term: u64, lease_ms: Option<u64>) -> Option<Instant> {
    let asked = Instant::now();
    if lease_ms.is_some() && !catch_up_with_leader(link) {
        return None;
    }
    // The lease is for one term, so it is void if the entries that have just been applied name another primary.
    let length = Duration::from_millis(lease_ms.unwrap_or(UNCONTESTED_LEASE_MS));
    grant(term, asked.checked_add(length)?);
    Some(asked)
}

/// Returns the leader's applied index, if its answers show that controller `own` is a member that it hears.
pub(crate) fn confirmed_index(own: u64, members: &[pb::Member], contact: &pb::ShowContactReply) -> Option<u64> {
    let leader = members.iter().find(|member| member.leader)?;
    // The leader counts the primary's silence on its own connections, which a firewall may cut while this one works.
    let is_heard = leader.id == own || contact.controllers.get(&own).is_some_and(|controller| controller.answers);
    (is_heard && members.iter().any(|member| member.id == own)).then_some(leader.applied_index)
}

/// Returns true if this controller is a member that the leader hears, and has applied all entries that were committed
/// before the call.
fn catch_up_with_leader(link: &RaftLink) -> bool {
    let asked = peers::ask(&link.cluster_folder, std::slice::from_ref(&link.own.addr), |client| {
        client.set_timeout(Some(CONFIRM_TIMEOUT))?;
        // Unlike the members, the reservations are shown only by a leader that a majority has just confirmed.
        client.list_reservations(&pb::ListReservationsRequest::default())?;
        let contact = client.show_contact(&pb::ShowContactRequest {})?;
        Ok((client.show_members(&pb::ShowMembersRequest {})?, contact))
    });
    let Ok((reply, contact)) = asked else { return false };
    let Some(index) = confirmed_index(link.own.node_id, &reply.members, &contact) else { return false };
    let answered = Instant::now();
    while link.version() < index {
        if answered.elapsed() > CONFIRM_TIMEOUT {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}
