//! Tells a job without an image which of the folders that it saw before a move its new node lacks.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::checkpoint::files::view::ContainerView;
use crate::checkpoint::files::write_watch::local_binds;
use crate::container::hostroot::is_system;
use crate::container::search_paths::short_list;
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::raw;
use crate::sys::text::RawText;

/// The mounts in these folders differ between any two machines, and hold nobody's data.
const OF_MACHINE: [&str; 4] = ["/run", "/snap", "/var/lib", "/var/snap"];

/// Returns the mount points at which a frozen job sees the node's folders. `root` is its `/`.
pub(crate) fn record(dir: &JobDir, spec: &LaunchSpec, root: &File, view: &ContainerView) -> io::Result<Vec<RawText>> {
    if !matches!(spec.root, Root::Host { .. }) {
        return Ok(Vec::new());
    }
    let local = local_binds(dir, view)?;
    let mut seen = Vec::new();
    for bind in view.node_binds() {
        let point = bind.destination.as_path();
        let is_of_machine = is_system(point) || OF_MACHINE.iter().any(|folder| point.starts_with(folder));
        if is_of_machine || bind.source.starts_with(dir.path()) || !view.is_shared(point) {
            continue;
        }
        // Only local folders are read, because a file server may have stopped answering.
        let is_unused = local.iter().any(|other| other.destination == point)
            && raw::open_inside(root, point).is_ok_and(|folder| is_empty(&folder));
        if !is_unused {
            seen.push(RawText::from(point));
        }
    }
    Ok(seen)
}

/// Returns a notice for the job's user if some of the folders in `seen` are missing or empty on this node.
pub(crate) fn notice(seen: &[RawText], dir: &JobDir, spec: &LaunchSpec, view: &ContainerView) -> Option<String> {
    let mut lost = Vec::new();
    for point in seen {
        if is_lost(point.as_path(), dir, view) {
            lost.push(point.lossy().replace(char::is_control, " "));
        }
    }
    if lost.is_empty() {
        return None;
    }
    Some(format!("warning: {} lacks folders that this job saw before it moved: {}", spec.node_name, short_list(&lost)))
}

fn is_lost(point: &Path, dir: &JobDir, view: &ContainerView) -> bool {
    if let Some(bind) = view.node_binds().filter(|bind| bind.destination == point).last() {
        // A bind from the bundle is the cover of a hidden folder.
        return bind.source.starts_with(dir.bundle());
    }
    match view.pin_shared(point) {
        Ok(folder) => is_empty(&folder),
        // This node may have a link where the last one had a mount.
        Err(_) => !point.is_symlink(),
    }
}

fn is_empty(folder: &File) -> bool {
    fs::read_dir(raw::descriptor_path(folder)).is_ok_and(|mut entries| entries.next().is_none())
}
