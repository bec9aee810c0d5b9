//! The entries of `sinfo --json` and `--yaml`.

use std::collections::BTreeSet;

use gpun_core::view::{NodeView, PartitionView};
use serde_json::{Value, json};

use crate::{
    format::{
        FormatContext,
        json::{comma_list, infinite, null_to_empty, number},
        node::{gres, gres_used},
    },
    names::node_state,
    scontrol::json::{partition, state_flags},
};

/// Returns the range that holds only `value`.
fn single_range(value: u64) -> Value {
    json!({"minimum": value, "maximum": value})
}

/// Returns the entry for the node `view` in the partition `of`. `all` is every node of the cluster.
pub fn member(
    of: &PartitionView,
    view: &NodeView,
    all: &[NodeView],
    planned: &BTreeSet<String>,
    shown: &FormatContext<'_>,
) -> Value {
    let inventory = &view.node.inventory;
    let state = node_state::of(view, planned.contains(&view.node.name));
    let (idle, other) = match inventory.cpus.saturating_sub(view.cpus_taken) {
        free_cpus if state.is_other() => (0, free_cpus),
        free_cpus => (free_cpus, 0),
    };
    let allocated_nodes = u32::from(state.is_busy());
    let other_nodes = u32::from(state.is_other());
    let free_memory = number(view.memory_unused.map(|memory| memory.0));
    let mark = node_state::mark(view);
    json!({
        "node": {"state": state_flags(view, planned)}, "port": 0,
        "nodes": {
            "allocated": allocated_nodes, "idle": 1_u32.saturating_sub(allocated_nodes + other_nodes), "other": other_nodes, "total": 1,
            "hostnames": [], "addresses": [], "nodes": [view.node.name],
        },
        "cpus": {
            "allocated": view.cpus_taken, "idle": idle, "other": other, "total": inventory.cpus, "minimum": inventory.cpus,
            "maximum": inventory.cpus, "load": single_range(u64::from(view.load_hundredths.unwrap_or(0))), "per_node": {"max": infinite()},
        },
        "sockets": single_range(u64::from(inventory.sockets)), "cores": single_range(u64::from(inventory.cores_per_socket)),
        "threads": single_range(u64::from(inventory.threads_per_core)), "disk": single_range(inventory.tmp_disk.0),
        "memory": {
            "minimum": inventory.memory.0, "maximum": inventory.memory.0, "free": {"minimum": free_memory, "maximum": free_memory},
            "allocated": view.memory_taken.0,
        },
        "weight": single_range(u64::from(inventory.weight)),
        "features": {"total": comma_list(view.node.features_available()), "active": comma_list(&inventory.features)},
        "gres": {"total": null_to_empty(gres(&inventory.gres)), "used": null_to_empty(gres_used(view))},
        "cluster": "", "comment": view.node.comment, "extra": view.node.extra,
        "reason": {
            "description": mark.as_ref().map(|mark| mark.reason.clone()).unwrap_or_default(),
            "time": mark.as_ref().map_or(0, |mark| mark.since.as_s()),
            "user": mark.as_ref().map(|mark| shown.user(mark.uid)).unwrap_or_default(),
        },
        "reservation": view.reservation.clone().unwrap_or_default(),
        "resource_spec": {"cpus": "", "memory": 0}, "partition": partition(of, all),
    })
}
