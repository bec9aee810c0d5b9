//! What `gpun doctor --gpu` has found on a node, for each model of GPU. Programs on GPUs are saved only where it has passed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use gpun_node::phase::Chip;
use serde::{Deserialize, Serialize};

use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::{Permit, Sort, Unit};

/// The first driver that restores a program on another GPU.
const DRIVER_MIN: u32 = 580;

/// How a trial ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// Not yet. It stays so if the trial takes the machine down.
    Begun,
    /// A job cannot even compute on it.
    Unusable(String),
    Failed(String),
    Passed(Permit),
}

#[derive(Debug, Serialize, Deserialize)]
struct Proof {
    chip: Chip,
    software: String,
    outcome: Outcome,
}

/// The last trial of each model.
pub(crate) struct Proofs {
    all: Vec<Proof>,
    /// Tells kernel, CRIU and gpunion from others.
    software: String,
    node_dir: PathBuf,
}

impl Proofs {
    pub(crate) fn read(node_dir: &Path, criu: Option<&Path>) -> Self {
        let kernel = nix::sys::utsname::uname().map(|names| names.release().to_string_lossy().into_owned());
        let criu = criu.and_then(|criu| fs::metadata(criu).ok()).map(|meta| (meta.len(), meta.mtime()));
        let software =
            format!("{} {:?} {}", kernel.unwrap_or_default(), criu.unwrap_or_default(), env!("CARGO_PKG_VERSION"));
        Self { all: read_json(&Self::file(node_dir)).unwrap_or_default(), software, node_dir: node_dir.to_owned() }
    }

    fn file(node_dir: &Path) -> PathBuf {
        node_dir.join(gpun_proto::folders::GPU_PROOF_FILE)
    }

    /// The file that is locked while a trial runs.
    pub(crate) fn lock_file(node_dir: &Path) -> io::Result<File> {
        File::create(Self::file(node_dir).with_extension("lock"))
    }

    /// It is on disk when this returns.
    pub(crate) fn note(&mut self, chip: &Chip, outcome: Outcome) -> io::Result<()> {
        self.all.retain(|proof| proof.chip.name != chip.name);
        self.all.push(Proof { chip: chip.clone(), software: self.software.clone(), outcome });
        self.write()
    }

    pub(crate) fn write(&self) -> io::Result<()> {
        write_json(&Self::file(&self.node_dir), &self.all, true)
    }

    fn current(&self, unit: &Unit) -> Option<&Outcome> {
        self.all
            .iter()
            .find(|proof| proof.chip == unit.chip && proof.software == self.software)
            .map(|proof| &proof.outcome)
    }

    /// True if a trial has passed, and something was updated since.
    pub(super) fn is_stale(&self, units: &[Unit]) -> bool {
        let passed = |unit: &Unit| {
            self.all
                .iter()
                .any(|proof| proof.chip.name == unit.chip.name && matches!(proof.outcome, Outcome::Passed(_)))
        };
        units.iter().any(|unit| passed(unit) && self.current(unit).is_none())
    }

    /// Whether programs on a GPU may be saved, or why not.
    pub(super) fn permit(&self, unit: &Unit) -> Result<Permit, String> {
        never_saved(unit).map_or(Ok(()), Err)?;
        match self.current(unit) {
            Some(Outcome::Passed(permit)) => Ok(*permit),
            Some(Outcome::Failed(why) | Outcome::Unusable(why)) => {
                Err(format!("`gpun doctor --gpu` has failed on its node: {why}"))
            }
            Some(Outcome::Begun) => Err("`gpun doctor --gpu` has not finished on its node".to_owned()),
            None => Err("`gpun doctor --gpu` has not passed on its node".to_owned()),
        }
    }

    /// Why no job is to get a GPU.
    pub(super) fn fault(&self, unit: &Unit) -> Option<String> {
        match self.current(unit)? {
            Outcome::Unusable(why) => Some(format!("`gpun doctor --gpu` could not use it: {why}")),
            Outcome::Begun if Self::lock_file(&self.node_dir).ok()?.try_lock().is_err() => {
                Some("`gpun doctor --gpu` is trying it".to_owned())
            }
            _ => None,
        }
    }
}

/// Why no trial could pass on a GPU.
pub(crate) fn never_saved(unit: &Unit) -> Option<String> {
    let is_old = unit
        .chip
        .driver
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok())
        .is_none_or(|major| major < DRIVER_MIN);
    match unit.sort {
        Sort::Amd => Some("AMD's GPUs have no checkpoints in containers".to_owned()),
        Sort::Mig => Some("MIG instances have no checkpoints".to_owned()),
        Sort::Virtual => Some("vGPUs have no checkpoints".to_owned()),
        Sort::Nvidia => is_old.then(|| format!("driver {} is older than {DRIVER_MIN}", unit.chip.driver)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_holds_for_one_driver_and_one_that_never_ended_has_failed() {
        let dir = tempfile::tempdir().unwrap();
        let unit =
            |driver: &str| Unit { chip: Chip { driver: driver.to_owned(), ..Chip::default() }, ..Unit::default() };
        let (gpu, updated, read) = (unit("595.1"), [unit("595.2")], || Proofs::read(dir.path(), None));
        assert!(read().permit(&gpu).unwrap_err().contains("has not passed") && !read().is_stale(&updated));
        assert!(read().permit(&unit("575.9")).unwrap_err().contains("older than 580"));

        let lock = Proofs::lock_file(dir.path()).unwrap();
        lock.lock().unwrap();
        read().note(&gpu.chip, Outcome::Begun).unwrap();
        assert!(read().fault(&gpu).is_some());
        lock.unlock().unwrap();
        assert!(read().fault(&gpu).is_none() && read().permit(&gpu).is_err() && !read().is_stale(&updated));

        let permit = Permit { bytes_s: 1, forks: true };
        read().note(&gpu.chip, Outcome::Passed(permit)).unwrap();
        assert_eq!(read().permit(&gpu), Ok(permit));
        assert!(read().permit(&updated[0]).is_err() && read().is_stale(&updated));
        assert!(Proofs::read(dir.path(), Some(Path::new("/bin/sh"))).is_stale(&[gpu]), "another CRIU");
    }
}
