//! What a supervisor does about a job's GPUs: has its programs put back on them, and sees that they are empty at its end.

use std::path::Path;
use std::time::Instant;

use gpun_node::phase::{ExitRecord, Leaving, Phase};

use super::{KILL_PATIENCE, Supervisor, Work};
use crate::checkpoint::gpu;
use crate::gpu::monitor;
use crate::launch::error::PrepareError;
use crate::launch::shim_mode::ShimMode;
use crate::sys::Reaped;

/// So many movers may die while they put a job on its GPUs.
const MOVERS_MAX: u32 = 3;

impl Supervisor<'_> {
    /// Has the job's programs put on their GPUs; it stands still until then.
    pub(super) fn start_mover(&mut self, deaths: u32) {
        let arguments = [ShimMode::Gpu.word(), "on".to_owned(), self.dir.path().to_string_lossy().into_owned()];
        let frozen = self.cgroups.freeze(self.sys, &self.spec.cgroup(), true);
        match frozen.and_then(|()| self.sys.spawn(Path::new("/proc/self/exe"), &arguments)) {
            Ok(pid) => self.child = Some((pid, Work::PutOnGpus { deaths })),
            Err(error) => self.lost_off_gpus(format!("nothing can be started to put it on its GPUs: {error}")),
        }
    }

    pub(super) fn mover_ended(&mut self, child: &Reaped, deaths: u32) {
        match child.code_signal() {
            _ if matches!(self.phase, Phase::Ended(_)) => {}
            (0, 0) => match (self.arrived.take(), self.leaves_by.take().filter(|_| !self.stays)) {
                (Some(running), _) => self.begin_running(running),
                (None, by) => {
                    self.go_on();
                    let left_s = by.map(|by| by.saturating_duration_since(Instant::now()).as_secs().max(1));
                    self.unsaved = left_s.and_then(|left_s| self.leave(left_s).err()).or(self.unsaved.take());
                }
            },
            (_, 0) => self.lost_off_gpus(self.last_words()),
            (_, libc::SIGALRM) => self.lost_off_gpus("the GPU's driver did not answer in time".to_owned()),
            _ if !self.killed && deaths + 1 < MOVERS_MAX => self.start_mover(deaths + 1),
            (_, signal) => {
                self.lost_off_gpus(format!("the process that calls the GPU's driver ended with signal {signal}"))
            }
        }
    }

    fn lost_off_gpus(&mut self, why: String) {
        if self.arrived.take().is_some() {
            return self.finish(Err(PrepareError::node(why)));
        }
        let why = self.unsaved.take().or(self.keep_failure.take()).unwrap_or(why);
        // What does not die is named in the job's end.
        let _ = self.evict(Leaving::GpuUnsavable, why);
    }

    pub(super) fn evict(&mut self, how: Leaving, why: String) -> Result<(), String> {
        if !self.killed {
            self.evicted = Some((how, why));
        }
        self.kill()
    }

    /// Waits until the job's GPUs are empty of it, and adds to its end what they have to do with it.
    pub(super) fn leave_gpus(&mut self, record: &mut ExitRecord) {
        let Some(given) = &self.spec.gpus else { return };
        // The owner is told that the machine is free when the group is gone.
        let are_dead = self.cgroups.kill(self.sys, &self.spec.cgroup(), KILL_PATIENCE).is_ok();
        let is_empty = are_dead && monitor::wait_until_empty(&self.dir, given);
        record.usage.gpu = monitor::used(&self.dir).map(|used| used.figures());
        let fault = monitor::Faults::read(&given.node_dir).against(given);
        if fault.is_none() && !is_empty {
            let undying = || format!("processes of job {}, which has GPUs, do not die", self.spec.job_id);
            self.drain = Some(if are_dead { self.last_words() } else { undying() });
        }
        // It may have failed of a fault before the order came, or of being taken off its GPUs.
        if (record.code, record.signal) != (0, 0) && !self.killed {
            let was_off = gpu::is_off(&self.dir).then(|| "it ended while it was off its GPUs".to_owned());
            self.evicted =
                fault.map(|why| (Leaving::GpuFailed, why)).or(was_off.map(|why| (Leaving::GpuUnsavable, why)));
        }
    }
}
