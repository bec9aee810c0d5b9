//! Plans heterogeneous jobs, whose components all start in the same plan or not at all.
//!
//! The components are started one after the other on the planner's table. If one does not fit, the planner is rolled
//! back to a snapshot. Room is then made for all of them by preemption, in the same way. Failing that, a common later
//! start is reserved.

use std::collections::BTreeMap;

use gpun_core::{
    Shared,
    accounting::policy::PlannedUsage,
    command::Preempt,
    job::{HetRole, Job, Reason},
};

use crate::{
    Verdict, eligibility,
    planner::{PassScope, PassStep, Planner},
    preempt::{HeldRoom, Preemptions},
    shape::SearchProgress,
    table::NodeTable,
    timeline::{TimeWindow, end_with},
    view::PartitionView,
};

/// The most orders in which a job's components are tried.
const ORDERS_MAX: usize = 3;

/// The parts of the planner that starting a component, or making room for it, changes.
#[derive(Clone)]
struct PlannerSnapshot<'a> {
    table: NodeTable<'a>,
    views: Vec<PartitionView>,
    searches: Vec<SearchProgress>,
    placements: usize,
    preemptions: Preemptions<'a>,
    preemption_orders: usize,
    licenses: BTreeMap<&'a str, u64>,
    tally: PlannedUsage,
}

struct Component<'a> {
    job: &'a Job,
    /// The parts in which the component may start. Never empty.
    parts: Vec<usize>,
}

/// Why the components were not all planned.
enum Obstacle<'c, 'a> {
    /// A limit of the account or the quality of service.
    Limit(Reason),
    NoRoomFor(&'c Component<'a>),
}

impl<'a> Planner<'a> {
    /// Plans all components when the queue reaches the first one.
    pub(crate) fn plan_heterogeneous_job(&mut self, job: &'a Job, het: HetRole) -> PassStep {
        // The queue can have an entry for each of a job's partitions, so the job may have been planned already.
        if het.offset > 0 || self.started.contains_key(&job.id) {
            return PassStep::Job;
        }
        let jobs: Vec<&'a Shared<Job>> = self.state.components_of(job.id).collect();
        if jobs.len() != het.size as usize {
            return PassStep::Job;
        }
        let mut components = Vec::with_capacity(jobs.len());
        for job in jobs {
            let Some(parts) = self.open_parts_of_component(job) else { return PassStep::Job };
            components.push(Component { job, parts });
        }
        if self.plan.placements.len() + components.len() > self.limits.placements_max {
            self.plan.unfinished = true;
            return PassStep::Stop;
        }
        let snapshot = self.snapshot();
        match self.plan_all(&components, &snapshot, Self::start_component) {
            Ok(_) => {
                // These become one command, so that `apply` accepts all or none of them.
                let mut placements = self.plan.placements.split_off(snapshot.placements);
                placements.sort_by_key(|placement| placement.job);
                self.plan.together.push(placements);
                components.iter().for_each(|component| self.leave_waiting_line(component.job));
            }
            Err(Obstacle::Limit(reason)) => {
                self.set_common_reason(&components, reason);
                return PassStep::Job;
            }
            Err(Obstacle::NoRoomFor(failed)) => {
                if !self.preempt_for_all(&components, &snapshot) {
                    return self.leave_components_waiting(&components, failed);
                }
            }
        }
        self.started.insert(job.id, None);
        PassStep::Job
    }

    /// Plans every component with `plan_one`, or else rolls the planner back. A component may take the only room of a
    /// later one, which then goes first in another try.
    fn plan_all<'c, T>(
        &mut self,
        components: &'c [Component<'a>],
        snapshot: &PlannerSnapshot<'a>,
        plan_one: fn(&mut Self, &Component<'a>) -> Option<T>,
    ) -> Result<Vec<T>, Obstacle<'c, 'a>> {
        let mut order: Vec<&Component<'a>> = components.iter().collect();
        let mut orders_tried = 0;
        loop {
            let mut planned = Vec::new();
            let result = order.iter().try_for_each(|component| {
                planned.push(self.plan_within_limits(component, plan_one)?);
                Ok(())
            });
            let Err(obstacle) = result else { return Ok(planned) };
            self.restore(snapshot.clone());
            orders_tried += 1;
            if planned.is_empty() || orders_tried == ORDERS_MAX || matches!(obstacle, Obstacle::Limit(_)) {
                return Err(obstacle);
            }
            order[..=planned.len()].rotate_right(1);
        }
    }

    /// Limits are checked for each component, so that the earlier ones count against them.
    fn plan_within_limits<'c, T>(
        &mut self,
        component: &'c Component<'a>,
        plan_one: fn(&mut Self, &Component<'a>) -> Option<T>,
    ) -> Result<T, Obstacle<'c, 'a>> {
        let mut limit = self.state.policy_at(component.job, Some(&self.tally), self.now);
        if limit.is_none() && self.licenses_free_for(component.job) {
            if let Some(planned) = plan_one(self, component) {
                return Ok(planned);
            }
            limit = self.take_exceeded_limit(component.job);
        }
        Err(limit.map_or(Obstacle::NoRoomFor(component), |policy| Obstacle::Limit(Reason::Policy(policy))))
    }

    fn start_component(&mut self, component: &Component<'a>) -> Option<()> {
        self.try_start(component.job, None, &component.parts).then_some(())
    }

    /// Holds room for all components, and preempts the jobs that have it. Returns false if that would not make all fit.
    fn preempt_for_all(&mut self, components: &[Component<'a>], snapshot: &PlannerSnapshot<'a>) -> bool {
        let may_preempt =
            |component: &Component| component.parts.iter().any(|&part| self.may_preempt(component.job, part));
        // After a search that was cut short, the job might fit after all.
        if self.work.is_exhausted() || !components.iter().any(may_preempt) {
            return false;
        }
        // While victims leave, one component could take the room of another, for which more would then be preempted.
        let rooms = self.plan_all(components, snapshot, Self::hold_room_that_is_being_left);
        let Ok(rooms) = rooms.or_else(|_| self.plan_all(components, snapshot, Self::hold_room)) else { return false };
        self.merge_orders_from(snapshot.preemption_orders);
        let start_estimate = rooms.iter().map(|(_, room)| room.free_at).max();
        components.iter().for_each(|component| self.leave_waiting_line(component.job));
        let verdict = self.join_waiting_line(components[0].job, components[0].parts[0], None);
        // The victims must not get their room back for their age or fair share.
        self.plan.promises.extend(start_estimate.map(|at| (components[0].job.id, at)));
        for (job, room) in rooms {
            self.set_verdict(job, Verdict { start_estimate, planned_nodes: room.nodes, ..verdict.clone() });
        }
        true
    }

    /// Makes one order of those of components with the same rights, so that `apply` accepts all victims or none.
    fn merge_orders_from(&mut self, first: usize) {
        let charge = |order: &Preempt| self.state.job(order.job).map(|job| job.charge);
        let mut orders = self.plan.preemptions.split_off(first);
        orders.dedup_by(|later, earlier| {
            let has_same_rights = later.partition == earlier.partition && charge(later) == charge(earlier);
            if has_same_rights {
                earlier.victims.append(&mut later.victims);
            }
            has_same_rights
        });
        self.plan.preemptions.append(&mut orders);
    }

    fn hold_room_that_is_being_left(&mut self, component: &Component<'a>) -> Option<(&'a Job, HeldRoom)> {
        let orders = self.plan.preemptions.len();
        self.hold_room(component).filter(|_| self.plan.preemptions.len() == orders)
    }

    /// Holds room for a component: what is free, or else that of jobs which it preempts. If it could do without the
    /// lab's machines, the pass over the cluster preempts fewer guests.
    fn hold_room(&mut self, component: &Component<'a>) -> Option<(&'a Job, HeldRoom)> {
        let (job, parts) = (component.job, &component.parts);
        let until = end_with(job, job.time_limit, self.now);
        let orders = self.plan.preemptions.len();
        let fits_outside = parts.iter().any(|&part| self.fits_outside_lab(job, part));
        let room = match parts.iter().find_map(|&part| self.pick_within_limits(job, part, None, until)) {
            Some(fit) => {
                let nodes = self.plan_use(fit.shape, &fit.nodes, TimeWindow::new(self.now, until));
                HeldRoom { nodes, free_at: self.now }
            }
            None => parts.iter().find_map(|&part| self.may_preempt(job, part).then(|| self.make_room(job, part))?)?,
        };
        if self.plan.preemptions.len() > orders && fits_outside {
            return None;
        }
        self.count_against_limits(job);
        Some((job, room))
    }

    /// Returns the parts in which a component might start now, or `None` if something other than resources holds it
    /// back.
    fn open_parts_of_component(&mut self, job: &'a Job) -> Option<Vec<usize>> {
        if self.defer_until_begin_time(job) {
            return None;
        }
        if let Err(verdict) = self.reserved.access(self.state, job, self.now) {
            self.set_verdict(job, verdict);
            return None;
        }
        if !job.is_ready() || eligibility::of_job_itself(self.state, job, self.now).is_some() {
            return None;
        }
        let mut parts = Vec::new();
        self.select_parts(job, None, &mut parts);
        parts.retain(|&part| !self.parts[part].closed && self.may_run_in(job, part));
        parts.dedup();
        if parts.is_empty() { None } else { Some(parts) }
    }

    /// Reserves a common start, each component in its first part. Failing that, reserves a start for the component that
    /// did not fit, and lets the others share its reason.
    fn leave_components_waiting(&mut self, components: &[Component<'a>], failed: &Component<'a>) -> PassStep {
        if !self.licenses_free_for(failed.job) {
            self.set_common_reason(components, Reason::Licenses);
            return PassStep::Job;
        }
        let in_first_parts: Vec<_> = components.iter().map(|component| (component.job, component.parts[0])).collect();
        if in_first_parts.iter().any(|&(job, part)| self.fits_beside_lab(job, part)) {
            return PassStep::Job;
        }
        let is_reserved =
            self.reserved_starts.contains_key(&components[0].job.id) || self.reserve_common_start(&in_first_parts);
        // The pass over the whole cluster explains a lab's job later.
        if !is_reserved && self.scope == PassScope::Cluster {
            self.reserve_start(failed.job, &failed.parts);
            let Verdict { reason, unavailable_nodes, .. } =
                self.plan.verdicts.remove(&failed.job.id).unwrap_or_else(|| Verdict::of(Reason::Resources));
            // The start of one component is not that of the job.
            self.plan.promises.remove(&failed.job.id);
            let common = Verdict { unavailable_nodes, ..Verdict::of(reason) };
            for component in components {
                self.set_verdict(component.job, common.clone());
            }
        }
        self.close_exhausted_parts(&failed.parts)
    }

    /// Returns true if a component fits now in the whole partition, but not on the lab's machines of `part`.
    fn fits_beside_lab(&mut self, job: &'a Job, part: usize) -> bool {
        let until = end_with(job, job.time_limit, self.now);
        self.fits_outside_lab(job, part) && self.pick_preferred(job, part, until).is_none()
    }

    fn set_common_reason(&mut self, components: &[Component<'a>], reason: Reason) {
        for component in components {
            self.set_verdict(component.job, Verdict::of(reason));
        }
    }

    fn snapshot(&self) -> PlannerSnapshot<'a> {
        PlannerSnapshot {
            table: self.table.clone(),
            views: self.views.clone(),
            searches: self.shapes.iter().map(|shape| shape.search.clone()).collect(),
            placements: self.plan.placements.len(),
            preemptions: self.preemptions.clone(),
            preemption_orders: self.plan.preemptions.len(),
            licenses: self.licenses_started.clone(),
            tally: self.tally.clone(),
        }
    }

    fn restore(&mut self, snapshot: PlannerSnapshot<'a>) {
        // Views and searches that were created after the snapshot assume too little free, so they are rebuilt and
        // reset.
        let views = snapshot.views.len();
        self.table = snapshot.table;
        for (view, before) in self.views.iter_mut().zip(snapshot.views) {
            *view = before;
        }
        for at in views..self.views.len() {
            self.views[at] = PartitionView::new(&self.table, self.views[at].slots.clone());
        }
        for (at, shape) in self.shapes.iter_mut().enumerate() {
            shape.search = snapshot.searches.get(at).cloned().unwrap_or_default();
        }
        self.plan.placements.truncate(snapshot.placements);
        self.preemptions = snapshot.preemptions;
        self.plan.preemptions.truncate(snapshot.preemption_orders);
        self.licenses_started = snapshot.licenses;
        self.tally = snapshot.tally;
    }
}
