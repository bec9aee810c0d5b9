//! A node's generic resources as text.

use gpun_core::{IndexSet, index_set, node::GresInventory, view::NodeView};

use crate::text::array;

/// `gpu:a100:4,fpga:1`.
pub fn gres(list: &[GresInventory]) -> String {
    let one = |g: &GresInventory| crate::text::gres::Gres {
        name: g.name.clone(),
        kind: g.kind.clone(),
        count: u64::from(g.count),
        bare: false,
    };
    crate::text::gres::show(&list.iter().map(one).collect::<Vec<_>>())
}

/// `gpu:a100:1(IDX:0)`: how many of each are in use, and which.
pub fn gres_used(node: &NodeView) -> String {
    let inventory = &node.node.inventory.gres;
    if inventory.is_empty() {
        return crate::format::job::NULL.to_owned();
    }
    let one = |g: &GresInventory| {
        // Indexes count over all types of a name.
        let before = inventory
            .iter()
            .take_while(|x| !std::ptr::eq(*x, g))
            .filter(|x| x.name == g.name)
            .fold(0, |sum: u32, x| sum.saturating_add(x.count));
        let end = before.saturating_add(g.count).saturating_sub(1);
        let own = IndexSet::from_ranges(index_set::Range::new(before, end, 1));
        let mut mine = IndexSet::new();
        for taken in node.gres_taken.iter().filter(|t| t.name == g.name) {
            mine.insert_all(&taken.indexes.common(&own));
        }
        let shown = if mine.is_empty() { "N/A".to_owned() } else { array::show(&mine) };
        let kind = g.kind.as_deref().map_or_else(String::new, |k| format!(":{k}"));
        format!("{}{kind}:{}(IDX:{shown})", g.name, mine.len())
    };
    inventory.iter().map(one).collect::<Vec<_>>().join(",")
}
