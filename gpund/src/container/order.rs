//! Makes a job's folders list their files in the same order on every node, and warns its user where this node cannot.
//!
//! What the job brings is sorted by a layer of names (ADR 0064). What a job with an image writes is on its volume, and
//! other private folders keep their [saved order](super::saved_order) (ADR 0065).

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use gpun_disk::Need;
use gpun_host::log::Discard as _;
use gpund_store::data::trees::ORDER_IMAGE;
use gpund_store::room::{self, NodeStores};

use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, WORKSPACE};
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::volume::Volume;
use crate::sys::{Linux, Overlay, Sys, ensure_dirs, raw};

/// An empty volume takes less than this, unless its disk is so large that the reserve covers the rest.
const EMPTY_VOLUME_BYTES: u64 = 2 << 20;

/// Returns whether the launch gets a volume. A plain job needs none unless it can continue on another node.
pub(crate) fn needs_volume(spec: &LaunchSpec) -> bool {
    let can_move = spec.part.is_none() && spec.moves.nodes <= 1 && spec.means.criu.is_some();
    spec.sealed.is_some() || (matches!(spec.root, Root::Image(_)) && can_move)
}

/// Gives a job its volume. The caller must be a child of the job's supervisor, in its mount namespace.
pub(crate) fn create_volume(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    let claim = NodeStores::of_job(spec).fetch_claim(Need::Start);
    claim.reserve(EMPTY_VOLUME_BYTES).map_err(|error| room::explain("its file system", error))?;
    match Volume::create(dir.path(), std::os::unix::process::parent_id()) {
        Ok(_) if spec.sealed.is_none() => Ok(()),
        // The machine's owner finds the job's files at the same path with and without a volume.
        Ok(volume) => symlink(volume.live_files().join(WORKSPACE), dir.entry(JobEntry::Workspace)),
        Err(error) => note_failure(&Linux, dir, &format!("cannot mount ext4 through a loop device ({error})")),
    }
}

/// Mounts an overlay with the EROFS image `names` as its lowest layer.
pub(super) fn mount_sorted(sys: &dyn Sys, dir: &JobDir, mut overlay: Overlay, names: &Path) -> io::Result<()> {
    let layer = overlay.target.with_file_name(ORDER_IMAGE);
    ensure_dirs(sys, &layer)?;
    match raw::mount_image(names, "erofs", &layer) {
        Ok(()) => overlay.lower.push(layer.to_string_lossy().into_owned()),
        Err(error) => note_failure(sys, dir, &format!("cannot mount EROFS through a loop device ({error})"))?,
    }
    let mounted = sys.mount_overlay(&overlay);
    // The overlay keeps its own reference to the layer.
    sys.unmount(&layer).log_err();
    mounted
}

fn note_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::Unordered)
}

/// Records the first reason, in words that follow the node's name.
pub(super) fn note_failure(sys: &dyn Sys, dir: &JobDir, why: &str) -> io::Result<()> {
    if sys.kind(&note_file(dir)).is_ok() { Ok(()) } else { sys.create(&note_file(dir), why.as_bytes(), 0o600, None) }
}

/// Returns why a prepared job has the order of the node's disk, if it has.
pub(crate) fn failure(sys: &dyn Sys, dir: &JobDir) -> Option<String> {
    Some(String::from_utf8_lossy(&sys.read(&note_file(dir)).ok()?).into_owned())
}

pub(super) fn warning(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Option<String> {
    Some(format!(
        "{}: warning: this job's folders list their files in another order than on other nodes, because {} {}; sort a \
         listing before you split or shuffle it\n",
        spec.signature(),
        spec.node_name,
        failure(sys, dir)?
    ))
}
