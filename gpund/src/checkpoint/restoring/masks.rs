//! Masks the same paths for a restored sealed job as for one that starts on this node.
//!
//! The runtime masks nothing at a restore, and machines differ in which of these paths they have. So a dump carries
//! only the masks that nodes of 0.5 expect, and a restore writes those of this node into its table of mounts.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nix::mount::MsFlags;

use super::foreign::files_with_prefix;
use super::mounts::{WantedMount, append_mount, external_option, remove_mounts};
use crate::checkpoint::images::{FILES_IMAGE, Image};
use crate::container::bundle::{MASKED_FOR_GUESTS, MASKED_FOR_USERS};
use crate::container::pin::user_sources_folder;
use crate::launch::spec::LaunchSpec;

/// The names under which CRIU is given the sources of masks. runc supplies that for files.
const FILE_KEY: &str = "/dev/null";
const FOLDER_KEY: &str = "masked";

/// Returns the options that keep CRIU from saving the empty folders that mask others.
pub(crate) fn dump_options(spec: &LaunchSpec) -> io::Result<String> {
    let folders = MASKED_FOR_GUESTS.iter().map(Path::new).filter(|path| spec.sealed.is_some() && path.is_dir());
    folders.map(|folder| external_option(folder, Path::new(FOLDER_KEY))).collect()
}

/// Removes the masks that another node may be unable to restore from a sealed job's dump.
pub(crate) fn remove_from_dump(images: &Path) -> io::Result<()> {
    let points: Vec<&str> = MASKED_FOR_GUESTS.into_iter().filter(|path| !MASKED_FOR_USERS.contains(path)).collect();
    let mut files = Image::read(&images.join(FILES_IMAGE))?;
    for path in files_with_prefix(images, "mountpoints-")? {
        let mut table = Image::read(&path)?;
        remove_mounts(&mut table, &mut files, &points)?;
        table.write(&path)?;
    }
    files.write(&images.join(FILES_IMAGE))
}

/// Replaces the masks in a sealed job's images by this node's. Returns options for CRIU.
pub(crate) fn enforce(images: &Path, files: &mut Image, spec: &LaunchSpec) -> io::Result<String> {
    let empty = user_sources_folder(spec).join(FOLDER_KEY);
    DirBuilder::new().recursive(true).mode(0o555).create(&empty)?;
    for path in files_with_prefix(images, "mountpoints-")? {
        let mut table = Image::read(&path)?;
        remove_mounts(&mut table, files, &MASKED_FOR_GUESTS)?;
        for point in MASKED_FOR_GUESTS.iter().map(Path::new).filter(|point| point.exists()) {
            let mask = if point.is_dir() {
                WantedMount::new(point, Path::new(FOLDER_KEY), &empty).with_flag(MsFlags::MS_RDONLY)
            } else {
                WantedMount::new(point, Path::new(FILE_KEY), Path::new(FILE_KEY))
            };
            append_mount(&mut table, &mask)?;
        }
        table.write(&path)?;
    }
    external_option(Path::new(FOLDER_KEY), &empty)
}
