//! Puts a job's programs back on their GPUs after a dump or a restore, and checks that the GPUs are empty at its end.

use std::path::Path;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_init::Order;
use gpun_node::phase::{ExitCause, ExitRecord};
use gpun_node::supervisor::{ChildExit, GpuMove};

use super::{ChildTask, KILL_PATIENCE, OWN_PROGRAM, Supervisor, WorkingChild, log};
use crate::checkpoint::gpu;
use crate::gpu::faults::{GpuFaults, with_gpu};
use crate::gpu::monitor;
use crate::gpu::probe::{self, Prober};
use crate::launch::error::PrepareError;
use crate::launch::shim_mode::ShimMode;

/// The longest that taking restored programs off their GPUs delays SIGKILL. The machine's owner may be waiting.
const PARK_BEFORE_KILL: Duration = Duration::from_secs(2);

/// A child that takes restored programs off their GPUs, for which SIGTERM waits.
pub(super) struct Parking {
    pub pid: i32,
    /// The job's memory limits, which the child raises.
    limits: Vec<(String, u64)>,
}

impl Supervisor<'_> {
    /// Returns why CUDA does not work on one of the job's GPUs. The controller may not have heard of that yet.
    pub(super) fn known_cuda_failure(&self) -> Option<String> {
        let gpus = self.spec.gpus.as_ref()?;
        gpus.found.units.iter().find_map(|unit| Some(with_gpu(unit, &probe::last_failure(&gpus.node_dir, unit)?)))
    }

    /// Freezes the job, and starts a child that puts its programs on their GPUs.
    pub(super) fn start_mover(&mut self, task: ChildTask) -> Result<(), String> {
        let explain = |why: String| format!("cannot start a process to put it on its GPUs: {why}");
        self.cgroups.freeze(self.sys, &self.spec.cgroup(), true).map_err(|error| explain(error.to_string()))?;
        let arguments = vec![ShimMode::Gpu.word(), "on".to_owned(), self.folder_argument()];
        let process = self.spawn_own_program(arguments).map_err(|error| explain(error.reason))?;
        self.child = Some(WorkingChild { process, task });
        Ok(())
    }

    /// `deaths` counts the earlier tries.
    pub(super) fn put_restored_job_on_gpus(&mut self, deaths: u32) {
        if let Err(why) = self.start_mover(ChildTask::PutOnGpus { deaths }) {
            self.fail_start_for(ExitCause::NotBackOnGpu, PrepareError::node(why));
        }
    }

    pub(super) fn on_restored_gpus_exit(&mut self, exit: &ChildExit, deaths: u32) {
        // A mover that dies releases the threads that it has held, so the job may have run.
        let may_have_run = matches!(exit, ChildExit::Signal(_)) || deaths > 0;
        if may_have_run {
            self.restore_failure = None;
        }
        match GpuMove::after(exit, deaths) {
            GpuMove::Done => {
                if let Some(running) = self.restored.take() {
                    self.enter_running(running);
                }
            }
            GpuMove::TryAgain if !self.is_killed() => self.put_restored_job_on_gpus(deaths + 1),
            GpuMove::LacksMemory(why) if !may_have_run => self.fail_start(PrepareError::shortage(why)),
            GpuMove::LacksMemory(why) | GpuMove::Failed(why) => {
                self.fail_start_for(ExitCause::NotBackOnGpu, PrepareError::node(why));
            }
            _ => self.fail_start_for(ExitCause::NotBackOnGpu, PrepareError::node("killed")),
        }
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

    /// Waits until the job has left its GPUs, and records their usage. Returns the fault of one of them, which for a
    /// job that `has_failed` by itself includes that CUDA does not work.
    ///
    /// This must happen before the cgroup is removed, because that tells the owner that the machine is free.
    pub(super) fn vacate_gpus(&mut self, record: &mut ExitRecord, has_failed: bool) -> Option<String> {
        self.abandon_parking();
        let gpus = self.spec.gpus.as_ref()?;
        let are_dead = self.cgroups.kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE).is_ok();
        if are_dead {
            monitor::wait_until_empty(&self.dir, gpus);
        }
        record.usage.gpu = monitor::read_usage(&self.dir).map(|used| used.figures());
        record.usage.energy_j = monitor::read_energy_j(&self.dir);
        record.gpu_history = monitor::read_history(&self.dir).map(Box::new);
        let mut fault = GpuFaults::read(&gpus.node_dir).reason_to_leave(gpus);
        if fault.is_none() && has_failed && record.started_ms > 0 && !self.is_killed() {
            let prober = Prober::new(Path::new(OWN_PROGRAM), &gpus.found, &gpus.node_dir);
            fault = gpus.found.units.iter().find_map(|unit| Some(with_gpu(unit, &prober.failure_now(unit)?)));
        }
        if fault.is_none() && !are_dead {
            self.drain_reason = Some(format!("cannot kill the processes of job {}, which has GPUs", self.spec.job_id));
        }
        fault
    }
}
