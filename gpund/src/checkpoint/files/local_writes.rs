//! Keeps a job from continuing without the files that it has written to a node's local disk.
//!
//! A dump notes the identities of the folders that `write_watch` has listed, and a restore refuses a node on which they
//! are other folders. So the job continues on another node of the same machine, and on one that mounts the disk from a
//! file server. If the list is in doubt, the job continues only on the same machine, with the same disks.
//!
//! On some disks only written files are followed, and not the other changes. Most jobs leave such a disk alone, so a
//! job continues without it, and is warned.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::held::OpenFiles;
use super::view::{ContainerView, FileIdentity, Mount};
use super::write_watch::{PathList, find_doubt, is_stream, local_binds, needs_watch, note_doubt};
use crate::container::search_paths::short_list;
use crate::launch::attempts::boot_id;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::raw;
use crate::sys::text::RawText;

/// The folders on local disks in which a job had written when it was dumped.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalWrites {
    /// The node on which the job was dumped.
    node: String,
    /// The kernel's id of the boot during which the job was dumped.
    boot: String,
    folders: Vec<WrittenFolder>,
    /// The paths of [`PathList::Changed`].
    changed: Vec<KnownPath>,
    /// The paths of [`PathList::Unfollowed`].
    unfollowed: Vec<KnownPath>,
    doubt: Option<Doubt>,
}

/// A folder, or a file that is mounted by itself, as it was at the dump.
#[derive(Debug, Serialize, Deserialize)]
struct KnownPath {
    path: RawText,
    identity: FileIdentity,
}

/// Says that the job may have written in further folders.
#[derive(Debug, Serialize, Deserialize)]
struct Doubt {
    why: String,
    /// The mount points of all local disks to which the job could write.
    disks: Vec<(RawText, FileIdentity)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct WrittenFolder {
    /// A file that the job has written in the folder.
    file: RawText,
    /// The file still existed at the dump.
    has_file: bool,
    identity: FileIdentity,
}

/// The result of looking for a [`WrittenFolder`] on a node.
#[derive(Clone, Copy, Debug)]
enum Finding {
    Missing,
    OtherFolder,
    LacksFile,
    Same,
}

impl Finding {
    /// Returns whether the job may continue. `is_latest` says that it has not run since its checkpoint.
    fn is_acceptable(self, is_same_machine: bool, is_latest: bool) -> bool {
        match self {
            Self::Same => true,
            Self::OtherFolder => false,
            Self::LacksFile => is_same_machine,
            // The job itself may have removed it.
            Self::Missing => is_same_machine && !is_latest,
        }
    }
}

/// The node on which a job is about to continue.
struct NewNode<'a> {
    /// The job's binds of this node's local disks.
    local: &'a [&'a Mount],
    view: &'a ContainerView,
    is_same_machine: bool,
    is_same_node: bool,
    /// The job has not run since its checkpoint.
    is_latest: bool,
}

impl NewNode<'_> {
    /// Returns whether the job may continue with what has been found at `path`.
    fn accepts(&self, path: &Path, finding: Finding) -> bool {
        // On machines that were installed from one disk image, different folders have the same identity.
        let is_other_disk = is_in_one_of(self.local, self.view, path) && !self.is_same_machine && !self.is_same_node;
        !is_other_disk && finding.is_acceptable(self.is_same_machine, self.is_latest)
    }
}

/// Returns whether the mount that holds `path` is one of `binds`.
fn is_in_one_of(binds: &[&Mount], view: &ContainerView, path: &Path) -> bool {
    let holder = view.node_binds().filter(|bind| path.starts_with(&bind.destination)).last();
    holder.is_some_and(|holder| binds.iter().any(|bind| std::ptr::eq(*bind, holder)))
}

impl LocalWrites {
    /// Notes the folders in which the frozen job has closed written files, or holds some open. `root` is its `/`.
    pub(crate) fn record(
        dir: &JobDir,
        spec: &LaunchSpec,
        root: &File,
        open: &OpenFiles,
        view: &ContainerView,
    ) -> io::Result<Self> {
        if spec.sealed.is_some() {
            return Ok(Self::default());
        }
        let local = local_binds(dir, view)?;
        let why_in_doubt = find_doubt(dir, needs_watch(&local, view))?;
        let mut files = PathList::Written.read(dir)?;
        for file in open.files.values() {
            let path = file.name.as_path();
            if file.usage.is_written() && !file.usage.is_stream && !file.is_deleted && is_in_one_of(&local, view, path)
            {
                files.push(path.to_owned());
            }
        }
        // The job's own mounts are asked, because the node may have unmounted or replaced a disk since the start.
        let look = |path: &Path| {
            if !view.is_shared(path) {
                return None;
            }
            view.as_user(|| raw::open_inside(root, path)?.metadata()).ok().map(|found| FileIdentity::of(&found))
        };
        let mut folders = BTreeMap::new();
        let mut changed = PathList::Changed.read(dir)?;
        for file in files {
            if view.has_mount(&file) && !is_stream(spec, &file) {
                changed.push(file);
            } else if let Some(written) = WrittenFolder::nearest(&file, look) {
                folders.insert(written.folder().to_owned(), written);
            }
        }
        let points = local.iter().map(|bind| bind.destination.as_path());
        let doubt = why_in_doubt.map(|why| Doubt {
            why,
            disks: points.filter_map(|point| Some((RawText::from(point), look(point)?))).collect(),
        });
        Ok(Self {
            node: spec.node_name.clone(),
            boot: boot_id(),
            folders: folders.into_values().collect(),
            changed: KnownPath::nearest_of_each(&changed, look),
            unfollowed: KnownPath::nearest_of_each(&PathList::Unfollowed.read(dir)?, look),
            doubt,
        })
    }

    /// Fails unless this node has the same folders, and lists them for the job's next dump. Returns a warning for the
    /// job's user, if there is one.
    pub(crate) fn check(&self, dir: &JobDir, spec: &LaunchSpec, view: &ContainerView) -> io::Result<Option<String>> {
        // A sealed job writes only to its private folders, and its notes come from another lab.
        if spec.sealed.is_some() {
            return Ok(None);
        }
        let node = &spec.node_name;
        let local = local_binds(dir, view)?;
        let here = NewNode {
            local: &local,
            view,
            is_same_machine: self.boot == boot_id(),
            is_same_node: self.node == *node,
            is_latest: spec.moves.is_latest,
        };
        for written in &self.folders {
            let file = written.file.as_path();
            if !here.accepts(file, written.find(view)) {
                return Err(refusal("written", &written.file, node));
            }
            if is_in_one_of(&local, view, file) {
                PathList::Written.append(dir, file)?;
            }
        }
        for changed in &self.changed {
            if !here.accepts(changed.path.as_path(), changed.find(view)) {
                return Err(refusal("changed", &changed.path, node));
            }
            PathList::Changed.append(dir, changed.path.as_path())?;
        }
        self.check_doubt(dir, node, view)?;
        let mut lost = Vec::new();
        for disk in &self.unfollowed {
            if here.accepts(disk.path.as_path(), disk.find(view)) {
                PathList::Unfollowed.append(dir, disk.path.as_path())?;
            } else {
                lost.push(printable(&disk.path));
            }
        }
        if lost.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "warning: if this job has changed something in {} before it moved, that may have stayed on a local disk of \
             {}, which could not follow such changes",
            short_list(&lost),
            self.node
        )))
    }

    fn check_doubt(&self, dir: &JobDir, node: &str, view: &ContainerView) -> io::Result<()> {
        let Some(Doubt { why, disks }) = &self.doubt else { return Ok(()) };
        let has_same_disks = self.boot == boot_id()
            && disks.iter().all(|(point, disk)| view.identity(point.as_path()).is_ok_and(|own| own.is_same_file(disk)));
        if !has_same_disks {
            return Err(io::Error::other(format!(
                "it may have written to a local disk that {node} does not have, because {why}"
            )));
        }
        note_doubt(dir, why)
    }
}

fn refusal(participle: &str, path: &RawText, node: &str) -> io::Error {
    io::Error::other(format!(
        "it has {participle} {} on a local disk, and {node} does not have that; write to $SLURM_TMPDIR, /tmp or a \
         shared folder",
        printable(path)
    ))
}

fn printable(path: &RawText) -> String {
    path.lossy().replace(char::is_control, " ")
}

impl KnownPath {
    /// Returns each of `paths` once, or the nearest folder above it in which `look` finds an identity.
    fn nearest_of_each(paths: &[PathBuf], look: impl Fn(&Path) -> Option<FileIdentity>) -> Vec<Self> {
        let mut known = Vec::new();
        let mut seen = BTreeSet::new();
        for path in paths {
            if let Some((nearest, identity)) = path.ancestors().find_map(|entry| Some((entry, look(entry)?)))
                && seen.insert(nearest)
            {
                known.push(Self { path: nearest.into(), identity });
            }
        }
        known
    }

    fn find(&self, view: &ContainerView) -> Finding {
        // Only a path that leads into a folder makes an automounter mount it.
        #[expect(clippy::let_underscore_must_use, reason = "the access itself triggers the mount")]
        let _ = view.pin_shared(&self.path.as_path().join("entry"));
        match view.identity(self.path.as_path()) {
            Err(_) => Finding::Missing,
            Ok(found) if found.is_same_file(&self.identity) => Finding::Same,
            Ok(_) => Finding::OtherFolder,
        }
    }
}

impl WrittenFolder {
    /// Returns the nearest folder above `file` in which `look` finds an identity. A folder that is missing may have
    /// been renamed, and then still holds the job's files.
    fn nearest(file: &Path, look: impl Fn(&Path) -> Option<FileIdentity>) -> Option<Self> {
        file.ancestors().find_map(|entry| {
            let identity = look(entry.parent()?)?;
            Some(Self { file: entry.into(), has_file: look(entry).is_some(), identity })
        })
    }

    fn folder(&self) -> &Path {
        self.file.as_path().parent().unwrap_or(self.file.as_path())
    }

    fn find(&self, view: &ContainerView) -> Finding {
        match view.identity(self.folder()) {
            Err(_) => Finding::Missing,
            Ok(found) if !found.is_same_file(&self.identity) => Finding::OtherFolder,
            Ok(_) if self.has_file && view.identity(self.file.as_path()).is_err() => Finding::LacksFile,
            Ok(_) => Finding::Same,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_continues_only_where_its_folders_are() {
        // The answers are for another machine, for the same one after a drain, and for the same one in a rollback.
        let rows = [
            (Finding::Same, [true, true, true]),
            (Finding::OtherFolder, [false, false, false]),
            (Finding::LacksFile, [false, true, true]),
            (Finding::Missing, [false, false, true]),
        ];
        for (finding, expected) in rows {
            let cases = [(false, false), (true, true), (true, false)];
            assert_eq!(cases.map(|(is_same, is_latest)| finding.is_acceptable(is_same, is_latest)), expected);
        }
    }

    #[test]
    fn a_folder_that_was_renamed_counts_as_a_write_to_the_one_above() {
        let identity = FileIdentity::of(&std::fs::metadata("/").unwrap());
        let look = |path: &Path| ["/local", "/local/kept"].map(Path::new).contains(&path).then_some(identity);
        let rows = [("/local/kept/f", Some("/local/kept/f")), ("/local/tmp/a/f", Some("/local/tmp")), ("", None)];
        for (file, expected) in rows {
            let written = WrittenFolder::nearest(Path::new(file), look);
            assert_eq!(written.as_ref().map(|written| written.file.as_path()), expected.map(Path::new));
        }
        let changed = ["/local/kept", "/local/tmp/a", "/local/gone", "/private"].map(PathBuf::from);
        let known = KnownPath::nearest_of_each(&changed, look);
        let paths: Vec<&Path> = known.iter().map(|known| known.path.as_path()).collect();
        assert_eq!(paths, ["/local/kept", "/local"].map(Path::new));
    }
}
