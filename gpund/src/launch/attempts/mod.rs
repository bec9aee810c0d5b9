//! What the node keeps on disk of the attempts that it holds: one folder each, `jobs/<job>.<attempt>` below the node's folder.
//!
//! The folder's own files say how far an attempt is ([`gpun_node::phase`]); beside them stands `agent.json`, a [`Record`] of what was
//! asked for and done. A folder is removed once the attempt's end is in the replicated log and the desired document does not
//! name it.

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

/// See [`Disk::answered`].
#[derive(Serialize, Deserialize)]
struct Answered {
    boot_id: String,
    said_ms: u64,
}

/// Tells this run of the machine from others.
pub(crate) fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

/// The oldest desired document that may still be obeyed.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Floor {
    as_of_ms: u64,
}

/// The node's folders.
#[derive(Clone, Debug)]
pub struct Disk {
    dir: PathBuf,
}

impl Disk {
    /// Makes the folders where they are missing.
    ///
    /// # Errors
    /// They can't be made.
    pub fn open(dir: &Path) -> io::Result<Self> {
        for name in ["jobs", "trash"] {
            DirBuilder::new().recursive(true).mode(0o700).create(dir.join(name))?;
        }
        Ok(Self { dir: dir.to_owned() })
    }

    /// The time of the oldest desired document that may still be obeyed.
    ///
    /// # Errors
    /// The file can't be read.
    pub fn floor(&self) -> io::Result<TimeMs> {
        let floor = match fs::read(self.dir.join("floor.json")) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::warn!(%error, "floor.json can't be read; older desired documents are not refused");
                Floor::default()
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Floor::default(),
            Err(error) => return Err(error),
        };
        Ok(TimeMs(floor.as_of_ms))
    }

    /// Keeps that time.
    pub fn write_floor(&self, floor: TimeMs) {
        if let Err(error) = write_json(&self.dir.join("floor.json"), &Floor { as_of_ms: floor.0 }, false) {
            tracing::error!(%error, "floor.json can't be written");
        }
    }

    /// When a controller last answered, by the boot clock, as an earlier run of the daemon kept it; none: the machine was off since.
    pub fn answered(&self) -> Option<u64> {
        let kept: Answered = serde_json::from_slice(&fs::read(self.dir.join("answered.json")).ok()?).ok()?;
        (kept.boot_id == boot_id()).then_some(kept.said_ms)
    }

    /// Keeps that.
    pub fn write_answered(&self, said_ms: u64) {
        let answered = Answered { boot_id: boot_id(), said_ms };
        if let Err(error) = write_json(&self.dir.join("answered.json"), &answered, false) {
            tracing::debug!(%error, "answered.json can't be written");
        }
    }

    /// Reads what an earlier run of the daemon left. Folders in which nothing was started are moved to the trash: their
    /// launch comes again.
    ///
    /// # Errors
    /// The folder of jobs can't be read.
    pub fn load(&self) -> io::Result<Vec<Saved>> {
        let mut found = Vec::new();
        for item in fs::read_dir(self.dir.join("jobs"))? {
            let item = item?;
            let Some(key) = item.file_name().to_str().and_then(Key::parse) else {
                tracing::warn!(path = %item.path().display(), "not a job's folder, left alone");
                continue;
            };
            match self.load_one(key) {
                Ok(Some(saved)) => found.push(saved),
                Ok(None) => drop(self.to_trash(key)?),
                Err(error) => tracing::error!(job = %key, %error, "a job's folder can't be read, left alone"),
            }
        }
        found.sort_by_key(|saved| saved.key);
        Ok(found)
    }

    fn load_one(&self, key: Key) -> io::Result<Option<Saved>> {
        let dir = self.job_dir(key);
        let exit = dir.read_exit()?;
        // It is written before the supervisor is started: without it nothing was.
        let record = match fs::read(record_path(&dir)) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::error!(job = %key, %error, "agent.json can't be read: its limits come with the next document");
                Record::default()
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        // Nor was anything where no supervisor lives and none had begun its work.
        if exit.is_none() && (record.is_none() || (!dir.shim_alive()? && !dir.is_begun())) {
            return Ok(None);
        }
        Ok(Some(Saved { key, record: record.unwrap_or_default(), exit }))
    }

    /// The folder of an attempt, there or not.
    pub fn job_dir(&self, key: Key) -> JobDir {
        JobDir::new(self.dir.join("jobs").join(key.to_string()))
    }

    /// Writes `agent.json` into the attempt's folder.
    ///
    /// # Errors
    /// It can't be written; what is in memory still holds, and only a restart would forget it.
    pub fn write_record(&self, key: Key, record: &Record) -> io::Result<()> {
        write_json(&record_path(&self.job_dir(key)), record, false)
    }

    /// Keeps the end of an attempt that no supervisor has.
    ///
    /// # Errors
    /// The folder can't be written.
    pub fn write_end(&self, key: Key, exit: &ExitRecord, record: &Record) -> io::Result<()> {
        let dir = self.job_dir(key);
        DirBuilder::new().recursive(true).mode(0o700).create(dir.path())?;
        dir.write_exit(exit)?;
        self.write_record(key, record)
    }

    /// Moves an attempt's folder to the trash, whose removal may take long or fail. Returns where it is then; `None`: it had
    /// none.
    ///
    /// # Errors
    /// It can't be moved.
    pub fn to_trash(&self, key: Key) -> io::Result<Option<PathBuf>> {
        let mut number = 0;
        loop {
            // An earlier folder of the same name may still be there.
            let aside = self.trash().join(format!("{key}-{number}"));
            match fs::rename(self.job_dir(key).path(), &aside) {
                Ok(()) => return Ok(Some(aside)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(error) if error.raw_os_error() == Some(libc::ENOTEMPTY) => number += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// The folder of what is to be removed.
    pub fn trash(&self) -> PathBuf {
        self.dir.join("trash")
    }
}

/// True once a job was told to end: it has time to do so. Containers of steps lie below their job's folder.
pub fn is_ending(dir: &JobDir) -> bool {
    let record =
        |dir: &Path| -> Option<Record> { serde_json::from_slice(&fs::read(record_path(&JobDir::new(dir))).ok()?).ok() };
    dir.path().ancestors().take(3).find_map(record).is_some_and(|record| record.done.term_ms.is_some())
}

/// Returns why the daemon has ended a job, if it has.
pub(crate) fn end_cause(dir: &JobDir) -> Option<Cause> {
    read_json::<Record>(&record_path(dir)).ok()?.done.cause
}

/// True if the controller has asked an attempt to make room for another job.
pub(crate) fn is_preempted(dir: &JobDir) -> bool {
    read_json::<Record>(&record_path(dir)).is_ok_and(|record| record.wish.leaves_s.is_some())
}

/// In the node's folder: where the daemon looks for controllers.
const DIALLED: &str = "dialled.json";

/// Keeps that for the supervisors.
pub(crate) fn write_dialled(node_dir: &Path, addresses: &[String]) {
    if let Err(error) = write_json(&node_dir.join(DIALLED), &addresses, false) {
        tracing::debug!(%error, "{DIALLED} can't be written");
    }
}

/// What the daemon has kept of the lease of an attempt.
pub(crate) struct KeptLease {
    /// See [`Disk::answered`].
    pub answered_ms: u64,
    /// See [`gpun_node::agent::Instructions::node_down_s`].
    pub node_down_s: u64,
    /// Where controllers would run.
    pub controllers: Vec<String>,
}

impl KeptLease {
    /// None for a launch that no daemon has made.
    pub(crate) fn read(dir: &JobDir) -> Option<Self> {
        let disk = Disk { dir: dir.path().ancestors().nth(2)?.to_owned() };
        Some(Self {
            answered_ms: disk.answered()?,
            node_down_s: read_json::<Record>(&record_path(dir)).ok()?.wish.node_down_s,
            controllers: read_json(&disk.dir.join(DIALLED)).unwrap_or_default(),
        })
    }
}

fn record_path(dir: &JobDir) -> PathBuf {
    dir.path().join("agent.json")
}

#[cfg(test)]
mod tests;
