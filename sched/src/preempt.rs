//! Which running jobs give way to one that does not fit.
//!
//! Nobody is preempted unless the job then fits, and what is leaving already counts first. So a job preempts once, and no more
//! than it needs.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use gpun_core::{
    AssocId, JobId, QosId, TimeMs,
    accounting::PreemptMode,
    command::Preempt,
    job::Job,
    preempt::{By, Preemption},
    version,
};

use crate::{
    Verdict,
    level::Share,
    pick::{Picked, pick_in},
    planner::{Planner, sets_of},
    timeline::{Gone, Release, Window, end_with},
};

/// For so many jobs others are preempted, or awaited, in one plan.
const PREEMPTORS_MAX: usize = 64;

/// A running job that could give way on a node.
#[derive(Clone, Copy)]
struct Victim<'a> {
    job: &'a Job,
    slot: u32,
    how: Preemption,
}

/// All that decides whom a job may preempt: where, its quality of service, and its lab.
type Right = (usize, Option<QosId>, Option<AssocId>);

/// What a plan knows of preemptions.
#[derive(Default)]
pub(crate) struct Preemptions<'a> {
    /// Those who lose least come first.
    victims: BTreeMap<Right, Rc<[Victim<'a>]>>,
    /// Shapes that did not fit with all of them gone, by the time at which the job would end.
    failed: BTreeSet<(Right, usize, TimeMs)>,
    /// Whom this plan preempts, and what they give back.
    chosen: BTreeSet<JobId>,
    gone: Gone,
    preemptors: usize,
}

impl<'a> Planner<'a> {
    /// True if the site's rules may let a job preempt others in that partition.
    pub(crate) fn is_preemptor(&self, job: &Job, part: usize) -> bool {
        match self.state.settings().preempt.map(|rules| rules.by) {
            None => false,
            Some(By::Qos) => self.plan.ranking.height(job) > 0,
            Some(By::Partition) => self.parts[part].partition.tier() > self.lowest_tier,
        }
    }

    /// Has jobs give way to one job or task, and keeps their room for it. False if that would not let it start.
    pub(crate) fn displace(&mut self, job: &'a Job, open: &[usize]) -> bool {
        if self.state.entry_version() < version::SHARES || self.preemptions.preemptors >= PREEMPTORS_MAX {
            return false;
        }
        let has_lab = self.state.has_labs() && self.state.labs_of(job).next().is_some();
        open.iter().any(|part| {
            (has_lab || self.is_preemptor(job, *part))
                && !self.fits_elsewhere(job, *part)
                && sets_of(job).any(|set| self.displace_in(job, *part, set))
        })
    }

    fn displace_in(&mut self, job: &'a Job, part: usize, set: Option<&'a [String]>) -> bool {
        let view = self.view_of(part);
        let shape = self.shape_preferring(job, part, view, (&[], None, false), set);
        let until = end_with(job, job.time_limit, self.now);
        let charge = job.charge.unwrap_or_default();
        let right = (part, charge.qos, charge.association.filter(|_| self.state.has_labs()));
        let attempt = (right, shape, self.table.horizon(until));
        if self.preemptions.failed.contains(&attempt) {
            return false;
        }
        let victims = self.victims(job, right, view);
        let victims: Vec<_> =
            victims.iter().copied().filter(|one| !self.preemptions.chosen.contains(&one.job.id)).collect();
        let is_hopeless =
            victims.is_empty() && self.preemptions.chosen.is_empty() && !self.table.timeline().has_leaving;
        let found = if is_hopeless { None } else { self.fewest((view, shape, until), &victims) };
        let Some((nodes, victims)) = found else {
            self.preemptions.failed.extend((!self.work.is_over()).then_some(attempt));
            return false;
        };

        let mut order =
            Preempt { job: job.id, partition: self.parts[part].partition.name.clone(), victims: Vec::new() };
        for victim in victims.iter().filter(|victim| self.preemptions.chosen.insert(victim.job.id)) {
            order.victims.push((victim.job.id, victim.job.attempt, self.table.slots[victim.slot as usize].node.id));
            let slots =
                victim.job.run.iter().flat_map(|run| run.held()).filter_map(|alloc| self.table.slot_of(alloc.node));
            for slot in slots {
                self.preemptions.gone.entry(slot).or_default().extend(given(&self.table, &Victim { slot, ..*victim }));
            }
        }
        self.plan.preemptions.extend((!order.victims.is_empty()).then_some(order));
        self.preemptions.preemptors += 1;

        let gone = std::mem::take(&mut self.preemptions.gone);
        let planned_nodes = self.hold(shape, &nodes, Window { from: self.now, until, gone: Some(&gone) });
        self.preemptions.gone = gone;
        let leaving = nodes.iter().flat_map(|(slot, _)| self.table.timeline().of(*slot)).filter(|one| one.is_leaving);
        let ends = victims.iter().map(|victim| self.now.plus_s(victim.how.grace_s)).chain(leaving.map(|one| one.end));
        let start_estimate = ends.max().or(Some(self.now));
        let verdict = Verdict { start_estimate, planned_nodes, ..self.stand_in_line(job, part, None) };
        self.judge(job, verdict);
        true
    }

    fn victims(&mut self, job: &Job, right: Right, view: usize) -> Rc<[Victim<'a>]> {
        let (state, partition) = (self.state, self.parts[right.0].partition);
        let all = self.preemptions.victims.entry(right).or_insert_with(|| {
            let mut all = Vec::new();
            for slot in self.views[view].slots.iter().copied().filter(|slot| self.table.slots[*slot as usize].usable) {
                let node = self.table.slots[slot as usize].node;
                self.work.spend(1 + node.taken.jobs.len() as u64);
                all.extend(node.taken.jobs.iter().filter_map(|id| {
                    let victim = &**state.job(*id)?;
                    Some(Victim {
                        job: victim,
                        slot,
                        how: state.preemption((job, partition), (victim, node), self.now)?,
                    })
                }));
            }
            all.sort_by_cached_key(|victim| {
                let tier =
                    victim.job.run.as_ref().and_then(|run| state.partition(&run.partition)).map(|one| one.tier());
                let rank = (state.qos_of(victim.job).map(|qos| qos.priority), tier);
                (
                    loses_work(&self.table, victim),
                    rank,
                    Reverse((victim.job.run.as_ref().map(|run| run.placed), victim.job.id)),
                )
            });
            all.into()
        });
        all.clone()
    }

    /// The nodes that a job gets if as few as may be of the first victims are gone, and those that it needs of them.
    fn fewest(&mut self, wanted: (usize, usize, TimeMs), victims: &[Victim<'a>]) -> Option<(Picked, Vec<Victim<'a>>)> {
        let mut count = 0;
        // The fewest that may do.
        let mut least = 0;
        let mut nodes = loop {
            if let Some(nodes) = self.pick_without(wanted, &victims[..count], None) {
                break nodes;
            }
            if count == victims.len() || self.work.is_over() {
                return None;
            }
            (least, count) = (count + 1, victims.len().min(4 * count + 1));
        };
        while least < count {
            let middle = least.midpoint(count);
            match self.pick_without(wanted, &victims[..middle], None) {
                Some(found) => (count, nodes) = (middle, found),
                None => least = middle + 1,
            }
        }

        let places: BTreeSet<usize> =
            nodes.iter().filter_map(|(slot, _)| self.views[wanted.0].place_of(*slot)).collect();
        let is_there =
            |victim: &Victim<'_>| self.views[wanted.0].place_of(victim.slot).is_some_and(|at| places.contains(&at));
        let mut needed: Vec<Victim<'a>> = victims[..count].iter().copied().filter(is_there).collect();
        let places: Vec<usize> = places.into_iter().collect();
        for at in (0..needed.len()).rev() {
            let spared = needed.remove(at);
            match self.pick_without(wanted, &needed, Some(&places)) {
                Some(found) => nodes = found,
                None => needed.insert(at, spared),
            }
        }
        Some((nodes, needed))
    }

    fn pick_without(
        &mut self,
        (view, shape, until): (usize, usize, TimeMs),
        victims: &[Victim<'a>],
        places: Option<&[usize]>,
    ) -> Option<Picked> {
        self.work.spend(victims.len() as u64);
        if self.work.is_over() {
            return None;
        }
        let mut gone = self.preemptions.gone.clone();
        victims.iter().for_each(|victim| gone.entry(victim.slot).or_default().extend(given(&self.table, victim)));
        let window = Window { from: self.now, until, gone: Some(&gone) };
        pick_in(&self.table, (&self.views[view], places), &self.shapes[shape], window, &mut self.work)
    }
}

/// What a victim gives back of a node. One that is suspended gives only its CPUs.
fn given(table: &crate::table::Table<'_>, victim: &Victim<'_>) -> Option<Release> {
    let node = table.slots[victim.slot as usize].node.id;
    let alloc = victim.job.run.as_ref()?.held().find(|alloc| alloc.node == node)?;
    let all = table.release(victim.job, victim.slot, alloc);
    let cpus = Share { cpus: all.share.cpus, ..Share::default() };
    Some(if victim.how.mode == PreemptMode::Suspend { Release { share: cpus, ..all } } else { all })
}

fn loses_work(table: &crate::table::Table<'_>, victim: &Victim<'_>) -> bool {
    let node = table.slots[victim.slot as usize].node;
    match victim.how.mode {
        PreemptMode::Suspend => false,
        PreemptMode::Checkpoint => table.state.why_unsavable(victim.job, &node.inventory).is_some(),
        _ => true,
    }
}
