//! Takes into the store what releases 0.4 and 0.5 have written to `[depot] copy`, while the depot serves.
//!
//! That *copy* lies beside the store's objects. Its keys are paths below the depot's folder:
//!
//! | key | contents |
//! | --- | --- |
//! | `users/mark` | JSON with the number of the cluster |
//! | `users/UID/files/NAME`, `users/UID/returned/NAME` | see [`crate::store`] |
//! | `users/UID/jobs/JOB/note` | a job's record |
//! | `users/UID/jobs/JOB/files/NAME`, `vault/KIND/NAME` | its contents and checkpoints |
//! | `users/UID/jobs/JOB/output-…` | output that only the depot had |
//!
//! A request that needs a user's file or a job's folder fetches it at once, and the rest follows in the background. An
//! object is deleted once its file is committed. A recall only adds files, and of two records the further one counts
//! ([`JobFiles::is_behind`]). So the next leader can repeat it.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::Path,
    sync::Arc,
};

use gpun_core::Digest;
use gpun_depot::direct::PART_BYTES;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::{
    Depot,
    catalog::{Catalogs, ROOT, explain, objects::Objects},
    files::{Files, if_found},
    jobs::{JobFiles, JobKey, RECORD_FILE},
    parallel::in_parallel,
    store::BlobStore,
};

const COPY_MARK: &str = "users/mark";

/// How many sent files are committed together.
const FILES_PER_COMMIT: usize = 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopiedObject {
    Sent(Digest),
    Returned,
    /// A job's record or output.
    Record(JobKey),
    Contents(JobKey, Digest),
    Checkpoint(JobKey),
}

impl CopiedObject {
    /// Returns `None` for a key that is not the depot's. Any other is safe to use as a relative path.
    fn parse(key: &str) -> Option<Self> {
        let parts: Vec<&str> = key.split('/').collect();
        let ["users", uid, rest @ ..] = parts.as_slice() else { return None };
        let uid: u32 = uid.parse().ok()?;
        let is_plain =
            |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if !parts.iter().all(is_plain) {
            return None;
        }
        let (job, rest) = match rest {
            ["files", name] => return Some(Self::Sent(Digest::from_hex(name)?)),
            ["returned", _] => return Some(Self::Returned),
            ["jobs", job, rest @ ..] => (JobKey::parse(uid, Path::new(job))?, rest),
            _ => return None,
        };
        match rest {
            [name] if *name == RECORD_FILE || name.starts_with("output-") => Some(Self::Record(job)),
            ["files", name] => Some(Self::Contents(job, Digest::from_hex(name)?)),
            ["vault", _, _] => Some(Self::Checkpoint(job)),
            _ => None,
        }
    }

    fn job(self) -> Option<JobKey> {
        match self {
            Self::Sent(_) | Self::Returned => None,
            Self::Record(job) | Self::Contents(job, _) | Self::Checkpoint(job) => Some(job),
        }
    }
}

/// A copy, and what it had when it was opened.
pub(crate) struct ReleasedCopy {
    objects: Objects,
    listed: BTreeMap<String, (CopiedObject, u64)>,
}

impl ReleasedCopy {
    /// Returns true if this cluster has a copy beside the store.
    pub(crate) fn exists(store: &Objects, cluster: u64) -> io::Result<bool> {
        #[derive(Deserialize)]
        struct Mark {
            cluster: u64,
        }
        let bytes = if_found(store.beside().get(COPY_MARK))?.unwrap_or_default();
        Ok(serde_json::from_slice::<Mark>(&bytes).is_ok_and(|mark| mark.cluster == cluster))
    }

    pub(crate) fn missing(store: &Objects) -> io::Error {
        io::Error::other(format!(
            "{} is missing or another cluster's: check that `copy` in [depot] of gpunion.toml is mounted. If the copy \
             is lost, name an empty place as `store` instead",
            store.beside().place_of(COPY_MARK)
        ))
    }

    /// Returns `None` unless it [exists](Self::exists).
    pub(crate) fn open(store: &Objects, cluster: u64) -> io::Result<Option<Self>> {
        if !Self::exists(store, cluster)? {
            return Ok(None);
        }
        let objects = store.beside();
        let sizes = objects.sizes("users")?.into_iter();
        let listed = sizes.filter_map(|(key, size)| CopiedObject::parse(&key).map(|kind| (key, (kind, size))));
        Ok(Some(Self { listed: listed.collect(), objects }))
    }

    /// Returns true if it has the whole of a file that never changes.
    pub(crate) fn has(&self, path: &Path, size: u64) -> bool {
        self.listed.get(key_of(path)).is_some_and(|(_, copied)| *copied >= size)
    }

    fn keys_below(&self, folder: &Path) -> impl Iterator<Item = &str> + Send {
        let folder = key_of(folder);
        // `0` is the character after `/`.
        self.listed.range(format!("{folder}/")..format!("{folder}0")).map(|(key, _)| key.as_str())
    }

    fn keys_where(&self, is_wanted: fn(CopiedObject) -> bool) -> Vec<&str> {
        self.listed.iter().filter(|(_, (kind, _))| is_wanted(*kind)).map(|(key, _)| key.as_str()).collect()
    }
}

fn key_of(path: &Path) -> &str {
    path.strip_prefix(ROOT).ok().and_then(Path::to_str).unwrap_or_default()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JobStage {
    Listed,
    HasFiles,
    Done,
}

pub(crate) struct Recall {
    copy: ReleasedCopy,
    catalogs: Arc<Catalogs>,
    jobs: BTreeMap<JobKey, Mutex<JobStage>>,
}

impl Recall {
    /// Creates the jobs' folders, by which the depot finds a user's jobs.
    pub(crate) fn begin(copy: ReleasedCopy, catalogs: Arc<Catalogs>) -> io::Result<Self> {
        let jobs = copy.listed.values().filter_map(|(kind, _)| Some((kind.job()?, Mutex::new(JobStage::Listed))));
        let recall = Self { jobs: jobs.collect(), copy, catalogs };
        for job in recall.jobs.keys() {
            recall.catalogs.add_folder(&job.folder_below(Path::new(ROOT)))?;
        }
        // These small files are not read by name, so no request would fetch them.
        in_parallel(recall.copy.keys_where(|kind| kind == CopiedObject::Returned).into_iter(), |key| {
            recall.fetch(key)
        })?;
        Ok(recall)
    }

    /// Fetches all that no request has fetched yet, the jobs first, and empties the copy.
    pub(crate) fn finish(&self, depot: &Depot) -> io::Result<()> {
        for job in self.jobs.keys() {
            let folder = job.folder_below(Path::new(ROOT));
            self.fetch_job_files(*job, &folder)?;
            // Taking a job's lock fetches its record.
            depot.jobs.with(*job, |_| Ok(()))?;
            // No record may outlast its files.
            self.delete([format!("{}/{RECORD_FILE}", key_of(&folder)).as_str()])?;
            self.delete(self.copy.keys_below(&folder))?;
        }
        for keys in self.copy.keys_where(|kind| kind.job().is_none()).chunks(FILES_PER_COMMIT) {
            in_parallel(keys.iter(), |key| self.fetch(key))?;
            self.delete(keys.iter().copied())?;
        }
        self.delete([COPY_MARK])?;
        depot.store.recall.lock().take();
        depot.store.users()?.into_iter().for_each(|uid| depot.store.count_quota(uid));
        tracing::info!("the depot's store has all that its former copy had");
        Ok(())
    }

    /// Commits the files that have been fetched, and deletes these objects.
    fn delete<'a>(&self, keys: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
        self.catalogs.flush_all()?;
        self.copy.objects.delete(keys.into_iter().map(str::to_owned))
    }

    /// Returns the hash of the object, or `None` if the copy lacks it.
    fn download(&self, key: &str, to: &mut dyn Write) -> io::Result<Option<blake3::Hash>> {
        let Some(&(_, size)) = self.copy.listed.get(key) else { return Ok(None) };
        let mut hasher = blake3::Hasher::new();
        for start in (0..size).step_by(PART_BYTES as usize) {
            self.catalogs.check_open()?;
            let Some(part) = if_found(self.copy.objects.get_range(key, start..size.min(start + PART_BYTES)))? else {
                return self.catalogs.check_mark().map(|()| None);
            };
            hasher.update(&part);
            to.write_all(&part)?;
        }
        Ok(Some(hasher.finalize()))
    }

    /// Fetches an object that is a file of the depot, unless the store has that.
    fn fetch(&self, key: &str) -> io::Result<()> {
        let expected = match self.copy.listed.get(key).map(|(kind, _)| kind) {
            Some(CopiedObject::Sent(name) | CopiedObject::Contents(_, name)) => Some(name),
            Some(CopiedObject::Returned | CopiedObject::Checkpoint(_)) => None,
            Some(CopiedObject::Record(_)) | None => return Ok(()),
        };
        let path = Path::new(ROOT).join(key);
        if self.catalogs.exists(&path) {
            return Ok(());
        }
        let mut new = self.catalogs.create(&path)?;
        let Some(hash) = self.download(key, &mut new)? else { return Ok(()) };
        if expected.is_some_and(|name| hash != name.0) {
            tracing::warn!(key, "a file in the depot's former copy is damaged; continuing without it");
            return Ok(());
        }
        new.keep(&path)
    }

    fn fetch_job_files(&self, job: JobKey, folder: &Path) -> io::Result<()> {
        let fetch = || in_parallel(self.copy.keys_below(folder), |key| self.fetch(key));
        self.advance(job, [JobStage::Listed, JobStage::HasFiles], fetch)
    }

    fn fetch_record(&self, files: &mut JobFiles) -> io::Result<()> {
        let folder = key_of(&files.folder).to_owned();
        let mut record = Vec::new();
        if self.download(&format!("{folder}/{RECORD_FILE}"), &mut record)?.is_some() && files.is_behind(&record) {
            files.take_copied_record(&record, |name, stream| {
                self.download(&format!("{folder}/{name}"), stream).map(drop)
            })?;
        }
        Ok(())
    }

    /// Takes a job from one stage to the next, unless it is elsewhere.
    fn advance(&self, job: JobKey, stages: [JobStage; 2], fetch: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        if let Some(mut stage) = self.jobs.get(&job).map(Mutex::lock).filter(|stage| **stage == stages[0]) {
            fetch()?;
            *stage = stages[1];
        }
        Ok(())
    }

    /// Closes the depot, so that nothing is answered or committed that was concluded from a file's absence.
    fn give_up(&self, error: io::Error) {
        if self.catalogs.check_open().is_ok() {
            self.catalogs.close();
            let why = explain(&self.copy.objects, error);
            tracing::warn!(%why, "cannot take a file from the depot's former copy; opening the store again");
        }
    }
}

impl BlobStore {
    fn with_recall(&self, fetch: impl FnOnce(&Recall) -> io::Result<()>) {
        let recall = self.recall.lock().clone();
        if let Some(recall) = recall
            && let Err(error) = fetch(&recall)
        {
            recall.give_up(error);
        }
    }

    /// Fetches a user's file if only the copy has it.
    pub(crate) fn recall_file(&self, path: &Path) {
        self.with_recall(|recall| recall.fetch(key_of(path)));
    }

    /// Fetches the contents and checkpoints that a job's `folder` lacks.
    pub(crate) fn recall_job_files(&self, job: JobKey, folder: &Path) {
        self.with_recall(|recall| recall.fetch_job_files(job, folder));
    }

    /// Replaces a job's record with the copy's if that one is further. Its files have been fetched with its folder.
    pub(crate) fn recall_record(&self, job: JobKey, files: &mut JobFiles) {
        self.with_recall(|recall| {
            recall.advance(job, [JobStage::HasFiles, JobStage::Done], || recall.fetch_record(files))
        });
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{JobId, TimeMs};

    use super::*;

    #[test]
    fn only_the_depots_own_keys_are_known() {
        let name = Digest([0xab; 32]);
        let job = JobKey { uid: 5, id: JobId(7), submitted: TimeMs(9) };
        let rows = [
            ("users/5/files/NAME", Some(CopiedObject::Sent(name))),
            ("users/5/returned/1-2-ab", Some(CopiedObject::Returned)),
            ("users/5/jobs/7-9/note", Some(CopiedObject::Record(job))),
            ("users/5/jobs/7-9/output-1-0-12", Some(CopiedObject::Record(job))),
            ("users/5/jobs/7-9/files/NAME", Some(CopiedObject::Contents(job, name))),
            ("users/5/jobs/7-9/vault/chunks/NAME", Some(CopiedObject::Checkpoint(job))),
            ("users/5/jobs/7-9/vault/../NAME", None),
            ("users/5/jobs/7-9/note.new12", None),
            ("users/5/files/short", None),
            ("users/mark", None),
            ("chunks/ab/NAME", None),
        ];
        for (key, object) in rows {
            assert_eq!(CopiedObject::parse(&key.replace("NAME", &name.to_string())), object, "{key}");
        }
    }
}
