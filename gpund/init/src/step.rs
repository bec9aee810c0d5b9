//! Starts the tasks of steps, each in a session of its own, and reports on them.
//!
//! Reports go to a datagram socket. The kernel tells the receiver who sent each one, so the job's own processes cannot
//! speak for process 1.
//!
//! | report | sender | sent when |
//! | --- | --- | --- |
//! | `start N PID` | process 1 | task N has been forked |
//! | `open N` | the task | its streams are open, and it waits for the byte that lets it start |
//! | `used N NUMBERS` | process 1 | just before `exit`, with all of [`ResourceUsage`]; earlier nodes ignore it |
//! | `exit N CODE SIGNAL RSS_KIB USER_US SYSTEM_US` | process 1 | it has ended, or could not be forked |

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::{fd::OwnedFd, unix::ffi::OsStrExt};
use std::path::Path;

use gpun_init::{Order, RUN_DIR, STEP_TASKS, Task};
use libc::{STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO};

use crate::child::{self, ExecArguments, c_string, exit_code, report_error};
use crate::hooks::{self, StepEpilog};
use crate::lost_files::{self, DisplacedTask};
use crate::raw::{self, ResourceUsage};

/// The running tasks of all steps.
#[derive(Default)]
pub(crate) struct StepTasks {
    running: Vec<RunningTask>,
}

struct RunningTask {
    pid: i32,
    /// Identifies the step and the task, see [`STEP_TASKS`].
    number: u32,
    status_socket: CString,
    /// True once the task has been told to end. A second SIGTERM could interrupt it while it saves its work.
    is_terminated: bool,
    /// True between [`Order::NEXT_TO_GROUP`] and the next signal.
    is_next_signal_for_group: bool,
    /// See [`Task::is_wrapped`].
    is_wrapped: bool,
    /// The master side of the task's terminal. It is held because CRIU saves a terminal only if both sides are in the
    /// job.
    _terminal: Option<OwnedFd>,
    displaced: Option<DisplacedTask>,
    epilog: Option<StepEpilog>,
}

impl RunningTask {
    fn signal(&mut self, signal: u8) {
        let is_for_group = std::mem::take(&mut self.is_next_signal_for_group);
        match signal {
            Order::NEXT_TO_GROUP => self.is_next_signal_for_group = true,
            Order::TERMINATE => self.terminate(),
            _ if is_for_group || reaches_children(signal) => raw::kill_group(self.pid, signal),
            _ => {
                raw::kill(self.program_pid(), signal);
            }
        }
    }

    fn terminate(&mut self) {
        if self.is_terminated {
            return;
        }
        self.is_terminated = true;
        // A stopped task handles SIGTERM only once it is continued.
        raw::kill_group(self.pid, libc::SIGCONT as u8);
        raw::kill_group(self.pid, libc::SIGTERM as u8);
    }

    /// Returns the pid of the program that the user has named.
    fn program_pid(&self) -> i32 {
        if self.is_wrapped { first_child(self.pid).unwrap_or(self.pid) } else { self.pid }
    }
}

/// Returns whether a signal for a task also goes to the processes that it has started. A task cannot pass on a signal
/// that kills or stops it. Any other is for the task alone, because it would kill each child that has no handler.
fn reaches_children(signal: u8) -> bool {
    matches!(i32::from(signal), libc::SIGKILL | libc::SIGSTOP | libc::SIGTSTP | libc::SIGCONT)
}

fn first_child(pid: i32) -> Option<i32> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    children.split_whitespace().next()?.parse().ok().filter(|child| *child > 1)
}

impl StepTasks {
    /// Starts the task with this number. An unusable task file cannot be reported, because the file names the socket.
    /// The process that wrote the file then times out.
    pub(crate) fn start(&mut self, number: u32, is_job_terminated: bool) {
        let Ok(bytes) = std::fs::read(format!("{RUN_DIR}/steps/{number}")) else { return };
        let Ok(task) = Task::decode(&bytes) else { return };
        // No step would end a task that reports to none, such as the SSH server, so it would keep the job until SIGKILL.
        if is_job_terminated && task.status.is_empty() {
            return;
        }
        let Ok(status_socket) = c_string(&task.status) else { return };
        let terminal = if task.terminal.is_empty() {
            None
        } else {
            raw::fetch_descriptor(&format!("{RUN_DIR}/steps/{number}.tty")).ok()
        };
        let displaced = DisplacedTask::find(&task);
        match raw::fork(|| exec_task(&task, number, &status_socket)) {
            Ok(pid) => {
                send_report(&status_socket, &format!("start {number} {pid}"));
                self.running.push(RunningTask {
                    pid,
                    number,
                    status_socket,
                    is_terminated: false,
                    is_next_signal_for_group: false,
                    is_wrapped: task.is_wrapped,
                    _terminal: terminal,
                    displaced,
                    epilog: StepEpilog::prepare(task),
                });
            }
            Err(error) => send_report(&status_socket, &format!("exit {number} {} 0 0 0 0", exit_code(&error))),
        }
    }

    /// Signals each task of one step, or of all steps with `None`. `signal` may be [`Order::TERMINATE`] or
    /// [`Order::NEXT_TO_GROUP`].
    pub(crate) fn signal(&mut self, step: Option<u32>, signal: u8) {
        for task in &mut self.running {
            if step.is_none_or(|step| task.number / STEP_TASKS == step) {
                task.signal(signal);
            }
        }
    }

    /// Records that every running task has been sent SIGTERM.
    pub(crate) fn mark_all_terminated(&mut self) {
        for task in &mut self.running {
            task.is_terminated = true;
        }
    }

    pub(crate) fn any_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// Reports the exit of a reaped child, if it was a task.
    pub(crate) fn report_exit(&mut self, pid: i32, status: i32, usage: ResourceUsage) {
        let Some(index) = self.running.iter().position(|task| task.pid == pid) else { return };
        let task = &mut self.running[index];
        let status = task.displaced.take().map_or(status, |displaced| displaced.judge(status));
        let end = match &mut task.epilog {
            Some(epilog) => epilog.on_exit(&mut task.pid, status, usage),
            None => Some((status, usage)),
        };
        let Some((status, usage)) = end else { return };
        let task = self.running.swap_remove(index);
        let (code, signal) = raw::split_status(status);
        send_report(&task.status_socket, &format!("used {} {}", task.number, usage.encode()));
        let ResourceUsage { max_rss_kib, user_us, system_us, .. } = usage;
        let report = format!("exit {} {code} {signal} {max_rss_kib} {user_us} {system_us}", task.number);
        send_report(&task.status_socket, &report);
    }
}

fn send_report(status_socket: &CStr, report: &str) {
    // The listener may have exited, and its step with it.
    let _ = raw::send_to(status_socket, report.as_bytes());
}

/// Executes a task in a forked child. Returns only if that fails, with the child's exit code.
fn exec_task(task: &Task, number: u32, status_socket: &CStr) -> i32 {
    raw::start_clean_session();
    raw::allow_debuggers();
    raw::umask(task.umask);
    let attached = if task.terminal.is_empty() { attach_pipes(task) } else { attach_terminal(&task.terminal) };
    if let Err(error) = attached {
        return exit_code(&error);
    }
    if let Some(problem) = child::enter_work_dir(&task.work_dir) {
        report_error(STDERR_FILENO, task, &problem);
        if !lost_files::is_tmp_kept() {
            report_error(STDERR_FILENO, task, "files in /tmp are removed when the job ends");
        }
    }
    let mut env = child::prepare_environment(task);
    if !task.pmi.is_empty() {
        match c_string(&task.pmi).and_then(|path| raw::connect(&path)) {
            Ok(fd) => env.push(format!("PMI_FD={fd}").into_bytes()),
            Err(error) => report_error(STDERR_FILENO, task, &format!("cannot reach the node's MPI server: {error}")),
        }
    }

    // The task waits here until the node has moved it into the step's control group, so that its program starts there.
    send_report(status_socket, &format!("open {number}"));
    if let Ok(start_pipe) = c_string(&task.go).and_then(|path| raw::open(&path, libc::O_RDONLY, 0)) {
        raw::read_byte(start_pipe);
    }

    let env = match hooks::run_prolog(task, env) {
        Ok(env) => env,
        Err(code) => return code,
    };
    let Some(arguments) = child::exec_arguments(task, &env) else { return libc::EINVAL };
    child::apply_limits(task);
    if let Err(error) = child::apply_remapped_root(task) {
        return exit_code(&error);
    }
    let failure = exec_from_path(&task.argv[0], &env, &arguments);
    report_error(STDERR_FILENO, task, &child::describe_exec_error(&failure.program, &failure.error));
    exit_code(&failure.error)
}

struct ExecFailure {
    /// The path of the file that could not be executed, or the program's name if no file was found.
    program: Vec<u8>,
    error: io::Error,
}

/// Tries to execute each file that `program` may mean. Returns only if all attempts fail.
fn exec_from_path(program: &[u8], env: &[Vec<u8>], arguments: &ExecArguments) -> ExecFailure {
    let mut failure = ExecFailure { program: program.to_vec(), error: io::Error::from_raw_os_error(libc::ENOENT) };
    for path in candidate_paths(program, env) {
        let Ok(c_path) = c_string(&path) else { continue };
        let error = raw::exec_at(&c_path, &arguments.argv, &arguments.env);
        // A file that may not be executed, or whose interpreter is missing, says more than the folders that lack it.
        // A folder of `PATH` that may not be searched counts as lacking it.
        if program.contains(&b'/') || Path::new(OsStr::from_bytes(&path)).exists() {
            failure = ExecFailure { program: path, error };
        }
    }
    failure
}

/// Returns the paths at which to look for a program. A name without a slash is searched in `PATH`.
fn candidate_paths(program: &[u8], env: &[Vec<u8>]) -> Vec<Vec<u8>> {
    if program.contains(&b'/') {
        return vec![program.to_vec()];
    }
    let search_path = env.iter().rev().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(b"/usr/bin:/bin");
    let mut paths = Vec::new();
    for folder in search_path.split(|&byte| byte == b':') {
        let folder = if folder.is_empty() { b"." } else { folder };
        paths.push([folder, b"/", program].concat());
    }
    paths
}

fn attach_pipes(task: &Task) -> io::Result<()> {
    let streams = [
        (STDIN_FILENO, &task.stdin, libc::O_RDONLY),
        (STDOUT_FILENO, &task.stdout, libc::O_WRONLY),
        (STDERR_FILENO, &task.stderr, libc::O_WRONLY),
    ];
    for (fd, path, flags) in streams {
        let pipe = raw::open(&c_string(path)?, flags, 0)?;
        raw::dup_to(pipe, fd)?;
    }
    Ok(())
}

fn attach_terminal(path: &[u8]) -> io::Result<()> {
    let terminal = raw::open(&c_string(path)?, libc::O_RDWR, 0)?;
    raw::set_controlling_terminal(terminal)?;
    for fd in [STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO] {
        raw::dup_to(terminal, fd)?;
    }
    Ok(())
}
