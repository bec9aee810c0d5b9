//! The `[[partition]]` tables of `gpunion.toml`.

use std::num::NonZeroU32;

use anyhow::{Context, bail};
use gpun_compat::text::{checkpoint, hostlist, workspace_every};
use gpun_core::{
    TimeLimit,
    checkpoint::CheckpointOptions,
    partition::{MemoryLimit, Partition, PartitionState},
    settings::GpuDefaults,
};
use serde::Deserialize;
use toml::Spanned;

use super::value::{SourceText, TextOrNumber, parse_billing, parse_memory, parse_preempt_mode, parse_time_limit};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PartitionTable {
    name: String,
    /// If this is left out, the partition has all nodes. An empty array means that it has none.
    nodes: Option<Spanned<HostLists>>,
    #[serde(default)]
    default: bool,
    max_time: Option<Spanned<TextOrNumber>>,
    default_time: Option<Spanned<TextOrNumber>>,
    state: Option<StateValue>,
    min_nodes: Option<u32>,
    max_nodes: Option<u32>,
    max_cpus_per_node: Option<NonZeroU32>,
    checkpoint: Option<Spanned<String>>,
    #[serde(default)]
    root_only: bool,
    #[serde(default)]
    allow_accounts: Vec<String>,
    #[serde(default)]
    deny_accounts: Vec<String>,
    priority_job_factor: Option<u32>,
    priority_tier: Option<u32>,
    def_mem_per_cpu: Option<Spanned<TextOrNumber>>,
    def_mem_per_node: Option<Spanned<TextOrNumber>>,
    def_mem_per_gpu: Option<Spanned<TextOrNumber>>,
    def_cpus_per_gpu: Option<NonZeroU32>,
    max_mem_per_node: Option<Spanned<TextOrNumber>>,
    #[serde(default)]
    allow_groups: Vec<String>,
    #[serde(default)]
    allow_qos: Vec<String>,
    #[serde(default)]
    deny_qos: Vec<String>,
    #[serde(default)]
    exclusive: bool,
    #[serde(default)]
    hidden: bool,
    #[serde(default)]
    workspace: WorkspaceValue,
    workspace_every: Option<Spanned<TextOrNumber>>,
    preempt_mode: Option<Spanned<String>>,
    grace_s: Option<u32>,
    billing: Option<Spanned<String>>,
    qos: Option<String>,
    #[serde(default)]
    disable_root_jobs: bool,
    #[serde(default)]
    needs_reservation: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WorkspaceValue {
    #[default]
    Shared,
    Sync,
}

/// A host list such as `n[1-4]`, or an array of them.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a host list such as \"n[1-4]\", or an array of them")]
enum HostLists {
    One(String),
    Many(Vec<String>),
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StateValue {
    Up,
    Down,
    Drain,
    Inactive,
}

impl PartitionTable {
    fn to_partition(&self, source: SourceText<'_>) -> anyhow::Result<Partition> {
        let max_mem = source.parse(&self.max_mem_per_node, &self.describe_key("max_mem_per_node"), parse_memory)?;
        Ok(Partition {
            name: self.name.clone(),
            nodes: self.node_names(source)?,
            no_nodes: self.has_no_nodes(),
            is_default: self.default,
            max_time: source
                .parse(&self.max_time, &self.describe_key("max_time"), parse_time_limit)?
                .unwrap_or(TimeLimit::Infinite),
            default_time: source.parse(&self.default_time, &self.describe_key("default_time"), parse_default_time)?,
            state: match self.state {
                None | Some(StateValue::Up) => PartitionState::Up,
                Some(StateValue::Down) => PartitionState::Down,
                Some(StateValue::Drain) => PartitionState::Drain,
                Some(StateValue::Inactive) => PartitionState::Inactive,
            },
            min_nodes: self.min_nodes,
            max_nodes: self.max_nodes,
            max_cpus_per_node: self.max_cpus_per_node.map(NonZeroU32::get),
            root_only: self.root_only,
            allow_accounts: self.allow_accounts.clone(),
            deny_accounts: self.deny_accounts.clone(),
            priority_job_factor: self.priority_job_factor,
            priority_tier: self.priority_tier,
            def_mem_per_cpu: source.parse(
                &self.def_mem_per_cpu,
                &self.describe_key("def_mem_per_cpu"),
                parse_memory,
            )?,
            def_mem_per_node: source.parse(
                &self.def_mem_per_node,
                &self.describe_key("def_mem_per_node"),
                parse_memory,
            )?,
            for_gpus: GpuDefaults {
                cpus: self.def_cpus_per_gpu.map(NonZeroU32::get),
                memory: source.parse(&self.def_mem_per_gpu, &self.describe_key("def_mem_per_gpu"), parse_memory)?,
            },
            max_mem: max_mem.filter(|limit| limit.0 > 0).map(MemoryLimit::PerNode),
            allow_groups: self.allow_groups.iter().map(|name| (name.clone(), group_id(name, &self.name))).collect(),
            allow_qos: self.allow_qos.clone(),
            deny_qos: self.deny_qos.clone(),
            exclusive: self.exclusive,
            hidden: self.hidden,
            preempt_mode: source.parse(&self.preempt_mode, &self.describe_key("preempt_mode"), parse_preempt_mode)?,
            grace_s: self.grace_s,
            billing: source.parse(&self.billing, &self.describe_key("billing"), parse_billing)?,
            // `sacctmgr` stores names in lower case.
            qos: self.qos.as_deref().map(str::to_lowercase),
            no_root: self.disable_root_jobs,
            needs_reservation: self.needs_reservation,
            seals: self.workspace == WorkspaceValue::Sync,
            workspace_every_s: source.parse(
                &self.workspace_every,
                &self.describe_key("workspace_every"),
                parse_workspace_every,
            )?,
            checkpoint: source.parse(&self.checkpoint, &self.describe_key("checkpoint"), parse_checkpoint)?,
            ..Partition::all_nodes(&self.name)
        })
    }

    fn node_names(&self, source: SourceText<'_>) -> anyhow::Result<Vec<String>> {
        let Some(nodes) = &self.nodes else { return Ok(Vec::new()) };
        let expanded = match nodes.get_ref() {
            HostLists::One(list) => hostlist::expand(list),
            HostLists::Many(lists) => hostlist::expand(&lists.join(",")),
        };
        expanded.with_context(|| format!("{}: {}", source.line_of(nodes), self.describe_key("nodes")))
    }

    fn has_no_nodes(&self) -> bool {
        matches!(self.nodes.as_ref().map(Spanned::get_ref), Some(HostLists::Many(lists)) if lists.is_empty())
    }

    /// Names one of this table's keys in an error.
    fn describe_key(&self, key: &str) -> String {
        format!("{key} of partition `{}`", self.name)
    }
}

/// Returns the partitions, ranked in the order of the file. Exactly one of them is the default.
///
/// If no table claims to be the default, the first is. Without any table, there is one partition `main` with all nodes.
pub(super) fn partitions(tables: &[PartitionTable], source: SourceText<'_>) -> anyhow::Result<Vec<Partition>> {
    if tables.is_empty() {
        return Ok(vec![Partition::all_nodes("main")]);
    }
    let mut partitions: Vec<Partition> = Vec::new();
    for (table, rank) in tables.iter().zip(0..) {
        let partition = Partition { rank, ..table.to_partition(source)? };
        // Releases have accepted such a file, so it is not refused.
        if let Some(earlier) = partitions.iter_mut().find(|earlier| earlier.name == partition.name) {
            tracing::warn!(name = partition.name, "two [[partition]] tables have this name; using only the later one");
            *earlier = Partition { is_default: earlier.is_default || partition.is_default, ..partition };
        } else {
            partitions.push(partition);
        }
    }
    match partitions.iter().filter(|partition| partition.is_default).count() {
        0 => partitions[0].is_default = true,
        1 => {}
        _ => bail!("more than one [[partition]] has `default = true`: keep it in only one of them"),
    }
    Ok(partitions)
}

/// Returns the gid of a group that is given by name or number.
///
/// As in Slurm, an unknown group is kept and has no members: it gets an id that nobody has.
fn group_id(name: &str, partition: &str) -> u32 {
    if let Ok(Some(group)) = nix::unistd::Group::from_name(name) {
        return group.gid.as_raw();
    }
    name.parse().unwrap_or_else(|_| {
        tracing::warn!(group = name, partition, "allow_groups names a group that this machine does not know");
        u32::MAX
    })
}

fn parse_default_time(text: &str) -> anyhow::Result<TimeLimit> {
    match parse_time_limit(text)? {
        TimeLimit::Seconds(0) => bail!("a limit of zero lets no job run: leave it out to use the partition's max_time"),
        limit => Ok(limit),
    }
}

fn parse_checkpoint(text: &str) -> anyhow::Result<CheckpointOptions> {
    let options = checkpoint::parse(text)?;
    if !options.suit_a_partition() {
        bail!("only a job can ask for `training` or a total; with `best`, the trainings of all batch jobs are saved");
    }
    Ok(options)
}

fn parse_workspace_every(text: &str) -> anyhow::Result<u64> {
    Ok(workspace_every::parse(text)?)
}
