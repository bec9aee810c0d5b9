//! Lets a dump that was begun for a periodic checkpoint serve a job that has to leave, and the reverse.
//!
//! The supervisor and its dumper tell each other by three files in the job's folder. Each changes its own file before
//! it reads the other's. So a supervisor that sees a dump under way can rely on the dumper to see that the job has to
//! leave.

use std::time::{Duration, Instant};
use std::{fs, io};

use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::sys::clock::boot_ms;
use crate::sys::ignore_not_found;

/// Removes what an earlier dump has left. Call it before a dumper is started.
pub(crate) fn reset(dir: &JobDir) -> io::Result<()> {
    mark_resumed(dir)?;
    ignore_not_found(fs::remove_file(dir.entry(JobEntry::LeavingDeadline)))
}

/// Tells the dumper that the job has to leave, and that its dump must be complete `within` this time.
pub(crate) fn ask_to_leave(dir: &JobDir, within: Duration) -> io::Result<()> {
    write_json(&dir.entry(JobEntry::LeavingDeadline), &boot_ms().saturating_add(within.as_millis() as u64), false)
}

/// Returns the deadline from [`ask_to_leave`], if that has been called since the dumper started.
pub(crate) fn leaving_deadline(dir: &JobDir) -> Option<Instant> {
    let deadline_ms: u64 = read_json(&dir.entry(JobEntry::LeavingDeadline)).ok()?;
    Some(Instant::now() + Duration::from_millis(deadline_ms.saturating_sub(boot_ms())))
}

pub(crate) fn mark_under_way(dir: &JobDir) -> io::Result<()> {
    fs::write(dir.entry(JobEntry::DumpUnderWay), "")
}

/// Returns false if a dumper can be killed without the loss of a dump, and without interrupting a GPU's driver.
pub(crate) fn is_under_way(dir: &JobDir) -> bool {
    dir.entry(JobEntry::DumpUnderWay).exists()
}

pub(crate) fn mark_whole(dir: &JobDir) -> io::Result<()> {
    fs::write(dir.entry(JobEntry::WholeDump), "")
}

/// Returns whether the job's folder has a dump since which the job has not been resumed.
pub(crate) fn has_whole_dump(dir: &JobDir) -> bool {
    dir.entry(JobEntry::WholeDump).exists()
}

/// Notes that processes of the job are about to run, which makes its dump outdated.
pub(crate) fn forget_whole_dump(dir: &JobDir) -> io::Result<()> {
    ignore_not_found(fs::remove_file(dir.entry(JobEntry::WholeDump)))
}

/// Notes that the whole job is about to run again.
pub(crate) fn mark_resumed(dir: &JobDir) -> io::Result<()> {
    forget_whole_dump(dir)?;
    ignore_not_found(fs::remove_file(dir.entry(JobEntry::DumpUnderWay)))
}
