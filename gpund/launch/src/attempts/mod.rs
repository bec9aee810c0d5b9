//! Stores the attempts that a node holds, each in a folder `jobs/<job>.<attempt>` below the node's folder.
//!
//! The folder's own files say how far an attempt has come ([`gpun_node::phase`]). Beside them is `agent.json`, a
//! [`Record`] of what was asked for and done. A folder is removed once the attempt's end is in the replicated log and
//! the desired document no longer lists it.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gpun_core::TimeMs;
use gpun_node::agent::{Cause, Key};
use gpun_node::ledger::{Record, Saved};
use gpun_node::phase::ExitRecord;
use serde::{Deserialize, Serialize};

use super::folder::{JobDir, read_json, write_json};
use crate::entry::JobEntry;

/// The contents of `answered.json`. See [`AttemptStore::answered`].
#[derive(Serialize, Deserialize)]
struct LastAnswer {
    boot_id: String,
    said_ms: u64,
}

/// Returns the id that distinguishes this boot of the machine from all others.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// The contents of `floor.json`. See [`AttemptStore::floor`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct DocumentFloor {
    as_of_ms: u64,
}

/// The daemon's persistent state in the node's folder.
#[derive(Clone, Debug)]
pub struct AttemptStore {
    dir: PathBuf,
}

impl AttemptStore {
    /// Opens the state in `dir`, and creates the folders that are missing.
    pub fn open(dir: &Path) -> io::Result<Self> {
        for name in ["jobs", "trash"] {
            DirBuilder::new().recursive(true).mode(0o700).create(dir.join(name))?;
        }
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the time of the oldest desired document that may still be obeyed, or 0 if none was stored.
    ///
    /// An older one may list an attempt whose folder has been removed, which would then run a second time.
    pub fn floor(&self) -> io::Result<TimeMs> {
        let floor = match fs::read(self.dir.join("floor.json")) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read floor.json; older desired documents are not refused");
                DocumentFloor::default()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => DocumentFloor::default(),
            Err(error) => return Err(error),
        };
        Ok(TimeMs(floor.as_of_ms))
    }

    /// Stores the time for [`AttemptStore::floor`]. A failure is only logged.
    pub fn write_floor(&self, floor: TimeMs) {
        if let Err(error) = write_json(&self.dir.join("floor.json"), &DocumentFloor { as_of_ms: floor.0 }, false) {
            tracing::error!(%error, "cannot write floor.json");
        }
    }

    /// Returns when a controller last answered, by the boot clock, as an earlier run of the daemon stored it. Returns
    /// `None` if the machine has been rebooted since.
    pub fn answered(&self) -> Option<u64> {
        let last: LastAnswer = read_json(&self.dir.join("answered.json")).ok()?;
        // The boot clock starts again at each boot, so a time from another one means nothing.
        (last.boot_id == boot_id()).then_some(last.said_ms)
    }

    /// Stores the time for [`AttemptStore::answered`]. A failure is only logged.
    pub fn write_answered(&self, said_ms: u64) {
        let answered = LastAnswer { boot_id: boot_id(), said_ms };
        if let Err(error) = write_json(&self.dir.join("answered.json"), &answered, false) {
            tracing::debug!(%error, "cannot write answered.json");
        }
    }

    /// Reads the attempts that an earlier run of the daemon left. Folders in which nothing was started are moved to the
    /// trash, because their launch will be sent again.
    pub fn load(&self) -> io::Result<Vec<Saved>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir.join("jobs"))? {
            let entry = entry?;
            let Some(key) = entry.file_name().to_str().and_then(Key::parse) else {
                tracing::warn!(path = %entry.path().display(), "not a job's folder; ignoring it");
                continue;
            };
            match self.load_attempt(key) {
                Ok(Some(saved)) => found.push(saved),
                Ok(None) => {
                    self.to_trash(key)?;
                }
                Err(error) => tracing::error!(job = %key, %error, "cannot read a job's folder; ignoring it"),
            }
        }
        found.sort_by_key(|saved| saved.key);
        Ok(found)
    }

    /// Reads the attempts that were started and have not ended. It changes nothing, so a daemon may be running.
    pub fn unfinished(&self) -> io::Result<Vec<Saved>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir.join("jobs"))? {
            if let Some(key) = entry?.file_name().to_str().and_then(Key::parse) {
                found.extend(self.load_attempt(key)?.filter(|saved| saved.exit.is_none()));
            }
        }
        Ok(found)
    }

    /// Reads one attempt. Returns `None` if it was never started.
    fn load_attempt(&self, key: Key) -> io::Result<Option<Saved>> {
        let dir = self.job_dir(key);
        let exit = dir.read_exit()?;
        // The record is written before the supervisor is started, so without it nothing was started.
        let record = match fs::read(record_path(&dir)) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::error!(job = %key, %error, "cannot read agent.json; the job's limits will come with the next document");
                Record::default()
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        // Nor was anything started if no supervisor is alive and none has begun its work.
        if exit.is_none() && (record.is_none() || (!dir.shim_alive()? && !dir.is_begun())) {
            return Ok(None);
        }
        Ok(Some(Saved { key, record: record.unwrap_or_default(), exit }))
    }

    /// Returns the folder of an attempt, which need not exist.
    pub fn job_dir(&self, key: Key) -> JobDir {
        JobDir::new(self.dir.join("jobs").join(key.to_string()))
    }

    /// Writes `agent.json` into the attempt's folder.
    ///
    /// # Errors
    /// The caller may carry on: the record in memory still holds, and only a restart would lose it.
    pub fn write_record(&self, key: Key, record: &Record) -> io::Result<()> {
        write_json(&record_path(&self.job_dir(key)), record, false)
    }

    /// Records the end of an attempt that has no supervisor to do so.
    pub fn write_end(&self, key: Key, exit: &ExitRecord, record: &Record) -> io::Result<()> {
        let dir = self.job_dir(key);
        DirBuilder::new().recursive(true).mode(0o700).create(dir.path())?;
        dir.write_exit(exit)?;
        self.write_record(key, record)
    }

    /// Moves an attempt's folder to the trash, because removing it may take long or fail. Returns its new path, or
    /// `None` if the attempt had no folder.
    pub fn to_trash(&self, key: Key) -> io::Result<Option<PathBuf>> {
        let mut number = 0;
        loop {
            // An earlier folder of the same name may still be there.
            let trashed = self.trash().join(format!("{key}-{number}"));
            match fs::rename(self.job_dir(key).path(), &trashed) {
                Ok(()) => return Ok(Some(trashed)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(error) if error.raw_os_error() == Some(libc::ENOTEMPTY) => number += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the folder whose contents are waiting to be removed.
    pub fn trash(&self) -> PathBuf {
        self.dir.join("trash")
    }
}

/// Returns whether a job has been told to end, and so has a grace period. `dir` may also be the folder of a step's
/// container, which is below its job's.
pub fn is_ending(dir: &JobDir) -> bool {
    enclosing_record(dir).is_some_and(|record| record.done.term_ms.is_some())
}

/// The daemon's decision to end a job.
#[derive(Clone, Copy)]
pub struct JobEnd {
    pub cause: Cause,
    /// When the job got SIGTERM, by the boot clock. `None` if it was killed without.
    pub term_ms: Option<u64>,
}

/// Returns why and when the daemon has ended a job, if it has. `dir` may also be the folder of a step's container.
pub fn job_end(dir: &JobDir) -> Option<JobEnd> {
    let done = enclosing_record(dir)?.done;
    Some(JobEnd { cause: done.cause?, term_ms: done.term_ms })
}

fn enclosing_record(dir: &JobDir) -> Option<Record> {
    dir.path().ancestors().take(3).find_map(|folder| read_record(&JobDir::new(folder)))
}

/// Returns why the daemon has ended a job, if it has.
pub fn end_cause(dir: &JobDir) -> Option<Cause> {
    read_record(dir)?.done.cause
}

/// Returns the line that tells a job's user why an attempt has ended, unless it has been written or none is needed.
pub fn end_notice(dir: &JobDir, exit: &gpun_node::phase::ExitRecord) -> Option<String> {
    let record = read_record(dir)?;
    let unsent = exit.training.as_ref().filter(|status| status.spool == Some(gpun_node::training::SpoolState::Failed));
    let why = unsent.and_then(|status| status.failure.as_ref());
    let lost = why.map(|why| lost_save_notice(exit.job_id, why).replace('{', "{brace}"));
    let lines: Vec<&str> =
        [record.end_notice(exit), lost.as_deref(), record.resume_notice(exit)].into_iter().flatten().collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the line that corrects the ranks' own message about a save which has not arrived.
pub fn lost_save_notice(job_id: u32, why: &str) -> String {
    format!("gpun: job {job_id}: the last save of its training does not count (see `gpun why {job_id}`): {why}")
}

/// Returns whether the controller has asked an attempt to make room for another job.
pub fn is_preempted(dir: &JobDir) -> bool {
    read_record(dir).is_some_and(|record| record.wish.leaves_s.is_some())
}

/// The file in the node's folder with the addresses at which the daemon looks for controllers.
const DIALLED_FILE: &str = "dialled.json";

/// Stores the controllers' addresses for the supervisors. See [`KeptLease::controllers`].
pub fn write_dialled(node_dir: &Path, addresses: &[String]) {
    if let Err(error) = write_json(&node_dir.join(DIALLED_FILE), &addresses, false) {
        tracing::debug!(%error, "cannot write {DIALLED_FILE}");
    }
}

/// The state of an attempt's lease, as the daemon has stored it.
pub struct KeptLease {
    /// See [`AttemptStore::answered`].
    pub answered_ms: u64,
    /// See [`gpun_node::agent::Instructions::node_down_s`].
    pub node_down_s: u64,
    /// The addresses at which controllers would run.
    pub controllers: Vec<String>,
}

impl KeptLease {
    /// Returns `None` for a launch that no daemon has made.
    pub fn read(dir: &JobDir) -> Option<Self> {
        let disk = AttemptStore { dir: dir.path().ancestors().nth(2)?.to_owned() };
        Some(Self {
            answered_ms: disk.answered()?,
            node_down_s: read_record(dir)?.wish.node_down_s,
            controllers: read_json(&disk.dir.join(DIALLED_FILE)).unwrap_or_default(),
        })
    }
}

/// Reads the daemon's record of an attempt. Returns `None` for a launch that no daemon has made.
pub fn read_record(dir: &JobDir) -> Option<Record> {
    read_json(&record_path(dir)).ok()
}

fn record_path(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::AgentRecord)
}

#[cfg(test)]
mod tests;
