//! `scontrol show partition`.

use gpun_core::{
    partition::{MemoryLimit, Partition, PartitionState},
    settings::GpuDefaults,
    view::{NodeView, PartitionView},
};

use super::job::Detail;
use crate::{
    format::block,
    text::{checkpoint, hostlist, preempt, printable::printable, time::Limit, tres::Tres, weights, workspace_every},
};

/// Formats a partition as a block that ends with a blank line, or as one line. `nodes` are all nodes of the cluster;
/// they supply the generic resources.
pub fn show(view: &PartitionView, nodes: &[NodeView], detail: Detail) -> String {
    let partition = &view.partition;
    let groups: Vec<String> = partition.allow_groups.iter().map(|(name, _)| name.clone()).collect();
    let accounts = access_list("Accounts", &partition.allow_accounts, &partition.deny_accounts);
    let qos = access_list("Qos", &partition.allow_qos, &partition.deny_qos);
    let state = state_name(partition.state);
    let mut lines = vec![
        format!("PartitionName={}", partition.name),
        format!("AllowGroups={} {accounts} {qos}", names_or_all(&groups)),
        format!(
            "AllocNodes=ALL Default={} QoS={}",
            yes_no(partition.is_default),
            partition.qos.as_deref().unwrap_or("N/A")
        ),
        format!(
            "DefaultTime={} DisableRootJobs={} ExclusiveUser=NO ExclusiveTopo=NO GraceTime={} Hidden={}",
            partition.default_time.map_or_else(|| "NONE".to_owned(), |limit| Limit::from(limit).long()),
            yes_no(partition.no_root),
            partition.grace_s.unwrap_or(0),
            yes_no(partition.hidden)
        ),
        format!(
            "MaxNodes={} MaxTime={} MinNodes={} LLN=NO MaxCPUsPerNode={} MaxCPUsPerSocket=UNLIMITED",
            or_unlimited(partition.max_nodes),
            Limit::from(partition.max_time).long(),
            partition.min_nodes.unwrap_or(0),
            or_unlimited(partition.max_cpus_per_node)
        ),
        format!("Nodes={}", or_null(hostlist::compress(&view.nodes))),
        format!(
            "PriorityJobFactor={} PriorityTier={} RootOnly={} ReqResv={} OverSubscribe={}",
            partition.priority_job_factor.unwrap_or(1),
            partition.priority_tier.unwrap_or(1),
            yes_no(partition.root_only),
            yes_no(partition.needs_reservation),
            if partition.exclusive { "EXCLUSIVE" } else { "NO" }
        ),
        format!("OverTimeLimit=NONE PreemptMode={}", preempt::show(partition.preempt_mode)),
        format!("State={state} TotalCPUs={} TotalNodes={} SelectTypeParameters=NONE", view.cpus, view.nodes.len()),
        format!("JobDefaults={}", job_defaults(partition.for_gpus)),
        memory_line(partition),
        format!(
            "TRES={}",
            if view.nodes.is_empty() { "(null)".to_owned() } else { configured_tres(view, nodes).show() }
        ),
    ];
    if let Some(billing) = &partition.billing {
        lines.push(format!("TRESBillingWeights={}", weights::show_billing(billing)));
    }
    if let Some(wanted) = partition.checkpoint {
        lines.push(format!("Checkpoint={}", checkpoint::show(wanted)));
    }
    if partition.seals {
        lines.push("Workspace=SYNC".to_owned());
    }
    if let Some(every_s) = partition.workspace_every_s {
        lines.push(format!("WorkspaceEvery={}", workspace_every::show(every_s)));
    }
    if detail.one_line { block(&lines, " ", "\n") } else { block(&lines, "\n   ", "\n\n") }
}

fn yes_no(is_on: bool) -> &'static str {
    if is_on { "YES" } else { "NO" }
}

fn or_unlimited(limit: Option<u32>) -> String {
    limit.map_or_else(|| "UNLIMITED".to_owned(), |count| count.to_string())
}

fn or_null(text: String) -> String {
    if text.is_empty() { "(null)".to_owned() } else { text }
}

fn names_or_all(names: &[String]) -> String {
    if names.is_empty() { "ALL".to_owned() } else { names.join(",") }
}

/// Returns `Allow{kind}=…`, or `Deny{kind}=…` if only the deny list is set.
fn access_list(kind: &str, allowed: &[String], denied: &[String]) -> String {
    if allowed.is_empty() && !denied.is_empty() {
        format!("Deny{kind}={}", denied.join(","))
    } else {
        format!("Allow{kind}={}", names_or_all(allowed))
    }
}

fn memory_line(partition: &Partition) -> String {
    let default = match (partition.def_mem_per_node, partition.def_mem_per_cpu) {
        (Some(memory), _) => format!("DefMemPerNode={}", memory.0),
        (None, Some(memory)) => format!("DefMemPerCPU={}", memory.0),
        (None, None) => "DefMemPerNode=UNLIMITED".to_owned(),
    };
    let max = match partition.max_mem {
        Some(MemoryLimit::PerNode(memory)) => format!("MaxMemPerNode={}", memory.0),
        Some(MemoryLimit::PerCpu(memory)) => format!("MaxMemPerCPU={}", memory.0),
        None => "MaxMemPerNode=UNLIMITED".to_owned(),
    };
    format!("{default} {max}")
}

pub(super) fn state_name(state: PartitionState) -> &'static str {
    match state {
        PartitionState::Up => "UP",
        PartitionState::Down => "DOWN",
        PartitionState::Drain => "DRAIN",
        PartitionState::Inactive => "INACTIVE",
    }
}

/// Returns the value of `JobDefaults=`.
pub(super) fn job_defaults(defaults: GpuDefaults) -> String {
    let mut parts = Vec::new();
    if let Some(cpus) = defaults.cpus {
        parts.push(format!("DefCpuPerGPU={cpus}"));
    }
    if let Some(memory) = defaults.memory {
        parts.push(format!("DefMemPerGPU={}", memory.0));
    }
    or_null(parts.join(","))
}

/// Sums the resources of the partition's nodes. `nodes` are all nodes of the cluster.
pub(super) fn configured_tres(view: &PartitionView, nodes: &[NodeView]) -> Tres {
    let mut tres = Tres {
        cpus: view.cpus,
        memory_mib: view.memory.0,
        nodes: view.nodes.len() as u64,
        billing: Some(view.cpus),
        gres: Vec::new(),
    };
    for member in nodes.iter().filter(|candidate| view.nodes.contains(&candidate.node.name)) {
        for gres in &member.node.inventory.gres {
            tres.add_gres(&gres.name, u64::from(gres.count));
        }
    }
    tres
}

/// Returns the message for a partition that does not exist.
pub fn not_found(name: &str) -> String {
    format!("Partition {} not found\n", printable(name))
}
