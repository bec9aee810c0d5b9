//! Keeps the machine from suspending while it has jobs. A suspend does not save them, and the cluster would give them
//! up.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;

use super::logins;

/// The lock is taken at most this often, so that many short jobs do not each start a process.
const RETAKE_INTERVAL: Duration = Duration::from_secs(2);

const REASON: &str = "Jobs of the cluster are running. `gpun drain --now` moves them away.";

/// An inhibitor lock of logind, held by a child process. That child exits when its input is closed, so the lock does
/// not outlast the daemon.
#[derive(Default)]
pub(crate) struct SleepLock {
    holder: Option<Child>,
    last_taken: Option<Instant>,
    /// A holder has ended by itself, and said why in the log. The next ones would repeat that with each try.
    has_failed: bool,
}

impl SleepLock {
    /// Takes the lock unless it is held. Returns how soon to call again, or `None` if the lock is held or cannot be
    /// had.
    pub(crate) fn hold(&mut self) -> Option<Duration> {
        if self.holder.as_mut().is_some_and(|holder| matches!(holder.try_wait(), Ok(None))) {
            return None;
        }
        if self.holder.is_some() && !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!("systemd-inhibit has ended, so the machine may suspend while it has jobs; retrying");
        }
        if self.last_taken.is_none_or(|taken| taken.elapsed() >= RETAKE_INTERVAL) {
            if !logins::has_logind() {
                return None;
            }
            self.last_taken = Some(Instant::now());
            let mut command = Command::new(crate::sys::find_program("systemd-inhibit")?);
            command.args(["--what=sleep", "--mode=block", "--who=gpunion", "--why", REASON, "/bin/cat"]);
            if self.has_failed {
                command.stderr(Stdio::null());
            }
            self.holder = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().ok();
        }
        Some(RETAKE_INTERVAL)
    }

    pub(crate) fn release(&mut self) {
        if let Some(mut holder) = self.holder.take() {
            holder.kill().and_then(|()| holder.wait()).log_err();
        }
    }
}
