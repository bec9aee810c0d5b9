//! Holds a cluster's answer to a request, and compares two such answers.
//!
//! Only what the request determines is compared. Each scheduler is free to choose nodes and to spread tasks over them.

use std::collections::{BTreeMap, BTreeSet};

use super::request::{Kind, Request};

/// The name of the fact that says whether a request was accepted, and whether its job ran.
pub(super) const OUTCOME: &str = "outcome";
/// The value of a fact that one side does not have.
const UNSET: &str = "unset";

/// The fields of `scontrol show job` that are compared for a held job.
const HELD_FIELDS: &str = "JobName Account QOS Partition Nice Requeue Dependency TimeLimit TimeMin NumTasks CPUs/Task \
    NumCPUs NumNodes MinCPUsNode MinMemoryNode MinMemoryCPU MinTmpDiskNode Features Licenses ReqNodeList ExcNodeList \
    ArrayTaskId ArrayTaskThrottle TresPerJob TresPerNode TresPerTask CpusPerTres MemPerTres Comment";
/// The fields that are compared for a job that has ended, besides its `AllocTRES`.
const ENDED_FIELDS: &str = "JobState ExitCode TimeLimit";

/// Variables whose values name a job, a process, a time or a place. Only their presence is compared.
const ARBITRARY_VARIABLES: &str = "JOB_ID JOBID ARRAY_JOB_ID JOB_UID JOB_GID JOB_USER JOB_GROUP JOB_START_TIME \
    JOB_END_TIME TASK_PID SUBMIT_DIR SUBMIT_HOST CONF LAUNCH_NODE_IPADDR SRUN_COMM_HOST SRUN_COMM_PORT \
    STEP_LAUNCHER_PORT STEP_RESV_PORTS NODELIST JOB_NODELIST STEP_NODELIST TOPOLOGY_ADDR JOB_GPUS STEP_GPUS \
    PRIO_PROCESS CPU_BIND CPU_BIND_LIST";
/// Facts that depend on how tasks, CPUs and GPUs are spread over the nodes.
const SPREAD_FACTS: &str = "SLURM_TASKS_PER_NODE SLURM_STEP_TASKS_PER_NODE SLURM_JOB_CPUS_PER_NODE SLURM_CPUS_ON_NODE \
    SLURM_GPUS_ON_NODE SLURM_GTIDS SLURM_LOCALID SLURM_NODEID CUDA_VISIBLE_DEVICES";
/// Facts that depend on the number of nodes.
const NODE_COUNT_FACTS: &str = "SLURM_NNODES SLURM_JOB_NUM_NODES SLURM_STEP_NUM_NODES allocated.node allocated.cpu \
    allocated.mem allocated.gres/gpu";
/// Facts that depend on the number of tasks.
const TASK_COUNT_FACTS: &str = "tasks SLURM_PROCID SLURM_NTASKS SLURM_NPROCS SLURM_STEP_NUM_TASKS";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Answer {
    pub facts: BTreeMap<String, String>,
    /// The nodes that the job ran on.
    pub nodes: String,
    /// An error message or a reason for waiting. It is shown, and not compared.
    pub remark: String,
    /// The request was given up without a reason for its waiting, so other requests may have been in its way.
    pub timed_out: bool,
}

/// The answers of Slurm and of gpunion.
pub(super) type Answers = (Answer, Answer);

/// A fact on which the two sides disagree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    pub fact: String,
    pub slurm: String,
    pub gpunion: String,
}

impl Difference {
    /// Returns whether two differences are alike enough to stand for each other while a request is shrunk.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        if self.fact == OUTCOME {
            let refusers = |difference: &Self| (difference.slurm == "refused", difference.gpunion == "refused");
            return other.fact == OUTCOME && refusers(self) == refusers(other);
        }
        let unset = |difference: &Self| (difference.slurm == UNSET, difference.gpunion == UNSET);
        self.fact == other.fact && unset(self) == unset(other)
    }
}

impl Answer {
    pub(super) fn set(&mut self, fact: &str, value: impl ToString) {
        self.facts.insert(fact.to_owned(), value.to_string());
    }

    /// Takes the facts of a held job from its line of `scontrol -o show job`.
    pub(super) fn read_held_record(&mut self, record: &str) {
        for name in HELD_FIELDS.split_whitespace() {
            let Some(value) = field(record, name) else { continue };
            match (name, value.split_once('-')) {
                ("Dependency", _) => self.set(name, mask_numbers(value)),
                ("NumNodes" | "NumCPUs", Some((min, max))) if min == max => self.set(name, min),
                _ => self.set(name, value),
            }
        }
        self.read_resources(record, "ReqTRES", "requested");
    }

    /// Takes the facts of a job that has ended from its line of `scontrol -o show job`.
    pub(super) fn read_ended_record(&mut self, record: &str, request: &Request) {
        for name in ENDED_FIELDS.split_whitespace() {
            // A limit that is cut to fit a deadline depends on the second in which the job starts.
            if name != "TimeLimit" || !request.has("deadline") {
                self.set(name, field(record, name).unwrap_or(UNSET));
            }
        }
        self.read_resources(record, "AllocTRES", "allocated");
        field(record, "NodeList").unwrap_or_default().clone_into(&mut self.nodes);
    }

    fn read_resources(&mut self, record: &str, name: &str, prefix: &str) {
        let resources = field(record, name).unwrap_or_default().split(',').filter_map(|pair| pair.split_once('='));
        for (resource, amount) in resources {
            if ["cpu", "mem", "node", "gres/gpu"].contains(&resource) {
                self.set(&format!("{prefix}.{resource}"), amount);
            }
        }
    }

    /// Takes facts from what all tasks printed. A variable's fact is the set of its values, so lines may interleave.
    pub(super) fn read_output(&mut self, output: &str) {
        let mut values: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        let mut tasks = 0;
        for line in output.lines() {
            let Some((name, value)) = without_label(line).split_once('=') else { continue };
            tasks += usize::from(name == "SLURM_PROCID");
            let value = match name.strip_prefix("SLURM_") {
                Some(suffix) if lists(ARBITRARY_VARIABLES, suffix) => "set".to_owned(),
                Some("JOB_DEPENDENCY") => mask_numbers(value),
                Some(_) => value.to_owned(),
                None if name == "CUDA_VISIBLE_DEVICES" => format!("{} devices", value.split_terminator(',').count()),
                None if lists("SIGNALLED_SCRIPT SIGNALLED_TASK CHILD_LIVED", name) => value.to_owned(),
                None => continue,
            };
            values.entry(name).or_default().insert(value);
        }
        self.set("tasks", tasks);
        for (name, set) in values {
            self.set(name, Vec::from_iter(set).join(" | "));
        }
    }

    fn get(&self, fact: &str) -> &str {
        self.facts.get(fact).map_or(UNSET, String::as_str)
    }
}

/// Returns the facts on which the answers disagree. If the outcomes differ, that is the only one.
pub(super) fn compare(request: &Request, slurm: &Answer, gpunion: &Answer) -> Vec<Difference> {
    let difference = |fact: &str| Difference {
        fact: fact.to_owned(),
        slurm: slurm.get(fact).to_owned(),
        gpunion: gpunion.get(fact).to_owned(),
    };
    for decisive in [OUTCOME, "update", "JobState"] {
        if slurm.get(decisive) != gpunion.get(decisive) {
            return vec![difference(decisive)];
        }
    }
    let free = free_facts(request, slurm, gpunion);
    let facts: BTreeSet<&String> = slurm.facts.keys().chain(gpunion.facts.keys()).collect();
    let mut differences: Vec<Difference> = facts.into_iter().map(|fact| difference(fact)).collect();
    differences.retain(|found| {
        let is_free = free.iter().any(|list| lists(list, &found.fact));
        found.slurm != found.gpunion && (!is_free || found.slurm == UNSET || found.gpunion == UNSET)
    });
    differences
}

/// Returns the lists of facts whose values follow from a choice of nodes that the request left open.
fn free_facts(request: &Request, slurm: &Answer, gpunion: &Answer) -> Vec<&'static str> {
    let mut free = Vec::new();
    // The record is that of one task of an array. The other tasks may have other numbers of nodes.
    let node_count = if request.has("array") { "SLURM_JOB_NUM_NODES" } else { "allocated.node" };
    let on_one_node = [slurm, gpunion].iter().all(|answer| answer.get(node_count) == "1");
    // Only the nodes of an array's first record are known.
    let on_same_nodes = slurm.nodes == gpunion.nodes && !request.has("array");
    let takes_whole_nodes = request.has("exclusive") || request.items.iter().any(|item| item.value == "0");
    if !on_one_node {
        free.push(SPREAD_FACTS);
    }
    if takes_whole_nodes && !on_same_nodes {
        free.extend([SPREAD_FACTS, "allocated.cpu allocated.mem allocated.gres/gpu"]);
    }
    if slurm.get(node_count) != gpunion.get(node_count) && !request.job_has("nodes") {
        free.push(NODE_COUNT_FACTS);
        if !request.has("ntasks") {
            free.push(TASK_COUNT_FACTS);
        }
    }
    // The tasks of an array overwrite each other in a file that they share.
    if request.has("array") && request.items.iter().any(|item| item.name == "output" && !item.value.contains('%')) {
        free.push("SLURM_ARRAY_TASK_ID");
    }
    // The totals of a waiting job are estimates while its number of nodes is open.
    if slurm.get("NumNodes").contains('-') && !request.has("ntasks") {
        free.push("NumCPUs requested.cpu requested.mem");
    }
    if matches!(request.kind, Kind::Step(_)) && !on_one_node && !request.has("nodes") {
        free.push("SLURM_NNODES SLURM_STEP_NUM_NODES");
    }
    free
}

/// Returns the value of `NAME=VALUE` in a line of `scontrol -o`.
pub(super) fn field<'a>(record: &'a str, name: &str) -> Option<&'a str> {
    record.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

/// Replaces each number by `N`, for texts that contain job ids.
pub(super) fn mask_numbers(text: &str) -> String {
    let mut masked = String::new();
    let mut in_number = false;
    for c in text.chars() {
        if !c.is_ascii_digit() {
            masked.push(c);
        } else if !in_number {
            masked.push('N');
        }
        in_number = c.is_ascii_digit();
    }
    masked
}

fn lists(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// Removes the task number that `srun --label` puts before a line.
fn without_label(line: &str) -> &str {
    match line.split_once(": ") {
        Some((label, rest)) if label.trim().parse::<u32>().is_ok() => rest,
        _ => line,
    }
}
