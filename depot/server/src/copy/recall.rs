//! Fetches from the copy what the depot's folder lacks, while the depot serves.
//!
//! A request that needs a user's file or a job's folder fetches it at once, and the rest follows in the background. A
//! recall only adds files. Where the folder and the copy both have a job's record, the one that is further counts
//! ([`JobFiles::is_behind`]). So a recall may be repeated, or follow a time in which the copy could not be reached.

use std::{
    collections::{BTreeMap, HashSet},
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use gpun_core::Digest;
use parking_lot::Mutex;

use super::{
    layout::{CopiedObject, key_of},
    reader::CopyAccess,
    remote::{Remote, in_parallel},
};
use crate::{
    Depot,
    files::if_found,
    jobs::{JobFiles, JobKey, RECORD_FILE},
    store::BlobStore,
};

/// A store's means to fetch from the copy.
#[derive(Default)]
pub struct Recall {
    /// The recall that is under way, if there is one.
    run: Mutex<Option<Arc<RecallRun>>>,
    pub(super) access: Mutex<CopyAccess>,
    /// When a single file last could not be [read](super::reader).
    pub(super) read_failed: Mutex<Option<Instant>>,
}

impl Recall {
    pub(super) fn set(&self, run: Option<Arc<RecallRun>>) {
        *self.run.lock() = run;
    }

    /// Calls `fetch` unless the recall has failed. A failure ends the recall, and the request continues without.
    fn with_run(&self, fetch: impl FnOnce(&RecallRun) -> io::Result<()>) {
        let Some(run) = self.run.lock().clone() else { return };
        if run.failure.lock().is_some() {
            return;
        }
        if let Err(error) = fetch(&run) {
            *run.failure.lock() = Some(error.to_string());
        }
    }
}

impl BlobStore {
    /// Fetches a user's file, which belongs at `path`, if only the copy has it.
    pub fn recall_file(&self, uid: u32, name: Digest, path: &Path) {
        self.recall.with_run(|run| {
            if !run.sent.contains(&(uid, name)) || path.exists() {
                return Ok(());
            }
            let key = key_of(&run.root, path)?;
            run.remote.size(key)?.map_or(Ok(()), |size| run.fetch(self, key, size))
        });
    }

    /// Fetches the contents and checkpoints that a job's `folder` lacks.
    pub fn recall_job_files(&self, job: JobKey, folder: &Path) {
        self.recall.with_run(|run| {
            let Some(stage) = run.jobs.get(&job) else { return Ok(()) };
            let mut stage = stage.lock();
            if *stage == JobStage::Listed {
                let objects: Vec<_> = run.remote.list(key_of(&run.root, folder)?).collect::<io::Result<_>>()?;
                in_parallel(objects.iter(), |(key, size)| run.fetch(self, key, *size))?;
                *stage = JobStage::HasFiles;
            }
            Ok(())
        });
    }

    /// Replaces a job's record with the copy's if that one is further. This happens once in a recall.
    pub fn recall_record(&self, job: JobKey, files: &mut JobFiles) {
        self.recall_job_files(job, &files.folder);
        self.recall.with_run(|run| {
            let Some(stage) = run.jobs.get(&job) else { return Ok(()) };
            if *stage.lock() == JobStage::HasFiles {
                run.fetch_record(self, files)?;
                *stage.lock() = JobStage::Done;
            }
            Ok(())
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobStage {
    Listed,
    HasFiles,
    Done,
}

/// A recall knows the files and jobs that the copy had at its beginning.
pub struct RecallRun {
    remote: Arc<Remote>,
    /// The depot's folder.
    root: PathBuf,
    sent: HashSet<(u32, Digest)>,
    jobs: BTreeMap<JobKey, Mutex<JobStage>>,
    failure: Mutex<Option<String>>,
}

impl RecallRun {
    /// Lists the copy, and creates the jobs' folders, by which the depot finds a user's jobs.
    pub fn begin(store: &BlobStore, remote: Arc<Remote>, root: PathBuf) -> io::Result<Self> {
        let mut run = Self { remote, root, sent: HashSet::new(), jobs: BTreeMap::new(), failure: Mutex::default() };
        let mut returned = Vec::new();
        for listed in run.remote.list("users") {
            let (key, size) = listed?;
            match CopiedObject::parse(&key) {
                Some(CopiedObject::Sent(uid, name)) => {
                    run.sent.insert((uid, name));
                }
                Some(CopiedObject::Returned) => returned.push((key, size)),
                Some(object) => run.jobs.extend(object.job().map(|job| (job, Mutex::new(JobStage::Listed)))),
                None => {}
            }
        }
        for job in run.jobs.keys() {
            DirBuilder::new().recursive(true).mode(0o700).create(job.folder(store))?;
        }
        // These small files are not read by name, so no request would fetch them.
        in_parallel(returned.iter(), |(key, size)| run.fetch(store, key, *size))?;
        Ok(run)
    }

    /// Fetches all that no request has fetched yet, the jobs first. It stops when `check_lease` fails.
    pub fn finish(&self, depot: &Depot, check_lease: &(dyn Fn() -> io::Result<()> + Sync)) -> io::Result<()> {
        for job in self.jobs.keys() {
            self.check(check_lease)?;
            // Taking a job's lock fetches its files and its record.
            depot.jobs.with(*job, |_| Ok(()))?;
        }
        in_parallel(self.remote.list("users"), |listed| {
            let (key, size) = listed?;
            if matches!(CopiedObject::parse(&key), Some(CopiedObject::Sent(..))) {
                self.check(check_lease)?;
                self.fetch(&depot.store, &key, size)?;
            }
            Ok(())
        })?;
        self.check(check_lease)?;
        depot.store.files.flush_all()?;
        for uid in depot.store.users()? {
            depot.store.count_quota(uid);
        }
        Ok(())
    }

    fn check(&self, check_lease: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        if let Some(why) = self.failure.lock().clone() {
            return Err(io::Error::other(why));
        }
        check_lease()
    }

    fn fetch(&self, store: &BlobStore, key: &str, size: u64) -> io::Result<()> {
        fetch(store, &self.remote, &self.root, key, size)
    }

    fn fetch_record(&self, store: &BlobStore, files: &mut JobFiles) -> io::Result<()> {
        let prefix = key_of(&self.root, &files.folder)?.to_owned();
        let Some(record) = self.remote.read(&format!("{prefix}/{RECORD_FILE}"))? else { return Ok(()) };
        if !files.is_behind(&record) {
            return Ok(());
        }
        files.take_copied_record(&record, |name, stream| {
            let key = format!("{prefix}/{name}");
            let Some(size) = self.remote.size(&key)? else { return Ok(()) };
            let _room = store.disk.reserve(size)?;
            self.remote.download(&key, size, stream).map(drop)
        })
    }
}

/// Fetches an object that is a file of the depot, unless the folder has it. This does not flush it.
pub(super) fn fetch(store: &BlobStore, remote: &Remote, root: &Path, key: &str, size: u64) -> io::Result<()> {
    let expected = match CopiedObject::parse(key) {
        Some(CopiedObject::Sent(_, name) | CopiedObject::Contents(_, name)) => Some(name),
        Some(CopiedObject::Returned | CopiedObject::Checkpoint(_)) => None,
        Some(CopiedObject::Record(_) | CopiedObject::Output(_)) | None => return Ok(()),
    };
    let path = root.join(key);
    // A shorter file is an earlier version, or a power cut has torn it.
    if fs::metadata(&path).is_ok_and(|metadata| metadata.len() >= size) {
        return Ok(());
    }
    let mut new = store.begin(&path, size)?;
    let Some(hash) = if_found(remote.download(key, size, &mut new))? else { return Ok(()) };
    if expected.is_some_and(|name| hash != name.0) {
        tracing::warn!(key, "a file in the depot's copy is damaged; continuing without it");
        return Ok(());
    }
    new.keep(&path)
}
