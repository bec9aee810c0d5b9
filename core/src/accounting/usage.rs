//! Counts what jobs use of their limits. The counters are updated whenever a job changes, so checking a limit needs no
//! search through the jobs.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use minicbor::{Decode, Encode};

use super::{
    Book, Tres,
    gpu_parts::{self, GpuPart},
    meter::{Draw, GroupDraw},
};
use crate::{
    MemoryMib, NodeId, Shared, State,
    id::{AssocId, QosId},
    job::{ArrayRole, Job, JobState, NodeAlloc},
    layout::GPU,
    need::{MemoryNeed, NodeRequirements},
    partition::Partition,
    spec::{JobSpec, MemoryRequest},
    version,
};

/// The association and the quality of service that a job is charged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Charge {
    #[n(0)]
    pub association: Option<AssocId>,
    #[n(1)]
    pub qos: Option<QosId>,
}

/// A group of jobs that are counted together against a limit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum UsageGroup {
    /// The jobs of an association and of all below it.
    #[n(0)]
    Association(#[n(0)] AssocId),
    /// The jobs of a quality of service.
    #[n(1)]
    Qos(#[n(0)] QosId),
    /// The jobs of one user id in a quality of service.
    #[n(2)]
    QosUser(#[n(0)] QosId, #[n(1)] u32),
    /// The jobs of one account in a quality of service.
    #[n(3)]
    QosAccount(#[n(0)] QosId, #[n(1)] String),
}

/// The usage of a group of jobs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GroupUsage {
    /// The number of running jobs.
    pub jobs: u64,
    /// The number of jobs that have not ended. Each task of an array counts.
    pub submitted: u64,
    /// The resources of the running jobs. No entry is zero. The parts of GPUs that shards make have entries of their own.
    pub tres: BTreeMap<Tres, u64>,
    /// The number of running jobs on each node. No entry is zero. `tres` counts a node once for each of them.
    pub nodes: OrdMap<NodeId, u64>,
}

impl GroupUsage {
    /// Returns the usage of one running job. `allocs` is empty if its nodes are not known yet.
    pub(super) fn of_run(tres: BTreeMap<Tres, u64>, allocs: &[NodeAlloc]) -> Self {
        Self { jobs: 1, submitted: 0, tres, nodes: allocs.iter().map(|alloc| (alloc.node, 1_u64)).collect() }
    }

    /// Returns the amount of one resource.
    pub fn tres(&self, tres: &Tres) -> u64 {
        self.tres.get(tres).copied().unwrap_or(0)
    }

    pub fn add(&mut self, other: &Self) {
        self.jobs += other.jobs;
        self.submitted += other.submitted;
        for (tres, count) in &other.tres {
            *self.tres.entry(tres.clone()).or_insert(0) += count;
        }
        for (node, jobs) in &other.nodes {
            *self.nodes.entry(*node).or_insert(0) += jobs;
        }
    }

    /// Subtracts the usage of `other`. Saturates at zero.
    fn subtract(&mut self, other: &Self) {
        self.jobs = self.jobs.saturating_sub(other.jobs);
        self.submitted = self.submitted.saturating_sub(other.submitted);
        for (tres, count) in &other.tres {
            if let Some(amount) = self.tres.get_mut(tres) {
                *amount = amount.saturating_sub(*count);
            }
        }
        self.tres.retain(|_, count| *count > 0);
        for (node, jobs) in &other.nodes {
            let left = self.nodes.get(node).map_or(0, |held| held.saturating_sub(*jobs));
            if left == 0 {
                self.nodes.remove(node);
            } else {
                self.nodes.insert(*node, left);
            }
        }
    }
}

impl Book {
    /// Returns all groups in which a job of `uid` with this charge is counted.
    pub fn holders(&self, charge: Charge, uid: u32) -> Vec<UsageGroup> {
        let association = charge.association.and_then(|id| self.association(id));
        let mut holders = Vec::new();
        if let Some(association) = association {
            holders.extend(self.chain(association).map(|level| UsageGroup::Association(level.id)));
        }
        if let Some(qos) = charge.qos {
            holders.extend([UsageGroup::Qos(qos), UsageGroup::QosUser(qos, uid)]);
            if let Some(association) = association {
                holders.push(UsageGroup::QosAccount(qos, association.account.clone()));
            }
        }
        holders
    }
}

/// Returns the number of jobs that a record represents, which is more than one for a waiting array.
pub(crate) fn count_of(job: &Job) -> u64 {
    match &job.array {
        Some(ArrayRole::Waiting { tasks }) => tasks.len(),
        _ => 1,
    }
}

/// Amounts of resources that are being added up. Amounts of zero are left out.
#[derive(Default)]
struct TresSum(BTreeMap<Tres, u64>);

impl TresSum {
    fn add(&mut self, tres: Tres, count: u64) {
        if count > 0 {
            *self.0.entry(tres).or_insert(0) += count;
        }
    }

    fn set(&mut self, tres: Tres, count: u64) {
        self.0.remove(&tres);
        self.add(tres, count);
    }

    /// Adds a generic resource under its name alone, and also under its type if it has one.
    ///
    /// A limit may name either, as `gpu` or as `gpu:a100`.
    fn add_gres(&mut self, name: &str, kind: Option<&str>, count: u64) {
        self.add(Tres::Gres { name: name.to_owned(), kind: None }, count);
        if let Some(kind) = kind {
            self.add(Tres::Gres { name: name.to_owned(), kind: Some(kind.to_owned()) }, count);
        }
    }

    fn add_gpu_part(&mut self, kind: Option<&str>, millionths: u64) {
        self.add_gres(gpu_parts::MILLIONTHS, kind, millionths);
    }

    fn add_licenses(&mut self, spec: &JobSpec) {
        for (name, count) in spec.licenses_needed() {
            self.add(Tres::License(name.to_owned()), count);
        }
    }
}

/// Returns the resources that a job holds with these allocations, with its CPUs as [`Tres::Billing`]. Of `parts`, those
/// on the allocations' nodes count.
pub(crate) fn held_tres(job: &Job, allocs: &[NodeAlloc], parts: &[GpuPart]) -> BTreeMap<Tres, u64> {
    let mut sum = TresSum::default();
    for alloc in allocs {
        let cpus = alloc.cpus.len();
        sum.add(Tres::Cpu, cpus);
        sum.add(Tres::Billing, cpus);
        sum.add(Tres::Memory, alloc.memory.0);
        sum.add(Tres::Node, 1);
        for gres in &alloc.gres {
            sum.add_gres(&gres.name, gres.kind.as_deref(), gres.indexes.len());
        }
    }
    for part in parts.iter().filter(|part| allocs.iter().any(|alloc| alloc.node == part.node)) {
        sum.add_gpu_part(part.kind.as_deref(), part.millionths);
    }
    sum.add_licenses(&job.spec);
    sum.0
}

/// Returns the resources of a job's run, with the billing that its meter has recorded.
pub(crate) fn tres_of_run(job: &Job) -> BTreeMap<Tres, u64> {
    let Some(run) = &job.run else { return BTreeMap::new() };
    let mut sum = TresSum(held_tres(job, &run.allocs, job.gpu_parts()));
    if let Some(meter) = job.meter() {
        sum.set(Tres::Billing, meter.billing);
    }
    sum.0
}

/// Returns the resources that a job would hold with these allocations in `partition`.
pub(super) fn placed_tres(state: &State, job: &Job, partition: &str, allocs: &[NodeAlloc]) -> BTreeMap<Tres, u64> {
    with_billing(state, partition, TresSum(held_tres(job, allocs, &state.gpu_parts(job, allocs))))
}

fn with_billing(state: &State, partition: &str, mut sum: TresSum) -> BTreeMap<Tres, u64> {
    let billing = state.billing_units(partition, &sum.0);
    sum.set(Tres::Billing, billing);
    sum.0
}

/// Returns the least that a job would hold of each resource in any of its partitions. Limits are checked against this
/// until the job has nodes.
pub(super) fn least_tres(state: &State, spec: &JobSpec) -> BTreeMap<Tres, u64> {
    let smallest = spec.with_fewest_gpus();
    let spec = smallest.as_ref().unwrap_or(spec);
    let requested = requested_tres(state, spec);
    if state.entry_version() < version::SITES {
        return requested;
    }
    let in_partitions = state.requested_partitions(spec).map(|partition| least_in(state, spec, partition, &requested));
    let least = in_partitions.reduce(|mut least, other| {
        for (tres, count) in &mut least {
            *count = other.get(tres).copied().unwrap_or(0).min(*count);
        }
        least.retain(|_, count| *count > 0);
        least
    });
    least.unwrap_or(requested)
}

fn least_in(
    state: &State,
    spec: &JobSpec,
    partition: &Partition,
    requested: &BTreeMap<Tres, u64>,
) -> BTreeMap<Tres, u64> {
    let nodes = u64::from(spec.nodes_min());
    let is_exclusive = spec.exclusive || partition.exclusive;
    let whole_node = if is_exclusive { least_of_whole_node(state, spec, partition) } else { WholeNode::default() };
    let cpus_per_node = spec.mincpus.unwrap_or(1).max(whole_node.cpus);
    let cpus = spec.cpus_at_version(state.entry_version()).max(u64::from(cpus_per_node) * nodes);
    let memory = match MemoryNeed::new(spec.memory, partition.default_memory(&state.settings)) {
        MemoryNeed::PerNode(mib) => mib.saturating_mul(nodes),
        MemoryNeed::PerCpu(mib) => mib.saturating_mul(cpus),
        MemoryNeed::PerGpu(mib) => mib.saturating_mul(spec.gpus_at_version(state.entry_version())),
        // Only the placement tells how much that is.
        MemoryNeed::Whole => 0,
    };
    let mut sum = TresSum(requested.clone());
    sum.set(Tres::Cpu, cpus);
    sum.set(Tres::Memory, memory);
    let any_gpu = Tres::Gres { name: GPU.to_owned(), kind: None };
    let gpus = requested.get(&any_gpu).copied().unwrap_or(0);
    sum.set(any_gpu, gpus.max(u64::from(whole_node.gpus) * nodes));
    sum.add_gpu_part(None, state.least_gpu_part(requested, partition));
    with_billing(state, &partition.name, sum)
}

/// The resources that a job gets on a node that it has to itself.
#[derive(Default)]
struct WholeNode {
    cpus: u32,
    /// 0 if the job asks for no GPU, since it then gets none.
    gpus: u32,
}

/// Returns the fewest CPUs and the fewest GPUs among the nodes that could run an exclusive job.
fn least_of_whole_node(state: &State, spec: &JobSpec, partition: &Partition) -> WholeNode {
    let need = NodeRequirements::new(spec);
    let wants_gpus = spec.gpus_of_job() > 0;
    let mut least: Option<WholeNode> = None;
    for node in state.nodes_of(partition) {
        let cpus = node.inventory.cpus;
        let gpus = if wants_gpus { node.gres_count(GPU, None) } else { 0 };
        if least.as_ref().is_some_and(|least| least.cpus <= cpus && least.gpus <= gpus) {
            continue;
        }
        if !node.is_gone() && (gpus > 0 || !wants_gpus) && need.admits(&node.inventory) {
            let least = least.get_or_insert(WholeNode { cpus, gpus });
            least.cpus = least.cpus.min(cpus);
            least.gpus = least.gpus.min(gpus);
        }
    }
    least.unwrap_or_default()
}

/// Returns the resources that a request names, without what its partition or its nodes add.
pub fn requested_tres(state: &State, spec: &JobSpec) -> BTreeMap<Tres, u64> {
    let nodes = u64::from(spec.nodes_min());
    let tasks = u64::from(spec.tasks());
    let cpus = (tasks * u64::from(spec.cpus_per_task())).max(nodes);
    let mut sum = TresSum::default();
    let mut gpus = 0;
    let gres_options =
        [(&spec.gres, nodes), (&spec.gres_total, 1), (&spec.gres_per_task, tasks), (&spec.gres_per_socket, nodes)];
    // Options that name the same resource apply at once. Earlier versions added them up.
    let counts_once = state.entry_version() >= version::REQUEST_RULES;
    let mut counts: BTreeMap<(&str, Option<&str>), u64> = BTreeMap::new();
    for (requests, factor) in gres_options {
        for request in requests {
            let count = u64::from(request.count).saturating_mul(factor);
            let known = counts.entry((request.name.as_str(), request.kind.as_deref())).or_default();
            *known = if counts_once { count.max(*known) } else { count.saturating_add(*known) };
        }
    }
    for ((name, kind), count) in counts {
        if name == GPU {
            gpus += count;
        }
        sum.add_gres(name, kind, count);
    }
    let memory = match spec.memory {
        MemoryRequest::PerNode(MemoryMib(mib)) => mib.saturating_mul(nodes),
        MemoryRequest::PerCpu(MemoryMib(mib)) => mib.saturating_mul(cpus),
        MemoryRequest::PerGpu(MemoryMib(mib)) => mib.saturating_mul(gpus),
        MemoryRequest::Default => match (state.settings.def_mem_per_node, state.settings.def_mem_per_cpu) {
            (Some(memory), _) => memory.0.saturating_mul(nodes),
            (None, memory) => memory.map_or(0, |memory| memory.0.saturating_mul(cpus)),
        },
    };
    sum.add(Tres::Cpu, cpus);
    sum.add(Tres::Billing, cpus);
    sum.add(Tres::Memory, memory);
    sum.add(Tres::Node, nodes);
    sum.add_licenses(spec);
    sum.0
}

impl State {
    /// Returns the accounts, users, associations and qualities of service.
    pub fn book(&self) -> &Book {
        &self.book
    }

    /// Returns the usage of a group of jobs, or `None` if it has no jobs.
    pub fn used(&self, holder: &UsageGroup) -> Option<&GroupUsage> {
        self.derived.used.get(holder).map(|used| &**used)
    }

    /// Returns the number of jobs of an association and all below it that have not ended.
    pub fn submitted_by(&self, association: AssocId) -> u64 {
        self.used(&UsageGroup::Association(association)).map_or(0, |used| used.submitted)
    }

    /// Returns the partition in which a job runs, or those in which it waits.
    pub(crate) fn partitions_used_by<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Partition> {
        let runs_in = job.run.as_ref().and_then(|run| self.partition(&run.partition));
        let waits_in = job.run.is_none().then(|| self.partitions_of(job));
        runs_in.into_iter().chain(waits_in.into_iter().flatten()).map(|partition| &**partition)
    }

    pub(crate) fn has_partition_qos(&self) -> bool {
        self.partitions().any(|partition| partition.qos.is_some())
    }

    /// Returns a job's `own` charge, and a copy of it for each other quality of service that these partitions have.
    ///
    /// So a partition's quality of service is counted and checked by the same code as the job's own.
    pub(super) fn charges<'a>(&self, own: Charge, partitions: impl Iterator<Item = &'a Partition>) -> Vec<Charge> {
        let mut charges = vec![own];
        for qos in partitions.filter_map(|partition| self.book.qos_named(partition.qos.as_ref()?)) {
            let charge = Charge { qos: Some(qos.id), ..own };
            if !charges.contains(&charge) {
                charges.push(charge);
            }
        }
        charges
    }

    /// Returns all groups in which a job is counted, including those of its partitions' qualities of service.
    pub(crate) fn holders(&self, job: &Job, own: Charge) -> BTreeSet<UsageGroup> {
        let charges = self.charges(own, self.partitions_used_by(job));
        charges.into_iter().flat_map(|charge| self.book.holders(charge, job.owner.uid)).collect()
    }

    /// Adds a job to the counters.
    pub(crate) fn charge(&mut self, job: &Job) {
        self.update_usage(job, GroupUsage::add, GroupDraw::add);
    }

    /// Removes a job from the counters.
    pub(crate) fn discharge(&mut self, job: &Job) {
        self.update_usage(job, GroupUsage::subtract, GroupDraw::subtract);
    }

    /// Combines a job's usage with that of each group in which it is counted. A job in a final state counts in none.
    fn update_usage(
        &mut self,
        job: &Job,
        combine: fn(&mut GroupUsage, &GroupUsage),
        combine_draw: fn(&mut GroupDraw, &Draw),
    ) {
        let Some(charge) = job.charge else { return };
        if job.state.is_final() {
            return;
        }
        let mut of_job = GroupUsage::default();
        if job.state != JobState::Pending {
            let allocs = job.run.as_ref().map(|run| run.allocs.as_slice()).unwrap_or_default();
            of_job = GroupUsage::of_run(tres_of_run(job), allocs);
        }
        of_job.submitted = count_of(job);
        let draw = job.draw();
        for holder in self.holders(job, charge) {
            if let Some(draw) = &draw {
                let of_group = self.derived.draws.entry(holder.clone()).or_default().make_mut();
                combine_draw(of_group, draw);
                if of_group.is_empty() {
                    self.derived.draws.remove(&holder);
                }
            }
            let mut used = self.derived.used.get(&holder).cloned().unwrap_or_default();
            combine(used.make_mut(), &of_job);
            if *used == GroupUsage::default() {
                self.derived.used.remove(&holder);
            } else {
                self.derived.used.insert(holder, used);
            }
        }
    }

    /// Returns a copy in which no limit that a running job counts for is used up. A waiting job that is over a limit
    /// now, and not in the copy, waits for that job or others like it.
    ///
    /// The planner uses it to find the jobs that `gpun extend` would delay.
    #[must_use]
    pub fn without_usage_shared_with(&self, job: &Job) -> Self {
        let mut trial = self.clone();
        let Some(charge) = job.charge else { return trial };
        let Some(run) = &job.run else { return trial };
        let resources = held_tres(job, &run.allocs, job.gpu_parts());
        let resources: BTreeSet<Tres> = resources.keys().map(gpu_parts::counted_as).collect();
        for holder in self.holders(job, charge) {
            if let Some(used) = trial.derived.used.get_mut(&holder) {
                let used = used.make_mut();
                used.jobs = 0;
                used.nodes.clear();
                used.tres.retain(|tres, _| !resources.contains(&gpu_parts::counted_as(tres)));
            }
            trial.derived.draws.remove(&holder);
        }
        trial
    }

    /// Counts all jobs again. This is needed whenever the groups of existing jobs change, as when an account moves.
    pub(crate) fn recount(&mut self) {
        self.derived.used = Default::default();
        self.derived.draws = Default::default();
        let jobs: Vec<Shared<Job>> = self.jobs.values().filter(|job| job.charge.is_some()).cloned().collect();
        for job in &jobs {
            self.charge(job);
        }
    }
}
