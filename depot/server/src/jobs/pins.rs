//! Keeps the contents that a job's checkpoints name instead of holding them.
//!
//! The depot cannot read a checkpoint. So the node stores a *pin* among the checkpoint's objects: the names and sizes
//! of those contents. It deletes the pin with the last checkpoint that has it.
//!
//! A pin comes from a lent machine, and grants nothing. It only keeps contents in the job's own folder from being
//! removed. Those that were sent from home stay while the job's base names them, and move into its folder when the
//! base is replaced.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use gpun_depot::{
    attempt::{ContentPin, PINS},
    error::DepotError,
    list,
};

use super::{JobContext, JobFiles, contents::Garbage};
use crate::{
    files::read_if_present,
    store::{damaged, name_of},
};

impl JobFiles {
    /// Returns `None` if the depot does not have the pin.
    fn read_pin(&self, path: &Path) -> io::Result<Option<ContentPin>> {
        let bytes = read_if_present(path, |path| self.store.files.read_at_most(path, ContentPin::BYTES_MAX))?;
        Ok(bytes.map(ContentPin::from_bytes))
    }

    /// Returns the contents of a pin that the job's node cannot fetch. The user's other files count as lacking, so the
    /// answer says nothing about them.
    pub(crate) fn lacking_in_pin(&self, name: Digest) -> Result<Vec<Digest>, DepotError> {
        // With the empty pin, a node asks whether it may name contents at all.
        if name == ContentPin::of([]).name() {
            return Ok(Vec::new());
        }
        let pin_path = self.objects_folder(PINS).join(name.to_string());
        let stored = self.read_pin(&pin_path)?;
        // The node that restores a checkpoint computes the name, and another node has chosen the bytes under it.
        let Some(pin) = stored.filter(|pin| pin.name() == name) else {
            return Err(DepotError::Missing("the depot has lost the names of the checkpoint's files".to_owned()));
        };
        self.rely_on(&pin_path)?;
        let sent = self.sent_contents()?;
        let is_lacking =
            |(content, size): &(Digest, u64)| self.store.files.size(&self.pinned_path(*content, &sent)) != Some(*size);
        Ok(pin.contents().filter(is_lacking).map(|(content, _)| content).collect())
    }

    /// Returns the files with the contents that the job's checkpoints name.
    pub(crate) fn pinned_files(&self) -> Result<Vec<PathBuf>, DepotError> {
        let mut pinned = HashSet::new();
        // A damaged pin of an earlier checkpoint must not keep the next from being flushed.
        for path in self.pin_paths()? {
            if let Some(pin) = self.read_pin(&path)? {
                pinned.extend(pin.contents().map(|(content, _)| content));
            }
        }
        let sent = self.sent_contents()?;
        Ok(pinned.into_iter().map(|content| self.pinned_path(content, &sent)).collect())
    }

    fn pinned_path(&self, content: Digest, sent: &HashSet<Digest>) -> PathBuf {
        if sent.contains(&content) { self.locate(content) } else { self.own_path(content) }
    }

    fn pin_paths(&self) -> io::Result<Vec<PathBuf>> {
        self.store.files.read_folder(&self.objects_folder(PINS))
    }

    /// Takes the contents that a checkpoint names out of `unneeded`, and all if that cannot be known.
    ///
    /// This does not fail, because a power cut may tear a pin, and the job's snapshots must go on until its node removes
    /// or replaces that pin.
    pub(super) fn spare_pinned(&self, unneeded: &mut HashSet<Digest>) {
        if !unneeded.is_empty()
            && let Err(error) = self.spare_named_in_pins(unneeded)
        {
            tracing::warn!(job = %self.key.id, %error, "keeping all of a job's files until its checkpoint is replaced");
            unneeded.clear();
        }
    }

    fn spare_named_in_pins(&self, unneeded: &mut HashSet<Digest>) -> io::Result<()> {
        for path in self.pin_paths()? {
            let Some(pin) = self.read_pin(&path)? else { continue };
            if name_of(&path) != Some(pin.name()) {
                return Err(damaged(&path));
            }
            for (content, _) in pin.contents() {
                unneeded.remove(&content);
            }
        }
        Ok(())
    }

    /// Links the base's contents that a checkpoint names into the job's folder. Call it before the base is replaced.
    pub(super) fn adopt_pinned(&self) -> Result<(), DepotError> {
        if self.pin_paths()?.is_empty() {
            return Ok(());
        }
        let sent: HashSet<Digest> = match self.lists().get(&self.record.base) {
            Ok(base) => list::contents(&base).collect(),
            // A new copy replaces a base that the depot has lost.
            Err(DepotError::Missing(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        let mut unpinned = sent.clone();
        self.spare_pinned(&mut unpinned);
        for content in sent.difference(&unpinned) {
            self.adopt(*content)?;
        }
        Ok(self.flush_links()?)
    }

    /// Removes the contents that only a deleted pin has kept.
    pub(crate) fn collect_after_pin(&mut self, context: JobContext<'_>) -> Result<(), DepotError> {
        // A snapshot that is being sent has contents that no record names yet, and collects at its end.
        if self.activity.open_uploads > 0 {
            return Ok(());
        }
        self.save_and_collect(context, Garbage::All)
    }
}
