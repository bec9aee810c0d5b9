//! The supervisor's extra duties for a job with `--checkpoint=training`: it shows gpund's requests in the job's control
//! directory, reads the ranks' reports, sends a sealed job's saves to the depot and a plain job's spool to its state
//! folder, and removes the saves that nobody needs any more.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_node::phase::{ExitKind, ExitRecord, Phase};
use gpun_node::shimlink::{Event, ShimCommand};
use gpun_node::supervisor::ChildExit;
use gpun_node::training::{CommittedSave, ControlDir, Request, Storage, TrainingStatus};

use super::{ChildProcess, Supervisor, log};
use crate::checkpoint::{handled_bytes, saving::handover};
use crate::container::spool;
use crate::gpu::monitor;
use crate::launch::attempts::{lost_save_notice, read_record};
use crate::launch::shim_mode::ShimMode;
use crate::shim::control_files::{self, ControlFiles, InnerPids};
use crate::shim::spool_sender::SpoolSender;
use crate::shim::spool_target;
use crate::sys::ReapedChild;
use crate::sys::clock::boot_ms;

/// The time between two readings of the reports while a request waits for its answer.
const ANSWER_INTERVAL_MS: u64 = 20;

/// The time between two readings at all other times.
const IDLE_INTERVAL_MS: u64 = 1_000;

/// How long the report of a job's end waits for the removal of its saves. They may be on a slow file server.
const REMOVAL_WAIT: Duration = Duration::from_secs(10);

/// The child that sends a save to the depot.
struct Delivery {
    child: ChildProcess,
    save: CommittedSave,
}

/// The control directory of a running job.
pub(super) struct Trainings {
    control_dir: ControlDir,
    files: ControlFiles,
    pids: InnerPids,
    /// The request that is in the control directory's file.
    shown: Option<Request>,
    /// The status that gpund was last sent.
    announced: Option<TrainingStatus>,
    delivery: Option<Delivery>,
    spool: Option<SpoolSender>,
    /// By the boot clock.
    next_reading_ms: u64,
}

impl Trainings {
    /// Brings the control directory's file into line with the request. One that cannot be shown counts as failed.
    fn show_request(&mut self) {
        let request = self.control_dir.shown_request();
        if request == self.shown {
            return;
        }
        match self.files.show(request) {
            Ok(()) => self.shown = request,
            Err(error) => self.control_dir.fail(&format!("its node cannot write the request: {error}"), boot_ms()),
        }
    }
}

impl Supervisor<'_> {
    /// Begins to serve the control directory of a container that has started. The container of a step shares its job's.
    pub(super) fn open_control_dir(&mut self, init_pid: i32) {
        let Some(training) = &self.spec.training else { return };
        if self.spec.part.is_some() {
            return;
        }
        let storage = if self.spec.sealed.is_some() { Storage::Depot } else { Storage::SharedFolder };
        let mut control_dir = ControlDir::new(storage, !self.spec.hold, boot_ms());
        if training.has_saves {
            control_dir.expect_saves(training.awaited_fit);
        }
        let mut files = ControlFiles::new(&self.dir);
        if self.is_restore() {
            control_dir.inherit(&files.read().reports);
            // The request is removed only now, because a rank may have had it open when it was dumped.
            if let Err(error) = files.show(None) {
                log(&format!("cannot remove the request to save the training: {error}"));
            }
        }
        if storage == Storage::Depot {
            let created =
                spool::remove(&self.dir).and_then(|()| spool::create_room_file(&spool::state_room_file(&self.dir)));
            created.warn_err("cannot tell the job its room for saves");
        }
        self.trainings = Some(Trainings {
            control_dir,
            files,
            pids: InnerPids::default(),
            shown: None,
            announced: None,
            delivery: None,
            spool: self.offer_spool(init_pid),
            next_reading_ms: 0,
        });
    }

    fn offer_spool(&self, init_pid: i32) -> Option<SpoolSender> {
        if !spool::is_useful(&self.dir, &self.spec) {
            return None;
        }
        spool_target::record(&self.dir, &self.spec, init_pid).log_err();
        let sender = SpoolSender::new(&self.dir, &self.spec, init_pid);
        let offered = sender.and_then(|sender| spool::create(self.sys, &self.dir, &self.spec).map(|()| sender));
        // A short job may have ended already.
        offered.inspect_err(|error| tracing::debug!(%error, "cannot give the job a spool")).ok()
    }

    /// Sends the spool and removes it. The error says why a spooled save does not count.
    fn send_spool(&self, sender: Option<SpoolSender>, save: Option<CommittedSave>) -> Result<(), String> {
        // The ranks report a save as spooled even if only those of other nodes have a spool.
        let Some((sender, training)) = sender.zip(self.spec.training.as_ref()) else { return Ok(()) };
        let sent = sender.send();
        spool::remove(&self.dir).warn_err("cannot remove the job's spool");
        let size = save.filter(|save| save.bytes > 0).map(|save| format!(" of {}", gpun_depot::size(save.bytes)));
        let (size, folder) = (size.unwrap_or_default(), training.state.lossy());
        sent.map_err(|error| format!("{} cannot copy the save{size} to {folder}: {error}", self.spec.node_name))
            .inspect_err(|why| log(why))
    }

    /// See [`TrainingStatus::reason_to_skip_dump`].
    pub(super) fn reason_to_skip_dump(&self) -> Option<String> {
        let status = self.trainings.as_ref()?.control_dir.status();
        if self.spec.sealed.is_some() {
            self.check_training_is_carried().ok()?;
            if let Some(reason) = status.reason_to_skip_sealed_dump() {
                return Some(reason);
            }
        }
        let gpu_mib = monitor::read_usage(&self.dir).map_or(0, |used| used.figures().1);
        status.reason_to_skip_dump(handled_bytes(&self.cgroups, &self.spec.cgroup()).saturating_add(gpu_mib << 20))
    }

    /// Carries out [`ShimCommand::AskTraining`].
    pub(super) fn ask_training(&mut self, request: Option<Request>) -> Result<(), String> {
        let trainings = self.trainings.as_mut().ok_or("it does not run, or does not save its training")?;
        // The answer of a job that has been killed says what it has lost, and has to stay.
        if !self.supervision.is_killed() {
            trainings.control_dir.set_request(request);
            trainings.show_request();
            trainings.next_reading_ms = 0;
        }
        Ok(())
    }

    pub(super) fn note_pause(&mut self, is_paused: bool) {
        self.pauses.record(&self.dir, is_paused, self.sys.now_ms());
        if let Some(trainings) = &mut self.trainings {
            trainings.control_dir.set_paused(is_paused, boot_ms());
        }
    }

    /// Reads the ranks' reports if that is due. Returns the time until the next reading.
    pub(in crate::shim) fn check_trainings(&mut self) -> Duration {
        let Some(trainings) = &mut self.trainings else { return Duration::MAX };
        if self.supervision.is_killed() {
            trainings.control_dir.record_kill();
            return Duration::MAX;
        }
        let now_ms = boot_ms();
        if now_ms >= trainings.next_reading_ms {
            let reading = trainings.files.read();
            let mut live_pids = BTreeSet::new();
            if !reading.reports.is_empty() {
                live_pids = trainings.pids.of(&self.cgroups.processes(self.sys, &self.spec.cgroup()));
            }
            if let Some(why) = &reading.gap {
                trainings.control_dir.fail(why, now_ms);
            }
            trainings.control_dir.observe(&reading.reports, &live_pids, now_ms);
            trainings.show_request();
            // A dump may be copying the folder.
            if !handover::is_under_way(&self.dir) {
                trainings.files.remove_dead(&live_pids);
            }
            let status = trainings.control_dir.status();
            let is_awaited = status.request.is_some() && status.answer.is_none();
            trainings.next_reading_ms = boot_ms() + if is_awaited { ANSWER_INTERVAL_MS } else { IDLE_INTERVAL_MS };
        }
        let wait = Duration::from_millis(trainings.next_reading_ms.saturating_sub(now_ms));
        self.update_delivery();
        wait
    }

    /// Returns the state of the job's trainings, if it has the option and runs.
    pub(super) fn training_event(&self) -> Option<Event> {
        Some(Event::Training(Box::new(self.trainings.as_ref()?.control_dir.status().clone())))
    }

    /// Returns [`Supervisor::training_event`] if the state has changed since the last call.
    pub(in crate::shim) fn take_training_news(&mut self) -> Option<Event> {
        let trainings = self.trainings.as_mut()?;
        if trainings.announced.as_ref() == Some(trainings.control_dir.status()) {
            return None;
        }
        trainings.announced = Some(trainings.control_dir.status().clone());
        self.training_event()
    }

    /// Starts to send a sealed job's newest save to the depot. The save of a job that leaves travels with its files.
    fn update_delivery(&mut self) {
        let Some(trainings) = &self.trainings else { return };
        let status = trainings.control_dir.status();
        if status.is_leaving() {
            return self.stop_delivery();
        }
        let Some(save) = status.undelivered else { return };
        if trainings.delivery.is_some() || self.spec.sealed.is_none() {
            return;
        }
        let spawned = self.spawn_shim(ShimMode::SendTraining, &[]);
        let Some(trainings) = &mut self.trainings else { return };
        match spawned {
            Ok(child) => trainings.delivery = Some(Delivery { child, save }),
            Err(error) => trainings.control_dir.record_delivery(save, Err(error.reason)),
        }
    }

    fn stop_delivery(&mut self) {
        if let Some(delivery) = self.trainings.as_mut().and_then(|trainings| trainings.delivery.take()) {
            // The child may have exited just now.
            self.sys.kill(delivery.child.pid, libc::SIGKILL).log_err();
        }
    }

    /// Returns false if this child was not sending a save.
    pub(super) fn on_delivery_exit(&mut self, child: &ReapedChild) -> bool {
        let Some(trainings) = &mut self.trainings else { return false };
        let Some(delivery) = trainings.delivery.take_if(|delivery| delivery.child.pid == child.pid) else {
            return false;
        };
        let result = match delivery.child.into_exit(child) {
            ChildExit::Succeeded => Ok(()),
            exit => Err(exit.explain("the process that sends it to the depot")),
        };
        if let Err(why) = &result {
            let text = lost_save_notice(self.spec.job_id, why) + "\n";
            if let Err(error) = self.act(ShimCommand::Notice { text }) {
                log(&format!("cannot warn of the save that has not arrived: {error}"));
            }
        }
        if let Some(trainings) = &mut self.trainings {
            trainings.control_dir.record_delivery(delivery.save, result);
        }
        true
    }

    /// Sends a plain job's spool, and puts the last state of the trainings into the exit record. No process of the job
    /// may be left.
    pub(super) fn close_control_dir(&mut self, record: &mut ExitRecord) {
        self.stop_delivery();
        let Some(mut trainings) = self.trainings.take() else { return };
        let mut control_dir = trainings.control_dir.close(&trainings.files.read().reports, boot_ms());
        if self.spec.sealed.is_none() {
            let sent = self.send_spool(trainings.spool, control_dir.status().undelivered);
            if let Some(save) = control_dir.status().undelivered {
                control_dir.record_delivery(save, sent);
            }
        }
        self.have_fits_finished = control_dir.have_all_fits_finished();
        record.training = Some(Box::new(control_dir.status().clone()));
    }

    /// Returns true if the job's state folder is the default one, and holds nothing from which a training could go on.
    pub(super) fn may_remove_training_state(&self, record: &ExitRecord) -> bool {
        let Some(status) = &record.training else { return false };
        let Some(training) = &self.spec.training else { return false };
        if !status.runs_script || training.is_named {
            return false;
        }
        let has_succeeded = record.kind == ExitKind::Exited && (record.code, record.signal) == (0, 0) && !record.oom;
        let was_sent_away = status.is_leaving() || record.leaving.is_some() || self.dir.sent_away().exists();
        let Some(agent) = read_record(&self.dir) else { return false };
        let was_ended = self.is_killed() || agent.done.cause.is_some() || agent.wish.end.is_some();
        // Another node may have sent the job away without a controller. The script's exit code then counts for nothing.
        let is_in_doubt = agent.wish.relays_departure && !self.have_fits_finished;
        if was_sent_away || is_in_doubt {
            return false;
        }
        // A fit may have committed a save just before it died, and not have reported that.
        let has_unfinished_fit = status.live_fits > 0;
        let has_no_training = training.is_best && !status.has_saves();
        !has_unfinished_fit && (has_no_training || (has_succeeded && !was_ended))
    }

    /// Removes a plain job's needless saves. Its exit record must be on disk, or a crash would make it
    /// start again without them. Returns the thread that does the work, which may continue after [`REMOVAL_WAIT`].
    pub(in crate::shim) fn remove_training_state(&self) -> Option<JoinHandle<()>> {
        let Phase::Ended(record) = &self.phase else { return None };
        if self.spec.sealed.is_some() || !self.may_remove_training_state(record) {
            return None;
        }
        let state = self.spec.training.as_ref()?.state.clone();
        let user = self.spec.identity.clone();
        let (finished, has_finished) = mpsc::channel();
        let spawned = std::thread::Builder::new().spawn(move || {
            if let Err(error) = control_files::remove_state(state.as_path(), &user) {
                log(&format!("cannot remove {}: {error}", state.lossy()));
            }
            // The supervisor may have stopped waiting.
            finished.send(()).ignore_closed();
        });
        let thread = spawned.inspect_err(|error| log(&format!("cannot remove the job's saves: {error}"))).ok()?;
        has_finished.recv_timeout(REMOVAL_WAIT).log_err();
        Some(thread)
    }
}
