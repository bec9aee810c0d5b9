//! Parses the keys of `scontrol update partitionname=…` and `scontrol create partitionname=…`.

use gpun_core::{
    MemoryMib, TimeLimit,
    accounting::PreemptMode,
    command::{Act, PartitionChange},
    partition::{MemoryLimit, PartitionState},
    settings::GpuDefaults,
};

use super::{
    Assignment, FixedKey, Update, UpdateError, abbreviates, parse_hosts, parse_time_limit, parse_yes_no, refuse,
    split_list,
};
use crate::{
    slurmconf::keys::is_usual,
    text::{checkpoint, preempt, weights, workspace_every},
};

const FIXED_KEYS: &[FixedKey] = &[
    ("AllocNodes", 6, "jobs may be submitted from every host that reaches the controller"),
    ("Alternate", 3, "jobs name several partitions instead"),
    ("CpuBind", 7, "tasks are not bound by partition"),
    ("ExclusiveTopo", 10, "jobs share switches"),
    ("ExclusiveUser", 10, "use OverSubscribe=EXCLUSIVE"),
    ("LLN", 3, "nodes are filled one after the other"),
    ("MaxCPUsPerSocket", 11, "use MaxCPUsPerNode"),
    ("OverTimeLimit", 5, "a limit is a limit"),
    ("PowerDownOnIdle", 2, "nodes are not switched off"),
];

/// The highest priority tier or job factor that Slurm accepts.
const PRIORITY_MAX: u32 = 0xffff - 2;

pub(super) fn parse(words: &[String]) -> Result<Update, UpdateError> {
    let (name, change) = parse_name_and_change(words)?;
    if change == PartitionChange::default() {
        return refuse("scontrol: error: No changes specified");
    }
    Ok(Update::Partition { name, change: Box::new(change) })
}

/// Parses the words after `create`. Returns `None` if they do not describe a partition.
pub fn create_partition(words: &[String]) -> Option<Result<Act, UpdateError>> {
    // A reservation may have the key `PartitionName` too.
    let is_reservation = has_key(words, "ReservationName", 3)
        || has_key(words, "StartTime", 5)
        || words.iter().any(|word| abbreviates(word, "ReservationName", 3));
    if is_reservation || !has_key(words, "PartitionName", 4) {
        return None;
    }
    Some(parse_creation(words))
}

fn has_key(words: &[String], name: &str, min_len: usize) -> bool {
    words.iter().filter_map(|word| word.split_once('=')).any(|(key, _)| abbreviates(key, name, min_len))
}

fn parse_creation(words: &[String]) -> Result<Act, UpdateError> {
    let (name, mut change) = parse_name_and_change(words)?;
    // In slurm.conf, this name marks the line that holds the defaults for other partitions.
    if name.eq_ignore_ascii_case("default") {
        return refuse("scontrol: error: PartitionName cannot be \"DEFAULT\".");
    }
    change.min_nodes.get_or_insert(1);
    Ok(Act::CreatePartition { name, change: Box::new(change) })
}

fn parse_name_and_change(words: &[String]) -> Result<(String, PartitionChange), UpdateError> {
    let mut name = String::new();
    let mut change = PartitionChange::default();
    for word in words {
        let arg = Assignment::parse(word)?;
        if arg.is("PartitionName", 4) {
            arg.value.clone_into(&mut name);
        } else {
            apply_key(&mut change, arg)?;
        }
    }
    Ok((name, change))
}

/// Parses `MaxCPUsPerNode`. `u32::MAX` means that there is no limit.
fn parse_cpu_limit(arg: Assignment<'_>) -> Result<u32, UpdateError> {
    if matches!(arg.value.to_ascii_uppercase().as_str(), "UNLIMITED" | "INFINITE") {
        return Ok(u32::MAX);
    }
    arg.value.parse().map_err(|_| arg.invalid_value("MaxCPUsPerNode"))
}

/// Parses `WorkspaceEvery`. An empty value or `default` removes the setting, which is `u64::MAX`.
fn parse_workspace_every(arg: Assignment<'_>) -> Result<u64, UpdateError> {
    if arg.value.is_empty() || arg.value.eq_ignore_ascii_case("default") {
        return Ok(u64::MAX);
    }
    workspace_every::parse(arg.value).map_err(|_| arg.invalid_value("WorkspaceEvery"))
}

/// Records one assignment in `change`.
fn apply_key(change: &mut PartitionChange, arg: Assignment<'_>) -> Result<(), UpdateError> {
    let Assignment { key, value, word } = arg;
    match key {
        _ if arg.is("State", 2) => {
            change.state = Some(match value.to_ascii_uppercase().as_str() {
                "UP" => PartitionState::Up,
                "DOWN" => PartitionState::Down,
                "DRAIN" => PartitionState::Drain,
                "INACTIVE" => PartitionState::Inactive,
                _ => return Err(unacceptable(arg, "State", "UP, DOWN, DRAIN and INACTIVE")),
            });
        }
        _ if arg.is("MaxTime", 4) => change.max_time = Some(parse_limit(arg)?),
        _ if arg.is("DefaultTime", 8) => change.default_time = Some(parse_limit(arg)?),
        _ if arg.is("Default", 7) => change.is_default = Some(parse_flag(arg, "Default")?),
        _ if arg.is("Hidden", 1) => change.hidden = Some(parse_flag(arg, "Hidden")?),
        _ if arg.is("RootOnly", 4) => change.root_only = Some(parse_flag(arg, "RootOnly")?),
        _ if arg.is("MaxNodes", 4)
            && matches!(value.to_ascii_uppercase().as_str(), "UNLIMITED" | "INFINITE" | "-1") =>
        {
            change.max_nodes = Some(u32::MAX);
        }
        _ if arg.is("MaxNodes", 4) => change.max_nodes = Some(parse_count(value, "MaxNodes")?),
        _ if arg.is("MaxCPUsPerNode", 10) => change.max_cpus_per_node = Some(parse_cpu_limit(arg)?),
        _ if arg.is("MinNodes", 4) => change.min_nodes = Some(parse_count(value, "MinNodes")?),
        _ if arg.is("PriorityTier", 9) => change.priority_tier = Some(parse_priority(arg, "PriorityTier")?),
        _ if arg.is("PriorityJobFactor", 9) && !arg.is("Priority", 3) => {
            change.priority_job_factor = Some(parse_priority(arg, "PriorityJobFactor")?);
        }
        _ if arg.is("Priority", 3) => {
            change.priority_tier = Some(parse_priority(arg, "Priority")?);
            change.priority_job_factor = change.priority_tier;
        }
        _ if arg.is("DisableRootJobs", 7) => change.no_root = Some(parse_flag(arg, "DisableRootJobs")?),
        _ if arg.is("ReqResv", 4) => change.needs_reservation = Some(parse_flag(arg, "ReqResv")?),
        _ if arg.is("GraceTime", 5) => {
            change.grace_s = Some(value.parse().map_err(|_| arg.invalid_value("GraceTime"))?)
        }
        _ if arg.is("PreemptMode", 3) => {
            let mode =
                if value.eq_ignore_ascii_case("cluster") { Ok(PreemptMode::Cluster) } else { preempt::parse(value) };
            change.preempt_mode = Some(mode.or_else(|_| refuse(format!("scontrol: error: Invalid input: {word}")))?);
        }
        // `N/A` is what `scontrol show partition` prints for none.
        _ if arg.is("QOS", 3) => change.qos = Some(if value == "N/A" { "" } else { value }.to_owned()),
        _ if arg.is("TRESBillingWeights", 5) => {
            let billing = weights::parse_billing(value);
            change.billing =
                Some(billing.or_else(|_| refuse("slurm_update error: Invalid TRESBillingWeights specification"))?);
        }
        _ if arg.is("JobDefaults", 4) => {
            change.for_gpus = Some(parse_job_defaults(value).ok_or_else(|| arg.invalid_value("JobDefaults"))?)
        }
        _ if arg.is("Checkpoint", 5) => {
            change.checkpoint = Some(checkpoint::parse(value).map_err(|_| arg.invalid_value("Checkpoint"))?)
        }
        _ if arg.is("Workspace", 5) => {
            change.seals = Some(match value.to_ascii_lowercase().as_str() {
                "sync" => true,
                "shared" => false,
                _ => return Err(unacceptable(arg, "Workspace", "SYNC and SHARED")),
            });
        }
        _ if arg.is("WorkspaceEvery", 10) => change.workspace_every_s = Some(parse_workspace_every(arg)?),
        _ if arg.is("Nodes", 1) => set_nodes(change, value)?,
        _ if arg.is("AllowAccounts", 6) => change.allow_accounts = Some(parse_names(value)),
        _ if arg.is("AllowGroups", 6) => {
            // The controller replaces the 0 with the gid.
            change.allow_groups = Some(parse_names(value).into_iter().map(|name| (name, 0)).collect());
        }
        _ if arg.is("AllowQos", 6) => change.allow_qos = Some(parse_names(value)),
        _ if arg.is("DenyAccounts", 5) => change.deny_accounts = Some(parse_names(value)),
        _ if arg.is("DenyQos", 5) => change.deny_qos = Some(parse_names(value)),
        _ if arg.is("DefMemPerCPU", 10) => {
            change.def_mem = Some(MemoryLimit::PerCpu(parse_memory(arg, "DefMemPerCPU")?))
        }
        _ if arg.is("DefMemPerNode", 10) => {
            change.def_mem = Some(MemoryLimit::PerNode(parse_memory(arg, "DefMemPerNode")?))
        }
        _ if arg.is("MaxMemPerCPU", 10) => {
            change.max_mem = Some(MemoryLimit::PerCpu(parse_memory(arg, "MaxMemPerCPU")?))
        }
        _ if arg.is("MaxMemPerNode", 10) => {
            change.max_mem = Some(MemoryLimit::PerNode(parse_memory(arg, "MaxMemPerNode")?))
        }
        _ if arg.is("OverSubscribe", 5) || arg.is("Shared", 2) => {
            change.exclusive = Some(parse_exclusive(arg)?);
        }
        _ => match arg.find_in(FIXED_KEYS) {
            // The value is the one that `scontrol show partition` prints, so nothing has to change.
            Some((name, ..)) if is_usual(name, value) => {}
            Some((name, _, why)) => {
                return refuse(format!("scontrol: error: {name} of a partition cannot be changed: {why}"));
            }
            None => {
                return refuse(format!(
                    "scontrol: error: Update of this parameter is not supported: {word}\n\nscontrol: error: Request aborted"
                ));
            }
        },
    }
    Ok(())
}

/// Parses `DefCpuPerGPU=2,DefMemPerGPU=1000`. An empty value or a zero means no default. Returns `None` if the value is
/// invalid.
fn parse_job_defaults(value: &str) -> Option<GpuDefaults> {
    let mut defaults = GpuDefaults::default();
    for part in split_list(value).iter().filter(|part| *part != "(null)") {
        match part.to_ascii_lowercase().split_once('=')? {
            ("defcpupergpu", count) => defaults.cpus = Some(count.parse().ok()?).filter(|count| *count > 0),
            ("defmempergpu", mib) => defaults.memory = Some(MemoryMib(mib.parse().ok()?)).filter(|mib| mib.0 > 0),
            _ => return None,
        }
    }
    Some(defaults)
}

/// Parses a list of names. `ALL` becomes the empty list, which means no restriction.
fn parse_names(value: &str) -> Vec<String> {
    if value.eq_ignore_ascii_case("ALL") { Vec::new() } else { split_list(value) }
}

/// Applies `Nodes=`: a host list, `ALL`, or nodes to add and remove, as in `+n5,-n1`.
fn set_nodes(change: &mut PartitionChange, value: &str) -> Result<(), UpdateError> {
    if value.eq_ignore_ascii_case("ALL") {
        change.nodes = Some(Vec::new());
        return Ok(());
    }
    // An empty list already means `ALL`, so a change cannot express a partition without nodes.
    if value.is_empty() {
        return refuse("scontrol: error: a partition needs nodes: set its State to DOWN instead");
    }
    if !value.starts_with(['+', '-']) {
        change.nodes = Some(parse_hosts(value)?);
        return Ok(());
    }
    // A sign holds until the next one: `+n1,n2` adds both.
    let mut is_adding = true;
    for part in split_outside_brackets(value) {
        if part.starts_with(['+', '-']) {
            is_adding = part.starts_with('+');
        }
        let hosts = parse_hosts(part.strip_prefix(['+', '-']).unwrap_or(part))?;
        if is_adding {
            change.nodes_add.extend(hosts);
        } else {
            change.nodes_remove.extend(hosts);
        }
    }
    Ok(())
}

/// Splits at commas, except those inside brackets as in `n[1,3]`.
fn split_outside_brackets(value: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    value.split(move |c| {
        match c {
            '[' => depth += 1,
            ']' => depth -= 1,
            _ => {}
        }
        c == ',' && depth == 0
    })
}

/// Parses `OverSubscribe=`, and returns whether jobs get whole nodes.
fn parse_exclusive(arg: Assignment<'_>) -> Result<bool, UpdateError> {
    let mode = arg.value.split(':').next().unwrap_or_default().to_ascii_uppercase();
    match mode.as_str() {
        "NO" => Ok(false),
        "EXCLUSIVE" => Ok(true),
        "YES" | "FORCE" => {
            refuse("scontrol: error: OverSubscribe=YES and FORCE are not offered: CPUs are not shared between jobs")
        }
        _ => Err(unacceptable(arg, "OverSubscribe", "NO, EXCLUSIVE, YES:#, and FORCE:#")),
    }
}

fn parse_flag(arg: Assignment<'_>, name: &str) -> Result<bool, UpdateError> {
    parse_yes_no(arg.value).ok_or_else(|| unacceptable(arg, name, "YES and NO"))
}

fn parse_limit(arg: Assignment<'_>) -> Result<TimeLimit, UpdateError> {
    parse_time_limit(arg.value).or_else(|_| refuse(format!("scontrol: error: Invalid input {}", arg.word)))
}

fn parse_priority(arg: Assignment<'_>, name: &str) -> Result<u32, UpdateError> {
    let priority = arg.number(name)?;
    if priority > PRIORITY_MAX {
        return Err(arg.invalid_value(name));
    }
    Ok(priority)
}

fn parse_count(value: &str, name: &str) -> Result<u32, UpdateError> {
    value.parse().or_else(|_| refuse(format!("scontrol: error: Invalid numeric value \"{value}\" for {name}.")))
}

fn parse_memory(arg: Assignment<'_>, name: &str) -> Result<MemoryMib, UpdateError> {
    arg.value.parse().map(MemoryMib).map_err(|_| arg.invalid_value(name))
}

/// Returns the error for a key whose value is not one of `values`.
fn unacceptable(arg: Assignment<'_>, name: &str, values: &str) -> UpdateError {
    UpdateError(format!(
        "scontrol: error: Invalid input: {}\nscontrol: error: Acceptable {name} values are {values}",
        arg.word
    ))
}
