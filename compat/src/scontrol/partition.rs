//! `scontrol show partition`.

use gpun_core::{
    partition::{MemoryLimit, PartitionState},
    view::{NodeView, PartitionView},
};

use super::job::Detail;
use crate::{
    format::block,
    text::{checkpoint, hostlist, preempt, printable::printable, time::Limit, tres::Tres, weights},
};

/// One partition's block with its blank line, or its line. `nodes` are all nodes, for what they have.
pub fn show(view: &PartitionView, nodes: &[NodeView], detail: Detail) -> String {
    let p = &view.partition;
    let yes = |on: bool| if on { "YES" } else { "NO" };
    let count = |n: Option<u32>| n.map_or_else(|| "UNLIMITED".to_owned(), |n| n.to_string());
    let accounts = match (p.allow_accounts.is_empty(), p.deny_accounts.is_empty()) {
        (true, false) => format!("DenyAccounts={}", p.deny_accounts.join(",")),
        (true, true) => "AllowAccounts=ALL".to_owned(),
        (false, _) => format!("AllowAccounts={}", p.allow_accounts.join(",")),
    };
    let names = |all: &[String]| if all.is_empty() { "ALL".to_owned() } else { all.join(",") };
    let groups: Vec<String> = p.allow_groups.iter().map(|(name, _)| name.clone()).collect();
    let qos = if p.allow_qos.is_empty() && !p.deny_qos.is_empty() {
        format!("DenyQos={}", p.deny_qos.join(","))
    } else {
        format!("AllowQos={}", names(&p.allow_qos))
    };
    let default = match (p.def_mem_per_node, p.def_mem_per_cpu) {
        (Some(m), _) => format!("DefMemPerNode={}", m.0),
        (None, Some(m)) => format!("DefMemPerCPU={}", m.0),
        (None, None) => "DefMemPerNode=UNLIMITED".to_owned(),
    };
    let most = match p.max_mem {
        Some(MemoryLimit::PerNode(m)) => format!("MaxMemPerNode={}", m.0),
        Some(MemoryLimit::PerCpu(m)) => format!("MaxMemPerCPU={}", m.0),
        None => "MaxMemPerNode=UNLIMITED".to_owned(),
    };
    let memory = format!("{default} {most}");
    let state = match p.state {
        PartitionState::Up => "UP",
        PartitionState::Down => "DOWN",
        PartitionState::Drain => "DRAIN",
        PartitionState::Inactive => "INACTIVE",
    };
    let or_null = |text: String| if text.is_empty() { "(null)".to_owned() } else { text };
    let mut lines = vec![
        format!("PartitionName={}", p.name),
        format!("AllowGroups={} {accounts} {qos}", names(&groups)),
        format!("AllocNodes=ALL Default={} QoS={}", yes(p.is_default), p.qos.as_deref().unwrap_or("N/A")),
        format!(
            "DefaultTime={} DisableRootJobs={} ExclusiveUser=NO ExclusiveTopo=NO GraceTime={} Hidden={}",
            p.default_time.map_or_else(|| "NONE".to_owned(), |t| Limit::from(t).long()),
            yes(p.no_root),
            p.grace_s.unwrap_or(0),
            yes(p.hidden)
        ),
        format!(
            "MaxNodes={} MaxTime={} MinNodes={} LLN=NO MaxCPUsPerNode=UNLIMITED MaxCPUsPerSocket=UNLIMITED",
            count(p.max_nodes),
            Limit::from(p.max_time).long(),
            p.min_nodes.unwrap_or(0)
        ),
        format!("Nodes={}", or_null(hostlist::compress(&view.nodes))),
        format!(
            "PriorityJobFactor={} PriorityTier={} RootOnly={} ReqResv={} OverSubscribe={}",
            p.priority_job_factor.unwrap_or(1),
            p.priority_tier.unwrap_or(1),
            yes(p.root_only),
            yes(p.needs_reservation),
            if p.exclusive { "EXCLUSIVE" } else { "NO" }
        ),
        format!("OverTimeLimit=NONE PreemptMode={}", preempt::show(p.preempt_mode)),
        format!("State={state} TotalCPUs={} TotalNodes={} SelectTypeParameters=NONE", view.cpus, view.nodes.len()),
        format!("JobDefaults={}", job_defaults(p.for_gpus)),
        memory,
        format!("TRES={}", if view.nodes.is_empty() { "(null)".to_owned() } else { totals(view, nodes).show() }),
    ];
    lines.extend(p.billing.as_ref().map(|billing| format!("TRESBillingWeights={}", weights::show_billing(billing))));
    lines.extend(p.checkpoint.map(|wanted| format!("Checkpoint={}", checkpoint::show(wanted))));
    lines.extend(p.seals.then(|| "Workspace=SYNC".to_owned()));
    if detail.one_line { block(&lines, " ", "\n") } else { block(&lines, "\n   ", "\n\n") }
}

pub(super) fn job_defaults(defaults: gpun_core::settings::GpuDefaults) -> String {
    let cpus = defaults.cpus.map(|cpus| format!("DefCpuPerGPU={cpus}"));
    let memory = defaults.memory.map(|memory| format!("DefMemPerGPU={}", memory.0));
    cpus.into_iter().chain(memory).reduce(|a, b| format!("{a},{b}")).unwrap_or_else(|| "(null)".to_owned())
}

pub(super) fn totals(view: &PartitionView, nodes: &[NodeView]) -> Tres {
    let mut out = Tres {
        cpus: view.cpus,
        memory_mib: view.memory.0,
        nodes: view.nodes.len() as u64,
        billing: Some(view.cpus),
        gres: Vec::new(),
    };
    let members = nodes.iter().filter(|n| view.nodes.contains(&n.node.name));
    members.flat_map(|n| &n.node.inventory.gres).for_each(|g| out.add_gres(&g.name, u64::from(g.count)));
    out
}

/// What `scontrol show partition` prints for a name that is none.
pub fn not_found(name: &str) -> String {
    format!("Partition {} not found\n", printable(name))
}
