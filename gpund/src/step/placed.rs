//! A step's position in the machine: below process 1 of a container, and in a cgroup of its own.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::phase::Running;
use gpun_node::usage::{TaskCounters, TaskId};
use gpun_proto::pb::StepBind;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

use super::away::SavedStep;
use super::grant::StepGrant;
use super::lineage;
use super::record::StepFiles;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::hold_init;
use crate::sys::{Linux, ProcessHandle, Sys, log_line, probe};

/// How long processes may resist SIGKILL.
const KILL_PATIENCE: Duration = Duration::from_secs(10);

/// A handle to process 1 of a container. Its pid may be reused once it has exited, so whatever is read from `/proc` by
/// that pid counts only if the process is alive afterwards.
pub(super) struct ContainerInit {
    /// The pid on the host.
    pub(super) pid: i32,
    pub(super) process: ProcessHandle,
}

/// A child of a container's process 1.
pub(super) struct InitChild {
    pub(super) container_pid: i32,
    host_pid: i32,
}

impl ContainerInit {
    pub(super) fn hold(running: &Running) -> io::Result<Self> {
        Ok(Self { pid: running.init_pid, process: hold_init(running)? })
    }

    pub(super) fn is_alive(&self) -> bool {
        self.process.lives()
    }

    fn check_alive(&self) -> io::Result<()> {
        if self.is_alive() { Ok(()) } else { Err(io::Error::other("the job has ended")) }
    }

    /// Sends an order to process 1. A failure is only logged.
    pub(super) fn order(&self, order: Order) {
        if let Err(error) = self.process.order(order) {
            log_line(&format!("gpund-shim step: cannot send an order to process 1: {error}"));
        }
    }

    /// Opens the container's root folder.
    pub(super) fn open_root(&self) -> io::Result<File> {
        let root = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(format!("/proc/{}/root", self.pid))?;
        self.check_alive()?;
        Ok(root)
    }

    /// Translates a pid on the host to the pid inside the container. Returns `None` unless it is a child of process 1.
    pub(super) fn container_pid_of_child(&self, host_pid: i32) -> Option<i32> {
        let status = fs::read_to_string(format!("/proc/{host_pid}/status")).ok()?;
        let is_child = last_number(&status, "PPid:")? == self.pid && self.is_alive();
        if is_child { last_number(&status, "NSpid:") } else { None }
    }

    /// Lists the children of process 1. While some of them exit, the kernel's list may omit others.
    pub(super) fn children(&self) -> Vec<InitChild> {
        let list = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.pid)).unwrap_or_default();
        let mut children = Vec::new();
        for host_pid in list.split_whitespace().filter_map(|pid| pid.parse().ok()) {
            if let Some(container_pid) = self.container_pid_of_child(host_pid) {
                children.push(InitChild { container_pid, host_pid });
            }
        }
        children
    }
}

/// Returns the last number in the line of a process's `status` that begins with `name`.
fn last_number(status: &str, name: &str) -> Option<i32> {
    status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().last()?.parse().ok()
}

/// The container, cgroup and CPUs of one step.
pub(super) struct Placement<'a> {
    /// The job's folder, even if the step has a container of its own.
    pub(super) job_dir: JobDir,
    cgroups: &'a Cgroups,
    step_cgroup: String,
    job_cgroup: String,
    /// The number of OOM kills in the job before the step began.
    oom_kills_before: u64,
    step: u32,
    pub(super) init: ContainerInit,
    pub(super) grant: StepGrant,
    /// How tasks are bound to the CPUs of `grant`. They are not bound if those are not the machine's real CPUs.
    pub(super) bind: Option<StepBind>,
    pub(super) node: String,
}

impl<'a> Placement<'a> {
    pub(super) fn new(
        job_dir: &JobDir,
        cgroups: &'a Cgroups,
        spec: &LaunchSpec,
        step: u32,
        init: ContainerInit,
        grant: StepGrant,
    ) -> Self {
        let job_cgroup = spec.cgroup();
        Self {
            job_dir: job_dir.clone(),
            cgroups,
            step_cgroup: format!("{job_cgroup}/step_{step}"),
            oom_kills_before: cgroups.oom_kills(&Linux, &job_cgroup),
            job_cgroup,
            step,
            init,
            grant,
            bind: None,
            node: spec.node_name.clone(),
        }
    }

    /// Returns what a task has used, from its samples and from what process 1 has `reported` at its end.
    pub(super) fn usage_of_ended(&self, task: u32, reported: Option<gpun_init::ResourceUsage>) -> TaskCounters {
        let id = TaskId { step: Some(self.step), task };
        crate::launch::usage::of_ended_task(&self.job_dir, id, reported).unwrap_or_default()
    }

    /// Returns true if the job is being ended because it has to leave this machine.
    pub(super) fn is_sent_away(&self) -> bool {
        self.job_dir.sent_away().exists()
    }

    /// Has process 1 send a signal to the step's tasks.
    pub(super) fn signal_tasks(&self, signal: u8) {
        self.init.order(Order::Step(self.step, signal));
    }

    /// Has process 1 send a signal to the process group of each of the step's tasks.
    pub(super) fn signal_groups(&self, signal: u8) {
        self.signal_tasks(Order::NEXT_TO_GROUP);
        self.signal_tasks(signal);
    }

    /// Moves the tasks of a restored step into its cgroup, together with the processes that they have started.
    pub(super) fn adopt_restored(&self, saved: &SavedStep, files: &StepFiles) {
        let children = self.init.children();
        let mut tasks = Vec::new();
        for task in &saved.tasks {
            let child = children.iter().find(|child| task.end.is_none() && Some(child.container_pid) == task.inside);
            let Some(child) = child else {
                // The task stays listed, because a task's position is its local rank.
                tasks.push((task.number, 0));
                continue;
            };
            if let Err(error) = self.enter(child.host_pid, saved.tasks.len(), 0) {
                log_line(&format!("gpund-shim step: cannot put a task into the step's cgroup: {error}"));
            }
            tasks.push((task.number, child.host_pid));
        }
        let task_pids: Vec<i32> = tasks.iter().map(|(_, pid)| *pid).filter(|pid| *pid != 0).collect();
        self.gather_descendants("freezer", &task_pids);
        if self.grant.memory_mib.is_some() {
            self.gather_descendants("memory", &task_pids);
        }
        record_task_pids(files, &tasks);
    }

    fn gather_descendants(&self, controller: &str, task_pids: &[i32]) {
        self.cgroups.move_into_group(&Linux, controller, &self.job_cgroup, &self.step_cgroup, &|pid| {
            self.init.is_alive() && lineage::descends_from(&Linux, pid, task_pids)
        });
    }

    /// Binds the `local`th of `task_count` tasks to its CPUs, and moves it into the step's cgroup, so that whatever it
    /// leaves behind is found. Returns the CPUs, if it was bound.
    ///
    /// With cgroup v1 the task moves only in the freezer's hierarchy, because the counters are the job's. It also moves
    /// in the memory hierarchy if the step has a limit of its own.
    pub(super) fn enter(&self, pid: i32, task_count: usize, local: usize) -> io::Result<Option<Vec<u32>>> {
        // The handle shows at the end whether the pid has belonged to the same process throughout.
        let task = ProcessHandle::open(pid)?;
        if self.init.container_pid_of_child(pid).is_none() {
            return Err(io::Error::other("it has ended"));
        }
        let cpus = self.bind.as_ref().and_then(|bind| self.grant.cpus_of(bind, task_count, local, &probe::place));
        if let Some(cpus) = &cpus {
            set_affinity(pid, cpus)?;
        }
        if let Some(folder) = self.cgroups.folder("freezer", &self.step_cgroup) {
            join_cgroup(&folder, pid)?;
        }
        if let Some(limit_mib) = self.grant.memory_mib
            && let Some(folder) = self.cgroups.folder("memory", &self.step_cgroup)
        {
            join_cgroup(&folder, pid)?;
            let bytes = limit_mib.saturating_mul(1 << 20);
            self.cgroups.limit_memory(&Linux, &self.job_cgroup, &self.step_cgroup, bytes)?;
        }
        if task.lives() { Ok(cpus) } else { Err(io::Error::other("it ended meanwhile")) }
    }

    /// Kills the processes in the step's cgroup, but only while the container lives. After that the job's cgroup is
    /// removed, and its name may soon belong to the job's next attempt.
    pub(super) fn kill_cgroup(&self) {
        if let Err(error) = self.cgroups.kill_while(&Linux, &self.step_cgroup, KILL_PATIENCE, &|| self.init.is_alive())
        {
            log_line(&format!("gpund-shim step: {error}"));
        }
    }

    pub(super) fn remove_cgroup(&self) {
        if self.init.is_alive() {
            self.cgroups.remove(&Linux, &self.step_cgroup).log_err();
        }
    }

    /// Returns true if the job's or the step's memory limit has killed a process since the step began.
    pub(super) fn had_oom(&self) -> bool {
        self.cgroups.oom_kills(&Linux, &self.job_cgroup) > self.oom_kills_before
            || (self.grant.memory_mib.is_some() && self.cgroups.oom_kills(&Linux, &self.step_cgroup) > 0)
    }
}

fn set_affinity(pid: i32, cpus: &[u32]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu as usize)?;
    }
    Ok(sched_setaffinity(Pid::from_raw(pid), &set)?)
}

/// Moves a process into the cgroup with this folder, which is created if necessary.
fn join_cgroup(folder: &Path, pid: i32) -> io::Result<()> {
    if let Err(error) = fs::create_dir(folder)
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    Linux.write(&folder.join("cgroup.procs"), pid.to_string().as_bytes())
}

/// Records the number and host pid of each task. If that fails, all tasks are measured as one.
pub(super) fn record_task_pids(files: &StepFiles, tasks: &[(u32, i32)]) {
    if let Err(error) = files.write_tasks(tasks) {
        log_line(&format!("gpund-shim step: cannot record the tasks' pids: {error}"));
    }
}
