//! Divides a job's nodes and resources among its steps.
//!
//! A new step is laid out in four stages:
//!
//! 1. The job's nodes that the step may use become candidates, each with what other steps have left free on it.
//! 2. The numbers of nodes and tasks are fixed. If the tasks would not fit even with no other step, that is an error.
//! 3. If the step needs fewer nodes than there are candidates, those that it names and those with room are preferred.
//! 4. The tasks are spread evenly over the nodes, and get their CPUs, generic resources and memory.
//!
//! [`StepError::Busy`] means that the step may fit later, so `srun` waits. All other errors are final.

use minicbor::{Decode, Encode};

use super::{StepAlloc, StepSpec};
use crate::{
    IndexSet, MemoryMib, State,
    cpus::CpuLayout,
    job::{GresAlloc, Job, NodeAlloc},
    layout::GPU,
    spec::{GresRequest, MemoryRequest},
    version,
};

/// The reason why a step cannot be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepError {
    /// Other steps are using what it needs.
    Busy,
    /// The job has too few CPUs for the step.
    TooManyCpus,
    /// The job has too few nodes for the step.
    TooManyNodes,
    /// The step names nodes that the job does not have.
    OtherNodes,
    /// The entry's version has no steps on several nodes.
    SeveralNodes,
    /// The job has too few generic resources for the step.
    Gres,
    /// The job has too little memory for the step.
    Memory,
}

/// The order in which ranks are assigned to nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum Distribution {
    /// Each node gets consecutive ranks.
    #[n(0)]
    #[default]
    Block,
    /// The nodes get one rank each, in turn.
    #[n(1)]
    Cyclic,
    /// The nodes get this number of consecutive ranks each, in turn.
    #[n(2)]
    Plane(#[n(0)] u32),
}

/// Returns the ranks on each node, given the number of tasks on each.
pub fn ranks(counts: &[u32], distribution: Distribution) -> Vec<Vec<u32>> {
    let mut ranks: Vec<Vec<u32>> = counts.iter().map(|_| Vec::new()).collect();
    let group = match distribution {
        Distribution::Block => u32::MAX,
        Distribution::Cyclic => 1,
        Distribution::Plane(size) => size.max(1),
    };
    let all: u32 = counts.iter().fold(0, |sum, count| sum.saturating_add(*count));
    let mut next = 0;
    while next < all {
        for (node_ranks, count) in ranks.iter_mut().zip(counts) {
            let here = group.min(*count - node_ranks.len() as u32);
            node_ranks.extend(next..next + here);
            next += here;
        }
    }
    ranks
}

/// Spreads tasks evenly over nodes that have room for `rooms` tasks. Returns `None` if they do not fit.
fn spread(rooms: &[u32], tasks: u32) -> Option<Vec<u32>> {
    let mut counts = vec![0; rooms.len()];
    let mut left = tasks;
    while left > 0 {
        let open: Vec<usize> = (0..rooms.len()).filter(|node| counts[*node] < rooms[*node]).collect();
        let each = left.checked_div(open.len() as u32)?;
        if each == 0 {
            // Fewer tasks than nodes are left, so the first nodes get one more.
            for &node in open.iter().take(left as usize) {
                counts[node] += 1;
            }
            break;
        }
        for node in open {
            let added = each.min(rooms[node] - counts[node]);
            counts[node] += added;
            left -= added;
        }
    }
    Some(counts)
}

/// Returns the part of `have` that satisfies `wanted`, or `None` if there is too little.
fn take_gres(have: &[GresAlloc], wanted: &[GresRequest]) -> Option<Vec<GresAlloc>> {
    let mut left = have.to_vec();
    let mut taken = Vec::new();
    for request in wanted {
        let mut count = u64::from(request.count);
        for lot in &mut left {
            if lot.name != request.name || (request.kind.is_some() && request.kind != lot.kind) {
                continue;
            }
            let indexes = lot.indexes.take_first(count);
            count -= indexes.len();
            if !indexes.is_empty() {
                taken.push(GresAlloc { indexes, ..lot.clone() });
            }
        }
        if count > 0 {
            return None;
        }
    }
    Some(taken)
}

/// Returns requests for exactly as much as these lots have.
fn requests_for<'a>(lots: impl IntoIterator<Item = &'a GresAlloc>) -> Vec<GresRequest> {
    let mut requests = Vec::new();
    for lot in lots {
        let count = u32::try_from(lot.indexes.len()).unwrap_or(u32::MAX);
        requests.push(GresRequest { name: lot.name.clone(), kind: lot.kind.clone(), count, bare: false });
    }
    requests
}

/// Removes from `free` as much as a step `had` on another node, of any type. Returns `None` if there is too little.
///
/// A restored step uses it, because the job's new node may have other positions and types.
pub(crate) fn take_like(free: &mut [GresAlloc], had: &[GresAlloc]) -> Option<Vec<GresAlloc>> {
    let mut wanted = requests_for(had);
    for request in &mut wanted {
        request.kind = None;
    }
    let taken = take_gres(free, &wanted)?;
    remove_gres(free, &taken);
    Some(taken)
}

fn remove_gres(free: &mut [GresAlloc], taken: &[GresAlloc]) {
    for gres in taken {
        for lot in free.iter_mut().filter(|lot| lot.name == gres.name) {
            lot.indexes.remove_all(&gres.indexes);
        }
    }
}

/// Returns the requests with each count replaced by `count` of it.
fn map_counts(requests: &[GresRequest], count: impl Fn(u32) -> u32) -> impl Iterator<Item = GresRequest> {
    requests.iter().map(move |request| GresRequest { count: count(request.count), ..request.clone() })
}

/// Returns what a step that names no generic resources holds on a node. Of those that the job requested per task, it
/// gets its tasks' share. Of the others it gets all, except those that the job only has because its nodes are whole.
fn inherited_gres(job: &Job, alloc: &NodeAlloc, tasks: u32, version: u16) -> Vec<GresRequest> {
    let per_task = &job.spec.gres_per_task;
    let mut wanted =
        requests_for(alloc.gres.iter().filter(|lot| per_task.iter().all(|request| request.name != lot.name)));
    if version >= version::REQUEST_RULES && job.spec.exclusive {
        let requested = requested_on_each_node(job);
        wanted.retain(|lot| requested.iter().all(|request| request.name != lot.name));
        wanted.extend(requested);
    }
    wanted.extend(map_counts(per_task, |each| each.saturating_mul(tasks)));
    if take_gres(&alloc.gres, &wanted).is_some() { wanted } else { requests_for(&alloc.gres) }
}

/// Returns what a job has requested for each node, or as a node's share of a total, and not for each task.
fn requested_on_each_node(job: &Job) -> Vec<GresRequest> {
    let nodes = job.run.as_ref().map_or(1, |run| run.allocs.len().max(1)) as u32;
    let mut requested = job.spec.gres.clone();
    for share in map_counts(&job.spec.gres_total, |total| total.div_ceil(nodes)) {
        if job.spec.gres.iter().all(|request| request.name != share.name) {
            requested.push(share);
        }
    }
    requested.retain(|request| job.spec.gres_per_task.iter().all(|each| each.name != request.name));
    requested
}

/// Returns the number of tasks of a step on `nodes` nodes that states none.
fn default_tasks(job: &Job, spec: &StepSpec, version: u16, candidates: &[CandidateNode<'_>], nodes: u32) -> u32 {
    if let Some(per_node) = spec.ntasks_per_node {
        return nodes.saturating_mul(per_node);
    }
    let Some(cpus_per_task) = spec.cpus_per_task else { return nodes };
    // A job that was sized for such tasks has further CPUs only through rounding to whole cores.
    let is_sized_for_step =
        job.spec.cpus_per_task == Some(cpus_per_task) && !job.spec.exclusive && job.spec.mincpus.is_none();
    if version < version::REQUEST_RULES || is_sized_for_step {
        return nodes;
    }
    // The smallest nodes count, so that the tasks fit whichever are chosen.
    let mut rooms: Vec<u64> = Vec::new();
    for node in candidates {
        rooms.push((node.alloc.cpus.len() / u64::from(cpus_per_task.max(1))).max(1));
    }
    rooms.sort_unstable();
    let tasks: u64 = rooms.iter().take(nodes as usize).sum();
    u32::try_from(tasks).unwrap_or(u32::MAX)
}

impl StepSpec {
    /// Settles the options whose meaning depends on what the step's job has.
    pub(crate) fn fit_to(&mut self, job: &Job) -> Result<(), StepError> {
        let allocs = job.run.as_ref().map(|run| run.allocs.as_slice()).unwrap_or_default();
        if self.needs_gpus && allocs.iter().all(|alloc| gpu_count(&alloc.gres) == 0) {
            return Err(StepError::Gres);
        }
        let Some(inherited) = self.inherited_memory.take() else { return Ok(()) };
        // A job with whole nodes may have more memory than its own variable says.
        let may_be_jobs =
            inherited == job.spec.memory || (job.spec.exclusive && job.spec.memory == MemoryRequest::Default);
        // A default for each CPU can add up to more than the job has, and so can one from before a move.
        let is_exact = matches!(inherited, MemoryRequest::PerNode(_)) || job.spec.memory != MemoryRequest::Default;
        let refuses_more = is_exact && job.run.as_ref().is_some_and(|run| run.resumed_s.is_none());
        if self.memory == MemoryRequest::Default
            && !may_be_jobs
            && allocs.iter().all(|alloc| memory_differs(inherited, alloc, refuses_more))
        {
            self.memory = inherited;
        }
        Ok(())
    }
}

/// Returns true if `request` is for less memory than the job has on a node. More counts only with `refuses_more`.
fn memory_differs(request: MemoryRequest, alloc: &NodeAlloc, refuses_more: bool) -> bool {
    let mib = own_memory(request, alloc.cpus.len(), gpu_count(&alloc.gres)).unwrap_or(0);
    let has_mib = alloc.memory.0;
    mib > 0 && has_mib > 0 && (mib < has_mib || (mib > has_mib && refuses_more))
}

/// Returns a step's own memory in MiB on a node where it has these CPUs and GPUs. `None` means that it shares the job's.
fn own_memory(request: MemoryRequest, cpus: u64, gpus: u64) -> Option<u64> {
    match request {
        MemoryRequest::Default | MemoryRequest::PerNode(MemoryMib(0)) | MemoryRequest::PerCpu(MemoryMib(0)) => None,
        MemoryRequest::PerNode(MemoryMib(mib)) => Some(mib),
        MemoryRequest::PerCpu(MemoryMib(mib)) => Some(mib.saturating_mul(cpus)),
        MemoryRequest::PerGpu(MemoryMib(mib)) => Some(mib.saturating_mul(gpus)),
    }
}

fn gpu_count(gres: &[GresAlloc]) -> u64 {
    gres.iter().filter(|lot| lot.name == GPU).map(|lot| lot.indexes.len()).sum()
}

/// A node of the job that a step may use, with what other steps have left free on it.
struct CandidateNode<'a> {
    /// Everything that the job has on the node.
    alloc: &'a NodeAlloc,
    cpu_layout: Option<&'a CpuLayout>,
    free_cpus: IndexSet,
    free_gres: Vec<GresAlloc>,
    /// This is `None` where memory is not counted.
    free_mib: Option<u64>,
    /// The step names this node in `--nodelist`.
    is_named: bool,
    /// The node's entry in [`StepSpec::tasks_on_nodes`], or `u32::MAX` if it has none.
    tasks_max: u32,
}

/// The resources that a step gets on a node besides its CPUs. `None` means that it shares the job's.
struct StepResources {
    gres: Option<Vec<GresAlloc>>,
    memory: Option<MemoryMib>,
}

impl CandidateNode<'_> {
    /// Finds the `wanted` generic resources, and the memory for a step that has `cpus` CPUs here.
    fn find_resources(
        &self,
        wanted: Option<&[GresRequest]>,
        spec: &StepSpec,
        cpus: u64,
    ) -> Result<StepResources, StepError> {
        let gres = match wanted {
            None => None,
            Some(wanted) => match take_gres(&self.free_gres, wanted) {
                Some(taken) => Some(taken),
                None if take_gres(&self.alloc.gres, wanted).is_some() => return Err(StepError::Busy),
                None => return Err(StepError::Gres),
            },
        };
        let memory = own_memory(spec.memory, cpus, gpu_count(gres.as_ref().unwrap_or(&self.alloc.gres)));
        match memory.zip(self.free_mib) {
            Some((mib, _)) if mib > self.alloc.memory.0 => Err(StepError::Memory),
            Some((mib, free_mib)) if mib > free_mib => Err(StepError::Busy),
            _ => Ok(StepResources { gres, memory: memory.map(MemoryMib) }),
        }
    }

    /// Removes what another step has on this node from what is free.
    fn subtract(&mut self, other: &StepAlloc) {
        self.free_cpus.remove_all(&other.cpus);
        if let Some(free_mib) = &mut self.free_mib {
            *free_mib = free_mib.saturating_sub(other.memory.unwrap_or_default().0);
        }
        remove_gres(&mut self.free_gres, other.gres.as_deref().unwrap_or_default());
    }
}

/// The size of a step, with the defaults filled in.
struct StepLayout<'a> {
    job: &'a Job,
    spec: &'a StepSpec,
    /// The version of the entry that creates the step.
    version: u16,
    nodes: u32,
    tasks: u32,
    cpus_per_task: u64,
    tasks_per_node_max: u32,
}

impl<'a> StepLayout<'a> {
    /// Fixes the size of a step, and refuses one that would not fit even if no other step were running.
    fn new(
        job: &'a Job,
        spec: &'a StepSpec,
        version: u16,
        candidates: &[CandidateNode<'_>],
    ) -> Result<Self, StepError> {
        let available = candidates.len() as u32;
        if spec.nodes.is_some_and(|wanted| wanted > available) || available == 0 {
            return Err(StepError::TooManyNodes);
        }
        let nodes_wanted = spec.nodes.max(spec.nodes_max).unwrap_or(available);
        let nodes = nodes_wanted.min(available).min(spec.ntasks.unwrap_or(u32::MAX)).max(1);
        let mut layout = Self {
            job,
            spec,
            version,
            nodes,
            tasks: spec.ntasks.unwrap_or_else(|| default_tasks(job, spec, version, candidates, nodes)).max(1),
            cpus_per_task: u64::from(spec.cpus_per_task.unwrap_or(1).max(1)),
            tasks_per_node_max: spec.ntasks_per_node.filter(|max| *max > 0).unwrap_or(u32::MAX),
        };
        if layout.fits_alone(candidates) {
            return Ok(layout);
        }
        // `--ntasks` takes precedence over `--ntasks-per-node`.
        if version >= version::SHRINKING && spec.ntasks.is_some() {
            layout.tasks_per_node_max = u32::MAX;
            if layout.fits_alone(candidates) {
                return Ok(layout);
            }
        }
        Err(StepError::TooManyCpus)
    }

    /// Returns whether the tasks would fit on the largest candidates if no other step were running.
    fn fits_alone(&self, candidates: &[CandidateNode<'_>]) -> bool {
        let mut rooms: Vec<u32> =
            candidates.iter().map(|node| self.room_on_cpus(node.alloc.cpus.len()).min(node.tasks_max)).collect();
        rooms.sort_unstable_by(|a, b| b.cmp(a));
        rooms.truncate(self.nodes as usize);
        spread(&rooms, self.tasks).is_some()
    }

    /// Returns how many tasks fit on `cpus` CPUs of one node.
    fn room_on_cpus(&self, cpus: u64) -> u32 {
        if self.spec.overcommit {
            return self.tasks_per_node_max;
        }
        u32::try_from(cpus / self.cpus_per_task).unwrap_or(u32::MAX).min(self.tasks_per_node_max)
    }

    /// Returns how many tasks fit on a node beside the other steps. Even with `--overcommit`, one CPU must be free.
    fn free_room(&self, node: &CandidateNode<'_>) -> u32 {
        if node.free_cpus.is_empty() { 0 } else { self.room_on_cpus(node.free_cpus.len()).min(node.tasks_max) }
    }

    /// Keeps as many candidates as the step needs, in the job's order. Named nodes are chosen first, then nodes with
    /// room for a full share of the tasks.
    fn choose_nodes(&self, candidates: &mut Vec<CandidateNode<'_>>) {
        if self.nodes as usize >= candidates.len() {
            return;
        }
        let prefers_named = self.version >= version::SHRINKING;
        candidates.sort_by_key(|node| (prefers_named && !node.is_named, !self.has_room_for_full_share(node)));
        candidates.truncate(self.nodes as usize);
        candidates.sort_by_key(|node| {
            self.job.run.iter().flat_map(|run| &run.allocs).position(|alloc| alloc.node == node.alloc.node)
        });
    }

    fn has_room_for_full_share(&self, node: &CandidateNode<'_>) -> bool {
        let tasks = self.tasks.div_ceil(self.nodes);
        if self.free_room(node) < tasks {
            return false;
        }
        let gres = self.gres_wanted(0, node, tasks);
        node.find_resources(gres.as_deref(), self.spec, u64::from(tasks) * self.cpus_per_task).is_ok()
    }

    /// Spreads the tasks over the chosen nodes, and allocates resources on each node that gets any.
    fn allocate(&self, nodes: Vec<CandidateNode<'_>>) -> Result<Vec<StepAlloc>, StepError> {
        let rooms: Vec<u32> = nodes.iter().map(|node| self.free_room(node)).collect();
        if rooms.contains(&0) {
            return Err(StepError::Busy);
        }
        let task_counts = spread(&rooms, self.tasks).ok_or(StepError::Busy)?;
        let mut allocs = Vec::new();
        for (mut node, tasks) in nodes.into_iter().zip(task_counts) {
            if tasks == 0 {
                continue;
            }
            let cpus = if self.spec.exact {
                let count = (u64::from(tasks) * self.cpus_per_task).clamp(1, node.alloc.cpus.len().max(1));
                match node.cpu_layout {
                    Some(layout) if self.version >= version::SITES => {
                        layout.take_by_cores(&mut node.free_cpus, count, self.job.spec.layout.threads_per_core)
                    }
                    _ => node.free_cpus.take_first(count),
                }
            } else {
                std::mem::take(&mut node.free_cpus)
            };
            let wanted = self.gres_wanted(allocs.len() as u32, &node, tasks);
            let StepResources { gres, memory } = node.find_resources(wanted.as_deref(), self.spec, cpus.len())?;
            allocs.push(StepAlloc { node: node.alloc.node, cpus, tasks, end: None, gres, memory });
        }
        Ok(allocs)
    }

    /// Returns the generic resources that the step needs for itself on the node at `position` among its nodes, where it
    /// has `tasks` tasks. `None` means that it shares the job's.
    fn gres_wanted(&self, position: u32, node: &CandidateNode<'_>, tasks: u32) -> Option<Vec<GresRequest>> {
        let spec = self.spec;
        let mut wanted = spec.gres.clone();
        // The first nodes get the remainder of a total that does not divide evenly.
        let shares_of_totals =
            map_counts(&spec.gres_total, |total| total / self.nodes + u32::from(position < total % self.nodes));
        self.merge_gres_option(&mut wanted, shares_of_totals);
        self.merge_gres_option(&mut wanted, map_counts(&spec.gres_per_task, |each| each.saturating_mul(tasks)));
        if spec.no_gres || !wanted.is_empty() {
            return Some(wanted);
        }
        let inherits = self.version >= version::SHRINKING && !spec.overlap && !node.alloc.gres.is_empty();
        inherits.then(|| inherited_gres(self.job, node.alloc, tasks, self.version))
    }

    /// Adds the requests of one option to those of earlier options.
    ///
    /// Several options can name the same resource, as when `srun` inherits `--gpus` from its job and is given
    /// `--gpus-per-task`. The largest request then counts. Before [`version::GPUS`], they are added up.
    fn merge_gres_option(&self, wanted: &mut Vec<GresRequest>, option: impl Iterator<Item = GresRequest>) {
        let earlier_count = if self.version < version::GPUS { 0 } else { wanted.len() };
        for request in option {
            let mut earlier = wanted[..earlier_count].iter_mut();
            match earlier.find(|earlier| earlier.name == request.name && earlier.kind == request.kind) {
                Some(earlier) => earlier.count = earlier.count.max(request.count),
                None => wanted.push(request),
            }
        }
    }
}

impl State {
    /// Replaces the name of a restored job's first node by that of its current one. The job's host name and variables
    /// still have the first.
    pub(crate) fn rename_first_node(&self, job: &Job, spec: &mut StepSpec) {
        let Some(run) = job.run.as_ref().filter(|run| run.resumed_s.is_some()) else { return };
        let first = job.moved.as_ref().and_then(|moved| self.node(moved.first_node?));
        let current = run.script_node().and_then(|id| self.node(id));
        let (Some(first), Some(current)) = (first, current) else { return };
        for name in spec.node_list.iter_mut().chain(&mut spec.exclude) {
            if *name == first.name {
                name.clone_from(&current.name);
            }
        }
    }

    /// Returns the resources that a new step of `job` gets on each of its nodes, under the rules of `version`.
    pub(crate) fn share_out(&self, job: &Job, spec: &StepSpec, version: u16) -> Result<Vec<StepAlloc>, StepError> {
        let is_single_node = version < version::ALLOCATIONS;
        if is_single_node {
            let job_nodes = job.run.as_ref().map_or(0, |run| run.allocs.len());
            let wanted = spec.nodes.map_or(job_nodes, |nodes| nodes as usize);
            if wanted > job_nodes {
                return Err(StepError::TooManyNodes);
            }
            if wanted > 1 {
                return Err(StepError::SeveralNodes);
            }
        }
        let mut candidates = self.candidate_nodes(job, spec)?;
        if is_single_node {
            candidates.truncate(1);
        }
        let layout = StepLayout::new(job, spec, version, &candidates)?;
        layout.choose_nodes(&mut candidates);
        layout.allocate(candidates)
    }

    /// Returns the nodes that a step may use, in the job's order.
    fn candidate_nodes<'a>(&'a self, job: &'a Job, spec: &StepSpec) -> Result<Vec<CandidateNode<'a>>, StepError> {
        let allocs = job.run.iter().flat_map(|run| &run.allocs);
        let job_nodes: Vec<(&NodeAlloc, &String)> =
            allocs.filter_map(|alloc| Some((alloc, &self.node(alloc.node)?.name))).collect();
        if spec.node_list.iter().any(|wanted| !job_nodes.iter().any(|(_, name)| *name == wanted)) {
            return Err(StepError::OtherNodes);
        }
        let only_named =
            !spec.node_list.is_empty() && spec.nodes.is_none_or(|nodes| nodes as usize <= spec.node_list.len());
        let mut candidates = Vec::new();
        for (alloc, name) in job_nodes.into_iter().skip(spec.relative.unwrap_or(0) as usize) {
            let position = spec.node_list.iter().position(|named| named == name);
            let is_named = position.is_some();
            if spec.exclude.contains(name) || (only_named && !is_named) {
                continue;
            }
            let mut candidate = CandidateNode {
                alloc,
                cpu_layout: self.node(alloc.node).and_then(|node| node.inventory.cpu_layout.as_deref()),
                free_cpus: alloc.cpus.clone(),
                free_gres: alloc.gres.clone(),
                free_mib: (alloc.memory.0 > 0 || !self.settings().memory_uncounted).then_some(alloc.memory.0),
                is_named,
                tasks_max: position.and_then(|position| spec.tasks_on_nodes.get(position).copied()).unwrap_or(u32::MAX),
            };
            if !spec.overlap {
                let others = self.steps_of(job.id).filter(|step| step.is_live() && !step.overlap);
                for other in others.flat_map(|step| &step.allocs) {
                    if other.node == alloc.node && other.end.is_none() {
                        candidate.subtract(other);
                    }
                }
            }
            candidates.push(candidate);
        }
        Ok(candidates)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_as_many_tasks_as_their_neighbours_while_they_have_room() {
        for (rooms, tasks, expected) in [
            (&[4, 4][..], 3, Some(vec![2, 1])),
            (&[4, 1], 5, Some(vec![4, 1])),
            (&[1, 8, 8], 9, Some(vec![1, 4, 4])),
            (&[1, 8, 8], 10, Some(vec![1, 5, 4])),
            (&[2, 2], 5, None),
            (&[u32::MAX, u32::MAX], u32::MAX, Some(vec![2_147_483_648, 2_147_483_647])),
            (&[], 1, None),
        ] {
            assert_eq!(spread(rooms, tasks), expected, "{rooms:?} {tasks}");
        }
    }

    #[test]
    fn ranks_stand_in_order_on_each_node() {
        use Distribution::{Block, Cyclic, Plane};
        for (counts, distribution, expected) in [
            (&[2, 1][..], Block, vec![vec![0, 1], vec![2]]),
            (&[2, 2], Cyclic, vec![vec![0, 2], vec![1, 3]]),
            (&[3, 1], Cyclic, vec![vec![0, 2, 3], vec![1]]),
            (&[4, 2], Plane(2), vec![vec![0, 1, 4, 5], vec![2, 3]]),
            (&[0, 2], Plane(0), vec![vec![], vec![0, 1]]),
        ] {
            assert_eq!(ranks(counts, distribution), expected, "{counts:?} {distribution:?}");
        }
    }
}
