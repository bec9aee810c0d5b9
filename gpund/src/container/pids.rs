//! Makes the pids of a container begin far from those of the jobs that run with it.
//!
//! Every job has a pid namespace, in which the script would get pid 2. Scripts name their files after `$$`, so
//! the tasks of an array would overwrite each other's. The first pid therefore follows from the job's id or its place
//! in its array, its node and its attempt. So neighbouring jobs are apart on different nodes too.
//! If two jobs on one node would still get the same first pid, the daemon chooses a free one for the later job.
//!
//! The numbers span nearly all that the machine's `pid_max` allows, so that unrelated jobs meet about as rarely as
//! processes of different machines do. A node with a lower `pid_max` may therefore be unable to restore a job.
//!
//! Process 1 has no capability to set the kernel's counter, so a hook of the runtime does. A failure of the hook is
//! ignored, because a job must also run on a kernel without `ns_last_pid`. The hooks run only programs of the machine,
//! and never by a relative path, because their working folder may be the job's image.
//!
//! With the full range, the first attempts of jobs outside arrays differ if their ids are less than 100,000 apart, and
//! other pairs meet once in 3,500,000. With the narrow range, those figures are 1,000 and 18,000.

use serde_json::{Value, json};

use crate::launch::spec::LaunchSpec;

/// The counter of the writer's pid namespace.
pub(super) const COUNTER_FILE: &str = "/proc/sys/kernel/ns_last_pid";

const LOWEST: u64 = 2000;

/// The least distance between the beginnings on one node. The runtime's threads may take a few pids before the script.
const DISTANCE_MIN: u64 = 8;

/// The number of spare beginnings.
const SPARES: u64 = 1009;

/// The highest `kernel.pid_max`, which systemd sets.
const FULL_PID_MAX: u64 = 4_194_304;

/// The numbers at which containers begin, and the steps by which they are spread.
struct PidRange {
    /// The number of different beginnings. This and `job_stride` are consecutive Fibonacci numbers, which spreads any
    /// run of job ids most evenly.
    beginnings: u64,
    job_stride: u64,
    // These are the fractions of √2 and √3 of the range, which spread well and are unrelated to each other.
    node_stride: u64,
    array_stride: u64,
    /// With this stride, 1,001 consecutive tasks of an array begin at different numbers in their first ten attempts.
    attempt_stride: u64,
    /// The spare beginnings lie above all others, so that a job which gets one meets no task of its array elsewhere.
    lowest_spare: u64,
    spare_stride: u64,
}

/// Ends well below 32768, the kernel's own default of `pid_max`.
const NARROW: PidRange = PidRange {
    beginnings: 17_711,
    job_stride: 10_946,
    node_stride: 7336,
    array_stride: 12_965,
    attempt_stride: 10_017,
    lowest_spare: 20_000,
    spare_stride: DISTANCE_MIN,
};

/// Ends below [`FULL_PID_MAX`].
const WIDE: PidRange = PidRange {
    beginnings: 3_524_578,
    job_stride: 2_178_309,
    node_stride: 1_459_928,
    array_stride: 2_580_170,
    attempt_stride: 1_993_616,
    lowest_spare: 3_600_000,
    spare_stride: 500,
};

impl PidRange {
    /// Returns the range for a job on a machine with this `pid_max`. A sealed job shares no files, and must be able to
    /// continue on any lab's machine.
    fn of(spec: &LaunchSpec, pid_max: u64) -> &'static Self {
        if pid_max >= FULL_PID_MAX && spec.sealed.is_none() { &WIDE } else { &NARROW }
    }

    fn on_this_machine(spec: &LaunchSpec) -> &'static Self {
        let text = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
        Self::of(spec, text.trim().parse().unwrap_or(0))
    }

    fn choose(&self, spec: &LaunchSpec, taken: &[u64]) -> u64 {
        let preferred = self.preferred(spec);
        let first_spare = u64::from(spec.job_id);
        let spares = (0..SPARES).map(|step| self.lowest_spare + (first_spare + step) % SPARES * self.spare_stride);
        let mut candidates = std::iter::once(preferred).chain(spares);
        candidates.find(|pid| taken.iter().all(|other| other.abs_diff(*pid) >= DISTANCE_MIN)).unwrap_or(preferred)
    }

    /// Returns the pid after which the container's next process is numbered.
    ///
    /// CRIU does not restore the counter. A restored job gets a new beginning, so that it repeats no earlier pids.
    fn preferred(&self, spec: &LaunchSpec) -> u64 {
        let node = spec.hosts.iter().position(|(name, _)| *name == spec.node_name).unwrap_or(0);
        let offset =
            self.job_offset(spec) + node as u64 * self.node_stride + u64::from(spec.attempt) * self.attempt_stride;
        LOWEST + offset % self.beginnings
    }

    /// Returns the offset that stands for the job. A task gets its id only when it starts, so its index counts instead.
    fn job_offset(&self, spec: &LaunchSpec) -> u64 {
        match (read_number(spec, "SLURM_ARRAY_JOB_ID="), read_number(spec, "SLURM_ARRAY_TASK_ID=")) {
            (Some(array), Some(index)) => u64::from(array) * self.array_stride + u64::from(index) * self.job_stride,
            _ => u64::from(spec.job_id) * self.job_stride,
        }
    }
}

/// Returns the last pid for a job that joins those with the last pids `taken` on its node.
pub(crate) fn choose_last_pid(spec: &LaunchSpec, taken: &[u64]) -> u64 {
    PidRange::on_this_machine(spec).choose(spec, taken)
}

fn read_number(spec: &LaunchSpec, prefix: &str) -> Option<u32> {
    let value = spec.env.iter().find_map(|entry| entry.0.strip_prefix(prefix.as_bytes()))?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Returns the `hooks` of the container's configuration.
pub(super) fn hooks(spec: &LaunchSpec) -> Value {
    let last_pid = spec.last_pid.unwrap_or_else(|| choose_last_pid(spec, &[]));
    if spec.resume.is_some() { restore_hooks(last_pid) } else { start_hooks(last_pid) }
}

/// This kind of hook runs in the container's namespaces, while the root folder is still the machine's.
fn start_hooks(last_pid: u64) -> Value {
    json!({"createContainer": [shell_hook(&format!("echo $0 > {COUNTER_FILE}; true"), last_pid)]})
}

/// A restore runs only this kind of hook before the job's processes. It runs outside the container, and finds the pid
/// of process 1 in the JSON on its standard input.
fn restore_hooks(last_pid: u64) -> Value {
    const FIND_INIT: &str = r#"read -r state; pid=${state#*'"pid":'}; pid=${pid%%[!0-9]*}"#;
    let script = format!(r#"{FIND_INIT}; nsenter --pid="/proc/$pid/ns/pid" sh -c "echo $0 > {COUNTER_FILE}"; true"#);
    json!({"createRuntime": [shell_hook(&script, last_pid)]})
}

/// Returns a hook that runs `script` with `last_pid` as `$0`.
fn shell_hook(script: &str, last_pid: u64) -> Value {
    json!({"path": "/bin/sh", "args": ["sh", "-c", script, last_pid.to_string()], "env": ["PATH=/usr/bin:/bin"]})
}

/// Returns the value that the hooks of a new container write to [`COUNTER_FILE`], or `None` if they do anything else.
pub(super) fn read_start_hooks(hooks: &Value) -> Option<u64> {
    let last_pid = hooks.pointer("/createContainer/0/args/3")?.as_str()?.parse().ok()?;
    (*hooks == start_hooks(last_pid)).then_some(last_pid)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::container::tests::spec;

    fn job(number: u32) -> LaunchSpec {
        LaunchSpec { job_id: number, ..spec() }
    }

    fn job_with_highest_id(number: u32) -> LaunchSpec {
        job(u32::MAX - number)
    }

    fn node(number: u32) -> LaunchSpec {
        let hosts = (0..100).map(|host| (format!("n{host}"), [10, 0, 0, host].into())).collect();
        LaunchSpec { node_name: format!("n{number}"), hosts, ..spec() }
    }

    fn attempt(number: u32) -> LaunchSpec {
        LaunchSpec { attempt: number, ..spec() }
    }

    #[test]
    fn containers_that_run_together_begin_far_apart_and_below_any_pid_max() {
        // The launch for each number, how many there are → the least distance between two beginnings.
        let rows: [(fn(u32) -> LaunchSpec, u32, u64); 6] = [
            (job, 4, 2500),
            (job, 100, 80),
            (job, 1000, 8),
            (job_with_highest_id, 100, 80),
            (node, 100, 80),
            (attempt, 100, 80),
        ];
        for (row, (launch, count, distance)) in rows.into_iter().enumerate() {
            for (range, factor, end) in [(&NARROW, 1, 20_000), (&WIDE, 100, 3_600_000)] {
                let mut pids: Vec<u64> = (0..count).map(|number| range.preferred(&launch(number))).collect();
                pids.sort_unstable();
                assert!(pids.windows(2).all(|pair| pair[1] - pair[0] >= distance * factor), "row {row}: {pids:?}");
                assert!(pids.iter().all(|pid| (2000..end).contains(pid)), "row {row}: {pids:?}");
            }
        }
    }

    #[test]
    fn the_tasks_of_an_array_differ_whatever_their_ids_and_attempts() {
        let [mut narrow, mut wide] = [BTreeSet::new(), BTreeSet::new()];
        for index in 0..=1000 {
            let env = vec!["SLURM_ARRAY_JOB_ID=5".into(), format!("SLURM_ARRAY_TASK_ID={index}").as_str().into()];
            let mut task = LaunchSpec { env, ..job(6 + index * 17_711) };
            for attempt in 0..10 {
                task.attempt = attempt;
                assert!(narrow.insert(NARROW.preferred(&task)), "task {index}, attempt {attempt}");
                assert!(wide.insert(WIDE.preferred(&task)), "task {index}, attempt {attempt}");
            }
        }
    }

    #[test]
    fn jobs_on_one_node_never_begin_together() {
        for (range, end) in [(&NARROW, 30_000), (&WIDE, FULL_PID_MAX)] {
            let mut taken = Vec::new();
            for number in 0..200 {
                // All of these prefer the same beginning.
                let pid = range.choose(&job(1 + number * range.beginnings as u32), &taken);
                taken.push(pid);
            }
            assert_eq!(range.choose(&job(2), &taken), range.preferred(&job(2)));
            taken.sort_unstable();
            assert!(taken.windows(2).all(|pair| pair[1] - pair[0] >= DISTANCE_MIN), "{taken:?}");
            assert!(taken.iter().all(|pid| *pid < end), "{taken:?}");
        }
    }

    #[test]
    fn a_plain_job_uses_the_numbers_that_its_machine_has() {
        let sealed = crate::container::bundle::tests::sealed_spec();
        let rows = [(spec(), 32_768, &NARROW), (spec(), FULL_PID_MAX, &WIDE), (sealed, FULL_PID_MAX, &NARROW)];
        for (launch, pid_max, expected) in rows {
            assert_eq!(PidRange::of(&launch, pid_max).beginnings, expected.beginnings, "{pid_max}");
        }
        // A job that has moved keeps the `$$` of its first attempt, and meets none of the jobs that came long after it.
        let mut later = job(1);
        let moved = WIDE.preferred(&later);
        for number in 2..100_000 {
            later.job_id = number;
            assert!(WIDE.preferred(&later).abs_diff(moved) >= DISTANCE_MIN, "{number}");
        }
    }

    #[test]
    fn only_the_hooks_of_a_start_are_read_back() {
        assert_eq!(read_start_hooks(&hooks(&spec())), Some(choose_last_pid(&spec(), &[])));
        assert_eq!(read_start_hooks(&hooks(&LaunchSpec { last_pid: Some(20_008), ..spec() })), Some(20_008));
        let restored = LaunchSpec { resume: Some(String::new()), ..spec() };
        let mut other_script = hooks(&spec());
        other_script["createContainer"][0]["args"][2] = "true".into();
        for other in [hooks(&restored), other_script, json!({})] {
            assert_eq!(read_start_hooks(&other), None, "{other}");
        }
    }
}
