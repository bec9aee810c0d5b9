//! Holds a step's process at a gate until it may begin. While a job's container is still being created, the process can
//! thus be started ahead of time, so that both load in parallel.

use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;

use gpun_core::desired::DesiredStep;
use tokio::process::{Child, Command};

use super::grant::{SESSION_KEY_VARIABLE, StepGrant};
use crate::event::StepRequest;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::shim_mode::ShimMode;
use crate::sys::text::to_hex;

/// The last argument of a step's process that has to wait at the gate.
pub const WAITS: &str = "--wait";

/// A step's process that has touched neither the step's files nor srun's connection. If this handle is dropped, the
/// process exits without doing so.
pub(super) struct GatedProcess {
    child: Child,
    gate: PipeWriter,
}

impl GatedProcess {
    /// Starts the process for a request that has been authenticated. The job's supervisor must have been started.
    pub(super) fn spawn(shim: &Path, dir: &JobDir, step: &DesiredStep, request: &StepRequest) -> io::Result<Self> {
        let log = std::fs::OpenOptions::new().append(true).open(dir.entry(JobEntry::Log))?;
        let (gate_reader, gate) = io::pipe()?;
        let mut command = Command::new(shim);
        command.arg(ShimMode::Step.word()).arg(dir.path()).arg(step.step.to_string());
        command.arg(serde_json::to_string(&StepGrant::from(step))?).arg(WAITS).current_dir("/");
        command.env_clear().envs(request.key(&step.token).map(|key| (SESSION_KEY_VARIABLE, to_hex(key.bytes()))));
        command.stdin(OwnedFd::from(request.stream.try_clone()?)).stdout(Stdio::from(gate_reader)).stderr(log);
        Ok(Self { child: command.spawn()?, gate })
    }

    pub(crate) fn if_alive(mut self) -> Option<Self> {
        matches!(self.child.try_wait(), Ok(None)).then_some(self)
    }

    /// Opens the gate.
    pub(super) fn release(mut self) -> io::Result<Child> {
        self.gate.write_all(b"!")?;
        Ok(self.child)
    }
}

/// Waits at the gate, and returns true if the step should begin. The step's process calls this, and has the gate's pipe
/// as its standard output.
pub fn is_released() -> io::Result<bool> {
    let mut gate = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdout(std::fs::OpenOptions::new().write(true).open("/dev/null")?)?;
    Ok(gate.read(&mut [0])? == 1)
}
