//! Works out the environment of a login: the job's variables, the folder in which it begins, and its shell.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use gpun_init::{ACTIVATED_VARIABLE, Task, ssh_files};
use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};

use crate::{editors, node_file, private_file};

/// The variables that are not passed on: the host key, and those that describe the login from which the job was
/// submitted. A name that ends with `_` is a prefix.
const STALE_VARIABLES: [&str; 13] = [
    ssh_files::KEY,
    "SSH_",
    "VSCODE_",
    "TMUX",
    "TMUX_PANE",
    "STY",
    "TERM",
    "TERM_PROGRAM",
    "DISPLAY",
    "SHLVL",
    "PWD",
    "OLDPWD",
    "SLURM_TASK_PID",
];

/// The soft limit on open files, if the hard limit allows it.
const OPEN_FILES_LIMIT: u64 = 65_536;

/// The environment that all connections to a job share.
pub(crate) struct LoginEnvironment {
    pub variables: BTreeMap<OsString, OsString>,
    /// The working directory of new programs.
    pub folder: PathBuf,
    pub shell: PathBuf,
}

impl LoginEnvironment {
    /// Derives the environment from that of the job's script, or from this process's own if the job has no script. Also
    /// links the editors' folders, creates `XDG_RUNTIME_DIR`, and raises the limit on open files.
    pub(crate) fn set_up() -> Self {
        let task = fs::read(node_file("task")).ok().and_then(|bytes| Task::decode(&bytes).ok()).unwrap_or_default();
        let mut variables: BTreeMap<_, _> = std::env::vars_os().collect();
        // With a conda environment this process has the script's variables already, as its activation has changed them.
        if !variables.contains_key(OsStr::new(ACTIVATED_VARIABLE)) {
            variables.extend(task.env.iter().filter_map(|entry| split_variable(entry)));
        }
        variables.retain(|name, _| !is_stale(&name.to_string_lossy()));

        let home = variables.get(OsStr::new("HOME")).map(PathBuf::from).filter(|home| home.is_dir());
        if let Some(home) = &home {
            let job = variables.get(OsStr::new("SLURM_JOB_ID")).map(|id| id.to_string_lossy().into_owned());
            editors::share(home, job.unwrap_or_default());
        }
        let folder = start_folder(home, Path::new(OsStr::from_bytes(&task.work_dir)));
        let shell = choose_shell(variables.get(OsStr::new("SHELL")).map(PathBuf::from));
        let runtime_dir = private_file("run");
        #[expect(clippy::let_underscore_must_use, reason = "the login works without it")]
        let _ = fs::DirBuilder::new().mode(0o700).create(&runtime_dir);

        variables.insert("SHELL".into(), shell.clone().into());
        variables.insert("XDG_RUNTIME_DIR".into(), runtime_dir.into());
        // By this variable, scripts and editors recognise that they run on a remote machine.
        variables.insert("SSH_CONNECTION".into(), "127.0.0.1 0 127.0.0.1 22".into());
        variables.entry("PATH".into()).or_insert_with(|| "/usr/local/bin:/usr/bin:/bin".into());
        raise_open_files_limit();
        Self { variables, folder, shell }
    }
}

/// Splits `NAME=value`.
fn split_variable(entry: &[u8]) -> Option<(OsString, OsString)> {
    let equals = entry.iter().position(|byte| *byte == b'=')?;
    Some((OsStr::from_bytes(&entry[..equals]).to_owned(), OsStr::from_bytes(&entry[equals + 1..]).to_owned()))
}

fn is_stale(name: &str) -> bool {
    STALE_VARIABLES.iter().any(|stale| name == *stale || (stale.ends_with('_') && name.starts_with(stale)))
}

/// Returns the folder in which a login begins. That is the home, except in a sealed job: its home is empty, and only
/// its working folder is delivered to the user.
fn start_folder(home: Option<PathBuf>, work_dir: &Path) -> PathBuf {
    // Only a sealed job has its output in the node's folder.
    let is_sealed = node_file("stdout").exists();
    let folder = match home {
        Some(home) if !is_sealed => home,
        _ => work_dir.to_owned(),
    };
    if folder.is_dir() { folder } else { "/".into() }
}

/// Returns the first shell that exists: the one that `$SHELL` names, that of the user's account, bash, or sh.
fn choose_shell(from_variable: Option<PathBuf>) -> PathBuf {
    let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let candidates = [from_variable, shell_of(&accounts, getuid().as_raw()), Some("/bin/bash".into())];
    candidates.into_iter().flatten().find(|shell| shell.is_file()).unwrap_or_else(|| "/bin/sh".into())
}

/// Returns a user's shell from the text of `/etc/passwd`, unless it is one that refuses logins.
fn shell_of(accounts: &str, uid: u32) -> Option<PathBuf> {
    let account = accounts.lines().find(|line| line.split(':').nth(2).is_some_and(|id| id.parse() == Ok(uid)))?;
    let shell = account.split(':').nth(6)?;
    if ["nologin", "false", "gpun-shell"].iter().any(|name| shell.ends_with(name)) {
        return None;
    }
    Some(shell.into())
}

/// Raises the limit, because editors watch many files and each forwarded connection takes a descriptor.
fn raise_open_files_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum.map(|maximum| maximum.min(OPEN_FILES_LIMIT));
    #[expect(clippy::let_underscore_must_use, reason = "the login works without it")]
    let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_the_submitting_login_are_left_out() {
        let names =
            ["SSH_AUTH_SOCK", "VSCODE_IPC_HOOK_CLI", "TERM", "TERMINFO", ssh_files::KEY, "SLURM_JOB_ID", "PATH"];
        assert_eq!(
            names.into_iter().filter(|name| !is_stale(name)).collect::<Vec<_>>(),
            ["TERMINFO", "SLURM_JOB_ID", "PATH"]
        );
    }

    #[test]
    fn the_shell_is_that_of_the_account() {
        let accounts = "junk\nalice:x:7:7::/home/alice:/bin/zsh\nbob:x:8:7::/:/usr/sbin/nologin\nshort:x:9\n";
        assert_eq!([7, 8, 9, 10].map(|uid| shell_of(accounts, uid)), [Some("/bin/zsh".into()), None, None, None]);
    }
}
