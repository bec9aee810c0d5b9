//! What a login finds: the job's variables, a folder to begin in, and a shell.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use gpun_init::{Task, door};
use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};

/// Variables that describe the login from which the job was submitted. A name that ends with `_` stands for all that begin so.
const STALE: [&str; 13] = [
    door::KEY,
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

/// The same for all connections.
pub struct Home {
    pub variables: BTreeMap<OsString, OsString>,
    pub folder: PathBuf,
    pub shell: PathBuf,
}

impl Home {
    /// From the job's script, and for a job without one from what this process was started with.
    pub fn find() -> Self {
        let task =
            fs::read(crate::of_node("task")).ok().and_then(|bytes| Task::decode(&bytes).ok()).unwrap_or_default();
        let of_script = task.env.iter().filter_map(|entry| {
            let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
            Some((OsStr::from_bytes(name).to_owned(), OsStr::from_bytes(&value[1..]).to_owned()))
        });
        let mut variables: BTreeMap<_, _> = std::env::vars_os().chain(of_script).collect();
        variables.retain(|name, _| !is_stale(&name.to_string_lossy()));
        let own = variables.get(OsStr::new("HOME")).map(PathBuf::from).filter(|home| home.is_dir());
        if let Some(home) = &own {
            let job = variables.get(OsStr::new("SLURM_JOB_ID")).map(|id| id.to_string_lossy().into_owned());
            crate::editors::share(home, job.unwrap_or_default());
        }
        // Only a sealed job has its output in the node's folder. Its home is empty, and only its workspace comes back.
        let is_sealed = crate::of_node("stdout").exists();
        let folder = match own {
            Some(home) if !is_sealed => home,
            _ => OsStr::from_bytes(&task.work_dir).into(),
        };
        let accounts = fs::read_to_string("/etc/passwd").unwrap_or_default();
        let named = variables.get(OsStr::new("SHELL")).map(PathBuf::from);
        let shells = named.into_iter().chain(shell_of(&accounts, getuid().as_raw())).chain(["/bin/bash".into()]);
        let shell = shells.into_iter().find(|shell| shell.is_file()).unwrap_or_else(|| "/bin/sh".into());
        let runtime = crate::private("run");
        let _ = fs::DirBuilder::new().mode(0o700).create(&runtime);
        variables.extend([("SHELL".into(), shell.clone().into()), ("XDG_RUNTIME_DIR".into(), runtime.into())]);
        // Scripts and editors tell by it that they run on a remote machine.
        variables.insert("SSH_CONNECTION".into(), "127.0.0.1 0 127.0.0.1 22".into());
        variables.entry("PATH".into()).or_insert_with(|| "/usr/local/bin:/usr/bin:/bin".into());
        // Editors watch many files, and each forwarded connection takes a descriptor.
        let most = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: most.map(|most| most.min(65_536)), maximum: most });
        Self { variables, folder: if folder.is_dir() { folder } else { "/".into() }, shell }
    }
}

fn is_stale(name: &str) -> bool {
    STALE.iter().any(|stale| name == *stale || (stale.ends_with('_') && name.starts_with(stale)))
}

/// The login shell of a user, if it lets anybody in.
fn shell_of(accounts: &str, uid: u32) -> Option<PathBuf> {
    let own = accounts.lines().find(|line| line.split(':').nth(2).is_some_and(|id| id.parse() == Ok(uid)))?;
    own.split(':').nth(6).filter(|shell| !shell.ends_with("nologin") && !shell.ends_with("false")).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_the_submitting_login_are_left_out() {
        let names = ["SSH_AUTH_SOCK", "VSCODE_IPC_HOOK_CLI", "TERM", "TERMINFO", door::KEY, "SLURM_JOB_ID", "PATH"];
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
