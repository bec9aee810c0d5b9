//! The entries of `sinfo --json` and `--yaml`.

use std::collections::BTreeSet;

use gpun_core::view::{NodeView, PartitionView};
use serde_json::{Value, json};

use crate::{
    format::{
        Shown,
        json::{bare, endless, number, words},
        node::{gres, gres_used},
    },
    names::node_state,
    scontrol::json::{partition, state_flags},
};

/// A node in one of its partitions, as `sinfo` has it.
pub fn member(
    of: &PartitionView,
    view: &NodeView,
    all: &[NodeView],
    planned: &BTreeSet<String>,
    shown: &Shown<'_>,
) -> Value {
    let inv = &view.node.inventory;
    let state = node_state::of(view, planned.contains(&view.node.name));
    let (idle, other) = match inv.cpus.saturating_sub(view.cpus_taken) {
        left if state.is_other() => (0, left),
        left => (left, 0),
    };
    let (busy, out) = (u32::from(state.is_busy()), u32::from(state.is_other()));
    let same = |value: u64| json!({"minimum": value, "maximum": value});
    let free = number(view.memory_unused.map(|memory| memory.0));
    let mark = node_state::mark(view);
    json!({
        "node": {"state": state_flags(view, planned)}, "port": 0,
        "nodes": {
            "allocated": busy, "idle": 1_u32.saturating_sub(busy + out), "other": out, "total": 1,
            "hostnames": [], "addresses": [], "nodes": [view.node.name],
        },
        "cpus": {
            "allocated": view.cpus_taken, "idle": idle, "other": other, "total": inv.cpus, "minimum": inv.cpus,
            "maximum": inv.cpus, "load": same(u64::from(view.load_hundredths.unwrap_or(0))), "per_node": {"max": endless()},
        },
        "sockets": same(u64::from(inv.sockets)), "cores": same(u64::from(inv.cores_per_socket)),
        "threads": same(u64::from(inv.threads_per_core)), "disk": same(inv.tmp_disk.0),
        "memory": {
            "minimum": inv.memory.0, "maximum": inv.memory.0, "free": {"minimum": free, "maximum": free},
            "allocated": view.memory_taken.0,
        },
        "weight": same(u64::from(inv.weight)),
        "features": {"total": words(view.node.features_available()), "active": words(&inv.features)},
        "gres": {"total": bare(gres(&inv.gres)), "used": bare(gres_used(view))},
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
