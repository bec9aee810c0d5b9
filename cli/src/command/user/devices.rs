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

/// Show the GPUs of the nodes, and which nodes can take each other's jobs.
///
/// TYPE is what --gres=gpu:TYPE:COUNT asks for, and GPU is the number in SLURM_JOB_GPUS and in `gpun drain --gpu`. GPUs
/// of a node with the same LINK are connected by NVLink or XGMI.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun devices", "the whole cluster"),
    ("gpun devices --json lab1", "one node, for scripts"),
]))]
pub struct Options {
    /// Show only these nodes
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

const HEADER: [&str; 9] = ["NODE", "GPU", "TYPE", "STATE", "MEMORY", "LINK", "ADDRESS", "NAME", "UUID"];

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (nodes, _) = controller::list_nodes(&mut controller::connect()?, args.nodes.clone())?;
    for name in &args.nodes {
        let exists = nodes.iter().any(|view| view.node.name == *name);
        anyhow::ensure!(exists, "there is no node {name}; `sinfo -N` lists them");
    }
    let devices = gpus::all(&nodes);
    if args.json {
        let gpus: Vec<Value> = devices.iter().map(Device::json).collect();
        let problems: BTreeMap<_, _> = gpu_problems(&nodes).collect();
        out.line(&json!({ "gpus": gpus, "problems": problems }).to_string());
        return Ok(0);
    }

    if devices.is_empty() {
        out.line("No node has found a GPU.");
    } else {
        let lines = gpus::table(HEADER, devices.iter().map(table_row));
        out.line(&(lines.join("\n") + "\n"));
    }
    for line in migration_lines(&devices) {
        out.line(&printable(&line));
    }
    for line in gpus::fault_lines(&nodes) {
        out.line(&line);
    }
    for (node, problem) in gpu_problems(&nodes) {
        out.line(&printable(&format!("{node}: {problem}.")));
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
    let mut groups: BTreeMap<(&GpuModel, Option<&str>), BTreeSet<&str>> = BTreeMap::new();
    for device in devices {
        let key = (&device.gpu.model, device.gpu.unsaved.as_deref());
        groups.entry(key).or_default().insert(&device.view.node.name);
    }
    let mut lines = Vec::new();
    for ((model, unsaved_reason), nodes) in groups {
        let preposition = if nodes.len() > 1 { "between" } else { "within" };
        let nodes = hostlist::compress(nodes);
        let ability = match unsaved_reason {
            None => format!("programs can move {preposition} {nodes}"),
            Some(reason) => format!("programs on {nodes} cannot be saved: {reason}"),
        };
        lines.push(format!("{}, driver {}: {ability}.", model.name, model.driver));
    }
    lines
}
