//! Removes a job's lists and chunks by its [`JobIndex`], as soon as it no longer needs them.
//!
//! Nodes may share a vault, and each has its own index. So only the node on which a job runs can tell from the job's
//! lists alone which chunks are unused. Any other removal reads all lists, unless the job needs no checkpoint.

use std::collections::HashSet;
use std::io;

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::index::{IndexedNames, JobIndex};
use super::secret::SecretName;
use super::{CHUNKS, LISTS, Vault};

impl Vault {
    /// Adds the checkpoints with which an attempt starts to the writer's index. The one that it continues from is last.
    pub fn adopt(&self, manifests: &[String]) -> io::Result<()> {
        let Some(index) = self.backend.index() else { return Ok(()) };
        index.append(&self.runtime.block_on(self.names_of(manifests))?)
    }

    /// Removes all of a job except these checkpoints, of which the last has just been stored by the job's own node.
    pub fn prune(&self, index: &JobIndex, manifests: &[String]) -> io::Result<()> {
        let indexed = index.read()?;
        self.runtime.block_on(async {
            let kept = self.names_of(manifests).await?;
            self.delete_all(LISTS, indexed.lists.difference(&kept.lists)).await?;
            self.delete_all(CHUNKS, indexed.chunks.difference(&kept.chunks)).await?;
            index.replace(&kept)
        })
    }

    /// Removes the chunks of a job that belong to no checkpoint. Returns false if there were none.
    pub fn remove_leftovers(&self, index: &JobIndex) -> io::Result<bool> {
        let mut indexed = index.read()?;
        self.runtime.block_on(async {
            let mut listed = HashSet::new();
            for list in &indexed.lists {
                listed.extend(self.references_of(list).await?);
            }
            if indexed.chunks.is_subset(&listed) {
                return Ok(false);
            }
            // The job may have continued on another node, and have checkpoints there which this index lacks.
            let referenced = self.remove_lists(|_, _| false).await?;
            self.delete_all(CHUNKS, indexed.chunks.difference(&referenced)).await?;
            let count_before = indexed.chunks.len();
            indexed.chunks.retain(|chunk| referenced.contains(chunk));
            index.replace(&indexed)?;
            Ok(indexed.chunks.len() < count_before)
        })
    }

    /// Removes the older of a job's two checkpoints, also while the job stores a third. Returns false if the vault has
    /// no two.
    pub(crate) fn remove_older(&self, index: &JobIndex) -> io::Result<bool> {
        index.with_writers_paused(|| {
            let IndexedNames { mut lists, in_use, older: Some(older), .. } = index.read()? else { return Ok(false) };
            lists.remove(&older);
            if !self.has_any_list(&[older])? || !self.has_any_list(&lists)? {
                return Ok(false);
            }
            self.runtime.block_on(async {
                let chunks = self.references_of(&older).await?;
                let referenced = self.remove_lists(|list, _| *list == older).await?;
                let unused = chunks.iter().filter(|chunk| !referenced.contains(chunk) && !in_use.contains(chunk));
                self.delete_all(CHUNKS, unused).await?;
                Ok(true)
            })
        })
    }

    /// Removes all that this node has stored for a job that has left it, unless the vault has one of the lists that the
    /// job needs. Returns whether it did.
    pub fn remove_job(&self, index: JobIndex, needed_lists: &[Hash]) -> io::Result<bool> {
        if self.has_any_list(needed_lists)? {
            return Ok(false);
        }
        if needed_lists.is_empty() {
            self.prune(&index, &[])?;
        } else {
            // The vault may be shared after all, with a node whose last two checkpoints the controller has not heard of.
            self.runtime.block_on(self.delete_all(LISTS, index.read()?.lists.iter()))?;
            self.remove_leftovers(&index)?;
        }
        index.remove()?;
        Ok(true)
    }

    fn has_any_list<'a>(&self, lists: impl IntoIterator<Item = &'a Hash>) -> io::Result<bool> {
        for list in lists {
            if self.runtime.block_on(self.backend.look_up(LISTS, list))?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn names_of(&self, manifests: &[String]) -> io::Result<IndexedNames> {
        let mut names = IndexedNames::default();
        let mut previous = None;
        for manifest in manifests {
            let list = SecretName::parse(manifest)?.public_name();
            names.chunks.extend(self.references_of(&list).await?);
            names.lists.insert(list);
            names.older = previous.replace(list);
        }
        Ok(names)
    }

    pub(super) async fn delete_all(&self, kind: &str, names: impl Iterator<Item = &Hash>) -> io::Result<()> {
        let removals = stream::iter(names).map(|name| self.backend.delete(kind, name));
        removals.buffer_unordered(self.backend.concurrency()).try_collect().await
    }
}
