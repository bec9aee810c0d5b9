//! What is free on a node over time: running jobs reach their limits, and room is kept for waiting ones.

use std::{borrow::Cow, collections::BTreeMap};

use gpun_core::{
    State, TimeLimit, TimeMs,
    job::{Job, NodeAlloc},
};

use crate::{
    level::{Free, Share},
    table::{Table, share_of},
    view::Peak,
};

/// A job without a limit is taken to end a year after its start, as good as never.
const ENDLESS_S: u64 = 365 * 24 * 3600;

/// Later than everything.
pub(crate) const NEVER: TimeMs = TimeMs(u64::MAX);

/// Something that a job will give back.
#[derive(Debug, Clone)]
pub(crate) struct Release {
    pub end: TimeMs,
    pub share: Share,
    /// It is being ended or preempted already.
    pub is_leaving: bool,
}

/// Room that is kept for a job.
#[derive(Debug, Clone)]
pub(crate) struct Hold {
    pub start: TimeMs,
    pub end: TimeMs,
    pub share: Share,
}

/// A time at which a node has more free than before.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    pub at: TimeMs,
    pub slot: u32,
    /// No more than this is free then.
    pub peak: Peak,
}

/// What the jobs give back that ran before the plan.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// Node by node.
    releases: Vec<Release>,
    /// Where a node's begin; one more than there are nodes.
    releases_at: Vec<u32>,
    /// In the order of time.
    pub moments: Vec<Moment>,
    /// Any of them is leaving.
    pub has_leaving: bool,
}

/// Running jobs that are taken to be gone, by slot.
pub(crate) type Gone = BTreeMap<u32, Vec<Release>>;

/// A span of time in which a job would run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window<'w> {
    pub from: TimeMs,
    pub until: TimeMs,
    /// With these gone, and those that are leaving anyhow.
    pub gone: Option<&'w Gone>,
}

impl Window<'_> {
    /// When every job has ended. Nodes that take no jobs now take none then.
    pub const AT_REST: Self = Self::new(NEVER, NEVER);

    pub const fn new(from: TimeMs, until: TimeMs) -> Self {
        Self { from, until, gone: None }
    }
}

impl Timeline {
    pub fn new(table: &Table<'_>) -> Self {
        let mut timeline = Self { releases_at: vec![0], ..Self::default() };
        // Jobs on several nodes, so that each is gone through once.
        let mut wide: BTreeMap<_, BTreeMap<_, &NodeAlloc>> = BTreeMap::new();
        for (slot, here) in (0..).zip(&table.slots) {
            let first = timeline.releases.len();
            for job in here.node.taken.jobs.iter().filter(|_| here.usable).filter_map(|id| table.state.job(*id)) {
                let alloc = match job.run.as_ref().map(|run| run.allocs.as_slice()).unwrap_or_default() {
                    [only] => Some(only),
                    all => {
                        let by_node = || all.iter().map(|alloc| (alloc.node, alloc)).collect();
                        wide.entry(job.id).or_insert_with(by_node).get(&here.node.id).copied()
                    }
                };
                timeline.releases.extend(alloc.map(|alloc| table.release(job, slot, alloc)));
            }
            timeline.releases[first..].sort_unstable_by_key(|release| release.end);
            let mut free = table.free.of(slot);
            for release in &timeline.releases[first..] {
                free.give(&release.share);
                timeline.has_leaving |= release.is_leaving;
                timeline.moments.push(Moment { at: release.end, slot, peak: Peak::of(here.node, &free) });
            }
            timeline.releases_at.push(timeline.releases.len() as u32);
        }
        timeline.moments.sort_unstable_by_key(|moment| moment.at);
        timeline
    }

    pub fn of(&self, slot: u32) -> &[Release] {
        &self.releases[self.releases_at[slot as usize] as usize..self.releases_at[slot as usize + 1] as usize]
    }
}

impl Table<'_> {
    /// What a running job gives back of a node.
    pub fn release(&self, job: &Job, slot: u32, alloc: &NodeAlloc) -> Release {
        let mut share = share_of(self.slots[slot as usize].node, alloc);
        share.cpus *= u32::from(!job.lends_cpus());
        let is_leaving = job.end_order.is_some() || job.ended_by_preemption().is_some();
        Release { end: release_time(self.state, job, self.now), share, is_leaving }
    }

    /// True if a node takes jobs at that time.
    pub fn takes_jobs(&self, slot: u32, at: TimeMs) -> bool {
        let here = &self.slots[slot as usize];
        here.usable || here.opens.is_some_and(|opens| opens <= at && at < NEVER)
    }

    /// The least that a node has free within a window.
    pub fn free_in(&self, slot: u32, window: Window<'_>) -> Free<'_> {
        self.free_while(slot, window, |_| true).unwrap_or_default()
    }

    /// The same; none as soon as it is known not to be enough.
    pub fn free_while(&self, slot: u32, window: Window<'_>, is_enough: impl Fn(&Free<'_>) -> bool) -> Option<Free<'_>> {
        if window.from <= self.now && window.gone.is_none() && self.slots[slot as usize].first_hold >= window.until {
            return Some(self.free.of(slot));
        }
        let mut free = self.free_at(slot, window.from, window.gone);
        let holds = self.holds.get(&slot).into_iter().flatten();
        for hold in holds.filter(|hold| window.from < hold.start && hold.start < window.until) {
            is_enough(&free).then_some(())?;
            free.lower_to(&self.free_at(slot, hold.start, window.gone));
        }
        Some(free)
    }

    fn free_at(&self, slot: u32, at: TimeMs, gone: Option<&Gone>) -> Free<'_> {
        let here = &self.slots[slot as usize];
        let mut free = if here.usable { self.free.of(slot) } else { whole(here.node) };
        let releases = self.timeline().of(slot).iter().chain(self.started.get(&slot).into_iter().flatten());
        releases
            .filter(|release| release.end <= at || (release.is_leaving && gone.is_some()))
            .chain(gone.and_then(|gone| gone.get(&slot)).into_iter().flatten().filter(|release| at < release.end))
            .for_each(|release| free.give(&release.share));
        let holds = self.holds.get(&slot).into_iter().flatten();
        holds.filter(|hold| hold.start <= at && at < hold.end).for_each(|hold| free.take(&hold.share));
        free
    }

    /// Keeps room on a node.
    pub fn hold(&mut self, slot: u32, hold: Hold) {
        let here = &mut self.slots[slot as usize];
        here.first_hold = here.first_hold.min(hold.start);
        self.hold_starts.insert(hold.start);
        self.holds.entry(slot).or_default().push(hold);
    }

    /// The earliest end of a job that starts now and meets the same holds as one that ends at `until`.
    pub fn horizon(&self, until: TimeMs) -> TimeMs {
        self.hold_starts.range(..until).next_back().map_or(self.now, |start| TimeMs(start.0 + 1))
    }

    /// The moments that this plan has added, and those at which owners lend again; in no order.
    pub fn new_moments(&self) -> impl Iterator<Item = (TimeMs, u32)> {
        let ends = self.started.iter().flat_map(|(slot, all)| all.iter().map(|one| (one.end, *slot)));
        let holds = self.holds.iter().flat_map(|(slot, all)| all.iter().map(|one| (one.end, *slot)));
        ends.chain(holds).chain(self.openings.iter().copied())
    }
}

/// All that a node has.
pub(crate) fn whole(node: &gpun_core::node::Node) -> Free<'static> {
    let level = crate::level::Level { cpus: node.inventory.cpus, jobs: 0, memory: node.inventory.memory.0 };
    Free { level, gres: Cow::Owned(node.inventory.lots().iter().map(|lot| lot.count).collect()) }
}

/// When a job that holds resources is expected to give them back.
fn release_time(state: &State, job: &Job, now: TimeMs) -> TimeMs {
    let (placed, limit) = (job.run.as_ref().map_or(now, |run| run.placed), job.runs_until());
    let ending = job.end_order.map(|order| order.since.plus_s(state.settings().kill_wait_s));
    let preempted = job.ended_by_preemption().map(|one| one.since.plus_s(one.grace_s));
    let end = ending.or(preempted).or(limit).unwrap_or_else(|| placed.plus_s(ENDLESS_S));
    // One that is over its time is about to be killed.
    if end > now { end } else { now.plus_s(1) }
}

/// When a job ends that starts then with this limit. What it ran before its checkpoint is not run again.
pub(crate) fn end_with(job: &Job, limit: TimeLimit, start: TimeMs) -> TimeMs {
    let ran_s = job.checkpoint.as_ref().map_or(0, |saved| saved.ran_s);
    start.plus_s(limit.seconds().map_or(ENDLESS_S, |seconds| seconds.saturating_sub(ran_s).max(1)))
}
