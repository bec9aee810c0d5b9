//! The free resources of a node over time. They grow when running jobs reach their limits, and shrink when planned uses begin.

use std::{borrow::Cow, collections::BTreeMap};

use gpun_core::{
    JobId, NodeId, State, TimeLimit, TimeMs,
    job::{Job, NodeAlloc},
    node::Node,
};

use crate::{
    level::{FreeLevel, FreeResources, NodeShare},
    partition_cpus::PartitionCpus,
    table::{NodeTable, share_of},
    view::MaxFree,
};

/// The assumed run time of a job without a limit: a year. With a finite end, a start can be reserved behind it.
const ENDLESS_S: u64 = 365 * 24 * 3600;

/// A time that is later than all others.
pub(crate) const NEVER: TimeMs = TimeMs(u64::MAX);

/// The resources that a job is expected to free on one node.
#[derive(Debug, Clone)]
pub(crate) struct ExpectedRelease {
    pub end: TimeMs,
    pub share: NodeShare,
    /// The job is already being ended or preempted.
    pub is_leaving: bool,
}

impl ExpectedRelease {
    /// Returns true if the resources count as free at that time. See [`TimeWindow::gone`].
    pub(crate) fn has_happened(&self, at: TimeMs, gone: Option<&PreemptedReleases>) -> bool {
        self.end <= at || (self.is_leaving && gone.is_some())
    }
}

/// The resources that are kept on one node for a reserved start.
#[derive(Debug, Clone)]
pub(crate) struct PlannedUse {
    pub start: TimeMs,
    pub end: TimeMs,
    pub share: NodeShare,
}

impl PlannedUse {
    pub(crate) fn covers(&self, at: TimeMs) -> bool {
        self.start <= at && at < self.end
    }
}

/// A time at which a running job frees resources on a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReleaseTime {
    pub at: TimeMs,
    pub slot: u32,
    /// An upper bound on the node's free resources at that time.
    pub peak: MaxFree,
}

/// The expected ends of the jobs that were running before this plan.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// Sorted by slot, then by time.
    releases: Vec<ExpectedRelease>,
    /// The index in `releases` at which each slot begins, followed by the length of `releases`.
    releases_at: Vec<u32>,
    /// Sorted by time.
    pub moments: Vec<ReleaseTime>,
    /// Some running job is already being ended or preempted.
    pub has_leaving: bool,
}

/// The resources of the running jobs that are assumed to be preempted, by slot.
pub(crate) type PreemptedReleases = BTreeMap<u32, Vec<ExpectedRelease>>;

/// A span of time in which a job would run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeWindow<'w> {
    pub from: TimeMs,
    pub until: TimeMs,
    /// If set, these jobs and all that are already leaving count as ended.
    pub gone: Option<&'w PreemptedReleases>,
}

impl TimeWindow<'_> {
    /// The time after every job has ended. Nodes that accept no jobs now accept none then.
    pub(crate) const AT_REST: Self = Self::new(NEVER, NEVER);

    pub(crate) const fn new(from: TimeMs, until: TimeMs) -> Self {
        Self { from, until, gone: None }
    }
}

impl Timeline {
    pub(crate) fn new(table: &NodeTable<'_>) -> Self {
        let mut timeline = Self { releases_at: vec![0], ..Self::default() };
        let mut multi_node_allocs = BTreeMap::new();
        for (slot, here) in (0..).zip(&table.slots) {
            let first = timeline.releases.len();
            if here.usable {
                for job in here.node.taken.jobs.iter().filter_map(|id| table.state.job(*id)) {
                    if let Some(alloc) = alloc_on(job, here.node.id, &mut multi_node_allocs) {
                        timeline.releases.push(table.release(job, slot, alloc));
                    }
                }
            }
            timeline.releases[first..].sort_unstable_by_key(|release| release.end);
            // Stranded CPUs are certain to be free only when all jobs have ended.
            if here.stranded_cpus > 0
                && let Some(last) = timeline.releases[first..].last()
            {
                let share = NodeShare { cpus: here.stranded_cpus, ..NodeShare::default() };
                let release = ExpectedRelease { end: last.end, share, is_leaving: false };
                timeline.releases.push(release);
            }
            let mut free = table.free.of(slot);
            for release in &timeline.releases[first..] {
                free.give_back(&release.share);
                timeline.has_leaving |= release.is_leaving;
                timeline.moments.push(ReleaseTime { at: release.end, slot, peak: MaxFree::of(here.node, &free) });
            }
            timeline.releases_at.push(timeline.releases.len() as u32);
        }
        timeline.moments.sort_unstable_by_key(|moment| moment.at);
        timeline
    }

    pub(crate) fn of(&self, slot: u32) -> &[ExpectedRelease] {
        &self.releases[self.releases_at[slot as usize] as usize..self.releases_at[slot as usize + 1] as usize]
    }
}

/// Returns a job's allocation on a node. `index` caches the allocations of jobs on several nodes, so that a wide job is
/// not searched once for each of them.
fn alloc_on<'a>(
    job: &'a Job,
    node: NodeId,
    index: &mut BTreeMap<JobId, BTreeMap<NodeId, &'a NodeAlloc>>,
) -> Option<&'a NodeAlloc> {
    let allocs = &job.run.as_ref()?.allocs;
    if let [only] = allocs.as_slice() {
        return Some(only);
    }
    let by_node = index.entry(job.id).or_insert_with(|| allocs.iter().map(|alloc| (alloc.node, alloc)).collect());
    by_node.get(&node).copied()
}

impl NodeTable<'_> {
    /// Returns what a running job will free on a node, and when.
    pub(crate) fn release(&self, job: &Job, slot: u32, alloc: &NodeAlloc) -> ExpectedRelease {
        let mut share = share_of(self.node(slot), alloc);
        share.tenant = self.state.tenant_of(job);
        // Its CPUs already count as free or as another job's, and must not be freed twice.
        if job.lends_cpus() {
            share.cpus = 0;
        }
        if self.has_partition_cpus
            && let Some(partition) = job.run.as_ref().and_then(|run| self.state.partition(&run.partition))
        {
            share.counts_for = PartitionCpus::of(self.state, partition);
        }
        // A session that gives way may yet stay, so no start is reserved on its resources before its limit.
        let is_leaving = job.is_leaving();
        ExpectedRelease { end: release_time(self.state, job, self.now), share, is_leaving }
    }

    /// Returns true if a node accepts jobs at that time.
    pub(crate) fn takes_jobs(&self, slot: u32, at: TimeMs) -> bool {
        let here = &self.slots[slot as usize];
        // `TimeWindow::AT_REST` begins at `NEVER`, and must not count on a node that its owner has taken back.
        here.usable || here.opens.is_some_and(|opens| opens <= at && at < NEVER)
    }

    /// Returns the resources that are free on a node throughout a window.
    pub(crate) fn free_in(&self, slot: u32, window: TimeWindow<'_>) -> FreeResources<'_> {
        self.free_while(slot, window, |_| true).unwrap_or_default()
    }

    /// Like [`Self::free_in`], but may return `None` early once `is_enough` rejects an intermediate result.
    pub(crate) fn free_while(
        &self,
        slot: u32,
        window: TimeWindow<'_>,
        is_enough: impl Fn(&FreeResources<'_>) -> bool,
    ) -> Option<FreeResources<'_>> {
        if window.from <= self.now && window.gone.is_none() && self.slots[slot as usize].first_planned >= window.until {
            return Some(self.free.of(slot));
        }
        // Free resources shrink only where a planned use begins, so only those times need a look.
        let mut free = self.free_at(slot, window.from, window.gone);
        for planned in self.planned_on(slot) {
            if window.from < planned.start && planned.start < window.until {
                if !is_enough(&free) {
                    return None;
                }
                free.lower_to(&self.free_at(slot, planned.start, window.gone));
            }
        }
        Some(free)
    }

    pub(crate) fn planned_on(&self, slot: u32) -> &[PlannedUse] {
        self.planned.get(&slot).map_or(&[], Vec::as_slice)
    }

    /// Returns what the running jobs and those that this plan starts will free on a node.
    pub(crate) fn releases_on(&self, slot: u32) -> impl Iterator<Item = &ExpectedRelease> {
        self.timeline().of(slot).iter().chain(self.started.get(&slot).into_iter().flatten())
    }

    fn free_at(&self, slot: u32, at: TimeMs, gone: Option<&PreemptedReleases>) -> FreeResources<'_> {
        // An unusable node matters only once its owner lends it again, and is assumed to be empty by then.
        let mut free = if self.is_usable(slot) { self.free.of(slot) } else { all_resources(self.node(slot)) };
        for release in self.releases_on(slot) {
            if release.has_happened(at, gone) {
                free.give_back(&release.share);
            }
        }
        if let Some(preempted) = gone.and_then(|gone| gone.get(&slot)) {
            for release in preempted {
                // A victim that has reached its limit by then was counted above.
                if at < release.end {
                    free.give_back(&release.share);
                }
            }
        }
        if gone.is_some() {
            free.level.cpus += self.stranded_cpus_freed_early(slot, at, free.level.cpus);
        }
        for planned in self.planned_on(slot) {
            if planned.covers(at) {
                free.take(&planned.share);
            }
        }
        free
    }

    /// Returns a node's stranded CPUs if preemption has freed all its others, before its last job would have ended.
    fn stranded_cpus_freed_early(&self, slot: u32, at: TimeMs, free_cpus: u32) -> u32 {
        let stranded = self.slots[slot as usize].stranded_cpus;
        let is_early = self.timeline().of(slot).last().is_some_and(|last| at < last.end);
        if is_early && free_cpus.saturating_add(stranded) == self.node(slot).inventory.cpus { stranded } else { 0 }
    }

    pub(crate) fn plan_use(&mut self, slot: u32, mut planned: PlannedUse) {
        // A job that is backfilled may get more CPUs than were counted for it.
        let surplus = self.node(slot).inventory.cpu_surplus_max(self.state.settings().cpu_unit);
        planned.share.cpus = planned.share.cpus.saturating_add(surplus);
        let here = &mut self.slots[slot as usize];
        here.first_planned = here.first_planned.min(planned.start);
        self.planned_starts.insert(planned.start);
        self.planned.entry(slot).or_default().push(planned);
    }

    /// Returns the earliest end for which a job that starts now meets the same planned uses as one that ends at `until`. Jobs
    /// with the same horizon can share the result of a search.
    pub(crate) fn horizon(&self, until: TimeMs) -> TimeMs {
        self.planned_starts.range(..until).next_back().map_or(self.now, |start| TimeMs(start.0 + 1))
    }

    /// Returns the times and slots, unsorted, at which this plan's jobs and planned uses end and at which owners lend again.
    pub(crate) fn planned_ends(&self) -> impl Iterator<Item = (TimeMs, u32)> {
        let job_ends = self.started.iter().flat_map(|(slot, all)| all.iter().map(|release| (release.end, *slot)));
        let planned_ends = self.planned.iter().flat_map(|(slot, all)| all.iter().map(|planned| (planned.end, *slot)));
        job_ends.chain(planned_ends).chain(self.openings.iter().copied())
    }
}

/// Returns the resources of a node without jobs.
pub(crate) fn all_resources(node: &Node) -> FreeResources<'static> {
    let level = FreeLevel { cpus: node.inventory.cpus, jobs: 0, memory: node.inventory.memory.0 };
    FreeResources { level, gres: Cow::Owned(node.inventory.lots().iter().map(|lot| lot.count).collect()) }
}

/// Returns when a job is expected to free its resources.
pub(crate) fn release_time(state: &State, job: &Job, now: TimeMs) -> TimeMs {
    let end = if let Some(order) = job.end_order {
        order.since.plus_s(state.settings().kill_wait_s)
    } else if let Some(preempted) = job.ended_by_preemption() {
        preempted.since.plus_s(preempted.grace_s)
    } else if let Some(limit) = job.runs_until() {
        limit
    } else {
        job.run.as_ref().map_or(now, |run| run.placed).plus_s(ENDLESS_S)
    };
    // A job that is past its end is about to be killed.
    if end > now { end } else { now.plus_s(1) }
}

/// Returns when a job would end that starts at `start` with this limit.
pub(crate) fn end_with(job: &Job, limit: TimeLimit, start: TimeMs) -> TimeMs {
    start.plus_s(limit.seconds().map_or(ENDLESS_S, |seconds| seconds.saturating_sub(job.saved_run_s()).max(1)))
}
