//! Lists folders for the collectors. Only a folder that does not exist counts as empty.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::vault::is_unreachable;

/// Adds the path to an error, unless that says that a file server does not answer, which its callers must recognise.
pub(crate) fn unreadable(path: &Path, error: io::Error) -> io::Error {
    if is_unreachable(&error) {
        return error;
    }
    io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

/// Returns the paths in a folder.
pub(crate) fn read_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    paths.map_err(|error| unreadable(folder, error))
}

/// Returns the paths in a folder whose entries keep nothing else from being removed. So a failure is only logged.
pub(crate) fn candidates_in(folder: &Path) -> Vec<PathBuf> {
    or_kept(folder, read_folder(folder)).unwrap_or_default()
}

/// Returns the result of work on one thing that may be removed. A failure is logged, so that the others get their turn.
pub(crate) fn or_kept<T>(path: &Path, result: io::Result<T>) -> Option<T> {
    let path = path.display();
    match result {
        Ok(value) => return Some(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            tracing::debug!(%path, %error, "another process has removed it first");
        }
        Err(error) => {
            tracing::error!(%path, %error, "cannot free this room; repair what the error names, or remove it")
        }
    }
    None
}
