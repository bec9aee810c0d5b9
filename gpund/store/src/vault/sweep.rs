//! Removes by their age the checkpoints and chunks that no node has pruned: those of an earlier version, and of a node
//! that is gone or has lost an index.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use blake3::Hash;
use gpun_depot::attempt::PINS;
use gpun_host::log::Discard as _;

use super::secret::SecretName;
use super::{CHUNKS, LISTS, SWEEP_MARKS, Vault};

/// How long a list is kept if nobody removes it.
const LIST_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// How long a chunk is kept although no list refers to it. It may belong to a list that is being written.
const CHUNK_GRACE: Duration = Duration::from_secs(86_400);

/// How often the vault is swept. One node does it for all.
const SWEEP_INTERVAL: Duration = Duration::from_secs(12 * 3600);

impl Vault {
    /// Removes the list of a checkpoint that its job no longer needs, also on the node that saved it, at `from`. If
    /// that node does not answer, its own sweep removes the list after a month.
    pub fn forget(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<()> {
        let secret = SecretName::parse(manifest)?;
        self.runtime.block_on(async {
            if let Some(peer) = self.peer(from) {
                peer.forget(&secret).await.log_err();
            }
            self.backend.delete(LISTS, &secret.public_name()).await
        })
    }

    /// Removes expired lists and the chunks that no list refers to, and returns the number of those chunks. Does
    /// nothing if some node has swept recently. `now` must come from [`Vault::time`].
    ///
    /// No chunk is removed unless all lists can be read.
    pub fn sweep(&self, now: SystemTime) -> io::Result<usize> {
        self.runtime.block_on(async {
            let mark = Hash::from_bytes([0; 32]);
            if let Some(swept) = self.backend.written_at(SWEEP_MARKS, &mark).await?
                && !is_older(swept, now, SWEEP_INTERVAL)
            {
                return Ok(0);
            }
            // The mark is written first, so that other nodes do not begin the same sweep meanwhile.
            self.backend.put(SWEEP_MARKS, &mark, Vec::new()).await?;
            let referenced = self.remove_lists(|_, written| is_older(written, now, LIST_LIFETIME)).await?;
            let removed =
                self.remove_unreferenced(CHUNKS, &referenced, |written| is_older(written, now, CHUNK_GRACE)).await?;
            self.backend.remove_partial_files(|written| is_older(written, now, CHUNK_GRACE))?;
            Ok(removed)
        })
    }

    /// Removes all checkpoints except these. Nobody else may be writing to the vault, because chunks get no grace.
    pub fn keep_only(&self, manifests: &[String]) -> io::Result<()> {
        let mut kept = Vec::new();
        for manifest in manifests {
            kept.push(SecretName::parse(manifest)?.public_name());
        }
        self.runtime.block_on(async {
            let referenced = self.remove_lists(|list, _| !kept.contains(list)).await?;
            for kind in [CHUNKS, PINS] {
                self.remove_unreferenced(kind, &referenced, |_| true).await?;
            }
            Ok(())
        })
    }

    /// Removes the lists that `is_obsolete` selects by public name and time of writing. Returns the chunks that the
    /// other lists refer to. If one of those cannot be read, an obsolete one may be its job's last, so all stay.
    pub(super) async fn remove_lists(
        &self,
        is_obsolete: impl Fn(&Hash, SystemTime) -> bool,
    ) -> io::Result<HashSet<Hash>> {
        let mut referenced = HashSet::new();
        let mut obsolete = Vec::new();
        for (list, written) in self.backend.list(LISTS).await? {
            if is_obsolete(&list, written) {
                obsolete.push(list);
            } else {
                referenced.extend(self.references_of(&list).await?);
            }
        }
        self.delete_all(LISTS, obsolete.iter()).await?;
        Ok(referenced)
    }

    /// Removes the objects that are not `referenced` and whose time of writing `may_remove` accepts. Returns how many.
    async fn remove_unreferenced(
        &self,
        kind: &str,
        referenced: &HashSet<Hash>,
        may_remove: impl Fn(SystemTime) -> bool,
    ) -> io::Result<usize> {
        let mut objects = self.backend.list(kind).await?;
        objects.retain(|(object, written)| !referenced.contains(object) && may_remove(*written));
        self.delete_all(kind, objects.iter().map(|(object, _)| object)).await?;
        Ok(objects.len())
    }
}

fn is_older(written: SystemTime, now: SystemTime, limit: Duration) -> bool {
    now.duration_since(written).is_ok_and(|age| age > limit)
}

/// Returns whether an object is so young that no sweep removes it before the list that is being written refers to it.
/// `now` must come from [`Vault::time`].
pub(super) fn is_safe_from_sweep(written: SystemTime, now: SystemTime) -> bool {
    !is_older(written, now, CHUNK_GRACE / 2)
}
