//! The pass over the queue, which decides for each waiting job whether it starts, preempts others or waits.
//!
//! # Method
//!
//! A plan is made on a private copy of what is free on the nodes, the [`NodeTable`]. It has four stages:
//!
//! 1. Resources are set aside for running jobs that are about to return to their home node, and for suspended jobs
//!    that wait to get their CPUs back.
//! 2. If there are labs, the jobs of each lab are planned on that lab's own machines.
//! 3. Evicted jobs that have a checkpoint and fit on their home node are started.
//! 4. All jobs are planned on whole partitions.
//!
//! Stages 2 and 4 take jobs in the order of the [`JobQueue`], except that a job to which the previous plan promised a
//! start goes before every job that does not outrank it. A job that passes the checks of its partition, reservation,
//! limits and licences is started if it fits (`start.rs`). Otherwise it preempts other jobs if it may (`preempt.rs`),
//! or else its earliest start is reserved (`backfill.rs`). A job whose checkpoint is not worth that wait is planned
//! without it (`start_over.rs`). Each start is charged to the user's fair share, so the order can change during the pass.
//!
//! # Invariants
//!
//! - The replicated state is never changed. Placements and preemptions are proposals, which `apply` checks again.
//! - A job starts only if it fits for its whole time limit around the starts that were reserved before its turn.
//! - What is free only shrinks. So a request that did not fit is not searched for again, and similar jobs are skipped.
//!   The one exception is a heterogeneous job that is rolled back, and `het.rs` then resets the searches too.
//!
//! # Limits
//!
//! The pass is greedy: it never moves a job that it has placed to fit in another. Its cost is bounded by
//! [`PlanLimits`], in tests of one request against one node rather than in time, so that a plan is reproducible. A job
//! that exhausts its own or its user's budget is marked as costly and does not start in this plan.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, State, TimeMs,
    accounting::{ExceededLimit, policy::PlannedUsage},
    job::{ArrayRole, Job, JobState, Reason},
    node::Node,
    partition::Partition,
    training::JobSize,
};
use typed_arena::Arena;

use crate::{
    Plan, PlanLimits, Ranking, Verdict,
    arrival::expecting_nodes,
    cache::ViewKey,
    data::DataHolders,
    eligibility,
    fair::FairTree,
    limits::{UserWork, WorkBudget},
    preempt::{Preemptions, promised_by_sessions},
    prefetch::Fetches,
    queue::{JobQueue, QueueEntry},
    request::ResourceRequest,
    reserved::NodeRestrictions,
    shape::JobShape,
    table::NodeTable,
    timeline::end_with,
    view::PartitionView,
};

/// The state of a partition during the pass, or of one lab's machines in it. A `part` is an index into
/// [`Planner::parts`].
pub(crate) struct PartitionPass<'a> {
    pub partition: &'a Partition,
    /// `None` for the whole partition.
    pub lab: Option<LabPart<'a>>,
    /// An index into [`Planner::views`], set at first use.
    pub view: Option<usize>,
    /// How often a start was searched for jobs that wait for other jobs.
    pub searches_behind_jobs: usize,
    /// How often a start was searched for jobs that wait for reserved or reclaimed nodes.
    pub searches_behind_closed_nodes: usize,
    /// No CPU is free and no further start may be reserved, so the remaining jobs need not be considered.
    pub closed: bool,
}

impl<'a> PartitionPass<'a> {
    fn new(partition: &'a Partition, lab: Option<LabPart<'a>>) -> Self {
        Self { partition, lab, view: None, searches_behind_jobs: 0, searches_behind_closed_nodes: 0, closed: false }
    }

    fn needs_more_planning(&self) -> bool {
        !self.closed && self.lab.is_none() && self.partition.starts_jobs()
    }
}

/// Identifies one lab's machines in one partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LabPart<'a> {
    pub name: &'a str,
    /// The part of the whole partition.
    pub whole: usize,
}

/// The jobs and nodes that a pass covers.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum PassScope {
    /// Only the jobs of labs, each on its labs' own machines.
    Labs,
    Cluster,
}

impl PassScope {
    fn includes(self, state: &State, job: &Job) -> bool {
        match self {
            Self::Labs => state.labs_of(job).next().is_some(),
            Self::Cluster => true,
        }
    }
}

/// How the pass continues after a job was considered.
#[derive(PartialEq)]
pub(crate) enum PassStep {
    Job,
    /// A task of an array has started. The array's next task follows, unless the start has changed the order.
    Task,
    /// The job does not fit and no start can be reserved for it. The same holds for all similar jobs.
    SkipSimilar,
    Stop,
}

/// The working state of one plan.
pub(crate) struct Planner<'a> {
    pub(crate) state: &'a State,
    pub(crate) now: TimeMs,
    pub(crate) limits: PlanLimits,
    pub(crate) plan: Plan,
    pub(crate) scope: PassScope,

    pub(crate) table: NodeTable<'a>,
    pub(crate) reserved: NodeRestrictions<'a>,
    /// All nodes as if they were in service and idle. Built at first use.
    pub(crate) in_service: Option<NodeTable<'a>>,

    pub(crate) parts: Vec<PartitionPass<'a>>,
    part_names: BTreeMap<&'a str, usize>,
    default_part: Option<usize>,
    lab_parts: BTreeMap<LabPart<'a>, usize>,
    pub(crate) lowest_tier: u32,

    pub(crate) views: Vec<PartitionView>,
    /// The key of each of `views`.
    pub(crate) view_keys: Vec<ViewKey<'a>>,
    pub(crate) shapes: Vec<JobShape<'a>>,
    /// Indices into `shapes`, by view and request.
    pub(crate) shape_numbers: BTreeMap<(usize, ResourceRequest<'a>), usize>,

    /// The start that is reserved for each job.
    pub(crate) reserved_starts: BTreeMap<JobId, TimeMs>,
    /// The views in which a job waits for resources.
    pub(crate) contested: Vec<usize>,
    pub(crate) preemptions: Preemptions<'a>,
    pub(crate) fetches: Fetches<'a>,
    pub(crate) expecting_nodes: BTreeMap<JobId, &'a Node>,
    /// Built at first use.
    pub(crate) data_holders: Option<DataHolders>,
    /// See [`crate::grace::saved_everywhere`].
    pub(crate) saved_everywhere: Option<gpun_core::MemoryMib>,

    /// The users' ranks, including the jobs that this plan starts.
    tree: FairTree,
    /// The jobs that start, preempt or wait for an image in this plan.
    /// For an array, the value is the last task that does.
    pub(crate) started: BTreeMap<JobId, Option<u32>>,
    /// How many tasks of each array this plan starts.
    array_started: BTreeMap<JobId, u32>,
    /// How many of each licence this plan assigns.
    pub(crate) licenses_started: BTreeMap<&'a str, u64>,
    /// The jobs that this plan starts, as accounting limits count them.
    pub(crate) tally: PlannedUsage,
    /// The limit that the nodes which were last picked for this job would have exceeded.
    pub(crate) exceeded_limit: Option<(JobId, ExceededLimit)>,
    /// The size that [`Planner::request_of`] gives the job while `sizes.rs` tries one.
    pub(crate) tried_size: Option<JobSize>,
    /// The jobs that this plan would start over.
    pub(crate) starting_over: BTreeSet<JobId>,
    /// [`Plan::chose_victims`] of the previous plan.
    pub(crate) chose_victims: BTreeSet<JobId>,
    pub(crate) job_copies: &'a Arena<Job>,
    /// For the shapes of a job with and without its checkpoint, whether the second has more nodes.
    pub(crate) gains: BTreeMap<(usize, usize), bool>,

    pub(crate) work: WorkBudget,
    user_work: UserWork,
    /// A reused buffer, which saves an allocation for each job.
    parts_buffer: Vec<usize>,
    aside: &'a BTreeSet<JobId>,
    watch: &'a mut dyn FnMut(JobId) -> bool,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(
        state: &'a State,
        now: TimeMs,
        limits: PlanLimits,
        aside: &'a BTreeSet<JobId>,
        job_copies: &'a Arena<Job>,
        watch: &'a mut dyn FnMut(JobId) -> bool,
    ) -> Self {
        let parts: Vec<PartitionPass<'a>> =
            state.partitions().map(|partition| PartitionPass::new(partition, None)).collect();
        let part_names = parts.iter().enumerate().map(|(index, part)| (part.partition.name.as_str(), index)).collect();
        let default_part = parts.iter().position(|part| part.partition.is_default);
        let table = NodeTable::new(state, now);
        let ranking = Ranking::new(state, now);
        let reserved = NodeRestrictions::new(state, &table);
        Self {
            state,
            now,
            limits,
            scope: PassScope::Cluster,
            table,
            reserved,
            in_service: None,
            parts,
            part_names,
            default_part,
            lab_parts: BTreeMap::new(),
            lowest_tier: state.partitions().map(|partition| partition.tier()).min().unwrap_or(0),
            views: Vec::new(),
            view_keys: Vec::new(),
            shapes: Vec::new(),
            shape_numbers: BTreeMap::new(),
            reserved_starts: BTreeMap::new(),
            contested: Vec::new(),
            preemptions: Preemptions::default(),
            fetches: Fetches::new(state, now),
            expecting_nodes: expecting_nodes(state, now),
            data_holders: None,
            saved_everywhere: crate::grace::saved_everywhere(state),
            tree: ranking.tree.clone(),
            started: BTreeMap::new(),
            array_started: BTreeMap::new(),
            licenses_started: BTreeMap::new(),
            tally: PlannedUsage::default(),
            exceeded_limit: None,
            tried_size: None,
            starting_over: BTreeSet::new(),
            chose_victims: BTreeSet::new(),
            job_copies,
            gains: BTreeMap::new(),
            work: WorkBudget::default(),
            user_work: UserWork::default(),
            parts_buffer: Vec::new(),
            aside,
            watch,
            plan: Plan { made_at: now, ranking, ..Plan::default() },
        }
    }

    /// Makes the plan that follows `last`.
    pub(crate) fn run(mut self, last: &Plan) -> Plan {
        self.chose_victims.clone_from(&last.chose_victims);
        let promised_jobs = last.promises.keys().copied();
        let state = self.state;
        let mut promised = Vec::new();
        let mut seen = BTreeSet::new();
        for job in promised_by_sessions(state).into_iter().chain(promised_jobs).filter_map(|id| state.job(id)) {
            if job.is_ready() && seen.insert(job.id) {
                QueueEntry::for_job(state, &self.plan.ranking, job, |entry| promised.push(entry));
            }
        }
        self.set_aside_for_returning_jobs();
        self.set_aside_for_suspended_jobs();
        if state.has_labs() {
            self.scope = PassScope::Labs;
            self.pass(promised.clone());
            self.scope = PassScope::Cluster;
        }
        self.start_evicted_jobs_at_home();
        if !self.plan.unfinished {
            self.pass(promised);
        }
        if !self.plan.unfinished {
            self.plan_go_backs();
            self.plan_arrivals();
        }
        Plan { tests: self.work.done(), ..self.plan }
    }

    /// Keeps room on the home node of each job that was told to return. The job holds nothing there while it is being
    /// saved, so other jobs would take that room.
    fn set_aside_for_returning_jobs(&mut self) {
        for (home, job) in self.state.homebound() {
            if job.state == JobState::Running
                && (job.returns || (job.has_gone_back() && job.is_requeuing()))
                && let Some(run) = &job.run
                && let Some(alloc) = run.allocs.first()
                && let Some(slot) = self.table.slot_of(home)
            {
                self.table.set_aside(slot, alloc, self.state.tenant_of(job));
            }
        }
    }

    /// Keeps free CPUs for the suspended job that has lent them, unless its preemptor has yet to start.
    fn set_aside_for_suspended_jobs(&mut self) {
        for job in self.state.preempted() {
            let Some(run) = job.run.as_ref().filter(|_| self.state.keeps_lent_cpus(job, self.now)) else { continue };
            for alloc in run.held() {
                if let Some(slot) = self.table.slot_of(alloc.node) {
                    self.table.set_aside_cpus(slot, &alloc.cpus);
                }
            }
        }
    }

    /// Starts the saved jobs that fit on their home node, before the pass over the cluster can give it to others.
    fn start_evicted_jobs_at_home(&mut self) {
        for (_, job) in self.state.homebound() {
            if !job.is_ready() || job.checkpoint.is_none() {
                continue;
            }
            let parts = self.allowed_parts(job);
            let until = end_with(job, job.time_limit, self.now);
            self.work.begin_job(self.limits.job_tests_max);
            if parts.iter().any(|&part| self.pick_at_home(job, part, until).is_some()) {
                self.plan_job_within_budget(job, &parts);
            }
        }
    }

    fn pass(&mut self, mut promised: Vec<QueueEntry<'a>>) {
        let (state, scope) = (self.state, self.scope);
        let mut queue = JobQueue::new(state, &self.plan.ranking, &self.tree, |job| scope.includes(state, job));
        promised.retain(|entry| scope.includes(state, entry.job));
        // Promised entries that were planned early, and must be skipped when the queue reaches them.
        let mut planned_early = Vec::new();
        let mut parts = Vec::new();
        while let Some(head) = queue.peek() {
            if planned_early.iter().any(|entry| head.is_same(entry)) {
                queue.next();
                continue;
            }
            let early = promised.iter().position(|entry| !head.outranks(entry)).map(|index| promised.remove(index));
            let entry = early.unwrap_or(head);
            self.select_parts(entry.job, entry.only, &mut parts);
            let placed_before = self.plan.placements.len();
            match self.plan_job_within_budget(entry.job, &parts) {
                PassStep::Stop => return,
                PassStep::Task => {}
                PassStep::Job | PassStep::SkipSimilar if early.is_some() => planned_early.push(entry),
                PassStep::SkipSimilar => {
                    queue.skip_similar(&entry);
                    queue.next();
                }
                PassStep::Job => {
                    queue.next();
                }
            }
            for placement in self.plan.placements.get(placed_before..).unwrap_or_default() {
                let rate = state.rate_of(entry.job, &placement.partition, &placement.allocs);
                let is_reranked = self.tree.charge_start(&entry.job.payer(), rate);
                if is_reranked {
                    queue.reorder(state.weights(), &self.tree);
                }
            }
        }
    }

    /// Replaces `parts` with the parts in which this pass plans a job. `only` chooses one of its partitions.
    pub(crate) fn select_parts(&mut self, job: &'a Job, only: Option<&Partition>, parts: &mut Vec<usize>) {
        parts.clear();
        match only {
            Some(partition) => parts.extend(self.part_names.get(partition.name.as_str())),
            None => self.add_parts_of(job, parts),
        }
        if self.scope == PassScope::Labs {
            let whole_parts = std::mem::take(parts);
            for name in self.state.labs_of(job) {
                for &whole in &whole_parts {
                    parts.push(self.part_of_lab(LabPart { name, whole }));
                }
            }
        }
    }

    fn part_of_lab(&mut self, lab: LabPart<'a>) -> usize {
        if let Some(&part) = self.lab_parts.get(&lab) {
            return part;
        }
        let part = self.parts.len();
        self.parts.push(PartitionPass::new(self.parts[lab.whole].partition, Some(lab)));
        self.lab_parts.insert(lab, part);
        part
    }

    pub(crate) fn add_parts_of(&self, job: &Job, parts: &mut Vec<usize>) {
        if job.spec.partitions.is_empty() {
            parts.extend(self.default_part);
        }
        parts.extend(job.spec.partitions.iter().filter_map(|name| self.part_names.get(name.as_str())));
    }

    /// Returns the whole partitions whose state and limits allow the job.
    pub(crate) fn allowed_parts(&self, job: &Job) -> Vec<usize> {
        let mut parts = Vec::new();
        self.add_parts_of(job, &mut parts);
        parts.retain(|&part| self.may_run_in(job, part));
        parts
    }

    /// Returns true if the partition's state and limits allow the job.
    pub(crate) fn may_run_in(&self, job: &Job, part: usize) -> bool {
        eligibility::of_partition(self.state, job, self.parts[part].partition).is_none()
    }

    /// Returns true if an earlier job waits for resources in this partition.
    pub(crate) fn is_blocked(&self, part: usize) -> bool {
        self.plan.blocked.contains_key(&self.parts[part].partition.name)
    }

    fn plan_job_within_budget(&mut self, job: &'a Job, parts: &[usize]) -> PassStep {
        self.plan.looked_at += 1;
        if self.has_user_exhausted_budget(job.owner.uid) || self.aside.contains(&job.id) {
            self.set_verdict(job, Verdict::costly());
            return PassStep::Job;
        }
        if !(self.watch)(job.id) {
            self.plan.unfinished = true;
            return PassStep::Stop;
        }
        let done_before = self.work.done();
        self.work.begin_job(self.limits.job_tests_max);
        let next = self.plan_job(job, parts);
        self.user_work.add(job.owner.uid, self.work.done() - done_before);
        if self.work.is_exhausted() {
            // A search was cut short, so a verdict that it led to may be wrong.
            self.plan.costly.push(job.id);
            self.plan.verdicts.remove(&job.id);
            self.set_verdict(job, Verdict::costly());
        }
        next
    }

    fn has_user_exhausted_budget(&mut self, uid: u32) -> bool {
        let budget = self.limits.user_tests_max;
        // Most plans do less work in total than one user may, and so never add up the work by user.
        self.work.done() >= budget && self.user_work.total(uid) >= budget
    }

    pub(crate) fn plan_job(&mut self, job: &'a Job, parts: &[usize]) -> PassStep {
        if let Some(het) = job.het {
            return self.plan_heterogeneous_job(job, het);
        }
        if self.defer_until_begin_time(job) {
            return PassStep::Job;
        }
        if parts.iter().all(|&part| self.parts[part].closed) {
            return PassStep::SkipSimilar;
        }
        let mut allowed = std::mem::take(&mut self.parts_buffer);
        allowed.clear();
        allowed.extend(parts.iter().filter(|&&part| self.may_run_in(job, part)));
        allowed.dedup();
        let next = self.plan_in_allowed_parts(job, &allowed);
        self.parts_buffer = allowed;
        next
    }

    /// Returns true if the job's begin time is in the future, and then notes that time in `Plan::next_due`.
    pub(crate) fn defer_until_begin_time(&mut self, job: &Job) -> bool {
        let Some(begin) = job.spec.begin else { return false };
        if begin <= self.now {
            return false;
        }
        self.plan.next_due = Some(self.plan.next_due.map_or(begin, |due| due.min(begin)));
        true
    }

    /// Plans a job, or the next task of an array.
    fn plan_in_allowed_parts(&mut self, job: &'a Job, parts: &[usize]) -> PassStep {
        if parts.is_empty() || eligibility::of_job_itself(self.state, job, self.now).is_some() {
            return PassStep::Job;
        }
        if let Err(verdict) = self.reserved.access(self.state, job, self.now) {
            self.set_verdict(job, verdict);
            return PassStep::Job;
        }
        let task = match (&job.array, self.started.get(&job.id)) {
            (Some(ArrayRole::Waiting { tasks }), None) => tasks.first(),
            (Some(ArrayRole::Waiting { tasks }), Some(&Some(last))) => {
                let Some(task) = tasks.first_after(last) else { return PassStep::Job };
                Some(task)
            }
            (_, None) => None,
            // The job has started or preempted at an earlier turn in this plan.
            (_, Some(_)) => return PassStep::Job,
        };
        if self.plan.placements.len() >= self.limits.placements_max {
            self.plan.unfinished = true;
            return PassStep::Stop;
        }
        if !self.check_limits(job, parts) {
            return PassStep::Job;
        }
        self.start_preempt_or_wait(job, task, parts)
    }

    /// Returns false and records the reason if an array's limit, an accounting limit or a licence holds the job back.
    /// The starts of this plan count too.
    fn check_limits(&mut self, job: &Job, parts: &[usize]) -> bool {
        if !self.array_may_start(job) {
            self.set_verdict(job, Verdict::of(Reason::ArrayTaskLimit));
            return false;
        }
        if let Some(policy) = self.state.policy_at(job, Some(&self.tally), self.now) {
            self.set_verdict(job, Verdict::of(Reason::Policy(policy)));
            return false;
        }
        if !self.licenses_free_for(job) {
            // Behind a job that waits for nodes, the reason shown is Priority.
            if !parts.iter().any(|&part| self.is_blocked(part)) {
                self.set_verdict(job, Verdict::of(Reason::Licenses));
            }
            return false;
        }
        true
    }

    fn start_preempt_or_wait(&mut self, job: &'a Job, task: Option<u32>, parts: &[usize]) -> PassStep {
        self.exceeded_limit = None;
        let placed_before = self.plan.placements.len();
        if self.try_start(job, task, parts) {
            let is_placed = self.plan.placements.len() > placed_before;
            if is_placed && task.is_none() {
                self.leave_waiting_line(job);
            }
        } else if self.work.is_exhausted() {
            // The job might fit after all, so nothing is preempted or reserved for it.
            return PassStep::Job;
        } else if self.try_preempt(job, parts) {
            self.count_against_limits(job);
        } else if let Some(policy) = self.take_exceeded_limit(job) {
            self.set_verdict(job, Verdict::of(Reason::Policy(policy)));
            return PassStep::Job;
        } else {
            return self.plan_without_waiting(job, parts).unwrap_or_else(|| self.leave_waiting(job, parts));
        }
        self.started.insert(job.id, task);
        if let Some(array) = job.array_id() {
            *self.array_started.entry(array).or_insert(0) += 1;
        }
        if task.is_some() { PassStep::Task } else { PassStep::Job }
    }

    /// Forgets that a job was left waiting earlier in this plan, in another partition or on its lab's machines.
    pub(crate) fn leave_waiting_line(&mut self, job: &Job) {
        if self.plan.verdicts.remove(&job.id).is_some() {
            self.plan.blocked.retain(|_, first| *first != job.id);
            self.plan.promises.remove(&job.id);
        }
    }

    fn leave_waiting(&mut self, job: &'a Job, parts: &[usize]) -> PassStep {
        // While searches are left, a similar job can get a reserved start of its own and must not be skipped.
        let was_at_limit = parts.iter().all(|&part| self.is_at_search_limit(part));
        if !parts.iter().any(|&part| self.fits_outside_lab(job, part)) {
            self.reserve_start(job, parts);
        }
        // A partition without free CPUs stays open while jobs that may preempt are being planned.
        let may_preempt = parts.iter().any(|&part| self.is_preemptor(job, part));
        if !may_preempt && self.close_exhausted_parts(parts) == PassStep::Stop {
            return PassStep::Stop;
        }
        if was_at_limit { PassStep::SkipSimilar } else { PassStep::Job }
    }

    /// Counts a job that will start once its victims have left or its image is there, against limits and licences.
    pub(crate) fn count_against_limits(&mut self, job: &'a Job) {
        self.tally.start(self.state, job);
        self.count_licenses(job);
    }

    pub(crate) fn count_licenses(&mut self, job: &'a Job) {
        for (name, count) in job.spec.licenses_needed() {
            *self.licenses_started.entry(name).or_insert(0) += count;
        }
    }

    pub(crate) fn licenses_free_for(&self, job: &Job) -> bool {
        if job.spec.licenses.is_empty() {
            return true;
        }
        job.spec.licenses_needed().iter().all(|(name, count)| *count <= self.free_licenses(name))
    }

    fn free_licenses(&self, name: &str) -> u64 {
        let total = u64::from(self.state.license_total(name).unwrap_or(0));
        let assigned_now = self.licenses_started.get(name).copied().unwrap_or(0);
        total.saturating_sub(self.state.license_used(name)).saturating_sub(assigned_now)
    }

    fn array_may_start(&self, job: &Job) -> bool {
        let Some(array) = job.array_id() else { return true };
        let Some(limit) = job.array_shape.and_then(|shape| shape.max_running) else { return true };
        let started_now = self.array_started.get(&array).copied().unwrap_or(0);
        self.state.array_running(array).saturating_add(started_now) < limit
    }

    /// Closes the partitions in which nothing more can be started or reserved. Ends the pass if all are closed.
    pub(crate) fn close_exhausted_parts(&mut self, parts: &[usize]) -> PassStep {
        for &part in parts {
            let may_have_free_cpu = self.parts[part].view.is_none_or(|view| self.views[view].has_free_cpu());
            if self.is_at_search_limit(part) && self.parts[part].lab.is_none() && !may_have_free_cpu {
                self.parts[part].closed = true;
            }
        }
        if self.parts.iter().any(PartitionPass::needs_more_planning) { PassStep::Job } else { PassStep::Stop }
    }

    /// Records why a job waits, unless it has a verdict already or the plan holds as many verdicts as it may.
    pub(crate) fn set_verdict(&mut self, job: &Job, verdict: Verdict) {
        if self.plan.verdicts.len() < self.limits.verdicts_max {
            self.plan.verdicts.entry(job.id).or_insert(verdict);
        }
    }
}
