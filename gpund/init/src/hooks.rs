//! Runs the site's programs before and after the script and each task: `task_prolog` and `task_epilog` of gpund.toml.
//!
//! They run as the job's user, inside the container. The task is not wrapped in a shell, because that would take the
//! task's signals, and drop variables such as the functions that bash exports.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::{ffi::OsStrExt, fs::OpenOptionsExt};

use gpun_init::Task;
use libc::{STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO};

use crate::child::{self, c_string, report_error};
use crate::raw::{self, ReapOutcome, ResourceUsage};

/// The most bytes that a prolog may print.
const OUTPUT_MAX: u64 = 1 << 20;

const TASK_PID: &str = "SLURM_TASK_PID";

/// Runs the task's prolog in the forked child that becomes the task, and returns `env` with the prolog's changes. If
/// the prolog fails, tells the user and returns the task's exit code.
pub(crate) fn run_prolog(task: &Task, mut env: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, i32> {
    if task.prolog.is_empty() {
        return Ok(env);
    }
    let (output, status) = capture_prolog(task, &env).map_err(|error| {
        report_error(STDERR_FILENO, task, &format!("cannot run TaskProlog: {}", child::describe(&error)));
        child::exit_code(&error)
    })?;
    let printed = obey(&output, &mut env);
    let _ = raw::write_all(STDOUT_FILENO, &printed);
    if let Some(code) = failure_code(status) {
        report_error(STDERR_FILENO, task, &format!("TaskProlog failed status={code}"));
        return Err(code);
    }
    // The prolog may have named another `TMPDIR`, which has to be made.
    child::provide_tmpdir(task, &mut env);
    Ok(env)
}

/// Returns the prolog's standard output and its wait status.
fn capture_prolog(task: &Task, env: &[Vec<u8>]) -> io::Result<(Vec<u8>, i32)> {
    let (reader, writer) = io::pipe()?;
    // The task's input is not the prolog's to consume.
    let null = File::open("/dev/null")?;
    let prolog = raw::fork(|| {
        let _ = raw::dup_to(null.as_raw_fd(), STDIN_FILENO);
        let _ = raw::dup_to(writer.as_raw_fd(), STDOUT_FILENO);
        exec_hook(task, &task.prolog, env, "prolog_task")
    })?;
    drop(writer);
    let mut output = Vec::new();
    if reader.take(OUTPUT_MAX + 1).read_to_end(&mut output)? as u64 > OUTPUT_MAX {
        raw::kill(prolog, libc::SIGKILL as u8);
        return Err(io::Error::other("it prints more than 1 MiB"));
    }
    match raw::reap() {
        ReapOutcome::Ended { status, .. } => Ok((output, status)),
        ReapOutcome::AllRunning | ReapOutcome::NoChildren => Err(io::Error::from_raw_os_error(libc::ECHILD)),
    }
}

/// Applies the lines `export NAME=value` and `unset NAME` to `env`. Returns the texts of the lines `print TEXT`.
fn obey(output: &[u8], env: &mut Vec<Vec<u8>>) -> Vec<u8> {
    let mut printed = Vec::new();
    for line in output.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_start) {
        if let Some(text) = line.strip_prefix(b"print ") {
            printed.extend_from_slice(text.trim_ascii_start());
            printed.push(b'\n');
        } else if let Some(name) = line.strip_prefix(b"unset ") {
            unset(env, name.trim_ascii());
        } else if let Some(assignment) = line.strip_prefix(b"export ")
            && let Some(equals) = assignment.iter().position(|byte| *byte == b'=')
        {
            let (name, value) = assignment.split_at(equals);
            let name = name.trim_ascii();
            if !name.is_empty() {
                unset(env, name);
                env.push([name, value].concat());
            }
        }
    }
    printed
}

pub(crate) fn unset(env: &mut Vec<Vec<u8>>, name: &[u8]) {
    env.retain(|entry| entry.split(|byte| *byte == b'=').next() != Some(name));
}

/// Returns the exit code of a program that has failed. For a signal it is 128 plus its number, as in a shell.
fn failure_code(status: i32) -> Option<i32> {
    match raw::split_status(status) {
        (0, 0) => None,
        (code, 0) => Some(code.into()),
        (_, signal) => Some(128 + i32::from(signal)),
    }
}

/// Executes a prolog or an epilog in a forked child. Returns only if that fails, with the child's exit code.
fn exec_hook(task: &Task, program: &[u8], env: &[Vec<u8>], context: &str) -> i32 {
    let mut env = env.to_vec();
    unset(&mut env, b"SLURM_SCRIPT_CONTEXT");
    env.push(format!("SLURM_SCRIPT_CONTEXT={context}").into_bytes());
    let env: Vec<_> = env.iter().filter_map(|entry| c_string(entry).ok()).collect();
    let Ok(path) = c_string(program) else { return libc::EINVAL };
    let error = raw::exec(&[path], &env);
    report_error(STDERR_FILENO, task, &child::describe_exec_error(program, &error));
    child::exit_code(&error)
}

/// Starts the epilog of a task that had `task_pid`, and returns its pid. Returns `None` if no epilog runs. As in Slurm,
/// its standard output is discarded.
pub(crate) fn start_epilog(task: &Task, task_pid: i32, stderr: RawFd) -> Option<i32> {
    if task.epilog.is_empty() {
        return None;
    }
    let started = raw::fork(|| {
        raw::start_clean_session();
        raw::umask(task.umask);
        let _ = raw::dup_to(stderr, STDERR_FILENO);
        // The task has already told its user if the folder is missing.
        let _ = child::enter_work_dir(&task.work_dir);
        let mut env = task.env.clone();
        unset(&mut env, TASK_PID.as_bytes());
        env.push(format!("{TASK_PID}={task_pid}").into_bytes());
        exec_hook(task, &task.epilog, &env, "epilog_task")
    });
    if let Err(error) = &started {
        report_error(stderr, task, &format!("cannot run TaskEpilog: {}", child::describe(error)));
    }
    started.ok()
}

/// Tells the user if the epilog has failed. The task's result stays as it is.
pub(crate) fn report_epilog(task: &Task, status: i32, stderr: RawFd) {
    if let Some(code) = failure_code(status) {
        report_error(stderr, task, &format!("TaskEpilog failed status={code}"));
    }
}

/// The epilog of a step's task. The task's end is reported only when its epilog has ended too.
pub(crate) struct StepEpilog {
    task: Task,
    /// The task's pipe for errors, held because the step stops reading it once it has no writer. `None` for a terminal.
    stderr: Option<File>,
    /// The wait status and the usage of the task, once it has ended.
    task_end: Option<(i32, ResourceUsage)>,
}

impl StepEpilog {
    /// Returns `None` if the task has no epilog.
    pub(crate) fn prepare(task: Task) -> Option<Self> {
        if task.epilog.is_empty() {
            return None;
        }
        // Process 1 must not block on a pipe that nobody reads.
        let pipe = std::ffi::OsStr::from_bytes(&task.stderr);
        let stderr = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(pipe).ok();
        Some(Self { task, stderr, task_end: None })
    }

    /// Handles the exit of `pid`, which is first the task and then its epilog. Returns the task's wait status and usage
    /// when they must be reported. Otherwise the epilog has started, and `pid` is now its own.
    pub(crate) fn on_exit(&mut self, pid: &mut i32, status: i32, usage: ResourceUsage) -> Option<(i32, ResourceUsage)> {
        let stderr = self.stderr.as_ref().map_or(STDERR_FILENO, AsRawFd::as_raw_fd);
        if self.task_end.is_some() {
            report_epilog(&self.task, status, stderr);
            return self.task_end;
        }
        self.task_end = Some((status, usage));
        let Some(epilog) = start_epilog(&self.task, *pid, stderr) else { return self.task_end };
        *pid = epilog;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_prologs_lines_are_obeyed() {
        // Columns: the prolog's output, the environment that it makes of `A=1` and `AB=2`, and what is printed.
        let rows = [
            ("", "A=1|AB=2", ""),
            ("export A=x=y z\n", "AB=2|A=x=y z", ""),
            ("  export  C = b \n", "A=1|AB=2|C= b ", ""),
            ("unset A\nunset NONE", "AB=2", ""),
            ("print  a  b\nprint c=d\n", "A=1|AB=2", "a  b\nc=d\n"),
            ("export =1\nexport A\nexported B=1\njunk\n", "A=1|AB=2", ""),
        ];
        for (output, expected, printed) in rows {
            let mut env = vec![b"A=1".to_vec(), b"AB=2".to_vec()];
            assert_eq!(obey(output.as_bytes(), &mut env), printed.as_bytes(), "{output}");
            assert_eq!(env.join(&b'|'), expected.as_bytes(), "{output}");
        }
    }
}
