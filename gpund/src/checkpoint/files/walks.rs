//! Finds the programs that are in the middle of a walk through folders which they could not finish on another node.
//!
//! GNU's `fts` leaves a deep folder through `..`, and gives up if that has other numbers for its device and inode than
//! before. In a pipeline nobody looks at the exit code, so the job would complete with a part of its files. `rm`,
//! `chmod` and `chown` give up too, but that changes no result and is not worth the job's work.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const PROGRAMS: [&str; 3] = ["du", "find", "grep"];
const COPIERS: [&str; 2] = ["cp", "mv"];

/// Returns the name of such a program among these processes.
pub(crate) fn find(pids: &[i32]) -> Option<&'static str> {
    pids.iter().find_map(|pid| program_of(*pid, &PROGRAMS).filter(|_| descriptors(*pid).any(|link| link.is_dir())))
}

/// Works like [`find`] for a frozen job, in which a copy that is stuck between two files counts too.
pub(crate) fn find_in_frozen(pids: &[i32]) -> Option<&'static str> {
    find(pids).or_else(|| program_of(pids.iter().copied().find(|pid| is_between_copies(*pid))?, &COPIERS))
}

/// Returns true for a `cp` or `mv` that does not have both its files open. It may have looked at the next file already,
/// and would skip it as replaced after a move. That state usually lasts only a moment.
pub(crate) fn is_between_copies(pid: i32) -> bool {
    // The mode of a descriptor's link says how its file was opened.
    let has_file = |mode| {
        let is_opened_so = |link: &Path| link.symlink_metadata().is_ok_and(|link| link.mode() & 0o600 == mode);
        descriptors(pid).any(|link| is_opened_so(&link) && link.is_file())
    };
    program_of(pid, &COPIERS).is_some() && !(has_file(0o400) && has_file(0o200))
}

/// Returns which of `names` a process runs. One that has exited runs none.
fn program_of(pid: i32, names: &[&'static str]) -> Option<&'static str> {
    let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    names.iter().copied().find(|name| program.ends_with(name))
}

/// Returns the links to what a process has open besides its standard streams.
fn descriptors(pid: i32) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().skip(3).map(|entry| entry.path())
}

/// Says why a job with this program does not continue from memory.
pub(crate) fn explain(program: &str) -> String {
    format!(
        "its {program:?} is in the middle of a walk through folders, which it may not finish on another node; let it \
         write to a file first, and read that"
    )
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_copy_is_safe_only_while_it_has_both_files_open() {
        for (redirections, is_between) in [("", true), ("8<file", true), ("8<file 9>copy", false)] {
            let folder = tempfile::tempdir().unwrap();
            let script = format!(": > file; mkfifo pipe; exec cp pipe never {redirections}");
            let mut copy =
                Command::new("sh").args(["-c", &script]).current_dir(&folder).stdin(Stdio::null()).spawn().unwrap();
            let pid = copy.id().cast_signed();
            while program_of(pid, &["cp"]).is_none() {
                assert!(copy.try_wait().unwrap().is_none());
                std::thread::yield_now();
            }
            let found = is_between_copies(pid);
            copy.kill().and_then(|()| copy.wait()).unwrap();
            assert_eq!(found, is_between, "{redirections}");
        }
    }
}
