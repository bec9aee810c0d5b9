//! The reasons why a request to another node's vault fails, besides timeouts and errors of the operating system.

use std::io;

/// A failure to reach another node's vault, or to read its answer.
///
/// Callers name the node before the message, so "it" is that node, or the controller that was asked to relay.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerError {
    #[error("it closed the connection")]
    ClosedBeforeChallenge,
    #[error("it is not a node, or runs another version")]
    NotANode,
    /// The other side has refused the connection with this reason.
    #[error("{0}")]
    Refused(String),
    #[error("{direct}; through the controller: {relayed}")]
    NoRoute { direct: io::Error, relayed: io::Error },
    /// A try to connect has just failed with this message, and was not repeated.
    #[error("{0}")]
    FailedRecently(String),
    #[error("the connection broke")]
    ConnectionBroke,
    #[error("its answer is not valid")]
    InvalidAnswer,
    #[error("it sends an object that is larger than allowed")]
    ObjectTooLarge,
}

impl From<PeerError> for io::Error {
    fn from(cause: PeerError) -> Self {
        Self::other(cause)
    }
}
