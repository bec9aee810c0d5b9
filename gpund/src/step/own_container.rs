//! A container of a step's own, inside of what its job has: `srun --container-image` in a script.
//!
//! It is made and watched by a supervisor, as a job's is, in a folder below the job's. One with a name stays until the job ends, and
//! later steps of the job that name it run in it.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use gpun_init::Task;
use gpun_node::phase::Running;
use gpun_proto::pb::{StepContainer, StepLaunch};
use tokio::process::{Child, Command};

use crate::launch::folder::JobDir;
use crate::launch::spec::{Hooks, ImageRoot, InDepot, LaunchSpec, Mount, Moves, OpenMode, Root, Stdio};
use crate::sys::cgroup::Cgroups;
use crate::sys::process::hold_init;
use crate::sys::text::RawText;
use crate::sys::{Linux, Sys, tree};

/// Where a job's other containers are, below its folder.
pub const FOLDER: &str = "containers";

/// Between two looks at a container that is being made.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Most containers of a job beside its first: each has a small process of root's.
const CONTAINERS_MAX: usize = 64;

/// Longest name, in bytes: it is part of paths.
const NAME_MAX: usize = 64;

/// The container, while the step runs.
pub struct Own {
    /// Its folder.
    pub dir: JobDir,
    /// What it was made from.
    pub spec: LaunchSpec,
    /// Its process 1.
    pub running: Running,
    /// Its supervisor; `None`: it stays when the step ends.
    supervisor: Option<Child>,
}

impl Own {
    /// Makes the container, or finds it by its name, and gives the tasks its environment and folder.
    ///
    /// # Errors
    /// Why there is none, for the user.
    pub async fn open(
        job: &JobDir,
        of_job: &LaunchSpec,
        step: u32,
        wanted: &StepContainer,
        launch: &mut StepLaunch,
    ) -> io::Result<Self> {
        if of_job.sealed.is_some() {
            return Err(io::Error::other("the steps of a job with --workspace=sync run in its own image"));
        }
        let name = part(&wanted.name, step)?;
        let folder = job.path().join(FOLDER);
        DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        // Two steps may name the same container at once: one of them makes it.
        let making = File::create(folder.join("lock"))?;
        making.lock()?;
        let dir = JobDir::new(folder.join(&name));
        let mut supervisor = None;
        if !dir.shim_alive().unwrap_or(false) {
            if wanted.image.is_empty() {
                let why = format!("the job has no container named {}: give --container-image too", wanted.name);
                return Err(io::Error::other(why));
            }
            // What an earlier one left.
            tree::remove(dir.path())?;
            // The lock is no container.
            if std::fs::read_dir(&folder)?.count() > CONTAINERS_MAX {
                return Err(io::Error::other(format!("the job has {CONTAINERS_MAX} containers, and may have no more")));
            }
            Cgroups::detect(&Linux)?.make_room_below(&Linux, &of_job.cgroup())?;
            let spec = spec(of_job, &name, wanted, launch);
            JobDir::prepare(dir.path(), &spec, b"")?;
            let child = Command::from(dir.shim_command(&std::env::current_exe()?)?).spawn()?;
            supervisor = Some(child).filter(|_| wanted.name.is_empty());
        }
        drop(making);
        let running = wait_for(&dir).await?;
        let spec = dir.read_launch()?;
        // The job's user may have written anything there by now.
        let task = Task::decode(&Linux.read(&dir.run().join("task"))?)
            .map_err(|_| io::Error::other("the container's task can't be read"))?;
        // As Pyxis has it: what the image says of a variable counts, unless the step named it.
        let said = std::mem::take(&mut launch.environment);
        launch.environment = if supervisor.is_some() { task.env } else { with_own(task.env, said) };
        launch.work_dir = task.work_dir;
        Ok(Self { dir, spec, running, supervisor })
    }

    /// Ends it, unless it has a name, and waits until nothing of it is left.
    pub async fn close(mut self) {
        let Some(mut supervisor) = self.supervisor.take() else { return };
        if let Ok(init) = hold_init(&self.running) {
            let _ = init.signal(libc::SIGKILL);
        }
        let _ = supervisor.wait().await;
        let _ = tree::remove(self.dir.path());
    }
}

/// The folder's name, and the control group's.
fn part(name: &str, step: u32) -> io::Result<String> {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !plain || name.len() > NAME_MAX {
        let why =
            format!("--container-name={name}: a name is made of letters, digits, '-', '_' and '.', at most {NAME_MAX}");
        return Err(io::Error::other(why));
    }
    Ok(if name.is_empty() { format!("step_{step}") } else { format!("name_{name}") })
}

/// Whether a control group below a job's may be such a container's.
pub fn is_part(group: &str) -> bool {
    group.starts_with("step_") || group.starts_with("name_")
}

fn spec(of_job: &LaunchSpec, name: &str, wanted: &StepContainer, launch: &StepLaunch) -> LaunchSpec {
    let none = || RawText::from("/dev/null");
    let mounts = wanted.mounts.iter().map(|mount| Mount {
        source: RawText(mount.source.clone()),
        target: RawText(mount.target.clone()),
        read_only: mount.read_only,
        optional: false,
        by_user: true,
    });
    LaunchSpec {
        part: Some(name.to_owned()),
        env: launch.environment.iter().cloned().map(RawText).collect(),
        stdio: Stdio { stdin: none(), stdout: none(), stderr: none(), open_mode: OpenMode::Append },
        root: Root::Image(ImageRoot {
            path: Path::new(&wanted.image).to_owned(),
            tag: None,
            digest: None,
            read_only: wanted.read_only,
            remap_root: wanted.remap_root,
            entrypoint: false,
            mount_home: wanted.mount_home,
            work_dir: Some(wanted.work_dir.as_str()).filter(|dir| !dir.is_empty()).map(RawText::from),
            env_override: wanted.environment.clone(),
            in_depot: InDepot::read(&wanted.pinned),
        }),
        // The node's own, such as the cluster's folder, come along.
        mounts: of_job.mounts.iter().filter(|mount| !mount.by_user).cloned().chain(mounts).collect(),
        args: Vec::new(),
        hooks: Hooks::default(),
        hold: true,
        kill_wait_s: 0,
        resume: None,
        resume_before: None,
        resume_at: None,
        // No job with such a container is saved.
        moves: Moves { by_itself: true, ..Moves::default() },
        ..of_job.clone()
    }
}

/// What the image set stays; the step's own variables are new for each step.
fn with_own(image: Vec<Vec<u8>>, step: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let name = |entry: &[u8]| entry.split(|byte| *byte == b'=').next().unwrap_or_default().to_vec();
    let of_slurm = |name: &[u8]| name.starts_with(b"SLURM") || name.starts_with(b"PMI");
    let mut all: Vec<Vec<u8>> = image.into_iter().filter(|entry| !of_slurm(&name(entry))).collect();
    all.extend(step.into_iter().filter(|entry| of_slurm(&name(entry))));
    all
}

async fn wait_for(dir: &JobDir) -> io::Result<Running> {
    loop {
        if let Some(exit) = dir.read_exit()? {
            let why = exit.reason.unwrap_or_else(|| "its container has ended".to_owned());
            return Err(io::Error::other(why));
        }
        if let Some(running) = dir.read_running()? {
            return Ok(running);
        }
        if !dir.shim_alive()? && dir.read_exit()?.is_none() {
            return Err(io::Error::other("the supervisor of its container was killed"));
        }
        tokio::time::sleep(LOOK_EVERY).await;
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
            assert_eq!(part(name, 7).ok().as_deref(), right, "{name}");
        }
        assert!(part(&"x".repeat(NAME_MAX + 1), 7).is_err());
    }

    #[test]
    fn a_named_container_gets_each_steps_own_variables() {
        let list = |entries: &[&str]| entries.iter().map(|entry| entry.as_bytes().to_vec()).collect::<Vec<_>>();
        let env = with_own(list(&["PATH=/image", "SLURM_STEP_ID=1"]), list(&["PATH=/host", "SLURM_STEP_ID=2"]));
        assert_eq!(env, list(&["PATH=/image", "SLURM_STEP_ID=2"]));
    }
}
