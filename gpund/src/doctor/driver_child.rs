//! Runs the doctor's own calls of the GPU driver in a child with a deadline, because a call may hang or crash.
//!
//! The child is `gpund call-driver`. It prints its result on standard output, and logs its calls on standard error in
//! the form of the mover's log.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read, Seek, Write, stderr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::recording;
use crate::sys::cuda::{Cuda, ProcessState};
use crate::sys::raw::die_with_parent;
use crate::sys::wait_until;

/// How long a child may take. A machine with many GPUs and no persistence daemon is slow.
const CHILD_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which [`DriverTask::DieInCall`] dies. By then its request has reached the program.
const DEATH_DELAY_S: u32 = 1;

/// The work of a child. `root` is the folder below which the driver is installed.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum DriverTask {
    /// Print NVIDIA's GPUs as a `machine.ini` of the test doubles
    Record { root: PathBuf },
    /// Ask a frozen CUDA program for its state, and die before it answers
    DieInCall { root: PathBuf, pid: i32 },
    /// Lock and unlock a CUDA program, and fail if the driver reports a wrong state in between
    CheckAnswers { root: PathBuf, pid: i32 },
}

/// Everything that a child has printed, also if it failed.
pub(super) struct ChildOutput {
    pub printed: String,
    pub calls: Vec<String>,
    pub failure: Option<String>,
}

impl DriverTask {
    /// Does the task in this process.
    pub fn run(&self) -> Result<()> {
        match self {
            Self::Record { root } => recording::print_nvidia_gpus(root),
            Self::DieInCall { root, pid } => {
                let cuda = Cuda::load(root)?;
                nix::unistd::alarm::set(DEATH_DELAY_S);
                traced("GetState", || cuda.state(*pid))?;
                Ok(())
            }
            Self::CheckAnswers { root, pid } => {
                let cuda = Cuda::load(root)?;
                expect_state(&cuda, *pid, ProcessState::Running)?;
                traced("Lock", || cuda.lock(*pid, LOCK_TIMEOUT))?;
                expect_state(&cuda, *pid, ProcessState::Locked)?;
                traced("Unlock", || cuda.unlock(*pid))?;
                expect_state(&cuda, *pid, ProcessState::Running)
            }
        }
    }

    /// Does the task in a child, and waits for it.
    pub(super) fn run_in_child(&self) -> io::Result<ChildOutput> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("call-driver").env_clear().stdin(Stdio::null());
        match self {
            Self::Record { root } => command.arg("record").arg(root),
            Self::DieInCall { root, pid } => command.arg("die-in-call").arg(root).arg(pid.to_string()),
            Self::CheckAnswers { root, pid } => command.arg("check-answers").arg(root).arg(pid.to_string()),
        };
        die_with_parent(&mut command);
        // A pipe would never reach its end if the child is stuck in the driver.
        let printed = memory_file()?;
        let log = memory_file()?;
        let mut child = command.stdout(printed.try_clone()?).stderr(log.try_clone()?).spawn()?;
        let status = wait_until(&mut child, Instant::now() + CHILD_TIMEOUT)?;
        let mut calls = parse_calls(&read_from_start(log)?);
        let failure = match status {
            Some(status) if status.success() => None,
            // The child's last line is its error.
            Some(status) if status.code() == Some(1) => Some(calls.pop().unwrap_or_default()),
            Some(status) => Some(format!("the process that calls the GPU driver ended with {status}")),
            None => Some("the GPU driver did not answer in time".to_owned()),
        };
        Ok(ChildOutput { printed: read_from_start(printed)?, calls, failure })
    }
}

fn expect_state(cuda: &Cuda, pid: i32, expected: ProcessState) -> Result<()> {
    let state = traced("GetState", || cuda.state(pid))?;
    ensure!(state == expected, "the driver reports the state {state:?} for a program that is {expected:?}");
    Ok(())
}

fn memory_file() -> io::Result<File> {
    Ok(File::from(memfd_create("gpund-doctor", MFdFlags::MFD_CLOEXEC)?))
}

fn read_from_start(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Calls the driver, and logs the call. Its name is logged first, so that a call that never returns is known.
pub(super) fn traced<T, E: Display>(name: &str, call: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = write!(stderr(), "{name} ");
    let started = Instant::now();
    let result = call();
    let duration_ms = started.elapsed().as_millis();
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = match &result {
        Ok(_) => writeln!(stderr(), "{duration_ms} ok"),
        Err(error) => writeln!(stderr(), "{duration_ms} {error}"),
    };
    result
}

/// Returns the lines of a log of calls, such as `Checkpoint 812 ok`. A last line that has only the name is completed.
pub(super) fn parse_calls(log: &str) -> Vec<String> {
    let mut calls = Vec::new();
    for line in log.split_inclusive('\n') {
        calls.push(match line.strip_suffix('\n') {
            Some(whole) => whole.to_owned(),
            None => format!("{} - did not return", line.trim_end()),
        });
    }
    calls
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_never_returned_is_listed_too() {
        assert!(parse_calls("").is_empty());
        assert_eq!(parse_calls("Lock 3 ok\n"), ["Lock 3 ok"]);
        assert_eq!(parse_calls("Lock 3 ok\nCheckpoint "), ["Lock 3 ok", "Checkpoint - did not return"]);
    }
}
