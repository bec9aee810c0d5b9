//! Finds a process again by its number and start time, and tells whether it is in `vfork`.

use std::io::{self};

use gpun_node::phase::Running;

use super::Held;

/// Field 22 of `/proc/PID/stat`. The second field, a name in parentheses, may hold anything.
pub(crate) fn start_ticks(stat: &str) -> Option<u64> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// True for a process that still uses its parent's memory.
pub(crate) fn is_in_vfork(pid: i32) -> bool {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    let stat = String::from_utf8_lossy(&stat);
    let parent = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(1)?.parse().ok());
    parent.is_some_and(|parent| super::raw::share_memory(pid, parent))
}

/// Process 1 of a container, if it still is that process.
///
/// # Errors
/// It has ended; its number may be another's by now.
pub fn hold_init(running: &Running) -> io::Result<Held> {
    let process = Held::open(running.init_pid)?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", running.init_pid))?;
    // A start time of 0 was never known.
    let is_same = running.init_start_ticks == 0 || start_ticks(&stat) == Some(running.init_start_ticks);
    if is_same && process.lives() { Ok(process) } else { Err(io::Error::other("its process 1 is gone")) }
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
