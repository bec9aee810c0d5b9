//! Why a container could not be made, and whether the request or the node is at fault.

use std::io;
use std::path::Path;

use gpun_node::phase::ExitKind;

/// Why a container could not be made.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct PrepareError {
    /// [`ExitKind::LaunchFailed`] or [`ExitKind::NodeFailed`].
    pub kind: ExitKind,
    /// For the user.
    pub reason: String,
}

impl PrepareError {
    /// It lies in the request.
    pub fn request(reason: impl Into<String>) -> Self {
        Self { kind: ExitKind::LaunchFailed, reason: reason.into() }
    }

    /// It lies in the node.
    pub fn node(reason: impl Into<String>) -> Self {
        Self { kind: ExitKind::NodeFailed, reason: reason.into() }
    }
}

/// Says what failed on the node. Only a request names paths that are too long or lead through a file.
pub fn on_node<'a>(what: &'a str, path: &'a Path) -> impl FnOnce(io::Error) -> PrepareError + 'a {
    move |e| {
        let reason = format!("{what} {}: {e}", path.display());
        if matches!(e.raw_os_error(), Some(libc::ENAMETOOLONG | libc::ENOTDIR)) {
            PrepareError::request(reason)
        } else {
            PrepareError::node(reason)
        }
    }
}
