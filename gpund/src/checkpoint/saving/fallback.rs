//! Keeps a periodic dump whose storing a drain has interrupted, in case the drain's own dump fails.
//!
//! The drain's dump comes first, because it loses no work and the owner waits for it. The periodic one is set aside,
//! and is stored after the job's end if nothing newer was. It counts as a checkpoint since which the job has run.
//!
//! A dump can be used only while it has its mark. So the mark is removed before any part that is still needed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_host::log::Discard as _;
use gpun_node::phase::Leaving;

use super::dump::copy_folder;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::sys::{ignore_not_found, tree};

/// This file in a dump's folder holds the time of the dump, in Unix milliseconds.
const MARK_FILE: &str = "taken.json";

pub(crate) fn folder(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::Fallback)
}

/// Notes that `base` holds a whole periodic dump. Without the mark it is still stored, unless a drain comes.
pub(crate) fn mark(base: &Path, at_ms: u64) {
    write_json(&base.join(MARK_FILE), &at_ms, false).warn_err("cannot keep the periodic dump as a fallback");
}

pub(crate) fn unmark(base: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(base.join(MARK_FILE)))
}

/// Returns the time of the dump in `base`, if it has its mark.
pub(crate) fn taken_ms(base: &Path) -> Option<u64> {
    read_json(&base.join(MARK_FILE)).ok()
}

/// Moves a whole periodic dump out of the way of the next dump. The supervisor and the dumper may both try that.
pub(crate) fn set_aside(dir: &JobDir) {
    let copy = copy_folder(dir);
    if taken_ms(&copy).is_some() {
        fs::rename(copy, folder(dir)).warn_err("cannot keep the periodic dump as a fallback");
    }
}

pub(crate) fn exists(dir: &JobDir) -> bool {
    taken_ms(&folder(dir)).is_some()
}

/// Returns whether a dump that was set aside may still become the job's checkpoint. Unlike [`exists`], this stays true
/// between its storing and its report.
pub(crate) fn may_be_reported(dir: &JobDir) -> bool {
    folder(dir).exists()
}

/// Frees the disk space of the dump that is set aside. What cannot be removed goes with the job's folder.
pub(crate) fn discard(dir: &JobDir) {
    let folder = folder(dir);
    unmark(&folder).and_then(|()| tree::remove(&folder)).log_err();
}

pub(crate) fn write_result(dir: &JobDir, saved: &Leaving) -> io::Result<()> {
    write_json(&dir.entry(JobEntry::FallbackResult), saved, false)
}

/// Returns the checkpoint that was stored after the job's end, which the daemon must report before that end.
pub(crate) fn read_result(dir: &JobDir) -> Option<Leaving> {
    read_json(&dir.entry(JobEntry::FallbackResult)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::saving::dump::discard_failed_dump;

    #[test]
    fn only_a_whole_dump_is_set_aside_and_it_outlasts_the_failure_of_the_next() {
        // The events are the mark, its removal, setting aside, the failure of a dump, and discarding.
        let rows =
            [("ma", true), ("maaf", true), ("a", false), ("m", false), ("mua", false), ("mfa", false), ("mad", false)];
        for (events, expected) in rows {
            let job_folder = tempfile::tempdir().unwrap();
            let dir = JobDir::new(job_folder.path());
            let copy = copy_folder(&dir);
            fs::create_dir_all(copy.join("tmp")).unwrap();
            for event in events.chars() {
                match event {
                    'm' => mark(&copy, 7),
                    'u' => unmark(&copy).unwrap(),
                    'a' => set_aside(&dir),
                    'f' => discard_failed_dump(&dir),
                    _ => discard(&dir),
                }
            }
            assert_eq!((exists(&dir), folder(&dir).join("tmp").exists()), (expected, expected), "{events}");
            // Storing the dump removes its mark.
            unmark(&folder(&dir)).unwrap();
            assert_eq!(may_be_reported(&dir), expected, "{events}");
        }
    }
}
