//! `gpun devices` lists the GPUs that the nodes have detected, and says which nodes can take each other's jobs.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use gpun_compat::text::{hostlist, printable::printable};
use gpun_proto::core::{gpu::GpuModel, view::NodeView};
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    controller,
    gpus::{self, Device, or_dash},
    out::Out,
};

/// Show the GPUs and processors of the nodes, and which nodes can take each other's jobs.
///
/// TYPE is what --gres=gpu:TYPE:COUNT asks for, and GPU is the number in SLURM_JOB_GPUS and in `gpun drain --gpu`. GPUs
/// of a node with the same LINK are connected by NVLink or XGMI.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun devices", "the whole cluster"),
    ("gpun devices --json lab1", "one node, for scripts"),
]))]
pub(crate) struct Options {
    /// Show only these nodes
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

const HEADER: [&str; 9] = ["NODE", "GPU", "TYPE", "STATE", "MEMORY", "LINK", "ADDRESS", "NAME", "UUID"];

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (nodes, _) = controller::list_nodes(&mut controller::connect()?, args.nodes.clone())?;
    for name in &args.nodes {
        let exists = nodes.iter().any(|view| view.node.name == *name);
        anyhow::ensure!(exists, "there is no node {name}; `sinfo -N` lists them");
    }
    let devices = gpus::all(&nodes);
    if args.json {
        let gpus: Vec<Value> = devices.iter().map(Device::json).collect();
        let problems: BTreeMap<_, _> = gpu_problems(&nodes).collect();
        let processors: BTreeMap<_, _> =
            nodes.iter().map(|view| (&view.node.name, &view.node.inventory.processor_name)).collect();
        out.line(&json!({ "gpus": gpus, "problems": problems, "processors": processors }).to_string());
        return Ok(0);
    }

    if devices.is_empty() {
        out.line("No node has found a GPU.");
    } else {
        let lines = gpus::table(HEADER, devices.iter().map(table_row));
        out.line(&(lines.join("\n") + "\n"));
    }
    for line in migration_lines(&devices).into_iter().chain(processor_lines(&nodes)) {
        out.line(&printable(&line));
    }
    for line in gpus::fault_lines(&nodes) {
        out.line(&line);
    }
    Ok(0)
}

/// Returns the name of each node that reports a problem with its GPUs, together with that problem.
fn gpu_problems(nodes: &[NodeView]) -> impl Iterator<Item = (&str, &str)> {
    nodes.iter().filter_map(|view| {
        let problem = view.node.inventory.gpu_problem.as_deref()?;
        Some((view.node.name.as_str(), problem))
    })
}

fn table_row(device: &Device<'_>) -> [String; HEADER.len()] {
    let gpu = device.gpu;
    [
        device.view.node.name.clone(),
        device.position.to_string(),
        device.kind().to_owned(),
        device.state().to_owned(),
        or_dash(gpu.memory.map(|memory| format!("{}M", memory.0))),
        or_dash(gpu.link),
        gpu.pci.clone(),
        gpu.model.name.clone(),
        gpu.uuid.clone(),
    ]
}

/// Returns, for each GPU model, a line on the nodes among which a saved program can move, and a line for each reason
/// why other nodes do not save programs.
fn migration_lines(devices: &[Device<'_>]) -> Vec<String> {
    let mut groups: BTreeMap<(&GpuModel, Option<&str>), Vec<&NodeView>> = BTreeMap::new();
    for device in devices {
        let key = (&device.gpu.model, device.gpu.unsaved.as_deref());
        groups.entry(key).or_default().push(device.view);
    }
    let mut lines = Vec::new();
    for ((model, unsaved_reason), nodes) in groups {
        let ability = match unsaved_reason {
            None => {
                let ranges: Vec<String> = by_processor(nodes).iter().map(|kind| range_text(kind)).collect();
                format!("programs can move {}", ranges.join(", and "))
            }
            Some(reason) => format!("programs on {} cannot be saved: {reason}", names(&nodes)),
        };
        lines.push(format!("{}, driver {}: {ability}.", model.name, model.driver));
    }
    lines
}

/// Returns a line for each kind of processor, with the nodes that can restore a job's memory from it.
fn processor_lines(nodes: &[NodeView]) -> Vec<String> {
    let kinds = by_processor(nodes.iter().filter(|view| !view.node.inventory.processor.is_empty()));
    let mut lines = Vec::new();
    for kind in &kinds {
        let models: BTreeSet<&str> = kind.iter().map(|view| gpus::processor_name(view)).collect();
        let others = kinds.iter().filter(|other| fits(kind[0], other[0]) && !fits(other[0], kind[0]));
        let others: Vec<&NodeView> = others.flatten().copied().collect();
        let onward = if others.is_empty() { String::new() } else { format!(", and from there to {}", names(&others)) };
        lines.push(format!("{}: memory can move {}{onward}.", Vec::from_iter(models).join(", "), range_text(kind)));
    }
    lines
}

/// Groups the nodes whose processors can restore each other's checkpoints.
fn by_processor<'a>(nodes: impl IntoIterator<Item = &'a NodeView>) -> Vec<Vec<&'a NodeView>> {
    let mut kinds: Vec<Vec<&NodeView>> = Vec::new();
    for view in nodes {
        match kinds.iter_mut().find(|kind| fits(kind[0], view) && fits(view, kind[0])) {
            Some(kind) => kind.push(view),
            None => kinds.push(vec![view]),
        }
    }
    kinds
}

fn fits(source: &NodeView, target: &NodeView) -> bool {
    target.node.inventory.lacks_for_move_from(&source.node.inventory).is_none()
}

fn names(nodes: &[&NodeView]) -> String {
    hostlist::compress(nodes.iter().map(|view| view.node.name.as_str()).collect::<BTreeSet<_>>())
}

fn range_text(nodes: &[&NodeView]) -> String {
    let is_one = nodes.iter().all(|view| view.node.id == nodes[0].node.id);
    format!("{} {}", if is_one { "within" } else { "between" }, names(nodes))
}
