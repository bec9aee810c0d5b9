//! Nodes and partitions for `--json` and `--yaml`.

use std::collections::BTreeSet;

use gpun_core::{
    partition::{MemoryLimit, Partition},
    view::{NodeView, PartitionView},
};
use serde_json::{Value, json};

use super::{node, partition};
use crate::{
    format::{
        FormatContext,
        json::{comma_list, count, infinite, limit, null_to_empty, number, time},
        node::{address, gres, gres_used},
    },
    names::node_state,
    text::{hostlist, weights},
};

pub(crate) fn state_flags(view: &NodeView, planned: &BTreeSet<String>) -> Vec<String> {
    let state = node_state::of(view, planned.contains(&view.node.name));
    state.flags().split('+').map(str::to_owned).collect()
}

/// Returns a node as Slurm's JSON object. `planned` names the nodes that are reserved for pending jobs.
pub fn node(view: &NodeView, planned: &BTreeSet<String>, shown: &FormatContext<'_>) -> Value {
    let node = &view.node;
    let inv = &node.inventory;
    let mark = node_state::mark(view);
    json!({
        "name": node.name, "address": address(view), "hostname": address(view), "port": 0,
        "architecture": inv.arch, "operating_system": inv.os, "version": inv.version, "cluster_name": "",
        "state": state_flags(view, planned),
        "next_state_after_reboot": [node_state::after_reboot(view).unwrap_or("INVALID")],
        "boards": inv.boards.max(1), "sockets": inv.sockets, "cores": inv.cores_per_socket,
        "threads": inv.threads_per_core, "cpus": inv.cpus, "effective_cpus": inv.cpus, "alloc_cpus": view.cpus_taken,
        "alloc_idle_cpus": inv.cpus.saturating_sub(view.cpus_taken), "cpu_load": view.load_hundredths.unwrap_or(0),
        "cpu_binding": 0, "specialized_cores": 0, "specialized_cpus": "", "specialized_memory": 0,
        "real_memory": inv.memory.0, "alloc_memory": view.memory_taken.0,
        "free_mem": number(view.memory_unused.map(|memory| memory.0)), "temporary_disk": inv.tmp_disk.0,
        "features": node.features_available(), "active_features": inv.features,
        "gres": null_to_empty(gres(&inv.gres)), "gres_used": null_to_empty(gres_used(view)), "gres_drained": "N/A", "gpu_spec": "",
        "tres": node::configured_tres(view).show(), "tres_used": node::allocated_tres(view).show(),
        "tres_weighted": f64::from(view.cpus_taken),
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
    [partition::state_name(partition.state)]
}

/// Returns a partition as Slurm's JSON object. `nodes` are all nodes of the cluster.
pub fn partition(view: &PartitionView, nodes: &[NodeView]) -> Value {
    let record = &view.partition;
    let groups: Vec<&str> = record.allow_groups.iter().map(|(name, _)| name.as_str()).collect();
    let (max_per_cpu, max_per_node) = match record.max_mem {
        Some(MemoryLimit::PerCpu(memory)) => (Some(memory.0), None),
        Some(MemoryLimit::PerNode(memory)) => (None, Some(memory.0)),
        None => (None, Some(0)),
    };
    let max_nodes = if record.max_nodes.is_some() { count(record.max_nodes) } else { infinite() };
    let billing = record.billing.as_ref().map(weights::show_billing).unwrap_or_default();
    json!({
        "name": record.name, "partition": {"state": partition_states(record)}, "cluster": "", "alternate": "",
        "nodes": {"allowed_allocation": "", "configured": hostlist::compress(&view.nodes), "total": view.nodes.len()},
        "cpus": {"task_binding": 0, "total": view.cpus}, "node_sets": "",
        "tres": {"billing_weights": billing, "configured": partition::configured_tres(view, nodes).show()},
        "accounts": {"allowed": comma_list(&record.allow_accounts), "deny": comma_list(&record.deny_accounts)},
        "groups": {"allowed": groups.join(",")},
        "qos": {
            "allowed": comma_list(&record.allow_qos), "deny": comma_list(&record.deny_qos),
            "assigned": record.qos.as_deref().unwrap_or_default(),
        },
        "defaults": {
            "memory_per_cpu": record.def_mem_per_cpu.unwrap_or_default().0,
            "partition_memory_per_cpu": number(record.def_mem_per_cpu.map(|memory| memory.0)),
            "partition_memory_per_node": number(record.def_mem_per_node.map(|memory| memory.0)),
            "time": record.default_time.map_or_else(|| number(None), limit),
            "job": null_to_empty(partition::job_defaults(record.for_gpus)),
        },
        "maximums": {
            "nodes": max_nodes, "time": limit(record.max_time),
            "cpus_per_node": record.max_cpus_per_node.map_or_else(infinite, |cpus| number(Some(cpus.into()))),
            "cpus_per_socket": infinite(), "memory_per_cpu": max_per_cpu.unwrap_or(0),
            "partition_memory_per_cpu": number(max_per_cpu),
            "partition_memory_per_node": number(max_per_node), "shares": u32::from(!record.exclusive),
            "oversubscribe": {"jobs": u32::from(!record.exclusive), "flags": []}, "over_time_limit": number(None),
        },
        "minimums": {"nodes": record.min_nodes.unwrap_or(0)}, "grace_time": record.grace_s.unwrap_or(0),
        "priority": {"job_factor": record.priority_job_factor.unwrap_or(1), "tier": record.priority_tier.unwrap_or(1)},
        "select_type": [], "suspend_time": number(None),
        "timeouts": {"resume": number(None), "suspend": number(None)},
    })
}
