//! Runs a step in a container of its own, within its job's resources: `srun --container-image` in a script.
//!
//! A supervisor creates and watches that container as it does a job's, in a folder below the job's. A container with a
//! name stays until the job ends, and later steps of the job that give the same name run in it.

use std::fs::{DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use gpun_core::bounds::SCRIPT_MAX;
use gpun_host::log::Discard as _;
use gpun_node::phase::Running;
use gpun_proto::pb::{StepContainer, StepImageSettings, StepLaunch};
use tokio::process::{Child, Command};

use super::enroot;
use super::image_settings::{self, read_task};
use crate::container::embed::install_init;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::{DepotImage, Hooks, ImageRoot, LaunchSpec, Mount, MoveFacts, OpenMode, Root, Stdio};
use crate::sys::cgroup::Cgroups;
use crate::sys::process::hold_init;
use crate::sys::text::RawText;
use crate::sys::{Linux, tree};

/// The subfolder of a job's folder that holds its steps' containers.
pub(crate) const FOLDER: &str = JobEntry::StepContainers.name();

/// The time between two checks of a container that is being created.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The most containers that a job may have beside its first. Each costs a small process of root's.
const CONTAINERS_MAX: usize = 64;

/// The longest name of a container, in bytes. The name becomes part of paths.
const NAME_MAX: usize = 64;

/// A running container in which a step's tasks run instead of the job's.
pub(crate) struct OwnContainer {
    pub dir: JobDir,
    pub spec: LaunchSpec,
    pub running: Running,
    /// The supervisor of a container that ends with the step. `None` means that the container has a name, and stays.
    supervisor: Option<Child>,
}

impl OwnContainer {
    /// Creates the container, or finds it by its name. Sets the environment and working folder in `launch` to those
    /// that the tasks have in it. Errors are worded for the user.
    pub(crate) async fn open(
        job: &JobDir,
        job_spec: &LaunchSpec,
        step: u32,
        wanted: &StepContainer,
        launch: &mut StepLaunch,
    ) -> io::Result<Self> {
        if job_spec.sealed.is_some() {
            return Err(io::Error::other("the steps of a job with --workspace=sync run in its own image"));
        }
        let name = part_name(&wanted.name, step)?;
        let folder = job.entry(JobEntry::StepContainers);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        // Two steps may name the same container at once, and only one of them must create it.
        let creation_lock = File::create(folder.join("lock"))?;
        creation_lock.lock()?;
        let dir = JobDir::new(folder.join(&name));
        while is_being_removed(&dir) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut supervisor = None;
        let is_new = !dir.shim_alive().unwrap_or(false);
        if is_new {
            if wanted.image.is_empty() {
                let why = format!("the job has no container named {}: give --container-image too", wanted.name);
                return Err(io::Error::other(why));
            }
            make_room(&folder, &dir, job_spec)?;
            // The ranks of a training read the job's script. The job owns that file, and may have enlarged it.
            let mut script = Vec::new();
            if job_spec.training.is_some() {
                // A forged checkpoint may have brought a link or a pipe of that name.
                let file =
                    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(job.script())?;
                file.take(SCRIPT_MAX as u64).read_to_end(&mut script)?;
            }
            let mut spec = container_spec(job_spec, &name, wanted, launch);
            // The job's may be of an earlier version, which takes all processes that it sees for its own.
            spec.init = install_init(job_spec.init.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
            JobDir::prepare(dir.path(), &spec, &script)?;
            let child = Command::from(dir.shim_command(&std::env::current_exe()?)?).spawn()?;
            if wanted.name.is_empty() {
                supervisor = Some(child);
            } else {
                enroot::install(job)?;
            }
        }
        drop(creation_lock);

        let running = wait_until_running(&dir).await?;
        let spec = dir.read_launch()?;
        if is_new {
            let task = read_task(&dir)?;
            launch.environment = task.env;
            launch.work_dir = task.work_dir;
        } else {
            let mut kept_variables = wanted.environment.clone();
            if let Root::Image(image) = &spec.root {
                kept_variables.extend_from_slice(&image.env_override);
            }
            let settings = StepImageSettings { kept_variables, work_dir: wanted.work_dir.clone().into_bytes() };
            image_settings::apply(&dir, &spec, settings, launch)?;
        }
        Ok(Self { dir, spec, running, supervisor })
    }

    /// Ends the container unless it has a name, and waits until nothing of it is left.
    pub(crate) async fn close(mut self) {
        let Some(mut supervisor) = self.supervisor.take() else { return };
        if let Ok(init) = hold_init(&self.running) {
            init.signal(libc::SIGKILL).log_err();
        }
        supervisor.wait().await.log_err();
        tree::remove(self.dir.path()).log_err();
    }
}

/// Returns true if the container has ended, and its supervisor has not.
fn is_being_removed(dir: &JobDir) -> bool {
    let is_killed = matches!(dir.read_running(), Ok(Some(running)) if hold_init(&running).is_err());
    (is_killed || matches!(dir.read_exit(), Ok(Some(_)))) && dir.shim_alive().unwrap_or(false)
}

/// Removes what an earlier container left in `dir`, checks the limit, and lets the job's cgroup have children.
fn make_room(containers: &Path, dir: &JobDir, job_spec: &LaunchSpec) -> io::Result<()> {
    tree::remove(dir.path())?;
    // The count includes the lock file.
    if std::fs::read_dir(containers)?.count() > CONTAINERS_MAX {
        return Err(io::Error::other(format!("the job already has {CONTAINERS_MAX} containers, which is the limit")));
    }
    Cgroups::detect(&Linux)?.allow_limits_below(&Linux, &job_spec.cgroup())
}

/// Returns the name of the container's folder and cgroup. `name` is the user's, and may be empty.
fn part_name(name: &str, step: u32) -> io::Result<String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_plain || name.len() > NAME_MAX {
        let why = format!(
            "--container-name={name}: a name must consist of at most {NAME_MAX} letters, digits, '-', '_' and '.'"
        );
        return Err(io::Error::other(why));
    }
    Ok(if name.is_empty() { format!("step_{step}") } else { format!("name_{name}") })
}

/// Returns true if a cgroup of this name below a job's may belong to such a container.
pub(crate) fn is_part(group: &str) -> bool {
    group.starts_with("step_") || group.starts_with("name_")
}

/// Derives the container's launch from its job's.
fn container_spec(job_spec: &LaunchSpec, name: &str, wanted: &StepContainer, launch: &StepLaunch) -> LaunchSpec {
    let null = RawText::from("/dev/null");
    let mounts = wanted.mounts.iter().map(|mount| Mount {
        source: RawText(mount.source.clone()),
        target: RawText(mount.target.clone()),
        read_only: mount.read_only,
        optional: false,
        by_user: true,
    });
    LaunchSpec {
        part: Some(name.to_owned()),
        last_pid: None,
        env: launch.environment.iter().cloned().map(RawText).collect(),
        stdio: Stdio { stdin: null.clone(), stdout: null.clone(), stderr: null, open_mode: OpenMode::Append },
        root: Root::Image(ImageRoot {
            path: Path::new(&wanted.image).to_owned(),
            tag: None,
            digest: None,
            read_only: wanted.read_only,
            remap_root: wanted.remap_root,
            entrypoint: false,
            mount_home: wanted.mount_home,
            work_dir: (!wanted.work_dir.is_empty()).then(|| RawText::from(wanted.work_dir.as_str())),
            env_override: wanted.environment.clone(),
            in_depot: DepotImage::read(&wanted.pinned),
        }),
        // The node's own mounts, such as the cluster's folder, are inherited from the job.
        mounts: job_spec.mounts.iter().filter(|mount| !mount.by_user).cloned().chain(mounts).collect(),
        args: Vec::new(),
        hooks: Hooks::default(),
        hold: true,
        kill_wait_s: 0,
        resume: None,
        resume_before: None,
        resume_at: None,
        // No job with such a container is saved.
        moves: MoveFacts { by_itself: true, ..MoveFacts::default() },
        ..job_spec.clone()
    }
}

async fn wait_until_running(dir: &JobDir) -> io::Result<Running> {
    loop {
        if let Some(exit) = dir.read_exit()? {
            let why = exit.reason.unwrap_or_else(|| "its container has ended".to_owned());
            return Err(io::Error::other(why));
        }
        if let Some(running) = dir.read_running()? {
            return Ok(running);
        }
        // The end is read again, because the supervisor may have written it and exited since the first read.
        if !dir.shim_alive()? && dir.read_exit()?.is_none() {
            return Err(io::Error::other("the supervisor of its container was killed"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_in_their_folder() {
        for (name, right) in
            [("", Some("step_7")), ("torch-2.1", Some("name_torch-2.1")), ("../x", None), ("a b", None)]
        {
            assert_eq!(part_name(name, 7).ok().as_deref(), right, "{name}");
        }
        assert!(part_name(&"x".repeat(NAME_MAX + 1), 7).is_err());
    }
}
