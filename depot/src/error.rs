//! Why a request to the depot fails. Callers decide by it whether to try again, wait for room or give up.

use std::{
    io::{self, ErrorKind},
    path::Path,
};

use gpun_proto::pb::{DepotAnswer, DepotFault};

/// An answer marks an unknown request by these words only, so they must not change.
const UNKNOWN_REQUEST: &str = "the depot is of an earlier version, and does not know the request";

/// A refusal of the depot, or a failure on the way to it. The texts are for users.
#[derive(Debug, thiserror::Error)]
pub enum DepotError {
    /// The depot cannot be reached or is not ready. Another try on a new connection may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The user's quota or the depot's disk is full.
    #[error("{0}")]
    NoRoom(String),
    /// The depot does not have a file.
    #[error("{0}")]
    Missing(String),
    /// The caller has no right to ask this.
    #[error("{0}")]
    Denied(String),
    /// The request, or a list that it names, is malformed.
    #[error("{0}")]
    Invalid(String),
    #[error("{UNKNOWN_REQUEST}")]
    UnknownRequest,
    /// A file cannot be read or written, here or in the depot.
    #[error(transparent)]
    Io(io::Error),
}

impl DepotError {
    /// Returns the refusal that an answer contains, if any.
    pub(crate) fn of_answer(answer: &DepotAnswer) -> Option<Self> {
        if answer.refusal.is_empty() {
            return None;
        }
        let text = answer.refusal.clone();
        Some(match answer.fault() {
            _ if answer.passing => Self::Unavailable(text),
            _ if answer.missing => Self::Missing(text),
            DepotFault::NoRoom => Self::NoRoom(text),
            DepotFault::Denied => Self::Denied(text),
            DepotFault::Invalid => Self::Invalid(text),
            DepotFault::Other if text == UNKNOWN_REQUEST => Self::UnknownRequest,
            DepotFault::Other => Self::Io(io::Error::other(text)),
        })
    }

    /// Returns the answer with which the depot reports this error.
    pub fn to_answer(&self) -> DepotAnswer {
        let mut answer = DepotAnswer { refusal: self.to_string(), ..DepotAnswer::default() };
        match (self, self.io_kind()) {
            (Self::Denied(_), _) => answer.set_fault(DepotFault::Denied),
            (_, ErrorKind::TimedOut) => answer.passing = true,
            (_, ErrorKind::NotFound) => answer.missing = true,
            (_, ErrorKind::QuotaExceeded | ErrorKind::StorageFull) => answer.set_fault(DepotFault::NoRoom),
            (_, ErrorKind::InvalidData) => answer.set_fault(DepotFault::Invalid),
            _ => {}
        }
        answer
    }

    /// The kind that callers of the functions with `io::Result` test for.
    pub(crate) fn io_kind(&self) -> ErrorKind {
        match self {
            Self::Unavailable(_) => ErrorKind::TimedOut,
            Self::NoRoom(_) => ErrorKind::QuotaExceeded,
            Self::Missing(_) => ErrorKind::NotFound,
            Self::Invalid(_) => ErrorKind::InvalidData,
            Self::Denied(_) | Self::UnknownRequest => ErrorKind::Other,
            Self::Io(error) => error.kind(),
        }
    }
}

impl From<io::Error> for DepotError {
    fn from(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(typed) => typed,
            Err(error) if error.kind() == ErrorKind::TimedOut => Self::Unavailable(error.to_string()),
            Err(error) => Self::Io(error),
        }
    }
}

impl From<DepotError> for io::Error {
    fn from(error: DepotError) -> Self {
        match error {
            DepotError::Io(error) => error,
            typed => Self::new(typed.io_kind(), typed),
        }
    }
}

/// Returns a function that puts the path before an error's text, and keeps its kind.
pub(crate) fn with_path(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Turns "not found" into `None`.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::*;

    #[test]
    fn an_error_keeps_its_kind_on_the_wire_and_inside_an_io_error() {
        let errors = [
            DepotError::Unavailable("a".into()),
            DepotError::NoRoom("b".into()),
            DepotError::Missing("c".into()),
            DepotError::Denied("d".into()),
            DepotError::Invalid("e".into()),
            DepotError::UnknownRequest,
            DepotError::Io(io::Error::other("f")),
        ];
        for sent in errors {
            let received = DepotError::of_answer(&sent.to_answer()).unwrap();
            let unwrapped = DepotError::from(io::Error::from(received));
            assert_eq!(discriminant(&unwrapped), discriminant(&sent), "{sent:?}");
            assert_eq!(unwrapped.to_string(), sent.to_string());
        }
    }
}
