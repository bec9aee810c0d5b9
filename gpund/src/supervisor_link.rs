//! The daemon's side of the connection to a job's supervisor.
//!
//! Each attempt has a task that starts the supervisor or reconnects to it, passes its events to the daemon's loop, and
//! passes the loop's commands back. If the supervisor dies early, that task cleans up after it.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_node::agent::Key;
use gpun_node::phase::{ExitRecord, Phase};
use gpun_node::shimlink::{Event as ShimMessage, Request, ShimCommand};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::checkpoint::saving::waiting_save;
use crate::container::accounts;
use crate::event::{Event, ShimEvent};
use crate::launch::attempts;
use crate::launch::folder::JobDir;
use crate::launch::shim_client::socket_path;
use crate::notice;
use crate::shim::recover;
use crate::sys::{Linux, Sys};

/// How long the end of an evicted job waits for the line in its output.
const EVICTION_NOTICE_WAIT: Duration = Duration::from_secs(1);

/// The wait before reconnecting to a supervisor that is alive but does not answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How many of the last lines of `shim.log` are copied into the daemon's log.
const MESSAGES_LOGGED_MAX: usize = 20;

/// Follows the supervisor of one attempt.
pub(crate) struct SupervisorWatcher {
    pub key: Key,
    pub dir: JobDir,
    /// The supervisor's program, if the supervisor has yet to be started.
    pub start: Option<PathBuf>,
    /// The text for the job's standard error if the kernel killed one of its processes because memory ran out. It may
    /// be empty.
    pub oom_notice: String,
    /// The channel to the daemon's loop.
    pub news: UnboundedSender<Event>,
}

impl SupervisorWatcher {
    /// Runs until the job's end has been reported and the supervisor has exited.
    #[tracing::instrument(name = "attempt", skip_all, fields(job = %self.key))]
    pub(crate) async fn run(self, mut commands: UnboundedReceiver<ShimCommand>) {
        let child = self.start_if_needed().await;
        let sampling = tokio::spawn(crate::sampler::follow(self.dir.clone()));
        loop {
            let mut releases = BTreeSet::new();
            let relayed = self.relay(&mut commands, &mut releases).await;
            releases.iter().for_each(|_| self.report(ShimEvent::ReleaseAnswered));
            match relayed {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "the supervisor is not responding"),
            }
            if let Some(exit) = self.recover_exit().await {
                self.report_phase(Phase::Ended(exit)).await;
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        sampling.abort();
        if let Some(mut child) = child
            && let Err(error) = child.wait().await
        {
            tracing::warn!(%error, "cannot wait for the supervisor");
        }
        self.report(ShimEvent::Closed);
    }

    async fn start_if_needed(&self) -> Option<Child> {
        let shim = self.start.clone()?;
        let dir = self.dir.clone();
        // The check of the job's user may wait for a directory server. After a failure, `run` finds no supervisor and
        // records the end.
        run_blocking(move || start_supervisor(&dir, &shim)).await.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot start the supervisor");
            None
        })
    }

    fn report(&self, event: ShimEvent) {
        // Sending fails only if the daemon is stopping.
        self.news.send(Event::Job(self.key, event)).ignore_closed();
    }

    /// Connects to the supervisor, and relays events and commands until it closes the connection. Returns true if it
    /// has reported the job's end. `releases` has the numbers of the orders to leave that it has not answered.
    async fn relay(
        &self,
        commands: &mut UnboundedReceiver<ShimCommand>,
        releases: &mut BTreeSet<u64>,
    ) -> io::Result<bool> {
        let dir = File::open(self.dir.path())?;
        let mut stream = UnixStream::connect(socket_path(&dir)).await?;
        drop(dir);
        let (reader, mut writer) = stream.split();
        let mut lines = BufReader::new(reader).lines();
        let mut seq = 0;
        let mut has_ended = false;
        let mut takes_commands = true;
        loop {
            tokio::select! {
                line = lines.next_line() => {
                    let Some(line) = line? else { return Ok(has_ended) };
                    let message = serde_json::from_str(&line)?;
                    has_ended |= matches!(message, ShimMessage::Phase(Phase::Ended(_)));
                    if matches!(message, ShimMessage::Done { seq, .. } if releases.remove(&seq)) {
                        self.report(ShimEvent::ReleaseAnswered);
                    }
                    self.on_message(message).await;
                }
                command = commands.recv(), if takes_commands => {
                    let Some(act) = command else {
                        takes_commands = false;
                        continue;
                    };
                    seq += 1;
                    if matches!(act, ShimCommand::Release { .. }) {
                        releases.insert(seq);
                    }
                    let mut line = serde_json::to_vec(&Request { seq, act })?;
                    line.push(b'\n');
                    if let Err(error) = writer.write_all(&line).await {
                        // The supervisor may have closed the connection after a last event that is still unread.
                        tracing::debug!(%error, "a command did not reach the supervisor");
                        takes_commands = false;
                    }
                }
            }
        }
    }

    async fn on_message(&self, message: ShimMessage) {
        match message {
            ShimMessage::Phase(phase) => self.report_phase(phase).await,
            ShimMessage::Saved(saved) => self.report(ShimEvent::Saved(saved)),
            ShimMessage::NotSaved { why, is_past: true } => self.report(ShimEvent::PastFailure(why)),
            ShimMessage::NotSaved { why, is_past: false } => {
                tracing::info!(why, "cannot save the job");
                self.report(ShimEvent::NotSaved(why));
            }
            ShimMessage::Paused { since_ms } => self.report(ShimEvent::Paused(since_ms)),
            ShimMessage::AwaitsEpilog { script_end } => self.report(ShimEvent::AwaitsEpilog(script_end)),
            ShimMessage::Resumed => self.report(ShimEvent::Resumed),
            ShimMessage::Training(status) => self.report(ShimEvent::Training(status)),
            ShimMessage::Done { seq, error: Some(error), .. } => {
                tracing::warn!(seq, error, "the supervisor could not carry out a command");
            }
            ShimMessage::Done { error: None, .. } => {}
        }
    }

    async fn report_phase(&self, mut phase: Phase) {
        self.log_phase(&phase);
        if let Phase::Ended(exit) = &mut phase
            && let Some(status) = waiting_save::unsent(&self.dir, exit)
        {
            self.report(ShimEvent::Training(Box::new(status.clone())));
            waiting_save::await_delivery(&self.dir, status).await;
            let (dir, exit) = (self.dir.clone(), exit.clone());
            run_blocking(move || dir.write_exit(&exit)).await.warn_err("cannot record what has become of the save");
        }
        // The notices are written first, so that they are in the output when the job is shown as ended.
        if let Phase::Ended(exit) = &phase {
            if exit.oom && !self.oom_notice.is_empty() {
                self.append_notice(self.oom_notice.clone()).await;
            }
            if let Some(text) = attempts::end_notice(&self.dir, exit) {
                // The machine's owner must not wait for a file server that hangs.
                timeout(EVICTION_NOTICE_WAIT, self.append_notice(text)).await.log_err();
            }
        }
        self.report(ShimEvent::Phase(phase));
    }

    fn log_phase(&self, phase: &Phase) {
        match phase {
            Phase::Creating => {}
            Phase::Running(running) => tracing::info!(pid = running.init_pid, "the container runs"),
            Phase::Ended(_) => {
                // The attempt's folder, with these messages in it, is removed soon.
                let messages = self.dir.log_from(0);
                for line in messages.lines().skip(messages.lines().count().saturating_sub(MESSAGES_LOGGED_MAX)) {
                    tracing::info!(line, "from the supervisor");
                }
            }
        }
    }

    async fn append_notice(&self, text: String) {
        let dir = self.dir.clone();
        let appended = spawn_blocking(move || notice::append(&dir.read_launch()?, &text)).await;
        if let Ok(Err(error)) = appended {
            tracing::info!(%error, "cannot append to the job's standard error");
        }
    }

    /// Finds the job's end without the supervisor's help. Returns `None` if the caller must try again.
    async fn recover_exit(&self) -> Option<ExitRecord> {
        let dir = self.dir.clone();
        run_blocking(move || exit_from_folder(&dir)).await.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot clean up after a lost supervisor; trying again");
            None
        })
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Starts the supervisor. If the job's user may not run here, writes the job's end instead and returns `None`.
fn start_supervisor(dir: &JobDir, shim: &Path) -> io::Result<Option<Child>> {
    let spec = dir.read_launch()?;
    if let Err(error) = accounts::check(&spec) {
        let key = Key::new(spec.job_id, spec.attempt);
        dir.write_exit(&ExitRecord::unstarted(key, error.kind, error.reason, Linux.now_ms()))?;
        return Ok(None);
    }
    Command::from(dir.shim_command(shim)?).spawn().map(Some)
}

/// Reads a job's end from its folder, or cleans up and writes one if the supervisor has died without doing so. Returns
/// `None` if the supervisor is still at work.
fn exit_from_folder(dir: &JobDir) -> io::Result<Option<ExitRecord>> {
    let found = recover::inspect(dir.path())?;
    if let Phase::Ended(exit) = found.phase {
        return Ok(Some(exit));
    }
    if found.shim_alive {
        return Ok(None);
    }
    recover::clean_orphan(&Linux, dir.path()).map(Some).map_err(io::Error::other)
}
