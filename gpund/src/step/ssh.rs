//! A step that is a connection to the job's SSH server (ADR 0017). The first connection installs the server in the job.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, lchown};

use gpun_init::{ACTIVATED_VARIABLE, Order, RUN_DIR, Task, ssh_files};
use gpun_proto::pb::{StepLaunch, StepTask};

use super::image_settings::read_task;
use super::placed::ContainerInit;
use super::task::{self, PipeFolder};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::to_hex;
use crate::sys::{Linux, Sys};

static PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gpun-ssh"));

/// Returns the command line that runs the SSH program in a mode, `start` or `join`.
fn command_line(mode: &str) -> Vec<Vec<u8>> {
    vec![format!("{RUN_DIR}/{}", ssh_files::PROGRAM).into_bytes(), mode.into()]
}

/// Turns a launch into one task that joins the SSH server. Only the client's environment and key are kept.
pub(super) fn rewrite_launch(launch: &mut StepLaunch) {
    *launch = StepLaunch {
        argv: command_line("join"),
        work_dir: b"/".to_vec(),
        tasks: vec![StepTask { input: true, ..StepTask::default() }],
        environment: std::mem::take(&mut launch.environment),
        ssh_key: std::mem::take(&mut launch.ssh_key),
        ..StepLaunch::default()
    };
}

/// Has process 1 start the server, unless it runs already. That task stays out of the step's cgroup, and so outlives
/// the step.
pub(super) fn start_server(
    dir: &JobDir,
    spec: &LaunchSpec,
    step: u32,
    launch: &StepLaunch,
    init: &ContainerInit,
    folder: &mut PipeFolder,
) -> io::Result<()> {
    install(dir, spec)?;
    let key = format!("{}={}", ssh_files::KEY, to_hex(&launch.ssh_key)).into_bytes();
    let mut env = launch.environment.clone();
    env.retain(|entry| !entry.starts_with(format!("{ACTIVATED_VARIABLE}=").as_bytes()));
    let mut prolog = Vec::new();
    if spec.has_conda_environment() {
        // The environment's scripts must start from the job's variables, and the server then keeps their changes.
        env = task::merge_environments(&env, &read_task(dir)?.env);
        prolog = spec.task_with_hooks().prolog;
    }
    env.push(key);
    let server = Task {
        argv: command_line("start"),
        env,
        prolog,
        work_dir: b"/".to_vec(),
        umask: spec.umask,
        stdin: b"/dev/null".to_vec(),
        stdout: b"/dev/null".to_vec(),
        stderr: b"/dev/null".to_vec(),
        ..Task::default()
    };
    // The connection's own task has index 0.
    let sequence = task::sequence(step, 1);
    folder.file(&sequence.to_string(), &server.encode())?;
    crate::sys::wait_for_orders(init.pid);
    init.order(Order::Start(sequence));
    Ok(())
}

/// Puts the server's program and folder into the job. Existing ones may have come with a checkpoint, and are kept.
fn install(dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    // Two connections may arrive at once, each in a process of its own.
    let install_lock = File::open(dir.path())?;
    install_lock.lock()?;
    let program = dir.run().join(ssh_files::PROGRAM);
    let folder = dir.run().join(ssh_files::FOLDER);
    if fs::symlink_metadata(&folder).is_ok() {
        return Ok(());
    }
    Linux.create(&program, PROGRAM, 0o555, spec.slot().map(|slot| slot.root()))?;
    DirBuilder::new().mode(0o700).create(&folder)?;
    lchown(&folder, Some(spec.identity.uid), Some(spec.identity.gid))
}
