//! Names the files that a job has written in its scratch folders, since they are dropped at its end.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use gpun_depot::data::CACHE_VARIABLES;

use gpund_store::data::entries_of;

use super::mounts;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// The most entries of one folder that are looked at, because the job's end waits for that.
const SEARCHED_ENTRIES_MAX: usize = 10_000;

/// The most files that one line names.
const NAMED_MAX: usize = 5;

/// Returns a line for each scratch folder with written files, except for those in caches. No process of the job may be
/// left.
pub(crate) fn describe_dropped_files(dir: &JobDir, spec: &LaunchSpec) -> Vec<String> {
    let caches = named_caches(&spec.env);
    let mut lines = Vec::new();
    for (index, folder) in spec.data_folders().iter().enumerate() {
        if folder.is_scratch {
            lines.extend(describe_changes(&mounts::changes_folder(dir, index), &folder.path, &caches));
        }
    }
    lines
}

/// Returns the folders that a job's variables name as caches.
pub(crate) fn named_caches(env: &[RawText]) -> Vec<&Path> {
    let mut caches = Vec::new();
    for entry in env {
        for name in CACHE_VARIABLES {
            let value = entry.as_bytes().strip_prefix(name.as_bytes()).and_then(|rest| rest.strip_prefix(b"="));
            caches.extend(value.map(|value| Path::new(OsStr::from_bytes(value))).filter(|path| path.is_absolute()));
        }
    }
    caches
}

fn is_in_cache(path: &Path, caches: &[&Path]) -> bool {
    path.iter().any(|name| [".cache", "__pycache__", ".lock", "conda-meta"].iter().any(|cache| name == *cache))
        || caches.iter().any(|cache| path.starts_with(cache))
}

/// Describes the files in `changes`, the upper folder of the overlay that the job sees at `folder`.
fn describe_changes(changes: &Path, folder: &Path, caches: &[&Path]) -> Option<String> {
    let mut files = Vec::new();
    let mut pending = vec![PathBuf::new()];
    let mut entries_left = SEARCHED_ENTRIES_MAX;
    while let Some(below) = pending.pop() {
        for entry in entries_of(&changes.join(&below)).take(entries_left) {
            entries_left -= 1;
            let path = below.join(entry.file_name());
            // A link is not followed, and a device marks a deleted file.
            match entry.file_type() {
                _ if is_in_cache(&folder.join(&path), caches) => {}
                Ok(kind) if kind.is_dir() => pending.push(path),
                Ok(kind) if kind.is_file() => files.push(path),
                _ => {}
            }
        }
    }
    if files.is_empty() {
        return None;
    }
    files.sort();
    let named: Vec<String> = files.iter().take(NAMED_MAX).map(|path| quoted(path)).collect();
    let more = match files.len() - named.len() {
        _ if entries_left == 0 => " and more".to_owned(),
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "what it wrote in {} was dropped: {}{more}; results belong in the workspace",
        quoted(folder),
        named.join(", ")
    ))
}

/// Quotes a path, and escapes its control characters.
fn quoted(path: &Path) -> String {
    format!("{:?}", path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn written_files_are_named_unless_they_are_in_a_cache() {
        let env = ["HF_HOME=/s/hf", "HF_HOME_OLD=/s", "TORCH_HOME="].map(RawText::from);
        let rows = [
            ("/s/runs", "m.pt", Some(r#""/s/runs" was dropped: "m.pt";"#)),
            ("/s/runs", "a/b c d e f g h", Some(r#": "a/b", "c", "d", "e", "f" and 2 more;"#)),
            ("/s", "hf/lock line\nbreak", Some(r#": "line\nbreak";"#)),
            ("/s/runs", "__pycache__/a.pyc", None),
            ("/s/hf/hub", "lock", None),
            ("/h/.cache/torch", "lock", None),
        ];
        for (folder, files, right) in rows {
            let changes = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink("/etc", changes.path().join("link")).unwrap();
            for file in files.split(' ').map(|name| changes.path().join(name)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "x").unwrap();
            }
            let line = describe_changes(changes.path(), Path::new(folder), &named_caches(&env));
            assert_eq!(line.is_some(), right.is_some(), "{folder}: {line:?}");
            assert!(line.unwrap_or_default().contains(right.unwrap_or_default()), "{folder}: {files}");
        }
    }
}
