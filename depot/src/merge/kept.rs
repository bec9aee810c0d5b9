//! Keeps the files that a merge replaces or removes, for [`KEPT_FOR`].
//!
//! Each merge moves them into a folder of its own. That folder is in the user's state folder, so that the workspace stays as the
//! job left it. If the workspace is on another file system, the folder is in the workspace instead: a copy would be slow, and
//! would count against another quota.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::{
        ffi::OsStrExt,
        fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use gpun_host::log::Discard as _;

use super::{
    MergeOrder,
    durable::{PendingFlush, copy_durably, move_file},
    staging::{self, STAGING_PREFIX},
};
use crate::{KEPT_FOR, error::with_path};

/// In a workspace: the parent of the merges' folders.
pub(super) const KEPT_IN_WORKSPACE: &str = ".gpun-kept";

/// In the user's state folder: the parent of the merges' folders.
const KEPT_IN_STATE: &str = "kept";

/// Creates a new folder for the copies of one merge.
pub(super) fn create_folder(order: &MergeOrder<'_>) -> io::Result<PathBuf> {
    let in_workspace = order.workspace.join(KEPT_IN_WORKSPACE);
    let Some(state) = order.state_folder else { return create_in_workspace(&in_workspace, order.label) };
    let in_state = state.join(KEPT_IN_STATE);
    if device_of(state) == device_of(order.workspace) {
        create_in(&in_state, order.label).or_else(|_| create_in_workspace(&in_workspace, order.label))
    } else {
        create_in_workspace(&in_workspace, order.label).or_else(|_| create_in(&in_state, order.label))
    }
}

/// Returns the device of a path, or of its nearest parent that exists.
fn device_of(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.dev())
}

fn create_in_workspace(parent: &Path, label: &str) -> io::Result<PathBuf> {
    let folder = create_in(parent, label)?;
    // Git then does not show the folder.
    fs::write(folder.with_file_name(".gitignore"), "*\n").map_err(with_path(parent))?;
    Ok(folder)
}

fn create_in(parent: &Path, label: &str) -> io::Result<PathBuf> {
    create_private_folders(parent)?;
    let folder = free_path(&parent.join(format!("job-{label}")));
    create_private_folders(&folder)?;
    // Both the folder and `parent` may be new, and a new name is on disk only once the folder above it is flushed.
    for made in folder.ancestors().take(3) {
        File::open(made)?.sync_all()?;
    }
    Ok(folder)
}

fn create_private_folders(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(with_path(path))
}

/// Returns the path, or if that is taken the first free one of `PATH.2`, `PATH.3` and so on.
fn free_path(path: &Path) -> PathBuf {
    let mut free = path.to_owned();
    let mut number = 1;
    while fs::symlink_metadata(&free).is_ok() {
        number += 1;
        free = path.with_added_extension(number.to_string());
    }
    free
}

/// Whether a file that is kept also stays in the workspace.
#[derive(Clone, Copy)]
pub(super) enum Original {
    Leaves,
    Stays,
}

/// Moves or copies a file or link into a merge's folder, under its path in the workspace.
pub(super) fn keep(
    file: &Path,
    original: Original,
    folder: &Path,
    relative: &Path,
    pending: &mut PendingFlush,
) -> io::Result<()> {
    let copy = free_path(&folder.join(relative));
    create_private_folders(copy.parent().ok_or(ErrorKind::InvalidInput)?)?;
    let temporary = copy.with_file_name(staging::staging_name(0));
    match original {
        Original::Leaves => move_file(file, &copy, &temporary)?,
        Original::Stays => copy_durably(file, &copy, &temporary)?,
    }
    for changed in copy.ancestors().take(relative.iter().count()) {
        pending.add_folder_of(changed)?;
    }
    // The folder's time says when it expires.
    File::open(folder)?.set_modified(std::time::SystemTime::now())
}

/// Copies a file that a job's output is about to overwrite. It is not moved, because `tail -f` may be following it.
pub(crate) fn keep_output(file: &Path, state_folder: &Path, job_id: u32) -> io::Result<()> {
    let folder = create_in(&state_folder.join(KEPT_IN_STATE), &format!("{job_id}-output"))?;
    let copy = folder.join(file.file_name().ok_or(ErrorKind::InvalidInput)?);
    fs::copy(file, &copy)?;
    File::open(copy)?.sync_all()?;
    File::open(folder)?.sync_all()
}

/// Removes the copies that have expired, and the staging folders of merges that were never finished. Failures only leave them for
/// the next merge.
pub(super) fn remove_expired(order: &MergeOrder<'_>) {
    let in_workspace = order.workspace.join(KEPT_IN_WORKSPACE);
    if fs::symlink_metadata(&in_workspace).is_ok_and(|metadata| metadata.is_dir()) {
        remove_expired_in(&in_workspace, "job-");
        if fs::read_dir(&in_workspace).is_ok_and(|left| left.flatten().all(|one| one.file_name() == ".gitignore")) {
            fs::remove_dir_all(&in_workspace).log_err();
        }
    }
    remove_expired_in(order.workspace, STAGING_PREFIX);
    if let Some(state) = order.state_folder {
        remove_expired_in(&state.join(KEPT_IN_STATE), "job-");
        remove_expired_in(state, STAGING_PREFIX);
    }
}

fn remove_expired_in(parent: &Path, prefix: &str) {
    for item in fs::read_dir(parent).into_iter().flatten().flatten() {
        if !item.file_name().as_bytes().starts_with(prefix.as_bytes()) {
            continue;
        }
        let Ok(metadata) = item.metadata() else { continue };
        let age = metadata.modified().ok().and_then(|modified| modified.elapsed().ok());
        if metadata.is_dir() && age.is_some_and(|age| age > KEPT_FOR) {
            fs::remove_dir_all(item.path()).log_err();
        }
    }
}
