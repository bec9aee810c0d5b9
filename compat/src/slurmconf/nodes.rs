//! `NodeName` lines of slurm.conf, as `[[node]]`s.

use std::collections::BTreeSet;

use super::{
    Fate, Note,
    gres::Devices,
    lines::Line,
    setting::{REPLACED, Record, Setting, records, row},
};
use crate::text::hostlist;

/// What a node has, as `[[node]]` says it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node {
    /// CPUs.
    pub cpus: Option<u32>,
    /// Sockets.
    pub sockets: Option<u32>,
    /// Cores of a socket.
    pub cores: Option<u32>,
    /// Threads of a core.
    pub threads: Option<u32>,
    /// Memory in MiB.
    pub memory_mib: Option<u64>,
    /// Temporary disk in MiB.
    pub tmp_disk_mib: Option<u64>,
    /// `NAME[:TYPE]:COUNT[:FILES]`.
    pub gres: Vec<String>,
    /// Features.
    pub features: Vec<String>,
    /// Weight.
    pub weight: Option<u32>,
}

/// Keys of a node that are read, and what they set.
const READ: &[(&str, &str)] = &[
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

/// Keys of a node that need no counterpart, and why.
const NOT_NEEDED: &[(&str, &str)] = &[
    ("NodeHostname", "a node is named by its own daemon"),
    ("NodeAddr", "a node dials the controller, not the other way"),
    ("BcastAddr", "a node dials the controller, not the other way"),
    ("Port", "a node dials the controller, not the other way"),
];

pub(super) const DRAIN: &str =
    "a node takes jobs while its daemon runs; use `scontrol update nodename=... state=drain reason=...`";

/// Keys of a node that are there in Slurm and not here, and what to do.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("CoreSpecCount", "cores cannot be set aside for the system: state fewer CPUs"),
    ("CpuSpecList", "CPUs cannot be set aside for the system: state fewer CPUs"),
    ("CpuBind", "jobs are bound to the CPUs that they were given"),
    ("MemSpecLimit", "memory cannot be set aside for the system: state less memory"),
    ("Parameters", "there are no parameters of nodes"),
    ("Reason", DRAIN),
    ("RestrictedCoresPerGPU", "cores cannot be kept for jobs with GPUs"),
    ("State", DRAIN),
    ("Topology", "nodes are chosen without regard to the network"),
    ("TRESWeights", "a job is billed for its CPUs alone"),
];

/// Nodes of a cluster, named twice or not: as many as Slurm can have.
pub(super) const NODES_MAX: u64 = 65_536;

/// Reads the nodes, in the order of the file, and notes what became of each setting.
pub fn nodes(lines: &[Line], gres: &[Line], notes: &mut Vec<Note>) -> Vec<(String, Node)> {
    let (mut out, mut names, mut left) = (Vec::new(), BTreeSet::new(), NODES_MAX);
    let mut devices = Devices::read(gres, notes);
    for record in records(lines, "NodeName", sets, notes) {
        let hosts = record.name.carry("node.name", record.name.hosts(&mut left), notes).unwrap_or_default();
        let (new, again): (Vec<String>, Vec<String>) = hosts.into_iter().partition(|host| names.insert(host.clone()));
        if !again.is_empty() {
            let twice = Setting { value: &hostlist::compress(again), ..record.name };
            notes.push(twice.note(Fate::Wrong, "it is named twice; the first counts"));
        }
        let node = node(&record, notes);
        let gres = record.settings.get("gres").map(|gres| devices.resources(gres, &new, notes));
        let gres = gres.into_iter().flatten().chain(std::iter::repeat(Vec::new()));
        out.extend(new.into_iter().zip(gres).map(|(host, gres)| (host, Node { gres, ..node.clone() })));
    }
    devices.note_unused(notes);
    out
}

fn sets(setting: &Setting<'_>) -> Result<&'static str, Note> {
    row(READ, setting).copied().ok_or_else(|| match (row(NOT_NEEDED, setting), row(NOT_CARRIED, setting)) {
        (Some(why), _) => setting.note(Fate::NotNeeded, *why),
        (_, Some(advice)) => setting.left_out(advice),
        _ => setting.note(Fate::Wrong, "a node has no such parameter"),
    })
}

fn node(record: &Record<'_>, notes: &mut Vec<Note>) -> Node {
    let get = |key: &str| record.settings.get(key);
    let is_of_all_boards = get("sockets").is_some_and(|sockets| sockets.is("Sockets"));
    notes.extend(get("boards").filter(|_| is_of_all_boards).map(|boards| boards.note(Fate::NotNeeded, REPLACED)));
    let mut number = |key: &str, least: u32| {
        let read = get(key)?
            .number()
            .and_then(|n| if n < least { Err(format!("it has to be at least {least}")) } else { Ok(n) });
        get(key)?.carry(&format!("node.{key}"), read, notes)
    };
    let boards = if is_of_all_boards { None } else { number("boards", 1) };
    let sockets = number("sockets", 1).into_iter().chain(boards).reduce(u32::saturating_mul);
    let (cores, threads) = (number("cores", 1), number("threads", 1));
    let mut node = Node {
        // Slurm counts one CPU for each thread where no number is said.
        cpus: number("cpus", 1).or([sockets, cores, threads].into_iter().flatten().reduce(u32::saturating_mul)),
        sockets,
        cores,
        threads,
        // 1 is what Slurm takes for a node that does not say.
        memory_mib: number("mem", 1).filter(|mib| *mib > 1).map(u64::from),
        tmp_disk_mib: number("tmp_disk", 0).map(u64::from),
        weight: number("weight", 0),
        ..Node::default()
    };
    if let Some(features) = get("features") {
        notes.push(features.note(Fate::Carried, "node.features"));
        node.features = features.list().map(str::to_owned).collect();
    }
    node
}
