//! Moves a small job between two nodes that exist only for that, by the supervisor that real jobs have.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::Child;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use gpun_core::node::Inventory;
use gpun_node::phase::{ExitRecord, Leaving, Phase};
use gpun_node::shimlink::{Event, ShimCommand, Target};
use gpun_proto::pb;

use crate::config::Machine;
use crate::launch::folder::JobDir;
use crate::launch::shim_client::ShimClient;
use crate::launch::spec::LaunchSpec;
use crate::launcher::{Site, cgroup_parent};
use crate::shim::recover;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, tree};

pub(super) const NODES: [&str; 2] = ["from", "to"];
const NOBODY: u32 = 65_534;
const MEMORY_MIB: u64 = 256;
/// For each thing that is waited for. It only ends a hang.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

/// Answers SIGUSR1 with a number from its memory. It ends by itself if the trial is broken off.
const SCRIPT: &str = "#!/bin/sh\nanswer=42\ntrap 'exit $answer' USR1\n: >/tmp/ready\n\
                      i=0; while [ $((i += 1)) -le 3000 ]; do sleep 0.1; done\n";

/// Runs the trial, and leaves nothing behind.
///
/// # Errors
/// What failed, as a job's user would be told.
pub fn run(machine: &Machine, cluster_dir: &Path, shim: &Path) -> Result<()> {
    apart(machine, cluster_dir, |machine, dir| move_job(machine, dir, shim))
}

/// Gives `work` a machine without hooks and a folder for its nodes, and removes what it leaves.
pub(super) fn apart<T>(
    machine: &Machine,
    cluster_dir: &Path,
    work: impl FnOnce(&Machine, &Path) -> Result<T>,
) -> Result<T> {
    let is_new = !cluster_dir.exists();
    DirBuilder::new().recursive(true).mode(0o755).create(cluster_dir)?;
    let one_at_a_time = File::open(cluster_dir)?;
    one_at_a_time.lock()?;
    let dir = fs::canonicalize(cluster_dir)?.join("doctor");
    let clean = || {
        NODES.iter().try_for_each(|node| recover::end_node_cgroup(&Linux, &cgroup_parent(&dir, node)))?;
        tree::remove(&dir)
    };
    clean().and_then(|()| DirBuilder::new().mode(0o700).create(&dir))?;
    let (runc, criu, direct_start) = (machine.runc.clone(), machine.criu.clone(), machine.direct_start);
    let own = Machine { runc, criu, direct_start, ..Machine::default() };
    let moved = work(&Machine { writable: machine.writable.clone(), ..own }, &dir);
    let cleaned = clean().with_context(|| format!("cannot remove {}", dir.display()));
    if is_new {
        let _ = fs::remove_dir(cluster_dir);
    }
    moved.and_then(|result| cleaned.map(|()| result))
}

/// The launch on one of [`NODES`].
pub(super) fn spec(machine: &Machine, dir: &Path, node: &str) -> Result<LaunchSpec> {
    let inventory = Inventory { cpus: 1, stated: true, ..Inventory::default() };
    // The trial is the owner's own job.
    Ok(Site { apart: false, ..Site::new(machine, dir, node, &inventory)? }.spec(&launch())?)
}

/// True once the process that asked for the trial is gone, as seen since the first call.
pub(super) fn is_abandoned() -> bool {
    static PARENT: LazyLock<u32> = LazyLock::new(parent_id);
    *PARENT != parent_id()
}

/// Waits for something that a running job does.
pub(super) fn wait(dir: &JobDir, or_else: &'static str, is_done: impl Fn() -> bool) -> Result<()> {
    let begun = Instant::now();
    while !is_done() {
        ensure!(!is_abandoned(), "the trial was broken off");
        ensure!(dir.shim_alive()? && begun.elapsed() < PATIENCE, or_else);
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

fn move_job(machine: &Machine, dir: &Path, shim: &Path) -> Result<()> {
    let [from, to] = NODES.map(|node| spec(machine, dir, node));
    let mut job = Job::start(dir, &from?, shim, SCRIPT)?;
    job.until_running().context("a user's job does not start")?;
    wait(&job.dir, "a user's job starts, and its script does not run", || job.dir.path().join("tmp/ready").exists())?;
    let exit = job.end_by(ShimCommand::Release { within_s: PATIENCE.as_secs() / 2 })?;
    let Some(Leaving::Saved { manifest, .. }) = exit.leaving else {
        bail!("the job was not saved: {}", exit.reason.unwrap_or_default())
    };

    let spec = LaunchSpec { resume: Some(manifest), ..to? };
    let mut job = Job::start(dir, &spec, shim, SCRIPT)?;
    let init = job.until_running().context("the job was saved, and cannot continue here")?;
    let limit = Cgroups::detect(&Linux)?.memory_limit_of(&Linux, &spec.cgroup(), init);
    ensure!(limit == Some(MEMORY_MIB << 20), "the job was restored without its memory limit");
    let exit = job.end_by(ShimCommand::Signal { signal: libc::SIGUSR1, to: Target::Script })?;
    ensure!(
        exit.code == 42,
        "the job was restored, and ended with {}:{} instead of continuing",
        exit.code,
        exit.signal
    );
    Ok(())
}

fn launch() -> pb::Launch {
    let (root, null) = (|| b"/".to_vec(), || b"/dev/null".to_vec());
    pb::Launch {
        job_id: 1,
        attempt: 1,
        user: Some(pb::User { uid: NOBODY, gid: NOBODY, groups: Vec::new(), name: "nobody".into(), home: root() }),
        work_dir: root(),
        environment: vec![b"PATH=/usr/bin:/bin".to_vec()],
        std_in: null(),
        std_out: null(),
        limits: Some(pb::Limits { cpus: 1, memory_mib: MEMORY_MIB, ..pb::Limits::default() }),
        // Every real job has the cluster's folder.
        mounts: vec![pb::Mount { target: b"/mnt".to_vec(), cluster: true, ..pb::Mount::default() }],
        ..pb::Launch::default()
    }
}

/// A job and its supervisor; both end when this is dropped.
pub(super) struct Job {
    pub dir: JobDir,
    client: ShimClient,
    shim: Child,
}

impl Job {
    pub fn start(dir: &Path, spec: &LaunchSpec, shim: &Path, script: &str) -> Result<Self> {
        let dir = JobDir::prepare(dir.join(&spec.node_name).join(spec.attempt.to_string()), spec, script.as_bytes())?;
        let mut command = dir.shim_command(shim)?;
        let client = ShimClient::connect(dir.path())?;
        client.set_timeout(PATIENCE)?;
        Ok(Self { dir, client, shim: command.spawn()? })
    }

    /// `None`: a checkpoint was taken.
    fn next_phase(&mut self) -> Result<Option<Phase>> {
        loop {
            match self.client.next_event().context("the job's supervisor does not answer")? {
                Some(Event::Phase(phase)) => return Ok(Some(phase)),
                Some(Event::Saved(_)) => return Ok(None),
                Some(Event::NotSaved { why } | Event::Done { error: Some(why), .. }) => bail!(why),
                Some(Event::Done { .. } | Event::Paused { .. }) => {}
                None => bail!("the job's supervisor has ended: {}", self.dir.log_from(0).trim()),
            }
        }
    }

    /// Returns the container's process 1.
    pub fn until_running(&mut self) -> Result<i32> {
        loop {
            match self.next_phase()? {
                None | Some(Phase::Creating) => {}
                Some(Phase::Running(running)) => return Ok(running.init_pid),
                Some(Phase::Ended(exit)) => bail!(exit.reason.unwrap_or_else(|| "it ended at once".to_owned())),
            }
        }
    }

    /// Takes a checkpoint, after which it runs on.
    pub fn checkpoint(&mut self) -> Result<()> {
        self.client.send(ShimCommand::Save)?;
        while self.next_phase()?.is_some() {}
        Ok(())
    }

    pub fn end_by(mut self, act: ShimCommand) -> Result<ExitRecord> {
        self.client.send(act)?;
        loop {
            if let Some(Phase::Ended(exit)) = self.next_phase()? {
                return Ok(exit);
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // What it leaves goes with the node's control group and folder.
        let _ = self.shim.kill();
        let _ = self.shim.wait();
    }
}
