//! Keeps a job's last two checkpoints, and removes all else that it has stored.
//!
//! One would be too few, because the newest may not be in the replicated log yet, or may be damaged.

use std::io;

use super::in_depot;
use super::save::{last_saved, manifest_of, periodic_checkpoints};
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::index::JobIndex;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::Linux;

pub(crate) const CHECKPOINTS_KEPT: usize = 2;

/// Returns the manifests of the job's last checkpoints, at most `count`, the newest last.
pub(crate) fn newest_manifests(dir: &JobDir, spec: &LaunchSpec, count: usize) -> Vec<String> {
    let mut manifests: Vec<String> = spec.resume_before.iter().chain(&spec.resume).cloned().collect();
    for manifest in periodic_checkpoints(dir).into_iter().chain(last_saved(&Linux, dir)).filter_map(manifest_of) {
        manifests.retain(|known| *known != manifest);
        manifests.push(manifest);
    }
    manifests.split_off(manifests.len().saturating_sub(count))
}

/// Removes what the job no longer needs after a try to store a checkpoint. A failure is only logged: what is left is
/// removed by the next call, or together with the job.
pub(crate) fn prune(dir: &JobDir, spec: &LaunchSpec, is_stored: bool) {
    let kept = newest_manifests(dir, spec, CHECKPOINTS_KEPT);
    let pruned = if in_depot::uses_depot(spec) {
        Vault::open(&spec.means.vault).and_then(|vault| vault.keep_only(&kept))
    } else if is_stored {
        with_index(spec, |vault, index| vault.prune(index, &kept))
    } else {
        remove_leftovers(spec)
    };
    if let Err(error) = pruned {
        tracing::warn!(%error, "cannot remove a job's old checkpoints");
    }
}

/// Removes the chunks that a plain job has stored for a checkpoint that was never completed.
pub(crate) fn remove_leftovers(spec: &LaunchSpec) -> io::Result<()> {
    with_index(spec, |vault, index| vault.remove_leftovers(index).map(drop))
}

fn with_index(spec: &LaunchSpec, remove: impl FnOnce(&Vault, &JobIndex) -> io::Result<()>) -> io::Result<()> {
    let Some(index) = JobIndex::for_removal(spec.node_dir(), spec.job_id)? else { return Ok(()) };
    remove(&Vault::open(&spec.means.vault)?, &index)
}
