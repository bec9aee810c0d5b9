//! The error for a container that cannot be prepared. It says whether the job's request or the node is at fault.

use std::io;
use std::path::Path;

use gpun_node::phase::ExitKind;

/// A failure to prepare a container.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct PrepareError {
    /// [`ExitKind::LaunchFailed`] or [`ExitKind::NodeFailed`].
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
}

/// Returns a function for `map_err` that describes a failed action on `path` and blames the node. If the path is too
/// long or leads through a file, it blames the request, because only a request names such paths.
pub fn on_node<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> PrepareError + 'a {
    move |error| {
        let reason = format!("{action} {}: {error}", path.display());
        if matches!(error.raw_os_error(), Some(libc::ENAMETOOLONG | libc::ENOTDIR)) {
            PrepareError::request(reason)
        } else {
            PrepareError::node(reason)
        }
    }
}
