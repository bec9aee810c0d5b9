//! A member's background tasks, apart from the election timer: publishing its role, and housekeeping.

use std::sync::Weak;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::db::Db;
use crate::handle::Role;
use crate::log::LogTail;
use crate::network::Member;
use crate::peers::Peers;
use crate::types::{Raft, TypeConfig};

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes the member's role whenever it changes, until Raft stops.
pub(crate) async fn publish_role(
    raft: Raft,
    mut has_majority: watch::Receiver<bool>,
    mut peers: watch::Receiver<Peers>,
    role: watch::Sender<Role>,
) {
    let mut metrics = raft.server_metrics();
    loop {
        // The borrow of the metrics blocks Raft's core, so it must not last across an await.
        let current = role_of(&metrics.borrow_watched(), &has_majority, &peers.borrow());
        role.send_if_modified(|published| {
            let has_changed = *published != current;
            *published = current;
            has_changed
        });
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return },
            Ok(()) = has_majority.changed() => {}
            Ok(()) = peers.changed() => {}
        }
    }
}

/// Returns the member's role. An elected leader does not lead without a majority, or with a state that differs.
fn role_of(metrics: &RaftServerMetrics<TypeConfig>, has_majority: &watch::Receiver<bool>, peers: &Peers) -> Role {
    let membership = &metrics.membership_config;
    let term = metrics.vote.leader_id.term;
    // A sole voter is its own majority, and need not wait for the election timer to say so.
    let may_lead = (*has_majority.borrow() && !peers.differs) || membership.voter_ids().eq([metrics.id]);
    let is_leader = metrics.state == ServerState::Leader && may_lead;
    let known = metrics.current_leader.filter(|leader| is_leader || *leader != metrics.id);
    // Raft does not learn of a leader that cannot reach this member, or whose vote cannot be written here.
    let reported = peers.leader().filter(|(its_term, _)| *its_term > term || (*its_term == term && known.is_none()));
    let leader = reported.map(|(_, leader)| leader).or(known).map(|node_id| Member::look_up(node_id, membership));
    Role { is_leader: is_leader && reported.is_none(), leader, term }
}

/// Refills the disk's reserve, resumes paused compactions, and purges the log when it exceeds `max_log_bytes`.
///
/// openraft purges only by the number of entries. The references are weak, so that this task does not keep the
/// database open.
pub(crate) async fn run_housekeeping(raft: Raft, db: Weak<Db>, tail: Weak<LogTail>, max_log_bytes: u64) {
    loop {
        tokio::time::sleep(HOUSEKEEPING_INTERVAL).await;
        if let Some(db) = db.upgrade() {
            db.space.refill();
            if let Err(error) = db.resume_compactions() {
                tracing::warn!(%error, "cannot resume compactions; retrying later");
            }
        }
        let Some(size) = tail.upgrade().map(|tail| tail.log_size()) else { return };
        let Some(last_index) = size.last_index else { continue };
        if size.bytes <= max_log_bytes {
            continue;
        }
        let Some(upto) = purge_target(&raft, last_index) else { continue };
        // Raft purges only entries that a snapshot covers.
        if raft.trigger().snapshot().await.is_err() || raft.trigger().purge_log(upto).await.is_err() {
            return;
        }
    }
}

/// Returns the index up to which to purge: half of the log, so that the next purge is not due at once, but no entry
/// that has yet to be applied.
fn purge_target(raft: &Raft, last_index: u64) -> Option<u64> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let applied = metrics.last_applied?.index;
    let purged = metrics.purged.map_or(0, |id| id.index);
    Some((purged + last_index.saturating_sub(purged) / 2).min(applied))
}
