//! Mounts a sealed job's data folders.
//!
//! Each folder is an overlay on its tree, with the owners mapped as those of an image's layers are. So no write can
//! reach the cache. The job gets a bind of the overlay, which is read-only unless the folder is a scratch folder.
//!
//! A checkpoint treats these binds like the image: it has none of their files, because the next node mounts the same
//! trees. Only the changes to a scratch folder move with the job, since it may have them open.
//!
//! A scratch folder that links put under several paths has separate changes under each.

use std::io;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use gpund_store::data::{CHANGES_FOLDER, Cache, trees};

use crate::container::hostroot::Bind;
use crate::container::image_files::ImageFiles;
use crate::container::{check_target, order};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::overlay::METACOPY_LAYER;
use crate::sys::{OWNED_LAYERS, Overlay, Sys, ensure_dirs};

/// Returns the folder in which the overlays are prepared. The kernel needs it on the file system of the job's changes.
fn overlays_folder(dir: &JobDir) -> PathBuf {
    dir.files().join(OWNED_LAYERS).join("data")
}

/// Returns the folder with the job's changes to the scratch folder of this index.
pub(super) fn changes_folder(dir: &JobDir, index: usize) -> PathBuf {
    dir.files().join(CHANGES_FOLDER).join(index.to_string())
}

fn mount_point(dir: &JobDir, index: usize) -> PathBuf {
    overlays_folder(dir).join(index.to_string()).join("merged")
}

/// Returns true for the bind of a data folder, until its source is staged.
pub(in crate::container) fn is_data(dir: &JobDir, bind: &Bind) -> bool {
    bind.source.starts_with(overlays_folder(dir))
}

/// Mounts the overlay of each data folder, and returns their binds in order. The trees must be held.
pub(in crate::container) fn binds(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let cache = Cache::of_job(spec);
    let mut binds = Vec::new();
    for (index, folder) in spec.data_folders().iter().enumerate() {
        check_target(&folder.path).map_err(|why| refused(&folder.path, why))?;
        let target = mount_point(dir, index);
        let upper = if folder.is_scratch { changes_folder(dir, index) } else { target.with_file_name("upper") };
        let overlay = Overlay {
            layers: cache.tree_folder(folder.list()),
            lower: vec![METACOPY_LAYER.to_owned(), trees::ROOT.to_owned()],
            upper,
            work: target.with_file_name("work"),
            target,
            owner: Some(spec.user()),
            // The cache's files belong to root.
            image_user: (0, 0),
            slot: spec.slot(),
        };
        for path in [&overlay.upper, &overlay.work, &overlay.target] {
            ensure_dirs(sys, path).map_err(on_node("cannot create", path))?;
        }
        binds.push(Bind::plain(&overlay.target, &folder.path, !folder.is_scratch));
        let names = overlay.layers.join(trees::ORDER_IMAGE);
        order::mount_sorted(sys, dir, overlay, &names)
            .map_err(on_node("cannot mount the data folder", &folder.path))?;
    }
    Ok(binds)
}

/// Returns true if links lead the data folder `binds[index]` to the place of an earlier one, so that it is not needed.
pub(in crate::container) fn repeats_earlier(dir: &JobDir, binds: &[Bind], index: usize) -> bool {
    let bind = &binds[index];
    is_data(dir, bind) && binds[..index].iter().any(|earlier| is_data(dir, earlier) && earlier.target == bind.target)
}

/// Makes the missing mount points of data folders, and those in data folders. The targets of `binds` must lead through
/// no links.
///
/// The runtime would make them as the container's root, so the job could write nothing else in `~/.cache`. In a
/// read-only folder it could not make them at all.
pub(in crate::container) fn make_mount_points(
    dir: &JobDir,
    spec: &LaunchSpec,
    rootfs: &Path,
    binds: &[Bind],
) -> Result<(), PrepareError> {
    let owner = (spec.identity.uid, spec.identity.gid);
    let image = Bind::plain(rootfs, Path::new("/"), false);
    for (index, bind) in binds.iter().enumerate() {
        let cover = binds[..index].iter().rfind(|earlier| bind.target.starts_with(&earlier.target)).unwrap_or(&image);
        let concerns_data = is_data(dir, bind) || is_data(dir, cover);
        if !concerns_data || !cover.source.starts_with(dir.path()) || !bind.source.is_dir() {
            continue;
        }
        let Ok(below) = bind.target.strip_prefix(&cover.target) else { continue };
        match ImageFiles::open(&cover.source, owner).and_then(|files| files.ensure_folder(below)) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(refused(&bind.target, "the job has a file in its place; rename that file"));
            }
            Err(error) => return Err(on_node("cannot create", &bind.target)(error)),
        }
    }
    Ok(())
}

fn refused(path: &Path, why: &str) -> PrepareError {
    PrepareError::request(format!("cannot mount a folder at {}: {why}", path.display()))
}

/// Unmounts the overlays, so that the job's folder can be removed.
pub(in crate::container) fn unmount(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) {
    for index in 0..spec.data_folders().len() {
        // The overlay exists only in the supervisor's mount namespace. In any other there is nothing to unmount.
        sys.unmount(&mount_point(dir, index)).log_err();
    }
}
