//! Tells a vault that is unreachable for now from one that has failed. The cause travels inside an `io::Error`.

use std::io;

use blake3::Hash;
use gpun_depot::error::DepotError;

/// An S3 service or the depot does not answer. Another try may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unreachable(pub(super) String);

impl From<Unreachable> for io::Error {
    fn from(cause: Unreachable) -> Self {
        // `Vault::fetch` documents this kind.
        Self::new(io::ErrorKind::TimedOut, cause)
    }
}

/// The node that saved a checkpoint does not answer.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct SilentSource(pub(super) String);

impl From<SilentSource> for io::Error {
    fn from(cause: SilentSource) -> Self {
        Self::new(io::ErrorKind::TimedOut, cause)
    }
}

pub fn is_source_silent(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<SilentSource>())
}

/// Returns whether the vault, or the node that was asked in its place, did not answer.
pub fn is_unreachable(error: &io::Error) -> bool {
    // A folder on a network file system reports a server that does not answer with `ETIMEDOUT`.
    error.raw_os_error() == Some(libc::ETIMEDOUT)
        || error.get_ref().is_some_and(|cause| cause.is::<Unreachable>())
        || is_source_silent(error)
        || matches!(depot_cause(error), Some(DepotError::Unavailable(_)))
}

/// Returns the depot's error that `error` carries, if any.
pub(super) fn depot_cause(error: &io::Error) -> Option<&DepotError> {
    error.get_ref()?.downcast_ref()
}

/// Chooses the error to report for an object that neither this node nor the other could supply. If they share the
/// vault, the other lacks a damaged object only because this node has just removed it.
pub(super) fn clearer_error(local: io::Error, remote: io::Error) -> io::Error {
    if local.kind() == io::ErrorKind::InvalidData && remote.kind() == io::ErrorKind::NotFound { local } else { remote }
}

/// Adds the object's name to an error. The result keeps the error's kind, and whether the vault was unreachable.
pub(super) fn object_error(kind: &str, public_name: &Hash, error: &io::Error) -> io::Error {
    // The job's user reads this one, and it is the same for every object.
    if is_source_silent(error) {
        return SilentSource(error.to_string()).into();
    }
    let text = format!("{kind} {}: {error}", public_name.to_hex());
    if is_unreachable(error) { Unreachable(text).into() } else { io::Error::new(error.kind(), text) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_object_is_not_reported_as_missing() {
        use io::ErrorKind::{InvalidData, NotFound, TimedOut};
        let rows =
            [(InvalidData, NotFound, InvalidData), (InvalidData, TimedOut, TimedOut), (NotFound, NotFound, NotFound)];
        for (local, remote, expected) in rows {
            assert_eq!(clearer_error(local.into(), remote.into()).kind(), expected);
        }
    }

    #[test]
    fn only_a_vault_that_does_not_answer_counts_as_unreachable() {
        let rows: [(io::Error, bool); 5] = [
            (io::Error::from_raw_os_error(libc::ETIMEDOUT), true),
            (Unreachable("it is busy".to_owned()).into(), true),
            (DepotError::Unavailable("it is starting".to_owned()).into(), true),
            (DepotError::Missing("it is missing".to_owned()).into(), false),
            (io::ErrorKind::StorageFull.into(), false),
        ];
        for (error, expected) in rows {
            let named = object_error("chunks", &Hash::from_bytes([0; 32]), &error);
            assert_eq!(is_unreachable(&error), expected, "{error}");
            assert_eq!(is_unreachable(&named), expected, "{named}");
            assert_eq!(named.kind(), error.kind());
        }
    }
}
