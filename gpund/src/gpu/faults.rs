//! Records which GPUs have failed, until they work again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::guests::GuestProcesses;
use super::health::Fault;
use crate::launch::attempts::boot_id;
use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::{GpuUnit, JobGpus};
use crate::sys::ignore_not_found;

/// How long a fatal XID keeps jobs off a GPU. Drivers that report no recovery action do not tell when it is mended.
const XID_PAUSE_MS: u64 = 3_600_000;

/// The GPUs that have failed since the machine was booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GpuFaults {
    /// The kernel's id of the boot to which the faults belong.
    boot: String,
    /// The reason of each fault.
    by_uuid: BTreeMap<String, String>,
    /// When the pause after each GPU's last XID ends, by the boot clock.
    #[serde(default)]
    paused_until_ms: BTreeMap<String, u64>,
}

impl GpuFaults {
    fn file(node_dir: &Path) -> PathBuf {
        node_dir.join("gpu-faults.json")
    }

    /// Reads the faults that a node has recorded. Those of an earlier boot are dropped.
    pub(crate) fn read(node_dir: &Path) -> Self {
        let boot = boot_id();
        match read_json::<Self>(&Self::file(node_dir)) {
            Ok(faults) if faults.boot == boot => faults,
            _ => Self { boot, ..Self::default() },
        }
    }

    /// Forgets all faults, and the processes that jobs have left, so that the node offers those GPUs again.
    pub(crate) fn clear(node_dir: &Path) -> io::Result<()> {
        GuestProcesses::clear(node_dir)?;
        ignore_not_found(fs::remove_file(Self::file(node_dir)))
    }

    pub(super) fn write(&self, node_dir: &Path) -> io::Result<()> {
        write_json(&Self::file(node_dir), self, false)
    }

    /// Takes in what a sample shows. A fault lasts while the GPU has a job, whose end it explains.
    pub(super) fn update(&mut self, unit: &GpuUnit, fault: Option<Fault>, has_job: bool, now_ms: u64) {
        let uuid = &unit.uuid;
        if let Some(Fault::Xid(_)) = fault {
            self.paused_until_ms.insert(uuid.clone(), now_ms + XID_PAUSE_MS);
        }
        match fault {
            Some(fault) => drop(self.by_uuid.entry(uuid.clone()).or_insert_with(|| fault.to_string())),
            None if has_job || self.paused_until_ms.get(uuid).is_some_and(|until_ms| now_ms < *until_ms) => {}
            None => drop((self.by_uuid.remove(uuid), self.paused_until_ms.remove(uuid))),
        }
    }

    /// Returns a GPU's fault, and how it ends.
    pub(super) fn describe(&self, unit: &GpuUnit) -> Option<String> {
        let end = if self.paused_until_ms.contains_key(&unit.uuid) {
            "a reboot or its owner's `gpun resume` offers it again, and so does an hour without errors"
        } else {
            "it is offered again when it works, which may need a reset or a reboot"
        };
        Some(format!("{}; {end}", self.of(unit)?))
    }

    fn of(&self, unit: &GpuUnit) -> Option<&str> {
        self.by_uuid.get(&unit.uuid).map(String::as_str)
    }

    /// Returns why a job with these GPUs cannot stay, or `None` if none of them has failed.
    pub(crate) fn reason_to_leave(&self, given: &JobGpus) -> Option<String> {
        given.found.units.iter().find_map(|unit| Some(with_gpu(unit, self.of(unit)?)))
    }
}

/// Puts a GPU's model and address before its fault.
pub(crate) fn with_gpu(unit: &GpuUnit, fault: &str) -> String {
    format!("{} at {}: {fault}", unit.chip.name, unit.pci)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_ends_when_it_is_no_longer_seen_and_its_jobs_have_left_but_an_xid_only_after_an_hour() {
        let unit = GpuUnit::default();
        let mut faults = GpuFaults::default();
        // The minute, the sample's fault, whether a job has the GPU, and whether that is faulty afterwards.
        let rows = [
            (0, Some(Fault::Lost), true, true),
            (1, None, true, true),
            (2, None, false, false),
            (3, Some(Fault::NeedsReset), false, true),
            (4, Some(Fault::Xid(48)), false, true),
            (63, None, false, true),
            (64, None, false, false),
        ];
        for (minute, fault, has_job, expected) in rows {
            faults.update(&unit, fault, has_job, minute * 60_000);
            assert_eq!(faults.describe(&unit).is_some(), expected, "{minute}");
        }
        assert_eq!(faults, GpuFaults::default());
    }
}
