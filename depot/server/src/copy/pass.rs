//! A pass copies what is new among one user's files: first the files, then the records that name them.
//!
//! Only folders whose time has changed are listed, so a pass without news costs a few `stat` calls for each job and no
//! request to the copy.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Seek, SeekFrom},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;

use super::{
    layout::{USER_FOLDERS, is_plain_name, key_of},
    remote::in_parallel,
    session::CopySession,
};
use crate::{
    files::{if_found, read_folder},
    jobs::{JobKey, RECORD_FILE, RecordForCopy, has_attempt},
};

/// A path that changed less than this ago may change again without getting another time. Some file systems count in
/// seconds.
const TIME_RESOLUTION: Duration = Duration::from_millis(1100);

/// The facts about a user that are kept from one pass to the next.
pub struct UserMemory {
    pub(super) uid: u32,
    /// The folders and records that are in the copy, with the times that they had.
    copied: HashMap<PathBuf, SystemTime>,
    /// The hashes of the keys that the last pruning found unneeded.
    pub(super) unneeded: HashSet<blake3::Hash>,
}

impl UserMemory {
    pub fn new(uid: u32) -> Self {
        Self { uid, copied: HashMap::new(), unneeded: HashSet::new() }
    }
}

/// The files of a folder that has changed.
struct ChangedFolder {
    path: PathBuf,
    /// The job whose record may name these files.
    job: Option<JobKey>,
    names: Vec<String>,
}

/// Finds what has changed since the last pass.
struct ChangeScan<'a> {
    copied: &'a HashMap<PathBuf, SystemTime>,
    /// Replaces `copied` if the pass succeeds.
    seen: HashMap<PathBuf, SystemTime>,
    folders: Vec<ChangedFolder>,
    records: Vec<(JobKey, RecordForCopy)>,
}

impl ChangeScan<'_> {
    /// Returns false for a path that is missing, or whose present state is in the copy.
    fn has_changed(&mut self, path: &Path) -> io::Result<bool> {
        let Some(metadata) = if_found(fs::metadata(path))? else { return Ok(false) };
        let time = metadata.modified()?;
        if time.elapsed().unwrap_or_else(|ahead| ahead.duration()) > TIME_RESOLUTION {
            self.seen.insert(path.to_owned(), time);
        }
        Ok(self.copied.get(path) != Some(&time))
    }

    fn add_folder(&mut self, path: PathBuf, job: Option<JobKey>) -> io::Result<()> {
        if !self.has_changed(&path)? {
            return Ok(());
        }
        let mut names = Vec::new();
        for entry in if_found(fs::read_dir(&path))?.into_iter().flatten() {
            names.extend(entry?.file_name().into_string().ok().filter(|name| is_plain_name(name)));
        }
        self.folders.push(ChangedFolder { path, job, names });
        Ok(())
    }

    fn add_job_folders(&mut self, job: JobKey, folder: &Path) -> io::Result<()> {
        for path in read_folder(&folder.join("vault"))?.into_iter().chain([folder.join("files")]) {
            self.add_folder(path, Some(job))?;
        }
        Ok(())
    }
}

impl CopySession<'_> {
    /// Copies what is new of a user. Returns false if a job's files changed meanwhile, so that its record must wait for
    /// the next pass.
    pub fn copy_user(&self, memory: &mut UserMemory) -> io::Result<bool> {
        let mut scan =
            ChangeScan { copied: &memory.copied, seen: HashMap::new(), folders: Vec::new(), records: Vec::new() };
        self.scan_user(memory.uid, &mut scan)?;
        let ChangeScan { mut seen, folders, records, .. } = scan;
        let outdated = Mutex::new(Vec::new());
        let lacking = self.find_lacking(folders)?;
        if lacking.iter().any(|folder| !folder.names.is_empty()) || !records.is_empty() {
            self.renew_tokens()?;
            self.upload_files(&lacking, &outdated)?;
            self.remote.flush()?;
            in_parallel(records.iter(), |(job, record)| self.upload_record(*job, record, &outdated))?;
            self.remote.flush()?;
        }
        let outdated = outdated.into_inner();
        for job in &outdated {
            seen.remove(&job.folder(&self.depot.store).join(RECORD_FILE));
        }
        memory.copied = seen;
        Ok(outdated.is_empty())
    }

    fn scan_user(&self, uid: u32, scan: &mut ChangeScan<'_>) -> io::Result<()> {
        let store = &self.depot.store;
        for job in self.depot.jobs.keys_of(uid)? {
            let folder = job.folder(store);
            if !scan.has_changed(&folder.join(RECORD_FILE))? {
                scan.add_job_folders(job, &folder)?;
                continue;
            }
            // Under the job's lock, its folders have all that its record names.
            self.depot.jobs.with(job, |files| {
                scan.records.push((job, files.record_for_copy()));
                Ok(scan.add_job_folders(job, &folder)?)
            })?;
        }
        // The user's files are listed last, because the records name them too.
        for name in USER_FOLDERS {
            scan.add_folder(store.user(uid).join(name), None)?;
        }
        Ok(())
    }

    /// Leaves in each folder the names of those files that the copy lacks, or has with another size.
    fn find_lacking(&self, mut folders: Vec<ChangedFolder>) -> io::Result<Vec<ChangedFolder>> {
        in_parallel(folders.iter_mut().filter(|folder| !folder.names.is_empty()), |folder| {
            let prefix = key_of(&self.copier.root, &folder.path)?;
            let mut lacking: HashSet<String> = folder.names.drain(..).collect();
            for listed in self.remote.list(prefix) {
                let (key, size) = listed?;
                let name = key.rsplit('/').next().unwrap_or_default();
                if lacking.contains(name) && fs::metadata(folder.path.join(name)).is_ok_and(|file| file.len() == size) {
                    lacking.remove(name);
                }
            }
            folder.names.extend(lacking);
            Ok(())
        })?;
        Ok(folders)
    }

    /// Uploads the files of these folders. A job of which one has been removed is added to `outdated`.
    fn upload_files(&self, folders: &[ChangedFolder], outdated: &Mutex<Vec<JobKey>>) -> io::Result<()> {
        let files = folders.iter().flat_map(|folder| folder.names.iter().map(move |name| (folder, name)));
        in_parallel(files, |(folder, name)| {
            self.check()?;
            let path = folder.path.join(name);
            let Some(file) = if_found(File::open(&path))? else {
                let mut outdated = outdated.lock();
                if let Some(job) = folder.job.filter(|job| !outdated.contains(job)) {
                    outdated.push(job);
                }
                return Ok(());
            };
            self.remote.upload(key_of(&self.copier.root, &path)?, &file, file.metadata()?.len())
        })
    }

    /// Uploads a job's output that is only in the depot, and then its record, unless the job is or becomes `outdated`.
    fn upload_record(&self, job: JobKey, record: &RecordForCopy, outdated: &Mutex<Vec<JobKey>>) -> io::Result<()> {
        if outdated.lock().contains(&job) {
            return Ok(());
        }
        let folder = job.folder(&self.depot.store);
        let prefix = key_of(&self.copier.root, &folder)?;
        let record_key = format!("{prefix}/{RECORD_FILE}");
        // The depot begins an empty record in place of one that it has lost, and that must not replace the copy's.
        if !record.has_attempt && self.remote.read(&record_key)?.is_some_and(|copied| has_attempt(&copied)) {
            tracing::warn!(job = %job.id, "the depot has lost a job's record; reading the copy again");
            self.end_for_recall()?;
        }
        for output in &record.output {
            self.check()?;
            let key = format!("{prefix}/{}", output.name);
            let mut file = File::open(&output.stream)?;
            file.seek(SeekFrom::Start(output.offset))?;
            self.remote.upload(&key, &file, output.bytes)?;
            // Output that has come home meanwhile may have been read as zeros.
            if self.depot.jobs.with(job, |files| Ok(files.has_freed(output)))? {
                outdated.lock().push(job);
                return self.remote.delete(&key);
            }
        }
        self.check()?;
        self.remote.write(&record_key, record.bytes.clone())
    }
}
