//! The whole state of the cluster, and its derived indexes.
//!
//! Persistent maps (ADR 0004): cloning a state costs a few pointers, so the planner and readers work on a view while entries go
//! on being applied.

use imbl::{OrdMap, OrdSet};

use crate::{
    Attempt, Digest, JobId, NodeId, RequestId, Shared, TimeMs,
    accounting::{Account, Association, Book, Holder, Qos, Used, User},
    footprint::BlobUse,
    job::{ArrayRole, GresAlloc, Job, JobState, NodeAlloc},
    machine::Machines,
    mail::Tally,
    mirror::{Meta, RequestRecord, Table, decode},
    need::Memory,
    node::{GresTaken, Liveness, Node},
    partition::Partition,
    queue::{Kind, Waiting},
    reservation::Reservation,
    run::Run,
    settings::Settings,
    share::{Open, Payer, Spent},
    spec::MemoryRequest,
    stats::JobCounts,
    step::{self, Step, StepCount},
};

/// The place of a waiting job in the index: highest stored priority first, then lowest number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueKey {
    /// `u32::MAX` minus the priority.
    pub rank: u32,
    /// The job.
    pub job: JobId,
}

/// How many tasks of an array have not ended, those that wait in one record too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArrayCounts {
    /// Not over.
    pub open: u64,
    /// Of those, waiting.
    pub pending: u64,
}

/// A user and the digest of a job's name: short, so that an index of all jobs stays small. Names of the same digest are compared.
pub(crate) type NameKey = (u32, u64);

/// The state. Only [`crate::apply`] changes it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct State {
    /// Counters and time.
    pub(crate) meta: Meta,
    /// Settings.
    pub(crate) settings: Shared<Settings>,
    /// Jobs that are not yet history.
    pub(crate) jobs: OrdMap<JobId, Shared<Job>>,
    /// Nodes.
    pub(crate) nodes: OrdMap<NodeId, Shared<Node>>,
    /// Partitions.
    pub(crate) partitions: OrdMap<String, Shared<Partition>>,
    /// Request ids.
    pub(crate) requests: OrdMap<RequestId, RequestRecord>,
    /// Reservations.
    pub(crate) reservations: OrdMap<String, Shared<Reservation>>,
    /// Machines, and invitations.
    pub(crate) machines: Shared<Machines>,
    /// Accounts, users, associations and qualities of service.
    pub(crate) book: Book,
    /// Steps that have not ended.
    pub(crate) steps: OrdMap<(JobId, u32), Shared<Step>>,
    /// How far the steps of each run are counted.
    pub(crate) step_counts: OrdMap<JobId, StepCount>,
    /// How arrays do of which mail is sent.
    pub(crate) array_tallies: OrdMap<JobId, Tally>,
    /// Usage of runs that have ended.
    pub(crate) spent: OrdMap<Payer, Spent>,
    /// What follows from the records above.
    pub(crate) derived: Derived,
}

/// Indexes and sums. They are not stored: [`State::index`] rebuilds them from the records, and `check` compares.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Derived {
    /// Blobs by digest and by the user who has them.
    pub(crate) blob_uses: OrdMap<(Digest, u32), BlobUse>,
    /// What the jobs of each user take in memory and in the store, in bytes.
    pub(crate) bytes_of: OrdMap<u32, u64>,
    /// Jobs that want to return to a node.
    pub(crate) homebound: OrdSet<(NodeId, JobId)>,
    /// Jobs with letters to send.
    pub(crate) unsent: OrdSet<JobId>,
    /// Jobs that want a letter when a part of their time is over.
    pub(crate) letters_due: OrdSet<(TimeMs, JobId)>,
    /// What the checkpoints of each user's jobs hold, in bytes.
    pub(crate) saved_of: OrdMap<u32, u64>,
    /// Waiting jobs, so that the planner's pass needs no look-ups.
    pub(crate) queue: OrdMap<QueueKey, Waiting>,
    /// How many of them are of each kind.
    pub(crate) kinds: OrdMap<Kind, u32>,
    /// Jobs that are over, by end time.
    pub(crate) over: OrdSet<(TimeMs, JobId)>,
    /// Tasks of arrays that have a record of their own.
    pub(crate) array_tasks: OrdSet<(JobId, u32, JobId)>,
    /// How many tasks of an array hold resources.
    pub(crate) array_running: OrdMap<JobId, u32>,
    /// Node numbers by name.
    pub(crate) node_names: OrdMap<String, NodeId>,
    /// How many tasks of an array have not ended.
    pub(crate) array_counts: OrdMap<JobId, ArrayCounts>,
    /// Jobs, and those that wait for them.
    pub(crate) dependents: OrdSet<(JobId, JobId)>,
    /// Waiting jobs with a condition that time alone meets.
    pub(crate) delays: OrdSet<(TimeMs, JobId)>,
    /// Jobs with a deadline, by the time after which they miss it.
    pub(crate) deadlines: OrdSet<(TimeMs, JobId)>,
    /// Jobs by [`Job::gpu_wait_due`].
    pub(crate) gpu_waits: OrdSet<(TimeMs, JobId)>,
    /// Jobs that have not ended by user and name: those that hold resources first.
    pub(crate) named: OrdSet<(NameKey, bool, JobId)>,
    /// Jobs that wait for their name to be free.
    pub(crate) singletons: OrdSet<(NameKey, JobId)>,
    /// Licences that jobs have.
    pub(crate) licenses_taken: OrdMap<String, u64>,
    /// What jobs use of limits.
    pub(crate) used: OrdMap<Holder, Shared<Used>>,
    /// Allocations that live only as long as their clients.
    pub(crate) held_by_clients: OrdSet<JobId>,
    /// Waiting jobs by the image that the depot does not have yet.
    pub(crate) awaiting_images: OrdSet<(Digest, JobId)>,
    /// Jobs by the node and the user whose porter has work for them.
    pub(crate) ported: OrdSet<(String, u32, JobId)>,
    /// Jobs that have ended with files in the depot.
    pub(crate) undelivered: OrdSet<JobId>,
    /// Usage of jobs that have not ended.
    pub(crate) open: OrdMap<Payer, Open>,
    /// How many machines each lab has.
    pub(crate) labs: OrdMap<String, u32>,
    /// Runs by the time at which their preemption is due.
    pub(crate) preempted: OrdSet<(TimeMs, JobId)>,
    /// Request ids by the time they are forgotten.
    pub(crate) request_ends: OrdSet<(TimeMs, RequestId)>,
}

impl State {
    /// The latest stamp.
    pub fn now(&self) -> TimeMs {
        self.meta.now
    }

    /// The same as a count that never gets smaller.
    pub fn count_of_time(&self) -> TimeMs {
        TimeMs(self.meta.now.0.saturating_add(self.meta.turned_ms))
    }

    /// The time that the age of records is told by. It may be behind, never ahead: a clock that is wrong once makes nothing old.
    pub fn steady_now(&self) -> TimeMs {
        self.meta.steady
    }

    /// The next job's number.
    pub fn next_job(&self) -> JobId {
        self.meta.next_job
    }

    /// The version that all controllers read, as far as entries of it were applied.
    pub fn entry_version(&self) -> u16 {
        self.meta.version.unwrap_or(crate::version::UNSAID)
    }

    /// The highest number that a controller is known to have had; 0 if none is.
    pub fn last_controller(&self) -> u64 {
        self.meta.last_controller.unwrap_or(0)
    }

    /// How many jobs there ever were.
    pub fn job_counts(&self) -> &JobCounts {
        &self.meta.jobs
    }

    /// The machines that were taken in.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// A job that is not yet history.
    pub fn job(&self, id: JobId) -> Option<&Shared<Job>> {
        self.jobs.get(&id)
    }

    /// Jobs by number.
    pub fn jobs(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.jobs.values()
    }

    /// How many jobs.
    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// Waiting jobs, held ones too, by [`QueueKey`]. The planner has its own order.
    pub fn queue(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.queue.values().map(|waiting| &waiting.job)
    }

    /// How many records wait.
    pub fn queue_len(&self) -> usize {
        self.derived.queue.len()
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Shared<Node>> {
        self.nodes.get(&id)
    }

    /// A node by name.
    pub fn node_named(&self, name: &str) -> Option<&Shared<Node>> {
        self.nodes.get(self.derived.node_names.get(name)?)
    }

    /// Nodes by number.
    pub fn nodes(&self) -> impl Iterator<Item = &Shared<Node>> {
        self.nodes.values().filter(|node| !node.is_gone())
    }

    /// A partition.
    pub fn partition(&self, name: &str) -> Option<&Shared<Partition>> {
        self.partitions.get(name)
    }

    /// Partitions by name.
    pub fn partitions(&self) -> impl Iterator<Item = &Shared<Partition>> {
        self.partitions.values()
    }

    /// The partition of jobs that name none.
    pub fn default_partition(&self) -> Option<&Shared<Partition>> {
        self.partitions.values().find(|partition| partition.is_default)
    }

    /// The partitions that a job may run in, in its order; those that no longer exist are left out.
    pub fn partitions_of<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Shared<Partition>> {
        let by_default = self.default_partition().filter(|_| job.spec.partitions.is_empty());
        job.spec.partitions.iter().filter_map(|name| self.partitions.get(name)).chain(by_default)
    }

    /// Nodes of a partition by number.
    pub fn nodes_of<'a>(&'a self, partition: &'a Partition) -> Box<dyn Iterator<Item = &'a Shared<Node>> + 'a> {
        match partition.named_nodes() {
            None => Box::new(self.nodes.values()),
            Some(names) => Box::new(names.iter().filter_map(|name| self.node_named(name))),
        }
    }

    /// The job that an earlier submission with this request id made.
    pub fn request(&self, request: RequestId) -> Option<JobId> {
        self.requests.get(&request).map(|record| record.job)
    }

    /// Records of an array's tasks: number and record.
    pub fn array_tasks(&self, array: JobId) -> impl Iterator<Item = (u32, &Shared<Job>)> {
        self.derived
            .array_tasks
            .range((array, 0, JobId(0))..=(array, u32::MAX, JobId(u32::MAX)))
            .filter_map(|(_, task, id)| Some((*task, self.jobs.get(id)?)))
    }

    /// The components of a heterogeneous job, by its leader; nothing for any other job.
    pub fn components_of(&self, leader: JobId) -> impl Iterator<Item = &Shared<Job>> {
        let size =
            self.jobs.get(&leader).and_then(|job| job.het).filter(|het| het.leader == leader).map(|het| het.size);
        let last = JobId(leader.0.saturating_add(size.unwrap_or(0)));
        let of_it = move |job: &&Shared<Job>| job.het.is_some_and(|het| het.leader == leader);
        self.jobs.range(leader..last).map(|(_, job)| job).filter(of_it)
    }

    /// The record of one task of an array, which may stand for others too.
    pub fn array_task(&self, array: JobId, task: u32) -> Option<&Shared<Job>> {
        let own = self.derived.array_tasks.range((array, task, JobId(0))..=(array, task, JobId(u32::MAX))).next();
        if let Some((_, _, id)) = own {
            return self.jobs.get(id);
        }
        let waits =
            |job: &&Shared<Job>| matches!(&job.array, Some(ArrayRole::Waiting { tasks }) if tasks.contains(task));
        self.jobs.get(&array).filter(waits)
    }

    /// All records of an array.
    pub fn array_records(&self, array: JobId) -> impl Iterator<Item = &Shared<Job>> {
        let waiting = self.jobs.get(&array).filter(|job| matches!(job.array, Some(ArrayRole::Waiting { .. })));
        waiting.into_iter().chain(self.array_tasks(array).map(|(_, job)| job))
    }

    /// How many tasks of an array have not ended.
    pub fn array_counts(&self, array: JobId) -> ArrayCounts {
        self.derived.array_counts.get(&array).copied().unwrap_or_default()
    }

    /// The jobs that wait for a job or array.
    pub fn dependents_of(&self, job: JobId) -> impl Iterator<Item = JobId> {
        self.derived.dependents.range((job, JobId(0))..=(job, JobId(u32::MAX))).map(|(_, waiting)| *waiting)
    }

    /// True if no earlier job of the same user and name is left, and none runs.
    pub(crate) fn name_is_free_for(&self, job: &Job) -> bool {
        let key = name_key(job);
        let running = self.derived.named.range((key, false, JobId(0))..=(key, false, JobId(u32::MAX)));
        let earlier = self.derived.named.range((key, true, JobId(0))..(key, true, job.id));
        let same = |id: &JobId| {
            *id != job.id
                && self.jobs.get(id).is_some_and(|other| other.spec.name == job.spec.name && !same_array(other, job))
        };
        !running.chain(earlier).any(|(_, _, id)| same(id))
    }

    /// Jobs that wait for the name of this one to be free, by number.
    pub(crate) fn singletons_named(&self, job: &Job) -> impl Iterator<Item = JobId> {
        let key = name_key(job);
        self.derived.singletons.range((key, JobId(0))..=(key, JobId(u32::MAX))).map(|(_, id)| *id)
    }

    /// How many tasks of an array hold resources.
    pub fn array_running(&self, array: JobId) -> u32 {
        self.derived.array_running.get(&array).copied().unwrap_or(0)
    }

    /// True if the array's own limit lets one more task start.
    pub fn array_may_start(&self, job: &Job) -> bool {
        match (job.array_id(), job.array_shape.and_then(|shape| shape.max_running)) {
            (Some(array), Some(limit)) => self.array_running(array) < limit,
            _ => true,
        }
    }

    /// The earliest time at which [`crate::Command::Tick`] has something to do.
    pub fn next_due(&self) -> Option<TimeMs> {
        let purge = self.derived.over.get_min().map(|(ended, _)| ended.plus_s(self.settings.min_job_age_s));
        let forget = self.derived.request_ends.get_min().map(|(forget, _)| *forget);
        let delay = self.derived.delays.get_min().map(|(due, _)| *due);
        let reserved = self.reservations.values().map(|one| one.end).min();
        let deadline = self.derived.deadlines.get_min().map(|(due, _)| TimeMs(due.0.saturating_add(1)));
        let letter = self.derived.letters_due.get_min().map(|(due, _)| *due);
        let gpus = self.derived.gpu_waits.get_min().map(|(due, _)| *due);
        // Every entry sees to those whose time has come.
        let preempted = self.derived.preempted.range((self.meta.now, JobId(u32::MAX))..).next().map(|(due, _)| *due);
        [purge, forget, delay, reserved, deadline, letter, gpus, preempted].into_iter().flatten().min()
    }

    /// Jobs with letters to send, by number.
    pub fn unsent(&self) -> impl Iterator<Item = &Shared<Job>> {
        self.derived.unsent.iter().filter_map(|id| self.jobs.get(id))
    }

    /// The attempt of a job that this node has a container for, or is about to have.
    pub fn attempt_on(&self, job: JobId, node: NodeId) -> Option<Attempt> {
        let job = self.jobs.get(&job).filter(|job| job.has_containers())?;
        job.run.as_ref()?.holds(node).then_some(job.attempt)
    }

    /// Nodes that a leader has to give up when they are silent: those in contact, and those set down that have still to end
    /// jobs. Silence is for the leader to tell, by a clock that never jumps.
    pub fn nodes_to_hear(&self) -> impl Iterator<Item = &Shared<Node>> {
        let runs = |node: &Node| node.taken.jobs.iter().any(|job| self.attempt_on(*job, node.id).is_some());
        self.nodes.values().filter(move |node| node.liveness == Liveness::Up || runs(node))
    }

    /// Memory that a job gets on a node where it has so many CPUs and GPUs.
    pub fn memory_on(&self, job: &Job, partition: &Partition, node: &Node, cpus: u32, gpus: u32) -> crate::MemoryMib {
        partition.memory_taken(job.spec.memory, &self.settings).on(&node.inventory, cpus, gpus)
    }

    /// The memory that a job may use on one of its nodes. Where memory is not counted, it has taken none.
    pub fn memory_limit(&self, job: &Job, node: &Node, alloc: &NodeAlloc) -> crate::MemoryMib {
        if alloc.memory.0 > 0 {
            return alloc.memory;
        }
        let gpus = alloc.gpus();
        let asked = Memory::new(job.spec.memory, self.default_memory(job));
        asked.on(&node.inventory, alloc.cpus.len() as u32, gpus).min(node.inventory.memory)
    }

    /// The default of the partition in which a job runs, or of the first in which it waits.
    pub fn default_memory(&self, job: &Job) -> MemoryRequest {
        let runs_in = job.run.as_ref().and_then(|run| self.partition(&run.partition));
        let partition = runs_in.or_else(|| self.partitions_of(job).next());
        partition.map_or(MemoryRequest::Default, |partition| partition.default_memory(&self.settings))
    }

    /// Memory that a job has, or would get, on its first node.
    pub fn memory_per_node(&self, job: &Job) -> crate::MemoryMib {
        if let Some(alloc) = job.run.as_ref().and_then(|run| run.allocs.first()) {
            return alloc.memory;
        }
        let Some(partition) = self.partitions_of(job).next() else { return crate::MemoryMib(0) };
        let nodes = u64::from(job.spec.nodes_min());
        let each = |all: u64| u32::try_from(all.div_ceil(nodes)).unwrap_or(u32::MAX);
        let (cpus, gpus) = (each(job.spec.cpus_of_job()), each(job.spec.gpus_of_job()));
        let node = self.nodes_of(partition).next();
        node.map(|node| self.memory_on(job, partition, node, cpus, gpus)).unwrap_or_default()
    }

    /// Takes in one record while the state is loaded; call [`State::index`] after the last.
    ///
    /// # Errors
    /// A record that can't be read: the message says which.
    pub fn load_record(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        let fail = |source| LoadError { table, key: key.to_vec(), source };
        match table {
            Table::Meta => self.meta = decode(value).map_err(fail)?,
            Table::Settings => self.settings = decode(value).map_err(fail)?,
            Table::Job => {
                let mut job: Shared<Job> = decode(value).map_err(fail)?;
                if let Some(run) = &mut job.make_mut().run {
                    run.complete();
                }
                self.share_request(&mut job);
                self.jobs.insert(job.id, job);
            }
            Table::Node => {
                let node: Shared<Node> = decode(value).map_err(fail)?;
                self.nodes.insert(node.id, node);
            }
            Table::Partition => {
                let partition: Shared<Partition> = decode(value).map_err(fail)?;
                self.partitions.insert(partition.name.clone(), partition);
            }
            Table::Request => {
                let id =
                    key.try_into().map(RequestId).map_err(|_| fail(minicbor::decode::Error::message("key length")))?;
                self.requests.insert(id, decode(value).map_err(fail)?);
            }
            Table::Reservation => {
                let reservation: Shared<Reservation> = decode(value).map_err(fail)?;
                self.reservations.insert(reservation.name.clone(), reservation);
            }
            Table::Spent => drop(self.spent.insert(decode(key).map_err(fail)?, decode(value).map_err(fail)?)),
            Table::Machines => self.machines = decode(value).map_err(fail)?,
            Table::Step => {
                let place = step::from_key(key);
                let place = place.ok_or_else(|| fail(minicbor::decode::Error::message("key length")))?;
                self.steps.insert(place, decode(value).map_err(fail)?);
            }
            Table::StepCount => {
                let job = key.try_into().map(u32::from_be_bytes).map(JobId);
                let job = job.map_err(|_| fail(minicbor::decode::Error::message("key length")))?;
                self.step_counts.insert(job, decode(value).map_err(fail)?);
            }
            Table::ArrayTally => {
                let array = key.try_into().map(u32::from_be_bytes).map(JobId);
                let array = array.map_err(|_| fail(minicbor::decode::Error::message("key length")))?;
                self.array_tallies.insert(array, decode(value).map_err(fail)?);
            }
            Table::Blob
            | Table::StepRecord
            | Table::Record
            | Table::RecordByArray
            | Table::RecordByTime
            | Table::RecordByUser
            | Table::RecordBlob => {}
            Table::Account => {
                let account: Shared<Account> = decode(value).map_err(fail)?;
                self.book.accounts.insert(account.name.clone(), account);
            }
            Table::User => {
                let user: Shared<User> = decode(value).map_err(fail)?;
                self.book.users.insert(user.name.clone(), user);
            }
            Table::Association => {
                let association: Shared<Association> = decode(value).map_err(fail)?;
                self.book.associations.insert(association.id, association);
            }
            Table::Qos => {
                let qos: Shared<Qos> = decode(value).map_err(fail)?;
                self.book.qos.insert(qos.id, qos);
            }
            Table::AccountingCounters => self.book.counters = decode(value).map_err(fail)?,
        }
        Ok(())
    }

    /// Equal requests and owners are in memory once: those of an array's tasks, and of jobs that came shortly after one another.
    pub(crate) fn share_request(&self, job: &mut Shared<Job>) {
        const LOOKED_AT: usize = 8;
        let array = job.array_id().and_then(|array| self.jobs.get(&array));
        let others = || array.into_iter().chain(self.jobs.values().rev().take(LOOKED_AT));
        let job = job.make_mut();
        if let Some(same) = others().find(|other| other.owner == job.owner) {
            job.owner = same.owner.clone();
        }
        if let Some(same) = others().find(|other| other.spec == job.spec) {
            job.spec = same.spec.clone();
        }
    }

    /// Rebuilds what is derived from the records.
    pub fn index(&mut self) {
        self.derived = Derived::default();
        let (nodes, jobs) = (std::mem::take(&mut self.nodes), std::mem::take(&mut self.jobs));
        self.book.index();
        self.derived.request_ends = self.requests.iter().map(|(id, record)| (record.forget, *id)).collect();
        for mut node in nodes.into_iter().map(|(_, node)| node) {
            node.make_mut().taken = Default::default();
            self.derived.node_names.insert(node.name.clone(), node.id);
            self.count_lab(node.inventory.lab.clone(), 1);
            self.nodes.insert(node.id, node);
        }
        for (id, job) in jobs {
            self.use_blobs(&job);
            self.index_job(&job);
            if job.holds_resources() {
                self.take_nodes(&job);
            }
            self.jobs.insert(id, job);
        }
        for ((job, _), step) in self.steps.clone() {
            if let Some(uid) = self.jobs.get(&job).map(|job| job.owner.uid) {
                self.add_bytes(uid, step.footprint());
            }
        }
    }

    /// Enters a job into the indexes.
    pub(crate) fn index_job(&mut self, job: &Shared<Job>) {
        self.charge(job);
        self.add_bytes(job.owner.uid, u64::from(job.footprint.record));
        self.add_saved(job);
        self.count_open(job, 1);
        if job.state == JobState::Pending {
            self.enqueue(job);
        }
        self.derived.change(job, Way::In);
    }

    /// Takes a job out of the indexes. It has to be as it was when it was entered.
    pub(crate) fn unindex_job(&mut self, job: &Job) {
        self.discharge(job);
        self.remove_bytes(job.owner.uid, u64::from(job.footprint.record));
        self.remove_saved(job);
        self.count_open(job, -1);
        if job.state == JobState::Pending {
            self.dequeue(job);
        }
        self.derived.change(job, Way::Out);
    }

    /// Gives a job what it has on nodes where its part is not over.
    pub(crate) fn take_nodes(&mut self, job: &Job) {
        self.take_licenses(job);
        for alloc in job.run.iter().flat_map(Run::held) {
            let Some(node) = self.nodes.get_mut(&alloc.node) else { continue };
            let taken = &mut node.make_mut().taken;
            if !job.lends_cpus() {
                taken.cpus.insert_all(&alloc.cpus);
            }
            taken.memory.0 += alloc.memory.0;
            for gres in &alloc.gres {
                take_gres(&mut taken.gres, gres);
            }
            if let Err(at) = taken.jobs.binary_search(&job.id) {
                taken.jobs.insert(at, job.id);
            }
        }
    }

    /// Takes back what [`State::take_nodes`] gave.
    pub(crate) fn free_nodes(&mut self, job: &Job) {
        self.free_licenses(job);
        job.run.iter().flat_map(Run::held).for_each(|alloc| self.free_node(job, alloc));
    }

    /// Takes back what a job has on one node.
    pub(crate) fn free_node(&mut self, job: &Job, alloc: &NodeAlloc) {
        let Some(node) = self.nodes.get_mut(&alloc.node) else { return };
        let taken = &mut node.make_mut().taken;
        if !job.lends_cpus() {
            taken.cpus.remove_all(&alloc.cpus);
        }
        taken.memory.0 = taken.memory.0.saturating_sub(alloc.memory.0);
        for gres in &alloc.gres {
            if let Some(have) = taken.gres.iter_mut().find(|have| have.name == gres.name) {
                have.indexes.remove_all(&gres.indexes);
            }
        }
        taken.gres.retain(|have| !have.indexes.is_empty());
        taken.jobs.retain(|id| *id != job.id);
    }
}

/// Whether a job enters the indexes or leaves them.
#[derive(Clone, Copy)]
enum Way {
    In,
    Out,
}

impl Way {
    fn keys<K: Ord + Clone>(self, set: &mut OrdSet<K>, keys: impl IntoIterator<Item = K>) {
        for key in keys {
            match self {
                Self::In => set.insert(key),
                Self::Out => set.remove(&key),
            };
        }
    }

    fn count(self, count: u64, by: u64) -> u64 {
        match self {
            Self::In => count + by,
            Self::Out => count.saturating_sub(by),
        }
    }
}

impl Derived {
    /// Adds or removes a job's keys and counts; each is named here once for both ways.
    fn change(&mut self, job: &Job, way: Way) {
        let (id, is_over) = (job.id, job.is_over());
        let timed = |due: Option<TimeMs>| due.map(|due| (due, id));
        way.keys(&mut self.homebound, job.home.filter(|_| !is_over).map(|home| (home, id)));
        way.keys(&mut self.unsent, (!job.post.letters.is_empty()).then_some(id));
        way.keys(&mut self.letters_due, timed(job.letter_due().map(|(due, _)| due)));
        way.keys(&mut self.deadlines, timed(job.deadline_due()));
        way.keys(&mut self.preempted, timed(job.open_preemption().map(|one| one.due())));
        way.keys(&mut self.gpu_waits, timed(job.gpu_wait_due()));
        way.keys(&mut self.held_by_clients, job.needs_client().then_some(id));
        way.keys(&mut self.over, timed(job.ended.filter(|_| job.is_settled())));
        way.keys(&mut self.awaiting_images, job.awaited_image().map(|image| (image.digest, id)));
        way.keys(&mut self.ported, job.porter().map(|node| (node.to_owned(), job.owner.uid, id)));
        way.keys(&mut self.undelivered, (job.state.is_final() && job.undelivered.is_some()).then_some(id));
        way.keys(&mut self.named, (!is_over).then(|| (name_key(job), !job.holds_resources(), id)));
        if let Some(dependency) = job.dependency.as_ref().filter(|_| job.state == JobState::Pending) {
            way.keys(&mut self.dependents, dependency.jobs().into_iter().map(|on| (on, id)));
            way.keys(&mut self.delays, timed(dependency.next_due()));
            way.keys(&mut self.singletons, dependency.has_singleton().then(|| (name_key(job), id)));
        }
        if let Some((array, counts)) = array_counts_of(job).filter(|_| !job.is_settled()) {
            let all = self.array_counts.entry(array).or_default();
            (all.open, all.pending) = (way.count(all.open, counts.open), way.count(all.pending, counts.pending));
            if all.open == 0 {
                self.array_counts.remove(&array);
            }
        }
        if let Some(ArrayRole::Task { array, task }) = job.array {
            way.keys(&mut self.array_tasks, [(array, task, id)]);
            if job.holds_resources() {
                let running = self.array_running.entry(array).or_default();
                *running = way.count(u64::from(*running), 1) as u32;
                if *running == 0 {
                    self.array_running.remove(&array);
                }
            }
        }
    }
}

fn take_gres(taken: &mut Vec<GresTaken>, gres: &GresAlloc) {
    match taken.iter_mut().find(|have| have.name == gres.name) {
        Some(have) => have.indexes.insert_all(&gres.indexes),
        None => {
            taken.push(GresTaken { name: gres.name.clone(), indexes: gres.indexes.clone() });
            taken.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }
}

/// The place of a waiting job in the queue.
pub(crate) fn queue_key(job: &Job) -> QueueKey {
    // Jobs that wait for others stand at the end like held ones: the planner's pass ends where they begin.
    let rank = if job.dependency.is_some() || job.awaits_depot() { u32::MAX } else { u32::MAX - job.priority };
    QueueKey { rank, job: job.id }
}

fn name_key(job: &Job) -> NameKey {
    // FNV-1a, as it needs no table and is the same everywhere.
    let digest = job
        .spec
        .name
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    (job.owner.uid, digest)
}

fn same_array(a: &Job, b: &Job) -> bool {
    a.array_id().is_some() && a.array_id() == b.array_id()
}

fn array_counts_of(job: &Job) -> Option<(JobId, ArrayCounts)> {
    let open = match job.array.as_ref()? {
        ArrayRole::Waiting { tasks } => tasks.len(),
        ArrayRole::Task { .. } => 1,
    };
    let pending = if job.state == JobState::Pending { open } else { 0 };
    Some((job.array_id()?, ArrayCounts { open, pending }))
}

/// A record of the mirror that this program can't read.
#[derive(Debug, thiserror::Error)]
#[error("record {key:02x?} of table {table:?} can't be read: restore the state folder from a backup, or report this")]
pub struct LoadError {
    /// The table.
    pub table: Table,
    /// The key.
    pub key: Vec<u8>,
    /// The cause.
    #[source]
    pub source: minicbor::decode::Error,
}
