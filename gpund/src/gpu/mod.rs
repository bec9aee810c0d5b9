//! A node's GPUs: finding, offering and watching them (ADR 0012). `checkpoint::gpu` saves the programs on them.
//!
//! A driver may hang or crash whoever calls it. So NVIDIA's libraries are loaded only by children with a deadline:
//! `gpund-shim gpu WHAT PATH`, which is [`run`].

pub(crate) mod account;
mod amd;
pub mod monitor;
mod nvidia;
mod offer;
pub(crate) mod program;
pub(crate) mod proof;
mod sample;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::launch::folder::{JobDir, read_json};
use crate::launch::gpus::{Found, Unit};
use crate::launch::shim_mode::ShimMode;
use crate::sys::device::Device;
use crate::sys::raw::die_with_parent;

pub use offer::Gpus;
pub(crate) use sample::Sampler;

/// Carries out `gpund-shim gpu WHAT PATH`.
///
/// # Errors
/// What failed, for the job's user or the machine's owner.
pub fn run(what: &str, path: &Path) -> io::Result<()> {
    /// Between two samples, unless the driver reports an error.
    const SAMPLE_EVERY: Duration = Duration::from_secs(1);
    match what {
        "find" => Ok(serde_json::to_writer(io::stdout(), &find(path))?),
        "sample" => Ok(serde_json::to_writer(io::stdout(), &Sampler::open(&read_json(path)?)?.sample())?),
        "watch" => {
            let found = read_json(path)?;
            let sampler = Sampler::open(&found)?;
            sampler.watch(SAMPLE_EVERY, |sample| writeln!(io::stdout(), "{}", serde_json::to_string(sample)?))
        }
        "empty" => sample::wait_until_empty(&JobDir::new(path)),
        _ => program::run(what, path),
    }
}

/// The command for [`run`].
pub(crate) fn child(shim: &Path, what: &str, path: &Path) -> Command {
    let mut command = Command::new(shim);
    command.arg(ShimMode::Gpu.word()).arg(what).arg(path).env_clear().stdin(Stdio::null());
    die_with_parent(&mut command);
    command
}

/// All GPUs of a machine, by their PCI addresses.
fn find(root: &Path) -> Found {
    let mut found = nvidia::find(root);
    match amd::find(root) {
        Ok(units) => found.units.extend(units),
        Err(error) => found.problem = Some(format!("AMD's GPUs cannot be used: {error}")),
    }
    // Stable: MIG instances keep their order.
    found.units.sort_by(|one, other| one.pci.cmp(&other.pci));
    for unit in &mut found.units {
        let numa = std::fs::read_to_string(root.join("sys/bus/pci/devices").join(&unit.pci).join("numa_node"));
        unit.numa = numa.ok().and_then(|text| text.trim().parse().ok());
    }
    found
}

/// Gives the same number, from `first` on, to GPUs that reach each other. Each comes with its own name and those of its peers, which
/// may be switches.
fn link<T: Ord + Clone>(gpus: Vec<(Unit, BTreeSet<T>)>, first: u32) -> Vec<Unit> {
    let mut groups: Vec<BTreeSet<T>> = Vec::new();
    for (_, names) in &gpus {
        let joined: Vec<_> = groups.extract_if(.., |group| !group.is_disjoint(names)).flatten().collect();
        groups.push(joined.into_iter().chain(names.iter().cloned()).collect());
    }
    groups.retain(|group| gpus.iter().filter(|(_, names)| !group.is_disjoint(names)).count() > 1);
    groups.sort();
    let number = |names| (first..).zip(&groups).find(|(_, group)| !group.is_disjoint(names)).map(|(number, _)| number);
    gpus.iter().map(|(unit, names)| Unit { link: number(names), ..unit.clone() }).collect()
}

pub(crate) fn character_device(path: String, major: u32, minor: u32) -> Device {
    Device { path: path.into(), is_block: false, major, minor }
}
