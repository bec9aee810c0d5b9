//! `gpun devices`: the GPUs that nodes have found, and which nodes can take each other's jobs.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use gpun_compat::text::{hostlist, printable::printable};
use gpun_proto::core::gpu::Model;
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    controller,
    gpus::{Device, all, or_dash, table},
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

/// Asks and prints.
///
/// # Errors
/// Nobody answers, or there is no such node.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (nodes, _) = controller::list_nodes(&mut controller::connect()?, args.nodes.clone())?;
    if let Some(name) = args.nodes.iter().find(|name| nodes.iter().all(|view| view.node.name != **name)) {
        anyhow::bail!("there is no node {name}; `sinfo -N` lists them");
    }
    let devices = all(&nodes);
    let problems =
        nodes.iter().filter_map(|view| Some((view.node.name.as_str(), view.node.inventory.gpu_problem.as_deref()?)));
    if args.json {
        let gpus: Vec<Value> = devices.iter().map(Device::json).collect();
        out.line(&json!({ "gpus": gpus, "problems": problems.collect::<BTreeMap<_, _>>() }).to_string());
        return Ok(0);
    }
    let rows = devices.iter().map(|one| {
        let (gpu, memory) = (one.gpu, or_dash(one.gpu.memory.map(|memory| format!("{}M", memory.0))));
        let (node, link) = (one.view.node.name.as_str(), or_dash(gpu.link));
        [node, &one.position.to_string(), one.kind(), one.state(), &memory, &link, &gpu.pci, &gpu.model.name, &gpu.uuid]
            .map(str::to_owned)
    });
    let lines = table(["NODE", "GPU", "TYPE", "STATE", "MEMORY", "LINK", "ADDRESS", "NAME", "UUID"], rows);
    out.line(&if devices.is_empty() { "No node has found a GPU.".to_owned() } else { lines.join("\n") + "\n" });
    let faults = devices.iter().filter_map(|one| {
        Some(format!("{}: no job gets GPU {}: {}.", one.view.node.name, one.position, one.gpu.fault.as_ref()?))
    });
    for line in moves(&devices).into_iter().chain(faults).chain(problems.map(|(node, why)| format!("{node}: {why}."))) {
        out.line(&printable(&line));
    }
    Ok(0)
}

/// For each model, where a saved program can continue, and where none is saved.
fn moves(devices: &[Device<'_>]) -> Vec<String> {
    let mut groups: BTreeMap<(&Model, Option<&str>), BTreeSet<&str>> = BTreeMap::new();
    for one in devices {
        groups.entry((&one.gpu.model, one.gpu.unsaved.as_deref())).or_default().insert(&one.view.node.name);
    }
    let line = |((model, unsaved), nodes): ((&Model, Option<&str>), BTreeSet<&str>)| {
        let (among, nodes) = (if nodes.len() > 1 { "between" } else { "within" }, hostlist::compress(nodes));
        let how = unsaved.map_or_else(
            || format!("programs move {among} {nodes}"),
            |why| format!("programs on {nodes} are not saved: {why}"),
        );
        format!("{}, driver {}: {how}.", model.name, model.driver)
    };
    groups.into_iter().map(line).collect()
}
