//! Chooses the running jobs that are preempted for a job that does not fit.
//!
//! # Method
//!
//! `State::preemption` says which running jobs may be preempted. These victims are sorted by how little is lost: first
//! unused sessions, the largest first so that few are needed, then those that lose no work because they are suspended
//! or saved, then by the priority of their quality of service, then by their partition's tier, then the most recently
//! placed.
//!
//! The search finds the shortest prefix of that list without
//! which the job fits, by growing the prefix and then bisecting. It drops the victims that are not on the picked nodes,
//! and then each one, last first, without whose preemption the job still fits.
//!
//! The job is not placed in this plan. Its resources are held, and a later plan starts it when the victims have left.
//!
//! # Invariants
//!
//! - Nothing is preempted unless the job then fits.
//! - Jobs that are already ending or being preempted count as gone. So the plans that are made while the victims leave
//!   choose no further victims for the same job.
//! - A running job is chosen at most once in a plan, and all that it holds is then available to later preemptors.
//!
//! # Limits
//!
//! No chosen victim can be spared, but a smaller set may exist on other nodes. A plan serves at most
//! [`PREEMPTORS_MAX`] jobs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use gpun_core::{
    AssocId, JobId, NodeId, QosId, State, TimeMs,
    accounting::PreemptMode,
    command::Preempt,
    job::Job,
    preempt::{PreemptType, Preemption, SAVE_S},
    version,
};

use crate::{
    Verdict,
    level::NodeShare,
    pick::{NodeTasks, pick_in},
    planner::Planner,
    request::feature_sets_of,
    table::NodeTable,
    timeline::{ExpectedRelease, PreemptedReleases, TimeWindow, end_with, release_time},
};

/// The most jobs in one plan that preempt others or wait for their victims to leave.
const PREEMPTORS_MAX: usize = 64;

/// A running job that could be preempted on one node. A job on several nodes has one of these for each.
#[derive(Clone, Copy)]
struct Victim<'a> {
    job: &'a Job,
    slot: u32,
    how: Preemption,
}

impl Victim<'_> {
    /// Returns what the victim frees on a node. One that is to be suspended frees only its CPUs, and one that is
    /// suspended already frees only those CPUs that are kept for it.
    fn release_on(&self, table: &NodeTable<'_>, slot: u32) -> Option<ExpectedRelease> {
        let node = table.node(slot).id;
        let alloc = self.job.run.as_ref()?.held().find(|alloc| alloc.node == node)?;
        let mut release = table.release(self.job, slot, alloc);
        if self.how.mode == PreemptMode::Suspend {
            let NodeShare { cpus, counts_for, .. } = release.share;
            release.share = NodeShare { cpus, counts_for, ..NodeShare::default() };
        }
        if table.state.keeps_lent_cpus(self.job, table.now) {
            let taken = &table.node(slot).taken.cpus;
            release.share.cpus = alloc.cpus.iter().filter(|cpu| !taken.contains(*cpu)).count() as u32;
        }
        Some(release)
    }

    fn cost(&self, table: &NodeTable<'_>) -> VictimCost {
        let state = table.state;
        let run = self.job.run.as_ref();
        let loses_work = match self.how.mode {
            PreemptMode::Suspend => false,
            PreemptMode::Checkpoint => {
                !self.job.has_live_fit() && state.why_unsavable(self.job, &table.node(self.slot).inventory).is_some()
            }
            _ => true,
        };
        let mut idle_size = None;
        if state.would_give_way(self.job) {
            let alloc = run.and_then(|run| run.allocs.first());
            idle_size = alloc.map(|alloc| (alloc.gres.iter().map(|gres| gres.indexes.len()).sum(), alloc.cpus.len()));
        }
        VictimCost {
            idle_size: Reverse(idle_size),
            loses_work,
            qos_priority: state.qos_of(self.job).map(|qos| qos.priority),
            partition_tier: run.and_then(|run| state.partition(&run.partition)).map(|partition| partition.tier()),
            placed: Reverse(run.map(|run| run.placed)),
            id: Reverse(self.job.id),
        }
    }
}

/// The order in which victims are chosen, least first. Fields are compared from top to bottom.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VictimCost {
    /// The generic resources and the CPUs of an unused session. `None` for any other job.
    idle_size: Reverse<Option<(u64, u64)>>,
    loses_work: bool,
    qos_priority: Option<u32>,
    partition_tier: Option<u32>,
    placed: Reverse<Option<TimeMs>>,
    id: Reverse<JobId>,
}

/// The properties of a waiting job that decide which jobs it may preempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PreemptorKey {
    part: usize,
    qos: Option<QosId>,
    /// Set only if there are labs, where it decides which machines are the job's own.
    association: Option<AssocId>,
    /// Set for a session that has given way, whose victims depend on when it slept.
    woken: Option<JobId>,
}

/// Identifies searches that must have the same result.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SearchKey {
    preemptor: PreemptorKey,
    shape: usize,
    /// See [`NodeTable::horizon`].
    horizon: TimeMs,
}

/// The resources that a waiting job needs from now on.
#[derive(Clone, Copy)]
struct Demand {
    view: usize,
    shape: usize,
    until: TimeMs,
}

/// The nodes that a job gets, and the victims that must leave them.
struct Selection<'a> {
    nodes: Vec<NodeTasks>,
    victims: Vec<Victim<'a>>,
}

/// Resources that are held for a job until other jobs have left them.
pub(crate) struct HeldRoom {
    pub nodes: Vec<NodeId>,
    /// When the resources are expected to be free.
    pub free_at: TimeMs,
}

/// The state of preemption during one plan.
#[derive(Clone, Default)]
pub(crate) struct Preemptions<'a> {
    /// The possible victims of each kind of preemptor, sorted by [`VictimCost`].
    victims: BTreeMap<PreemptorKey, Rc<[Victim<'a>]>>,
    /// The searches that found no room even without all possible victims.
    failed: BTreeSet<SearchKey>,
    /// The jobs that this plan preempts.
    chosen: BTreeSet<JobId>,
    /// The resources that the chosen jobs free.
    gone: PreemptedReleases,
    /// The number of jobs that preempt others or wait for their victims.
    pub preemptors: usize,
}

/// Returns the jobs that are planned like those with a promise: first the jobs for which sessions have left, so that
/// no sleep is in vain, and then the sessions that were woken, which have had their turn already.
pub(crate) fn promised_by_sessions(state: &State) -> Vec<JobId> {
    let mut jobs = Vec::new();
    let mut woken = Vec::new();
    for session in state.yielded_sessions().filter(|session| session.gave_way()) {
        jobs.extend(session.yielded.as_ref().and_then(|order| order.to));
        if session.is_ready() {
            woken.push((session.eligible, session.id));
        }
    }
    woken.sort_unstable();
    jobs.extend(woken.into_iter().map(|(_, id)| id));
    jobs
}

impl<'a> Planner<'a> {
    /// Returns true if the site's rules or a session's sleep may let a job preempt others in that partition.
    pub(crate) fn is_preemptor(&self, job: &Job, part: usize) -> bool {
        if self.state.has_unused_sessions() || job.gave_way() {
            return true;
        }
        match self.state.settings().preempt.map(|rules| rules.by) {
            None => false,
            Some(PreemptType::Qos) => self.plan.ranking.height(job) > 0,
            Some(PreemptType::Partition) => self.parts[part].partition.tier() > self.lowest_tier,
        }
    }

    /// Returns true if the job may preempt others in that part. A lab's jobs preempt the guests on its machines even if
    /// the site has no rules for preemption.
    pub(crate) fn may_preempt(&self, job: &Job, part: usize) -> bool {
        (self.state.has_labs() && self.state.labs_of(job).next().is_some()) || self.is_preemptor(job, part)
    }

    /// Preempts jobs for one job or task, and holds their resources for it. Returns false if that would not make it fit.
    pub(crate) fn try_preempt(&mut self, job: &'a Job, parts: &[usize]) -> bool {
        for &part in parts {
            if self.may_preempt(job, part)
                && !self.fits_outside_lab(job, part)
                && let Some(room) = self.make_room(job, part)
            {
                let verdict = self.join_waiting_line(job, part, None);
                self.set_verdict(
                    job,
                    Verdict { start_estimate: Some(room.free_at), planned_nodes: room.nodes, ..verdict },
                );
                return true;
            }
        }
        false
    }

    /// Adds the preemptions to the plan after which the job fits in a part, and holds those resources.
    pub(crate) fn make_room(&mut self, job: &'a Job, part: usize) -> Option<HeldRoom> {
        // While a controller reads only older entries, the log cannot carry a preemption.
        if self.state.entry_version() < version::SHARES || self.preemptions.preemptors >= PREEMPTORS_MAX {
            return None;
        }
        feature_sets_of(job).find_map(|set| self.make_room_with(job, part, set))
    }

    fn make_room_with(&mut self, job: &'a Job, part: usize, set: Option<&'a [Vec<String>]>) -> Option<HeldRoom> {
        let demand = Demand {
            view: self.view_of(part),
            shape: self.shape_of(job, part, set),
            until: end_with(job, job.time_limit, self.now),
        };
        let charge = job.charge.unwrap_or_default();
        let association = if self.state.has_labs() { charge.association } else { None };
        let preemptor = PreemptorKey { part, qos: charge.qos, association, woken: job.gave_way().then_some(job.id) };
        let search = SearchKey { preemptor, shape: demand.shape, horizon: self.table.horizon(demand.until) };
        if self.preemptions.failed.contains(&search) {
            return None;
        }
        let Some(selection) = self.select_victims(job, preemptor, demand) else {
            // A search that ran out of budget proves nothing.
            if !self.work.is_exhausted() {
                self.preemptions.failed.insert(search);
            }
            return None;
        };
        if self.exceeds_limit_on(job, part, demand.shape, &selection.nodes, None) {
            return None;
        }
        self.order_preemption(job, part, &selection.victims);

        // `plan_use` borrows the whole planner, so the releases are moved out for the call.
        let gone = std::mem::take(&mut self.preemptions.gone);
        let window = TimeWindow { from: self.now, until: demand.until, gone: Some(&gone) };
        let nodes = self.plan_use(demand.shape, &selection.nodes, window);
        self.preemptions.gone = gone;
        Some(HeldRoom { nodes, free_at: self.when_vacated(&selection) })
    }

    /// Adds the victims to the plan. There are none if jobs that are already leaving free enough.
    fn order_preemption(&mut self, job: &Job, part: usize, victims: &[Victim<'a>]) {
        let partition = self.parts[part].partition.name.clone();
        let mut order = Preempt { job: job.id, partition, victims: Vec::new() };
        for victim in victims {
            // A job on several nodes can be listed once for each of them.
            if !self.preemptions.chosen.insert(victim.job.id) {
                continue;
            }
            order.victims.push((victim.job.id, victim.job.attempt, self.table.node(victim.slot).id));
            for alloc in victim.job.run.iter().flat_map(|run| run.held()) {
                if let Some(slot) = self.table.slot_of(alloc.node) {
                    self.preemptions.gone.entry(slot).or_default().extend(victim.release_on(&self.table, slot));
                }
            }
        }
        if !order.victims.is_empty() {
            self.plan.preemptions.push(order);
        }
        self.preemptions.preemptors += 1;
    }

    /// Returns when the victims and the jobs that were leaving before are expected to have left the selected nodes.
    fn when_vacated(&self, selection: &Selection<'_>) -> TimeMs {
        let mut latest = self.now;
        for victim in &selection.victims {
            latest = latest.max(self.now.plus_s(victim.how.grace_s));
        }
        for node in &selection.nodes {
            for job in self.table.node(node.slot).taken.jobs.iter().filter_map(|id| self.state.job(*id)) {
                if job.is_giving_way() {
                    latest = latest.max(self.now.plus_s(SAVE_S));
                } else if job.end_order.is_some() || job.ended_by_preemption().is_some() {
                    latest = latest.max(release_time(self.state, job, self.now));
                }
            }
        }
        latest
    }

    /// Returns the jobs that `job` may preempt in a view, cheapest first.
    fn possible_victims(&mut self, job: &Job, preemptor: PreemptorKey, view: usize) -> Rc<[Victim<'a>]> {
        if let Some(known) = self.preemptions.victims.get(&preemptor) {
            return Rc::clone(known);
        }
        let state = self.state;
        let partition = self.parts[preemptor.part].partition;
        let mut victims = Vec::new();
        for &slot in &self.views[view].slots {
            if !self.table.is_usable(slot) {
                continue;
            }
            let node = self.table.node(slot);
            self.work.spend(1 + node.taken.jobs.len() as u64);
            for running in node.taken.jobs.iter().filter_map(|id| state.job(*id)) {
                if let Some(how) = state.preemption((job, partition), (running, node), self.now) {
                    victims.push(Victim { job: running, slot, how });
                }
            }
        }
        victims.sort_by_cached_key(|victim| victim.cost(&self.table));
        let victims: Rc<[Victim<'a>]> = victims.into();
        self.preemptions.victims.insert(preemptor, Rc::clone(&victims));
        victims
    }

    fn select_victims(&mut self, job: &Job, preemptor: PreemptorKey, demand: Demand) -> Option<Selection<'a>> {
        let possible = self.possible_victims(job, preemptor, demand.view);
        let chosen = &self.preemptions.chosen;
        let victims: Vec<_> = possible.iter().copied().filter(|victim| !chosen.contains(&victim.job.id)).collect();
        // Even without further victims, the jobs that were chosen before or are leaving may free enough.
        if victims.is_empty() && chosen.is_empty() && !self.table.timeline().has_leaving {
            return None;
        }
        let (count, nodes) = self.shortest_sufficient_prefix(demand, &victims)?;
        Some(self.spare_unneeded_victims(demand, &victims[..count], nodes))
    }

    /// Returns the length of the shortest prefix of `victims` without which the job fits, and the nodes that it gets.
    fn shortest_sufficient_prefix(
        &mut self,
        demand: Demand,
        victims: &[Victim<'a>],
    ) -> Option<(usize, Vec<NodeTasks>)> {
        // Every prefix shorter than `low` is known to be too short.
        let mut low = 0;
        let mut count = 0;
        // The empty prefix comes first, because the jobs that are already leaving may free enough.
        let mut nodes = loop {
            if let Some(nodes) = self.pick_without(demand, &victims[..count], None) {
                break nodes;
            }
            if count == victims.len() || self.work.is_exhausted() {
                return None;
            }
            low = count + 1;
            count = victims.len().min(4 * count + 1);
        };
        while low < count {
            let middle = low.midpoint(count);
            match self.pick_without(demand, &victims[..middle], None) {
                Some(found) => {
                    count = middle;
                    nodes = found;
                }
                None => low = middle + 1,
            }
        }
        Some((count, nodes))
    }

    fn spare_unneeded_victims(
        &mut self,
        demand: Demand,
        victims: &[Victim<'a>],
        mut nodes: Vec<NodeTasks>,
    ) -> Selection<'a> {
        let view = &self.views[demand.view];
        let mut places: Vec<usize> = nodes.iter().filter_map(|node| view.place_of(node.slot)).collect();
        places.sort_unstable();
        let mut needed = Vec::new();
        for victim in victims {
            if view.place_of(victim.slot).is_some_and(|place| places.binary_search(&place).is_ok()) {
                needed.push(*victim);
            }
        }
        // The last victims would lose most, so they get the first chance to be spared.
        for index in (0..needed.len()).rev() {
            let spared = needed.remove(index);
            match self.pick_without(demand, &needed, Some(&places)) {
                Some(found) => nodes = found,
                None => needed.insert(index, spared),
            }
        }
        Selection { nodes, victims: needed }
    }

    /// Picks nodes as if `victims`, the jobs chosen before and the jobs that are leaving were gone.
    fn pick_without(
        &mut self,
        demand: Demand,
        victims: &[Victim<'a>],
        places: Option<&[usize]>,
    ) -> Option<Vec<NodeTasks>> {
        self.work.spend(victims.len() as u64);
        if self.work.is_exhausted() {
            return None;
        }
        let mut gone = self.preemptions.gone.clone();
        for victim in victims {
            gone.entry(victim.slot).or_default().extend(victim.release_on(&self.table, victim.slot));
        }
        let window = TimeWindow { from: self.now, until: demand.until, gone: Some(&gone) };
        pick_in(&self.table, &self.views[demand.view], places, &self.shapes[demand.shape], window, &mut self.work)
    }
}
