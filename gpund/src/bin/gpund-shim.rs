//! The per-job supervisor: parent of one container, outlives gpund.
//!
//! Started by [`gpund::jobdir::JobDir::shim_command`] with the job's folder as its argument, its lock as standard input
//! and its listening socket as standard output.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use gpun_node::phase::ExitKind;
use gpund::cgroup::Cgroups;
use gpund::jobdir::JobDir;
use gpund::leave;
use gpund::step::{away, run};
use gpund::supervise::{self, Supervisor};
use gpund::sys::{self, Linux};
use nix::sys::resource::{Resource, setrlimit};

/// The most memory that unpacking an image may take, in bytes.
const UNPACK_MEMORY: u64 = 2 << 30;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("gpund-shim: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let mut args = std::env::args_os().skip(1);
    match std::env::args_os().nth(1) {
        Some(first) if first == "step" => return run_step(args.nth(1), args.next(), args.next()),
        Some(first) if first == "pmix" => return Ok(gpund::step::pmi::helper::run()?),
        Some(first) if first == "gpu" => {
            let what = args.nth(1).unwrap_or_default();
            return Ok(gpund::gpu::run(&what.to_string_lossy(), args.next().unwrap_or_default().as_ref())?);
        }
        Some(first) if first == "unpack" => return unpack(args.nth(1)),
        Some(first) if first == "dump" => {
            return of_job(args, |dir, within_s| leave::dump(dir, Duration::from_secs(within_s), false).map(drop));
        }
        Some(first) if first == "keep" => {
            return of_job(args, |dir, within_s| leave::keep(dir, Duration::from_secs(within_s)));
        }
        Some(first) if first == "save" => return of_job(args, leave::save),
        Some(first) if first == "steps" => {
            return of_job(args, |dir, _| away::start_again(dir, &leave::image_folder(dir)));
        }
        Some(first) if first == "step-again" => {
            sys::become_session_leader();
            return of_job(args, |dir, step| run::again(dir, step as u32).map_err(std::io::Error::other));
        }
        Some(first) if first == "fetch" => return of_job(args, |dir, _| leave::fetch(dir)),
        Some(first) if first == "restore" => {
            let (code, error) = leave::restore(&JobDir::new(args.nth(1).unwrap_or_default()), args);
            eprintln!("{error}");
            std::process::exit(code)
        }
        _ => {}
    }
    let (Some(path), None) = (args.next(), args.next()) else {
        bail!("usage: gpund-shim JOB_FOLDER, started by gpund")
    };
    let dir = JobDir::new(path);
    if dir.lock()?.is_some() {
        bail!("{} is not locked: start it as gpund does", dir.path().display());
    }
    let (listener, log_start) = inherited()?;
    sys::become_session_leader();
    sys::become_subreaper()?;
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let children = sys::child_signal_fd()?;
    let spec = dir.read_launch().context("cannot read launch.json")?;
    dir.reserve_exit().context("cannot reserve room for exit.json")?;
    let system = Linux;
    let cgroups = Cgroups::detect(&system).context("cannot read the mounted cgroups")?;
    if let Err(e) = cgroups.leave_service(&system, &spec.cgroup_parent) {
        // Stopping gpund's service may then stop this job; that is no reason not to run it.
        eprintln!("gpund-shim: cannot leave the service's cgroup: {e}");
    }
    let mut supervisor = Supervisor::new(&system, dir.clone(), spec, cgroups);
    supervise::run(&mut supervisor, &listener, &children, log_start)?;
    supervise::remove_socket(&system, &dir)?;
    Ok(())
}

/// `gpund-shim step JOB_FOLDER STEP GRANT`, with srun's connection as standard input.
fn run_step(folder: Option<OsString>, step: Option<OsString>, grant: Option<OsString>) -> Result<()> {
    let step = step.and_then(|step| step.into_string().ok()).and_then(|step| step.parse().ok());
    let grant = grant.and_then(|grant| serde_json::from_str(&grant.to_string_lossy()).ok());
    let (Some(folder), Some(step), Some(grant)) = (folder, step, grant) else {
        bail!("usage: gpund-shim step JOB_FOLDER STEP GRANT, started by gpund")
    };
    sys::become_session_leader();
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let dir = JobDir::new(folder);
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    if let Err(e) = cgroups.leave_service(&Linux, &spec.cgroup_parent) {
        eprintln!("gpund-shim: cannot leave the service's cgroup: {e}");
    }
    let socket: OwnedFd = std::io::stdin().as_fd().try_clone_to_owned()?;
    gpund::step::run::run(&dir, step, grant, socket)
}

/// `gpund-shim dump|keep|save|fetch|steps|step-again JOB_FOLDER [NUMBER]`, children of the job's supervisor.
fn of_job(args: impl Iterator<Item = OsString>, work: impl Fn(&JobDir, u64) -> std::io::Result<()>) -> Result<()> {
    let mut args = args.skip(1);
    let Some(folder) = args.next() else {
        bail!("usage: gpund-shim dump|save|fetch JOB_FOLDER, started by gpund-shim")
    };
    let number = args.next().and_then(|number| number.to_str()?.parse().ok()).unwrap_or(0);
    // The last line is what the job's user reads.
    work(&JobDir::new(folder), number).map_err(Into::into)
}

/// `gpund-shim unpack JOB_FOLDER`, a child of the job's supervisor.
fn unpack(folder: Option<OsString>) -> Result<()> {
    let Some(folder) = folder else { bail!("usage: gpund-shim unpack JOB_FOLDER, started by gpund-shim") };
    // Some headers of an archive are read as a whole, however long they are.
    setrlimit(Resource::RLIMIT_AS, UNPACK_MEMORY, UNPACK_MEMORY)?;
    let dir = JobDir::new(folder);
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let Err(error) = gpund::image::unpack_for(&Linux, &dir, &spec) else { return Ok(()) };
    eprintln!("{}", error.reason.replace('\n', " "));
    let refused = error.kind == ExitKind::LaunchFailed;
    std::process::exit(if refused { supervise::UNPACK_REFUSED } else { 1 })
}

/// Copies of the inherited descriptors that the runtime does not inherit in its turn.
fn inherited() -> Result<(UnixListener, u64)> {
    let stdout: OwnedFd = std::io::stdout().as_fd().try_clone_to_owned()?;
    let listener = UnixListener::from(stdout);
    listener.local_addr().context("standard output is not a socket: start it as gpund does")?;
    let log: File = std::io::stderr().as_fd().try_clone_to_owned()?.into();
    Ok((listener, log.metadata()?.len()))
}
