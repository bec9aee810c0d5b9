//! `gpunion.toml`: read once at the start; what the cluster's state needs of it is proposed to the log.

pub mod offer;
mod order;
pub mod rest;

use std::{net::SocketAddr, num::NonZeroU32, path::Path, time::Duration};

use anyhow::{Context, bail};
use gpun_compat::cluster_keys::ClusterKeys;
use gpun_core::{
    Digest, IndexSet, MemoryMib, TimeLimit,
    checkpoint::Wanted,
    partition::{MemoryLimit, Partition, PartitionState},
    settings::{Enforce, GpuDefaults, License, Settings},
};
use serde::Deserialize;
use toml::Spanned;

use crate::{
    depot,
    leader::mail::{MailFile, Mailer},
};

/// The file's name below the cluster's folder.
pub const FILE: &str = "gpunion.toml";

/// The configuration, as written. Unknown names are refused, with their line.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    cluster: Cluster,
    controller: Controller,
    accounting: Accounting,
    priority: Option<order::PriorityFile>,
    preempt: Option<order::PreemptFile>,
    mail: MailFile,
    depot: depot::settings::Settings,
    #[serde(rename = "partition")]
    partitions: Vec<PartitionFile>,
    /// Nodes that `gpun up` starts on this machine. Not read by the controller: nodes register themselves.
    #[serde(rename = "node")]
    _nodes: Vec<toml::Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Cluster {
    name: Option<String>,
    first_job_id: Option<u32>,
    max_job_count: Option<u32>,
    /// Zero for no limit.
    max_user_mib: Option<u64>,
    /// Zero for no limit.
    max_user_checkpoint_gib: Option<u64>,
    max_array_size: Option<u32>,
    min_job_age_s: Option<u64>,
    kill_wait_s: Option<u64>,
    node_down_s: Option<Spanned<u64>>,
    def_mem_per_cpu: Option<Spanned<Word>>,
    def_mem_per_node: Option<Spanned<Word>>,
    def_mem_per_gpu: Option<Spanned<Word>>,
    def_cpus_per_gpu: Option<NonZeroU32>,
    count_memory: Option<bool>,
    requeue: Option<bool>,
    requeue_exit: Option<Spanned<Word>>,
    requeue_exit_hold: Option<Spanned<Word>>,
    append_output: bool,
    session_idle_s: Option<u64>,
    operators: Vec<Spanned<String>>,
    /// Such as `matlab:10,ansys:2`.
    licenses: Option<Spanned<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Controller {
    link_address: Option<Spanned<SocketAddr>>,
    /// Metrics for Prometheus are served there; not without it.
    metrics_address: Option<SocketAddr>,
    rest_address: Option<SocketAddr>,
    rest_certificate: Option<std::path::PathBuf>,
    rest_certificate_key: Option<std::path::PathBuf>,
    rest_url: Option<String>,
    rest_jwt_key: Option<std::path::PathBuf>,
    rest_slurm_user: Option<String>,
    /// Zero for no limit.
    rest_token_max_s: Option<u64>,
    min_free_disk_mib: Option<u64>,
    log_batch_max: Option<usize>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Accounting {
    /// Ended jobs are remembered for so many days; 0: for ever.
    keep_days: Option<u32>,
    /// What holds once there are accounts: `associations`, `limits`, `qos`. Each but the first needs it.
    enforce: Vec<EnforceFile>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EnforceFile {
    Associations,
    Limits,
    Qos,
}

impl Accounting {
    fn enforce(&self) -> Enforce {
        let has = |what| self.enforce.contains(&what);
        let (limits, qos) = (has(EnforceFile::Limits), has(EnforceFile::Qos));
        // Limits and qualities of service are an association's: a job without one would go past them.
        Enforce { associations: has(EnforceFile::Associations) || limits || qos, limits, qos }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PartitionFile {
    name: String,
    /// A host list; every node if not given.
    nodes: Option<Spanned<Hosts>>,
    #[serde(default)]
    default: bool,
    max_time: Option<Spanned<Word>>,
    default_time: Option<Spanned<Word>>,
    state: Option<StateFile>,
    min_nodes: Option<u32>,
    max_nodes: Option<u32>,
    checkpoint: Option<Spanned<String>>,
    #[serde(default)]
    root_only: bool,
    #[serde(default)]
    allow_accounts: Vec<String>,
    #[serde(default)]
    deny_accounts: Vec<String>,
    priority_job_factor: Option<u32>,
    priority_tier: Option<u32>,
    def_mem_per_cpu: Option<Spanned<Word>>,
    def_mem_per_node: Option<Spanned<Word>>,
    def_mem_per_gpu: Option<Spanned<Word>>,
    def_cpus_per_gpu: Option<NonZeroU32>,
    max_mem_per_node: Option<Spanned<Word>>,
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
    workspace: WorkspaceFile,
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
enum WorkspaceFile {
    #[default]
    Shared,
    Sync,
}

/// A host list, or several in an array, which may be empty.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a host list such as \"n[1-4]\", or an array of them")]
enum Hosts {
    One(String),
    Many(Vec<String>),
}

/// A size or a time: a text, or a number of MiB or minutes.
#[derive(Debug)]
struct Word(String);

impl<'de> Deserialize<'de> for Word {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Reader;
        impl serde::de::Visitor<'_> for Reader {
            type Value = Word;

            fn expecting(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                to.write_str("a text or a number")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Word, E> {
                Ok(Word(text.to_owned()))
            }

            fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Word, E> {
                Ok(Word(number.to_string()))
            }
        }
        from.deserialize_any(Reader)
    }
}

impl AsRef<str> for Word {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StateFile {
    Up,
    Down,
    Drain,
    Inactive,
}

/// The configuration, checked.
#[derive(Debug, Clone)]
pub struct Config {
    /// For the cluster's state.
    pub settings: Settings,
    /// For the cluster's state; the first is the default where none says so.
    pub partitions: Vec<Partition>,
    /// Where nodes and other controllers dial in.
    pub link_address: SocketAddr,
    /// Where metrics are served.
    pub metrics_address: Option<SocketAddr>,
    /// Of the REST interface and the dashboard.
    pub rest: rest::Rest,
    /// Writes are refused while less than this is free on the disk of the state, in MiB.
    pub min_free_disk_mib: u64,
    /// Most commands in one log entry.
    pub log_batch_max: usize,
    /// Nodes are told to show themselves this often.
    pub heartbeat_interval: Duration,
    /// How mail is sent; none: it is not.
    pub mailer: Option<Mailer>,
    /// Of the depot, where this controller keeps it.
    pub depot: depot::settings::Settings,
    /// The file without `[controller]`, `[[node]]` and comments.
    pub shared: String,
    /// The part of it that holds for the whole cluster.
    keys: ClusterKeys,
}

impl Config {
    /// Reads `DIR/gpunion.toml`; a missing file means the defaults.
    ///
    /// # Errors
    /// The file can't be read or says something that can't be; the message names the line.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        Self::parse(&read_text(dir)?).with_context(|| format!("{} is invalid", dir.join(FILE).display()))
    }

    /// Reads the text of a configuration.
    ///
    /// # Errors
    /// As [`Config::read`].
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let file: File = toml::from_str(text)?;
        let lines = Lines(text);
        let mut settings = Settings { enforce: file.accounting.enforce(), ..settings(&file.cluster, lines)? };
        settings.history_days = Some(file.accounting.keep_days.unwrap_or(HISTORY_DAYS)).filter(|days| *days > 0);
        settings.priority = file.priority.map(|priority| priority.weights(lines).map(Box::new)).transpose()?;
        settings.preempt = file.preempt.map(|preempt| preempt.rules(lines)).transpose()?;
        file.depot.check().map_err(anyhow::Error::msg)?;
        let mailer = Mailer::new(&file.mail)?;
        settings.mail = mailer.is_some();
        let mut partitions =
            file.partitions.iter().map(|partition| lines.partition(partition)).collect::<anyhow::Result<Vec<_>>>()?;
        partitions.iter_mut().zip(0..).for_each(|(partition, rank)| partition.rank = rank);
        match partitions.as_mut_slice() {
            [] => partitions.push(Partition::all_nodes("main")),
            [first, rest @ ..] if !first.is_default && !rest.iter().any(|other| other.is_default) => {
                first.is_default = true;
            }
            _ => {}
        }
        if partitions.iter().filter(|partition| partition.is_default).count() > 1 {
            bail!("more than one [[partition]] says `default = true`: leave it in one of them");
        }
        // A group that has come to exist changes the configuration too.
        let mut digest = blake3::Hasher::new();
        digest.update(text.as_bytes());
        for (_, gid) in partitions.iter().flat_map(|partition| &partition.allow_groups) {
            digest.update(&gid.to_be_bytes());
        }
        settings.config_digest = Some(Digest(*digest.finalize().as_bytes()));
        let link_address = match &file.controller.link_address {
            Some(address) if address.get_ref().ip().is_unspecified() => bail!(
                "{}: controller.link_address {} is not an address that other machines can dial: write this machine's own in \
                 their network, such as 10.0.0.5:6817",
                lines.line(address),
                address.get_ref()
            ),
            Some(address) => *address.get_ref(),
            None => SocketAddr::from(([127, 0, 0, 1], 0)),
        };
        let mut shared: toml::Table = text.parse()?;
        shared.retain(|key, _| key != "controller" && key != "node");
        Ok(Self {
            shared: shared.to_string(),
            keys: text.parse()?,
            settings,
            partitions,
            link_address,
            metrics_address: file.controller.metrics_address,
            rest: rest::Rest::of(&file.controller)?,
            min_free_disk_mib: file.controller.min_free_disk_mib.unwrap_or(256),
            log_batch_max: file.controller.log_batch_max.unwrap_or(1024).max(1),
            heartbeat_interval: Duration::from_secs(5),
            mailer,
            depot: file.depot,
        })
    }
}

fn read_text(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(FILE);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

fn settings(cluster: &Cluster, lines: Lines<'_>) -> anyhow::Result<Settings> {
    let plain = Settings::default();
    let node_down_s = match &cluster.node_down_s {
        Some(seconds) if (1..NODE_DOWN_MIN_S).contains(seconds.get_ref()) => bail!(
            "{}: cluster.node_down_s is {}: a node shows itself every 5 seconds, so take at least {NODE_DOWN_MIN_S}, or 0 for never",
            lines.line(seconds),
            seconds.get_ref()
        ),
        Some(seconds) => *seconds.get_ref(),
        None => plain.node_down_s,
    };
    let operators = cluster.operators.iter().map(|name| {
        let user = nix::unistd::User::from_name(name.get_ref()).ok().flatten().map(|user| user.uid.as_raw());
        user.or_else(|| name.get_ref().parse().ok()).with_context(|| {
            format!("{}: cluster.operators names `{}`, who is not a user here", lines.line(name), name.get_ref())
        })
    });
    Ok(Settings {
        cluster_name: cluster.name.clone().unwrap_or(plain.cluster_name),
        first_job_id: cluster.first_job_id.unwrap_or(plain.first_job_id),
        max_job_count: cluster.max_job_count.unwrap_or(plain.max_job_count),
        user_bytes_max: match cluster.max_user_mib.unwrap_or(USER_MIB_MAX) {
            0 => None,
            mib => Some(mib.saturating_mul(1 << 20)),
        },
        user_saved_max: cluster.max_user_checkpoint_gib.filter(|gib| *gib > 0).map(|gib| gib.saturating_mul(1 << 30)),
        max_array_size: cluster.max_array_size.unwrap_or(plain.max_array_size),
        min_job_age_s: cluster.min_job_age_s.unwrap_or(plain.min_job_age_s),
        kill_wait_s: cluster.kill_wait_s.unwrap_or(plain.kill_wait_s),
        node_down_s,
        def_mem_per_cpu: lines.read(&cluster.def_mem_per_cpu, "cluster.def_mem_per_cpu", memory)?,
        def_mem_per_node: lines.read(&cluster.def_mem_per_node, "cluster.def_mem_per_node", memory)?,
        for_gpus: GpuDefaults {
            cpus: cluster.def_cpus_per_gpu.map(NonZeroU32::get),
            memory: lines.read(&cluster.def_mem_per_gpu, "cluster.def_mem_per_gpu", memory)?,
        },
        memory_uncounted: cluster.count_memory == Some(false),
        no_requeue: cluster.requeue == Some(false),
        requeue_exit: lines.read(&cluster.requeue_exit, "cluster.requeue_exit", exit_codes)?.unwrap_or_default(),
        requeue_exit_hold: lines
            .read(&cluster.requeue_exit_hold, "cluster.requeue_exit_hold", exit_codes)?
            .unwrap_or_default(),
        append_output: cluster.append_output,
        session_idle_s: cluster.session_idle_s,
        operators: operators.collect::<anyhow::Result<_>>()?,
        licenses: lines.read(&cluster.licenses, "cluster.licenses", licenses)?.unwrap_or_default(),
        ..plain
    })
}

/// For so long ended jobs are remembered unless the file says something else.
const HISTORY_DAYS: u32 = 365;

/// What the jobs of one user may take of the controller's memory and disk, unless the file says something else.
const USER_MIB_MAX: u64 = 1024;

/// Nodes show themselves every 5 seconds; a shorter silence than two of those says nothing.
const NODE_DOWN_MIN_S: u64 = 10;

/// The text, to tell lines from.
#[derive(Clone, Copy)]
struct Lines<'a>(&'a str);

impl Lines<'_> {
    /// `line N`, where a value stands.
    fn line<T>(self, value: &Spanned<T>) -> String {
        let before = self.0.as_bytes().iter().take(value.span().start);
        format!("line {}", before.filter(|byte| **byte == b'\n').count() + 1)
    }

    /// Reads a value that is written as text; the error says where and which.
    fn read<W: AsRef<str>, T>(
        self,
        value: &Option<Spanned<W>>,
        what: &str,
        parse: fn(&str) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let Some(value) = value else { return Ok(None) };
        parse(value.get_ref().as_ref()).map(Some).with_context(|| format!("{}: {what}", self.line(value)))
    }

    fn partition(self, file: &PartitionFile) -> anyhow::Result<Partition> {
        let of = |what: &str| format!("{what} of partition `{}`", file.name);
        let nodes = file.nodes.as_ref().map(|nodes| {
            let list = match nodes.get_ref() {
                Hosts::One(list) => list.clone(),
                Hosts::Many(lists) => lists.join(","),
            };
            hosts(&list).with_context(|| format!("{}: {}", self.line(nodes), of("nodes")))
        });
        let max_mem = self.read(&file.max_mem_per_node, &of("max_mem_per_node"), memory)?;
        Ok(Partition {
            name: file.name.clone(),
            nodes: nodes.transpose()?.unwrap_or_default(),
            no_nodes: matches!(file.nodes.as_ref().map(Spanned::get_ref), Some(Hosts::Many(lists)) if lists.is_empty()),
            is_default: file.default,
            max_time: self.read(&file.max_time, &of("max_time"), time_limit)?.unwrap_or(TimeLimit::Infinite),
            default_time: self.read(&file.default_time, &of("default_time"), default_time)?,
            state: match file.state {
                None | Some(StateFile::Up) => PartitionState::Up,
                Some(StateFile::Down) => PartitionState::Down,
                Some(StateFile::Drain) => PartitionState::Drain,
                Some(StateFile::Inactive) => PartitionState::Inactive,
            },
            min_nodes: file.min_nodes,
            max_nodes: file.max_nodes,
            root_only: file.root_only,
            allow_accounts: file.allow_accounts.clone(),
            deny_accounts: file.deny_accounts.clone(),
            priority_job_factor: file.priority_job_factor,
            priority_tier: file.priority_tier,
            def_mem_per_cpu: self.read(&file.def_mem_per_cpu, &of("def_mem_per_cpu"), memory)?,
            def_mem_per_node: self.read(&file.def_mem_per_node, &of("def_mem_per_node"), memory)?,
            for_gpus: GpuDefaults {
                cpus: file.def_cpus_per_gpu.map(NonZeroU32::get),
                memory: self.read(&file.def_mem_per_gpu, &of("def_mem_per_gpu"), memory)?,
            },
            max_mem: max_mem.filter(|most| most.0 > 0).map(MemoryLimit::PerNode),
            allow_groups: file.allow_groups.iter().map(|name| (name.clone(), group(name, &file.name))).collect(),
            allow_qos: file.allow_qos.clone(),
            deny_qos: file.deny_qos.clone(),
            exclusive: file.exclusive,
            hidden: file.hidden,
            preempt_mode: self.read(&file.preempt_mode, &of("preempt_mode"), order::mode)?,
            grace_s: file.grace_s,
            billing: self.read(&file.billing, &of("billing"), order::billing)?,
            qos: file.qos.as_deref().map(str::to_lowercase),
            no_root: file.disable_root_jobs,
            needs_reservation: file.needs_reservation,
            seals: file.workspace == WorkspaceFile::Sync,
            checkpoint: self.read(&file.checkpoint, &of("checkpoint"), checkpoint)?,
            ..Partition::all_nodes(&file.name)
        })
    }
}

/// As in Slurm, a group that is not known is kept, and nobody is in it.
fn group(name: &str, partition: &str) -> u32 {
    let group = nix::unistd::Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw());
    group.or_else(|| name.parse().ok()).unwrap_or_else(|| {
        tracing::warn!(group = name, partition, "allow_groups names a group that this machine does not know");
        u32::MAX
    })
}

fn exit_codes(text: &str) -> anyhow::Result<IndexSet> {
    gpun_compat::text::count::exit_codes(text).context("write exit codes from 0 to 255, such as \"1-9,18\"")
}

fn time_limit(text: &str) -> anyhow::Result<TimeLimit> {
    Ok(match gpun_compat::text::time::Limit::parse(text)?.seconds() {
        Some(seconds) => TimeLimit::Seconds(seconds),
        None => TimeLimit::Infinite,
    })
}

fn default_time(text: &str) -> anyhow::Result<TimeLimit> {
    match time_limit(text)? {
        TimeLimit::Seconds(0) => bail!("a limit of zero lets no job run: leave it out for the partition's max_time"),
        limit => Ok(limit),
    }
}

fn checkpoint(text: &str) -> anyhow::Result<Wanted> {
    Ok(gpun_compat::text::checkpoint::parse(text)?)
}

fn memory(text: &str) -> anyhow::Result<MemoryMib> {
    Ok(MemoryMib(gpun_compat::text::memory::parse_mib(text)?))
}

fn licenses(text: &str) -> anyhow::Result<Vec<License>> {
    Ok(gpun_compat::text::license::parse_totals(text)?)
}

fn hosts(text: &str) -> anyhow::Result<Vec<String>> {
    Ok(gpun_compat::text::hostlist::expand(text)?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The keys that a table of the file may have, as the reader itself lists them for one that is none.
    fn keys(table: &str) -> BTreeSet<String> {
        let error = toml::from_str::<File>(&format!("{table}\nno_such_key = 1\n")).unwrap_err();
        let (_, known) = error.message().split_once("expected").unwrap();
        known.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// The keys that a part of the manual page speaks of.
    fn described(page: &str, title: &str) -> BTreeSet<String> {
        let part = page.split(".SS ").find(|part| part.lines().next() == Some(title)).unwrap_or_default();
        let part = part.split(".SH").next().unwrap_or_default();
        let terms = part.split(".TP\n").skip(1);
        terms.map(|term| term.trim_start_matches("\\fB").split("\\fR").next().unwrap_or_default().to_owned()).collect()
    }

    #[test]
    fn the_manual_page_has_every_key() {
        let page = include_str!("../../man/man5/gpunion.toml.5");
        for table in
            ["[cluster]", "[controller]", "[accounting]", "[priority]", "[preempt]", "[depot]", "[[partition]]"]
        {
            assert!(keys(table).len() > 1, "{table}");
            assert_eq!(keys(table), described(page, table), "{table}: the page is made from cli/src/man/keys.rs");
        }
        for table in keys("") {
            assert!(
                !described(page, &format!("[{table}]")).is_empty()
                    || !described(page, &format!("[[{table}]]")).is_empty()
            );
        }
    }

    #[test]
    fn what_is_wrong_is_said_with_its_line_or_name() {
        let rows = [
            ("[cluster]\nnme = \"x\"\n", "line 2"),
            ("[cluster]\nfirst_job_id = \"x\"\n", "line 2"),
            ("[[partition]]\n", "name"),
            ("[[partition]]\nname = \"a\"\nmax_time = \"soon\"\n", "line 3: max_time of partition `a`"),
            (
                "[[partition]]\nname = \"a\"\ndefault_time = \"00:00:00\"\n",
                "line 3: default_time of partition `a`: a limit of zero",
            ),
            ("[[partition]]\nname = \"a\"\nnodes = \"n[1-\"\n", "line 3: nodes of partition `a`"),
            ("[[partition]]\nname=\"a\"\ndefault=true\n[[partition]]\nname=\"b\"\ndefault=true\n", "more than one"),
            (
                "[controller]\nlink_address = \"0.0.0.0:6817\"\n",
                "line 2: controller.link_address 0.0.0.0:6817 is not an address",
            ),
            ("[cluster]\nnode_down_s = 1\n", "line 2: cluster.node_down_s is 1"),
            ("[cluster]\nlicenses = \"a:b\"\n", "line 2: cluster.licenses"),
            ("[accounting]\nenforce = [\"all\"]\n", "line 2"),
            ("[cluster]\noperators = [\"no-such-user\"]\n", "line 2: cluster.operators names"),
        ];
        for (text, needle) in rows {
            let error = format!("{:#}", Config::parse(text).expect_err(text));
            assert!(error.contains(needle), "{text}: {error}");
        }
    }

    #[test]
    fn an_empty_file_means_one_partition_of_all_nodes() {
        let config = Config::parse("").unwrap();
        assert_eq!(config.partitions, [Partition::all_nodes("main")]);
        assert_eq!(config.settings.first_job_id, 1);
        assert_eq!((config.settings.user_bytes_max, config.settings.user_saved_max), (Some(1 << 30), None));
        assert_eq!(config.depot.user_gib.to_string(), "100");
    }

    #[test]
    fn what_is_enforced_needs_associations() {
        for (list, want) in [
            ("", (false, false, false)),
            ("\"associations\"", (true, false, false)),
            ("\"limits\"", (true, true, false)),
            ("\"associations\", \"limits\", \"qos\"", (true, true, true)),
        ] {
            let enforce = Config::parse(&format!("[accounting]\nenforce = [{list}]\n")).unwrap().settings.enforce;
            assert_eq!((enforce.associations, enforce.limits, enforce.qos), want, "{list}");
        }
    }

    #[test]
    fn the_first_partition_is_the_default_where_none_says_so() {
        let config = Config::parse(
            "[[partition]]\nname=\"a\"\nnodes=\"n[1-3]\"\nmax_time=\"1:00:00\"\n[[partition]]\nname=\"b\"\n",
        );
        let partitions = config.unwrap().partitions;
        assert!(partitions[0].is_default && !partitions[1].is_default);
        assert_eq!(partitions[0].nodes, ["n1", "n2", "n3"]);
        assert_eq!(partitions[0].max_time, TimeLimit::Seconds(3600));
    }

    #[test]
    fn all_that_an_import_writes_is_read() {
        let conf = "DefMemPerNode=4000 DefMemPerGPU=9 DefCpuPerGPU=2 SelectTypeParameters=CR_CPU JobRequeue=0 JobFileAppend=1\n\
            RequeueExit=1-2,99 RequeueExitHold=7 SlurmdTimeout=0 MaxMemPerNode=500 MailDomain=uni.example\n\
            PartitionName=p Default=YES AllowGroups=root,no-such-group AllowQos=a DenyQos=b OverSubscribe=EXCLUSIVE DefMemPerGPU=3\n\
            PartitionName=q Default=YES Nodes=n[1-2] DefMemPerNode=5 DefCpuPerGPU=4";
        let lines = gpun_compat::slurmconf::read("f", conf, &mut |_| Err(String::new())).unwrap();
        let config = Config::parse(&gpun_compat::slurmconf::import(&lines, &[]).to_toml("f")).unwrap();
        let (settings, [p, q]) = (&config.settings, config.partitions.as_slice()) else { panic!("two partitions") };
        assert!(settings.memory_uncounted && settings.no_requeue && settings.append_output);
        assert_eq!((settings.node_down_s, settings.def_mem_per_node), (0, Some(MemoryMib(4000))));
        assert_eq!(settings.for_gpus, GpuDefaults { cpus: Some(2), memory: Some(MemoryMib(9)) });
        assert_eq!(
            settings.requeue_exit.iter().chain(settings.requeue_exit_hold.iter()).collect::<Vec<_>>(),
            [1, 2, 99, 7]
        );
        assert_eq!(p.allow_groups, [("root".to_owned(), 0), ("no-such-group".to_owned(), u32::MAX)]);
        assert!(p.no_nodes && p.exclusive && p.takes_qos(Some("a")) && p.for_gpus.memory == Some(MemoryMib(3)));
        assert!(
            q.is_default && q.has_node("n2") && q.for_gpus.cpus == Some(4) && q.def_mem_per_node == Some(MemoryMib(5))
        );
        assert_eq!(q.max_mem, Some(MemoryLimit::PerNode(MemoryMib(500))));
    }
}
