//! What the tasks of a step find in their environment.
//!
//! Source: srun(1), OUTPUT ENVIRONMENT VARIABLES, and what `srun env` of Slurm 24.11 prints.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

use gpun_compat::{
    step::{bind::gpus_of_task, srun::Options},
    text::{count::condensed, masks},
};
use gpun_proto::{
    core::{
        layout::GPU,
        spec::{GresRequest, MemoryRequest},
        step::Distribution,
    },
    pb::{StepMade, StepNode},
};

type Variable = (Vec<u8>, Vec<u8>);

/// The environment that all tasks have: srun's own as `--export` leaves it, the job's, the step's. `is_own`: the job was made for
/// the step.
pub fn common(own: Vec<Variable>, made: &StepMade, options: &Options, umask: u32, is_own: bool) -> Vec<Vec<u8>> {
    let has = |name: &[u8]| own.iter().any(|(have, _)| have == name);
    let kept: Vec<&[u8]> = KEPT.iter().map(|name| name.as_bytes()).filter(|name| has(name)).collect();
    let is_preserved =
        |(name, _): &&Variable| options.preserve_env && PRESERVED.iter().any(|one| one.as_bytes() == name);
    let preserved: Vec<Variable> = own.iter().filter(is_preserved).cloned().collect();
    let asks_memory = !matches!(options.job.spec.memory, MemoryRequest::Default);
    let mut all = own;
    let mut put = |name: &[u8], value: &[u8]| {
        all.retain(|(have, _)| have != name);
        all.push((name.to_vec(), value.to_vec()));
    };
    for entry in &made.environment {
        let Some(at) = entry.iter().position(|byte| *byte == b'=') else { continue };
        let (name, value) = (&entry[..at], &entry[at + 1..]);
        // What nobody asked for is not said to the tasks of srun's own job.
        let silent = is_own && (name == b"SLURM_JOB_GPUS" || (name == b"SLURM_MEM_PER_CPU" && !asks_memory));
        if !kept.contains(&name) && !silent {
            put(name, value);
        }
    }
    let tasks: u32 = made.nodes.iter().map(|node| node.tasks).sum();
    let per_node: Vec<u32> = made.nodes.iter().map(|node| node.tasks).collect();
    let per_node = condensed(&per_node);
    let nodes = gpun_compat::text::hostlist::compress(made.nodes.iter().map(|node| node.name.as_str()));
    let umask = format!("{umask:04o}");
    let cpus = options.cpus_per_task.map(|cpus| cpus.to_string());
    let of_task = |one: &GresRequest| {
        let kind = one.kind.as_ref().map_or_else(String::new, |kind| format!(":{kind}"));
        format!("gres/{}{kind}={}", one.name, one.count)
    };
    let per_task: Vec<String> = options
        .cpus_per_task
        .map(|cpus| format!("cpu={cpus}"))
        .into_iter()
        .chain(options.job.spec.gres_per_task.iter().map(of_task))
        .collect();
    let (distribution, plane) = match options.distribution {
        // So does Slurm where memory is asked for.
        Distribution::Block if matches!(options.job.spec.memory, MemoryRequest::PerNode(_)) => {
            (Some(if made.nodes.len() as u32 >= tasks { "cyclic" } else { "block" }.to_owned()), None)
        }
        Distribution::Block => (None, None),
        Distribution::Cyclic => (Some("cyclic".to_owned()), None),
        Distribution::Plane(size) => (Some("plane".to_owned()), Some(size.to_string())),
    };
    let (step, tasks, count) = (made.step.to_string(), tasks.to_string(), made.nodes.len().to_string());
    let of_step: [(&str, &str); 18] = [
        ("SLURM_LAUNCH_NODE_IPADDR", "127.0.0.1"),
        ("SLURM_SRUN_COMM_HOST", "127.0.0.1"),
        // Nobody can call back: srun keeps a connection to each node.
        ("SLURM_SRUN_COMM_PORT", "0"),
        ("SLURM_STEP_LAUNCHER_PORT", "0"),
        ("SLURMD_DEBUG", "2"),
        ("SLURM_STEPID", &step),
        ("SLURM_STEP_ID", &step),
        ("SLURM_STEP_NODELIST", &nodes),
        ("SLURM_STEP_NUM_NODES", &count),
        ("SLURM_STEP_NUM_TASKS", &tasks),
        ("SLURM_STEP_TASKS_PER_NODE", &per_node),
        ("SLURM_NTASKS", &tasks),
        ("SLURM_NPROCS", &tasks),
        ("SLURM_NNODES", &count),
        ("SLURM_TASKS_PER_NODE", &per_node),
        ("SLURM_UMASK", &umask),
        ("SRUN_DEBUG", "3"),
        ("SLURM_PRIO_PROCESS", "0"),
    ];
    for (name, value) in of_step {
        put(name.as_bytes(), value.as_bytes());
    }
    let more = [
        ("SLURM_CPUS_PER_TASK", cpus),
        ("SLURM_DISTRIBUTION", distribution),
        ("SLURM_TRES_PER_TASK", Some(per_task.join(",")).filter(|list| !list.is_empty())),
        ("SLURM_DIST_PLANESIZE", plane),
        ("SLURM_LABELIO", options.label.then(|| "1".to_owned())),
    ];
    for (name, value) in more.iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
        put(name.as_bytes(), value.as_bytes());
    }
    preserved.iter().for_each(|(name, value)| put(name, value));
    for (name, value) in options.cpu_bind.variables() {
        put(name.as_bytes(), value.as_bytes());
    }
    // Of another program, when srun itself runs in one.
    let of_mpi = |name: &[u8]| name.starts_with(b"PMI_") || name.starts_with(b"PMIX_");
    // Each task has its own.
    let of_gpus = |name: &[u8]| GPUS.iter().chain(&masks::ALL).any(|one| one.as_bytes() == name);
    // `SLURM_CONF` names the cluster in jobs.
    let is_ours = |name: &[u8]| name == b"ENVIRONMENT" || name == b"GPUN_DIR";
    all.retain(|(name, _)| !is_ours(name) && !of_mpi(name) && !of_gpus(name));
    all.iter().map(|(name, value)| [name.as_slice(), b"=", value].concat()).collect()
}

/// Of the job's variables, those that stay as srun has them, if it does.
const KEPT: [&str; 7] = ["HOME", "LOGNAME", "USER", "TMPDIR", "SLURM_SUBMIT_DIR", "SLURM_SUBMIT_HOST", "HOSTNAME"];

/// What `--preserve-env` keeps.
const PRESERVED: [&str; 4] = ["SLURM_NNODES", "SLURM_NPROCS", "SLURM_NTASKS", "SLURM_TASKS_PER_NODE"];

/// Variables that say which GPUs there are, beside [`masks::ALL`].
const GPUS: [&str; 2] = ["SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS"];

/// The GPUs that a task sees, on a node where the job has some. Programs count those of the job from 0, whatever the node's own
/// numbers are.
fn of_gpus(node: &StepNode, options: &Options, local: usize) -> Vec<String> {
    if node.job_gpus == 0 {
        return Vec::new();
    }
    let spec = &options.job.spec;
    let each = spec.gres_per_task.iter().filter(|one| one.name == GPU).map(|one| one.count).sum();
    let join = |numbers: &[u32]| numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let bound = gpus_of_task(&node.visible_gpus, spec.tres_bind.as_deref(), each, local);
    let is_bound = |at: &u32| bound.contains(at);
    let numbers = node.visible_gpus.iter().zip(&node.gpus).filter(|(at, _)| is_bound(at)).map(|(_, gpu)| *gpu);
    let numbers: Vec<u32> = numbers.collect();
    let told = node.masks.iter().map(|gpu| {
        let entries = gpu.entries.iter().filter_map(|entry| entry.split_once('='));
        entries.map(|(name, value)| (name, value.to_owned())).collect()
    });
    let of_job =
        if node.masks.is_empty() { masks::of_job(&vec![None; node.job_gpus as usize]) } else { told.collect() };
    let mut all: Vec<String> =
        masks::variables(&of_job, &bound).iter().map(|(name, seen)| format!("{name}={seen}")).collect();
    let [count, step] = GPUS;
    // A step without any is told nothing more than that it sees none.
    if !node.gpus.is_empty() {
        all.extend([format!("{count}={}", node.gpus.len()), format!("{step}={}", join(&numbers))]);
    }
    all
}

/// What one task has besides: the `local`th of `all` on this node, which is the `at`th of the step.
pub fn of_task(node: &StepNode, at: usize, all: &[u32], local: usize, options: &Options) -> Vec<Vec<u8>> {
    let ids: Vec<String> = all.iter().map(u32::to_string).collect();
    let own = [
        format!("SLURM_PROCID={}", ids.get(local).map_or("0", String::as_str)),
        format!("SLURM_LOCALID={local}"),
        format!("SLURM_NODEID={at}"),
        format!("SLURM_GTIDS={}", ids.join(",")),
        format!("SLURMD_NODENAME={}", node.name),
        format!("SLURM_TOPOLOGY_ADDR={}", node.name),
        format!("SLURM_CPUS_ON_NODE={}", node.cpus),
    ];
    own.into_iter().chain(of_gpus(node, options, local)).map(String::into_bytes).collect()
}

/// Of a job's variables, those that are for its nodes only.
const FOR_NODES: [&str; 18] = [
    "SLURM_SHARDS_ON_NODE",
    "SLURM_CPUS_ON_NODE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_GTIDS",
    "SLURM_JOB_END_TIME",
    "SLURM_JOB_GID",
    "SLURM_JOB_GPUS",
    "SLURM_JOB_GROUP",
    "SLURM_JOB_START_TIME",
    "SLURM_JOB_UID",
    "SLURM_JOB_USER",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_OOM_KILL_STEP",
    "SLURM_PRIO_PROCESS",
    "SLURM_PROCID",
    "SLURM_TOPOLOGY_ADDR",
    "SLURM_TOPOLOGY_ADDR_PATTERN",
];

/// The variables of a job that salloc's command has: it runs on none of the job's nodes.
pub fn of_allocation(job: &[Vec<u8>]) -> impl Iterator<Item = (&OsStr, &OsStr)> {
    let split = |entry: &'_ Vec<u8>| entry.iter().position(|byte| *byte == b'=');
    let parts = job.iter().filter_map(move |entry| {
        let (name, value) = entry.split_at_checked(split(entry)?)?;
        Some((OsStr::from_bytes(name), OsStr::from_bytes(&value[1..])))
    });
    parts.filter(|(name, _)| name.as_bytes().starts_with(b"SLURM_") && !FOR_NODES.iter().any(|one| one == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_variables_stand_for_the_jobs() {
        let made = StepMade {
            kill_wait_s: 30,
            step: 3,
            nodes: vec![StepNode { name: "n5".into(), tasks: 2, cpus: 2, ..StepNode::default() }],
            environment: ["SLURM_NTASKS=4", "SLURM_JOB_ID=7", "HOME=/job"]
                .map(|entry| entry.as_bytes().to_vec())
                .into(),
            ssh_key: Vec::new(),
        };
        let own = [("HOME", "/mine"), ("SLURM_NTASKS", "9"), ("A", "x=y")];
        let own = own.map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()));
        let mut options = Options::default();
        options.cpus_per_task = Some(2);
        let all = common(own.into(), &made, &options, 0o022, false);
        let text: Vec<String> = all.iter().map(|entry| String::from_utf8_lossy(entry).into_owned()).collect();
        for entry in [
            "HOME=/mine",
            "A=x=y",
            "SLURM_JOB_ID=7",
            "SLURM_NTASKS=2",
            "SLURM_STEP_ID=3",
            "SLURM_CPUS_PER_TASK=2",
            "SLURM_UMASK=0022",
        ] {
            assert_eq!(text.iter().filter(|have| *have == entry).count(), 1, "{entry} in {text:?}");
        }
        assert_eq!(text.iter().filter(|have| have.starts_with("SLURM_NTASKS=")).count(), 1);
        assert_eq!(
            of_task(&made.nodes[0], 0, &[0, 1], 1, &options)[..4].concat(),
            b"SLURM_PROCID=1SLURM_LOCALID=1SLURM_NODEID=0SLURM_GTIDS=0,1"
        );
        let job = ["SLURM_JOB_ID=7", "SLURM_PROCID=0", "HOME=/x", "SLURM_JOB_NAME=a=b"]
            .map(|entry| entry.as_bytes().to_vec());
        let shown: Vec<_> = of_allocation(&job).map(|(name, value)| format!("{name:?} {value:?}")).collect();
        assert_eq!(shown, ["\"SLURM_JOB_ID\" \"7\"", "\"SLURM_JOB_NAME\" \"a=b\""]);
    }
}
