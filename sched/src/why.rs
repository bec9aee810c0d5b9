//! Explains everything that a job waits for. This is computed on demand, because it examines every node.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, MemoryMib, NodeId, State, TimeMs,
    cuda::CudaVersion,
    demand::{NodeDemand, NodeRole},
    job::{Job, Reason},
    need::{MachineRequirements, MemoryNeed, NodeRequirements},
    node::{Inventory, Node},
    partition::Partition,
    training::SupportedGpus,
};

use crate::{
    Plan, Verdict, eligibility,
    level::FreeResources,
    queue::{JobQueue, QueueEntry},
    request::ResourceRequest,
    reserved::NodeRestrictions,
    shape::JobShape,
    table::NodeTable,
    timeline::{TimeWindow, all_resources, end_with},
    view::PartitionView,
};

/// The reason why a node cannot run a job now.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// The node is out of contact, or was set down.
    Down,
    Drained,
    /// The job's own request excludes the node.
    Excluded,
    /// The job's uid belongs to another person on the node.
    OtherUser,
    /// The terms of the node's owner do not allow the job.
    Terms,
    /// The job is not sealed, and the node runs only sealed jobs or lacks the job's local folder.
    Apart,
    /// The node cannot seal jobs.
    Ground,
    /// The node lacks this feature.
    Feature(String),
    /// The node's processor lacks this feature, which the job's checkpoint may use.
    Processor(String),
    /// The node lacks the GPUs that the job's checkpoint needs.
    SavedGpus,
    /// The node's GPUs cannot run this version of CUDA, which the job's image needs.
    Cuda(CudaVersion),
    /// The node has turned the job away for a passing shortage, and is tried again later.
    Passing,
    /// Programs outside of jobs hold too much memory on the node's GPUs.
    GpuMemory,
    /// The node would be too small even without other jobs.
    TooSmall,
    /// Other jobs use the node, and the job wants whole nodes.
    Shared,
    /// Too few CPUs are free.
    Cpus,
    /// The job's partition may not hold enough further CPUs on the node.
    PartitionCpus,
    /// Too little memory is free.
    Memory,
    /// Too little of this generic resource is free.
    Gres(String),
    /// The node is free, but held for another job that would start before this one ended.
    Kept,
    /// The node runs a version without data folders and periodic copies of workspaces.
    Projects,
    /// The job's data folders exceed the cap of the node's cache.
    DataCap,
    /// The node runs a version without `--checkpoint=training`.
    Training,
    /// The node's GPUs have less memory than the job's training has used on one GPU, which is this much.
    UsedGpuMemory(MemoryMib),
    /// Another user's job with `--exclusive=user` is on the node.
    ExclusiveUser,
    /// Jobs of other users are on the node, and this job has `--exclusive=user`.
    SharedWithOtherUsers,
    /// The node has none of these GPUs, which the job's saved training needs.
    UnsupportedGpus(SupportedGpus),
    /// This reservation is the first to have the node before the job would reach its time limit.
    Reserved(String),
    /// The node is not part of the reservation that the job names.
    OutsideReservation,
    /// The node is free, but the job's restore has failed there.
    FailedRestore,
    Rebooting,
    /// The node cannot fetch the job's image from the depot.
    NoDepot,
    /// The job's image is not built for the node's processor.
    Architecture,
    /// The node's disk is smaller than the job's image, workspace and data, which take this many GiB.
    Disk(u64),
}

/// Everything that a job waits for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Why {
    /// The verdict of the last plan.
    pub verdict: Verdict,
    /// When that plan was made.
    pub evaluated: TimeMs,
    /// The partition that the other fields describe: the first that may run the job, or else its first.
    pub partition: Option<String>,
    /// How many jobs of this partition are ahead of the job.
    pub ahead: u64,
    /// The first ten of the jobs ahead.
    pub ahead_first: Vec<JobId>,
    /// The fewest nodes that the job needs.
    pub nodes_needed: u32,
    /// How many nodes were examined.
    pub nodes_total: u32,
    /// How many of these nodes could hold a part of the job now.
    pub nodes_fitting: u32,
    /// Enough nodes fit, but too few of them have a common switch.
    pub lacks_common_switch: bool,
    /// The other nodes, grouped by their first shortage. The largest group comes first.
    pub shortages: Vec<(Shortage, Vec<NodeId>)>,
    /// Only the nodes that the job names were examined.
    pub is_of_named: bool,
    /// The node with the most free memory among those that lack only memory, then its free MiB and the MiB that the job
    /// needs.
    pub memory: Option<(NodeId, u64, u64)>,
}

const AHEAD_FIRST: usize = 10;

/// Explains everything that a job waits for. Returns `None` if the job is not pending.
pub fn why(state: &State, plan: &Plan, id: JobId) -> Option<Why> {
    let job = state.job(id)?;
    let verdict = plan.verdict(state, job)?;
    let mut why = Why { verdict, evaluated: plan.made_at, ..Why::default() };
    let open = state.partitions_of(job).find(|partition| eligibility::of_partition(state, job, partition).is_none());
    let Some(partition) = open.or_else(|| state.partitions_of(job).next()) else { return Some(why) };
    why.partition = Some(partition.name.clone());
    why.count_ahead(state, plan, job, partition);
    why.examine_nodes(state, plan, job, partition);
    Some(why)
}

impl Why {
    fn count_ahead(&mut self, state: &State, plan: &Plan, job: &Job, partition: &Partition) {
        if !job.is_ready() {
            return;
        }
        let now = plan.made_at.max(state.now());
        let ranking = crate::Ranking::new(state, now);
        let queue =
            JobQueue::new(state, &ranking, &ranking.tree, |other| competes(state, plan, job, other, partition, now));
        let entries: Vec<QueueEntry<'_>> =
            queue.filter(|entry| entry.only.is_none_or(|only| only.name == partition.name)).collect();
        let Some(position) = entries.iter().position(|entry| entry.job.id == job.id) else { return };
        let own = &entries[position];
        // A promise moves a job before all jobs that do not outrank it, and before later promises.
        let mut promised = crate::preempt::promised_by_sessions(state);
        promised.extend(plan.promises.keys());
        let is_promised = promised.contains(&job.id);
        let promised_before: BTreeSet<JobId> = promised.into_iter().take_while(|id| *id != job.id).collect();
        let mut ahead = Vec::new();
        for later in &entries[position + 1..] {
            if promised_before.contains(&later.job.id) && !own.outranks(later) {
                ahead.push(later.job.id);
            }
        }
        for earlier in &entries[..position] {
            if !is_promised || earlier.outranks(own) || promised_before.contains(&earlier.job.id) {
                ahead.push(earlier.job.id);
            }
        }
        self.ahead = ahead.len() as u64;
        self.ahead_first = ahead.into_iter().take(AHEAD_FIRST).collect();
    }

    fn examine_nodes(&mut self, state: &State, plan: &Plan, job: &Job, partition: &Partition) {
        let table = NodeTable::new(state, plan.made_at);
        let slots = table.slots_of(state, partition.named_nodes());
        let view = PartitionView::new(&table, slots);
        let reserved = NodeRestrictions::new(state, &table);
        let access = reserved.access(state, job, plan.made_at).unwrap_or_default();
        let request = ResourceRequest::new(state, job, partition, plan.made_at)
            .restricted(access, reserved.barred(state, job, plan.made_at));
        let shape = JobShape::new(state, &table, &view, &reserved, request);
        let choice = table.slots_named(state, shape.request.choice);
        let named = if choice.is_empty() { &shape.required } else { &choice };
        if !named.is_empty() {
            self.is_of_named = true;
            self.count_shortages(plan, job, &table, &shape, named);
            if self.nodes_fitting < self.nodes_needed || self.lacks_common_switch {
                return;
            }
        }
        // The job names no nodes, or the named ones are free and it needs others too.
        self.is_of_named = false;
        self.count_shortages(plan, job, &table, &shape, &view.slots);
    }

    fn count_shortages(&mut self, plan: &Plan, job: &Job, table: &NodeTable<'_>, shape: &JobShape<'_>, slots: &[u32]) {
        self.nodes_total = slots.len() as u32;
        self.nodes_needed = if self.is_of_named && shape.request.choice.is_empty() {
            self.nodes_total
        } else {
            shape.request.nodes_min
        };
        let held = nodes_held_for_others(plan, job);
        let mut fitting = Vec::new();
        let mut nodes_by_shortage: BTreeMap<Shortage, Vec<NodeId>> = BTreeMap::new();
        for &slot in slots {
            let node = table.node(slot).id;
            let shortage = match first_shortage(table, job, shape, slot) {
                Some(shortage) => shortage,
                None if held.contains(&node) => Shortage::Kept,
                None if job.moved.as_ref().is_some_and(|moved| moved.failed_on.contains(&node)) => {
                    Shortage::FailedRestore
                }
                None => {
                    fitting.push(slot);
                    continue;
                }
            };
            if shortage == Shortage::Memory {
                self.note_memory_shortage(table, &shape.request, slot);
            }
            nodes_by_shortage.entry(shortage).or_default().push(node);
        }
        self.nodes_fitting = fitting.len() as u32;
        self.lacks_common_switch = self.nodes_fitting >= self.nodes_needed
            && table.switches().is_some_and(|switches| switches.most_connected(&fitting) < self.nodes_needed);
        self.shortages = nodes_by_shortage.into_iter().collect();
        self.shortages.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    }

    fn note_memory_shortage(&mut self, table: &NodeTable<'_>, request: &ResourceRequest<'_>, slot: u32) {
        let node = table.node(slot);
        let free = table.free.of(slot);
        let has_most = free.level.memory > self.memory.map_or(0, |(_, free_mib, _)| free_mib);
        let demand = NodeDemand { memory: MemoryNeed::PerNode(1), ..request.demand };
        let without_memory = ResourceRequest { demand, ..*request };
        if has_most && without_memory.tasks_on(node, &free, NodeRole::OneOfSeveral) > 0 {
            self.memory = Some((node.id, free.level.memory, request.demand.memory_least(&node.inventory, free.room())));
        }
    }
}

/// Returns true if `other` is `job` itself, or waits in `partition` and could start now if resources were free.
fn competes(state: &State, plan: &Plan, job: &Job, other: &Job, partition: &Partition, now: TimeMs) -> bool {
    if other.id != job.id {
        let begins_later = other.spec.begin.is_some_and(|begin| begin > now);
        let is_throttled = other.array.is_some()
            && plan.verdict(state, other).is_some_and(|verdict| verdict.reason == Reason::ArrayTaskLimit);
        if begins_later || is_throttled {
            return false;
        }
    }
    state.partitions_of(other).any(|theirs| theirs.name == partition.name)
}

/// Returns the nodes that are held for other jobs which start before `job` would end.
fn nodes_held_for_others(plan: &Plan, job: &Job) -> BTreeSet<NodeId> {
    let end = end_with(job, job.time_limit, plan.made_at);
    let mut nodes = BTreeSet::new();
    for (id, verdict) in &plan.verdicts {
        if *id != job.id && verdict.start_estimate.is_some_and(|start| start < end) {
            nodes.extend(&verdict.planned_nodes);
        }
    }
    nodes
}

fn first_shortage(table: &NodeTable<'_>, job: &Job, shape: &JobShape<'_>, slot: u32) -> Option<Shortage> {
    let node = table.node(slot);
    // A lasting shortage comes first, because waiting for the node to be in service or idle would not help.
    if let Some(shortage) = lasting_shortage(node, shape, slot) {
        return Some(shortage);
    }
    // The job's own request and the owner's terms are ruled out by now, which leaves the reservations.
    if shape.excluded.binary_search(&slot).is_ok() {
        return Some(reservation_shortage(table, job, shape, node));
    }
    if node.is_rebooting() {
        return Some(Shortage::Rebooting);
    }
    if !table.is_usable(slot) {
        return Some(if node.is_drained() { Shortage::Drained } else { Shortage::Down });
    }
    if table.is_excluded(shape.request.tenant, slot, TimeWindow::new(table.now, table.now)) {
        let is_exclusive = shape.request.tenant.is_exclusive();
        return Some(if is_exclusive { Shortage::SharedWithOtherUsers } else { Shortage::ExclusiveUser });
    }
    let mut free = table.free.of(slot);
    if let Some(shortage) = resource_shortage(node, &shape.request, &free) {
        return Some(shortage);
    }
    table.keep_within_partition(&shape.request, slot, TimeWindow::new(table.now, table.now), &mut free);
    let fits = shape.request.tasks_on(node, &free, NodeRole::OneOfSeveral) > 0;
    if fits { None } else { Some(Shortage::PartitionCpus) }
}

fn reservation_shortage(table: &NodeTable<'_>, job: &Job, shape: &JobShape<'_>, node: &Node) -> Shortage {
    let own = job.spec.reservation.as_ref().and_then(|name| table.state.reservation(name));
    let is_outside = shape.request.within.is_some() && own.is_some_and(|own| !own.nodes.contains(&node.name));
    let closed = table.state.closed_to(job, table.now).filter(|other| other.nodes.contains(&node.name));
    match closed.min_by_key(|other| other.start) {
        Some(first) if !is_outside => Shortage::Reserved(first.name.clone()),
        _ => Shortage::OutsideReservation,
    }
}

/// Returns the first shortage that would remain if the node were in service and idle.
fn lasting_shortage(node: &Node, shape: &JobShape<'_>, slot: u32) -> Option<Shortage> {
    let request = &shape.request;
    let inventory = &node.inventory;
    if let Some(feature) = request.demand.need.features.iter().find(|feature| !inventory.has_feature(feature)) {
        return Some(Shortage::Feature(feature.clone()));
    }
    let sets = request.demand.need.feature_sets;
    if !sets.is_empty() && !sets.iter().any(|set| set.iter().all(|feature| inventory.has_feature(feature))) {
        let sets: Vec<String> = sets.iter().map(|set| set.join("&")).collect();
        return Some(Shortage::Feature(sets.join("|")));
    }
    let is_chosen = request.choice.is_empty() || request.choice.contains(&node.name);
    if !is_chosen || request.exclude.contains(&node.name) {
        return Some(Shortage::Excluded);
    }
    if request.other_user.contains(&node.id) {
        return Some(Shortage::OtherUser);
    }
    // A missing home is the cause only on a node that could run the job if it were sealed.
    let ground = request.demand.need.ground;
    let lacks_home = !ground.is_sealed && inventory.apart != ground.only_apart;
    let ground = MachineRequirements { is_sealed: true, only_apart: false, ..ground };
    let demand = NodeDemand { need: NodeRequirements { ground, ..request.demand.need }, ..request.demand };
    let lacks_folder = !request.has_folder_on(node);
    let request =
        &ResourceRequest { demand: if lacks_home { demand } else { request.demand }, folder: None, ..*request };
    if !request.demand.need.ground.admits(inventory) {
        let is_only_apart = lacks_home && !inventory.seals;
        return Some(if is_only_apart {
            Shortage::Apart
        } else {
            ground_shortage(request.demand.need.ground, inventory)
        });
    }
    if let Some(name) = request.demand.need.lacking(inventory) {
        return Some(Shortage::Processor(name.to_owned()));
    }
    if request.demand.need.gpus.saved.is_some() && !request.demand.need.gpus.admits(inventory) {
        return Some(Shortage::SavedGpus);
    }
    if let Some(cuda) = request.demand.need.gpus.cuda
        && !inventory.gpus.is_empty()
        && !inventory.gpus.iter().any(|gpu| request.demand.need.gpus.runs_image_on(gpu))
    {
        return Some(Shortage::Cuda(cuda));
    }
    if let Some(supported) = request.demand.need.gpus.supported
        && !inventory.gpus.is_empty()
        && !inventory.gpus.iter().any(|gpu| supported.includes(gpu))
    {
        return Some(Shortage::UnsupportedGpus(supported));
    }
    if let Some(used) = request.demand.need.gpus.memory_used
        && !inventory.gpus.is_empty()
        && inventory.gpus.iter().all(|gpu| gpu.memory.is_some_and(|memory| memory < used))
    {
        return Some(Shortage::UsedGpuMemory(used));
    }
    if request.short_on.contains(&node.id) {
        return Some(Shortage::Passing);
    }
    if !fits_when_idle(request, node) {
        let fits_alone = fits_when_idle(request, &without_others(node));
        return Some(if fits_alone { Shortage::GpuMemory } else { Shortage::TooSmall });
    }
    if lacks_home || lacks_folder {
        return Some(Shortage::Apart);
    }
    // An owner's terms are the cause only on a node that could otherwise run the job.
    if shape.barred.contains(&slot) {
        return Some(Shortage::Terms);
    }
    None
}

/// Returns the reason why a node is not the kind of machine that a job needs.
fn ground_shortage(ground: MachineRequirements<'_>, node: &Inventory) -> Shortage {
    let with_less_data = MachineRequirements { data_bytes: 0, ..ground };
    let without_project = MachineRequirements { needs_projects: false, ..with_less_data };
    if !ground.admits_trainings_of(node) {
        Shortage::Training
    } else if with_less_data.admits(node) {
        Shortage::DataCap
    } else if without_project.admits(node) {
        Shortage::Projects
    } else if !node.seals && ground.is_sealed {
        Shortage::Ground
    } else if (MachineRequirements { disk_gib: 0, ..without_project }).admits(node) {
        Shortage::Disk(ground.disk_gib)
    } else if node.has_depot {
        Shortage::Architecture
    } else {
        Shortage::NoDepot
    }
}

fn fits_when_idle(request: &ResourceRequest<'_>, node: &Node) -> bool {
    request.admits(node) && request.tasks_on(node, &all_resources(node), NodeRole::OneOfSeveral) > 0
}

/// Returns a node as it would be if nobody but jobs held memory on its GPUs.
fn without_others(node: &Node) -> Node {
    let mut alone = node.clone();
    for gpu in &mut alone.inventory.make_mut().gpus {
        gpu.held_by_others = None;
    }
    alone
}

/// Returns the first resource that other jobs have taken from a node on which the request would otherwise fit.
fn resource_shortage(node: &Node, request: &ResourceRequest<'_>, free: &FreeResources<'_>) -> Option<Shortage> {
    if request.tasks_on(node, free, NodeRole::OneOfSeveral) > 0 {
        return None;
    }
    if request.demand.exclusive && (free.level.jobs > 0 || free.level.cpus < node.inventory.cpus) {
        return Some(Shortage::Shared);
    }
    let tasks = request.tasks_least();
    let of_total = request.demand.of_total_least(NodeRole::OneOfSeveral);
    let gpus = request.demand.gpus_asked(tasks, &of_total);
    if free.level.cpus < request.demand.cpus_for(&node.inventory, tasks, gpus) {
        return Some(Shortage::Cpus);
    }
    if free.level.memory < request.demand.memory_least(&node.inventory, free.room()) {
        return Some(Shortage::Memory);
    }
    let lots = node.inventory.lots();
    for (name, kind, count) in request.demand.gres_of(tasks, &of_total) {
        let matching = lots.iter().zip(free.gres.iter()).filter(|(lot, _)| lot.is(name, kind));
        let available: u64 = matching.map(|(_, count)| u64::from(*count)).sum();
        if available < u64::from(count) {
            return Some(Shortage::Gres(name.to_owned()));
        }
    }
    // Enough devices are free, but not ones that suit the job.
    let (name, _, _) = request.demand.gres_of(tasks, &of_total).next()?;
    Some(Shortage::Gres(name.to_owned()))
}
