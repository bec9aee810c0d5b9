//! The supervisor of one attempt: starts its container, is that container's parent, carries out gpund's commands, and
//! reports the end when no process of the job is left. It outlives gpund, so that jobs survive a restart of the daemon.
//!
//! # Method
//!
//! [`Supervisor`] has one thread. [`super::socket`] waits for a child's exit, a command or a timer, and calls it.
//! [`Supervision`] decides when the job is saved, paused and ended, and `container` carries that out through [`Sys`].
//! Work that may be slow or may crash runs in a child process, most often `gpund-shim` in another [`ShimMode`], and the
//! next step begins when that child exits.
//!
//! | phase | children, in order | module |
//! | --- | --- | --- |
//! | creating | prolog, unpack the image, fetch checkpoint or files, create or restore, put on GPUs | `start` |
//! | running | dump, put back on GPUs | `container`, `gpus`, `training` |
//! | ended | save the dump, send the files, epilog | `finish`, `checkpoints`, `sealed`, `epilog` |
//!
//! Each child is skipped if the job does not need it. A failure before the start takes the same way out as a normal
//! end, through `finish`. To evict a job, the supervisor dumps it, kills it, and only then moves the dump to the vault,
//! so that the owner gets the machine back without waiting for the upload.
//!
//! # Invariants
//!
//! - At most one child works on the job at a time. The helpers of a sealed job run beside it, and so do the
//!   children that replicate a restored job's checkpoint, and that take its programs off their GPUs before SIGTERM.
//! - The supervisor is a subreaper, so the container's process 1 becomes its child. That pid cannot be reused before
//!   the supervisor has collected it, which makes signals to it safe.
//! - The job's processes and cgroups are removed, and `exit.json` is written, before [`Phase::Ended`] is reported. A
//!   failure to remove them is named in the record. The job's files are removed afterwards.
//!
//! # Limits
//!
//! The end blocks: no command is answered while the dump is saved, the files are sent or the epilog runs. So does
//! taking restored programs off their GPUs before SIGKILL, for up to two seconds. The state is only in memory, so a job
//! does not survive its supervisor; [`super::recover`] cleans up in that case.

mod checkpoints;
mod commands;
mod container;
mod epilog;
mod finish;
mod full_disk;
mod gpus;
mod lease;
mod memory;
mod own_files;
mod replicator;
mod sealed;
mod start;
mod training;

use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_init::Order;
use gpun_node::phase::{Leaving, Phase, Running};
use gpun_node::shimlink::Event;
use gpun_node::supervisor::{self, ChildExit, Supervision};

use crate::checkpoint::files::write_watch::WriteWatch;
use crate::checkpoint::saving::pauses::Pauses;
use crate::child_report::ChildReport;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::{ReapedChild, Sys, fuse, log_line as log};

pub use finish::clean;
pub(super) use finish::release_resources;

/// How long a process may resist SIGKILL, as in a hung file system, before the supervisor abandons its cgroup.
const KILL_PATIENCE: Duration = Duration::from_secs(30);

/// How often the supervisor looks whether a job whose script has ended hangs on a FUSE mount.
const LAST_PROCESSES_INTERVAL: Duration = Duration::from_secs(3);

/// The path of this program. It stays valid when an upgrade replaces the program's file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// The exit code of `gpund-shim unpack` when the image is at fault.
pub const UNPACK_REFUSED: i32 = 65;

/// The task of a child that works on the job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChildTask {
    Prolog,
    Unpack,
    /// Fetches the job's checkpoint, or the files from which a sealed job starts.
    Fetch,
    /// Asks the driver to limit the job's GPU memory.
    LimitGpus,
    /// Starts or restores the container.
    Create,
    /// Puts a restored job's programs on their GPUs. `deaths` counts the children that died trying.
    PutOnGpus {
        deaths: u32,
    },
    /// A dumper or a mover that [`Supervision`] has started.
    Save,
}

struct ChildProcess {
    pid: i32,
    /// `None` for a program other than `gpund-shim`.
    report: Option<ChildReport>,
}

impl ChildProcess {
    fn into_exit(self, reaped: &ReapedChild) -> ChildExit {
        match self.report {
            Some(report) => report.into_exit(reaped.code_signal()),
            None => ChildExit::new(reaped.code_signal(), None),
        }
    }
}

struct WorkingChild {
    process: ChildProcess,
    task: ChildTask,
}

/// Runs one attempt, from the prolog to the exit record.
pub struct Supervisor<'a> {
    sys: &'a dyn Sys,
    dir: JobDir,
    spec: LaunchSpec,
    cgroups: Cgroups,
    phase: Phase,
    supervision: Supervision,
    child: Option<WorkingChild>,
    /// The length of the log when this supervisor started. The OCI runtime's messages come after that.
    log_start: u64,
    /// Events that gpund is sent once, unlike those of [`Supervisor::state_events`].
    pub(super) pending_events: Vec<Event>,
    lease: lease::Lease,
    sidecars: sealed::Sidecars,
    parking: Option<gpus::Parking>,
    replication: replicator::Replication,
    /// Set while a job with `--checkpoint=training` runs.
    trainings: Option<training::Trainings>,
    /// The ranks of such a job on this node have all reported the end of their fits.
    have_fits_finished: bool,
    /// The programs of the prolog that have not ended yet. The first is the one that runs.
    prologs: VecDeque<PathBuf>,
    /// The machine's mount namespace, which this process leaves for the job. It is held only for an epilog.
    host_mounts: Option<File>,
    /// Exists from just before the container is created until it runs.
    write_watch: Option<WriteWatch>,
    file_watches: own_files::FileWatches,

    /// The time at which the runtime was started, in Unix milliseconds.
    runtime_started_ms: u64,
    /// Children that exited before the pid of process 1 was known. Process 1 may be among them.
    early_exits: Vec<ReapedChild>,
    /// Orders that arrived before process 1 could take them.
    queued_orders: VecDeque<Order>,
    /// The restored container, while it waits for [`ChildTask::PutOnGpus`].
    restored: Option<Running>,
    /// How the attempt leaves if its restore fails. `None` means that the job may have run already.
    restore_failure: Option<Leaving>,

    /// The latest checkpoints of the running job, the newest last.
    checkpoints: VecDeque<Leaving>,
    pauses: Pauses,
    ran_on_full_disk: full_disk::RanOnFullDisk,
    /// Set when the machine shuts down and ends all processes. The job's exit status then says nothing about the job.
    pub(super) is_shutting_down: bool,
    /// The reason why the node must take no more jobs.
    drain_reason: Option<String>,
}

fn has_succeeded(child: &ReapedChild) -> bool {
    child.code_signal() == (0, 0)
}

impl<'a> Supervisor<'a> {
    /// Creates the supervisor for the launch in `dir`. Nothing happens before [`Supervisor::start`].
    pub fn new(sys: &'a dyn Sys, dir: JobDir, spec: LaunchSpec, cgroups: Cgroups) -> Self {
        Self {
            sys,
            dir,
            spec,
            cgroups,
            phase: Phase::Creating,
            supervision: Supervision::default(),
            child: None,
            log_start: 0,
            pending_events: Vec::new(),
            lease: lease::Lease::default(),
            sidecars: sealed::Sidecars::default(),
            parking: None,
            replication: replicator::Replication::NotNeeded,
            trainings: None,
            have_fits_finished: false,
            prologs: VecDeque::new(),
            host_mounts: None,
            write_watch: None,
            file_watches: own_files::FileWatches::default(),
            runtime_started_ms: 0,
            early_exits: Vec::new(),
            queued_orders: VecDeque::new(),
            restored: None,
            restore_failure: Some(Leaving::NotRestored),
            checkpoints: VecDeque::new(),
            pauses: Pauses::default(),
            is_shutting_down: false,
            ran_on_full_disk: full_disk::RanOnFullDisk::No,
            drain_reason: None,
        }
    }

    pub fn phase(&self) -> &Phase {
        &self.phase
    }

    fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Running(_))
    }

    fn init_pid(&self) -> Option<i32> {
        match &self.phase {
            Phase::Running(running) => Some(running.init_pid),
            _ => None,
        }
    }

    fn is_killed(&self) -> bool {
        self.supervision.is_killed()
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// Returns the events that describe the job's state. gpund is sent them when it connects, and after each change.
    pub(super) fn state_events(&self) -> Vec<Event> {
        let mut events = vec![Event::Phase(self.phase.clone())];
        events.extend(self.training_event());
        if let Some(since_ms) = self.lease.paused_ms {
            events.push(Event::Paused { since_ms });
        }
        events
    }

    /// Returns the events for a new connection. They include the last checkpoint and a failure after it, because gpund
    /// may have been away at the time, or have died before it reported them.
    pub(super) fn greeting(&self) -> Vec<Event> {
        let mut events = self.state_events();
        events.extend(self.checkpoints.back().cloned().map(Event::Saved));
        events.extend(self.supervision.greeting());
        events.extend(self.file_watches.has_resumed.then_some(Event::Resumed));
        events
    }

    /// Handles the exit of any child. Returns true if the job's state may have changed.
    pub(crate) fn child_ended(&mut self, child: ReapedChild) -> bool {
        if let Some(working) = self.child.take_if(|working| working.process.pid == child.pid) {
            let exit = working.process.into_exit(&child);
            match working.task {
                ChildTask::Prolog => self.on_prolog_exit(&child),
                ChildTask::Unpack => self.on_unpack_exit(&exit),
                ChildTask::Fetch => self.on_fetch_exit(&exit),
                ChildTask::LimitGpus => self.on_gpu_limit_exit(),
                ChildTask::Create => self.on_runtime_exit(&exit),
                ChildTask::PutOnGpus { deaths } => self.on_restored_gpus_exit(&exit, deaths),
                ChildTask::Save => self.handle_or_log(supervisor::Event::ChildExited(exit)),
            }
            return true;
        }
        if let Some(parking) = self.parking.take_if(|parking| parking.pid == child.pid) {
            self.complete_parking(&parking);
            return false;
        }
        if self.on_replicator_exit(&child) || self.sidecars.forget(child.pid) || self.on_delivery_exit(&child) {
            return false;
        }
        match &self.phase {
            Phase::Running(running) if running.init_pid == child.pid => {
                let (_, signal) = child.code_signal();
                self.finish(finish::Outcome::Ran { started_ms: running.started_ms, signal });
                true
            }
            Phase::Creating => {
                self.early_exits.push(child);
                false
            }
            // This is some orphan that the supervisor has inherited.
            _ => false,
        }
    }

    /// Frees the processes that process 1 has killed after the script, because it cannot exit before them. Returns the
    /// time until the next check.
    pub(super) fn check_last_processes(&self) -> Duration {
        if !self.is_running() || self.spec.sealed.is_some() {
            return Duration::MAX;
        }
        if super::recover::read_script_end(self.sys, &self.dir).is_some() {
            fuse::abort_own_mounts(self.sys, &self.cgroups.processes(self.sys, &self.spec.cgroup()));
        }
        LAST_PROCESSES_INTERVAL
    }

    /// Starts `gpund-shim MODE JOB_FOLDER EXTRA…`.
    fn spawn_shim(&self, mode: ShimMode, extra: &[String]) -> Result<ChildProcess, PrepareError> {
        self.spawn_own_program([&[mode.word(), self.folder_argument()], extra].concat())
    }

    fn spawn_own_program(&self, mut arguments: Vec<String>) -> Result<ChildProcess, PrepareError> {
        let program = Path::new(OWN_PROGRAM);
        let report = ChildReport::new().map_err(on_node("cannot start", program))?;
        arguments.push(report.argument());
        let pid = self.sys.spawn(program, &arguments).map_err(on_node("cannot start", program))?;
        Ok(ChildProcess { pid, report: Some(report) })
    }

    fn folder_argument(&self) -> String {
        self.dir.path().to_string_lossy().into_owned()
    }
}
