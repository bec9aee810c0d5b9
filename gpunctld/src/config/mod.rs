//! Reads and checks `gpunion.toml`, at the start and for `gpun reload` (ADR 0050).
//!
//! Most keys hold for the whole cluster, and take effect once the leader has written them into the log. [`offer`]
//! decides whether they replace those that the cluster has. The others stay with this machine, and [`compare`] finds
//! where the controllers differ in them. [`live`] joins both kinds.
//!
//! A `…Table` type mirrors one table as it is written. The manual page `gpunion.toml(5)` describes each key.

mod cluster;
mod compare;
pub(crate) mod live;
pub(crate) mod login;
pub(crate) mod offer;
mod partition;
pub(crate) mod preset;
mod priority;
mod references;
mod reload;
pub(crate) mod rest;
mod switch;
mod value;

use std::{
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail};
use gpun_core::{Digest, partition::Partition, settings::Settings};
use gpun_depot_server::settings::Settings as DepotSettings;
use gpun_host::folders;
use serde::Deserialize;
use toml::Spanned;

use self::{
    cluster::{AccountingTable, ClusterTable},
    partition::PartitionTable,
    priority::{PreemptTable, PriorityTable},
    value::SourceText,
};
use crate::leader::mail::{MailTable, Mailer};

/// The file's name in the cluster's folder.
pub(crate) const FILE_NAME: &str = "gpunion.toml";

const DEFAULT_MIN_FREE_DISK_MIB: u64 = 256;
const DEFAULT_LOG_BATCH_MAX: usize = 1024;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The whole file, as written. Unknown keys are refused, with their line.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ConfigFile {
    cluster: ClusterTable,
    controller: ControllerTable,
    accounting: AccountingTable,
    priority: Option<PriorityTable>,
    preempt: Option<PreemptTable>,
    login: Option<login::LoginSettings>,
    mail: MailTable,
    depot: DepotSettings,
    #[serde(rename = "partition")]
    partitions: Vec<PartitionTable>,
    #[serde(rename = "switch")]
    switches: Vec<switch::SwitchTable>,
    #[serde(rename = "preset")]
    presets: Vec<preset::Preset>,
    /// The nodes that `gpun up` starts on this machine. The controller ignores them, because nodes register themselves.
    #[serde(rename = "node")]
    _nodes: Vec<toml::Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ControllerTable {
    link_address: Option<Spanned<String>>,
    metrics_address: Option<SocketAddr>,
    rest_address: Option<SocketAddr>,
    rest_certificate: Option<PathBuf>,
    rest_certificate_key: Option<PathBuf>,
    rest_url: Option<String>,
    rest_jwt_key: Option<PathBuf>,
    rest_slurm_user: Option<String>,
    /// Zero means unlimited.
    rest_token_max_s: Option<u64>,
    min_free_disk_mib: Option<u64>,
    log_batch_max: Option<usize>,
}

impl ControllerTable {
    /// Returns the address for nodes and other controllers, and the host name that they dial if it has one. The default
    /// is the loopback address with any port.
    fn link_address(&self, source: SourceText<'_>) -> anyhow::Result<(SocketAddr, Option<String>)> {
        let Some(written) = &self.link_address else { return Ok((SocketAddr::from(([127, 0, 0, 1], 0)), None)) };
        let text = written.get_ref();
        let Ok(address) = text.parse::<SocketAddr>() else {
            let is_host = |host: &str| gpun_core::machine::is_name(host) && host.contains(char::is_alphabetic);
            let parts = text.split_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
            let Some((host, port)) = parts.filter(|(host, _)| is_host(host)) else {
                bail!(
                    "{}: controller.link_address {text:?} must be an address or a host name with a port, such as \
                     10.0.0.5:6817",
                    source.line_of(written)
                );
            };
            // On Debian and Ubuntu a machine's own name leads to the loopback, whatever it means to others.
            let ip = if host == "localhost" { [127, 0, 0, 1] } else { [0; 4] };
            return Ok((SocketAddr::from((ip, port)), Some(host.to_owned())));
        };
        if address.ip().is_unspecified() {
            bail!(
                "{}: controller.link_address {address} cannot be reached from other machines: use this machine's \
                 address in their network, such as 10.0.0.5:6817",
                source.line_of(written)
            );
        }
        Ok((address, None))
    }
}

/// The checked configuration, with all defaults filled in.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    /// The settings that this file asks for. Those in effect are in the cluster's state.
    pub settings: Settings,
    /// The partitions that this file asks for. Exactly one is the default.
    pub partitions: Vec<Partition>,
    /// The address that nodes and other controllers dial. Port 0 lets the controller choose one.
    pub link_address: SocketAddr,
    /// The name that others dial, if `link_address` has one.
    pub link_host: Option<String>,
    /// The address at which Prometheus finds the metrics. `None` means that they are not served.
    pub metrics_address: Option<SocketAddr>,
    pub rest: rest::RestSettings,
    /// Writes are refused while the disk of the state has less free space than this.
    pub min_free_disk_mib: u64,
    /// Most commands in one log entry.
    pub log_batch_max: usize,
    /// How often nodes are told to send a heartbeat.
    pub heartbeat_interval: Duration,
    /// `None` if this machine cannot send mail.
    pub mailer: Option<Mailer>,
    /// These settings matter only if this controller keeps the depot.
    pub depot: DepotSettings,
    /// The name and the line of each operator who was not a user when the file was read.
    unknown_operators: Vec<(String, String)>,
    /// The whole file.
    table: toml::Table,
    /// The time of the file's last change before it was read.
    modified: Option<SystemTime>,
}

impl Config {
    /// Reads `gpunion.toml` in `dir`. A missing file means the defaults.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        let modified = modified(dir);
        let config =
            Self::parse(&read_text(dir)?).with_context(|| format!("{} is invalid", dir.join(FILE_NAME).display()))?;
        Ok(Self { modified, ..config })
    }

    /// Reads the file, and also checks what else in it would keep the controller of an existing cluster from starting.
    pub(crate) fn read_for_restart(dir: &Path) -> anyhow::Result<Self> {
        let config = Self::read(dir)?;
        config.check_restart(dir).with_context(|| format!("{} is invalid", dir.join(FILE_NAME).display()))?;
        Ok(config)
    }

    fn check_restart(&self, dir: &Path) -> anyhow::Result<()> {
        if let Some(base) = folders::settings_base(dir)
            && let Ok(base) = toml::from_str::<ConfigFile>(&base.text)
        {
            self.check_name(&base.cluster.name.unwrap_or(Settings::default().cluster_name))?;
        }
        let address = self.link_address;
        TcpListener::bind((address.ip(), 0))
            .with_context(|| format!("cannot listen on controller.link_address {address}"))?;
        if !folders::peers(dir).is_empty()
            && let Some(known) = folders::link_address(dir, 1).and_then(|known| known.parse::<SocketAddr>().ok())
            && (known.ip() != address.ip() || ![0, known.port()].contains(&address.port()))
        {
            bail!(
                "controller.link_address is {address}, but the other controllers know this one at {known}: put that \
                 back, or move it with `gpun controller replace`"
            );
        }
        Ok(())
    }

    fn check_name(&self, name: &str) -> anyhow::Result<()> {
        let written = &self.settings.cluster_name;
        anyhow::ensure!(
            written == name,
            "cluster.name is {written:?}, but a cluster cannot be renamed: write {name:?}"
        );
        Ok(())
    }

    /// Parses and checks the text of a configuration. This looks up users and groups on this machine.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let file: ConfigFile = toml::from_str(text)?;
        let source = SourceText(text);
        let mut settings = file.cluster.settings(source)?;
        let (operators, unknown_operators) = file.cluster.operators(source);
        settings.operators = operators;
        settings.enforce = file.accounting.enforce();
        settings.history_days = file.accounting.history_days();
        settings.priority = file.priority.map(|priority| priority.weights(source).map(Box::new)).transpose()?;
        settings.preempt = file.preempt.map(|preempt| preempt.rules(source)).transpose()?;
        settings.switches = switch::switches(&file.switches)?;
        if !(1..settings.max_job_id).contains(&settings.first_job_id) {
            bail!("cluster.first_job_id is {}: use 1 to {}", settings.first_job_id, settings.max_job_id - 1);
        }
        preset::check(&file.presets)?;
        file.depot.check().map_err(anyhow::Error::msg)?;
        let rest = rest::RestSettings::from_table(&file.controller, file.login)?;
        let mailer = Mailer::new(&file.mail, &rest)?;
        settings.mail = true;
        let partitions = partition::partitions(&file.partitions, source)?;
        settings.config_digest = Some(config_digest(text, &partitions));
        Ok(Self {
            link_address: file.controller.link_address(source)?.0,
            link_host: file.controller.link_address(source)?.1,
            table: text.parse()?,
            modified: None,
            unknown_operators,
            settings,
            partitions,
            metrics_address: file.controller.metrics_address,
            rest,
            min_free_disk_mib: file.controller.min_free_disk_mib.unwrap_or(DEFAULT_MIN_FREE_DISK_MIB),
            log_batch_max: file.controller.log_batch_max.unwrap_or(DEFAULT_LOG_BATCH_MAX).max(1),
            heartbeat_interval: HEARTBEAT_INTERVAL,
            mailer,
            depot: file.depot,
        })
    }
}

fn modified(dir: &Path) -> Option<SystemTime> {
    std::fs::metadata(dir.join(FILE_NAME)).ok()?.modified().ok()
}

/// Returns the text of the file, which is empty if the file does not exist.
fn read_text(dir: &Path) -> anyhow::Result<String> {
    let path = dir.join(FILE_NAME);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        result => result.with_context(|| format!("cannot read {}", path.display()))?,
    };
    String::from_utf8(bytes).map_err(|error| {
        let lines = error.as_bytes().split(|byte| *byte == b'\n');
        let line = lines.take_while(|line| str::from_utf8(line).is_ok()).count() + 1;
        anyhow::anyhow!("line {line} of {} is not UTF-8: save the file in that encoding", path.display())
    })
}

/// Hashes the text and the ids of the groups that it names. A group that has been created since counts as a change.
fn config_digest(text: &str, partitions: &[Partition]) -> Digest {
    let mut hasher = blake3::Hasher::new();
    hasher.update(text.as_bytes());
    for (_, gid) in partitions.iter().flat_map(|partition| &partition.allow_groups) {
        hasher.update(&gid.to_be_bytes());
    }
    Digest(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use gpun_core::{
        MemoryMib, TimeLimit,
        partition::MemoryLimit,
        settings::{GpuDefaults, PartitionCheck, PrivateData, StayDown, StepDefaults},
    };

    use super::*;

    /// Returns the keys that a table may have. The parser lists them in its error for an unknown key.
    fn keys(table: &str) -> BTreeSet<String> {
        let error = toml::from_str::<ConfigFile>(&format!("{table}\nno_such_key = 1\n")).unwrap_err();
        let (_, known) = error.message().split_once("expected").unwrap();
        known.split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// Returns the keys that a section of the manual page describes.
    fn described(page: &str, title: &str) -> BTreeSet<String> {
        let part = page.split(".SS ").find(|part| part.lines().next() == Some(title)).unwrap_or_default();
        let part = part.split(".SH").next().unwrap_or_default();
        let terms = part.split(".TP\n").skip(1);
        terms.map(|term| term.trim_start_matches("\\fB").split("\\fR").next().unwrap_or_default().to_owned()).collect()
    }

    #[test]
    fn the_manual_page_has_every_key() {
        let page = include_str!("../../../man/man5/gpunion.toml.5");
        for table in [
            "[cluster]",
            "[controller]",
            "[accounting]",
            "[priority]",
            "[preempt]",
            "[login]",
            "[depot]",
            "[[partition]]",
            "[[switch]]",
            "[[preset]]",
        ] {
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
            ("[[partition]]\nname = \"a\"\ncheckpoint = \"training\"\n", "line 3: checkpoint of partition `a`"),
            (
                "[[partition]]\nname = \"a\"\ndefault_time = \"00:00:00\"\n",
                "line 3: default_time of partition `a`: a limit of zero",
            ),
            ("[[partition]]\nname = \"a\"\nnodes = \"n[1-\"\n", "line 3: nodes of partition `a`"),
            ("[[partition]]\nname=\"a\"\ndefault=true\n[[partition]]\nname=\"b\"\ndefault=true\n", "more than one"),
            (
                "[controller]\nlink_address = \"0.0.0.0:6817\"\n",
                "line 2: controller.link_address 0.0.0.0:6817 cannot be reached",
            ),
            ("[cluster]\nnode_down_s = 1\n", "line 2: cluster.node_down_s is 1"),
            ("[cluster]\nlicenses = \"a:b\"\n", "line 2: cluster.licenses"),
            ("[cluster]\nprivate_data = [\"job\"]\n", "line 2: cluster.private_data names `job`: use accounts, jobs"),
            ("[cluster]\nmpi = \"openmpi\"\n", "line 2"),
            ("[accounting]\nenforce = [\"all\"]\n", "line 2"),
            ("[cluster]\noperators = [\"no-such-user\"]\n", "line 2: cluster.operators names"),
            ("[mail]\nprogram = '/no/such'\n", "/no/such does not exist"),
        ];
        for (text, needle) in rows {
            let checked = Config::parse(text).and_then(|config| config.check_as_new(Path::new("")));
            let error = format!("{:#}", checked.expect_err(text));
            assert!(error.contains(needle), "{text}: {error}");
        }
    }

    #[test]
    fn a_file_as_people_save_it_has_the_same_effect_or_is_refused_by_its_line() {
        let clean = "[cluster]\nkill_wait_s = 7\n[depot]\nuser_gib = 5\n[[partition]]\nname = \"a\"\n";
        let rows = [
            (clean.replace('\n', "\r\n"), None),
            (format!("\u{feff}{clean}"), None),
            (clean.replace(" = ", "\t=").replace('\n', " \n\n  "), None),
            (clean.trim_end().to_owned(), None),
            (clean.replace("[depot]", "[Depot]"), Some("line 3")),
            (clean.replace("user_gib", "USER_GIB"), Some("line 4")),
            (clean.replace('5', "5,5"), Some("line 4")),
            (clean.replace('"', "\u{201d}"), Some("line 6")),
            (clean.replace(" 7", "\u{a0}7"), Some("line 2")),
        ];
        let latin1 = ([clean.as_bytes(), b"# f\xfcr alle"].concat(), Some("line 7"));
        let utf16 = (format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect(), Some("line 1"));
        let dir = tempfile::tempdir().unwrap();
        for (bytes, line) in rows.map(|(text, line)| (text.into_bytes(), line)).into_iter().chain([latin1, utf16]) {
            std::fs::write(dir.path().join(FILE_NAME), bytes).unwrap();
            match (Config::read_for_restart(dir.path()), line) {
                (Ok(config), None) => assert_eq!(config.table, clean.parse().unwrap()),
                (Err(error), Some(line)) => assert!(format!("{error:#}").contains(line), "{error:#}"),
                unexpected => panic!("{unexpected:?}"),
            }
        }
    }

    #[test]
    fn an_empty_file_means_one_partition_of_all_nodes() {
        let config = Config::parse("").unwrap();
        assert_eq!(config.partitions, [Partition::all_nodes("main")]);
        assert_eq!(config.settings.first_job_id, 1);
        assert_eq!((config.settings.user_bytes_max, config.settings.user_saved_max), (Some(1 << 30), None));
        assert_eq!(config.depot.user_bytes(), 100 << 30);
    }

    #[test]
    fn what_is_enforced_needs_associations() {
        for (list, want) in [
            ("", (false, false, false)),
            ("\"associations\"", (true, false, false)),
            ("\"limits\"", (true, true, false)),
            ("\"safe\"", (true, true, false)),
            ("\"associations\", \"limits\", \"qos\"", (true, true, true)),
        ] {
            let enforce = Config::parse(&format!("[accounting]\nenforce = [{list}]\n")).unwrap().settings.enforce;
            assert_eq!((enforce.associations, enforce.limits, enforce.qos), want, "{list}");
            assert_eq!(enforce.safe, list.contains("safe"), "{list}");
        }
    }

    #[test]
    fn a_partition_that_is_given_twice_stays_the_default() {
        let text = "partition = [{name='a'}, {name='b', default=true}, {name='b', nodes='n1'}]";
        let partitions = Config::parse(text).unwrap().partitions;
        assert!(matches!(&partitions[..], [_, b] if b.is_default && b.nodes == ["n1"]), "{partitions:?}");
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
    fn a_partition_sets_the_interval_of_workspaces() {
        for (value, expected) in [("\"10m\"", Some(600)), ("90", Some(90)), ("\"never\"", Some(0)), ("\"soon\"", None)]
        {
            let config = Config::parse(&format!("[[partition]]\nname=\"a\"\nworkspace_every={value}\n"));
            assert_eq!(config.ok().map(|config| config.partitions[0].workspace_every_s), expected.map(Some), "{value}");
        }
    }

    #[test]
    fn all_that_an_import_writes_is_read() {
        let conf = "DefMemPerNode=4000 DefMemPerGPU=9 DefCpuPerGPU=2 SelectTypeParameters=CR_CPU JobRequeue=0 JobFileAppend=1\n\
            RequeueExit=1-2,99 RequeueExitHold=7 SlurmdTimeout=0 MaxMemPerNode=500 MailDomain=uni.example\n\
            MpiDefault=pmi2 KillOnBadExit=1 WaitTime=7 EnforcePartLimits=ALL ReturnToService=0 PrivateData=users,jobs\n\
            PartitionName=p Default=YES AllowGroups=root,no-such-group AllowQos=a DenyQos=b OverSubscribe=EXCLUSIVE DefMemPerGPU=3\n\
            PartitionName=q Default=YES Nodes=n[1-2] DefMemPerNode=5 DefCpuPerGPU=4 MaxCPUsPerNode=6";
        let lines = gpun_compat::slurmconf::read("f", conf, &mut |_| Err(String::new())).unwrap();
        let config = Config::parse(&gpun_compat::slurmconf::import(&lines, &[]).to_toml("f")).unwrap();
        let settings = &config.settings;
        let [p, q] = config.partitions.as_slice() else { panic!("two partitions") };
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
        assert_eq!((q.max_mem, q.max_cpus_per_node), (Some(MemoryLimit::PerNode(MemoryMib(500))), Some(6)));
        let steps = StepDefaults { mpi: Some("pmi2".to_owned()), kill_on_bad_exit: true, wait_s: 7 };
        assert_eq!(settings.step_defaults, steps);
        assert_eq!(settings.enforce_partition_limits, Some(PartitionCheck::All));
        assert_eq!(settings.stay_down, Some(StayDown::All));
        assert_eq!(settings.private_data, [PrivateData::Jobs, PrivateData::Users]);
    }
}
