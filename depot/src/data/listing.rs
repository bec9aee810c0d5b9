//! Lists a data folder. No ignore file applies to it, and only these paths stay behind:
//!
//! - `.git`, `.ssh` and gpunion's own folders;
//! - files in which well-known programs keep keys, tokens and passwords;
//! - sockets, pipes and devices;
//! - the package cache and the other environments of a conda installation.

use std::{
    io::{self, ErrorKind, Read},
    path::Path,
};

use gpun_proto::pb::FileList;

use super::{DataScan, limits};
use crate::{
    error::with_path,
    folder::{OpenFolder, ScannedEntry},
    list,
    outgoing::{StayReason, is_secrets_file, shown_path},
    walk::is_protected,
};

/// The ends of the paths of files that hold keys, tokens or passwords.
const TOKEN_FILES: &[&str] = &[
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    "id_rsa",
    "huggingface/token",
    ".huggingface/token",
    "stored_tokens",
    "kaggle.json",
    ".netrc",
    ".git-credentials",
    ".git/config",
    ".pypirc",
    ".aws/credentials",
    ".docker/config.json",
    "containers/auth.json",
    "enroot/.credentials",
    ".kube/config",
    "gh/hosts.yml",
    "rclone.conf",
    ".s3cfg",
    ".pgpass",
];

/// The ends of the paths of folders that hold little else than keys or tokens.
const TOKEN_FOLDERS: [&str; 3] = [".gnupg", ".azure", ".config/gcloud"];

/// Lists a data folder with one `stat` of each file. See [`why_refused`] for `home`.
pub fn scan(path: &Path, home: Option<&Path>) -> io::Result<DataScan> {
    let root = path.canonicalize().map_err(with_path(path))?;
    if let Some(problem) = why_refused(path, &root, home.as_slice()) {
        return Err(io::Error::new(ErrorKind::InvalidInput, format!("{} {problem}", path.display())));
    }
    let top = OpenFolder::open(&root)?;
    let is_conda = top.metadata_of(b"conda-meta").map_err(with_path(&root))?.is_some();
    let mut found = DataScan { root, list: FileList::default(), left_behind: Vec::new() };
    let mut list_bytes = 0;
    let mut pending = vec![Vec::new()];
    while let Some(folder) = pending.pop() {
        let location = found.root.join(list::as_path(&folder));
        let contents = top.scan_all(&folder).map_err(|error| unreadable(&location, &error))?;
        for path in contents.special {
            found.left_behind.push((list::as_path(&path).to_owned(), StayReason::Special));
        }
        for scanned in contents.entries {
            if let Some(reason) = why_stays(&top, &location, &scanned) {
                found.left_behind.push((shown_path(&scanned), reason));
                continue;
            }
            if scanned.is_folder() {
                match why_stays_in_conda(&scanned.entry.path) {
                    // Conda would activate an empty folder as if it were an environment.
                    Some(reason) if is_conda => {
                        found.left_behind.push((shown_path(&scanned), reason));
                        continue;
                    }
                    _ => pending.push(scanned.entry.path.clone()),
                }
            }
            check_length(&found.root, &scanned)?;
            list_bytes += limits::listed_bytes(&scanned.entry);
            if found.list.entries.len() >= list::ENTRIES_MAX || list_bytes > list::BYTES_MAX {
                return Err(limits::too_many_files(&found.root, &found.list));
            }
            found.list.entries.push(scanned.entry);
        }
    }
    Ok(found)
}

/// Returns the end of a sentence that says why `path`, whose path without links is `real`, is never sent as data.
pub fn why_refused(path: &Path, real: &Path, homes: &[&Path]) -> Option<&'static str> {
    if !real.is_dir() {
        Some("is not a folder: name the folder that it is in")
    } else if homes.iter().any(|home| home.canonicalize().is_ok_and(|home| home.starts_with(real))) {
        Some("is or contains your home, with your keys: name the folders in it that the job needs")
    } else if path.iter().chain(real).any(|name| name.eq_ignore_ascii_case(".ssh"))
        || path.ancestors().chain(real.ancestors()).any(is_token_folder)
    {
        Some("may hold keys, so it is never sent")
    } else {
        None
    }
}

fn is_token_folder(path: &Path) -> bool {
    TOKEN_FOLDERS.iter().any(|end| path.ends_with(end))
}

fn check_length(root: &Path, scanned: &ScannedEntry) -> io::Result<()> {
    if scanned.entry.path.len().max(scanned.entry.content.len()) <= list::PATH_MAX {
        return Ok(());
    }
    let start: String = String::from_utf8_lossy(&scanned.entry.path).chars().take(80).collect();
    let problem = format!("{}/{start}…: a path or link may have at most {} bytes", root.display(), list::PATH_MAX);
    Err(io::Error::new(ErrorKind::InvalidInput, problem))
}

/// Returns the error for a part of a data folder that cannot be read. Without it the job would lack data unnoticed.
pub(super) fn unreadable(path: &Path, error: &io::Error) -> io::Error {
    let advice = "a data folder is sent whole, so make it readable or name a folder without it";
    io::Error::new(ErrorKind::InvalidInput, format!("cannot read {}: {error}; {advice}", path.display()))
}

/// Decides about an entry of the folder at `location`.
fn why_stays(top: &OpenFolder, location: &Path, scanned: &ScannedEntry) -> Option<StayReason> {
    let name = scanned.name();
    if is_protected(name) {
        return Some(StayReason::Protected);
    }
    if scanned.is_folder() {
        return is_token_folder(&location.join(list::as_path(name))).then_some(StayReason::Secrets);
    }
    let is_token_file = TOKEN_FILES.iter().any(|end| match end.split_once('/') {
        Some((folder, file)) => name == file.as_bytes() && location.ends_with(folder),
        None => name == end.as_bytes(),
    });
    // `HF_HOME` may be a folder of any name.
    let is_moved_token = name == b"token" && begins_like_a_token(top, &scanned.entry.path);
    (is_token_file || is_moved_token || is_secrets_file(name)).then_some(StayReason::Secrets)
}

fn begins_like_a_token(top: &OpenFolder, path: &[u8]) -> bool {
    let mut start = [0; 3];
    top.open_file(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *b"hf_"
}

/// Decides about a folder of a conda installation, which its own programs do not need in order to run.
fn why_stays_in_conda(folder: &[u8]) -> Option<StayReason> {
    if folder == b"pkgs" {
        Some(StayReason::Generated)
    } else if list::split_path(folder).0 == b"envs" {
        Some(StayReason::Environment)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::walk::tests::folder;

    #[test]
    fn a_data_folder_is_listed_whole_except_for_secrets() {
        // The files, what is sent, and what stays.
        let rows = [
            (".gitignore=a .gpunignore=a a=1 l>/etc __pycache__/", ".gitignore .gpunignore __pycache__ a l", ""),
            (".git/ .git/config=1 .ssh/ .env=1 .netrc=1", "", ".env .git/ .netrc .ssh/"),
            ("huggingface/ huggingface/token=1 stored_tokens=1", "huggingface", "stored_tokens huggingface/token"),
            (".gnupg/ .gnupg/k=1 ssh/ ssh/id_rsa=1 ssh/id_rsa.pub=1", "ssh ssh/id_rsa.pub", ".gnupg/ ssh/id_rsa"),
            ("token=hf_abc d/ d/token=word", "d d/token", "token"),
            ("pkgs/ pkgs/a=1 envs/ envs/e/ envs/e/a=1", "envs pkgs pkgs/a envs/e envs/e/a", ""),
            ("conda-meta/ pkgs/ pkgs/a=1 envs/ envs/e/ envs/e/a=1", "conda-meta envs", "pkgs/ envs/e/"),
        ];
        for (entries, sent, stays) in rows {
            let found = scan(folder(entries).path(), None).unwrap();
            let paths: Vec<_> = found.list.entries.iter().map(|entry| list::path(entry).to_string_lossy()).collect();
            let left: Vec<_> = found.left_behind.iter().map(|(path, _)| path.to_string_lossy()).collect();
            assert_eq!([paths.join(" "), left.join(" ")], [sent, stays], "{entries}");
        }
    }

    #[test]
    fn a_socket_stays_behind_and_is_named() {
        let temp = folder("");
        let _listener = UnixListener::bind(temp.path().join("s")).unwrap();
        let found = scan(temp.path(), None).unwrap();
        assert!(found.list.entries.is_empty());
        assert_eq!(found.left_behind, [(Path::new("s").to_owned(), StayReason::Special)]);
    }

    #[test]
    fn the_home_and_ssh_keys_are_refused() {
        let temp = folder("h/ h/.ssh/ h/.ssh/d/ h/d/ h/f=1 keys>h/.ssh");
        let home = temp.path().join("h");
        scan(&home.join("d"), Some(&home)).unwrap();
        let rows = [("h", "home"), ("", "home"), ("keys/d", "hold keys"), ("h/f", "not a folder"), ("x", "No such")];
        for (path, words) in rows {
            let problem = scan(&temp.path().join(path), Some(&home)).unwrap_err().to_string();
            assert!(problem.contains(words), "{path}: {problem}");
        }
    }
}
