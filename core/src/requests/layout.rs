//! A job's requirements on sockets, cores and threads, and the totals of its CPUs and generic resources.

use minicbor::{Decode, Encode};

use crate::{
    node::Inventory,
    spec::{GresRequest, JobSpec},
    version,
};

/// The sockets, cores and threads that a node must have, and the most tasks that may share them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct Layout {
    /// The fewest sockets of a node.
    #[n(0)]
    pub sockets_per_node: Option<u32>,
    /// The fewest cores of a socket.
    #[n(1)]
    pub cores_per_socket: Option<u32>,
    /// The fewest threads of a core. The job uses no more threads of a core than this.
    #[n(2)]
    pub threads_per_core: Option<u32>,
    /// The most tasks on a socket.
    #[n(3)]
    pub ntasks_per_socket: Option<u32>,
    /// The most tasks on a core.
    #[n(4)]
    pub ntasks_per_core: Option<u32>,
}

impl Layout {
    /// Returns true if the job has no such requirement.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if `node` has enough sockets, cores and threads. A count that it does not report is taken as 1.
    pub fn fits(&self, node: &Inventory) -> bool {
        self.sockets_per_node.unwrap_or(0) <= node.sockets.max(1)
            && self.cores_per_socket.unwrap_or(0) <= node.cores_per_socket.max(1)
            && self.threads_per_core.unwrap_or(0) <= node.threads_per_core.max(1)
    }

    /// Returns the number of the node's CPUs that are allocated for each CPU that the job asks for.
    ///
    /// This exceeds 1 if the job uses only some threads of each core, because it then takes the whole core.
    pub(crate) fn cpus_for_one(&self, node: &Inventory) -> u32 {
        let threads = node.threads_per_core.max(1);
        self.threads_per_core.map_or(1, |used| threads.div_ceil(used.clamp(1, threads)))
    }

    /// Returns the most tasks that the job may have on `node`, or `u32::MAX` if there is no limit.
    pub(crate) fn tasks_max(&self, node: &Inventory) -> u32 {
        let sockets = node.sockets.max(1);
        let cores = sockets.saturating_mul(node.cores_per_socket.max(1));
        let by_socket = self.ntasks_per_socket.map_or(u32::MAX, |most| most.saturating_mul(sockets));
        let by_core = self.ntasks_per_core.map_or(u32::MAX, |most| most.saturating_mul(cores));
        by_socket.min(by_core)
    }
}

/// The name of the generic resource that options such as `--cpus-per-gpu` count.
pub const GPU: &str = "gpu";

/// An amount of a generic resource: its name, its type and the count.
pub type Counted<'a> = (&'a str, Option<&'a str>, u32);

/// Returns the requests with each count multiplied by `factor`.
pub(crate) fn multiplied<'a>(requests: &'a [GresRequest], factor: u32) -> impl Iterator<Item = Counted<'a>> {
    requests
        .iter()
        .map(move |request| (request.name.as_str(), request.kind.as_deref(), request.count.saturating_mul(factor)))
}

fn count_gpus(requests: &[Counted<'_>]) -> u64 {
    requests.iter().filter(|(name, _, _)| *name == GPU).map(|(_, _, count)| u64::from(*count)).sum()
}

impl JobSpec {
    /// Returns the generic resources that a node with `tasks` tasks needs. `gres_total` is not included.
    pub fn gres_of_node(&self, tasks: u32) -> impl Iterator<Item = Counted<'_>> {
        let sockets = self.layout.sockets_per_node.unwrap_or(1);
        multiplied(&self.gres, 1)
            .chain(multiplied(&self.gres_per_socket, sockets))
            .chain(multiplied(&self.gres_per_task, tasks))
    }

    /// Returns the generic resources of the whole job, assuming that it gets its fewest nodes.
    pub(crate) fn gres_of_job(&self) -> Vec<Counted<'_>> {
        if !self.gres_total.is_empty() {
            return multiplied(&self.gres_total, 1).collect();
        }
        let sockets = self.layout.sockets_per_node.unwrap_or(1);
        let nodes = self.nodes_min();
        multiplied(&self.gres, nodes)
            .chain(multiplied(&self.gres_per_socket, sockets.saturating_mul(nodes)))
            .chain(multiplied(&self.gres_per_task, self.tasks()))
            .collect()
    }

    /// Returns the number of GPUs of the whole job, assuming that it gets its fewest nodes.
    pub fn gpus_of_job(&self) -> u64 {
        count_gpus(&self.merged_gres_of_job())
    }

    /// Returns [`JobSpec::gpus_of_job`] by the rule of an entry's version. Earlier versions added the options up.
    pub(crate) fn gpus_at_version(&self, entry_version: u16) -> u64 {
        if entry_version >= version::REQUEST_RULES { self.gpus_of_job() } else { count_gpus(&self.gres_of_job()) }
    }

    /// Returns the number of CPUs of the whole job, assuming that it gets its fewest nodes.
    pub fn cpus_of_job(&self) -> u64 {
        self.cpus_at_version(version::REQUEST_RULES)
    }

    /// Returns [`JobSpec::cpus_of_job`] by the rule of an entry's version.
    pub(crate) fn cpus_at_version(&self, entry_version: u16) -> u64 {
        let by_gpus =
            self.cpus_per_gpu.map_or(0, |each| u64::from(each).saturating_mul(self.gpus_at_version(entry_version)));
        let by_tasks = if self.overcommit {
            u64::from(self.nodes_min())
        } else {
            u64::from(self.tasks().max(self.task_slots().unwrap_or(0))) * u64::from(self.cpus_per_task())
        };
        by_tasks.max(by_gpus)
    }
}
