//! The switches of the cluster's network, which form trees with the nodes at their leaves.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::successors,
};

use minicbor::{Decode, Encode};
use thiserror::Error;

/// The most switches of a cluster.
pub(crate) const SWITCHES_MAX: usize = 4096;

/// The most levels of switches.
const LEVELS_MAX: u32 = 16;

/// A switch. It has either nodes, and is then a *leaf*, or other switches below it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Switch {
    #[n(0)]
    pub name: String,
    #[cbor(n(1), default, skip_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    #[cbor(n(2), default, skip_if = "Vec::is_empty")]
    pub switches: Vec<String>,
    /// A number in the site's own unit, which is only shown.
    #[n(3)]
    pub link_speed: Option<u32>,
}

/// The part of the network below a switch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subtree {
    /// 0 for a leaf, and otherwise one more than the highest switch below.
    pub level: u32,
    /// The indexes of the leaves, among all switches.
    pub leaves: BTreeSet<usize>,
}

/// The reason why switches do not form trees.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TopologyError {
    #[error("there are more than {SWITCHES_MAX} switches")]
    TooMany,
    #[error("switch {0} is described twice")]
    Repeated(String),
    #[error("switch {0} must have either nodes or switches")]
    Children(String),
    #[error("switch {parent} names the switch {child}, which is not described")]
    UnknownChild { parent: String, child: String },
    #[error("the switches below {0} form a loop, or have more than {LEVELS_MAX} levels")]
    Loop(String),
}

/// Returns the subtree of each of `switches`.
pub fn subtrees(switches: &[Switch]) -> Result<Vec<Subtree>, TopologyError> {
    let children = child_indexes(switches)?;
    let mut found: Vec<Option<Subtree>> = vec![None; switches.len()];
    for level in 0..LEVELS_MAX {
        for (index, below) in children.iter().enumerate() {
            let is_ready = below.iter().all(|&child| found[child].as_ref().is_some_and(|tree| tree.level < level));
            if found[index].is_some() || !is_ready {
                continue;
            }
            let mut leaves = BTreeSet::new();
            for tree in below.iter().filter_map(|&child| found[child].as_ref()) {
                leaves.extend(&tree.leaves);
            }
            if below.is_empty() {
                leaves.insert(index);
            }
            found[index] = Some(Subtree { level, leaves });
        }
    }
    let pairs = found.into_iter().zip(switches);
    pairs.map(|(tree, switch)| tree.ok_or_else(|| TopologyError::Loop(switch.name.clone()))).collect()
}

/// Returns the names of the nodes below each switch that has none above it. No job spans two such networks. A node that
/// several leaves name belongs to the first.
pub(crate) fn networks(switches: &[Switch]) -> Vec<BTreeSet<&str>> {
    let mut seen = BTreeSet::new();
    let mut nodes_by_leaf: Vec<Vec<&str>> = Vec::new();
    for switch in switches {
        nodes_by_leaf.push(switch.nodes.iter().map(String::as_str).filter(|name| seen.insert(*name)).collect());
    }
    let below_another: BTreeSet<&String> = switches.iter().flat_map(|switch| &switch.switches).collect();
    let mut networks = Vec::new();
    // The configuration was checked when it was read.
    for (switch, tree) in switches.iter().zip(subtrees(switches).unwrap_or_default()) {
        if !below_another.contains(&switch.name) {
            networks.push(tree.leaves.iter().flat_map(|leaf| &nodes_by_leaf[*leaf]).copied().collect());
        }
    }
    networks
}

/// Returns the names of the switches above a node, from the highest to its leaf. Of several that name the node or a
/// switch, the first counts.
pub fn switches_above(switches: &[Switch], node: &str) -> Vec<String> {
    let leaf = switches.iter().find(|switch| switch.nodes.iter().any(|name| name == node));
    let upwards = successors(leaf, |below| switches.iter().find(|switch| switch.switches.contains(&below.name)));
    let mut names: Vec<String> = upwards.take(LEVELS_MAX as usize).map(|switch| switch.name.clone()).collect();
    names.reverse();
    names
}

/// Returns the indexes of the switches directly below each switch.
fn child_indexes(switches: &[Switch]) -> Result<Vec<Vec<usize>>, TopologyError> {
    if switches.len() > SWITCHES_MAX {
        return Err(TopologyError::TooMany);
    }
    let mut by_name = BTreeMap::new();
    for (index, switch) in switches.iter().enumerate() {
        if by_name.insert(switch.name.as_str(), index).is_some() {
            return Err(TopologyError::Repeated(switch.name.clone()));
        }
        if switch.nodes.is_empty() == switch.switches.is_empty() {
            return Err(TopologyError::Children(switch.name.clone()));
        }
    }
    let mut children = Vec::with_capacity(switches.len());
    for switch in switches {
        let mut below = Vec::new();
        for child in &switch.switches {
            let Some(&index) = by_name.get(child.as_str()) else {
                return Err(TopologyError::UnknownChild { parent: switch.name.clone(), child: child.clone() });
            };
            below.push(index);
        }
        children.push(below);
    }
    Ok(children)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads switches such as `a top=a,b`. One without `=` is a leaf.
    fn switches(text: &str) -> Vec<Switch> {
        let mut switches = Vec::new();
        for word in text.split(' ') {
            switches.push(match word.split_once('=') {
                None => Switch { name: word.to_owned(), nodes: vec!["n1".to_owned()], ..Switch::default() },
                Some((name, below)) => {
                    let below = below.split_terminator(',').map(str::to_owned).collect();
                    Switch { name: name.to_owned(), switches: below, ..Switch::default() }
                }
            });
        }
        switches
    }

    #[test]
    fn levels_and_leaves_are_found_in_any_order() {
        let trees = subtrees(&switches("top=mid,c a mid=a,b b c")).unwrap();
        let found: Vec<(u32, Vec<usize>)> =
            trees.into_iter().map(|tree| (tree.level, tree.leaves.into_iter().collect())).collect();
        assert_eq!(found, [(2, vec![1, 3, 4]), (0, vec![1]), (1, vec![1, 3]), (0, vec![3]), (0, vec![4])]);
    }

    #[test]
    fn the_switches_above_a_node_are_listed_from_the_top() {
        let network = switches("top=mid,c a mid=a,b b c");
        assert_eq!(switches_above(&network, "n1"), ["top", "mid", "a"]);
        assert!(switches_above(&network, "n2").is_empty());
    }

    #[test]
    fn switches_that_form_no_tree_are_refused() {
        let rows = [
            ("a a", "switch a is described twice"),
            ("a=", "switch a must have either nodes or switches"),
            ("a top=a,b", "switch top names the switch b, which is not described"),
            ("a x=a,y y=x", "the switches below x form a loop"),
            ("x=x", "the switches below x form a loop"),
        ];
        for (text, expected) in rows {
            let error = subtrees(&switches(text)).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
