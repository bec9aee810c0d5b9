//! Which nodes a request gets, and how its tasks are spread over them.

use gpun_core::TimeMs;

use crate::{limits::Work, shape::Shape, table::Table, timeline::Window, view::View};

/// Nodes with the tasks on each, in the order of their names.
pub(crate) type Picked = Vec<(u32, u32)>;

/// Looks for nodes for a job that starts now and ends at `until`, from where the last search of the same request ended.
///
/// Returns what was picked, if anything; counts what it does as `work`.
pub(crate) fn pick_now(
    table: &Table<'_>,
    view: &View,
    shape: &mut Shape<'_>,
    until: TimeMs,
    work: &mut Work,
) -> Option<Picked> {
    if shape.search.over.is_some_and(|over| over <= until) {
        return None;
    }
    let until = table.horizon(until);
    let mut from = shape.search.passed.range(..=until).map(|(_, place)| *place).max().unwrap_or(0);
    let found = Pick { table, view, shape, window: Window::new(table.now, until), work, has_several_nodes: false }
        .pick(&mut from);
    shape.search.passed.insert(until, from);
    if found.is_none() && !work.is_over() {
        shape.search.over = Some(until);
    }
    found
}

/// Looks for nodes for a request in any window, among these places of the view, which are ascending; or among all.
pub(crate) fn pick_in(
    table: &Table<'_>,
    (view, places): (&View, Option<&[usize]>),
    shape: &Shape<'_>,
    window: Window<'_>,
    work: &mut Work,
) -> Option<Picked> {
    Pick { table, view, shape, window, work, has_several_nodes: false }.pick_scanning(places)
}

struct Pick<'p, 'a> {
    table: &'p Table<'a>,
    view: &'p View,
    shape: &'p Shape<'a>,
    window: Window<'p>,
    work: &'p mut Work,
    /// Set once the job is known to get more than one node.
    has_several_nodes: bool,
}

impl Pick<'_, '_> {
    fn tasks_on(&mut self, slot: u32) -> u32 {
        if self.has_several_nodes && self.shape.needs_to_be_alone_on(slot) { 0 } else { self.test(slot, false) }
    }

    /// As [`Self::tasks_on`], for a node that takes part alone.
    fn tasks_alone_on(&mut self, slot: u32) -> u32 {
        self.test(slot, true)
    }

    fn test(&mut self, slot: u32, alone: bool) -> u32 {
        self.work.spend(1);
        if self.work.is_over() { 0 } else { self.table.tasks_on(self.shape, slot, self.window, alone) }
    }

    /// True if these nodes together have what the whole job asks for of generic resources.
    fn has_total(&self, chosen: &Picked) -> bool {
        let request = &self.shape.request;
        if request.gres_total.is_empty() {
            return true;
        }
        let spread = self.table.spread_total(request, chosen, self.window);
        let given = |kind: usize| spread.iter().map(|counts| u64::from(counts[kind])).sum::<u64>();
        request.gres_total.iter().enumerate().all(|(kind, one)| given(kind) >= u64::from(one.count))
    }

    fn pick(mut self, from: &mut usize) -> Option<Picked> {
        let (view, request) = (self.view, &self.shape.request);
        if request.may_be_one_node() {
            let tasks = request.tasks_on_one();
            let bound = request.bound(tasks);
            let one = view.find(*from, &bound, |slot| (self.tasks_alone_on(slot) >= tasks).then_some(slot));
            match one {
                Some((place, slot)) => {
                    *from = place;
                    if self.is_best_alone(slot, tasks) {
                        return Some(vec![(slot, tasks)]);
                    }
                }
                None if request.needs_one_node() => return None,
                None => *from = view.slots.len(),
            }
        }
        let bound = self.shape.least;
        let mut next = |pick: &mut Self, from: usize| {
            view.find(from, &bound, |slot| Some(pick.tasks_on(slot)).filter(|tasks| *tasks > 0))
        };
        self.pick_within_hours(&mut next)
    }

    fn pick_scanning(mut self, only: Option<&[usize]>) -> Option<Picked> {
        let (view, request) = (self.view, &self.shape.request);
        let places = |from: usize| {
            let (all, some) = only.map_or((from..view.slots.len(), &[][..]), |only| (0..0, only));
            all.chain(some[some.partition_point(|place| *place < from)..].iter().copied())
        };
        if request.may_be_one_node() {
            let tasks = request.tasks_on_one();
            let one = places(0).map(|place| &view.slots[place]).find(|slot| self.tasks_alone_on(**slot) >= tasks);
            match one {
                Some(slot) if self.is_best_alone(*slot, tasks) => {
                    return Some(vec![(*slot, tasks)]);
                }
                Some(_) => {}
                None if request.needs_one_node() => return None,
                None => {}
            }
        }
        let mut next = |pick: &mut Self, from: usize| {
            places(from).find_map(|place| match pick.tasks_on(view.slots[place]) {
                0 => None,
                tasks => Some((place, tasks)),
            })
        };
        self.pick_within_hours(&mut next)
    }

    /// Returns whether a node on which the whole job fits is taken without a look at several lighter ones.
    fn is_best_alone(&self, slot: u32, tasks: u32) -> bool {
        self.is_lightest(slot) || self.shape.request.nodes_max <= 1 || tasks <= 1 || !self.shape.only_alone.is_empty()
    }

    /// A job on several nodes cannot be saved, so it is picked again without the nodes whose hours end before it does.
    fn pick_within_hours(mut self, next: &mut impl FnMut(&mut Self, usize) -> Option<(usize, u32)>) -> Option<Picked> {
        let picked = self.pick_many(next)?;
        if picked.len() == 1 || !picked.iter().any(|(slot, _)| self.shape.needs_to_be_alone_on(*slot)) {
            return Some(picked);
        }
        self.has_several_nodes = true;
        self.pick_many(next).or_else(|| self.pick_one_of(&picked))
    }

    /// Returns one of the nodes for a job that would rather have several, such as `--nodes=1-4`.
    fn pick_one_of(&mut self, picked: &Picked) -> Option<Picked> {
        let shape = self.shape;
        let tasks = shape.request.tasks_on_one();
        for &(slot, _) in picked {
            let is_enough = shape.request.nodes_min <= 1 && shape.required.iter().all(|required| *required == slot);
            if is_enough && self.tasks_alone_on(slot) >= tasks {
                return Some(vec![(slot, tasks)]);
            }
        }
        None
    }

    /// Required nodes first, then others by weight: as few as will do, the first ones where it makes no difference.
    fn pick_many(&mut self, next: &mut impl FnMut(&mut Self, usize) -> Option<(usize, u32)>) -> Option<Picked> {
        let request = &self.shape.request;
        if self.shape.required_missing || self.shape.required.len() > request.nodes_max as usize {
            return None;
        }
        let mut must = Picked::new();
        for slot in &self.shape.required {
            match self.tasks_on(*slot) {
                0 => return None,
                tasks => must.push((*slot, tasks)),
            }
        }
        if request.contiguous {
            return self.pick_neighbours(must, next);
        }
        let mut others = Picked::new();
        let mut from = 0;
        let mut weight = None;
        let looks_at_all = request.spread || !request.gres_total.is_empty();
        loop {
            if looks_at_all {
                self.work.spend(others.len() as u64);
            }
            if self.work.is_over() {
                return None;
            }
            if let Some(chosen) = self.enough(&must, &others, false, false) {
                return Some(self.spread(chosen));
            }
            let found = next(self, from);
            let new_weight = found.map(|(place, _)| self.weight(self.view.slots[place]));
            if new_weight != weight
                && let Some(chosen) = self.enough(&must, &others, true, found.is_none())
            {
                return Some(self.spread(chosen));
            }
            weight = new_weight;
            let (place, tasks) = found?;
            from = place + 1;
            let slot = self.view.slots[place];
            if self.shape.required.binary_search(&slot).is_err() {
                others.push((slot, tasks));
            }
        }
    }

    /// True for nodes of the lowest weight; before a heavier one, several lighter ones are tried.
    fn is_lightest(&self, slot: u32) -> bool {
        self.view.slots.first().is_some_and(|first| self.weight(*first) == self.weight(slot))
    }

    fn weight(&self, slot: u32) -> u32 {
        self.table.slots[slot as usize].node.inventory.weight
    }

    /// A choice among the candidates so far. With `all`, no better candidates of the same weight follow; with `last`, none.
    fn enough(&self, must: &Picked, others: &Picked, all: bool, last: bool) -> Option<Picked> {
        let request = &self.shape.request;
        if request.spread {
            return if last { self.widest(must, others) } else { None };
        }
        if !request.gres_total.is_empty() {
            return self.enough_for_total(must, others);
        }
        let count = must.len() + others.len();
        let wanted = (request.nodes_wanted as usize).max(must.len());
        if count < request.nodes_min as usize || (count < wanted && !(all && request.tasks.is_none())) {
            return None;
        }
        let total = |picked: &[(u32, u32)]| picked.iter().map(|(_, tasks)| u64::from(*tasks)).sum::<u64>();
        let tasks = u64::from(request.tasks.unwrap_or(0));
        let first = others.len().min(wanted - must.len());
        let together = |others: &[(u32, u32)]| must.iter().chain(others).copied().collect::<Picked>();
        if (all || count == wanted) && total(must) + total(&others[..first]) >= tasks {
            return Some(together(&others[..first]));
        }
        if !all {
            return None;
        }
        let mut largest = others.clone();
        largest.sort_by_key(|(_, tasks)| std::cmp::Reverse(*tasks));
        let most = largest.len().min(request.nodes_max as usize - must.len());
        (first..=most).find(|few| total(must) + total(&largest[..*few]) >= tasks).map(|few| together(&largest[..few]))
    }

    /// As many nodes as may be, each with a task.
    fn widest(&self, must: &Picked, others: &Picked) -> Option<Picked> {
        let most = self.shape.request.nodes_max.min(self.shape.request.tasks.unwrap_or(u32::MAX)) as usize;
        let few = others.len().min(most.saturating_sub(must.len()));
        self.does(must.iter().chain(&others[..few]).copied().collect())
    }

    /// Nodes with enough of what the whole job asks for: in the order of the candidates, or those with the most of it where
    /// that would be too many nodes.
    fn enough_for_total(&self, must: &Picked, others: &Picked) -> Option<Picked> {
        let request = &self.shape.request;
        let room = (request.nodes_max as usize).saturating_sub(must.len());
        if must.len() + others.len() < request.nodes_wanted as usize {
            return None;
        }
        if others.len() <= room {
            return self.does(must.iter().chain(others).copied().collect());
        }
        let mut richest = others.clone();
        let free = |slot: u32| self.table.free_in(slot, self.window).gres_sum();
        richest.sort_by_cached_key(|(slot, _)| std::cmp::Reverse(free(*slot)));
        self.does(must.iter().chain(&richest[..room]).copied().collect())
    }

    /// A choice, if its nodes will do.
    fn does(&self, chosen: Picked) -> Option<Picked> {
        let request = &self.shape.request;
        let total: u64 = chosen.iter().map(|(_, tasks)| u64::from(*tasks)).sum();
        let does = !chosen.is_empty()
            && chosen.len() >= request.nodes_min as usize
            && total >= u64::from(request.tasks.unwrap_or(0))
            && self.has_total(&self.spread(chosen.clone()));
        does.then_some(chosen)
    }

    /// The first run of neighbours, without a gap, that will do.
    fn pick_neighbours(
        &mut self,
        must: Picked,
        next: &mut impl FnMut(&mut Self, usize) -> Option<(usize, u32)>,
    ) -> Option<Picked> {
        let request = &self.shape.request;
        let (least, most) = (request.nodes_wanted.max(1) as usize, request.nodes_max as usize);
        let mut run: Vec<(usize, u32, u32)> = Vec::new();
        let mut from = 0;
        while let Some((place, tasks)) = next(self, from) {
            from = place + 1;
            if run.last().is_some_and(|(last, _, _)| last + 1 != place) {
                run.clear();
            }
            run.push((place, self.view.slots[place], tasks));
            if run.len() > most {
                run.remove(0);
            }
            self.work.spend(run.len() as u64);
            let total: u64 = run.iter().map(|(_, _, tasks)| u64::from(*tasks)).sum();
            let has_all = must.iter().all(|(slot, _)| run.iter().any(|(_, here, _)| here == slot));
            if run.len() >= least && has_all && total >= u64::from(request.tasks.unwrap_or(0)) {
                let chosen = run.iter().map(|(_, slot, tasks)| (*slot, *tasks)).collect();
                let spread = self.spread(chosen);
                if self.has_total(&spread) {
                    return Some(spread);
                }
            }
        }
        None
    }

    /// One task to each node, then the nodes are filled in order (the block distribution). Given what fits on each.
    fn spread(&self, chosen: Picked) -> Picked {
        let mut chosen = chosen;
        chosen.sort_by_key(|(slot, _)| self.table.slots[*slot as usize].rank);
        let Some(tasks) = self.shape.request.tasks else { return chosen };
        let mut left = tasks.saturating_sub(chosen.len() as u32);
        let mut one_each = tasks;
        for (_, here) in &mut chosen {
            let first = one_each.min(1);
            one_each -= first;
            let more = left.min(here.saturating_sub(first));
            left -= more;
            *here = first + more;
        }
        chosen
    }
}
