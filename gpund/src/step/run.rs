//! The entry points of the process that runs one step, `gpund-shim step`.
//!
//! The process starts the tasks through process 1 of the job's container, relays their streams to srun and back, and
//! records how the step ended. Like the job's supervisor, it outlives gpund.
//!
//! The process has one thread. `PreparedStep` creates everything that the tasks need, `RunningStep` follows the tasks,
//! and `Conversation` talks to srun. When srun does not read, the tasks' output waits in their pipes, so a slow reader
//! slows the tasks and nothing else.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use gpun_core::Digest;
use gpun_host::log::Discard as _;
use gpun_node::phase::Running;
use gpun_proto::encryption::Session;
use gpun_proto::pb::from_step::Message as ToSrun;
use gpun_proto::pb::to_step::Message as FromSrun;
use gpun_proto::pb::{FromStep, StepLaunch};
use gpun_proto::step::{BEING_SAVED, frame};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout};

use super::away::{self, SavedStep};
use super::enroot;
use super::grant::{SESSION_KEY_VARIABLE, StepGrant};
use super::handover::HandoverSocket;
use super::image_settings;
use super::line::{SrunEvent, SrunLink};
use super::own_container::OwnContainer;
use super::placed::{ContainerInit, Placement};
use super::pmi::helper;
use super::prepared::{PmixServer, PreparedStep};
use super::record::{StepEnd, StepFiles};
use super::ssh;
use super::talk::{DRAIN_WAIT, flush};
use crate::container::search_paths;
use crate::launch::attempts;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, Sys, log_line};

/// How long srun may take to send its launch request.
const LAUNCH_WAIT: Duration = Duration::from_secs(60);

/// How long a job may take to be restored, once its steps are ready.
const RESTORE_WAIT: Duration = Duration::from_secs(600);

const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running container: the job's, or the step's own.
struct Container<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    running: &'a Running,
}

/// Writes a line to the job's `shim.log`.
pub(super) fn log(message: &str) {
    log_line(&format!("gpund-shim step: {message}"));
}

/// Runs a new step of the job in `dir`, and records its end. `socket` leads to an srun that has been authenticated.
///
/// Returns an error if the step could not start.
pub fn run(dir: &JobDir, step: u32, grant: StepGrant, socket: OwnedFd) -> Result<()> {
    let files = StepFiles::new(dir.path(), step);
    let _claim = claim(&files, step)?;
    // A dump first marks the job as away, and then looks for claims. This does the reverse, so one sees the other.
    if away::is_away(dir) {
        files.remove();
        let busy = frame(&FromStep { message: Some(ToSrun::Busy(BEING_SAVED.to_owned())) });
        File::from(socket).write_all(&busy)?;
        return Ok(());
    }
    let runtime = new_runtime()?;
    let started_ms = Linux.now_ms();
    let outcome = runtime.block_on(serve_new(dir, step, grant, &files, socket));
    runtime.shutdown_background();
    if files.has_left() {
        return Ok(());
    }
    record_end(&files, &outcome, started_ms)?;
    outcome?;
    Ok(())
}

/// Continues a step of a job that is being restored, and records its end.
///
/// This starts before the tasks are restored, so that their pipes have a reader. It writes one line to standard output:
/// [`away::READY`], or the reason why the step cannot continue.
pub fn again(dir: &JobDir, step: u32) -> Result<()> {
    let files = StepFiles::new(dir.path(), step);
    let _claim = claim(&files, step)?;
    let saved = away::read(&dir.images(), step).context("cannot read the step from the checkpoint")?;
    let runtime = new_runtime()?;
    let started_ms = Linux.now_ms();
    let outcome = runtime.block_on(serve_restored(dir, step, saved, &files));
    runtime.shutdown_background();
    if let Err(error) = &outcome {
        tell_parent(&format!("{error:#}"));
    }
    if files.has_left() {
        return Ok(());
    }
    record_end(&files, &outcome, started_ms)
}

fn claim(files: &StepFiles, step: u32) -> Result<File> {
    let claim = files.claim().context("cannot write to the step's folder")?;
    let claim = claim.with_context(|| format!("step {step} has already been started"))?;
    files.mark_energy().log_err();
    Ok(claim)
}

fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Writes the step's end. A step that could not be run counts as cancelled, with exit code 1.
fn record_end(files: &StepFiles, outcome: &Result<StepEnd>, started_ms: u64) -> Result<()> {
    let end = match outcome {
        Ok(end) => StepEnd { energy_j: files.energy_j(), ..end.clone() },
        Err(_) => StepEnd { code: 1, cancelled: true, ..StepEnd::default() },
    };
    files.write_end(&end.at(started_ms, Linux.now_ms())).context("cannot record the step's end")
}

/// Writes one line for the process that started this one.
fn tell_parent(text: &str) {
    io::stdout().write_all(format!("{}\n", text.replace('\n', " ")).as_bytes()).log_err();
}

async fn serve_restored(dir: &JobDir, step: u32, saved: SavedStep, files: &StepFiles) -> Result<StepEnd> {
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let handovers = HandoverSocket::open(&files.socket()).context("cannot create the step's socket")?;
    if saved.is_connection {
        files.set_connection()?;
    }
    let mut prepared = PreparedStep::restore(dir, step, &spec, &saved)?;
    // The restore of the job waits for this line.
    tell_parent(away::READY);
    nix::unistd::dup2_stdout(File::open("/dev/null")?)?;
    let running = wait_for_restore(dir).await?;
    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    let init = ContainerInit::hold(&running).context("the job has ended")?;
    prepared.attach_restored(&init, saved.terminal).context("its terminal is gone")?;
    prepared.restore_display(&spec, &init);
    let placement = Placement::new(dir, &cgroups, &spec, step, init, saved.grant.clone());
    placement.adopt_restored(&saved, files);
    Ok(prepared.run(placement, SrunLink::again(&saved, handovers), saved.watched).await)
}

async fn wait_for_restore(dir: &JobDir) -> Result<Running> {
    let begun = Instant::now();
    loop {
        if let Ok(Some(running)) = dir.read_running() {
            return Ok(running);
        }
        if begun.elapsed() > RESTORE_WAIT || !dir.path().exists() {
            bail!("the job was not restored");
        }
        sleep(RESTORE_POLL_INTERVAL).await;
    }
}

async fn serve_new(dir: &JobDir, step: u32, grant: StepGrant, files: &StepFiles, socket: OwnedFd) -> Result<StepEnd> {
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let running = dir.read_running()?.context("the job is not running")?;
    let stream = std::os::unix::net::UnixStream::from(socket);
    stream.set_nonblocking(true)?;
    let handovers = HandoverSocket::open(&files.socket()).context("cannot create the step's socket")?;
    let mut link = SrunLink::new(UnixStream::from_std(stream)?, session_key(), handovers);

    let Ok(launch) = timeout(LAUNCH_WAIT, receive_launch(&mut link)).await else {
        bail!("srun did not say what to start");
    };
    let mut launch = launch?;
    if let Err(error) = dir.check_takes_steps() {
        return refuse(&mut link, &spec, &error).await;
    }
    if !launch.has_chosen_rlimits {
        launch.rlimits.retain(|limit| spec.hooks.propagates(limit.resource));
    }
    if !launch.ssh_key.is_empty() {
        // Process 1 starts no server after SIGTERM.
        if attempts::is_ending(dir) {
            return refuse(&mut link, &spec, &io::Error::other("the job is ending")).await;
        }
        files.set_connection()?;
        ssh::rewrite_launch(&mut launch);
    }

    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    let Some(wanted) = launch.container.take() else {
        if let Some(settings) = launch.image_settings.take()
            && let Err(error) = image_settings::apply(dir, &spec, settings, &mut launch)
        {
            return refuse(&mut link, &spec, &error).await;
        }
        if step == 0
            && let Err(error) = search_paths::warn_in_step(dir, &spec, running.init_pid, &launch.environment)
        {
            log(&format!("cannot check the step's search paths: {error}"));
        }
        enroot::add_to_path(dir, &mut launch.environment);
        let container = Container { dir, spec: &spec, running: &running };
        return run_tasks(dir, container, step, grant, launch, link, &cgroups).await;
    };
    let own = match OwnContainer::open(dir, &spec, step, &wanted, &mut launch).await {
        Ok(own) => own,
        Err(error) => return refuse(&mut link, &spec, &error).await,
    };
    let container = Container { dir: &own.dir, spec: &own.spec, running: &own.running };
    let outcome = run_tasks(dir, container, step, grant, launch, link, &cgroups).await;
    own.close().await;
    outcome
}

/// Reads the key of the first connection, which has one if it crosses a network. gpund passes it in the environment,
/// because other users can read a process's arguments.
fn session_key() -> Option<Session> {
    let key = Digest::from_hex(&std::env::var(SESSION_KEY_VARIABLE).ok()?)?;
    Session::read(&key.0)
}

async fn receive_launch(link: &mut SrunLink) -> Result<StepLaunch> {
    loop {
        match link.turn().await {
            SrunEvent::Heard(FromSrun::Launch(launch)) => return Ok(*launch),
            // A watcher or a dump that comes this early tries again.
            SrunEvent::Joined(..) | SrunEvent::JoinedAnew(..) | SrunEvent::Dumper(_) => {}
            _ => bail!("srun sent no launch request"),
        }
    }
}

/// Tells srun why the step cannot start, and returns that as an error.
async fn refuse(link: &mut SrunLink, spec: &LaunchSpec, error: &io::Error) -> Result<StepEnd> {
    let why = format!("cannot start the step on {}: {error}", spec.node_name);
    link.say(&FromStep { message: Some(ToSrun::Refused(why.clone())) });
    timeout(DRAIN_WAIT, flush(link)).await.log_err();
    bail!(why);
}

/// Runs the step's tasks in `container`. The step's files and the mark of an eviction are always in `job_dir`.
async fn run_tasks(
    job_dir: &JobDir,
    container: Container<'_>,
    step: u32,
    grant: StepGrant,
    launch: StepLaunch,
    mut link: SrunLink,
    cgroups: &Cgroups,
) -> Result<StepEnd> {
    let Container { dir, spec, running } = container;
    let init = ContainerInit::hold(running).context("the job has ended")?;
    let pmix = start_pmix(spec, &launch, cgroups).await;
    let prepared = match pmix.and_then(|pmix| PreparedStep::new(job_dir, dir, step, spec, &launch, &init, pmix)) {
        Ok(prepared) => prepared,
        Err(error) => return refuse(&mut link, spec, &error).await,
    };
    let grant = grant.on_machine(&spec.limits.cpu_numbers);
    let mut placement = Placement::new(job_dir, cgroups, spec, step, init, grant);
    let has_real_cpus = spec.limits.cpu.as_ref().is_some_and(|cpu| cpu.list.is_some());
    if has_real_cpus {
        placement.bind = launch.bind;
    }
    Ok(prepared.run(placement, link, None).await)
}

/// Starts the PMIx server in the job's cgroup, if the step asks for one.
async fn start_pmix(spec: &LaunchSpec, launch: &StepLaunch, cgroups: &Cgroups) -> io::Result<Option<PmixServer>> {
    let Some(mpi) = launch.mpi.as_ref().filter(|mpi| mpi.kind == "pmix") else { return Ok(None) };
    // The server would run on the machine, outside the job's network.
    if spec.sealed.is_some() {
        return Err(io::Error::other("a job with --workspace=sync has no PMIx: use --mpi=pmi2, or mpirun"));
    }
    let (variables, pmi) = helper::start(mpi, &spec.identity, |pid| cgroups.adopt(&Linux, &spec.cgroup(), pid)).await?;
    Ok(Some(PmixServer { variables, pmi }))
}
