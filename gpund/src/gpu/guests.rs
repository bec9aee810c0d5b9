//! Remembers which processes on each GPU were seen in a job, and notices those that the driver lists after its end.
//!
//! Such a process may still hold memory, so its GPU is withheld while it is listed. Drivers also list dead processes
//! that never were a job's; those do not count.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::sample::GpuSample;
use crate::launch::attempts::boot_id;
use crate::launch::folder::{read_json, write_json};
use crate::sys::ignore_not_found;

/// A process is left over once this many samples after its job's end list it. The first may be older than the end.
/// They must fit into [`super::sample::EMPTY_TIMEOUT`], so that the GPU is withheld before the job's end is reported.
const LEFT_OVER_SAMPLES: u8 = 2;

/// The pids of each job that has a certain GPU, by job id.
pub(super) type JobPids<'a> = BTreeMap<u32, &'a [i32]>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct GuestProcess {
    job_id: u32,
    samples_after_end: u8,
}

/// The jobs' processes that the driver lists. The monitor keeps them in a file, which supervisors read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GuestProcesses {
    /// The kernel's id of the boot to which the pids belong.
    boot: String,
    by_uuid: BTreeMap<String, BTreeMap<i32, GuestProcess>>,
}

impl GuestProcesses {
    fn file(node_dir: &Path) -> PathBuf {
        node_dir.join("gpu-guests.json")
    }

    /// Reads the processes that a node has seen. Those of an earlier boot are dropped.
    pub(super) fn read(node_dir: &Path) -> Self {
        let boot = boot_id();
        match read_json::<Self>(&Self::file(node_dir)) {
            Ok(guests) if guests.boot == boot => guests,
            _ => Self { boot, by_uuid: BTreeMap::new() },
        }
    }

    pub(super) fn write(&self, node_dir: &Path) -> io::Result<()> {
        write_json(&Self::file(node_dir), self, false)
    }

    /// Forgets all processes. The next sample adds those of running jobs again.
    pub(super) fn clear(node_dir: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_file(Self::file(node_dir)))
    }

    /// Adds what a sample of one GPU shows. A job without pids has ended.
    pub(super) fn update(&mut self, uuid: &str, sample: &GpuSample, jobs: &JobPids<'_>) {
        let Some(listed) = &sample.processes else { return };
        let mut seen = self.by_uuid.remove(uuid).unwrap_or_default();
        seen.retain(|pid, _| listed.contains_key(pid));
        for process in seen.values_mut() {
            let has_job_ended = jobs.get(&process.job_id).is_none_or(|pids| pids.is_empty());
            if has_job_ended && process.samples_after_end < LEFT_OVER_SAMPLES {
                process.samples_after_end += 1;
            }
        }
        for (job_id, pids) in jobs {
            for pid in pids.iter().filter(|pid| listed.contains_key(*pid)) {
                seen.insert(*pid, GuestProcess { job_id: *job_id, samples_after_end: 0 });
            }
        }
        if !seen.is_empty() {
            self.by_uuid.insert(uuid.to_owned(), seen);
        }
    }

    /// Returns whether a process of any job is listed on a GPU.
    pub(super) fn has_any_on(&self, uuid: &str) -> bool {
        self.by_uuid.contains_key(uuid)
    }

    /// Returns the listed pids of a job, on all GPUs.
    pub(super) fn pids_of(&self, job_id: u32) -> Vec<i32> {
        let all = self.by_uuid.values().flatten();
        all.filter(|(_, process)| process.job_id == job_id).map(|(pid, _)| *pid).collect()
    }

    /// Returns why a GPU is withheld, if a job that has ended has left a process on it.
    pub(super) fn leftover(&self, uuid: &str) -> Option<String> {
        let seen = self.by_uuid.get(uuid)?;
        let (pid, process) = seen.iter().find(|(_, process)| process.samples_after_end >= LEFT_OVER_SAMPLES)?;
        Some(format!("process {pid} of job {} is still on it", process.job_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::sample::GpuProcess;

    #[test]
    fn only_a_process_that_was_seen_in_a_job_withholds_its_gpu_and_only_while_it_is_listed() {
        // Each row is a sample: the listed pids, those of job 7, and whether the GPU is withheld. 99 was never a job's.
        let rows: [(&[i32], &[i32], bool); 8] = [
            (&[99], &[], false),
            (&[99, 11], &[10, 11], false),
            (&[99, 11], &[10], false),
            (&[99, 11], &[10], false),
            (&[99, 11], &[], false),
            (&[99, 11], &[], true),
            (&[99, 11], &[], true),
            (&[99], &[], false),
        ];
        let mut guests = GuestProcesses::default();
        for (nth, (listed, pids, is_withheld)) in rows.into_iter().enumerate() {
            let processes = Some(listed.iter().map(|pid| (*pid, GpuProcess::default())).collect());
            guests.update("GPU-a", &GpuSample { processes, ..GpuSample::default() }, &JobPids::from([(7, pids)]));
            let expected = is_withheld.then_some("process 11 of job 7 is still on it");
            assert_eq!(guests.leftover("GPU-a").as_deref(), expected, "sample {nth}");
            assert_eq!(guests.pids_of(7), &listed[1..], "sample {nth}");
            assert_eq!(guests.leftover("GPU-b"), None);
        }
    }
}
