//! What users may ask of the controller.
//!
//! [`grpc`] and [`http`] translate, [`guard`] applies the table of rights, and [`service`] answers.

pub mod access;
mod copies;
pub mod grpc;
pub mod guard;
pub mod hold;
pub mod http;
mod machines;
mod measure;
pub mod members;
pub mod metrics;
mod names;
mod queue;
pub mod read;
pub mod service;
mod step;
mod submission;

use gpun_core::Refusal;
use gpun_raft_store::{MirrorError, ProposeError, ReadError};
use thiserror::Error;

/// Why there is no answer. Each text says what to do where that is not plain.
#[derive(Debug, Clone, Error)]
pub enum Error {
    /// The cluster's rules are against it.
    #[error("{0}")]
    Refused(Refusal),
    /// The request makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// Nobody knows who is calling.
    #[error("{0}")]
    Nobody(String),
    /// It is not for this caller.
    #[error("{0}")]
    Denied(String),
    /// There is no such thing.
    #[error("{0}")]
    NotFound(String),
    /// There is no room for it now: on the disk, or among what the caller has under way.
    #[error("{0}")]
    Full(String),
    /// The log takes or gives nothing now.
    #[error("{0}")]
    Unavailable(String),
    /// The leader changed, or its disk failed, meanwhile: it may or may not have been done.
    #[error("{0}")]
    Uncertain(String),
    /// A fault of this program or of its disk.
    #[error("{0}")]
    Internal(String),
}

impl Error {
    /// Bytes that are no value of ours.
    pub fn unreadable(error: impl std::fmt::Display) -> Self {
        Self::Invalid(format!("the request can't be read ({error}): are client and controller of the same version?"))
    }

    /// A fault of this program.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        Self::Internal(error.to_string())
    }
}

/// Does work that blocks or takes long off the runtime's threads.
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
        Self::Internal(format!("the history can't be read: {error}"))
    }
}
