//! Reads single files from the copy, for a depot that has lost them while it runs.
//!
//! Each lookup is a request to the copy, so only a caller that expects the file to exist may ask.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use gpun_depot::error::DepotError;

use super::{
    layout::{CopiedObject, key_of},
    recall::fetch,
    remote::Remote,
};
use crate::{quota::BLOCK_BYTES, store::BlobStore};

/// After a failure the copy is not asked for this long, because each try may take as long as its timeouts.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(30);

/// Says whether lost files can be read from a copy.
#[derive(Clone, Default)]
pub(super) enum CopyAccess {
    /// The depot has no copy, or the copy is another cluster's.
    #[default]
    Absent,
    Unreachable,
    Open {
        remote: Arc<Remote>,
        /// The depot's folder.
        root: PathBuf,
    },
}

fn unreachable_copy() -> DepotError {
    DepotError::Unavailable("the depot lacks a file of the job, and cannot read its copy now".to_owned())
}

impl BlobStore {
    /// Returns true if the depot has this file, if need be after reading it from the copy.
    pub fn has_or_recalls(&self, path: &Path) -> bool {
        self.recall_lost(path).is_ok() && self.files.exists(path)
    }

    /// Reads a file from the copy if only that has it. Fails with `Unavailable` if the copy may have it, but cannot be
    /// read now.
    pub fn recall_lost(&self, path: &Path) -> Result<(), DepotError> {
        if self.files.exists(path) {
            return Ok(());
        }
        let access = self.recall.access.lock().clone();
        let (remote, root) = match access {
            CopyAccess::Absent => return Ok(()),
            CopyAccess::Unreachable => return Err(unreachable_copy()),
            CopyAccess::Open { remote, root } => (remote, root),
        };
        if self.recall.read_failed.lock().is_some_and(|failed| failed.elapsed() < REST_AFTER_FAILURE) {
            return Err(unreachable_copy());
        }
        if let Err(error) = self.read_from_copy(&remote, &root, path) {
            // The error may name the site's key, so it is not passed on to the client.
            tracing::warn!(path = %path.display(), %error, "cannot read a lost file from the depot's copy");
            *self.recall.read_failed.lock() = Some(Instant::now());
            return Err(unreachable_copy());
        }
        Ok(())
    }

    fn read_from_copy(&self, remote: &Remote, root: &Path, path: &Path) -> io::Result<()> {
        let key = key_of(root, path)?;
        let uid = match CopiedObject::parse(key) {
            Some(CopiedObject::Sent(uid, _)) => uid,
            Some(CopiedObject::Contents(job, _) | CopiedObject::Checkpoint(job)) => job.uid,
            _ => return Ok(()),
        };
        let Some(size) = remote.size(key)? else { return Ok(()) };
        // A node could delete files and have them read back, to get round the quota. A file that was lost by accident
        // may still be counted, so the user may overdraw the quota once.
        let quota = &self.quota;
        if quota.used(uid).is_some() && quota.charge(uid, size.max(BLOCK_BYTES), quota.limit()).is_err() {
            return Ok(());
        }
        fetch(self, remote, root, key, size)
    }
}
