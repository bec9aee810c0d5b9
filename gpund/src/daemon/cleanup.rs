//! Removes what attempts leave behind: cgroups, folders and checkpoints that are no longer needed.

use std::io;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use gpun_node::agent::{Cause, Key};
use gpun_node::phase::{ExitKind, Leaving};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::Daemon;
use crate::checkpoint::{self, vault::Vault};
use crate::container::scratch_folder;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::shim::recover::{self, NodePlaces};
use crate::sys::{Linux, slot, tree};

impl Daemon {
    /// Removes everything that belongs to no known attempt. If that fails, the next start tries again.
    ///
    /// It runs only before the loop, because it would take a job that is launched meanwhile for a leftover.
    pub(super) fn remove_leftovers(&self) {
        let places = NodePlaces { cgroup_parent: self.site.cgroup_parent(), runc_root: self.site.runc_root() };
        let known = self.node.ledger.keys().into_iter().map(|key| format!("job_{key}")).collect();
        slot::release(|folder| folder.starts_with(&self.site.node_dir) && matches!(folder.try_exists(), Ok(false)));
        match recover::sweep(&Linux, &places, &known) {
            Ok(removed) => {
                for what in &removed {
                    tracing::warn!(what, "removed leftovers of an unknown job");
                }
            }
            Err(error) => tracing::error!(%error, "cannot remove the leftovers of an earlier run"),
        }
    }
}

/// Removes what earlier runs of the daemon left in the trash.
pub(super) fn empty_trash(trash: &Path) {
    match std::fs::read_dir(trash) {
        Ok(entries) => {
            for entry in entries.flatten() {
                remove_folder(&entry.path());
            }
        }
        Err(error) => tracing::warn!(path = %trash.display(), %error, "cannot read the trash"),
    }
}

/// Releases the checkpoints of a forgotten attempt, and removes its folder from the trash.
pub(super) async fn clean_up_attempt(key: Key, folder: PathBuf, cause: Option<Cause>) {
    /// Each clean-up takes a thread and holds a job's environment, and all tasks of an array may end together.
    static TURNS: Semaphore = Semaphore::const_new(16);
    let _turn = TURNS.acquire().await;
    spawn_blocking(move || {
        if let Err(error) = release_checkpoints(&JobDir::new(&folder), cause) {
            tracing::warn!(job = %key, %error, "cannot release a job's old checkpoint; it expires after a month");
        }
        remove_folder(&folder);
    })
    .await
    .warn_err("cannot clean up after a job; the next start tries again");
}

fn remove_folder(folder: &Path) {
    // The supervisor may have died before it got to this, and only the folder says where the job's scratch folder is.
    if let Err(error) = scratch_folder::remove(&Linux, &JobDir::new(folder)) {
        tracing::warn!(path = %folder.display(), %error, "cannot remove a job's scratch folder");
    }
    if let Err(error) = tree::remove(folder) {
        tracing::warn!(path = %folder.display(), %error, "cannot remove a job's folder; the next start tries again");
    }
}

/// Removes an attempt's checkpoints from the vault if its job is over, or has two newer ones.
fn release_checkpoints(dir: &JobDir, cause: Option<Cause>) -> io::Result<()> {
    let spec = match dir.read_launch() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    let Some(exit) = dir.read_exit()? else { return Ok(()) };
    // The checkpoints of a sealed job are removed by its next node, and with the job.
    if spec.sealed.is_some() {
        return Ok(());
    }
    let mut obsolete = known_manifests(dir, &spec);
    let is_over = exit.kind == ExitKind::Exited && matches!(cause, None | Some(Cause::Cancelled | Cause::TimeLimit));
    match exit.leaving {
        // The job keeps the checkpoint with which it left, and the one before that.
        Some(Leaving::Saved { .. }) => {
            obsolete.pop();
        }
        None if is_over => {}
        // The job may run again, and then needs them.
        _ => return Ok(()),
    }
    if obsolete.is_empty() {
        return Ok(());
    }
    let vault = Vault::open(&spec.means.vault)?;
    for manifest in &obsolete {
        vault.forget(manifest, spec.resume_at)?;
    }
    Ok(())
}

/// Lists the checkpoints that an attempt was launched with or took while it ran, the oldest first.
fn known_manifests(dir: &JobDir, spec: &LaunchSpec) -> Vec<String> {
    let mut manifests: Vec<String> = spec.resume_before.iter().chain(&spec.resume).cloned().collect();
    for kept in checkpoint::periodic_checkpoints(dir) {
        if let Leaving::Saved { manifest, .. } = kept {
            manifests.push(manifest);
        }
    }
    manifests
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_scratch_folder_goes_with_its_jobs_folder() {
        let temp = tempfile::tempdir().unwrap();
        let [trash, store] = ["trash", "store"].map(|name| temp.path().join(name));
        fs::create_dir_all(trash.join("7.1-0")).unwrap();
        fs::create_dir_all(store.join("files/7")).unwrap();
        std::os::unix::fs::symlink(&store, trash.join("7.1-0/scratch.store")).unwrap();
        empty_trash(&trash);
        assert!(!store.exists() && fs::read_dir(&trash).unwrap().next().is_none());
    }
}
