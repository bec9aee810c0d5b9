//! Receives signals through a file descriptor, so that an event loop can poll them along with its sockets.
//!
//! Signals are blocked for the calling thread and for the threads that it starts afterwards. A thread that was started
//! earlier would still receive them, so call these functions first.

use std::{
    io,
    os::fd::AsFd,
    process::{Child, Command},
    thread,
    time::Duration,
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal, raise},
        signalfd::{SfdFlags, SignalFd},
    },
};

/// The signals that `srun` handles or forwards to its tasks.
const HANDLED: [Signal; 9] = [
    Signal::SIGINT,
    Signal::SIGTERM,
    Signal::SIGQUIT,
    Signal::SIGHUP,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGWINCH,
    Signal::SIGCONT,
];

/// Blocks the [`HANDLED`] signals and returns a descriptor from which they can be read.
pub(crate) fn watch() -> nix::Result<SignalFd> {
    watch_only(&HANDLED)
}

/// Works like [`watch`], and also blocks `others`.
pub(crate) fn watch_with(others: &[Signal]) -> nix::Result<SignalFd> {
    watch_only(&[others, &HANDLED].concat())
}

/// Blocks exactly `signals` and returns a non-blocking descriptor from which they can be read.
pub(crate) fn watch_only(signals: &[Signal]) -> nix::Result<SignalFd> {
    let set: SigSet = signals.iter().copied().collect();
    set.thread_block()?;
    SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

/// Sleeps until `duration` has passed or a signal arrives.
///
/// Returns the first signal that asks this process to end. That signal is raised again, so that it is still pending
/// for the next reader. Other signals that arrived before it are discarded.
pub(crate) fn sleep_unless_ended(signals: &SignalFd, duration: Duration) -> Option<i32> {
    let timeout = PollTimeout::try_from(duration).unwrap_or(PollTimeout::MAX);
    #[expect(clippy::let_underscore_must_use, reason = "the caller looks at each source again, also after a signal")]
    let _ = poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], timeout);
    while let Ok(Some(info)) = signals.read_signal() {
        let signal = Signal::try_from(info.ssi_signo as i32).ok()?;
        if matches!(signal, Signal::SIGINT | Signal::SIGTERM | Signal::SIGHUP | Signal::SIGQUIT) {
            #[expect(clippy::let_underscore_must_use, reason = "these calls fail only for an invalid signal")]
            let _ = raise(signal);
            return Some(signal as i32);
        }
    }
    None
}

/// Has a thread call `last_words` when SIGINT arrives. The signal then ends the process as it would have otherwise.
pub(crate) fn before_interrupt(last_words: impl FnOnce() + Send + 'static) -> nix::Result<()> {
    let interrupt = SigSet::from_iter([Signal::SIGINT]);
    interrupt.thread_block()?;
    thread::spawn(move || {
        if interrupt.wait().is_ok() {
            last_words();
            #[expect(clippy::let_underscore_must_use, reason = "these calls fail only for an invalid signal")]
            let _ = interrupt.thread_unblock();
            #[expect(clippy::let_underscore_must_use, reason = "these calls fail only for an invalid signal")]
            let _ = raise(Signal::SIGINT);
        }
    });
    Ok(())
}

/// Starts `command` with no signal blocked. A child inherits the mask of the thread that starts it, so this uses a
/// thread of its own.
pub(crate) fn spawn_unblocked(command: &mut Command) -> io::Result<Child> {
    let joined = thread::scope(|scope| {
        let spawner = scope.spawn(|| {
            SigSet::all().thread_unblock()?;
            command.spawn()
        });
        spawner.join()
    });
    joined.unwrap_or_else(|_| Err(io::Error::other("it could not be started")))
}
