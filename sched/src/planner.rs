//! The pass over the queue: start what fits, preempt or keep room for what does not, fill the gaps.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, MemoryMib, State, TimeLimit, TimeMs,
    accounting::policy::Tally,
    command::Placement,
    job::{ArrayRole, Job, JobState, Reason},
    node::Node,
    partition::Partition,
};

use crate::{
    Plan, PlanLimits, Ranking, Verdict,
    fair::Tree,
    limits::Work,
    pick::{Picked, pick_in, pick_now},
    preempt::Preemptions,
    queue::{Queue, Turn},
    request::Request,
    reserved::Reserved,
    shape::Shape,
    standing,
    table::Table,
    timeline::{Window, end_with},
    view::View,
};

/// A partition during the pass, or what a lab owns of one.
pub(crate) struct Part<'a> {
    pub partition: &'a Partition,
    /// The lab, and the number of the whole partition.
    pub lab: Option<(&'a str, usize)>,
    view: Option<usize>,
    /// For how many of its jobs room was looked for: of those that wait for other jobs, and of those that wait for closed nodes.
    pub tries: [usize; 2],
    /// Nothing is free and all the room that may be kept is kept.
    pub closed: bool,
}

/// Whether to go on with the queue.
#[derive(PartialEq)]
pub(crate) enum Next {
    Job,
    /// A task has started, and the array has more: it is their turn unless that has changed the order.
    Task,
    /// It does not fit, and no more room is kept: the same holds for all that are like it.
    InVain,
    Stop,
}

pub(crate) struct Planner<'a> {
    pub(crate) state: &'a State,
    pub(crate) now: TimeMs,
    pub(crate) limits: PlanLimits,
    pub(crate) table: Table<'a>,
    pub(crate) views: Vec<View>,
    /// Node lists and labs of the views.
    view_keys: Vec<(Option<&'a [String]>, Option<&'a str>)>,
    pub(crate) parts: Vec<Part<'a>>,
    part_names: BTreeMap<&'a str, usize>,
    default_part: Option<usize>,
    lab_parts: BTreeMap<(&'a str, usize), usize>,
    pub(crate) lowest_tier: u32,
    pub(crate) shapes: Vec<Shape<'a>>,
    shape_numbers: BTreeMap<(usize, Request<'a>), usize>,
    pub(crate) reserved: Reserved<'a>,
    /// All nodes, were they in service and free; made when it is needed.
    pub(crate) in_service: Option<Table<'a>>,
    /// The jobs for which room is kept, and from when.
    pub(crate) room_of: BTreeMap<JobId, TimeMs>,
    /// The views in which a job waits for resources.
    pub(crate) contested: Vec<usize>,
    pub(crate) preemptions: Preemptions<'a>,
    /// The users' ranks, with what this plan has started.
    tree: Tree,
    /// Tasks of arrays started in this plan.
    array_started: BTreeMap<JobId, u32>,
    /// Licences given by this plan.
    pub(crate) licenses_started: BTreeMap<&'a str, u64>,
    /// What this plan started, as limits count it.
    pub(crate) tally: Tally,
    /// The jobs that start or preempt, and of an array the last task that does.
    started: BTreeMap<JobId, Option<u32>>,
    pub(crate) work: Work,
    /// What was done for each user's jobs, and what was not added up yet: most plans never ask.
    users: BTreeMap<u32, u64>,
    users_new: Vec<(u32, u64)>,
    /// Spares each job an allocation.
    spare: Vec<usize>,
    aside: &'a BTreeSet<JobId>,
    watch: &'a mut dyn FnMut(JobId) -> bool,
    pub(crate) plan: Plan,
}

impl<'a> Planner<'a> {
    pub fn new(
        state: &'a State,
        now: TimeMs,
        limits: PlanLimits,
        aside: &'a BTreeSet<JobId>,
        watch: &'a mut dyn FnMut(JobId) -> bool,
    ) -> Self {
        let parts: Vec<Part<'a>> = state
            .partitions()
            .map(|partition| Part { partition, lab: None, view: None, tries: [0; 2], closed: false })
            .collect();
        let part_names = parts.iter().enumerate().map(|(at, part)| (part.partition.name.as_str(), at)).collect();
        let default_part = parts.iter().position(|part| part.partition.is_default);
        let (table, ranking) = (Table::new(state, now), Ranking::new(state, now));
        let reserved = Reserved::new(state, &table);
        Self {
            state,
            now,
            limits,
            table,
            reserved,
            views: Vec::new(),
            view_keys: Vec::new(),
            parts,
            part_names,
            default_part,
            shapes: Vec::new(),
            shape_numbers: BTreeMap::new(),
            lab_parts: BTreeMap::new(),
            lowest_tier: state.partitions().map(|one| one.tier()).min().unwrap_or(0),
            in_service: None,
            room_of: BTreeMap::new(),
            contested: Vec::new(),
            preemptions: Preemptions::default(),
            tree: ranking.tree.clone(),
            array_started: BTreeMap::new(),
            licenses_started: BTreeMap::new(),
            tally: Tally::default(),
            started: BTreeMap::new(),
            work: Work::default(),
            users: BTreeMap::new(),
            users_new: Vec::new(),
            spare: Vec::new(),
            aside,
            watch,
            plan: Plan { made_at: now, ranking, ..Plan::default() },
        }
    }

    /// `promised` are the jobs to which the last plan promised a start.
    pub fn run(mut self, promised: impl Iterator<Item = JobId>) -> Plan {
        let state = self.state;
        let mut owed = Vec::new();
        for job in promised.filter_map(|id| state.job(id)).filter(|job| job.is_ready()) {
            Turn::all_of(state, &self.plan.ranking, job, |turn| owed.push(turn));
        }
        self.keep_for_returns();
        if state.has_labs() {
            self.pass(owed.clone(), true);
        }
        self.start_at_home();
        if !self.plan.unfinished {
            self.pass(owed, false);
        }
        Plan { tests: self.work.done(), ..self.plan }
    }

    /// A job that is on its way home keeps its place there, and so does a suspended one that waits for its CPUs.
    fn keep_for_returns(&mut self) {
        let state = self.state;
        for (home, job) in state.homebound().filter(|(_, job)| job.state == JobState::Running && job.returns) {
            if let Some((alloc, slot)) = job.run.iter().flat_map(|run| &run.allocs).next().zip(self.table.slot_of(home))
            {
                self.table.keep(slot, alloc);
            }
        }
        let waits =
            |job: &&Job| job.lends_cpus() && job.preempted.is_some_and(|one| !state.awaits_preemptor(&one, self.now));
        let lent: Vec<_> =
            state.preempted().filter(waits).flat_map(|job| &job.run).flat_map(|run| run.held()).collect();
        for alloc in lent {
            self.table.slot_of(alloc.node).into_iter().for_each(|slot| self.table.keep_cpus(slot, &alloc.cpus));
        }
    }

    /// An evicted job that wants to return goes first on its home node.
    fn start_at_home(&mut self) {
        for (_, job) in self.state.homebound().filter(|(_, job)| job.is_ready() && job.checkpoint.is_some()) {
            let mut open = Vec::new();
            self.parts_of(job, &mut open);
            open.retain(|part| standing::of_partition(job, self.parts[*part].partition).is_none());
            let until = end_with(job, job.time_limit, self.now);
            self.work.begin(self.limits.job_tests_max);
            if open.iter().any(|part| self.pick_at_home(job, *part, until).is_some()) {
                self.consider(job, &open);
            }
        }
    }

    /// Goes through the queue. With `of_labs`, only through the jobs of labs, and only on each lab's own machines.
    fn pass(&mut self, mut owed: Vec<Turn<'a>>, of_labs: bool) {
        let state = self.state;
        let is_wanted = |job: &Job| !of_labs || (job.het.is_none() && state.labs_of(job).next().is_some());
        let mut queue = Queue::new(state, &self.plan.ranking, &self.tree, is_wanted);
        owed.retain(|turn| is_wanted(turn.job));
        // Promised turns that were taken out of order.
        let (mut taken, mut open) = (Vec::new(), Vec::new());
        while let Some(next) = queue.peek() {
            if taken.iter().any(|taken| next.is(taken)) {
                queue.next();
                continue;
            }
            let promised = owed.iter().position(|promised| !next.outranks(promised)).map(|at| owed.remove(at));
            let turn = promised.unwrap_or(next);
            self.parts_for(&turn, of_labs, &mut open);
            let placed = self.plan.placements.len();
            match (self.consider(turn.job, &open), promised) {
                (Next::Stop, _) => return,
                (Next::Task, _) => {}
                (Next::Job | Next::InVain, Some(promised)) => taken.push(promised),
                (Next::InVain, None) => {
                    queue.note_in_vain(&turn);
                    queue.next();
                }
                (Next::Job, None) => drop(queue.next()),
            }
            for placement in self.plan.placements.get(placed..).unwrap_or_default() {
                let rate = state.rate_of(turn.job, &placement.partition, &placement.allocs);
                if self.tree.start(&turn.job.payer(), rate) {
                    queue.reorder(state.weights(), &self.tree);
                }
            }
        }
    }

    fn parts_for(&mut self, turn: &Turn<'a>, of_labs: bool, open: &mut Vec<usize>) {
        open.clear();
        match turn.only {
            Some(partition) => open.extend(self.part_names.get(partition.name.as_str())),
            None => self.parts_of(turn.job, open),
        }
        if of_labs {
            let all = std::mem::take(open);
            for lab in self.state.labs_of(turn.job).flat_map(|lab| all.iter().map(move |part| (lab, *part))) {
                open.push(*self.lab_parts.entry(lab).or_insert_with(|| {
                    let partition = self.parts[lab.1].partition;
                    self.parts.push(Part { partition, lab: Some(lab), view: None, tries: [0; 2], closed: false });
                    self.parts.len() - 1
                }));
            }
        }
    }

    /// True for what a lab owns of a partition if the job fits on another machine of it now. Then no guest has to go.
    pub(crate) fn fits_elsewhere(&mut self, job: &'a Job, part: usize) -> bool {
        let Some((_, whole)) = self.parts[part].lab else { return false };
        let view = self.view_of(whole);
        let (shape, until) = (self.shape_of(job, whole, view), end_with(job, job.time_limit, self.now));
        pick_now(&self.table, &self.views[view], &mut self.shapes[shape], until, &mut self.work).is_some()
    }

    pub(crate) fn parts_of(&self, job: &Job, into: &mut Vec<usize>) {
        if job.spec.partitions.is_empty() {
            into.extend(self.default_part);
        }
        into.extend(job.spec.partitions.iter().filter_map(|name| self.part_names.get(name.as_str())));
    }

    /// Looks at a job, with a bound on the work that it may make.
    fn consider(&mut self, job: &'a Job, parts: &[usize]) -> Next {
        self.plan.looked_at += 1;
        // Most plans never come near the limit of one user.
        let most = self.limits.user_tests_max;
        let spent = self.work.done() >= most && self.spent_on(job.owner.uid) >= most;
        if spent || self.aside.contains(&job.id) {
            self.judge(job, Verdict { costly: true, ..Verdict::of(Reason::Resources) });
            return Next::Job;
        }
        if !(self.watch)(job.id) {
            self.plan.unfinished = true;
            return Next::Stop;
        }
        let before = self.work.done();
        self.work.begin(self.limits.job_tests_max);
        let next = self.look_at(job, parts);
        let made = self.work.done() - before;
        if made > 0 {
            match self.users_new.last_mut() {
                Some((uid, sum)) if *uid == job.owner.uid => *sum += made,
                _ => self.users_new.push((job.owner.uid, made)),
            }
        }
        if self.work.is_over() {
            self.plan.costly.push(job.id);
            self.plan.verdicts.remove(&job.id);
            self.judge(job, Verdict { costly: true, ..Verdict::of(Reason::Resources) });
        }
        next
    }

    /// How much was done for a user's jobs.
    fn spent_on(&mut self, uid: u32) -> u64 {
        for (uid, made) in self.users_new.drain(..) {
            *self.users.entry(uid).or_insert(0) += made;
        }
        self.users.get(&uid).copied().unwrap_or(0)
    }

    fn look_at(&mut self, job: &'a Job, parts: &[usize]) -> Next {
        if let Some(het) = job.het {
            return self.consider_together(job, het);
        }
        if let Some(begin) = job.spec.begin.filter(|begin| *begin > self.now) {
            self.plan.next_due = Some(self.plan.next_due.map_or(begin, |due| due.min(begin)));
            return Next::Job;
        }
        if parts.iter().all(|part| self.parts[*part].closed) {
            return Next::InVain;
        }
        let may = |part: &&usize| standing::of_partition(job, self.parts[**part].partition).is_none();
        let mut open = std::mem::take(&mut self.spare);
        open.clear();
        open.extend(parts.iter().filter(may));
        let next = self.look_in(job, &mut open);
        self.spare = open;
        next
    }

    /// Looks for a place in these partitions.
    fn look_in(&mut self, job: &'a Job, open: &mut Vec<usize>) -> Next {
        if open.is_empty() || standing::of_job_itself(self.state, job, self.now).is_some() {
            return Next::Job;
        }
        open.dedup();
        if let Err(verdict) = self.reserved.of(self.state, job, self.now) {
            self.judge(job, verdict);
            return Next::Job;
        }
        self.start_task(job, open)
    }

    /// Starts a job, or the next task of an array.
    fn start_task(&mut self, job: &'a Job, open: &[usize]) -> Next {
        let before = self.started.get(&job.id).copied();
        let task = match (&job.array, before) {
            (Some(ArrayRole::Waiting { tasks }), None) => tasks.first(),
            (Some(ArrayRole::Waiting { tasks }), Some(last)) => match last.and_then(|last| tasks.first_after(last)) {
                None => return Next::Job,
                task => task,
            },
            (_, None) => None,
            (_, Some(_)) => return Next::Job,
        };
        if self.plan.placements.len() >= self.limits.placements_max {
            self.plan.unfinished = true;
            return Next::Stop;
        }
        if !self.array_may_start(job) {
            self.judge(job, Verdict::of(Reason::ArrayTaskLimit));
            return Next::Job;
        }
        if let Some(policy) = self.state.policy_of(job, Some(&self.tally)) {
            self.judge(job, Verdict::of(Reason::Policy(policy)));
            return Next::Job;
        }
        if !self.licenses_free_for(job) {
            // Behind a job that waits for nodes, that comes first.
            let behind = |part: &usize| self.plan.blocked.contains_key(&self.parts[*part].partition.name);
            if !open.iter().any(behind) {
                self.judge(job, Verdict::of(Reason::Licenses));
            }
            return Next::Job;
        }
        if self.start(job, task, open) {
            if task.is_none() && self.plan.verdicts.remove(&job.id).is_some() {
                // Room was kept in another partition; here it starts at once.
                self.plan.blocked.retain(|_, first| *first != job.id);
                self.plan.promises.remove(&job.id);
            }
        } else if self.work.is_over() {
            return Next::Job;
        } else if self.displace(job, open) {
            self.count(job);
        } else {
            let was_full = open.iter().all(|part| self.is_full(*part));
            if !open.iter().any(|part| self.fits_elsewhere(job, *part)) {
                self.keep_room(job, open);
            }
            let next = if open.iter().any(|part| self.is_preemptor(job, *part)) { Next::Job } else { self.close(open) };
            return if next == Next::Job && was_full { Next::InVain } else { next };
        }
        self.started.insert(job.id, task);
        if let Some(array) = job.array_id() {
            *self.array_started.entry(array).or_insert(0) += 1;
        }
        if task.is_some() { Next::Task } else { Next::Job }
    }

    /// Counts a job that starts, or soon will, against limits and licences.
    fn count(&mut self, job: &'a Job) {
        self.tally.start(self.state, job);
        for (name, count) in job.spec.licenses_needed() {
            *self.licenses_started.entry(name).or_insert(0) += count;
        }
    }

    /// True if the licences that a job needs are there, less what this plan gave away.
    pub(crate) fn licenses_free_for(&self, job: &Job) -> bool {
        if job.spec.licenses.is_empty() {
            return true;
        }
        let free = |name: &str| {
            let here = self.licenses_started.get(name).copied().unwrap_or(0);
            u64::from(self.state.license_total(name).unwrap_or(0))
                .saturating_sub(self.state.license_used(name))
                .saturating_sub(here)
        };
        job.spec.licenses_needed().iter().all(|(name, count)| *count <= free(name))
    }

    fn array_may_start(&self, job: &Job) -> bool {
        match (job.array_id(), job.array_shape.and_then(|shape| shape.max_running)) {
            (Some(array), Some(limit)) => {
                let here = self.array_started.get(&array).copied().unwrap_or(0);
                self.state.array_running(array).saturating_add(here) < limit
            }
            _ => true,
        }
    }

    /// Marks partitions in which nothing can start any more; ends the pass when that is all of them.
    pub(crate) fn close(&mut self, open: &[usize]) -> Next {
        for at in open {
            let full = self.is_full(*at) && self.parts[*at].lab.is_none();
            let free = self.parts[*at].view.is_none_or(|view| self.views[view].has_free());
            self.parts[*at].closed |= full && !free;
        }
        let done = |part: &Part<'_>| part.closed || part.lab.is_some() || !part.partition.starts_jobs();
        if self.parts.iter().all(done) { Next::Stop } else { Next::Job }
    }

    /// Starts a job or one task in the first partition where it fits.
    pub(crate) fn start(&mut self, job: &'a Job, task: Option<u32>, open: &[usize]) -> bool {
        self.start_within(job, task, open, None) || self.start_shorter(job, task, open)
    }

    /// Starts a job that would take less time than it asks for, before what is kept for others is needed.
    fn start_shorter(&mut self, job: &'a Job, task: Option<u32>, open: &[usize]) -> bool {
        let Some(TimeLimit::Seconds(least)) = job.spec.time_min.filter(|least| *least < job.time_limit) else {
            return false;
        };
        // The longest first. Slurm counts in minutes.
        let starts = self.table.hold_starts.iter().rev();
        let mut limits: Vec<_> = starts.map(|start| TimeLimit::Seconds(start.since_s(self.now) / 60 * 60)).collect();
        limits.retain(|limit| *limit >= TimeLimit::Seconds(least.max(60)) && *limit < job.time_limit);
        limits.dedup();
        limits.into_iter().any(|limit| self.start_within(job, task, open, Some(limit)))
    }

    fn start_within(&mut self, job: &'a Job, task: Option<u32>, open: &[usize], limit: Option<TimeLimit>) -> bool {
        let end = end_with(job, limit.unwrap_or(job.time_limit), self.now);
        for part in open {
            let exhausted = self.work.done() > self.limits.tests_max && self.parts[*part].tries[0] > 0;
            if self.parts[*part].closed || exhausted {
                continue;
            }
            let view = self.view_of(*part);
            if let Some((shape, picked)) = self.pick_at_home(job, *part, end) {
                self.place(job, task, (*part, shape), &picked, limit);
                return true;
            }
            // Nodes with the preferred features first; where none is free, any will do.
            let preferred = (!job.spec.prefer.is_empty()).then_some(&job.spec.prefer);
            let preferred = preferred.into_iter().map(|all| all.as_slice()).chain(std::iter::once(&[][..]));
            let sizes = self.gpu_sizes_for(job);
            // A sealed job leaves the shared machines to the jobs that need them.
            let grounds = [true, false].into_iter().skip(usize::from(!job.spec.is_sealed()));
            let preferred = preferred.flat_map(|prefer| grounds.clone().map(move |apart| (prefer, apart)));
            let kinds = preferred.flat_map(|(prefer, apart)| sizes.iter().map(move |size| (prefer, *size, apart)));
            for (kind, set) in kinds.flat_map(|kind| sets_of(job).map(move |set| (kind, set))) {
                let shape = self.shape_preferring(job, *part, view, kind, set);
                let picked = pick_now(&self.table, &self.views[view], &mut self.shapes[shape], end, &mut self.work);
                if let Some(picked) = picked {
                    self.place(job, task, (*part, shape), &picked, limit);
                    return true;
                }
            }
        }
        false
    }

    fn pick_at_home(&mut self, job: &'a Job, part: usize, until: TimeMs) -> Option<(usize, Picked)> {
        let home = self.state.node(job.home.filter(|_| job.spec.node_list.is_empty())?)?;
        let view = self.view_of(part);
        let shape = self.shape_at(job, part, view, std::slice::from_ref(&home.name));
        Some((shape, pick_now(&self.table, &self.views[view], &mut self.shapes[shape], until, &mut self.work)?))
    }

    /// The bounds on the size of its GPUs that a job is tried with: one that says `--vram` gets the smallest that are free.
    fn gpu_sizes_for(&self, job: &Job) -> Vec<Option<MemoryMib>> {
        let smaller = self.table.gpu_sizes.split_last().filter(|_| job.spec.vram.is_some()).map(|(_, smaller)| smaller);
        smaller.into_iter().flatten().copied().map(Some).chain([None]).collect()
    }

    fn place(
        &mut self,
        job: &'a Job,
        task: Option<u32>,
        at: (usize, usize),
        picked: &Picked,
        limit: Option<TimeLimit>,
    ) {
        let (part, shape) = at;
        let end = end_with(job, limit.unwrap_or(job.time_limit), self.now);
        let mut allocs = Vec::with_capacity(picked.len());
        let shares = self.table.shares(&self.shapes[shape].request, picked, Window::new(self.now, end));
        for (&(slot, tasks), share) in picked.iter().zip(shares) {
            allocs.push(self.table.allocate(slot, tasks, &share));
            self.table.start(slot, share, end);
            self.views.iter_mut().for_each(|view| view.update(&self.table, slot));
        }
        self.count(job);
        self.plan.placements.push(Placement {
            job: job.id,
            task,
            seen_attempt: job.attempt,
            partition: self.parts[part].partition.name.clone(),
            allocs,
            time_limit: limit,
            priority: Some(self.plan.ranking.priority_in(self.state, job, self.parts[part].partition)),
        });
    }

    pub(crate) fn judge(&mut self, job: &Job, verdict: Verdict) {
        if self.plan.verdicts.len() < self.limits.verdicts_max {
            self.plan.verdicts.entry(job.id).or_insert(verdict);
        }
    }

    pub(crate) fn view_of(&mut self, part: usize) -> usize {
        if let Some(view) = self.parts[part].view {
            return view;
        }
        let key @ (nodes, lab) = (self.parts[part].partition.named_nodes(), self.parts[part].lab.map(|(lab, _)| lab));
        let view = self.view_keys.iter().position(|have| *have == key).unwrap_or_else(|| {
            let mut slots = self.table.slots_of(self.state, nodes);
            slots.retain(|slot| lab.is_none() || self.table.slots[*slot as usize].node.inventory.lab.as_deref() == lab);
            self.views.push(View::new(&self.table, slots));
            self.view_keys.push(key);
            self.views.len() - 1
        });
        self.parts[part].view = Some(view);
        view
    }

    fn shape_at(&mut self, job: &'a Job, part: usize, view: usize, home: &'a [String]) -> usize {
        let (closed, within) = self.reserved.of(self.state, job, self.now).unwrap_or_default();
        let request = Request { node_list: home, ..Request::new(self.state, job, self.parts[part].partition) };
        self.shape_for(view, request.reserved(closed, within, self.reserved.barred(self.state, job, self.now)))
    }

    pub(crate) fn shape_of(&mut self, job: &'a Job, part: usize, view: usize) -> usize {
        self.shape_preferring(job, part, view, (&[], None, false), None)
    }

    pub(crate) fn shape_preferring(
        &mut self,
        job: &'a Job,
        part: usize,
        view: usize,
        (prefer, gpu_size, only_apart): (&'a [String], Option<MemoryMib>, bool),
        set: Option<&'a [String]>,
    ) -> usize {
        let (closed, within) = self.reserved.of(self.state, job, self.now).unwrap_or_default();
        let request = Request::new(self.state, job, self.parts[part].partition).preferring(prefer);
        let mut request = request
            .reserved(closed, within, self.reserved.barred(self.state, job, self.now))
            .with_set(set)
            .on_gpus_up_to(gpu_size);
        request.need.ground.only_apart = only_apart;
        self.avoiding_failures(job, view, request).unwrap_or_else(|| self.shape_for(view, request))
    }

    /// The shape without the nodes on which the job's restore has failed, if another node that takes jobs is large enough.
    fn avoiding_failures(&mut self, job: &'a Job, view: usize, request: Request<'a>) -> Option<usize> {
        let failed_on = Some(job.moved.as_ref()?.failed_on.as_slice()).filter(|nodes| !nodes.is_empty())?;
        let shape = self.shape_for(view, Request { failed_on, ..request });
        let idle = Table::idle(self.state, Node::takes_jobs);
        pick_in(&idle, (&self.views[view], None), &self.shapes[shape], Window::AT_REST, &mut self.work).map(|_| shape)
    }

    pub(crate) fn shape_for(&mut self, view: usize, request: Request<'a>) -> usize {
        if let Some(number) = self.shape_numbers.get(&(view, request)) {
            return *number;
        }
        let shape = Shape::new(self.state, &self.table, &self.views[view], &self.reserved, request);
        self.shapes.push(shape);
        self.shape_numbers.insert((view, request), self.shapes.len() - 1);
        self.shapes.len() - 1
    }
}

/// The lists of features that are tried one after the other for all nodes of a job; one try without where none are said.
pub(crate) fn sets_of(job: &Job) -> impl Iterator<Item = Option<&[String]>> {
    let none = job.spec.common_sets().next().is_none().then_some(None);
    job.spec.common_sets().map(|set| Some(set.as_slice())).chain(none)
}
