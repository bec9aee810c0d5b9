//! What a job needs of each of its nodes: the one rule that admission, the planner and the check of a placement share.

use crate::{
    gpu::GpuNeed,
    job::Job,
    layout::{GPU, Layout},
    node::Inventory,
    spec::{JobSpec, MemoryRequest},
    unit::MemoryMib,
};

/// Memory of each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Memory {
    /// All that the node has.
    Whole,
    /// In MiB.
    PerNode(u64),
    /// For each CPU, in MiB.
    PerCpu(u64),
    /// For each GPU, in MiB.
    PerGpu(u64),
}

impl Memory {
    /// What is asked for, or else the partition's default.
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

    /// What a job takes of a node where it has this many CPUs and as few GPUs as it may. A partition's default does not count: it is
    /// made for its nodes.
    pub fn least(spec: &JobSpec, node: &Inventory, cpus: u32) -> MemoryMib {
        let gpus = spec.gres_of_node(1).filter(|(name, ..)| *name == GPU).map(|(_, _, count)| count);
        Self::new(spec.memory, MemoryRequest::Default).on(node, cpus, gpus.fold(0, u32::saturating_add))
    }

    /// On a node where the job has so many CPUs and GPUs.
    pub fn on(self, node: &Inventory, cpus: u32, gpus: u32) -> MemoryMib {
        match self {
            Self::Whole => node.memory,
            Self::PerNode(mib) => MemoryMib(mib),
            Self::PerCpu(mib) => MemoryMib(mib.saturating_mul(u64::from(cpus))),
            Self::PerGpu(mib) => MemoryMib(mib.saturating_mul(u64::from(gpus))),
        }
    }
}

/// What every node of a job has, whatever else runs there. Jobs with equal needs fit on the same nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need<'a> {
    /// CPUs of a task.
    pub cpus_per_task: u32,
    /// CPUs for each GPU.
    pub cpus_per_gpu: u32,
    /// CPUs that the node has at least.
    pub mincpus: u32,
    /// Tasks share CPUs.
    pub overcommit: bool,
    /// Sockets, cores and threads.
    pub layout: Layout,
    /// Features that the node has.
    pub features: &'a [String],
    /// Lists one of which the node has; empty if nothing was said.
    pub feature_sets: &'a [Vec<String>],
    /// What the processor of its last checkpoint's node can: a program that goes on uses what it found when it started.
    pub processor: &'a [String],
    /// What each of its GPUs has to be.
    pub gpus: GpuNeed<'a>,
    /// What of the cluster's the node has to have, or do without.
    pub ground: Ground<'a>,
}

/// On what kind of machine a job can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Ground<'a> {
    /// It needs a node that can seal; else one with its home.
    pub is_sealed: bool,
    /// Only machines that are apart are looked at.
    pub only_apart: bool,
    /// Those of an image in the depot, if it has one.
    pub architectures: Option<&'a [String]>,
    /// What image and workspace take of the node's disk, in whole GiB.
    pub disk_gib: u64,
}

/// An image takes about so many times its size when it is unpacked.
const UNPACKED: u64 = 2;

impl<'a> Ground<'a> {
    fn new(spec: &'a JobSpec) -> Self {
        let image = spec.image.as_deref();
        let unpacked = image.map_or(0, |image| image.bytes.saturating_mul(UNPACKED));
        Self {
            is_sealed: spec.is_sealed(),
            only_apart: false,
            architectures: image.map(|image| image.architectures.as_slice()),
            disk_gib: spec.workspace.as_ref().map_or(0, |workspace| workspace.bytes.saturating_add(unpacked) >> 30),
        }
    }

    /// True if the node is such a machine.
    pub fn admits(&self, node: &Inventory) -> bool {
        let runs = |all: &[String]| node.has_depot && (all.is_empty() || all.contains(&node.arch));
        (if self.is_sealed { node.seals } else { !node.apart })
            && (node.apart || !self.only_apart)
            && self.architectures.is_none_or(runs)
            && self.disk_gib <= node.tmp_disk.0 >> 10
    }
}

impl<'a> Need<'a> {
    /// As the job needs it now.
    pub fn of(job: &'a Job) -> Self {
        let saved = job.checkpoint.as_ref();
        let asked = Self::new(&job.spec);
        Self {
            processor: saved.map(|saved| saved.processor.as_slice()).unwrap_or_default(),
            gpus: GpuNeed { saved: saved.and_then(|saved| saved.gpus.as_ref()), ..asked.gpus },
            ..asked
        }
    }

    /// As the job asks for it.
    pub fn new(spec: &'a JobSpec) -> Self {
        Self {
            cpus_per_task: spec.cpus_per_task(),
            cpus_per_gpu: spec.cpus_per_gpu.unwrap_or(0),
            mincpus: spec.mincpus.unwrap_or(0),
            overcommit: spec.overcommit,
            layout: spec.layout,
            features: &spec.features,
            feature_sets: &spec.feature_sets,
            processor: &[],
            gpus: GpuNeed { memory: spec.vram, ..GpuNeed::default() },
            ground: Ground::new(spec),
        }
    }

    /// True if the node is of the kind that is asked for.
    pub fn admits(&self, node: &Inventory) -> bool {
        let has = |feature: &String| node.features.contains(feature);
        self.ground.admits(node)
            && self.features.iter().all(has)
            && (self.feature_sets.is_empty() || self.feature_sets.iter().any(|set| set.iter().all(has)))
            && self.layout.fits(node)
            && self.mincpus <= node.cpus
            && self.lacking(node).is_none()
            && self.gpus.admits(node)
    }

    /// What its program may use of a processor and that node's cannot do.
    pub fn lacking(&self, node: &Inventory) -> Option<&'a str> {
        // Nodes of an earlier version do not say what they can.
        let can = |name: &&String| node.processor.is_empty() || node.processor.binary_search(name).is_ok();
        self.processor.iter().find(|name| !can(name)).map(String::as_str)
    }

    /// CPUs of a node for so many tasks and GPUs.
    pub fn cpus_on(&self, node: &Inventory, tasks: u32, gpus: u32) -> u32 {
        let by_tasks = if self.overcommit { 1 } else { tasks.max(1).saturating_mul(self.cpus_per_task) };
        let by_need = by_tasks.max(self.cpus_per_gpu.saturating_mul(gpus));
        by_need.saturating_mul(self.layout.cpus_for_one(node)).max(self.mincpus)
    }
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
        for (asked, default, right) in rows {
            assert_eq!(Memory::new(asked, default).on(&node(), 4, 2), mib(right), "{asked:?} {default:?}");
        }
    }

    #[test]
    fn a_node_is_of_the_kind_or_is_not() {
        let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let rows = [
            (JobSpec::default(), true),
            (JobSpec { features: list("a100 ib"), ..JobSpec::default() }, true),
            (JobSpec { features: list("a100 h100"), ..JobSpec::default() }, false),
            (JobSpec { feature_sets: vec![list("h100"), list("ib")], ..JobSpec::default() }, true),
            (JobSpec { feature_sets: vec![list("h100"), list("ib h100")], ..JobSpec::default() }, false),
            (JobSpec { mincpus: Some(8), ..JobSpec::default() }, true),
            (JobSpec { mincpus: Some(9), ..JobSpec::default() }, false),
        ];
        for (spec, right) in rows {
            assert_eq!(Need::new(&spec).admits(&node()), right, "{spec:?}");
        }
    }

    #[test]
    fn cpus_cover_tasks_gpus_and_the_least() {
        let spec = |change: fn(&mut JobSpec)| {
            let mut spec = JobSpec { cpus_per_task: Some(2), ..JobSpec::default() };
            change(&mut spec);
            spec
        };
        let rows = [
            (spec(|_| {}), 6),
            (spec(|spec| spec.cpus_per_gpu = Some(4)), 8),
            (spec(|spec| spec.mincpus = Some(7)), 7),
            (spec(|spec| spec.overcommit = true), 1),
        ];
        for (spec, right) in rows {
            assert_eq!(Need::new(&spec).cpus_on(&node(), 3, 2), right, "{spec:?}");
        }
    }
}
