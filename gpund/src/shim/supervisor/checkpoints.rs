//! Dumps a running job, either for a checkpoint after which it continues, or for an eviction that ends it.

use std::path::Path;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitRecord, Leaving, Phase};
use gpun_node::shimlink::Event;

use super::{ChildTask, DumpPurpose, OWN_PROGRAM, Supervisor, WorkingChild, has_succeeded, log};
use crate::checkpoint::saving::retention::{self, CHECKPOINTS_KEPT};
use crate::checkpoint::{self, gpu, saving::fallback, saving::handover, saving::waiting_dump};
use crate::container::runtime_error::last_line;
use crate::launch::folder::write_json;
use crate::launch::shim_mode::ShimMode;
use crate::sys::ReapedChild;

/// How long a small job may be frozen for a checkpoint. The dumper adds time for a large one.
const CHECKPOINT_WITHIN_S: u64 = 120;

impl Supervisor<'_> {
    /// Starts a checkpoint, after which the job continues.
    pub(super) fn start_checkpoint(&mut self) -> Result<(), String> {
        if !self.is_running() || self.child.is_some() || self.dumped_ms.is_some() {
            return Err("it is already being saved, or is not running".into());
        }
        self.start_dump(DumpPurpose::Checkpoint, CHECKPOINT_WITHIN_S)
    }

    /// Starts a dump, after which the job is ended. A `within_s` of 0 means that the job must not be saved.
    pub(super) fn start_eviction(&mut self, within_s: u64) -> Result<(), String> {
        self.is_eviction_withdrawn = false;
        self.frozen_ms = None;
        self.note_pause(false);
        match self.phase {
            Phase::Ended(_) => return Err("the job has ended".into()),
            Phase::Creating => return Err("it has not started".into()),
            Phase::Running(_) => {}
        }
        if self.dumped_ms.is_some() || self.is_dumping_for_eviction() {
            return Ok(());
        }
        // The failure of an earlier try, after which the job has stayed, must not be reported as that of this one.
        self.unsaved_reason = None;
        if within_s == 0 {
            let kind = if self.spec.training.is_some() { "checkpoints of memory" } else { "checkpoints" };
            self.unsaved_reason = Some(format!("{kind} are turned off for it"));
            return Ok(());
        }
        if let Some(why) = self.reason_to_skip_dump() {
            self.pending_events.push(Event::NotSaved { why: why.clone(), is_past: false });
            self.unsaved_reason = Some(why);
            return Ok(());
        }
        let within = Duration::from_secs(within_s);
        if self.child_task() == Some(ChildTask::Dump(DumpPurpose::Checkpoint)) {
            let dump_time = checkpoint::dump_time(within);
            if handover::ask_to_leave(&self.dir, dump_time).is_ok() && handover::is_under_way(&self.dir) {
                self.postponed_eviction = Some(Instant::now() + within);
                self.dump_deadline = Some(Instant::now() + dump_time);
                return Ok(());
            }
        }
        // A checkpoint that has not frozen the job yet, or has resumed it already, makes way for a new dump. The job is
        // resumed first, because its steps have to run in order to get ready for that.
        if let Some(dump) = self.abandon_dump() {
            self.sys.kill(dump.pid, libc::SIGKILL).map_err(|error| error.to_string())?;
            self.keep_interrupted_checkpoint();
            self.resume_after_dump();
        }
        if self.is_moving_to_gpus() {
            self.postponed_eviction = Some(Instant::now() + within);
            return Ok(());
        }
        self.start_dump(DumpPurpose::Eviction, within_s)
    }

    /// Keeps what the killed child of a checkpoint has achieved: a stored checkpoint, or a whole dump.
    fn keep_interrupted_checkpoint(&mut self) {
        match checkpoint::last_saved(self.sys, &self.dir).filter(|saved| !self.checkpoints.contains(saved)) {
            // No older one is removed now, because that could make the owner wait for the network.
            Some(saved) => self.record_checkpoint(saved),
            None => fallback::set_aside(&self.dir),
        }
    }

    /// Starts the eviction that had to wait for a child, unless it has been withdrawn.
    pub(super) fn start_postponed_eviction(&mut self) {
        let Some(deadline) = self.postponed_eviction.take() else { return };
        if self.is_eviction_withdrawn || self.is_killed {
            return;
        }
        let within_s = deadline.saturating_duration_since(Instant::now()).as_secs().max(1);
        if let Err(why) = self.start_eviction(within_s) {
            self.unsaved_reason = Some(why);
        }
    }

    pub(super) fn is_dumping_for_eviction(&self) -> bool {
        self.child_task() == Some(ChildTask::Dump(DumpPurpose::Eviction))
    }

    /// Returns the child that dumps the job, if there is one. Its exit is ignored from now on.
    pub(super) fn abandon_dump(&mut self) -> Option<WorkingChild> {
        self.child.take_if(|child| matches!(child.task, ChildTask::Dump(_)))
    }

    fn start_dump(&mut self, purpose: DumpPurpose, within_s: u64) -> Result<(), String> {
        let mode = match purpose {
            DumpPurpose::Checkpoint => ShimMode::Keep,
            DumpPurpose::Eviction => ShimMode::Dump,
        };
        self.end_round_pause();
        handover::reset(&self.dir).map_err(|error| format!("cannot prepare its dump: {error}"))?;
        let pid = self.in_network(|| self.spawn_shim(mode, &[within_s.to_string()])).map_err(|error| error.reason)?;
        self.child = Some(WorkingChild { pid, task: ChildTask::Dump(purpose) });
        self.checkpoint_failure = None;
        self.dump_deadline = match purpose {
            DumpPurpose::Checkpoint => None,
            DumpPurpose::Eviction => Some(Instant::now() + checkpoint::dump_time(Duration::from_secs(within_s))),
        };
        Ok(())
    }

    pub(super) fn on_dump_exit(&mut self, child: &ReapedChild, purpose: DumpPurpose) {
        if !self.is_running() {
            return;
        }
        match purpose {
            DumpPurpose::Checkpoint => self.complete_checkpoint(child),
            DumpPurpose::Eviction => self.complete_eviction(child),
        }
        // The dump has resumed a job that gpund paused meanwhile.
        if self.frozen_ms.is_some()
            && self.child.is_none()
            && !self.is_killed
            && let Err(error) = self.set_frozen(true)
        {
            log(&error);
        }
    }

    fn complete_checkpoint(&mut self, child: &ReapedChild) {
        // The dump may lack a process that the kernel has killed.
        if self.is_starved() {
            return;
        }
        let has_whole_dump = has_succeeded(child) && handover::has_whole_dump(&self.dir);
        if self.postponed_eviction.is_some() {
            if has_whole_dump && (!self.is_eviction_withdrawn || self.is_too_late_to_stay()) {
                self.postponed_eviction = None;
                return self.end_dumped_job();
            }
            self.resume_after_dump();
            return self.start_postponed_eviction();
        }
        if has_whole_dump {
            return self.leave_without_gpus(&self.last_log_line());
        }
        let saved = if has_succeeded(child) { checkpoint::last_saved(self.sys, &self.dir) } else { None };
        let Some(saved) = saved else {
            let why = self.last_log_line();
            self.pending_events.push(Event::NotSaved { why: why.clone(), is_past: false });
            self.checkpoint_failure = Some(why);
            // The child may have been killed while the job was frozen.
            return self.resume_after_dump();
        };
        self.lease.on_resumed_after_dump();
        // The child has removed the older ones from the vault.
        self.checkpoints.drain(..self.checkpoints.len().saturating_sub(CHECKPOINTS_KEPT - 1));
        self.record_checkpoint(saved);
    }

    fn record_checkpoint(&mut self, saved: Leaving) {
        self.checkpoints.push_back(saved.clone());
        // gpund reads this list after the attempt's end, to remove these checkpoints from the vault.
        write_json(&self.dir.path().join(checkpoint::PERIODIC_CHECKPOINTS_FILE), &self.checkpoints, false)
            .warn_err("cannot record the job's periodic checkpoints");
        self.pending_events.push(Event::Saved(saved));
    }

    fn complete_eviction(&mut self, child: &ReapedChild) {
        if self.is_eviction_withdrawn && !self.is_too_late_to_stay() {
            self.resume_after_dump();
            return fallback::discard(&self.dir);
        }
        if !has_succeeded(child) {
            self.unsaved_reason = Some(self.last_log_line());
            return self.resume_after_dump();
        }
        self.end_dumped_job();
    }

    /// Returns true if a job has to leave with its dump although its eviction is withdrawn. Its way back to the GPUs
    /// may fail, and would outdate the dump, because the job's other processes run meanwhile.
    fn is_too_late_to_stay(&self) -> bool {
        gpu::is_off(&self.dir) && handover::has_whole_dump(&self.dir)
    }

    /// Kills a job that leaves with its dump. The dump is stored when no process of the job is left.
    fn end_dumped_job(&mut self) {
        self.dumped_ms = Some(self.sys.now_ms());
        if let Err(error) = self.kill() {
            log(&format!("cannot end the job after its dump: {error}"));
        }
    }

    /// Lets the job run again. If it is off its GPUs, that happens only after it has been put back on them. If
    /// the machine's owner has them by now, the job is ended instead.
    pub(super) fn resume_after_dump(&mut self) {
        if gpu::is_released(&self.dir) {
            let why = self.unsaved_reason.take().unwrap_or_else(|| self.last_log_line());
            // Processes that do not die are named in the exit record.
            self.evict_for_gpus(Leaving::Lost, why).warn_err("cannot send the job away");
            return;
        }
        self.lease.on_resumed_after_dump();
        if gpu::is_off(&self.dir) {
            return self.start_gpu_move(0);
        }
        if let Err(error) = checkpoint::resume_after_dump(self.sys, &self.dir, &self.spec, &self.cgroups) {
            log(&format!("cannot resume the job after the dump: {error}"));
        }
    }

    /// Moves the dump of an evicted job into the vault, and waits for that. No process of the job may be left.
    ///
    /// If the saver is killed while the dump waits, as at a shutdown, this process exits and leaves the dump in place.
    pub(super) fn save_dump(&self, dumped_ms: u64) -> Result<Leaving, String> {
        let saved = self.run_saver(&[ShimMode::Save.word(), self.folder_argument(), dumped_ms.to_string()]);
        if saved.is_err() && waiting_dump::exists(&self.dir) {
            log("the job's dump has not reached the depot, and is left to gpund");
            std::process::exit(1);
        }
        saved
    }

    /// Stores the periodic dump that an eviction has set aside, if the job has left without a newer one.
    pub(super) fn save_fallback(&mut self, record: &ExitRecord) {
        let has_newer = matches!(record.leaving, Some(Leaving::Saved { .. }));
        let was_sent_away = (self.is_killed || self.unsaved_reason.is_some()) && !self.is_eviction_withdrawn;
        if has_newer || !was_sent_away || !fallback::exists(&self.dir) {
            return;
        }
        match self.run_saver(&[ShimMode::SaveFallback.word(), self.folder_argument()]) {
            Ok(saved) => {
                if let Err(error) = fallback::write_result(&self.dir, &saved) {
                    log(&format!("cannot record the job's last periodic checkpoint: {error}"));
                }
                self.record_checkpoint(saved);
            }
            Err(why) => log(&format!("cannot store the job's last periodic checkpoint: {why}")),
        }
    }

    /// Frees the room that a failed try to save the job has taken in the vault.
    pub(super) fn remove_leftover_chunks(&self, record: &ExitRecord) {
        if (record.leaving == Some(Leaving::Lost) || self.unsaved_reason.is_some())
            && let Err(error) = retention::remove_leftovers(&self.spec)
        {
            log(&format!("cannot remove the chunks of a failed checkpoint: {error}"));
        }
    }

    fn run_saver(&self, arguments: &[String]) -> Result<Leaving, String> {
        let (has_succeeded, output) =
            self.sys.run(Path::new(OWN_PROGRAM), arguments).map_err(|error| error.to_string())?;
        if !has_succeeded {
            return Err(last_line(&output).trim_start_matches("gpund-shim: ").to_owned());
        }
        checkpoint::last_saved(self.sys, &self.dir).ok_or_else(|| "it is not in the vault".to_owned())
    }
}
