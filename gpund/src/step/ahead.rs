//! A step's process, from its start until it may begin. For a job whose container is still being made it starts ahead, so that both
//! load at the same time.

use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use gpun_core::desired::DesiredStep;
use tokio::process::{Child, Command};

use super::grant::{Grant, SESSION};
use crate::event::StepRequest;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::sys::text::to_hex;

/// The last argument of a process that waits.
pub const WAITS: &str = "--wait";

/// A process that has touched neither the step's files nor srun's connection. If this is dropped, it ends without doing so.
pub(super) struct Ahead {
    child: Child,
    gate: PipeWriter,
}

impl Ahead {
    /// Starts it for somebody who has shown the step's secret. The job's supervisor must have been started.
    pub fn start(shim: &Path, dir: &JobDir, step: &DesiredStep, asked: &StepRequest) -> io::Result<Self> {
        let log = std::fs::OpenOptions::new().append(true).open(dir.path().join("shim.log"))?;
        let (waits_at, gate) = io::pipe()?;
        let mut command = Command::new(shim);
        command.arg(ShimMode::Step.word()).arg(dir.path()).arg(step.step.to_string());
        command.arg(serde_json::to_string(&Grant::from(step))?).arg(WAITS).current_dir("/");
        command.env_clear().envs(asked.key(&step.token).map(|key| (SESSION, to_hex(key.bytes()))));
        command.stdin(OwnedFd::from(asked.stream.try_clone()?)).stdout(Stdio::from(waits_at)).stderr(log);
        Ok(Self { child: command.spawn()?, gate })
    }

    pub fn if_alive(mut self) -> Option<Self> {
        matches!(self.child.try_wait(), Ok(None)).then_some(self)
    }

    /// Lets it begin.
    pub fn release(mut self) -> io::Result<Child> {
        self.gate.write_all(b"!").map(|()| self.child)
    }
}

/// In the step's process: waits for the daemon, and returns whether to begin. The pipe is its standard output.
///
/// # Errors
/// The pipe cannot be read or replaced.
pub fn is_released() -> io::Result<bool> {
    let mut gate = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdout(std::fs::OpenOptions::new().write(true).open("/dev/null")?)?;
    Ok(gate.read(&mut [0])? == 1)
}
