//! Puts a job's programs back on their GPUs after a dump or a restore, and checks that the GPUs are empty at its end.

use std::path::Path;
use std::time::Duration;

use gpun_core::moves::NOT_BACK_ON_GPU;
use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::phase::{ExitRecord, Leaving};

use super::{ChildTask, GpuEviction, KILL_PATIENCE, OWN_PROGRAM, Supervisor, WorkingChild, log};
use crate::checkpoint::{gpu, saving::handover};
use crate::gpu::monitor;
use crate::launch::error::{EXIT_SHORTAGE, PrepareError};
use crate::launch::shim_mode::ShimMode;
use crate::sys::ReapedChild;

/// The longest that taking restored programs off their GPUs delays SIGKILL. The machine's owner may be waiting.
const PARK_BEFORE_KILL: Duration = Duration::from_secs(2);

/// A child that takes restored programs off their GPUs, for which SIGTERM waits.
pub(super) struct Parking {
    pub pid: i32,
    /// The job's memory limits, which the child raises.
    limits: Vec<(String, u64)>,
}

impl Supervisor<'_> {
    /// Freezes the job, and starts a child that puts its programs on their GPUs. `deaths` counts the earlier tries.
    pub(super) fn start_gpu_move(&mut self, deaths: u32) {
        let arguments = [ShimMode::Gpu.word(), "on".to_owned(), self.folder_argument()];
        let frozen = self.cgroups.freeze(self.sys, &self.spec.cgroup(), true);
        match frozen.and_then(|()| self.sys.spawn(Path::new(OWN_PROGRAM), &arguments)) {
            Ok(pid) => self.child = Some(WorkingChild { pid, task: ChildTask::PutOnGpus { deaths } }),
            Err(error) => self.fail_gpu_move(format!("cannot start a process to put it on its GPUs: {error}")),
        }
    }

    pub(super) fn on_gpu_move_exit(&mut self, child: &ReapedChild, deaths: u32) {
        if self.has_ended() {
            return;
        }
        let (code, signal) = child.code_signal();
        // A mover that dies releases the threads that it has held, so a restored job may have run.
        let may_have_run = signal != 0 || deaths > 0;
        if may_have_run && self.restored.is_some() {
            self.restore_failure = None;
        }
        match (code, signal) {
            (0, 0) => self.complete_gpu_move(),
            (EXIT_SHORTAGE, 0) if self.restored.is_some() && !may_have_run => {
                self.restored = None;
                self.fail_start(PrepareError::shortage(self.last_log_line()));
            }
            (EXIT_SHORTAGE, 0) if self.restored.is_none() => self.leave_without_gpus(&self.last_log_line()),
            (_, 0) => self.fail_gpu_move(self.last_log_line()),
            (_, libc::SIGALRM) => self.fail_gpu_move("the GPU driver did not answer in time".to_owned()),
            _ if !self.is_killed && deaths + 1 < gpu::MOVER_DEATHS_MAX => self.start_gpu_move(deaths + 1),
            (_, signal) => {
                self.fail_gpu_move(format!("the process that calls the GPU driver was killed by signal {signal}"));
            }
        }
    }

    /// Lets the job run, and starts an eviction that had to wait for the move.
    fn complete_gpu_move(&mut self) {
        if let Some(running) = self.restored.take() {
            return self.enter_running(running);
        }
        self.resume_after_dump();
        self.start_postponed_eviction();
    }

    /// Ends a job that cannot return to its GPUs, without counting that against it. It leaves with its dump if that is
    /// whole.
    pub(super) fn leave_without_gpus(&mut self, why: &str) {
        if !self.is_killed && handover::has_whole_dump(&self.dir) {
            self.dumped_ms = Some(self.sys.now_ms());
        }
        // Processes that do not die are named in the exit record.
        self.evict_for_gpus(Leaving::Lost, format!("{NOT_BACK_ON_GPU}: {why}")).warn_err("cannot send the job away");
    }

    fn can_park(&self) -> bool {
        self.is_running() && gpu::can_park(&self.dir, &self.spec, &self.cgroups)
    }

    /// Starts a child that takes the restored programs which SIGTERM will kill off their GPUs. Returns false if the
    /// signal has nothing to wait for.
    pub(super) fn start_parking(&mut self) -> bool {
        if self.parking.is_none() && self.can_park() {
            let limits = self.cgroups.memory_limits(self.sys, &self.spec.cgroup());
            let arguments =
                [ShimMode::Gpu.word(), "park".to_owned(), self.folder_argument(), libc::SIGTERM.to_string()];
            match self.sys.spawn(Path::new(OWN_PROGRAM), &arguments) {
                Ok(pid) => self.parking = Some(Parking { pid, limits }),
                Err(error) => log(&format!("cannot take the job off its GPUs before SIGTERM: {error}")),
            }
        }
        self.parking.is_some()
    }

    /// Sends the SIGTERM that has waited, whether or not the programs have left their GPUs.
    pub(super) fn complete_parking(&mut self, parking: &Parking) {
        if let Err(error) = self.order_init(Order::All(libc::SIGTERM as u8)) {
            log(&format!("cannot send SIGTERM: {error}"));
        }
        // The rest of the job may outlive the signal. The group of a step may be removed by now.
        for (group, bytes) in &parking.limits {
            self.cgroups.lower_memory(self.sys, group, *bytes).log_err();
        }
    }

    /// Kills the child of [`Supervisor::start_parking`]. Returns whether there was one.
    fn abandon_parking(&mut self) -> bool {
        let Some(parking) = self.parking.take() else { return false };
        // The child has not been collected, so this cannot fail.
        self.sys.kill(parking.pid, libc::SIGKILL).log_err();
        true
    }

    /// Takes restored programs off their GPUs if that is quick. It blocks, so it never outlasts the lease.
    pub(super) fn park_before_kill(&mut self) {
        if self.abandon_parking() || !self.can_park() {
            return;
        }
        if let Err(error) = gpu::park(&self.dir, libc::SIGKILL, PARK_BEFORE_KILL.min(self.lease_time_left())) {
            log(&format!("cannot take the job off its GPUs; killing it anyway: {error}"));
        }
    }

    /// Ends a job that cannot get back on its GPUs.
    fn fail_gpu_move(&mut self, why: String) {
        if self.restored.take().is_some() {
            return self.fail_start(PrepareError::node(format!("{NOT_BACK_ON_GPU}: {why}")));
        }
        if handover::has_whole_dump(&self.dir) {
            return self.leave_without_gpus(&why);
        }
        // If a failed dump came first, its reason tells the user more.
        let why = self.unsaved_reason.take().or(self.checkpoint_failure.take()).unwrap_or(why);
        // Processes that do not die are named in the exit record.
        self.evict_for_gpus(Leaving::GpuUnsavable, why).warn_err("cannot send the job away");
    }

    /// Kills the job so that it returns to the queue, unless it has been killed for another reason already.
    pub(super) fn evict_for_gpus(&mut self, leaving: Leaving, reason: String) -> Result<(), String> {
        if !self.is_killed {
            self.gpu_eviction = Some(GpuEviction { leaving, reason });
        }
        self.kill()
    }

    /// Waits until the job has left its GPUs, and records their usage and their part in its end.
    ///
    /// This must happen before the cgroup is removed, because that tells the owner that the machine is free.
    pub(super) fn vacate_gpus(&mut self, record: &mut ExitRecord) {
        self.abandon_parking();
        self.keep_dump_of_dead_job();
        let Some(gpus) = &self.spec.gpus else { return };
        let are_dead = self.cgroups.kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE).is_ok();
        if are_dead {
            monitor::wait_until_empty(&self.dir, gpus);
        }
        record.usage.gpu = monitor::read_usage(&self.dir).map(|used| used.figures());
        record.usage.energy_j = monitor::read_energy_j(&self.dir);
        record.gpu_history = monitor::read_history(&self.dir).map(Box::new);
        let fault = monitor::GpuFaults::read(&gpus.node_dir).reason_to_leave(gpus);
        if fault.is_none() && !are_dead {
            self.drain_reason = Some(format!("cannot kill the processes of job {}, which has GPUs", self.spec.job_id));
        }
        // A job that leaves with a dump is recorded as saved, and only the reason remains of its eviction.
        if self.dumped_ms.is_some()
            && let Some(eviction) = self.gpu_eviction.take()
        {
            record.reason = Some(eviction.reason);
        }
        let has_failed = record.code != 0 || record.signal != 0;
        if has_failed && !self.is_killed {
            self.gpu_eviction = self.blame_gpus(fault);
        }
    }

    /// Lets a job that has died on its way back to its GPUs leave with its dump. Its exit status counts for nothing,
    /// because a script may exit with 0 after its program has died.
    fn keep_dump_of_dead_job(&mut self) {
        if self.is_killed || !gpu::is_off(&self.dir) || !handover::has_whole_dump(&self.dir) || self.is_starved() {
            return;
        }
        if let Some(child) = self.child.take() {
            // The child has not been collected, so this cannot fail.
            self.sys.kill(child.pid, libc::SIGKILL).log_err();
        }
        self.dumped_ms = Some(self.sys.now_ms());
        self.is_killed = true;
        let reason = format!("{NOT_BACK_ON_GPU}: it ended on the way");
        self.gpu_eviction = Some(GpuEviction { leaving: Leaving::Lost, reason });
    }

    /// Explains a job's failure by its GPUs, if it can. The job may have died of a GPU fault before gpund evicted it,
    /// or of being taken off its GPUs.
    fn blame_gpus(&self, fault: Option<String>) -> Option<GpuEviction> {
        if let Some(reason) = fault {
            return Some(GpuEviction { leaving: Leaving::GpuFailed, reason });
        }
        if gpu::is_off(&self.dir) {
            let reason = "it ended while it was off its GPUs".to_owned();
            return Some(GpuEviction { leaving: Leaving::GpuUnsavable, reason });
        }
        None
    }
}
