//! Describes GPUs as a node has found them, and as a launch gets them.

use std::path::PathBuf;

use gpun_core::cuda::CudaVersion;
use gpun_node::phase::Chip;
use gpund_sys::device::Device;
use gpund_sys::text::RawText;
use serde::{Deserialize, Serialize};

use crate::spec::LaunchSpec;
use crate::training::{add_package_to_path, remove, set, value_of};

const SLICE_VARIABLE: &str = "SLURM_SHARD_MEM_PER_GPU";

/// Without these, TensorFlow and JAX take most of a GPU's memory when they start.
const GROWTH_VARIABLES: [(&str, &str); 2] =
    [("TF_FORCE_GPU_ALLOW_GROWTH", "true"), ("XLA_PYTHON_CLIENT_PREALLOCATE", "false")];

/// A whole GPU or a MIG instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuUnit {
    pub uuid: String,
    /// The PCI address, in the form that sysfs uses.
    pub pci: String,
    /// The model and driver, which must match for a saved program to continue.
    pub chip: Chip,
    /// `None` if the driver does not report it.
    pub memory_mib: Option<u64>,
    /// See [`gpun_core::gpu::Gpu::reserved`].
    pub reserved_mib: Option<u64>,
    /// The GPU uses the machine's memory.
    pub is_unified: bool,
    /// The NUMA node, if known.
    pub numa: Option<u32>,
    /// See [`gpun_core::gpu::Gpu::link`].
    pub link: Option<u32>,
    pub sort: GpuKind,
    /// The major and minor number of an NVIDIA GPU's compute capability.
    pub capability: Option<(u32, u32)>,
    /// The GPU is the graphics unit of a processor.
    pub is_integrated: bool,
    /// The GPU is integrated and the node's configuration does not name it. It has a position, but gets no job.
    pub is_left_out: bool,
    /// The node's configuration names the GPU's device file.
    pub is_named: bool,
    /// The devices that a program opens to use the GPU. The GPU's own comes first.
    pub devices: Vec<Device>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuKind {
    /// A whole NVIDIA GPU.
    #[default]
    Nvidia,
    /// A MIG instance.
    Mig,
    /// A vGPU.
    Virtual,
    /// An AMD GPU, or a partition of one.
    Amd,
}

/// A list of GPUs with their driver: those of a machine, a node or a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuSet {
    /// The folder below which the driver's libraries, `dev`, `proc` and `sys` lie.
    pub root: PathBuf,
    /// The folder of the real libcuda.
    pub libraries: Option<PathBuf>,
    /// The file to which `libcuda.so.1` in that folder led when the GPUs were found.
    pub cuda_file: Option<PathBuf>,
    /// The newest CUDA version that NVIDIA's driver supports, such as 12040 for 12.4.
    pub cuda: Option<u32>,
    /// The GPUs in the order of their positions.
    pub units: Vec<GpuUnit>,
    /// The node offers its GPUs in shards too.
    pub has_shards: bool,
    /// The reason why the list may be incomplete.
    pub problem: Option<String>,
}

impl GpuSet {
    pub fn cuda_version(&self) -> Option<CudaVersion> {
        self.cuda.map(CudaVersion::from_driver_number)
    }

    /// Returns the names by which CUDA selects the GPUs, by position. That of another vendor's GPU is empty.
    pub fn nvidia_uuids(&self) -> Vec<String> {
        let uuid = |unit: &GpuUnit| if unit.sort == GpuKind::Amd { String::new() } else { unit.uuid.clone() };
        self.units.iter().map(uuid).collect()
    }
}

/// The GPUs that a job gets from those which its node has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobGpus {
    pub found: GpuSet,
    /// The terms on which the job's programs on these GPUs may be saved, or why they may not.
    pub permit: Result<SavePermit, String>,
    pub node_dir: PathBuf,
    /// The job's `/dev` is one bind mount of a folder that the node fills, and the job gets the driver's libraries.
    /// This is `false` for a job whose checkpoint had neither.
    pub is_equipped: bool,
}

/// The terms on which programs on a model of GPU may be saved, as `gpun doctor --gpu` has found them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavePermit {
    /// How fast the driver copied a GPU's memory, in bytes per second. 0 means unknown.
    pub bytes_s: u64,
    /// A program with forked children was saved too.
    pub forks: bool,
}

impl LaunchSpec {
    /// Returns the GPUs of whose memory the job has a slice, each with its MiB.
    pub fn gpu_slices(&self) -> impl Iterator<Item = (&GpuUnit, u64)> {
        let units = self.gpus.iter().flat_map(|given| &given.found.units);
        units.filter_map(|unit| Some((unit, *self.limits.gpu_slices.get(&unit.uuid)?)))
    }

    /// Tells the script or a task of the job's slices on this node, in Slurm's notation.
    pub fn add_slice_variables(&self, env: &mut Vec<RawText>) {
        let sizes: Vec<String> = self.gpu_slices().map(|(unit, mib)| format!("{}={mib}M", unit.pci)).collect();
        if sizes.is_empty() {
            // The job may have been submitted from one that has a slice.
            return remove(env, SLICE_VARIABLE);
        }
        set(env, SLICE_VARIABLE, sizes.join(",").as_bytes());
        // The package tells PyTorch.
        add_package_to_path(env);
        for (name, value) in GROWTH_VARIABLES {
            if value_of(env, name).is_none() {
                set(env, name, value.as_bytes());
            }
        }
    }
}
