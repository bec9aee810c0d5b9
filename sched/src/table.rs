//! The nodes in the order in which they are used, and what is free on them.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use gpun_core::{
    IndexSet, MemoryMib, NodeId, State, TimeMs,
    gpu::Lot,
    job::{GresAlloc, NodeAlloc},
    layout::GPU,
    node::{Liveness, Node},
};

use crate::{
    level::{Free, Level, Levels, Share},
    natural,
    request::{Request, most},
    shape::Shape,
    timeline::{Hold, NEVER, Release, Timeline, Window, whole},
    view::Peak,
};

/// A node of the plan.
#[derive(Debug, Clone)]
pub(crate) struct Slot<'a> {
    pub node: &'a Node,
    /// Takes jobs now.
    pub usable: bool,
    /// The place among all nodes by name.
    pub rank: u32,
    /// When its owner lends it again, if only that keeps it from taking jobs.
    pub opens: Option<TimeMs>,
    /// The first time for which room is kept on it.
    pub first_hold: TimeMs,
}

/// Numbers taken on one node by this plan too.
#[derive(Debug, Clone)]
struct Picked<'a> {
    cpus: IndexSet,
    gres: BTreeMap<&'a str, IndexSet>,
}

/// All nodes: lighter ones first, then by name.
#[derive(Clone)]
pub(crate) struct Table<'a> {
    pub state: &'a State,
    pub now: TimeMs,
    pub slots: Vec<Slot<'a>>,
    /// The sizes of GPUs that there are, ascending.
    pub gpu_sizes: Vec<MemoryMib>,
    /// Free now.
    pub free: Levels,
    /// What the jobs that this plan starts will give back, by slot.
    pub started: BTreeMap<u32, Vec<Release>>,
    /// The room that this plan keeps, by slot.
    pub holds: BTreeMap<u32, Vec<Hold>>,
    /// When any of that begins.
    pub hold_starts: BTreeSet<TimeMs>,
    /// The slots that their owners will lend again, and when.
    pub openings: Vec<(TimeMs, u32)>,
    /// Made when the first job does not fit.
    timeline: OnceCell<Rc<Timeline>>,
    by_id: Vec<u32>,
    picked: BTreeMap<u32, Picked<'a>>,
}

const NOWHERE: u32 = u32::MAX;

impl<'a> Table<'a> {
    pub fn new(state: &'a State, now: TimeMs) -> Self {
        Self::of(state, now, Node::takes_jobs, free_on)
    }

    /// The same nodes as if no job ran.
    pub fn idle(state: &'a State, usable: fn(&Node) -> bool) -> Self {
        Self::of(state, NEVER, usable, |slot| whole(slot.node))
    }

    fn of(state: &'a State, now: TimeMs, usable: fn(&Node) -> bool, free_on: fn(&Slot<'_>) -> Free<'static>) -> Self {
        let mut nodes: Vec<&Node> = state.nodes().map(|node| &**node).collect();
        nodes.sort_by(|a, b| natural::compare(&a.name, &b.name));
        let mut slots: Vec<Slot<'_>> = nodes
            .into_iter()
            .enumerate()
            .map(|(rank, node)| Slot {
                node,
                usable: usable(node),
                rank: rank as u32,
                opens: opens(node, now),
                first_hold: NEVER,
            })
            .collect();
        slots.sort_by_key(|slot| slot.node.inventory.weight);
        let highest = slots.iter().map(|slot| slot.node.id.0).max().unwrap_or(0);
        let mut by_id = vec![NOWHERE; highest as usize + 1];
        let mut free = Levels { gres_at: vec![0], ..Levels::default() };
        for (at, slot) in slots.iter().enumerate() {
            by_id[slot.node.id.0 as usize] = at as u32;
            let here = free_on(slot);
            free.nodes.push(here.level);
            free.gres.extend(here.gres.iter());
            free.gres_at.push(free.gres.len() as u32);
        }
        let gpus = slots.iter().flat_map(|slot| &slot.node.inventory.gpus);
        Self {
            gpu_sizes: gpus.filter_map(|gpu| gpu.memory).collect::<BTreeSet<_>>().into_iter().collect(),
            openings: (0..).zip(&slots).filter_map(|(at, slot)| Some((slot.opens?, at))).collect(),
            state,
            now,
            slots,
            free,
            started: BTreeMap::new(),
            holds: BTreeMap::new(),
            hold_starts: BTreeSet::new(),
            timeline: OnceCell::new(),
            by_id,
            picked: BTreeMap::new(),
        }
    }

    pub fn slot_of(&self, node: NodeId) -> Option<u32> {
        self.by_id.get(node.0 as usize).copied().filter(|slot| *slot != NOWHERE)
    }

    /// What running jobs give back.
    pub fn timeline(&self) -> &Rc<Timeline> {
        self.timeline.get_or_init(|| Rc::new(Timeline::new(self)))
    }

    /// The slots of a partition's nodes; all, where it names none.
    pub fn slots_of(&self, state: &State, names: Option<&[String]>) -> Vec<u32> {
        names.map_or_else(|| (0..self.slots.len() as u32).collect(), |names| self.slots_named(state, names))
    }

    /// The slots of these names that exist, ascending.
    pub fn slots_named(&self, state: &State, names: &[String]) -> Vec<u32> {
        let found = names.iter().filter_map(|name| self.slot_of(state.node_named(name)?.id));
        let mut slots: Vec<u32> = found.collect();
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// How many tasks of a request fit on a node; none where it takes no jobs or lacks what can't change.
    pub fn tasks_on(&self, shape: &Shape<'_>, slot: u32, window: Window<'_>, alone: bool) -> u32 {
        let node = self.slots[slot as usize].node;
        if !self.takes_jobs(slot, window.from) || !shape.admits(slot, node) {
            return 0;
        }
        let free = self.free_while(slot, window, |free| Peak::of(node, free).may_hold(&shape.least));
        free.map_or(0, |free| shape.request.tasks_on(node, &free.level, &free.gres, alone))
    }

    /// What a request takes of each node that was picked for it.
    pub fn shares(&self, request: &Request<'_>, picked: &[(u32, u32)], window: Window<'_>) -> Vec<Share> {
        let share = |(&(slot, tasks), of_total): (&(u32, u32), Vec<u32>)| {
            let node = self.slots[slot as usize].node;
            let gpus = request.gpus_of(tasks, &of_total);
            let cpus = request.cpus_for(node, tasks, gpus);
            let gres = request
                .has_gres()
                .then(|| request.gres_split(node, &self.free_in(slot, window).gres, tasks, &of_total));
            Share {
                cpus,
                jobs: 1,
                memory: request.memory_for(node, cpus, gpus),
                gres: gres.flatten().unwrap_or_default(),
            }
        };
        picked.iter().zip(self.spread_total(request, picked, window)).map(share).collect()
    }

    /// How resources of the whole job are spread over its nodes: one of each kind everywhere, then lighter nodes are filled first.
    /// Less than what is asked for where the nodes do not have it.
    pub fn spread_total(&self, request: &Request<'_>, picked: &[(u32, u32)], window: Window<'_>) -> Vec<Vec<u32>> {
        let mut spread: Vec<Vec<u32>> = picked.iter().map(|_| request.of_total_least(false)).collect();
        if request.gres_total.is_empty() {
            return spread;
        }
        let mut order: Vec<usize> = (0..picked.len()).collect();
        order.sort_by_key(|at| picked[*at].0);
        for (kind, one) in request.gres_total.iter().enumerate() {
            let given = spread.iter().fold(0, |sum: u32, counts| sum.saturating_add(counts[kind]));
            let mut missing = one.count.saturating_sub(given);
            for at in &order {
                let (slot, tasks) = picked[*at];
                let node = self.slots[slot as usize].node;
                let free = self.free_in(slot, window);
                let has = spread[*at][kind];
                let mut tried = spread[*at].clone();
                // More of it never takes less room.
                let more = most(1, missing.min(u32::MAX - has), &mut |more: u32| {
                    tried[kind] = has + more;
                    request.has_room(node, &free.level, &free.gres, tasks, &tried)
                });
                spread[*at][kind] += more.unwrap_or(0);
                missing -= more.unwrap_or(0);
            }
        }
        spread
    }

    fn picked(&mut self, slot: u32) -> &mut Picked<'a> {
        let node = self.slots[slot as usize].node;
        self.picked.entry(slot).or_insert_with(|| Picked {
            cpus: node.taken.cpus.clone(),
            gres: node.inventory.gres.iter().map(|gres| (gres.name.as_str(), node.gres_busy(&gres.name))).collect(),
        })
    }

    /// Gives a job its share: lowest CPU numbers and lowest devices first.
    pub fn allocate(&mut self, slot: u32, tasks: u32, share: &Share) -> NodeAlloc {
        let node = self.slots[slot as usize].node;
        let picked = self.picked(slot);
        let cpus = lowest_free(0, node.inventory.cpus, &picked.cpus, share.cpus);
        picked.cpus.insert_all(&cpus);
        let mut gres: Vec<GresAlloc> = Vec::new();
        for (lot, count) in node.inventory.lots().into_iter().zip(&share.gres).filter(|(_, count)| **count > 0) {
            let taken = picked.gres.entry(&lot.of.name).or_default();
            let indexes = lowest_free(lot.from, lot.end(), taken, *count);
            taken.insert_all(&indexes);
            match gres
                .last_mut()
                .filter(|last| lot.gpu.is_some() && (&last.name, &last.kind) == (&lot.of.name, &lot.of.kind))
            {
                Some(last) => last.indexes.insert_all(&indexes),
                None => gres.push(GresAlloc { name: lot.of.name.clone(), kind: lot.of.kind.clone(), indexes }),
            }
        }
        NodeAlloc { node: node.id, cpus, memory: MemoryMib(share.memory), tasks, gres }
    }

    /// Gives a share to a job that starts now.
    pub fn start(&mut self, slot: u32, share: Share, end: TimeMs) {
        self.free.take(slot, &share);
        self.started.entry(slot).or_default().push(Release { end, share, is_leaving: false });
    }

    /// Keeps those of these CPUs that are free for the suspended job that has lent them.
    pub fn keep_cpus(&mut self, slot: u32, cpus: &IndexSet) {
        let (picked, mut kept) = (self.picked(slot), cpus.clone());
        kept.remove_all(&picked.cpus);
        picked.cpus.insert_all(&kept);
        self.free.take(slot, &Share { cpus: kept.len() as u32, ..Share::default() });
    }

    /// Keeps room like this on another node.
    pub fn keep(&mut self, slot: u32, alloc: &NodeAlloc) {
        let node = self.slots[slot as usize].node;
        let mut missing = alloc.gpus();
        let free = self.free.of(slot).gres.into_owned();
        let take = |(lot, free): (Lot<'_>, u32)| {
            let here = if lot.of.name == GPU { free.min(missing) } else { 0 };
            missing -= here;
            here
        };
        let gres = node.inventory.lots().into_iter().zip(free).map(take).collect();
        self.free.take(slot, &Share { cpus: alloc.cpus.len() as u32, jobs: 1, memory: alloc.memory.0, gres });
    }
}

fn opens(node: &Node, now: TimeMs) -> Option<TimeMs> {
    let taken = node.inventory.taken_back.as_deref().filter(|taken| taken.gpus.is_empty())?;
    taken.until.filter(|until| *until > now && node.liveness == Liveness::Up && node.drain.is_none())
}

fn free_on(slot: &Slot<'_>) -> Free<'static> {
    let node = slot.node;
    let level = Level { cpus: node.cpus_free(), memory: node.memory_free().0, jobs: node.taken.jobs.len() as u32 };
    Free { level: if slot.usable { level } else { Level::default() }, gres: gres_free(node).into() }
}

fn gres_free<'a>(node: &'a Node) -> Vec<u32> {
    let mut busy = BTreeMap::new();
    let free = |lot: Lot<'a>| {
        let busy = busy.entry(&lot.of.name).or_insert_with(|| node.gres_busy(&lot.of.name));
        lot.count.saturating_sub(busy.count_between(lot.from, lot.end()) as u32)
    };
    node.inventory.lots().into_iter().map(free).collect()
}

pub(crate) fn share_of(node: &Node, alloc: &NodeAlloc) -> Share {
    let lots = if alloc.gres.is_empty() { Vec::new() } else { node.inventory.lots() };
    let mut withheld = BTreeMap::new();
    let gres = lots.into_iter().map(|lot| {
        // What is withheld meanwhile is not free when the job ends.
        let withheld = withheld.entry(&lot.of.name).or_insert_with(|| node.gres_withheld(&lot.of.name));
        let within = |set: &IndexSet| set.count_between(lot.from, lot.end());
        let mine = alloc.gres.iter().filter(|gres| gres.name == lot.of.name);
        mine.map(|gres| within(&gres.indexes) - within(&withheld.common(&gres.indexes))).sum::<u64>() as u32
    });
    Share { cpus: alloc.cpus.len() as u32, jobs: 1, memory: alloc.memory.0, gres: gres.collect() }
}

/// The `count` lowest numbers from `from` to before `end` that are not taken.
fn lowest_free(from: u32, end: u32, taken: &IndexSet, count: u32) -> IndexSet {
    let mut ranges = Vec::new();
    let mut missing = count;
    let mut next = from;
    let mut give = |from: u32, to: u32, missing: &mut u32| {
        let last = to.min(from.saturating_add(*missing));
        if from < last {
            *missing -= last - from;
            ranges.extend(gpun_core::index_set::Range::new(from, last - 1, 1));
        }
    };
    for range in taken.ranges() {
        if missing == 0 {
            break;
        }
        if range.last < from || range.first >= end {
            continue;
        }
        if range.step == 1 || range.first == range.last {
            give(next, range.first.min(end), &mut missing);
            next = next.max(range.last.saturating_add(1));
        } else {
            for number in (range.first..=range.last).step_by(range.step as usize) {
                give(next, number.min(end), &mut missing);
                next = next.max(number.saturating_add(1));
            }
        }
    }
    give(next, end, &mut missing);
    IndexSet::from_ranges(ranges)
}
