//! The supervisor of one job: the parent of its container, which outlives gpund.
//!
//! [`gpund::launch::folder::JobDir::shim_command`] starts it with the job's folder as its argument, the job's lock as
//! standard input, and its listening socket as standard output.
//!
//! With a [`ShimMode`] as its first argument, the program instead does one task for a supervisor or for gpund. If such a
//! process fails, it tells a supervisor why by a [`ReportPath`], and gpund by the last line that it prints.

#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use gpun_depot::{attempt::OUTBOX_FOLDER, turn::TurnRequest};
use gpun_node::phase::ExitKind;
use gpun_node::supervisor::{ChildFailure, FailureKind};
use gpund::child_report::ReportPath;
use gpund::container::helpers::HelperGroup;
use gpund::container::image::fetch::fetch_ahead;
use gpund::launch::error::{EXIT_SHORTAGE, PrepareError, Shortage, is_shortage};
use gpund::launch::folder::{JobDir, SUPERVISORS_LOG};
use gpund::launch::shim_mode::ShimMode;
use gpund::launch::spec::LaunchSpec;
use gpund::shim::supervisor::{self, Supervisor};
use gpund::shim::{socket, workspace};
use gpund::step::{ahead, away, pmi, run};
use gpund::sys::cgroup::Cgroups;
use gpund::sys::{self, Linux, log_line};
use gpund::{checkpoint, gpu};
use gpund_store::data::fetch_state_ahead;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::{Mode, umask};
use tracing::span::EnteredSpan;

/// The most memory that unpacking an image may take, in bytes.
const UNPACK_MEMORY: u64 = 2 << 30;

fn main() {
    let mut args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let report = ReportPath::take_from(&mut args);
    if let Err(error) = run(args.into_iter(), report.clone()) {
        fail(report.as_ref(), kind_of(&error), &format!("{error:#}"));
    }
}

fn kind_of(error: &anyhow::Error) -> FailureKind {
    if error.downcast_ref().is_some_and(checkpoint::NotBackOnGpus::is_in) {
        FailureKind::NotBackOnGpus
    } else if error.downcast_ref::<PrepareError>().is_some_and(|error| error.kind == ExitKind::LaunchFailed) {
        FailureKind::Request
    } else if error.chain().any(is_shortage) {
        FailureKind::Shortage
    } else {
        FailureKind::Other
    }
}

fn fail(report: Option<&ReportPath>, kind: FailureKind, message: &str) -> ! {
    let failure = ChildFailure::new(kind, message);
    if let Some(Err(error)) = report.map(|report| report.write(&failure)) {
        log_line(&format!("cannot report a failure to the supervisor: {error}"));
    }
    log_line(&format!("gpund-shim: {}", failure.message));
    std::process::exit(match kind {
        FailureKind::Request => supervisor::UNPACK_REFUSED,
        FailureKind::Shortage => EXIT_SHORTAGE,
        FailureKind::Outdated => checkpoint::EXIT_OUTDATED,
        _ => 1,
    })
}

/// The arguments that follow the mode.
struct ModeArguments {
    mode: ShimMode,
    rest: std::vec::IntoIter<OsString>,
    report: Option<ReportPath>,
}

impl ModeArguments {
    fn word(&mut self) -> Result<OsString> {
        self.rest.next().with_context(|| format!("gpund-shim {}: missing argument", self.mode.word()))
    }

    fn text(&mut self) -> Result<String> {
        Ok(self.word()?.to_string_lossy().into_owned())
    }

    fn job_dir(&mut self) -> Result<JobDir> {
        Ok(JobDir::new(self.word()?))
    }

    fn number(&mut self) -> Result<u64> {
        parse_number(&self.word()?)
    }

    fn step(&mut self) -> Result<u32> {
        Ok(self.number()?.try_into()?)
    }

    fn seconds(&mut self) -> Result<Duration> {
        Ok(Duration::from_secs(self.number()?))
    }

    /// Parses all remaining arguments as user and group ids.
    fn ids(self) -> Result<Vec<u32>> {
        self.rest.map(|id| Ok(parse_number(&id)?.try_into()?)).collect()
    }
}

fn parse_number(word: &OsString) -> Result<u64> {
    word.to_str().and_then(|word| word.parse().ok()).context("not a number")
}

/// Starts the log for the attempt in `folder`, and returns the attempt's span. Standard error cannot take the log,
/// because its last line is shown to the job's user.
fn start_log(folder: &Path) -> Option<EnteredSpan> {
    let attempts = folder.parent().filter(|parent| parent.ends_with("jobs") || parent.ends_with(OUTBOX_FOLDER))?;
    // On a full disk the job goes on without this log.
    gpun_host::log::start_in_shared_file(&attempts.with_file_name(SUPERVISORS_LOG)).ok()?;
    Some(tracing::info_span!("attempt", job = %folder.file_name()?.display()).entered())
}

fn run(mut args: std::vec::IntoIter<OsString>, report: Option<ReportPath>) -> Result<()> {
    let first = args.next().context("usage: gpund-shim JOB_FOLDER; gpund starts it")?;
    let Some(mode) = first.to_str().and_then(|word| ShimMode::from_str(word, false).ok()) else {
        ensure!(args.next().is_none(), "unknown mode {}", first.display());
        let _attempt = start_log(first.as_ref());
        return supervise(JobDir::new(first));
    };
    let folder = match mode {
        // These have no attempt's folder, and the path of `Output` is a user's choice.
        ShimMode::Pmix | ShimMode::Prefetch | ShimMode::Porter | ShimMode::Output => None,
        // A restore hands descriptors to the runtime by their numbers.
        ShimMode::Restore => None,
        ShimMode::Gpu => args.as_slice().get(1),
        _ => args.as_slice().first(),
    };
    let _attempt = folder.and_then(|folder| start_log(folder.as_ref()));
    let _task = tracing::info_span!("task", ?mode).entered();
    run_mode(ModeArguments { mode, rest: args, report })
        .inspect_err(|error| tracing::warn!(why = format!("{error:#}"), "failed"))
}

fn run_mode(mut args: ModeArguments) -> Result<()> {
    match args.mode {
        ShimMode::Step => run_step(args)?,
        ShimMode::Steps => {
            let dir = args.job_dir()?;
            away::start_again(&dir, &dir.images())?;
        }
        ShimMode::StepAgain => {
            sys::become_session_leader();
            run::again(&args.job_dir()?, args.step()?)?;
        }
        ShimMode::Pmix => pmi::helper::run()?,
        ShimMode::Gpu => match args.text()?.as_str() {
            "off" => checkpoint::gpu::run_take_off(&args.job_dir()?)?,
            "on" => checkpoint::gpu::run_put_on(&args.job_dir()?)?,
            "thaw" => checkpoint::gpu::run_thaw_briefly(&args.job_dir()?)?,
            "park" => checkpoint::gpu::run_park(&args.job_dir()?, args.number()?.try_into()?)?,
            task => gpu::run(task, args.word()?.as_ref())?,
        },
        ShimMode::Unpack => unpack(&args.job_dir()?)?,
        ShimMode::Prefetch => prefetch(args)?,
        ShimMode::Dump => {
            checkpoint::dump(&args.job_dir()?, args.seconds()?, false)?;
        }
        ShimMode::Keep => checkpoint::keep_and_log(&args.job_dir()?, args.seconds()?, log_line)?,
        ShimMode::Save => save(&args.job_dir()?, args.number()?, args.report)?,
        ShimMode::SaveFallback => checkpoint::save_fallback(&args.job_dir()?)?,
        ShimMode::CopyAhead => checkpoint::copy_ahead(&args.job_dir()?)?,
        ShimMode::Fetch => fetch(&args.job_dir()?)?,
        ShimMode::Replicate => replicate(&args.job_dir()?)?,
        ShimMode::Courier => workspace::run_uploader(&args.job_dir()?, |why| {
            log_line(&format!("cannot send the job's output yet: {why}"))
        })?,
        ShimMode::Return => workspace::give_back(&args.job_dir()?)?,
        ShimMode::Round => workspace::send_round(&args.job_dir()?)?,
        ShimMode::SendTraining => send_training(&args.job_dir()?)?,
        ShimMode::Push => workspace::take_push(&args.job_dir()?)?,
        ShimMode::Send => {
            let code = workspace::send_upload(args.word()?.as_ref(), args.seconds()?, log_line)?;
            std::process::exit(code.into())
        }
        ShimMode::Porter => {
            let socket = args.word()?;
            let node = args.text()?;
            let user_name = args.text()?;
            gpund::sync_agents::run(socket.as_ref(), &node, &user_name, &args.ids()?)?;
        }
        ShimMode::Output => {
            let path = args.word()?;
            let offset = args.number()?;
            let user_name = args.text()?;
            gpund::output::run(&path, offset, &user_name, &args.ids()?)?;
        }
        ShimMode::Restore => {
            let (code, error) = checkpoint::restore(&args.job_dir()?, args.rest);
            let kind = match code {
                checkpoint::EXIT_OUTDATED => FailureKind::Outdated,
                EXIT_SHORTAGE => FailureKind::Shortage,
                _ => FailureKind::Other,
            };
            fail(args.report.as_ref(), kind, &error.to_string())
        }
    }
    Ok(())
}

fn supervise(dir: JobDir) -> Result<()> {
    // The inherited lock must be held, because gpund cleans up a job whose lock is free as an orphan.
    if dir.lock()?.is_some() {
        bail!("{} is not locked: start it as gpund does", dir.path().display());
    }
    let listener = inherited_listener()?;
    // The log is only appended to, and older lines must not be reported as the reason for a failure.
    let log_start = log_length()?;
    sys::become_session_leader();
    sys::become_subreaper()?;
    reset_umask();
    let children = sys::child_signal_fd()?;
    let spec = dir.read_launch().context("cannot read launch.json")?;
    dir.reserve_exit().context("cannot reserve room for exit.json")?;
    let cgroups = leave_service_cgroup(&spec)?;
    sys::reset_cpu_affinity().context("cannot reset the CPU affinity")?;
    let mut supervisor = Supervisor::new(&Linux, dir.clone(), spec, cgroups);
    socket::run(&mut supervisor, &listener, &children, log_start)?;
    socket::remove_socket(&Linux, &dir)?;
    Ok(())
}

/// Makes the modes of the files that this process creates for a job independent of gpund's umask.
fn reset_umask() {
    umask(Mode::from_bits_truncate(0o022));
}

/// Moves this process out of gpund's service, so that stopping the service does not stop the job. Returns the machine's
/// cgroups.
fn leave_service_cgroup(spec: &LaunchSpec) -> Result<Cgroups> {
    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    if let Err(error) = cgroups.leave_service(&Linux, &spec.cgroup_parent) {
        // The job is at risk then, but that is no reason not to run it.
        log_line(&format!("gpund-shim: cannot leave the service's cgroup: {error}"));
    }
    Ok(cgroups)
}

/// Serves one step. Standard input is the connection to its `srun`.
fn run_step(mut args: ModeArguments) -> Result<()> {
    let dir = args.job_dir()?;
    let step = args.step()?;
    let grant = serde_json::from_str(&args.text()?).context("cannot read the step's grant")?;
    // A daemon from before an upgrade does not pass this argument.
    let waits = args.word().is_ok_and(|word| word == ahead::WAITS);
    sys::become_session_leader();
    reset_umask();
    let spec = dir.read_launch().context("cannot read launch.json")?;
    leave_service_cgroup(&spec)?;
    sys::reset_cpu_affinity().context("cannot reset the CPU affinity")?;
    if waits && !ahead::is_released()? {
        return Ok(());
    }
    let socket: OwnedFd = io::stdin().as_fd().try_clone_to_owned()?;
    run::run(&dir, step, grant, socket)
}

fn save(dir: &JobDir, at_ms: u64, report: Option<ReportPath>) -> Result<()> {
    let watched = dir.clone();
    std::thread::Builder::new().spawn(move || {
        if let Err(error) = checkpoint::wait_for_cancel(&watched) {
            log_line(&format!("cannot give up the dump: {error}"));
        }
        fail(report.as_ref(), FailureKind::Other, "the job was cancelled")
    })?;
    Ok(checkpoint::save(dir, at_ms)?)
}

fn fetch(dir: &JobDir) -> Result<()> {
    HelperGroup::Large.join(dir)?;
    match workspace::fetch(dir) {
        // The depot, or the server of the vault, is away.
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(Shortage(error.to_string()).into()),
        other => Ok(other?),
    }
}

fn replicate(dir: &JobDir) -> Result<()> {
    HelperGroup::Large.join(dir)?;
    checkpoint::replicate(dir).context("cannot copy the job's last checkpoint into this node's vault")
}

fn send_training(dir: &JobDir) -> Result<()> {
    let training = dir.read_launch()?.training.context("the job does not save its training")?;
    Ok(workspace::send_training(dir, training.state.as_path())?)
}

fn prefetch(mut args: ModeArguments) -> Result<()> {
    let socket = PathBuf::from(args.word()?);
    let job = u32::try_from(args.number()?)?;
    let order = serde_json::from_str(&args.text()?).context("cannot read the order")?;
    let queue = TurnRequest::for_download(socket, job, args.word()?.into());
    reset_umask();
    setrlimit(Resource::RLIMIT_AS, UNPACK_MEMORY, UNPACK_MEMORY)?;
    fetch_ahead(&order, &|| queue.connect())?;
    Ok(fetch_state_ahead(&order, job, &queue)?)
}

fn unpack(dir: &JobDir) -> Result<()> {
    HelperGroup::Large.join(dir)?;
    // Some headers of an archive are read as a whole, however long they are.
    setrlimit(Resource::RLIMIT_AS, UNPACK_MEMORY, UNPACK_MEMORY)?;
    let spec = dir.read_launch().context("cannot read launch.json")?;
    Ok(gpund::container::image::unpack_for(&Linux, dir, &spec)?)
}

/// Returns a copy of the listening socket on standard output. The OCI runtime does not inherit the copy.
fn inherited_listener() -> Result<UnixListener> {
    let listener = UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    listener.local_addr().context("standard output is not a socket: start it as gpund does")?;
    Ok(listener)
}

fn log_length() -> Result<u64> {
    let log = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    Ok(log.metadata()?.len())
}
