//! Records the outcome of `gpun doctor --gpu` on a node, for each model of GPU.
//!
//! Programs on GPUs are saved only where that trial has passed with the current driver, kernel, CRIU and gpunion.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_core::gpu::BEING_TESTED;
use gpun_node::phase::Chip;
use serde::{Deserialize, Serialize};

use crate::launch::attempts::boot_id;
use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::{GpuKind, GpuUnit, SavePermit};

/// The first major version of the driver that restores a program on another GPU.
pub(crate) const DRIVER_MIN: u32 = 580;

/// The last major version of the driver that is known not to save programs on a DGX Spark.
const SPARK_DRIVER_UNFIT: u32 = 580;

/// A model that a trial could not use is tried again after this time.
const UNUSABLE_FOR: Duration = Duration::from_secs(3600);

/// How a trial ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TrialOutcome {
    /// The trial has not ended. This outcome remains if the trial takes the machine down.
    Begun,
    /// A job cannot even compute on the GPU.
    Unusable(String),
    /// Jobs can compute on the GPU, but cannot be saved.
    Failed(String),
    Passed(SavePermit),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct TrialRecord {
    chip: Chip,
    software: String,
    outcome: TrialOutcome,
    /// The boot in which the outcome was recorded.
    #[serde(default)]
    boot_id: String,
}

/// The last trial of each model.
#[derive(Clone)]
pub(crate) struct TrialResults {
    records: Vec<TrialRecord>,
    /// A fingerprint of the installed kernel, CRIU and gpunion.
    software: String,
    node_dir: PathBuf,
}

impl TrialResults {
    pub(crate) fn read(node_dir: &Path, criu: Option<&Path>) -> Self {
        let kernel = nix::sys::utsname::uname().map(|names| names.release().to_string_lossy().into_owned());
        let criu = criu.and_then(|criu| fs::metadata(criu).ok()).map(|metadata| (metadata.len(), metadata.mtime()));
        let software = format!("{} {:?} {}", kernel.unwrap_or_default(), criu.unwrap_or_default(), gpun_host::VERSION);
        Self { records: read_json(&Self::file(node_dir)).unwrap_or_default(), software, node_dir: node_dir.to_owned() }
    }

    fn file(node_dir: &Path) -> PathBuf {
        node_dir.join(gpun_host::folders::GPU_PROOF_FILE)
    }

    /// Opens the file that is locked while a trial runs.
    pub(crate) fn lock_file(node_dir: &Path) -> io::Result<File> {
        File::create(Self::file(node_dir).with_extension("lock"))
    }

    /// Replaces the outcome for a model. It is on disk when this returns.
    pub(crate) fn record(&mut self, chip: &Chip, outcome: TrialOutcome) -> io::Result<()> {
        self.records.retain(|record| record.chip.name != chip.name);
        self.records.push(TrialRecord {
            chip: chip.clone(),
            software: self.software.clone(),
            outcome,
            boot_id: boot_id(),
        });
        self.write()
    }

    pub(crate) fn write(&self) -> io::Result<()> {
        write_json(&Self::file(&self.node_dir), &self.records, true)
    }

    /// Returns the outcome of the trial with this GPU's driver and the installed software.
    fn current(&self, unit: &GpuUnit) -> Option<&TrialOutcome> {
        self.records
            .iter()
            .find(|record| record.chip == unit.chip && record.software == self.software)
            .map(|record| &record.outcome)
    }

    /// Returns whether the node should try a GPU without being asked.
    pub(super) fn is_due(&self, unit: &GpuUnit) -> bool {
        let unfinished =
            self.records.iter().find(|record| record.chip == unit.chip && record.outcome == TrialOutcome::Begun);
        match (unfinished, self.current(unit)) {
            // A trial that has ended together with its boot may have taken the machine down.
            (Some(record), _) => record.boot_id == boot_id() && !self.is_trial_running(),
            (None, None) => why_never_saved(unit).is_none(),
            (None, Some(TrialOutcome::Unusable(_))) => self.age().is_some_and(|age| age > UNUSABLE_FOR),
            (None, Some(_)) => false,
        }
    }

    fn is_trial_running(&self) -> bool {
        Self::lock_file(&self.node_dir).is_ok_and(|file| file.try_lock().is_err())
    }

    fn age(&self) -> Option<Duration> {
        fs::metadata(Self::file(&self.node_dir)).ok()?.modified().ok()?.elapsed().ok()
    }

    /// Returns the terms on which programs on a GPU may be saved, or why they may not.
    pub(super) fn permit(&self, unit: &GpuUnit) -> Result<SavePermit, String> {
        if let Some(why) = why_never_saved(unit) {
            return Err(why);
        }
        match self.current(unit) {
            Some(TrialOutcome::Passed(permit)) => Ok(*permit),
            Some(TrialOutcome::Failed(why) | TrialOutcome::Unusable(why)) => {
                Err(format!("`gpun doctor --gpu` has failed on its node: {why}"))
            }
            Some(TrialOutcome::Begun) => Err("`gpun doctor --gpu` has not finished on its node".to_owned()),
            None => Err("`gpun doctor --gpu` has not tested its node yet".to_owned()),
        }
    }

    /// Returns why no job may get a GPU: it has failed the most basic check, or a trial is running on its model.
    pub(super) fn fault(&self, unit: &GpuUnit) -> Option<String> {
        match self.current(unit)? {
            TrialOutcome::Unusable(why) => Some(format!("`gpun doctor --gpu` could not use it: {why}")),
            // A trial that was killed leaves `Begun` too, but must not keep jobs off the GPU.
            TrialOutcome::Begun if self.is_trial_running() => Some(BEING_TESTED.to_owned()),
            _ => None,
        }
    }
}

/// Returns why programs on a GPU cannot be saved whatever a trial finds, or `None` if they might be.
pub(crate) fn why_never_saved(unit: &GpuUnit) -> Option<String> {
    let driver_major = unit.chip.driver.split('.').next().and_then(|major| major.parse::<u32>().ok());
    let is_old = driver_major.is_none_or(|major| major < DRIVER_MIN);
    match unit.sort {
        GpuKind::Amd => Some("AMD GPUs do not support checkpoints in containers".to_owned()),
        GpuKind::Mig => Some("MIG instances do not support checkpoints".to_owned()),
        GpuKind::Virtual => Some("vGPUs do not support checkpoints".to_owned()),
        GpuKind::Nvidia if unit.chip.name.ends_with(" GB10") && driver_major <= Some(SPARK_DRIVER_UNFIT) => {
            Some(format!("a DGX Spark needs a later driver than {SPARK_DRIVER_UNFIT} for that"))
        }
        GpuKind::Nvidia => is_old.then(|| format!("driver {} is older than {DRIVER_MIN}", unit.chip.driver)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit(driver: &str) -> GpuUnit {
        GpuUnit { chip: Chip { driver: driver.to_owned(), ..Chip::default() }, ..GpuUnit::default() }
    }

    #[test]
    fn a_trial_holds_for_one_driver_and_one_that_never_ended_has_failed() {
        let dir = tempfile::tempdir().unwrap();
        let gpu = unit("595.1");
        let updated = unit("595.2");
        let read = || TrialResults::read(dir.path(), None);
        assert!(read().permit(&gpu).unwrap_err().contains("has not tested") && read().is_due(&gpu));
        assert!(
            read().permit(&unit("575.9")).unwrap_err().contains("older than 580") && !read().is_due(&unit("575.9"))
        );

        let lock = TrialResults::lock_file(dir.path()).unwrap();
        lock.lock().unwrap();
        read().record(&gpu.chip, TrialOutcome::Begun).unwrap();
        assert!(read().fault(&gpu).is_some() && !read().is_due(&gpu));
        lock.unlock().unwrap();
        assert!(read().fault(&gpu).is_none() && read().permit(&gpu).is_err());

        let permit = SavePermit { bytes_s: 1, forks: true };
        read().record(&gpu.chip, TrialOutcome::Passed(permit)).unwrap();
        assert!(read().permit(&gpu) == Ok(permit) && !read().is_due(&gpu));
        assert!(read().permit(&updated).is_err() && read().is_due(&updated));
        assert!(TrialResults::read(dir.path(), Some(Path::new("/bin/sh"))).is_due(&gpu), "another CRIU");
    }

    #[test]
    fn a_trial_that_may_have_hung_the_machine_is_repeated_only_with_another_driver() {
        let dir = tempfile::tempdir().unwrap();
        let gpu = unit("595.1");
        let mut results = TrialResults::read(dir.path(), None);
        results.record(&gpu.chip, TrialOutcome::Begun).unwrap();
        assert!(results.is_due(&gpu), "the trial was merely killed");
        results.records[0].boot_id = "an earlier one".to_owned();
        results.software = "a later release".to_owned();
        assert!(!results.is_due(&gpu) && results.is_due(&unit("595.2")));
    }

    #[test]
    fn a_model_that_could_not_be_used_is_tried_again_later() {
        let dir = tempfile::tempdir().unwrap();
        let gpu = GpuUnit::default();
        let mut results = TrialResults::read(dir.path(), None);
        results.record(&gpu.chip, TrialOutcome::Unusable("802".to_owned())).unwrap();
        assert!(!results.is_due(&gpu));
        File::open(TrialResults::file(dir.path())).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(results.is_due(&gpu));
    }

    #[test]
    fn a_dgx_spark_needs_a_later_driver() {
        for (driver, is_refused) in [("580.142", true), ("590.1", false)] {
            let chip = Chip { name: "NVIDIA GB10".to_owned(), driver: driver.to_owned(), ..Chip::default() };
            assert_eq!(why_never_saved(&GpuUnit { chip, ..GpuUnit::default() }).is_some(), is_refused);
        }
    }
}
