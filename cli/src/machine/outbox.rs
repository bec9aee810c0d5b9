//! Whether a machine can leave or shut down without taking the only copy of a sealed job's files with it.

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use gpun_depot::attempt::{OUTBOX_FOLDER, WAITS_MARK};

use super::eviction::PAUSE;
use crate::out::Out;

/// How long a node may take to send what it has not tried yet.
const SENDING_WAIT: Duration = Duration::from_secs(600);

/// Returns the folders of ended attempts that a node has not sent.
fn unsent(cluster_dir: &Path, node: &str) -> Vec<PathBuf> {
    let items = fs::read_dir(cluster_dir.join("nodes").join(node).join(OUTBOX_FOLDER));
    items.into_iter().flatten().flatten().map(|item| item.path()).collect()
}

/// Waits until a running node has tried to send the files of each ended job.
pub(crate) fn wait(cluster_dir: &Path, node: &str, out: &mut Out) {
    let begun = Instant::now();
    let mut is_told = false;
    while unsent(cluster_dir, node).iter().any(|one| !one.join(WAITS_MARK).exists()) && begun.elapsed() < SENDING_WAIT {
        if !is_told && begun.elapsed() > Duration::from_secs(1) {
            out.line("Waiting until the results of ended jobs are sent.");
            out.flush();
            is_told = true;
        }
        thread::sleep(PAUSE);
    }
}

/// Fails if a node has files of ended jobs that are nowhere else.
pub(crate) fn check_empty(cluster_dir: &Path, node: &str) -> anyhow::Result<()> {
    let unsent = unsent(cluster_dir, node);
    let mut jobs: Vec<&str> = unsent.iter().filter_map(|one| one.file_name()?.to_str()?.split('.').next()).collect();
    jobs.sort_unstable();
    jobs.dedup();
    ensure!(
        jobs.is_empty(),
        "the only copy of files of job {} is on this machine, because the depot has no room or does not answer",
        jobs.join(", ")
    );
    Ok(())
}
