//! Plans heterogeneous jobs, whose components all start in the same plan or not at all.
//!
//! The components are started one after the other on the planner's table. If one does not fit, the planner is rolled
//! back to a snapshot, and a common later start is reserved for all of them.

use std::collections::BTreeMap;

use gpun_core::{
    Shared,
    accounting::policy::PlannedUsage,
    job::{HetRole, Job, Reason},
};

use crate::{
    Verdict, eligibility,
    planner::{PassStep, Planner},
    shape::SearchProgress,
    table::NodeTable,
    view::PartitionView,
};

/// The parts of the planner that starting a component changes.
struct PlannerSnapshot<'a> {
    table: NodeTable<'a>,
    views: Vec<PartitionView>,
    searches: Vec<SearchProgress>,
    placements: usize,
    licenses: BTreeMap<&'a str, u64>,
    tally: PlannedUsage,
}

struct Component<'a> {
    job: &'a Job,
    /// The parts in which the component may start. Never empty.
    parts: Vec<usize>,
}

impl<'a> Planner<'a> {
    /// Plans all components when the queue reaches the first one.
    pub(crate) fn plan_heterogeneous_job(&mut self, job: &'a Job, het: HetRole) -> PassStep {
        // The queue can have an entry for each of a job's partitions, so the job may have been placed already.
        if het.offset > 0 || self.plan.together.iter().flatten().any(|placement| placement.job == job.id) {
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
        for component in &components {
            // Limits are checked between the starts, so that the earlier components count against them.
            if let Some(policy) = self.state.policy_at(component.job, Some(&self.tally), self.now) {
                self.restore(snapshot);
                self.set_common_reason(&components, Reason::Policy(policy));
                return PassStep::Job;
            }
            if !self.licenses_free_for(component.job) || !self.try_start(component.job, None, &component.parts) {
                self.restore(snapshot);
                if let Some(policy) = self.take_exceeded_limit(component.job) {
                    self.set_common_reason(&components, Reason::Policy(policy));
                    return PassStep::Job;
                }
                return self.leave_components_waiting(&components, component);
            }
        }
        // These become one command, so that `apply` accepts all or none of them.
        let placements = self.plan.placements.split_off(snapshot.placements);
        self.plan.together.push(placements);
        PassStep::Job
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
        self.add_parts_of(job, &mut parts);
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
        if !self.reserve_common_start(&in_first_parts) {
            self.reserve_start(failed.job, &failed.parts);
            let Verdict { reason, unavailable_nodes, .. } =
                self.plan.verdicts.get(&failed.job.id).cloned().unwrap_or_else(|| Verdict::of(Reason::Resources));
            let common = Verdict { unavailable_nodes, ..Verdict::of(reason) };
            for component in components {
                self.set_verdict(component.job, common.clone());
            }
        }
        self.close_exhausted_parts(&failed.parts)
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
        self.licenses_started = snapshot.licenses;
        self.tally = snapshot.tally;
    }
}
