//! Converts the `PartitionName` and `NodeSet` lines of slurm.conf into `[[partition]]` tables.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ImportNote, ImportOutcome,
    keys::{ANYWAY, NO_POWER_SAVING, NO_TOPOLOGY, PER_CPU_LIMIT},
    lines::Line,
    nodes::{NODES_MAX, Node},
    setting::{self, REPLACED, Record, Setting, look_up, records},
};
use crate::text::{hostlist, preempt, time::Limit, weights};

/// Slurm's keys of a partition that are converted, each with gpunion's key and the kind of its value. Keys are written
/// in this order.
const CARRIED: &[(&str, (&str, ValueKind))] = &[
    ("Nodes", ("nodes", ValueKind::Nodes)),
    ("Default", ("default", ValueKind::Flag)),
    ("MaxTime", ("max_time", ValueKind::Time)),
    ("DefaultTime", ("default_time", ValueKind::Time)),
    ("State", ("state", ValueKind::State)),
    ("MinNodes", ("min_nodes", ValueKind::Amount)),
    ("MaxNodes", ("max_nodes", ValueKind::Amount)),
    ("MaxCPUsPerNode", ("max_cpus_per_node", ValueKind::Amount)),
    ("RootOnly", ("root_only", ValueKind::Flag)),
    ("AllowAccounts", ("allow_accounts", ValueKind::Names)),
    ("DenyAccounts", ("deny_accounts", ValueKind::Names)),
    ("AllowGroups", ("allow_groups", ValueKind::Groups)),
    ("AllowQos", ("allow_qos", ValueKind::Names)),
    ("DenyQos", ("deny_qos", ValueKind::Names)),
    ("Priority", (PRIORITY, ValueKind::Count)),
    ("PriorityJobFactor", ("priority_job_factor", ValueKind::Count)),
    ("PriorityTier", ("priority_tier", ValueKind::Count)),
    ("DefMemPerCPU", ("def_mem_per_cpu", ValueKind::Memory)),
    ("DefMemPerNode", ("def_mem_per_node", ValueKind::Memory)),
    ("DefMemPerGPU", ("def_mem_per_gpu", ValueKind::Memory)),
    ("DefCpuPerGPU", ("def_cpus_per_gpu", ValueKind::Amount)),
    ("MaxMemPerNode", ("max_mem_per_node", ValueKind::Memory)),
    ("OverSubscribe", ("exclusive", ValueKind::Sharing)),
    ("Shared", ("exclusive", ValueKind::Sharing)),
    ("Hidden", ("hidden", ValueKind::Flag)),
    ("DisableRootJobs", ("disable_root_jobs", ValueKind::Flag)),
    ("ReqResv", ("needs_reservation", ValueKind::Flag)),
    ("QOS", ("qos", ValueKind::Name)),
    ("PreemptMode", ("preempt_mode", ValueKind::PreemptMode)),
    ("GraceTime", ("grace_s", ValueKind::Amount)),
    ("TRESBillingWeights", ("billing", ValueKind::Billing)),
];

/// The target of Slurm's `Priority`, which sets both `priority_job_factor` and `priority_tier`, and overrides their own
/// settings.
const PRIORITY: &str = "priority";

/// The common target of `DefMemPerCPU` and `DefMemPerNode`. They exclude each other, so either one on a line replaces
/// either one from a `DEFAULT` line.
const DEFAULT_MEMORY: &str = "def_mem";

/// Slurm's keys of a partition that have no equivalent, each with advice.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("AllocNodes", "jobs may be submitted from everywhere"),
    ("Alternate", "name several partitions with --partition"),
    ("CpuBind", "jobs are bound to the CPUs that they were given"),
    ("ExclusiveTopo", NO_TOPOLOGY),
    ("ExclusiveUser", "jobs of different users share nodes; `exclusive = true` gives each job whole nodes"),
    ("JobDefaults", "set def_cpus_per_gpu and def_mem_per_gpu"),
    ("LLN", "nodes are taken by weight, fullest first"),
    ("MaxCPUsPerSocket", "max_cpus_per_node limits its jobs on a node as a whole"),
    ("MaxMemPerCPU", PER_CPU_LIMIT),
    ("OverTimeLimit", "a job is ended at its time limit"),
    ("PowerDownOnIdle", NO_POWER_SAVING),
    ("ResumeTimeout", NO_POWER_SAVING),
    ("SelectTypeParameters", "allocate and count_memory of [cluster] hold for all partitions"),
    ("SuspendTime", NO_POWER_SAVING),
    ("SuspendTimeout", NO_POWER_SAVING),
    ("Topology", NO_TOPOLOGY),
];

/// Selects how a value is parsed and written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ValueKind {
    Time,
    Flag,
    Count,
    /// A number, where 0 and `UNLIMITED` mean that the key is not written.
    Amount,
    /// Names of accounts or qualities of service, which are stored in lower case.
    Names,
    Name,
    PreemptMode,
    Billing,
    Groups,
    Nodes,
    State,
    Memory,
    Sharing,
}

/// The value of a key in TOML.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Text(String),
    Flag(bool),
    Count(u64),
    List(Vec<String>),
}

/// A partition's name, and its other keys with their values.
pub type Partition = (String, Vec<(&'static str, Value)>);

/// The most node names in all partitions together. The same limit applies to all sets together.
const NAMES_MAX: u64 = 64 * NODES_MAX;

/// Returns the partitions in the order of the file. `sets` returns the host list of the `NodeSet` with a given name.
pub fn partitions(
    lines: &[Line],
    sets: &dyn Fn(&str) -> Option<String>,
    notes: &mut Vec<ImportNote>,
) -> Vec<Partition> {
    let records = records(lines, "PartitionName", target_of, notes);
    // If several partitions claim to be the default, the last one is.
    let default_index = records.iter().rposition(|record| record.settings.get("default").is_some_and(is_yes));
    if default_index.is_none()
        && let Some(first) = records.first()
    {
        let text = "no partition is the default, so jobs that name none go to this one, where Slurm refuses them";
        notes.push(first.name.note(ImportOutcome::NotCarried, text));
    }
    let mut expander = HostExpander { sets, budget: NAMES_MAX };
    let mut partitions = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, record) in records.iter().enumerate() {
        // A repeated partition is converted too, so that each of its settings gets a note.
        let keys = convert_partition(record, default_index == Some(index), &mut expander, notes);
        if seen.insert(record.name.value) {
            notes.push(record.name.note(ImportOutcome::Carried, "partition.name"));
            partitions.push((record.name.value.to_owned(), keys));
        } else {
            notes.push(record.name.note(ImportOutcome::Wrong, "it is named twice; the first counts"));
        }
    }
    partitions
}

fn is_yes(setting: &Setting<'_>) -> bool {
    setting.flag() == Ok(true)
}

/// Returns the keys of one `[[partition]]` table, and adds a note for each setting.
fn convert_partition(
    record: &Record<'_>,
    is_default: bool,
    expander: &mut HostExpander<'_>,
    notes: &mut Vec<ImportNote>,
) -> Vec<(&'static str, Value)> {
    let mut keys = Vec::new();
    // A partition without `Nodes` has no nodes in Slurm, but would have all of them in gpunion.
    if !record.settings.contains_key("nodes") {
        keys.push(("nodes", Value::List(Vec::new())));
    }
    for &(slurm_key, (key, kind)) in CARRIED {
        let Some(setting) = record.settings.values().find(|setting| setting.is(slurm_key)) else { continue };
        let is_replaced = match key {
            "default" => is_yes(setting) && !is_default,
            "priority_job_factor" | "priority_tier" => record.settings.contains_key(PRIORITY),
            _ => false,
        };
        if is_replaced {
            notes.push(setting.note(ImportOutcome::NotNeeded, REPLACED));
            continue;
        }
        if kind == ValueKind::Sharing && !setting.says(&["EXCLUSIVE"]) {
            notes.push(setting.left_out("CPUs are not shared between jobs"));
            continue;
        }
        let Some(converted) = convert_value(kind, setting, expander).transpose() else {
            notes.push(setting.note(ImportOutcome::NotNeeded, ANYWAY));
            continue;
        };
        let targets = if key == PRIORITY { vec!["priority_job_factor", "priority_tier"] } else { vec![key] };
        match setting.carry(&format!("partition.{}", targets.join(" and ")), converted, notes) {
            Some(value) => keys.extend(targets.into_iter().map(|target| (target, value.clone()))),
            // An invalid list of nodes must not turn into all nodes.
            None if kind == ValueKind::Nodes => keys.push((key, Value::List(Vec::new()))),
            None => {}
        }
    }
    keys
}

/// Returns the name under which [`records`] stores a partition's setting, or the note for one that is not converted.
fn target_of(setting: &Setting<'_>) -> Result<&'static str, ImportNote> {
    match (look_up(CARRIED, setting), look_up(NOT_CARRIED, setting)) {
        (Some(("def_mem_per_cpu" | "def_mem_per_node", _)), _) => Ok(DEFAULT_MEMORY),
        (Some((key, _)), _) => Ok(key),
        (_, Some(advice)) => Err(setting.left_out(advice)),
        _ => Err(setting.note(ImportOutcome::Wrong, "a partition has no such parameter")),
    }
}

/// Converts the value of a setting. Returns `None` if it is gpunion's default, so that no key is needed.
fn convert_value(
    kind: ValueKind,
    setting: &Setting<'_>,
    expander: &mut HostExpander<'_>,
) -> Result<Option<Value>, String> {
    Ok(match kind {
        ValueKind::Time if setting.says(&["NONE"]) => None,
        ValueKind::Time => match Limit::parse(setting.value).map_err(|error| error.to_string())?.seconds() {
            Some(0) => return Err("a limit of zero lets no job run".to_owned()),
            _ => Some(Value::Text(setting.value.to_uppercase())),
        },
        ValueKind::Flag => setting.flag()?.then_some(Value::Flag(true)),
        ValueKind::Sharing => Some(Value::Flag(true)),
        ValueKind::Count => Some(Value::Count(setting.number()?)),
        ValueKind::Amount => setting.amount()?.map(Value::Count),
        ValueKind::Memory => setting.amount()?.map(|mib| Value::Text(format!("{mib}M"))),
        ValueKind::Names | ValueKind::Groups | ValueKind::Nodes if setting.says(&["ALL"]) => None,
        ValueKind::Names => Some(Value::List(setting.list().map(str::to_lowercase).collect())),
        ValueKind::Name => Some(Value::Text(setting.value.to_lowercase())),
        ValueKind::PreemptMode => Some(preempt_mode(setting.value)?),
        ValueKind::Billing => {
            weights::parse_billing(setting.value).map_err(|error| error.to_string())?;
            Some(Value::Text(setting.value.to_owned()))
        }
        ValueKind::Groups => Some(Value::List(setting.list().map(str::to_owned).collect())),
        ValueKind::Nodes => {
            let hosts = expander.expand(setting)?;
            Some(if hosts.is_empty() { Value::List(hosts) } else { Value::Text(hostlist::compress(hosts)) })
        }
        ValueKind::State => {
            match ["up", "down", "drain", "inactive"].into_iter().find(|state| setting.says(&[state])) {
                Some("up") => None,
                Some(state) => Some(Value::Text(state.to_owned())),
                None => return Err("it has to be UP, DOWN, DRAIN or INACTIVE".to_owned()),
            }
        }
    })
}

/// Expands the `Nodes` of partitions, which may name a `NodeSet` in place of a node.
struct HostExpander<'a> {
    sets: &'a dyn Fn(&str) -> Option<String>,
    /// How many more names may be expanded, over all partitions.
    budget: u64,
}

impl HostExpander<'_> {
    /// Returns the nodes that `setting` names, each once.
    fn expand(&mut self, setting: &Setting<'_>) -> Result<Vec<String>, String> {
        let mut hosts = Vec::new();
        for name in setting.hosts(&mut self.budget)? {
            match (self.sets)(&name) {
                Some(members) => hosts.extend(Setting { value: &members, ..*setting }.hosts(&mut self.budget)?),
                None => hosts.push(name),
            }
        }
        let mut seen = BTreeSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        Ok(hosts)
    }
}

pub(super) fn preempt_mode(text: &str) -> Result<Value, String> {
    let mode = preempt::parse(text).map_err(|error| error.to_string())?;
    Ok(Value::Text(preempt::show(Some(mode)).to_lowercase()))
}

/// Returns the host list of each `NodeSet`: the nodes that it names, and those that have its feature.
pub(super) fn node_sets<'a>(
    lines: &'a [Line],
    nodes: &[(String, Node)],
    notes: &mut Vec<ImportNote>,
) -> BTreeMap<&'a str, String> {
    let mut by_feature: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (host, node) in nodes {
        for feature in &node.features {
            by_feature.entry(feature).or_default().push(host);
        }
    }
    let mut sets: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut budget = NAMES_MAX;
    for line in lines.iter().filter(|line| line.is("NodeSet")) {
        let members = sets.entry(line.get("NodeSet").unwrap_or_default()).or_default();
        for setting in setting::of(line) {
            // Known nodes go through a host list too, so that they count against the budget.
            let hosts = if setting.is("NodeSet") {
                Ok(Vec::new())
            } else if setting.is("Nodes") && setting.says(&["ALL"]) {
                let all = hostlist::compress(nodes.iter().map(|(host, _)| host.as_str()));
                Setting { value: &all, ..setting }.hosts(&mut budget)
            } else if setting.is("Nodes") {
                setting.hosts(&mut budget)
            } else if setting.is("Feature") {
                let with_feature = hostlist::compress(by_feature.get(setting.value).into_iter().flatten());
                Setting { value: &with_feature, ..setting }.hosts(&mut budget)
            } else {
                Err("a set of nodes has no such parameter".to_owned())
            };
            members.extend(setting.carry("partition.nodes", hosts, notes).unwrap_or_default());
        }
        if let Some(name) = setting::of(line).next() {
            notes.push(name.note(ImportOutcome::NotNeeded, "partitions list its nodes; commands do not know its name"));
        }
    }
    sets.into_iter().map(|(name, hosts)| (name, hostlist::compress(hosts))).collect()
}
