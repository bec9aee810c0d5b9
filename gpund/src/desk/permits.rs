//! Stores the permits of a desk's plain jobs, and which job has used each.
//!
//! | path in the node's folder | contents |
//! | --- | --- |
//! | `permits/UID/ID/permit` | the [`JobPermit`] |
//! | `permits/UID/ID/TASK` | the [`TaskRecord`] of a task that has started |
//! | `permits/jobs/JOB` | a link to that record |
//!
//! A task has one job id, and a job id one task. So a task runs only once, and a job finds only its own checkpoints.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use gpun_host::file;
use gpun_proto::pb::JobPermit;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::launch::folder::{read_json, write_json};
use crate::sys::{ignore_not_found, text::to_hex, tree};

const PERMIT_FILE: &str = "permit";
const JOBS_FOLDER: &str = "jobs";

/// A permit is removed this long after its submission or its last start.
const KEPT_FOR: Duration = Duration::from_secs(90 * 86_400);
/// An ended job can be requeued only while the controller has it, which is usually for minutes.
const KEPT_AFTER_END: Duration = Duration::from_secs(86_400);

/// The most disk space of one account's permits.
const ACCOUNT_MAX_BYTES: u64 = 1 << 30;
/// The blocks of a permit's folder and of one task.
const OVERHEAD_BYTES: u64 = 8 << 10;

#[derive(Serialize, Deserialize)]
struct TaskRecord {
    job: u32,
    state: TaskState,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum TaskState {
    Started,
    /// Its user has requeued it, so the end of the present run does not count.
    Requeued,
    Ended,
}

pub(super) struct Permits {
    folder: PathBuf,
    /// The disk space of each account's permits. The lock also guards the tasks' records.
    bytes: Mutex<BTreeMap<u32, u64>>,
}

fn refusal(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

fn read_permit(folder: &Path) -> io::Result<JobPermit> {
    Ok(JobPermit::decode(fs::read(folder.join(PERMIT_FILE))?.as_slice())?)
}

impl Permits {
    pub(super) fn new(node_dir: &Path) -> Self {
        Self { folder: node_dir.join("permits"), bytes: Mutex::default() }
    }

    pub(super) fn is_used(&self) -> bool {
        self.bytes.lock().values().any(|bytes| *bytes > 0)
    }

    fn folder_of(&self, uid: u32, id: &[u8]) -> io::Result<PathBuf> {
        if id.len() != 16 {
            return Err(refusal("this machine starts only sealed jobs, and those that were submitted on it"));
        }
        Ok(self.folder.join(uid.to_string()).join(to_hex(id)))
    }

    fn link_of(&self, job: u32) -> PathBuf {
        self.folder.join(JOBS_FOLDER).join(job.to_string())
    }

    /// Returns the path of the record of one of an account's jobs, if that has started.
    fn record_of(&self, uid: u32, job: u32) -> Option<PathBuf> {
        let record = self.link_of(job).canonicalize().ok()?;
        (record.parent()?.parent()?.ends_with(uid.to_string())).then_some(record)
    }

    pub(super) fn add(&self, mut permit: JobPermit) -> io::Result<()> {
        let uid = permit.user.as_ref().map_or(0, |user| user.uid);
        // A training is told from others by its variables too, so it keeps all but those of its request.
        if let Some(record) = permit.resumed_job.and_then(|job| self.record_of(uid, job)) {
            let describes_request = |entry: &Vec<u8>| entry.starts_with(b"SLURM_");
            permit.environment.retain(describes_request);
            let earlier = read_permit(record.parent().unwrap_or(&record))?.environment;
            permit.environment.extend(earlier.into_iter().filter(|entry| !describes_request(entry)));
        }
        let encoded = permit.encode_to_vec();
        let folder = self.folder_of(uid, &permit.id)?;
        {
            let mut bytes = self.bytes.lock();
            let used = bytes.entry(uid).or_default();
            if *used > ACCOUNT_MAX_BYTES {
                return Err(refusal("this machine's records of your jobs take 1 GiB: try again in a day or two"));
            }
            *used += encoded.len() as u64 + OVERHEAD_BYTES;
        }
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        file::replace(&folder.join(PERMIT_FILE), &encoded, 0o600)
    }

    pub(super) fn read(&self, uid: u32, id: &[u8]) -> io::Result<JobPermit> {
        read_permit(&self.folder_of(uid, id)?).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                refusal("this machine has no record of its submission, or none of the last 90 days")
            }
            _ => error,
        })
    }

    /// Records that `job` starts a task of a permit. Fails if the task has ended, or either is taken.
    pub(super) fn start(&self, uid: u32, id: &[u8], task: u32, job: u32, has_checkpoints: bool) -> io::Result<()> {
        let _records = self.bytes.lock();
        let folder = self.folder_of(uid, id)?;
        let path = folder.join(task.to_string());
        match read_json::<TaskRecord>(&path) {
            Ok(record) if record.job != job => return Err(refusal("it has already started here as another job")),
            Ok(record) if record.state == TaskState::Ended => {
                return Err(refusal("it has already run to its end here"));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let link = self.link_of(job);
        if fs::read_link(&link).ok().as_ref() != Some(&path) {
            // Ids are used again after a cluster was restored from a backup.
            let is_open = read_json::<TaskRecord>(&link).is_ok_and(|other| other.state != TaskState::Ended);
            if is_open || has_checkpoints {
                return Err(refusal("another job of this machine has had its id"));
            }
            fs::create_dir_all(self.folder.join(JOBS_FOLDER))?;
            ignore_not_found(fs::remove_file(&link))?;
            symlink(&path, link)?;
        }
        // This renews the time of the permit's folder too.
        write_json(&path, &TaskRecord { job, state: TaskState::Started }, true)
    }

    /// Records that a job will not start again, unless its user has requeued it.
    pub(super) fn end(&self, job: u32) -> io::Result<()> {
        let _records = self.bytes.lock();
        let path = match self.link_of(job).canonicalize() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            path => path?,
        };
        if read_json::<TaskRecord>(&path)?.state == TaskState::Started {
            write_json(&path, &TaskRecord { job, state: TaskState::Ended }, true)?;
        }
        Ok(())
    }

    /// Lets one of an account's jobs start once more. Any other job is left alone.
    pub(super) fn allow_again(&self, uid: u32, job: u32) -> io::Result<()> {
        let _records = self.bytes.lock();
        let Some(path) = self.record_of(uid, job) else { return Ok(()) };
        write_json(&path, &TaskRecord { job, state: TaskState::Requeued }, true)
    }

    /// Removes the permits that are too old, and counts the others.
    pub(super) fn sweep(&self) -> io::Result<()> {
        self.sweep_at(SystemTime::now())
    }

    fn sweep_at(&self, now: SystemTime) -> io::Result<()> {
        for account in entries(&self.folder)? {
            let Some(uid) = account.file_name().and_then(|name| name.to_str()?.parse().ok()) else { continue };
            let mut bytes = 0;
            for folder in entries(&account)? {
                let age = now.duration_since(folder.metadata()?.modified()?).unwrap_or_default();
                if age > KEPT_FOR || (age > KEPT_AFTER_END && has_ended_for_good(&folder)) {
                    tree::remove(&folder)?;
                } else {
                    bytes += folder.join(PERMIT_FILE).metadata().map_or(0, |file| file.len()) + OVERHEAD_BYTES;
                }
            }
            self.bytes.lock().insert(uid, bytes);
        }
        let links = entries(&self.folder.join(JOBS_FOLDER))?;
        let _records = self.bytes.lock();
        links.iter().filter(|link| !link.exists()).try_for_each(fs::remove_file)
    }
}

fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Returns whether a permit is for one job, which has ended.
fn has_ended_for_good(folder: &Path) -> bool {
    read_json::<TaskRecord>(&folder.join("0")).is_ok_and(|record| record.state == TaskState::Ended)
        && read_permit(folder).is_ok_and(|permit| permit.tasks.is_empty())
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::User;

    use super::*;

    fn permit(id: u8, environment: &[&str]) -> JobPermit {
        let environment = environment.iter().map(|entry| entry.as_bytes().to_vec()).collect();
        JobPermit {
            id: vec![id; 16],
            user: Some(User { uid: 7, ..User::default() }),
            environment,
            ..JobPermit::default()
        }
    }

    #[test]
    fn an_ended_jobs_permit_goes_after_a_day_and_any_other_after_three_months() {
        let node = tempfile::tempdir().unwrap();
        let permits = Permits::new(node.path());
        for id in [1, 2] {
            permits.add(permit(id, &[])).unwrap();
            permits.start(7, &[id; 16], 0, id.into(), false).unwrap();
        }
        permits.end(1).unwrap();
        for (days, kept) in [(0, [true, true]), (2, [false, true]), (91, [false, false])] {
            permits.sweep_at(SystemTime::now() + Duration::from_secs(days * 86_400)).unwrap();
            assert_eq!([1, 2].map(|id| permits.read(7, &[id; 16]).is_ok()), kept, "{days}");
            assert_eq!([1, 2].map(|job| permits.link_of(job).is_symlink()), kept, "{days}");
        }
        assert_eq!(permits.bytes.lock()[&7], 0);
    }

    #[test]
    fn a_resumed_training_keeps_the_variables_that_it_had() {
        let node = tempfile::tempdir().unwrap();
        let permits = Permits::new(node.path());
        permits.add(permit(1, &["LR=1", "SLURM_JOB_NAME=a"])).unwrap();
        permits.start(7, &[1; 16], 0, 5, false).unwrap();
        permits.add(JobPermit { resumed_job: Some(5), ..permit(2, &["LR=2", "SLURM_JOB_NAME=b"]) }).unwrap();
        assert_eq!(permits.read(7, &[2; 16]).unwrap().environment, [b"SLURM_JOB_NAME=b".as_slice(), b"LR=1"]);
    }
}
