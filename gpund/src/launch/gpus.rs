//! GPUs as a node found them, and as a launch gets them.

use std::path::PathBuf;

use gpun_node::phase::Chip;
use serde::{Deserialize, Serialize};

use crate::sys::device::Device;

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

/// What a trial that passed allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// How fast the driver copied a GPU's memory, in bytes a second; 0: not known.
    pub bytes_s: u64,
    /// A program with forked children was saved too.
    pub forks: bool,
}
