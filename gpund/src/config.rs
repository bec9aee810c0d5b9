//! What gpund is told: its command line, and `gpund.toml` in the cluster's folder for what belongs to the machine.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Parser;
use serde::Deserialize;
use thiserror::Error;

use crate::container::image::IMAGE_PERCENT;
use crate::launch::spec::{Pace, Place};
use crate::sys::probe::{self, Stated, StatedError};
pub(crate) use crate::sys::program;

/// The node daemon of gpunion: runs the cluster's jobs on this machine.
#[derive(Debug, Parser)]
#[command(name = "gpund", version, max_term_width = 120)]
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
    /// State this many CPUs instead of those found; jobs are then not bound to CPUs
    #[arg(long, value_name = "N")]
    pub cpus: Option<u32>,
    /// State this many sockets
    #[arg(long, value_name = "N")]
    pub sockets: Option<u32>,
    /// State this many cores of a socket
    #[arg(long, value_name = "N")]
    pub cores: Option<u32>,
    /// State this many threads of a core
    #[arg(long, value_name = "N")]
    pub threads: Option<u32>,
    /// State this much memory
    #[arg(long = "mem", value_name = "MIB")]
    pub memory_mib: Option<u64>,
    /// State this much temporary disk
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
    /// Do not look for GPUs: another node of this machine has them
    #[arg(long)]
    pub no_gpus: bool,
    /// Look for the GPUs' driver below this folder, as where it runs in a container
    #[arg(long, value_name = "DIR")]
    pub driver_root: Option<PathBuf>,
    /// Stay in the foreground (it always does; for scripts that say so)
    #[arg(long)]
    pub foreground: bool,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

fn node_name(text: &str) -> Result<String, String> {
    let sound = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if sound && !text.is_empty() && !text.starts_with(['.', '-']) && text.len() <= 64 {
        Ok(text.to_owned())
    } else {
        Err("a node's name is made of letters, digits, '-', '_' and '.', at most 64 of them".to_owned())
    }
}

impl Args {
    /// This node's folder.
    pub fn node_dir(&self) -> PathBuf {
        self.dir.join("nodes").join(&self.node)
    }

    /// The sizes that are stated.
    ///
    /// # Errors
    /// A `--gres` is none.
    pub fn stated(&self) -> Result<Stated, StatedError> {
        Ok(Stated {
            cpus: self.cpus,
            sockets: self.sockets,
            cores: self.cores,
            threads: self.threads,
            memory_mib: self.memory_mib,
            tmp_disk_mib: self.tmp_disk_mib,
            gres: self.gres.iter().map(|text| probe::gres(text)).collect::<Result<_, _>>()?,
            features: self.features.iter().filter(|text| !text.is_empty()).cloned().collect(),
            weight: self.weight,
        })
    }
}

/// `gpund.toml`: what belongs to the machine. Every key may be left out.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Machine {
    /// It takes only sealed jobs, whatever a controller says.
    pub apart: bool,
    /// The OCI runtime; none: `runc` from the usual folders.
    pub runc: Option<PathBuf>,
    /// Jobs without an image or a device start without the runtime; none: unless `runc` names one.
    pub direct_start: Option<bool>,
    /// CRIU, which saves running jobs; none: `/opt/gpunion/criu/criu`, else `criu` from the usual folders.
    pub criu: Option<PathBuf>,
    /// Where checkpoints are kept: a folder that all nodes share, or `s3://BUCKET/PREFIX`; none: `vault` in the cluster's folder.
    pub vault: Option<String>,
    /// What an S3 service needs besides: `endpoint`, `region`, `access_key_id`, `secret_access_key` and others of the AWS tools' names.
    pub vault_options: BTreeMap<String, String>,
    /// Most MiB that this machine sends to the vault or fetches each second, over all jobs; 0: as fast as it can.
    pub vault_mib_s: u32,
    /// Members of this group may take the machine back and lend it again, as root may.
    pub owners: Option<String>,
    /// Host folders that are bound writable into containers without an image, where they exist.
    pub writable: Vec<PathBuf>,
    /// A job without an image has a `/tmp` and a `/var/tmp` of its own, which end with it; else those of the machine.
    pub private_tmp: bool,
    /// Most processes and threads of a job.
    pub pids_max: u32,
    /// Most launches in the making at once; none: the machine's CPUs and two more.
    pub launches_max: Option<usize>,
    /// Days for which the layers of an image are kept on this machine after the last job that used them.
    pub image_keep_days: u32,
    /// Share of the disk's free room that one image may take when it is unpacked.
    pub image_percent: u32,
    /// Share of the disk that all unpacked images may take; beyond it the longest unused layers go.
    pub image_cache_percent: u32,
    /// A program to run as root before each job on this machine, and one to run after it.
    pub prolog: Option<PathBuf>,
    /// See `prolog`.
    pub epilog: Option<PathBuf>,
    /// Share of the disk that a job may take with what it writes to its private folders, unless it asked for more.
    pub tmp_percent: u32,
    /// The machine's GPUs are looked for, and offered unless `gres` names others.
    pub find_gpus: bool,
    /// A job that has not used its GPUs for so many seconds is told; 0: never.
    pub gpu_idle_s: u64,
    /// It is ended then.
    pub gpu_idle_ends: bool,
}

impl Default for Machine {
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
            private_tmp: true,
            pids_max: 16_384,
            launches_max: None,
            image_keep_days: 30,
            prolog: None,
            epilog: None,
            image_percent: IMAGE_PERCENT,
            image_cache_percent: 25,
            tmp_percent: 25,
            find_gpus: true,
            gpu_idle_s: 3600,
            gpu_idle_ends: false,
        }
    }
}

/// What is wrong with `gpund.toml`, or with the machine.
#[derive(Debug, Error)]
pub enum MachineError {
    /// It can't be read.
    #[error("{path} can't be read")]
    Read {
        /// Which file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// It is not what it should be; the cause names line and column.
    #[error("{path} is wrong")]
    Parse {
        /// Which file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<toml::de::Error>,
    },
    /// Everybody can read a secret in it.
    #[error("{path} holds a secret of the vault, and others than root can read it: chmod 600 {path}")]
    Open {
        /// Which file.
        path: PathBuf,
    },
    /// No runtime.
    #[error(
        "runc is not installed; install it (Debian: apt-get install runc) or name it in gpund.toml: runc = \"/path\""
    )]
    NoRuntime,
}

impl Machine {
    /// All host folders that are writable for jobs without an image.
    pub fn shared_folders(&self) -> Vec<PathBuf> {
        let tmp = ["/tmp", "/var/tmp"].map(PathBuf::from).into_iter().filter(|_| !self.private_tmp);
        self.writable.iter().cloned().chain(tmp).collect()
    }

    /// Where checkpoints are kept, for a node of that folder.
    pub fn place(&self, cluster_dir: &Path, node_dir: &Path) -> Place {
        let shared = || cluster_dir.join("vault").to_string_lossy().into_owned();
        let pace = Pace { mib_s: self.vault_mib_s, file: node_dir.join("vault.pace") };
        Place {
            at: self.vault.clone().unwrap_or_else(shared),
            options: self.vault_options.clone(),
            pace: (self.vault_mib_s > 0).then_some(pace),
            ..Place::default()
        }
    }

    /// Reads the file; one that is not there leaves everything at its default.
    ///
    /// # Errors
    /// It can't be read, or says what nobody understands.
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
        let others = fs::metadata(path).is_ok_and(|meta| meta.mode() & 0o077 != 0);
        if has_secret && others { Err(MachineError::Open { path: path.to_owned() }) } else { Ok(machine) }
    }

    fn parse(text: &str) -> Result<Self, toml::de::Error> {
        toml::from_str(text)
    }

    /// What the file names and this machine does not have, each as a sentence.
    pub fn missing(&self) -> Vec<String> {
        let is_group = |name: &&String| nix::unistd::Group::from_name(name).is_ok_and(|group| group.is_some());
        let owners = self.owners.iter().filter(|name| !is_group(name));
        let mut missing: Vec<String> = owners
            .map(|name| format!("owners: there is no group {name}, so only root can take the machine back"))
            .collect();
        let programs = [("runc", &self.runc), ("criu", &self.criu), ("prolog", &self.prolog), ("epilog", &self.epilog)];
        let programs = programs.into_iter().filter_map(|(key, path)| Some((key, path.as_ref()?)));
        // The default names what many machines have, and few have all of it.
        let usual = Self::default().writable;
        let folders = self.writable.iter().filter(|folder| !usual.contains(folder)).map(|folder| ("writable", folder));
        let paths = programs.chain(folders).filter(|(_, path)| !path.exists());
        missing.extend(paths.map(|(key, path)| format!("{key}: {} does not exist", path.display())));
        missing
    }

    /// The OCI runtime's path.
    ///
    /// # Errors
    /// There is none.
    pub fn runtime(&self) -> Result<PathBuf, MachineError> {
        if let Some(named) = &self.runc {
            return Ok(named.clone());
        }
        program("runc").ok_or(MachineError::NoRuntime)
    }

    /// CRIU; none: there is none.
    pub fn criu(&self) -> Option<PathBuf> {
        let own = || Some(PathBuf::from(OWN_CRIU)).filter(|path| path.is_file());
        self.criu.clone().or_else(own).or_else(|| program("criu"))
    }
}

/// Where `install-criu` puts it. Whoever ran that means it, also where the distribution has installed an older one.
const OWN_CRIU: &str = "/opt/gpunion/criu/criu";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory;

    use super::*;

    /// The terms of a manual page's section, up to the end of the bold words.
    fn terms(page: &str, section: &str) -> BTreeSet<String> {
        let part = page.split(".SH ").find(|part| part.lines().next() == Some(section)).unwrap_or_default();
        let terms = part.split(".TP\n\\fB").skip(1).filter_map(|term| term.split("\\fR").next());
        terms.map(|term| term.replace("\\-", "-")).collect()
    }

    #[test]
    fn the_manual_pages_have_every_key_and_option() {
        let error = toml::from_str::<Machine>("no_such_key = 1\n").unwrap_err();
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

    #[test]
    fn the_machines_file_has_defaults_and_names_the_line() {
        let usual = Machine::parse("").unwrap();
        assert_eq!(usual, Machine::default());
        assert_eq!(
            (usual.pids_max, usual.tmp_percent, usual.image_percent, usual.image_cache_percent),
            (16_384, 25, 50, 25)
        );
        assert_eq!(usual.writable, ["/home", "/scratch", "/data"].map(PathBuf::from));
        let some = Machine::parse("pids_max = 5\nwritable = [\"/w\"]\n").unwrap();
        assert_eq!((some.pids_max, some.writable), (5, vec![PathBuf::from("/w")]));
        for (text, words) in [("pids_max = 5\npid = 3\n", "line 2"), ("\n\npids_max = -1", "line 3"), ("x", "line 1")] {
            let error = Machine::parse(text).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
