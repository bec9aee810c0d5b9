//! Collects how the tasks of a step have ended, and reports failures in Slurm's words.

use std::collections::{BTreeMap, BTreeSet};

use gpun_compat::text::{hostlist, signal};

/// How one task ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TaskExit {
    pub code: u8,
    /// The signal that ended the task, or 0 if it exited by itself.
    pub signal: u8,
    /// Whether the kernel killed the task because memory ran out.
    pub out_of_memory: bool,
}

impl TaskExit {
    /// Returns the status as a shell reports it: the exit code, or 128 plus the signal.
    pub(crate) fn status(self) -> u8 {
        if self.signal > 0 { 128u8.saturating_add(self.signal) } else { self.code }
    }

    /// Returns whether SIGKILL or SIGTERM ended the task. Other signals, such as SIGSEGV, count as its own fault.
    fn was_killed(self) -> bool {
        matches!(i32::from(self.signal), nix::libc::SIGKILL | nix::libc::SIGTERM)
    }

    fn describe(self) -> String {
        if self.out_of_memory {
            "Out Of Memory".to_owned()
        } else if self.signal == 0 {
            format!("Exited with exit code {}", self.code)
        } else {
            signal::description(self.signal.into())
        }
    }
}

/// The exits of those tasks of a step that have ended so far.
#[derive(Debug, Default)]
pub(crate) struct TaskExits {
    by_task: BTreeMap<u32, TaskExit>,
    reported: BTreeSet<u32>,
    /// Whether a line is left out if the previous one reported the same exit.
    pub omits_repeats: bool,
    last_reported: Option<TaskExit>,
}

impl TaskExits {
    /// Records a task's exit. Only the first exit of a task counts.
    pub(crate) fn add(&mut self, task: u32, exit: TaskExit) {
        self.by_task.entry(task).or_insert(exit);
    }

    pub(crate) fn count(&self) -> usize {
        self.by_task.len()
    }

    pub(crate) fn contains(&self, task: u32) -> bool {
        self.by_task.contains_key(&task)
    }

    /// Returns whether SIGKILL or SIGTERM has ended a task.
    pub(crate) fn any_killed(&self) -> bool {
        self.by_task.values().any(|exit| exit.was_killed())
    }

    pub(crate) fn any_signalled(&self) -> bool {
        self.by_task.values().any(|exit| exit.signal != 0)
    }

    /// Returns the highest status of all tasks, which is normally srun's own exit status.
    pub(crate) fn highest_status(&self) -> u8 {
        self.by_task.values().map(|exit| exit.status()).max().unwrap_or(0)
    }

    /// Returns the highest status of the tasks that neither SIGKILL nor SIGTERM has ended.
    pub(crate) fn highest_status_of_unkilled(&self) -> u8 {
        self.by_task.values().filter(|exit| !exit.was_killed()).map(|exit| exit.status()).max().unwrap_or(0)
    }

    /// Returns the error lines for those of a node's `tasks` that have failed and were not reported before. Tasks that
    /// ended in the same way share a line.
    pub(crate) fn take_failure_lines(&mut self, node: &str, tasks: &[u32]) -> Vec<String> {
        let mut tasks_by_exit: BTreeMap<TaskExit, Vec<u32>> = BTreeMap::new();
        for &task in tasks {
            let Some(&exit) = self.by_task.get(&task) else { continue };
            if exit.status() != 0 && self.reported.insert(task) {
                tasks_by_exit.entry(exit).or_default().push(task);
            }
        }
        let mut groups: Vec<_> = tasks_by_exit.into_iter().collect();
        groups.sort_by_key(|(_, tasks)| tasks.first().copied());
        let mut lines = Vec::new();
        for (exit, tasks) in groups {
            let is_repeat = self.last_reported.replace(exit) == Some(exit);
            if !(is_repeat && self.omits_repeats) {
                lines.push(format!("srun: error: {node}: {}: {}", format_tasks(&tasks), exit.describe()));
            }
        }
        lines
    }
}

/// Formats ranks as `task 0` or `tasks 0-3,7`.
pub(crate) fn format_tasks(tasks: &[u32]) -> String {
    if let [task] = tasks {
        return format!("task {task}");
    }
    let ranks: Vec<String> = tasks.iter().map(u32::to_string).collect();
    let list = hostlist::compress(ranks.iter().map(String::as_str));
    format!("tasks {}", list.trim_start_matches('[').trim_end_matches(']'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_exit_can_be_left_out() {
        let mut ends = TaskExits { omits_repeats: true, ..TaskExits::default() };
        for (task, code, lines) in [(0, 2, 1), (1, 2, 0), (2, 3, 1), (3, 2, 1)] {
            ends.add(task, TaskExit { code, signal: 0, out_of_memory: false });
            assert_eq!(ends.take_failure_lines("n5", &[task]).len(), lines, "task {task}");
        }
    }

    #[test]
    fn ends_are_told_once_and_together() {
        let mut ends = TaskExits::default();
        let end = |code, signal| TaskExit { code, signal, out_of_memory: false };
        for task in [0, 1, 2, 5] {
            ends.add(task, end(2, 0));
        }
        ends.add(3, end(0, 0));
        ends.add(4, end(0, 9));
        assert_eq!(
            ends.take_failure_lines("n5", &[0, 1, 2, 3, 4, 5]),
            ["srun: error: n5: tasks 0-2,5: Exited with exit code 2", "srun: error: n5: task 4: Killed"]
        );
        assert_eq!(ends.take_failure_lines("n5", &[0, 1, 2, 3, 4, 5]), [""; 0]);
        assert_eq!((ends.highest_status(), ends.count(), ends.any_killed()), (137, 6, true));
        ends.add(6, TaskExit { code: 0, signal: 9, out_of_memory: true });
        assert_eq!(ends.take_failure_lines("n5", &[6]), ["srun: error: n5: task 6: Out Of Memory"]);
    }
}
