//! Starts, finds and stops the daemons that `gpun up` runs on this machine.
//!
//! Each daemon runs in a session of its own, is found again by its pid file, and is stopped with SIGTERM.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufRead, BufReader},
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use gpun_host::folders::{controller_dir, other_controllers};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::out::complain;

/// The name of a controller's pid file, which the controller writes itself.
pub(crate) const CONTROLLER_PID: &str = "ctl.pid";
/// How often a daemon is checked while a command waits for it.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the kernel may take to remove a process that has been killed.
const KILLED_EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How many lines of a daemon's log an error message quotes.
const LOG_TAIL_LINES: usize = 8;

/// Returns the path of a program that is installed in the same folder as this one. Fails if it is missing.
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    let gpun = std::env::current_exe().context("cannot find this program's executable")?;
    let path = gpun.with_file_name(name);
    if !path.is_file() {
        bail!(
            "{} does not exist: {name} must be installed next to gpun (build it with `cargo xtask build`)",
            path.display()
        );
    }
    Ok(path)
}

/// Runs the subcommand `name` of `gpund` for the cluster in `dir`, and returns its standard output. If it fails, the
/// error has its standard error.
pub(crate) fn chore(name: &str, dir: &Path, argument: Option<&str>) -> anyhow::Result<Vec<u8>> {
    output_of(chore_command(name, dir)?.args(argument))
}

pub(crate) fn output_of(chore: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = chore.output().context("cannot start gpund")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}

/// Works like [`chore`] for a subcommand that shows its progress and its errors to the user itself. Passes each line of
/// its standard output to `on_line` as it is printed.
pub(crate) fn long_chore(
    name: &str,
    dir: &Path,
    arguments: &[String],
    mut on_line: impl FnMut(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut command = chore_command(name, dir)?;
    let mut child = command.args(arguments).stdout(Stdio::piped()).spawn().context("cannot start gpund")?;
    let printed = BufReader::new(child.stdout.take().context("gpund has no output")?);
    // The subcommand is waited for after an error too, so that it can remove its jobs.
    let read = printed.lines().try_for_each(|line| on_line(&line?));
    let status = child.wait()?;
    read?;
    ensure!(status.success(), "it did not finish");
    Ok(())
}

pub(crate) fn chore_command(name: &str, dir: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new(program("gpund")?);
    command.arg(name).arg(dir).stdin(Stdio::null());
    Ok(command)
}

/// A daemon of a cluster on this machine, which may or may not be running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Daemon {
    /// The daemon's name in messages.
    pub title: String,
    pub pid_file: PathBuf,
    /// The file that receives the daemon's output.
    pub log: PathBuf,
    /// The file name of the daemon's program, followed by arguments that its command line must contain. They identify
    /// the process, because the id in a stale pid file may belong to another program.
    pub mark: Vec<String>,
}

impl Daemon {
    /// Returns the first controller of the cluster in `dir`.
    pub fn controller(dir: &Path) -> Self {
        Self::controller_of(dir, 1)
    }

    /// Returns the controller with this number.
    pub(crate) fn controller_of(dir: &Path, number: u64) -> Self {
        let mut mark = vec!["gpunctld".to_owned()];
        let folder = controller_dir(dir, number);
        if folder != dir {
            mark.push(number.to_string());
        }
        let title = mark.join("-");
        let pid_file = folder.join(CONTROLLER_PID);
        Self { pid_file, log: dir.join(format!("log/{title}.log")), title, mark }
    }

    /// Returns all controllers that the cluster in `dir` has on this machine.
    pub fn controllers(dir: &Path) -> Vec<Self> {
        let others = other_controllers(dir).into_iter().map(|(number, _)| Self::controller_of(dir, number));
        std::iter::once(Self::controller(dir)).chain(others).collect()
    }

    /// Returns the daemon of the node `name`.
    pub fn node(dir: &Path, name: &str) -> Self {
        Self {
            title: format!("gpund {name}"),
            pid_file: dir.join("run").join(format!("gpund-{name}.pid")),
            log: dir.join("log").join(format!("gpund-{name}.log")),
            mark: vec!["gpund".to_owned(), name.to_owned()],
        }
    }

    /// Returns the daemon's process id, or `None` if it is not running.
    pub fn pid(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(&self.pid_file).ok()?.trim().parse().ok()?;
        self.runs_as(pid).then_some(Pid::from_raw(pid))
    }

    /// Waits until a daemon that has been killed has exited completely. A large process takes seconds, during which it
    /// first seems to run and then still holds its files.
    pub(crate) fn wait_if_dying(&self) {
        let Ok(pid) = fs::read_to_string(&self.pid_file) else { return };
        let started = Instant::now();
        while is_process_dying(pid.trim()) && started.elapsed() < KILLED_EXIT_TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns whether the process `pid` is alive and is this daemon.
    fn runs_as(&self, pid: i32) -> bool {
        let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
        let argv: Vec<String> =
            command_line.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect();
        let Some((expected_program, expected_args)) = self.mark.split_first() else { return false };
        let program = argv.first().and_then(|path| Path::new(path).file_name());
        program.is_some_and(|program| program == expected_program.as_str())
            && expected_args.iter().all(|arg| argv.contains(arg))
            && !is_zombie(pid)
    }

    /// Starts `command` as this daemon: without a terminal, and with its output appended to the log.
    pub fn start(&self, command: &mut Command) -> anyhow::Result<Child> {
        for file in [&self.log, &self.pid_file] {
            let parent = file.parent().unwrap_or(Path::new("/"));
            fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))?;
        }
        let log = OpenOptions::new().create(true).append(true).mode(0o640).open(&self.log);
        let log = log.with_context(|| format!("cannot write {}", self.log.display()))?;
        let stderr = log.try_clone()?;
        start_in_new_session(command).stdin(Stdio::null()).stdout(log).stderr(stderr).current_dir("/");
        command.spawn().with_context(|| format!("cannot start {}", self.title))
    }

    /// Writes the pid file, for a daemon that does not do so itself.
    pub(crate) fn note_pid(&self, child: &Child) -> anyhow::Result<()> {
        fs::write(&self.pid_file, format!("{}\n", child.id()))
            .with_context(|| format!("cannot write {}", self.pid_file.display()))
    }

    /// Returns the last lines of the daemon's log, for use in an error message.
    pub(crate) fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        // A backtrace would not help the user, and would push the error itself out of the last lines.
        let text = text.rsplit_once("Stack backtrace:").map_or(text.as_str(), |(before, _)| before);
        let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
        let first = lines.len().saturating_sub(LOG_TAIL_LINES);
        format!("the last lines of {}:\n{}", self.log.display(), lines[first..].join("\n"))
    }

    /// Returns the error with which the daemon has exited. Returns `None` if it is running, if its log does not end
    /// with an error, or if the caller may not read the log.
    pub(crate) fn why_it_ended(&self) -> Option<String> {
        if self.pid().is_some() {
            return None;
        }
        let text = fs::read_to_string(&self.log).ok()?;
        let last = text.lines().rfind(|line| !line.is_empty())?;
        last.split_once(" ERROR ").map(|(_, message)| message.to_owned())
    }

    /// Sends SIGTERM without waiting. Returns the process id for [`Daemon::wait_end`], or `None` if the daemon is not
    /// running.
    pub(crate) fn ask_to_end(&self) -> Option<Pid> {
        let pid = self.pid()?;
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the call fails if the process has just exited, which is the goal anyway"
        )]
        let _ = kill(pid, Signal::SIGTERM);
        Some(pid)
    }

    /// Waits until the process `pid` has exited, and fails after `timeout`. The pid file is of no use here, because it
    /// may be removed before the process exits.
    pub(crate) fn wait_end(&self, pid: Pid, timeout: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        // A process holds its locks until its last thread is gone, which can be well after its first.
        while self.runs_as(pid.as_raw()) || is_process_dying(&pid.to_string()) {
            if started.elapsed() > timeout {
                bail!(
                    "{} (process {pid}) did not exit within {} s of SIGTERM: see {}, or kill it with `kill -9 {pid}`",
                    self.title,
                    timeout.as_secs(),
                    self.log.display()
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

fn is_process_dying(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| is_dying(&status))
}

/// Returns whether the text of `/proc/PID/status` shows a process that has got SIGKILL or is exiting, and still has a
/// live thread.
fn is_dying(status: &str) -> bool {
    let is_main_thread_dead = status_field(status, "State:").is_some_and(|state| state.starts_with(['Z', 'X']));
    if is_main_thread_dead {
        return status_field(status, "Threads:").is_some_and(|threads| threads != "1");
    }
    has_pending_sigkill(status, "ShdPnd:") || has_pending_sigkill(status, "SigPnd:")
}

fn status_field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Returns whether the hexadecimal signal mask in the field `name` contains SIGKILL.
fn has_pending_sigkill(status: &str, name: &str) -> bool {
    let sigkill_bit = 1 << (Signal::SIGKILL as u8 - 1);
    let mask = status_field(status, name).and_then(|mask| u64::from_str_radix(mask, 16).ok());
    mask.is_some_and(|mask| mask & sigkill_bit != 0)
}

/// Returns whether a process has exited. A child that has not been waited for keeps its id.
fn is_zombie(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the program's name, which is in parentheses and may contain any character.
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}

#[expect(unsafe_code, reason = "the standard library has no safe way to start a child in a session of its own")]
fn start_in_new_session(command: &mut Command) -> &mut Command {
    // SAFETY: between fork and exec only setsid(2) is called, which is async-signal-safe and touches no memory of ours.
    unsafe { command.pre_exec(enter_new_session) }
}

fn enter_new_session() -> io::Result<()> {
    nix::unistd::setsid()?;
    Ok(())
}

/// Takes the lock that keeps other commands from starting or stopping the cluster, or fails if another `gpun` holds it.
/// The lock is released when the file is dropped.
pub fn lock(dir: &Path) -> anyhow::Result<File> {
    lock_with(dir, File::try_lock)
}

/// Works like [`lock`], but tells the user and waits if another `gpun`, such as the service's, holds the lock.
pub(crate) fn wait_for_lock(dir: &Path) -> anyhow::Result<File> {
    lock_with(dir, |file| {
        file.try_lock().or_else(|_| {
            complain(&format!("gpun: waiting for another `gpun up` or `gpun down` to finish in {}", dir.display()));
            file.lock().map_err(fs::TryLockError::Error)
        })
    })
}

fn lock_with(dir: &Path, acquire: impl Fn(&File) -> Result<(), fs::TryLockError>) -> anyhow::Result<File> {
    let path = dir.join("up.lock");
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let file = file.with_context(|| format!("cannot write {}", path.display()))?;
    match acquire(&file) {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => {
            bail!("another `gpun up` or `gpun down` is running in {}: wait for it to finish", dir.display())
        }
        Err(fs::TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This timeout is only reached if the test hangs.
    const GENEROUS_TIMEOUT: Duration = Duration::from_secs(120);

    /// Returns a program that is named like the node daemon, and sleeps for as many seconds as the node's name says.
    fn sleeper(dir: &Path) -> PathBuf {
        let program = dir.join("gpund");
        std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
        program
    }

    #[test]
    fn a_daemon_is_started_found_and_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = Daemon::node(dir.path(), "1000");
        assert_eq!(daemon.pid(), None);
        let mut child = daemon.start(Command::new(sleeper(dir.path())).arg("1000")).unwrap();
        daemon.note_pid(&child).unwrap();
        // The kernel shows the command line a moment after the start has returned.
        let started = Instant::now();
        while daemon.pid().is_none() && started.elapsed() < GENEROUS_TIMEOUT {
            thread::sleep(POLL_INTERVAL);
        }
        let pid = daemon.pid().unwrap();
        assert_eq!(pid.as_raw(), i32::try_from(child.id()).unwrap());
        assert_eq!(nix::unistd::getsid(Some(pid)).unwrap(), pid, "it has a session of its own");
        // Another node's daemon does not count as running if its file has this process id.
        let other = Daemon::node(dir.path(), "2000");
        fs::write(&other.pid_file, format!("{pid}\n")).unwrap();
        assert_eq!(other.pid(), None);
        assert_eq!(daemon.ask_to_end(), Some(pid));
        daemon.wait_end(pid, GENEROUS_TIMEOUT).unwrap();
        assert_eq!(daemon.pid(), None);
        child.wait().unwrap();
    }

    #[test]
    fn a_process_is_dying_from_the_signal_until_its_last_thread_is_gone() {
        let rows = [
            ("S (sleeping)", 9, 0x0, false),
            ("S (sleeping)", 9, 0x4000, false),
            ("D (disk sleep)", 9, 0x100, true),
            ("Z (zombie)", 2, 0x0, true),
            ("Z (zombie)", 1, 0x100, false),
        ];
        for (state, threads, pending, dying) in rows {
            let status = format!("State:\t{state}\nThreads:\t{threads}\nSigPnd:\t0\nShdPnd:\t{pending:016x}\n");
            assert_eq!(is_dying(&status), dying, "{status}");
        }
    }

    #[test]
    fn the_last_words_come_without_a_backtrace() {
        let dir = tempfile::tempdir().unwrap();
        let daemon = Daemon::controller(dir.path());
        fs::create_dir_all(dir.path().join("log")).unwrap();
        fs::write(&daemon.log, "a\nError: the port is taken\n\nStack backtrace:\n   0: x\n").unwrap();
        let words = daemon.log_tail();
        assert!(words.ends_with("a\nError: the port is taken"), "{words}");
    }

    #[test]
    fn only_one_works_on_a_cluster_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock(dir.path()).unwrap();
        assert!(lock(dir.path()).unwrap_err().to_string().contains("another `gpun up`"));
        drop(first);
        lock(dir.path()).unwrap();
    }
}
