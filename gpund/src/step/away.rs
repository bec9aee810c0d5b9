//! Steps stand still while their job is saved, and go on with it where it is restored.
//!
//! srun's connection leads out of the job and cannot be saved. So srun closes it before, and comes back when the file
//! [`AWAY`] is gone from the container. What the step's process knows goes with the job's processes, as a [`Session`].

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use gpun_proto::step::{AWAY, HERE};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;

use super::grant::Grant;
use super::record::{StepEnd, StepFiles};
use super::returns;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::sys::{Linux, Sys, gone_is_fine};

/// How long a step may take to come to where it can stand still: it may be starting or ending.
const SETTLE_WAIT: Duration = Duration::from_secs(5);

/// Between two questions.
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// A step cannot stand still just now.
pub const AGAIN: &str = "it is being started, or is ending";

/// A step's process says so when its tasks may come.
pub const READY: &str = "ready";

/// The longest session that is read, in bytes.
const SESSION_MAX: u64 = 64 << 20;

/// What the process of a step knows, besides what it finds in the job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// What it may use.
    pub grant: Grant,
    /// Its tasks.
    pub tasks: Vec<TaskLeft>,
    /// What is known of its end.
    pub end: StepEnd,
    /// How many messages srun has heard.
    pub heard: u64,
    /// Those that it has not.
    pub unheard: Vec<Vec<u8>>,
    /// How many of srun's messages were dealt with.
    pub taken: u64,
    /// The number of its task's terminal in the container.
    #[serde(default)]
    pub terminal: Option<u32>,
    /// It is an SSH connection.
    #[serde(default)]
    pub is_connection: bool,
    /// What those who looked on have not heard; none: nobody did.
    #[serde(default)]
    pub watched: Option<Vec<Vec<u8>>>,
}

/// One task of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskLeft {
    /// Its number in the step.
    pub number: u32,
    /// That of its files.
    pub sequence: u32,
    /// Its process, as the container counts them.
    pub inside: Option<i32>,
    /// Its exit code and signal.
    pub end: Option<(u8, u8)>,
    /// Its input has not ended.
    pub input: bool,
}

/// What the conversation with srun asks the one that looks after the tasks.
pub enum Ask {
    /// To stand still: whether that is possible, or why not.
    Stand(oneshot::Sender<Result<(), &'static str>>),
    /// What it knows; what it says meanwhile is in the conversation.
    Tell(oneshot::Sender<Session>),
    /// To go on.
    GoOn,
}

fn inside(dir: &JobDir, path: &str) -> PathBuf {
    dir.run().join(Path::new(path).file_name().unwrap_or_default())
}

fn file(images: &Path, step: u32) -> PathBuf {
    images.join(format!("step-{step}.json"))
}

/// The steps in a checkpoint, in their order.
pub fn saved(images: &Path) -> Vec<u32> {
    let names =
        fs::read_dir(images).into_iter().flatten().flatten().filter_map(|file| file.file_name().into_string().ok());
    let mut steps: Vec<u32> =
        names.filter_map(|name| name.strip_prefix("step-")?.strip_suffix(".json")?.parse().ok()).collect();
    steps.sort_unstable();
    steps
}

/// Reads what a step was when it was saved.
///
/// # Errors
/// It is not there.
pub fn read(images: &Path, step: u32) -> io::Result<Session> {
    Ok(serde_json::from_slice(&fs::read(file(images, step))?)?)
}

/// The steps of a job that stand still for as long as this is held.
pub struct Standing {
    dir: JobDir,
    steps: Vec<(u32, BufReader<StdStream>)>,
}

impl Standing {
    /// Has all steps of a job stand still, and none begin.
    ///
    /// # Errors
    /// Which can't, and why. They go on.
    pub fn begin(dir: &JobDir) -> io::Result<Self> {
        Self::begin_or(dir, |_, _, error| Err(error))
    }

    /// The same. Of a step that can't, `otherwise` decides: the job is saved without one that it has ended.
    pub(crate) fn begin_or(
        dir: &JobDir,
        mut otherwise: impl FnMut(u32, &StepFiles, io::Error) -> io::Result<()>,
    ) -> io::Result<Self> {
        fs::write(inside(dir, AWAY), b"")?;
        // Without a step there is no folder.
        let names = Linux.list(&dir.path().join("steps")).unwrap_or_default();
        let numbers = names.into_iter().filter_map(|name| name.strip_suffix(".lock")?.parse().ok());
        let mut standing = Self { dir: dir.clone(), steps: Vec::new() };
        // All at once: each may take seconds, and the machine's owner waits.
        let numbers: Vec<u32> = numbers.collect();
        for some in numbers.chunks(gpun_core::checkpoint::STEPS_MAX) {
            let ask = |step: u32| {
                let files = StepFiles::new(dir.path(), step);
                thread::Builder::new().spawn(move || stand(&files, step))
            };
            let asked: Vec<_> = some.iter().map(|step| ask(*step)).collect();
            for (step, answer) in some.iter().zip(asked) {
                match answer?.join().unwrap_or_else(|_| Err(io::Error::other("a step cannot be asked"))) {
                    Ok(stream) => standing.steps.extend(stream.map(|stream| (*step, BufReader::new(stream)))),
                    Err(error) => otherwise(*step, &StepFiles::new(dir.path(), *step), error)?,
                }
            }
        }
        Ok(standing)
    }

    /// Writes what each knows beside the job's images. The job is frozen.
    ///
    /// # Errors
    /// One does not answer.
    pub fn write(&mut self, images: &Path) -> io::Result<()> {
        for (step, stream) in &mut self.steps {
            stream.get_mut().write_all(b"t")?;
            let mut line = Vec::new();
            stream.by_ref().take(SESSION_MAX).read_until(b'\n', &mut line)?;
            let session: Session = serde_json::from_slice(&line)?;
            fs::write(file(images, *step), serde_json::to_vec(&session)?)?;
            StepFiles::new(self.dir.path(), *step).set_left()?;
        }
        Ok(())
    }
}

/// The step's process, once it stands still; none: it has ended.
fn stand(files: &StepFiles, step: u32) -> io::Result<Option<StdStream>> {
    let begun = Instant::now();
    loop {
        if !files.is_alive() {
            return Ok(None);
        }
        let (here, there) = StdStream::pair()?;
        here.set_read_timeout(Some(SETTLE_WAIT))?;
        let mut answer = String::new();
        let mut reader = BufReader::new(here);
        if returns::ask_to_stand(&files.socket(), &there).is_ok() {
            drop(there);
            reader.read_line(&mut answer)?;
        }
        match answer.trim_end() {
            "stands" => return Ok(Some(reader.into_inner())),
            "" | AGAIN if begun.elapsed() < SETTLE_WAIT => thread::sleep(ASK_AGAIN),
            "" => return Err(io::Error::other(format!("step {step} does not pause"))),
            why => return Err(io::Error::other(format!("step {step}: {why}"))),
        }
    }
}

/// True while the job is being saved, and once it has left: a step that began now would not be in its checkpoint.
pub(super) fn is_away(dir: &JobDir) -> bool {
    inside(dir, AWAY).exists() || dir.read_exit().is_ok_and(|exit| exit.is_some_and(|exit| exit.leaving.is_some()))
}

/// Lets srun come back, and new steps begin: the job goes on here.
///
/// # Errors
/// The job's folder can't be written.
pub fn go_on(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    let folder = dir.path().join("steps");
    for name in sys.list(&folder).unwrap_or_default() {
        if name.ends_with(".left") {
            gone_is_fine(sys.remove_file(&folder.join(name)))?;
        }
    }
    gone_is_fine(sys.remove_file(&inside(dir, AWAY)))
}

/// Tells the job where it is now. srun looks for its node by that name.
///
/// # Errors
/// The job's folder can't be written.
pub fn arrive(sys: &dyn Sys, dir: &JobDir, node: &str) -> io::Result<()> {
    gone_is_fine(sys.remove_file(&inside(dir, HERE)))?;
    sys.create(&inside(dir, HERE), node.as_bytes(), 0o644, None)?;
    gone_is_fine(sys.remove_file(&inside(dir, AWAY)))
}

/// Starts a process for each step of a checkpoint, before the tasks are there: they must find somebody who reads.
///
/// # Errors
/// One can't begin.
pub fn start_again(dir: &JobDir, images: &Path) -> io::Result<()> {
    for step in saved(images) {
        let mut command = Command::new("/proc/self/exe");
        command.arg(ShimMode::StepAgain.word()).arg(dir.path()).arg(step.to_string());
        // Whoever started this process waits for the end of its standard error.
        let log = fs::OpenOptions::new().append(true).create(true).open(dir.path().join("shim.log"))?;
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut said = String::new();
        if let Some(stdout) = child.stdout.take() {
            BufReader::new(stdout).read_line(&mut said)?;
        }
        if said.trim_end() != READY {
            return Err(io::Error::other(format!("step {step} cannot continue here: {}", said.trim_end())));
        }
    }
    Ok(())
}

/// The other end of [`Standing`]'s connection.
pub struct Dumper(pub UnixStream);

impl Dumper {
    /// Says whether the step stands still, or why not.
    pub async fn answer(&mut self, answer: Result<(), &str>) -> bool {
        let line = format!("{}\n", answer.err().unwrap_or("stands"));
        self.0.write_all(line.as_bytes()).await.is_ok()
    }

    /// True when it wants to know what the step knows; false when the step may go on.
    pub async fn asks(&mut self) -> bool {
        self.0.read_u8().await.is_ok()
    }

    /// Tells it.
    pub async fn tell(&mut self, session: &Session) {
        let mut line = serde_json::to_vec(session).unwrap_or_default();
        line.push(b'\n');
        let _ = self.0.write_all(&line).await;
    }
}
