//! Removes the checkpoints of the jobs that have left this node, once they are over or have newer ones elsewhere. Only
//! the controller knows that, so the node asks it for as long as it has an index of such a job.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use blake3::Hash;
use gpun_host::awaited_copies::AwaitedCopies;
use gpun_host::log::Discard as _;
use gpun_proto::pb::from_node::Message;
use gpun_proto::pb::{self, FromNode};
use gpun_proto::vault::STORED_JOBS_MAX;
use rand::seq::SliceRandom;

use super::Daemon;
use crate::checkpoint::vault::index::JobIndex;
use crate::checkpoint::vault::{Vault, VaultLocation, is_unreachable};

const ASK_INTERVAL: Duration = Duration::from_secs(10);

/// The most jobs that one answer removes. The index of each is open until its turn.
const REMOVALS_MAX: usize = 128;

/// The public names of the lists that each job needs.
type NeededLists = BTreeMap<u32, Vec<Hash>>;

#[derive(Default)]
pub(super) struct StoredJobs {
    asked_at: Option<Instant>,
    /// The answers for which the vault was found to have a needed list. It is not asked again until they change.
    still_needed: NeededLists,
    /// The thread returns more of `still_needed`.
    removal: Option<JoinHandle<NeededLists>>,
}

impl StoredJobs {
    pub(super) fn ask_soon(&mut self) {
        self.asked_at = self.asked_at.filter(|at| at.elapsed() < ASK_INTERVAL / 10);
    }
}

impl Daemon {
    /// Asks the controller if that is due. Returns when it is due next.
    pub(super) fn check_stored_jobs(&mut self) -> Option<Duration> {
        let link = self.link.as_ref()?;
        if let Some(wait) = self.stored_jobs.asked_at.and_then(|at| ASK_INTERVAL.checked_sub(at.elapsed())) {
            return Some(wait);
        }
        self.stored_jobs.asked_at = Some(Instant::now());
        let mut job_ids = JobIndex::jobs(&self.site.node_dir);
        job_ids.sort_unstable();
        self.stored_jobs.still_needed.retain(|job, _| job_ids.binary_search(job).is_ok());
        job_ids.retain(|job| !self.has_attempt_of(*job));
        job_ids.shuffle(&mut rand::rng());
        job_ids.truncate(STORED_JOBS_MAX);
        if !job_ids.is_empty() {
            // The request is repeated, so it may be lost with the stream.
            link.send(FromNode { message: Some(Message::StoredJobs(pb::StoredJobs { job_ids })) }).ignore_closed();
        }
        Some(ASK_INTERVAL)
    }

    fn has_attempt_of(&self, job: u32) -> bool {
        self.node.ledger.view.held.keys().any(|key| key.job.0 == job)
    }

    pub(super) fn on_needed_lists(&mut self, answer: pb::NeededLists) {
        let state = &mut self.stored_jobs;
        if let Some(finished) = state.removal.take_if(|removal| removal.is_finished()) {
            state.still_needed.extend(finished.join().unwrap_or_default());
        }
        // A deposed leader may not know the checkpoint with which a job has just left.
        let is_current = self.node.desired().is_some_and(|desired| desired.as_of.0 <= answer.as_of);
        if !is_current || state.removal.is_some() {
            return;
        }
        // The indexes are locked now, because a job may return to this node at any time afterwards.
        let removals: Vec<Removal> =
            answer.jobs.into_iter().filter_map(|job| self.begin_removal(&job)).take(REMOVALS_MAX).collect();
        if removals.is_empty() {
            return;
        }
        let (place, node_dir) = (self.site.means.vault.clone(), self.site.node_dir.clone());
        // This is a plain thread, because the daemon would wait for a blocking task of tokio before it exits.
        let spawned = std::thread::Builder::new().spawn(move || remove_all(&place, &node_dir, removals));
        self.stored_jobs.removal = spawned.inspect_err(|error| tracing::warn!(%error, "cannot start a thread")).ok();
    }

    fn begin_removal(&self, answer: &pb::JobLists) -> Option<Removal> {
        let job = answer.job_id;
        let needed: Vec<Hash> = answer.lists.iter().map(|name| Hash::from_slice(name).ok()).collect::<Option<_>>()?;
        if self.has_attempt_of(job) || self.stored_jobs.still_needed.get(&job) == Some(&needed) {
            return None;
        }
        let index = JobIndex::for_removal(&self.site.node_dir, job)
            .inspect_err(|error| tracing::warn!(job, %error, "cannot open a job's index"));
        Some(Removal { job, index: index.ok()??, needed })
    }
}

struct Removal {
    job: u32,
    index: JobIndex,
    needed: Vec<Hash>,
}

/// Returns the jobs that still need this vault.
fn remove_all(place: &VaultLocation, node_dir: &Path, removals: Vec<Removal>) -> NeededLists {
    let mut still_needed = NeededLists::new();
    for Removal { job, index, needed } in removals {
        match Vault::open(place).and_then(|vault| vault.remove_job(index, &needed)) {
            Ok(true) => AwaitedCopies::of(node_dir).remove_job(job),
            Ok(false) => drop(still_needed.insert(job, needed)),
            Err(error) => {
                tracing::warn!(job, %error, "cannot remove the checkpoints of a job that has left; retrying later");
                // A list that cannot be read must not hold up the jobs that do not depend on it.
                if is_unreachable(&error) {
                    break;
                }
            }
        }
    }
    still_needed
}
