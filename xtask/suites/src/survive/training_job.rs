//! Follows a sealed job that prints `epoch N on GPU` after each epoch.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::process::Command;

use anyhow::{Result, ensure};
use gpun_testkit::Cluster;

use super::gpu_cluster::GpuCluster;
use super::sealed_job::SealedJob;

pub(super) struct TrainingJob<'a> {
    pub sealed: SealedJob<'a>,
    /// The epochs that the job must train, each once.
    pub epochs: RangeInclusive<u32>,
}

/// A line `epoch N on GPU` of a job's output.
struct EpochLine {
    number: u32,
    gpu_uuid: String,
}

impl<'a> TrainingJob<'a> {
    /// Runs `sbatch`, which must have `--parsable` and a working folder.
    pub(super) fn submit(home: &'a Cluster, sbatch: &mut Command, epochs: RangeInclusive<u32>) -> Result<Self> {
        Ok(Self { sealed: SealedJob::submit(home, sbatch)?, epochs })
    }

    pub(super) fn id(&self) -> &str {
        &self.sealed.id
    }

    /// Drains the job's machine, and checks that the job continues on the other GPU and completes.
    pub(super) fn drain(&self, cluster: &GpuCluster) -> Result<()> {
        self.wait_for_next_epoch()?;
        cluster.lab_of(self.id())?.drain()?;
        self.wait_until_completed()?;
        let last_move = self.sealed.last_move()?;
        ensure!(last_move["course"] == "continues", "job {} did not continue after the drain: {last_move}", self.id());
        self.check_both_gpus_were_used()
    }

    fn epoch_lines(&self) -> Vec<EpochLine> {
        self.sealed.output().lines().filter_map(parse_epoch_line).collect()
    }

    pub(super) fn wait_for_next_epoch(&self) -> Result<()> {
        let epochs_before = self.epoch_lines().len();
        self.sealed.wait_until("finishes an epoch", || self.epoch_lines().len() > epochs_before)
    }

    /// Waits for the job's end, and checks that it has completed with exactly its epochs.
    pub(super) fn wait_until_completed(&self) -> Result<()> {
        self.sealed.wait_until_completed()?;
        let trained: Vec<u32> = self.epoch_lines().iter().map(|line| line.number).collect();
        let expected: Vec<u32> = self.epochs.clone().collect();
        ensure!(
            trained == expected,
            "job {} has trained the epochs {trained:?} instead of {:?}",
            self.id(),
            self.epochs
        );
        Ok(())
    }

    /// Checks by the job's own output that one process has trained on both machines.
    pub(super) fn check_both_gpus_were_used(&self) -> Result<()> {
        let gpus: BTreeSet<String> = self.epoch_lines().into_iter().map(|line| line.gpu_uuid).collect();
        ensure!(gpus.len() == 2, "job {} has trained on {gpus:?} instead of two GPUs", self.id());
        Ok(())
    }
}

fn parse_epoch_line(line: &str) -> Option<EpochLine> {
    let (number, gpu_uuid) = line.strip_prefix("epoch ")?.split_once(" on ")?;
    Some(EpochLine { number: number.parse().ok()?, gpu_uuid: gpu_uuid.to_owned() })
}
