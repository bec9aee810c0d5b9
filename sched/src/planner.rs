//! The pass over the queue: start what fits, keep room for the first that does not, fill the gaps.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use gpun_core::{
    JobId, MemoryMib, State, TimeLimit, TimeMs,
    accounting::policy::Tally,
    command::Placement,
    job::{ArrayRole, Job, JobState, Reason},
    partition::Partition,
};

use crate::{
    Plan, PlanLimits, Verdict,
    limits::Work,
    pick::{Picked, pick_at, pick_now},
    request::Request,
    reserved::Reserved,
    shape::{Never, Shape},
    standing,
    table::{Table, end_if_started, end_with},
    timeline::{Release, Start, first_start},
    view::View,
};

/// A partition during the pass.
pub(crate) struct Part<'a> {
    pub partition: &'a Partition,
    view: Option<usize>,
    /// For how many of its jobs room is kept.
    reservations: usize,
    /// Nothing is free and all the room that may be kept is kept.
    pub closed: bool,
}

/// Room kept for a job.
struct Reservation {
    start: TimeMs,
    slots: Vec<u32>,
}

/// What an array or job started in this plan.
#[derive(Default, Clone, Copy)]
struct Started {
    count: u32,
    last_task: Option<u32>,
}

/// Whether to go on with the queue.
#[derive(PartialEq)]
pub(crate) enum Next {
    Job,
    Stop,
}

pub(crate) struct Planner<'a> {
    pub(crate) state: &'a State,
    pub(crate) now: TimeMs,
    pub(crate) limits: PlanLimits,
    pub(crate) table: Table<'a>,
    pub(crate) views: Vec<View>,
    /// Node lists of the views.
    view_keys: Vec<Option<&'a [String]>>,
    pub(crate) parts: Vec<Part<'a>>,
    part_names: BTreeMap<&'a str, usize>,
    default_part: Option<usize>,
    pub(crate) shapes: Vec<Shape<'a>>,
    shape_numbers: BTreeMap<(usize, Request<'a>), usize>,
    pub(crate) reserved: Reserved<'a>,
    releases: Option<Vec<Release>>,
    reservations: Vec<Reservation>,
    /// Tasks of arrays started in this plan.
    array_started: BTreeMap<JobId, u32>,
    /// Licences given by this plan.
    pub(crate) licenses_started: BTreeMap<&'a str, u64>,
    /// What this plan started, as limits count it.
    pub(crate) tally: Tally,
    started: BTreeMap<JobId, Started>,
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
            .map(|partition| Part { partition, view: None, reservations: 0, closed: false })
            .collect();
        let part_names = parts.iter().enumerate().map(|(at, part)| (part.partition.name.as_str(), at)).collect();
        let default_part = parts.iter().position(|part| part.partition.is_default);
        let table = Table::new(state);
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
            releases: None,
            reservations: Vec::new(),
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
            plan: Plan { made_at: now, ..Plan::default() },
        }
    }

    pub fn run(mut self) -> Plan {
        self.pass();
        Plan { tests: self.work.done(), ..self.plan }
    }

    /// An evicted job that wants to return keeps its place on its home node.
    fn return_jobs(&mut self) {
        let state = self.state;
        for (home, job) in state.homebound() {
            match (job.state, job.run.iter().flat_map(|run| &run.allocs).next(), self.table.slot_of(home)) {
                (JobState::Running, Some(alloc), Some(slot)) if job.returns => self.table.keep(slot, alloc),
                (JobState::Pending, ..) if job.is_ready() && job.checkpoint.is_some() => {
                    let mut open = Vec::new();
                    self.parts_of(job, &mut open);
                    self.consider(job, &open);
                }
                _ => {}
            }
        }
    }

    fn pass(&mut self) {
        self.return_jobs();
        let tier = |part: &Part<'_>| part.partition.priority_tier.unwrap_or(1);
        let uniform = self.parts.windows(2).all(|pair| tier(&pair[0]) == tier(&pair[1]));
        let state = self.state;
        if uniform {
            let mut open = Vec::new();
            for job in state.queue() {
                // Held jobs and those that wait for others stand at the end.
                if !job.is_ready() {
                    break;
                }
                open.clear();
                self.parts_of(job, &mut open);
                if self.consider(job, &open) == Next::Stop {
                    break;
                }
            }
            return;
        }
        let mut turns: Vec<(Reverse<u32>, &'a Job, usize)> = Vec::new();
        let mut open = Vec::new();
        for job in state.queue().take_while(|job| job.is_ready()) {
            open.clear();
            self.parts_of(job, &mut open);
            turns.extend(open.iter().map(|part| (Reverse(tier(&self.parts[*part])), &**job, *part)));
        }
        turns.sort_by_key(|(tier, _, _)| *tier);
        for (_, job, part) in turns {
            if self.consider(job, &[part]) == Next::Stop {
                break;
            }
        }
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
            return Next::Job;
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
        self.start_tasks(job, open)
    }

    /// Starts a job, or as many tasks of an array as fit.
    fn start_tasks(&mut self, job: &'a Job, open: &[usize]) -> Next {
        let before = self.started.get(&job.id).copied().unwrap_or_default();
        let waiting = match &job.array {
            Some(ArrayRole::Waiting { tasks }) => Some(tasks),
            _ => None,
        };
        if waiting.is_none() && before.count > 0 {
            return Next::Job;
        }
        let mut tasks =
            waiting.into_iter().flat_map(|tasks| tasks.iter().map(Some)).chain(waiting.is_none().then_some(None));
        let mut last_task = before.last_task;
        while let Some(task) = tasks.find(|task| last_task.is_none() || *task > last_task) {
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
            if !self.start(job, task, open) {
                if self.work.is_over() {
                    return Next::Job;
                }
                self.keep_room(job, open);
                return self.close(open);
            }
            if waiting.is_none() && self.plan.verdicts.remove(&job.id).is_some() {
                // Room was kept in a partition of a higher tier; here it starts at once.
                self.plan.blocked.retain(|_, first| *first != job.id);
            }
            // Each task that starts is worth its own search.
            self.work.extend(self.limits.job_tests_max / 16);
            last_task = task;
            let started = self.started.entry(job.id).or_default();
            *started = Started { count: started.count + 1, last_task: task };
            if let Some(array) = job.array_id() {
                *self.array_started.entry(array).or_insert(0) += 1;
            }
        }
        Next::Job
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
            let full = self.parts[*at].reservations >= self.limits.reservations_max.max(1);
            let free = self.parts[*at].view.is_none_or(|view| self.views[view].has_free());
            self.parts[*at].closed |= full && !free;
        }
        let done = |part: &Part<'_>| part.closed || !part.partition.starts_jobs();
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
        open.iter().any(|part| {
            let view = self.view_of(*part);
            let left_s = self.views[view].reserved_from.map_or(0, |from| from.since_s(self.now));
            // Slurm counts in minutes.
            let limit = TimeLimit::Seconds(left_s / 60 * 60);
            let is_enough = limit >= TimeLimit::Seconds(least.max(60)) && limit < job.time_limit;
            is_enough && self.start_within(job, task, std::slice::from_ref(part), Some(limit))
        })
    }

    fn start_within(&mut self, job: &'a Job, task: Option<u32>, open: &[usize], limit: Option<TimeLimit>) -> bool {
        let end = end_with(limit.unwrap_or(job.time_limit), self.now);
        for part in open {
            let exhausted = self.work.done() > self.limits.tests_max && self.parts[*part].reservations > 0;
            if self.parts[*part].closed || exhausted {
                continue;
            }
            let view = self.view_of(*part);
            let later = self.views[view].reserved_from.is_some_and(|from| end > from);
            if let Some(home) =
                job.home.filter(|_| job.spec.node_list.is_empty()).and_then(|home| self.state.node(home))
            {
                let shape = self.shape_at(job, *part, view, std::slice::from_ref(&home.name));
                let picked = pick_now(&self.table, &self.views[view], &mut self.shapes[shape], later, &mut self.work);
                if let Some(picked) = picked {
                    self.place(job, task, (*part, shape), picked, later, limit);
                    return true;
                }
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
                let picked = pick_now(&self.table, &self.views[view], &mut self.shapes[shape], later, &mut self.work);
                if let Some(picked) = picked {
                    self.place(job, task, (*part, shape), picked, later, limit);
                    return true;
                }
            }
        }
        false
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
        picked: Picked,
        later: bool,
        limit: Option<TimeLimit>,
    ) {
        let (part, shape) = at;
        let end = end_with(limit.unwrap_or(job.time_limit), self.now);
        let mut allocs = Vec::with_capacity(picked.len());
        let spread = self.table.spread_total(&self.shapes[shape].request, &picked, self.table.levels(later));
        for ((slot, tasks), of_total) in picked.into_iter().zip(spread) {
            let levels = self.table.levels(later);
            let share = self.table.share(&self.shapes[shape].request, slot, tasks, &of_total, levels);
            allocs.push(self.table.allocate(slot, tasks, &share));
            self.table.start(slot, share, later, end);
            self.views.iter_mut().for_each(|view| view.update(&self.table, slot));
        }
        self.tally.start(self.state, job);
        for (name, count) in job.spec.licenses_needed() {
            *self.licenses_started.entry(name).or_insert(0) += count;
        }
        self.plan.placements.push(Placement {
            job: job.id,
            task,
            seen_attempt: job.attempt,
            partition: self.parts[part].partition.name.clone(),
            allocs,
            time_limit: limit,
        });
    }

    /// Keeps room for a job that does not fit now, or says why it never will.
    pub(crate) fn keep_room(&mut self, job: &'a Job, open: &[usize]) {
        let mut best: Option<(usize, usize, Start)> = None;
        let mut never = None;
        for part in open.iter().copied() {
            if self.parts[part].reservations >= self.limits.reservations_max.max(1) {
                let view = self.view_of(part);
                never = never.or(self.named_unavailable(job, part, view).then_some(Never::NamedNodesUnavailable));
                continue;
            }
            let view = self.view_of(part);
            for set in sets_of(job) {
                let shape = self.shape_preferring(job, part, view, (&[], None, false), set);
                match self.first_start(view, shape) {
                    Ok(start) if best.as_ref().is_none_or(|(_, _, best)| start.at < best.at) => {
                        best = Some((part, shape, start));
                    }
                    Ok(_) => {}
                    Err(why) => never = never.or(Some(why)),
                }
            }
        }
        if self.work.is_over() {
            return;
        }
        if let Some((part, shape, start)) = best {
            self.reserve(job, part, shape, start);
        } else if let Some(why) = never {
            let verdict = self.never(job, why);
            self.judge(job, verdict);
        }
    }

    fn first_start(&mut self, view: usize, shape: usize) -> Result<Start, Never> {
        if let Some(never) = self.shapes[shape].never {
            return Err(never);
        }
        let releases = self.releases.get_or_insert_with(|| self.table.releases(self.state, self.now));
        if !self.table.new_releases.is_empty() {
            releases.append(&mut self.table.new_releases);
            releases.sort_by_key(|release| release.end);
        }
        let shape_ref = &self.shapes[shape];
        let start = first_start(&self.table, &self.views[view], shape_ref, releases, self.now, &mut self.work);
        if start.is_none() && self.work.is_over() {
            // Nobody knows; whoever asked looks at the work too.
            return Err(Never::Impossible);
        }
        start.ok_or_else(|| {
            let never = self.why_never(view, shape);
            self.shapes[shape].never = Some(never).filter(|_| !self.work.is_over());
            never
        })
    }

    /// Why no time comes at which a request fits. Room kept for others may be the cause too: then it is no fault of its own.
    fn why_never(&mut self, view: usize, shape: usize) -> Never {
        let shape = &self.shapes[shape];
        if shape.required.iter().any(|slot| !self.table.slots[*slot as usize].usable) {
            return Never::NamedNodesUnavailable;
        }
        let whole = Table::all_in_service(self.state);
        match pick_at(&whole, &self.views[view], shape, &whole.free, &mut self.work) {
            Some(_) => Never::NodesUnavailable,
            None => Never::Impossible,
        }
    }

    fn named_unavailable(&mut self, job: &'a Job, part: usize, view: usize) -> bool {
        if job.spec.node_list.is_empty() {
            return false;
        }
        let shape = self.shape_of(job, part, view);
        self.shapes[shape].required.iter().any(|slot| !self.table.slots[*slot as usize].usable)
    }

    /// Reservations that are closed to a job now, as bits.
    fn closed_to(&self, job: &Job) -> u128 {
        self.reserved.of(self.state, job, self.now).map_or(0, |(closed, _)| closed)
    }

    fn never(&self, job: &Job, why: Never) -> Verdict {
        match why {
            Never::NamedNodesUnavailable => {
                let named = self.table.slots_named(self.state, &job.spec.node_list).into_iter();
                let out = named.map(|slot| &self.table.slots[slot as usize]).filter(|slot| !slot.usable);
                Verdict {
                    unavailable_nodes: out.map(|slot| slot.node.id).collect(),
                    ..Verdict::of(Reason::ReqNodeNotAvail)
                }
            }
            // With another time or without the reservation it would fit: it waits for that.
            Never::Impossible | Never::NodesUnavailable if self.closed_to(job) != 0 => {
                let maintenance = self.reserved.has_maintenance(self.closed_to(job));
                Verdict {
                    reserved_for_maintenance: maintenance,
                    ..Verdict::of(if maintenance { Reason::ReqNodeNotAvail } else { Reason::Resources })
                }
            }
            Never::NodesUnavailable => Verdict { needs_down_nodes: true, ..Verdict::of(Reason::Resources) },
            Never::Impossible if self.reserved.barred(self.state, job, self.now).is_some() => {
                Verdict::of(Reason::Resources)
            }
            Never::Impossible => Verdict::of(Reason::BadConstraints),
        }
    }

    fn reserve(&mut self, job: &'a Job, part: usize, shape: usize, start: Start) {
        let slots: Vec<u32> = start.nodes.iter().map(|(slot, _)| *slot).collect();
        let spread = self.table.spread_total(&self.shapes[shape].request, &start.nodes, &start.levels);
        for ((slot, tasks), of_total) in start.nodes.iter().zip(&spread) {
            let share = self.table.share(&self.shapes[shape].request, *slot, *tasks, of_total, &start.levels);
            self.table.reserve(*slot, share, &start.levels, end_if_started(job, start.at));
        }
        for view in &mut self.views {
            view.reserve(&self.table, &slots, start.at);
        }
        self.reservations.push(Reservation { start: start.at, slots });
        let name = &self.parts[part].partition.name;
        let first = *self.plan.blocked.entry(name.clone()).or_insert(job.id);
        self.parts[part].reservations += 1;
        let verdict = Verdict {
            reason: if first == job.id { Reason::Resources } else { Reason::Priority },
            start_estimate: Some(start.at),
            planned_nodes: start.nodes.iter().map(|(slot, _)| self.table.slots[*slot as usize].node.id).collect(),
            behind: (first != job.id).then_some(first),
            ..Verdict::default()
        };
        self.judge(job, verdict);
    }

    pub(crate) fn judge(&mut self, job: &Job, verdict: Verdict) {
        if self.plan.verdicts.len() < self.limits.verdicts_max {
            self.plan.verdicts.entry(job.id).or_insert(verdict);
        }
    }

    /// The view of these slots as they are now.
    pub(crate) fn fresh_view(&self, slots: Vec<u32>) -> View {
        let mut view = View::new(&self.table, slots);
        for reservation in &self.reservations {
            view.reserve(&self.table, &reservation.slots, reservation.start);
        }
        view
    }

    fn view_of(&mut self, part: usize) -> usize {
        if let Some(view) = self.parts[part].view {
            return view;
        }
        let key = self.parts[part].partition.named_nodes();
        let view = self.view_keys.iter().position(|have| *have == key).unwrap_or_else(|| {
            let view = self.fresh_view(self.table.slots_of(self.state, key));
            self.views.push(view);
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

    fn shape_of(&mut self, job: &'a Job, part: usize, view: usize) -> usize {
        self.shape_preferring(job, part, view, (&[], None, false), None)
    }

    fn shape_preferring(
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
        let idle = Table::idle(self.state, gpun_core::node::Node::takes_jobs);
        pick_at(&idle, &self.views[view], &self.shapes[shape], &idle.free, &mut self.work).map(|_| shape)
    }

    fn shape_for(&mut self, view: usize, request: Request<'a>) -> usize {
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
fn sets_of(job: &Job) -> impl Iterator<Item = Option<&[String]>> {
    let none = job.spec.common_sets().next().is_none().then_some(None);
    job.spec.common_sets().map(|set| Some(set.as_slice())).chain(none)
}
