//! Keeps a damaged record from costing a job its files.
//!
//! The job continues with an empty record, because its node may supply all again. But the damaged
//! one may have named the only copy of a result. So it is kept as `note.damaged`, and while that file exists, no content
//! that it could name is removed.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use gpun_core::Digest;
use prost::Message;

use super::{JobFiles, JobKey, RECORD_FILE, output::JOB_STREAMS, record::JobRecord};
use crate::files::{Files, read_if_present};

fn damaged_record(folder: &Path) -> PathBuf {
    folder.join(RECORD_FILE).with_extension("damaged")
}

fn modified(files: &dyn Files, path: &Path) -> io::Result<Option<SystemTime>> {
    read_if_present(path, |path| Ok(files.metadata(path)?.modified))
}

/// Reads the record in a job's folder. One that is missing or damaged counts as empty.
pub(super) fn read_record(files: &dyn Files, key: JobKey, folder: &Path) -> io::Result<JobRecord> {
    let path = folder.join(RECORD_FILE);
    let bytes = read_if_present(&path, |path| files.read(path))?;
    match bytes.as_deref() {
        Some(bytes)
            if !bytes.is_empty()
                && let Ok(record) = JobRecord::decode(bytes) =>
        {
            return Ok(record);
        }
        // A store still lists a file whose bytes it has lost.
        None if !files.read_folder(folder)?.contains(&path) => return Ok(JobRecord::default()),
        _ => {}
    }
    // A record is not flushed before the job has files in the depot, so a power cut may have torn it without harm.
    let has_files = modified(files, &folder.join("files"))?.is_some();
    let kept = damaged_record(folder);
    if has_files && modified(files, &kept)?.is_none() {
        if bytes.is_some() { files.link(&path, &kept) } else { files.write(&kept, &[]) }?;
        let path = kept.display();
        tracing::error!(job = %key.id, %path, "a job's record in the depot is damaged; keeping it and the job's files");
    }
    Ok(JobRecord::default())
}

impl JobFiles {
    /// Fails if the job's folder may hold, or need, more than its record and its streams show.
    pub(crate) fn check_whole(&self) -> io::Result<()> {
        if modified(&*self.store.files, &damaged_record(&self.folder))?.is_some() {
            let why = format!("the job's folder {} has a damaged record", self.folder.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        for number in 0..JOB_STREAMS {
            modified(&*self.store.files, &self.stream_path(number))?;
        }
        Ok(())
    }

    /// Takes the contents that a damaged record could name out of `unneeded`. Those are the ones that came before it.
    pub(super) fn spare_for_damaged_record(&self, unneeded: &mut HashSet<Digest>) -> io::Result<()> {
        let Some(record_time) = modified(&*self.store.files, &damaged_record(&self.folder))? else { return Ok(()) };
        unneeded.retain(|content| matches!(modified(&*self.store.files, &self.own_path(*content)), Ok(Some(time)) if time > record_time));
        Ok(())
    }

    /// Removes a damaged record that the copy's has replaced.
    pub(super) fn forget_damaged_record(&self) -> io::Result<()> {
        self.store.files.remove(&damaged_record(&self.folder))
    }
}
