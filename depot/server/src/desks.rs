//! Keeps what a user has sent from one account of a desk apart from all else that she has (ADR 0079).
//!
//! An equal path on two desks is not the same folder, and a desk's root must not learn what she has elsewhere.

use std::path::{Component, Path, PathBuf};

use gpun_core::desks::DeskAccount;

/// Returns the name under which the depot records a desk's account. It is empty for the cluster's own machines.
pub(crate) fn name(account: Option<&DeskAccount>) -> String {
    account.map(|account| format!("{}:{}", account.machine, account.uid)).unwrap_or_default()
}

/// Returns the path under which the depot records a folder of the desk with this [`name`]. No folder of the cluster's
/// own machines has it, because it is relative.
pub(crate) fn folder_key(desk: &str, folder: &Path) -> PathBuf {
    if desk.is_empty() {
        return folder.to_owned();
    }
    let parts = folder.components().filter(|part| *part != Component::RootDir);
    Path::new(desk).components().chain(parts).collect()
}
