//! A step that is a connection to the job's SSH server (ADR 0017). The server is put into a job at its first connection.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, lchown};

use gpun_init::{Order, RUN_DIR, Task, door};
use gpun_proto::pb::{StepLaunch, StepTask};

use super::placed::Init;
use super::task::{self, Place};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::to_hex;
use crate::sys::{Linux, Sys};

static PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gpun-ssh"));

fn role(name: &str) -> Vec<Vec<u8>> {
    vec![format!("{RUN_DIR}/{}", door::PROGRAM).into_bytes(), name.into()]
}

/// Makes a launch that of a connection, whatever else its client has asked for.
pub(super) fn fit(launch: &mut StepLaunch) {
    *launch = StepLaunch {
        argv: role("join"),
        work_dir: b"/".to_vec(),
        tasks: vec![StepTask { input: true, ..StepTask::default() }],
        environment: std::mem::take(&mut launch.environment),
        ssh_key: std::mem::take(&mut launch.ssh_key),
        ..StepLaunch::default()
    };
}

/// Has process 1 start the server unless it runs. That task is nobody's: it stays out of the step's group, and so outlives the step.
pub(super) fn start_server(
    (dir, spec): (&JobDir, &LaunchSpec),
    step: u32,
    launch: &StepLaunch,
    init: &Init,
    place: &mut Place,
) -> io::Result<()> {
    install(dir, spec, init)?;
    let key = format!("{}={}", door::KEY, to_hex(&launch.ssh_key)).into_bytes();
    let [stdin, stdout, stderr] = [(); 3].map(|()| b"/dev/null".to_vec());
    let env = launch.environment.iter().cloned().chain([key]).collect();
    let server = Task {
        argv: role("start"),
        env,
        work_dir: b"/".to_vec(),
        umask: spec.umask,
        stdin,
        stdout,
        stderr,
        ..Task::default()
    };
    let sequence = task::sequence(step, 1);
    place.file(&sequence.to_string(), &server.encode())?;
    crate::sys::wait_for_orders(init.pid);
    init.order(Order::Start(sequence));
    Ok(())
}

/// What is there may have come with a checkpoint, and is left as it is.
fn install(dir: &JobDir, spec: &LaunchSpec, init: &Init) -> io::Result<()> {
    let one_by_one = File::open(dir.path())?;
    one_by_one.lock()?;
    let (program, folder) = (dir.run().join(door::PROGRAM), dir.run().join(door::FOLDER));
    // A restore lets the numbers begin at 1 again.
    if File::create_new(dir.path().join("scattered")).is_ok() {
        init.scatter_pids();
    }
    if fs::symlink_metadata(&folder).is_ok() {
        return Ok(());
    }
    Linux.create(&program, PROGRAM, 0o555, spec.slot().map(|slot| slot.root()))?;
    DirBuilder::new().mode(0o700).create(&folder)?;
    lchown(&folder, Some(spec.identity.uid), Some(spec.identity.gid))
}
