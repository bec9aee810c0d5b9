//! Everything that a job waits for, for people: computed on demand, since it looks at every node.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    JobId, NodeId, State, TimeMs,
    job::{Job, Reason},
    need::{Ground, Memory, Need},
    partition::Partition,
};

use crate::{
    Plan, Verdict,
    level::Free,
    queue::{Queue, Turn},
    request::Request,
    reserved::Reserved,
    shape::Shape,
    standing,
    table::Table,
    timeline::{end_with, whole},
    view::View,
};

/// What a node lacks for a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// Not in contact, or set down.
    Down,
    /// Drained.
    Drained,
    /// Named by the job's exclude list.
    Excluded,
    /// The number of the job's user is another person's there.
    OtherUser,
    /// Its owner does not take the job.
    Terms,
    /// It is apart, and the job needs its home.
    Apart,
    /// It cannot seal the job, or run its image.
    Ground,
    /// Without a feature that the job wants.
    Feature(String),
    /// Its processor cannot do what the job's program may use since its last checkpoint.
    Processor(String),
    /// It has not the GPUs that the job's checkpoint needs.
    SavedGpus,
    /// Smaller than the job needs, were it empty.
    TooSmall,
    /// Used by others, and the job wants whole nodes.
    Shared,
    /// CPUs are taken.
    Cpus,
    /// Memory is taken.
    Memory,
    /// This generic resource is taken.
    Gres(String),
    /// Free, and kept for a job that stands before it and would start before this one ended.
    Kept,
}

/// Everything that a job waits for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Why {
    /// The verdict of the last plan.
    pub verdict: Verdict,
    /// When that plan was made.
    pub evaluated: TimeMs,
    /// The partition that the rest is about: the first that may run it.
    pub partition: Option<String>,
    /// How many jobs of this partition stand before it.
    pub ahead: u64,
    /// The first ten of those.
    pub ahead_first: Vec<JobId>,
    /// Fewest nodes that it needs.
    pub nodes_needed: u32,
    /// Nodes of the partition.
    pub nodes_total: u32,
    /// Nodes where at least one task of it, or its tasks for a node, would fit now.
    pub nodes_fitting: u32,
    /// On which of the others what is missing first.
    pub shortages: Vec<(Shortage, Vec<NodeId>)>,
    /// Only the nodes that the job names were looked at.
    pub is_of_named: bool,
    /// A node where nothing but memory is missing, what is free there and what the job needs, in MiB.
    pub memory: Option<(NodeId, u64, u64)>,
}

const AHEAD_FIRST: usize = 10;

/// Says everything that a waiting job waits for; `None` for a job that does not wait.
pub fn why(state: &State, plan: &Plan, id: JobId) -> Option<Why> {
    let job = state.job(id)?;
    let verdict = plan.verdict(state, job)?;
    let mut why = Why { verdict, evaluated: plan.made_at, ..Why::default() };
    let open = state.partitions_of(job).find(|partition| standing::of_partition(job, partition).is_none());
    let Some(partition) = open.or_else(|| state.partitions_of(job).next()) else { return Some(why) };
    why.partition = Some(partition.name.clone());
    why.count_ahead(state, plan, job, partition);
    why.look_at_nodes(state, plan, job, partition);
    Some(why)
}

impl Why {
    fn count_ahead(&mut self, state: &State, plan: &Plan, job: &Job, partition: &Partition) {
        if !job.is_ready() {
            return;
        }
        let now = plan.made_at.max(state.now());
        let ranking = crate::Ranking::new(state, now);
        let is_here = |turn: &Turn<'_>| turn.only.is_none_or(|only| only.name == partition.name);
        let waits = |other: &Job| {
            let has_begun = other.id == job.id || other.spec.begin.is_none_or(|begin| begin <= now);
            let is_throttled = other.id != job.id
                && other.array.is_some()
                && plan.verdict(state, other).is_some_and(|verdict| verdict.reason == Reason::ArrayTaskLimit);
            has_begun && !is_throttled && state.partitions_of(other).any(|theirs| theirs.name == partition.name)
        };
        let turns: Vec<Turn<'_>> = Queue::new(state, &ranking, &ranking.tree, waits).filter(is_here).collect();
        let Some(at) = turns.iter().position(|turn| turn.job.id == job.id) else { return };
        // A promise moves a job before all that do not outrank it.
        let is_promised = |turn: &Turn<'_>| plan.promises.contains_key(&turn.job.id);
        let own = &turns[at];
        let promised = turns[at + 1..].iter().filter(|other| is_promised(other) && !own.outranks(other));
        let before = turns[..at].iter().filter(|other| !is_promised(own) || other.outranks(own));
        let ahead: Vec<JobId> = promised.chain(before).map(|turn| turn.job.id).collect();
        self.ahead = ahead.len() as u64;
        self.ahead_first = ahead.into_iter().take(AHEAD_FIRST).collect();
    }

    fn look_at_nodes(&mut self, state: &State, plan: &Plan, job: &Job, partition: &Partition) {
        let table = Table::new(state, plan.made_at);
        let slots = table.slots_of(state, partition.named_nodes());
        let view = View::new(&table, slots);
        let reserved = Reserved::new(state, &table);
        let (closed, within) = reserved.of(state, job, plan.made_at).unwrap_or((0, None));
        let request =
            Request::new(state, job, partition).reserved(closed, within, reserved.barred(state, job, plan.made_at));
        let shape = Shape::new(state, &table, &view, &reserved, request);
        let choice = table.slots_named(state, shape.request.choice);
        let named = if choice.is_empty() { &shape.required } else { &choice };
        if !named.is_empty() {
            self.is_of_named = true;
            self.count_shortages(plan, job, &table, &shape, named);
            if self.nodes_fitting < self.nodes_needed {
                return;
            }
        }
        // Those that it names are free: it needs others too.
        self.is_of_named = false;
        self.count_shortages(plan, job, &table, &shape, &view.slots);
    }

    fn count_shortages(&mut self, plan: &Plan, job: &Job, table: &Table<'_>, shape: &Shape<'_>, slots: &[u32]) {
        (self.nodes_total, self.nodes_fitting) = (slots.len() as u32, 0);
        self.nodes_needed = if self.is_of_named && shape.request.choice.is_empty() {
            self.nodes_total
        } else {
            shape.request.nodes_min
        };
        let end = end_with(job, job.time_limit, plan.made_at);
        let before = plan
            .verdicts
            .iter()
            .filter(|(id, verdict)| **id != job.id && verdict.start_estimate.is_some_and(|start| start < end));
        let kept: BTreeSet<NodeId> = before.flat_map(|(_, verdict)| &verdict.planned_nodes).copied().collect();
        let light = Request { memory: Memory::PerNode(1), ..shape.request };
        let mut counts: BTreeMap<Shortage, Vec<NodeId>> = BTreeMap::new();
        for slot in slots {
            let node = table.slots[*slot as usize].node;
            let is_kept = kept.contains(&node.id);
            match shortage(table, shape, *slot).or(is_kept.then_some(Shortage::Kept)) {
                None => self.nodes_fitting += 1,
                Some(shortage) => {
                    let Free { level: free, gres } = table.free.of(*slot);
                    let is_best = free.memory > self.memory.map_or(0, |(_, free, _)| free);
                    if shortage == Shortage::Memory && is_best && light.tasks_on(node, &free, &gres, false) > 0 {
                        self.memory = Some((node.id, free.memory, shape.request.memory_least(node)));
                    }
                    counts.entry(shortage).or_default().push(node.id);
                }
            }
        }
        self.shortages = counts.into_iter().collect();
        self.shortages.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    }
}

/// What a node lacks first.
fn shortage(table: &Table<'_>, shape: &Shape<'_>, slot: u32) -> Option<Shortage> {
    let at = slot as usize;
    let (node, request) = (table.slots[at].node, &shape.request);
    let inventory = &node.inventory;
    if let Some(feature) = request.need.features.iter().find(|feature| !inventory.features.contains(feature)) {
        return Some(Shortage::Feature(feature.clone()));
    }
    let has = |set: &Vec<String>| set.iter().all(|feature| inventory.features.contains(feature));
    if !request.need.feature_sets.is_empty() && !request.need.feature_sets.iter().any(has) {
        let sets: Vec<String> = request.need.feature_sets.iter().map(|set| set.join("&")).collect();
        return Some(Shortage::Feature(sets.join("|")));
    }
    let is_barred = shape.barred.contains(&slot);
    if (shape.excluded.binary_search(&slot).is_ok() && !is_barred) || request.failed_on.contains(&node.id) {
        return Some(Shortage::Excluded);
    }
    if request.other_user.contains(&node.id) {
        return Some(Shortage::OtherUser);
    }
    // A missing home is the cause only on a node that could run the job if it were sealed.
    let lacks_home = inventory.apart && !request.need.ground.is_sealed;
    let ground = Ground { is_sealed: true, ..request.need.ground };
    let sealed = Request { need: Need { ground, ..request.need }, ..*request };
    let request = if lacks_home { &sealed } else { request };
    if !request.need.ground.admits(inventory) {
        return Some(if lacks_home && !inventory.seals { Shortage::Apart } else { Shortage::Ground });
    }
    if let Some(name) = request.need.lacking(inventory) {
        return Some(Shortage::Processor(name.to_owned()));
    }
    if request.need.gpus.saved.is_some() && !request.need.gpus.admits(inventory) {
        return Some(Shortage::SavedGpus);
    }
    let lots = inventory.lots();
    let whole = whole(node);
    if !request.admits(node) || request.tasks_on(node, &whole.level, &whole.gres, false) == 0 {
        return Some(Shortage::TooSmall);
    }
    if lacks_home {
        return Some(Shortage::Apart);
    }
    // An owner's terms are the cause only on a node that could otherwise run the job.
    if is_barred {
        return Some(Shortage::Terms);
    }
    if !table.slots[at].usable {
        return Some(if node.is_drained() { Shortage::Drained } else { Shortage::Down });
    }
    let Free { level: free, gres } = table.free.of(slot);
    if request.tasks_on(node, &free, &gres, false) > 0 {
        return None;
    }
    if request.exclusive && (free.jobs > 0 || free.cpus < inventory.cpus) {
        return Some(Shortage::Shared);
    }
    let least = request.tasks_least();
    let of_total = request.of_total_least(false);
    let gpus = request.gpus_of(least, &of_total);
    if free.cpus < request.cpus_for(node, least, gpus) {
        return Some(Shortage::Cpus);
    }
    if free.memory < request.memory_least(node) {
        return Some(Shortage::Memory);
    }
    let mut wanted = request.gres_of(least, &of_total).peekable();
    let first = wanted.peek().copied();
    let missing = wanted.find(|(name, kind, count)| {
        let have = lots.iter().zip(gres.iter()).filter(|(lot, _)| lot.is(name, *kind));
        have.map(|(_, count)| u64::from(*count)).sum::<u64>() < u64::from(*count)
    });
    missing.or(first).map(|(name, _, _)| Shortage::Gres(name.to_owned()))
}
