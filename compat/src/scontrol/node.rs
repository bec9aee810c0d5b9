//! `scontrol show node`.

use std::collections::BTreeSet;

use gpun_core::view::NodeView;

use super::job::Detail;
use crate::{
    format::{
        FormatContext, block,
        job::or_null,
        node::{address, gres, gres_used},
    },
    names::node_state,
    text::{printable::printable, tres::Tres},
};

/// Formats a node as a block that ends with a blank line, or as one line. `planned` names the nodes that are reserved
/// for pending jobs.
pub fn show(view: &NodeView, planned: &BTreeSet<String>, detail: Detail, shown: &FormatContext<'_>) -> String {
    let mut lines = inventory_lines(view, detail);
    lines.extend(state_lines(view, planned, shown));
    lines.push(String::new());
    lines.extend(remark_lines(view, shown));
    if detail.one_line { block(&lines, " ", "\n") } else { block(&lines, "\n   ", "\n\n") }
}

fn inventory_lines(view: &NodeView, detail: Detail) -> Vec<String> {
    let node = &view.node;
    let inventory = &node.inventory;
    let arch = if inventory.arch.is_empty() { String::new() } else { format!("Arch={} ", inventory.arch) };
    let features = or_null(Some(&inventory.features.join(",")));
    let available = or_null(Some(&node.features_available().join(",")));
    let mut lines = vec![
        format!("NodeName={} {arch}CoresPerSocket={} ", node.name, inventory.cores_per_socket),
        format!(
            "CPUAlloc={} CPUEfctv={} CPUTot={} CPULoad={}",
            view.cpus_taken,
            inventory.cpus,
            inventory.cpus,
            view.load_hundredths.map_or_else(|| "0.00".to_owned(), |load| format!("{}.{:02}", load / 100, load % 100))
        ),
        format!("AvailableFeatures={available}"),
        format!("ActiveFeatures={features}"),
        format!("Gres={}", gres(&inventory.gres)),
    ];
    if detail.details {
        lines.push("GresDrain=N/A".to_owned());
        lines.push(format!("GresUsed={}", gres_used(view)));
    }
    let version = if inventory.version.is_empty() { " ".to_owned() } else { format!(" Version={}", inventory.version) };
    let address = address(view);
    lines.push(format!("NodeAddr={address} NodeHostName={address} Port=0{version}"));
    if !inventory.os.is_empty() {
        lines.push(format!("OS={} ", inventory.os));
    }
    lines.push(format!(
        "RealMemory={} AllocMem={} FreeMem={} Sockets={} Boards={}",
        inventory.memory.0,
        view.memory_taken.0,
        view.memory_unused.map_or_else(|| "N/A".to_owned(), |m| m.0.to_string()),
        inventory.sockets,
        inventory.boards.max(1)
    ));
    lines
}

fn state_lines(view: &NodeView, planned: &BTreeSet<String>, shown: &FormatContext<'_>) -> Vec<String> {
    let node = &view.node;
    let inventory = &node.inventory;
    let state = node_state::of(view, planned.contains(&node.name));
    let mut lines = vec![format!(
        "State={} ThreadsPerCore={} TmpDisk={} Weight={} Owner=N/A MCS_label=N/A",
        state.flags(),
        inventory.threads_per_core,
        inventory.tmp_disk.0,
        inventory.weight
    )];
    lines.push(format!("Partitions={} ", view.partitions.join(",")));
    lines.push(format!(
        "BootTime={} SlurmdStartTime={}",
        shown.time_or(Some(inventory.boot_time), "None"),
        shown.time_or(Some(inventory.daemon_start), "None")
    ));
    let last_busy = node.last_busy.or(Some(inventory.daemon_start));
    lines.push(format!("LastBusyTime={} ResumeAfterTime=None", shown.time_or(last_busy, "Unknown")));
    lines.extend(node_state::after_reboot(view).map(|state| format!("NextState={state}")));
    lines.push(format!("CfgTRES={}", configured_tres(view).show()));
    lines.push(format!("AllocTRES={}", allocated_tres(view).show()));
    lines.push("CurrentWatts=0 AveWatts=0".to_owned());
    lines
}

/// Returns the optional lines that Slurm prints after an empty line at the end of the block.
fn remark_lines(view: &NodeView, shown: &FormatContext<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    if !view.node.comment.is_empty() {
        lines.push(format!("Comment={}", view.node.comment));
    }
    if !view.node.extra.is_empty() {
        lines.push(format!("Extra={}", view.node.extra));
    }
    if let Some(mark) = node_state::mark(view) {
        lines.push(format!("Reason={} [{}@{}]", mark.reason, shown.user(mark.uid), shown.time(mark.since)));
    }
    if let Some(name) = &view.reservation {
        lines.push(format!("ReservationName={name}"));
    }
    lines
}

pub(super) fn configured_tres(view: &NodeView) -> Tres {
    let inventory = &view.node.inventory;
    let cpus = u64::from(inventory.cpus);
    let mut tres = Tres { cpus, memory_mib: inventory.memory.0, nodes: 0, billing: Some(cpus), gres: Vec::new() };
    for gres in &inventory.gres {
        tres.add_gres(&gres.name, u64::from(gres.count));
    }
    tres
}

pub(super) fn allocated_tres(view: &NodeView) -> Tres {
    let mut tres = Tres { cpus: u64::from(view.cpus_taken), memory_mib: view.memory_taken.0, ..Tres::default() };
    for gres in &view.gres_taken {
        tres.add_gres(&gres.name, gres.indexes.len());
    }
    tres
}

/// Returns the message for a node that does not exist.
pub fn not_found(name: &str) -> String {
    format!("Node {} not found\n", printable(name))
}
