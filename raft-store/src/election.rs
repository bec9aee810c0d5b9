//! When a member stands for election, and when a leader has lost its majority.
//!
//! openraft has one setting for three things: how soon a silent leader is replaced, how long a vote may take, and how long an
//! answer counts. The first has to be short, and a vote is written to a disk that may be slow. So openraft gets long times
//! ([`SLOW`]), and the short ones are kept here.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;

use crate::config::Config;
use crate::types::{C, Raft, Vote};

/// How long a member may take to answer what it has to write first.
pub(crate) const SLOW: Range<Duration> = Duration::from_secs(8)..Duration::from_secs(10);
/// The wait after a vote doubles so often while no leader comes of it.
const DOUBLINGS_MAX: u32 = 4;

/// What a member has heard from the others.
#[derive(Debug, Default)]
pub(crate) struct Heard {
    /// When a leader last spoke to this member.
    pub leader: Option<Instant>,
    /// While it leads: when it sent the last message that a majority answered.
    pub majority: Option<Instant>,
    /// When each member last answered this one as its leader, and what it said of [`crate::Apply::version`].
    pub answers: BTreeMap<u64, (Instant, u32)>,
}

/// [`Heard`], for the tasks of one member.
#[derive(Debug, Clone, Default)]
pub(crate) struct Contact(Arc<Mutex<Heard>>);

impl Contact {
    pub(crate) fn heard(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When a member that does not lead asks for votes.
#[derive(Debug)]
struct Campaign {
    vote: Vote,
    leader: Option<Instant>,
    /// Votes that it has given since a leader last spoke.
    votes: u32,
    due: Instant,
}

impl Campaign {
    /// Takes in the member's vote, and when a leader last spoke. `wait` is a random election timeout.
    fn see(&mut self, config: &Config, vote: Vote, leader: Option<Instant>, now: Instant, wait: Duration) {
        if let Some(spoke) = leader.filter(|_| leader != self.leader) {
            // The others refuse until the leader's lease has ended for them too.
            self.due = spoke + config.election_max + config.heartbeat + wait.saturating_sub(config.election_min);
            self.votes = 0;
        } else if vote != self.vote {
            // The election may only be slow. Another one would break it off, and be as slow.
            self.due = self.due.max(now + wait * (1 << self.votes.min(DOUBLINGS_MAX)));
            self.votes += 1;
        }
        (self.vote, self.leader) = (vote, leader);
    }
}

/// What a leader does whose majority has been silent for so long.
#[derive(Debug, PartialEq, Eq)]
struct Standing {
    leads: bool,
    /// Followers that hear it, and that it does not hear, elect another only in a pause.
    sends_heartbeats: bool,
}

impl Standing {
    /// `was_answered`: a majority has answered it at all. That first answer follows a write to their disks.
    fn of(config: &Config, silence: Duration, was_answered: bool) -> Self {
        let pause = 2 * config.election_max;
        let over = silence.checked_sub(if was_answered { pause } else { SLOW.start });
        let sends_heartbeats = over.is_none_or(|over| (over.as_millis() / pause.as_millis().max(1)) % 2 == 1);
        Self { leads: was_answered && over.is_none(), sends_heartbeats }
    }
}

/// Lets openraft give and ask for votes, although its own lease of the leader has not ended. It stays so for that leader.
pub(crate) async fn end_lease(raft: &Raft, vote: Vote) -> Result<(), Fatal<C>> {
    let nobody = u64::MAX;
    raft.handle_transfer_leader(TransferLeaderRequest::new(vote, nobody, None)).await.map(drop)
}

/// Starts elections, and says in `has_majority` whether this member leads with one. Ends with Raft.
pub(crate) async fn watch_over(
    raft: Raft,
    config: Config,
    contact: Contact,
    has_majority: watch::Sender<bool>,
) -> Result<(), Fatal<C>> {
    let wait = || rand::random_range(config.election_min..=config.election_max);
    let vote = raft.with_raft_state(|state| *state.vote_ref()).await?;
    let mut campaign = Campaign { vote, leader: None, votes: 0, due: Instant::now() + wait() };
    let mut elected: Option<(Vote, Instant)> = None;
    loop {
        tokio::time::sleep(config.heartbeat / 2).await;
        let now = Instant::now();
        let (vote, is_leader, answered) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.running_state.clone()?;
            let is_alone = metrics.membership_config.voter_ids().eq([config.node_id]);
            let answered = metrics.last_quorum_acked.and_then(|at| now.checked_sub(at.elapsed()));
            (metrics.vote, metrics.state == ServerState::Leader, if is_alone { Some(now) } else { answered })
        };
        let since = elected.filter(|(by, _)| is_leader && *by == vote).map(|(_, since)| since);
        elected = is_leader.then(|| (vote, since.unwrap_or(now)));
        let (leader, majority) = {
            let mut heard = contact.heard();
            // A change of the members makes openraft forget the answers.
            heard.majority = since.and(heard.majority).max(answered.filter(|_| is_leader));
            (heard.leader, heard.majority)
        };
        let standing = elected.map(|(_, since)| {
            Standing::of(&config, now.saturating_duration_since(majority.unwrap_or(since)), majority.is_some())
        });
        raft.runtime_config().heartbeat(standing.as_ref().is_none_or(|standing| standing.sends_heartbeats));
        let leads = standing.is_some_and(|standing| standing.leads);
        has_majority.send_if_modified(|had| std::mem::replace(had, leads) != leads);

        campaign.see(&config, vote, leader, now, wait());
        if is_leader {
            // It may be deposed by a member that has yet to be heard.
            (campaign.due, campaign.votes) = (now + config.election_max + wait(), 0);
        } else if campaign.due <= now {
            // This waits while a vote is being written, which the metrics do not show yet.
            let is_same = raft.with_raft_state(move |state| *state.vote_ref() == vote).await?;
            if is_same && contact.heard().leader == leader {
                end_lease(&raft, vote).await?;
                raft.trigger().elect(true).await?;
                campaign.due = Instant::now() + wait();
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
        let (config, start) = (Config::new("/x", 1), Instant::now());
        let mut campaign = Campaign { vote: Vote::new(1, 2), leader: None, votes: 0, due: start };
        // At what time it sees which term, and when a leader last spoke; when it is due then.
        let rows = [
            (0, 1, 0, 1000),
            (900, 1, 0, 1000),
            (1000, 2, 0, 1500),
            (2000, 3, 0, 3000),
            (4000, 4, 0, 6000),
            (5000, 4, 4900, 5900),
            (6000, 5, 4900, 6500),
        ];
        for (at, term, spoke, due) in rows {
            campaign.see(&config, Vote::new(term, 2), Some(start + ms(spoke)), start + ms(at), ms(500));
            assert_eq!(campaign.due, start + ms(due), "at {at} ms");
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
            let standing = Standing::of(&Config::new("/x", 1), ms(silence), was_answered);
            assert_eq!(standing, Standing { leads, sends_heartbeats }, "after {silence} ms");
        }
    }
}
