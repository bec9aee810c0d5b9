//! Keeps a job's last two checkpoints and its spare, and removes all else that it has stored.
//!
//! One would be too few, because the newest may not be in the replicated log yet, or may be damaged.

use std::io;
use std::path::Path;

use gpun_node::phase::Leaving;
use serde::de::DeserializeOwned;

use super::in_depot;
use super::save::{last_saved, manifest_of, periodic_checkpoints, result_file};
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::index::JobIndex;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json};
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys as _};

pub(crate) const CHECKPOINTS_KEPT: usize = 2;

/// Returns the manifests of the job's last checkpoints, at most `count`, the newest last.
pub(crate) fn newest_manifests(dir: &JobDir, spec: &LaunchSpec, count: usize) -> Vec<String> {
    newest_of(spec, periodic_checkpoints(dir).into_iter().chain(last_saved(&Linux, dir)), count)
}

/// Works like [`newest_manifests`] for a caller that removes all others, and so fails at a record that it cannot read.
pub(super) fn needed_manifests(dir: &JobDir, spec: &LaunchSpec, count: usize) -> io::Result<Vec<String>> {
    let periodic: Option<Vec<Leaving>> = read_if_present(&dir.entry(JobEntry::PeriodicCheckpoints))?;
    let last: Option<Leaving> = read_if_present(&result_file(dir))?;
    let mut needed = newest_of(spec, periodic.into_iter().flatten().chain(last), count);
    let spare = spec.moves.spare.as_ref().filter(|(_, until_ms)| Linux.now_ms() < *until_ms);
    needed.extend(spare.map(|(manifest, _)| manifest.clone()));
    Ok(needed)
}

fn read_if_present<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match read_json(path) {
        Ok(record) => Ok(Some(record)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))),
    }
}

fn newest_of(spec: &LaunchSpec, saved: impl Iterator<Item = Leaving>, count: usize) -> Vec<String> {
    let mut manifests: Vec<String> = spec.resume_before.iter().chain(&spec.resume).cloned().collect();
    for manifest in saved.filter_map(manifest_of) {
        manifests.retain(|known| *known != manifest);
        manifests.push(manifest);
    }
    manifests.split_off(manifests.len().saturating_sub(count))
}

/// Removes what the job no longer needs after a try to store a checkpoint. A failure is only logged: what is left is
/// removed by the next call, or together with the job.
pub(crate) fn prune(dir: &JobDir, spec: &LaunchSpec, is_stored: bool) {
    let kept = needed_manifests(dir, spec, CHECKPOINTS_KEPT);
    let pruned = if in_depot::uses_depot(spec) {
        kept.and_then(|kept| Vault::open(&spec.means.vault)?.keep_only(&kept))
    } else if is_stored {
        with_index(spec, |vault, index| vault.prune(index, &kept?))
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_spare_is_kept_until_its_time() {
        let temp = tempfile::tempdir().unwrap();
        let mut spec = LaunchSpec { resume: Some("last".to_owned()), ..crate::launch::testing::spec() };
        for (until_ms, expected) in [(u64::MAX, "last spare"), (1, "last")] {
            spec.moves.spare = Some(("spare".to_owned(), until_ms));
            assert_eq!(needed_manifests(&JobDir::new(temp.path()), &spec, 1).unwrap().join(" "), expected);
        }
    }

    #[test]
    fn a_record_that_cannot_be_read_does_not_count_as_no_checkpoint() {
        let damages: [fn(&Path) -> io::Result<()>; 3] =
            [|path| fs::write(path, ""), |path| fs::create_dir(path), |path| std::os::unix::fs::symlink(path, path)];
        let spec = crate::launch::testing::spec();
        for damage in damages {
            for name in [JobEntry::PeriodicCheckpoints, JobEntry::LastSaved].map(JobEntry::name) {
                let temp = tempfile::tempdir().unwrap();
                let dir = JobDir::new(temp.path());
                needed_manifests(&dir, &spec, CHECKPOINTS_KEPT).unwrap();
                damage(&temp.path().join(name)).unwrap();
                let told = needed_manifests(&dir, &spec, CHECKPOINTS_KEPT).unwrap_err().to_string();
                assert!(told.contains(name), "{told}");
            }
        }
    }
}
