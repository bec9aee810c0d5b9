//! What the commands, the daemon and the sync agents of a desk share (ADR 0079).
//!
//! A desk does not trust the controller. So a command tells the desk's own daemon what a job may use, before it submits
//! the job.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read, Write},
    os::unix::{ffi::OsStrExt, net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_core::{Digest, command::Identity, desks::DeskAccount};
use prost::Message;

use crate::{
    pb::{DeskAnswer, DeskAsk, NamedPaths, desk_ask::Ask, named_path::Kind},
    preamble::NodeUser,
    step::{FrameReader, frame, with_short_path},
};

/// In a path pattern, this byte stands for a number, such as a job's id.
pub const ANY_NUMBER: u8 = 0;
/// In a path pattern, this byte stands for a node's name without its domain.
pub const ANY_NODE: u8 = 1;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the name under which the state keeps an invitation. Unless `lab` is empty, the secret is valid only with it.
pub fn invitation_digest(secret: &[u8], lab: &str) -> Digest {
    let key = blake3::hash(lab.as_bytes());
    let hash = if lab.is_empty() { blake3::hash(secret) } else { blake3::keyed_hash(key.as_bytes(), secret) };
    Digest(*hash.as_bytes())
}

/// With this, a [`crate::caller::Opening`] fits the byte that states its length.
const ACCOUNT_NAME_MAX: usize = 64;

/// The beginnings of the variables that only the controller can know. None of them names a file or a program.
const ALLOCATION_VARIABLES: [&str; 32] = [
    "CUDA_DEVICE_ORDER=",
    "CUDA_VISIBLE_DEVICES=",
    "ENVIRONMENT=",
    "GPU_DEVICE_ORDINAL=",
    "HOSTNAME=",
    "ROCR_VISIBLE_DEVICES=",
    "SLURMD_NODENAME=",
    "SLURM_ARRAY_",
    "SLURM_CLUSTER_NAME=",
    "SLURM_CPUS_",
    "SLURM_GPUS_",
    "SLURM_GTIDS=",
    "SLURM_JOBID=",
    "SLURM_JOB_",
    "SLURM_LOCALID=",
    "SLURM_MEM_PER_",
    "SLURM_NNODES=",
    "SLURM_NODEID=",
    "SLURM_NODELIST=",
    "SLURM_NPROCS=",
    "SLURM_NTASKS",
    "SLURM_OOM_KILL_STEP=",
    "SLURM_PRIO_PROCESS=",
    "SLURM_PROCID=",
    "SLURM_RESTART_COUNT=",
    "SLURM_SHARDS_ON_NODE=",
    "SLURM_SUBMIT_HOST=",
    "SLURM_TASKS_PER_NODE=",
    "SLURM_TOPOLOGY_ADDR=",
    "SLURM_TOPOLOGY_ADDR_PATTERN=",
    "SLURM_TRES_BIND=",
    "ZE_AFFINITY_MASK=",
];

/// The folder that only a desk has in its cluster's folder.
#[derive(Debug, Clone)]
pub struct DeskFolder(PathBuf);

impl DeskFolder {
    pub fn new(cluster_dir: &Path) -> Self {
        Self(cluster_dir.join("desk"))
    }

    /// Returns `None` unless the machine is a desk.
    pub fn find(cluster_dir: &Path) -> Option<Self> {
        Some(Self::new(cluster_dir)).filter(|folder| folder.0.is_dir())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn socket(&self) -> PathBuf {
        self.0.join("socket")
    }

    /// Returns the file with an account's [`NamedPaths`]. Only the daemon writes it, and only the account reads it.
    pub fn paths_file(&self, uid: u32) -> PathBuf {
        self.0.join(format!("{uid}.paths"))
    }

    pub fn named_paths(&self, uid: u32) -> io::Result<NamedPaths> {
        match fs::read(self.paths_file(uid)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(NamedPaths::default()),
            bytes => Ok(NamedPaths::decode(bytes?.as_slice())?),
        }
    }

    /// Returns the ids of the accounts that have named paths.
    pub fn accounts(&self) -> io::Result<Vec<u32>> {
        let uid = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".paths")?.parse().ok();
        Ok(fs::read_dir(&self.0)?.flatten().filter_map(uid).collect())
    }

    /// Fails unless the account has named `path` in this way. A link that a job has delivered leads nowhere else.
    pub fn require_named(&self, uid: u32, kind: Kind, path: &Path) -> io::Result<()> {
        let real = without_links(path)?;
        let mut named = self.named_paths(uid)?.paths.into_iter().filter(|named| named.kind() == kind);
        if named.any(|named| matches_pattern(&named.path, real.as_os_str().as_bytes())) {
            return Ok(());
        }
        let why = format!(
            "this account has not named {real:?} for a job, so this machine does not use it; if it is yours, submit any \
             job there with --workspace=sync, and pull again"
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    }

    /// Sends a request to the daemon. A refusal is an error.
    pub fn ask(&self, ask: Ask) -> io::Result<()> {
        let mut bytes = Vec::new();
        let asked = with_short_path(&self.socket(), UnixStream::connect).and_then(|mut daemon| {
            daemon.set_read_timeout(Some(ANSWER_TIMEOUT))?;
            daemon.write_all(&frame(&DeskAsk { ask: Some(ask) }))?;
            daemon.read_to_end(&mut bytes)
        });
        asked.map_err(|error| {
            io::Error::other(format!("this machine's daemon does not answer ({error}): root starts it with `gpun up`"))
        })?;
        let mut frames = FrameReader::default();
        frames.push(&bytes);
        match frames.next_message::<DeskAnswer>().map_err(io::Error::other)? {
            Some(answer) if answer.refusal.is_empty() => Ok(()),
            Some(answer) => Err(io::Error::other(answer.refusal)),
            None => Err(io::Error::other("this machine's daemon gave no answer")),
        }
    }
}

/// Resolves the links in a path whose last parts need not exist.
pub fn without_links(path: &Path) -> io::Result<PathBuf> {
    let existing = path.ancestors().find(|above| above.symlink_metadata().is_ok()).unwrap_or(path);
    let rest = path.strip_prefix(existing).map_err(io::Error::other)?;
    Ok(existing.canonicalize()?.iter().chain(rest).collect())
}

/// Returns whether a path equals a pattern, in which [`ANY_NUMBER`] and [`ANY_NODE`] stand for at least one character.
pub fn matches_pattern(pattern: &[u8], path: &[u8]) -> bool {
    // These are the lengths of the beginnings of `path` that match the pattern so far.
    let mut lengths = BTreeSet::from([0]);
    for &wanted in pattern {
        let matching_bytes = |start: usize| match wanted {
            ANY_NUMBER => path[start..].iter().take(10).take_while(|byte| byte.is_ascii_digit()).count(),
            ANY_NODE => path[start..]
                .iter()
                .take(64)
                .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
                .count(),
            _ => usize::from(path.get(start) == Some(&wanted)),
        };
        lengths = lengths.into_iter().flat_map(|start| start + 1..=start + matching_bytes(start)).collect();
    }
    lengths.contains(&path.len())
}

/// Returns whether a desk takes this `NAME=value` from the controller. Scripts put such values into paths and commands,
/// so a value must be one plain word.
pub fn is_allocation_variable(entry: &[u8]) -> bool {
    let Some((name, value)) = str::from_utf8(entry).ok().and_then(|entry| entry.split_once('=')) else { return false };
    ALLOCATION_VARIABLES.iter().any(|start| entry.starts_with(start.as_bytes()))
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && value.starts_with(|first: char| first.is_ascii_alphanumeric())
        && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.,:+".contains(&byte))
}

impl NodeUser {
    /// Describes an account of a desk. A controller that knows no desks takes it for [`Identity::STRANGER`].
    pub fn at_desk(uid: u32, name: Option<&str>) -> Self {
        Self { who: Identity::STRANGER, name: name.map(|name| format!("{uid}:{name}")) }
    }

    /// The reverse of [`Self::at_desk`].
    pub fn desk_account(&self, machine: &str) -> Option<DeskAccount> {
        let (uid, name) = self.name.as_ref().filter(|_| self.who == Identity::STRANGER)?.split_once(':')?;
        let is_valid = (1..=ACCOUNT_NAME_MAX).contains(&name.len()) && !name.contains(char::is_control);
        is_valid.then_some(DeskAccount::new(machine, uid.parse().ok()?, name))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::pb::NamedPath;

    #[test]
    fn a_pattern_leaves_only_numbers_and_names_of_nodes_open() {
        let rows = [
            ("/w/slurm-\0.out", "/w/slurm-17.out", true),
            ("/w/\0_\x001.out", "/w/17_0031.out", true),
            ("/w/\x01.log", "/w/gpu-3.log", true),
            ("/w/slurm-\0.out", "/w/slurm-.out", false),
            ("/w/slurm-\0.out", "/w/slurm-1/../x.out", false),
            ("/w/slurm-\0.out", "/w/slurm-1.out.x", false),
            ("/w/\x01", "/w/.bashrc", false),
            ("/w", "/w/x", false),
        ];
        for (pattern, path, matches) in rows {
            assert_eq!(matches_pattern(pattern.as_bytes(), path.as_bytes()), matches, "{path}");
        }
    }

    #[test]
    fn the_controller_sets_no_variable_that_names_a_file_or_a_program() {
        let taken = ["SLURM_JOB_ID=7", "CUDA_VISIBLE_DEVICES=0,MIG-1", "SLURM_JOB_DEPENDENCY=afterok:3+5"];
        let dropped = [
            "LD_PRELOAD=x.so",
            "SLURM_TASK_PROLOG=x",
            "SLURM_SUBMIT_DIR=x",
            "SLURM_JOB_ID=..",
            "SLURM_JOB_ID=",
            "SLURM_JOB_ID=7/x",
            "SLURM_JOB_ID=-rf",
            "SLURM_ARRAY_TASK_ID=a[$(id)]",
            "SLURM_JOB_%%=x",
        ];
        for entry in taken.iter().chain(&dropped) {
            assert_eq!(is_allocation_variable(entry.as_bytes()), taken.contains(entry), "{entry}");
        }
    }

    #[test]
    fn only_a_named_path_is_used_and_no_link_leads_out_of_it() {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().canonicalize().unwrap();
        let desk = DeskFolder::new(&top);
        for folder in ["desk", "thesis", "secret"] {
            fs::create_dir(top.join(folder)).unwrap();
        }
        let named = |kind: Kind, path: &str| NamedPath {
            kind: kind.into(),
            path: top.join(path).as_os_str().as_bytes().to_vec(),
            ..NamedPath::default()
        };
        let paths = vec![
            named(Kind::Workspace, "thesis"),
            named(Kind::Output, "thesis/\0.out"),
            named(Kind::Input, "thesis/data"),
        ];
        fs::write(desk.paths_file(7), NamedPaths { paths, ..NamedPaths::default() }.encode_to_vec()).unwrap();
        for (link, target) in [("thesis/data", "../secret"), ("thesis/2.out", "../new"), ("alias", "thesis")] {
            symlink(target, top.join(link)).unwrap();
        }
        let rows = [
            (7, Kind::Workspace, "thesis", true),
            (7, Kind::Output, "alias/1.out", true),
            (8, Kind::Workspace, "thesis", false),
            (7, Kind::Input, "thesis", false),
            (7, Kind::Workspace, "thesis/../secret", false),
            (7, Kind::Input, "thesis/data", false),
            (7, Kind::Output, "thesis/2.out", false),
            (7, Kind::Output, "thesis/train.py", false),
        ];
        for (uid, kind, path, is_used) in rows {
            assert_eq!(desk.require_named(uid, kind, &top.join(path)).is_ok(), is_used, "{uid} {kind:?} {path}");
        }
    }
}
