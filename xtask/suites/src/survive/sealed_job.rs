//! Follows a sealed job from the machine on which it was submitted.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::wait::wait_until;
use gpun_testkit::{Cluster, shell};
use serde_json::Value;

pub(super) struct SealedJob<'a> {
    home: &'a Cluster,
    pub id: String,
    /// The folder from which it was submitted.
    pub folder: PathBuf,
}

impl<'a> SealedJob<'a> {
    /// Runs `sbatch`, which must have `--parsable` and a working folder.
    pub(super) fn submit(home: &'a Cluster, sbatch: &mut Command) -> Result<Self> {
        let id = shell::read(sbatch)?.trim().to_owned();
        let folder = sbatch.get_current_dir().context("sbatch has no working folder")?.to_owned();
        Ok(Self { home, id, folder })
    }

    /// Returns the output that has arrived at home.
    pub(super) fn output(&self) -> String {
        let file = self.folder.join(format!("slurm-{}.out", self.id));
        String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
    }

    pub(super) fn has_ended(&self) -> Result<bool> {
        let queued = self.home.run_gpun(&["squeue", "--noheader", "--format=%i"])?;
        Ok(!queued.lines().any(|id| id == self.id))
    }

    fn why(&self) -> Result<Value> {
        let mut answer: Value = serde_json::from_str(&self.home.run_gpun(&["why", "--json", &self.id])?)?;
        Ok(answer["jobs"][0].take())
    }

    pub(super) fn last_move(&self) -> Result<Value> {
        Ok(self.why()?["last_move"].take())
    }

    /// Waits until `is_done` holds, and fails if the job ends first. `what` says what the job is to do.
    pub(super) fn wait_until(&self, what: &str, mut is_done: impl FnMut() -> bool) -> Result<()> {
        wait_until(&format!("job {} {what}", self.id), || {
            let has_ended = self.has_ended()?;
            if is_done() {
                return Ok(Some(()));
            }
            ensure!(!has_ended, "job {} has ended early:\n{}", self.id, self.output());
            Ok(None)
        })
    }

    pub(super) fn wait_until_completed(&self) -> Result<()> {
        wait_until(&format!("job {} ends", self.id), || Ok(self.has_ended()?.then_some(())))?;
        let why = self.why()?;
        ensure!(why["state"] == "COMPLETED", "job {} has not completed: {}\n{}", self.id, why["text"], self.output());
        Ok(())
    }
}
