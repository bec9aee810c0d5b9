//! Follows a sealed job that prints `epoch N on GPU` after each epoch.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{Cluster, shell};
use serde_json::Value;

use super::gpu_cluster::GpuCluster;

pub(super) struct TrainingJob<'a> {
    home: &'a Cluster,
    pub id: String,
    /// The epochs that the job must train, each once.
    pub epochs: RangeInclusive<u32>,
    output_file: PathBuf,
}

/// A line `epoch N on GPU` of a job's output.
struct EpochLine {
    number: u32,
    gpu_uuid: String,
}

impl<'a> TrainingJob<'a> {
    /// Runs `sbatch`, which must have `--parsable` and a working folder.
    pub fn submit(home: &'a Cluster, sbatch: &mut Command, epochs: RangeInclusive<u32>) -> Result<Self> {
        let id = shell::read(sbatch)?.trim().to_owned();
        let folder = sbatch.get_current_dir().context("sbatch has no working folder")?;
        let output_file = folder.join(format!("slurm-{id}.out"));
        Ok(Self { home, id, epochs, output_file })
    }

    /// Drains the job's machine, and checks that the job continues on the other GPU and completes.
    pub fn drain(&self, cluster: &GpuCluster) -> Result<()> {
        self.wait_for_next_epoch()?;
        cluster.lab_of(&self.id)?.drain()?;
        self.wait_until_completed()?;
        let last_move = self.last_move()?;
        ensure!(last_move["course"] == "continues", "job {} did not continue after the drain: {last_move}", self.id);
        self.check_both_gpus_were_used()
    }

    /// Returns the output that has arrived at home.
    fn output(&self) -> String {
        fs::read_to_string(&self.output_file).unwrap_or_default()
    }

    fn epoch_lines(&self) -> Vec<EpochLine> {
        self.output().lines().filter_map(parse_epoch_line).collect()
    }

    fn has_ended(&self) -> Result<bool> {
        let queued = self.home.run_gpun(&["squeue", "--noheader", "--format=%i"])?;
        Ok(!queued.lines().any(|id| id == self.id))
    }

    fn why(&self) -> Result<Value> {
        let mut answer: Value = serde_json::from_str(&self.home.run_gpun(&["why", "--json", &self.id])?)?;
        Ok(answer["jobs"][0].take())
    }

    pub fn last_move(&self) -> Result<Value> {
        Ok(self.why()?["last_move"].take())
    }

    pub fn wait_for_next_epoch(&self) -> Result<()> {
        let epochs_before = self.epoch_lines().len();
        wait_until(&format!("job {} finishes an epoch", self.id), || {
            ensure!(!self.has_ended()?, "job {} has ended early:\n{}", self.id, self.output());
            Ok((self.epoch_lines().len() > epochs_before).then_some(()))
        })
    }

    /// Waits for the job's end, and checks that it has completed with exactly its epochs.
    pub fn wait_until_completed(&self) -> Result<()> {
        wait_until(&format!("job {} ends", self.id), || Ok(self.has_ended()?.then_some(())))?;
        let why = self.why()?;
        ensure!(why["state"] == "COMPLETED", "job {} has not completed: {}\n{}", self.id, why["text"], self.output());
        let trained: Vec<u32> = self.epoch_lines().iter().map(|line| line.number).collect();
        let expected: Vec<u32> = self.epochs.clone().collect();
        ensure!(trained == expected, "job {} has trained the epochs {trained:?} instead of {:?}", self.id, self.epochs);
        Ok(())
    }

    /// Checks by the job's own output that one process has trained on both machines.
    pub fn check_both_gpus_were_used(&self) -> Result<()> {
        let gpus: BTreeSet<String> = self.epoch_lines().into_iter().map(|line| line.gpu_uuid).collect();
        ensure!(gpus.len() == 2, "job {} has trained on {gpus:?} instead of two GPUs", self.id);
        Ok(())
    }
}

fn parse_epoch_line(line: &str) -> Option<EpochLine> {
    let (number, gpu_uuid) = line.strip_prefix("epoch ")?.split_once(" on ")?;
    Some(EpochLine { number: number.parse().ok()?, gpu_uuid: gpu_uuid.to_owned() })
}
