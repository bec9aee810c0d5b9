//! `gpun-shell` is the login shell of people who have a key instead of a shell account (ADR 0056).
//!
//! It runs four times for a login, always as the user:
//!
//! 1. `--authorize` is sshd's `AuthorizedKeysCommand`. It forces the key's fingerprint as the command.
//! 2. `-c FINGERPRINT` is how sshd then calls the shell. This only drops the environment, which PAM may have read from
//!    a file in her home. `gpun` is static, so the loader's variables have had no effect.
//! 3. `--watch` waits for the fourth, and ends the session when the key stops being valid.
//! 4. `--confine` enters the [`sandbox`], and becomes the program that she has asked for.

mod request;
mod words;

use std::{
    env,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use gpun_depot::sandbox::{self, SYSTEM_PATH, Sandbox};
use gpun_host::folders::KEY_SHELL;
use gpun_proto::{
    pb,
    quick::{CallError, Code},
};
use nix::{
    sys::signal::{SigSet, Signal, killpg},
    unistd::{getpid, getppid, getuid},
};

use self::request::{Program, Request};
use crate::{
    cluster, controller,
    out::{Out, complain},
    people::{People, Person},
};

const SFTP_SERVER_PATH: &str = "/usr/lib/openssh:/usr/libexec/openssh:/usr/libexec/ssh:/usr/lib/ssh";
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the stage that the arguments name, and returns the exit status.
pub(super) fn run(args: &[String]) -> u8 {
    run_stage(&args.iter().map(String::as_str).collect::<Vec<_>>()).unwrap_or_else(|error| {
        complain(&format!("{KEY_SHELL}: {error:#}"));
        1
    })
}

fn run_stage(args: &[&str]) -> anyhow::Result<u8> {
    match *args {
        ["--authorize", fingerprint, kind, key] => {
            let mut out = Out::default();
            if Account::own()?.has_key(fingerprint)? {
                out.line(&format!("restrict,pty,command=\"{fingerprint}\" {kind} {key}"));
            }
            Ok(out.finish(0))
        }
        ["-c", fingerprint] => {
            let line = env::var_os("SSH_ORIGINAL_COMMAND").unwrap_or_default();
            Err(next_stage(&["--watch", fingerprint]).arg(line).exec().into())
        }
        ["--watch", fingerprint, line] => watch(&Account::own()?, fingerprint, line),
        ["--confine", line] => confine(&Account::own()?, &Request::parse(line)?),
        _ => bail!("this account has no shell: add an SSH key in the dashboard, and log in with that"),
    }
}

fn next_stage(args: &[&str]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(KEY_SHELL).args(args).env_clear().env("PATH", SYSTEM_PATH);
    command.envs(env::var_os("TERM").map(|terminal| ("TERM", terminal)));
    command
}

struct Account {
    person: Person,
    /// The cluster in whose `bin` her login shell is.
    cluster_dir: PathBuf,
}

impl Account {
    /// Refuses an account with another shell, because that would read her profile before any forced command.
    fn own() -> anyhow::Result<Self> {
        let person = People::default().find(getuid().as_raw()).context("this user has no account")?.clone();
        let Some(cluster_dir) = person.shell.strip_suffix(&format!("/bin/{KEY_SHELL}")).map(PathBuf::from) else {
            bail!("the login shell of {} is {}, and not a cluster's bin/{KEY_SHELL}", person.name, person.shell);
        };
        Ok(Self { person, cluster_dir })
    }

    fn has_key(&self, fingerprint: &str) -> Result<bool, CallError> {
        let mut client = controller::connect_to(&self.cluster_dir, controller::QUERY_PATIENCE)?;
        client.set_timeout(Some(CHECK_TIMEOUT))?;
        match client.list_ssh_keys(&pb::ListSshKeysRequest {}) {
            Err(error) if error.code() == Some(Code::PermissionDenied) => Ok(false),
            reply => Ok(reply?.fingerprints.iter().any(|valid| valid == fingerprint)),
        }
    }
}

fn watch(account: &Account, fingerprint: &str, line: &str) -> anyhow::Result<u8> {
    const INVALID: &str = "this key is not valid any more: see \"SSH keys\" in the dashboard";
    let sshd = getppid();
    // sshd checks the key only once for a connection, which can carry new sessions for days.
    ensure!(account.has_key(fingerprint).context("cannot check your key")?, INVALID);
    let mut child = next_stage(&["--confine", line]).spawn()?;
    // Ctrl-C is for the program, which may outlast it.
    SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT]).thread_block()?;
    let (sender, ended) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait()));
    loop {
        match ended.recv_timeout(CHECK_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            status => {
                let status = status??;
                return Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8);
            }
        }
        // Without a terminal, sshd does not signal the end of a connection, and an `srun` would keep its allocation.
        if getppid() != sshd {
            killpg(getpid(), Signal::SIGHUP)?;
        }
        // A session outlasts an outage of the controllers, as jobs do.
        if let Ok(false) = account.has_key(fingerprint) {
            // A client that does not read the message must not delay the end.
            thread::spawn(|| complain(&format!("{KEY_SHELL}: {INVALID}")));
            thread::sleep(Duration::from_millis(200));
            // sshd has made this process the leader of a group, which also holds the program's children.
            killpg(getpid(), Signal::SIGKILL)?;
        }
    }
}

/// Returns only on an error.
fn confine(account: &Account, request: &Request) -> anyhow::Result<u8> {
    let Account { person: Person { name, home, .. }, cluster_dir } = account;
    let is_own = sandbox::is_own_home(getuid(), home.as_ref());
    ensure!(is_own, "the home {home} is missing on this machine, or is not yours: ask an operator");
    let (sandbox, program) = match request.program {
        Program::Transfer(name) => {
            let program = sandbox::find_program(name, &format!("{SYSTEM_PATH}:{SFTP_SERVER_PATH}"))
                .with_context(|| format!("{name} is not installed here: ask an operator"))?;
            (Sandbox::for_transfer(&program)?, program)
        }
        Program::Gpun => {
            let program = cluster_dir.join("bin/gpun").canonicalize()?;
            (Sandbox::for_cluster(cluster_dir)?.with_program(&program), program)
        }
    };
    sandbox.enter(getuid(), name, home.as_ref()).context("cannot confine the command")?;
    let mut command = Command::new(program);
    let folder = Path::new(home).join(request.folder.as_ref().map(|word| word.with_home(home)).unwrap_or_default());
    env::set_current_dir(&folder).with_context(|| format!("cannot open the folder {}", folder.display()))?;
    command.args(request.args.iter().flat_map(|word| word.expand(home)));
    // Her jobs inherit these variables.
    command.envs([("HOME", home), ("USER", name), ("LOGNAME", name)]).env("SHELL", sandbox::SHELL_IN_JOBS);
    command.env("PATH", format!("{}/bin:{SYSTEM_PATH}", cluster_dir.display())).env(cluster::DIR_VARIABLE, cluster_dir);
    Err(command.exec()).context("cannot start the command")
}
