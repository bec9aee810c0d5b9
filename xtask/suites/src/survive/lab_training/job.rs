//! Follows a training that prints a line after each step, which begins with `step` and ends with a value.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use super::super::linked_cluster::LinkedCluster;
use super::super::machine::Machine;
use super::super::pages_job::sbatch_command;
use super::super::training::{RESUMED_PHRASE, numbers_after};

/// Asking the controller at every poll would slow down what is measured.
const POLLS_PER_QUERY: u32 = 20;

pub(super) struct LabJob<'a> {
    cluster: &'a LinkedCluster<'a>,
    pub id: String,
}

impl<'a> LabJob<'a> {
    pub(super) fn submit(cluster: &'a LinkedCluster<'a>, options: &[&str], script: &str) -> Result<Self> {
        let mut sbatch = sbatch_command(cluster);
        sbatch.args(["--parsable", "--exclude=home", "--output=%j.out", "--error=%j.err"]).args(options);
        sbatch.arg(format!("--wrap=set -e; export OMP_NUM_THREADS=1 PYTHONDONTWRITEBYTECODE=1\n{script}"));
        Ok(Self { cluster, id: shell::read(&mut sbatch)?.trim().to_owned() })
    }

    /// Returns the job's file with this extension. A missing file counts as empty.
    fn read(&self, extension: &str) -> String {
        let path = self.cluster.work_folder().join(&self.id).with_extension(extension);
        String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
    }

    pub(super) fn output(&self) -> String {
        self.read("out")
    }

    /// Returns the value of each step so far.
    pub(super) fn values(&self) -> Vec<f64> {
        let output = self.output();
        let steps = output.split_inclusive('\n').filter_map(|line| line.strip_prefix("step ")?.strip_suffix('\n'));
        steps.filter_map(|step| step.rsplit(' ').next()?.parse().ok()).collect()
    }

    pub(super) fn resumed_steps(&self) -> Vec<usize> {
        numbers_after(&self.read("err"), RESUMED_PHRASE)
    }

    fn field(&self, format: &str) -> Result<String> {
        Ok(self.cluster.run_at_home(&["squeue", "-h", "-t", "all", "-o", format, "-j", &self.id])?.trim().to_owned())
    }

    /// Returns the lab that runs the job's script.
    pub(super) fn first_lab(&self) -> Result<&'a Machine> {
        let name = self.field("%B")?;
        self.cluster.network.labs.iter().find(|lab| lab.name == name).with_context(|| format!("{name} is no lab"))
    }

    fn has_ended(&self) -> Result<bool> {
        Ok(self.cluster.run_at_home(&["squeue", "--noheader"])?.is_empty())
    }

    /// Waits until the values of the steps satisfy `is_far_enough`. Fails if the job ends.
    pub(super) fn wait_for_steps(&self, is_far_enough: impl Fn(&[f64]) -> bool) -> Result<()> {
        let mut polls: u32 = 0;
        wait_until("the training takes steps", || {
            polls += 1;
            if polls.is_multiple_of(POLLS_PER_QUERY) {
                ensure!(!self.has_ended()?, "job {} has ended early:\n{}", self.id, self.read("err"));
            }
            Ok(is_far_enough(&self.values()).then_some(()))
        })
    }

    /// Waits until the job has completed, and returns its line `result`.
    pub(super) fn finish(&self) -> Result<String> {
        wait_until("the training ends", || Ok(self.has_ended()?.then_some(())))?;
        ensure!(self.field("%T")? == "COMPLETED", "job {} has failed:\n{}", self.id, self.read("err"));
        self.output().lines().find(|line| line.starts_with("result ")).map(str::to_owned).context("it has no result")
    }
}
