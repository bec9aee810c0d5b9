//! Carries out what [`gpun_control::depot`] decides: claims the depot through the log, and renews the keeper's lease.

use std::{
    thread,
    time::{Duration, Instant},
};

use gpun_control::depot::{KeeperFacts, KeeperSilence, keeper_among};
use gpun_core::depot::DepotEvent;
use gpun_proto::{pb, peers};

use super::{Copier, POLL_INTERVAL};
use crate::{
    depot::{ClusterLink, RaftLink},
    log::propose::clock_now,
};

/// How often the keeper is determined.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the keeper asks the leader to confirm it.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// How long the leader may take for that, and then this member to catch up with it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A leader to which no majority has answered for this long may itself be the one that is cut off.
const MAJORITY_SILENCE_MAX: Duration = Duration::from_secs(2);

/// The length of a lease that nobody has to confirm.
const UNCONTESTED_LEASE_MS: u64 = 10_000;

/// Claims the depot when that is due, and holds a lease while this controller keeps it. This never returns.
pub(in crate::depot) fn run(link: &RaftLink, copier: &Copier) {
    let mut silence = KeeperSilence::default();
    let mut counted = Instant::now();
    let mut renewed: Option<Instant> = None;
    loop {
        let state = link.state();
        let members = link.member_numbers();
        let recorded = state.depot_keeper();
        let answer = keeper_among(&members, recorded).and_then(|keeper| link.store.last_answer(keeper));
        let since_answer_ms = answer.map_or(u64::MAX, |answer| answer.age.as_millis() as u64);
        let passed_ms = std::mem::replace(&mut counted, Instant::now()).elapsed().as_millis() as u64;
        let facts = KeeperFacts {
            own: link.own.node_id,
            members: &members,
            recorded,
            keeper_silent_ms: silence.count(led_term(link), passed_ms, since_answer_ms),
            node_down_s: state.settings().node_down_s,
        };
        if let Some(claim) = facts.claim(clock_now(), rand::random()) {
            if let Err(error) = link.tell(&DepotEvent::Keeper(claim)) {
                tracing::debug!(%error, "cannot claim the depot; retrying");
            }
        } else if renewed.is_none_or(|renewed| renewed.elapsed() > RENEW_INTERVAL) {
            renewed = renew_lease(link, copier, &facts);
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

/// Returns the term while this controller leads a majority.
fn led_term(link: &RaftLink) -> Option<u64> {
    let role = link.store.status().role;
    (role.is_leader && link.store.majority_silence()? < MAJORITY_SILENCE_MAX).then_some(role.term)
}

/// Renews the lease if this controller is the recorded keeper, and returns the time from which it counts.
fn renew_lease(link: &RaftLink, copier: &Copier, facts: &KeeperFacts<'_>) -> Option<Instant> {
    let keeper =
        facts.recorded.filter(|keeper| keeper.controller == facts.own && facts.members.contains(&facts.own))?;
    let asked = Instant::now();
    let lease_ms = facts.lease_ms();
    if lease_ms.is_some() && !catch_up_with_leader(link) {
        return None;
    }
    // The lease is for one term, so it is void if the entries that have just been applied name another keeper.
    let length = Duration::from_millis(lease_ms.unwrap_or(UNCONTESTED_LEASE_MS));
    copier.grant_lease(keeper.term, asked.checked_add(length)?);
    Some(asked)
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
    let Some(leader) = reply.members.iter().find(|member| member.leader) else { return false };
    // The leader counts the keeper's silence on its own connections, which a firewall may cut while this one works.
    let own = link.own.node_id;
    if leader.id != own && !contact.controllers.get(&own).is_some_and(|controller| controller.answers) {
        return false;
    }
    let answered = Instant::now();
    while link.version() < leader.applied_index {
        if answered.elapsed() > CONFIRM_TIMEOUT {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    reply.members.iter().any(|member| member.id == own)
}
