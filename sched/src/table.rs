//! The plan's working copy of the nodes, in the order in which they are used, with their free resources.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    rc::Rc,
};

use gpun_core::{
    IndexSet, MemoryMib, NodeId, State, TimeMs,
    capacity::Capacity,
    demand::{NodeRole, greatest_where},
    index_set::Range,
    job::{GresAlloc, NodeAlloc},
    layout::GPU,
    name_order,
    node::{Liveness, Node},
    node_search::{COVER_STEPS_MAX, Candidate, JobPart, find_cover},
    tenant::Tenant,
};

use crate::{
    cpus,
    level::{FreeLevel, FreeResources, FreeTable, NodeShare},
    pick::NodeTasks,
    request::ResourceRequest,
    shape::JobShape,
    switches::SwitchTrees,
    timeline::{ExpectedRelease, NEVER, PlannedUse, TimeWindow, Timeline, all_resources},
    view::MaxFree,
};

/// A node in the table.
#[derive(Debug, Clone)]
pub(crate) struct NodeSlot<'a> {
    pub node: &'a Node,
    /// The node accepts jobs now.
    pub usable: bool,
    /// The position in natural name order: `n2` comes before `n10`.
    pub rank: u32,
    /// When the owner lends the node again, if nothing else keeps it from accepting jobs.
    pub opens: Option<TimeMs>,
    /// The start of the node's earliest planned use.
    pub first_planned: TimeMs,
    /// See [`cpus::stranded`].
    pub stranded_cpus: u32,
}

/// The CPUs and devices of a node that are taken, including those that this plan has allocated.
#[derive(Debug, Clone)]
struct TakenIndexes<'a> {
    cpus: IndexSet,
    gres: BTreeMap<&'a str, IndexSet>,
}

/// All nodes, sorted by weight and then by name.
#[derive(Clone)]
pub(crate) struct NodeTable<'a> {
    pub state: &'a State,
    pub now: TimeMs,
    pub slots: Vec<NodeSlot<'a>>,
    /// The distinct memory sizes of all GPUs, ascending.
    pub gpu_sizes: Vec<MemoryMib>,
    /// The resources that are free now, after this plan's starts.
    pub free: FreeTable,
    /// The resources that the jobs started by this plan will free, by slot.
    pub started: BTreeMap<u32, Vec<ExpectedRelease>>,
    /// The planned uses for reserved starts, by slot.
    pub planned: BTreeMap<u32, Vec<PlannedUse>>,
    /// The start times of all planned uses.
    pub planned_starts: BTreeSet<TimeMs>,
    /// The slots that their owners will lend again, and when.
    pub openings: Vec<(TimeMs, u32)>,
    /// Some partition limits the CPUs that its jobs hold on a node.
    pub has_partition_cpus: bool,
    /// Some job has `--exclusive=user`.
    pub has_exclusive_users: bool,
    /// The jobs for which room on their home node is set aside, by slot.
    pub returning: BTreeMap<u32, Vec<Tenant>>,
    /// Built when the first job gets several nodes.
    switches: OnceCell<Rc<SwitchTrees>>,
    /// Built at first use, which is usually when the first job does not fit.
    timeline: OnceCell<Rc<Timeline>>,
    /// The slot of each node id, or [`NO_SLOT`].
    by_id: Vec<u32>,
    taken: BTreeMap<u32, TakenIndexes<'a>>,
}

const NO_SLOT: u32 = u32::MAX;

impl<'a> NodeTable<'a> {
    pub(crate) fn new(state: &'a State, now: TimeMs) -> Self {
        Self::build(state, now, Node::takes_jobs, free_on)
    }

    /// Builds a table as if no job ran, in which `usable` decides which nodes accept jobs.
    pub(crate) fn idle(state: &'a State, usable: fn(&Node) -> bool) -> Self {
        Self::build(state, NEVER, usable, |slot| all_resources(slot.node))
    }

    fn build(
        state: &'a State,
        now: TimeMs,
        usable: fn(&Node) -> bool,
        free_on: fn(&NodeSlot<'_>) -> FreeResources<'static>,
    ) -> Self {
        let mut nodes: Vec<&Node> = state.nodes().map(|node| &**node).collect();
        nodes.sort_by(|a, b| name_order::compare(&a.name, &b.name));
        let cpu_unit = state.settings().cpu_unit;
        let mut slots: Vec<NodeSlot<'_>> = nodes
            .into_iter()
            .enumerate()
            .map(|(rank, node)| NodeSlot {
                node,
                usable: usable(node),
                rank: rank as u32,
                opens: reopening_time(node, now),
                first_planned: NEVER,
                stranded_cpus: cpus::stranded(&node.inventory, cpu_unit, &node.taken.cpus),
            })
            .collect();
        // The sort is stable, so nodes of equal weight stay in the order of their names.
        slots.sort_by_key(|slot| slot.node.inventory.weight);
        let highest = slots.iter().map(|slot| slot.node.id.0).max().unwrap_or(0);
        let mut by_id = vec![NO_SLOT; highest as usize + 1];
        let mut free = FreeTable { gres_at: vec![0], ..FreeTable::default() };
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
            planned: BTreeMap::new(),
            planned_starts: BTreeSet::new(),
            has_partition_cpus: state.partitions().any(|partition| partition.max_cpus_per_node.is_some()),
            has_exclusive_users: state.has_exclusive_users(),
            returning: BTreeMap::new(),
            switches: OnceCell::new(),
            timeline: OnceCell::new(),
            by_id,
            taken: BTreeMap::new(),
        }
    }

    pub(crate) fn node(&self, slot: u32) -> &'a Node {
        self.slots[slot as usize].node
    }

    pub(crate) fn is_usable(&self, slot: u32) -> bool {
        self.slots[slot as usize].usable
    }

    pub(crate) fn slot_of(&self, node: NodeId) -> Option<u32> {
        self.by_id.get(node.0 as usize).copied().filter(|slot| *slot != NO_SLOT)
    }

    pub(crate) fn timeline(&self) -> &Rc<Timeline> {
        self.timeline.get_or_init(|| Rc::new(Timeline::new(self)))
    }

    /// Returns `None` if the cluster describes no switches.
    pub(crate) fn switches(&self) -> Option<&SwitchTrees> {
        if self.state.settings().switches.is_empty() {
            return None;
        }
        Some(self.switches.get_or_init(|| Rc::new(SwitchTrees::new(self))).as_ref())
    }

    /// Returns the slots of a partition's nodes, ascending. `None` means all nodes.
    pub(crate) fn slots_of(&self, state: &State, names: Option<&[String]>) -> Vec<u32> {
        match names {
            Some(names) => self.slots_named(state, names),
            None => (0..self.slots.len() as u32).collect(),
        }
    }

    /// Returns the slots of the nodes with these names, ascending. Unknown names are ignored.
    pub(crate) fn slots_named(&self, state: &State, names: &[String]) -> Vec<u32> {
        let found = names.iter().filter_map(|name| self.slot_of(state.node_named(name)?.id));
        let mut slots: Vec<u32> = found.collect();
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// Returns how many tasks of a shape fit on a node throughout a window.
    pub(crate) fn tasks_on(&self, shape: &JobShape<'_>, slot: u32, window: TimeWindow<'_>, role: NodeRole) -> u32 {
        let node = self.node(slot);
        if !self.takes_jobs(slot, window.from) || !shape.admits(slot, node) {
            return 0;
        }
        let Some(mut free) = self.free_while(slot, window, |free| MaxFree::of(node, free).may_hold(&shape.least))
        else {
            return 0;
        };
        if self.is_excluded(shape.request.tenant, slot, window) {
            return 0;
        }
        self.keep_within_partition(&shape.request, slot, window, &mut free);
        shape.request.tasks_on(node, &free, role)
    }

    /// Lowers the free CPUs to those that the request's partition may still hold on a node.
    pub(crate) fn keep_within_partition(
        &self,
        request: &ResourceRequest<'_>,
        slot: u32,
        window: TimeWindow<'_>,
        free: &mut FreeResources<'_>,
    ) {
        if let Some(limit) = request.partition_cpus {
            free.level.cpus = free.level.cpus.min(self.cpus_within(limit, slot, window));
        }
    }

    /// Returns the resources that a request takes on each of its picked nodes.
    pub(crate) fn shares(
        &self,
        request: &ResourceRequest<'_>,
        picked: &[NodeTasks],
        window: TimeWindow<'_>,
    ) -> Vec<NodeShare> {
        let demand = &request.demand;
        let mut shares = Vec::with_capacity(picked.len());
        for (&NodeTasks { slot, tasks }, of_total) in
            picked.iter().zip(self.distribute_gres_total(request, picked, window))
        {
            let node = &self.node(slot).inventory;
            let cpus = demand.cpus_for(node, tasks, demand.gpus_asked(tasks, &of_total));
            let gres = if demand.has_gres() {
                self.choose_gres(slot, cpus, window, |free| demand.gres_split(node, free, tasks, &of_total))
            } else {
                Vec::new()
            };
            let memory = demand.memory_with_gres(node, cpus, node.gpus_among(&gres), &gres);
            let counts_for = request.partition_cpus;
            shares.push(NodeShare { cpus, jobs: 1, memory, gres, counts_for, tenant: request.tenant });
        }
        shares
    }

    /// Returns a count for each of the node's lots. `split_of` chooses among the resources that it is given. A job that
    /// starts now prefers GPUs on a socket that has its `cpu_count` CPUs free.
    fn choose_gres(
        &self,
        slot: u32,
        cpu_count: u32,
        window: TimeWindow<'_>,
        split_of: impl Fn(&[u32]) -> Option<Vec<u32>>,
    ) -> Vec<u32> {
        let node = self.node(slot);
        let free = self.free_in(slot, window).gres;
        let split = split_of(&free).unwrap_or_default();
        if window.from > self.now || window.gone.is_some() {
            return split;
        }
        let taken = self.taken_cpus(slot);
        let demand = cpus::CpuDemand { unit: self.state.settings().cpu_unit, taken, cpus: cpu_count };
        cpus::gpus_beside_free_cpus(&node.inventory, demand, &split, &free, split_of).unwrap_or(split)
    }

    /// Distributes the generic resources that a job asks for in total, and returns a count of each for each node. The
    /// sum falls short if the nodes have too few.
    pub(crate) fn distribute_gres_total(
        &self,
        request: &ResourceRequest<'_>,
        picked: &[NodeTasks],
        window: TimeWindow<'_>,
    ) -> Vec<Vec<u32>> {
        let counts = self.fill_with_gres_total(request, picked, window);
        if request.demand.gres_total.len() < 2 || request.demand.is_total_met_by(&counts) {
            return counts;
        }
        self.search_gres_total(request, picked, window).unwrap_or(counts)
    }

    /// Distributes several totals where the first has left too little room for the others on some node.
    fn search_gres_total(
        &self,
        request: &ResourceRequest<'_>,
        picked: &[NodeTasks],
        window: TimeWindow<'_>,
    ) -> Option<Vec<Vec<u32>>> {
        let mut candidates = Vec::new();
        for &NodeTasks { slot, tasks } in picked {
            let parts = self.parts_on(request, slot, tasks..=tasks, window);
            candidates.push(Candidate { parts, is_required: true });
        }
        let needed = request.demand.whole_job(0);
        let mut steps_left = COVER_STEPS_MAX;
        let mut parts = find_cover(&candidates, 0..=picked.len(), &needed, &mut steps_left)?;
        // The parts are as large as possible. Each node keeps its least, and lighter nodes keep the rest.
        parts.sort_by_key(|(index, _)| picked[*index].slot);
        let mut counts = least_of_total(request, picked);
        for (entry, wanted) in needed.gres.iter().enumerate() {
            let mut missing = wanted.saturating_sub(sum_of_entry(&counts, entry));
            for (index, part) in &parts {
                let extra = missing.min(part.gres[entry].saturating_sub(counts[*index][entry]));
                counts[*index][entry] += extra;
                missing -= extra;
            }
        }
        Some(counts)
    }

    /// Returns the quick form of [`Self::distribute_gres_total`]: every node gets its least, and then lighter nodes
    /// are filled first, with one entry after the other.
    pub(crate) fn fill_with_gres_total(
        &self,
        request: &ResourceRequest<'_>,
        picked: &[NodeTasks],
        window: TimeWindow<'_>,
    ) -> Vec<Vec<u32>> {
        if request.demand.gres_total.is_empty() {
            return vec![Vec::new(); picked.len()];
        }
        let mut counts = least_of_total(request, picked);
        let mut lightest_first: Vec<usize> = (0..picked.len()).collect();
        lightest_first.sort_by_key(|&index| picked[index].slot);
        for (kind, wanted) in request.demand.gres_total.iter().enumerate() {
            let mut missing = wanted.count.saturating_sub(sum_of_entry(&counts, kind));
            for &index in &lightest_first {
                let NodeTasks { slot, tasks } = picked[index];
                let mut free = self.free_in(slot, window);
                self.keep_within_partition(request, slot, window, &mut free);
                let current = counts[index][kind];
                let mut trial = counts[index].clone();
                // Bisection works because more devices never need fewer CPUs or less memory.
                let extra = greatest_where(1, missing.min(u32::MAX - current), |extra| {
                    trial[kind] = current + extra;
                    request.demand.has_room(&self.node(slot).inventory, free.room(), tasks, &trial)
                });
                let extra = extra.unwrap_or(0);
                counts[index][kind] += extra;
                missing -= extra;
            }
        }
        counts
    }

    /// Returns what a candidate can hold of a request throughout a window.
    pub(crate) fn capacity_of(
        &self,
        request: &ResourceRequest<'_>,
        node: NodeTasks,
        window: TimeWindow<'_>,
    ) -> Capacity {
        let mut free = self.free_in(node.slot, window);
        self.keep_within_partition(request, node.slot, window, &mut free);
        let gres = request.demand.total_gres_in(&self.node(node.slot).inventory, free.room());
        Capacity { tasks: node.tasks.into(), gres: gres.into() }
    }

    /// Returns the largest parts of a request that a node can hold throughout a window.
    pub(crate) fn parts_on(
        &self,
        request: &ResourceRequest<'_>,
        slot: u32,
        tasks: RangeInclusive<u32>,
        window: TimeWindow<'_>,
    ) -> Vec<JobPart> {
        let mut free = self.free_in(slot, window);
        self.keep_within_partition(request, slot, window, &mut free);
        request.demand.parts_in(&self.node(slot).inventory, free.room(), tasks)
    }

    fn taken_on(&mut self, slot: u32) -> &mut TakenIndexes<'a> {
        let node = self.node(slot);
        self.taken.entry(slot).or_insert_with(|| TakenIndexes {
            cpus: node.taken.cpus.clone(),
            gres: node.inventory.gres.iter().map(|gres| (gres.name.as_str(), node.gres_busy(&gres.name))).collect(),
        })
    }

    fn taken_cpus(&self, slot: u32) -> &IndexSet {
        self.taken.get(&slot).map_or(&self.node(slot).taken.cpus, |taken| &taken.cpus)
    }

    fn choose_cpus(&self, slot: u32, share: &NodeShare) -> IndexSet {
        let inventory = &self.node(slot).inventory;
        let unit = self.state.settings().cpu_unit;
        if !cpus::has_structure(inventory, unit) {
            return lowest_free(0, inventory.cpus, self.taken_cpus(slot), share.cpus);
        }
        let lots = if share.gres.is_empty() { Vec::new() } else { inventory.lots() };
        let gpus = lots.iter().zip(&share.gres).filter(|(_, count)| **count > 0).filter_map(|(lot, _)| lot.gpu);
        cpus::choose(inventory, unit, self.taken_cpus(slot), share.cpus, &gpus.collect())
    }

    /// Returns the number of CPUs that [`Self::allocate`] would give a share now, or the share's own if that is more.
    pub(crate) fn cpus_with_surplus(&self, slot: u32, share: &NodeShare) -> u32 {
        if self.node(slot).inventory.cpu_surplus_max(self.state.settings().cpu_unit) == 0 {
            return share.cpus;
        }
        share.cpus.max(self.choose_cpus(slot, share).len() as u32)
    }

    /// Chooses the devices for a share, lowest indices first, and the CPUs that are closest to them. Marks both as
    /// taken. The share grows if whole cores or sockets have more CPUs than it.
    pub(crate) fn allocate(&mut self, slot: u32, tasks: u32, share: &mut NodeShare) -> NodeAlloc {
        let node = self.node(slot);
        let cpus = self.choose_cpus(slot, share);
        share.cpus = cpus.len() as u32;
        let taken = self.taken_on(slot);
        taken.cpus.insert_all(&cpus);
        let mut gres: Vec<GresAlloc> = Vec::new();
        for (lot, &count) in node.inventory.lots().into_iter().zip(&share.gres) {
            if count == 0 {
                continue;
            }
            let taken_devices = taken.gres.entry(&lot.of.name).or_default();
            let indexes = lowest_free(lot.from, lot.end(), taken_devices, count);
            taken_devices.insert_all(&indexes);
            // GPUs that are lots of their own are merged into one entry for each name and type.
            if lot.gpu.is_some()
                && let Some(last) = gres.last_mut()
                && last.name == lot.of.name
                && last.kind == lot.of.kind
            {
                last.indexes.insert_all(&indexes);
            } else {
                gres.push(GresAlloc { name: lot.of.name.clone(), kind: lot.of.kind.clone(), indexes });
            }
        }
        NodeAlloc { node: node.id, cpus, memory: MemoryMib(share.memory), tasks, gres }
    }

    /// Subtracts the share of a job that starts now, until `end`.
    pub(crate) fn start(&mut self, slot: u32, share: NodeShare, end: TimeMs) {
        self.free.take(slot, &share);
        self.started.entry(slot).or_default().push(ExpectedRelease { end, share, is_leaving: false });
    }

    /// Takes those of `kept` that are free out of this plan, and the CPUs that they leave stranded.
    pub(crate) fn set_aside_cpus(&mut self, slot: u32, kept: &IndexSet) {
        let inventory = &self.node(slot).inventory;
        let unit = self.state.settings().cpu_unit;
        let taken = self.taken_on(slot);
        let before = cpus::taken_or_stranded(inventory, unit, &taken.cpus);
        taken.cpus.insert_all(kept);
        let cpus = cpus::taken_or_stranded(inventory, unit, &taken.cpus).saturating_sub(before);
        self.free.take(slot, &NodeShare { cpus, ..NodeShare::default() });
    }

    /// Takes as many CPUs, GPUs and as much memory out of this plan as `alloc` has on another node.
    pub(crate) fn set_aside(&mut self, slot: u32, alloc: &NodeAlloc, tenant: Tenant) {
        self.returning.entry(slot).or_default().push(tenant);
        let mut missing_gpus = alloc.gpus();
        let mut gres = self.free.of(slot).gres.into_owned();
        for (lot, count) in self.node(slot).inventory.lots().iter().zip(&mut gres) {
            *count = if lot.of.name == GPU { missing_gpus.min(*count) } else { 0 };
            missing_gpus -= *count;
        }
        let cpus = alloc.cpus.len() as u32;
        self.free.take(slot, &NodeShare { cpus, jobs: 1, memory: alloc.memory.0, gres, counts_for: None, tenant });
    }
}

/// Returns for each node the least that it supplies of each of a request's totals.
fn least_of_total(request: &ResourceRequest<'_>, picked: &[NodeTasks]) -> Vec<Vec<u32>> {
    picked.iter().map(|node| request.demand.of_total_with(node.tasks)).collect()
}

fn sum_of_entry(counts_by_node: &[Vec<u32>], entry: usize) -> u32 {
    counts_by_node.iter().map(|counts| counts[entry]).fold(0, u32::saturating_add)
}

/// Returns when a node accepts jobs again whose owner has taken all of it back.
fn reopening_time(node: &Node, now: TimeMs) -> Option<TimeMs> {
    let taken_back = node.inventory.taken_back.as_deref()?;
    if !taken_back.gpus.is_empty() || node.liveness != Liveness::Up || node.drain.is_some() {
        return None;
    }
    taken_back.until.filter(|until| *until > now)
}

fn free_on(slot: &NodeSlot<'_>) -> FreeResources<'static> {
    let node = slot.node;
    let cpus = node.cpus_free().saturating_sub(slot.stranded_cpus);
    let level = FreeLevel { cpus, memory: node.memory_free().0, jobs: node.taken.jobs.len() as u32 };
    // A node that accepts no jobs has nothing free, so that the trees of the views skip it.
    FreeResources { level: if slot.usable { level } else { FreeLevel::default() }, gres: gres_free(node).into() }
}

fn gres_free(node: &Node) -> Vec<u32> {
    let lots = node.inventory.lots();
    let mut busy_by_name = BTreeMap::new();
    let mut free = Vec::with_capacity(lots.len());
    for lot in lots {
        let busy = busy_by_name.entry(&lot.of.name).or_insert_with(|| node.gres_busy(&lot.of.name));
        free.push(lot.count.saturating_sub(busy.count_between(lot.from, lot.end()) as u32));
    }
    free
}

/// Returns the resources that become free when an allocation ends. Devices that are withheld meanwhile do not count.
pub(crate) fn share_of(node: &Node, alloc: &NodeAlloc) -> NodeShare {
    let lots = if alloc.gres.is_empty() { Vec::new() } else { node.inventory.lots() };
    let mut withheld_by_name = BTreeMap::new();
    let mut gres = Vec::with_capacity(lots.len());
    for lot in lots {
        let withheld = withheld_by_name.entry(&lot.of.name).or_insert_with(|| node.gres_withheld(&lot.of.name));
        let mut count = 0;
        for held in alloc.gres.iter().filter(|held| held.name == lot.of.name) {
            count += held.indexes.count_between(lot.from, lot.end());
            count -= withheld.common(&held.indexes).count_between(lot.from, lot.end());
        }
        gres.push(count as u32);
    }
    NodeShare { cpus: alloc.cpus.len() as u32, jobs: 1, memory: alloc.memory.0, gres, ..NodeShare::default() }
}

/// Returns the `count` lowest numbers in `from..end` that are not taken, or as many as there are.
fn lowest_free(from: u32, end: u32, taken: &IndexSet, count: u32) -> IndexSet {
    let mut gaps = GapCollector { ranges: Vec::new(), next: from, end, missing: count };
    for range in taken.ranges() {
        if gaps.missing == 0 {
            break;
        }
        if range.last < from || range.first >= end {
            continue;
        }
        if range.step == 1 || range.first == range.last {
            gaps.skip(range.first, range.last);
        } else {
            for number in (range.first..=range.last).step_by(range.step as usize) {
                gaps.skip(number, number);
            }
        }
    }
    gaps.collect_below(end);
    IndexSet::from_ranges(gaps.ranges)
}

/// Collects free numbers from the gaps between taken ones, which must be visited in ascending order.
struct GapCollector {
    ranges: Vec<Range>,
    /// The lowest number that may be free.
    next: u32,
    end: u32,
    missing: u32,
}

impl GapCollector {
    /// Collects the gap before the taken numbers `first..=last`, and moves past them.
    fn skip(&mut self, first: u32, last: u32) {
        self.collect_below(first.min(self.end));
        self.next = self.next.max(last.saturating_add(1));
    }

    fn collect_below(&mut self, limit: u32) {
        let stop = limit.min(self.next.saturating_add(self.missing));
        if self.next < stop {
            self.missing -= stop - self.next;
            self.ranges.extend(Range::new(self.next, stop - 1, 1));
        }
    }
}
