//! Checks a submission against the user's quota, and words the refusals that name its largest folders.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use gpun_proto::pb::{DepotNeeds, DepotTerms, FileEntry, FileList};
use prost::Message;

use super::{Submission, hashes::RECORD_BYTES};
use crate::{
    error::DepotError,
    file_count,
    list::{self, BLOCK_BYTES},
    size,
};

/// How many of a submission's folders a refusal names, and how many folders inside each.
const FOLDERS_NAMED: usize = 3;

/// The bytes that the name of its contents and its framing add to a scanned entry in a list.
const ENTRY_OVERHEAD_BYTES: u64 = 40;

/// Returns at most how long a scanned entry is in the list that is sent.
pub(super) fn listed_bytes(entry: &FileEntry) -> u64 {
    entry.encoded_len() as u64 + ENTRY_OVERHEAD_BYTES
}

/// Returns at most what a data folder takes of the quota beside its contents: its list, its hashes and its record.
pub(crate) fn overhead_bytes(scanned: &FileList) -> u64 {
    let of_entries: u64 = scanned.entries.iter().map(|entry| listed_bytes(entry) + RECORD_BYTES as u64).sum();
    of_entries + 3 * BLOCK_BYTES
}

/// Returns what the files of a list take of the quota, if no two have the same contents.
pub(crate) fn charged_bytes(scanned: &FileList) -> u64 {
    list::files(scanned).map(list::charged_size).fold(0, u64::saturating_add)
}

/// Refuses a submission that is larger than a user's whole quota, before any of its files is read.
pub fn check_limits(submission: &Submission<'_>, terms: &DepotTerms) -> io::Result<()> {
    let overhead: u64 = submission.data.iter().map(|scan| overhead_bytes(&scan.list)).sum();
    let bytes = folders_of(submission).map(|(_, list)| charged_bytes(list)).fold(overhead, u64::saturating_add);
    if bytes <= terms.user_bytes_max {
        return Ok(());
    }
    let problem = format!(
        "the job's files take {}, but a user may have at most {} in the depot (`user_gib` in gpunion.toml). Name only \
         the folders that the job reads, or ask the operators to raise the limit. The largest folders:{}",
        size(bytes),
        size(terms.user_bytes_max),
        largest_folders(submission)
    );
    Err(io::Error::new(ErrorKind::FileTooLarge, problem))
}

/// Returns the refusal of a submission that does not fit beside what the user's other jobs need.
pub(super) fn no_room(submission: &Submission<'_>, wanted: u64, needs: &DepotNeeds) -> DepotError {
    let holders = if needs.holders.is_empty() { String::new() } else { format!(", above all {}", needs.holders) };
    DepotError::NoRoom(format!(
        "the job needs {} more in the depot, but only {} of your quota (`user_gib` in gpunion.toml) is left. The rest \
         is held by data that you have sent in the last minutes, or by your other jobs{holders}. Wait for those jobs or \
         cancel them, or name only the folders that this job reads; `gpun workspace usage` shows more. The largest \
         folders:{}",
        size(wanted),
        size(needs.room),
        largest_folders(submission)
    ))
}

/// Returns the refusal of a folder that has more entries than a list holds. `scanned` is the part that fits.
pub(super) fn too_many_files(root: &Path, scanned: &FileList) -> io::Error {
    let mut problem = format!(
        "{} has more files than the {} that can be sent of it. Name only the folders that the job reads, or pack small \
         files into archives. The fullest folders have at least:",
        root.display(),
        scanned.entries.len()
    );
    for (path, count) in heaviest_folders(root, scanned, |_| 1) {
        problem.push_str(&format!("\n  {:>14}  {}", file_count(count), path.display()));
    }
    io::Error::new(ErrorKind::FileTooLarge, problem)
}

fn folders_of<'a>(submission: &Submission<'a>) -> impl Iterator<Item = (&'a Path, &'a FileList)> + use<'a> {
    let data = submission.data.iter().map(|scan| (scan.root.as_path(), &scan.list));
    data.chain(submission.others.iter().copied())
}

/// Returns the largest folders of a submission, each on a new line and followed by the largest inside it.
fn largest_folders(submission: &Submission<'_>) -> String {
    let mut folders: Vec<(&Path, &FileList)> = folders_of(submission).collect();
    folders.sort_by_cached_key(|(_, list)| Reverse(charged_bytes(list)));
    let mut lines = String::new();
    for (root, list) in folders.into_iter().take(FOLDERS_NAMED) {
        for (path, bytes) in heaviest_folders(root, list, list::charged_size) {
            lines.push_str(&format!("\n  {:>10}  {}", size(bytes), path.display()));
        }
    }
    lines
}

/// Returns `root` and its heaviest subfolders, each with the sum of its files' weights. A subfolder that has nearly all
/// of the weight tells nothing, so those inside it are named instead.
fn heaviest_folders(root: &Path, scanned: &FileList, weight: fn(&FileEntry) -> u64) -> Vec<(PathBuf, u64)> {
    let mut total = 0_u64;
    let mut sums: BTreeMap<&[u8], u64> = BTreeMap::new();
    for file in list::files(scanned) {
        total = total.saturating_add(weight(file));
        for folder in list::ancestors(&file.path) {
            let sum = sums.entry(folder).or_default();
            *sum = sum.saturating_add(weight(file));
        }
    }
    let mut heaviest = children_by_weight(&sums, b"");
    while let Some(&(first, sum)) = heaviest.first()
        && sum >= total - total / 10
    {
        let inside = children_by_weight(&sums, first);
        if inside.is_empty() {
            break;
        }
        heaviest = inside;
    }
    let named = heaviest.into_iter().take(FOLDERS_NAMED).map(|(path, sum)| (root.join(list::as_path(path)), sum));
    std::iter::once((root.to_owned(), total)).chain(named).collect()
}

fn children_by_weight<'a>(sums: &BTreeMap<&'a [u8], u64>, parent: &[u8]) -> Vec<(&'a [u8], u64)> {
    let mut children = Vec::new();
    for (&path, &sum) in sums {
        if list::split_path(path).0 == parent {
            children.push((path, sum));
        }
    }
    children.sort_by_key(|(_, sum)| Reverse(*sum));
    children
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{data::DataScan, list::tests::list};

    /// Returns a list in which a file's size in MiB is the length of its text.
    fn in_mib(entries: &str) -> FileList {
        let mut list = list(entries);
        for entry in &mut list.entries {
            entry.size <<= 20;
        }
        list
    }

    fn named_folders(problem: &str) -> Vec<&str> {
        problem.lines().skip(1).map(str::trim).collect()
    }

    #[test]
    fn a_submission_over_the_quota_is_refused_with_its_largest_folders() {
        let list = in_mib("hub/ hub/a/ hub/a/x=22 hub/b/ hub/b/c/ hub/b/c/x=55555");
        let data = [DataScan { root: "/d".into(), list, left_behind: Vec::new() }];
        let workspace = in_mib("x=333");
        let others = [(Path::new("/w"), &workspace)];
        let check = |mib: u64| {
            let terms = DepotTerms { user_bytes_max: mib << 20, ..DepotTerms::default() };
            check_limits(&Submission { data: &data, others: &others }, &terms)
        };
        check(11).unwrap();
        let problem = check(9).unwrap_err().to_string();
        assert!(problem.contains("take 10.0 MiB, but a user may have at most 9.0 MiB"), "{problem}");
        assert_eq!(named_folders(&problem), ["7.0 MiB  /d", "5.0 MiB  /d/hub/b", "2.0 MiB  /d/hub/a", "3.0 MiB  /w"]);
    }

    #[test]
    fn too_many_files_are_refused_with_the_fullest_folders() {
        let problem = too_many_files(Path::new("/d"), &list("a/ a/x=1 b/ b/x=1 b/y=1")).to_string();
        assert_eq!(named_folders(&problem), ["3 files  /d", "2 files  /d/b", "1 file  /d/a"]);
    }
}
