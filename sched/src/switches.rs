//! Picks the nodes of a job so that they are at as few switches as possible.
//!
//! # Method
//!
//! The nodes are first picked without regard to the network. If they are not all at one leaf, the switches are tried
//! level by level, and within a level those with the fewest suitable nodes first, which keeps large groups for large
//! jobs. Below a switch, the leaves with the most room are added until the job fits.
//!
//! The search takes no heavier nodes than the first pick, and no fewer for a job that asks for a range.
//!
//! # Networks
//!
//! A job never spans switches that have no common one above them. The nodes that no switch names count as one more
//! leaf, with nothing above it. A node that several leaves name belongs to the first.

use std::{cmp::Reverse, collections::BTreeSet};

use gpun_core::{
    demand::greatest_where,
    topology::{Subtree, subtrees},
};

use crate::{pick::NodeTasks, table::NodeTable};

/// The switches, with the leaf of each node.
#[derive(Debug)]
pub(crate) struct SwitchTrees {
    /// Ordered by level. Of switches with the same leaves, only the lowest is listed.
    trees: Vec<Subtree>,
    /// The leaf of each slot.
    leaf_of: Vec<usize>,
    /// All leaves are numbered below this.
    leaf_end: usize,
}

/// The nodes at one leaf that could run a part of the job.
#[derive(Clone, Default)]
struct LeafRoom {
    places: Vec<usize>,
    tasks: u64,
}

/// The least that a set of nodes must have to be worth a pick.
#[derive(Clone, Copy)]
pub(crate) struct RoomNeeded {
    pub nodes: usize,
    pub tasks: u64,
}

impl SwitchTrees {
    pub(crate) fn new(table: &NodeTable<'_>) -> Self {
        let switches = &table.state.settings().switches;
        // The configuration was checked when it was read.
        let mut trees = subtrees(switches).unwrap_or_default();
        let unnamed = switches.len();
        let mut leaf_of = vec![unnamed; table.slots.len()];
        for (leaf, switch) in switches.iter().enumerate().take(trees.len()).rev() {
            for slot in table.slots_named(table.state, &switch.nodes) {
                leaf_of[slot as usize] = leaf;
            }
        }
        trees.push(Subtree { level: 0, leaves: BTreeSet::from([unnamed]) });
        trees.sort_by_key(|tree| tree.level);
        let mut seen = BTreeSet::new();
        trees.retain(|tree| seen.insert(tree.leaves.clone()));
        Self { trees, leaf_of, leaf_end: unnamed + 1 }
    }

    fn leaves_of(&self, nodes: &[NodeTasks]) -> BTreeSet<usize> {
        nodes.iter().map(|node| self.leaf_of[node.slot as usize]).collect()
    }

    /// Returns the level of the lowest switch above all these nodes, or `None` if they have no common one.
    pub(crate) fn common_level(&self, nodes: &[NodeTasks]) -> Option<u32> {
        let leaves = self.leaves_of(nodes);
        self.trees.iter().find(|tree| leaves.is_subset(&tree.leaves)).map(|tree| tree.level)
    }

    /// Returns how many of these slots have a common switch at most.
    pub(crate) fn most_connected(&self, slots: &[u32]) -> u32 {
        let mut counts = vec![0_u32; self.leaf_end];
        for &slot in slots {
            counts[self.leaf_of[slot as usize]] += 1;
        }
        self.trees.iter().map(|tree| tree.leaves.iter().map(|leaf| counts[*leaf]).sum::<u32>()).max().unwrap_or(0)
    }

    /// Returns the pick with the lowest common switch and then the fewest leaves.
    ///
    /// `candidates` are nodes with their places in the view. `required` are the slots that the job names. `pick_among`
    /// picks the job's nodes among some places.
    pub(crate) fn pick_closest(
        &self,
        candidates: &[(usize, NodeTasks)],
        required: &[u32],
        needed: RoomNeeded,
        mut pick_among: impl FnMut(&[usize]) -> Option<Vec<NodeTasks>>,
    ) -> Option<Vec<NodeTasks>> {
        let mut rooms = vec![LeafRoom::default(); self.leaf_end];
        for &(place, node) in candidates {
            let room = &mut rooms[self.leaf_of[node.slot as usize]];
            room.places.push(place);
            room.tasks += u64::from(node.tasks);
        }
        let required: BTreeSet<usize> = required.iter().map(|slot| self.leaf_of[*slot as usize]).collect();
        for level in self.trees.chunk_by(|a, b| a.level == b.level) {
            let mut choices: Vec<Vec<&LeafRoom>> = Vec::new();
            for tree in level.iter().filter(|tree| required.is_subset(&tree.leaves)) {
                let mut leaves: Vec<usize> = tree.leaves.iter().copied().collect();
                leaves.sort_by_key(|leaf| {
                    let room = &rooms[*leaf];
                    let size = if needed.tasks > needed.nodes as u64 { room.tasks } else { room.places.len() as u64 };
                    (!required.contains(leaf), Reverse(size))
                });
                choices.push(leaves.into_iter().map(|leaf| &rooms[leaf]).collect());
            }
            choices.sort_by_cached_key(|leaves| leaves.iter().map(|room| room.places.len()).sum::<usize>());

            let mut best: Option<Vec<NodeTasks>> = None;
            for leaves in choices {
                let leaves_max = best.as_ref().map_or(leaves.len(), |best| self.leaves_of(best).len() - 1);
                let leaves = &leaves[..leaves_max.min(leaves.len())];
                best = pick_at_fewest(leaves, needed, &mut pick_among).or(best);
            }
            if best.is_some() {
                return best;
            }
        }
        None
    }
}

/// Picks nodes at the shortest prefix of `leaves` that can run the job.
fn pick_at_fewest(
    leaves: &[&LeafRoom],
    needed: RoomNeeded,
    pick_among: &mut impl FnMut(&[usize]) -> Option<Vec<NodeTasks>>,
) -> Option<Vec<NodeTasks>> {
    let mut picked = None;
    // Bisection works because more nodes never hold less. Each success leaves out more leaves than the one before.
    greatest_where(0, (leaves.len() as u32).checked_sub(1)?, |left_out| {
        let used = &leaves[..leaves.len() - left_out as usize];
        let node_count: usize = used.iter().map(|room| room.places.len()).sum();
        if node_count < needed.nodes || used.iter().map(|room| room.tasks).sum::<u64>() < needed.tasks {
            return false;
        }
        let mut places: Vec<usize> = used.iter().flat_map(|room| &room.places).copied().collect();
        places.sort_unstable();
        let Some(nodes) = pick_among(&places) else { return false };
        picked = Some(nodes);
        true
    })?;
    picked
}
