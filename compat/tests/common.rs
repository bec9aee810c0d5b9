//! Samples that several tests share. A test overrides the fields that matter to it.

use gpun_compat::{format::FormatContext, option::Context, text::moment::Style};
use gpun_core::{
    IndexSet, MemoryMib, NodeId, Shared, TimeMs,
    job::{Job, Reason},
    node::{Inventory, Liveness, Node, NodeAllocation},
    view::{JobView, NodeView},
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

pub(crate) static UTC: TimeZone = TimeZone::UTC;

/// Splits a command line at white space. There is no quoting.
pub(crate) fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

pub(crate) fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns the context in which an ordinary user's options are parsed.
pub(crate) fn option_context(now_s: i64) -> Context<'static> {
    Context { now_s, zone: &UTC, is_root: false }
}

/// Returns the context for output of the cluster `ref`, where no uid has a name and a CPU comes with 200 MiB.
pub(crate) fn format_context_at(now_s: i64) -> FormatContext<'static> {
    FormatContext {
        now_s,
        zone: &UTC,
        style: Style::Standard,
        cluster: "ref",
        user_name: &|_| None,
        def_mem_per_cpu_mib: Some(200),
        bitstr_len: None,
        noconvert: false,
    }
}

/// Returns the view of a job in the partition `debug`. `nodes` has the name of each node of its allocation.
pub(crate) fn job_view(job: Job, nodes: Vec<String>) -> JobView {
    JobView {
        job: Shared::new(job),
        nodes,
        reason: Reason::None,
        start_estimate: None,
        planned_nodes: Vec::new(),
        partitions: vec!["debug".to_owned()],
        last_evaluated: None,
        memory_per_node: MemoryMib(200),
        default_memory: Default::default(),
        nodes_needed: None,
        unavailable_nodes: Vec::new(),
    }
}

/// Returns a node that is up and runs nothing.
pub(crate) fn idle_node(id: u32, name: &str, inventory: Inventory, since: TimeMs) -> Node {
    Node {
        id: NodeId(id),
        name: name.to_owned(),
        inventory: Shared::new(inventory),
        liveness: Liveness::Up,
        down: None,
        drain: None,
        since,
        last_busy: None,
        silent: false,
        comment: String::new(),
        extra: String::new(),
        failing: false,
        stated: None,
        available_features: None,
        dismissed: false,
        taken: NodeAllocation::default(),
        departures: Vec::new(),
        watched_since: None,
        cached: Vec::new(),
        expected_moves: Vec::new(),
        arrivals: Vec::new(),
        reboot: None,
        fetches: Vec::new(),
    }
}

/// Returns the view of a node that runs nothing, is in no partition and has reported nothing.
pub(crate) fn idle_node_view(node: Node) -> NodeView {
    NodeView {
        node,
        cpus_taken: 0,
        memory_taken: MemoryMib(0),
        gres_taken: Vec::new(),
        jobs: 0,
        completing: 0,
        partitions: Vec::new(),
        last_contact: None,
        load_hundredths: None,
        memory_unused: None,
        cpu_numbers_taken: IndexSet::new(),
        planned: false,
        reservation: None,
        maint: false,
        readings: Vec::new(),
    }
}

/// Returns the object in which Slurm's REST interface wraps a number that could also be unset or infinite.
pub(crate) fn finite_number(number: u64) -> Value {
    json!({"set": true, "infinite": false, "number": number})
}
