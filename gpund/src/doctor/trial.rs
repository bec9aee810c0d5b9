//! Runs trial jobs without a cluster, under the same supervisor that real jobs have.
//!
//! The basic trial moves a small job between two nodes that exist only for that. The trials of GPUs and of sealed jobs
//! build on the same parts.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use gpun_core::node::Inventory;
use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitKind, ExitRecord, Leaving, Phase};
use gpun_node::shimlink::{Event, ShimCommand, Target};
use gpun_proto::pb;

use crate::claims::{self, Claims};
use crate::config::MachineConfig;
use crate::launch::entry::JobEntry;
use crate::launch::error::Shortage;
use crate::launch::folder::JobDir;
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::launcher::{NodeSettings, cgroup_parent};
use crate::shim::recover;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, Sys, firewall, slot, tree};

/// The folder, within the cluster's, for the trial of a plain job.
const TRIAL_FOLDER: &str = "doctor";
pub(super) const NODES: [&str; 2] = ["from", "to"];
const NOBODY: u32 = 65_534;
const MEMORY_MIB: u64 = 256;
/// The timeout of each wait. It is generous, and only ends a hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// This exceeds the time that a supervisor allows for taking programs off their GPUs.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A script that answers SIGUSR1 by exiting with a number from its memory. It ends by itself if the trial is broken
/// off.
const SCRIPT: &str = "#!/bin/sh\nanswer=42\ntrap 'exit $answer' USR1\n: >/tmp/ready\n\
                      i=0; while [ $((i += 1)) -le 3000 ]; do sleep 0.1; done\n";

/// Moves a plain job from one node to the other, and leaves nothing behind.
pub(super) fn run(machine: &MachineConfig, cluster_dir: &Path, shim: &Path) -> Result<()> {
    in_scratch_folder(machine, cluster_dir, TRIAL_FOLDER, |machine, dir| {
        let [from, to] = NODES.map(|node| spec(machine, dir, node));
        move_job(dir, shim, &from?, to?)?.verify_and_end()
    })
}

/// Calls `work` with a copy of the machine's settings that has no hooks, and with an empty folder for its nodes.
/// Removes whatever `work` leaves there. Trials with the same `folder` take turns.
pub(super) fn in_scratch_folder<T>(
    machine: &MachineConfig,
    cluster_dir: &Path,
    folder: &str,
    work: impl FnOnce(&MachineConfig, &Path) -> Result<T>,
) -> Result<T> {
    let is_new = !cluster_dir.exists();
    if is_new {
        DirBuilder::new().recursive(true).mode(0o755).create(cluster_dir)?;
        fs::set_permissions(cluster_dir, Permissions::from_mode(0o755))?;
    }
    let dir = fs::canonicalize(cluster_dir)?.join(folder);
    let lock_path = dir.with_extension("lock");
    let _lock = Linux.lock_file(&lock_path)?;
    // A trial that was killed may have left its job behind.
    clean(&dir)?;
    DirBuilder::new().mode(0o700).create(&dir)?;
    // With the default vault, the trial's checkpoints lie in its own folder and are removed with it.
    let plain_machine = MachineConfig {
        runc: machine.runc.clone(),
        criu: machine.criu.clone(),
        direct_start: machine.direct_start,
        writable: machine.writable.clone(),
        ..MachineConfig::default()
    };
    let result = work(&plain_machine, &dir);
    let cleaned = clean(&dir).with_context(|| format!("cannot remove {}", dir.display()));
    fs::remove_file(lock_path).log_err();
    if is_new {
        fs::remove_dir(cluster_dir).log_err();
    }
    let value = result?;
    cleaned?;
    Ok(value)
}

/// Kills the processes of the trial's nodes, and removes their firewalls, their slots and the folder.
fn clean(dir: &Path) -> std::io::Result<()> {
    for node in NODES {
        recover::end_node_cgroup(&Linux, &cgroup_parent(dir, node))?;
        firewall::remove(&dir.join("nodes").join(node))?;
    }
    slot::release(|folder| folder.starts_with(dir));
    tree::remove(dir)
}

/// Sets up one of [`NODES`] in the trial's folder.
pub(super) fn site(machine: &MachineConfig, dir: &Path, node: &str) -> Result<NodeSettings> {
    let inventory = Inventory { cpus: 1, stated: true, ..Inventory::default() };
    // The trial is the owner's own job.
    Ok(NodeSettings { apart: false, ..NodeSettings::new(machine, dir, node, &inventory)? })
}

/// Returns the launch of a plain job on one of [`NODES`].
pub(super) fn spec(machine: &MachineConfig, dir: &Path, node: &str) -> Result<LaunchSpec> {
    Ok(site(machine, dir, node)?.spec(&launch())?)
}

pub(super) fn job_folder(dir: &Path, spec: &LaunchSpec) -> PathBuf {
    dir.join(&spec.node_name).join(spec.attempt.to_string())
}

/// The folder of the node whose GPUs are tried, and the owner's claims when that began.
static TRIED_NODE: OnceLock<(PathBuf, Claims)> = OnceLock::new();

/// Has this process's trials end when the owner makes a new claim on the node.
pub(super) fn yield_to_claims(node_dir: &Path) {
    TRIED_NODE.get_or_init(|| (node_dir.to_owned(), claims::read(node_dir)));
}

/// Fails if the process that asked for the trial has exited since the first call of this function, or the trial has to
/// [yield](yield_to_claims).
pub(super) fn ensure_wanted() -> Result<()> {
    static PARENT: LazyLock<u32> = LazyLock::new(parent_id);
    ensure!(*PARENT == parent_id(), "the trial was interrupted");
    let is_claimed = TRIED_NODE.get().is_some_and(|(dir, earlier)| claims::read(dir).has_more_than(earlier));
    ensure!(!is_claimed, "the trial was interrupted, because the owner has taken the machine back");
    Ok(())
}

pub(super) fn is_abandoned() -> bool {
    ensure_wanted().is_err()
}

/// Waits until `is_done` holds. Fails with `failure` if the job ends or takes too long.
pub(super) fn wait_for(dir: &JobDir, failure: &'static str, is_done: impl Fn() -> bool) -> Result<()> {
    let started = Instant::now();
    while !is_done() {
        ensure_wanted()?;
        ensure!(dir.shim_alive()? && started.elapsed() < WAIT_TIMEOUT, failure);
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// A job that runs [`SCRIPT`].
pub(super) struct ScriptJob {
    pub job: TrialJob,
    pub init_pid: i32,
}

impl ScriptJob {
    /// Starts the job, and waits until its script runs.
    pub(super) fn start(dir: &Path, shim: &Path, spec: &LaunchSpec) -> Result<Self> {
        let mut job = TrialJob::start(dir, spec, shim, SCRIPT)?;
        let init_pid = job.wait_until_running().context("cannot start a user's job")?;
        let ready = PathBuf::from(format!("/proc/{init_pid}/root/tmp/ready"));
        wait_for(&job.dir, "a user's job started, but its script did not run", || ready.exists())?;
        Ok(Self { job, init_pid })
    }

    /// Ends the job, and checks that it still had the number in its memory.
    pub(crate) fn verify_and_end(self) -> Result<()> {
        let exit = self.job.end_by(ShimCommand::Signal { signal: libc::SIGUSR1, to: Target::Script })?;
        ensure!(exit.code == 42, "the job ended with {}:{} instead of continuing", exit.code, exit.signal);
        Ok(())
    }
}

/// Starts a job as `from`, saves it, and returns it once it continues as `to`.
pub(super) fn move_job(dir: &Path, shim: &Path, from: &LaunchSpec, to: LaunchSpec) -> Result<ScriptJob> {
    let exit = ScriptJob::start(dir, shim, from)?.job.save_and_end()?;
    let Some(Leaving::Saved { manifest, .. }) = exit.leaving else {
        bail!("the job was not saved: {}", exit.reason.unwrap_or_default())
    };

    let spec = LaunchSpec { resume: Some(manifest), ..to };
    let mut job = TrialJob::start(dir, &spec, shim, SCRIPT)?;
    let init_pid = job.wait_until_running().context("the job was saved, but cannot be restored here")?;
    let limit = Cgroups::detect(&Linux)?.memory_limit_of(&Linux, &spec.cgroup(), init_pid);
    ensure!(limit == Some(MEMORY_MIB << 20), "the job was restored without its memory limit");
    Ok(ScriptJob { job, init_pid })
}

/// Returns what a controller would send for the trial's job.
pub(super) fn launch() -> pb::Launch {
    pb::Launch {
        job_id: 1,
        attempt: 1,
        user: Some(pb::User {
            uid: NOBODY,
            gid: NOBODY,
            groups: Vec::new(),
            name: "nobody".into(),
            home: b"/".to_vec(),
        }),
        work_dir: b"/".to_vec(),
        environment: vec![b"PATH=/usr/bin:/bin".to_vec()],
        std_in: b"/dev/null".to_vec(),
        std_out: b"/dev/null".to_vec(),
        limits: Some(pb::Limits { cpus: 1, memory_mib: MEMORY_MIB, ..pb::Limits::default() }),
        // Every real job has the cluster's folder.
        mounts: vec![pb::Mount { target: b"/mnt".to_vec(), cluster: true, ..pb::Mount::default() }],
        ..pb::Launch::default()
    }
}

/// Unlike SIGKILL, this signal waits until the programs that the driver has restored have left their GPUs.
pub(super) const TERMINATE: ShimCommand = ShimCommand::Signal { signal: libc::SIGTERM, to: Target::All };

/// A job with its supervisor. Dropping this kills the supervisor.
pub(super) struct TrialJob {
    pub dir: JobDir,
    client: ShimClient,
    shim: Child,
    has_ended: bool,
}

impl TrialJob {
    pub(super) fn start(dir: &Path, spec: &LaunchSpec, shim: &Path, script: &str) -> Result<Self> {
        let dir = JobDir::prepare(job_folder(dir, spec), spec, script.as_bytes())?;
        let mut command = dir.shim_command(shim)?;
        let client = ShimClient::connect(dir.path())?;
        client.set_timeout(WAIT_TIMEOUT)?;
        Ok(Self { dir, client, shim: command.spawn()?, has_ended: false })
    }

    /// Waits for the job's next phase. Returns `None` if a checkpoint was taken instead.
    fn next_phase(&mut self) -> Result<Option<Phase>> {
        loop {
            match self.client.next_event().context("the job's supervisor is not responding")? {
                Some(Event::Phase(phase)) => {
                    self.has_ended = matches!(phase, Phase::Ended(_));
                    return Ok(Some(phase));
                }
                Some(Event::Saved(_)) => return Ok(None),
                Some(Event::NotSaved { why, .. } | Event::Done { error: Some(why), .. }) => bail!(why),
                Some(_) => {}
                None => bail!("the job's supervisor has exited: {}", self.dir.log_from(0).trim()),
            }
        }
    }

    /// Waits until the job runs, and returns the pid of its process 1.
    pub(super) fn wait_until_running(&mut self) -> Result<i32> {
        loop {
            match self.next_phase()? {
                None | Some(Phase::Creating) => {}
                Some(Phase::Running(running)) => return Ok(running.init_pid),
                Some(Phase::Ended(exit)) => {
                    let why = exit.reason.unwrap_or_else(|| "it exited immediately".to_owned());
                    return Err(if exit.kind == ExitKind::Shortage { Shortage(why).into() } else { anyhow!(why) });
                }
            }
        }
    }

    /// Takes a checkpoint, after which the job runs on.
    pub(super) fn checkpoint(&mut self) -> Result<()> {
        self.client.send(ShimCommand::Save)?;
        while let Some(phase) = self.next_phase()? {
            if let Phase::Ended(exit) = phase {
                bail!("the checkpoint ended the job: {}", exit.reason.unwrap_or_default());
            }
        }
        Ok(())
    }

    /// Saves the job as a drain would, and waits until it has ended.
    pub(crate) fn save_and_end(self) -> Result<ExitRecord> {
        self.end_by(ShimCommand::Release { within_s: WAIT_TIMEOUT.as_secs() / 2 })
    }

    /// Sends a command to the supervisor, and waits until the job has ended.
    pub(crate) fn end_by(mut self, command: ShimCommand) -> Result<ExitRecord> {
        self.send_and_await_end(command)
    }

    fn send_and_await_end(&mut self, command: ShimCommand) -> Result<ExitRecord> {
        self.client.send(command)?;
        loop {
            if let Some(Phase::Ended(exit)) = self.next_phase()? {
                return Ok(exit);
            }
        }
    }
}

impl Drop for TrialJob {
    fn drop(&mut self) {
        // Not even a trial that fails or is interrupted may kill a restored program on its GPU.
        if !self.has_ended && self.dir.entry(JobEntry::GpusRestored).exists() {
            self.client.set_timeout(TERMINATE_TIMEOUT).log_err();
            self.send_and_await_end(TERMINATE).log_err();
        }
        // Whatever the job leaves is removed with the node's control group and folder.
        self.shim.kill().log_err();
        self.shim.wait().log_err();
    }
}
