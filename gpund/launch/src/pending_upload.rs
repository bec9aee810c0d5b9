//! The files of a sealed job's ended attempt, while they are on their way to the depot.
//!
//! When an attempt ends, its files and output are moved into a *pending upload* in the node's outbox. The
//! attempt's own folder can then be removed and its CPUs and GPUs given to others. The pending upload stays until the
//! depot has all of it.
//!
//! | name in a pending upload | contents |
//! | --- | --- |
//! | `parcel.json` | [`UploadLabel`] |
//! | `volume/`, or else `workspace/`, `home/` and `upper/` | the job's files |
//! | `stdout`, `stderr` | its output |
//! | the name of a [`DepotOccasion`] | empty; says how the attempt ended, and its time says when |
//! | `synced`, `waits`, `abandoned` | empty; see [`UploadMark`] |
//! | `refusal` | why the last round has left files, unless the depot was away |
//! | others | the notes of [`gpun_depot::attempt`] |
//!
//! The pending upload's folder is created inside the attempt's when that starts. Packing then only renames files and
//! creates empty ones, which also works on a disk that the job has filled.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_depot::attempt::{AttemptFiles, OUTBOX_FOLDER, SealedAttempt, WAITS_MARK};
use gpun_proto::pb::DepotOccasion;
use gpund_sys::{ignore_not_found, tree, volume};
use serde::{Deserialize, Serialize};

use super::attempts::boot_id;
use super::folder::{JobDir, STREAMS, WORKSPACE, read_json, write_json};
use super::spec::LaunchSpec;
use crate::entry::JobEntry;

const LABEL_FILE: &str = "parcel.json";

const REFUSAL_FILE: &str = "refusal";

/// The ways in which an attempt ends. If a packing was repeated and left two, the first in this list counts.
const ENDINGS: [DepotOccasion; 5] = [
    DepotOccasion::Saved,
    DepotOccasion::Evicted,
    DepotOccasion::Ended,
    DepotOccasion::NotStarted,
    DepotOccasion::Rescued,
];

/// Says whose files a pending upload holds, and to which depot they are sent.
#[derive(Serialize, Deserialize)]
struct UploadLabel {
    job_id: u32,
    attempt: u32,
    uid: u32,
    depot: PathBuf,
    /// The boot of the machine in which the job ran.
    boot_id: String,
}

/// An empty file in a pending upload that records a fact about it.
#[derive(Clone, Copy)]
pub enum UploadMark {
    /// The files are known to be on disk.
    Synced,
    /// A round of sending has ended with files left over.
    Waits,
    /// All pending uploads of the node together take more of the disk than they may.
    OverLimit,
    /// The machine is shutting down.
    Shutdown,
}

impl UploadMark {
    fn file_name(self) -> &'static str {
        match self {
            Self::Synced => "synced",
            Self::Waits => WAITS_MARK,
            Self::OverLimit => "over-limit",
            Self::Shutdown => gpun_depot::turn::SHUTDOWN_MARK,
        }
    }
}

/// A pending upload's folder, whether it exists or not.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PendingUpload(PathBuf);

/// Describes a running attempt whose workspace and home lie in `files_in`: its own folder, or a checkpoint's copy.
pub fn running_attempt(dir: &JobDir, spec: &LaunchSpec, files_in: &Path) -> SealedAttempt {
    let files = attempt_files(files_in, dir.streams(), dir.entry(JobEntry::Upload));
    SealedAttempt { socket: spec.depot.clone(), job_id: spec.job_id, number: spec.attempt, uid: spec.user().0, files }
}

fn attempt_files(base: &Path, streams: [PathBuf; 2], notes: PathBuf) -> AttemptFiles {
    let files = volume::files_of(base);
    AttemptFiles { workspace: files.join(WORKSPACE), home: files.join("home"), streams, notes }
}

impl PendingUpload {
    pub fn at(path: PathBuf) -> Self {
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the pending uploads in a node's outbox.
    pub fn all(node_dir: &Path) -> Vec<Self> {
        let outbox = node_dir.join(OUTBOX_FOLDER);
        let mut uploads = Vec::new();
        let listed = fs::read_dir(&outbox).and_then(|entries| {
            for entry in entries {
                uploads.push(Self(entry?.path()));
            }
            Ok(())
        });
        if let Err(error) = ignore_not_found(listed) {
            tracing::error!(path = %outbox.display(), %error, "cannot read the outbox; results wait until it is repaired");
        }
        uploads
    }

    /// Returns whether a node's outbox is over its limit, and has a pending upload of this user.
    pub fn is_user_over_limit(node_dir: &Path, uid: u32) -> bool {
        let is_of_user = |upload: &Self| upload.label().is_ok_and(|label| label.uid == uid);
        Self::all(node_dir).iter().any(|upload| upload.has_mark(UploadMark::OverLimit) && is_of_user(upload))
    }

    pub fn clear_mark(&self, mark: UploadMark) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.0.join(mark.file_name())))
    }

    /// Returns the pending upload that an attempt has before it is packed.
    pub fn unpacked(dir: &JobDir) -> Self {
        Self(dir.entry(JobEntry::Upload))
    }

    /// Returns the pending upload that an attempt has in the outbox once it is packed.
    pub fn packed(dir: &JobDir) -> Self {
        let node_dir = dir.path().ancestors().nth(2).unwrap_or(dir.path());
        Self(node_dir.join(OUTBOX_FOLDER).join(dir.path().file_name().unwrap_or_default()))
    }

    /// Returns the folder that the attempt of a packed upload has until its end is reported.
    pub fn attempt_folder(&self) -> Option<JobDir> {
        Some(JobDir::new(self.0.ancestors().nth(2)?.join("jobs").join(self.0.file_name()?)))
    }

    /// Makes an attempt's empty pending upload and the node's outbox, unless they exist.
    pub fn prepare(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
        let upload = Self::unpacked(dir);
        if upload.is_labelled() {
            return Ok(());
        }
        let outbox = Self::packed(dir).0.with_file_name("");
        for folder in [&upload.0, &outbox] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let label = UploadLabel {
            job_id: spec.job_id,
            attempt: spec.attempt,
            uid: spec.user().0,
            depot: spec.depot.clone(),
            boot_id: boot_id(),
        };
        // A pending upload that has lost its label cannot be sent.
        write_json(&upload.0.join(LABEL_FILE), &label, true)
    }

    fn label(&self) -> io::Result<UploadLabel> {
        read_json(&self.0.join(LABEL_FILE))
    }

    pub(crate) fn is_labelled(&self) -> bool {
        self.label().is_ok()
    }

    /// Moves an attempt's files into its prepared pending upload, and that into the outbox. It can be repeated after a
    /// crash.
    pub fn pack(dir: &JobDir, occasion: DepotOccasion) -> io::Result<Self> {
        let upload = Self::unpacked(dir);
        File::create(upload.0.join(occasion.as_str_name()))?;
        if occasion != DepotOccasion::NotStarted {
            let folders = [JobEntry::Volume, JobEntry::Workspace, JobEntry::Home, JobEntry::ImageLayer]
                .map(|entry| dir.entry(entry));
            for path in folders.into_iter().chain(dir.streams()) {
                ignore_not_found(fs::rename(&path, upload.0.join(path.file_name().unwrap_or_default())))?;
            }
        }
        let mut packed = Self::packed(dir);
        // A cluster that was restored from a backup reuses job ids.
        while packed.0.exists() {
            packed.0.add_extension("again");
        }
        fs::rename(&upload.0, &packed.0)?;
        File::open(packed.0.with_file_name(""))?.sync_all()?;
        Ok(packed)
    }

    /// Returns the pending upload's files and their owner, as the depot's client needs them.
    pub fn attempt(&self) -> io::Result<SealedAttempt> {
        let label = self.label()?;
        let files = attempt_files(&self.0, STREAMS.map(|name| self.0.join(name)), self.0.clone());
        Ok(SealedAttempt { socket: label.depot, job_id: label.job_id, number: label.attempt, uid: label.uid, files })
    }

    /// Returns how the attempt ended, and the metadata of the file that says so.
    fn ending(&self) -> Option<(DepotOccasion, fs::Metadata)> {
        ENDINGS.into_iter().find_map(|ending| Some((ending, fs::metadata(self.0.join(ending.as_str_name())).ok()?)))
    }

    /// Returns how the attempt ended, for the depot. The result also shows if a reboot may have torn the files.
    pub fn occasion(&self) -> io::Result<DepotOccasion> {
        let may_be_torn = self.label()?.boot_id != boot_id() && !self.has_mark(UploadMark::Synced);
        Ok(match self.ending().map(|(ending, _)| ending) {
            Some(DepotOccasion::Ended) if may_be_torn => DepotOccasion::EndedUnsynced,
            Some(DepotOccasion::Saved | DepotOccasion::Evicted) if may_be_torn => DepotOccasion::Rescued,
            Some(ending) => ending,
            None => DepotOccasion::Rescued,
        })
    }

    /// Returns how long ago the attempt ended.
    pub fn age(&self) -> Duration {
        let metadata = self.ending().map(|(_, metadata)| metadata).or_else(|| fs::metadata(&self.0).ok());
        metadata.and_then(|metadata| metadata.modified().ok()?.elapsed().ok()).unwrap_or_default()
    }

    pub(crate) fn has_mark(&self, mark: UploadMark) -> bool {
        self.0.join(mark.file_name()).exists()
    }

    pub fn set_mark(&self, mark: UploadMark) -> io::Result<()> {
        File::create(self.0.join(mark.file_name())).map(drop)
    }

    /// Returns true if a round has ended with files left over.
    pub fn has_waited(&self) -> bool {
        self.has_mark(UploadMark::Waits)
    }

    /// Returns why the last round has left files, unless the depot was away.
    pub fn refusal(&self) -> Option<String> {
        fs::read_to_string(self.0.join(REFUSAL_FILE)).ok()
    }

    /// Sets what [`Self::refusal`] returns.
    pub fn note_refusal(&self, why: Option<&str>) -> io::Result<()> {
        let file = self.0.join(REFUSAL_FILE);
        match why {
            Some(why) => gpun_host::file::replace_unsynced(&file, why.as_bytes(), 0o600),
            None => ignore_not_found(fs::remove_file(file)),
        }
    }

    /// Flushes the files to disk, unless the machine has restarted since the job ran and it is too late for that.
    pub fn sync(&self) -> io::Result<()> {
        if !self.has_mark(UploadMark::Synced) && self.label()?.boot_id == boot_id() {
            nix::unistd::syncfs(File::open(&self.0)?)?;
            self.set_mark(UploadMark::Synced)?;
        }
        Ok(())
    }

    /// Moves the pending upload into the node's trash before removing it, so that a part of it is never taken for the
    /// whole.
    pub fn remove(&self) -> io::Result<()> {
        let node_dir = self.0.ancestors().nth(2).ok_or(io::ErrorKind::InvalidInput)?;
        let trashed = node_dir.join(format!("trash/parcel-{:x}", rand::random::<u64>()));
        fs::rename(&self.0, &trashed)?;
        volume::remove(&trashed)?;
        tree::remove(&trashed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::spec;

    #[test]
    fn files_of_before_a_restart_are_trusted_only_if_they_were_flushed() {
        use DepotOccasion::{Ended, EndedUnsynced, Evicted, Rescued};
        for (ending, is_flushed, expected) in
            [(Ended, true, Ended), (Ended, false, EndedUnsynced), (Evicted, false, Rescued)]
        {
            let node = tempfile::tempdir().unwrap();
            let dir = JobDir::new(node.path().join("jobs/7.2"));
            fs::create_dir_all(dir.workspace()).unwrap();
            fs::write(dir.workspace().join("result"), "kept").unwrap();
            PendingUpload::prepare(&dir, &spec()).unwrap();
            let upload = PendingUpload::pack(&dir, ending).unwrap();
            assert_eq!(PendingUpload::all(node.path()), std::slice::from_ref(&upload));
            assert_eq!(fs::read(upload.attempt().unwrap().files.workspace.join("result")).unwrap(), b"kept");
            assert_eq!(upload.occasion().unwrap(), ending);
            if is_flushed {
                upload.set_mark(UploadMark::Synced).unwrap();
            }
            let label = UploadLabel { boot_id: "earlier".to_owned(), ..upload.label().unwrap() };
            write_json(&upload.0.join(LABEL_FILE), &label, false).unwrap();
            upload.sync().unwrap();
            assert_eq!(upload.occasion().unwrap(), expected);
        }
    }
}
