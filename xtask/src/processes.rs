//! Finds processes through `/proc`, in order to kill those that hang and to report those that a test left behind.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the pids of all descendants of `root`, children before grandchildren.
pub fn descendants(root: u32) -> Vec<u32> {
    let mut parents = BTreeMap::new();
    for pid in all_pids() {
        if let Some(stat) = read_stat(pid)
            && let Some(parent) = parse_parent(&stat)
        {
            parents.insert(pid, parent);
        }
    }
    descendants_in(root, &parents)
}

/// Sends SIGKILL to the processes in the given order, with one call of `kill`. Processes that have exited are ignored.
pub fn kill(pids: &[u32]) {
    if !pids.is_empty() {
        let _ = Command::new("kill").arg("-KILL").args(pids.iter().map(u32::to_string)).status();
    }
}

/// Returns the pid and the program of each process whose program is below `folder`.
pub fn running_from(folder: &Path) -> BTreeMap<u32, PathBuf> {
    let mut programs = BTreeMap::new();
    for pid in all_pids() {
        if let Ok(program) = fs::read_link(format!("/proc/{pid}/exe"))
            && program.starts_with(folder)
        {
            programs.insert(pid, program);
        }
    }
    programs
}

fn all_pids() -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

fn read_stat(pid: u32) -> Option<String> {
    fs::read_to_string(format!("/proc/{pid}/stat")).ok()
}

/// Returns the parent's pid from the text of `/proc/PID/stat`. It is the second field after the command name, which is
/// in parentheses and may contain any character.
fn parse_parent(stat: &str) -> Option<u32> {
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the descendants of `root` in breadth-first order. `parents` maps each pid to its parent's.
fn descendants_in(root: u32, parents: &BTreeMap<u32, u32>) -> Vec<u32> {
    let mut found = vec![root];
    let mut next = 0;
    while next < found.len() {
        let parent = found[next];
        found.extend(parents.iter().filter(|(_, its_parent)| **its_parent == parent).map(|(pid, _)| *pid));
        next += 1;
    }
    found.split_off(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_is_read_whatever_the_command_is_called() {
        for (stat, expected) in
            [("12 (cargo) S 7 12 12 0", Some(7)), ("12 (a) b) (c) R 9 12", Some(9)), ("12 (cut", None), ("", None)]
        {
            assert_eq!(parse_parent(stat), expected, "{stat}");
        }
    }

    #[test]
    fn everything_below_is_found_and_nothing_beside() {
        let parents = BTreeMap::from([(2, 1), (3, 2), (4, 3), (5, 1), (6, 2)]);
        assert_eq!(descendants_in(2, &parents), [3, 6, 4]);
        assert_eq!(descendants_in(9, &parents), [] as [u32; 0]);
    }

    #[test]
    fn a_child_is_found_and_ended() {
        let mut child = Command::new("sleep").arg("300").spawn().expect("sleep starts");
        let found = descendants(std::process::id());
        assert!(found.contains(&child.id()), "{found:?}");
        kill(&[child.id()]);
        assert!(!child.wait().expect("its status").success());
    }
}
