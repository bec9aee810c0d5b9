//! The error for a container that cannot be prepared. It says whether the job's request or the node is at fault, or
//! whether the node only lacks something for now.

use std::error::Error;
use std::io;
use std::path::Path;

use gpun_node::phase::ExitKind;

/// The exit code of a supervisor's child that failed for a [`Shortage`]. The last line of its output says what is
/// short.
pub const EXIT_SHORTAGE: i32 = 69;

/// The node lacks something that may come back: GPU memory, host memory, disk space or its depot. The text tells the
/// job's user what is short.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Shortage(pub String);

impl From<Shortage> for io::Error {
    fn from(shortage: Shortage) -> Self {
        Self::other(shortage)
    }
}

/// Returns true if `error` or one of its causes is a [`Shortage`] or a full disk.
pub fn is_shortage(error: &(dyn Error + 'static)) -> bool {
    if let Some(prepare) = error.downcast_ref::<PrepareError>() {
        return prepare.kind == ExitKind::Shortage;
    }
    if let Some(io_error) = error.downcast_ref::<io::Error>() {
        // The `source` of an `io::Error` skips the error that it wraps.
        return io_error.kind() == io::ErrorKind::StorageFull
            || io_error.get_ref().is_some_and(|inner| is_shortage(inner));
    }
    error.is::<Shortage>() || error.source().is_some_and(is_shortage)
}

/// A failure to prepare a container.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct PrepareError {
    /// Any kind but [`ExitKind::Exited`].
    pub kind: ExitKind,
    /// The message for the job's user.
    pub reason: String,
}

impl PrepareError {
    /// Returns an error for which the job's request is to blame.
    pub fn request(reason: impl Into<String>) -> Self {
        Self { kind: ExitKind::LaunchFailed, reason: reason.into() }
    }

    /// Returns an error for which the node is to blame.
    pub fn node(reason: impl Into<String>) -> Self {
        Self { kind: ExitKind::NodeFailed, reason: reason.into() }
    }

    /// Returns an error for a [`Shortage`].
    pub fn shortage(reason: impl Into<String>) -> Self {
        Self { kind: ExitKind::Shortage, reason: reason.into() }
    }
}

/// Returns a function for `map_err` that describes a failed action on `path` and blames the node. If the path is too
/// long or leads through a file, it blames the request, because only a request names such paths. A full
/// disk is a [`Shortage`].
pub fn on_node<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> PrepareError + 'a {
    move |error| {
        let reason = format!("{action} {}: {error}", path.display());
        if matches!(error.raw_os_error(), Some(libc::ENAMETOOLONG | libc::ENOTDIR)) {
            PrepareError::request(reason)
        } else if is_shortage(&error) {
            PrepareError::shortage(reason)
        } else {
            PrepareError::node(reason)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_and_a_wrapped_shortage_are_not_the_nodes_fault() {
        let rows = [
            (io::Error::from_raw_os_error(libc::ENOSPC), ExitKind::Shortage),
            (Shortage("no memory".to_owned()).into(), ExitKind::Shortage),
            (io::Error::other(io::Error::from(Shortage("no memory".to_owned()))), ExitKind::Shortage),
            (io::Error::other(PrepareError::shortage("no room")), ExitKind::Shortage),
            (io::Error::other(PrepareError::node("broken")), ExitKind::NodeFailed),
            (io::Error::from_raw_os_error(libc::EIO), ExitKind::NodeFailed),
        ];
        for (error, kind) in rows {
            let prepare = on_node("cannot write", Path::new("/x"))(error);
            assert_eq!(prepare.kind, kind, "{prepare}");
        }
    }
}
