//! Records where a training's state folder is on the machine, so that its spool can be sent without its container.
//!
//! Only mount tables are read for this, so a job's start waits for no file server.

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use gpun_host::mountinfo::{self, Mount};

use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, is_missing_or_torn, read_json, write_json};
use crate::launch::spec::LaunchSpec;

/// Records the folder, unless the running container cannot write to all that the machine has at that path.
pub(super) fn record(dir: &JobDir, spec: &LaunchSpec, init_pid: i32) -> io::Result<()> {
    let Some((inside, outside)) = spec.training_folder_in_container().zip(path_on_machine(spec)) else { return Ok(()) };
    let container = fs::read_to_string(format!("/proc/{init_pid}/mountinfo"))?;
    let machine = fs::read_to_string(mountinfo::PATH)?;
    let place = writable_place(&container, &inside);
    if place.is_none() || place != writable_place(&machine, &outside) {
        return Ok(());
    }
    write_json(&dir.entry(JobEntry::SpoolTarget), &outside, false)
}

/// Returns the recorded folder. The record holds only if no part of the path is a link.
pub(super) fn read(dir: &JobDir) -> io::Result<Option<PathBuf>> {
    match read_json(&dir.entry(JobEntry::SpoolTarget)) {
        Err(error) if is_missing_or_torn(&error) => Ok(None),
        other => other.map(Some),
    }
}

fn path_on_machine(spec: &LaunchSpec) -> Option<PathBuf> {
    let state = spec.training.as_ref()?.state.as_path();
    match spec.mounts.iter().rfind(|mount| state.starts_with(mount.target.as_path())) {
        Some(mount) if !spec.mounts_training_folder() => {
            Some(mount.source.as_path().join(state.strip_prefix(mount.target.as_path()).ok()?))
        }
        _ => Some(state.to_owned()),
    }
}

/// Returns a folder's device and its path there, unless it is read-only or has a mount below it.
fn writable_place<'a>(table: &'a str, folder: &Path) -> Option<(&'a str, PathBuf)> {
    let is_below = |mount: Mount<'_>| mount.point().parent().is_some_and(|parent| parent.starts_with(folder));
    if folder.components().any(|part| part == Component::ParentDir) || mountinfo::parse(table).any(is_below) {
        return None;
    }
    let above = mountinfo::parse(table).filter(|mount| folder.starts_with(mount.point()));
    // A later mount covers an earlier one, but the root may be anywhere in the table.
    let holder = above.max_by_key(|mount| mount.point().parent().is_some())?;
    let path = holder.root().join(folder.strip_prefix(holder.point()).ok()?);
    holder.is_writable().then_some((holder.device, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_a_place_only_if_all_of_it_is_on_one_writable_mount() {
        let table = "2 1 8:1 /ann /w rw,nosuid\n3 2 8:1 /data /w/p/data ro\n4 2 0:9 / /w/hidden rw\n1 0 0:1 / / ro\n";
        let rows = [
            ("/w/saves", Some(("8:1", "/ann/saves"))),
            ("/w/hidden/saves", Some(("0:9", "/saves"))),
            ("/w/p/data/saves", None),
            ("/w/p", None),
            ("/w/../etc", None),
            ("/etc", None),
        ];
        for (folder, place) in rows {
            let place = place.map(|(device, path)| (device, PathBuf::from(path)));
            assert_eq!(writable_place(table, Path::new(folder)), place, "{folder}");
        }
    }
}
