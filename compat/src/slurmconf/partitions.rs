//! `PartitionName` and `NodeSet` lines, as `[[partition]]`s.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Fate, Note,
    keys::{ANYWAY, NO_POWER_SAVING, NO_TOPOLOGY, PER_CPU_LIMIT},
    lines::Line,
    nodes::{NODES_MAX, Node},
    setting::{self, REPLACED, Setting, records, row},
};
use crate::text::{hostlist, preempt, time::Limit, weights};

/// Keys that are carried: Slurm's, ours, and how the value is written. In the order in which they are written.
const CARRIED: &[(&str, (&str, Form))] = &[
    ("Nodes", ("nodes", Form::Nodes)),
    ("Default", ("default", Form::Flag)),
    ("MaxTime", ("max_time", Form::Time)),
    ("DefaultTime", ("default_time", Form::Time)),
    ("State", ("state", Form::State)),
    ("MinNodes", ("min_nodes", Form::Amount)),
    ("MaxNodes", ("max_nodes", Form::Amount)),
    ("RootOnly", ("root_only", Form::Flag)),
    ("AllowAccounts", ("allow_accounts", Form::Names)),
    ("DenyAccounts", ("deny_accounts", Form::Names)),
    ("AllowGroups", ("allow_groups", Form::Groups)),
    ("AllowQos", ("allow_qos", Form::Names)),
    ("DenyQos", ("deny_qos", Form::Names)),
    ("Priority", (PRIORITY, Form::Count)),
    ("PriorityJobFactor", ("priority_job_factor", Form::Count)),
    ("PriorityTier", ("priority_tier", Form::Count)),
    ("DefMemPerCPU", ("def_mem_per_cpu", Form::Memory)),
    ("DefMemPerNode", ("def_mem_per_node", Form::Memory)),
    ("DefMemPerGPU", ("def_mem_per_gpu", Form::Memory)),
    ("DefCpuPerGPU", ("def_cpus_per_gpu", Form::Amount)),
    ("MaxMemPerNode", ("max_mem_per_node", Form::Memory)),
    ("OverSubscribe", ("exclusive", Form::Sharing)),
    ("Shared", ("exclusive", Form::Sharing)),
    ("Hidden", ("hidden", Form::Flag)),
    ("DisableRootJobs", ("disable_root_jobs", Form::Flag)),
    ("ReqResv", ("needs_reservation", Form::Flag)),
    ("QOS", ("qos", Form::Name)),
    ("PreemptMode", ("preempt_mode", Form::PreemptMode)),
    ("GraceTime", ("grace_s", Form::Amount)),
    ("TRESBillingWeights", ("billing", Form::Billing)),
];

/// It stands for both `priority_job_factor` and `priority_tier`, and goes before them.
const PRIORITY: &str = "priority";

/// The two defaults of memory exclude each other, so a line's own replaces a default of either kind.
const DEFAULT_MEMORY: &str = "def_mem";

/// Keys that are not carried, and what to do.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("AllocNodes", "jobs may be submitted from everywhere"),
    ("Alternate", "name several partitions with --partition"),
    ("CpuBind", "jobs are bound to the CPUs that they were given"),
    ("ExclusiveTopo", NO_TOPOLOGY),
    ("ExclusiveUser", "jobs of different users share nodes; `exclusive = true` gives each job whole nodes"),
    ("JobDefaults", "set def_cpus_per_gpu and def_mem_per_gpu"),
    ("LLN", "nodes are taken by weight, fullest first"),
    ("MaxCPUsPerNode", "its jobs may use all CPUs of a node"),
    ("MaxCPUsPerSocket", "its jobs may use all CPUs of a node"),
    ("MaxMemPerCPU", PER_CPU_LIMIT),
    ("OverTimeLimit", "a job is ended at its time limit"),
    ("PowerDownOnIdle", NO_POWER_SAVING),
    ("ResumeTimeout", NO_POWER_SAVING),
    ("SelectTypeParameters", "count_memory of [cluster] holds for all partitions, and jobs get single CPUs"),
    ("SuspendTime", NO_POWER_SAVING),
    ("SuspendTimeout", NO_POWER_SAVING),
    ("Topology", NO_TOPOLOGY),
];

/// How a value is written in ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Time,
    Flag,
    Count,
    /// A number, where 0 and UNLIMITED mean none.
    Amount,
    /// Of accounts or qualities of service, which are kept in lower case.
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
    /// A text.
    Text(String),
    /// True or false.
    Flag(bool),
    /// A number.
    Count(u64),
    /// Texts.
    List(Vec<String>),
}

/// A partition: its name, and keys with their values.
pub type Partition = (String, Vec<(&'static str, Value)>);

/// Names of nodes in all partitions and sets together.
const NAMES_MAX: u64 = 64 * NODES_MAX;

/// Reads the partitions in the order of the file; `sets` gives the nodes of a `NodeSet`.
pub fn partitions(lines: &[Line], sets: &dyn Fn(&str) -> Option<String>, notes: &mut Vec<Note>) -> Vec<Partition> {
    let records = records(lines, "PartitionName", what_it_sets, notes);
    let is_default = |setting: &Setting<'_>| setting.flag() == Ok(true);
    let default = records.iter().rposition(|record| record.settings.get("default").is_some_and(is_default));
    if let (None, Some(first)) = (default, records.first()) {
        let text = "no partition is the default, so jobs that name none go to this one, where Slurm refuses them";
        notes.push(first.name.note(Fate::NotCarried, text));
    }
    let (mut out, mut names, mut left) = (Vec::new(), BTreeSet::new(), NAMES_MAX);
    for (at, record) in records.iter().enumerate() {
        let mut keys = Vec::new();
        if !record.settings.contains_key("nodes") {
            keys.push(("nodes", Value::List(Vec::new())));
        }
        let in_order = |(key, _): &(&str, _)| record.settings.values().find(|setting| setting.is(key));
        for (setting, (_, (ours, form))) in CARRIED.iter().filter_map(|row| Some((in_order(row)?, row))) {
            let is_replaced = match *ours {
                "default" => is_default(setting) && default != Some(at),
                "priority_job_factor" | "priority_tier" => record.settings.contains_key(PRIORITY),
                _ => false,
            };
            if is_replaced {
                notes.push(setting.note(Fate::NotNeeded, REPLACED));
            } else if *form == Form::Sharing && !setting.says(&["EXCLUSIVE"]) {
                notes.push(setting.left_out("CPUs are not shared between jobs"));
            } else {
                match value_of(*form, setting, sets, &mut left).transpose() {
                    None => notes.push(setting.note(Fate::NotNeeded, ANYWAY)),
                    Some(value) => {
                        let all =
                            if *ours == PRIORITY { vec!["priority_job_factor", "priority_tier"] } else { vec![*ours] };
                        let value = setting.carry(&format!("partition.{}", all.join(" and ")), value, notes);
                        // Nodes that cannot be read must not become all nodes.
                        let value = value.or((*form == Form::Nodes).then(|| Value::List(Vec::new())));
                        keys.extend(all.into_iter().filter_map(|key| Some((key, value.clone()?))));
                    }
                }
            }
        }
        let new = if names.insert(record.name.value) {
            Ok(())
        } else {
            Err("it is named twice; the first counts".to_owned())
        };
        out.extend(record.name.carry("partition.name", new, notes).map(|()| (record.name.value.to_owned(), keys)));
    }
    out
}

fn what_it_sets(setting: &Setting<'_>) -> Result<&'static str, Note> {
    match (row(CARRIED, setting), row(NOT_CARRIED, setting)) {
        (Some(("def_mem_per_cpu" | "def_mem_per_node", _)), _) => Ok(DEFAULT_MEMORY),
        (Some((ours, _)), _) => Ok(ours),
        (_, Some(advice)) => Err(setting.left_out(advice)),
        _ => Err(setting.note(Fate::Wrong, "a partition has no such parameter")),
    }
}

/// `None`: it says what is so anyhow.
fn value_of(
    form: Form,
    setting: &Setting<'_>,
    sets: &dyn Fn(&str) -> Option<String>,
    left: &mut u64,
) -> Result<Option<Value>, String> {
    let list = |item: fn(&str) -> String| Some(Value::List(setting.list().map(item).collect()));
    Ok(match form {
        Form::Time if setting.says(&["NONE"]) => None,
        Form::Time => match Limit::parse(setting.value).map_err(|error| error.to_string())?.seconds() {
            Some(0) => return Err("a limit of zero lets no job run".to_owned()),
            _ => Some(Value::Text(setting.value.to_uppercase())),
        },
        Form::Flag => setting.flag()?.then_some(Value::Flag(true)),
        Form::Sharing => Some(Value::Flag(true)),
        Form::Count => Some(Value::Count(setting.number()?)),
        Form::Amount => setting.amount()?.map(Value::Count),
        Form::Memory => setting.amount()?.map(|mib| Value::Text(format!("{mib}M"))),
        Form::Names | Form::Groups | Form::Nodes if setting.says(&["ALL"]) => None,
        Form::Names => list(str::to_lowercase),
        Form::Name => Some(Value::Text(setting.value.to_lowercase())),
        Form::PreemptMode => Some(preempt_mode(setting.value)?),
        Form::Billing => {
            weights::parse_billing(setting.value).map_err(|error| error.to_string())?;
            Some(Value::Text(setting.value.to_owned()))
        }
        Form::Groups => list(str::to_owned),
        Form::Nodes => {
            let (mut hosts, mut seen) = (Vec::new(), BTreeSet::new());
            for name in setting.hosts(left)? {
                match sets(&name) {
                    Some(value) => hosts.extend(Setting { value: &value, ..*setting }.hosts(left)?),
                    None => hosts.push(name),
                }
            }
            hosts.retain(|host| seen.insert(host.clone()));
            Some(if hosts.is_empty() { Value::List(hosts) } else { Value::Text(hostlist::compress(hosts)) })
        }
        Form::State => match ["up", "down", "drain", "inactive"].into_iter().find(|state| setting.says(&[state])) {
            Some("up") => None,
            Some(state) => Some(Value::Text(state.to_owned())),
            None => return Err("it has to be UP, DOWN, DRAIN or INACTIVE".to_owned()),
        },
    })
}

pub(super) fn preempt_mode(text: &str) -> Result<Value, String> {
    let mode = preempt::parse(text).map_err(|error| error.to_string())?;
    Ok(Value::Text(preempt::show(Some(mode)).to_lowercase()))
}

/// The nodes of each `NodeSet`, as a host list: those that it names, and those with its feature.
pub(super) fn node_sets<'a>(
    lines: &'a [Line],
    nodes: &[(String, Node)],
    notes: &mut Vec<Note>,
) -> BTreeMap<&'a str, String> {
    let mut by_feature: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (host, node) in nodes {
        node.features.iter().for_each(|feature| by_feature.entry(feature).or_default().push(host));
    }
    let (mut sets, mut left) = (BTreeMap::<&str, Vec<String>>::new(), NAMES_MAX);
    for line in lines.iter().filter(|line| line.is("NodeSet")) {
        let set = sets.entry(line.get("NodeSet").unwrap_or_default()).or_default();
        for setting in setting::of(line) {
            let named =
                |hosts: &[&str], left: &mut u64| Setting { value: &hostlist::compress(hosts), ..setting }.hosts(left);
            let hosts = match () {
                () if setting.is("NodeSet") => Ok(Vec::new()),
                () if setting.is("Nodes") && setting.says(&["ALL"]) => {
                    named(&nodes.iter().map(|(host, _)| host.as_str()).collect::<Vec<_>>(), &mut left)
                }
                () if setting.is("Nodes") => setting.hosts(&mut left),
                () if setting.is("Feature") => {
                    named(by_feature.get(setting.value).map_or(&[], Vec::as_slice), &mut left)
                }
                () => Err("a set of nodes has no such parameter".to_owned()),
            };
            set.extend(setting.carry("partition.nodes", hosts, notes).into_iter().flatten());
        }
        let name = setting::of(line).take(1);
        notes.extend(
            name.map(|name| name.note(Fate::NotNeeded, "partitions list its nodes; commands do not know its name")),
        );
    }
    sets.into_iter().map(|(name, hosts)| (name, hostlist::compress(hosts))).collect()
}
