//! Judges from `/proc/PID/status` whether a job could save its own work when it gets SIGTERM.

use std::collections::BTreeMap;
use std::fs;

/// The names of processes that handle SIGTERM only to pass it on. `torchrun` renames itself to `pt_elastic`.
const LAUNCHERS: [&str; 9] =
    ["srun", "torchrun", "pt_elastic", "timeout", "uv", "mpirun", "mpiexec", "orterun", "prterun"];

const CLEANING_PROGRAMS: [&str; 5] = ["bash", "dash", "zsh", "busybox", "make"];

/// The label of a line that [`find_handler`] adds to a status. It names the process's executable.
const EXECUTABLE: &str = "Executable:";

/// Returns the text of `/proc/PID/status`, which is empty if the process has exited.
pub(super) fn read_status(pid: i32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/status")).unwrap_or_default()).into_owned()
}

/// Returns the status of each of a job's processes except its process 1.
fn read_statuses(pids: &[i32]) -> BTreeMap<i32, String> {
    pids.iter().map(|&pid| (pid, read_status(pid))).filter(|(_, status)| pid_in_job(status) != Some(1)).collect()
}

pub(super) fn pid_in_job(status: &str) -> Option<i32> {
    // `NSpid` lists the pid in each nested namespace, beginning with the machine's.
    status_field(status, "NSpid:")?.split_whitespace().nth(1)?.parse().ok()
}

/// Returns whether `signal` ends a process at once.
pub(super) fn dies_of(status: &str, signal: i32) -> bool {
    let masks = ["SigBlk:", "SigIgn:", "SigCgt:"].map(|label| status_field(status, label).unwrap_or_default());
    let survived = masks.iter().fold(0, |all, mask| all | u64::from_str_radix(mask, 16).unwrap_or(0));
    (1..=64).contains(&signal) && survived & (1 << (signal - 1)) == 0
}

/// What a job's processes would do on SIGTERM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Handler {
    None,
    /// A program handles it, and may save its work.
    Program,
    /// A script's trap or `make` would remove half-written files, which a new start would take for finished ones.
    CleanUp,
}

pub(crate) fn find_handler(pids: &[i32]) -> Handler {
    let mut statuses = read_statuses(pids);
    for (pid, status) in &mut statuses {
        let executable = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        status.push_str(&format!("{EXECUTABLE} {}\n", executable.file_name().unwrap_or_default().display()));
    }
    handler_of(&statuses)
}

/// This is strict, because a job that is mistaken for one with a handler loses its checkpoint.
fn handler_of(statuses: &BTreeMap<i32, String>) -> Handler {
    let of_process = |(&pid, status): (&i32, &String)| {
        let executable = status_field(status, EXECUTABLE);
        // Bash with a trap for EXIT handles every signal, and so do Go's runtime and the node's own helpers.
        let handles_all = !dies_of(status, libc::SIGVTALRM);
        let mut parents = ancestors(pid, statuses).filter_map(|parent| statuses.get(&parent));
        if dies_of(status, libc::SIGTERM) || handles_all || is_named(status, &LAUNCHERS) {
            Handler::None
        } else if executable.is_some_and(|name| CLEANING_PROGRAMS.contains(&name)) {
            Handler::CleanUp
        } else if parents.any(|parent| dies_of(parent, libc::SIGTERM) && status_field(parent, EXECUTABLE) == executable)
        {
            // A worker has nothing to save if its program dies at once.
            Handler::None
        } else {
            Handler::Program
        }
    };
    statuses.iter().map(of_process).max().unwrap_or(Handler::None)
}

fn is_named(status: &str, names: &[&str]) -> bool {
    status_field(status, "Name:").is_some_and(|name| names.contains(&name))
}

fn ancestors(pid: i32, statuses: &BTreeMap<i32, String>) -> impl Iterator<Item = i32> {
    let lineage = std::iter::successors(parent_of(pid, statuses), |&child| parent_of(child, statuses));
    // The job ran while the statuses were read, so a reused pid can make a cycle.
    lineage.take(statuses.len())
}

fn parent_of(pid: i32, statuses: &BTreeMap<i32, String>) -> Option<i32> {
    status_field(statuses.get(&pid)?, "PPid:")?.parse().ok()
}

fn status_field<'a>(status: &'a str, label: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(label)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a process, which is the child of the one before, or of the first if it begins with `+`. Those that
    /// end with `!` handle SIGTERM, and those with `*` every signal.
    fn statuses_of(processes: &str) -> BTreeMap<i32, String> {
        let status_of = |(pid, word): (i32, &str)| {
            let name = word.trim_matches(['+', '!', '*']);
            let parent = if word.starts_with('+') { 2 } else { pid - 1 };
            let caught = match word.chars().last() {
                Some('!') => "4000",
                Some('*') => "7fffffff",
                _ => "0",
            };
            let executable = if ["cuda", "worker", "forkserver"].contains(&name) { "python" } else { name };
            (pid, format!("Name:\t{name}\nPPid:\t{parent}\nSigCgt:\t{caught}\n{EXECUTABLE} {executable}\n"))
        };
        (2..).zip(processes.split(' ')).map(status_of).collect()
    }

    #[test]
    fn only_a_handler_that_could_save_work_counts() {
        use Handler::{CleanUp, None, Program};
        let rows = [
            ("bash cuda", None),
            ("bash cuda worker!", None),
            ("bash cuda forkserver worker!", None),
            ("bash srun! uv! pt_elastic! cuda worker!", None),
            ("bash cuda! worker!", Program),
            ("bash cuda cuda!", None),
            ("bash! cuda worker!", CleanUp),
            ("bash bash! cuda", CleanUp),
            ("bash make! bash cuda", CleanUp),
            ("bash python gmx!", Program),
            ("bash* cuda", None),
            ("bash* cuda!", Program),
            ("bash python! cuda", Program),
            ("bash cuda +database!", Program),
        ];
        for (processes, handler) in rows {
            assert_eq!(handler_of(&statuses_of(processes)), handler, "{processes}");
        }
    }
}
