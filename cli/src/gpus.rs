//! Describes a cluster's GPUs for `gpun devices`, `gpun top` and `gpun up`.

use gpun_compat::text::printable::printable;
use gpun_proto::core::{
    gpu::{Gpu, GpuReading, GresLot, SHARD},
    layout::GPU,
    view::NodeView,
};
use serde_json::{Value, json};

/// Returns the model of a node's processor. Nodes on Arm and those of earlier versions do not report it.
pub(crate) fn processor_name(view: &NodeView) -> &str {
    let name = &view.node.inventory.processor_name;
    if name.is_empty() { "an unnamed processor" } else { name }
}

/// A GPU of a node.
pub(crate) struct Device<'a> {
    /// The GPU's node.
    pub view: &'a NodeView,
    /// The GPU's index among those of its node.
    pub position: u32,
    pub gpu: &'a Gpu,
    /// The latest measurement. It is empty if the node has sent none.
    pub now: GpuReading,
    lot: GresLot<'a>,
}

impl Device<'_> {
    /// Returns the type by which jobs request the GPU, or `-` if it has none.
    pub(crate) fn kind(&self) -> &str {
        self.lot.of.kind.as_deref().unwrap_or("-")
    }

    /// Returns one word that says who has the GPU, or why nobody can have it.
    pub(crate) fn state(&self) -> &'static str {
        if self.gpu.fault.is_some() && !self.gpu.is_being_tested() {
            "fault"
        } else if self.is_allocated_as(GPU) {
            "used"
        } else if self.is_allocated_as(SHARD) {
            "shared"
        } else if self.is_taken_back() {
            "owner"
        } else if self.gpu.is_being_tested() {
            "testing"
        } else if self.view.node.takes_jobs() {
            "free"
        } else {
            "closed"
        }
    }

    /// Returns whether a job holds this GPU through the generic resource `gres_name`.
    fn is_allocated_as(&self, gres_name: &str) -> bool {
        let inventory = &self.view.node.inventory;
        let mut allocated = self.view.gres_taken.iter().filter(|gres| gres.name == gres_name);
        allocated.any(|gres| inventory.gpus_used(std::slice::from_ref(gres)).contains(self.position))
    }

    /// Returns whether the machine's owner has taken back this GPU, or the whole machine.
    fn is_taken_back(&self) -> bool {
        let Some(taken) = &self.view.node.inventory.taken_back else { return false };
        taken.gpus.is_empty() || taken.gpus.contains(self.position)
    }

    /// Returns the GPU's entry in `--json` output.
    pub(crate) fn json(&self) -> Value {
        let Self { gpu, now, .. } = self;
        let jobs: Vec<Value> = now
            .jobs
            .iter()
            .map(|(job, usage)| json!({ "job_id": job.0, "percent": usage.percent, "memory_mib": usage.memory.0 }))
            .collect();
        json!({
            "node": self.view.node.name,
            "gpu": self.position,
            "type": self.lot.of.kind,
            "state": self.state(),
            "uuid": gpu.uuid,
            "name": gpu.model.name,
            "driver": gpu.model.driver,
            "cuda": gpu.cuda.map(|version| version.to_string()),
            "pci": gpu.pci,
            "file": self.device_file(),
            "numa": gpu.numa,
            "link": gpu.link,
            "memory_mib": gpu.memory.map(|memory| memory.0),
            "held_by_others_mib": gpu.held_by_others.map_or(0, |memory| memory.0),
            "unified": gpu.is_unified,
            "mig": gpu.is_mig,
            "fault": gpu.fault,
            "not_saved": gpu.unsaved,
            "percent": now.percent,
            "memory_used_mib": now.memory.map(|memory| memory.0),
            "celsius": now.celsius,
            "watts": now.watts,
            "jobs": jobs,
        })
    }

    fn device_file(&self) -> Option<&String> {
        let gpu_gres = self.view.node.inventory.gres.iter().filter(|gres| gres.name == GPU);
        gpu_gres.flat_map(|gres| &gres.files).nth(self.position as usize)
    }
}

/// Returns all GPUs that these nodes have detected.
pub(crate) fn all(nodes: &[NodeView]) -> Vec<Device<'_>> {
    let mut devices = Vec::new();
    for view in nodes {
        for lot in view.node.inventory.lots() {
            if lot.of.name != GPU {
                continue;
            }
            let Some(gpu) = view.node.inventory.gpu_of(&lot) else { continue };
            let now = view.readings.iter().find(|reading| reading.position == lot.from).cloned().unwrap_or_default();
            devices.push(Device { view, position: lot.from, gpu, now, lot });
        }
    }
    devices
}

/// Returns a sentence for each of these nodes' GPUs that is out of service, or was not found.
pub(crate) fn fault_lines(nodes: &[NodeView]) -> Vec<String> {
    let mut lines: Vec<String> = nodes.iter().filter_map(problem_line).collect();
    for device in all(nodes) {
        if let Some(fault) = &device.gpu.fault {
            let line = format!("{}: GPU {} is out of service: {fault}.", device.view.node.name, device.position);
            lines.push(printable(&line).into_owned());
        }
    }
    lines
}

fn problem_line(view: &NodeView) -> Option<String> {
    let problem = view.node.inventory.gpu_problem.as_ref()?;
    Some(printable(&format!("{}: {problem}.", view.node.name)).into_owned())
}

/// Formats a value that a GPU may not report, with `-` for a missing one.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a header and rows as lines, in which each column is as wide as its longest cell.
pub(crate) fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let mut cells = vec![header.map(str::to_owned)];
    for row in rows {
        cells.push(row.map(|cell| printable(&cell).into_owned()));
    }
    let widths: [usize; N] =
        std::array::from_fn(|column| cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let mut lines = Vec::new();
    for row in &cells {
        let line: String = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  ")).collect();
        lines.push(line.trim_end().to_owned());
    }
    lines
}

/// Returns the lines that `gpun up` and `gpun join` print about the GPUs of the nodes that they have started.
pub(crate) fn summary(nodes: &[NodeView]) -> Vec<String> {
    let mut lines = Vec::new();
    for view in nodes {
        let name = &view.node.name;
        let inventory = &view.node.inventory;
        for same_model in inventory.gpus.chunk_by(|a, b| a.model == b.model) {
            let first = &same_model[0];
            let mut line = format!("{name} offers {} x {}.", same_model.len(), first.model.name);
            if first.is_being_tested() {
                line.push_str(" It is testing whether programs there can be saved, which takes a minute or two.");
            } else if let Some(reason) = &first.unsaved {
                line.push_str(&format!(" Programs there cannot be saved: {reason}."));
            }
            lines.push(line);
        }
        lines.extend(problem_line(view));
    }
    lines.iter().map(|line| printable(line).into_owned()).collect()
}
