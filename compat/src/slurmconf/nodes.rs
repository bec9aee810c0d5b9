//! Converts the `NodeName` lines of slurm.conf into `[[node]]` tables.

use std::collections::BTreeSet;

use super::{
    ImportNote, ImportOutcome,
    gres::GresConf,
    keys::NO_TOPOLOGY,
    lines::Line,
    setting::{REPLACED, Record, Setting, look_up, records},
};
use crate::text::hostlist;

/// The keys of a `[[node]]` table. A key with `None` or an empty list is not written.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    pub cpus: Option<u32>,
    pub sockets: Option<u32>,
    /// The cores per socket.
    pub cores: Option<u32>,
    /// The threads per core.
    pub threads: Option<u32>,
    pub memory_mib: Option<u64>,
    pub tmp_disk_mib: Option<u64>,
    /// The generic resources, each as `NAME[:TYPE]:COUNT[:FILES]`.
    pub gres: Vec<String>,
    pub features: Vec<String>,
    pub weight: Option<u32>,
    pub address: Option<String>,
}

/// Slurm's keys of a node that are converted, each with the name under which it is stored.
const CARRIED: &[(&str, &str)] = &[
    ("Boards", "boards"),
    ("CoresPerSocket", "cores"),
    ("CPUs", "cpus"),
    ("Feature", "features"),
    ("Features", "features"),
    ("Gres", "gres"),
    ("Procs", "cpus"),
    ("RealMemory", "mem"),
    ("Sockets", "sockets"),
    ("SocketsPerBoard", "sockets"),
    ("ThreadsPerCore", "threads"),
    ("TmpDisk", "tmp_disk"),
    ("Weight", "weight"),
];

/// Slurm's keys of a node that need no equivalent, each with the reason.
const NOT_NEEDED: &[(&str, &str)] = &[
    ("NodeHostname", "a node is named by its own daemon"),
    ("NodeAddr", "a node dials the controller, not the other way"),
    ("BcastAddr", "a node dials the controller, not the other way"),
    ("Port", "a node dials the controller, not the other way"),
];

pub(super) const DRAIN: &str =
    "a node takes jobs while its daemon runs; use `scontrol update nodename=... state=drain reason=...`";

/// Slurm's keys of a node that have no equivalent, each with advice.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("CoreSpecCount", "cores cannot be set aside for the system: state fewer CPUs"),
    ("CpuSpecList", "CPUs cannot be set aside for the system: state fewer CPUs"),
    ("CpuBind", "jobs are bound to the CPUs that they were given"),
    ("MemSpecLimit", "memory cannot be set aside for the system: state less memory"),
    ("Parameters", "there are no parameters of nodes"),
    ("Reason", DRAIN),
    ("RestrictedCoresPerGPU", "cores cannot be kept for jobs with GPUs"),
    ("State", DRAIN),
    ("Topology", NO_TOPOLOGY),
    ("TRESWeights", "a node has no weights for its resources; for fair share, set TRESBillingWeights of its partition"),
];

/// The most node names in all `NodeName` lines, including repeated ones. This is Slurm's limit on nodes.
pub(super) const NODES_MAX: u64 = 65_536;

/// Returns the nodes in the order of the file, and adds a note for each of their settings and each one in `gres`.
pub fn nodes(lines: &[Line], gres: &[Line], notes: &mut Vec<ImportNote>) -> Vec<(String, Node)> {
    let mut nodes = Vec::new();
    let mut seen = BTreeSet::new();
    let mut budget = NODES_MAX;
    let mut gres_conf = GresConf::read(gres, notes);
    for record in records(lines, "NodeName", target_of, notes) {
        let hosts = record.name.carry("node.name", record.name.hosts(&mut budget), notes).unwrap_or_default();
        let (hosts, repeated): (Vec<String>, Vec<String>) =
            hosts.into_iter().partition(|host| seen.insert(host.clone()));
        if !repeated.is_empty() {
            let setting = Setting { value: &hostlist::compress(repeated), ..record.name };
            notes.push(setting.note(ImportOutcome::Wrong, "it is named twice; the first counts"));
        }
        let node = convert_node(&record, notes);
        let gres_of_hosts = match record.settings.get("gres") {
            Some(gres) => gres_conf.resources(gres, &hosts, notes),
            None => vec![Vec::new(); hosts.len()],
        };
        for (host, gres) in hosts.into_iter().zip(gres_of_hosts) {
            nodes.push((host, Node { gres, ..node.clone() }));
        }
    }
    gres_conf.note_outcomes(notes);
    nodes
}

/// Returns the name under which [`records`] stores a node's setting, or the note for one that is not converted.
fn target_of(setting: &Setting<'_>) -> Result<&'static str, ImportNote> {
    // The nodes of `[[node]]` start on the machine that has the file, so no other host name need be true of them.
    if setting.is("NodeHostname") && setting.says(&["localhost"]) {
        Ok("address")
    } else if let Some(target) = look_up(CARRIED, setting) {
        Ok(target)
    } else if let Some(reason) = look_up(NOT_NEEDED, setting) {
        Err(setting.note(ImportOutcome::NotNeeded, *reason))
    } else if let Some(advice) = look_up(NOT_CARRIED, setting) {
        Err(setting.left_out(advice))
    } else {
        Err(setting.note(ImportOutcome::Wrong, "a node has no such parameter"))
    }
}

/// Converts everything on a `NodeName` line except its names and `Gres`.
fn convert_node(record: &Record<'_>, notes: &mut Vec<ImportNote>) -> Node {
    let sockets = total_sockets(record, notes);
    let cores = carry_number(record, "cores", 1, notes);
    let threads = carry_number(record, "threads", 1, notes);
    // Without `CPUs`, Slurm counts one CPU for each thread.
    let total_threads = [sockets, cores, threads].into_iter().flatten().reduce(u32::saturating_mul);
    let mut node = Node {
        cpus: carry_number(record, "cpus", 1, notes).or(total_threads),
        sockets,
        cores,
        threads,
        // `RealMemory=1` is Slurm's default, so it says nothing about the node.
        memory_mib: carry_number(record, "mem", 1, notes).filter(|mib| *mib > 1).map(u64::from),
        tmp_disk_mib: carry_number(record, "tmp_disk", 0, notes).map(u64::from),
        weight: carry_number(record, "weight", 0, notes),
        ..Node::default()
    };
    if let Some(features) = record.settings.get("features") {
        notes.push(features.note(ImportOutcome::Carried, "node.features"));
        node.features = features.list().map(str::to_owned).collect();
    }
    if let Some(host) = record.settings.get("address") {
        notes.push(host.note(ImportOutcome::Carried, "node.address"));
        node.address = Some(host.value.to_owned());
    }
    node
}

/// Returns `Sockets`, which covers all boards, or else `SocketsPerBoard` times `Boards`.
fn total_sockets(record: &Record<'_>, notes: &mut Vec<ImportNote>) -> Option<u32> {
    if record.settings.get("sockets").is_some_and(|sockets| sockets.is("Sockets")) {
        if let Some(boards) = record.settings.get("boards") {
            notes.push(boards.note(ImportOutcome::NotNeeded, REPLACED));
        }
        return carry_number(record, "sockets", 1, notes);
    }
    let boards = carry_number(record, "boards", 1, notes);
    let per_board = carry_number(record, "sockets", 1, notes);
    per_board.into_iter().chain(boards).reduce(u32::saturating_mul)
}

/// Parses the setting stored under `key` as a number of at least `min`, and adds its note. Returns `None` if the
/// setting is absent or invalid.
fn carry_number(record: &Record<'_>, key: &str, min: u32, notes: &mut Vec<ImportNote>) -> Option<u32> {
    let setting = record.settings.get(key)?;
    let parsed = match setting.number::<u32>() {
        Ok(number) if number < min => Err(format!("it has to be at least {min}")),
        other => other,
    };
    setting.carry(&format!("node.{key}"), parsed, notes)
}
