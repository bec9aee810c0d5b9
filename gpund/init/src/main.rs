//! Process 1 of every container: runs the batch script, reaps, forwards signals, reports the exit.
//!
//! Process 1 reads `/.gpun/task` and opens the script's streams inside the container, because a descriptor from outside
//! would make the container impossible to checkpoint. It starts the script in a session of its own, and then sleeps
//! until a signal arrives. When the script has ended, it lets the steps end, kills what is left and writes
//! `/.gpun/exit`.
//!
//! A step's container shares the pids of its job. There this program has another pid, and minds only its descendants.
//!
//! The process has only one thread, so a forked child may allocate. Messages in Slurm's wording must stay as they are.

mod child;
mod hooks;
mod lost_files;
mod raw;
mod single_user;
mod step;
mod supervisor;

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use gpun_init::{READY, RUN_DIR, SIGNAL_IO, ScriptExit, Task};
use libc::{STDERR_FILENO, STDIN_FILENO, STDOUT_FILENO};

use child::{c_string, describe, report_error};
use lost_files::DoomedFolder;
use supervisor::Supervisor;

/// The script's standard streams, as descriptors of process 1.
#[derive(Clone, Copy)]
struct Streams {
    stdin: RawFd,
    stdout: RawFd,
    stderr: RawFd,
}

fn main() {
    // Signals are blocked before `READY` is written, because the kernel would drop an order that came earlier.
    let _ = raw::block_signals();
    write_exit_file(READY);
    let exit = run().unwrap_or_else(|reason| ScriptExit { signal: SIGNAL_IO, reason, ..ScriptExit::default() });
    write_exit_file(&exit.encode());
}

/// Overwrites the start of `/.gpun/exit`, whose blocks exist already. The write need not be atomic, because the shim
/// uses the record's contents only after this process has exited.
fn write_exit_file(bytes: &[u8]) {
    if let Ok(fd) = open(format!("{RUN_DIR}/exit").as_bytes(), libc::O_WRONLY, 0) {
        let _ = raw::write_all(fd, bytes);
        raw::close(fd);
    }
}

/// Runs the job to its end. An error is the reason why the script could not be started.
fn run() -> Result<ScriptExit, String> {
    let task = read_task()?;
    if !task.filter.is_empty() {
        raw::add_encoded_seccomp_filter(&task.filter)
            .map_err(|error| format!("cannot restrict the job's system calls: {}", describe(&error)))?;
    }
    if !supervisor::is_of_job() {
        raw::adopt_orphans();
    }
    raw::umask(task.umask);
    // The streams may have relative paths, so this comes first.
    let lacks_work_dir = child::enter_work_dir(&task.work_dir).is_some();
    let streams = open_streams(&task)?;
    supervisor::write_notice(streams.stderr);
    // The work folder may have been made for an output file. As in Slurm, the script then starts in it.
    if lacks_work_dir && let Some(problem) = child::enter_work_dir(&task.work_dir) {
        report_error(streams.stderr, &task, &problem);
    }
    let doomed_folder = if lacks_work_dir && !task.hold { DoomedFolder::current() } else { None };
    let script = if task.hold {
        None
    } else {
        Some(raw::fork(|| exec_script(&task, streams)).map_err(|error| format!("cannot fork: {}", describe(&error)))?)
    };
    let mut supervisor = Supervisor::new(script, streams.stderr);
    let (mut code, signal) = raw::split_status(supervisor.wait_for_script());
    if (code, signal) == (0, 0)
        && let Some(loss) = doomed_folder.as_ref().and_then(|folder| folder.describe_loss("job"))
    {
        report_error(streams.stderr, &task, &loss);
        code = 1;
    }
    if let Some(script) = script
        && let Some(epilog) = hooks::start_epilog(&task, script, streams.stderr)
    {
        hooks::report_epilog(&task, supervisor.wait_for_epilog(epilog), streams.stderr);
    }
    supervisor.wait_for_steps(Duration::from_secs(task.kill_wait_s.into()));
    let usage = supervisor.script_usage;
    let exit = || ScriptExit { code, signal, max_rss_kib: raw::max_rss_kib(), reason: String::new(), usage };
    if supervisor::kill_remaining_processes() {
        // The record tells the shim to free the processes that hang on a FUSE mount of the job.
        write_exit_file(&exit().encode());
        supervisor::reap_all();
    }
    Ok(exit())
}

fn read_task() -> Result<Task, String> {
    let bytes = std::fs::read(format!("{RUN_DIR}/task"))
        .map_err(|error| format!("cannot read the task file: {}", describe(&error)))?;
    Task::decode(&bytes).map_err(|bad| format!("the task file is damaged at byte {}", bad.0))
}

/// Opens the script's streams. This process's own lead out of the container, so it first replaces them by `/dev/null`.
fn open_streams(task: &Task) -> Result<Streams, String> {
    let null = raw::open(c"/dev/null", libc::O_RDWR, 0)
        .map_err(|error| format!("cannot open /dev/null: {}", describe(&error)))?;
    for fd in [STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO] {
        raw::dup_to(null, fd).map_err(|error| describe(&error))?;
    }
    let output_flags = libc::O_WRONLY | libc::O_CREAT | if task.append { libc::O_APPEND } else { libc::O_TRUNC };
    let stdin = open_stream("stdin", &task.stdin, libc::O_RDONLY)?;
    let stdout = open_stream("stdout", &task.stdout, output_flags)?;
    // Two opens of one file would have two positions, and overwrite each other's output.
    let stderr = if task.stderr == task.stdout { stdout } else { open_stream("stderr", &task.stderr, output_flags)? };
    Ok(Streams { stdin, stdout, stderr })
}

/// Opens one stream. Makes the missing folders of an output file, as Slurm does.
fn open_stream(name: &str, path: &[u8], flags: i32) -> Result<RawFd, String> {
    let mut result = open(path, flags, 0o666);
    if flags & libc::O_CREAT != 0 && matches!(&result, Err(error) if error.raw_os_error() == Some(libc::ENOENT)) {
        make_parents(path);
        result = open(path, flags, 0o666);
    }
    result
        .map_err(|error| format!("could not open {name} file {}: {}", String::from_utf8_lossy(path), describe(&error)))
}

fn open(path: &[u8], flags: i32, mode: u32) -> io::Result<RawFd> {
    raw::open(&c_string(path)?, flags, mode)
}

fn make_parents(path: &[u8]) {
    for end in 1..path.len() {
        if path[end] == b'/'
            && let Ok(folder) = c_string(&path[..end])
        {
            // Most of these exist. Any other failure shows when the file is opened again.
            let _ = raw::mkdir(&folder, 0o777);
        }
    }
}

/// Executes the script in a forked child. Returns only if that fails, with the child's exit code.
fn exec_script(task: &Task, streams: Streams) -> i32 {
    raw::start_clean_session();
    raw::allow_debuggers();
    for (from, to) in [(streams.stdin, STDIN_FILENO), (streams.stdout, STDOUT_FILENO), (streams.stderr, STDERR_FILENO)]
    {
        if raw::dup_to(from, to).is_err() {
            return libc::EBADF;
        }
    }
    let env = match hooks::run_prolog(task, child::prepare_environment(task)) {
        Ok(env) => env,
        Err(code) => return code,
    };
    let Some(arguments) = child::exec_arguments(task, &env) else { return libc::EINVAL };
    child::apply_limits(task);
    if let Err(error) = child::apply_remapped_root(task) {
        return child::exit_code(&error);
    }
    let error = raw::exec(&arguments.argv, &arguments.env);
    report_error(STDERR_FILENO, task, &child::describe_exec_error(&task.argv[0], &error));
    child::exit_code(&error)
}
