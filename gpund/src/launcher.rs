//! Turns a controller's launch message into the [`LaunchSpec`] that a job's supervisor reads.
//!
//! The message is checked here and joined with this machine's settings. The node does not trust it with the machine:
//! device files come from the node's own configuration, and a sealed job loses every path of the host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use gpun_core::depot::Workspace;
use gpun_core::layout::GPU;
use gpun_core::node::{GresInventory, Inventory};
use gpun_node::agent::Key;
use gpun_node::phase::ExitKind;
use gpun_proto::pb;
use thiserror::Error;

use crate::config::MachineConfig;
use crate::container::{device, embed};
use crate::gpu::{NodeGpus, slice};
use crate::launch::folder::STREAMS;
use crate::launch::node_folders::{FolderScope, NodeFolders};
use crate::launch::project::Project;
use crate::launch::spec::{
    CheckpointTools, CpuLimit, DepotImage, Hooks, ImageRoot, JobNode, LaunchSpec, Limits, Mount, MoveFacts, OpenMode,
    Rlimit, Root, Sealed, Stdio, VaultLocation,
};
use crate::launch::training::TrainingSpec;
use crate::sys::identity::Identity;
use crate::sys::probe::{self, cpu_list};
use crate::sys::slot::Slot;
use crate::sys::text::{RawText, to_hex};

pub use crate::cgroup_names::cgroup_parent;

/// The settings of this node that go into every launch.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    pub node_name: String,
    pub cluster_dir: PathBuf,
    pub node_dir: PathBuf,
    /// The OCI runtime.
    pub runc: PathBuf,
    /// See [`LaunchSpec::direct_start`].
    pub direct_start: bool,
    /// The installed `gpun-init`.
    pub init: PathBuf,
    /// Host folders that a job without an image can write.
    pub writable: Vec<PathBuf>,
    pub folders: NodeFolders,
    /// The device files, and folders of them, that plain jobs share. See [`device::shared_with`].
    pub devices: Vec<PathBuf>,
    /// The limit of processes and threads for one job, however many CPUs it has.
    pub pids_max: u32,
    /// The kernel's limit of processes and threads for the whole machine.
    pub machine_pids: u32,
    pub cpus: u32,
    /// The share of the disk's free space that an image may take, in percent.
    pub image_percent: u32,
    /// The programs that run before and after each job.
    pub hooks: Hooks,
    /// CRIU and the vault, which checkpoints need.
    pub means: CheckpointTools,
    /// The CPUs are only stated and not real ones, so jobs are not bound to CPUs and have no quota.
    pub cpus_stated: bool,
    /// See [`gpun_core::cpus::CpuLayout::renumbered`].
    pub cpu_numbers: Vec<(u32, u32)>,
    /// The node's generic resources, as they were registered. Jobs get no device files except those listed here.
    pub gres: Vec<GresInventory>,
    /// The GPUs in `gres` that the driver reported.
    pub gpus: Arc<NodeGpus>,
    /// The node takes only sealed jobs, and those of its own accounts.
    pub apart: bool,
    /// The limit for all unpacked images and cached data together, in bytes.
    pub image_cache: Option<u64>,
}

/// The reason why a node refuses a launch.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum BadLaunch {
    #[error("the controller's launch has no {0}")]
    Missing(&'static str),
    #[error("{what} {path:?} is not an absolute path")]
    Relative { what: &'static str, path: String },
    #[error("environment entry {0:?} is not NAME=value")]
    Variable(String),
    #[error("{0} contains a NUL byte")]
    Nul(&'static str),
    #[error("this machine is apart, and takes only jobs with --workspace=sync")]
    Apart,
    /// A sealed job asks for a path of the machine.
    #[error("{0} is not in the workspace, and a job with --workspace=sync cannot reach other files")]
    Outside(String),
    /// No range of user ids is free for a sealed job.
    #[error("{0}")]
    NoSlot(String),
    /// The node's configuration has changed since the job was placed.
    #[error("this node no longer has {name} number {position}")]
    NoSuchGres {
        name: String,
        /// The position among the node's resources of this name, from 0.
        position: u32,
    },
}

impl BadLaunch {
    /// Returns whether this node is the cause, so that the job may run elsewhere, or the launch itself.
    pub fn kind(&self) -> ExitKind {
        match self {
            Self::NoSuchGres { .. } | Self::Apart | Self::NoSlot(_) => ExitKind::NodeFailed,
            Self::Outside(_) | Self::Missing(_) | Self::Relative { .. } | Self::Variable(_) | Self::Nul(_) => {
                ExitKind::LaunchFailed
            }
        }
    }
}

/// Every job may have this many processes and threads, unless `pids_max` is lower.
const PIDS_AT_LEAST: u32 = 128;

impl NodeSettings {
    /// Collects the settings of the node `name`, and installs `gpun-init` and the Python package in the node's folder.
    pub fn new(machine: &MachineConfig, cluster_dir: &Path, name: &str, inventory: &Inventory) -> anyhow::Result<Self> {
        let node_dir = cluster_dir.join("nodes").join(name);
        if let Err(error) = crate::container::training::install_package(&node_dir) {
            tracing::warn!(%error, "cannot install the Python package in the node's folder; each job gets a copy");
        }
        Ok(Self {
            node_name: name.to_owned(),
            cluster_dir: cluster_dir.to_owned(),
            init: embed::install_init(&node_dir)
                .with_context(|| format!("cannot install gpun-init in {}", node_dir.display()))?,
            runc: machine.runtime()?,
            direct_start: machine.direct_start.unwrap_or(false),
            writable: machine.shared_folders(),
            folders: machine.folders(cluster_dir),
            devices: device::shared_paths(&machine.devices, machine.folders(cluster_dir).scope),
            pids_max: machine.pids_max,
            machine_pids: probe::machine_pids(),
            cpus: inventory.cpus,
            image_percent: machine.image_percent,
            hooks: machine.hooks(),
            means: CheckpointTools { criu: machine.criu(), vault: machine.place(cluster_dir, &node_dir) },
            cpus_stated: inventory.stated && inventory.cpu_layout.is_none(),
            cpu_numbers: inventory.cpu_layout.as_ref().map(|layout| layout.renumbered.clone()).unwrap_or_default(),
            gres: inventory.gres.clone(),
            gpus: Arc::default(),
            apart: machine.apart,
            image_cache: Some((probe::disk_mib(&node_dir) << 20) / 100 * u64::from(machine.image_cache_percent)),
            node_dir,
        })
    }

    /// See [`cgroup_parent`].
    pub fn cgroup_parent(&self) -> String {
        cgroup_parent(&self.cluster_dir, &self.node_name)
    }

    /// Returns how many CPUs the helpers of jobs may use under the owner's `cap`. `None` means all of the machine's.
    pub(crate) fn helper_cpus(&self, cap: Option<u32>) -> Option<u32> {
        if self.cpus_stated || self.cpus as usize >= probe::usable_cpus() {
            return cap;
        }
        Some(cap.map_or(self.cpus, |cap| cap.min(self.cpus)))
    }

    /// Returns the folder in which the runtime keeps the state of its containers.
    pub fn runc_root(&self) -> PathBuf {
        self.node_dir.join("runc")
    }

    /// Returns the folder for files that the node's jobs share.
    pub fn share(&self) -> PathBuf {
        self.node_dir.join(crate::launch::folder::SHARE)
    }

    /// Checks a launch and returns what the supervisor must start. For a sealed job it also reserves user ids.
    pub fn spec(&self, launch: &pb::Launch) -> Result<LaunchSpec, BadLaunch> {
        if !launch.sealed {
            return if self.apart { Err(BadLaunch::Apart) } else { Ok(self.with_shared_devices(self.plain(launch)?)) };
        }
        let spec = self.without_host_paths(self.plain(launch)?)?;
        let project = project_of(launch)?;
        let job_dir = self.node_dir.join(format!("jobs/{}", Key::new(spec.job_id, spec.attempt)));
        let slot = Slot::take(&job_dir, spec.identity.uid, spec.identity.gid)
            .map_err(|error| BadLaunch::NoSlot(error.to_string()))?;
        let mut spec = self.in_slot(spec, slot);
        if let Some(sealed) = &mut spec.sealed {
            sealed.project = project;
        }
        Ok(spec)
    }

    /// Returns what the supervisor must start for a launch that the desk has admitted. Its user is one of the
    /// machine's own, so she has all her folders unless the owner has chosen otherwise.
    pub(crate) fn spec_at_desk(&self, launch: &pb::Launch) -> Result<LaunchSpec, BadLaunch> {
        let mut spec = self.with_shared_devices(self.plain(launch)?);
        if spec.folders.scope == FolderScope::Unchosen {
            spec.folders.scope = FolderScope::All;
        }
        Ok(spec)
    }

    /// Adds the devices that need no request. Those of generic resources are only for the jobs that ask for them.
    fn with_shared_devices(&self, mut spec: LaunchSpec) -> LaunchSpec {
        let reserved: Vec<&Path> = self.gres.iter().flat_map(|gres| &gres.files).map(Path::new).collect();
        spec.limits.shared_devices = device::shared_with(&spec.identity, &self.devices, &reserved);
        spec
    }

    /// Removes every path of this machine from a sealed job's launch, whatever the controller has sent. Output goes to
    /// files inside the container, and checkpoints go to the depot.
    fn without_host_paths(&self, mut spec: LaunchSpec) -> Result<LaunchSpec, BadLaunch> {
        let Root::Image(image @ ImageRoot { in_depot: Some(_), .. }) = &mut spec.root else {
            return Err(BadLaunch::Missing("image in the depot"));
        };
        image.work_dir.get_or_insert_with(|| spec.work_dir.clone());
        for mount in &spec.mounts {
            let is_in_workspace = mount.by_user && mount.source.as_path().starts_with(spec.work_dir.as_path());
            if !is_in_workspace {
                return Err(BadLaunch::Outside(mount.source.lossy()));
            }
        }

        let [stdout_name, stderr_name] = STREAMS;
        let is_joined = spec.stdio.stderr == spec.stdio.stdout;
        spec.stdio.stdout = sealed_output(&spec.stdio.stdout, stdout_name);
        spec.stdio.stderr =
            if is_joined { spec.stdio.stdout.clone() } else { sealed_output(&spec.stdio.stderr, stderr_name) };

        spec.means.vault = VaultLocation {
            at: spec.depot.to_string_lossy().into_owned(),
            job: Some((spec.job_id, spec.attempt)),
            pace: self.means.vault.pace.clone(),
            ..VaultLocation::default()
        };
        Ok(LaunchSpec {
            resume_at: None,
            hosts: Vec::new(),
            job_nodes: Vec::new(),
            folders: NodeFolders::default(),
            ..spec
        })
    }

    /// Assigns the user ids of `slot` to a sealed job. The node uses them for everything that it does as the job's
    /// user.
    pub(crate) fn in_slot(&self, mut spec: LaunchSpec, slot: Slot) -> LaunchSpec {
        let stage = self.cluster_dir.join(gpun_proto::step::SOCKET_FOLDER).join("stage");
        let gpun = std::env::current_exe().unwrap_or_default().with_file_name("gpun");
        (spec.identity.uid, spec.identity.gid) = slot.user();
        // The cluster's group ids may belong to other people on this machine.
        spec.identity.groups.clear();
        spec.means.vault.slot = Some(slot);
        LaunchSpec {
            runc_root: stage.join("runc"),
            sealed: Some(Sealed { slot, stage, gpun, offers: Vec::new(), project: Project::default() }),
            ..spec
        }
    }

    /// Converts a launch as for a job that is not sealed.
    fn plain(&self, launch: &pb::Launch) -> Result<LaunchSpec, BadLaunch> {
        let user = launch.user.as_ref().ok_or(BadLaunch::Missing("user"))?;
        check_arguments_and_environment(launch)?;
        let stderr = if launch.std_err.is_empty() { &launch.std_out } else { &launch.std_err };
        let gpus = launch.limits.iter().flat_map(|limits| &limits.gres).filter(|share| share.name == GPU);
        let work_dir = absolute("the working folder", &launch.work_dir)?;
        let mut env: Vec<RawText> = launch.environment.iter().cloned().map(RawText).collect();
        let wanted = launch.training.as_ref();
        let training = wanted.map(|wanted| TrainingSpec::new(wanted, work_dir.as_path(), &mut env));
        Ok(LaunchSpec {
            training,
            gpus: self.gpus.for_launch(gpus.flat_map(|share| share.positions.iter().copied()), launch.gpu_unsavable),
            job_id: launch.job_id,
            attempt: launch.attempt,
            node_name: self.node_name.clone(),
            identity: Identity {
                uid: user.uid,
                gid: user.gid,
                groups: user.groups.clone(),
                user_name: user.name.clone(),
                home: RawText(user.home.clone()),
            },
            work_dir,
            args: launch.args.iter().cloned().map(RawText).collect(),
            env,
            stdio: Stdio {
                stdin: absolute("standard input", &launch.std_in)?,
                stdout: absolute("standard output", &launch.std_out)?,
                stderr: absolute("standard error", stderr)?,
                open_mode: if launch.append { OpenMode::Append } else { OpenMode::Truncate },
            },
            umask: launch.umask & 0o777,
            rlimits: launch.rlimits.iter().filter_map(|limit| Rlimit::new(limit.resource, limit.soft)).collect(),
            limits: self.limits(&launch.limits.clone().unwrap_or_default())?,
            root: self.root(launch.image.as_ref())?,
            folders: self.folders.clone(),
            mounts: launch.mounts.iter().map(|mount| self.mount(mount)).collect::<Result<_, _>>()?,
            cgroup_parent: self.cgroup_parent(),
            runc: self.runc.clone(),
            direct_start: self.direct_start,
            last_pid: None,
            runc_root: self.runc_root(),
            share: self.share(),
            init: self.init.clone(),
            depot: self.cluster_dir.join(gpun_proto::DEPOT_SOCKET),
            sealed: None,
            hold: launch.hold,
            // The daemon sets this and `by_itself` from the desired document.
            kill_wait_s: 0,
            part: None,
            hooks: self.hooks.clone(),
            means: self.means.clone(),
            resume: checkpoint_name(&launch.resume),
            resume_before: checkpoint_name(&launch.resume_before),
            resume_at: launch.resume_at.parse().ok(),
            is_of_lab: launch.is_of_lab,
            moves: MoveFacts {
                notice: launch.course.clone(),
                is_latest: launch.resume_is_latest,
                keeps_newer: launch.keeps_newer,
                nodes: launch.nodes,
                by_itself: false,
                first_node: launch.first_node.clone(),
                session: launch.session,
                can_stay_whole: true,
                earlier_runs_ms: (launch.earlier_runs_until_ms > 0)
                    .then_some((launch.earlier_runs_from_ms, launch.earlier_runs_until_ms)),
                watches_writes: launch.watches_writes,
                prefers_signal: launch.prefers_signal,
                may_start_again: launch.may_start_again,
                spare: checkpoint_name(&launch.spare).map(|manifest| (manifest, launch.spare_until_ms)),
                source_wait_s: (launch.source_wait_s > 0).then_some(launch.source_wait_s),
            },
            job_nodes: launch
                .job_nodes
                .iter()
                .cloned()
                .map(|pb::JobNode { name, job_id, aliases }| JobNode { name, job_id, aliases })
                .collect(),
            hosts: launch
                .hosts
                .iter()
                .filter_map(|host| Some((host.name.clone(), host.address.parse().ok()?)))
                .collect(),
        })
    }

    fn limits(&self, limits: &pb::Limits) -> Result<Limits, BadLaunch> {
        let mut list = None;
        let mut cpu_numbers = Vec::new();
        if !limits.cpu_list.is_empty() && !self.cpus_stated {
            let cpus = cpu_list::parse(&limits.cpu_list).ok_or(BadLaunch::Missing("valid list of CPUs"))?;
            cpu_numbers = self.cpu_numbers.iter().copied().filter(|(cpu, _)| cpus.contains(*cpu)).collect();
            list = Some(cpu_list::for_kernel(&cpus, &cpu_numbers));
        }
        let mut devices = Vec::new();
        for share in &limits.gres {
            for position in &share.positions {
                devices.extend(self.device_file(&share.name, *position)?);
            }
        }
        Ok(Limits {
            may_profile: false,
            cpu: (limits.cpus > 0).then_some(CpuLimit { count: limits.cpus, quota: !self.cpus_stated, list }),
            cpu_numbers,
            memory_mib: (limits.memory_mib > 0).then_some(limits.memory_mib),
            gpu_slices: slice::of_launch(&self.gpus.found, limits),
            pids_max: Some(self.pids_of_job(limits.cpus)),
            devices,
            shared_devices: Vec::new(),
            tmp_mib: limits.tmp_mib,
            image_cache: self.image_cache,
            disk_max: None,
            image_percent: Some(self.image_percent),
        })
    }

    /// Returns the limit of processes and threads for a job with this many CPUs.
    ///
    /// A quarter of the machine's limit always stays free, so that a job that forks without end cannot keep other jobs
    /// or this node from starting a process.
    fn pids_of_job(&self, cpus: u32) -> u32 {
        // Nodes of one cluster may share a machine.
        let nodes = std::fs::read_dir(self.cluster_dir.join("nodes")).map_or(1, |nodes| nodes.count().max(1) as u64);
        let share =
            u64::from(self.machine_pids) * 3 / 4 * u64::from(cpus.max(1)) / (u64::from(self.cpus.max(1)) * nodes);
        self.pids_max.min(u32::try_from(share).unwrap_or(u32::MAX).max(PIDS_AT_LEAST))
    }

    /// Returns the device file of one generic resource, or `None` if it has no file.
    fn device_file(&self, name: &str, position: u32) -> Result<Option<PathBuf>, BadLaunch> {
        let mut left = position;
        for gres in self.gres.iter().filter(|gres| gres.name == name) {
            match left.checked_sub(gres.count) {
                Some(rest) => left = rest,
                None => return Ok(gres.files.get(left as usize).map(PathBuf::from)),
            }
        }
        Err(BadLaunch::NoSuchGres { name: name.to_owned(), position })
    }

    fn root(&self, image: Option<&pb::Image>) -> Result<Root, BadLaunch> {
        let Some(image) = image else {
            let writable = self.writable.iter().filter(|path| path.is_dir()).cloned().collect();
            return Ok(Root::Host { writable });
        };
        let in_depot = DepotImage::read(&image.pinned);
        let path = match in_depot {
            Some(_) => image.path.as_str().into(),
            None => absolute("the container image", image.path.as_bytes())?,
        };
        Ok(Root::Image(ImageRoot {
            path: path.as_path().to_owned(),
            tag: None,
            digest: None,
            read_only: false,
            remap_root: image.remap_root,
            entrypoint: false,
            mount_home: false,
            work_dir: image.work_dir.as_ref().map(|dir| absolute("the working folder", dir.as_bytes())).transpose()?,
            env_override: Vec::new(),
            in_depot,
        }))
    }

    fn mount(&self, mount: &pb::Mount) -> Result<Mount, BadLaunch> {
        // The cluster's folder is the only mount that the controller adds itself. All others are the user's,
        // and are checked as such.
        let source = if mount.cluster { self.cluster_dir.as_os_str().as_encoded_bytes() } else { &mount.source };
        let source = absolute("a mount's source", source)?;
        let target = absolute("a mount's target", &mount.target)?;
        let read_only = mount.read_only || mount.cluster;
        Ok(Mount { source, target, read_only, optional: mount.optional, by_user: !mount.cluster })
    }
}

/// Returns a sealed job's data folders and environment.
fn project_of(launch: &pb::Launch) -> Result<Project, BadLaunch> {
    if launch.workspace.is_empty() {
        return Ok(Project::default());
    }
    let workspace: Workspace =
        gpun_proto::decode(&launch.workspace).map_err(|_| BadLaunch::Missing("valid workspace"))?;
    let work_dir = String::from_utf8_lossy(&launch.work_dir);
    workspace.check_folders(&work_dir).map_err(|_| BadLaunch::Missing("valid list of data folders"))?;
    Ok(Project::of(&workspace))
}

/// Returns where a sealed job writes the stream `name`. A request for any device becomes `/dev/null`.
fn sealed_output(requested: &RawText, name: &str) -> RawText {
    if gpun_proto::is_device(&requested.0) {
        return "/dev/null".into();
    }
    RawText::from(format!("{}/{name}", gpun_init::RUN_DIR))
}

fn checkpoint_name(digest: &[u8]) -> Option<String> {
    if digest.is_empty() { None } else { Some(to_hex(digest)) }
}

fn check_arguments_and_environment(launch: &pb::Launch) -> Result<(), BadLaunch> {
    for argument in &launch.args {
        refuse_nul("an argument", argument)?;
    }
    for entry in &launch.environment {
        refuse_nul("the environment", entry)?;
    }
    for entry in &launch.environment {
        let name_length = entry.iter().position(|byte| *byte == b'=').unwrap_or(0);
        if name_length == 0 {
            return Err(BadLaunch::Variable(String::from_utf8_lossy(entry).into_owned()));
        }
    }
    Ok(())
}

fn refuse_nul(what: &'static str, text: &[u8]) -> Result<(), BadLaunch> {
    if text.contains(&0) { Err(BadLaunch::Nul(what)) } else { Ok(()) }
}

fn absolute(what: &'static str, path: &[u8]) -> Result<RawText, BadLaunch> {
    refuse_nul(what, path)?;
    let text = RawText(path.to_vec());
    if Path::is_absolute(text.as_path()) { Ok(text) } else { Err(BadLaunch::Relative { what, path: text.lossy() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(cpus_stated: bool) -> NodeSettings {
        NodeSettings {
            node_name: "n1".into(),
            cluster_dir: "/srv/c1".into(),
            node_dir: "/srv/c1/nodes/n1".into(),
            runc: "/usr/sbin/runc".into(),
            direct_start: true,
            init: "/srv/c1/nodes/n1/gpun-init-0".into(),
            writable: vec!["/".into(), "/not/here".into()],
            pids_max: 5000,
            machine_pids: 32_768,
            cpus: 8,
            image_percent: 50,
            hooks: Hooks::default(),
            means: CheckpointTools::default(),
            cpus_stated,
            cpu_numbers: Vec::new(),
            devices: Vec::new(),
            folders: NodeFolders::default(),
            gres: ["gpu:a:2:/dev/a0,/dev/a1", "net:100", "gpu:none:1", "gpu:b:1:/dev/b0"]
                .map(|text| crate::sys::probe::gres(text).unwrap())
                .to_vec(),
            gpus: Default::default(),
            apart: false,
            image_cache: None,
        }
    }

    fn launch() -> pb::Launch {
        pb::Launch {
            job_id: 7,
            attempt: 2,
            user: Some(pb::User { uid: 5, gid: 6, groups: vec![6, 9], name: "u".into(), home: b"/home/u".to_vec() }),
            work_dir: b"/w".to_vec(),
            args: vec![b"a".to_vec(), b"\xff".to_vec()],
            environment: vec![b"A=b".to_vec(), b"E=".to_vec()],
            std_in: b"/dev/null".to_vec(),
            std_out: b"/w/o".to_vec(),
            umask: 0o22,
            rlimits: vec![pb::Rlimit { resource: 7, soft: 64 }, pb::Rlimit { resource: 99, soft: 1 }],
            limits: Some(pb::Limits {
                cpus: 2,
                cpu_list: "0-1".into(),
                memory_mib: 50,
                tmp_mib: 9,
                ..pb::Limits::default()
            }),
            ..pb::Launch::default()
        }
    }

    #[test]
    fn a_launch_becomes_a_spec() {
        let spec = site(false).spec(&launch()).unwrap();
        assert_eq!((spec.job_id, spec.attempt, spec.container_id().as_str()), (7, 2, "job_7.2"));
        assert_eq!(spec.stdio.stderr, RawText::from("/w/o"), "as standard output where none is named");
        assert_eq!(spec.rlimits, [Rlimit { name: "NOFILE".into(), soft: 64 }]);
        assert_eq!(spec.limits.cpu, Some(CpuLimit { count: 2, quota: true, list: Some("0-1".into()) }));
        assert_eq!((spec.limits.memory_mib, spec.limits.pids_max, spec.limits.tmp_mib), (Some(50), Some(5000), 9));
        assert_eq!(spec.root, Root::Host { writable: vec!["/".into()] });
        let stated = site(true).spec(&launch()).unwrap();
        assert_eq!(stated.limits.cpu, Some(CpuLimit { count: 2, quota: false, list: None }));
    }

    #[test]
    fn a_job_is_bound_by_the_kernels_numbers() {
        let site = NodeSettings { cpu_numbers: vec![(1, 32), (3, 33)], ..site(false) };
        let limits = |list: &str| site.limits(&pb::Limits { cpus: 2, cpu_list: list.into(), ..pb::Limits::default() });
        let bound = limits("0-1").unwrap();
        assert_eq!(bound.cpu_numbers, [(1, 32)]);
        assert_eq!(bound.cpu.unwrap().list.as_deref(), Some("0,32"));
        assert!(limits("0-x").is_err());
    }

    #[test]
    fn the_machines_file_says_whether_it_is_apart_and_who_starts_its_jobs() {
        let cluster = tempfile::tempdir().unwrap();
        let rows = [("", false, false), ("direct_start = true", false, true), ("apart = true", true, false)];
        for (text, is_apart, starts_directly) in rows {
            let site =
                NodeSettings::new(&toml::from_str(text).unwrap(), cluster.path(), "n1", &Inventory::default()).unwrap();
            assert_eq!((site.spec(&launch()) == Err(BadLaunch::Apart), site.direct_start), (is_apart, starts_directly));
        }
    }

    #[test]
    fn all_jobs_together_leave_process_numbers_to_others() {
        // CPUs of the job and the node, processes of the machine, most of the job
        let rows = [
            (1, 8, 32_768, 3072),
            (2, 8, 32_768, 5000),
            (0, 8, 32_768, 3072),
            (1, 1000, 32_768, PIDS_AT_LEAST),
            (1, 8, 4_194_304, 5000),
            (u32::MAX, 1, u32::MAX, 5000),
        ];
        for (cpus, of_node, machine_pids, most) in rows {
            let site = NodeSettings { cpus: of_node, machine_pids, ..site(false) };
            assert_eq!(site.pids_of_job(cpus), most, "{cpus} of {of_node}");
        }
        let shared = tempfile::tempdir().unwrap();
        for node in ["n1", "n2", "n3"] {
            std::fs::create_dir_all(shared.path().join("nodes").join(node)).unwrap();
        }
        assert_eq!(
            NodeSettings { cluster_dir: shared.path().into(), ..site(false) }.pids_of_job(1),
            1024,
            "nodes on one machine"
        );
    }

    #[test]
    fn devices_are_those_of_the_nodes_own_configuration() {
        type Row<'a> = (&'a [(&'a str, &'a [u32])], Result<&'a [&'a str], &'a str>);
        let rows: [Row<'_>; 7] = [
            (&[], Ok(&[])),
            (&[("gpu", &[1])], Ok(&["/dev/a1"])),
            (&[("gpu", &[0]), ("gpu", &[3])], Ok(&["/dev/a0", "/dev/b0"])),
            (&[("gpu", &[2]), ("net", &[99])], Ok(&[])),
            (&[("gpu", &[4])], Err("no longer has gpu number 4")),
            (&[("net", &[100])], Err("no longer has net number 100")),
            (&[("/dev/mem", &[0])], Err("no longer has /dev/mem number 0")),
        ];
        for (shares, right) in rows {
            let mut launch = launch();
            let share = |(name, at): &(&str, &[u32])| pb::GresShare { name: (*name).into(), positions: at.to_vec() };
            launch.limits.as_mut().unwrap().gres = shares.iter().map(share).collect();
            match (site(false).spec(&launch), right) {
                (Ok(spec), Ok(files)) => {
                    assert_eq!(spec.limits.devices, files.iter().map(PathBuf::from).collect::<Vec<_>>(), "{shares:?}");
                }
                (Err(error), Err(words)) => {
                    assert!(error.to_string().contains(words), "{error}");
                    assert_eq!(error.kind(), ExitKind::NodeFailed);
                }
                (result, _) => panic!("{result:?} for {shares:?}"),
            }
        }
    }

    #[test]
    fn the_cgroup_parent_differs_by_cluster_and_node() {
        let one = site(false);
        let other = NodeSettings { cluster_dir: "/srv/c2".into(), ..site(false) };
        let node = NodeSettings { node_name: "n/2".into(), ..site(false) };
        assert!(one.cgroup_parent().starts_with("/gpun_") && one.cgroup_parent().ends_with("_n1"));
        assert_ne!(one.cgroup_parent(), other.cgroup_parent());
        assert_eq!(node.cgroup_parent().matches('/').count(), 1);
    }

    #[test]
    fn only_the_clusters_own_folder_goes_unchecked() {
        let mount = |source: &str, cluster| pb::Mount {
            source: source.into(),
            target: "/c".into(),
            optional: true,
            cluster,
            ..pb::Mount::default()
        };
        let mounts = vec![mount("/srv/c1", false), mount("", true), mount("/etc", true)];
        let spec = site(false).spec(&pb::Launch { mounts, ..launch() }).unwrap();
        let made = spec.mounts.iter().map(|one| (one.source.as_path().to_owned(), one.read_only, one.by_user));
        let ours = || (PathBuf::from("/srv/c1"), true, false);
        assert_eq!(made.collect::<Vec<_>>(), [("/srv/c1".into(), false, true), ours(), ours()]);
    }

    #[test]
    fn an_unsound_launch_is_refused_in_words() {
        type Row<'a> = (fn(&mut pb::Launch), &'a str);
        let rows: [Row<'_>; 7] = [
            (|l| l.user = None, "no user"),
            (|l| l.work_dir = b"w".to_vec(), "the working folder \"w\" is not an absolute path"),
            (|l| l.std_out = Vec::new(), "standard output \"\" is not"),
            (|l| l.environment.push(b"=x".to_vec()), "\"=x\" is not NAME=value"),
            (|l| l.environment.push(b"PLAIN".to_vec()), "PLAIN"),
            (|l| l.args.push(b"a\0b".to_vec()), "an argument contains a NUL"),
            (|l| l.image = Some(pb::Image { path: "i.tar".into(), ..pb::Image::default() }), "the container image"),
        ];
        for (spoil, words) in rows {
            let mut launch = launch();
            spoil(&mut launch);
            let error = site(false).spec(&launch).unwrap_err();
            assert!(error.to_string().contains(words), "{error}");
            assert_eq!(error.kind(), ExitKind::LaunchFailed, "{error}");
        }
    }

    #[test]
    fn a_machine_that_is_apart_runs_only_what_has_nothing_of_it() {
        let site = NodeSettings { apart: true, ..site(false) };
        assert_eq!(site.spec(&launch()), Err(BadLaunch::Apart));
        let digest = gpun_core::Digest([1; 32]);
        let pinned = gpun_core::depot::PinnedImage {
            digest,
            bytes: 1,
            architectures: vec![],
            is_sent: false,
            is_there: true,
            cuda: None,
        };
        let image = pb::Image { path: "ubuntu".into(), pinned: gpun_proto::encode(&pinned), ..pb::Image::default() };
        let sealed = pb::Launch { sealed: true, image: Some(image), std_err: b"/etc/passwd".to_vec(), ..launch() };
        let mount = |source: &str, cluster| pb::Mount {
            source: source.into(),
            target: "/m".into(),
            cluster,
            ..pb::Mount::default()
        };
        let wrong = [
            pb::Launch { image: None, ..sealed.clone() },
            pb::Launch { image: Some(pb::Image { path: "/".into(), ..pb::Image::default() }), ..sealed.clone() },
            pb::Launch { mounts: vec![mount("/home", false)], ..sealed.clone() },
            pb::Launch { mounts: vec![mount("", true)], work_dir: b"/srv".to_vec(), ..sealed.clone() },
        ];
        for launch in wrong {
            assert_eq!(site.spec(&launch).unwrap_err().kind(), ExitKind::LaunchFailed);
        }
        let slot = Slot { first: 1 << 30, uid: 0, gid: 0 };
        let spec = site.in_slot(site.without_host_paths(site.plain(&sealed).unwrap()).unwrap(), slot);
        assert_eq!((spec.identity.uid, spec.identity.gid, spec.identity.groups.len()), (1 << 30, 1 << 30, 0));
        assert_eq!([spec.stdio.stdout.lossy(), spec.stdio.stderr.lossy()], ["/.gpun/stdout", "/.gpun/stderr"]);
    }
}
