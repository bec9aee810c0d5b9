//! Where a step is in the machine: below process 1 of a container, and in a control group of its own.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use gpun_init::Order;
use gpun_node::phase::Running;
use gpun_proto::pb::StepBind;
use nix::sched::{CloneFlags, CpuSet, sched_setaffinity, setns};
use nix::unistd::Pid;

use super::away::Session;
use super::grant::Grant;
use super::lineage;
use super::record::StepFiles;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::hold_init;
use crate::sys::{Held, Linux, Sys, probe};

/// How long killed processes may resist.
const KILL_PATIENCE: Duration = Duration::from_secs(10);

/// Where a job's process numbers go on from: the first, and how many there are. They stay well below the 32768 that any next node allows.
const FIRST_PIDS: (u16, u16) = (2000, 24_000);

/// Process 1 of the job's container.
pub(super) struct Init {
    pub(super) pid: i32,
    pub(super) process: Held,
}

impl Init {
    pub(super) fn hold(running: &Running) -> io::Result<Self> {
        Ok(Self { pid: running.init_pid, process: hold_init(running)? })
    }

    pub(super) fn order(&self, order: Order) {
        if let Err(error) = self.process.order(order) {
            eprintln!("gpund-shim step: process 1 takes no order: {error}");
        }
    }

    /// See [`scatter_pids`]. A job does without it.
    pub(super) fn scatter_pids(&self) {
        if let Err(error) = scatter_pids(self) {
            eprintln!("gpund-shim step: the job's process numbers stay as they are: {error}");
        }
    }

    /// Its root folder, opened; an error if it has ended.
    pub(super) fn root(&self) -> io::Result<std::fs::File> {
        use std::os::unix::fs::OpenOptionsExt;
        let mut options = std::fs::OpenOptions::new();
        let file = options.read(true).custom_flags(libc::O_PATH).open(format!("/proc/{}/root", self.pid))?;
        if self.process.lives() { Ok(file) } else { Err(io::Error::other("the job has ended")) }
    }

    /// Returns the number inside the container of a process that is its child.
    pub(super) fn child_number(&self, pid: i32) -> Option<i32> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let is_child = last_number(&status, "PPid:")? == self.pid && self.process.lives();
        if is_child { last_number(&status, "NSpid:") } else { None }
    }

    /// Returns its children's numbers inside and outside. While some end, the kernel's list may leave out others.
    pub(super) fn children(&self) -> Vec<(i32, i32)> {
        let path = format!("/proc/{0}/task/{0}/children", self.pid);
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
        pids.filter_map(|pid| Some((self.child_number(pid)?, pid))).collect()
    }
}

/// Where the step is in the machine.
pub(super) struct Placed<'a> {
    pub(super) dir: JobDir,
    system: &'a Linux,
    cgroups: &'a Cgroups,
    group: String,
    job_group: String,
    oom_before: u64,
    pub(super) step: u32,
    pub(super) init: Init,
    pub(super) grant: Grant,
    /// How tasks are bound to the CPUs of `grant`; `None`: these are not the machine's own.
    pub(super) bind: Option<StepBind>,
    pub(super) node: String,
}

impl<'a> Placed<'a> {
    pub(super) fn new(
        dir: &JobDir,
        cgroups: &'a Cgroups,
        spec: &LaunchSpec,
        step: u32,
        init: Init,
        grant: Grant,
    ) -> Self {
        let job_group = spec.cgroup();
        let group = format!("{job_group}/step_{step}");
        let oom_before = cgroups.oom_kills(&Linux, &job_group);
        let node = spec.node_name.clone();
        Self {
            dir: dir.clone(),
            system: &Linux,
            cgroups,
            group,
            job_group,
            oom_before,
            step,
            init,
            grant,
            bind: None,
            node,
        }
    }

    /// Puts the tasks of a step that was restored into its group, with what they have started.
    pub(super) fn take_back(&self, session: &Session, files: &StepFiles) {
        let children = self.init.children();
        let live = session.tasks.iter().filter(|task| task.end.is_none());
        let found = live.filter_map(|task| {
            let (_, pid) = children.iter().find(|(inside, _)| Some(*inside) == task.inside)?;
            Some((task.number, *pid))
        });
        let tasks: Vec<(u32, i32)> = found.collect();
        for (_, pid) in &tasks {
            if let Err(error) = self.enter(*pid, session.tasks.len(), 0) {
                eprintln!("gpund-shim step: a task is not put into the step's group: {error}");
            }
        }
        let leaders: Vec<i32> = tasks.iter().map(|(_, pid)| *pid).collect();
        for controller in std::iter::once("freezer").chain(self.grant.memory_mib.map(|_| "memory")) {
            let belongs = |pid| self.init.process.lives() && lineage::descends_from(self.system, pid, &leaders);
            self.cgroups.gather(self.system, controller, &self.job_group, &self.group, &belongs);
        }
        note(files, &tasks);
    }

    /// Moves a task into the step's group, so that whatever it leaves behind is found. Version 1: only where processes are
    /// frozen, as counters are the job's, and where memory is limited if the step has a limit of its own. Returns the CPUs to which
    /// the task was bound.
    pub(super) fn enter(&self, pid: i32, tasks: usize, local: usize) -> io::Result<Option<Vec<u32>>> {
        let task = Held::open(pid)?;
        if self.init.child_number(pid).is_none() {
            return Err(io::Error::other("it has ended"));
        }
        let bound = self.bind.as_ref().and_then(|bind| self.grant.cpus_of(bind, tasks, local, &probe::place));
        if let Some(cpus) = &bound {
            let mut set = CpuSet::new();
            cpus.iter().try_for_each(|cpu| set.set(*cpu as usize))?;
            sched_setaffinity(Pid::from_raw(pid), &set)?;
        }
        if let Some(folder) = self.cgroups.folder("freezer", &self.group) {
            self.join(&folder, pid)?;
        }
        if let (Some(mib), Some(folder)) = (self.grant.memory_mib, self.cgroups.folder("memory", &self.group)) {
            self.join(&folder, pid)?;
            let bytes = mib.saturating_mul(1 << 20);
            self.cgroups.limit_memory(self.system, &self.job_group, &self.group, bytes)?;
        }
        if task.lives() { Ok(bound) } else { Err(io::Error::other("it ended meanwhile")) }
    }

    fn join(&self, folder: &Path, pid: i32) -> io::Result<()> {
        match std::fs::create_dir(folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.system.write(&folder.join("cgroup.procs"), pid.to_string().as_bytes())
    }

    /// With the job's first process its whole group goes, and soon there may be another of that name: the job's next attempt.
    pub(super) fn kill(&self) {
        let is_ours = || self.init.process.lives();
        if let Err(error) = self.cgroups.kill_while(self.system, &self.group, KILL_PATIENCE, &is_ours) {
            eprintln!("gpund-shim step: {error}");
        }
    }

    pub(super) fn remove(&self) {
        if self.init.process.lives() {
            let _ = self.cgroups.remove(self.system, &self.group);
        }
    }

    pub(super) fn had_oom(&self) -> bool {
        self.cgroups.oom_kills(self.system, &self.job_group) > self.oom_before
            || (self.grant.memory_mib.is_some() && self.cgroups.oom_kills(self.system, &self.group) > 0)
    }
}

/// Notes which processes the tasks are. Without that, all of them are measured as one.
pub(super) fn note(files: &StepFiles, tasks: &[(u32, i32)]) {
    if let Err(error) = files.write_tasks(tasks) {
        eprintln!("gpund-shim step: its tasks can't be noted: {error}");
    }
}

/// Returns the last number in a line of a process's `status`.
fn last_number(status: &str, name: &str) -> Option<i32> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().last()?.parse().ok()
}

/// Lets the job's process numbers go on from a random place. An editor that has noted its server's number in the home then finds no
/// process of that number in another job. The kernel's setting is that of the namespace of who writes it.
fn scatter_pids(init: &Init) -> io::Result<()> {
    let space = std::fs::File::open(format!("/proc/{}/ns/pid", init.pid))?;
    if !init.process.lives() {
        return Err(io::Error::other("the job has ended"));
    }
    let first = FIRST_PIDS.0 + rand::random_range(0..FIRST_PIDS.1);
    let write = move || {
        setns(space, CloneFlags::CLONE_NEWPID)?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("echo {first} > /proc/sys/kernel/ns_last_pid")]).env_clear().stdin(Stdio::null());
        shell.status()?.success().then_some(()).ok_or_else(|| io::Error::other("ns_last_pid cannot be written"))
    };
    // The namespace is that of this thread's children from then on.
    std::thread::spawn(write).join().unwrap_or_else(|_| Err(io::Error::other("its thread has failed")))
}
