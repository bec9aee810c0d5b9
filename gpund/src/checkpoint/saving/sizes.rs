//! Measures what a job's dump and its private folders take on the disk.

use std::fs;
use std::process::{Command, Stdio};

use gpun_disk::is_same_disk;
use gpun_host::log::Discard as _;
use gpund_store::room;

use crate::checkpoint::{PRIVATE_FOLDERS, saving::fallback};
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::tree::bytes_below;
use crate::sys::volume::Volume;

/// Returns the bytes that a dump in progress, and one that is set aside, take on the disk.
///
/// They will be free again soon, so the node ends no job to regain them.
pub(crate) fn dump_bytes_on_disk(dir: &JobDir, spec: &LaunchSpec) -> u64 {
    let in_progress = if room::is_dumping(spec) { bytes_below(&dir.checkpoint()) } else { 0 };
    in_progress.saturating_add(bytes_below(&fallback::folder(dir)))
}

/// Returns the size of the files that a checkpoint of the job holds besides its memory.
pub(crate) fn private_bytes(dir: &JobDir) -> u64 {
    let in_volume = Volume::of(dir.path()).and_then(|volume| volume.usage().ok()).map_or(0, |usage| usage.used.bytes);
    PRIVATE_FOLDERS.iter().map(|name| bytes_below(&dir.path().join(name))).fold(in_volume, u64::saturating_add)
}

/// Returns whether a job is likely to write to the node's disk: it is sealed, has a volume, or has something in its `/tmp`.
pub(crate) fn uses_node_disk(dir: &JobDir) -> bool {
    let has_entries = |name| fs::read_dir(dir.path().join(name)).is_ok_and(|mut entries| entries.next().is_some());
    dir.has_own_files() || ["tmp", "vartmp"].into_iter().any(has_entries)
}

/// Returns each of these folders of a job whose copy would take room on the disk, with that room in bytes.
pub(crate) fn copy_sizes(
    dir: &JobDir,
    folders: impl IntoIterator<Item = &'static str>,
) -> impl Iterator<Item = (&'static str, u64)> {
    let shares_blocks = shares_blocks(dir);
    let copied =
        folders.into_iter().filter(move |name| !shares_blocks || !is_same_disk(&dir.private_folder(name), dir.path()));
    copied.map(|name| (name, bytes_below(&dir.private_folder(name))))
}

/// Returns the bytes that a copy of a job's private folders would take on the disk.
pub(crate) fn copy_bytes(dir: &JobDir) -> u64 {
    copy_sizes(dir, PRIVATE_FOLDERS).map(|(_, bytes)| bytes).fold(0, u64::saturating_add)
}

/// Returns whether the file system copies a file without taking room, as Btrfs and XFS do.
fn shares_blocks(dir: &JobDir) -> bool {
    let trial = dir.entry(JobEntry::ReflinkTrial);
    let copied =
        Command::new("cp").arg("--reflink=always").arg(dir.launch()).arg(&trial).stderr(Stdio::null()).status();
    fs::remove_file(trial).log_err();
    copied.is_ok_and(|status| status.success())
}
