//! Takes one round of one case: two periodic checkpoints and a drain, with a rewrite between each two of them.
//!
//! The figures that have targets are measured from outside, so that they mean the same for every version. The job
//! itself measures how long it stood still. Only the stages come from the nodes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use gpun_testkit::processes::memory_bytes;
use serde_json::Value;

use super::plan::Case;
use super::{processor, sync_disks};
use crate::survive::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use crate::survive::machine::{LinkSpeed, Machine};
use crate::survive::pages_job::{PagesJob, now};
use crate::survive::sampler::sample_during;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The stage in which the destination stores its own copy of a plain job's checkpoint, after the restore.
const LAST_STAGE: &str = "replicate";

pub(super) struct MoveRound {
    /// The second periodic checkpoint, if the case has one.
    pub periodic: Option<PeriodicCost>,
    /// Seconds until the drained machine is free.
    pub free_s: f64,
    /// Seconds for which the job stood still at the drain.
    pub pause_s: f64,
    /// The processor time of all machines, from the drain until its last stage has ended.
    pub processor_s: f64,
    /// The bytes that the source sent from the drain until the job ran again.
    pub sent_bytes: u64,
    pub peak: MemoryPeak,
    /// The sum of the daemons' peak memory.
    pub daemon_bytes: u64,
    pub stages: Vec<StageRecord>,
}

#[derive(Clone, Copy)]
pub(super) struct PeriodicCost {
    pub pause_s: f64,
    /// The bytes that were added to the node's vault or sent over its link, whichever are more.
    pub bytes: u64,
}

/// The destination's peak memory during a move, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct MemoryPeak {
    /// The anonymous memory of its processes, and what was added to file systems in memory.
    pub unreclaimable: u64,
    /// The sum of `unreclaimable` and the job's unpacked files, which the restore reads from the page cache if they fit
    /// there.
    pub with_images: u64,
}

/// A line of a node's `stages.jsonl`.
#[derive(Debug, PartialEq)]
pub(super) struct StageRecord {
    pub name: String,
    /// Seconds from the beginning of the drain.
    pub start_s: f64,
    pub seconds: f64,
    pub bytes: f64,
    pub transferred_bytes: f64,
}

pub(super) fn move_job(site: &MoveSite, case: Case) -> Result<MoveRound> {
    site.with_cluster(ClusterPlan { kind: case.kind, link: case.link, storage: Storage::HostDisk }, |cluster| {
        let arguments = format!("hold {} {} {}", case.mib, case.rewritten_percent, case.shm_percent);
        let job = PagesJob::start(cluster, &arguments, case.mib)?;
        let source = job.lab()?;
        let destination = cluster.other_lab(source);
        let mut periodic = None;
        if case.has_earlier_checkpoints() {
            job.checkpoint()?;
            job.rewrite()?;
            periodic = Some(measure_periodic(cluster, &job, source)?);
            job.rewrite()?;
        }

        sync_disks()?;
        let sent_before = source.sent_bytes()?;
        let shared_before = memory_bytes("/proc/meminfo", "Shmem");
        let jobs_folder = cluster.node_folder(destination).join("jobs");
        let mut peak = MemoryPeak::default();
        let processor_before = processor::seconds()?;
        let drained_at = now();
        let (pause_s, drain) = sample_during(
            SAMPLE_INTERVAL,
            || peak.sample(destination, &jobs_folder, shared_before),
            || job.pause_during(|| cluster.drain(source)),
        )?;
        let sent_bytes = source.sent_bytes()? - sent_before;
        job.check_continued(source)?;

        let stages = wait_for_stages(cluster, drained_at, Duration::from_secs_f64(10.0 + 5.0 * pause_s));
        let processor_s = processor::seconds()? - processor_before;
        let daemon_bytes = daemon_bytes(cluster);
        job.finish()?;
        Ok(MoveRound { periodic, free_s: drain.free_s, pause_s, processor_s, sent_bytes, peak, daemon_bytes, stages })
    })
}

/// Returns the sum of the daemons' peak memory.
pub(super) fn daemon_bytes(cluster: &LinkedCluster) -> u64 {
    cluster.daemons().into_iter().map(|pid| memory_bytes(&format!("/proc/{pid}/status"), "VmHWM")).sum()
}

/// Returns the pause at a drain of a plain job that has `count` files of `bytes` each in its `/tmp`.
pub(super) fn pause_with_files(site: &MoveSite, count: u64, bytes: u64) -> Result<f64> {
    let plan = ClusterPlan { kind: JobKind::Plain, link: LinkSpeed::Unshaped, storage: Storage::HostDisk };
    site.with_cluster(plan, |cluster| {
        let job = PagesJob::start(cluster, &format!("files {count} {bytes}"), (count * bytes) >> 20)?;
        let source = job.lab()?;
        sync_disks()?;
        let (pause_s, _) = job.pause_during(|| cluster.drain(source))?;
        job.check_continued(source)?;
        job.finish()?;
        Ok(pause_s)
    })
}

fn measure_periodic(cluster: &LinkedCluster, job: &PagesJob, source: &Machine) -> Result<PeriodicCost> {
    let vault = cluster.folder(source).join("vault");
    sync_disks()?;
    let stored_before = disk_bytes(&vault);
    let sent_before = source.sent_bytes()?;
    let (pause_s, ()) = job.pause_during(|| job.checkpoint())?;
    let stored = disk_bytes(&vault).saturating_sub(stored_before);
    Ok(PeriodicCost { pause_s, bytes: stored.max(source.sent_bytes()? - sent_before) })
}

impl MemoryPeak {
    /// Raises the peak to the present use. `shared_before` is the host's shared memory before the move.
    fn sample(&mut self, machine: &Machine, jobs_folder: &Path, shared_before: u64) {
        let mut unreclaimable = memory_bytes("/proc/meminfo", "Shmem").saturating_sub(shared_before);
        for pid in machine.pids() {
            unreclaimable += memory_bytes(&format!("/proc/{pid}/status"), "RssAnon");
        }
        self.unreclaimable = self.unreclaimable.max(unreclaimable);
        self.with_images = self.with_images.max(unreclaimable + disk_bytes(jobs_folder));
    }
}

/// Returns the bytes that the files below `folder` take, without their holes. Files that vanish meanwhile are skipped.
fn disk_bytes(folder: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { disk_bytes(&entry.path()) } else { metadata.blocks() * 512 };
    }
    bytes
}

/// Returns the stages of both labs since the drain. Waits at most `limit` for those that follow the restore.
fn wait_for_stages(cluster: &LinkedCluster, drained_at: f64, limit: Duration) -> Vec<StageRecord> {
    let started = Instant::now();
    loop {
        let mut stages = Vec::new();
        for lab in &cluster.network.labs {
            // Older versions do not write this file.
            let text = fs::read_to_string(cluster.node_folder(lab).join("stages.jsonl")).unwrap_or_default();
            stages.extend(parse_stages(&text, drained_at));
        }
        let is_complete = cluster.plan.kind == JobKind::Sealed || stages.iter().any(|stage| stage.name == LAST_STAGE);
        if stages.is_empty() || is_complete || started.elapsed() > limit {
            stages.sort_by(|first, second| first.start_s.total_cmp(&second.start_s));
            return stages;
        }
        thread::sleep(SAMPLE_INTERVAL);
    }
}

fn parse_stages(text: &str, drained_at: f64) -> Vec<StageRecord> {
    let records = text.lines().filter_map(|line| parse_stage(line, drained_at));
    records.filter(|stage| stage.start_s >= 0.0).collect()
}

fn parse_stage(line: &str, drained_at: f64) -> Option<StageRecord> {
    let record: Value = serde_json::from_str(line).ok()?;
    Some(StageRecord {
        name: record["stage"].as_str()?.to_owned(),
        start_s: record["start_ms"].as_f64()? / 1000.0 - drained_at,
        seconds: record["ms"].as_f64()? / 1000.0,
        bytes: record["bytes"].as_f64()?,
        transferred_bytes: record["transferred_bytes"].as_f64()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_stages_of_the_drain_are_read() {
        let text = r#"{"stage":"dump","start_ms":9000,"ms":100,"bytes":1,"transferred_bytes":0}
{"job":7,"attempt":0,"stage":"store","start_ms":10500,"ms":250,"bytes":100,"transferred_bytes":10}
{"job":7,"attempt":0,"stage":"sy"#;
        let store =
            StageRecord { name: "store".into(), start_s: 0.5, seconds: 0.25, bytes: 100.0, transferred_bytes: 10.0 };
        assert_eq!(parse_stages(text, 10.0), [store]);
    }
}
