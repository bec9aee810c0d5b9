//! The supervisor of one attempt: starts its container, is that container's parent, carries out gpund's commands, and
//! reports the end when no process of the job is left. It outlives gpund, so that jobs survive a restart of the daemon.
//!
//! # Method
//!
//! [`Supervisor`] is a state machine with one thread. [`super::socket`] waits for a child's exit, a command or a timer,
//! and calls it. It acts on the machine through [`Sys`]. Work that may be slow or may crash runs in a child process,
//! most often `gpund-shim` in another [`ShimMode`], and the next step begins when that child exits.
//!
//! | phase | children, in order | module |
//! | --- | --- | --- |
//! | creating | prolog, unpack the image, fetch checkpoint or files, create or restore, put on GPUs | `start` |
//! | running | dump, put back on GPUs | `checkpoints`, `gpus`, `training` |
//! | ended | save the dump, send the files, epilog | `finish`, `sealed`, `epilog` |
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
//! - A job that is off its GPUs is not resumed until it is back on them.
//!
//! # Limits
//!
//! The end blocks: no command is answered while the dump is saved, the files are sent or the epilog runs. So does
//! taking restored programs off their GPUs before SIGKILL, for up to two seconds. The state is only in memory, so a job
//! does not survive its supervisor; [`super::recover`] cleans up in that case.

mod checkpoints;
mod commands;
mod epilog;
mod finish;
mod full_disk;
mod gpus;
mod lease;
mod memory;
mod replicator;
mod sealed;
mod start;
mod training;

use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_init::Order;
use gpun_node::phase::{Leaving, Phase, Running};
use gpun_node::shimlink::Event;

use crate::checkpoint::files::write_watch::WriteWatch;
use crate::checkpoint::saving::pauses::Pauses;
use crate::container::runtime_error::last_line;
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

/// The exit code of `gpund-shim unpack` when the image is at fault. The last line of its output says what is wrong.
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
    Dump(DumpPurpose),
    /// Puts the job's programs back on their GPUs. `deaths` counts the children that died trying.
    PutOnGpus {
        deaths: u32,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DumpPurpose {
    /// The job continues after the dump.
    Checkpoint,
    /// The job is ended after the dump.
    Eviction,
}

#[derive(Clone, Copy)]
struct WorkingChild {
    pid: i32,
    task: ChildTask,
}

/// Records that the job has to return to the queue because of its GPUs.
struct GpuEviction {
    leaving: Leaving,
    reason: String,
}

/// Runs one attempt, from the prolog to the exit record.
pub struct Supervisor<'a> {
    sys: &'a dyn Sys,
    dir: JobDir,
    spec: LaunchSpec,
    cgroups: Cgroups,
    phase: Phase,
    child: Option<WorkingChild>,
    /// The length of the log when this supervisor started. Its children's messages come after that.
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
    /// The reason why the last checkpoint of the running job failed. The next dump clears it.
    checkpoint_failure: Option<String>,
    /// The deadline of an eviction that waits for a checkpoint's dump, or for [`ChildTask::PutOnGpus`].
    postponed_eviction: Option<Instant>,
    /// The time at which the dump of the latest eviction is abandoned.
    dump_deadline: Option<Instant>,
    /// Set when gpund withdraws an eviction. The dump is then discarded, and the job continues.
    is_eviction_withdrawn: bool,
    /// The time at which the dump of an eviction succeeded, in Unix milliseconds. The job has not run since.
    dumped_ms: Option<u64>,
    /// The reason why the job could not be saved for an eviction.
    unsaved_reason: Option<String>,

    /// When gpund paused the job, by the boot clock.
    frozen_ms: Option<u64>,
    pauses: Pauses,
    ran_on_full_disk: full_disk::RanOnFullDisk,
    is_killed: bool,
    /// The reason for which the job was killed, from `ShimCommand::Fail`.
    fault: Option<String>,
    gpu_eviction: Option<GpuEviction>,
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
            runtime_started_ms: 0,
            early_exits: Vec::new(),
            queued_orders: VecDeque::new(),
            restored: None,
            restore_failure: Some(Leaving::NotRestored),
            checkpoints: VecDeque::new(),
            checkpoint_failure: None,
            postponed_eviction: None,
            dump_deadline: None,
            is_eviction_withdrawn: false,
            dumped_ms: None,
            unsaved_reason: None,
            frozen_ms: None,
            pauses: Pauses::default(),
            is_killed: false,
            fault: None,
            gpu_eviction: None,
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

    pub(super) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Ended(_))
    }

    /// Returns the events that describe the job's state. gpund is sent them when it connects, and after each change.
    pub(super) fn state_events(&self) -> Vec<Event> {
        let mut events = vec![Event::Phase(self.phase.clone())];
        events.extend(self.training_event());
        // gpund signals a job that was not saved, and the job has to be back on its GPUs to act on the signals.
        if let Some(why) = &self.unsaved_reason
            && self.is_running()
            && !self.is_moving_to_gpus()
        {
            events.push(Event::NotSaved { why: why.clone(), is_past: false });
        }
        if let Some(since_ms) = self.lease.paused_ms {
            events.push(Event::Paused { since_ms });
        }
        events
    }

    /// Returns the events for a new connection. They include the last checkpoint and a failure after it, because gpund
    /// may have been away at the time, or have died before it reported them.
    pub(super) fn greeting(&self) -> Vec<Event> {
        let mut events = self.state_events();
        // On a full disk, gpund could not store that it has paused the job.
        events.extend(self.frozen_ms.map(|since_ms| Event::Paused { since_ms }));
        events.extend(self.checkpoints.back().cloned().map(Event::Saved));
        events.extend(self.checkpoint_failure.clone().map(|why| Event::NotSaved { why, is_past: true }));
        events
    }

    /// Handles the exit of any child. Returns true if the job's state may have changed.
    pub fn child_ended(&mut self, child: ReapedChild) -> bool {
        if let Some(working) = self.child.take_if(|working| working.pid == child.pid) {
            match working.task {
                ChildTask::Prolog => self.on_prolog_exit(&child),
                ChildTask::Unpack => self.on_unpack_exit(&child),
                ChildTask::Fetch => self.on_fetch_exit(&child),
                ChildTask::LimitGpus => self.on_gpu_limit_exit(),
                ChildTask::Create => self.on_runtime_exit(&child),
                ChildTask::Dump(purpose) => self.on_dump_exit(&child, purpose),
                ChildTask::PutOnGpus { deaths } => self.on_gpu_move_exit(&child, deaths),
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

    fn child_task(&self) -> Option<ChildTask> {
        self.child.map(|child| child.task)
    }

    fn is_moving_to_gpus(&self) -> bool {
        matches!(self.child_task(), Some(ChildTask::PutOnGpus { .. }))
    }

    /// Starts `gpund-shim MODE JOB_FOLDER EXTRA…`, and returns its pid.
    fn spawn_shim(&self, mode: ShimMode, extra: &[String]) -> Result<i32, PrepareError> {
        let program = Path::new(OWN_PROGRAM);
        let mut arguments = vec![mode.word(), self.folder_argument()];
        arguments.extend_from_slice(extra);
        self.sys.spawn(program, &arguments).map_err(on_node("cannot start", program))
    }

    fn folder_argument(&self) -> String {
        self.dir.path().to_string_lossy().into_owned()
    }

    /// Returns the last line of the log, which is where a child that failed says why.
    fn last_log_line(&self) -> String {
        let log = self.dir.log_from(self.log_start);
        let line = last_line(&log);
        line.strip_prefix("gpund-shim: ").unwrap_or(line).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::testing;
    use crate::sys::Linux;

    #[test]
    fn a_new_connection_is_told_of_a_failed_checkpoint_as_a_past_failure() {
        let root = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::detect(&Linux).unwrap();
        let mut supervisor = Supervisor::new(&Linux, JobDir::new(root.path()), testing::spec(), cgroups);
        let mut expected = supervisor.greeting();
        supervisor.checkpoint_failure = Some("no space".to_owned());
        assert_eq!(supervisor.state_events(), expected);
        expected.push(Event::NotSaved { why: "no space".to_owned(), is_past: true });
        assert_eq!(supervisor.greeting(), expected);
    }
}
