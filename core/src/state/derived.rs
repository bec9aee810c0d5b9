//! The indexes and sums that follow from the records, and the code that keeps them up to date.
//!
//! Nothing here is stored. A job is removed from the indexes before it changes and added again afterwards, so the
//! indexes follow from the records. `used` and `draws` also depend on the accounts and partitions, and are recounted
//! when those change. `letters_due` and `deadlines` also depend on the entries' version. [`State::index`] rebuilds all
//! of them after loading, and [`State::check`] compares the result with the indexes that were kept up to date.

use imbl::{OrdMap, OrdSet};

use super::{ArrayCounts, QueueKey, State};
use crate::{
    Digest, JobId, NodeId, RequestId, Shared, TimeMs,
    accounting::{GroupUsage, UsageGroup, meter::GroupDraw, usage::count_of},
    footprint::BlobUse,
    job::{GresAlloc, Job, JobState, NodeAlloc},
    node::GresTaken,
    queue::{JobKind, WaitingJob},
    run::Run,
    share::{OpenUsage, Payer},
};

/// A user and the hash of a job's name. A hash keeps an index of all jobs small, but names with the same hash still
/// have to be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NameKey {
    uid: u32,
    hash: u64,
}

impl NameKey {
    fn of(job: &Job) -> Self {
        // This is FNV-1a, which needs no table and is the same on every machine.
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for byte in job.spec.name.bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Self { uid: job.owner.uid, hash }
    }
}

/// Whether a job holds resources. Among jobs of the same name, those that do sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Placed {
    Yes,
    No,
}

/// The indexes and sums of a [`State`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Derived {
    /// The use of each blob, by its digest and the id of the user whose jobs refer to it.
    pub(crate) blob_uses: OrdMap<(Digest, u32), BlobUse>,
    /// The bytes that each user's jobs take in memory and in the store.
    pub(crate) bytes_of: OrdMap<u32, u64>,
    /// Jobs that want to return to a node, by that node.
    pub(crate) homebound: OrdSet<(NodeId, JobId)>,
    /// Jobs that hold resources and have a spare checkpoint.
    pub(crate) with_spare: OrdSet<JobId>,
    /// Jobs with `--exclusive=user` that are not over, by user.
    pub(crate) exclusive_users: OrdSet<(u32, JobId)>,
    /// Jobs with letters to send.
    pub(crate) unsent: OrdSet<JobId>,
    /// Jobs by the time of their next letter about a share of their time limit.
    pub(crate) letters_due: OrdSet<(TimeMs, JobId)>,
    /// The bytes in the checkpoints of each user's jobs. Nodes can report any size, and a sum that has saturated
    /// could not be undone.
    pub(crate) saved_of: OrdMap<u32, u128>,
    /// Waiting jobs with their records, so that the planner's pass needs no look-ups.
    pub(crate) queue: OrdMap<QueueKey, WaitingJob>,
    /// The number of waiting jobs of each kind.
    pub(crate) kinds: OrdMap<JobKind, u32>,
    /// Jobs that are over and whose files have been delivered, by [`Job::needed_until`].
    pub(crate) settled: OrdSet<(TimeMs, JobId)>,
    /// Array tasks that have a record of their own, as array, task number and record.
    pub(crate) array_tasks: OrdSet<(JobId, u32, JobId)>,
    /// The number of each array's tasks that hold resources.
    pub(crate) array_running: OrdMap<JobId, u32>,
    pub(crate) node_names: OrdMap<String, NodeId>,
    pub(crate) array_counts: OrdMap<JobId, ArrayCounts>,
    /// Pairs of a job or array and a job that waits for it.
    pub(crate) dependents: OrdSet<(JobId, JobId)>,
    /// Waiting jobs by the time at which the delay of one of their conditions ends.
    pub(crate) delays: OrdSet<(TimeMs, JobId)>,
    /// Jobs with a deadline, by the time after which they miss it.
    pub(crate) deadlines: OrdSet<(TimeMs, JobId)>,
    /// Jobs by [`Job::gpu_wait_due`].
    pub(crate) gpu_waits: OrdSet<(TimeMs, JobId)>,
    /// Jobs that are not over, by user and name.
    named: OrdSet<(NameKey, Placed, IdOrder)>,
    /// Jobs with a `singleton` dependency, by user and name.
    singletons: OrdSet<(NameKey, IdOrder)>,
    /// The ids of components and of resumed jobs, each with a job that names it.
    relatives: OrdSet<(JobId, JobId)>,
    /// The number of each licence that is in use.
    pub(crate) licenses_taken: OrdMap<String, u64>,
    /// The usage that counts against the limits of accounting.
    pub(crate) used: OrdMap<UsageGroup, Shared<GroupUsage>>,
    /// The amounts that started jobs take from budgets.
    pub(crate) draws: OrdMap<UsageGroup, Shared<GroupDraw>>,
    /// The running jobs that take from budgets, by [`Job::reading_due`].
    pub(crate) readings: OrdSet<(TimeMs, JobId)>,
    /// Allocations that last only as long as their clients.
    pub(crate) held_by_clients: OrdSet<JobId>,
    /// Waiting jobs by the image that the depot does not have yet.
    pub(crate) awaiting_images: OrdSet<(Digest, JobId)>,
    /// Jobs for which a sync agent has work, by the sync agent's node and user.
    pub(crate) ported: OrdSet<(String, u32, JobId)>,
    /// Jobs that have ended with files in the depot.
    pub(crate) undelivered: OrdSet<JobId>,
    pub(crate) unsettled_sealed: OrdSet<JobId>,
    /// The usage of jobs that have not ended.
    pub(crate) open: OrdMap<Payer, OpenUsage>,
    /// The number of machines of each lab.
    pub(crate) labs: OrdMap<String, u32>,
    /// Jobs by the time at which their preemption is due.
    pub(crate) preempted: OrdSet<(TimeMs, JobId)>,
    pub(crate) unused_sessions: OrdSet<JobId>,
    /// Sessions by [`crate::session::YieldOrder::to`].
    pub(crate) yielded: OrdSet<(Option<JobId>, JobId)>,
    /// Request ids by the time at which they are forgotten.
    pub(crate) request_ends: OrdSet<(TimeMs, RequestId)>,
}

impl State {
    /// Rebuilds all indexes and sums from the records.
    pub fn index(&mut self) {
        self.derived = Derived::default();
        let nodes = std::mem::take(&mut self.nodes);
        let jobs = std::mem::take(&mut self.jobs);
        self.book.index();
        self.derived.request_ends = self.requests.iter().map(|(id, record)| (record.forget, *id)).collect();
        for (_, mut node) in nodes {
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

    /// Rebuilds the index of due letters by the rules of the present entry version.
    pub(crate) fn reindex_letters(&mut self) {
        let version = self.entry_version();
        self.derived.letters_due = OrdSet::new();
        for job in self.jobs.values() {
            self.derived.update_letter_due(job, IndexOp::Add, version);
        }
    }

    /// Rebuilds the index of deadlines by the rules of the present entry version.
    pub(crate) fn reindex_deadlines(&mut self) {
        let version = self.entry_version();
        self.derived.deadlines = OrdSet::new();
        for job in self.jobs.values() {
            self.derived.update_deadline(job, IndexOp::Add, version);
        }
    }

    /// Adds a job to the indexes.
    pub(crate) fn index_job(&mut self, job: &Shared<Job>) {
        self.charge(job);
        self.add_bytes(job.owner.uid, u64::from(job.footprint.record));
        self.add_saved(job);
        self.count_open(job, 1);
        if job.state == JobState::Pending {
            self.enqueue(job);
        }
        let version = self.entry_version();
        self.derived.update(job, IndexOp::Add, version);
    }

    /// Removes a job from the indexes. The job must not have changed since it was added.
    pub(crate) fn unindex_job(&mut self, job: &Job) {
        self.discharge(job);
        self.remove_bytes(job.owner.uid, u64::from(job.footprint.record));
        self.remove_saved(job);
        self.count_open(job, -1);
        if job.state == JobState::Pending {
            self.dequeue(job);
        }
        let version = self.entry_version();
        self.derived.update(job, IndexOp::Remove, version);
    }

    /// Marks a job's licences as taken, and its resources on each node where its part is not over.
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
            if let Err(index) = taken.jobs.binary_search(&job.id) {
                taken.jobs.insert(index, job.id);
            }
        }
    }

    /// Undoes [`State::take_nodes`].
    pub(crate) fn free_nodes(&mut self, job: &Job) {
        self.free_licenses(job);
        for alloc in job.run.iter().flat_map(Run::held) {
            self.free_node(job, alloc);
        }
    }

    /// Frees a job's resources on one node.
    pub(crate) fn free_node(&mut self, job: &Job, alloc: &NodeAlloc) {
        let Some(node) = self.nodes.get_mut(&alloc.node) else { return };
        let taken = &mut node.make_mut().taken;
        if !job.lends_cpus() {
            taken.cpus.remove_all(&alloc.cpus);
        }
        taken.memory.0 = taken.memory.0.saturating_sub(alloc.memory.0);
        for gres in &alloc.gres {
            if let Some(entry) = taken.gres.iter_mut().find(|entry| entry.name == gres.name) {
                entry.indexes.remove_all(&gres.indexes);
            }
        }
        taken.gres.retain(|entry| !entry.indexes.is_empty());
        taken.jobs.retain(|id| *id != job.id);
    }

    /// Returns whether a `singleton` job may start: no other job of its user and name is running or waits ahead of it.
    /// Tasks of the same array do not count.
    pub(crate) fn name_is_free_for(&self, job: &Job) -> bool {
        let key = NameKey::of(job);
        let running = self.derived.named.range((key, Placed::Yes, FIRST_ID)..=(key, Placed::Yes, LAST_ID));
        let earlier = self.derived.named.range((key, Placed::No, FIRST_ID)..(key, Placed::No, (job.id_round, job.id)));
        let job_of = |(_, _, (_, id)): &(NameKey, Placed, (_, JobId))| self.jobs.get(id);
        // A task's own record has a higher id than the jobs that were submitted after its array, and that may wait for it.
        let goes_by_id = self.entry_version() < crate::version::SINGLETON_TASKS;
        let earlier = earlier.filter_map(job_of).filter(|other| goes_by_id || other.submitted <= job.submitted);
        let mut others = running.filter_map(job_of).chain(earlier);
        !others.any(|other| other.id != job.id && other.spec.name == job.spec.name && !in_same_array(other, job))
    }

    /// Returns the `singleton` jobs that may be waiting for this job's name, in the order of their ids.
    pub(crate) fn singletons_named(&self, job: &Job) -> impl Iterator<Item = JobId> {
        let key = NameKey::of(job);
        self.derived.singletons.range((key, FIRST_ID)..=(key, LAST_ID)).map(|(_, (_, id))| *id)
    }

    /// Returns whether a job waits for this id, continues its training, or is one of its tasks or components.
    pub(crate) fn is_named_by_other_job(&self, id: JobId) -> bool {
        let Derived { dependents, relatives, array_tasks, .. } = &self.derived;
        [dependents, relatives].iter().any(|index| index.get_next(&(id, JobId(0))).is_some_and(|key| key.0 == id))
            || array_tasks.get_next(&(id, 0, JobId(0))).is_some_and(|key| key.0 == id)
    }

    /// Returns the jobs of a user that hold resources.
    pub(crate) fn running_jobs_of_user(&self, uid: u32) -> impl Iterator<Item = &Shared<Job>> {
        let running = self.names_of_user(uid).filter(|(_, placed, _)| *placed == Placed::Yes);
        running.filter_map(|(_, _, (_, id))| self.job(*id))
    }

    /// Returns the jobs of a user that wait or hold resources.
    pub(crate) fn open_jobs_of_user(&self, uid: u32) -> impl Iterator<Item = &Shared<Job>> {
        self.names_of_user(uid).filter_map(|(_, _, (_, id))| self.job(*id))
    }

    fn names_of_user(&self, uid: u32) -> impl Iterator<Item = &(NameKey, Placed, IdOrder)> {
        let first = (NameKey { uid, hash: 0 }, Placed::Yes, FIRST_ID);
        let last = (NameKey { uid, hash: u64::MAX }, Placed::No, LAST_ID);
        self.derived.named.range(first..=last)
    }
}

/// Sorts job ids in the order in which they were assigned.
type IdOrder = (Option<u16>, JobId);
const FIRST_ID: IdOrder = (None, JobId(0));
const LAST_ID: IdOrder = (Some(u16::MAX), JobId(u32::MAX));

/// Whether a job is added to the indexes or removed from them.
#[derive(Clone, Copy)]
enum IndexOp {
    Add,
    Remove,
}

impl IndexOp {
    fn on_key<K: Ord + Clone>(self, index: &mut OrdSet<K>, key: K) {
        match self {
            Self::Add => index.insert(key),
            Self::Remove => index.remove(&key),
        };
    }

    fn on_count(self, count: u64, by: u64) -> u64 {
        match self {
            Self::Add => count + by,
            Self::Remove => count.saturating_sub(by),
        }
    }
}

impl Derived {
    /// Adds or removes a job's keys and counts. One function does both, so that the two cannot disagree.
    fn update(&mut self, job: &Job, op: IndexOp, version: u16) {
        let id = job.id;
        let components = job.het.iter().flat_map(|het| (0..het.size).map(|offset| JobId(het.leader.0 + offset)));
        for relative in components.chain(job.spec.resume.iter().flat_map(|resumed| [resumed.job, resumed.origin])) {
            op.on_key(&mut self.relatives, (relative, id));
        }
        if !job.is_over() {
            let placed = if job.holds_resources() { Placed::Yes } else { Placed::No };
            op.on_key(&mut self.named, (NameKey::of(job), placed, (job.id_round, id)));
            if let Some(home) = job.home {
                op.on_key(&mut self.homebound, (home, id));
            }
            if job.holds_resources() && job.moved.as_ref().is_some_and(|moved| moved.spare.is_some()) {
                op.on_key(&mut self.with_spare, id);
            }
            if job.spec.exclusive_user {
                op.on_key(&mut self.exclusive_users, (job.owner.uid, id));
            }
        }
        if !job.post.letters.is_empty() {
            op.on_key(&mut self.unsent, id);
        }
        if job.needs_client() {
            op.on_key(&mut self.held_by_clients, id);
        }
        self.update_letter_due(job, op, version);
        self.update_deadline(job, op, version);
        self.update_timers(job, op);
        self.update_sessions(job, op);
        self.update_depot_work(job, op);
        self.update_dependencies(job, op);
        self.update_array(job, op);
    }

    fn update_letter_due(&mut self, job: &Job, op: IndexOp, version: u16) {
        if let Some((due, _)) = job.letter_due_under(version) {
            op.on_key(&mut self.letters_due, (due, job.id));
        }
    }

    fn update_deadline(&mut self, job: &Job, op: IndexOp, version: u16) {
        if let Some(due) = job.deadline_due_under(version) {
            op.on_key(&mut self.deadlines, (due, job.id));
        }
    }

    fn update_sessions(&mut self, job: &Job, op: IndexOp) {
        if job.is_unused() {
            op.on_key(&mut self.unused_sessions, job.id);
        }
        if let Some(order) = &job.yielded {
            op.on_key(&mut self.yielded, (order.to, job.id));
        }
    }

    fn update_timers(&mut self, job: &Job, op: IndexOp) {
        if let Some(preemption) = job.open_preemption() {
            op.on_key(&mut self.preempted, (preemption.due(), job.id));
        }
        if let Some(due) = job.reading_due() {
            op.on_key(&mut self.readings, (due, job.id));
        }
        if let Some(due) = job.gpu_wait_due() {
            op.on_key(&mut self.gpu_waits, (due, job.id));
        }
        if let Some(until) = job.needed_until()
            && job.is_settled()
        {
            op.on_key(&mut self.settled, (until, job.id));
        }
    }

    fn update_depot_work(&mut self, job: &Job, op: IndexOp) {
        if let Some(image) = job.awaited_image() {
            op.on_key(&mut self.awaiting_images, (image.digest, job.id));
        }
        if job.spec.is_sealed() && !job.is_settled() {
            op.on_key(&mut self.unsettled_sealed, job.id);
        }
        for node in job.sync_agent().into_iter().chain(job.asked_node()) {
            op.on_key(&mut self.ported, (node.to_owned(), job.owner.uid, job.id));
        }
        if job.state.is_final() && job.undelivered.is_some() {
            op.on_key(&mut self.undelivered, job.id);
        }
    }

    fn update_dependencies(&mut self, job: &Job, op: IndexOp) {
        let Some(dependency) = &job.dependency else { return };
        if job.state != JobState::Pending {
            return;
        }
        for awaited in dependency.jobs() {
            op.on_key(&mut self.dependents, (awaited, job.id));
        }
        if let Some(due) = dependency.next_due() {
            op.on_key(&mut self.delays, (due, job.id));
        }
        if dependency.has_singleton() {
            op.on_key(&mut self.singletons, (NameKey::of(job), (job.id_round, job.id)));
        }
    }

    fn update_array(&mut self, job: &Job, op: IndexOp) {
        let Some(array) = job.array_id() else { return };
        if !job.is_settled() {
            let tasks = count_of(job);
            let counts = self.array_counts.entry(array).or_default();
            counts.open = op.on_count(counts.open, tasks);
            if job.state == JobState::Pending {
                counts.pending = op.on_count(counts.pending, tasks);
            }
            if counts.open == 0 {
                self.array_counts.remove(&array);
            }
        }
        let Some(task) = job.array_task() else { return };
        op.on_key(&mut self.array_tasks, (array, task, job.id));
        if job.holds_resources() {
            let running = self.array_running.entry(array).or_default();
            *running = op.on_count(u64::from(*running), 1) as u32;
            if *running == 0 {
                self.array_running.remove(&array);
            }
        }
    }
}

/// Adds an allocation to the taken generic resources of a node, which are sorted by name.
fn take_gres(taken: &mut Vec<GresTaken>, gres: &GresAlloc) {
    match taken.iter_mut().find(|entry| entry.name == gres.name) {
        Some(entry) => entry.indexes.insert_all(&gres.indexes),
        None => {
            taken.push(GresTaken { name: gres.name.clone(), indexes: gres.indexes.clone() });
            taken.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }
}

fn in_same_array(a: &Job, b: &Job) -> bool {
    a.array_id().is_some() && a.array_id() == b.array_id()
}
