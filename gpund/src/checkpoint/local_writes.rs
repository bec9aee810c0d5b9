//! Keeps a job from continuing without the files that it has written to a node's local disk.
//!
//! A dump notes the identities of the folders that `write_watch` has listed, and a restore refuses a node on which they
//! are other folders. So the job continues on another node of the same machine, and on one that mounts the disk from a
//! file server. If the list is in doubt, the job continues only on the same machine, with the same disks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::held::OpenFiles;
use super::view::{ContainerView, FileIdentity, Mount};
use super::write_watch::{append_to_list, find_doubt, local_binds, note_doubt, read_list};
use crate::launch::attempts::boot_id;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::raw;
use crate::sys::text::RawText;

/// The folders on local disks in which a job had written when it was dumped.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LocalWrites {
    /// The node on which the job was dumped.
    node: String,
    /// The kernel's id of the boot during which the job was dumped.
    boot: String,
    folders: Vec<WrittenFolder>,
    doubt: Option<Doubt>,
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

/// Returns whether the mount that holds `path` is one of `binds`.
fn is_in_one_of(binds: &[&Mount], view: &ContainerView, path: &Path) -> bool {
    let holder = view.node_binds().filter(|bind| path.starts_with(&bind.destination)).last();
    holder.is_some_and(|holder| binds.iter().any(|bind| std::ptr::eq(*bind, holder)))
}

impl LocalWrites {
    /// Notes the folders in which the frozen job has closed written files, or holds some open. `root` is its `/`.
    pub(super) fn record(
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
        let why_in_doubt = find_doubt(dir, !local.is_empty())?;
        let mut files = read_list(dir)?;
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
        for file in &files {
            if let Some(written) = WrittenFolder::nearest(file, look) {
                folders.insert(written.folder().to_owned(), written);
            }
        }
        let points = local.iter().map(|bind| bind.destination.as_path());
        let doubt = why_in_doubt.map(|why| Doubt {
            why,
            disks: points.filter_map(|point| Some((RawText::from(point), look(point)?))).collect(),
        });
        Ok(Self { node: spec.node_name.clone(), boot: boot_id(), folders: folders.into_values().collect(), doubt })
    }

    /// Fails unless this node has the same folders. Those on its own disks are then listed for the job's next dump.
    pub(super) fn check(&self, dir: &JobDir, spec: &LaunchSpec, view: &ContainerView) -> io::Result<()> {
        // A sealed job writes only to its private folders, and its notes come from another lab.
        if spec.sealed.is_some() {
            return Ok(());
        }
        let is_same_machine = self.boot == boot_id();
        let node = &spec.node_name;
        let local = local_binds(dir, view)?;
        for written in &self.folders {
            let file = written.file.as_path();
            let is_local_here = is_in_one_of(&local, view, file);
            // On machines that were installed from one disk image, different folders have the same identity.
            let is_other_disk = is_local_here && !is_same_machine && self.node != *node;
            if is_other_disk || !written.find(view).is_acceptable(is_same_machine, spec.moves.is_latest) {
                return Err(io::Error::other(format!(
                    "it has written {} on a local disk, and {node} does not have that; write to $SLURM_TMPDIR, /tmp or \
                     a shared folder",
                    written.file.lossy().replace(char::is_control, " "),
                )));
            }
            if is_local_here {
                append_to_list(dir, file)?;
            }
        }
        let Some(Doubt { why, disks }) = &self.doubt else { return Ok(()) };
        let has_same_disks = is_same_machine
            && disks.iter().all(|(point, disk)| view.identity(point.as_path()).is_ok_and(|own| own.is_same_file(disk)));
        if !has_same_disks {
            return Err(io::Error::other(format!(
                "it may have written to a local disk that {node} does not have, because {why}"
            )));
        }
        note_doubt(dir, why)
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
    }
}
