//! Lets a restored plain job find its `/tmp`, `/var/tmp` and scratch folder in the order that they had (ADR 0065).
//!
//! These lie directly on the node's disks, and each disk has its own order. So a dump records their listings. Where the
//! copy lists otherwise, it is covered by an overlay of itself, whose lowest layer is a tmpfs with the names in the
//! recorded order. The files in that layer are whiteouts, so they vanish when the job removes its own.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use nix::sys::stat::{Mode, SFlag, mknod};
use serde::{Deserialize, Serialize};

use super::scratch_folder;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::spec::LaunchSpec;
use crate::sys::layer::relative_path;
use crate::sys::text::RawText;
use crate::sys::{Sys, overlay, raw};

/// The subfolders of a job's folder whose order is saved.
const FOLDERS: [&str; 3] = ["tmp", "vartmp", scratch_folder::FOLDER];

/// The link to the mount namespace that has an overlay, in the place where its names were mounted.
const NAMESPACE_LINK: &str = "namespace";

/// Each name takes about 250 bytes of the kernel's memory on the next node.
const NAMES_MAX: usize = 4_000_000;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Listing {
    folder: RawText,
    /// Each name, and whether it is a folder.
    names: Vec<(RawText, bool)>,
}

/// Lists a tree that no process can change. Each folder comes before those in it.
fn list_tree(top: &Path) -> io::Result<Vec<Listing>> {
    let mut listings = Vec::new();
    let mut pending = vec![PathBuf::new()];
    let mut count = 0;
    while let Some(folder) = pending.pop() {
        let mut names = Vec::new();
        for entry in fs::read_dir(top.join(&folder))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                pending.push(folder.join(entry.file_name()));
            }
            // No copy has a socket.
            if !kind.is_socket() {
                names.push((RawText(entry.file_name().into_vec()), kind.is_dir()));
            }
            count += 1;
            if count > NAMES_MAX {
                return Err(io::Error::other(format!("it has more than {NAMES_MAX} files in a private folder")));
            }
        }
        listings.push(Listing { folder: folder.as_path().into(), names });
    }
    Ok(listings)
}

fn record_file(dir: &JobDir, name: &str) -> PathBuf {
    dir.images().join(format!("gpun-order-{name}.json"))
}

/// Adds the listings of a frozen job to its dump.
pub(crate) fn record(dir: &JobDir) -> io::Result<()> {
    for name in FOLDERS {
        let folder = dir.path().join(name);
        if folder.exists() {
            write_json(&record_file(dir, name), &list_tree(&folder)?, false)?;
        }
    }
    Ok(())
}

/// Gives the folders of a job that is being restored their recorded order. Call it before they are bound.
pub(super) fn restore(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if spec.sealed.is_some() || spec.resume.is_none() {
        return Ok(());
    }
    for name in FOLDERS {
        // The checkpoint of an earlier version has no listings.
        let recorded: Vec<Listing> = match read_json(&record_file(dir, name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read?,
        };
        let folder = dir.path().join(name);
        if list_tree(&folder)? != recorded {
            let on_disk = if name == scratch_folder::FOLDER { scratch_folder::files(sys, dir) } else { folder.clone() };
            let names = names_folder(dir, name);
            fs::create_dir(&names)?;
            sys.mount_memory(&names)?;
            let mounted =
                write_names(&recorded, &names).and_then(|top| overlay::mount_on_names(&on_disk, &top, &folder));
            // The overlay keeps its own reference to the layer.
            mounted.and(sys.unmount(&names))?;
            sys.symlink(format!("/proc/{}/ns/mnt", std::process::id()).as_ref(), &names.join(NAMESPACE_LINK))?;
        }
    }
    Ok(())
}

/// Gives a step's container the overlays of its job, which would not notice changes that are made below them.
pub(super) fn share_with_step(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if spec.part.is_some()
        && let Some(job) = dir.path().ancestors().nth(2).map(JobDir::new)
    {
        for name in FOLDERS.into_iter().filter(|name| is_overlaid(&job, name)) {
            raw::mount_from(&File::open(names_folder(&job, name).join(NAMESPACE_LINK))?, &job.path().join(name))?;
        }
    }
    Ok(())
}

fn names_folder(dir: &JobDir, name: &str) -> PathBuf {
    dir.bundle().join(format!("names-{name}"))
}

/// Returns whether the job has this subfolder of its folder through an overlay.
pub(crate) fn is_overlaid(dir: &JobDir, name: &str) -> bool {
    names_folder(dir, name).exists()
}

/// Makes the layer in the empty tmpfs `memory`, and returns its path.
fn write_names(listings: &[Listing], memory: &Path) -> io::Result<PathBuf> {
    let whiteout = memory.join("whiteout");
    mknod(&whiteout, SFlag::S_IFCHR, Mode::empty(), 0)?;
    let top = memory.join("top");
    fs::create_dir(&top)?;
    // A tmpfs lists by age, in a direction that depends on the kernel's version.
    let lists_newest_first = fs::read_dir(memory)?.next().transpose()?.is_some_and(|first| first.path() == top);
    for listing in listings {
        let mut names: Vec<_> = listing.names.iter().collect();
        if lists_newest_first {
            names.reverse();
        }
        for (name, is_folder) in names {
            let path = top.join(relative_path(&listing.folder.as_path().join(name.as_path()))?);
            if *is_folder {
                fs::create_dir(path)?;
            } else {
                fs::hard_link(&whiteout, path)?;
            }
        }
    }
    Ok(top)
}

/// Removes the overlays, so that the job's folders can be removed.
pub(super) fn remove(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    for name in FOLDERS.into_iter().filter(|name| is_overlaid(dir, name)) {
        let folder = dir.path().join(name);
        // The overlay exists only in the supervisor's mount namespace.
        sys.unmount(&folder).log_err();
        sys.remove_tree(&overlay::work_folder_beside(&folder))?;
    }
    Ok(())
}
