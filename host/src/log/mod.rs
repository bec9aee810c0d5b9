//! Sets up the daemons' log, rotates it, and changes its level while they run.

mod discard;
mod search;

use std::{
    error::Error,
    fs::{self, File},
    io::{self, IsTerminal, Stderr, stderr},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::{Arc, OnceLock},
};

use tracing_subscriber::{
    EnvFilter, Registry,
    filter::{LevelFilter, Targets},
    fmt::{self, writer::MakeWriterExt as _},
    layer::SubscriberExt,
    reload,
    util::SubscriberInitExt,
};

pub use self::{
    discard::Discard,
    search::{FoundLines, lines_about},
};
use crate::file::ignore_not_found;

/// The size at which a log file is rotated.
const FILE_BYTES_MAX: i64 = 16 << 20;

/// Replaces the filter of the log, of which a process has only one.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Why the level of the log was not changed.
#[derive(Debug, thiserror::Error)]
pub enum LevelError {
    #[error("the request names no known log level")]
    UnknownLevel,
    #[error("this process has no log")]
    NotStarted,
    #[error("cannot replace the filter of the log: {0}")]
    Reload(#[from] reload::Error),
}

/// Sends the log to standard error, as text or as lines of JSON. The variable `GPUN_LOG` selects what is logged.
pub fn start(json: bool) {
    let filter = EnvFilter::try_from_env("GPUN_LOG").unwrap_or_else(|_| EnvFilter::new("info,openraft=error"));
    let (filter, handle) = reload::Layer::new(filter);
    let log = tracing_subscriber::registry().with(filter);
    if json {
        log.with(fmt::layer().json().with_writer(rotated_stderr)).init();
    } else {
        log.with(fmt::layer().with_ansi(stderr().is_terminal()).with_writer(rotated_stderr)).init();
    }
    FILTER.get_or_init(|| handle);
}

/// Sends the log, with gpunion's debug messages, to a file that many processes share.
///
/// The file is opened only now, because the process may later take on a job's user or mounts. So each new process
/// rotates it, and one that runs for long stops logging at twice that size.
pub fn start_in_shared_file(path: &Path) -> io::Result<()> {
    let is_full = fs::metadata(path).is_ok_and(|file| file.len() >= FILE_BYTES_MAX as u64);
    let file = Arc::new(if is_full { rotate(path)? } else { open_to_append(path)? });
    let writer =
        file.clone().with_filter(move |_| file.metadata().is_ok_and(|file| file.len() < 2 * FILE_BYTES_MAX as u64));
    let lines = fmt::layer().with_ansi(false).log_internal_errors(false).with_writer(writer);
    tracing_subscriber::registry().with(Targets::new().with_target("gpun", LevelFilter::DEBUG)).with(lines).init();
    Ok(())
}

fn open_to_append(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).mode(0o640).open(path)
}

/// Returns standard error, after giving it a new file if it is one that has reached [`FILE_BYTES_MAX`].
///
/// The descriptor itself is replaced, so that panics and the output of child processes follow.
fn rotated_stderr() -> Stderr {
    let locked = stderr().lock();
    if nix::sys::stat::fstat(&locked).is_ok_and(|file| file.st_size >= FILE_BYTES_MAX)
        && let Ok(path) = fs::read_link("/proc/self/fd/2")
        && let Ok(file) = rotate(&path)
    {
        // After a failure, which cannot be logged from here, the log continues in the old file.
        if fs::read_link("/proc/self/fd/1").ok() == fs::read_link("/proc/self/fd/2").ok() {
            #[expect(clippy::let_underscore_must_use, reason = "the log cannot report its own failure")]
            let _ = nix::unistd::dup2_stdout(&file);
        }
        #[expect(clippy::let_underscore_must_use, reason = "the log cannot report its own failure")]
        let _ = nix::unistd::dup2_stderr(&file);
    }
    stderr()
}

/// Renames a file to `FILE.1`, and an earlier one to `FILE.2`. Returns the new, empty file.
fn rotate(path: &Path) -> io::Result<File> {
    fs::metadata(path)?;
    let [new, first, second] = ["new", "1", "2"].map(|suffix| path.with_added_extension(suffix));
    let file = open_to_append(&new)?;
    ignore_not_found(fs::rename(&first, second))?;
    fs::rename(path, first)?;
    fs::rename(new, path)?;
    Ok(file)
}

/// Selects what is logged from now on, in the syntax of `GPUN_LOG`.
pub fn set_filter(directives: &str) -> Result<(), LevelError> {
    let filter = EnvFilter::new(directives);
    Ok(FILTER.get().ok_or(LevelError::NotStarted)?.reload(filter)?)
}

/// Formats an error and its causes on one line.
pub fn with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
