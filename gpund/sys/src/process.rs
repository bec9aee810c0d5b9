//! Finds a process again by its pid and start time, and tells whether a process is in `vfork` or has left its
//! container's namespaces.

use std::io;
use std::os::unix::fs::MetadataExt;

use gpun_node::phase::Running;

use super::ProcessHandle;

/// CRIU cannot save a process that differs from its container in one of these namespaces.
const NAMESPACES: [&str; 6] = ["user", "mnt", "net", "pid", "ipc", "uts"];

/// Returns a field of `/proc/PID/stat` by its number in proc(5), which must be at least 3. The count starts behind
/// field 2, a name in parentheses that may contain anything.
fn stat_field<T: std::str::FromStr>(stat: &str, number: usize) -> Option<T> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(number - 3)?.parse().ok()
}

/// Returns a process's start time in clock ticks since boot, from the text of `/proc/PID/stat`.
pub fn start_ticks(stat: &str) -> Option<u64> {
    stat_field(stat, 22)
}

/// Returns true if the process still uses its parent's memory.
///
/// CRIU hangs on the parent of such a process while the job is frozen.
pub fn is_in_vfork(pid: i32) -> bool {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    let parent = stat_field(&String::from_utf8_lossy(&stat), 4);
    parent.is_some_and(|parent| super::raw::share_memory(pid, parent))
}

/// Returns true if a process has left a namespace of the container whose process 1 is `init_pid`.
pub fn differs_in_namespace(pid: i32, init_pid: i32) -> bool {
    NAMESPACES.iter().any(|kind| match (namespace_id(pid, kind), namespace_id(init_pid, kind)) {
        (Some(id), Some(init_id)) => id != init_id,
        _ => false,
    })
}

fn namespace_id(pid: i32, kind: &str) -> Option<u64> {
    Some(std::fs::metadata(format!("/proc/{pid}/ns/{kind}")).ok()?.ino())
}

/// Opens a container's process 1. Fails if it has ended, even if another process has its pid by now.
pub fn hold_init(running: &Running) -> io::Result<ProcessHandle> {
    // The process is opened first. If it still lives after the read, the text was its own and not a successor's.
    let process = ProcessHandle::open(running.init_pid)?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", running.init_pid))?;
    // A start time of 0 means that it was never known.
    let is_same = running.init_start_ticks == 0 || start_ticks(&stat) == Some(running.init_start_ticks);
    if is_same && process.lives() { Ok(process) } else { Err(io::Error::other("the container's process 1 has exited")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_time_is_found_behind_any_name() {
        let tail = "S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20 21";
        for name in ["sh", "a b", ") R 1 (", ""] {
            assert_eq!(start_ticks(&format!("99 ({name}) {tail}")), Some(4711), "{name}");
        }
        for bad in ["", "99 (sh) S 1", "99 (sh"] {
            assert_eq!(start_ticks(bad), None);
        }
    }
}
