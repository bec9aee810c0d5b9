//! Assembles a launch: everything that a node needs to start one attempt of a job.
//!
//! The node knows nothing of the cluster's state, so paths are expanded and the environment is completed here.

use gpun_compat::{
    submit::environment::{AllocatedNode, AllocationFacts, environment_on_node, hook_variables},
    submit::streams::{NULL_DEVICE, StreamPaths, appends_output, stream_paths},
    text::{array, hostlist, jobid::shown_id, mount::Mount},
    why::{
        machines::long_wait,
        own_files::restart_line,
        training::{how_to_continue, protection_line},
    },
};
use gpun_core::{
    Digest, JobId, MemoryMib, NodeId, State,
    gpu::SHARD,
    job::{GresAlloc, Job, NodeAlloc},
    layout::GPU,
    long_parts::LongParts,
    mirror::Table,
    moves::{Course, MOVE_IS_LIKELY_CAUSE, Move, RestartRisk},
    node::{Inventory, Node, signature},
    run::Run,
};
use gpun_proto::pb;
use gpun_raft_store::{MirrorError, MirrorRead};
use thiserror::Error;

use super::volatile::NodeHealth;
use crate::log::long_parts;

/// The reason why a launch cannot be assembled.
#[derive(Debug, Error)]
pub(crate) enum AssembleError {
    #[error("job {0} is not placed")]
    NotPlaced(JobId),
    #[error("cannot read the script, environment or arguments of job {job}")]
    Blob {
        job: JobId,
        #[source]
        source: MirrorError,
    },
    /// The store lacks a blob that the state refers to, which is a bug in this program.
    #[error("the script, environment or arguments of job {0} are missing from the store")]
    BlobMissing(JobId),
}

/// Returns the launch of a job's current attempt on one of its nodes.
///
/// The job's first node runs the script, if there is one. The other nodes only hold a container of the same kind, in
/// which steps can run.
pub(crate) fn assemble(
    state: &State,
    id: JobId,
    node_id: NodeId,
    blobs: &dyn MirrorRead,
    cluster_dir: &str,
) -> Result<pb::Launch, AssembleError> {
    let job = state.job(id).ok_or(AssembleError::NotPlaced(id))?;
    let run = job.run.as_ref().ok_or(AssembleError::NotPlaced(id))?;
    let (node, alloc) = place_on(state, run, node_id).ok_or(AssembleError::NotPlaced(id))?;
    let first_id = run.script_node().ok_or(AssembleError::NotPlaced(id))?;
    let (first_node, _) = place_on(state, run, first_id).ok_or(AssembleError::NotPlaced(id))?;
    let is_first_node = node.id == first_node.id;

    let spec = &job.spec;
    let long_parts = read_long_parts(blobs, job)?;
    let (args, requested_mounts) = match &long_parts {
        Some(parts) => (&parts.args, &parts.container_mounts),
        None => (&spec.args, &spec.container_mounts),
    };
    let paths = stream_paths(job, first_node);
    let job_folders = [spec.work_dir.as_str(), parent_folder(&paths.std_out), parent_folder(&paths.std_err)];
    let mut mounts = mounts(requested_mounts, cluster_dir, &job_folders);
    if spec.is_sealed() {
        // A sealed job gets only the mounts that it asks for.
        mounts.retain(|mount| !mount.optional);
    }

    let mut container = container_launch(state, job, node, alloc, mounts);
    let places = places_of(state, run);
    let position = places.iter().position(|(other, _)| other.id == node.id).unwrap_or(0);
    container.hook_variables = hook_variables(&facts(state, job, run, &places, &[], cluster_dir), (node, alloc));
    if job.has_batch_script() {
        let streams = [("STDIN", &paths.std_in), ("STDOUT", &paths.std_out), ("STDERR", &paths.std_err)];
        container.hook_variables.extend(streams.map(|(stream, path)| format!("SLURM_JOB_{stream}={path}")));
    }
    if is_first_node {
        add_checkpoint(&mut container, state, job);
    }
    if !is_first_node || !job.has_batch_script() {
        // Every rank of a training reads the script, to learn which of its arguments come from the node or the clock.
        if container.training.is_some() && job.has_batch_script() {
            container.script = read_blob(blobs, id, job.script)?;
        }
        // Steps bring an environment of their own. This one is for the programs that `ssh` starts.
        let leader = state.job(job.leader_id()).unwrap_or(job);
        if leader.has_batch_script() {
            let submitted = read_blob(blobs, id, leader.environment)?;
            container.environment = script_environment(state, job, run, position, &submitted, cluster_dir);
        } else if !is_first_node {
            container.environment = script_environment(state, job, run, position, b"", cluster_dir);
        }
        // The job's output files belong to the script.
        return Ok(pb::Launch {
            hold: true,
            std_in: NULL_DEVICE.into(),
            std_out: NULL_DEVICE.into(),
            std_err: NULL_DEVICE.into(),
            ..container
        });
    }
    let mut course = protection_notice(state, job, node).unwrap_or_else(|| course_line(job, node, &places, &paths));
    if let Some(warning) = folder_warning(state, job) {
        let separator = if course.is_empty() { "" } else { "\n" };
        course = format!("{course}{separator}gpun: job {}: warning: {warning}", shown_id(job));
    }
    let restart_risk = state.restart_risk(job);
    let (earlier_runs_from, earlier_runs_until) = job.times_of_earlier_runs().unwrap_or_default();
    Ok(pb::Launch {
        args: args.iter().map(|arg| arg.clone().into_bytes()).collect(),
        environment: script_environment(
            state,
            job,
            run,
            position,
            &read_blob(blobs, id, job.environment)?,
            cluster_dir,
        ),
        std_in: paths.std_in.into_bytes(),
        std_out: paths.std_out.into_bytes(),
        std_err: paths.std_err.into_bytes(),
        append: appends_output(job),
        script: read_blob(blobs, id, job.script)?,
        course,
        notices: Some(notices(job, node)),
        earlier_runs_from_ms: earlier_runs_from.0,
        earlier_runs_until_ms: earlier_runs_until.0,
        watches_writes: job.spec.protection().total_s > 0,
        prefers_signal: restart_risk == RestartRisk::Likely,
        may_start_again: restart_risk >= RestartRisk::Possible,
        ..container
    })
}

/// Returns the nodes of all of a job's components, with the other names by which its `ssh` may call them.
pub(super) fn job_nodes(state: &State, id: JobId, health_of: impl Fn(NodeId) -> NodeHealth) -> Vec<pb::JobNode> {
    let Some(job) = state.job(id) else { return Vec::new() };
    let others = state.components_of(job.leader_id()).filter(|other| other.id != id);
    let mut nodes = Vec::new();
    for component in std::iter::once(job).chain(others) {
        for (node, _) in component.run.iter().flat_map(|run| places_of(state, run)) {
            let mut aliases = vec![node.inventory.host_name.clone()];
            let health = health_of(node.id);
            aliases.extend(health.steps_at.map(|address| address.ip().to_canonical().to_string()));
            aliases.extend(health.greeting.iter().flat_map(|said| said.addresses.iter()).map(ToString::to_string));
            nodes.push(pb::JobNode { name: node.name.clone(), job_id: component.id.0, aliases });
        }
    }
    nodes
}

/// Returns a node and the run's allocation on it.
fn place_on<'a>(state: &'a State, run: &'a Run, node_id: NodeId) -> Option<AllocatedNode<'a>> {
    let node = state.node(node_id)?;
    let alloc = run.allocs.iter().find(|alloc| alloc.node == node_id)?;
    Some((node, alloc))
}

fn read_blob(blobs: &dyn MirrorRead, job: JobId, digest: Digest) -> Result<Vec<u8>, AssembleError> {
    let bytes = blobs.get(Table::Blob as u8, &digest.0).map_err(|source| AssembleError::Blob { job, source })?;
    bytes.ok_or(AssembleError::BlobMissing(job))
}

/// Reads the parts of a job's request that are kept outside the state. Returns `None` if the job has no such parts.
fn read_long_parts(blobs: &dyn MirrorRead, job: &Job) -> Result<Option<LongParts>, AssembleError> {
    let Some(digest) = &job.spec.long else { return Ok(None) };
    match long_parts::read(blobs, digest) {
        Ok(Some(parts)) => Ok(Some(parts)),
        Ok(None) => Err(AssembleError::BlobMissing(job.id)),
        Err(source) => Err(AssembleError::Blob { job: job.id, source }),
    }
}

/// Returns the part of a launch that describes the container, which every node of the job needs.
fn container_launch(state: &State, job: &Job, node: &Node, alloc: &NodeAlloc, mounts: Vec<pb::Mount>) -> pb::Launch {
    let spec = &job.spec;
    let pinned = spec.image.as_deref().map(gpun_proto::encode).unwrap_or_default();
    let image = spec.container_image.clone().map(|path| pb::Image {
        path,
        work_dir: spec.container_workdir.clone(),
        pinned,
        remap_root: spec.container_remap_root,
    });
    let warn =
        spec.warn.map(|warn| pb::Warn { signal: warn.signal, before_s: warn.before_s, batch_only: warn.batch_only });
    let origin = spec.desk.as_deref().filter(|_| !spec.is_sealed());
    let rlimits = spec.rlimits.iter().filter(|(resource, _)| spec.propagates(*resource));
    pb::Launch {
        job_id: job.id.0,
        attempt: job.attempt.0,
        permit: origin.and_then(|origin| origin.permit).map(|id| id.0.to_vec()).unwrap_or_default(),
        array_task: origin.and_then(|_| job.array_task()),
        user: Some(pb::User {
            uid: origin.map_or(job.owner.uid, |origin| origin.account.uid),
            gid: job.owner.gid,
            groups: job.owner.groups.clone(),
            name: job.login_name().to_owned(),
            home: job.owner.home.clone().into_bytes(),
        }),
        work_dir: spec.work_dir.clone().into_bytes(),
        umask: spec.umask.unwrap_or(0o022),
        rlimits: rlimits.map(|(resource, soft)| pb::Rlimit { resource: *resource, soft: *soft }).collect(),
        has_chosen_rlimits: spec.propagate.is_some(),
        limits: Some(limits(node, alloc, job, state.memory_limit(job, node, alloc))),
        image,
        sealed: spec.is_sealed(),
        workspace: spec.workspace.as_deref().map(gpun_proto::encode).unwrap_or_default(),
        features: spec.features.clone(),
        mounts,
        nodes: total_node_count(state, job),
        gpu_unsavable: job.gpu_unsavable,
        session: spec.session,
        is_of_lab: node.inventory.lab.as_deref().is_some_and(|lab| state.is_of_lab(job, lab)),
        warn,
        training: training_launch(state, job),
        ..pb::Launch::default()
    }
}

fn training_launch(state: &State, job: &Job) -> Option<pb::Training> {
    let training = job.training.as_ref()?;
    Some(pb::Training {
        seed: training.seed,
        job_id: job.training_origin().0,
        is_best: job.spec.protection().best,
        is_taken_over: job.spec.resume.is_some(),
        has_saves: training.has_saves,
        // With several nodes, the fit may run on another one this time.
        awaits_fit: training.was_interrupted && total_node_count(state, job) == 1,
        awaited_fit: training.saved_fit.map(|fit| fit.0),
    })
}

/// Returns the number of a job's nodes, summed over all components if the job is heterogeneous.
fn total_node_count(state: &State, job: &Job) -> u32 {
    match job.het {
        Some(het) => state.components_of(het.leader).map(|component| node_count(component)).sum(),
        None => node_count(job),
    }
}

fn node_count(job: &Job) -> u32 {
    job.run.as_ref().map_or(0, |run| run.allocs.len() as u32)
}

/// Tells the node to restore the job from its checkpoint, if it has one, and in which format to store new ones.
fn add_checkpoint(launch: &mut pb::Launch, state: &State, job: &Job) {
    launch.resume = checkpoint_manifest(job, 0);
    launch.resume_before = checkpoint_manifest(job, 1);
    launch.resume_is_latest = job.continues();
    launch.keeps_newer = job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.undone().is_some());
    launch.cuts_memory = true;
    launch.source_wait_s = job.wait_for_source_s().unwrap_or(0);
    if let Some(spare) = job.spare() {
        launch.spare = spare.checkpoint.manifest.0.to_vec();
        launch.spare_until_ms = spare.until.0;
    }
    // Restored processes still believe that they are on the node where they first started, so its name is needed.
    if job.checkpoint.is_some()
        && let Some(moved) = &job.moved
        && let Some(first_id) = moved.first_node
        && let Some(first_node) = state.node(first_id)
    {
        launch.first_node = first_node.name.clone();
    }
}

/// Returns the manifest's digest of the checkpoint `steps_back` before the latest, or no bytes if that is not kept.
fn checkpoint_manifest(job: &Job, steps_back: u32) -> Vec<u8> {
    let saved = job.checkpoint.as_ref().and_then(|latest| latest.back(steps_back));
    saved.map(|saved| saved.manifest.0.to_vec()).unwrap_or_default()
}

/// Returns the warning for a job that has been placed on a node without its folder, in any of its components.
pub(crate) fn folder_warning(state: &State, job: &Job) -> Option<String> {
    let others = state.components_of(job.leader_id()).filter(|other| other.id != job.id);
    std::iter::once(job).chain(others.map(|other| &**other)).find_map(|component| {
        let places = places_of(state, component.run.as_ref()?);
        let warning = state.folder_warning(&component.spec, places.into_iter().map(|(node, _)| node))?;
        Some(gpun_compat::text::printable::printable(&warning).to_string())
    })
}

/// Returns the first line of a job with `best`, at its first start.
///
/// The output of a plain job that has only its partition's default must stay what it is under Slurm.
fn protection_notice(state: &State, job: &Job, node: &Node) -> Option<String> {
    let is_wanted = job.spec.checkpoint.is_some() || job.spec.is_sealed();
    let is_due = job.spec.protection().best && is_wanted && job.restarts == 0;
    is_due.then(|| format!("gpun: job {}: {}", shown_id(job), protection_line(state, job, node)))
}

/// Returns the line that tells the user how a moved job continues, or an empty string if there is nothing to tell.
///
/// The standard output of a batch job that has lost nothing must stay that of an undisturbed run. Such a job gets the
/// line only if its errors go to another file, or if it has waited long.
fn course_line(job: &Job, node: &Node, places: &[AllocatedNode<'_>], paths: &StreamPaths) -> String {
    let Some(moved) = &job.moved else { return String::new() };
    let wait = long_wait(job);
    if job.continues() && paths.std_out == paths.std_err && !job.spec.session && wait.is_none() {
        return String::new();
    }
    let signature = signature(&node.name, &node.inventory.host_name);
    let nodes = hostlist::compress(places.iter().map(|(node, _)| node.name.as_str()));
    let outcome = moved.outcome(&format!(" on {nodes}")) + &wait.unwrap_or_default();
    let line = format!("{signature}: *** JOB {} AT {{time}} {outcome}: {} ***", job.id, cause_of(moved));
    match restart_line(job) {
        Some(restart) => format!("{line}\ngpun: job {}: {restart}", shown_id(job)),
        None => line,
    }
}

/// Returns the cause of a move. For a training that starts again, a failed save replaces the node's explanation, which
/// is about the job's memory.
fn cause_of(moved: &Move) -> String {
    match moved.training.as_ref().and_then(|training| training.describe_failure()) {
        Some(failure) if moved.course == Course::StartsAgain => format!("{}: {failure}", moved.why),
        _ => moved.cause(),
    }
}

/// Returns the environment of a job's script: the `submitted` variables and those that describe the job.
fn script_environment(
    state: &State,
    job: &Job,
    run: &Run,
    node_position: usize,
    submitted: &[u8],
    cluster_dir: &str,
) -> Vec<Vec<u8>> {
    let cluster_dir = if job.spec.is_sealed() { gpun_proto::SEALED_DIR } else { cluster_dir };
    // Every component gets the variables of all components, because any of them may run a step.
    let mut components = Vec::new();
    for component in state.components_of(job.leader_id()) {
        if let Some(run) = &component.run {
            components.push((component, run, places_of(state, run)));
        }
    }
    let component_facts: Vec<AllocationFacts<'_>> =
        components.iter().map(|(job, run, places)| facts(state, job, run, places, &[], cluster_dir)).collect();
    let places = places_of(state, run);
    environment_on_node(&facts(state, job, run, &places, &component_facts, cluster_dir), node_position, submitted)
}

/// Returns the variables that describe a job, as its script has them, without those that were submitted with it.
pub(crate) fn job_environment(state: &State, id: JobId, cluster_dir: &str) -> Vec<Vec<u8>> {
    let Some(job) = state.job(id) else { return Vec::new() };
    let Some(run) = &job.run else { return Vec::new() };
    let mut variables = script_environment(state, job, run, 0, b"", cluster_dir);
    if !job.owner.group.is_empty() {
        variables.push(format!("SLURM_JOB_GROUP={}", job.owner.group).into_bytes());
    }
    variables
}

fn places_of<'a>(state: &'a State, run: &'a Run) -> Vec<AllocatedNode<'a>> {
    run.allocs.iter().filter_map(|alloc| Some((&**state.node(alloc.node)?, alloc))).collect()
}

fn facts<'a>(
    state: &'a State,
    job: &'a Job,
    run: &'a Run,
    places: &'a [AllocatedNode<'a>],
    components: &'a [AllocationFacts<'a>],
    cluster_dir: &'a str,
) -> AllocationFacts<'a> {
    let partition = state.partition(&run.partition).map(|partition| &**partition);
    AllocationFacts { job, run, places, partition, settings: state.settings(), components, cluster_dir }
}

fn limits(node: &Node, alloc: &NodeAlloc, job: &Job, memory: MemoryMib) -> pb::Limits {
    let slices = job.run.iter().flat_map(|run| &run.slices).filter(|slice| slice.node == node.id);
    pb::Limits {
        cpus: alloc.cpus.len() as u32,
        cpu_list: array::show(&alloc.cpus),
        memory_mib: memory.0,
        gres: gres_shares(&node.inventory, &alloc.gres),
        tmp_mib: job.spec.tmp_disk.unwrap_or_default().0,
        gpu_slices: slices.map(|slice| pb::GpuSlice { position: slice.gpu, memory_mib: slice.memory.0 }).collect(),
    }
}

/// Returns a job's share of the generic resources that have device files, followed by the GPUs behind its shards.
///
/// Other resources are left out: a job may have millions of them, and the node has nothing to open for them.
fn gres_shares(inventory: &Inventory, allocated: &[GresAlloc]) -> Vec<pb::GresShare> {
    let mut shares = Vec::new();
    for gres in allocated {
        if has_device_files(inventory, gres) {
            shares.push(pb::GresShare { name: gres.name.clone(), positions: gres.indexes.iter().collect() });
        }
    }
    for shards in allocated.iter().filter(|gres| gres.name == SHARD) {
        let positions: Vec<u32> = inventory.gpus_of_shards(&shards.indexes).iter().collect();
        if !positions.is_empty() {
            shares.push(pb::GresShare { name: GPU.to_owned(), positions });
        }
    }
    shares
}

fn has_device_files(inventory: &Inventory, gres: &GresAlloc) -> bool {
    inventory.gres.iter().any(|offer| offer.name == gres.name && offer.kind == gres.kind && !offer.files.is_empty())
}

fn parent_folder(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) | None => "/",
        Some((folder, _)) => folder,
    }
}

/// Returns a job's mounts in the order in which the node must make them.
///
/// The cluster's folder comes first, so that commands inside the job reach the controller. It is read-only and would
/// hide any of `job_folders` that is inside it, so those are mounted over it. The `requested` mounts, each written as
/// `SRC:DST[:ro|rw]`, come last.
fn mounts(requested: &[String], cluster_dir: &str, job_folders: &[&str]) -> Vec<pb::Mount> {
    let mut mounts = vec![pb::Mount {
        target: cluster_dir.as_bytes().to_vec(),
        read_only: true,
        optional: true,
        cluster: true,
        ..pb::Mount::default()
    }];
    let mut hidden: Vec<&str> = job_folders.iter().copied().filter(|path| is_inside(path, cluster_dir)).collect();
    hidden.sort_unstable();
    hidden.dedup();
    for path in hidden {
        mounts.push(pb::Mount {
            source: path.as_bytes().to_vec(),
            target: path.as_bytes().to_vec(),
            read_only: false,
            optional: true,
            cluster: false,
        });
    }
    for text in requested {
        let Mount { source, target, read_only } = Mount::parse(text);
        mounts.push(pb::Mount {
            source: source.into(),
            target: target.into(),
            read_only,
            optional: false,
            cluster: false,
        });
    }
    mounts
}

fn is_inside(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
}

/// Returns the lines that the node may write to the job's standard error, in Slurm's words. The node fills in `{time}`.
fn notices(job: &Job, node: &Node) -> pb::Notices {
    let signature = signature(&node.name, &node.inventory.host_name);
    let cancelled = format!("{signature}: error: *** JOB {} ON {} CANCELLED AT {{time}}", job.id, node.name);
    let is_script_node = job.run.as_ref().is_some_and(|run| run.script_node() == Some(node.id));
    let taken_back = if is_script_node && job.has_batch_script() {
        format!("{cancelled} DUE TO AN OWNER TAKING A MACHINE BACK, SEE `gpun why {}` ***", job.id)
    } else {
        String::new()
    };
    let has_training = job.spec.saves_training();
    let broken_by_move = if job.has_batch_script() && job.checkpoint.is_some() {
        format!("{signature}: *** JOB {} AT {{time}} failed soon after its restore: {MOVE_IS_LIKELY_CAUSE} ***", job.id)
    } else {
        String::new()
    };
    pb::Notices {
        taken_back,
        broken_by_move,
        resumable: if has_training {
            format!("gpun: job {}: its {}", shown_id(job), how_to_continue(job))
        } else {
            String::new()
        },
        deadline: format!("{cancelled} DUE TO DEADLINE ***"),
        cancelled: format!("{cancelled} ***"),
        time_limit: format!("{cancelled} DUE TO TIME LIMIT ***"),
        out_of_memory: format!(
            "{signature}: error: Detected 1 oom_kill event in StepId={}.batch. Some of the step tasks have been OOM \
             Killed.",
            job.id
        ),
        requeued: format!("{cancelled} DUE TO JOB REQUEUE ***"),
        preempted: format!("{cancelled} DUE TO PREEMPTION ***"),
        over_budget: format!("{cancelled} DUE TO SPENT BUDGET, SEE `gpun why {}` ***", job.id),
        node_fail: format!("{cancelled} DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS ***"),
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{IndexSet, node::GresInventory};

    use super::*;

    #[test]
    fn folders_inside_the_clusters_are_not_hidden_by_it() {
        let own = ["/c/work", "/c/work", "/home/a", "/c", "/cluster/x"];
        let shown: Vec<String> = mounts(&["/data:/mnt:ro".to_owned()], "/c", &own)
            .iter()
            .map(|mount| {
                let way = if mount.read_only { "ro" } else { "rw" };
                format!("{} {} {way}", String::from_utf8_lossy(&mount.source), String::from_utf8_lossy(&mount.target))
            })
            .collect();
        assert_eq!(shown, [" /c ro", "/c/work /c/work rw", "/data /mnt ro"]);
    }

    #[test]
    fn a_node_is_told_the_positions_of_what_has_files() {
        let have = |name: &str, kind: Option<&str>, files: &[&str]| GresInventory {
            name: name.to_owned(),
            kind: kind.map(str::to_owned),
            count: 2,
            files: files.iter().map(|file| (*file).to_owned()).collect(),
        };
        let inventory = Inventory {
            gres: vec![
                have("gpu", Some("a"), &["/dev/a0", "/dev/a1"]),
                have("gpu", Some("b"), &[]),
                have("net", None, &[]),
            ],
            ..Inventory::default()
        };
        let share = |name: &str, kind: Option<&str>, indexes: &[u32]| {
            let mut gres = GresAlloc { name: name.to_owned(), kind: kind.map(str::to_owned), indexes: IndexSet::new() };
            for index in indexes {
                gres.indexes.insert(*index);
            }
            gres
        };
        let gres = [share("gpu", Some("a"), &[1]), share("gpu", Some("b"), &[2, 3]), share("net", None, &[0, 1])];
        let told = gres_shares(&inventory, &gres);
        assert_eq!(told, [pb::GresShare { name: "gpu".to_owned(), positions: vec![1] }]);
    }

    #[test]
    fn a_failed_save_of_a_training_is_named_as_the_cause_of_its_loss() {
        let plain = Move { why: "taken back".to_owned(), detail: "of memory".to_owned(), ..Move::default() };
        assert_eq!(cause_of(&plain), "taken back: of memory");
        let why_unsaved = Some("no space".to_owned());
        let training = Some(gpun_core::training::MovedTraining { why_unsaved, ..Default::default() });
        assert_eq!(cause_of(&Move { training, ..plain }), "taken back: the last save of its training failed: no space");
    }

    #[test]
    fn the_folder_of_a_file() {
        for (path, expected) in [("/a/b/c", "/a/b"), ("/a", "/"), ("a", "/")] {
            assert_eq!(parent_folder(path), expected, "{path}");
        }
    }
}
