//! Keeps a machine from leaving or shutting down while it has the only copy of a sealed job's files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use gpun_depot::attempt::{DUMP_FLUSHED_MARK, DUMP_WAITS_MARK, OUTBOX_FOLDER, WAITS_MARK};

use super::eviction::POLL_INTERVAL;
use crate::out::Out;

/// How long a node may take for the uploads that it has not tried yet.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The user is told about a wait that lasts longer than this.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Returns the folders of ended attempts that a node has not sent.
fn unsent_folders(cluster_dir: &Path, node: &str) -> Vec<PathBuf> {
    let outbox = cluster_dir.join("nodes").join(node).join(OUTBOX_FOLDER);
    let Ok(entries) = fs::read_dir(outbox) else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Returns whether the node has yet to try an upload. It marks the folders that have to wait after a try.
fn has_untried_uploads(cluster_dir: &Path, node: &str) -> bool {
    unsent_folders(cluster_dir, node).iter().any(|folder| !folder.join(WAITS_MARK).exists())
}

/// Waits until a running node has tried to send the files of each ended job.
pub(crate) fn wait(cluster_dir: &Path, node: &str, out: &mut Out) {
    let started = Instant::now();
    let mut is_wait_reported = false;
    while has_untried_uploads(cluster_dir, node) && started.elapsed() < UPLOAD_TIMEOUT {
        if !is_wait_reported && started.elapsed() > WAIT_NOTICE_DELAY {
            out.line("Waiting until the results of ended jobs are sent.");
            out.flush();
            is_wait_reported = true;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the sorted ids of the jobs whose results or dump have yet to go from a node to the depot.
pub(crate) fn jobs_with_unsent_work(cluster_dir: &Path, node: &str) -> Vec<String> {
    let attempts = fs::read_dir(cluster_dir.join("nodes").join(node).join("jobs")).into_iter().flatten().flatten();
    let mut unsent = unsent_folders(cluster_dir, node);
    let has_dump =
        |attempt: &PathBuf| [DUMP_FLUSHED_MARK, DUMP_WAITS_MARK].iter().any(|mark| attempt.join(mark).exists());
    unsent.extend(attempts.map(|attempt| attempt.path()).filter(has_dump));
    job_ids(&unsent)
}

/// Returns the ids of the ended jobs whose files a node has tried in vain to send.
pub(crate) fn jobs_with_waiting_files(cluster_dir: &Path, node: &str) -> Vec<String> {
    let mut unsent = unsent_folders(cluster_dir, node);
    unsent.retain(|folder| folder.join(WAITS_MARK).exists());
    job_ids(&unsent)
}

fn job_ids(folders: &[PathBuf]) -> Vec<String> {
    // A folder's name begins with the job's id and a dot.
    let ids = folders.iter().filter_map(|folder| folder.file_name()?.to_str()?.split('.').next());
    ids.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}

/// Fails if a node has files of ended jobs that exist nowhere else.
pub(crate) fn check_empty(cluster_dir: &Path, node: &str) -> anyhow::Result<()> {
    let jobs = job_ids(&unsent_folders(cluster_dir, node));
    ensure!(
        jobs.is_empty(),
        "this machine has the only copy of files of job {}, because the depot is full or not responding",
        jobs.join(", ")
    );
    Ok(())
}
