//! Finds processes through `/proc`, in order to kill those that hang and to report those that a test left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the pids of all descendants of `root`, children before grandchildren.
pub fn descendants(root: u32) -> Vec<u32> {
    descendants_in(root, &all_parents())
}

/// Maps the pid of each process to its parent's.
fn all_parents() -> BTreeMap<u32, u32> {
    let mut parents = BTreeMap::new();
    for pid in all_pids() {
        if let Some(stat) = read_stat(pid)
            && let Some(parent) = parse_parent(&stat)
        {
            parents.insert(pid, parent);
        }
    }
    parents
}

/// Sends SIGKILL to the processes in the given order, with one call of `kill`. Processes that have exited are ignored.
pub fn kill(pids: &[u32]) {
    signal("KILL", pids);
}

/// Works like [`kill`] for the signal with this name, such as `STOP`.
pub fn signal(name: &str, pids: &[u32]) {
    if !pids.is_empty() {
        let _ = Command::new("kill").args(["-s", name]).args(pids.iter().map(u32::to_string)).output();
    }
}

/// Returns the pids of all processes in a network namespace, and of their descendants. `network` is the target of the
/// link `ns/net`.
pub fn in_network(network: &Path) -> Vec<u32> {
    let parents = all_parents();
    let mut found = BTreeSet::new();
    for pid in parents.keys() {
        if !found.contains(pid) && namespace(*pid, "net").is_some_and(|own| own == network) {
            found.insert(*pid);
            found.extend(descendants_in(*pid, &parents));
        }
    }
    found.into_iter().collect()
}

/// Returns the identity of a process's namespace of this kind, such as `pid`.
pub fn namespace(pid: u32, kind: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()
}

/// Returns the words of a process's command line, or none if it has exited.
pub fn command_line(pid: u32) -> Vec<String> {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect()
}

/// Returns a size from a file such as `/proc/meminfo` or `/proc/PID/status` in bytes, or 0 if it is missing.
pub fn memory_bytes(file: &str, key: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')?.strip_suffix("kB"));
    value.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) << 10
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

pub fn all_pids() -> Vec<u32> {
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
