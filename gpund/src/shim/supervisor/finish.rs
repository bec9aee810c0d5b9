//! Ends an attempt: frees its resources, and works out how it ended.

use std::io;
use std::path::Path;
use std::time::Duration;

use gpun_init::ScriptExit;
use gpun_node::phase::{ExitCause, ExitKind, ExitRecord, Leaving, Phase, Usage};
use gpun_node::supervisor::{Container as _, Departure, EndFacts, Event};

use super::{KILL_PATIENCE, Supervisor, log};
use crate::launch::error::PrepareError;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::shim::recover;
use crate::step::record::StepFiles;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Sys, volume};
use crate::{checkpoint, container};

/// The wait for the steps of an ended job to record their own ends is at most this many polls.
const STEP_END_POLLS: u32 = 200;
const STEP_END_POLL_INTERVAL: Duration = Duration::from_millis(5);

const SIGKILL: u8 = libc::SIGKILL as u8;

/// How far an attempt got.
pub(super) enum Outcome {
    NotStarted(ExitCause, PrepareError),
    /// Process 1 has exited. `signal` is the signal that killed it, or 0.
    Ran {
        started_ms: u64,
        signal: i32,
    },
}

impl Supervisor<'_> {
    /// Removes the job's processes and cgroups, and enters [`Phase::Ended`], which must not be reported before
    /// [`Supervisor::conclude`]. The job's files are left for [`Supervisor::remove_files`].
    pub(super) fn finish(&mut self, outcome: Outcome) {
        self.end_replication();
        self.handle_or_log(Event::Exited);
        if self.supervision.is_dumped() && self.spec.sealed.is_some() {
            // The disk works while the dump is sent.
            self.flush_volume_in_background();
        }
        let mut record = self.build_record(outcome);
        record.files = std::mem::take(&mut self.file_watches).finish();
        let mut end = EndFacts::default();
        end.has_failed = record.code != 0 || record.signal != 0;
        end.gpu_fault = self.vacate_gpus(&mut record, end.has_failed);
        let departure = self.supervision.departure(&self.facts(), end);
        explain_departure(&mut record, departure.as_ref());
        if let Err(error) = release_resources(self.sys, &self.spec, &self.cgroups) {
            let problem = format!("clean-up is incomplete: {error}");
            record.reason = Some(match record.reason {
                Some(reason) => format!("{reason}; {problem}"),
                None => problem,
            });
        }
        if !self.is_killed() {
            self.wait_for_steps();
        }
        self.close_control_dir(&mut record);
        self.note_full_disk();
        self.record_leaving(&mut record, departure);
        if record.started_ms > 0 {
            // Only a sealed job's files outlast it.
            let check = if self.spec.sealed.is_some() { volume::flush } else { volume::check };
            self.note_volume(check(self.dir.path()));
        }
        if record.leaving.is_none() && self.may_have_lost_writes(&record) {
            record.set_cause(ExitCause::DiskFull, "");
            record.leaving = Some(Leaving::Lost);
        }
        self.save_fallback(&record);
        self.remove_leftover_chunks(&record);
        if self.spec.has_depot() {
            self.hand_over_files(&mut record);
        }
        // This reason is added last, because it is not the job's error and must not appear in its output as one.
        if record.reason.is_none() {
            record.reason = self.supervision.eviction_failure().map(str::to_owned);
        }
        record.drain = self.drain_reason.take();
        self.prepare_epilog(&record);
        self.phase = Phase::Ended(record);
    }

    /// Builds the exit record from the job's cgroup, which must still exist, and from what process 1 wrote.
    fn build_record(&mut self, outcome: Outcome) -> ExitRecord {
        let cgroup = self.spec.cgroup();
        let usage = self.cgroups.usage(self.sys, &cgroup);
        let oom = self.cgroups.oom_kills(self.sys, &cgroup) > 0;
        let end = recover::read_script_end(self.sys, &self.dir);
        let mut record = self.blank_record(usage, oom);
        match outcome {
            Outcome::NotStarted(..) if self.is_killed() => {
                record.signal = SIGKILL;
                record.reason = Some("killed before it started".into());
            }
            Outcome::NotStarted(cause, error) => {
                record.kind = error.kind;
                record.set_cause(cause, &error.reason);
            }
            Outcome::Ran { started_ms, signal } => {
                record.started_ms = started_ms;
                let saved_steps = StepFiles::usage_of_saved_steps(self.dir.path());
                record.tasks = crate::launch::usage::at_end(&self.dir, end.as_ref(), saved_steps);
                record_script_end(&mut record, end, signal);
            }
        }
        if self.is_starved() {
            self.record_starvation(&mut record);
        }
        // The job may have ended by itself just before it was killed for its fault.
        if record.signal == SIGKILL
            && let Some((reason, cause)) = self.supervision.fault()
        {
            (record.reason, record.cause) = (Some(reason.to_owned()), cause);
        }
        record
    }

    fn blank_record(&self, usage: Usage, oom: bool) -> ExitRecord {
        ExitRecord {
            job_id: self.spec.job_id,
            attempt: self.spec.attempt,
            oom,
            ended_ms: self.sys.now_ms(),
            usage,
            cause: Some(ExitCause::Other),
            ..ExitRecord::default()
        }
    }

    /// Waits briefly for the job's steps, because the end of a step has to reach the controller before its job's does.
    fn wait_for_steps(&self) {
        for _ in 0..STEP_END_POLLS {
            if !StepFiles::any_alive(self.dir.path()) {
                return;
            }
            self.sys.pause(STEP_END_POLL_INTERVAL);
        }
    }

    /// Records whether the job continues elsewhere, and from what. Saves the dump of an evicted job for that.
    fn record_leaving(&mut self, record: &mut ExitRecord, departure: Option<Departure>) {
        if let Some(Departure::Dumped { at_ms, .. }) = departure {
            if record.reason.is_none() {
                record.reason = checkpoint::ended_processes(&self.dir);
            }
            match self.save_dump(at_ms) {
                Ok(saved) => record.leaving = Some(saved),
                Err(why) => {
                    record.set_later_problem(&format!("its checkpoint cannot be kept: {why}"));
                    record.leaving = Some(Leaving::Lost);
                }
            }
        } else if let Some(Departure::Unsaved { leaving, .. }) = departure {
            record.leaving = Some(leaving);
        } else if self.is_shutting_down {
            record.set_cause(ExitCause::Other, &format!("{} shut down before the job was saved", self.spec.node_name));
            record.leaving = Some(Leaving::Lost);
        } else if self.is_restore() && record.kind == ExitKind::NodeFailed && record.started_ms == 0 {
            record.leaving = self.restore_failure.take();
        }
    }

    /// Removes the job's private files. That can take minutes, so the job's end is reported first.
    pub(crate) fn remove_files(&self) {
        if let Err(error) = container::remove_files(self.sys, &self.dir, &self.spec) {
            // gpund moves the folder to its trash, and reports what it cannot remove from there.
            log(&format!("cannot remove all files of {}: {error}", self.dir.path().display()));
        }
    }
}

fn explain_departure(record: &mut ExitRecord, departure: Option<&Departure>) {
    match departure {
        Some(Departure::Dumped { gpu_failure: Some(why), .. }) => record.set_cause(ExitCause::NotBackOnGpu, why),
        Some(Departure::Unsaved { cause, why, .. }) => record.set_cause(*cause, why),
        _ => {}
    }
}

/// Copies the script's end into the record. Without one, process 1 was killed before it could write it, either by the
/// supervisor or because memory ran out.
fn record_script_end(record: &mut ExitRecord, end: Option<ScriptExit>, init_signal: i32) {
    let Some(end) = end else {
        record.signal = match u8::try_from(init_signal) {
            Ok(0) | Err(_) => SIGKILL,
            Ok(signal) => signal,
        };
        return;
    };
    record.code = end.code;
    record.signal = end.signal;
    if !end.reason.is_empty() {
        record.reason = Some(end.reason);
    }
    if end.max_rss_kib > 0 {
        record.usage.max_rss_kib = end.max_rss_kib;
    }
}

/// Removes everything that a launch left on the node, whatever its state: processes, cgroups, the runtime's state,
/// mounts and files. Calling it again does no harm.
pub fn clean(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    let released = release_resources(sys, spec, cgroups);
    let removed = container::remove_files(sys, dir, spec);
    released.and(removed)
}

/// Removes what other jobs wait for: processes, cgroups and the runtime's state.
///
/// For a stopped container without hooks, `runc delete` does the same, but takes 4 ms.
pub(in crate::shim) fn release_resources(sys: &dyn Sys, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    let cgroup_removed = remove_cgroup(sys, cgroups, &spec.cgroup());
    checkpoint::unmount_remains(sys, spec);
    let state_removed = remove_runtime_state(sys, &spec.runc_root.join(spec.container_id()));
    cgroup_removed.and(state_removed)
}

fn remove_cgroup(sys: &dyn Sys, cgroups: &Cgroups, cgroup: &str) -> io::Result<()> {
    if cgroups.remove_idle(sys, cgroup) {
        return Ok(());
    }
    cgroups.kill(sys, cgroup, KILL_PATIENCE)?;
    cgroups.remove(sys, cgroup)
}

fn remove_runtime_state(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    if sys.remove_tree(folder).is_ok() {
        return Ok(());
    }
    // A runtime that was killed may have written to the folder until now, or left its program mounted there.
    sys.pause(Duration::from_millis(50));
    let unmounted = recover::unmount_below(sys, &[folder]);
    let removed = sys.remove_tree(folder);
    unmounted.and(removed)
}
