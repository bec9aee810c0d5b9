//! The requests that users can make of the leading controller.
//!
//! [`grpc`] and [`http`] translate between their protocols and the [`service`], which answers. Every request passes
//! [`guard`], which applies the table of rights. Queries are built in [`read`].

pub(crate) mod access;
mod as_user;
pub(crate) mod audit;
mod backup;
pub(crate) mod campus_check;
mod campus_login;
mod crontab;
mod delivery;
pub(crate) mod desks;
mod filtering;
mod folders;
mod gpu_use;
pub(crate) mod grpc;
pub(crate) mod guard;
mod health;
pub(crate) mod http;
mod job_log;
pub(crate) mod keep_alive;
mod machines;
mod measure;
pub(crate) mod members;
pub(crate) mod metrics;
mod names;
mod people;
mod queue;
pub(crate) mod read;
mod resume;
pub(crate) mod service;
mod ssh_keys;
mod step;
mod submission;
mod web_proxies;

use gpun_core::Refusal;
use gpun_raft_store::{MirrorError, ProposeError, ReadError};
use thiserror::Error;

use crate::filter::verdict::FilterRefusal;

/// Why a request failed. Each protocol maps the variants to its own status codes, and shows the text to the user.
#[derive(Debug, Clone, Error)]
pub enum Error {
    /// The cluster's rules refuse the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The site's `job_submit.lua` refuses the request, or has failed.
    #[error("{0}")]
    Filtered(FilterRefusal),
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The caller could not be identified.
    #[error("{0}")]
    Unauthenticated(String),
    /// The caller lacks the right to make the request.
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    NotFound(String),
    /// The disk is full, or the caller has too many requests in progress.
    #[error("{0}")]
    Full(String),
    /// The log cannot be read or written at the moment. Nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    /// The leader changed or its disk failed during the request, which may or may not have taken effect.
    #[error("{0}")]
    Uncertain(String),
    /// A bug in this program, or a failure of its disk.
    #[error("{0}")]
    Internal(String),
}

impl Error {
    /// Returns the error for a request that does not decode.
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Invalid(format!(
            "cannot read the request ({error}): do the client and the controller run the same version?"
        ))
    }

    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::Internal(error.to_string())
    }
}

/// Runs blocking or slow work outside the runtime's worker threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(Error::internal)
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::DiskFull { maybe_applied: false, .. } => Self::Full(text),
            ProposeError::TooLarge { .. } => Self::Invalid(text),
            ProposeError::DiskFull { .. }
            | ProposeError::Uncertain { .. }
            | ProposeError::Storage(_)
            | ProposeError::Shutdown => Self::Uncertain(text),
            _ => Self::Unavailable(text),
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<MirrorError> for Error {
    fn from(error: MirrorError) -> Self {
        Self::Internal(format!("cannot read the history: {error}"))
    }
}
