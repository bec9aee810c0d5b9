//! Nodes and partitions for `--json` and `--yaml`.

use std::collections::BTreeSet;

use gpun_core::{
    partition::{MemoryLimit, Partition, PartitionState},
    view::{NodeView, PartitionView},
};
use serde_json::{Value, json};

use super::{node, partition};
use crate::{
    format::{
        Shown,
        json::{bare, count, endless, limit, number, time, words},
        node::{gres, gres_used},
    },
    names::node_state,
    text::{hostlist, weights},
};

pub(crate) fn state_flags(view: &NodeView, planned: &BTreeSet<String>) -> Vec<String> {
    let state = node_state::of(view, planned.contains(&view.node.name));
    state.flags().split('+').map(str::to_owned).collect()
}

/// A node.
pub fn node(view: &NodeView, planned: &BTreeSet<String>, shown: &Shown<'_>) -> Value {
    let (node, inv) = (&view.node, &view.node.inventory);
    let (has, used) = node::totals(view);
    let mark = node_state::mark(view);
    let or_name = |text: &str| if text.is_empty() { node.name.clone() } else { text.to_owned() };
    json!({
        "name": node.name, "address": or_name(&inv.address), "hostname": or_name(&inv.host_name), "port": 0,
        "architecture": inv.arch, "operating_system": inv.os, "version": inv.version, "cluster_name": "",
        "state": state_flags(view, planned), "next_state_after_reboot": ["INVALID"],
        "boards": inv.boards.max(1), "sockets": inv.sockets, "cores": inv.cores_per_socket,
        "threads": inv.threads_per_core, "cpus": inv.cpus, "effective_cpus": inv.cpus, "alloc_cpus": view.cpus_taken,
        "alloc_idle_cpus": inv.cpus.saturating_sub(view.cpus_taken), "cpu_load": view.load_hundredths.unwrap_or(0),
        "cpu_binding": 0, "specialized_cores": 0, "specialized_cpus": "", "specialized_memory": 0,
        "real_memory": inv.memory.0, "alloc_memory": view.memory_taken.0,
        "free_mem": number(view.memory_unused.map(|memory| memory.0)), "temporary_disk": inv.tmp_disk.0,
        "features": node.features_available(), "active_features": inv.features,
        "gres": bare(gres(&inv.gres)), "gres_used": bare(gres_used(view)), "gres_drained": "N/A", "gpu_spec": "",
        "tres": has.show(), "tres_used": used.show(), "tres_weighted": f64::from(view.cpus_taken),
        "partitions": view.partitions, "weight": inv.weight, "owner": "", "mcs_label": "",
        "boot_time": time(Some(inv.boot_time)), "slurmd_start_time": time(Some(inv.daemon_start)),
        "last_busy": time(node.last_busy.or(Some(inv.daemon_start))), "resume_after": number(Some(0)),
        "reason": mark.as_ref().map(|mark| mark.reason.clone()).unwrap_or_default(),
        "reason_changed_at": time(mark.as_ref().map(|mark| mark.since)),
        "reason_set_by_user": mark.as_ref().map(|mark| shown.user(mark.uid)).unwrap_or_default(),
        "reservation": view.reservation.clone().unwrap_or_default(), "comment": node.comment, "extra": node.extra,
        "burstbuffer_network_address": "", "energy": {
            "average_watts": 0, "base_consumed_energy": 0, "consumed_energy": 0, "current_watts": number(Some(0)),
            "previous_consumed_energy": 0, "last_collected": 0,
        }, "external_sensors": {}, "power": {}, "instance_id": "",
        "instance_type": "", "res_cores_per_gpu": 0,
    })
}

pub(crate) fn partition_states(partition: &Partition) -> [&'static str; 1] {
    [match partition.state {
        PartitionState::Up => "UP",
        PartitionState::Down => "DOWN",
        PartitionState::Drain => "DRAIN",
        PartitionState::Inactive => "INACTIVE",
    }]
}

/// A partition; `nodes` are all nodes.
pub fn partition(view: &PartitionView, nodes: &[NodeView]) -> Value {
    let p = &view.partition;
    let groups: Vec<&str> = p.allow_groups.iter().map(|(name, _)| name.as_str()).collect();
    let or_endless = |value: Option<u32>| value.map_or_else(endless, |n| count(Some(n)));
    let (most_per_cpu, most_per_node) = match p.max_mem {
        Some(MemoryLimit::PerCpu(memory)) => (Some(memory.0), None),
        Some(MemoryLimit::PerNode(memory)) => (None, Some(memory.0)),
        None => (None, Some(0)),
    };
    let billing = p.billing.as_ref().map(weights::show_billing).unwrap_or_default();
    json!({
        "name": p.name, "partition": {"state": partition_states(p)}, "cluster": "", "alternate": "",
        "nodes": {"allowed_allocation": "", "configured": hostlist::compress(&view.nodes), "total": view.nodes.len()},
        "cpus": {"task_binding": 0, "total": view.cpus}, "node_sets": "",
        "tres": {"billing_weights": billing, "configured": partition::totals(view, nodes).show()},
        "accounts": {"allowed": words(&p.allow_accounts), "deny": words(&p.deny_accounts)},
        "groups": {"allowed": groups.join(",")},
        "qos": {"allowed": words(&p.allow_qos), "deny": words(&p.deny_qos), "assigned": p.qos.as_deref().unwrap_or_default()},
        "defaults": {
            "memory_per_cpu": p.def_mem_per_cpu.unwrap_or_default().0,
            "partition_memory_per_cpu": number(p.def_mem_per_cpu.map(|memory| memory.0)),
            "partition_memory_per_node": number(p.def_mem_per_node.map(|memory| memory.0)),
            "time": p.default_time.map_or_else(|| number(None), limit),
            "job": bare(partition::job_defaults(p.for_gpus)),
        },
        "maximums": {
            "nodes": or_endless(p.max_nodes), "time": limit(p.max_time), "cpus_per_node": endless(),
            "cpus_per_socket": endless(), "memory_per_cpu": most_per_cpu.unwrap_or(0),
            "partition_memory_per_cpu": number(most_per_cpu),
            "partition_memory_per_node": number(most_per_node), "shares": u32::from(!p.exclusive),
            "oversubscribe": {"jobs": u32::from(!p.exclusive), "flags": []}, "over_time_limit": number(None),
        },
        "minimums": {"nodes": p.min_nodes.unwrap_or(0)}, "grace_time": p.grace_s.unwrap_or(0),
        "priority": {"job_factor": p.priority_job_factor.unwrap_or(1), "tier": p.priority_tier.unwrap_or(1)},
        "select_type": [], "suspend_time": number(None),
        "timeouts": {"resume": number(None), "suspend": number(None)},
    })
}
