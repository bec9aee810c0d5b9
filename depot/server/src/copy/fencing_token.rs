//! The fencing token, a small file that is stored both in the copy and in the depot's folder.
//!
//! Each write to the copy renews both. They are therefore equal only in the folder from which the copy was last
//! written: not in an empty one, in a former primary's, or in one that was put back from a snapshot of its disk.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

use gpun_core::depot::DepotPrimary;
use gpun_host::file;
use serde::{Deserialize, Serialize};

use super::remote::Remote;

/// The fencing token is stored among the users' folders, so that it is lost together with them.
pub const TOKEN_KEY: &str = "users/mark";

/// The default is the fencing token of a folder that has never been compared with the copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingToken {
    /// See [`DepotPrimary::cluster`].
    cluster: u64,
    /// See [`DepotPrimary::term`].
    pub term: u64,
    random: u64,
}

impl FencingToken {
    pub fn new(primary: DepotPrimary) -> Self {
        Self { cluster: primary.cluster, term: primary.term, random: rand::random() }
    }

    /// Reads a folder's fencing token. One that is damaged counts as the default.
    pub fn read_local(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes).unwrap_or_default())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn write_local(&self, path: &Path) -> io::Result<()> {
        file::replace(path, &serde_json::to_vec(self)?, 0o600)
    }

    pub fn read_remote(remote: &Remote) -> io::Result<Option<Self>> {
        // A power cut may leave a file of a folder empty.
        let Some(bytes) = remote.read(TOKEN_KEY)?.filter(|bytes| !bytes.is_empty()) else { return Ok(None) };
        match serde_json::from_slice(&bytes) {
            Ok(token) => Ok(Some(token)),
            Err(error) => Err(io::Error::other(format!("its {TOKEN_KEY} is damaged; remove that file: {error}"))),
        }
    }

    pub fn write_remote(&self, remote: &Remote) -> io::Result<()> {
        remote.write(TOKEN_KEY, serde_json::to_vec(self)?)
    }

    /// Fails unless `primary` may use the copy that has this fencing token.
    pub fn check_claim(&self, primary: DepotPrimary) -> io::Result<()> {
        let owner = if self.cluster != primary.cluster {
            "another cluster"
        } else if self.term > primary.term {
            "a later keeper, as in a cluster that was restored from a backup of this one"
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!(
            "it belongs to {owner}: give each cluster its own `copy` in [depot] of gpunion.toml. If the other one no \
             longer runs, remove {TOKEN_KEY} from the copy"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary(cluster: u64, term: u64) -> DepotPrimary {
        DepotPrimary { controller: 1, term, previous_term: 0, cluster }
    }

    #[test]
    fn a_copy_is_refused_to_another_cluster_and_to_a_former_primary() {
        let token = FencingToken::new(primary(7, 50));
        let rows = [(7, 50, None), (7, 60, None), (7, 40, Some("a later keeper")), (8, 60, Some("another cluster"))];
        for (cluster, term, words) in rows {
            let refusal = token.check_claim(primary(cluster, term)).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), words.is_some(), "{refusal:?}");
            assert!(refusal.unwrap_or_default().contains(words.unwrap_or_default()));
        }
    }
}
