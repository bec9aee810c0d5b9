//! The per-job supervisor: parent of one container, outlives gpund.
//!
//! Started by [`gpund::launch::folder::JobDir::shim_command`] with the job's folder as its argument, its lock as standard input
//! and its listening socket as standard output.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use gpun_node::phase::ExitKind;
use gpund::container::helpers::HelperGroup;
use gpund::launch::folder::JobDir;
use gpund::launch::shim_mode::ShimMode;
use gpund::shim::supervisor::{self, Supervisor};
use gpund::shim::{socket, workspace};
use gpund::step::{ahead, away, pmi, run};
use gpund::sys::cgroup::Cgroups;
use gpund::sys::{self, Linux};
use gpund::{checkpoint, gpu};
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
    let first = args.next().context("usage: gpund-shim JOB_FOLDER; gpund starts it")?;
    let Some(mode) = first.to_str().and_then(|word| ShimMode::from_str(word, false).ok()) else {
        ensure!(args.next().is_none(), "there is no mode {}", first.display());
        return supervise(JobDir::new(first));
    };
    let mut next = || args.next().with_context(|| format!("gpund-shim {} lacks an argument", mode.word()));
    let number = |word: OsString| word.to_str().and_then(|word| word.parse::<u64>().ok()).context("not a number");
    // The last line of an error is what the job's user reads.
    let ids = |rest: std::iter::Skip<std::env::ArgsOs>| -> Result<Vec<u32>> {
        rest.map(|id| Ok(number(id)?.try_into()?)).collect()
    };
    match mode {
        ShimMode::Step => {
            let (dir, step, grant) = (JobDir::new(next()?), number(next()?)?.try_into()?, next()?);
            // The daemon of before an upgrade does not say it.
            run_step(&dir, step, &grant, next().is_ok_and(|word| word == ahead::WAITS))?;
        }
        ShimMode::Steps => {
            let dir = JobDir::new(next()?);
            away::start_again(&dir, &dir.images())?;
        }
        ShimMode::StepAgain => {
            sys::become_session_leader();
            run::again(&JobDir::new(next()?), number(next()?)?.try_into()?)?;
        }
        ShimMode::Pmix => pmi::helper::run()?,
        ShimMode::Gpu => match (&*next()?.to_string_lossy(), next()?) {
            ("off", folder) => checkpoint::gpu::off(&JobDir::new(folder))?,
            ("on", folder) => checkpoint::gpu::on(&JobDir::new(folder))?,
            (what, path) => gpu::run(what, path.as_ref())?,
        },
        ShimMode::Unpack => unpack(&JobDir::new(next()?))?,
        ShimMode::Dump => drop(checkpoint::dump(&JobDir::new(next()?), Duration::from_secs(number(next()?)?), false)?),
        ShimMode::Keep => {
            checkpoint::keep_and_log(&JobDir::new(next()?), Duration::from_secs(number(next()?)?), log_line)?
        }
        ShimMode::Save => checkpoint::save(&JobDir::new(next()?), number(next()?)?)?,
        ShimMode::Fetch => fetch(&JobDir::new(next()?))?,
        ShimMode::Courier => {
            workspace::courier(&JobDir::new(next()?), |why| eprintln!("the job's output waits: {why}"))?
        }
        ShimMode::Return => workspace::give_back(&JobDir::new(next()?))?,
        ShimMode::Send => {
            let code = workspace::send_parcel(next()?.as_ref(), Duration::from_secs(number(next()?)?), log_line)?;
            std::process::exit(code.into())
        }
        ShimMode::Porter => {
            let (socket, node, name) = (next()?, next()?, next()?);
            gpund::porters::run(socket.as_ref(), &node.to_string_lossy(), &name.to_string_lossy(), &ids(args)?)?;
        }
        ShimMode::Output => {
            let (path, from, name) = (next()?, number(next()?)?, next()?);
            gpund::output::run(&path, from, &name.to_string_lossy(), &ids(args)?)?;
        }
        ShimMode::Restore => {
            let (code, error) = checkpoint::restore(&JobDir::new(next()?), args);
            eprintln!("{error}");
            std::process::exit(code)
        }
    }
    Ok(())
}

fn log_line(line: &str) {
    eprintln!("{line}");
}

fn supervise(dir: JobDir) -> Result<()> {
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
    sys::reset_cpu_affinity().context("cannot reset the CPU affinity")?;
    let mut supervisor = Supervisor::new(&system, dir.clone(), spec, cgroups);
    socket::run(&mut supervisor, &listener, &children, log_start)?;
    socket::remove_socket(&system, &dir)?;
    Ok(())
}

fn run_step(dir: &JobDir, step: u32, grant: &OsString, waits: bool) -> Result<()> {
    let grant = serde_json::from_str(&grant.to_string_lossy()).context("cannot read the step's grant")?;
    sys::become_session_leader();
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    if let Err(e) = cgroups.leave_service(&Linux, &spec.cgroup_parent) {
        eprintln!("gpund-shim: cannot leave the service's cgroup: {e}");
    }
    sys::reset_cpu_affinity().context("cannot reset the CPU affinity")?;
    if waits && !ahead::is_released()? {
        return Ok(());
    }
    let socket: OwnedFd = std::io::stdin().as_fd().try_clone_to_owned()?;
    run::run(dir, step, grant, socket)
}

fn fetch(dir: &JobDir) -> Result<()> {
    HelperGroup::Large.join(dir)?;
    if dir.read_launch()?.has_depot() {
        workspace::fetch(dir)?;
    } else {
        checkpoint::fetch(dir)?;
    }
    Ok(())
}

fn unpack(dir: &JobDir) -> Result<()> {
    HelperGroup::Large.join(dir)?;
    // Some headers of an archive are read as a whole, however long they are.
    setrlimit(Resource::RLIMIT_AS, UNPACK_MEMORY, UNPACK_MEMORY)?;
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let Err(error) = gpund::container::image::unpack_for(&Linux, dir, &spec) else { return Ok(()) };
    eprintln!("{}", error.reason.replace('\n', " "));
    let refused = error.kind == ExitKind::LaunchFailed;
    std::process::exit(if refused { supervisor::UNPACK_REFUSED } else { 1 })
}

/// Copies of the inherited descriptors that the runtime does not inherit in its turn.
fn inherited() -> Result<(UnixListener, u64)> {
    let stdout: OwnedFd = std::io::stdout().as_fd().try_clone_to_owned()?;
    let listener = UnixListener::from(stdout);
    listener.local_addr().context("standard output is not a socket: start it as gpund does")?;
    let log: File = std::io::stderr().as_fd().try_clone_to_owned()?.into();
    Ok((listener, log.metadata()?.len()))
}
