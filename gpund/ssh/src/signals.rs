//! Translates between SSH's signal names and the system's signals (RFC 4254, 6.9 and 6.10).

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use russh::Sig;

/// Returns the signals that the protocol names. russh has no variant for the last.
fn named_signals() -> [(Sig, Signal); 13] {
    [
        (Sig::ABRT, Signal::SIGABRT),
        (Sig::ALRM, Signal::SIGALRM),
        (Sig::FPE, Signal::SIGFPE),
        (Sig::HUP, Signal::SIGHUP),
        (Sig::ILL, Signal::SIGILL),
        (Sig::INT, Signal::SIGINT),
        (Sig::KILL, Signal::SIGKILL),
        (Sig::PIPE, Signal::SIGPIPE),
        (Sig::QUIT, Signal::SIGQUIT),
        (Sig::SEGV, Signal::SIGSEGV),
        (Sig::TERM, Signal::SIGTERM),
        (Sig::USR1, Signal::SIGUSR1),
        (Sig::Custom("USR2".to_owned()), Signal::SIGUSR2),
    ]
}

fn is_same_name(left: &Sig, right: &Sig) -> bool {
    match (left, right) {
        (Sig::Custom(left), Sig::Custom(right)) => left == right,
        _ => std::mem::discriminant(left) == std::mem::discriminant(right),
    }
}

/// Signals a program's process group, as OpenSSH does. Returns `false` if the name is unknown or the program has
/// exited.
pub(crate) fn send(program: Pid, name: &Sig) -> bool {
    let Some((_, signal)) = named_signals().into_iter().find(|(known, _)| is_same_name(known, name)) else {
        return false;
    };
    // A program that has only just started has no group of its own yet.
    killpg(program, signal).or_else(|_| kill(program, signal)).is_ok()
}

/// Returns the name of a signal. For those that the protocol does not name, OpenSSH has one name for all.
pub(crate) fn name_of(number: i32) -> Sig {
    match named_signals().into_iter().find(|(_, signal)| *signal as i32 == number) {
        Some((name, _)) => name,
        None => Sig::Custom("SIG@openssh.com".to_owned()),
    }
}
