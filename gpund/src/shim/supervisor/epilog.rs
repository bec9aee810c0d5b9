//! The last steps of an attempt whose processes are gone: the epilog, and the exit record on disk.

use std::fs::File;
use std::io;
use std::process::{Command, ExitStatus, Stdio};

use gpun_node::phase::{ExitKind, ExitRecord, Phase};
use gpun_node::shimlink::{Event, KnownExits};
use nix::sched::{CloneFlags, setns, unshare};

use super::{Supervisor, log};
use crate::launch::folder::write_json;
use crate::shim::hooks;

impl Supervisor<'_> {
    /// Stores the attempt's end, so that neither the machine's owner nor the job's checkpoint depends on the epilog.
    pub(super) fn prepare_epilog(&mut self, record: &ExitRecord) {
        if self.spec.hooks.epilog.is_none() {
            return;
        }
        let is_leaving = record.leaving.is_some();
        if let Err(error) = write_json(&self.dir.before_epilog(), record, is_leaving) {
            log(&format!("cannot write {}: {error}", self.dir.before_epilog().display()));
        }
        // The job continues elsewhere only after the epilog, which therefore always has a time limit.
        if is_leaving && self.spec.hooks.epilog_timeout_s == Some(0) {
            self.spec.hooks.epilog_timeout_s = None;
        }
    }

    /// Returns the event that gpund is sent before the epilog, or `None` if there is nothing to wait for.
    pub(in crate::shim) fn epilog_announcement(&self) -> Option<Event> {
        let Phase::Ended(record) = &self.phase else { return None };
        // A job that leaves the machine has no result yet, and its owner must not wait for a controller.
        if self.spec.hooks.epilog.is_none() || !self.spec.hooks.announces_epilog || record.leaving.is_some() {
            return None;
        }
        let has_run_script = !self.spec.hold && record.kind == ExitKind::Exited && record.started_ms > 0;
        Some(Event::AwaitsEpilog { script_end: has_run_script.then(|| record.clone()) })
    }

    /// Runs the epilog of an attempt that has ended, and writes its exit record.
    pub(in crate::shim) fn conclude(&mut self, exits: KnownExits) {
        let Phase::Ended(mut record) = self.phase.clone() else { return };
        if !self.run_epilog(&record, exits) {
            record.drain.get_or_insert_with(|| "Epilog error".to_owned());
        }
        if let Err(error) = self.dir.write_exit(&record) {
            // gpund still receives the record. If gpund is down too, the attempt counts as lost.
            log(&format!("cannot write {}: {error}", self.dir.exit().display()));
        }
        self.phase = Phase::Ended(record);
    }

    /// Runs the epilog's programs until one fails. Returns true if none has failed.
    fn run_epilog(&self, record: &ExitRecord, mut exits: KnownExits) -> bool {
        if !self.spec.hold {
            exits.script = (record.code, record.signal);
        }
        for program in hooks::programs(self.spec.hooks.epilog.as_deref()) {
            let arguments =
                hooks::epilog_arguments(&program, &self.spec, exits, record.ended_ms, record.leaving.as_ref());
            let problem = match run_on_host(self.host_mounts.as_ref(), &arguments) {
                Ok(status) if status.success() => continue,
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            };
            log(&hooks::describe_failure("epilog", &program, &problem));
            return false;
        }
        true
    }
}

/// Runs a hook in the machine's mount namespace, so that it can unmount what a prolog has mounted. A thread enters that
/// namespace, because the supervisor still has to remove the job's mounts from its own.
///
/// The hook's output goes to the log and not to a pipe, which a process that it leaves behind would keep open.
fn run_on_host(mounts: Option<&File>, arguments: &[String]) -> io::Result<ExitStatus> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || -> io::Result<ExitStatus> {
            if let Some(namespace) = mounts {
                unshare(CloneFlags::CLONE_FS)?;
                setns(namespace, CloneFlags::CLONE_NEWNS)?;
            }
            Command::new(hooks::RUNNER).args(arguments).stdin(Stdio::null()).stdout(io::stderr()).status()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
