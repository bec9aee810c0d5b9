//! Pauses a job's steps while the job is saved, and continues them where it is restored.
//!
//! srun's connection leads out of the job, and cannot be saved. So srun closes it before the dump, and reconnects when
//! the file [`SAVING_MARKER_FILE`] has disappeared from the container. The step's process is outside the job too. Its
//! state is stored beside the job's images as a [`SavedStep`], from which a new process continues.
//!
//! The dumping process hands each step's process a connection, on which they exchange:
//!
//! 1. a line from the step: `stands`, or the reason why it cannot pause;
//! 2. a byte from the dumper, once the job is frozen;
//! 3. a line from the step: its [`SavedStep`] as JSON.
//!
//! The step stays paused until the dumper closes the connection.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use gpun_host::log::Discard as _;
use gpun_proto::step::{NODE_NAME_FILE, SAVING_MARKER_FILE};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use super::grant::StepGrant;
use super::handover;
use super::record::{StepEnd, StepFiles};
use super::x11::SavedDisplay;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::sys::{Sys, ignore_not_found};

/// How long a step that is starting or ending may take to reach a state in which it can pause.
const SETTLE_WAIT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The answer of a step that has paused.
const PAUSED: &str = "stands";

/// The answer of a step that cannot pause at the moment, but may soon.
pub(crate) const NOT_NOW: &str = "it is being started, or is ending";

/// The line by which a restored step's process says that its tasks may be restored.
pub(crate) const READY: &str = "ready";

const SAVED_STEP_BYTES_MAX: u64 = 64 << 20;

/// The state of a step's process, apart from what it can find in the restored job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedStep {
    pub grant: StepGrant,
    pub tasks: Vec<SavedTask>,
    /// The step's end, as far as the tasks that have ended determine it.
    pub end: StepEnd,
    /// The number of messages that srun has acknowledged.
    pub heard: u64,
    /// The frames that srun has not acknowledged.
    pub unheard: Vec<Vec<u8>>,
    /// The number of messages that were received from srun.
    pub taken: u64,
    /// The number of the task's terminal in the container.
    #[serde(default)]
    pub terminal: Option<u32>,
    /// True if the step is an SSH connection.
    #[serde(default)]
    pub is_connection: bool,
    /// The frames that watchers have missed. `None` means that there were no watchers.
    #[serde(default)]
    pub watched: Option<Vec<Vec<u8>>>,
    /// The display of `srun --x11`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display: Option<SavedDisplay>,
}

/// A task of a [`SavedStep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTask {
    /// The task's number in the step.
    pub number: u32,
    /// The number in the names of the task's files. See [`super::task::sequence`].
    pub sequence: u32,
    /// The task's pid inside the container.
    pub inside: Option<i32>,
    /// The exit code and signal, if the task has ended.
    pub end: Option<(u8, u8)>,
    /// True if the task's input is still open.
    pub input: bool,
}

/// A request within the step's process, from the conversation with srun to the code that follows the tasks.
pub enum PauseRequest {
    /// Pause the step. An error says why that is impossible.
    Stand(oneshot::Sender<Result<(), &'static str>>),
    /// Describe the tasks. Messages for srun that arise meanwhile are queued before the answer is sent.
    Tell(oneshot::Sender<SavedStep>),
    /// Continue after a pause.
    GoOn,
}

/// Returns the path on the host of a file in the container's `/.gpun`.
fn host_path(dir: &JobDir, container_path: &str) -> PathBuf {
    dir.run().join(Path::new(container_path).file_name().unwrap_or_default())
}

fn saved_step_path(images: &Path, step: u32) -> PathBuf {
    images.join(format!("step-{step}.json"))
}

fn step_in_file_name(name: &str) -> Option<u32> {
    name.strip_prefix("step-")?.strip_suffix(".json")?.parse().ok()
}

/// Lists the steps in a checkpoint, in ascending order.
pub(crate) fn saved_steps(images: &Path) -> Vec<u32> {
    let Ok(entries) = fs::read_dir(images) else { return Vec::new() };
    let mut steps: Vec<u32> =
        entries.flatten().filter_map(|entry| step_in_file_name(entry.file_name().to_str()?)).collect();
    steps.sort_unstable();
    steps
}

/// Reads a step's state from a checkpoint.
pub fn read(images: &Path, step: u32) -> io::Result<SavedStep> {
    Ok(serde_json::from_slice(&fs::read(saved_step_path(images, step))?)?)
}

/// The steps of a job, which stay paused until this is dropped.
pub struct PausedSteps {
    dir: JobDir,
    /// The number of each step, and the connection to its process.
    steps: Vec<(u32, BufReader<StdStream>)>,
}

impl PausedSteps {
    /// Pauses all steps of a job, and keeps new ones from beginning. If one cannot pause, the error says which and why,
    /// and the others continue.
    pub fn begin(dir: &JobDir) -> io::Result<Self> {
        Self::begin_or(dir, |_, _, error| Err(error))
    }

    /// Like [`PausedSteps::begin`], but calls `on_failure` for each step that cannot pause. That may end the step and
    /// return `Ok`, so that the job is saved without it.
    pub(crate) fn begin_or(
        dir: &JobDir,
        mut on_failure: impl FnMut(u32, &StepFiles, io::Error) -> io::Result<()>,
    ) -> io::Result<Self> {
        fs::write(host_path(dir, SAVING_MARKER_FILE), b"")?;
        let mut paused = Self { dir: dir.clone(), steps: Vec::new() };
        // The steps are asked in parallel, because each may take seconds while the machine's owner waits.
        for batch in StepFiles::begun_steps(dir.path()).chunks(gpun_core::checkpoint::STEPS_MAX) {
            let mut threads = Vec::new();
            for &step in batch {
                let files = StepFiles::new(dir.path(), step);
                threads.push((step, thread::Builder::new().spawn(move || pause_step(&files, step))));
            }
            for (step, thread) in threads {
                match thread?.join().unwrap_or_else(|_| Err(io::Error::other("cannot ask a step to pause"))) {
                    Ok(Some(stream)) => paused.steps.push((step, BufReader::new(stream))),
                    Ok(None) => {}
                    Err(error) => on_failure(step, &StepFiles::new(dir.path(), step), error)?,
                }
            }
        }
        Ok(paused)
    }

    /// Writes each step's state beside the job's images, and marks the step as having left. The job must be frozen.
    pub fn write(&mut self, images: &Path) -> io::Result<()> {
        for (step, stream) in &mut self.steps {
            stream.get_mut().write_all(b"t")?;
            let mut line = Vec::new();
            stream.by_ref().take(SAVED_STEP_BYTES_MAX).read_until(b'\n', &mut line)?;
            let saved: SavedStep = serde_json::from_slice(&line)?;
            fs::write(saved_step_path(images, *step), serde_json::to_vec(&saved)?)?;
            StepFiles::new(self.dir.path(), *step).set_left()?;
        }
        Ok(())
    }
}

/// Pauses one step, and returns the connection to its process. Returns `None` if the step has ended.
fn pause_step(files: &StepFiles, step: u32) -> io::Result<Option<StdStream>> {
    let begun = Instant::now();
    while files.is_alive() {
        let (ours, theirs) = StdStream::pair()?;
        ours.set_read_timeout(Some(SETTLE_WAIT))?;
        let mut answer = String::new();
        let mut reader = BufReader::new(ours);
        if handover::ask_to_pause(&files.socket(), &theirs).is_ok() {
            // Otherwise the read would not end when the step's process drops the connection without an answer.
            drop(theirs);
            reader.read_line(&mut answer)?;
        }
        match answer.trim_end() {
            PAUSED => return Ok(Some(reader.into_inner())),
            "" | NOT_NOW if begun.elapsed() < SETTLE_WAIT => thread::sleep(RETRY_INTERVAL),
            "" => return Err(io::Error::other(format!("step {step} did not pause"))),
            why => return Err(io::Error::other(format!("step {step}: {why}"))),
        }
    }
    Ok(None)
}

/// Returns true while the job is being saved, and once it has left. A step that began then would be missing from the
/// checkpoint.
pub(super) fn is_away(dir: &JobDir) -> bool {
    host_path(dir, SAVING_MARKER_FILE).exists() || matches!(dir.read_exit(), Ok(Some(exit)) if exit.leaving.is_some())
}

/// Lets srun reconnect and new steps begin, for a job that continues on this node after a dump.
pub(crate) fn resume_steps(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    let folder = dir.entry(JobEntry::Steps);
    for name in sys.list(&folder).unwrap_or_default() {
        if name.ends_with(".left") {
            ignore_not_found(sys.remove_file(&folder.join(name)))?;
        }
    }
    ignore_not_found(sys.remove_file(&host_path(dir, SAVING_MARKER_FILE)))
}

/// Tells a restored job the name of its new node, by which srun finds that node, and lets srun reconnect.
pub(crate) fn arrive(sys: &dyn Sys, dir: &JobDir, node: &str) -> io::Result<()> {
    ignore_not_found(sys.remove_file(&host_path(dir, NODE_NAME_FILE)))?;
    sys.create(&host_path(dir, NODE_NAME_FILE), node.as_bytes(), 0o644, None)?;
    ignore_not_found(sys.remove_file(&host_path(dir, SAVING_MARKER_FILE)))
}

/// Starts a process for each step in a checkpoint, and waits until each is ready. This must precede the restore, so
/// that the tasks' pipes have a reader.
pub fn start_again(dir: &JobDir, images: &Path) -> io::Result<()> {
    for step in saved_steps(images) {
        let mut command = Command::new("/proc/self/exe");
        command.arg(ShimMode::StepAgain.word()).arg(dir.path()).arg(step.to_string());
        // The child must not inherit this process's standard error, because the parent waits for that to close.
        let log = fs::OpenOptions::new().append(true).create(true).open(dir.entry(JobEntry::Log))?;
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut answer = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut answer)?;
        }
        if answer.trim_end() != READY {
            return Err(io::Error::other(format!("step {step} cannot continue here: {}", answer.trim_end())));
        }
    }
    Ok(())
}

/// The step's end of a connection from [`PausedSteps`].
pub struct DumperConnection(pub UnixStream);

impl DumperConnection {
    /// Reports that the step has paused, or why it cannot. Returns false if the dumper has disconnected.
    pub async fn answer(&mut self, verdict: Result<(), &str>) -> bool {
        let line = format!("{}\n", verdict.err().unwrap_or(PAUSED));
        self.0.write_all(line.as_bytes()).await.is_ok()
    }

    /// Waits for the dumper. Returns true if it asks for the step's state, and false if the step may continue.
    pub async fn asks(&mut self) -> bool {
        self.0.read_u8().await.is_ok()
    }

    /// Sends the step's state.
    pub(crate) async fn tell(&mut self, saved: &SavedStep) {
        let mut line = serde_json::to_vec(saved).unwrap_or_default();
        line.push(b'\n');
        self.0.write_all(&line).await.log_err();
    }
}
