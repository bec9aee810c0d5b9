//! The GPUs of a cluster, as `gpun devices`, `top` and `up` show them.

use gpun_compat::text::printable::printable;
use gpun_proto::core::{
    gpu::{Gpu, Lot, Reading, SHARD},
    layout::GPU,
    view::NodeView,
};
use serde_json::{Value, json};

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

/// All GPUs that these nodes have found.
pub fn all(nodes: &[NodeView]) -> Vec<Device<'_>> {
    let lots = nodes.iter().flat_map(|view| view.node.inventory.lots().into_iter().map(move |lot| (view, lot)));
    let devices = lots.filter(|(_, lot)| lot.of.name == GPU).filter_map(|(view, lot)| {
        let now = view.readings.iter().find(|reading| reading.position == lot.from).cloned().unwrap_or_default();
        Some(Device { view, position: lot.from, gpu: view.node.inventory.gpu_of(&lot)?, now, lot })
    });
    devices.collect()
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
