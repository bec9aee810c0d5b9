//! Room is kept for a job that does not fit now, at the first time at which it will. Later jobs start only around that.

use std::{collections::BTreeMap, ops::Range};

use gpun_core::{
    NodeId, TimeMs,
    accounting::QosFlag,
    job::{Job, Reason},
};

use crate::{
    Verdict,
    pick::{Picked, pick_in},
    planner::{Planner, sets_of},
    shape::Never,
    table::Table,
    timeline::{Hold, NEVER, Window, end_with},
};

/// A start is promised to a job that has waited so long, in seconds. Until then one of a higher priority may still come.
const PROMISE_AFTER_S: u64 = 60;

/// So many times are tried for a heterogeneous job.
const ROUNDS_MAX: usize = 16;

/// When and where a job fits.
struct Start {
    at: TimeMs,
    part: usize,
    shape: usize,
    nodes: Picked,
}

/// The nodes on which some of a job fits.
#[derive(Default)]
struct Candidates {
    /// Tasks by the place in the view.
    tasks: BTreeMap<usize, u32>,
    /// How many nodes there are for each number of tasks.
    counts: BTreeMap<u32, u32>,
}

impl Candidates {
    fn set(&mut self, place: usize, tasks: u32) {
        let before = if tasks > 0 { self.tasks.insert(place, tasks) } else { self.tasks.remove(&place) };
        if let Some(count) = before.and_then(|before| self.counts.get_mut(&before)) {
            *count -= 1;
        }
        *self.counts.entry(tasks).or_default() += u32::from(tasks > 0);
    }

    /// Most tasks on so many nodes.
    fn tasks_on(&self, mut nodes: u32) -> u64 {
        let take = |(tasks, count): (&u32, &u32)| {
            let count = nodes.min(*count);
            nodes -= count;
            u64::from(*tasks) * u64::from(count)
        };
        self.counts.iter().rev().map(take).fold(0, u64::saturating_add)
    }
}

impl<'a> Planner<'a> {
    /// Keeps room for a job that does not fit now, or says why it never will.
    pub(crate) fn keep_room(&mut self, job: &'a Job, open: &[usize]) {
        let (mut best, mut never): (Option<Start>, _) = (None, None);
        let mut has_nodes = false;
        let may_hold = !self.state.qos_of(job).is_some_and(|qos| qos.has(QosFlag::NoReserve));
        for part in open.iter().copied() {
            let view = self.view_of(part);
            if self.is_full(part) {
                never = never.or(self.named_unavailable(job, part, view).then_some(Never::NamedNodesUnavailable));
                continue;
            }
            for set in sets_of(job) {
                let shape = self.shape_preferring(job, part, view, (&[], None, false), set);
                let why = self.why_never(view, shape);
                never = never.or(why);
                has_nodes |= why.is_none();
                // Its nodes may be reserved, or taken back, only for a while.
                let may_come = self.shapes[shape].request.closed != 0 || !self.table.openings.is_empty();
                let tries = &mut self.parts[part].tries[usize::from(why.is_some())];
                if !may_hold || (why.is_some() && (!may_come || *tries >= self.limits.reservations_max)) {
                    continue;
                }
                let is_first = *tries == 0 && why.is_none();
                *tries += 1;
                let latest = if is_first { NEVER } else { self.now.plus_s(self.limits.window_s) };
                let known = best.as_ref().map(|best| best.at).or(self.room_of.get(&job.id).copied());
                best = self.first_start(job, part, shape, self.now..known.unwrap_or(NEVER).min(latest)).or(best);
            }
        }
        if self.work.is_over() {
            return;
        }
        let is_on_lab = open.iter().any(|part| self.parts[*part].lab.is_some());
        let why = never.filter(|_| !has_nodes).map(|why| self.never(job, why));
        let Some(start) = best else {
            let is_first = open.iter().all(|part| !self.plan.blocked.contains_key(&self.parts[*part].partition.name));
            match (why, self.room_of.get(&job.id).copied().zip(open.first())) {
                _ if is_on_lab => {}
                (Some(why), _) => self.judge(job, why),
                // The room that is kept for it already is the earliest.
                (None, Some((at, part))) => drop(self.stand_in_line(job, *part, Some(at))),
                (None, None) if has_nodes && is_first => self.judge(job, Verdict::of(Reason::Resources)),
                (None, None) => {}
            }
            return;
        };
        let planned_nodes = self.hold_for(job, &start);
        self.room_of.insert(job.id, start.at);
        let verdict = match why {
            Some(why) => why,
            None if is_on_lab => Verdict::of(Reason::Resources),
            None => self.stand_in_line(job, start.part, Some(start.at)),
        };
        self.plan.verdicts.remove(&job.id);
        self.judge(job, Verdict { start_estimate: Some(start.at), planned_nodes, ..verdict });
    }

    /// Keeps room for all components of a job from the same time on, each in the first of its partitions. False if none was found.
    pub(crate) fn keep_room_together(&mut self, components: &[(&'a Job, usize)]) -> bool {
        let Some(&(leader, first)) = components.first().filter(|(_, part)| !self.is_full(*part)) else { return false };
        let mut at = self.now;
        'rounds: for _ in 0..ROUNDS_MAX {
            let (before, mut nodes) = (self.table.clone(), Vec::new());
            for &(job, part) in components {
                let view = self.view_of(part);
                let shape = self.shape_preferring(job, part, view, (&[], None, false), sets_of(job).next().flatten());
                let found =
                    self.why_never(view, shape).is_none().then(|| self.first_start(job, part, shape, at..NEVER));
                match found.flatten() {
                    Some(start) if start.at == at => nodes.push(self.hold_for(job, &start)),
                    later => {
                        self.table = before;
                        let Some(later) = later else { return false };
                        at = later.at;
                        continue 'rounds;
                    }
                }
            }
            self.parts[first].tries[0] += 1;
            let verdict = Verdict { start_estimate: Some(at), ..self.stand_in_line(leader, first, Some(at)) };
            for ((job, _), planned_nodes) in components.iter().zip(nodes) {
                self.judge(job, Verdict { planned_nodes, ..verdict.clone() });
            }
            return true;
        }
        false
    }

    fn hold_for(&mut self, job: &Job, start: &Start) -> Vec<NodeId> {
        self.hold(start.shape, &start.nodes, Window::new(start.at, end_with(job, job.time_limit, start.at)))
    }

    /// True if no more room is kept in a partition.
    pub(crate) fn is_full(&self, part: usize) -> bool {
        let part = &self.parts[part];
        part.tries[0] >= if part.lab.is_some() { 1 } else { self.limits.reservations_max.max(1) }
    }

    /// Keeps room on the nodes that were picked, and returns them.
    pub(crate) fn hold(&mut self, shape: usize, nodes: &Picked, window: Window<'_>) -> Vec<NodeId> {
        let shares = self.table.shares(&self.shapes[shape].request, nodes, window);
        for ((slot, _), share) in nodes.iter().zip(shares) {
            self.table.hold(*slot, Hold { start: window.from, end: window.until, share });
        }
        nodes.iter().map(|(slot, _)| self.table.slots[*slot as usize].node.id).collect()
    }

    /// The first job of a partition waits for resources, and the others for that one.
    pub(crate) fn stand_in_line(&mut self, job: &Job, part: usize, room_from: Option<TimeMs>) -> Verdict {
        room_from.into_iter().for_each(|at| self.promise(job, part, at));
        match *self.plan.blocked.entry(self.parts[part].partition.name.clone()).or_insert(job.id) {
            first if first == job.id => Verdict::of(Reason::Resources),
            first => Verdict { behind: Some(first), ..Verdict::of(Reason::Priority) },
        }
    }

    /// Promises a start that depends on running jobs alone: no job that waits before this one could use its nodes.
    fn promise(&mut self, job: &Job, part: usize, at: TimeMs) {
        let view = self.view_of(part);
        if self.contested.contains(&view) {
            return;
        }
        let shares =
            |other: &usize| self.views[*other].slots.iter().any(|slot| self.views[view].place_of(*slot).is_some());
        let is_first = !self.contested.iter().any(shares);
        self.contested.push(view);
        if is_first && job.eligible.is_some_and(|since| self.now.since_s(since) >= PROMISE_AFTER_S) {
            self.plan.promises.insert(job.id, at);
        }
    }

    /// Finds the first time within a span at which a job fits for as long as it may run.
    ///
    /// A node is looked at again only when something ends on it, and nodes are picked only when there are enough.
    fn first_start(&mut self, job: &'a Job, part: usize, shape: usize, within: Range<TimeMs>) -> Option<Start> {
        let view = self.view_of(part);
        // Which reservations are in its way depends on the time.
        let shape = self.shape_for(view, crate::request::Request { closed: 0, ..self.shapes[shape].request });
        let (table, view, wanted) = (&self.table, &self.views[view], &self.shapes[shape]);
        let request = &wanted.request;
        let is_single = request.may_be_one_node() && request.needs_one_node();
        let least = if is_single { request.tasks_on_one() } else { request.tasks_least() };
        let bound = request.bound(least);

        let mut others: Vec<(TimeMs, u32)> = table.new_moments().chain(self.reserved.ends()).collect();
        others.retain(|(at, _)| within.start < *at && *at < within.end);
        others.sort_unstable();
        let moments = table.timeline().moments.iter().skip_while(|moment| moment.at <= within.start);
        let moments = moments.take_while(|moment| moment.at < within.end);
        let mut moments = moments.filter(|moment| moment.peak.may_hold(&bound)).peekable();
        let mut others = others.into_iter().peekable();

        let (mut at, mut candidates, mut changed) = (within.start, Candidates::default(), Vec::new());
        // Only for the present there is a tree that finds the nodes with room.
        changed.extend((0..view.slots.len()).filter(|_| at > self.now));
        while let Some((place, ())) = view.find(changed.last().map_or(0, |last| last + 1), &bound, |_| Some(())) {
            changed.push(place);
        }
        while !self.work.is_over() {
            let window = Window::new(at, end_with(job, job.time_limit, at));
            let test = |place: usize| {
                let tasks = table.tasks_on(wanted, view.slots[place], window, is_single);
                if tasks >= least && self.reserved.is_open(table, job, view.slots[place], at) { tasks } else { 0 }
            };
            self.work.spend(changed.len() as u64);
            let mut has_more = false;
            for place in changed.drain(..) {
                let tasks = test(place);
                has_more |= tasks > 0;
                candidates.set(place, tasks);
            }
            let is_enough = |candidates: &Candidates| {
                candidates.tasks.len() >= request.nodes_min as usize
                    && candidates.tasks_on(request.nodes_max) >= u64::from(request.tasks.unwrap_or(0))
            };
            if has_more && is_enough(&candidates) {
                // What was free for an earlier start may be kept or closed before this one ends.
                let mut places: Vec<usize> = candidates.tasks.keys().copied().collect();
                self.work.spend(places.len() as u64);
                places.iter().for_each(|place| candidates.set(*place, test(*place)));
                places.retain(|place| candidates.tasks.contains_key(place));
                let is_named =
                    |slot: &u32| view.place_of(*slot).is_some_and(|place| candidates.tasks.contains_key(&place));
                if wanted.required.iter().all(is_named)
                    && let Some(nodes) = pick_in(table, (view, Some(&places)), wanted, window, &mut self.work)
                {
                    return self.state.own_reservation(job, at).is_ok().then_some(Start { at, part, shape, nodes });
                }
            }
            at = moments.peek().map(|moment| moment.at).into_iter().chain(others.peek().map(|(at, _)| *at)).min()?;
            let ended = std::iter::from_fn(|| moments.next_if(|moment| moment.at == at)).map(|moment| moment.slot);
            let besides = std::iter::from_fn(|| others.next_if(|(other, _)| *other == at)).map(|(_, slot)| slot);
            changed.extend(ended.chain(besides).filter_map(|slot| view.place_of(slot)));
            changed.sort_unstable();
            changed.dedup();
        }
        None
    }

    /// Why a request fits on no nodes that are open to it now, however long it waits.
    fn why_never(&mut self, view: usize, shape: usize) -> Option<Never> {
        if let Some(known) = self.shapes[shape].never {
            return known;
        }
        let (all, wanted) = ((&self.views[view], None), &self.shapes[shape]);
        let never = if pick_in(&self.table, all, wanted, Window::AT_REST, &mut self.work).is_some() {
            None
        } else if wanted.required.iter().any(|slot| !self.table.slots[*slot as usize].usable) {
            Some(Never::NamedNodesUnavailable)
        } else {
            let whole = self.in_service.get_or_insert_with(|| Table::idle(self.state, |_| true));
            let fits = pick_in(whole, all, wanted, Window::AT_REST, &mut self.work).is_some();
            Some(if fits { Never::NodesUnavailable } else { Never::Impossible })
        };
        self.shapes[shape].never = Some(never).filter(|_| !self.work.is_over());
        never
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
}
