//! The ways to go on after an error that the caller cannot act on.

use std::{fmt::Debug, panic::Location};

/// Replaces `let _ =`, which clippy refuses in the crates that do I/O.
///
/// A process without a log, such as a user's command, drops these messages. Where its user must learn of an error,
/// return it.
pub trait Discard<E> {
    /// Logs an error at the debug level, with the line of the call. Use it for work that may fail in normal operation,
    /// such as removing a file that need not exist.
    fn log_err(self)
    where
        E: Debug;

    /// Logs an error as a warning. Use it if a user or an operator may notice the consequence.
    fn warn_err(self, message: &str)
    where
        E: Debug;

    /// Drops the error of a channel, which only says that the task at its other end has finished.
    fn ignore_closed(self);
}

impl<T, E> Discard<E> for Result<T, E> {
    #[track_caller]
    fn log_err(self)
    where
        E: Debug,
    {
        if let Err(error) = self {
            debug(&error, Location::caller());
        }
    }

    fn warn_err(self, message: &str)
    where
        E: Debug,
    {
        if let Err(error) = self {
            warn(&error, message);
        }
    }

    fn ignore_closed(self) {}
}

// The macros expand to much code, which these two functions keep out of each instance of the generic ones.

fn debug(error: &dyn Debug, at: &Location<'_>) {
    tracing::debug!(%at, ?error, "continuing after an error");
}

fn warn(error: &dyn Debug, message: &str) {
    tracing::warn!(?error, "{message}");
}
