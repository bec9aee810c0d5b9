//! Reserves the earliest start for a job that does not fit now. Later jobs are backfilled around that start.
//!
//! # Method
//!
//! The search assumes that every running job ends at its time limit. It steps through the times at which a node gains
//! resources: a job, a planned use or a reservation ends, or an owner lends the machine again. At each time it tests only the
//! nodes that have changed, and it picks nodes only when enough of them are candidates. The resources that it finds
//! are entered into the table as a [`PlannedUse`] for the job's whole time limit. Every later search in the plan subtracts
//! the planned uses, so backfill needs no code of its own: a later job starts now if it fits around them.
//!
//! # Invariants
//!
//! - No job that is planned later delays a reserved start.
//! - Planned uses last for one plan only. What carries over is a *promise*: the next plan considers the promised job before
//!   all jobs that do not outrank it, so that age and fair share cannot postpone a large job for ever. A start is
//!   promised only if no earlier waiting job could use the same nodes, so that it depends on running jobs alone.
//!
//! # Limits
//!
//! A partition gets at most [`crate::PlanLimits::reservations_max`] searches for jobs that wait for other jobs, and as
//! many for jobs that wait for closed nodes. A lab's machines get one. Only the first job that waits for other jobs is
//! searched for beyond [`crate::PlanLimits::window_s`]. A job without a reserved start can be overtaken.
//!
//! A promised start can still be delayed by a job that outranks it, returns to its former node or resumes, by a lab's
//! jobs on its machines, a machine that leaves, a new reservation, a raised time limit, a limit of the account, or a
//! change of the leader.

use std::{collections::BTreeMap, ops::Range};

use gpun_core::{
    NodeId, TimeMs,
    accounting::QosFlag,
    demand::NodeRole,
    job::{Job, Reason},
};

use crate::{
    Verdict,
    limits::WorkBudget,
    pick::{NodeTasks, pick_in},
    planner::{PassScope, Planner},
    request::{ResourceRequest, feature_sets_of},
    reserved::NodeRestrictions,
    shape::{FitObstacle, JobShape},
    table::NodeTable,
    timeline::{NEVER, PlannedUse, TimeWindow, end_with},
    view::PartitionView,
};

/// How long a job must have waited to be promised a start, in seconds. Until then a job of higher priority may overtake it.
const PROMISE_AFTER_S: u64 = 60;

/// The most start times that are tried for a heterogeneous job.
const HET_START_TIMES_MAX: usize = 16;

/// When and where a job will fit.
struct FutureStart {
    at: TimeMs,
    part: usize,
    shape: usize,
    nodes: Vec<NodeTasks>,
}

/// The findings for one job over all its partitions and feature sets.
#[derive(Default)]
struct StartFindings {
    earliest: Option<FutureStart>,
    /// The first reason found why the job would not fit even if all running jobs ended.
    obstacle: Option<FitObstacle>,
    /// Somewhere the job would fit once running jobs have ended.
    fits_when_idle: bool,
}

/// The result of trying one start time for all components of a heterogeneous job.
enum CommonStart {
    /// Resources were set aside on these nodes for each component.
    Held(Vec<Vec<NodeId>>),
    NotBefore(TimeMs),
    NotFound,
}

impl<'a> Planner<'a> {
    /// Reserves the earliest start in any of `parts` for a job that does not fit now, and records why it waits.
    pub(crate) fn reserve_start(&mut self, job: &'a Job, parts: &[usize]) {
        let mut findings = StartFindings::default();
        for &part in parts {
            self.search_part(job, part, &mut findings);
        }
        // The findings may be incomplete. The job is marked as costly instead.
        if self.work.is_exhausted() {
            return;
        }
        let is_lab_pass = parts.iter().any(|&part| self.parts[part].lab.is_some());
        let obstacle = match findings.obstacle {
            Some(obstacle) if !findings.fits_when_idle => Some(self.verdict_for_obstacle(job, obstacle)),
            _ => None,
        };
        let Some(start) = findings.earliest else {
            // The pass over the whole cluster explains a lab's job later.
            if !is_lab_pass {
                self.explain_without_start(job, parts, obstacle, findings.fits_when_idle);
            }
            return;
        };
        self.reserve(job, &start, obstacle);
    }

    /// Returns true if the job can start before `latest` in one of `parts`. A start beyond the limits of
    /// [`Self::reserve_start`] is reserved here, so that no other job counts on the same resources.
    pub(crate) fn expects_start(&mut self, job: &'a Job, parts: &[usize], latest: TimeMs) -> bool {
        if self.reserved_starts.get(&job.id).is_some_and(|at| *at < latest) {
            return true;
        }
        let mut earliest: Option<FutureStart> = None;
        for &part in parts {
            for set in feature_sets_of(job) {
                let shape = self.shape_of(job, part, set);
                let end = earliest.as_ref().map_or(latest, |start| start.at);
                earliest = self.earliest_start(job, part, shape, self.now..end).or(earliest);
            }
        }
        let Some(start) = earliest else { return false };
        let is_beyond_limits = self.is_at_search_limit(start.part) || start.at >= self.now.plus_s(self.limits.window_s);
        if self.scope == PassScope::Cluster && start.at > self.now && is_beyond_limits && self.may_reserve(job) {
            self.reserve(job, &start, None);
        }
        true
    }

    /// `obstacle` is the verdict of a job that would not fit now even if all running jobs ended.
    fn reserve(&mut self, job: &'a Job, start: &FutureStart, obstacle: Option<Verdict>) {
        let is_lab_pass = self.parts[start.part].lab.is_some();
        let planned_nodes = self.plan_start(job, start);
        if self.parts[start.part].searches_behind_jobs == 1 && obstacle.is_none() {
            self.fetch_while_waiting(job, &planned_nodes);
        }
        self.reserved_starts.insert(job.id, start.at);
        let verdict = match obstacle {
            Some(verdict) => verdict,
            None if is_lab_pass => Verdict::of(Reason::Resources),
            None => self.join_waiting_line(job, start.part, Some(start.at)),
        };
        // Earlier tasks of the array wait only for their image, and will start before this one.
        if job.array.is_some() && self.plan.verdicts.get(&job.id).is_some_and(|earlier| earlier.awaits_image) {
            return;
        }
        // `set_verdict` would keep the verdict from the job's turn in another partition or in the pass for labs.
        self.plan.verdicts.remove(&job.id);
        self.set_verdict(job, Verdict { start_estimate: Some(start.at), planned_nodes, ..verdict });
    }

    /// Searches one part for a start that is earlier than any that is known for the job.
    fn search_part(&mut self, job: &'a Job, part: usize, findings: &mut StartFindings) {
        let view = self.view_of(part);
        if self.is_at_search_limit(part) {
            // This needs no search, so even a job far back in the queue can be told that its nodes are unavailable.
            if self.names_unavailable_node(job, part) {
                findings.obstacle.get_or_insert(FitObstacle::NamedNodesUnavailable);
            }
            return;
        }
        for set in feature_sets_of(job) {
            let shape = self.shape_of(job, part, set);
            let obstacle = self.obstacle_when_idle(view, shape);
            findings.obstacle = findings.obstacle.or(obstacle);
            findings.fits_when_idle |= obstacle.is_none();
            if !self.may_reserve(job) {
                continue;
            }
            let Some(mut latest) = self.admit_search(part, shape, obstacle) else { continue };
            if let Some(earliest) = &findings.earliest {
                latest = latest.min(earliest.at);
            } else if let Some(&reserved) = self.reserved_starts.get(&job.id) {
                latest = latest.min(reserved);
            }
            if let Some(start) = self.earliest_start(job, part, shape, self.now..latest) {
                findings.earliest = Some(start);
            }
        }
    }

    fn may_reserve(&self, job: &Job) -> bool {
        !self.state.qos_of(job).is_some_and(|qos| qos.has(QosFlag::NoReserve))
    }

    /// Counts a search against the part's limits, and returns how far ahead it may look. `None` means no search.
    fn admit_search(&mut self, part: usize, shape: usize, obstacle: Option<FitObstacle>) -> Option<TimeMs> {
        let window_end = self.now.plus_s(self.limits.window_s);
        let part = &mut self.parts[part];
        if obstacle.is_none() {
            part.searches_behind_jobs += 1;
            // The first job needs a reserved start however far away that is, or later jobs could overtake it for ever.
            return Some(if part.searches_behind_jobs == 1 { NEVER } else { window_end });
        }
        // The job's nodes may be reserved, or reclaimed by their owners, only for a while.
        let nodes_may_open = self.shapes[shape].request.closed != 0 || !self.table.openings.is_empty();
        if !nodes_may_open || part.searches_behind_closed_nodes >= self.limits.reservations_max {
            return None;
        }
        part.searches_behind_closed_nodes += 1;
        Some(window_end)
    }

    fn explain_without_start(&mut self, job: &Job, parts: &[usize], obstacle: Option<Verdict>, fits_when_idle: bool) {
        if let Some(verdict) = obstacle {
            self.set_verdict(job, verdict);
        } else if let Some(&at) = self.reserved_starts.get(&job.id)
            && let Some(&part) = parts.first()
        {
            // The start that was reserved before is the earliest, and its verdict remains.
            self.join_waiting_line(job, part, Some(at));
        } else if fits_when_idle && !parts.iter().any(|&part| self.is_blocked(part)) {
            self.set_verdict(job, Verdict::of(Reason::Resources));
        }
    }

    /// Reserves one start for all components of a heterogeneous job, each in the part given with it. Returns false if
    /// no common time was found.
    pub(crate) fn reserve_common_start(&mut self, components: &[(&'a Job, usize)]) -> bool {
        let Some(&(leader, leader_part)) = components.first() else { return false };
        if self.is_at_search_limit(leader_part) {
            return false;
        }
        let mut at = self.now;
        // A component that fits only later moves the start of all, and the others may not fit at that time.
        for _ in 0..HET_START_TIMES_MAX {
            match self.try_common_start(components, at) {
                CommonStart::NotFound => return false,
                CommonStart::NotBefore(later) => at = later,
                CommonStart::Held(nodes) => {
                    self.parts[leader_part].searches_behind_jobs += 1;
                    self.reserved_starts.insert(leader.id, at);
                    let verdict = self.join_waiting_line(leader, leader_part, Some(at));
                    for ((job, _), planned_nodes) in components.iter().zip(nodes) {
                        self.set_verdict(job, Verdict { start_estimate: Some(at), planned_nodes, ..verdict.clone() });
                    }
                    return true;
                }
            }
        }
        false
    }

    /// Sets aside resources for all components from `at`, or else leaves the table unchanged.
    fn try_common_start(&mut self, components: &[(&'a Job, usize)], at: TimeMs) -> CommonStart {
        let table_before = self.table.clone();
        let mut nodes = Vec::new();
        for &(job, part) in components {
            let Some(start) = self.earliest_component_start(job, part, at) else {
                self.table = table_before;
                return CommonStart::NotFound;
            };
            if start.at != at {
                self.table = table_before;
                return CommonStart::NotBefore(start.at);
            }
            nodes.push(self.plan_start(job, &start));
        }
        CommonStart::Held(nodes)
    }

    fn earliest_component_start(&mut self, job: &'a Job, part: usize, from: TimeMs) -> Option<FutureStart> {
        let view = self.view_of(part);
        let shape = self.shape_of(job, part, feature_sets_of(job).next().flatten());
        if self.obstacle_when_idle(view, shape).is_some() {
            return None;
        }
        self.earliest_start(job, part, shape, from..NEVER)
    }

    fn plan_start(&mut self, job: &Job, start: &FutureStart) -> Vec<NodeId> {
        self.plan_use(start.shape, &start.nodes, TimeWindow::new(start.at, end_with(job, job.time_limit, start.at)))
    }

    /// Returns true if no further start may be searched for in a part.
    pub(crate) fn is_at_search_limit(&self, part: usize) -> bool {
        let part = &self.parts[part];
        let limit = if part.lab.is_some() { 1 } else { self.limits.reservations_max.max(1) };
        part.searches_behind_jobs >= limit
    }

    /// Sets aside a shape's resources on the picked nodes, and returns the ids of those nodes.
    pub(crate) fn plan_use(&mut self, shape: usize, nodes: &[NodeTasks], window: TimeWindow<'_>) -> Vec<NodeId> {
        let shares = self.table.shares(&self.shapes[shape].request, nodes, window);
        for (node, share) in nodes.iter().zip(shares) {
            self.table.plan_use(node.slot, PlannedUse { start: window.from, end: window.until, share });
        }
        nodes.iter().map(|node| self.table.node(node.slot).id).collect()
    }

    /// Notes that a job waits in a partition, and promises its reserved start if possible. Returns the reason: the first
    /// such job waits for resources, and the others wait for that job.
    pub(crate) fn join_waiting_line(&mut self, job: &Job, part: usize, reserved_start: Option<TimeMs>) -> Verdict {
        if let Some(at) = reserved_start {
            self.promise_if_uncontested(job, part, at);
        }
        let first = *self.plan.blocked.entry(self.parts[part].partition.name.clone()).or_insert(job.id);
        if first == job.id {
            Verdict::of(Reason::Resources)
        } else {
            Verdict { behind: Some(first), ..Verdict::of(Reason::Priority) }
        }
    }

    pub(crate) fn promise_if_uncontested(&mut self, job: &Job, part: usize, at: TimeMs) {
        let view = self.view_of(part);
        if self.contested.contains(&view) {
            return;
        }
        let is_contested = self.contested.iter().any(|&other| self.views[other].overlaps(&self.views[view]));
        self.contested.push(view);
        // A job that is to start over may yet come to wait for a restore, which can be later.
        let is_certain = !is_contested && !self.starting_over.contains(&job.id);
        if is_certain && job.eligible.is_some_and(|since| self.now.since_s(since) >= PROMISE_AFTER_S) {
            self.plan.promises.insert(job.id, at);
        }
    }

    /// Finds the first time in `within` from which a job fits for its whole time limit.
    fn earliest_start(
        &mut self,
        job: &'a Job,
        part: usize,
        shape: usize,
        within: Range<TimeMs>,
    ) -> Option<FutureStart> {
        let view = self.view_of(part);
        // The reservations that are in the job's way depend on the start, so they are checked for each time instead.
        let shape = self.shape_for(view, ResourceRequest { closed: 0, ..self.shapes[shape].request });
        let search = StartSearch::new(job, &self.table, &self.reserved, &self.views[view], &self.shapes[shape]);
        let (at, nodes) = search.run(within, &mut self.work)?;
        // The search does not check that the job would end within its own reservation.
        self.state.own_reservation(job, at).ok()?;
        Some(FutureStart { at, part, shape, nodes })
    }

    /// Returns why a shape would not fit on the nodes that are open to it now even if all jobs had ended.
    fn obstacle_when_idle(&mut self, view: usize, shape: usize) -> Option<FitObstacle> {
        if let Some(known) = self.shapes[shape].obstacle {
            return known;
        }
        let obstacle = self.find_obstacle(view, shape);
        // A search that ran out of budget proves nothing.
        if !self.work.is_exhausted() {
            self.shapes[shape].obstacle = Some(obstacle);
        }
        obstacle
    }

    fn find_obstacle(&mut self, view: usize, shape: usize) -> Option<FitObstacle> {
        let view = &self.views[view];
        let shape = &self.shapes[shape];
        if pick_in(&self.table, view, None, shape, TimeWindow::AT_REST, &mut self.work).is_some() {
            return None;
        }
        if shape.requires_unusable_node(&self.table) {
            return Some(FitObstacle::NamedNodesUnavailable);
        }
        let in_service = self.in_service.get_or_insert_with(|| NodeTable::idle(self.state, |_| true));
        match pick_in(in_service, view, None, shape, TimeWindow::AT_REST, &mut self.work) {
            Some(_) => Some(FitObstacle::NodesUnavailable),
            None => Some(FitObstacle::Impossible),
        }
    }

    fn names_unavailable_node(&mut self, job: &'a Job, part: usize) -> bool {
        if job.spec.node_list.is_empty() {
            return false;
        }
        let shape = self.shape_of(job, part, None);
        self.shapes[shape].requires_unusable_node(&self.table)
    }

    fn verdict_for_obstacle(&self, job: &Job, obstacle: FitObstacle) -> Verdict {
        if obstacle == FitObstacle::NamedNodesUnavailable {
            let mut verdict = Verdict::of(Reason::ReqNodeNotAvail);
            for slot in self.table.slots_named(self.state, &job.spec.node_list) {
                if !self.table.is_usable(slot) {
                    verdict.unavailable_nodes.push(self.table.node(slot).id);
                }
            }
            return verdict;
        }
        // The job may fit once the reservations that are in its way have ended.
        let closed = self.reserved.access(self.state, job, self.now).unwrap_or_default().closed;
        if self.reserved.has_maintenance(closed) {
            Verdict { reserved_for_maintenance: true, ..Verdict::of(Reason::ReqNodeNotAvail) }
        } else if closed != 0 {
            Verdict::of(Reason::Resources)
        } else if obstacle == FitObstacle::NodesUnavailable {
            Verdict { needs_down_nodes: true, ..Verdict::of(Reason::Resources) }
        } else if self.reserved.barred(self.state, job, self.now).is_some() || self.meets_passing_shortage(job) {
            // Owners' terms or a shortage may be what keeps the job from fitting, so its constraints are not blamed.
            Verdict::of(Reason::Resources)
        } else {
            Verdict::of(Reason::BadConstraints)
        }
    }

    /// Returns true if a node has turned the job away for now, or others hold too much of a GPU that would suit it.
    fn meets_passing_shortage(&self, job: &Job) -> bool {
        if !job.short_nodes(self.now).is_empty() {
            return true;
        }
        let need = self.state.needs_to_start(job).gpus;
        if need.memory.is_none() && need.memory_used.is_none() && need.saved.is_none() {
            return false;
        }
        self.state.nodes().flat_map(|node| &node.inventory.gpus).any(|gpu| need.is_crowded_out_of(gpu))
    }
}

/// A search through time for the first start of one job in one view.
struct StartSearch<'s, 'a> {
    job: &'a Job,
    table: &'s NodeTable<'a>,
    reserved: &'s NodeRestrictions<'a>,
    view: &'s PartitionView,
    shape: &'s JobShape<'a>,
    role: NodeRole,
    /// The fewest tasks that a node must hold to be of use.
    tasks_min: u32,
    candidates: Candidates,
}

impl<'s, 'a> StartSearch<'s, 'a> {
    fn new(
        job: &'a Job,
        table: &'s NodeTable<'a>,
        reserved: &'s NodeRestrictions<'a>,
        view: &'s PartitionView,
        shape: &'s JobShape<'a>,
    ) -> Self {
        let (role, tasks_min) = shape.request.least_part();
        Self { job, table, reserved, view, shape, role, tasks_min, candidates: Candidates::default() }
    }

    /// Returns the start and the nodes, or `None` if there is no start in `within` or the budget runs out.
    fn run(mut self, within: Range<TimeMs>, work: &mut WorkBudget) -> Option<(TimeMs, Vec<NodeTasks>)> {
        let table = self.table;
        let bound = self.shape.request.min_free(self.tasks_min);

        // Two sorted sequences of times are merged: the ends of running jobs, and all other ends.
        let job_ends = table.timeline().moments.iter().skip_while(|end| end.at <= within.start);
        let job_ends = job_ends.take_while(|end| end.at < within.end);
        let mut job_ends = job_ends.filter(|end| end.peak.may_hold(&bound)).peekable();
        let mut other_ends: Vec<(TimeMs, u32)> = table.planned_ends().chain(self.reserved.ends()).collect();
        other_ends.retain(|&(at, _)| within.start < at && at < within.end);
        other_ends.sort_unstable();
        let mut other_ends = other_ends.into_iter().peekable();

        let mut at = within.start;
        let mut changed = Vec::new();
        if at > table.now {
            changed.extend(0..self.view.slots.len());
        } else {
            // The view's tree finds the nodes with free resources, but only for the present.
            let mut from = 0;
            while let Some((place, ())) = self.view.find(from, &bound, |_| Some(())) {
                changed.push(place);
                from = place + 1;
            }
        }
        while !work.is_exhausted() {
            if let Some(nodes) = self.try_start_at(at, &changed, work) {
                return Some((at, nodes));
            }
            let next_job_end = job_ends.peek().map(|end| end.at);
            let next_other_end = other_ends.peek().map(|&(end, _)| end);
            at = next_job_end.into_iter().chain(next_other_end).min()?;
            changed.clear();
            while let Some(end) = job_ends.next_if(|end| end.at == at) {
                changed.extend(self.view.place_of(end.slot));
            }
            while let Some((_, slot)) = other_ends.next_if(|&(end, _)| end == at) {
                changed.extend(self.view.place_of(slot));
            }
            changed.sort_unstable();
            changed.dedup();
        }
        None
    }

    /// Tests the `changed` places again, and picks nodes if there are enough candidates then.
    fn try_start_at(&mut self, at: TimeMs, changed: &[usize], work: &mut WorkBudget) -> Option<Vec<NodeTasks>> {
        let window = TimeWindow::new(at, end_with(self.job, self.job.time_limit, at));
        work.spend(changed.len() as u64);
        let mut has_gained = false;
        for &place in changed {
            has_gained |= self.retest(place, window);
        }
        // Unless one of the changed nodes is a candidate, the job fits no better than at the previous time.
        if !has_gained || !self.candidates.could_hold(&self.shape.request) {
            return None;
        }
        // A node that was a candidate for an earlier start may be held or closed before this later window ends.
        let mut places: Vec<usize> = self.candidates.tasks.keys().copied().collect();
        work.spend(places.len() as u64);
        places.retain(|&place| self.retest(place, window));
        for &slot in &self.shape.required {
            if !self.candidates.tasks.contains_key(&self.view.place_of(slot)?) {
                return None;
            }
        }
        pick_in(self.table, self.view, Some(&places), self.shape, window, work)
    }

    /// Updates the candidates for one node. Returns true if the node is a candidate.
    fn retest(&mut self, place: usize, window: TimeWindow<'_>) -> bool {
        let slot = self.view.slots[place];
        let mut tasks = self.table.tasks_on(self.shape, slot, window, self.role);
        if tasks < self.tasks_min || !self.reserved.is_open(self.table, self.job, slot, window.from) {
            tasks = 0;
        }
        self.candidates.set(place, tasks);
        tasks > 0
    }
}

/// The nodes on which a part of a job fitted when they were last tested.
#[derive(Default)]
struct Candidates {
    /// How many tasks fit, by place in the view.
    tasks: BTreeMap<usize, u32>,
    /// How many nodes there are for each number of tasks, so that the largest candidates are known without sorting.
    node_counts: BTreeMap<u32, u32>,
}

impl Candidates {
    fn set(&mut self, place: usize, tasks: u32) {
        let previous = if tasks > 0 { self.tasks.insert(place, tasks) } else { self.tasks.remove(&place) };
        if let Some(previous) = previous
            && let Some(count) = self.node_counts.get_mut(&previous)
        {
            *count -= 1;
        }
        if tasks > 0 {
            *self.node_counts.entry(tasks).or_default() += 1;
        }
    }

    fn could_hold(&self, request: &ResourceRequest<'_>) -> bool {
        self.tasks.len() >= request.nodes_min as usize
            && self.most_tasks_on(request.nodes_max) >= u64::from(request.tasks.unwrap_or(0))
    }

    /// Returns how many tasks fit on the `nodes` largest candidates.
    fn most_tasks_on(&self, mut nodes: u32) -> u64 {
        let mut total = 0_u64;
        for (&tasks, &count) in self.node_counts.iter().rev() {
            let used = nodes.min(count);
            nodes -= used;
            total = total.saturating_add(u64::from(tasks) * u64::from(used));
        }
        total
    }
}
