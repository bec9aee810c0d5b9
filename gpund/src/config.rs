//! gpund's configuration: its command line, and the machine's settings in `gpund.toml` in the cluster's folder.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Parser;
use gpun_host::distribution::{Distribution, Package};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::container::image::IMAGE_PERCENT;
use crate::launch::attempts::boot_id;
use crate::launch::node_folders::{FolderScope, NodeFolders, folder_list, optional_folder};
use crate::launch::spec::{Hooks, Rlimit, VaultLocation, VaultRateLimit};
use crate::shim::hooks;
pub(crate) use crate::sys::find_program;
use crate::sys::probe::{self, StatedError, StatedResources};
use crate::sys::runc;

/// The node daemon of gpunion: runs the cluster's jobs on this machine.
#[derive(Debug, Parser)]
#[command(name = "gpund", version = gpun_host::VERSION, max_term_width = 120)]
pub struct Args {
    /// The cluster's folder
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// This node's name
    #[arg(long, value_name = "NAME", value_parser = node_name)]
    pub node: String,
    /// A controller, as HOST:PORT; may be repeated
    #[arg(long = "controller", value_name = "HOST:PORT", required = true)]
    pub controllers: Vec<String>,
    /// Use this many of the machine's CPUs; if it has fewer, jobs are not bound to CPUs
    #[arg(long, value_name = "N")]
    pub cpus: Option<u32>,
    /// Report this many sockets
    #[arg(long, value_name = "N")]
    pub sockets: Option<u32>,
    /// Report this many cores per socket
    #[arg(long, value_name = "N")]
    pub cores: Option<u32>,
    /// Report this many threads per core
    #[arg(long, value_name = "N")]
    pub threads: Option<u32>,
    /// Report this much memory
    #[arg(long = "mem", value_name = "MIB")]
    pub memory_mib: Option<u64>,
    /// Report this much temporary disk space
    #[arg(long = "tmp-disk", value_name = "MIB")]
    pub tmp_disk_mib: Option<u64>,
    /// A generic resource, NAME:COUNT or NAME:TYPE:COUNT[:FILES]; may be repeated
    #[arg(long, value_name = "SPEC")]
    pub gres: Vec<String>,
    /// A feature; may be repeated or hold several, separated by commas
    #[arg(long = "feature", alias = "features", value_name = "FEATURE", value_delimiter = ',')]
    pub features: Vec<String>,
    /// Scheduling weight: nodes with a lower one are used first
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
    /// Show this name or address for the machine in sinfo and scontrol, in place of its host name
    #[arg(long, value_name = "HOST", value_parser = address)]
    pub address: Option<String>,
    /// Do not look for GPUs: another node of this machine has them
    #[arg(long)]
    pub no_gpus: bool,
    /// Other nodes run on this machine, so stated CPUs are not real ones
    #[arg(long)]
    pub shares_machine: bool,
    /// Look for the GPU driver below this folder, for a driver that runs in a container
    #[arg(long, value_name = "DIR")]
    pub driver_root: Option<PathBuf>,
    /// Stay in the foreground (it always does; accepted for scripts that pass it)
    #[arg(long)]
    pub foreground: bool,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

fn node_name(text: &str) -> Result<String, String> {
    // The name becomes part of the paths of the node's folder and sockets.
    let has_valid_characters = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if has_valid_characters && !text.is_empty() && !text.starts_with(['.', '-']) && text.len() <= 64 {
        Ok(text.to_owned())
    } else {
        Err("a node's name must consist of at most 64 letters, digits, '-', '_' and '.'".to_owned())
    }
}

fn address(text: &str) -> Result<String, String> {
    // Scripts pass the address to programs such as ssh, which must not take it for an option.
    let has_valid_characters = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b));
    if has_valid_characters && !text.is_empty() && !text.starts_with('-') && text.len() <= 253 {
        Ok(text.to_owned())
    } else {
        Err("a node's address must be a host name or an IP address".to_owned())
    }
}

impl Args {
    /// Returns the folder for this node's jobs and state.
    pub fn node_dir(&self) -> PathBuf {
        self.dir.join("nodes").join(&self.node)
    }

    /// Returns the sizes that the command line states in place of those found. Fails on an invalid `--gres`.
    pub fn stated(&self) -> Result<StatedResources, StatedError> {
        Ok(StatedResources {
            cpus: self.cpus,
            sockets: self.sockets,
            cores: self.cores,
            threads: self.threads,
            memory_mib: self.memory_mib,
            tmp_disk_mib: self.tmp_disk_mib,
            gres: self.gres.iter().map(|text| probe::gres(text)).collect::<Result<_, _>>()?,
            features: self.features.iter().filter(|text| !text.is_empty()).cloned().collect(),
            weight: self.weight,
            shares_machine: self.shares_machine,
        })
    }
}

/// The contents of `gpund.toml`. Every key is optional.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MachineConfig {
    /// The machine takes only sealed jobs, whatever a controller says.
    pub apart: bool,
    /// The OCI runtime. `None` means the package's runc, or the system's if that is patched or newer.
    pub runc: Option<PathBuf>,
    /// Jobs without an image or a device start without the runtime (ADR 0023). `None` means false.
    pub direct_start: Option<bool>,
    /// CRIU, which saves running jobs. `None` means the package's, or else `/opt/gpunion/criu/criu`, or else `criu`
    /// from the usual folders.
    pub criu: Option<PathBuf>,
    /// The store for checkpoints: a folder that all nodes share, or `s3://BUCKET/PREFIX`. `None` means `vault` in the
    /// cluster's folder.
    pub vault: Option<String>,
    /// Settings for an S3 service under the names of the AWS tools, such as `endpoint` and `secret_access_key`.
    pub vault_options: BTreeMap<String, String>,
    /// The limit for transfers to and from the vault, for all jobs together. 0 means unlimited.
    pub vault_mib_s: u32,
    /// Members of this group may take the machine back and lend it again, as root may.
    pub owners: Option<String>,
    /// Host folders that are bound writable into containers without an image, where they exist.
    pub writable: Vec<PathBuf>,
    /// A job without an image sees the machine's other folders too. `None` means true unless the machine has joined.
    pub other_folders: Option<bool>,
    /// Folders that are empty in a job.
    #[serde(deserialize_with = "folder_list")]
    pub hidden: Vec<PathBuf>,
    /// Folders that jobs see and cannot write.
    #[serde(deserialize_with = "folder_list")]
    pub read_only: Vec<PathBuf>,
    /// A folder on a local disk, at which each job has a folder of its own that moves with it.
    #[serde(deserialize_with = "optional_folder")]
    pub scratch: Option<PathBuf>,
    /// A job without an image has a `/tmp` and a `/var/tmp` of its own, which are removed when it ends.
    /// Otherwise it uses those of the machine.
    pub private_tmp: bool,
    /// Further device files, or folders of them, that a plain job gets if its user may read and write them.
    pub devices: Vec<PathBuf>,
    /// The limit of processes and threads for one job.
    pub pids_max: u32,
    /// How many jobs may be starting at once. `None` means the number of CPUs plus two.
    pub launches_max: Option<usize>,
    /// Days for which an image's layers and cached data are kept on this machine after the last job that used them.
    pub image_keep_days: u32,
    /// The share of the disk's free space that one unpacked image, or one data folder, may take.
    pub image_percent: u32,
    /// The share of the disk that images and cached data may take. Beyond it, the least recently used are removed.
    pub image_cache_percent: u32,
    /// See [`Hooks::prolog`]. The file has a path, a pattern, or a list of them.
    #[serde(deserialize_with = "program_list")]
    pub prolog: Option<PathBuf>,
    /// See [`Hooks::epilog`].
    #[serde(deserialize_with = "program_list")]
    pub epilog: Option<PathBuf>,
    /// See [`Hooks::prolog_timeout_s`].
    pub prolog_timeout_s: Option<u32>,
    /// See [`Hooks::epilog_timeout_s`].
    pub epilog_timeout_s: Option<u32>,
    /// A program that runs as the job's user before its script and before each task.
    pub task_prolog: Option<PathBuf>,
    /// A program that runs as the job's user after its script and after each task.
    pub task_epilog: Option<PathBuf>,
    /// A program that runs as root to check the machine.
    pub health_check: Option<PathBuf>,
    /// 0 means that the check runs only when the daemon starts.
    pub health_check_interval_s: u32,
    pub health_check_states: Vec<HealthCheckState>,
    /// See [`Hooks::propagated_limits`]. The file has their names.
    #[serde(deserialize_with = "limit_numbers")]
    pub propagate_limits: Option<Vec<u32>>,
    /// The command line for `scontrol reboot`, split at spaces. `None` means that no controller can reboot the machine.
    pub reboot_program: Option<String>,
    /// The share of the disk that a job may fill in its private folders, unless it asked for more.
    pub tmp_percent: u32,
    /// The node looks for GPUs, and offers them unless `gres` names others.
    pub find_gpus: bool,
    /// The node runs `gpun doctor --gpu` by itself when it has no current result.
    pub test_gpus: bool,
    /// A job gets a notice when it has not used its GPUs for this long. 0 means never.
    pub gpu_idle_s: u64,
    /// A job is ended after `gpu_idle_s`, and gets its warning after half of that time.
    pub gpu_idle_ends: bool,
}

/// A state of the node in which its health check runs, as in Slurm's `HealthCheckNodeState`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthCheckState {
    Any,
    /// The node has no job.
    Idle,
    /// The node has no job and is not drained.
    NondrainedIdle,
    /// Some of its CPUs are allocated.
    Mixed,
    /// All of its CPUs are allocated.
    Alloc,
}

/// Reads one path or a list of paths, and joins the list as in `PATH`.
fn program_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a path or a list of paths")]
    enum OneOrSeveral {
        One(PathBuf),
        Several(Vec<PathBuf>),
    }
    match OneOrSeveral::deserialize(deserializer)? {
        OneOrSeveral::One(path) => Ok(Some(path)),
        OneOrSeveral::Several(paths) if paths.is_empty() => Ok(None),
        OneOrSeveral::Several(paths) => match std::env::join_paths(paths) {
            Ok(joined) => Ok(Some(joined.into())),
            Err(_) => Err(D::Error::custom("a path in a list must not contain a colon")),
        },
    }
}

/// Reads names of resource limits, such as `MEMLOCK`, as their numbers.
fn limit_numbers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u32>>, D::Error> {
    let mut numbers = Vec::new();
    for name in Vec::<String>::deserialize(deserializer)? {
        let Some(number) = (Rlimit { name: name.to_uppercase(), soft: 0 }).number() else {
            return Err(D::Error::custom(format!("{name} is not a resource limit, such as STACK or NOFILE")));
        };
        numbers.push(number);
    }
    Ok(Some(numbers))
}

impl Default for MachineConfig {
    fn default() -> Self {
        Self {
            apart: false,
            runc: None,
            direct_start: None,
            criu: None,
            vault: None,
            vault_options: BTreeMap::new(),
            vault_mib_s: 0,
            owners: None,
            writable: ["/home", "/scratch", "/data"].map(PathBuf::from).to_vec(),
            other_folders: None,
            hidden: Vec::new(),
            read_only: Vec::new(),
            scratch: None,
            private_tmp: true,
            devices: Vec::new(),
            pids_max: 16_384,
            launches_max: None,
            image_keep_days: 30,
            prolog: None,
            epilog: None,
            prolog_timeout_s: None,
            epilog_timeout_s: None,
            task_prolog: None,
            task_epilog: None,
            health_check: None,
            health_check_interval_s: 300,
            health_check_states: vec![HealthCheckState::Any],
            propagate_limits: None,
            reboot_program: None,
            image_percent: IMAGE_PERCENT,
            image_cache_percent: 25,
            tmp_percent: 25,
            find_gpus: true,
            test_gpus: true,
            gpu_idle_s: 3600,
            gpu_idle_ends: false,
        }
    }
}

/// A fault in `gpund.toml`, or a program that the machine lacks.
#[derive(Debug, Error)]
pub enum MachineError {
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The source names the line and column.
    #[error("invalid configuration file {path}")]
    Parse {
        path: PathBuf,
        #[source]
        source: Box<toml::de::Error>,
    },
    #[error("{path} holds a secret of the vault, but users other than root can read it: run chmod 600 {path}")]
    Open { path: PathBuf },
    #[error(
        "runc is not installed; {}, or name it in gpund.toml: runc = \"/path\"",
        Distribution::current().install_advice(&[Package::RUNC])
    )]
    NoRuntime,
}

impl MachineConfig {
    /// Returns all host folders that jobs without an image can write.
    pub(crate) fn shared_folders(&self) -> Vec<PathBuf> {
        let mut folders = self.writable.clone();
        if !self.private_tmp {
            folders.extend(["/tmp", "/var/tmp"].map(PathBuf::from));
        }
        folders
    }

    /// Returns the folders that plain jobs get on the machine whose cluster's folder is `cluster_dir`.
    pub(crate) fn folders(&self, cluster_dir: &Path) -> NodeFolders {
        NodeFolders {
            scope: FolderScope::of_machine(self.other_folders, cluster_dir),
            hidden: self.hidden.clone(),
            read_only: self.read_only.clone(),
            scratch: self.scratch.clone(),
        }
    }

    /// Returns the programs and rules that are the same for all jobs.
    pub(crate) fn hooks(&self) -> Hooks {
        Hooks {
            prolog: self.prolog.clone(),
            epilog: self.epilog.clone(),
            prolog_timeout_s: self.prolog_timeout_s,
            epilog_timeout_s: self.epilog_timeout_s,
            task_prolog: self.task_prolog.clone(),
            task_epilog: self.task_epilog.clone(),
            propagated_limits: self.propagate_limits.clone(),
            variables: Vec::new(),
            announces_epilog: true,
        }
    }

    /// Returns the reboot program followed by its arguments, or nothing if the owner has named none.
    pub(crate) fn reboot_command(&self) -> Vec<String> {
        self.reboot_program.iter().flat_map(|line| line.split_whitespace()).map(str::to_owned).collect()
    }

    /// Returns the number by which a controller recognises a reboot, or `None` if the machine cannot be rebooted.
    pub fn reboot_marker(&self) -> Option<u64> {
        if self.reboot_command().is_empty() {
            return None;
        }
        let digest = blake3::hash(boot_id().as_bytes());
        digest.as_bytes().first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Returns each program that the file names, with its key.
    fn programs(&self) -> Vec<(&'static str, PathBuf)> {
        let single = [
            ("runc", self.runc.as_deref().map(locate_program)),
            ("criu", self.criu.clone()),
            ("task_prolog", self.task_prolog.clone()),
            ("task_epilog", self.task_epilog.clone()),
            ("health_check", self.health_check.as_deref().map(locate_program)),
            ("reboot_program", self.reboot_command().first().map(|name| locate_program(Path::new(name)))),
        ];
        let mut programs: Vec<_> = single.into_iter().filter_map(|(key, path)| Some((key, path?))).collect();
        for (key, list) in [("prolog", &self.prolog), ("epilog", &self.epilog)] {
            programs.extend(hooks::programs(list.as_deref()).into_iter().map(|path| (key, path)));
        }
        programs
    }

    /// Returns where a node keeps its checkpoints.
    pub fn place(&self, cluster_dir: &Path, node_dir: &Path) -> VaultLocation {
        let pace = VaultRateLimit { mib_s: self.vault_mib_s, file: node_dir.join("vault.pace") };
        VaultLocation {
            at: self.vault.clone().unwrap_or_else(|| cluster_dir.join("vault").to_string_lossy().into_owned()),
            options: self.vault_options.clone(),
            pace: (self.vault_mib_s > 0).then_some(pace),
            relay: Some(cluster_dir.join(gpun_proto::step::RELAY_SOCKET)),
            ..VaultLocation::default()
        }
    }

    /// Reads the file. A missing file means the defaults. A file with a secret that others can read is refused.
    pub fn read(path: &Path) -> Result<Self, MachineError> {
        let text = match fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(source) => return Err(MachineError::Read { path: path.to_owned(), source }),
        };
        let machine = Self::parse(&text)
            .map_err(|source| MachineError::Parse { path: path.to_owned(), source: Box::new(source) })?;
        let has_secret = machine
            .vault_options
            .keys()
            .any(|name| ["secret", "token", "key_base64"].iter().any(|part| name.contains(part)));
        let others_have_access = fs::metadata(path).is_ok_and(|meta| meta.mode() & 0o077 != 0);
        if has_secret && others_have_access { Err(MachineError::Open { path: path.to_owned() }) } else { Ok(machine) }
    }

    fn parse(text: &str) -> Result<Self, toml::de::Error> {
        toml::from_str(text)
    }

    /// Returns one message for each group, program or folder that the file names and this machine lacks, and for each
    /// program that cannot run.
    pub fn missing(&self) -> Vec<String> {
        let mut missing = Vec::new();
        if let Some(name) = &self.owners
            && !matches!(nix::unistd::Group::from_name(name), Ok(Some(_)))
        {
            missing.push(format!("owners: there is no group {name}, so only root can take the machine back"));
        }
        for (key, path) in self.programs() {
            if let Some(defect) = hooks::defect(&path) {
                missing.push(format!("{key}: {} {defect}", path.display()));
            }
        }
        for (key, list) in [("prolog", &self.prolog), ("epilog", &self.epilog)] {
            for folder in hooks::missing_folders(list.as_deref()) {
                missing.push(format!("{key}: {} does not exist", folder.display()));
            }
        }
        missing.extend(self.missing_folders(crate::container::answering_folders));
        for device in &self.devices {
            if !crate::container::device::may_be_shared(device) {
                missing.push(format!("devices: {} is ignored, because it is not a path below /dev", device.display()));
            } else if !device.exists() {
                missing.push(format!("devices: {} does not exist", device.display()));
            }
        }
        missing
    }

    /// Does the part of [`Self::missing`] for folders. Only those that `answering` returns are looked at.
    fn missing_folders(&self, answering: fn(&[PathBuf]) -> Vec<PathBuf>) -> Vec<String> {
        // Few machines have all the default folders, so those are not reported.
        let default_folders = Self::default().writable;
        let writable: Vec<PathBuf> =
            self.writable.iter().filter(|folder| !default_folders.contains(folder)).cloned().collect();
        let lists = [
            ("writable", writable.as_slice()),
            ("hidden", self.hidden.as_slice()),
            ("read_only", self.read_only.as_slice()),
            ("scratch", self.scratch.as_slice()),
        ];
        let answered = answering(&lists.map(|(_, folders)| folders).concat());
        let mut missing = Vec::new();
        for (key, folders) in lists {
            for folder in folders {
                if !answered.contains(folder) {
                    missing.push(format!("{key}: the file server of {} does not answer", folder.display()));
                } else if !folder.exists() {
                    missing.push(format!("{key}: {} does not exist", folder.display()));
                }
            }
        }
        missing
    }

    /// Returns the path of the OCI runtime.
    pub fn runtime(&self) -> Result<PathBuf, MachineError> {
        if let Some(named) = &self.runc {
            return Ok(named.clone());
        }
        runc::find().ok_or(MachineError::NoRuntime)
    }

    /// Returns the path of CRIU, or `None` if it is not installed.
    pub fn criu(&self) -> Option<PathBuf> {
        self.criu_for(&std::env::current_exe().unwrap_or_default())
    }

    /// Returns the CRIU for the program `gpund`. The package's comes first, because it has the same version on all
    /// machines, and an older CRIU cannot restore what a newer one saved.
    fn criu_for(&self, gpund: &Path) -> Option<PathBuf> {
        if let Some(named) = &self.criu {
            return Some(named.clone());
        }
        if let Some(bundled) = gpund.parent().map(|folder| folder.join(BUNDLED_CRIU))
            && bundled.is_file()
        {
            return Some(bundled);
        }
        if Path::new(OWN_CRIU).is_file() {
            return Some(OWN_CRIU.into());
        }
        find_program("criu")
    }
}

/// Returns where a program is. A name without a folder is looked up in the usual folders, as a job's supervisor does.
pub(crate) fn locate_program(program: &Path) -> PathBuf {
    match program.to_str() {
        Some(name) if !name.contains('/') => find_program(name).unwrap_or_else(|| program.to_owned()),
        _ => program.to_owned(),
    }
}

/// The path at which `install-criu` puts CRIU. This copy is preferred to the distribution's, which may be older.
const OWN_CRIU: &str = "/opt/gpunion/criu/criu";

/// The path of the package's CRIU, relative to the folder of gpund.
const BUNDLED_CRIU: &str = "criu/criu";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;

    /// Returns the bold terms that a section of a manual page defines.
    fn terms(page: &str, section: &str) -> BTreeSet<String> {
        let part = page.split(".SH ").find(|part| part.lines().next() == Some(section)).unwrap_or_default();
        let terms = part.split(".TP\n\\fB").skip(1).filter_map(|term| term.split("\\fR").next());
        terms.map(|term| term.replace("\\-", "-")).collect()
    }

    #[test]
    fn the_manual_pages_have_every_key_and_option() {
        let error = toml::from_str::<MachineConfig>("no_such_key = 1\n").unwrap_err();
        let (_, known) = error.message().split_once("expected").unwrap();
        let keys: BTreeSet<String> = known.split('`').skip(1).step_by(2).map(str::to_owned).collect();
        let page = include_str!("../../man/man5/gpund.toml.5");
        assert_eq!(keys, terms(page, "KEYS"), "the page is made from cli/src/man/keys.rs");
        let mut command = Args::command();
        command.build();
        let options: BTreeSet<String> =
            command.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?))).collect();
        let page = terms(include_str!("../../man/man8/gpund.8"), "OPTIONS");
        let page = page.iter().map(|term| term.split('=').next().unwrap_or_default().to_owned()).collect();
        assert_eq!(options, page, "the page is made from cli/src/man/own.rs");
    }

    fn args(rest: &[&str]) -> Result<Args, String> {
        let line = ["gpund", "--dir", "/d", "--node", "n1", "--controller", "127.0.0.1:1"];
        Args::try_parse_from(line.iter().chain(rest)).map_err(|error| error.to_string())
    }

    #[test]
    fn the_command_line_states_sizes() {
        let args =
            args(&["--cpus", "8", "--mem", "64000", "--gres", "gpu:a100:2", "--feature", "a,b", "--feature", "c"]);
        let args = args.unwrap();
        let stated = args.stated().unwrap();
        assert_eq!((stated.cpus, stated.memory_mib), (Some(8), Some(64_000)));
        assert_eq!(stated.features, ["a", "b", "c"]);
        assert_eq!(stated.gres[0].count, 2);
        assert_eq!(args.node_dir(), Path::new("/d/nodes/n1"));
    }

    #[test]
    fn a_name_that_is_no_folder_name_is_refused() {
        for name in ["", "..", ".n", "-n", "a/b", "a b", &"n".repeat(65)] {
            assert!(node_name(name).is_err(), "{name}");
        }
        for name in ["n1", "lab-7.cs", "N_2"] {
            assert!(node_name(name).is_ok(), "{name}");
        }
        assert!(args(&["--gres", "gpu"]).unwrap().stated().is_err());
    }

    fn missing(text: &str) -> Vec<String> {
        MachineConfig::parse(text).unwrap().missing()
    }

    #[test]
    fn a_folder_whose_server_hangs_is_named_and_not_looked_at() {
        let machine = MachineConfig::parse("hidden = [\"/no/a\", \"/no/b\"]").unwrap();
        let right = ["hidden: the file server of /no/a does not answer", "hidden: /no/b does not exist"];
        assert_eq!(machine.missing_folders(|folders| folders[1..].to_vec()), right);
    }

    #[test]
    fn a_runc_without_a_folder_is_looked_up() {
        assert_eq!(missing("runc = \"sh\""), Vec::<String>::new());
        assert_eq!(missing("runc = \"no-such-runc\""), ["runc: no-such-runc does not exist"]);
    }

    #[test]
    fn hooks_are_a_path_or_a_list_and_limits_are_named() {
        assert_eq!(missing("prolog = \"/no/p\""), ["prolog: /no/p does not exist"]);
        assert_eq!(missing("epilog = [\"/bin/sh\", \"/etc/no*such\", \"/no/e\"]"), ["epilog: /no/e does not exist"]);
        assert_eq!(missing("prolog = \"/no/d/*/p*\""), ["prolog: /no/d does not exist"]);

        let hooks = MachineConfig::parse("prolog = []\npropagate_limits = [\"stack\"]").unwrap().hooks();
        assert_eq!(hooks.prolog, None);
        assert!(hooks.propagates(libc::RLIMIT_STACK) && !hooks.propagates(libc::RLIMIT_MEMLOCK));
        assert!(MachineConfig::default().hooks().propagates(libc::RLIMIT_MEMLOCK));

        let rows = [
            ("prolog = 3", "a list of paths"),
            ("prolog = [\"/a:b\"]", "colon"),
            ("propagate_limits = [\"HEAP\"]", "HEAP is not a resource limit"),
            ("health_check_states = [\"busy\"]", "nondrained_idle"),
        ];
        for (text, words) in rows {
            let error = MachineConfig::parse(text).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn only_a_machine_whose_owner_names_a_program_offers_to_reboot() {
        for (text, offers) in [("", false), ("reboot_program = \" \"", false), ("reboot_program = \"/r now\"", true)] {
            assert_eq!(MachineConfig::parse(text).unwrap().reboot_marker().is_some(), offers, "{text}");
        }
    }

    #[test]
    fn the_packages_criu_comes_before_all_but_the_named_one() {
        let programs = tempfile::tempdir().unwrap();
        let bundled = programs.path().join(BUNDLED_CRIU);
        let gpund = programs.path().join("gpund");
        let usual = MachineConfig::default();
        assert_ne!(usual.criu_for(&gpund), Some(bundled.clone()));
        fs::create_dir(programs.path().join("criu")).unwrap();
        fs::write(&bundled, "").unwrap();
        assert_eq!(usual.criu_for(&gpund), Some(bundled));
        let named = MachineConfig { criu: Some(OWN_CRIU.into()), ..usual };
        assert_eq!(named.criu_for(&gpund), Some(PathBuf::from(OWN_CRIU)));
    }

    #[test]
    fn the_machines_file_has_defaults_and_names_the_line() {
        let usual = MachineConfig::parse("").unwrap();
        assert_eq!(usual, MachineConfig::default());
        assert_eq!(
            (usual.pids_max, usual.tmp_percent, usual.image_percent, usual.image_cache_percent),
            (16_384, 25, 50, 25)
        );
        assert_eq!(usual.writable, ["/home", "/scratch", "/data"].map(PathBuf::from));
        let some = MachineConfig::parse("pids_max = 5\nwritable = [\"/w\"]\n").unwrap();
        assert_eq!((some.pids_max, some.writable), (5, vec![PathBuf::from("/w")]));
        for (text, words) in [("pids_max = 5\npid = 3\n", "line 2"), ("\n\npids_max = -1", "line 3"), ("x", "line 1")] {
            let error = MachineConfig::parse(text).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
