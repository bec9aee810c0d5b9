//! A node's address and generic resources as text.

use gpun_core::{IndexSet, index_set, node::GresInventory, view::NodeView};

use super::job::NULL;
use crate::text::{array, gres::Gres};

/// Returns the name or address under which users reach a node's machine, or the node's name if it has reported none.
pub(crate) fn address(view: &NodeView) -> &str {
    let inventory = &view.node.inventory;
    let known = [&inventory.address, &inventory.host_name].into_iter().find(|name| !name.is_empty());
    known.unwrap_or(&view.node.name)
}

/// Formats a node's generic resources, such as `gpu:a100:4,fpga:1`.
pub fn gres(list: &[GresInventory]) -> String {
    let entries: Vec<Gres> = list
        .iter()
        .map(|entry| Gres {
            name: entry.name.clone(),
            kind: entry.kind.clone(),
            count: u64::from(entry.count),
            bare: false,
        })
        .collect();
    crate::text::gres::show(&entries)
}

/// Formats how many of each generic resource are in use and their indexes, such as `gpu:a100:1(IDX:0)`.
pub(crate) fn gres_used(node: &NodeView) -> String {
    let inventory = &node.node.inventory.gres;
    if inventory.is_empty() {
        return NULL.to_owned();
    }
    let mut parts = Vec::new();
    for (position, entry) in inventory.iter().enumerate() {
        let used = used_indexes(node, entry, &inventory[..position]);
        let indexes = if used.is_empty() { "N/A".to_owned() } else { array::show(&used) };
        let kind = entry.kind.as_deref().map_or_else(String::new, |kind| format!(":{kind}"));
        parts.push(format!("{}{kind}:{}(IDX:{indexes})", entry.name, used.len()));
    }
    parts.join(",")
}

/// Returns the indexes of `entry` that jobs hold.
///
/// Indexes count over all types of a name, so those of `entry` follow those of the `earlier` entries of its name.
fn used_indexes(node: &NodeView, entry: &GresInventory, earlier: &[GresInventory]) -> IndexSet {
    let same_name = earlier.iter().filter(|other| other.name == entry.name);
    let first = same_name.map(|other| other.count).fold(0, u32::saturating_add);
    let last = first.saturating_add(entry.count).saturating_sub(1);
    let own = IndexSet::from_ranges(index_set::Range::new(first, last, 1));
    let mut used = IndexSet::new();
    for taken in node.gres_taken.iter().filter(|taken| taken.name == entry.name) {
        used.insert_all(&taken.indexes.common(&own));
    }
    used
}
