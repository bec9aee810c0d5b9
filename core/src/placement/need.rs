//! The requirements of a job on each of its nodes. Admission, the planner and the check of a placement all use this one
//! rule.

use crate::{
    State,
    cpus::CpuUnit,
    cuda::CudaVersion,
    depot::Workspace,
    gpu::{GpuNeed, SHARD},
    job::Job,
    layout::{GPU, Layout},
    node::Inventory,
    slice::SliceNeed,
    spec::{JobSpec, MemoryRequest},
    unit::MemoryMib,
    version,
};

/// The estimated size of an unpacked image, as a multiple of its download size.
const UNPACKED_SIZE_FACTOR: u64 = 2;

/// The memory that a job takes on each node, with defaults resolved. Amounts are in MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryNeed {
    /// All of the node's memory.
    Whole,
    PerNode(u64),
    PerCpu(u64),
    PerGpu(u64),
}

impl MemoryNeed {
    /// Resolves a request, using the partition's `default` if the job names no amount.
    pub fn new(asked: MemoryRequest, default: MemoryRequest) -> Self {
        let asked = if asked == MemoryRequest::Default { default } else { asked };
        match asked {
            MemoryRequest::PerNode(MemoryMib(0)) | MemoryRequest::PerCpu(MemoryMib(0)) | MemoryRequest::Default => {
                Self::Whole
            }
            MemoryRequest::PerNode(MemoryMib(mib)) => Self::PerNode(mib),
            MemoryRequest::PerCpu(MemoryMib(mib)) => Self::PerCpu(mib),
            MemoryRequest::PerGpu(MemoryMib(mib)) => Self::PerGpu(mib),
        }
    }

    /// Returns the memory that a job takes on `node` with `cpus` CPUs and its fewest GPUs.
    ///
    /// The partition's default is ignored, because it is chosen to fit the partition's nodes.
    pub fn least(spec: &JobSpec, node: &Inventory, cpus: u32) -> MemoryMib {
        let gpu_counts = spec.gres_of_node(1).filter(|(name, ..)| *name == GPU).map(|(_, _, count)| count);
        let gpus = gpu_counts.fold(0, u32::saturating_add);
        Self::new(spec.memory, MemoryRequest::Default).on(node, cpus, gpus)
    }

    /// Returns the amount on a node where the job has `cpus` CPUs and `gpus` GPUs.
    pub fn on(self, node: &Inventory, cpus: u32, gpus: u32) -> MemoryMib {
        match self {
            Self::Whole => node.memory,
            Self::PerNode(mib) => MemoryMib(mib),
            Self::PerCpu(mib) => MemoryMib(mib.saturating_mul(u64::from(cpus))),
            Self::PerGpu(mib) => MemoryMib(mib.saturating_mul(u64::from(gpus))),
        }
    }
}

/// The requirements that every node of a job must meet, regardless of the other jobs there.
///
/// Jobs with equal needs fit on the same nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeRequirements<'a> {
    pub cpus_per_task: u32,
    /// 0 if the job does not ask for CPUs for each GPU.
    pub cpus_per_gpu: u32,
    /// The fewest CPUs on each node.
    pub mincpus: u32,
    /// Whether the tasks share CPUs.
    pub overcommit: bool,
    pub layout: Layout,
    /// The site's setting, which only [`crate::State::needs_to_start`] fills in.
    pub cpu_unit: CpuUnit,
    pub features: &'a [String],
    /// The node must have all features of one of these sets. Empty means no such requirement.
    pub feature_sets: &'a [Vec<String>],
    /// The processor capabilities of the node that took the job's last checkpoint. A restored program keeps using those
    /// that it found when it started.
    pub processor: &'a [String],
    pub gpus: GpuNeed<'a>,
    pub slice: SliceNeed,
    pub ground: MachineRequirements<'a>,
}

/// The kind of machine that a job needs because of its image and its workspace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MachineRequirements<'a> {
    /// A sealed job needs a node that can seal jobs. Any other job needs a node with its user's home.
    pub is_sealed: bool,
    /// Restricts the job to machines that are apart. For a plain job, that means its desk.
    pub only_apart: bool,
    /// The architectures of the job's image, if that is in the depot. Empty means any.
    pub architectures: Option<&'a [String]>,
    /// The disk space that a sealed job's image, workspace and data take, rounded down.
    pub disk_gib: u64,
    /// See [`Workspace::needs_projects`].
    pub needs_projects: bool,
    /// See [`Workspace::data_bytes`].
    pub data_bytes: u64,
    /// Whether the node must have [`Inventory::saves_trainings`].
    pub needs_training: bool,
    /// Whether the node must have [`Inventory::resumes_trainings`].
    pub needs_resuming: bool,
}

impl<'a> MachineRequirements<'a> {
    fn new(spec: &'a JobSpec) -> Self {
        let image = spec.image.as_deref();
        let unpacked = image.map_or(0, |image| image.bytes.saturating_mul(UNPACKED_SIZE_FACTOR));
        let workspace = spec.workspace.as_deref();
        let data_bytes = workspace.map_or(0, Workspace::data_bytes);
        let files = workspace.map(|workspace| workspace.bytes.saturating_add(data_bytes));
        Self {
            is_sealed: spec.is_sealed(),
            only_apart: spec.desk.is_some() && !spec.is_sealed(),
            architectures: image.map(|image| image.architectures.as_slice()),
            disk_gib: files.map_or(0, |bytes| bytes.saturating_add(unpacked) >> 30),
            needs_projects: workspace.is_some_and(Workspace::needs_projects),
            data_bytes,
            needs_training: spec.saves_training(),
            needs_resuming: spec.saves_training() && (spec.protection().best || spec.resume.is_some()),
        }
    }

    /// Returns true if the version of `node` can do what the job asks for its trainings.
    pub fn admits_trainings_of(&self, node: &Inventory) -> bool {
        (node.saves_trainings || !self.needs_training) && (node.resumes_trainings || !self.needs_resuming)
    }

    /// Returns true if `node` is such a machine.
    pub fn admits(&self, node: &Inventory) -> bool {
        let runs_this_kind_of_job = if self.is_sealed { node.seals } else { node.apart == self.only_apart };
        runs_this_kind_of_job
            && (node.apart || !self.only_apart)
            && (node.runs_projects || !self.needs_projects)
            && self.admits_trainings_of(node)
            && node.data_bytes_max.is_none_or(|max| self.data_bytes <= max)
            && self.can_run_image(node)
            && self.disk_gib <= node.tmp_disk.0 >> 10
    }

    fn can_run_image(&self, node: &Inventory) -> bool {
        let Some(architectures) = self.architectures else { return true };
        node.has_depot && (architectures.is_empty() || architectures.contains(&node.arch))
    }
}

impl<'a> NodeRequirements<'a> {
    /// Returns the needs of the job's request together with those of its checkpoint.
    pub fn of(job: &'a Job) -> Self {
        Self::for_new_start(job).with_checkpoint_of(job)
    }

    /// Returns the needs of a job that starts its script, which include the GPUs that its training needs.
    pub(crate) fn for_new_start(job: &'a Job) -> Self {
        let mut need = Self::new(&job.spec);
        need.gpus.memory_used = job.gpu_memory_to_resume();
        need.slice.kept = need.gpus.memory_used.unwrap_or_default();
        need.gpus.supported = job.gpus_to_resume();
        need
    }

    /// Adds the needs of the job's checkpoint, if it has one.
    #[must_use]
    pub fn with_checkpoint_of(mut self, job: &'a Job) -> Self {
        if let Some(checkpoint) = &job.checkpoint {
            self.processor = &checkpoint.processor;
            self.gpus.saved = checkpoint.gpus.as_ref();
            let held = self.gpus.saved.and_then(|saved| saved.memory);
            self.slice.kept = self.slice.kept.max(held.max(job.first_slice).unwrap_or_default());
        }
        self
    }

    /// Returns the needs of a request alone.
    pub fn new(spec: &'a JobSpec) -> Self {
        Self {
            cpus_per_task: spec.cpus_per_task(),
            cpus_per_gpu: spec.cpus_per_gpu.unwrap_or(0),
            mincpus: spec.mincpus.unwrap_or(0),
            overcommit: spec.overcommit,
            layout: spec.layout,
            cpu_unit: CpuUnit::Thread,
            features: &spec.features,
            feature_sets: &spec.feature_sets,
            processor: &[],
            gpus: GpuNeed { memory: spec.vram, cuda: spec.cuda_needed(), ..GpuNeed::default() },
            slice: SliceNeed { asked: spec.vram.unwrap_or_default(), ..SliceNeed::default() },
            ground: MachineRequirements::new(spec),
        }
    }

    /// Adds what the site's settings say.
    pub(crate) fn in_cluster(self, state: &State) -> Self {
        Self { cpu_unit: state.settings().cpu_unit, slice: self.slice.in_cluster(state), ..self }
    }

    /// Returns these needs as entries of `version` understand them.
    pub(crate) fn at_version(mut self, version: u16) -> Self {
        self.gpus.is_memory_decimal = self.gpus.memory.is_some() && version < version::SHORTAGES;
        self
    }

    /// Returns true if `node` meets the requirements. Its free resources are not considered.
    pub fn admits(&self, node: &Inventory) -> bool {
        self.ground.admits(node)
            && has_features(node, self.features)
            && (self.feature_sets.is_empty() || self.feature_sets.iter().any(|set| has_features(node, set)))
            && self.layout.fits(node)
            && self.mincpus <= node.cpus
            && self.lacking(node).is_none()
            && self.gpus.admits(node)
    }

    /// Returns the first processor capability that the job's checkpoint may use and `node` lacks.
    pub fn lacking(&self, node: &Inventory) -> Option<&'a str> {
        node.first_lacking(self.processor)
    }

    /// Returns the number of CPUs that the job takes on a node where it has `tasks` tasks and `gpus` GPUs.
    ///
    /// If the node's cores or sockets differ in size, whole ones may have up to [`Inventory::cpu_surplus_max`] more.
    pub fn cpus_on(&self, node: &Inventory, tasks: u32, gpus: u32) -> u32 {
        let for_tasks = if self.overcommit { 1 } else { tasks.max(1).saturating_mul(self.cpus_per_task) };
        let for_gpus = self.cpus_per_gpu.saturating_mul(gpus);
        let cpus = for_tasks.max(for_gpus).saturating_mul(self.layout.cpus_for_one(node)).max(self.mincpus);
        if self.cpu_unit.is_thread() {
            return cpus;
        }
        cpus.checked_next_multiple_of(node.cpu_grain(self.cpu_unit)).unwrap_or(u32::MAX)
    }
}

impl JobSpec {
    /// Returns true if the job asks for GPUs, whole or in shards.
    pub(crate) fn wants_gpus(&self) -> bool {
        let mut requests =
            [&self.gres, &self.gres_total, &self.gres_per_task, &self.gres_per_socket].into_iter().flatten();
        requests.any(|request| request.count > 0 && matches!(request.name.as_str(), GPU | SHARD))
    }

    /// Returns the CUDA version that the job's image asks for. A job without GPUs needs none.
    fn cuda_needed(&self) -> Option<CudaVersion> {
        let cuda = self.image.as_ref()?.cuda?;
        if self.wants_gpus() { Some(cuda) } else { None }
    }
}

fn has_features(node: &Inventory, features: &[String]) -> bool {
    features.iter().all(|feature| node.has_feature(feature))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> Inventory {
        Inventory {
            cpus: 8,
            memory: MemoryMib(1000),
            features: vec!["a100".to_owned(), "ib".to_owned()],
            ..Inventory::default()
        }
    }

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn memory_follows_what_it_is_asked_for_by() {
        use MemoryRequest::{Default, PerCpu, PerGpu, PerNode};
        let mib = MemoryMib;
        let rows = [
            (Default, PerNode(mib(0)), 1000),
            (Default, PerCpu(mib(10)), 40),
            (PerNode(mib(0)), PerCpu(mib(10)), 1000),
            (PerNode(mib(5)), PerCpu(mib(10)), 5),
            (PerCpu(mib(7)), Default, 28),
            (PerCpu(mib(u64::MAX)), Default, u64::MAX),
            (PerGpu(mib(7)), Default, 14),
        ];
        for (asked, default, expected) in rows {
            assert_eq!(MemoryNeed::new(asked, default).on(&node(), 4, 2), mib(expected), "{asked:?} {default:?}");
        }
    }

    #[test]
    fn a_node_is_of_the_kind_or_is_not() {
        let rows = [
            (JobSpec::default(), true),
            (JobSpec { features: list("a100 ib"), ..JobSpec::default() }, true),
            (JobSpec { features: list("a100 h100"), ..JobSpec::default() }, false),
            (JobSpec { feature_sets: vec![list("h100"), list("ib")], ..JobSpec::default() }, true),
            (JobSpec { feature_sets: vec![list("h100"), list("ib h100")], ..JobSpec::default() }, false),
            (JobSpec { mincpus: Some(8), ..JobSpec::default() }, true),
            (JobSpec { mincpus: Some(9), ..JobSpec::default() }, false),
        ];
        for (spec, expected) in rows {
            assert_eq!(NodeRequirements::new(&spec).admits(&node()), expected, "{spec:?}");
        }
    }

    #[test]
    fn cpus_cover_tasks_gpus_and_the_least() {
        let spec = JobSpec { cpus_per_task: Some(2), ..JobSpec::default() };
        let rows = [
            (spec.clone(), 6),
            (JobSpec { cpus_per_gpu: Some(4), ..spec.clone() }, 8),
            (JobSpec { mincpus: Some(7), ..spec.clone() }, 7),
            (JobSpec { overcommit: true, ..spec }, 1),
        ];
        for (spec, expected) in rows {
            assert_eq!(NodeRequirements::new(&spec).cpus_on(&node(), 3, 2), expected, "{spec:?}");
        }
    }
}
