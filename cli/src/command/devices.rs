//! `gpun devices`: the GPUs that nodes have found, and which nodes can take each other's jobs.

use std::collections::{BTreeMap, BTreeSet};

use gpun_compat::text::{hostlist, printable::printable};
use gpun_proto::core::{
    gpu::{Gpu, Lot, Model, Reading, SHARD},
    layout::GPU,
    view::NodeView,
};
use serde_json::{Value, json};

use crate::{
    args::{Args, Usage},
    controller,
    out::Out,
};

/// Of `gpun devices`.
pub const USAGE: Usage = Usage {
    command: "gpun devices",
    operands: "[NODE...]",
    count: (0, usize::MAX),
    about: "Shows the GPUs that nodes have found, and which nodes can take each other's jobs.\n\
            TYPE is what --gres=gpu:TYPE:COUNT asks for, and GPU the number in SLURM_JOB_GPUS and `gpun drain --gpu`. GPUs of a node\n\
            with the same LINK are connected by NVLink or XGMI.",
    options: &[],
    examples: &[("gpun devices", "all of the cluster"), ("gpun devices --json lab1", "one node's, for scripts")],
};

/// A GPU of the cluster.
pub struct Device<'a> {
    /// Its node.
    pub view: &'a NodeView,
    /// Its number there.
    pub position: u32,
    /// What it is.
    pub gpu: &'a Gpu,
    /// How it is used.
    pub now: Reading,
    lot: Lot<'a>,
}

/// All GPUs that these nodes have found.
pub fn all(nodes: &[NodeView]) -> Vec<Device<'_>> {
    let lots = nodes.iter().flat_map(|view| view.node.inventory.lots().into_iter().map(move |lot| (view, lot)));
    let devices = lots.filter(|(_, lot)| lot.of.name == GPU).filter_map(|(view, lot)| {
        let now = view.readings.iter().find(|reading| reading.position == lot.from).cloned().unwrap_or_default();
        Some(Device { view, position: lot.from, gpu: view.node.inventory.gpu_of(&lot)?, now, lot })
    });
    devices.collect()
}

impl Device<'_> {
    /// The type by which jobs ask for it.
    pub fn kind(&self) -> &str {
        self.lot.of.kind.as_deref().unwrap_or("-")
    }

    /// One word for who has it.
    pub fn state(&self) -> &'static str {
        let (node, taken) = (&self.view.node, &self.view.gres_taken);
        let has = |name: &str| {
            taken.iter().any(|one| {
                one.name == name && node.inventory.gpus_used(std::slice::from_ref(one)).contains(self.position)
            })
        };
        match () {
            () if self.gpu.fault.is_some() => "fault",
            () if has(GPU) => "used",
            () if has(SHARD) => "shared",
            () if node
                .inventory
                .taken_back
                .as_ref()
                .is_some_and(|own| own.gpus.is_empty() || own.gpus.contains(self.position)) =>
            {
                "owner"
            }
            () if node.takes_jobs() => "free",
            () => "closed",
        }
    }

    /// For scripts.
    pub fn json(&self) -> Value {
        let Self { gpu, now, .. } = self;
        let jobs = now
            .jobs
            .iter()
            .map(|(job, usage)| json!({ "job_id": job.0, "percent": usage.percent, "memory_mib": usage.memory.0 }));
        json!({
            "node": self.view.node.name, "gpu": self.position, "type": self.lot.of.kind, "state": self.state(), "uuid": gpu.uuid,
            "name": gpu.model.name, "driver": gpu.model.driver, "pci": gpu.pci, "file": self.file(), "numa": gpu.numa, "link": gpu.link,
            "memory_mib": gpu.memory.map(|memory| memory.0), "mig": gpu.is_mig, "fault": gpu.fault, "not_saved": gpu.unsaved,
            "percent": now.percent, "memory_used_mib": now.memory.map(|memory| memory.0), "celsius": now.celsius, "watts": now.watts,
            "jobs": jobs.collect::<Vec<_>>(),
        })
    }

    fn file(&self) -> Option<&String> {
        self.view
            .node
            .inventory
            .gres
            .iter()
            .filter(|one| one.name == GPU)
            .flat_map(|one| &one.files)
            .nth(self.position as usize)
    }
}

/// A figure that a GPU may not tell.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Rows as lines, each column as wide as its longest entry.
pub fn table<const N: usize>(head: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let rows: Vec<_> = std::iter::once(head.map(str::to_owned))
        .chain(rows.map(|row| row.map(|cell| printable(&cell).into_owned())))
        .collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line =
        |row: &[String; N]| row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  ")).collect::<String>();
    rows.iter().map(|row| line(row).trim_end().to_owned()).collect()
}

/// Asks and prints.
///
/// # Errors
/// Nobody answers, or there is no such node.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (nodes, _) = controller::list_nodes(&mut controller::connect()?, args.operands.clone())?;
    if let Some(name) = args.operands.iter().find(|name| nodes.iter().all(|view| view.node.name != **name)) {
        anyhow::bail!("there is no node {name}; `sinfo -N` lists them");
    }
    let devices = all(&nodes);
    let problems =
        nodes.iter().filter_map(|view| Some((view.node.name.as_str(), view.node.inventory.gpu_problem.as_deref()?)));
    if args.has("--json") {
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

/// What `gpun up` and `gpun join` say of the GPUs of the nodes that they have started.
pub fn summary(nodes: &[NodeView]) -> Vec<String> {
    let lines = nodes.iter().flat_map(|view| {
        let (name, inventory) = (&view.node.name, &view.node.inventory);
        let runs = inventory.gpus.chunk_by(|one, other| one.model == other.model);
        let found = runs.map(move |run| {
            let unsaved =
                run[0].unsaved.as_ref().map(|why| format!(" Programs there are not saved: {why}.")).unwrap_or_default();
            format!("{name} offers {} x {}.{unsaved}", run.len(), run[0].model.name)
        });
        found.chain(inventory.gpu_problem.iter().map(move |why| format!("{name}: {why}.")))
    });
    lines.map(|line| printable(&line).into_owned()).collect()
}
