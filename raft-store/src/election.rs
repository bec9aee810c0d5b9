//! The election timer: decides when a member starts an election, and when a leader has lost its majority.
//!
//! openraft has one setting for three things: how soon a silent leader is replaced, how long a vote may take, and how
//! long a follower's response counts for the leader's lease. The first must be short, but a vote is written to a disk
//! that may be slow. So openraft gets long timeouts ([`SLOW_DISK_TIMEOUT`]), and [`run_election_timer`] applies the
//! short ones of [`Config`].
//!
//! The timer wakes twice in each heartbeat interval:
//!
//! - A follower starts an election when its [`ElectionSchedule`] is due. It first ends openraft's long lease of the old
//!   leader.
//! - A leader measures the silence of its majority. [`LeaderHealth`] says when it stops acting as the leader, and when
//!   it pauses its heartbeats so that the others can elect a new one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use openraft::{Instant as _, ServerState};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::types::{Raft, TypeConfig, Vote};

/// The time that a member may take for a response that it must first write to disk. openraft gets it as its election
/// timeout.
pub(crate) const SLOW_DISK_TIMEOUT: Range<Duration> = Duration::from_secs(8)..Duration::from_secs(10);
/// The most times that the wait after a vote doubles while no leader emerges.
const DOUBLINGS_MAX: u32 = 4;

/// The times at which a member last heard from the others.
#[derive(Debug, Default)]
pub(crate) struct LastHeard {
    /// When this member last received a message from a leader.
    pub leader: Option<Instant>,
    /// While this member leads, when it sent the last message that a majority answered.
    pub majority: Option<Instant>,
    /// Each member's last response to this one as its leader, by member id.
    pub responses: BTreeMap<u64, PeerResponse>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerResponse {
    pub received: Instant,
    /// The peer's [`crate::Apply::version`].
    pub version: u32,
}

/// A [`LastHeard`] that the tasks of one member share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Contact(Arc<Mutex<LastHeard>>);

impl Contact {
    pub(crate) fn heard(&self) -> MutexGuard<'_, LastHeard> {
        self.0.lock()
    }
}

/// Tracks when a member that does not lead should start an election.
#[derive(Debug)]
struct ElectionSchedule {
    /// The member's vote at the last update.
    vote: Vote,
    /// [`LastHeard::leader`] at the last update.
    leader_heard: Option<Instant>,
    /// The number of times that the vote has changed since a leader was last heard.
    votes_cast: u32,
    due: Instant,
}

impl ElectionSchedule {
    /// Postpones the election if a leader was heard or the vote has changed. `timeout` is a random election timeout.
    fn update(&mut self, config: &Config, vote: Vote, leader_heard: Option<Instant>, now: Instant, timeout: Duration) {
        if let Some(heard) = leader_heard
            && leader_heard != self.leader_heard
        {
            // The others refuse their votes until the leader's lease has ended for them too.
            let jitter = timeout.saturating_sub(config.election_min);
            self.due = heard + config.election_max + config.heartbeat + jitter;
            self.votes_cast = 0;
        } else if vote != self.vote {
            // The current election may only be slow. A new one would abort it, and be just as slow.
            self.due = self.due.max(now + timeout * (1 << self.votes_cast.min(DOUBLINGS_MAX)));
            self.votes_cast += 1;
        }
        self.vote = vote;
        self.leader_heard = leader_heard;
    }
}

/// The behaviour of an elected leader, depending on how long its majority has been silent.
#[derive(Debug, PartialEq, Eq)]
struct LeaderHealth {
    /// Whether the leader has a majority, and so accepts requests.
    leads: bool,
    /// A leader without a majority alternates between pausing and sending heartbeats. Followers that hear it, but that
    /// it does not hear, can elect another leader only during a pause.
    sends_heartbeats: bool,
}

impl LeaderHealth {
    /// `was_answered` says whether a majority has ever answered this leader. The first responses get more time, because
    /// they follow a write to the followers' disks.
    fn of(config: &Config, silence: Duration, was_answered: bool) -> Self {
        let period = 2 * config.election_max;
        let patience = if was_answered { period } else { SLOW_DISK_TIMEOUT.start };
        let Some(overdue) = silence.checked_sub(patience) else {
            return Self { leads: was_answered, sends_heartbeats: true };
        };
        let periods_overdue = overdue.as_millis() / period.as_millis().max(1);
        Self { leads: false, sends_heartbeats: periods_overdue % 2 == 1 }
    }
}

/// The values of openraft's metrics that the timer uses. They are copied, because a borrow blocks Raft's core.
struct RaftObservation {
    vote: Vote,
    is_leader: bool,
    /// When the last message was sent that a majority has answered.
    majority_answered: Option<Instant>,
}

impl RaftObservation {
    /// Reads the metrics. Fails if Raft has stopped.
    fn take(raft: &Raft, node_id: u64, now: Instant) -> Result<Self, Fatal<TypeConfig>> {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.clone()?;
        let is_sole_voter = metrics.membership_config.voter_ids().eq([node_id]);
        // A sole voter is its own majority, and needs nobody's answer.
        let majority_answered = if is_sole_voter {
            Some(now)
        } else {
            metrics.last_quorum_acked.and_then(|at| now.checked_sub(at.elapsed()))
        };
        Ok(Self { vote: metrics.vote, is_leader: metrics.state == ServerState::Leader, majority_answered })
    }
}

/// A period in which this member is the elected leader under one vote.
#[derive(Clone, Copy)]
struct Leadership {
    vote: Vote,
    since: Instant,
    /// The latest [`RaftObservation::majority_answered`]. openraft forgets that when the membership changes.
    majority_answered: Option<Instant>,
}

impl Leadership {
    /// Continues the `previous` period or begins a new one. Returns `None` if the member is not the elected leader.
    fn follow(previous: Option<Self>, observed: &RaftObservation, now: Instant) -> Option<Self> {
        if !observed.is_leader {
            return None;
        }
        let mut leadership = match previous {
            Some(previous) if previous.vote == observed.vote => previous,
            _ => Self { vote: observed.vote, since: now, majority_answered: None },
        };
        leadership.majority_answered = leadership.majority_answered.max(observed.majority_answered);
        Some(leadership)
    }

    fn health(&self, config: &Config, now: Instant) -> LeaderHealth {
        let silence = now.saturating_duration_since(self.majority_answered.unwrap_or(self.since));
        LeaderHealth::of(config, silence, self.majority_answered.is_some())
    }
}

/// Ends openraft's lease of the leader with this `vote` for good, so that openraft grants and requests votes again.
pub(crate) async fn end_lease(raft: &Raft, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    // A transfer of leadership ends the lease. Its target does not exist, so nobody starts an election because of it.
    let nobody = u64::MAX;
    raft.handle_transfer_leader(TransferLeaderRequest::new(vote, nobody, None)).await.map(drop)
}

/// The timeout is random so that members do not all stand for election at once and split the votes.
fn random_timeout(config: &Config) -> Duration {
    rand::random_range(config.election_min..=config.election_max)
}

/// Starts elections, and publishes in `has_majority` whether this member leads with a majority. Runs until Raft stops.
pub(crate) async fn run_election_timer(
    raft: Raft,
    config: Config,
    contact: Contact,
    has_majority: watch::Sender<bool>,
) -> Result<(), Fatal<TypeConfig>> {
    let vote = raft.with_raft_state(|state| *state.vote_ref()).await?;
    let due = Instant::now() + random_timeout(&config);
    let mut schedule = ElectionSchedule { vote, leader_heard: None, votes_cast: 0, due };
    let mut leadership = None;
    loop {
        tokio::time::sleep(config.heartbeat / 2).await;
        let now = Instant::now();
        let observed = RaftObservation::take(&raft, config.node_id, now)?;
        let vote = observed.vote;

        leadership = Leadership::follow(leadership, &observed, now);
        let leader_heard = {
            let mut heard = contact.heard();
            heard.majority = leadership.and_then(|leadership| leadership.majority_answered);
            heard.leader
        };
        let health = match &leadership {
            Some(leadership) => leadership.health(&config, now),
            None => LeaderHealth { leads: false, sends_heartbeats: true },
        };
        raft.runtime_config().heartbeat(health.sends_heartbeats);
        has_majority.send_if_modified(|had| std::mem::replace(had, health.leads) != health.leads);

        schedule.update(&config, vote, leader_heard, now, random_timeout(&config));
        if observed.is_leader {
            // A new leader may depose this one before it is heard here, and must get time for that.
            schedule.due = now + config.election_max + random_timeout(&config);
            schedule.votes_cast = 0;
        } else if schedule.due <= now {
            // Unlike the metrics, this call waits for a vote that is being written.
            let has_same_vote = raft.with_raft_state(move |state| *state.vote_ref() == vote).await?;
            if has_same_vote && contact.heard().leader == leader_heard {
                end_lease(&raft, vote).await?;
                raft.trigger().elect(true).await?;
                schedule.due = Instant::now() + random_timeout(&config);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn a_member_waits_for_the_lease_and_longer_after_each_vote() {
        let config = Config::new("/x", 1);
        let start = Instant::now();
        let mut schedule = ElectionSchedule { vote: Vote::new(1, 2), leader_heard: None, votes_cast: 0, due: start };
        // Columns: the time, the term of the vote, when a leader was last heard, and when the election is due.
        let rows = [
            (0, 1, 0, 1000),
            (900, 1, 0, 1000),
            (1000, 2, 0, 1500),
            (2000, 3, 0, 3000),
            (4000, 4, 0, 6000),
            (5000, 4, 4900, 5900),
            (6000, 5, 4900, 6500),
        ];
        for (at, term, heard, due) in rows {
            schedule.update(&config, Vote::new(term, 2), Some(start + ms(heard)), start + ms(at), ms(500));
            assert_eq!(schedule.due, start + ms(due), "at {at} ms");
        }
    }

    #[test]
    fn a_leader_without_answers_stops_leading_and_pauses_its_heartbeats() {
        let rows = [
            (1500, true, true, true),
            (1700, true, false, false),
            (3300, true, false, true),
            (4900, true, false, false),
            (7000, false, false, true),
            (8100, false, false, false),
        ];
        for (silence, was_answered, leads, sends_heartbeats) in rows {
            let health = LeaderHealth::of(&Config::new("/x", 1), ms(silence), was_answered);
            assert_eq!(health, LeaderHealth { leads, sends_heartbeats }, "after {silence} ms");
        }
    }
}
