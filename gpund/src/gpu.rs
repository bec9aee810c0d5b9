//! GPUs: finding them, giving them to jobs, watching them, and saving the programs on them
//! ([ADR 0012](../../docs/dev/adr/0012-gpus.md)).
//!
//! A driver may hang or crash whoever calls it. So NVIDIA's libraries are loaded only by children with a deadline:
//! `gpund-shim gpu WHAT PATH`, which is [`run`].

mod account;
mod amd;
pub(crate) mod equip;
mod hold;
pub mod monitor;
pub(crate) mod mover;
mod nvidia;
mod obstacle;
mod offer;
pub(crate) mod program;
pub(crate) mod proof;
mod sample;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use gpun_node::phase::Chip;
use serde::{Deserialize, Serialize};

use crate::device::Device;
use crate::jobdir::{JobDir, read_json};
use crate::sys::raw::die_with_parent;
use sample::Sampler;

pub use offer::Gpus;
pub use proof::Permit;

/// One GPU, or one MIG instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unit {
    /// Its identity.
    pub uuid: String,
    /// Its PCI address, as sysfs writes it.
    pub pci: String,
    /// What a saved program needs of it.
    pub chip: Chip,
    /// Its memory, if it tells.
    pub memory_mib: Option<u64>,
    /// Its NUMA node.
    pub numa: Option<u32>,
    /// See [`gpun_core::gpu::Gpu::link`].
    pub link: Option<u32>,
    /// What sort it is.
    pub sort: Sort,
    /// The node's configuration names its device file.
    pub is_named: bool,
    /// What a program opens to use it; its own file first.
    pub devices: Vec<Device>,
}

/// The sorts of GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sort {
    /// A whole one of NVIDIA's.
    #[default]
    Nvidia,
    /// A MIG instance.
    Mig,
    /// A vGPU.
    Virtual,
    /// One of AMD's, or a partition of one.
    Amd,
}

/// GPUs with their driver: those of a machine, a node or a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Found {
    /// Below this folder are the driver's libraries, and `dev`, `proc` and `sys`.
    pub root: PathBuf,
    /// The folder of the real libcuda.
    pub libraries: Option<PathBuf>,
    /// In the order of their positions.
    pub units: Vec<Unit>,
    /// Why there may be more.
    pub problem: Option<String>,
}

/// What a job gets of GPUs that were found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Given {
    /// Its GPUs.
    pub found: Found,
    /// Whether its programs on them may be saved, or why not.
    pub permit: Result<Permit, String>,
    /// The node's folder.
    pub node_dir: PathBuf,
    /// Its `/dev` is one bind of a folder that the node fills, and it gets the driver. Not so after a checkpoint that had neither.
    pub is_equipped: bool,
}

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
        "off" => mover::off(&JobDir::new(path)),
        "on" => mover::on(&JobDir::new(path)),
        _ => program::run(what, path),
    }
}

/// The command for [`run`].
fn child(shim: &Path, what: &str, path: &Path) -> Command {
    let mut command = Command::new(shim);
    command.args(["gpu", what]).arg(path).env_clear().stdin(Stdio::null());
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

fn character_device(path: String, major: u32, minor: u32) -> Device {
    Device { path: path.into(), is_block: false, major, minor }
}

/// Where one of NVIDIA's libraries is loaded from: on the machine's own root the dynamic linker knows.
pub(crate) fn library(root: &Path, name: &str) -> PathBuf {
    if root == Path::new("/") {
        return name.into();
    }
    let places = library_folders().map(|folder| root.join(folder).join(name));
    places.into_iter().find(|path| path.exists()).unwrap_or_else(|| root.join(name))
}

/// Where distributions keep libraries.
fn library_folders() -> [String; 3] {
    [format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH), "usr/lib64".to_owned(), "usr/lib".to_owned()]
}
