//! The owner's choice of the machine's folders that plain jobs see.

use std::path::{Component, Path, PathBuf};

use gpun_host::folders::JOINED_FILE;
use serde::{Deserialize, Deserializer, Serialize, de};

/// The settings of `gpund.toml` that decide which folders a plain job has, besides `writable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFolders {
    pub scope: FolderScope,
    /// Folders that are empty in a job, and that no job can mount.
    pub hidden: Vec<PathBuf>,
    /// Folders that jobs see and cannot write.
    pub read_only: Vec<PathBuf>,
    /// A folder on a local disk. Each job sees a folder of its own there, which is part of its checkpoints.
    pub scratch: Option<PathBuf>,
}

/// How much of the machine a job without an image sees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FolderScope {
    /// As [`Self::Listed`], but a folder in `writable` that is a symbolic link is left out. Earlier versions showed
    /// this much, so an owner who has not chosen has agreed to no more.
    #[default]
    Unchosen,
    /// The system's folders, those that `gpund.toml` lists, and the job's own.
    Listed,
    /// The folders that the job's user sees on the machine.
    All,
}

impl FolderScope {
    /// Returns the scope for the key `other_folders` of the machine whose cluster's folder is `cluster_dir`.
    pub fn of_machine(other_folders: Option<bool>, cluster_dir: &Path) -> Self {
        match other_folders {
            Some(true) => Self::All,
            Some(false) => Self::Listed,
            None if cluster_dir.join(JOINED_FILE).exists() => Self::Unchosen,
            None => Self::All,
        }
    }
}

/// Reads a list of folders from `gpund.toml`.
pub fn folder_list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PathBuf>, D::Error> {
    Vec::<PathBuf>::deserialize(from)?.into_iter().map(check_folder).collect()
}

/// Reads one folder from `gpund.toml`.
pub fn optional_folder<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    check_folder(PathBuf::deserialize(from)?).map(Some)
}

fn check_folder<E: de::Error>(folder: PathBuf) -> Result<PathBuf, E> {
    let is_plain = folder.is_absolute() && !folder.components().any(|part| part == Component::ParentDir);
    let is_of_kernel = ["/proc", "/sys", "/dev"].iter().any(|tree| folder.starts_with(tree));
    if !is_plain || is_of_kernel || folder.parent().is_none() {
        return Err(E::custom(format!(
            "{folder:?} must be an absolute path without `..`, other than / and outside /proc, /sys and /dev"
        )));
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_paths_are_folders() {
        let is_accepted = |path: &str| check_folder::<de::value::Error>(path.into()).is_ok();
        assert!(is_accepted("/srv/secret") && is_accepted("/devel/"));
        for path in ["", "srv", "/", "/srv/../etc", "/dev/shm"] {
            assert!(!is_accepted(path), "{path}");
        }
    }

    #[test]
    fn a_machine_that_has_joined_shows_more_only_if_its_owner_says_so() {
        let dir = tempfile::tempdir().unwrap();
        let scopes = || [None, Some(false), Some(true)].map(|key| FolderScope::of_machine(key, dir.path()));
        assert_eq!(scopes(), [FolderScope::All, FolderScope::Listed, FolderScope::All]);
        std::fs::write(dir.path().join(JOINED_FILE), "").unwrap();
        assert_eq!(scopes(), [FolderScope::Unchosen, FolderScope::Listed, FolderScope::All]);
    }
}
