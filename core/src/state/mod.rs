//! The replicated state of the cluster, and the queries on it.
//!
//! The records are in persistent maps (ADR 0004), so cloning a state costs a few pointers. The planner and readers work
//! on such a clone while further entries are applied.

mod derived;
mod load;

use imbl::OrdMap;

use self::derived::Derived;
pub use self::load::LoadError;
use crate::{
    Attempt, JobId, MemoryMib, NodeId, RequestId, Shared, TimeMs,
    accounting::{Book, UsageGroup, meter::Ledger},
    job::{ArrayRole, Job, NodeAlloc},
    machine::Machines,
    mail::ArraySummary,
    mirror::{Meta, RequestRecord},
    need::MemoryNeed,
    node::{Liveness, Node},
    partition::Partition,
    reservation::Reservation,
    settings::Settings,
    share::{Payer, Spent},
    spec::{JobSpec, MemoryRequest},
    stats::JobCounts,
    step::{Step, StepCount},
};

/// How many of the latest jobs are searched for a request that a new job can share.
const SHARE_SEARCH_MAX: usize = 8;

/// The position of a waiting job in the queue's index: highest stored priority first, then lowest id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueKey {
    /// `u32::MAX` minus the priority.
    pub rank: u32,
    pub job: JobId,
}

/// The numbers of an array's unfinished tasks, including those that wait in a common record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArrayCounts {
    /// Tasks that are not over, or whose files have not been delivered.
    pub open: u64,
    /// The open tasks that wait to start.
    pub pending: u64,
}

/// Everything that the controllers replicate. Only [`State::apply`] changes it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct State {
    pub(crate) meta: Meta,
    pub(crate) settings: Shared<Settings>,
    /// Jobs that wait, run or have ended less than `min_job_age_s` ago, and those with a training to resume.
    pub(crate) jobs: OrdMap<JobId, Shared<Job>>,
    pub(crate) nodes: OrdMap<NodeId, Shared<Node>>,
    pub(crate) partitions: OrdMap<String, Shared<Partition>>,
    /// The ids of recent submissions, by which a repeated one is recognised.
    pub(crate) requests: OrdMap<RequestId, RequestRecord>,
    pub(crate) reservations: OrdMap<String, Shared<Reservation>>,
    pub(crate) machines: Shared<Machines>,
    /// Accounts, users, associations and qualities of service.
    pub(crate) book: Book,
    /// Steps that have not ended, by job and step number.
    pub(crate) steps: OrdMap<(JobId, u32), Shared<Step>>,
    /// The step counters of running jobs.
    pub(crate) step_counts: OrdMap<JobId, StepCount>,
    /// The results so far of arrays whose users get mail about them.
    pub(crate) array_tallies: OrdMap<JobId, ArraySummary>,
    /// The usage of runs that have ended.
    pub(crate) spent: OrdMap<Payer, Spent>,
    /// The usage that counts against the budgets of associations and qualities of service.
    pub(crate) ledgers: OrdMap<UsageGroup, Shared<Ledger>>,
    /// The tables of recurring jobs, by their user's id.
    pub(crate) crontabs: OrdMap<u32, Shared<crate::cron::Crontab>>,
    pub(crate) depot_catalogs: OrdMap<crate::depot::CatalogOwner, crate::depot::ManifestName>,
    pub(crate) derived: Derived,
}

impl State {
    /// Returns the log's time, which is the latest stamp of an entry.
    pub fn now(&self) -> TimeMs {
        self.meta.now
    }

    /// Returns the log's time plus all amounts by which it was ever set back. Unlike [`State::now`], it never
    /// decreases.
    pub fn count_of_time(&self) -> TimeMs {
        TimeMs(self.meta.now.0.saturating_add(self.meta.turned_ms))
    }

    /// Returns the time against which the age of records is measured.
    ///
    /// This time may lag behind the log's time but is never ahead of it, so a clock that is wrong once ages records by
    /// a day at most.
    pub(crate) fn steady_now(&self) -> TimeMs {
        self.meta.steady
    }

    pub fn next_job(&self) -> JobId {
        self.meta.next_job
    }

    /// Returns the latest version of any applied entry. All controllers can read that version. A log
    /// from before [`crate::version::CONTROLLERS`] has recorded none.
    pub fn entry_version(&self) -> u16 {
        self.meta.version.unwrap_or(crate::version::HET_CONTAINERS)
    }

    /// Returns the highest number that a controller is known to have had, or 0 if none is known.
    pub fn last_controller(&self) -> u64 {
        self.meta.last_controller.unwrap_or(0)
    }

    /// Returns how many jobs were ever submitted, started and ended.
    pub fn job_counts(&self) -> &JobCounts {
        &self.meta.jobs
    }

    /// Returns the machines that belong to the cluster, and the open invitations.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns a job, unless it has been purged and is only in the history.
    pub fn job(&self, id: JobId) -> Option<&Shared<Job>> {
        self.jobs.get(&id)
    }

    /// Returns all jobs in the order of their ids.
    pub fn jobs(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.jobs.values()
    }

    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// Returns the waiting jobs, including held ones, in the order of [`QueueKey`]. The planner has its own order.
    pub fn queue(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.queue.values().map(|waiting| &waiting.job)
    }

    /// Returns the number of waiting records. An array counts once.
    pub fn queue_len(&self) -> usize {
        self.derived.queue.len()
    }

    pub fn node(&self, id: NodeId) -> Option<&Shared<Node>> {
        self.nodes.get(&id)
    }

    pub fn node_named(&self, name: &str) -> Option<&Shared<Node>> {
        self.nodes.get(self.derived.node_names.get(name)?)
    }

    /// Returns the nodes that belong to the cluster, in the order of their ids.
    pub fn nodes(&self) -> impl Iterator<Item = &Shared<Node>> {
        self.nodes.values().filter(|node| !node.is_gone())
    }

    pub fn partition(&self, name: &str) -> Option<&Shared<Partition>> {
        self.partitions.get(name)
    }

    /// Returns all partitions in the order of their names.
    pub fn partitions(&self) -> impl Iterator<Item = &Shared<Partition>> {
        self.partitions.values()
    }

    /// Returns the partition for jobs that name none.
    pub fn default_partition(&self) -> Option<&Shared<Partition>> {
        self.partitions.values().find(|partition| partition.is_default)
    }

    /// Returns the partitions that a job may run in, in the job's order. Those that no longer exist are left out.
    pub fn partitions_of<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Shared<Partition>> {
        self.requested_partitions(&job.spec)
    }

    /// Returns the existing partitions that a request names, or the default partition if it names none.
    pub(crate) fn requested_partitions<'a>(&'a self, spec: &'a JobSpec) -> impl Iterator<Item = &'a Shared<Partition>> {
        let default = if spec.partitions.is_empty() { self.default_partition() } else { None };
        spec.partitions.iter().filter_map(|name| self.partitions.get(name)).chain(default)
    }

    /// Returns the nodes of a partition: those that it names, in its order, or else all nodes by id.
    pub fn nodes_of<'a>(&'a self, partition: &'a Partition) -> Box<dyn Iterator<Item = &'a Shared<Node>> + 'a> {
        match partition.named_nodes() {
            None => Box::new(self.nodes.values()),
            Some(names) => Box::new(names.iter().filter_map(|name| self.node_named(name))),
        }
    }

    /// Returns the job that an earlier submission with this request id created.
    pub fn request(&self, request: RequestId) -> Option<JobId> {
        self.requests.get(&request).map(|record| record.job)
    }

    /// Returns those tasks of an array that have a record of their own, with their task numbers.
    pub fn array_tasks(&self, array: JobId) -> impl Iterator<Item = (u32, &Shared<Job>)> {
        self.derived
            .array_tasks
            .range((array, 0, JobId(0))..=(array, u32::MAX, JobId(u32::MAX)))
            .filter_map(|(_, task, id)| Some((*task, self.jobs.get(id)?)))
    }

    /// Returns the components of the heterogeneous job with this leader, and nothing for any other id.
    pub fn components_of(&self, leader: JobId) -> impl Iterator<Item = &Shared<Job>> {
        let size = match self.jobs.get(&leader).and_then(|job| job.het) {
            Some(het) if het.leader == leader => het.size,
            _ => 0,
        };
        let end = JobId(leader.0.saturating_add(size));
        let jobs = self.jobs.range(leader..end).map(|(_, job)| job);
        jobs.filter(move |job| job.het.is_some_and(|het| het.leader == leader))
    }

    /// Returns the record of one task of an array. Waiting tasks may share one record.
    pub fn array_task(&self, array: JobId, task: u32) -> Option<&Shared<Job>> {
        let own = self.derived.array_tasks.range((array, task, JobId(0))..=(array, task, JobId(u32::MAX))).next();
        if let Some((_, _, id)) = own {
            return self.jobs.get(id);
        }
        let job = self.jobs.get(&array)?;
        matches!(&job.array, Some(ArrayRole::Waiting { tasks }) if tasks.contains(task)).then_some(job)
    }

    /// Returns all records of an array: that of its waiting tasks, then those of single tasks.
    pub fn array_records(&self, array: JobId) -> impl Iterator<Item = &Shared<Job>> {
        let waiting = self.jobs.get(&array).filter(|job| matches!(job.array, Some(ArrayRole::Waiting { .. })));
        waiting.into_iter().chain(self.array_tasks(array).map(|(_, job)| job))
    }

    /// Returns how many tasks of an array have not ended.
    pub(crate) fn array_counts(&self, array: JobId) -> ArrayCounts {
        self.derived.array_counts.get(&array).copied().unwrap_or_default()
    }

    /// Returns the jobs that wait for a job or an array.
    pub fn dependents_of(&self, job: JobId) -> impl Iterator<Item = JobId> {
        self.derived.dependents.range((job, JobId(0))..=(job, JobId(u32::MAX))).map(|(_, waiting)| *waiting)
    }

    /// Returns how many tasks of an array hold resources.
    pub fn array_running(&self, array: JobId) -> u32 {
        self.derived.array_running.get(&array).copied().unwrap_or(0)
    }

    /// Returns whether the limit of the job's array lets one more task start. It is `true` for any other job.
    pub fn array_may_start(&self, job: &Job) -> bool {
        match (job.array_id(), job.array_shape.and_then(|shape| shape.max_running)) {
            (Some(array), Some(limit)) => self.array_running(array) < limit,
            _ => true,
        }
    }

    /// Returns the earliest time at which [`crate::Command::Tick`] has something to do.
    pub fn next_due(&self) -> Option<TimeMs> {
        let purge = self.derived.settled.get_min().map(|(ended, _)| ended.plus_s(self.settings.min_job_age_s));
        let forget = self.derived.request_ends.get_min().map(|(forget, _)| *forget);
        let delay = self.derived.delays.get_min().map(|(due, _)| *due);
        let reserved = self.reservations.values().map(|reservation| reservation.end).min();
        // A job is late only after this time, so a tick at the time itself would find nothing to do.
        let deadline = self.derived.deadlines.get_min().map(|(due, _)| TimeMs(due.0.saturating_add(1)));
        let letter = self.derived.letters_due.get_min().map(|(due, _)| *due);
        let gpus = self.derived.gpu_waits.get_min().map(|(due, _)| *due);
        // Preemptions that are already due are left out, because every entry handles them.
        let preempted = self.derived.preempted.range((self.meta.now, JobId(u32::MAX))..).next().map(|(due, _)| *due);
        let reading = self.derived.readings.get_min().map(|(due, _)| *due);
        let warning = self.budget_warnings().iter().map(|warning| warning.due).min();
        let budgets = [reading, warning, self.next_budget_end(), self.next_usage_reset()];
        [purge, forget, delay, reserved, deadline, letter, gpus, preempted].into_iter().chain(budgets).flatten().min()
    }

    /// Returns the jobs with letters to send, in the order of their ids.
    pub fn unsent(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.unsent.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Returns the attempt of a job for which this node has a container, or is about to have one.
    pub fn attempt_on(&self, job: JobId, node: NodeId) -> Option<Attempt> {
        let job = self.jobs.get(&job).filter(|job| job.has_containers())?;
        job.run.as_ref()?.holds(node).then_some(job.attempt)
    }

    /// Returns the nodes that a leader has to give up if they fall silent: those that are up, and those that were set
    /// down but still have jobs to end.
    ///
    /// The leader measures silence itself, with a clock that never jumps.
    pub fn nodes_to_hear(&self) -> impl Iterator<Item = &Shared<Node>> {
        self.nodes.values().filter(|node| node.liveness == Liveness::Up || self.has_containers_to_lose(node))
    }

    fn has_containers_to_lose(&self, node: &Node) -> bool {
        let mut with_containers = node.taken.jobs.iter().filter(|job| self.attempt_on(**job, node.id).is_some());
        with_containers.any(|job| !(node.silent && self.outlasts_silence(*job)))
    }

    /// Returns the memory that a job is allocated on a node where it has `cpus` CPUs and `gpus` GPUs.
    pub fn memory_on(&self, job: &Job, partition: &Partition, node: &Node, cpus: u32, gpus: u32) -> MemoryMib {
        partition.memory_taken(job.spec.memory, &self.settings).on(&node.inventory, cpus, gpus)
    }

    /// Returns the memory that a job may use on one of its nodes.
    ///
    /// If memory is not counted, the allocation has none, and the limit comes from the job's request.
    pub fn memory_limit(&self, job: &Job, node: &Node, alloc: &NodeAlloc) -> MemoryMib {
        if alloc.memory.0 > 0 {
            return alloc.memory;
        }
        let gpus = alloc.gpus();
        let asked = MemoryNeed::new(job.spec.memory, self.default_memory(job));
        let inventory = &node.inventory;
        let host = asked.on(inventory, alloc.cpus.len() as u32, gpus);
        let slice = self.needs_to_start(job).slice;
        MemoryMib(slice.with_unified_memory(inventory, host.0, &inventory.counts_of(&alloc.gres))).min(inventory.memory)
    }

    /// Returns the default memory of the partition in which a job runs, or of the first in which it waits.
    pub fn default_memory(&self, job: &Job) -> MemoryRequest {
        let runs_in = job.run.as_ref().and_then(|run| self.partition(&run.partition));
        let partition = runs_in.or_else(|| self.partitions_of(job).next());
        partition.map_or(MemoryRequest::Default, |partition| partition.default_memory(&self.settings))
    }

    /// Returns the memory that a job has, or would get, on its first node.
    pub fn memory_per_node(&self, job: &Job) -> MemoryMib {
        if let Some(alloc) = job.run.as_ref().and_then(|run| run.allocs.first()) {
            return alloc.memory;
        }
        let Some(partition) = self.partitions_of(job).next() else { return MemoryMib(0) };
        let nodes = u64::from(job.spec.nodes_min());
        let version = self.entry_version();
        let cpus = u32::try_from(job.spec.cpus_at_version(version).div_ceil(nodes)).unwrap_or(u32::MAX);
        let gpus = u32::try_from(job.spec.gpus_at_version(version).div_ceil(nodes)).unwrap_or(u32::MAX);
        let node = self.nodes_of(partition).next();
        node.map(|node| self.memory_on(job, partition, node, cpus, gpus)).unwrap_or_default()
    }

    /// Makes a job share its request and its owner with its array or with a recent job, if they are equal. This saves
    /// memory when many similar jobs are submitted.
    pub(crate) fn share_request(&self, job: &mut Shared<Job>) {
        let array = job.array_id().and_then(|array| self.jobs.get(&array));
        let job = job.make_mut();
        if let Some(other) = self.sharing_candidates(array).find(|other| other.owner == job.owner) {
            job.owner = other.owner.clone();
        }
        if let Some(other) = self.sharing_candidates(array).find(|other| other.spec == job.spec) {
            job.spec = other.spec.clone();
        }
    }

    fn sharing_candidates<'a>(&'a self, array: Option<&'a Shared<Job>>) -> impl Iterator<Item = &'a Shared<Job>> {
        array.into_iter().chain(self.jobs.values().rev().take(SHARE_SEARCH_MAX))
    }
}

/// Returns the position of a waiting job in the queue's index.
pub(crate) fn queue_key(job: &Job) -> QueueKey {
    // Jobs that wait for other jobs or for the depot come last, like held ones. The planner's pass ends where they
    // begin.
    let rank = if job.dependency.is_some() || job.awaits_depot() { u32::MAX } else { u32::MAX - job.priority };
    QueueKey { rank, job: job.id }
}
