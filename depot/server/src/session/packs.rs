//! Serves the packs of a job's save or checkpoint to its next node.
//!
//! A save is also decrypted for a pull, which asks for one of its files.

use std::{
    collections::HashSet,
    io::{self, ErrorKind, Write},
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_depot::{
    client::{name, names},
    error::DepotError,
    list, pack,
};
use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotAnswer, DepotSavePacks, FileEntry};

use super::{POLL_INTERVAL, Session, SessionScope, denied};
use crate::jobs::JobKey;

/// The longest delay of an answer that names no further pack.
const ANSWER_DELAY: Duration = Duration::from_secs(2);

/// The packs that a node may fetch ahead.
#[derive(Default)]
pub(super) struct OfferedPacks {
    names: HashSet<Digest>,
    is_checkpoint: bool,
}

impl OfferedPacks {
    fn of(state: &DepotSavePacks) -> Self {
        let names = state.packs.iter().flat_map(|packs| names(&packs.names)).collect();
        Self { names, is_checkpoint: state.is_checkpoint }
    }

    /// Returns the folder of an offered pack, relative to its job's.
    pub(super) fn folder_of(&self, name: Digest) -> Option<&'static str> {
        self.names.contains(&name).then_some(if self.is_checkpoint { "vault/chunks" } else { "files" })
    }
}

pub(super) fn no_order() -> DepotError {
    denied("this machine has no order to fetch the job's state")
}

impl Session<'_> {
    pub(super) fn note_pack(&self, name: Digest, size: u64) {
        let Ok((key, ticket)) = self.deposit_scope() else { return };
        let noted = self.depot.jobs.with(key, |files| {
            files.note_pack(ticket.attempt, name, size);
            Ok(())
        });
        noted.warn_err("cannot offer a pack to the job's next node");
    }

    /// Names the packs that the caller may fetch ahead, once they are not `known_count`.
    pub(super) fn save_packs(&mut self, known_count: u64) -> Result<DepotSavePacks, DepotError> {
        let begun = Instant::now();
        loop {
            let state = self.depot.cluster.state();
            let (job, node) = self.own_order_to_fetch(&state).ok_or_else(no_order)?;
            let stays = job.holds_resources() && !state.nodes().any(|node| state.expects(node, job.id));
            let offer = if node.fetches_checkpoint_of(job) {
                self.depot.jobs.with_job(job, |files| Ok(files.checkpoint_packs(job)?))?
            } else if job.saves_to_depot() && job.attempt.0 > 0 && !stays {
                self.depot.jobs.with_job(job, |files| files.save_packs(job))?
            } else {
                DepotSavePacks { is_complete: true, ..DepotSavePacks::default() }
            };
            let count = offer.packs.as_ref().map_or(0, |packs| packs.sizes.len() as u64);
            if offer.is_complete || count != known_count || begun.elapsed() >= ANSWER_DELAY {
                self.offered_packs = OfferedPacks::of(&offer);
                return Ok(offer);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the entry of a file that the connection's job has as packs, if the caller may read the job's files.
    pub(super) fn find_packed(&mut self, content: Digest) -> Result<Option<(JobKey, FileEntry)>, DepotError> {
        let key = match self.scope {
            SessionScope::OwnJob(key) => key,
            _ if let Ok(job) = self.running_sealed(&self.depot.cluster.state()) => JobKey::of(&job),
            _ => return Ok(None),
        };
        let store = &self.depot.store;
        let folder = key.folder(store).join("files");
        let is_whole = |entry: &&FileEntry| {
            list::stored_parts(entry).all(|(pack, _)| store.files.exists(&folder.join(pack.to_string())))
        };
        if self.packed_files.get(content.0.as_slice()).filter(is_whole).is_none() {
            let entries = self.depot.jobs.with(key, |files| Ok(files.packed_files()?))?;
            self.packed_files =
                entries.iter().filter(is_whole).map(|entry| (entry.content.clone(), entry.clone())).collect();
        }
        Ok(self.packed_files.get(content.0.as_slice()).map(|entry| (key, entry.clone())))
    }

    /// Answers a Get with a packed file. The size has been sent when a pack proves damaged, so the connection then ends.
    pub(super) fn send_packed(&mut self, key: JobKey, entry: &FileEntry) -> io::Result<()> {
        self.reply(Ok(DepotAnswer { size: entry.size, ..DepotAnswer::default() }.into()))?;
        let folder = key.folder(&self.depot.store).join("files");
        for part in pack::parts(entry) {
            let path = folder.join(name(&part.pack.name)?.to_string());
            let sent = self
                .depot
                .store
                .files
                .read_at_most(&path, pack::BYTES_MAX)
                .and_then(|mut records| part.decrypt(&mut records, |_, chunk| self.writer.write_all(chunk)));
            if sent.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
                // The next try is then told that it is missing.
                tracing::warn!(path = %path.display(), "a pack of a save is damaged; removing it");
                self.depot.store.files.remove(&path)?;
            }
            sent?;
        }
        Ok(())
    }
}
