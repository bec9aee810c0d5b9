//! The preparations between fork and exec that the script and the tasks of steps have in common, and their error
//! messages.

use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use gpun_init::{RUN_DIR, Task};
use libc::STDERR_FILENO;

use crate::raw;

/// Changes to the working directory. If that fails, changes to `/tmp` as Slurm does, and returns a message for the
/// user.
pub(crate) fn enter_work_dir(work_dir: &[u8]) -> Option<String> {
    let Err(error) = c_string(work_dir).and_then(|dir| raw::chdir(&dir)) else { return None };
    if raw::chdir(c"/tmp").is_err() {
        let _ = raw::chdir(c"/");
    }
    let dir = String::from_utf8_lossy(work_dir);
    Some(format!("couldn't chdir to `{dir}': {}: going to /tmp instead", describe(&error)))
}

/// Returns the task's environment with `SLURM_TASK_PID` added.
pub(crate) fn prepare_environment(task: &Task) -> Vec<Vec<u8>> {
    let mut env = task.env.clone();
    add_scratch_folder(&mut env);
    print_warnings(&env);
    provide_tmpdir(task, &mut env);
    // A task inherits the variable of the script that has called `srun`.
    crate::hooks::unset(&mut env, b"SLURM_TASK_PID");
    env.push(format!("SLURM_TASK_PID={}", raw::own_pid()).into_bytes());
    env
}

/// Makes the folder that `TMPDIR` names if it is missing, as Slurm does. If that fails, tells the user and sets
/// `TMPDIR` to `/tmp`.
pub(crate) fn provide_tmpdir(task: &Task, env: &mut [Vec<u8>]) {
    const TMPDIR: &[u8] = b"TMPDIR=";
    if let Some(entry) = env.iter_mut().find(|entry| entry.starts_with(TMPDIR))
        && let Err(problem) = ensure_temporary_folder(&entry[TMPDIR.len()..])
    {
        *entry = b"TMPDIR=/tmp".to_vec();
        report_error(STDERR_FILENO, task, &problem);
        report_error(STDERR_FILENO, task, "Setting TMPDIR to /tmp");
    }
}

/// Sets `SLURM_TMPDIR` if the node has given the job a scratch folder.
fn add_scratch_folder(env: &mut Vec<Vec<u8>>) {
    const PREFIX: &[u8] = b"SLURM_TMPDIR=";
    let Ok(folder) = std::fs::read(format!("{RUN_DIR}/tmpdir")) else { return };
    env.retain(|entry| !entry.starts_with(PREFIX));
    env.push([PREFIX, folder.as_slice()].concat());
}

/// Shows the node's warnings to the user of a job without a script, through the node's first task of the first step.
fn print_warnings(env: &[Vec<u8>]) {
    if env.iter().any(|entry| entry == b"SLURM_STEP_ID=0")
        && env.iter().any(|entry| entry == b"SLURM_LOCALID=0")
        && let Ok(warnings) = std::fs::read(format!("{RUN_DIR}/unseen"))
    {
        let _ = raw::write_all(STDERR_FILENO, &warnings);
    }
}

fn ensure_temporary_folder(folder: &[u8]) -> Result<(), String> {
    let Err(error) = c_string(folder).and_then(|path| raw::mkdir(&path, 0o700)) else { return Ok(()) };
    let name = String::from_utf8_lossy(folder);
    if error.raw_os_error() != Some(libc::EEXIST) {
        return Err(format!("Unable to create TMPDIR [{name}]: {}", describe(&error)));
    }
    if !Path::new(OsStr::from_bytes(folder)).is_dir() {
        return Err(format!("TMPDIR [{name}] is not a directory"));
    }
    Ok(())
}

/// The arguments and the environment in the form that `execve` takes.
pub(crate) struct ExecArguments {
    pub argv: Vec<CString>,
    pub env: Vec<CString>,
}

/// Converts the task's arguments and `env`. If one contains a NUL, tells the user and returns `None`.
pub(crate) fn exec_arguments(task: &Task, env: &[Vec<u8>]) -> Option<ExecArguments> {
    if let Ok(argv) = c_strings(&task.argv)
        && let Ok(env) = c_strings(env)
    {
        return Some(ExecArguments { argv, env });
    }
    report_error(STDERR_FILENO, task, "execve(): an argument or a variable holds a NUL byte");
    None
}

/// Sets the task's soft limits. Call it late, because a low `NOFILE` or `AS` would break the other preparations.
pub(crate) fn apply_limits(task: &Task) {
    for &(resource, soft) in &task.rlimits {
        raw::set_soft_limit(resource, soft);
    }
}

/// Makes this process root if the task asks for that. If it fails, tells the user.
pub(crate) fn apply_remapped_root(task: &Task) -> io::Result<()> {
    if !task.is_root {
        return Ok(());
    }
    become_namespace_root().inspect_err(|error| {
        report_error(STDERR_FILENO, task, &format!("cannot make the task root of a user namespace: {error}"));
    })
}

/// Makes this process root of a new user namespace, like `unshare --map-root-user`. It stays the same user to everybody
/// else.
fn become_namespace_root() -> io::Result<()> {
    let (uid, gid) = raw::own_ids();
    raw::enter_new_user_namespace()?;
    // Like process 1, this process is not dumpable, and so could not write its own maps. It has nothing to protect,
    // because it is about to become the user's program.
    raw::set_dumpable(true);
    // The kernel allows a map of groups only after this.
    std::fs::write("/proc/self/setgroups", "deny")?;
    std::fs::write("/proc/self/uid_map", format!("0 {uid} 1"))?;
    std::fs::write("/proc/self/gid_map", format!("0 {gid} 1"))?;
    crate::single_user::ignore_changes_of_ids()
}

/// Returns the message for a failed `execve`. The kernel also reports `ENOENT` for a script whose interpreter is
/// missing, and then the message names the interpreter.
pub(crate) fn describe_exec_error(program: &[u8], error: &io::Error) -> String {
    if error.raw_os_error() == Some(libc::ENOENT)
        && let Some(interpreter) = read_interpreter(program)
    {
        return format!("execve(): bad interpreter({interpreter}): {}", describe(error));
    }
    format!("execve(): {}: {}", String::from_utf8_lossy(program), describe(error))
}

/// Returns the program in a script's `#!` line, or `None` if the file is missing or is not a script.
pub(crate) fn read_interpreter(program: &[u8]) -> Option<String> {
    let script = std::fs::read(OsStr::from_bytes(program)).ok()?;
    let line = script.strip_prefix(b"#!")?.split(|&byte| byte == b'\n').next()?;
    let interpreter = line.split(|&byte| byte == b' ' || byte == b'\t').find(|word| !word.is_empty())?;
    Some(String::from_utf8_lossy(interpreter).into_owned())
}

/// Returns the exit code of a child that could not start its program, which is the error's number.
pub(crate) fn exit_code(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(1)
}

/// Writes an error line for the user to `fd`, in Slurm's format.
pub(crate) fn report_error(fd: RawFd, task: &Task, message: &str) {
    let signature = String::from_utf8_lossy(&task.signature);
    let _ = raw::write_all(fd, format!("{signature}: error: {message}\n").as_bytes());
}

/// Returns the system's text for an error, without Rust's `(os error N)`.
pub(crate) fn describe(error: &io::Error) -> String {
    let full = error.to_string();
    full.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Fails with `EINVAL` if the bytes contain a NUL.
pub(crate) fn c_string(bytes: &[u8]) -> io::Result<CString> {
    CString::new(bytes).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))
}

fn c_strings(list: &[Vec<u8>]) -> io::Result<Vec<CString>> {
    list.iter().map(|bytes| c_string(bytes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_has_only_its_own_pid() {
        let mut env = prepare_environment(&Task { env: vec![b"SLURM_TASK_PID=0".to_vec()], ..Task::default() });
        env.retain(|entry| entry.starts_with(b"SLURM_TASK_PID="));
        assert_eq!(env, [format!("SLURM_TASK_PID={}", std::process::id()).into_bytes()]);
    }
}
