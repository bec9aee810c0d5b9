//! Finds, offers and watches a node's GPUs (ADR 0012). `checkpoint::gpu` saves the programs on them.
//!
//! A driver may hang or crash the process that calls it. So NVIDIA's libraries are loaded only by child processes with
//! a deadline. Each is started as `gpund-shim gpu WHAT PATH`, which calls [`run`].

pub(crate) mod account;
mod amd;
mod exclusive;
pub(crate) mod faults;
mod features;
mod guests;
mod health;
pub(crate) mod meter;
pub mod monitor;
pub(crate) mod nvidia;
mod offer;
mod others;
mod own_trial;
pub(crate) mod probe;
pub(crate) mod program;
pub(crate) mod proof;
pub mod redetect;
mod sample;
pub(crate) mod slice;
mod split;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::launch::folder::{JobDir, read_json};
use crate::launch::gpus::{GpuSet, GpuUnit};
use crate::launch::shim_mode::ShimMode;
use crate::sys::device::Device;
use crate::sys::raw::die_with_parent;

pub use offer::NodeGpus;
pub(crate) use sample::{GpuSample, Sampler};

/// Carries out `gpund-shim gpu WHAT PATH`.
///
/// - `find ROOT` prints the GPUs below that folder as JSON.
/// - `probe ROOT` prints as JSON why CUDA does not work, if it does not.
/// - `sample LIST` prints a sample of each GPU in that file, and `watch LIST` does so for ever.
/// - `empty JOB_FOLDER` waits until the driver has forgotten the job's processes.
/// - `limit JOB_FOLDER` asks the driver to hold the job to its slices.
/// - `compute MIB` and `fork MIB` run the test program of `gpun doctor --gpu`.
pub fn run(what: &str, path: &Path) -> io::Result<()> {
    /// The time between two samples, unless the driver reports an error.
    const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
    match what {
        "find" => Ok(serde_json::to_writer(io::stdout(), &find(path))?),
        "probe" => probe::run(path),
        "sample" => Ok(serde_json::to_writer(io::stdout(), &Sampler::open(&read_json(path)?)?.sample())?),
        "watch" => {
            let found = read_json(path)?;
            let sampler = Sampler::open(&found)?;
            sampler.watch(SAMPLE_INTERVAL, |sample| writeln!(io::stdout(), "{}", serde_json::to_string(sample)?))
        }
        "empty" => sample::wait_until_empty(&JobDir::new(path)),
        "limit" => slice::run_limit(&JobDir::new(path)),
        _ => program::run(what, path),
    }
}

/// Returns the command for a child that calls [`run`]. The child is killed when its parent exits.
pub(crate) fn driver_command(shim: &Path, what: &str, path: &Path) -> Command {
    let mut command = Command::new(shim);
    command.arg(ShimMode::Gpu.word()).arg(what).arg(path).env_clear().stdin(Stdio::null());
    die_with_parent(&mut command);
    command
}

/// Returns all GPUs of a machine, ordered by their PCI addresses.
fn find(root: &Path) -> GpuSet {
    let mut found = nvidia::find(root);
    match amd::find(root) {
        Ok(units) => found.units.extend(units),
        Err(error) => found.problem = Some(format!("cannot use the AMD GPUs: {error}")),
    }
    // The sort is stable, so the MIG instances of a GPU keep their order.
    found.units.sort_by(|left, right| left.pci.cmp(&right.pci));
    for unit in &mut found.units {
        let numa = std::fs::read_to_string(root.join("sys/bus/pci/devices").join(&unit.pci).join("numa_node"));
        unit.numa = numa.ok().and_then(|text| text.trim().parse().ok());
    }
    found
}

/// A GPU and what it is wired to by NVLink or XGMI.
struct LinkedGpu<T> {
    unit: GpuUnit,
    /// The GPU's own name and those of its peers, which may be switches.
    endpoints: BTreeSet<T>,
}

/// Sets [`GpuUnit::link`]: GPUs that reach each other get the same number, counted from `first`. A GPU that reaches no
/// other GPU gets none.
fn number_link_groups<T: Ord + Clone>(gpus: Vec<LinkedGpu<T>>, first: u32) -> Vec<GpuUnit> {
    let mut groups: Vec<BTreeSet<T>> = Vec::new();
    for gpu in &gpus {
        let mut merged = gpu.endpoints.clone();
        merged.extend(groups.extract_if(.., |group| !group.is_disjoint(&gpu.endpoints)).flatten());
        groups.push(merged);
    }
    groups.retain(|group| gpus.iter().filter(|gpu| !group.is_disjoint(&gpu.endpoints)).count() > 1);
    groups.sort();
    let mut units = Vec::new();
    for LinkedGpu { unit, endpoints } in gpus {
        let index = groups.iter().position(|group| !group.is_disjoint(&endpoints));
        units.push(GpuUnit { link: index.map(|index| first + index as u32), ..unit });
    }
    units
}

pub(crate) fn character_device(path: String, major: u32, minor: u32) -> Device {
    Device { path: path.into(), is_block: false, major, minor }
}
