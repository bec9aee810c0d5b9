//! Derives a job's tasks, nodes and GPUs from one another, for `sbatch`, `salloc`, `srun` and the REST interface.
//!
//! The rules and the messages are those that Slurm 24.11 shows. `compat/tests/sizes.txt` has its recorded answers.
//!
//! If `--gres=gpu:N` and `--gpus-per-node` are both given, `--gres` holds. Unlike in Slurm, only it is listed.

use std::collections::BTreeMap;

use gpun_core::{
    gpu::SHARD,
    layout::GPU,
    spec::{GresRequest, JobSpec, MemoryRequest},
};

use crate::option::ValueError;

pub(super) const INVALID_GRES: &str = "Invalid generic resource (gres) specification";

/// The upper bound of nodes that Slurm prints for a job that has none.
const NO_NODE_LIMIT: u32 = u32::MAX - 1;

/// The kind of program that an allocation is requested for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The script of `sbatch` or the command of `salloc`, which start steps of their own.
    Script,
    /// The one step of the `srun` that requests it.
    Step,
}

/// The options that bear on a job's size and are not part of its [`JobSpec`].
#[derive(Debug, Clone, Copy)]
pub(super) struct SizeOptions {
    pub purpose: Purpose,
    /// Whether `--extra-node-info` was given.
    pub has_node_info: bool,
    /// The size of `--distribution=plane`.
    pub plane_size: Option<u32>,
}

/// Why the counts of a request do not fit together. The texts are Slurm's, even where they name the wrong option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SizeError {
    #[error("Too few processes for the requested {{plane,node}} distribution")]
    TooFewTasksForPlanes,
    #[error("Invalid GRES specification (with and without type identification)")]
    MixedTypes,
    #[error("--gpus-per-socket option requires --sockets-per-node specification")]
    SocketsMissing,
    #[error("Failed to ensure --gpus >= --gres=gpu/--gpus-per-node >= --gpus-per-socket")]
    MoreThanJobHas,
    #[error("Failed to ensure --gpus >= --gpus-per-task")]
    MoreThanNodeHas,
    #[error("Failed to validate job spec, --gpus is not multiple of --gres=gpu/--gpus-per-node")]
    JobNotMultipleOfNode,
    #[error("Failed to validate job spec, --gpus not multiple of --gpus-per-task")]
    JobNotMultipleOfTask,
    #[error("Failed to validate job spec, --gres=gpu/--gpus-per-node not multiple of --gpus-per-socket.")]
    NodeNotMultipleOfSocket,
    #[error("Failed to validate job spec, --gres=gpu/--gpus-per-node not multiple of --gpus-per-task.")]
    NodeNotMultipleOfTask,
    #[error("Failed to validate job spec, --gpus-per-socket not multiple of --gpus-per-task.")]
    SocketNotMultipleOfTask,
    #[error("Failed to validate job spec, -n/--ntasks has to be a multiple of --ntasks-per-gpu.")]
    TasksNotMultipleOfGpu,
    #[error(
        "Failed to validate job spec. Based on --gpu and --gres=gpu/--gpus-per-node required nodes ({nodes}) doesn't \
         fall between min_nodes ({min}) and max_nodes ({max}) boundaries."
    )]
    NodesDiffer { nodes: u32, min: u32, max: u32 },
    #[error(
        "Failed to validate job spec. Based on --gres=gpu/--gpus-per-node and --gpus-per-socket required number of \
         sockets differ from --sockets-per-node."
    )]
    SocketsDiffer,
    #[error(
        "Failed to validate job spec. Based on --gpus and --gpus-per-task number of requested tasks differ from \
         -n/--ntasks."
    )]
    TasksDiffer,
    #[error(
        "Failed to validate job spec. Based on --gres=gpu/--gpus-per-node and --gpus-per-task requested number of \
         tasks per node differ from --ntasks-per-node."
    )]
    TasksPerNodeDiffer,
    #[error(
        "Failed to validate job spec. --gpus-per-task or --tres-per-task used without either --gpus or -n/--ntasks is \
         not allowed."
    )]
    TasksMissing,
    #[error(
        "gres_job_state_validate: --ntasks-per-tres needs either a GRES GPU specification or a node/ntask \
         specification"
    )]
    GpusAndTasksMissing,
    #[error("Failed to validate job spec, --gpus < -N")]
    FewerGpusThanNodes,
    #[error("Requested cpus_per_tres=gres/gpu:{0} but did not request any GPU.")]
    CpusWithoutGpus(u32),
    #[error("Requested mem_per_tres=gres/gpu:{0} but did not request any GPU.")]
    MemoryWithoutGpus(u64),
}

impl From<SizeError> for ValueError {
    fn from(error: SizeError) -> Self {
        match error {
            SizeError::TooFewTasksForPlanes | SizeError::MixedTypes => Self::Plain(error.to_string()),
            _ => Self::Plain(format!("{error}\n{INVALID_GRES}")),
        }
    }
}

/// The requested counts of one type of one generic resource. 0 means that the option does not name it.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    per_job: u32,
    per_node: u32,
    per_socket: u32,
    per_task: u32,
}

/// Checks the counts in `spec` against each other, and fills in those that follow from the others.
///
/// `spec` must hold only what the options have said. The result is a warning, if `--nodes` had to be lowered.
pub(super) fn derive(spec: &mut JobSpec, options: SizeOptions) -> Result<Option<String>, SizeError> {
    let has_node_option = spec.nodes_min.is_some();
    add_gpu_for_vram(spec);
    let [empty_per_node, empty_total] = [&spec.gres, &spec.gres_total].map(|list| empty_gpu_requests(list));
    drop_empty_requests(spec);
    let resources = counts_by_type(spec)?;

    if !has_node_option && !spec.node_list.is_empty() {
        count_listed_nodes(spec);
    }
    let warning = lower_nodes_to_tasks(spec);
    let has_node_range = has_node_option && spec.nodes_min != spec.nodes_max;
    if options.purpose == Purpose::Script && !has_node_range && (spec.nodes_min.is_some() || options.has_node_info) {
        derive_tasks_from_cores(spec);
    }
    let has_exact_nodes = has_node_option && !has_node_range;
    if has_node_option && options.plane_size.is_some_and(|size| leaves_last_node_empty(spec, size)) {
        return Err(SizeError::TooFewTasksForPlanes);
    }

    // Without `--nodes`, `srun` takes `--ntasks-per-node` for all of its tasks.
    let is_single_step = options.purpose == Purpose::Step && !has_node_option && spec.ntasks_per_node.is_some();
    for counts in resources {
        counts.check_order(spec)?;
        counts.derive_nodes(spec)?;
        counts.derive_tasks(spec, has_exact_nodes || is_single_step)?;
    }
    apply_tasks_per_gpu(spec, has_exact_nodes)?;
    fit_node_range(spec)?;
    check_options_per_gpu(spec)?;
    bind_gpus(spec);
    // Overcommitted tasks share the CPUs of one task on each node.
    if spec.overcommit && spec.cpus_per_task() > 1 {
        spec.mincpus = spec.mincpus.max(spec.cpus_per_task);
    }
    // Slurm lists a request for no GPUs with the job.
    if !requests_resource(spec, GPU) {
        spec.gres.extend(empty_per_node);
        if spec.gres.iter().all(|request| request.count == 0) && spec.gres_per_task.is_empty() {
            spec.gres_total.extend(empty_total);
        }
    }
    Ok(warning)
}

/// Returns the tasks that follow from the job's GPUs, with `--ntasks-per-gpu` or with `--gpus` and `--gpus-per-task`.
pub(crate) fn tasks_for_gpus(spec: &JobSpec) -> Option<u32> {
    let total = count_gpus(&spec.gres_total);
    let tasks = match spec.ntasks_per_gpu {
        Some(each) if total > 0 => total.saturating_mul(each),
        Some(each) => count_gpus(&spec.gres).saturating_mul(spec.nodes_min()).saturating_mul(each),
        None => total.checked_div(count_gpus(&spec.gres_per_task))?,
    };
    (tasks > 0).then_some(tasks)
}

pub(crate) fn count_gpus(list: &[GresRequest]) -> u32 {
    list.iter().filter(|request| request.name == GPU).fold(0, |sum, request| sum.saturating_add(request.count))
}

fn requests_resource(spec: &JobSpec, name: &str) -> bool {
    let lists = [&spec.gres, &spec.gres_total, &spec.gres_per_task, &spec.gres_per_socket];
    lists.into_iter().flatten().any(|request| request.name == name)
}

fn set_node_count(spec: &mut JobSpec, count: u32) {
    spec.nodes_min = Some(count);
    spec.nodes_max = Some(count);
}

fn add_gpu_for_vram(spec: &mut JobSpec) {
    let has_gpus = requests_resource(spec, GPU) || requests_resource(spec, SHARD) || spec.ntasks_per_gpu.is_some();
    if spec.vram.is_some() && !has_gpus {
        spec.gres.push(GresRequest { name: GPU.to_owned(), kind: None, count: 1, bare: false });
    }
}

fn empty_gpu_requests(list: &[GresRequest]) -> Vec<GresRequest> {
    list.iter().filter(|request| request.name == GPU && request.count == 0).cloned().collect()
}

/// Removes requests such as `mps:0`, which must also be accepted by a cluster that lacks the resource.
fn drop_empty_requests(spec: &mut JobSpec) {
    for list in [&mut spec.gres, &mut spec.gres_total, &mut spec.gres_per_task, &mut spec.gres_per_socket] {
        list.retain(|request| request.count > 0);
    }
}

/// Collects what the options say about each type of each resource. Fails if one is named with and without a type.
fn counts_by_type(spec: &JobSpec) -> Result<Vec<Counts>, SizeError> {
    let lists: [(&[GresRequest], fn(&mut Counts) -> &mut u32); 4] = [
        (&spec.gres_total, |counts| &mut counts.per_job),
        (&spec.gres, |counts| &mut counts.per_node),
        (&spec.gres_per_socket, |counts| &mut counts.per_socket),
        (&spec.gres_per_task, |counts| &mut counts.per_task),
    ];
    let mut by_type: BTreeMap<(&str, Option<&str>), Counts> = BTreeMap::new();
    for (list, field) in lists {
        for request in list {
            let count = field(by_type.entry((request.name.as_str(), request.kind.as_deref())).or_default());
            *count = count.saturating_add(request.count);
        }
    }
    if by_type.keys().any(|&(name, kind)| kind.is_some() && by_type.contains_key(&(name, None))) {
        return Err(SizeError::MixedTypes);
    }
    Ok(by_type.into_values().collect())
}

/// Requests the nodes of `--nodelist`. A job whose tasks or GPUs may not fit on them can get further nodes.
pub(super) fn count_listed_nodes(spec: &mut JobSpec) {
    let listed = u32::try_from(spec.node_list.len()).unwrap_or(u32::MAX);
    let may_need_more = spec.ntasks.is_some_and(|tasks| tasks > listed) || !spec.gres_total.is_empty();
    spec.nodes_min = Some(listed);
    spec.nodes_max = if may_need_more { None } else { Some(listed) };
}

/// Lowers the nodes to `--ntasks` if that is fewer, and then returns Slurm's warning.
fn lower_nodes_to_tasks(spec: &mut JobSpec) -> Option<String> {
    let tasks = spec.ntasks?;
    let nodes = spec.nodes_min.filter(|nodes| *nodes > tasks)?;
    set_node_count(spec, tasks);
    Some(format!("can't run {tasks} processes on {nodes} nodes, setting nnodes to {tasks}"))
}

/// Sets one task for each socket, core or thread that a job states, if it says nothing about tasks.
fn derive_tasks_from_cores(spec: &mut JobSpec) {
    let factors = [spec.layout.sockets_per_node, spec.layout.cores_per_socket, spec.layout.threads_per_core];
    let has_tasks = spec.ntasks.is_some() || spec.ntasks_per_node.is_some() || tasks_for_gpus(spec).is_some();
    if !has_tasks && spec.ntasks_per_gpu.is_none() && factors.iter().any(Option::is_some) {
        spec.ntasks = Some(factors.into_iter().flatten().fold(spec.nodes_min(), u32::saturating_mul));
    }
}

/// Returns whether planes of `size` tasks use up the job's tasks before its last node.
fn leaves_last_node_empty(spec: &JobSpec, size: u32) -> bool {
    let tasks = tasks_for_gpus(spec).unwrap_or_else(|| spec.tasks());
    (spec.nodes_min() - 1).saturating_mul(size) >= tasks
}

/// Returns how many times `part` goes into `whole`, or `None` if either is absent. A remainder is `error`.
fn quotient(whole: u32, part: u32, error: SizeError) -> Result<Option<u32>, SizeError> {
    if whole == 0 || part == 0 {
        return Ok(None);
    }
    if whole.is_multiple_of(part) { Ok(Some(whole / part)) } else { Err(error) }
}

impl Counts {
    /// Refuses a part of the job that would have more than the whole.
    fn check_order(&self, spec: &JobSpec) -> Result<(), SizeError> {
        if self.per_socket > 0 && spec.layout.sockets_per_node.is_none() {
            return Err(SizeError::SocketsMissing);
        }
        let within_node = self.per_socket.max(self.per_task);
        if self.per_job > 0 && self.per_job < self.per_node.max(within_node) {
            return Err(SizeError::MoreThanJobHas);
        }
        if self.per_node > 0 && self.per_node < within_node {
            return Err(SizeError::MoreThanNodeHas);
        }
        Ok(())
    }

    /// Derives the nodes from the counts for the job and for each node, and checks the sockets of each node.
    fn derive_nodes(&self, spec: &mut JobSpec) -> Result<(), SizeError> {
        if let Some(nodes) = quotient(self.per_job, self.per_node, SizeError::JobNotMultipleOfNode)? {
            let min = spec.nodes_min();
            let max = spec.nodes_max.unwrap_or(NO_NODE_LIMIT);
            // Each node needs a task. Slurm does not check that, and its job then never starts.
            let max = max.min(spec.ntasks.unwrap_or(max));
            if !(min..=max).contains(&nodes) {
                return Err(SizeError::NodesDiffer { nodes, min, max });
            }
            set_node_count(spec, nodes);
        }
        let sockets = quotient(self.per_node, self.per_socket, SizeError::NodeNotMultipleOfSocket)?;
        if sockets.is_some() && sockets != spec.layout.sockets_per_node {
            return Err(SizeError::SocketsDiffer);
        }
        Ok(())
    }

    /// Derives the tasks of the job and of each node from the count for each task.
    fn derive_tasks(&self, spec: &mut JobSpec, has_exact_nodes: bool) -> Result<(), SizeError> {
        if self.per_task == 0 {
            return Ok(());
        }
        if let Some(tasks) = quotient(self.per_job, self.per_task, SizeError::JobNotMultipleOfTask)? {
            let is_stated = spec.ntasks.is_some() || (has_exact_nodes && spec.ntasks_per_node.is_some());
            if (is_stated && tasks != spec.tasks()) || tasks < spec.nodes_min() {
                return Err(SizeError::TasksDiffer);
            }
            spec.ntasks = Some(tasks);
        }
        // Beside `--cpus-per-task`, Slurm does not assume one task on each node.
        let has_tasks_per_node = spec.ntasks_per_node.is_some() || spec.cpus_per_task.is_none();
        if spec.ntasks.is_none() && !(has_exact_nodes && has_tasks_per_node) {
            return Err(SizeError::TasksMissing);
        }
        if let Some(tasks) = quotient(self.per_node, self.per_task, SizeError::NodeNotMultipleOfTask)?
            && *spec.ntasks_per_node.get_or_insert(tasks) != tasks
        {
            return Err(SizeError::TasksPerNodeDiffer);
        }
        quotient(self.per_socket, self.per_task, SizeError::SocketNotMultipleOfTask)?;
        spec.ntasks = Some(spec.tasks());
        Ok(())
    }
}

/// Derives from `--ntasks-per-gpu` the GPUs if none are requested, and then the tasks, which override `--ntasks`.
fn apply_tasks_per_gpu(spec: &mut JobSpec, has_exact_nodes: bool) -> Result<(), SizeError> {
    let Some(each) = spec.ntasks_per_gpu else { return Ok(()) };
    let gpus_per_node = count_gpus(&spec.gres);
    if gpus_per_node == 0 && spec.gres_total.is_empty() {
        let count = match spec.ntasks {
            Some(tasks) if tasks > each && !tasks.is_multiple_of(each) => return Err(SizeError::TasksNotMultipleOfGpu),
            Some(tasks) => tasks.div_ceil(each),
            None if has_exact_nodes => spec.nodes_min(),
            None => return Err(SizeError::GpusAndTasksMissing),
        };
        // `bare` keeps this derived request out of `TresPerJob` in listings.
        spec.gres_total = vec![GresRequest { name: GPU.to_owned(), kind: None, count, bare: true }];
        spec.ntasks.get_or_insert(count.saturating_mul(each));
    } else {
        if gpus_per_node > 0 {
            spec.ntasks_per_node = Some(gpus_per_node.saturating_mul(each));
            raise_nodes_for_tasks(spec);
        }
        spec.ntasks = tasks_for_gpus(spec);
    }
    // With one GPU on each node, the planner must not fill the first node with the tasks of the others.
    if spec.nodes_min() > 1 && count_gpus(&spec.gres_total) == spec.nodes_min() {
        spec.ntasks_per_node = Some(each);
    }
    Ok(())
}

/// Raises the fewest nodes to those that `--ntasks` needs with `--ntasks-per-node`, as far as `--nodes` allows.
fn raise_nodes_for_tasks(spec: &mut JobSpec) {
    let (Some(tasks), Some(per_node @ 1..)) = (spec.ntasks, spec.ntasks_per_node) else { return };
    let needed = tasks.div_ceil(per_node).min(spec.nodes_max.unwrap_or(u32::MAX));
    spec.nodes_min = Some(needed.max(spec.nodes_min()));
}

/// Narrows the range of nodes so that each node gets a task, and a GPU of `--gpus`.
fn fit_node_range(spec: &mut JobSpec) -> Result<(), SizeError> {
    raise_nodes_for_tasks(spec);
    let gpus = Some(count_gpus(&spec.gres_total)).filter(|gpus| *gpus > 0);
    if gpus.is_some_and(|gpus| gpus < spec.nodes_min()) {
        return Err(SizeError::FewerGpusThanNodes);
    }
    for most in [spec.ntasks, gpus].into_iter().flatten() {
        spec.nodes_max = spec.nodes_max.map(|max| max.min(most));
    }
    Ok(())
}

fn check_options_per_gpu(spec: &JobSpec) -> Result<(), SizeError> {
    if requests_resource(spec, GPU) {
        return Ok(());
    }
    match (spec.cpus_per_gpu, spec.memory) {
        (Some(cpus), _) => Err(SizeError::CpusWithoutGpus(cpus)),
        (None, MemoryRequest::PerGpu(memory)) => Err(SizeError::MemoryWithoutGpus(memory.0)),
        (None, _) => Ok(()),
    }
}

/// Binds each task to its own GPUs, unless the user has chosen a binding.
fn bind_gpus(spec: &mut JobSpec) {
    let per_task = count_gpus(&spec.gres_per_task);
    if per_task > 0 {
        spec.tres_bind.get_or_insert_with(|| format!("gres/gpu:per_task:{per_task}"));
    } else if let Some(tasks) = spec.ntasks_per_gpu {
        spec.tres_bind.get_or_insert_with(|| format!("gres/gpu:single:{tasks}"));
    }
}
