//! Finds out from `/proc` which processes a task has started.

use std::path::Path;

use crate::sys::Sys;

/// The most ancestors that are examined. A job can nest its processes as deeply as it likes.
const DEPTH_MAX: usize = 64;

struct ProcessStat {
    parent: i32,
    session: i32,
}

/// Returns true if a process or one of its ancestors is in the session of one of these tasks. Each task leads a
/// session.
pub(crate) fn descends_from(sys: &dyn Sys, mut pid: i32, tasks: &[i32]) -> bool {
    for _ in 0..DEPTH_MAX {
        let Some(stat) = read_stat(sys, pid) else { return false };
        if tasks.contains(&stat.session) {
            return true;
        }
        pid = stat.parent;
    }
    false
}

fn read_stat(sys: &dyn Sys, pid: i32) -> Option<ProcessStat> {
    let stat = sys.read(Path::new(&format!("/proc/{pid}/stat"))).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The program's name may contain anything. State, parent, process group and session follow it.
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let parent = fields.nth(1)?.parse().ok()?;
    let session = fields.nth(1)?.parse().ok()?;
    Some(ProcessStat { parent, session })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::RecordingSys;

    #[test]
    fn children_and_orphans_of_a_task_are_found() {
        let sys = RecordingSys::with(&[
            ("/proc/10/stat", "10 (init) S 9 10 10 0"),
            ("/proc/11/stat", "11 (script) S 10 11 11 0"),
            ("/proc/20/stat", "20 (task) S 10 20 20 0"),
            ("/proc/21/stat", "21 (own session) S 20 21 21 0"),
            ("/proc/22/stat", "22 (orphan) S 10 22 20 0"),
            ("/proc/23/stat", "23 (x) S 20 20 20) S 11 11 11 0"),
        ]);
        let found: Vec<i32> = (9..25).filter(|pid| descends_from(&sys, *pid, &[20])).collect();
        assert_eq!(found, [20, 21, 22]);
    }
}
