//! Builds the environment of a batch script from the submitter's variables and Slurm's variables for the allocation.
//!
//! The variables are those of `sbatch`(1), "OUTPUT ENVIRONMENT VARIABLES", formatted as Slurm 24.11 does.

use gpun_core::{
    MemoryMib, TimeMs,
    gpu::{Gpu, SHARD},
    job::{Job, NodeAlloc},
    layout::GPU,
    node::Node,
    partition::Partition,
    run::Run,
    settings::Settings,
    spec::{JobSpec, MemoryRequest},
    topology::switches_above,
};

use crate::text::{count::condensed, dependency, hostlist::compress, license, masks};

/// A node of a run, and the job's share of it.
pub type AllocatedNode<'a> = (&'a Node, &'a NodeAlloc);

/// The records from which a job's variables are computed.
pub struct AllocationFacts<'a> {
    pub job: &'a Job,
    /// The job's current run.
    pub run: &'a Run,
    /// Nodes with their allocations; the batch script runs on the first.
    pub places: &'a [AllocatedNode<'a>],
    /// The run's partition.
    pub partition: Option<&'a Partition>,
    pub settings: &'a Settings,
    /// All components of a heterogeneous job, the leader first. Empty for any other job.
    pub components: &'a [AllocationFacts<'a>],
    /// The cluster's folder on the node, so that commands inside the job find the controller.
    pub cluster_dir: &'a str,
}

/// Prefixes of the variables that describe an allocation. They are removed from the submitter's environment, since a
/// job that is submitted from inside another job must not inherit them.
const ALLOCATION_PREFIXES: &[&str] = &[
    // Inside a job, `SLURM_CONF` takes the place of this variable.
    "GPUN_DIR",
    "SLURM_ARRAY_",
    "SLURM_CLUSTER_NAME",
    "SLURM_CPUS_ON_NODE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_SHARDS_ON_NODE",
    "SLURM_GTIDS",
    "SLURM_HET_",
    "SLURM_PACK_",
    "SLURM_JOBID",
    "SLURM_JOB_",
    "SLURM_LAUNCH_",
    "SLURM_LOCALID",
    "SLURM_NNODES",
    "SLURM_NODEID",
    "SLURM_NODELIST",
    "SLURM_NPROCS",
    "SLURM_NTASKS",
    "SLURM_PROCID",
    "SLURM_RESTART_COUNT",
    "SLURM_STEP",
    "SLURM_SRUN_",
    "SLURM_TASKS_PER_NODE",
    "SLURM_TASK_PID",
    "SLURM_TOPOLOGY_",
    "SLURMD_NODENAME",
    "SLURM_MEM_PER_",
    "SLURM_CPUS_PER_TASK",
];

/// Variables that are kept although they begin with one of [`ALLOCATION_PREFIXES`], because only `sbatch` sets them.
const OPTION_VARIABLES: &[&str] = &["SLURM_NTASKS_PER_CORE", "SLURM_NTASKS_PER_SOCKET"];

/// Variables that are set only if the submitter's environment lacks them. `SLURM_SUBMIT_DIR` is among them because with
/// `--chdir` only `sbatch` knows where the job was submitted from.
const SUBMITTER_OVERRIDES: &[&str] = &["HOME", "LOGNAME", "USER", "TMPDIR", "SLURM_SUBMIT_DIR"];

/// Returns the script's environment as `NAME=value` entries, the submitter's first. `user` holds the submitter's
/// entries, separated by NUL bytes.
pub fn environment(facts: &AllocationFacts<'_>, user: &[u8]) -> Vec<Vec<u8>> {
    environment_on_node(facts, 0, user)
}

/// Returns the [`environment`] that the script would have on the node at `position` in `facts.places`.
pub fn environment_on_node(facts: &AllocationFacts<'_>, position: usize, user: &[u8]) -> Vec<Vec<u8>> {
    let mut generated: Vec<(String, String)> =
        slurm_variables(facts, position).into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    generated.extend(component_variables(facts.components));
    generated.retain(|(name, _)| !(SUBMITTER_OVERRIDES.contains(&name.as_str()) && contains_variable(user, name)));
    if let Some((_, value)) = generated.iter_mut().find(|(name, _)| name == "SLURM_JOB_DEPENDENCY")
        && let Some(typed) = typed_dependency(user, value)
    {
        typed.clone_into(value);
    }

    let mut entries = inherited_variables(user, facts.cluster_dir);
    entries.retain(|entry| !generated.iter().any(|(name, _)| variable_name(entry) == Some(name.as_bytes())));
    entries.extend(generated.iter().map(|(name, value)| format!("{name}={value}").into_bytes()));
    entries
}

/// Returns those of the submitter's entries that no allocation replaces, with the cluster's commands in `PATH`.
fn inherited_variables(user: &[u8], cluster_dir: &str) -> Vec<Vec<u8>> {
    let is_inherited = |entry: &&[u8]| variable_name(entry).is_some_and(|name| !describes_allocation(name));
    let entries = user.split(|byte| *byte == 0).filter(is_inherited);
    entries.map(|entry| add_commands_to_path(entry.to_vec(), cluster_dir)).collect()
}

/// Returns the part of a script's [`environment`] that is known at its submission. `known` has the values of those
/// variables of each job that do not depend on its allocation.
pub fn environment_before_placement(user: &[u8], mut known: Vec<(&str, String)>, cluster_dir: &str) -> Vec<Vec<u8>> {
    known.retain(|(name, _)| !(SUBMITTER_OVERRIDES.contains(name) && contains_variable(user, name)));
    let mut entries = inherited_variables(user, cluster_dir);
    entries.retain(|entry| !known.iter().any(|(name, _)| variable_name(entry) == Some(name.as_bytes())));
    entries.extend(known.iter().map(|(name, value)| format!("{name}={value}").into_bytes()));
    entries
}

/// Returns the variables that describe a job to the prolog and the epilog of one of its nodes, as `NAME=value`. The
/// node adds the job's id, its user and its results.
///
/// Source: slurm.conf(5), "PROLOG AND EPILOG SCRIPTS", and what Slurm 24.11 sets beyond that.
pub fn hook_variables(facts: &AllocationFacts<'_>, (node, alloc): AllocatedNode<'_>) -> Vec<String> {
    let job = facts.job;
    let spec = &job.spec;
    let mut variables = basic_variables(facts, 0);
    variables.extend(optional_variables(facts));
    variables
        .retain(|(name, _)| name.starts_with("SLURM_JOB_") || matches!(*name, "SLURM_CLUSTER_NAME" | "SLURM_NODELIST"));
    variables.extend(array_variables(job));

    let features = spec.features_text.clone().unwrap_or_else(|| spec.features.join("&"));
    let further = [
        ("SLURM_JOB_COMMENT", spec.comment.clone().unwrap_or_default()),
        ("SLURM_JOB_CONSTRAINTS", features),
        ("SLURM_JOB_EXTRA", spec.extra.clone().unwrap_or_default()),
        ("SLURM_JOB_GROUP", job.owner.group.clone()),
        ("SLURM_JOB_OVERSUBSCRIBE", sharing(spec).to_owned()),
        ("SLURM_JOB_RESTART_COUNT", job.restarts.to_string()),
        ("SLURM_JOB_WORK_DIR", spec.work_dir.clone()),
    ];
    variables.extend(further.into_iter().filter(|(_, value)| !value.is_empty()));

    // A hook runs outside of the job's container, where the GPUs have the node's numbers.
    let (positions, _) = gpus_of(node, alloc);
    if !positions.is_empty() {
        let numbers: Vec<String> = positions.iter().map(u32::to_string).collect();
        variables.push(("SLURM_JOB_GPUS", numbers.join(",")));
        let count = positions.iter().max().map_or(0, |last| *last as usize + 1);
        let of_node: Vec<Option<&Gpu>> = (0..count).map(|position| node.inventory.gpus.get(position)).collect();
        variables.extend(masks::variables(&masks::of_job(&of_node), &positions));
    }
    variables.into_iter().map(|(name, value)| format!("{name}={value}")).collect()
}

/// Returns the submitter's spelling of the dependency `actual`, such as `7` for `afterany:7`. Returns `None` if the
/// dependency has been changed since.
fn typed_dependency<'a>(user: &'a [u8], actual: &str) -> Option<&'a str> {
    let typed = user.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"SLURM_JOB_DEPENDENCY="))?;
    let typed = std::str::from_utf8(typed).ok()?;
    let meaning = dependency::text(&dependency::parse(typed).ok()?);
    (meaning == actual).then_some(typed)
}

fn describes_allocation(name: &[u8]) -> bool {
    ALLOCATION_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
        && !OPTION_VARIABLES.iter().any(|kept| kept.as_bytes() == name)
}

/// Returns the name in a `NAME=value` entry, or `None` if the entry has no `=`.
fn variable_name(entry: &[u8]) -> Option<&[u8]> {
    let end = entry.iter().position(|byte| *byte == b'=')?;
    Some(&entry[..end])
}

fn contains_variable(entries: &[u8], name: &str) -> bool {
    entries.split(|byte| *byte == 0).any(|entry| variable_name(entry) == Some(name.as_bytes()))
}

/// Adds the folder of the cluster's commands if `entry` is `PATH`, so that scripts can call `srun`, `scontrol` and the
/// others. It goes before the system's folders, in which a machine that also has Slurm keeps Slurm's commands.
fn add_commands_to_path(entry: Vec<u8>, cluster_dir: &str) -> Vec<u8> {
    let Some(path) = entry.strip_prefix(b"PATH=") else { return entry };
    let commands = format!("{cluster_dir}/bin");
    let mut folders: Vec<&[u8]> = if path.is_empty() { Vec::new() } else { path.split(|byte| *byte == b':').collect() };
    let first_system = folders.iter().position(|folder| matches!(*folder, b"/usr/bin" | b"/bin"));
    let place = first_system.unwrap_or(folders.len());
    if !folders[..place].contains(&commands.as_bytes()) {
        folders.retain(|folder| *folder != commands.as_bytes());
        folders.insert(place, commands.as_bytes());
    }
    [b"PATH=".as_slice(), folders.join(&b':').as_slice()].concat()
}

/// The variables that a heterogeneous job receives for each of its components.
const COMPONENT_VARIABLES: &[&str] = &[
    "SLURM_CPUS_PER_TASK",
    "SLURM_JOB_ACCOUNT",
    "SLURM_JOB_CPUS_PER_NODE",
    "SLURM_JOB_ID",
    "SLURM_JOB_NAME",
    "SLURM_JOB_NODELIST",
    "SLURM_JOB_NUM_NODES",
    "SLURM_JOB_PARTITION",
    "SLURM_JOB_QOS",
    "SLURM_MEM_PER_CPU",
    "SLURM_MEM_PER_GPU",
    "SLURM_MEM_PER_NODE",
    "SLURM_NPROCS",
    "SLURM_NTASKS",
    "SLURM_TASKS_PER_NODE",
];

/// Returns `SLURM_HET_SIZE` and each component's `NAME_HET_GROUP_n`, and the same under Slurm's older `PACK` names.
fn component_variables(components: &[AllocationFacts<'_>]) -> Vec<(String, String)> {
    if components.is_empty() {
        return Vec::new();
    }
    let size = components.len().to_string();
    let mut variables = vec![("SLURM_HET_SIZE".to_owned(), size.clone()), ("SLURM_PACK_SIZE".to_owned(), size)];
    for (index, component) in components.iter().enumerate() {
        for (name, value) in slurm_variables(component, 0) {
            if COMPONENT_VARIABLES.contains(&name) {
                variables.push((format!("{name}_HET_GROUP_{index}"), value.clone()));
                variables.push((format!("{name}_PACK_GROUP_{index}"), value));
            }
        }
    }
    variables
}

/// Returns all variables that describe one allocation, and its node at `position`.
fn slurm_variables(facts: &AllocationFacts<'_>, position: usize) -> Vec<(&'static str, String)> {
    let mut variables = basic_variables(facts, position);
    variables.extend(optional_variables(facts));
    variables.extend(memory_variable(facts));
    variables.extend(array_variables(facts.job));
    variables.extend(gpu_variables(facts.places, position));
    variables
}

/// Returns the node's entry in `SLURM_TASKS_PER_NODE`.
fn tasks_on_node(spec: &JobSpec, alloc: &NodeAlloc) -> u32 {
    // A job that has more CPUs than its one task needs, and no task count, may run as many tasks as fit.
    let has_spare_cpus = spec.exclusive || spec.mincpus.is_some() || spec.cpus_per_gpu.is_some();
    let fills_node = has_spare_cpus && spec.ntasks.is_none() && spec.ntasks_per_node.is_none();
    let tasks = if fills_node { alloc.cpus.len() as u32 / spec.cpus_per_task() } else { alloc.tasks };
    tasks.max(1)
}

fn start_time(run: &Run) -> TimeMs {
    run.launched.unwrap_or(run.placed)
}

/// Returns the variables that name a node's place in the network. `switches` are those above it, the highest first.
pub fn topology_variables(switches: &[String], node: &str) -> [(&'static str, String); 2] {
    let mut address: Vec<&str> = switches.iter().map(String::as_str).collect();
    address.push(node);
    let pattern = format!("{}node", "switch.".repeat(switches.len()));
    [("SLURM_TOPOLOGY_ADDR", address.join(".")), ("SLURM_TOPOLOGY_ADDR_PATTERN", pattern)]
}

/// Returns the variables that every job has.
fn basic_variables(facts: &AllocationFacts<'_>, position: usize) -> Vec<(&'static str, String)> {
    let AllocationFacts { job, run, places, settings, .. } = facts;
    let spec = &job.spec;
    let names: Vec<&str> = places.iter().map(|(node, _)| node.name.as_str()).collect();
    let own_node = names.get(position).copied().unwrap_or_default();
    let node_list = compress(names.iter().copied());
    let cpus: Vec<u32> = places.iter().map(|(_, alloc)| alloc.cpus.len() as u32).collect();
    let tasks: Vec<u32> = places.iter().map(|(_, alloc)| tasks_on_node(spec, alloc)).collect();
    let id = job.id.to_string();
    let [address, address_pattern] = topology_variables(&switches_above(&settings.switches, own_node), own_node);
    vec![
        ("ENVIRONMENT", "BATCH".into()),
        ("HOME", job.owner.home.clone()),
        ("HOSTNAME", own_node.into()),
        ("LOGNAME", job.login_name().to_owned()),
        ("USER", job.login_name().to_owned()),
        ("TMPDIR", "/tmp".into()),
        ("SLURMD_NODENAME", own_node.into()),
        ("SLURM_CLUSTER_NAME", settings.cluster_name.clone()),
        ("SLURM_CONF", format!("{}/slurm.conf", facts.cluster_dir)),
        ("SLURM_CPUS_ON_NODE", cpus.get(position).copied().unwrap_or(0).to_string()),
        ("SLURM_GTIDS", "0".into()),
        ("SLURM_JOBID", id.clone()),
        ("SLURM_JOB_CPUS_PER_NODE", condensed(&cpus)),
        ("SLURM_JOB_GID", job.owner.gid.to_string()),
        ("SLURM_JOB_ID", id),
        ("SLURM_JOB_NAME", spec.name.clone()),
        ("SLURM_JOB_NODELIST", node_list.clone()),
        ("SLURM_JOB_NUM_NODES", places.len().to_string()),
        ("SLURM_JOB_PARTITION", run.partition.clone()),
        ("SLURM_JOB_START_TIME", start_time(run).as_s().to_string()),
        ("SLURM_JOB_UID", job.owner.uid.to_string()),
        ("SLURM_JOB_USER", job.owner.user.clone()),
        ("SLURM_LOCALID", "0".into()),
        ("SLURM_NNODES", places.len().to_string()),
        ("SLURM_NODEID", position.to_string()),
        ("SLURM_NODELIST", node_list),
        ("SLURM_OOM_KILL_STEP", "0".into()),
        ("SLURM_PRIO_PROCESS", "0".into()),
        ("SLURM_PROCID", "0".into()),
        ("SLURM_SUBMIT_DIR", spec.work_dir.clone()),
        ("SLURM_TASKS_PER_NODE", condensed(&tasks)),
        address,
        address_pattern,
    ]
}

/// Returns the variables whose values the job may lack.
fn optional_variables(facts: &AllocationFacts<'_>) -> Vec<(&'static str, String)> {
    let job = facts.job;
    let spec = &job.spec;
    // The run time before a restore counts towards the limit.
    let before_restore_ms = facts.run.resumed_s.unwrap_or(0).saturating_mul(1000);
    let end = job.time_limit.end_after(TimeMs(start_time(facts.run).0.saturating_sub(before_restore_ms)));
    // As in Slurm, `SLURM_NTASKS` is set only if an option determines it, not for the default of one task on each node.
    let ntasks = spec.ntasks.or(spec.ntasks_per_node.map(|tasks| tasks.saturating_mul(facts.places.len() as u32)));
    // Beside `--ntasks-per-gpu`, the tasks of a node are only derived.
    let ntasks_per_node = if spec.ntasks_per_gpu.is_some() { None } else { spec.ntasks_per_node };
    let variables = [
        ("SLURM_JOB_ACCOUNT", spec.account.clone()),
        ("SLURM_JOB_DEPENDENCY", spec.dependency.as_ref().map(dependency::text)),
        ("SLURM_JOB_LICENSES", (!spec.licenses.is_empty()).then(|| license::text(&spec.licenses))),
        ("SLURM_JOB_QOS", Some(spec.qos.clone().unwrap_or_else(|| "normal".to_owned()))),
        ("SLURM_NTASKS_PER_GPU", spec.ntasks_per_gpu.map(|tasks| tasks.to_string())),
        ("SLURM_JOB_RESERVATION", spec.reservation.clone()),
        ("SLURM_SUBMIT_HOST", spec.submit_host.clone()),
        ("SLURM_JOB_END_TIME", end.map(|end| end.as_s().to_string())),
        ("SLURM_NTASKS", ntasks.map(|tasks| tasks.to_string())),
        ("SLURM_NPROCS", ntasks.map(|tasks| tasks.to_string())),
        ("SLURM_NTASKS_PER_NODE", ntasks_per_node.map(|tasks| tasks.to_string())),
        ("SLURM_CPUS_PER_TASK", spec.cpus_per_task.map(|cpus| cpus.to_string())),
        ("SLURM_GPUS_PER_NODE", spec.gpus_min.map(|_| spec.gpus_per_node_in(&facts.run.allocs).to_string())),
        ("SLURM_TRES_BIND", spec.tres_bind.clone()),
        ("SLURM_RESTART_COUNT", (job.restarts > 0).then(|| job.restarts.to_string())),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Returns the `SLURM_MEM_PER_*` variable for the job's memory request, or for the default if it made none. As in
/// Slurm, there is no variable for the whole memory of a node.
fn memory_variable(facts: &AllocationFacts<'_>) -> Option<(&'static str, String)> {
    let mut request = facts.job.spec.memory;
    if request == MemoryRequest::Default {
        request = match facts.partition {
            Some(partition) => partition.default_memory(facts.settings),
            None => MemoryRequest::PerCpu(facts.settings.def_mem_per_cpu?),
        };
    }
    match request {
        MemoryRequest::Default | MemoryRequest::PerNode(MemoryMib(0)) => None,
        MemoryRequest::PerNode(memory) => Some(("SLURM_MEM_PER_NODE", memory.0.to_string())),
        MemoryRequest::PerCpu(memory) => Some(("SLURM_MEM_PER_CPU", memory.0.to_string())),
        MemoryRequest::PerGpu(memory) => Some(("SLURM_MEM_PER_GPU", memory.0.to_string())),
    }
}

fn array_variables(job: &Job) -> Vec<(&'static str, String)> {
    let (Some(array), Some(task), Some(shape)) = (job.array_id(), job.array_task(), job.array_shape) else {
        return Vec::new();
    };
    vec![
        ("SLURM_ARRAY_JOB_ID", array.to_string()),
        ("SLURM_ARRAY_TASK_COUNT", shape.count.to_string()),
        ("SLURM_ARRAY_TASK_ID", task.to_string()),
        ("SLURM_ARRAY_TASK_MAX", shape.max.to_string()),
        ("SLURM_ARRAY_TASK_MIN", shape.min.to_string()),
        ("SLURM_ARRAY_TASK_STEP", shape.step.to_string()),
    ]
}

/// Returns the variables for the GPUs of the node at `position`.
///
/// Programs see only the job's own devices, numbered from 0. `SLURM_JOB_GPUS` has their numbers on the node.
fn gpu_variables(places: &[AllocatedNode<'_>], position: usize) -> Vec<(&'static str, String)> {
    let Some((node, alloc)) = places.get(position) else { return Vec::new() };
    let (positions, gpus) = gpus_of(node, alloc);
    let all_visible: Vec<u32> = (0..gpus.len() as u32).collect();
    let mut variables = masks::variables(&masks::of_job(&gpus), &all_visible);
    for (resource, name) in [(GPU, "SLURM_GPUS_ON_NODE"), (SHARD, "SLURM_SHARDS_ON_NODE")] {
        let count: u64 = alloc.gres.iter().filter(|gres| gres.name == resource).map(|gres| gres.indexes.len()).sum();
        if count > 0 {
            variables.push((name, count.to_string()));
        }
    }
    if !positions.is_empty() {
        let numbers: Vec<String> = positions.iter().map(u32::to_string).collect();
        variables.push(("SLURM_JOB_GPUS", numbers.join(",")));
    }
    // By default CUDA numbers the fastest GPU first, which would differ from our order.
    if places.iter().any(|(node, alloc)| has_mixed_gpu_models(node, alloc)) {
        variables.push(("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()));
    }
    variables
}

fn has_mixed_gpu_models(node: &Node, alloc: &NodeAlloc) -> bool {
    let (_, gpus) = gpus_of(node, alloc);
    gpus.windows(2).any(|pair| pair[0].map(|gpu| &gpu.model) != pair[1].map(|gpu| &gpu.model))
}

/// Returns the positions of the GPUs that a job uses on a node, whole or as shards, and the inventory's record of each,
/// if there is one.
pub fn gpus_of<'a>(node: &'a Node, alloc: &NodeAlloc) -> (Vec<u32>, Vec<Option<&'a Gpu>>) {
    let used = node.inventory.gpus_used(&alloc.gres);
    used.iter().map(|position| (position, node.inventory.gpus.get(position as usize))).unzip()
}

/// Returns the value of `SLURM_JOB_OVERSUBSCRIBE`.
fn sharing(spec: &JobSpec) -> &'static str {
    match (spec.exclusive, spec.exclusive_user) {
        (true, _) => "NO",
        (false, true) => "USER",
        (false, false) => "OK",
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::job::GresAlloc;
    use gpun_core::{
        Attempt, IndexSet, JobId, MemoryMib, NodeId, Shared, TimeLimit, TimeMs,
        job::{ArrayRole, ArrayShape, JobState, Owner},
        node::{Inventory, Liveness},
        spec::JobSpec,
    };

    use super::*;

    fn node(id: u32) -> Node {
        Node {
            id: NodeId(id),
            name: format!("n{id}"),
            inventory: Shared::new(Inventory { cpus: 8, ..Inventory::default() }),
            liveness: Liveness::Up,
            down: None,
            drain: None,
            since: TimeMs(0),
            silent: false,
            comment: String::new(),
            extra: String::new(),
            failing: false,
            stated: None,
            available_features: None,
            dismissed: false,
            last_busy: None,
            taken: Default::default(),
            departures: Vec::new(),
            watched_since: None,
            cached: Vec::new(),
            expected_moves: Vec::new(),
            arrivals: Vec::new(),
            reboot: None,
            fetches: Vec::new(),
        }
    }

    fn alloc(id: u32, cpus: u32, tasks: u32) -> NodeAlloc {
        let cpus = IndexSet::first_n(cpus);
        NodeAlloc { node: NodeId(id), cpus, memory: MemoryMib(100), tasks, gres: Vec::new() }
    }

    fn job(spec: JobSpec, allocs: Vec<NodeAlloc>) -> Job {
        let owner =
            Owner { uid: 7001, gid: 7001, user: "alice".into(), home: "/home/alice".into(), ..Owner::default() };
        Job {
            id: JobId(70001),
            spec: Shared::new(spec),
            owner: Shared::new(owner),
            submitted: TimeMs(1_000_000),
            state: JobState::Running,
            attempt: Attempt(1),
            time_limit: TimeLimit::Seconds(600),
            run: Some(Run::new("debug".into(), allocs, TimeMs(2_000_000))),
            ..gpun_core::testing::job()
        }
    }

    fn lines(job: &Job, user: &[u8]) -> Vec<String> {
        let run = job.run.as_ref().unwrap();
        let nodes: Vec<Node> = run.allocs.iter().map(|alloc| node(alloc.node.0)).collect();
        let places: Vec<AllocatedNode<'_>> = nodes.iter().zip(&run.allocs).collect();
        let settings = Settings::default();
        let facts = AllocationFacts {
            job,
            run,
            places: &places,
            partition: None,
            settings: &settings,
            components: &[],
            cluster_dir: "/var/lib/gpunion",
        };
        environment(&facts, user).into_iter().map(|line| String::from_utf8(line).unwrap()).collect()
    }

    #[track_caller]
    fn check(job: &Job, user: &[u8], present: &[&str], absent: &[&str]) {
        let lines = lines(job, user);
        for line in present {
            assert_eq!(lines.iter().filter(|have| have == line).count(), 1, "{line} in {lines:#?}");
        }
        for start in absent {
            assert!(!lines.iter().any(|have| have.starts_with(start)), "{start} in {lines:#?}");
        }
    }

    #[test]
    fn the_end_time_counts_the_run_time_before_a_restore() {
        let mut restored = job(JobSpec::default(), vec![alloc(5, 1, 1)]);
        restored.run.as_mut().unwrap().resumed_s = Some(20);
        check(&restored, b"", &["SLURM_JOB_START_TIME=2000", "SLURM_JOB_END_TIME=2580"], &[]);
    }

    #[test]
    fn a_plain_job() {
        check(
            &job(JobSpec { name: "x".into(), ..JobSpec::default() }, vec![alloc(5, 1, 1)]),
            b"",
            &[
                "SLURM_JOB_ID=70001",
                "SLURM_JOB_NODELIST=n5",
                "SLURM_NNODES=1",
                "SLURM_TASKS_PER_NODE=1",
                "SLURM_JOB_START_TIME=2000",
                "SLURM_JOB_END_TIME=2600",
                "SLURM_JOB_USER=alice",
                "HOME=/home/alice",
            ],
            &["SLURM_NTASKS=", "SLURM_CPUS_PER_TASK", "SLURM_RESTART_COUNT", "SLURM_ARRAY", "SLURM_MEM_PER", "CUDA_"],
        );
    }

    #[test]
    fn a_request_for_all_memory_sets_no_variable() {
        let spec = JobSpec { memory: MemoryRequest::PerNode(MemoryMib(0)), ..JobSpec::default() };
        check(&job(spec, vec![alloc(1, 1, 1)]), b"", &[], &["SLURM_MEM_PER"]);
    }

    #[test]
    fn several_nodes_are_written_in_short() {
        let spec = JobSpec { ntasks: Some(5), cpus_per_task: Some(2), nodes_min: Some(3), ..JobSpec::default() };
        check(
            &job(spec, vec![alloc(1, 4, 2), alloc(2, 4, 2), alloc(3, 2, 1)]),
            b"",
            &[
                "SLURM_JOB_NODELIST=n[1-3]",
                "SLURM_JOB_CPUS_PER_NODE=4(x2),2",
                "SLURM_TASKS_PER_NODE=2(x2),1",
                "SLURM_NTASKS=5",
                "SLURM_NPROCS=5",
                "SLURM_CPUS_PER_TASK=2",
                "SLURM_CPUS_ON_NODE=4",
            ],
            &[],
        );
    }

    #[test]
    fn tasks_that_are_not_stated_follow_from_the_allocation() {
        let range = JobSpec { nodes_min: Some(1), nodes_max: Some(3), ntasks_per_node: Some(2), ..JobSpec::default() };
        check(&job(range, vec![alloc(1, 2, 2), alloc(2, 2, 2), alloc(3, 2, 2)]), b"", &["SLURM_NTASKS=6"], &[]);
        let spare = JobSpec { mincpus: Some(4), cpus_per_task: Some(2), ..JobSpec::default() };
        check(&job(spare, vec![alloc(1, 4, 1)]), b"", &["SLURM_TASKS_PER_NODE=2"], &["SLURM_NTASKS="]);
    }

    #[test]
    fn the_users_variables_stay_and_those_of_another_allocation_go() {
        let user = b"A=1\0SLURM_SUBMIT_DIR=/from\0SLURM_JOB_ID=9\0SLURM_STEP_ID=0\0EMPTY=\0bad\0SLURM_CONF=/x\0GPUN_DIR=/y\0HOME=/other\0NL=a\nb\0\xff=1\0";
        let job = job(JobSpec::default(), vec![alloc(1, 1, 1)]);
        let utf8 = &user[..user.len() - 4];
        check(
            &job,
            utf8,
            &[
                "A=1",
                "SLURM_SUBMIT_DIR=/from",
                "HOSTNAME=n1",
                "EMPTY=",
                "SLURM_CONF=/var/lib/gpunion/slurm.conf",
                "NL=a\nb",
                "HOME=/other",
                "USER=alice",
            ],
            &["SLURM_STEP_ID", "bad", "GPUN_DIR"],
        );
        let run = job.run.as_ref().unwrap();
        let node = node(1);
        let places = [(&node, &run.allocs[0])];
        let settings = Settings::default();
        let facts = AllocationFacts {
            job: &job,
            run,
            places: &places,
            partition: None,
            settings: &settings,
            components: &[],
            cluster_dir: "/var/lib/gpunion",
        };
        assert!(environment(&facts, user).contains(&b"\xff=1".to_vec()), "what is not UTF-8 passes through");
    }

    #[test]
    fn the_tasks_per_core_and_per_socket_reach_the_script() {
        check(
            &job(JobSpec::default(), vec![alloc(1, 1, 1)]),
            b"SLURM_NTASKS_PER_CORE=1\0SLURM_NTASKS_PER_SOCKET=2\0SLURM_NTASKS=9\0SLURM_NTASKS_PER_NODE=9\0",
            &["SLURM_NTASKS_PER_CORE=1", "SLURM_NTASKS_PER_SOCKET=2"],
            &["SLURM_NTASKS=", "SLURM_NTASKS_PER_NODE"],
        );
    }

    #[test]
    fn the_clusters_commands_are_on_the_path_once() {
        let job = job(JobSpec::default(), vec![alloc(1, 1, 1)]);
        let rows = [
            ("PATH=/usr/bin:/bin", "PATH=/var/lib/gpunion/bin:/usr/bin:/bin"),
            ("PATH=/home/a/bin:/bin:/var/lib/gpunion/bin", "PATH=/home/a/bin:/var/lib/gpunion/bin:/bin"),
            ("PATH=/opt/bin", "PATH=/opt/bin:/var/lib/gpunion/bin"),
            ("PATH=/var/lib/gpunion/bin:/bin", "PATH=/var/lib/gpunion/bin:/bin"),
            ("PATH=", "PATH=/var/lib/gpunion/bin"),
        ];
        for (user, line) in rows {
            check(&job, user.as_bytes(), &[line], &[]);
        }
    }

    #[test]
    fn tasks_of_arrays_and_restarts() {
        let mut task = job(JobSpec::default(), vec![alloc(1, 1, 1)]);
        task.array = Some(ArrayRole::Task { array: JobId(70000), task: 4 });
        task.array_shape = Some(ArrayShape { count: 3, min: 2, max: 6, step: 2, max_running: Some(2) });
        task.restarts = 2;
        let present = [
            "SLURM_ARRAY_JOB_ID=70000",
            "SLURM_ARRAY_TASK_ID=4",
            "SLURM_ARRAY_TASK_COUNT=3",
            "SLURM_ARRAY_TASK_MIN=2",
            "SLURM_ARRAY_TASK_MAX=6",
            "SLURM_ARRAY_TASK_STEP=2",
            "SLURM_RESTART_COUNT=2",
        ];
        check(&task, b"", &present, &[]);
    }

    #[test]
    fn a_leader_is_told_of_all_components() {
        let named = |name: &str, tasks| JobSpec { name: name.into(), ntasks: Some(tasks), ..JobSpec::default() };
        let leader = job(named("x", 1), vec![alloc(3, 1, 1)]);
        let other = job(named("y", 2), vec![alloc(5, 1, 1), alloc(6, 1, 1)]);
        let nodes = [node(3), node(5), node(6)];
        let settings = Settings::default();
        let places = [&leader, &other].map(|job| {
            let allocs = &job.run.as_ref().unwrap().allocs;
            let of = |alloc: &NodeAlloc| nodes.iter().find(|node| node.id == alloc.node).unwrap();
            allocs.iter().map(|alloc| (of(alloc), alloc)).collect::<Vec<AllocatedNode<'_>>>()
        });
        fn facts<'a>(
            job: &'a Job,
            places: &'a [AllocatedNode<'a>],
            settings: &'a Settings,
            components: &'a [AllocationFacts<'a>],
        ) -> AllocationFacts<'a> {
            let run = job.run.as_ref().unwrap();
            AllocationFacts { job, run, places, partition: None, settings, components, cluster_dir: "/c" }
        }
        let components = [facts(&leader, &places[0], &settings, &[]), facts(&other, &places[1], &settings, &[])];
        let lines = environment(&facts(&leader, &places[0], &settings, &components), b"SLURM_HET_SIZE=9\0");
        for want in [
            "SLURM_HET_SIZE=2",
            "SLURM_JOB_NAME_HET_GROUP_1=y",
            "SLURM_JOB_NODELIST_HET_GROUP_0=n3",
            "SLURM_JOB_NODELIST_HET_GROUP_1=n[5-6]",
            "SLURM_TASKS_PER_NODE_HET_GROUP_1=1(x2)",
            "SLURM_NTASKS_PACK_GROUP_1=2",
            "SLURM_JOB_NODELIST=n3",
        ] {
            assert_eq!(lines.iter().filter(|have| *have == want.as_bytes()).count(), 1, "{want}");
        }
    }

    #[test]
    fn the_manual_page_has_every_variable() {
        let page = include_str!("../../../man/man1/sbatch.1");
        let (_, part) = page.split_once(".SS In the job").unwrap();
        let (part, _) = part.split_once(".SH ").unwrap();
        let mut place = alloc(1, 1, 1);
        place.gres = vec![GresAlloc { name: "gpu".into(), kind: None, indexes: [1].into_iter().collect() }];
        for memory in [
            MemoryRequest::PerNode(MemoryMib(1)),
            MemoryRequest::PerCpu(MemoryMib(1)),
            MemoryRequest::PerGpu(MemoryMib(1)),
        ] {
            let some = || Some("x".to_owned());
            let mut full = job(
                JobSpec {
                    memory,
                    account: some(),
                    qos: some(),
                    reservation: some(),
                    submit_host: some(),
                    tres_bind: some(),
                    ntasks: Some(1),
                    ntasks_per_node: Some(1),
                    cpus_per_task: Some(1),
                    ..JobSpec::default()
                },
                vec![place.clone()],
            );
            full.array = Some(ArrayRole::Task { array: JobId(70000), task: 4 });
            full.array_shape = Some(ArrayShape { count: 3, min: 2, max: 6, step: 2, max_running: None });
            full.restarts = 1;
            let lines = lines(&full, b"");
            assert!(lines.len() > 50, "{lines:#?}");
            for name in lines.iter().filter_map(|line| line.split('=').next()) {
                assert!(
                    part.contains(&format!("\\fB{name}\\fR")),
                    "{name}: the page is made from cli/src/man/commands.rs"
                );
            }
        }
    }

    #[test]
    fn devices_count_from_zero_inside() {
        let mut place = alloc(1, 1, 1);
        place.gres =
            vec![GresAlloc { name: "gpu".into(), kind: Some("a100".into()), indexes: [1, 3].into_iter().collect() }];
        let present = ["CUDA_VISIBLE_DEVICES=0,1", "SLURM_JOB_GPUS=1,3", "SLURM_GPUS_ON_NODE=2"];
        check(&job(JobSpec::default(), vec![place]), b"", &present, &[]);
    }

    #[test]
    fn a_dependency_keeps_its_spelling_unless_it_was_changed() {
        let spec = JobSpec { dependency: dependency::parse("7").ok(), ..JobSpec::default() };
        let job = job(spec, vec![alloc(1, 1, 1)]);
        check(&job, b"SLURM_JOB_DEPENDENCY=7\0", &["SLURM_JOB_DEPENDENCY=7"], &[]);
        check(&job, b"SLURM_JOB_DEPENDENCY=8\0", &["SLURM_JOB_DEPENDENCY=afterany:7"], &[]);
    }
}
