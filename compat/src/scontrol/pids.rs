//! `scontrol listpids` and `pidinfo`: finds a process's job in the files of `/proc`, and formats the answers.

use std::fmt::Write as _;

/// The job and the step to which a process belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The node's name as its cgroup spells it. Several nodes may share a machine.
    node: String,
    pub job: u32,
    /// `None` means the batch script.
    pub step: Option<u32>,
}

/// The numbers of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskIds {
    /// The number among the step's tasks on its node.
    pub local: u32,
    /// The number among all tasks of the step.
    pub global: u32,
}

/// A process of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobProcess {
    /// The id by which the caller can signal the process.
    pub pid: u32,
    pub membership: Membership,
    /// `None` for a process that a task has started.
    pub task: Option<TaskIds>,
}

impl Membership {
    /// Parses `/proc/PID/cgroup`. Returns `None` if the process belongs to no job.
    pub fn of_cgroups(text: &str) -> Option<Self> {
        let paths = text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
        // With cgroup v1, only some hierarchies have a group for each step.
        paths.filter_map(Self::of_path).max_by_key(|membership| membership.step)
    }

    /// Parses a path such as `/gpun_CLUSTER_NODE/job_17/step_0`. Only root can create a group at its first level.
    fn of_path(path: &str) -> Option<Self> {
        let mut groups = path.strip_prefix("/gpun_")?.split('/');
        let (_, node) = groups.next()?.split_once('_')?;
        let job = groups.next()?.strip_prefix("job_")?.parse().ok()?;
        let step = groups.find_map(|group| group.strip_prefix("step_")?.parse().ok());
        Some(Self { node: node.to_owned(), job, step })
    }

    /// Returns whether the process is on this node. A cgroup has `_` for characters of a name such as dots.
    pub fn is_on(&self, node: &str) -> bool {
        self.node == node.replace(|character: char| !character.is_ascii_alphanumeric() && character != '-', "_")
    }

    /// Returns the step's number, or `batch`.
    pub fn step_name(&self) -> String {
        self.step.map_or_else(|| "batch".to_owned(), |step| step.to_string())
    }
}

/// Returns the real user id in `/proc/PID/status`.
pub fn uid_in_status(status: &str) -> Option<u32> {
    status_values(status, "Uid:")?.next()?.parse().ok()
}

/// Returns the id that a process has in its own container, from `/proc/PID/status`.
pub fn inner_pid_in_status(status: &str) -> Option<u32> {
    status_values(status, "NSpid:")?.next_back()?.parse().ok()
}

fn status_values<'a>(status: &'a str, label: &str) -> Option<std::str::SplitWhitespace<'a>> {
    status.lines().find_map(|line| line.strip_prefix(label)).map(str::split_whitespace)
}

/// Returns the numbers in `/proc/PID/environ` if the process is a task. Its children only inherit the variables.
pub fn task_ids(environment: &[u8], inner_pid: u32) -> Option<TaskIds> {
    if number_in(environment, "SLURM_TASK_PID=")? != inner_pid {
        return None;
    }
    Some(TaskIds { local: number_in(environment, "SLURM_LOCALID=")?, global: number_in(environment, "SLURM_PROCID=")? })
}

fn number_in(environment: &[u8], prefix: &str) -> Option<u32> {
    let value = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(prefix.as_bytes()))?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Formats the table of `listpids`. A job's steps come before its script, and a step's tasks before their children.
pub fn table(mut processes: Vec<JobProcess>) -> String {
    processes.sort_by_key(|process| {
        let Membership { job, step, .. } = process.membership;
        (job, step.unwrap_or(u32::MAX), process.task.map_or(u32::MAX, |task| task.global), process.pid)
    });
    let mut text = "PID      JOBID    STEPID   LOCALID GLOBALID\n".to_owned();
    for JobProcess { pid, membership, task } in processes {
        let local = task.map_or_else(|| "-".to_owned(), |task| task.local.to_string());
        let global = task.map_or_else(|| "-".to_owned(), |task| task.global.to_string());
        let _ = writeln!(text, "{pid:<8} {:<8} {:<8} {local:<7} {global:<9}", membership.job, membership.step_name());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(step: Option<u32>) -> Membership {
        Membership { node: "n_5".to_owned(), job: 70035, step }
    }

    #[test]
    fn a_process_is_found_by_its_cgroups() {
        for (text, wanted) in [
            ("0::/gpun_9f41c32e_n_5/job_70035\n", Some(member(None))),
            ("0::/gpun_9f41c32e_n_5/job_70035/beside_steps\n", Some(member(None))),
            ("0::/gpun_9f41c32e_n_5/job_70035/name_x/step_3\n", Some(member(Some(3)))),
            ("6:freezer:/gpun_9f_n_5/job_70035/step_0\n4:memory:/gpun_9f_n_5/job_70035\n0::/\n", Some(member(Some(0)))),
            ("0::/user.slice/user-7.slice/gpun_9f41c32e_n_5/job_70035\n", None),
            ("0::/gpun_9f41c32e_n_5\n", None),
            ("", None),
        ] {
            assert_eq!(Membership::of_cgroups(text), wanted, "{text}");
        }
    }

    #[test]
    fn only_a_task_itself_has_numbers() {
        let status = "Name:\tsh\nUid:\t7001\t0\t0\t0\nNSpid:\t31752\t12\n";
        assert_eq!((uid_in_status(status), inner_pid_in_status(status)), (Some(7001), Some(12)));
        let environment = b"A=\xff\0SLURM_TASK_PID=12\0SLURM_LOCALID=1\0SLURM_PROCID=5\0";
        assert_eq!(task_ids(environment, 12), Some(TaskIds { local: 1, global: 5 }));
        assert_eq!(task_ids(environment, 13), None);
    }

    #[test]
    fn the_table_is_slurms() {
        let task = Some(TaskIds { local: 0, global: 0 });
        let processes = vec![
            JobProcess { pid: 31539, membership: member(None), task },
            JobProcess { pid: 31700, membership: member(Some(0)), task: None },
            JobProcess { pid: 31752, membership: member(Some(0)), task },
        ];
        let lines = [
            "PID      JOBID    STEPID   LOCALID GLOBALID\n",
            "31752    70035    0        0       0        \n",
            "31700    70035    0        -       -        \n",
            "31539    70035    batch    0       0        \n",
        ];
        assert_eq!(table(processes), lines.concat());
    }
}
