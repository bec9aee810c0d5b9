//! Carries out the node's actions on jobs, and passes on to it what supervisors and steps report.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_core::command::JobEvent;
use gpun_host::log::Discard as _;
use gpun_node::Act;
use gpun_node::agent::Key;
use gpun_node::ledger::{self, Record};
use gpun_node::phase::{ExitKind, ExitRecord, Phase, Running};
use gpun_node::shimlink::{ShimCommand, Target, UnansweredReleases};
use gpun_proto::pb;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{Daemon, NodeEvent, cleanup, now};
use crate::checkpoint::{saving::fallback, saving::waiting_dump};
use crate::container::pids;
use crate::event::ShimEvent;
use crate::launch::error::is_shortage;
use crate::launch::folder::JobDir;
use crate::notice;
use crate::shim::hooks;
use crate::step::manager::NodeContext;
use crate::supervisor_link::SupervisorWatcher;
use crate::sys::{clock, probe};

/// The most rounds of the agent in a row. One action may make another due, as when a launch turns out to be impossible.
const AGENT_ROUNDS_MAX: usize = 100;

/// The pause after [`AGENT_ROUNDS_MAX`] rounds.
const AGENT_BACKOFF: Duration = Duration::from_millis(100);

/// The daemon's side of the connection to one supervisor.
pub(super) struct SupervisorLink {
    commands: UnboundedSender<ShimCommand>,
    releases: UnansweredReleases,
}

/// The reason why no supervisor was started for an attempt.
struct LaunchFailure {
    kind: ExitKind,
    reason: String,
}

impl Daemon {
    /// Carries out all actions that are due. Returns the time until the next one may be.
    pub(super) fn run_agent(&mut self) -> Option<Duration> {
        for _ in 0..AGENT_ROUNDS_MAX {
            let now = now();
            let (actions, wake_ms) = self.node.turn(now);
            if actions.is_empty() {
                return wake_ms.map(|wake_ms| Duration::from_millis(wake_ms.saturating_sub(now.boot_ms).max(1)));
            }
            for action in actions {
                self.carry_out(action);
            }
        }
        tracing::error!(rounds = AGENT_ROUNDS_MAX, "the agent still has work after the last round; pausing");
        Some(AGENT_BACKOFF)
    }

    pub(super) fn carry_out(&mut self, action: Act<Box<pb::Launch>>) {
        match action {
            Act::Launch(key, launch, record) => {
                if let Err(LaunchFailure { kind, reason }) = self.launch(key, &launch, &record) {
                    tracing::warn!(job = %key, reason, "job not started");
                    self.tell_node(NodeEvent::NotLaunched(key, kind, reason));
                }
            }
            Act::Save(key, record) => {
                if let Err(error) = self.disk.write_record(key, &record) {
                    tracing::error!(job = %key, %error, "cannot write agent.json");
                }
            }
            Act::SaveEnd(key, exit, record) => {
                if let Err(error) = self.disk.write_end(key, &exit, &record) {
                    tracing::error!(job = %key, %error, "cannot write an attempt's end");
                }
            }
            Act::Order(key, ShimCommand::Notice { text }) => {
                self.send_to_supervisor(key, ShimCommand::Notice { text: notice::expand(&text) });
            }
            Act::Order(key, command) => {
                self.note_order(key, &command);
                self.send_to_supervisor(key, command);
            }
            Act::Forget(key, as_of) => self.forget(key, as_of),
        }
    }

    /// Sends a command, unless the supervisor has exited. In that case the job's end is on its way to the loop.
    pub(super) fn send_to_supervisor(&mut self, key: Key, command: ShimCommand) {
        if let Some(supervisor) = self.supervisors.get_mut(&key) {
            supervisor.releases.note_command(&command);
            supervisor.commands.send(command).ignore_closed();
        }
    }

    /// Prepares an attempt's folder, and starts its supervisor in the background.
    fn launch(&mut self, key: Key, launch: &pb::Launch, record: &Record) -> Result<(), LaunchFailure> {
        let spec = match &self.desk {
            Some(desk) if !launch.sealed && !launch.permit.is_empty() => {
                let admitted = desk.admit(launch, &self.site.cluster_dir, &self.site.node_dir).map_err(|error| {
                    let kind = if is_shortage(&error) { ExitKind::Shortage } else { ExitKind::LaunchFailed };
                    LaunchFailure { kind, reason: format!("{} does not start it: {error}", self.site.node_name) }
                })?;
                self.site.spec_at_desk(&admitted)
            }
            _ => self.site.spec(launch),
        };
        let mut spec = spec.map_err(|error| LaunchFailure { kind: error.kind(), reason: error.to_string() })?;
        // A job on several nodes cannot always be turned away, and is not saved anyway.
        if spec.job_nodes.len() <= 1 && spec.gpus.as_ref().is_some_and(|gpus| self.site.gpus.is_trial_next(&gpus.found))
        {
            let reason = "`gpun doctor --gpu` tests its GPU first".to_owned();
            return Err(LaunchFailure { kind: ExitKind::Shortage, reason });
        }
        spec.kill_wait_s = u32::try_from(record.wish.kill_wait_s).unwrap_or(u32::MAX);
        spec.moves.by_itself = record.wish.by_itself;
        if spec.hooks.prolog.is_some() || spec.hooks.epilog.is_some() {
            spec.hooks.variables.clone_from(&launch.hook_variables);
        }
        if !launch.has_chosen_rlimits {
            spec.rlimits.retain(|limit| limit.number().is_some_and(|number| spec.hooks.propagates(number)));
        }
        self.lender.furnish(&mut spec, &launch.features);
        let taken: Vec<u64> = self.last_pids.values().copied().collect();
        let last_pid = pids::choose_last_pid(&spec, &taken);
        spec.last_pid = Some(last_pid);
        self.last_pids.insert(key, last_pid);
        JobDir::prepare(self.disk.job_dir(key).path(), &spec, &launch.script)
            .map_err(|error| self.folder_failure("created", &error))?;
        // This must precede the supervisor's start: a restarted daemon takes a folder without a record as never
        // started.
        self.disk.write_record(key, record).map_err(|error| self.folder_failure("written", &error))?;
        self.lender.admit(&spec, &record.wish.gpus, probe::now());
        self.spawn_watcher(key, Some(self.shim.clone()));
        Ok(())
    }

    fn folder_failure(&self, participle: &str, error: &io::Error) -> LaunchFailure {
        let reason = format!("the job's folder on node {} cannot be {participle}: {error}", self.site.node_name);
        let kind = if is_shortage(error) { ExitKind::Shortage } else { ExitKind::NodeFailed };
        LaunchFailure { kind, reason }
    }

    /// Takes over an attempt that an earlier daemon launched.
    pub(super) fn adopt(&mut self, key: Key) {
        tracing::info!(job = %key, "found a job that was started");
        if let Err(error) = waiting_dump::resume(&self.disk.job_dir(key), &self.shim) {
            tracing::error!(job = %key, %error, "cannot send the dump that has waited on this machine");
        }
        self.spawn_watcher(key, None);
        if let Some(held) = self.node.ledger.view.held.get(&key)
            && let Ok(spec) = self.disk.job_dir(key).read_launch()
        {
            self.last_pids.extend(spec.last_pid.map(|pid| (key, pid)));
            let started = self.started(key).unwrap_or_else(probe::now);
            self.lender.admit(&spec, &held.wish.gpus, started);
        }
    }

    /// Spawns the task that talks to an attempt's supervisor. With a program in `start`, it first starts that.
    fn spawn_watcher(&mut self, key: Key, start: Option<PathBuf>) {
        let (sender, commands) = unbounded_channel();
        self.supervisors.insert(key, SupervisorLink { commands: sender, releases: UnansweredReleases::default() });
        let entry = self.node.ledger.entry(key);
        let oom_notice = entry.map(|entry| entry.notices.out_of_memory.clone()).unwrap_or_default();
        let watcher = SupervisorWatcher { key, dir: self.disk.job_dir(key), start, oom_notice, news: self.events() };
        tokio::spawn(watcher.run(commands));
    }

    /// Moves the folder of an ended attempt to the trash, and cleans up after it in the background.
    fn forget(&mut self, key: Key, as_of: TimeMs) {
        self.lender.dismiss(key);
        self.last_pids.remove(&key);
        self.stored_jobs.ask_soon();
        // The floor is stored first, because after a restart only it keeps an older document from launching the attempt
        // again.
        if as_of > self.node.ledger.floor() {
            self.disk.write_floor(as_of);
        }
        let cause = self.node.ledger.view.held.get(&key).and_then(|held| held.done.cause);
        match self.disk.to_trash(key) {
            Ok(folder) => {
                self.tell_node(NodeEvent::Forgotten(key, as_of));
                if let Some(folder) = folder {
                    tokio::spawn(cleanup::clean_up_attempt(key, folder, cause));
                }
            }
            Err(error) => {
                tracing::error!(job = %key, %error, "cannot move a job's folder to the trash");
                self.tell_node(NodeEvent::NotForgotten(key));
            }
        }
    }

    /// Returns when an attempt's container started, or `None` if it has not.
    pub(super) fn started(&self, key: Key) -> Option<TimeMs> {
        self.node.ledger.entry(key)?.started
    }

    /// Starts the steps that are due, kills broken ones, and reports steps that have ended. Returns when to call this
    /// again.
    pub(super) fn check_steps(&mut self) -> Option<Duration> {
        let context = NodeContext {
            runs: &|key| self.node.runs(key),
            dir: &|key| self.disk.job_dir(key),
            shim: &self.shim,
            node: &self.site.node_name,
        };
        let (mut reports, wait) = self.steps.look(self.node.desired(), &context, &self.events);
        // The end of srun's step would cancel its job, before the controller has heard why the node ends it.
        reports.retain(|report| !self.ends_allocation_for_disk(Key { job: report.job, attempt: report.attempt }));
        for report in &mut reports {
            if let JobEvent::StepEnded(ended) = &mut report.event {
                let key = Key { job: report.job, attempt: report.attempt };
                ended.precedes_checkpoint = fallback::may_be_reported(&self.disk.job_dir(key));
            }
        }
        for (key, step) in self.steps.take_broken() {
            self.send_to_supervisor(key, ShimCommand::Signal { signal: libc::SIGKILL, to: Target::Step(step) });
        }
        if !reports.is_empty() {
            self.tell_node(NodeEvent::Reports(reports));
        }
        wait
    }

    /// Returns whether a container without a script is being ended for a full disk, or for its limit on the disk.
    fn ends_allocation_for_disk(&self, key: Key) -> bool {
        let Some(held) = self.node.ledger.view.held.get(&key) else { return false };
        let dir = self.disk.job_dir(key);
        // Without a signal from the agent, only a kill for the limit leaves this file.
        let is_for_disk =
            if held.done.cause.is_some() { held.done.disk_eviction.is_some() } else { dir.sent_away().exists() };
        is_for_disk && dir.read_launch_outline().is_ok_and(|spec| spec.hold)
    }

    pub(super) fn on_shim_event(&mut self, key: Key, event: ShimEvent) {
        match event {
            ShimEvent::Phase(Phase::Creating) => self.tell_node(NodeEvent::Creating(key)),
            ShimEvent::Phase(Phase::Running(running)) => {
                let since_ms = self.init_start_ms(&running);
                self.tell_node(NodeEvent::Running { key, started: TimeMs(running.started_ms), since_ms });
            }
            ShimEvent::Phase(Phase::Ended(exit)) => self.on_job_ended(key, exit),
            ShimEvent::Saved(saved) => {
                let started_ms = self.started(key).map_or(0, |at| at.0);
                if let Some(checkpoint) = ledger::checkpoint(&saved, started_ms, &self.node.ledger.processor) {
                    self.tell_node(NodeEvent::Kept(key, JobEvent::Saved(checkpoint)));
                }
            }
            ShimEvent::NotSaved(why) => {
                self.tell_node(NodeEvent::Kept(key, JobEvent::NotSaved { why }));
                if self.supervisors.get(&key).is_none_or(|supervisor| supervisor.releases.is_empty()) {
                    self.tell_node(NodeEvent::NotSaved(key));
                }
            }
            ShimEvent::ReleaseAnswered => {
                if let Some(supervisor) = self.supervisors.get_mut(&key) {
                    supervisor.releases.note_answer();
                }
            }
            ShimEvent::PastFailure(why) => self.node.report_past_failure(key, why),
            ShimEvent::Training(status) => self.tell_node(NodeEvent::Training(key, status)),
            ShimEvent::Resumed => self.tell_node(NodeEvent::Reports(vec![key.report(JobEvent::Resumed)])),
            ShimEvent::Paused(since_ms) => self.tell_node(NodeEvent::Paused(key, since_ms)),
            ShimEvent::AwaitsEpilog(script_end) => {
                // The epilog must find the job's steps ended, too.
                self.steps.attempt_ended(key, &self.disk.job_dir(key));
                self.check_steps();
                self.tell_node(NodeEvent::AwaitsEpilog(key, script_end));
            }
            ShimEvent::Closed => {
                self.supervisors.remove(&key);
                self.tell_node(NodeEvent::Closed(key));
            }
        }
    }

    fn on_job_ended(&mut self, key: Key, exit: ExitRecord) {
        tracing::info!(
            job = %key,
            kind = ?exit.kind,
            code = exit.code,
            signal = exit.signal,
            reason = exit.reason,
            is_evicted = exit.leaving.is_some(),
            is_saved = matches!(exit.leaving, Some(gpun_node::phase::Leaving::Saved { .. })),
            "ended"
        );
        // The supervisor's log names a failed hook and has its output, but is removed with the job's folder.
        if let Some(reason) = exit.drain.as_deref() {
            let log = self.disk.job_dir(key).log_from(0);
            tracing::warn!(job = %key, reason, output = hooks::end_of_output(&log), "the node must be drained");
        }
        self.lender.dismiss(key);
        if let Some(held) = self.node.ledger.view.held.get(&key) {
            self.former_guests.record(&exit, &held.done);
            if let Some(desk) = &self.desk
                && let Ok(spec) = self.disk.job_dir(key).read_launch_outline()
                && spec.sealed.is_none()
            {
                desk.note_end(&exit, held.done.cause, spec.resume.is_some()).warn_err("cannot record a job's end");
            }
        }
        // A sealed job may have left files in the outbox.
        self.job_ended.notify_one();
        if let Some(saved) = fallback::read_result(&self.disk.job_dir(key))
            && let Some(checkpoint) = ledger::checkpoint(&saved, exit.started_ms, &self.node.ledger.processor)
        {
            self.tell_node(NodeEvent::Kept(key, JobEvent::Saved(checkpoint)));
        }
        // The controller ignores the end of a step that is reported after the end of its job.
        self.steps.attempt_ended(key, &self.disk.job_dir(key));
        self.check_steps();
        self.tell_node(NodeEvent::Ended(key, exit));
    }

    /// Returns when the container's process 1 started, by the boot clock.
    fn init_start_ms(&self, running: &Running) -> u64 {
        let now_ms = clock::boot_ms();
        // The supervisor reports 0 if the process had exited before it could read the time.
        if running.init_start_ticks == 0 {
            return now_ms;
        }
        running.init_start_ticks.saturating_mul(self.clock_tick_ms).min(now_ms)
    }
}
