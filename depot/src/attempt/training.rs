//! Sends a training's committed save to the depot while the job runs, and proves that all of it has arrived.

use std::{fs, io, path::Path};

use gpun_proto::pb::{DepotOccasion, file_entry::Kind};

use super::{
    AttemptFiles, SealedAttempt,
    packing::KeepPack,
    round::RunningJob,
    running::{RoundEnd, UnpausedJob},
    scan::{is_in_home_cache, shown_path_of},
    snapshot::{MissingFile, SnapshotUpload},
};
use crate::{error::DepotError, folder::OpenFolder, list, merge::JobProcesses, size, training::TRAINING_FOLDER};

/// A round is repeated if another save changes the state folder meanwhile. This is the most rounds for one save.
const ROUNDS_MAX: u32 = 3;

/// In [`AttemptFiles::notes`], only for a job with `--checkpoint=training`: the shown path of its state folder.
const TRAINING_FILE: &str = "training";

/// In [`AttemptFiles::notes`]: the number of saves that the attempt has begun to send.
const SAVE_COUNT_FILE: &str = "training-saves";

/// A training's state folder, at a place that snapshots cover.
#[derive(Debug, Clone)]
pub struct TrainingFolder {
    shown_path: Vec<u8>,
}

impl TrainingFolder {
    /// Finds the folder `state`. All three paths are those that the job sees.
    pub fn locate(state: &Path, workspace: &Path, home: &Path) -> Result<Self, DepotError> {
        match shown_path_of(state, workspace, home) {
            Some(shown_path) => Ok(Self { shown_path }),
            None => Err(not_carried()),
        }
    }

    /// Calls `read` with a path to the folder, unless it is missing, behind a link, or in a cache that no snapshot has.
    pub fn visit<T>(&self, workspace: &Path, home: &Path, read: impl FnOnce(&Path) -> T) -> io::Result<Option<T>> {
        let (top, path) = match self.shown_path.strip_prefix(b"~/") {
            Some(path) if is_in_home_cache(list::as_path(path)) => return Ok(None),
            Some(path) => (home, path),
            None => (workspace, self.shown_path.as_slice()),
        };
        Ok(OpenFolder::open(top)?.find_subfolder(path)?.map(|folder| read(&folder.path_of(b"."))))
    }

    fn sizes_in(&self, upload: &SnapshotUpload) -> impl Iterator<Item = u64> {
        let folder = list::as_path(&self.shown_path);
        let files = upload.scan.files.iter().filter(|file| file.entry.kind() == Kind::File);
        files.filter(move |file| list::as_path(&file.shown_path()).starts_with(folder)).map(|file| file.entry.size)
    }
}

fn not_carried() -> DepotError {
    let text = "its files do not leave the node; GPUN_TRAINING_STATE must name a folder in the sealed job's workspace";
    DepotError::Invalid(text.to_owned())
}

impl AttemptFiles {
    /// Notes that the job saves its training in `state`. Without this note, [`TRAINING_FOLDER`] is an ordinary folder.
    /// All paths are those that the job sees.
    pub fn note_training(&self, state: &Path, workspace: &Path, home: &Path) -> io::Result<()> {
        let shown = shown_path_of(state, workspace, home);
        self.write_note(TRAINING_FILE, shown.as_deref().unwrap_or(TRAINING_FOLDER.as_bytes()))
    }

    pub(super) fn training_state(&self) -> Option<Vec<u8>> {
        fs::read(self.notes.join(TRAINING_FILE)).ok()
    }
}

impl SealedAttempt {
    /// Checks that the attempt's last snapshot will have `folder`: no link leads to it, and it is in no cache.
    pub fn check_training_is_carried(&self, folder: &TrainingFolder) -> Result<(), DepotError> {
        folder.visit(&self.files.workspace, &self.files.home, |_| ())?.ok_or_else(not_carried)
    }

    /// Returns the number of a training's saves that this attempt has begun to send.
    pub fn training_save_count(&self) -> u64 {
        let note = fs::read_to_string(self.files.notes.join(SAVE_COUNT_FILE)).unwrap_or_default();
        note.parse().unwrap_or(0)
    }

    /// Sends the files that were copied for a checkpoint of memory, unless they would replace a newer save of the job's
    /// training. `save_count` is what [`Self::training_save_count`] returned before the copy was made.
    pub fn deposit_checkpoint_files(&self, save_count: u64) -> Result<(), DepotError> {
        let _lock = self.files.lock()?;
        if self.training_save_count() == save_count {
            self.deposit_under_lock(DepotOccasion::Checkpoint, None)?;
        }
        Ok(())
    }

    /// Like [`SealedAttempt::deposit_save`], for a job that cannot be paused.
    pub fn deposit_training(&self, folder: &TrainingFolder, processes: &JobProcesses<'_>) -> Result<(), DepotError> {
        self.deposit_save(folder, &UnpausedJob(processes), None)
    }

    /// Sends a periodic snapshot, and succeeds only if the job can start again from all that `folder` holds.
    ///
    /// The text of an error says why the save does not count.
    pub fn deposit_save(
        &self,
        folder: &TrainingFolder,
        job: &dyn RunningJob,
        keep: Option<&KeepPack<'_>>,
    ) -> Result<(), DepotError> {
        let save_count = self.training_save_count() + 1;
        self.files.write_note(SAVE_COUNT_FILE, save_count.to_string().as_bytes())?;
        for _ in 0..ROUNDS_MAX {
            let RoundEnd::Sent { upload, .. } = self.run_round(job, Some(&folder.shown_path), keep)? else {
                return Err(DepotError::Denied("the job has left its node before the save was sent".to_owned()));
            };
            match upload.first_missing_in(&folder.shown_path) {
                None if folder.sizes_in(&upload).next().is_some() => return Ok(()),
                None => return Err(not_carried()),
                Some(MissingFile::Changing) => {}
                Some(MissingFile::NoRoom) if upload.is_disk_short => {
                    return Err(DepotError::NoRoom(
                        "the depot has no room for it, because its disk is full".to_owned(),
                    ));
                }
                Some(MissingFile::NoRoom) => {
                    return Err(DepotError::NoRoom(format!(
                        "the depot has no room for its {}: your images, data and jobs share three quarters of your quota, \
                         `user_gib`, which is {}",
                        size(folder.sizes_in(&upload).fold(0, u64::saturating_add)),
                        size(upload.quota)
                    )));
                }
                Some(MissingFile::Refused(problem)) => {
                    return Err(DepotError::Invalid(format!("one of its files cannot be sent: {problem}")));
                }
            }
        }
        Err(DepotError::Invalid("its files kept changing while they were sent to the depot".to_owned()))
    }
}
