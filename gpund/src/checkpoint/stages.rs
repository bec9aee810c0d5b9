//! Records how long each stage of saving or restoring a job took, and how many bytes it handled.
//!
//! The records are lines of JSON in the node's folder, because a job's folder is removed with its attempt.
//!
//! `dump` freezes the job and runs CRIU, `store` puts the images and private folders into the vault, and `sync` makes
//! them durable. On the next node, `fetch` unpacks them, `restore` runs CRIU, and `replicate` completes that node's own
//! copy while the job runs. `sync` and `restore` count no bytes. Chunks that were stored during the dump, or fetched
//! ahead, do not count as transferred by `store` or `fetch`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use gpun_host::log::Discard as _;
use serde::Serialize;

use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys};

const STAGES_FILE: &str = "stages.jsonl";

/// The file that [`STAGES_FILE`] replaces when it has grown beyond [`FILE_BYTES_MAX`].
const OLD_STAGES_FILE: &str = "stages.jsonl.old";
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Dump,
    Store,
    Sync,
    Fetch,
    Restore,
    Replicate,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Volume {
    /// The size of the images or files, before compression.
    pub(crate) bytes: u64,
    /// See [`super::vault::Vault::transferred_bytes`]. For a dump, it is what was written to the node's disk.
    pub(crate) transferred_bytes: u64,
}

#[derive(Serialize)]
struct StageRecord {
    job: u32,
    attempt: u32,
    stage: Stage,
    start_ms: u64,
    ms: u64,
    #[serde(flatten)]
    volume: Volume,
}

pub(crate) struct StageTimer {
    /// Unix time, so that the records of two nodes can be compared.
    pub(crate) start_ms: u64,
}

impl StageTimer {
    pub(crate) fn start() -> Self {
        Self { start_ms: Linux.now_ms() }
    }

    /// Records a stage that ends now. A failure is ignored, because no job depends on the record.
    pub(crate) fn record(self, spec: &LaunchSpec, stage: Stage, volume: Volume) {
        let start_ms = self.start_ms;
        let ms = Linux.now_ms().saturating_sub(start_ms);
        let record = StageRecord { job: spec.job_id, attempt: spec.attempt, stage, start_ms, ms, volume };
        append(spec.node_dir(), &record).log_err();
    }
}

fn append(node_dir: &Path, record: &StageRecord) -> io::Result<()> {
    let path = node_dir.join(STAGES_FILE);
    if fs::metadata(&path).is_ok_and(|metadata| metadata.len() > FILE_BYTES_MAX) {
        // Another job's process may have been quicker.
        fs::rename(&path, node_dir.join(OLD_STAGES_FILE)).log_err();
    }
    let mut line = serde_json::to_vec(record)?;
    line.push(b'\n');
    // The line is written in one call, so that the lines of several processes do not mix.
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)?.write_all(&line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stage_is_one_line_in_a_file_of_bounded_size() {
        let node = tempfile::tempdir().unwrap();
        let path = node.path().join(STAGES_FILE);
        fs::write(&path, vec![b'\n'; FILE_BYTES_MAX as usize + 1]).unwrap();
        let volume = Volume { bytes: 5, transferred_bytes: 6 };
        let record = StageRecord { job: 1, attempt: 2, stage: Stage::Store, start_ms: 3, ms: 4, volume };
        append(node.path(), &record).unwrap();
        append(node.path(), &record).unwrap();
        let line = r#"{"job":1,"attempt":2,"stage":"store","start_ms":3,"ms":4,"bytes":5,"transferred_bytes":6}"#;
        assert_eq!(fs::read_to_string(path).unwrap(), format!("{line}\n{line}\n"));
        assert!(node.path().join(OLD_STAGES_FILE).is_file());
    }
}
