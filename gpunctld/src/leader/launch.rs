//! All that a node needs to start one attempt: paths expanded, the environment complete.

use gpun_compat::{
    submit::environment::{Facts, Place, environment},
    text::{array, mount::Mount, pattern},
};
use gpun_core::{
    JobId, NodeId, State,
    gpu::SHARD,
    job::{GresAlloc, Job, NodeAlloc},
    layout::GPU,
    mirror::Table,
    node::{GresInventory, Inventory, Node, signature},
    run::Run,
    spec::{JobSpec, OpenMode},
};
use gpun_proto::pb;
use gpun_raft_store::{MirrorError, MirrorRead};
use thiserror::Error;

use crate::log::long;

/// Why a launch cannot be put together.
#[derive(Debug, Error)]
pub enum AssembleError {
    /// The job is not placed any more.
    #[error("job {0} is not placed")]
    NotPlaced(JobId),
    /// What the job has in the store can't be read.
    #[error("the script, environment or arguments of job {job} can't be read")]
    Blob {
        /// The job.
        job: JobId,
        /// The cause.
        #[source]
        source: MirrorError,
    },
    /// What the job has in the store is not there: a fault of this program.
    #[error("the script, environment or arguments of job {0} are missing from the store")]
    BlobMissing(JobId),
}

/// The launch of a job's current attempt on one of its nodes. The first runs the script, if there is one; the others hold a
/// container like it.
pub fn launch(
    state: &State,
    id: JobId,
    on: NodeId,
    blobs: &dyn MirrorRead,
    cluster_dir: &str,
) -> Result<pb::Launch, AssembleError> {
    let job = state.job(id).ok_or(AssembleError::NotPlaced(id))?;
    let run = job.run.as_ref().ok_or(AssembleError::NotPlaced(id))?;
    let place = |on| Some((&**state.node(on)?, run.allocs.iter().find(|alloc| alloc.node == on)?));
    let (node, alloc) = place(on).ok_or(AssembleError::NotPlaced(id))?;
    let (first, _) = run.script_node().and_then(place).ok_or(AssembleError::NotPlaced(id))?;
    let blob = |digest: gpun_core::Digest| {
        let found =
            blobs.get(Table::Blob as u8, &digest.0).map_err(|source| AssembleError::Blob { job: id, source })?;
        found.ok_or(AssembleError::BlobMissing(id))
    };
    let spec = &job.spec;
    let long = match &spec.long {
        Some(digest) => {
            let found = long::read(blobs, digest).map_err(|source| AssembleError::Blob { job: id, source })?;
            Some(found.ok_or(AssembleError::BlobMissing(id))?)
        }
        None => None,
    };
    let (args, container_mounts) = match &long {
        Some(long) => (&long.args, &long.container_mounts),
        None => (&spec.args, &spec.container_mounts),
    };
    let paths = paths(job, first);
    let own = [spec.work_dir.as_str(), folder(&paths.std_out), folder(&paths.std_err)];
    let mut mounts = mounts(container_mounts, cluster_dir, &own);
    // Only those that the job asks for.
    mounts.retain(|mount| !spec.is_sealed() || !mount.optional);
    let pinned = spec.image.as_deref().map(gpun_proto::encode).unwrap_or_default();
    let container = pb::Launch {
        job_id: id.0,
        attempt: job.attempt.0,
        user: Some(pb::User {
            uid: job.owner.uid,
            gid: job.owner.gid,
            groups: job.owner.groups.clone(),
            name: job.owner.user.clone(),
            home: job.owner.home.clone().into_bytes(),
        }),
        work_dir: spec.work_dir.clone().into_bytes(),
        umask: spec.umask.unwrap_or(0o022),
        rlimits: spec.rlimits.iter().map(|(resource, soft)| pb::Rlimit { resource: *resource, soft: *soft }).collect(),
        limits: Some(limits(node, alloc, spec, state.memory_limit(job, node, alloc))),
        image: spec.container_image.clone().map(|path| pb::Image {
            path,
            work_dir: spec.container_workdir.clone(),
            pinned,
        }),
        sealed: spec.is_sealed(),
        features: spec.features.clone(),
        mounts,
        nodes: nodes_of(state, job),
        gpu_unsavable: job.gpu_unsavable,
        session: spec.session,
        ..pb::Launch::default()
    };
    let container = if node.id == first.id { restored(state, job, container) } else { container };
    let paths_differ = paths.std_out != paths.std_err;
    let warn =
        spec.warn.map(|warn| pb::Warn { signal: warn.signal, before_s: warn.before_s, batch_only: warn.batch_only });
    if node.id != first.id || !job.has_batch_script() {
        // The job's output files belong to the script, and steps bring an environment of their own.
        let [std_in, std_out, std_err] = [(); 3].map(|()| b"/dev/null".to_vec());
        return Ok(pb::Launch { hold: true, std_in, std_out, std_err, warn, ..container });
    }
    Ok(pb::Launch {
        args: args.iter().map(|arg| arg.clone().into_bytes()).collect(),
        environment: environment_of(state, job, run, &blob(job.environment)?, cluster_dir),
        std_in: paths.std_in.into_bytes(),
        std_out: paths.std_out.into_bytes(),
        std_err: paths.std_err.into_bytes(),
        append: spec.open_mode == Some(OpenMode::Append),
        script: blob(job.script)?,
        course: course(job, node, paths_differ || spec.session),
        notices: Some(notices(job, node)),
        warn,
        ..container
    })
}

/// Of all its components.
fn nodes_of(state: &State, job: &Job) -> u32 {
    let count = |job: &Job| job.run.as_ref().map_or(0, |run| run.allocs.len() as u32);
    job.het.map_or(count(job), |het| state.components_of(het.leader).map(|job| count(job)).sum())
}

/// With the job's checkpoint, if it has one.
fn restored(state: &State, job: &Job, launch: pb::Launch) -> pb::Launch {
    let first = job.moved.as_ref().filter(|_| job.checkpoint.is_some()).and_then(|moved| state.node(moved.first_node?));
    pb::Launch {
        resume: checkpoint(job, 0),
        resume_before: checkpoint(job, 1),
        resume_is_latest: job.continues(),
        first_node: first.map(|node| node.name.clone()).unwrap_or_default(),
        ..launch
    }
}

/// The line that tells a job's user how it goes on. The standard output of a job that has lost nothing stays that of an undisturbed run.
fn course(job: &Job, node: &Node, is_always_told: bool) -> String {
    let Some(moved) = job.moved.as_ref().filter(|_| is_always_told || !job.continues()) else { return String::new() };
    let (by, outcome) =
        (signature(&node.name, &node.inventory.host_name), moved.outcome(&format!(" on {}", node.name)));
    format!("{by}: *** JOB {} AT {{time}} {outcome}: {} ***", job.id, moved.cause())
}

fn checkpoint(job: &Job, back: u32) -> Vec<u8> {
    let saved = job.checkpoint.as_ref().and_then(|last| last.back(back));
    saved.map(|saved| saved.manifest.0.to_vec()).unwrap_or_default()
}

/// All variables of a job: those of whoever submitted it, and its own.
fn environment_of(state: &State, job: &Job, run: &Run, submitted: &[u8], cluster_dir: &str) -> Vec<Vec<u8>> {
    let cluster_dir = if job.spec.is_sealed() { gpun_proto::SEALED_DIR } else { cluster_dir };
    // Known to all components, whichever of them runs a step.
    let leader = job.het.map_or(job.id, |het| het.leader);
    let places = places_of(state, run);
    let components = state.components_of(leader).filter_map(|job| Some((&**job, job.run.as_ref()?)));
    let components: Vec<_> = components.map(|(job, run)| (job, run, places_of(state, run))).collect();
    let components: Vec<Facts<'_>> = components
        .iter()
        .map(|(job, run, places)| facts(state, job, run, places.as_slice(), &[], cluster_dir))
        .collect();
    environment(&facts(state, job, run, places.as_slice(), components.as_slice(), cluster_dir), submitted)
}

/// The variables of a job's own, as its script has them, without those of whoever submitted it.
pub fn job_environment(state: &State, id: JobId, cluster_dir: &str) -> Vec<Vec<u8>> {
    let Some((job, run)) = state.job(id).and_then(|job| Some((&**job, job.run.as_ref()?))) else { return Vec::new() };
    let mut all = environment_of(state, job, run, b"", cluster_dir);
    if !job.owner.group.is_empty() {
        all.push(format!("SLURM_JOB_GROUP={}", job.owner.group).into_bytes());
    }
    all
}

fn places_of<'a>(state: &'a State, run: &'a Run) -> Vec<Place<'a>> {
    run.allocs.iter().filter_map(|alloc| Some((&**state.node(alloc.node)?, alloc))).collect()
}

fn facts<'a>(
    state: &'a State,
    job: &'a Job,
    run: &'a Run,
    places: &'a [Place<'a>],
    components: &'a [Facts<'a>],
    cluster_dir: &'a str,
) -> Facts<'a> {
    let partition = state.partition(&run.partition).map(|partition| &**partition);
    Facts { job, run, places, partition, settings: state.settings(), components, cluster_dir }
}

fn limits(node: &Node, alloc: &NodeAlloc, spec: &JobSpec, memory: gpun_core::MemoryMib) -> pb::Limits {
    pb::Limits {
        cpus: alloc.cpus.len() as u32,
        cpu_list: array::show(&alloc.cpus),
        memory_mib: memory.0,
        gres: gres_shares(&node.inventory, &alloc.gres),
        tmp_mib: spec.tmp_disk.unwrap_or_default().0,
    }
}

/// What a job has of resources with device files. Of others it may have millions, and the node has nothing to open for them.
fn gres_shares(inventory: &Inventory, taken: &[GresAlloc]) -> Vec<pb::GresShare> {
    let has_files = |gres: &&GresAlloc| {
        let same = |have: &&GresInventory| have.name == gres.name && have.kind == gres.kind;
        inventory.gres.iter().filter(same).any(|have| !have.files.is_empty())
    };
    let share = |gres: &GresAlloc| pb::GresShare { name: gres.name.clone(), positions: gres.indexes.iter().collect() };
    let shards = taken.iter().filter(|gres| gres.name == SHARD).flat_map(|gres| {
        let positions: Vec<u32> = inventory.gpus_of_shards(&gres.indexes).iter().collect();
        (!positions.is_empty()).then(|| pb::GresShare { name: GPU.to_owned(), positions })
    });
    taken.iter().filter(has_files).map(share).chain(shards).collect()
}

/// Files of the script's streams, absolute.
struct Paths {
    std_in: String,
    std_out: String,
    std_err: String,
}

fn paths(job: &Job, node: &Node) -> Paths {
    let spec = &job.spec;
    let values = pattern::Values {
        job: job.id.0,
        array_job: job.array_id().map(|id| id.0),
        array_task: job.array_task(),
        name: job.name_in_paths(),
        user: &job.owner.user,
        host: &node.name,
        node: 0,
        task: 0,
        step: "batch",
    };
    let absolute = |pattern: &str| {
        let path = pattern::expand(pattern, &values);
        if path.starts_with('/') { path } else { format!("{}/{path}", spec.work_dir.trim_end_matches('/')) }
    };
    let default = if job.array.is_some() { pattern::DEFAULT_ARRAY } else { pattern::DEFAULT };
    let std_out = absolute(spec.std_out.as_deref().unwrap_or(default));
    Paths {
        std_in: spec.std_in.as_deref().map_or_else(|| "/dev/null".to_owned(), absolute),
        std_err: spec.std_err.as_deref().map_or_else(|| std_out.clone(), absolute),
        std_out,
    }
}

/// The files of a running job's output and errors; empty for a device, and for errors that go with the output.
pub fn output_files(state: &State, job: &Job) -> [String; 2] {
    let node = job.run.as_ref().and_then(|run| state.node(run.script_node()?));
    let Some(Paths { std_out, std_err, .. }) = node.map(|node| paths(job, node)) else { return Default::default() };
    let std_err = if std_err == std_out { String::new() } else { std_err };
    [std_out, std_err].map(|path| if gpun_proto::is_device(path.as_bytes()) { String::new() } else { path })
}

/// The folder of a file.
fn folder(path: &str) -> &str {
    path.rsplit_once('/').map_or("/", |(folder, _)| if folder.is_empty() { "/" } else { folder })
}

/// `SRC:DST[:ro|rw]`, and the cluster's folder so that commands inside the job reach the controller. Folders of the job's own
/// that lie inside it come after it: it would hide them, and it can't be written to.
fn mounts(texts: &[String], cluster_dir: &str, own: &[&str]) -> Vec<pb::Mount> {
    let cluster = pb::Mount {
        target: cluster_dir.as_bytes().to_vec(),
        read_only: true,
        optional: true,
        cluster: true,
        ..pb::Mount::default()
    };
    let inside = |path: &&&str| path.strip_prefix(cluster_dir).is_some_and(|rest| rest.starts_with('/'));
    let mut own: Vec<&str> = own.iter().filter(inside).copied().collect();
    own.sort_unstable();
    own.dedup();
    let own = own.into_iter().map(|path| pb::Mount {
        source: path.as_bytes().to_vec(),
        target: path.as_bytes().to_vec(),
        read_only: false,
        optional: true,
        cluster: false,
    });
    let asked = texts.iter().map(|text| {
        let Mount { source, target, read_only } = Mount::parse(text);
        pb::Mount { source: source.into(), target: target.into(), read_only, optional: false, cluster: false }
    });
    std::iter::once(cluster).chain(own).chain(asked).collect()
}

/// Lines for the job's standard error, as Slurm words them; the node fills in `{time}`.
fn notices(job: &Job, node: &Node) -> pb::Notices {
    let by = signature(&node.name, &node.inventory.host_name);
    let line = |why: &str| format!("{by}: error: *** JOB {} ON {} CANCELLED AT {{time}}{why} ***", job.id, node.name);
    pb::Notices {
        cancelled: line(""),
        time_limit: line(" DUE TO TIME LIMIT"),
        out_of_memory: format!(
            "{by}: error: Detected 1 oom_kill event in StepId={}.batch. Some of the step tasks have been OOM Killed.",
            job.id
        ),
        requeued: line(" DUE TO JOB REQUEUE"),
        preempted: line(" DUE TO PREEMPTION"),
        node_fail: line(" DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS"),
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::IndexSet;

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
            indexes.iter().for_each(|index| gres.indexes.insert(*index));
            gres
        };
        let gres = [share("gpu", Some("a"), &[1]), share("gpu", Some("b"), &[2, 3]), share("net", None, &[0, 1])];
        let told = gres_shares(&inventory, &gres);
        assert_eq!(told, [pb::GresShare { name: "gpu".to_owned(), positions: vec![1] }]);
    }

    #[test]
    fn the_folder_of_a_file() {
        for (path, right) in [("/a/b/c", "/a/b"), ("/a", "/"), ("a", "/")] {
            assert_eq!(folder(path), right, "{path}");
        }
    }
}
