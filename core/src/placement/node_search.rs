//! Searches for nodes that hold a job together where its amounts compete, such as several types of GPUs.
//!
//! Admission and the planner both end with this search when their quick choices fail, so they agree. It is exact unless
//! it runs out of steps, and its result does not depend on the order of nodes that differ.

use std::{cmp::Reverse, collections::BTreeSet, ops::RangeInclusive};

use crate::{
    demand::{NodeDemand, NodeRole, NodeRoom, greatest_where},
    node::Inventory,
};

/// The steps that the searches for one request may take. The problem is NP-hard, and a user chooses its size.
pub const COVER_STEPS_MAX: u64 = 100_000;

/// The most parts that are tried for one node.
const PARTS_MAX: usize = 64;

/// The tasks and devices of a job that one node holds, or that are needed in total.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobPart {
    pub tasks: u32,
    /// A count for each entry of [`NodeDemand::gres_total`].
    pub gres: Vec<u32>,
}

impl JobPart {
    fn minus(&self, other: &Self) -> Self {
        let gres = self.gres.iter().zip(&other.gres).map(|(own, other)| own.saturating_sub(*other));
        Self { tasks: self.tasks.saturating_sub(other.tasks), gres: gres.collect() }
    }

    /// Returns the tasks, each count of devices, and the sum of those counts.
    fn amounts(&self) -> impl Iterator<Item = u64> {
        let gres = self.gres.iter().copied().map(u64::from);
        [u64::from(self.tasks)].into_iter().chain(gres.clone()).chain([gres.sum::<u64>()])
    }

    /// Returns how much of `needed` this is, as a sum of fixed-point fractions.
    fn share_of(&self, needed: &Self) -> u64 {
        let pairs = self.amounts().zip(needed.amounts());
        pairs.map(|(own, needed)| (own.min(needed) << 16) / needed.max(1)).sum()
    }
}

/// A node that could be one of a job's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The result of [`NodeDemand::parts_in`].
    pub parts: Vec<JobPart>,
    pub is_required: bool,
}

impl NodeDemand<'_> {
    /// Returns true if more of one amount on a node can leave room for less of another.
    pub fn has_competing_amounts(&self) -> bool {
        match self.gres_total {
            [] => false,
            [total] => self.gres_per_task.iter().any(|gres| gres.name != total.name || gres.kind != total.kind),
            _ => true,
        }
    }

    /// Returns all of a job with `tasks` tasks.
    pub fn whole_job(&self, tasks: u32) -> JobPart {
        JobPart { tasks, gres: self.of_total_least(NodeRole::Sole) }
    }

    /// Returns the largest parts of the job that fit into `room`, each with a number of tasks in `tasks`.
    pub fn parts_in(&self, node: &Inventory, room: NodeRoom<'_>, tasks: RangeInclusive<u32>) -> Vec<JobPart> {
        let (tasks_min, tasks_max) = tasks.into_inner();
        let least = self.of_total_least(NodeRole::OneOfSeveral);
        let most_beside = |counts: &[u32], entry: usize| {
            let mut trial = counts.to_vec();
            greatest_where(least[entry], self.gres_total[entry].count, |count| {
                trial[entry] = count;
                self.has_room(node, room, tasks_min, &trial)
            })
        };
        let most: Option<Vec<u32>> = (0..least.len()).map(|entry| most_beside(&least, entry)).collect();
        let Some(most) = most else { return Vec::new() };

        let mut choices = vec![least.clone()];
        for (entry, &fewest) in least.iter().enumerate() {
            for mut counts in std::mem::take(&mut choices) {
                let Some(greatest) = most_beside(&counts, entry) else { continue };
                for count in (fewest..=greatest).rev().take(PARTS_MAX - choices.len()) {
                    counts[entry] = count;
                    choices.push(counts.clone());
                    // A lower count is of use only if it makes room for more of the amounts that follow.
                    if self.has_room(node, room, tasks_max, &[&counts[..=entry], &most[entry + 1..]].concat()) {
                        break;
                    }
                }
            }
        }
        let mut parts = Vec::new();
        for gres in choices {
            if let Some(tasks) = greatest_where(tasks_min, tasks_max, |tasks| self.has_room(node, room, tasks, &gres)) {
                parts.push(JobPart { tasks, gres });
            }
        }
        parts
    }
}

/// Chooses all required candidates and some others, and a part for each, so that the parts add up to at least `needed`.
/// Returns the indexes of the candidates with their parts. Each step is subtracted from `steps_left`.
pub fn find_cover(
    candidates: &[Candidate],
    node_count: RangeInclusive<usize>,
    needed: &JobPart,
    steps_left: &mut u64,
) -> Option<Vec<(usize, JobPart)>> {
    *steps_left = steps_left.saturating_sub(candidates.len() as u64);
    let order = search_order(candidates, needed);
    let nodes: Vec<&Candidate> = order.iter().map(|&index| &candidates[index]).collect();
    let rests = Rest::from_each(&nodes, needed);
    let required_count = nodes.partition_point(|node| node.is_required);

    let mut choices: Vec<Choice<'_>> = Vec::new();
    let mut tried = BTreeSet::new();
    let mut stack = vec![(Progress { place: 0, count: 0, missing: needed.clone() }, None)];
    while let Some((progress, last_choice)) = stack.pop() {
        let Progress { place, count, ref missing } = progress;
        if place >= required_count && node_count.contains(&count) && missing.amounts().all(|amount| amount == 0) {
            let chosen = std::iter::successors(last_choice, |&at: &usize| choices[at].previous);
            return Some(chosen.map(|at| (order[choices[at].place], choices[at].part.clone())).collect());
        }
        let more_max = node_count.end().saturating_sub(count).min(nodes.len() - place);
        let may_succeed = more_max > 0 && count + more_max >= *node_count.start();
        if !may_succeed || !rests[place].may_hold(missing, more_max) || !tried.insert(progress.clone()) {
            continue;
        }
        let node = nodes[place];
        *steps_left = steps_left.checked_sub(node.parts.len() as u64 + 1)?;
        // Equal nodes are interchangeable, so those that follow an unused one are not used either.
        if !node.is_required {
            stack.push((Progress { place: rests[place].first_unlike, ..progress.clone() }, last_choice));
        }
        for part in node.parts.iter().rev() {
            let after = Progress { place: place + 1, count: count + 1, missing: missing.minus(part) };
            stack.push((after, Some(choices.len())));
            choices.push(Choice { place, part, previous: last_choice });
        }
    }
    None
}

/// Returns the indexes of the candidates: the required ones, and then those that hold most. Equal ones are adjacent,
/// and keep their order.
fn search_order(candidates: &[Candidate], needed: &JobPart) -> Vec<usize> {
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    order.sort_by_cached_key(|&index| {
        let Candidate { parts, is_required } = &candidates[index];
        Reverse((*is_required, parts.iter().map(|part| part.share_of(needed)).max(), parts))
    });
    order
}

/// A state of the search, in which the nodes before `place` are decided and `count` of them are used.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Progress {
    place: usize,
    count: usize,
    missing: JobPart,
}

/// The part that the search has given to the node at `place`.
struct Choice<'a> {
    place: usize,
    part: &'a JobPart,
    /// The index of the choice before this one.
    previous: Option<usize>,
}

/// A summary of the nodes from some place on. The lists have a number for each of [`JobPart::amounts`].
#[derive(Clone)]
struct Rest {
    /// The most that one node holds.
    greatest: Vec<u64>,
    /// The most that all nodes hold together.
    sums: Vec<u64>,
    /// The place of the first node that differs from the one at this place.
    first_unlike: usize,
}

impl Rest {
    fn from_each(nodes: &[&Candidate], needed: &JobPart) -> Vec<Self> {
        let zeros: Vec<u64> = needed.amounts().map(|_| 0).collect();
        let mut rest = Self { greatest: zeros.clone(), sums: zeros.clone(), first_unlike: nodes.len() };
        let mut rests = Vec::with_capacity(nodes.len());
        for (place, node) in nodes.iter().enumerate().rev() {
            let mut on_node = zeros.clone();
            for part in &node.parts {
                for (most, amount) in on_node.iter_mut().zip(part.amounts()) {
                    *most = amount.max(*most);
                }
            }
            for (index, amount) in on_node.into_iter().enumerate() {
                rest.greatest[index] = rest.greatest[index].max(amount);
                rest.sums[index] = rest.sums[index].saturating_add(amount);
            }
            if nodes.get(place + 1) != Some(node) {
                rest.first_unlike = place + 1;
            }
            rests.push(rest.clone());
        }
        rests.reverse();
        rests
    }

    /// Returns false if no `count` of these nodes hold `missing`.
    fn may_hold(&self, missing: &JobPart, count: usize) -> bool {
        let pairs = self.greatest.iter().zip(&self.sums);
        let bounds = pairs.map(|(greatest, sum)| greatest.saturating_mul(count as u64).min(*sum));
        missing.amounts().zip(bounds).all(|(amount, bound)| amount <= bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_nodes_take_few_steps_and_a_search_ends_with_its_steps() {
        let parts = [[3, 1], [1, 3]].map(|gres| JobPart { tasks: 8, gres: gres.to_vec() });
        let candidates = vec![Candidate { parts: parts.to_vec(), is_required: false }; 5000];
        // Columns: the devices of two types, the steps, and the nodes that are found. 64 nodes hold only even counts.
        let rows =
            [([128, 128], COVER_STEPS_MAX, Some(64)), ([127, 129], COVER_STEPS_MAX, None), ([128, 128], 10, None)];
        for (gres, mut steps_left, expected) in rows {
            let found = find_cover(&candidates, 1..=64, &JobPart { tasks: 64, gres: gres.to_vec() }, &mut steps_left);
            assert_eq!(found.map(|nodes| nodes.len()), expected, "{gres:?}");
            assert!(steps_left == 0 || steps_left > COVER_STEPS_MAX / 2, "{gres:?} left {steps_left} steps");
        }
    }
}
