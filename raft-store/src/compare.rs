//! Compares a member's state with the others', and rebuilds it from theirs if it differs.
//!
//! Raft makes the logs equal, but a bug in the application can still lead from one log to two states. An entry asks
//! for a digest ([`Apply::take_digest_task`]), and each member judges only itself, by the statuses of [`crate::peers`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::apply::{Apply, DueDigest};
use crate::codec::Kind;
use crate::handle::{Inner, Store};
use crate::log::LogReader;
use crate::machine::blocking;
use crate::network::Member;
use crate::peers::{POLL_INTERVAL, PeerStatus, StateDigest};
use crate::snapshot::{SnapshotStream, stream_mirror};

const COPY_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest wait for this member to apply the entries that a copy includes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The most old databases that are kept. A further one replaces the last, since the first are nearest to the cause.
const KEPT_MAX: u32 = 3;

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Too few voters have a digest of the same entry and version.
    Unknown,
    Agrees,
    Differs {
        source: u64,
    },
}

/// Judges a member's state by that of the voters, who include the member unless it is a learner.
///
/// A majority is right. If all have answered and there is none, the leader is, because its state is what clients saw.
fn judge(own: &PeerStatus, voters: &BTreeMap<u64, Option<PeerStatus>>) -> Verdict {
    let index_of = |status: &PeerStatus| status.digest.as_ref().map(|digest| digest.index);
    let is_comparable = |status: &&PeerStatus| {
        own.digest.is_some() && status.version == own.version && index_of(status) == index_of(own)
    };
    let answers: Vec<(u64, &PeerStatus)> =
        voters.iter().filter_map(|(id, status)| Some((*id, status.as_ref().filter(is_comparable)?))).collect();
    let equals_of = |status: &PeerStatus| answers.iter().filter(|(_, other)| other.digest == status.digest).count();
    let of_majority = answers.iter().find(|(_, status)| equals_of(status) > voters.len() / 2);
    let leader = answers.iter().find(|(_, status)| status.leads_term.is_some() && answers.len() == voters.len());
    match of_majority.or(leader) {
        None => Verdict::Unknown,
        Some((_, right)) if right.digest == own.digest => Verdict::Agrees,
        Some(&(source, _)) => Verdict::Differs { source },
    }
}

/// Computes each digest that becomes due, and has this member rebuilt while it differs.
pub(crate) async fn compare_states<A: Apply>(inner: Weak<Inner<A>>, due_digest: DueDigest) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(store) = inner.upgrade().map(|inner| Store { inner }) else { return };
        let peers = &store.inner.peers;
        let was_rebuilt = (1..=KEPT_MAX).any(|number| store.replaced_state(number).exists());
        peers.send_modify(|peers| peers.was_rebuilt = was_rebuilt);
        let due = due_digest.lock().take();
        if let Some((index, task)) = due {
            let digest = StateDigest { index, bytes: blocking(task) };
            peers.send_modify(|peers| peers.own_digest = Some(digest));
        }
        match store.verdict() {
            Verdict::Unknown => {}
            Verdict::Agrees => peers.send_modify(|peers| peers.differs = false),
            Verdict::Differs { source } => {
                if peers.send_if_modified(|peers| !std::mem::replace(&mut peers.differs, true)) {
                    tracing::error!(
                        source,
                        "this member's state differs from the others'; it serves nobody until it is rebuilt"
                    );
                }
                if let Err(error) = store.request_copy(source).await {
                    tracing::error!(source, %error, "cannot rebuild the state; retrying");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

impl<A: Apply> Store<A> {
    fn replaced_state(&self, number: u32) -> PathBuf {
        self.inner.config.dir.join(format!("diverged-{number}"))
    }

    fn verdict(&self) -> Verdict {
        let voters =
            self.status().members.into_iter().filter(|status| status.voter).map(|status| status.member.node_id);
        judge(&self.own_status(), &voters.map(|id| (id, self.status_of(id))).collect())
    }

    fn member(&self, node_id: u64) -> io::Result<Member> {
        let mut members = self.status().members.into_iter().map(|status| status.member);
        members
            .find(|member| member.node_id == node_id)
            .ok_or_else(|| io::Error::other(format!("{node_id} is not a member")))
    }

    /// Has `source` send its state to [`Store::rebuild_from`], and waits until that is done.
    async fn request_copy(&self, source: u64) -> io::Result<()> {
        self.ask(&self.member(source)?, Kind::CopyRequest, COPY_TIMEOUT).await.map(drop).map_err(io::Error::other)
    }

    pub(crate) async fn send_copy(&self, node_id: u64) -> io::Result<Bytes> {
        let member = self.member(node_id)?;
        let (_, chunks) = stream_mirror(self.inner.db.clone()).await?;
        let chunks = chunks.prepend(self.envelope_for(&member, Kind::Copy));
        self.inner.transport.send_snapshot(&member, chunks, COPY_TIMEOUT).await.map_err(io::Error::other)
    }

    pub(crate) async fn rebuild_from(&self, chunks: SnapshotStream) -> io::Result<()> {
        let inner = &self.inner;
        if !inner.peers.borrow().differs {
            return Err(io::Error::other("this member has not asked for a copy"));
        }
        let staged = inner.receiver.clone().receive(chunks).await?;
        let index = staged.meta.last_log_id.map_or(0, |id| id.index);
        let mut applied = self.watch_applied();
        timeout(CATCH_UP_TIMEOUT, applied.wait_for(|applied| *applied >= index)).await?.map_err(io::Error::other)?;
        let kept = blocking(|| self.keep_database())?;
        let log = LogReader::new(inner.db.clone(), inner.tail.upgrade().ok_or(io::ErrorKind::BrokenPipe)?);
        let rebuilt = inner
            .raft
            .with_state_machine(|machine| Box::pin(async move { blocking(|| machine.rebuild(staged, &log)) }));
        rebuilt.await.map_err(io::Error::other)??;
        inner.peers.send_modify(|peers| (peers.differs, peers.own_digest) = (false, None));
        tracing::error!(old_state = %kept.display(), "the state was rebuilt from another member's; please report this bug");
        Ok(())
    }

    fn keep_database(&self) -> io::Result<PathBuf> {
        let unused = (1..KEPT_MAX).find(|number| !self.replaced_state(*number).exists());
        let folder = self.replaced_state(unused.unwrap_or(KEPT_MAX));
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        self.backup(&folder).map(|()| folder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a digest's letter, followed by `*` for the leader, `v` for another version or `i` for another index.
    fn status(word: &str) -> Option<PeerStatus> {
        (word != "-").then(|| PeerStatus {
            version: word.contains('v').into(),
            leads_term: word.contains('*').then_some(1),
            digest: Some(StateDigest { index: word.contains('i').into(), bytes: word[..1].into() }),
            ..PeerStatus::default()
        })
    }

    #[test]
    fn the_first_member_follows_a_majority_of_its_version_or_else_the_leader() {
        let rows = [
            ("a a -", Verdict::Agrees),
            ("a b* a", Verdict::Agrees),
            ("a* b b", Verdict::Differs { source: 2 }),
            ("a b* -", Verdict::Unknown),
            ("a bv* bv", Verdict::Unknown),
            ("a b* bi", Verdict::Unknown),
            ("a b b* - -", Verdict::Unknown),
            ("a b c*", Verdict::Differs { source: 3 }),
            ("a* b c", Verdict::Agrees),
            ("a b c", Verdict::Unknown),
            ("a b*", Verdict::Differs { source: 2 }),
        ];
        for (words, expected) in rows {
            let voters: BTreeMap<_, _> = (1..).zip(words.split(' ').map(status)).collect();
            assert_eq!(judge(voters[&1].as_ref().unwrap(), &voters), expected, "{words}");
        }
    }
}
