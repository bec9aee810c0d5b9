//! Which processes a task has started, by what the kernel says of them.

use std::path::Path;

use crate::sys::Sys;

/// How many parents are looked at: a job decides how deep its processes are nested.
const DEPTH_MAX: usize = 64;

/// True if the process, or one above it, is in the session of one of these tasks. Each task leads a session.
pub fn descends_from(sys: &dyn Sys, pid: i32, tasks: &[i32]) -> bool {
    let ancestors = std::iter::successors(parent_and_session(sys, pid), |(parent, _)| parent_and_session(sys, *parent));
    ancestors.take(DEPTH_MAX).any(|(_, session)| tasks.contains(&session))
}

fn parent_and_session(sys: &dyn Sys, pid: i32) -> Option<(i32, i32)> {
    let stat = sys.read(Path::new(&format!("/proc/{pid}/stat"))).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The program's name may hold anything. State, parent, process group and session follow it.
    let mut numbers = stat.rsplit_once(')')?.1.split_whitespace().map(|field| field.parse().ok());
    Some((numbers.nth(1)??, numbers.nth(1)??))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::Record;

    #[test]
    fn children_and_orphans_of_a_task_are_found() {
        let sys = Record::with(&[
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
