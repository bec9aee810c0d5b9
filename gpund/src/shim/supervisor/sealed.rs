//! The supervisor's extra duties for a sealed job: it keeps the job's network and output uploader running, and hands
//! its files to the node's outbox at the end.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_node::agent::Cause;
use gpun_node::phase::{ExitKind, ExitRecord, Leaving};
use gpun_node::supervisor::ChildExit;
use gpun_proto::pb::DepotOccasion;

use super::{OWN_PROGRAM, Supervisor, log};
use crate::checkpoint::saving::waiting_save;
use crate::child_report::ChildReport;
use crate::container::helpers::HelperGroup;
use crate::container::network::Network;
use crate::launch::attempts::{end_cause, is_preempted};
use crate::launch::entry::JobEntry;
use crate::launch::error::PrepareError;
use crate::launch::folder::write_json;
use crate::launch::pending_upload::{PendingUpload, running_attempt};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::SEALING_PROOF;
use crate::shim::workspace::{self, NO_ROOM, SENT_NOTHING, SENT_PART, send_command};

/// The time between two checks of the firewall's rules, which a reload of the lab's own firewall removes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A sidecar that has died is restarted once in this many checks.
const CHECKS_PER_RESTART: u32 = 10;

/// The check at which the output uploader is first started. A shorter job needs none, because its end sends everything.
const UPLOADER_FIRST_CHECK: u32 = 4;

/// How long the files of a job that has to leave wait for the depot before its supervisor ends.
const EVICTED_WAIT: Duration = Duration::from_secs(15);

/// The network of a sealed job, and the processes that run beside its container.
#[derive(Default)]
pub(super) struct Sidecars {
    network: Option<Network>,
    /// The pid of pasta, which connects the job's network to the machine's.
    pasta: Option<i32>,
    /// The pid of the process that sends the job's output to the depot.
    uploader: Option<i32>,
    checks: u32,
    /// See [`crate::shim::round_pause`].
    is_paused_for_round: bool,
}

impl Sidecars {
    /// Forgets a child that has exited, so that it is restarted. Returns false if it was not a sidecar.
    pub(super) fn forget(&mut self, pid: i32) -> bool {
        for sidecar in [&mut self.pasta, &mut self.uploader] {
            if *sidecar == Some(pid) {
                *sidecar = None;
                return true;
            }
        }
        false
    }
}

fn network_error(error: std::io::Error) -> PrepareError {
    PrepareError::node(format!("cannot give the job a network: {error}"))
}

impl Supervisor<'_> {
    /// Creates a sealed job's network, once its container is prepared.
    pub(super) fn open_network(&mut self) -> Result<(), PrepareError> {
        let Some(sealed) = &self.spec.sealed else { return Ok(()) };
        let network = Network::new(&self.spec, sealed).map_err(network_error)?;
        let connected = network.connect();
        if connected.is_err() {
            // The node has to prove again that it can run sealed jobs.
            self.sys.remove_file(&sealed.stage.with_file_name(SEALING_PROOF)).log_err();
        }
        self.sidecars.pasta = connected.map_err(network_error)?;
        self.sidecars.network = Some(network);
        Ok(())
    }

    /// Calls `start` inside the job's network, for a child that creates, saves or restores the job's processes.
    pub(super) fn in_network<T>(&self, start: impl FnOnce() -> Result<T, PrepareError>) -> Result<T, PrepareError> {
        match &self.sidecars.network {
            Some(network) => network.inside(start).map_err(|error| PrepareError::node(error.to_string()))?,
            None => start(),
        }
    }

    /// Keeps the firewall's rules in place, and the sidecars running. Returns the time until the next check.
    pub(in crate::shim) fn check_sidecars(&mut self) -> Duration {
        let Some(network) = &self.sidecars.network else { return Duration::MAX };
        // A job must not reach the outside without the rules.
        if let Some(pasta) = self.sidecars.pasta
            && let Err(error) = network.guard()
        {
            log(&format!("cutting off the job's network: {error}"));
            self.sys.kill(pasta, libc::SIGKILL).log_err();
        }
        self.sidecars.checks += 1;
        let turn = self.sidecars.checks % CHECKS_PER_RESTART;
        if turn == 0 && self.sidecars.pasta.is_none() {
            if let Some(message) = network.last_message() {
                log(&format!("pasta has exited; its last message was: {message}"));
            }
            match network.connect() {
                Ok(pasta) => self.sidecars.pasta = pasta,
                Err(error) => log(&network_error(error).reason),
            }
        }
        let lacks_uploader = self.spec.has_depot() && self.sidecars.uploader.is_none();
        if turn == UPLOADER_FIRST_CHECK && lacks_uploader && self.child.is_none() {
            self.sidecars.uploader = self.spawn_shim(ShimMode::Courier, &[]).ok().map(|child| child.pid);
        }
        CHECK_INTERVAL
    }

    /// Freezes the job for a round, unless something else may have frozen it.
    pub(in crate::shim) fn pause_for_round(&mut self) -> Result<(), String> {
        let is_paused = self.supervision.is_paused() || self.sidecars.is_paused_for_round;
        let is_worked_on = self.child.is_some() || self.parking.is_some();
        let is_frozen = self.cgroups.is_frozen(self.sys, &self.spec.cgroup());
        if !self.is_running() || self.is_killed() || is_paused || is_worked_on || is_frozen {
            return Err("it is paused, or being saved".into());
        }
        self.sidecars.is_paused_for_round = true;
        self.cgroups.freeze(self.sys, &self.spec.cgroup(), true).map_err(|error| error.to_string())
    }

    /// Thaws a job that is paused for a round, and returns true if it was. Call it before the job is frozen, saved or
    /// signalled.
    pub(in crate::shim) fn end_round_pause(&mut self) -> bool {
        let was_paused = std::mem::take(&mut self.sidecars.is_paused_for_round);
        if was_paused && self.is_running() {
            self.cgroups.freeze(self.sys, &self.spec.cgroup(), false).warn_err("cannot resume the job after a round");
        }
        was_paused
    }

    /// Moves the files of a sealed job, of which no process is left, into the node's outbox. The daemon sends them from
    /// there.
    pub(super) fn hand_over_files(&mut self, record: &mut ExitRecord) {
        for pid in [self.sidecars.pasta.take(), self.sidecars.uploader.take()].into_iter().flatten() {
            self.sys.kill(pid, libc::SIGKILL).log_err();
        }
        let attempt = running_attempt(&self.dir, &self.spec, self.dir.path());
        let is_announced = attempt.files.ticket().is_some();
        let occasion = self.occasion(record);
        if self.spec.sealed.is_none() || (occasion == DepotOccasion::NotStarted && !is_announced) {
            return;
        }
        let reason = if record.oom { Some("the job has run out of memory") } else { record.reason.as_deref() };
        let is_short = record.kind == ExitKind::Shortage;
        if let Some(reason) = reason
            && record.leaving.is_none()
            && !is_short
        {
            workspace::append_error(&self.dir, &self.spec, reason);
        }
        workspace::append_cancel_notice(&self.dir, &self.spec, record);
        if occasion == DepotOccasion::Ended {
            workspace::append_dropped_files(&self.dir, &self.spec);
        } else if occasion == DepotOccasion::NotStarted
            && self.supervision.fault().is_some()
            && let Err(error) = workspace::send_early_output(attempt)
        {
            log(&format!("cannot tell the job's user why it was ended: {error}"));
        }
        self.remove_completed_training(record);
        // A job whose results are missing must not count as completed. A checkpoint has its own copy of them,
        // and a job that met a shortage has none.
        if let Err(problem) = self.pack_and_send(occasion, record)
            && occasion != DepotOccasion::Saved
            && !is_short
        {
            record.kind = ExitKind::NodeFailed;
            record.set_later_problem(&format!("{} cannot send its results: {problem}", self.spec.node_name));
        }
    }

    /// Packs the job's files, and sends them at once if they should not wait for the daemon. The depot accepts files
    /// after the job's end only if they were announced. `record` learns whether a training's last save has arrived.
    fn pack_and_send(&self, occasion: DepotOccasion, record: &mut ExitRecord) -> Result<(), String> {
        let is_leaving = matches!(occasion, DepotOccasion::Saved | DepotOccasion::Evicted | DepotOccasion::Rescued);
        let undelivered = record.training.as_ref().and_then(|status| status.undelivered);
        // This needs the files in the attempt's folder, from which the packing moves them.
        let carried = if undelivered.is_some() { self.check_training_is_carried() } else { Ok(()) };
        let upload = PendingUpload::pack(&self.dir, occasion).map_err(|error| error.to_string())?;
        // The owner may switch the machine off as soon as the drain returns. After a preemption the machine stays, and
        // another job waits for these CPUs and GPUs. But a training's save counts only if it arrives before the report.
        if undelivered.is_none() && (!is_leaving || is_preempted(&self.dir)) {
            return Ok(());
        }
        let waits_for_save = undelivered.is_some() && carried.is_ok() && occasion == DepotOccasion::Evicted;
        let noted = waits_for_save.then(|| write_json(&self.dir.entry(JobEntry::BeforeUpload), record, true));
        let is_awaited = noted.is_some_and(|noted| {
            noted.inspect_err(|error| log(&format!("the job's end cannot wait for its save: {error}"))).is_ok()
        });
        // The daemon sends the rest later. The depot takes the files of a job that has ended only after the report, and
        // the job cannot run again before it has them.
        let sent = if is_leaving { self.send_now(&upload, EVICTED_WAIT) } else { Ok(()) };
        if let Some((status, save)) = record.training.as_mut().zip(undelivered)
            && (sent.is_ok() || !is_awaited)
        {
            status.record_delivery(save, carried.and(sent.map_err(|why| waiting_save::late_reason(&why))));
        }
        Ok(())
    }

    pub(super) fn check_training_is_carried(&self) -> Result<(), String> {
        let Some(training) = &self.spec.training else { return Ok(()) };
        workspace::check_training_is_carried(&self.dir, &self.spec, training.state.as_path())
            .map_err(|error| error.to_string())
    }

    /// Removes a state folder that is no longer needed, so that it does not travel to the depot.
    fn remove_completed_training(&self, record: &mut ExitRecord) {
        let Some(training) = &self.spec.training else { return };
        if !self.may_remove_training_state(record) {
            return;
        }
        if let Err(error) = workspace::remove_training(&self.dir, training.state.as_path()) {
            log(&format!("cannot remove the state of the job's training: {error}"));
        }
        if let Some(status) = &mut record.training {
            status.undelivered = None;
        }
    }

    fn occasion(&self, record: &ExitRecord) -> DepotOccasion {
        if record.started_ms == 0 {
            return DepotOccasion::NotStarted;
        }
        if self.has_damaged_files() {
            return DepotOccasion::Rescued;
        }
        let has_saved_to_leave = record.training.as_ref().is_some_and(|status| status.have_ranks_saved_to_leave());
        match (&record.leaving, end_cause(&self.dir)) {
            (Some(Leaving::Saved { .. }), _) => DepotOccasion::Saved,
            (Some(_), _) | (None, Some(Cause::Released)) => DepotOccasion::Evicted,
            // A job that returns to the queue at its time limit leaves as at a drain.
            (None, Some(Cause::TimeLimit)) if has_saved_to_leave => DepotOccasion::Evicted,
            (None, _) => DepotOccasion::Ended,
        }
    }

    /// Sends a pending upload before the attempt's end is reported. The error says why some of it is left.
    fn send_now(&self, upload: &PendingUpload, patience: Duration) -> Result<(), String> {
        let shim = Path::new(OWN_PROGRAM);
        let run = || {
            let report = ChildReport::new()?;
            let mut command = send_command(shim, upload, patience, &self.spec.cgroup_parent, HelperGroup::Large)?;
            let status = command.arg(report.argument()).status()?;
            io::Result::Ok(report.into_exit((status.code().unwrap_or(0), status.signal().unwrap_or(0))))
        };
        match run().map_err(|error| error.to_string())? {
            ChildExit::Succeeded => Ok(()),
            ChildExit::Code(code) if [SENT_PART, SENT_NOTHING].map(i32::from).contains(&code) => {
                Err(NO_ROOM.to_owned())
            }
            exit => Err(exit.explain("the process that sends them")),
        }
    }
}
