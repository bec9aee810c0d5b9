//! The table of `sinfo`'s fields. A field formats a [`Group`], the nodes that share a line.

use std::collections::BTreeSet;

use Scope::{Node, Partition, Range, Sum};
use gpun_core::{
    TimeLimit, TimeMs,
    partition::PartitionState,
    view::{NodeView, PartitionView},
};

use crate::{
    format::{
        FormatContext,
        node::{address, gres, gres_used},
    },
    names::node_state::{self, State},
    text::{hostlist, time::Limit},
};

/// The nodes that share a line of output, and the line's partition.
pub struct Group<'a> {
    /// The line's partition, or the first one if the line covers several.
    pub partition: &'a PartitionView,
    /// This is empty if the partition has no node to show.
    pub nodes: Vec<&'a NodeView>,
    /// Names of nodes that the plan keeps for waiting jobs.
    pub planned: &'a BTreeSet<String>,
}

/// Counts of nodes or CPUs by what they are doing.
#[derive(Default)]
struct UsageCounts {
    allocated: u32,
    idle: u32,
    /// These are neither allocated nor available, for example because the node is down or drained.
    other: u32,
}

impl UsageCounts {
    fn allocated_and_idle(&self) -> String {
        format!("{}/{}", self.allocated, self.idle)
    }

    /// Formats the counts as `allocated/idle/other/total`.
    fn with_total(&self) -> String {
        let Self { allocated, idle, other } = *self;
        format!("{allocated}/{idle}/{other}/{}", allocated + idle + other)
    }
}

impl Group<'_> {
    fn state(&self, node: &NodeView) -> State {
        node_state::of(node, self.planned.contains(&node.node.name))
    }

    /// Returns the state of the first node.
    pub(crate) fn first_state(&self) -> Option<State> {
        self.nodes.first().map(|n| self.state(n))
    }

    fn node_counts(&self) -> UsageCounts {
        let mut counts = UsageCounts::default();
        for node in &self.nodes {
            let state = self.state(node);
            match state.base {
                node_state::Base::Down | node_state::Base::Unknown => counts.other += 1,
                _ if state.is_busy() => counts.allocated += 1,
                _ if state.drain => counts.other += 1,
                _ => counts.idle += 1,
            }
        }
        counts
    }

    fn cpu_counts(&self) -> UsageCounts {
        let mut counts = UsageCounts::default();
        for node in &self.nodes {
            let free = node.node.inventory.cpus.saturating_sub(node.cpus_taken);
            counts.allocated = counts.allocated.saturating_add(node.cpus_taken);
            if self.state(node).is_other() {
                counts.other = counts.other.saturating_add(free);
            } else {
                counts.idle = counts.idle.saturating_add(free);
            }
        }
        counts
    }

    /// Formats the smallest value of the nodes, followed by `+` if some have a larger one.
    fn least(&self, value_of: fn(&NodeView) -> u64) -> String {
        let values = self.nodes.iter().map(|node| value_of(node));
        let min = values.clone().min().unwrap_or(0);
        let max = values.max().unwrap_or(0);
        if min < max { format!("{min}+") } else { min.to_string() }
    }

    /// Formats the nodes' values as `low-high`, or as one value if all are equal. A missing value counts as highest.
    fn spread(&self, value_of: fn(&NodeView) -> Option<u64>, text: fn(Option<u64>) -> String) -> String {
        let values = self.nodes.iter().map(|node| value_of(node));
        let low = values.clone().flatten().min();
        let high = values.max_by_key(|value| (value.is_none(), *value)).flatten();
        if low == high { text(low) } else { format!("{}-{}", text(low), text(high)) }
    }

    /// Formats a value of the first node, or returns an empty string if the group has no node.
    fn first(&self, value_of: impl Fn(&NodeView) -> String) -> String {
        self.nodes.first().map_or_else(String::new, |node| value_of(node))
    }
}

/// The subject of a field, which decides whether nodes with different values can share a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The field describes the partition. Different values need different lines.
    Partition,
    /// The field describes a node. Different values need different lines.
    Node,
    /// The field describes a node and can show a range. Different values need different lines only with `--exact`.
    Range,
    /// The field describes all nodes of the line together.
    Sum,
}

/// A field that `sinfo` can print.
pub struct Field {
    /// The letter that selects the field in `-o`.
    pub letter: Option<char>,
    /// The name that selects the field in `-O`.
    pub name: &'static str,
    pub header: &'static str,
    pub scope: Scope,
    /// Formats the field's value.
    pub value: fn(&Group<'_>, &FormatContext<'_>) -> String,
}

type FormatFn = fn(&Group<'_>, &FormatContext<'_>) -> String;

const fn field(letter: char, name: &'static str, header: &'static str, scope: Scope, value: FormatFn) -> Field {
    Field { letter: Some(letter), name, header, scope, value }
}

const fn named(name: &'static str, header: &'static str, scope: Scope, value: FormatFn) -> Field {
    Field { letter: None, name, header, scope, value }
}

/// Every field, in the order of `--helpFormat`. In the closures, `g` is the [`Group`] and `s` the [`FormatContext`].
#[rustfmt::skip]
pub static FIELDS: &[Field] = &[
    named("AllocMem", "ALLOCMEM", Node, |g, _| g.first(|n| n.memory_taken.0.to_string())),
    field('S', "AllocNodes", "ALLOCNODES", Partition, |_, _| "all".to_owned()),
    field('a', "Available", "AVAIL", Partition, |g, _| availability(g).to_owned()),
    field('V', "Cluster", "CLUSTER", Sum, |_, _| "N/A".to_owned()),
    named("Comment", "COMMENT", Node, |_, _| "(null)".to_owned()),
    field('Y', "Cores", "CORES", Range, |g, _| g.least(|n| u64::from(n.node.inventory.cores_per_socket))),
    field('c', "CPUs", "CPUS", Range, |g, _| g.least(|n| u64::from(n.node.inventory.cpus))),
    field('O', "CPUsLoad", "CPU_LOAD", Range, |g, _| g.spread(|n| n.load_hundredths.map(u64::from), load)),
    field('C', "CPUsState", "CPUS(A/I/O/T)", Sum, |g, _| g.cpu_counts().with_total()),
    field('L', "DefaultTime", "DEFAULTTIME", Partition, |g, _| g.partition.partition.default_time.map_or_else(|| "n/a".to_owned(), limit)),
    field('d', "Disk", "TMP_DISK", Range, |g, _| g.least(|n| n.node.inventory.tmp_disk.0)),
    named("Extra", "EXTRA", Node, |_, _| "(null)".to_owned()),
    field('f', "Features", "AVAIL_FEATURES", Node, |g, _| g.first(features)),
    field('b', "features_act", "ACTIVE_FEATURES", Node, |g, _| g.first(features)),
    field('e', "FreeMem", "FREE_MEM", Range, |g, _| g.spread(|n| n.memory_unused.map(|m| m.0), |v| v.map_or_else(|| "N/A".to_owned(), |m| m.to_string()))),
    field('G', "Gres", "GRES", Node, |g, _| g.first(|n| gres(&n.node.inventory.gres))),
    named("GresUsed", "GRES_USED", Node, |g, _| g.first(gres_used)),
    field('g', "Groups", "GROUPS", Partition, |_, _| "all".to_owned()),
    field('B', "MaxCPUsPerNode", "MAX_CPUS_PER_NODE", Partition, |group, _| max_cpus_per_node(group)),
    field('m', "Memory", "MEMORY", Range, |g, _| g.least(|n| n.node.inventory.memory.0)),
    field('o', "NodeAddr", "NODE_ADDR", Node, |g, _| g.first(|n| address(n).to_owned())),
    field('A', "NodeAI", "NODES(A/I)", Sum, |g, _| g.node_counts().allocated_and_idle()),
    field('F', "NodeAIOT", "NODES(A/I/O/T)", Sum, |g, _| g.node_counts().with_total()),
    field('n', "NodeHost", "HOSTNAMES", Node, |g, _| g.first(|n| address(n).to_owned())),
    field('N', "NodeList", "NODELIST", Sum, |g, _| hostlist::compress(g.nodes.iter().map(|n| &n.node.name))),
    field('D', "Nodes", "NODES", Sum, |g, _| g.nodes.len().to_string()),
    field('h', "OverSubscribe", "OVERSUBSCRIBE", Partition, |_, _| "NO".to_owned()),
    field('P', "Partition", "PARTITION", Partition, |g, _| format!("{}{}", g.partition.partition.name, if g.partition.partition.is_default { "*" } else { "" })),
    field('R', "PartitionName", "PARTITION", Partition, |g, _| g.partition.partition.name.clone()),
    named("Port", "PORT", Sum, |_, _| "0".to_owned()),
    field('M', "PreemptMode", "PREEMPT_MODE", Partition, |g, _| crate::text::preempt::show(g.partition.partition.preempt_mode).to_owned()),
    field('I', "PriorityJobFactor", "PRIO_JOB_FACTOR", Partition, |g, _| g.partition.partition.priority_job_factor.unwrap_or(1).to_string()),
    field('p', "PriorityTier", "PRIO_TIER", Partition, |g, _| g.partition.partition.priority_tier.unwrap_or(1).to_string()),
    field('E', "Reason", "REASON", Node, |g, _| g.first(|n| node_state::mark(n).map_or_else(|| "none".to_owned(), |m| m.reason))),
    field('i', "Reservation", "RESERVATION", Node, |_, _| String::new()),
    field('r', "Root", "ROOT", Partition, |g, _| if g.partition.partition.root_only { "yes" } else { "no" }.to_owned()),
    field('s', "Size", "JOB_SIZE", Partition, |g, _| job_size(g)),
    field('X', "Sockets", "SOCKETS", Range, |g, _| g.least(|n| u64::from(n.node.inventory.sockets))),
    field('z', "SocketCoreThread", "S:C:T", Range, |g, _| format!(
        "{}:{}:{}",
        g.least(|n| u64::from(n.node.inventory.sockets)),
        g.least(|n| u64::from(n.node.inventory.cores_per_socket)),
        g.least(|n| u64::from(n.node.inventory.threads_per_core)),
    )),
    field('t', "StateCompact", "STATE", Node, |g, _| g.first_state().map_or_else(|| "n/a".to_owned(), State::compact)),
    named("StateComplete", "STATECOMPLETE", Node, |g, _| g.first_state().map_or_else(|| "n/a".to_owned(), State::complete)),
    field('T', "StateLong", "STATE", Node, |g, _| g.first_state().map_or_else(|| "n/a".to_owned(), State::long)),
    field('Z', "Threads", "THREADS", Range, |g, _| g.least(|n| u64::from(n.node.inventory.threads_per_core))),
    field('l', "Time", "TIMELIMIT", Partition, |g, _| limit(g.partition.partition.max_time)),
    field('H', "TimeStamp", "TIMESTAMP", Node, |g, s| s.time_or(reason_origin(g).map(|(_, at)| at), "Unknown")),
    field('u', "User", "USER", Node, |g, s| reason_origin(g).map_or_else(|| "Unknown".to_owned(), |(uid, _)| s.user(uid))),
    field('U', "UserLong", "USER", Node, |g, s| reason_origin(g).map_or_else(|| "Unknown".to_owned(), |(uid, _)| format!("{}({uid})", s.user(uid)))),
    field('v', "Version", "VERSION", Node, |g, _| g.first(version)),
    field('w', "Weight", "WEIGHT", Range, |g, _| g.least(|n| u64::from(n.node.inventory.weight))),
];

fn availability(group: &Group<'_>) -> &'static str {
    match group.partition.partition.state {
        PartitionState::Up => "up",
        PartitionState::Down => "down",
        PartitionState::Drain => "drain",
        PartitionState::Inactive => "inactive",
    }
}

fn limit(limit: TimeLimit) -> String {
    match Limit::from(limit) {
        Limit::Infinite => "infinite".to_owned(),
        finite => finite.short(),
    }
}

fn load(hundredths: Option<u64>) -> String {
    hundredths.map_or_else(|| "N/A".to_owned(), |load| format!("{}.{:02}", load / 100, load % 100))
}

fn features(node: &NodeView) -> String {
    crate::format::job::or_null(Some(&node.node.inventory.features.join(",")))
}

fn version(node: &NodeView) -> String {
    let version = &node.node.inventory.version;
    if version.is_empty() { "N/A".to_owned() } else { version.clone() }
}

fn max_cpus_per_node(group: &Group<'_>) -> String {
    group.partition.partition.max_cpus_per_node.map_or_else(|| "UNLIMITED".to_owned(), |cpus| cpus.to_string())
}

fn job_size(group: &Group<'_>) -> String {
    let min = group.partition.partition.min_nodes.unwrap_or(1).max(1);
    match group.partition.partition.max_nodes {
        None => format!("{min}-infinite"),
        Some(max) if max == min => min.to_string(),
        Some(max) => format!("{min}-{max}"),
    }
}

/// Returns the uid that set the first node's reason, and when it was set.
fn reason_origin(group: &Group<'_>) -> Option<(u32, TimeMs)> {
    group.nodes.first().and_then(|node| node_state::mark(node)).map(|mark| (mark.uid, mark.since))
}

/// Returns the index in [`FIELDS`] of the field with this letter.
pub fn by_letter(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.letter == Some(letter))
}

/// Returns the index in [`FIELDS`] of the field with this name, ignoring case.
pub fn by_name(name: &str) -> Option<usize> {
    FIELDS.iter().position(|field| field.name.eq_ignore_ascii_case(name))
}
