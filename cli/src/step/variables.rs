//! Builds the environment of a step's tasks.
//!
//! Source: srun(1), OUTPUT ENVIRONMENT VARIABLES, and what `srun env` of Slurm 24.11 prints.

use std::{
    ffi::OsStr,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::unix::ffi::OsStrExt,
};

use gpun_compat::{
    step::{
        bind::{gpus_of_task, is_closest},
        srun::Options,
    },
    submit::environment::topology_variables,
    text::{count::condensed, masks, memory},
};
use gpun_proto::{
    core::{
        layout::GPU,
        spec::MemoryRequest,
        step::{Distribution, StepLocality},
    },
    pb::{StepMade, StepNode},
};

use crate::job::{
    credentials,
    environment::{tres_per_task, withhold},
};

/// The name and the value of an environment variable.
type Variable = (Vec<u8>, Vec<u8>);

/// For these variables, srun's own value takes precedence over the job's.
const KEPT_FROM_CALLER: [&str; 7] =
    ["HOME", "LOGNAME", "USER", "TMPDIR", "SLURM_SUBMIT_DIR", "SLURM_SUBMIT_HOST", "HOSTNAME"];

/// Inside the step's job, srun's own value of these variables takes precedence over the job's.
const KEPT_INSIDE_JOB: [&str; 2] = ["SLURM_JOB_NAME", "SLURM_JOB_DEPENDENCY"];

/// Inside the step's job, srun's own value of these variables takes precedence too, unless the command line requests
/// memory.
const MEMORY_VARIABLES: [&str; 3] = ["SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU", "SLURM_MEM_PER_GPU"];

/// With `--preserve-env`, srun's own value of these variables takes precedence over the step's.
const KEPT_BY_PRESERVE_ENV: [&str; 4] = ["SLURM_NNODES", "SLURM_NPROCS", "SLURM_NTASKS", "SLURM_TASKS_PER_NODE"];

/// The variables that describe a task's GPUs, in addition to [`masks::ALL`].
const GPU_VARIABLES: [&str; 2] = ["SLURM_GPUS_ON_NODE", "SLURM_STEP_GPUS"];

/// An ordered list of variables.
struct Environment(Vec<Variable>);

impl Environment {
    /// Appends a variable, and removes any earlier one with that name.
    fn set(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let name = name.as_ref();
        self.0.retain(|(existing, _)| existing != name);
        self.0.push((name.to_vec(), value.as_ref().to_vec()));
    }

    fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|(existing, _)| existing == name.as_bytes())
    }

    /// Returns whether these variables are those of the step's job, and not of another job or component.
    fn describes_job_of(&self, step: &StepMade) -> bool {
        let Some((_, id)) = self.0.iter().find(|(name, _)| name == b"SLURM_JOB_ID") else { return false };
        let entry = [b"SLURM_JOB_ID=".as_slice(), id.as_slice()].concat();
        step.environment.contains(&entry) && !self.contains("SLURM_HET_SIZE")
    }

    /// Returns whether the variable has a size of `mib` already, perhaps with a unit as in `1G`.
    fn has_size(&self, name: &[u8], mib: &[u8]) -> bool {
        self.0.iter().any(|(existing, size)| existing == name && parse_size_mib(size) == parse_size_mib(mib))
    }
}

fn parse_size_mib(size: &[u8]) -> Option<u64> {
    memory::parse_mib(&String::from_utf8_lossy(size)).ok()
}

/// Returns the `NAME=value` entries that all tasks of a step share.
///
/// `exported` is srun's own environment after `--export`. The job's variables override it, and the step's override
/// both. `is_own_job` says whether the job was allocated for this step.
pub(crate) fn for_all_tasks(
    mut exported: Vec<Variable>,
    step: &StepMade,
    options: &Options,
    umask: u32,
    is_own_job: bool,
) -> Vec<Vec<u8>> {
    if step.sealed {
        withhold(&credentials::password_variables(), &options.job, &mut exported);
    }
    let mut preserved = Vec::new();
    if options.preserve_env {
        preserved.extend(exported.iter().filter(|(name, _)| is_listed(&KEPT_BY_PRESERVE_ENV, name)).cloned());
    }
    let mut environment = Environment(exported);
    set_job_variables(&mut environment, step, options, is_own_job);
    set_step_variables(&mut environment, step, umask);
    set_option_variables(&mut environment, step, options, is_own_job);
    for (name, value) in preserved {
        environment.set(name, value);
    }
    for (name, value) in options.cpu_bind.variables() {
        environment.set(name, value);
    }
    let inherited = environment.0.iter().filter(|(name, _)| !is_withheld(name));
    inherited.map(|(name, value)| [name.as_slice(), b"=", value].concat()).collect()
}

/// Gives the step that all parts of `srun A : B` see the memory variables of one part.
pub(crate) fn with_memory_of(part: &StepMade, mut merged: StepMade) -> StepMade {
    let is_memory = |entry: &[u8]| split_entry(entry).is_some_and(|(name, _)| is_listed(&MEMORY_VARIABLES, name));
    merged.environment.retain(|entry| !is_memory(entry));
    merged.environment.extend(part.environment.iter().filter(|entry| is_memory(entry)).cloned());
    merged
}

/// Sets the variables that the controller has sent for the job.
fn set_job_variables(environment: &mut Environment, step: &StepMade, options: &Options, is_own_job: bool) {
    let mut kept = KEPT_FROM_CALLER.to_vec();
    if environment.describes_job_of(step) {
        kept.extend(KEPT_INSIDE_JOB);
        if !options.memory_said {
            kept.extend(MEMORY_VARIABLES);
        }
    }
    kept.retain(|name| environment.contains(name));
    let asks_for_memory = !matches!(options.job.spec.memory, MemoryRequest::Default);
    for entry in &step.environment {
        let Some((name, value)) = split_entry(entry) else { continue };
        let is_hidden = match name {
            b"SLURM_JOB_GROUP" => !is_own_job,
            // The tasks see the job's GPUs and the default memory only below a batch script, which has them.
            b"SLURM_JOB_GPUS" => is_own_job || !environment.contains("SLURM_JOB_GPUS"),
            b"SLURM_MEM_PER_CPU" | b"SLURM_MEM_PER_NODE" if environment.has_size(name, value) => true,
            b"SLURM_MEM_PER_CPU" if is_own_job => !asks_for_memory,
            b"SLURM_MEM_PER_CPU" => !environment.contains("SLURM_MEM_PER_CPU"),
            _ => false,
        };
        if !is_listed(&kept, name) && !is_hidden {
            environment.set(name, value);
        }
    }
    // A step is not told of its job's request for all memory.
    if !kept.contains(&"SLURM_MEM_PER_NODE") {
        environment.0.retain(|(name, value)| name != b"SLURM_MEM_PER_NODE" || value != b"0");
    }
}

/// Sets the variables that every step has.
fn set_step_variables(environment: &mut Environment, step: &StepMade, umask: u32) {
    let task_counts: Vec<u32> = step.nodes.iter().map(|node| node.tasks).collect();
    let tasks_per_node = condensed(&task_counts);
    let task_count = task_counts.iter().sum::<u32>().to_string();
    let node_list = gpun_compat::text::hostlist::compress(step.nodes.iter().map(|node| node.name.as_str()));
    let node_count = step.nodes.len().to_string();
    let step_id = step.step.to_string();
    let umask = format!("{umask:04o}");
    let address = launch_address(&step.nodes, own_address_towards).to_string();
    let variables: [(&str, &str); 17] = [
        ("SLURM_LAUNCH_NODE_IPADDR", &address),
        ("SLURM_SRUN_COMM_HOST", &address),
        // srun listens on no port, because it keeps a connection to each node.
        ("SLURM_SRUN_COMM_PORT", "0"),
        ("SLURM_STEP_LAUNCHER_PORT", "0"),
        ("SLURMD_DEBUG", "2"),
        ("SLURM_STEPID", &step_id),
        ("SLURM_STEP_ID", &step_id),
        ("SLURM_STEP_NODELIST", &node_list),
        ("SLURM_STEP_NUM_NODES", &node_count),
        ("SLURM_STEP_NUM_TASKS", &task_count),
        ("SLURM_STEP_TASKS_PER_NODE", &tasks_per_node),
        ("SLURM_NTASKS", &task_count),
        ("SLURM_NPROCS", &task_count),
        ("SLURM_NNODES", &node_count),
        ("SLURM_TASKS_PER_NODE", &tasks_per_node),
        ("SLURM_UMASK", &umask),
        ("SLURM_PRIO_PROCESS", "0"),
    ];
    for (name, value) in variables {
        environment.set(name, value);
    }
}

/// Returns this machine's address as the step's nodes know it. All tasks get the same one, because scripts use it as
/// their meeting point. So it is on the loopback only if no node is reached in another way.
fn launch_address(nodes: &[StepNode], own_address_towards: impl Fn(SocketAddr) -> Option<IpAddr>) -> IpAddr {
    let mut addresses = nodes.iter().filter_map(|node| own_address_towards(node.address.parse().ok()?));
    addresses.find(|address| !address.is_loopback()).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Asks the kernel's routing table. Connecting a UDP socket sends nothing.
fn own_address_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Sets the variables that depend on options.
fn set_option_variables(environment: &mut Environment, step: &StepMade, options: &Options, is_own_job: bool) {
    if let Some(name) = &options.name {
        environment.set("SLURM_JOB_NAME", name);
    }
    if let Some(cpus) = options.cpus_per_task {
        environment.set("SLURM_CPUS_PER_TASK", cpus.to_string());
    }
    // A job that srun has allocated has this variable itself.
    if !is_own_job
        && !options.external_launcher
        && let Some(tasks) = options.job.spec.ntasks_per_node
    {
        environment.set("SLURM_NTASKS_PER_NODE", tasks.to_string());
    }
    if let Some(distribution) = distribution_name(step, options, is_own_job) {
        environment.set("SLURM_DISTRIBUTION", distribution);
    }
    for (name, value) in &options.job.told {
        match *name {
            // Slurm's srun does not pass these on.
            "SLURM_HINT" | "SLURM_NTASKS_PER_GPU" => {}
            "SLURM_DISTRIBUTION" if value.starts_with('*') => environment.set(name, value.replacen('*', "block", 1)),
            _ => environment.set(name, value),
        }
    }
    if let Some(threads) = options.job.spec.layout.threads_per_core {
        environment.set("SLURM_THREADS_PER_CORE", threads.to_string());
    }
    if options.job.spec.overcommit {
        environment.set("SLURM_OVERCOMMIT", "1");
    }
    if let Some(bind) = &options.job.spec.tres_bind {
        environment.set("SLURM_TRES_BIND", bind);
    }
    let log_level = if options.job.quiet { 2 } else { options.job.verbose.saturating_add(3) };
    environment.set("SRUN_DEBUG", log_level.to_string());
    if let Some(tres) = tres_per_task(options.cpus_per_task, &options.job.spec.gres_per_task) {
        environment.set("SLURM_TRES_PER_TASK", tres);
    }
    if let Distribution::Plane(size) = options.distribution {
        environment.set("SLURM_DIST_PLANESIZE", size.to_string());
    }
    if options.has_roots_home() {
        environment.set("HOME", "/root");
    }
    if options.label {
        environment.set("SLURM_LABELIO", "1");
    }
}

/// Returns the value of `SLURM_DISTRIBUTION`, if Slurm sets that variable.
fn distribution_name(step: &StepMade, options: &Options, is_own_job: bool) -> Option<&'static str> {
    let spec = &options.job.spec;
    let memory_mib = match spec.memory {
        MemoryRequest::PerNode(size) | MemoryRequest::PerCpu(size) => Some(size.0),
        MemoryRequest::Default | MemoryRequest::PerGpu(_) => None,
    };
    match options.distribution {
        Distribution::Block if memory_mib == Some(0) => None,
        // In a job that srun has allocated, Slurm names the default distribution only after a request for memory.
        Distribution::Block if is_own_job && memory_mib.is_none() => None,
        Distribution::Block => {
            let fills_nodes =
                options.cpus_per_task.is_some() && options.ntasks.is_none() && spec.ntasks_per_node.is_none();
            // Slurm compares the tasks with the lower end of a range of nodes.
            let exceeds_minimum = !is_own_job && options.nodes.is_some_and(|least| step.nodes.len() > least as usize);
            let shares_nodes = step.nodes.iter().any(|node| node.tasks > 1);
            Some(if fills_nodes || exceeds_minimum || shares_nodes { "block" } else { "cyclic" })
        }
        Distribution::Cyclic => Some("cyclic"),
        Distribution::Plane(_) => Some("plane"),
    }
}

/// Returns whether a variable must not pass from srun or the job to the tasks.
fn is_withheld(name: &[u8]) -> bool {
    // Inside a job, `SLURM_CONF` names the cluster instead of `GPUN_DIR`.
    let describes_caller = name == b"ENVIRONMENT" || name == b"GPUN_DIR";
    // These belong to another MPI program, in which srun itself runs.
    let describes_mpi = name.starts_with(b"PMI_") || name.starts_with(b"PMIX_");
    // Each task gets its own values of these.
    let describes_gpus = is_listed(&GPU_VARIABLES, name) || is_listed(&masks::ALL, name);
    describes_caller || describes_mpi || describes_gpus
}

fn is_listed(names: &[&str], name: &[u8]) -> bool {
    names.iter().any(|listed| listed.as_bytes() == name)
}

/// Splits a `NAME=value` entry at its first equals sign.
fn split_entry(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let index = entry.iter().position(|byte| *byte == b'=')?;
    Some((&entry[..index], &entry[index + 1..]))
}

/// Returns the entries that tell a task which GPUs it has. There are none if the job has no GPU on the node.
///
/// Programs number the job's GPUs from 0, whatever their numbers on the node are.
fn gpu_variables(node: &StepNode, options: &Options, local_id: usize) -> Vec<String> {
    if node.job_gpus == 0 {
        return Vec::new();
    }
    let spec = &options.job.spec;
    let gpus_per_task = spec.gres_per_task.iter().filter(|gres| gres.name == GPU).map(|gres| gres.count).sum();
    let bind = spec.tres_bind.as_deref();
    // A node that has not described its cores has an empty `locality`, which does not decode.
    let bound = match gpun_proto::decode::<StepLocality>(&node.locality) {
        Ok(locality) if is_closest(bind) => {
            let binding = options.cpu_bind.binding(options.cpus_per_task.unwrap_or(0));
            locality.closest_gpus(&node.visible_gpus, &binding, node.tasks as usize, local_id)
        }
        _ => gpus_of_task(&node.visible_gpus, bind, gpus_per_task, local_id),
    };
    let job_masks = if node.masks.is_empty() {
        masks::of_job(&vec![None; node.job_gpus as usize])
    } else {
        node.masks.iter().map(|gpu| parse_mask_entries(&gpu.entries)).collect()
    };
    let mut entries: Vec<String> =
        masks::variables(&job_masks, &bound).iter().map(|(name, mask)| format!("{name}={mask}")).collect();
    // A step without GPUs gets only the masks, which say that it sees none.
    if node.gpus.is_empty() {
        return entries;
    }
    let mut numbers_on_node = Vec::new();
    for (number_in_job, number_on_node) in node.visible_gpus.iter().zip(&node.gpus) {
        if bound.contains(number_in_job) {
            numbers_on_node.push(number_on_node.to_string());
        }
    }
    let [count_variable, list_variable] = GPU_VARIABLES;
    entries.push(format!("{count_variable}={}", node.gpus.len()));
    entries.push(format!("{list_variable}={}", numbers_on_node.join(",")));
    entries
}

/// Splits the `NAME=value` entries that select one GPU.
fn parse_mask_entries(entries: &[String]) -> Vec<(&str, String)> {
    entries.iter().filter_map(|entry| entry.split_once('=')).map(|(name, value)| (name, value.to_owned())).collect()
}

/// Returns the entries that one task has in addition to [`for_all_tasks`].
///
/// `node_id` is the node's position in the step. `ranks` are the tasks on that node, and `local_id` is this task's
/// position among them.
pub(crate) fn for_task(
    node: &StepNode,
    node_id: usize,
    ranks: &[u32],
    local_id: usize,
    options: &Options,
) -> Vec<Vec<u8>> {
    let ranks: Vec<String> = ranks.iter().map(u32::to_string).collect();
    let entries = [
        format!("SLURM_PROCID={}", ranks.get(local_id).map_or("0", String::as_str)),
        format!("SLURM_LOCALID={local_id}"),
        format!("SLURM_NODEID={node_id}"),
        format!("SLURM_GTIDS={}", ranks.join(",")),
        format!("SLURMD_NODENAME={}", node.name),
        format!("SLURM_CPUS_ON_NODE={}", node.cpus),
    ];
    let topology = topology_variables(&node.switches, &node.name).map(|(name, value)| format!("{name}={value}"));
    entries.into_iter().chain(topology).chain(gpu_variables(node, options, local_id)).map(String::into_bytes).collect()
}

/// These variables of a job are set only on the job's nodes.
const ONLY_ON_NODES: [&str; 19] = [
    "SLURM_SHARDS_ON_NODE",
    "SLURM_CPUS_ON_NODE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_GTIDS",
    "SLURM_JOB_END_TIME",
    "SLURM_JOB_GID",
    "SLURM_JOB_GPUS",
    "SLURM_JOB_GROUP",
    "SLURM_JOB_LICENSES",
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

/// Returns those of a job's variables that the command of `salloc` gets. That command runs outside the job's nodes.
pub(crate) fn for_salloc_command(job_environment: &[Vec<u8>]) -> impl Iterator<Item = (&OsStr, &OsStr)> {
    job_environment
        .iter()
        .filter_map(|entry| split_entry(entry))
        .filter(|(name, _)| name.starts_with(b"SLURM_") && !is_listed(&ONLY_ON_NODES, name))
        .map(|(name, value)| (OsStr::from_bytes(name), OsStr::from_bytes(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_variables_depend_on_who_allocated_the_job() {
        let job = ["SLURM_JOB_GROUP=lab", "SLURM_JOB_GPUS=1", "SLURM_MEM_PER_CPU=200", "SLURM_MEM_PER_NODE=0"];
        let of_script = ["SLURM_JOB_GPUS", "SLURM_MEM_PER_CPU"];
        // The columns are whether srun allocated the job, the caller's variables, the tasks, and what those see.
        let rows: [(bool, &[&str], u32, &str); 3] = [
            (true, &[], 1, "SLURM_JOB_GROUP=lab"),
            (false, &[], 2, "SLURM_DISTRIBUTION=block"),
            (false, &of_script, 1, "SLURM_JOB_GPUS=1 SLURM_MEM_PER_CPU=200 SLURM_DISTRIBUTION=cyclic"),
        ];
        for (is_own_job, caller, tasks, expected) in rows {
            let step = StepMade {
                nodes: vec![StepNode { name: "n1".into(), tasks, ..StepNode::default() }],
                environment: job.map(Vec::from).into(),
                ..StepMade::default()
            };
            let exported = caller.iter().map(|name| (Vec::from(*name), b"9".to_vec())).collect();
            let all = for_all_tasks(exported, &step, &Options::default(), 0, is_own_job);
            let mut seen: Vec<String> = all.into_iter().map(|entry| String::from_utf8(entry).unwrap()).collect();
            seen.retain(|entry| {
                ["SLURM_JOB_", "SLURM_MEM_", "SLURM_DIST"].iter().any(|start| entry.starts_with(start))
            });
            assert_eq!(seen.join(" "), expected);
        }
    }

    #[test]
    fn a_steps_request_for_memory_changes_variables_as_in_slurm() {
        // The columns are whether srun allocated the job, the caller's `SLURM_MEM_PER_CPU`, the MiB that the step
        // requests for each CPU, and what the tasks see.
        let rows = [
            (false, None, 100, "SLURM_DISTRIBUTION=cyclic"),
            (false, None, 0, ""),
            (true, Some("1G"), 1024, "SLURM_MEM_PER_CPU=1G SLURM_DISTRIBUTION=cyclic"),
            (true, Some("2G"), 1024, "SLURM_MEM_PER_CPU=1024 SLURM_DISTRIBUTION=cyclic"),
        ];
        for (is_own_job, caller, mib, expected) in rows {
            let step = StepMade { environment: vec![b"SLURM_MEM_PER_CPU=1024".to_vec()], ..StepMade::default() };
            let mut options = Options::default();
            options.job.spec.memory = MemoryRequest::PerCpu(gpun_proto::core::MemoryMib(mib));
            let exported = Vec::from_iter(caller.map(|size: &str| (b"SLURM_MEM_PER_CPU".to_vec(), Vec::from(size))));
            let all = for_all_tasks(exported, &step, &options, 0, is_own_job);
            let mut seen: Vec<String> = all.into_iter().map(|entry| String::from_utf8(entry).unwrap()).collect();
            seen.retain(|entry| entry.starts_with("SLURM_MEM_") || entry.starts_with("SLURM_DIST"));
            assert_eq!(seen.join(" "), expected, "{caller:?} {mib}");
        }
    }

    #[test]
    fn the_callers_variables_hold_only_inside_the_steps_job() {
        // The columns are the caller's job, whether the command line requests memory, the caller's variable, and what
        // the tasks see.
        let rows = [
            ("7", false, "SLURM_JOB_NAME", "mine", "mine"),
            ("8", false, "SLURM_JOB_NAME", "mine", "train"),
            ("7", false, "SLURM_JOB_DEPENDENCY", "5", "5"),
            ("7", false, "SLURM_MEM_PER_NODE", "500M", "500M"),
            ("7", false, "SLURM_MEM_PER_NODE", "0", "0"),
            ("7", true, "SLURM_MEM_PER_NODE", "500M", "1024"),
            ("8", false, "SLURM_MEM_PER_NODE", "500M", "1024"),
        ];
        let job =
            ["SLURM_JOB_ID=7", "SLURM_JOB_NAME=train", "SLURM_JOB_DEPENDENCY=afterany:5", "SLURM_MEM_PER_NODE=1024"];
        let step = StepMade { environment: job.map(Vec::from).into(), ..StepMade::default() };
        for (id, memory_said, name, value, expected) in rows {
            let exported = vec![(b"SLURM_JOB_ID".to_vec(), Vec::from(id)), (Vec::from(name), Vec::from(value))];
            let mut options = Options::default();
            options.memory_said = memory_said;
            let all = for_all_tasks(exported, &step, &options, 0, false);
            assert!(all.contains(&format!("{name}={expected}").into_bytes()), "{id} {memory_said} {name}={value}");
        }
    }

    #[test]
    fn a_step_is_told_its_threads_and_the_distribution_of_its_range_of_nodes() {
        let node = StepNode { tasks: 1, ..StepNode::default() };
        let step = StepMade { nodes: vec![node; 2], ..StepMade::default() };
        for (least_nodes, expected) in [(1, "SLURM_DISTRIBUTION=block"), (2, "SLURM_DISTRIBUTION=cyclic")] {
            let mut options = Options::default();
            options.nodes = Some(least_nodes);
            options.job.spec.layout.threads_per_core = Some(1);
            let all = for_all_tasks(Vec::new(), &step, &options, 0, false);
            assert!(all.contains(&expected.as_bytes().to_vec()), "{least_nodes}");
            assert!(all.contains(&b"SLURM_THREADS_PER_CORE=1".to_vec()));
        }
    }

    #[test]
    fn a_step_is_told_its_own_tasks_per_node() {
        let step = StepMade { environment: vec![b"SLURM_NTASKS_PER_NODE=2".to_vec()], ..StepMade::default() };
        let mut options = Options::default();
        options.job.spec.ntasks_per_node = Some(1);
        let all = for_all_tasks(Vec::new(), &step, &options, 0, false);
        assert!(all.contains(&b"SLURM_NTASKS_PER_NODE=1".to_vec()));
    }

    #[test]
    fn each_part_sees_its_own_memory() {
        let step = |entries: [&str; 2]| StepMade { environment: entries.map(Vec::from).into(), ..StepMade::default() };
        let seen = with_memory_of(&step(["A=2", "SLURM_MEM_PER_CPU=1"]), step(["A=1", "SLURM_MEM_PER_NODE=5"]));
        assert_eq!(seen, step(["A=1", "SLURM_MEM_PER_CPU=1"]));
    }

    #[test]
    fn the_launch_address_is_one_that_other_machines_reach() {
        let route = |peer: SocketAddr| Some(if peer.ip().is_loopback() { peer.ip() } else { [10, 0, 0, 1].into() });
        for (addresses, expected) in [
            (["127.0.0.1:7", "10.0.0.3:7"], "10.0.0.1"),
            (["", "10.0.0.3:7"], "10.0.0.1"),
            (["[::1]:7", ""], "127.0.0.1"),
        ] {
            let nodes = addresses.map(|address| StepNode { address: address.to_owned(), ..StepNode::default() });
            assert_eq!(launch_address(&nodes, route).to_string(), expected);
        }
    }

    #[test]
    fn the_command_of_salloc_is_not_told_of_licenses() {
        assert_eq!(for_salloc_command(&[b"SLURM_JOB_LICENSES=ansys".to_vec()]).count(), 0);
    }

    #[test]
    fn the_steps_variables_stand_for_the_jobs() {
        let made = StepMade {
            kill_wait_s: 30,
            step: 3,
            nodes: vec![StepNode { name: "n5".into(), tasks: 2, cpus: 2, ..StepNode::default() }],
            environment: ["SLURM_NTASKS=4", "SLURM_JOB_ID=7", "HOME=/job"]
                .map(|entry| entry.as_bytes().to_vec())
                .into(),
            ..StepMade::default()
        };
        let own = [("HOME", "/mine"), ("SLURM_NTASKS", "9"), ("A", "x=y")];
        let own = own.map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()));
        let mut options = Options::default();
        options.cpus_per_task = Some(2);
        options.job.verbose = 1;
        options.job.told.push(("SLURM_DISTRIBUTION", "*:cyclic".to_owned()));
        let all = for_all_tasks(own.into(), &made, &options, 0o022, false);
        let text: Vec<String> = all.iter().map(|entry| String::from_utf8_lossy(entry).into_owned()).collect();
        for entry in [
            "HOME=/mine",
            "A=x=y",
            "SLURM_JOB_ID=7",
            "SLURM_NTASKS=2",
            "SLURM_STEP_ID=3",
            "SLURM_CPUS_PER_TASK=2",
            "SLURM_UMASK=0022",
            "SLURM_DISTRIBUTION=block:cyclic",
            "SRUN_DEBUG=4",
        ] {
            assert_eq!(text.iter().filter(|have| *have == entry).count(), 1, "{entry} in {text:?}");
        }
        assert_eq!(text.iter().filter(|have| have.starts_with("SLURM_NTASKS=")).count(), 1);
        assert_eq!(
            for_task(&made.nodes[0], 0, &[0, 1], 1, &options)[..4].concat(),
            b"SLURM_PROCID=1SLURM_LOCALID=1SLURM_NODEID=0SLURM_GTIDS=0,1"
        );
        let job = ["SLURM_JOB_ID=7", "SLURM_PROCID=0", "HOME=/x", "SLURM_JOB_NAME=a=b"]
            .map(|entry| entry.as_bytes().to_vec());
        let shown: Vec<_> = for_salloc_command(&job).map(|(name, value)| format!("{name:?} {value:?}")).collect();
        assert_eq!(shown, ["\"SLURM_JOB_ID\" \"7\"", "\"SLURM_JOB_NAME\" \"a=b\""]);
    }
}
