//! Finds the account of a person whom the site's login proxy names, and creates it at a first login (ADR 0040).
//!
//! The campus's provider decides who has which name, and the cluster's operators do not control it. So no name leads to
//! an account with more rights than an ordinary user has. Operators are refused in [`super::access`], because a user
//! can become one during a login.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use gpun_core::command::Identity;
use gpun_host::log::Discard as _;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::{Pid, User},
};
use tokio::{process::Command, sync::Mutex, time::timeout};

use super::{Error, blocking};
use crate::{config::login::LoginSettings, users::UserDirectory};

/// How long `[login] create` may run. oauth2-proxy waits 30 seconds for an answer.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest name that `useradd` takes.
const NAME_MAX_BYTES: usize = 32;

/// Held while an account is created, so that two tabs do not create it twice.
static CREATING: Mutex<()> = Mutex::const_new(());

/// The accounts that a campus login can reach.
pub(crate) struct CampusLogin {
    pub settings: LoginSettings,
    /// The value of `rest_slurm_user`. Tokens with this name act as root, even before it has an account.
    slurm_user: Option<String>,
}

impl CampusLogin {
    pub(crate) fn new(settings: LoginSettings, slurm_user: Option<String>) -> Self {
        Self { settings, slurm_user }
    }

    /// Returns the account of `person`, which is the value of the proxy's header.
    pub(crate) async fn account_of(&self, person: &str, cluster_dir: &str) -> Result<Identity, Error> {
        let name = user_name(person, self.settings.domain.as_deref()).map_err(Error::Denied)?;
        if self.slurm_user.as_ref() == Some(&name) {
            return Err(system_account(&name));
        }
        let account = match look_up(&name).await? {
            Some(account) => account,
            None => self.create(&name, person, cluster_dir).await?,
        };
        if !is_ordinary(&account, &self.settings.uids, &self.trusted_uids().await?) {
            return Err(system_account(&name));
        }
        Ok(account)
    }

    /// Returns the users whose jobs could act as others: the proxy's on the login socket, and Slurm's with a token.
    async fn trusted_uids(&self) -> Result<Vec<u32>, Error> {
        let names = [Some(self.settings.proxy_user.clone()), self.slurm_user.clone()];
        let users = UserDirectory::default();
        blocking(move || names.iter().flatten().filter_map(|name| users.uid_of_user(name)).collect()).await
    }

    async fn create(&self, name: &str, person: &str, cluster_dir: &str) -> Result<Identity, Error> {
        let Some(program) = &self.settings.create else {
            return Err(Error::Denied(format!("There is no account {name} on this cluster. Ask an operator for one.")));
        };
        let turn = CREATING.lock().await;
        if let Some(account) = look_up(name).await? {
            return Ok(account);
        }
        let command = create_command(program, name, person, cluster_dir);
        // A task of its own finishes the account even if the browser leaves.
        let running = tokio::spawn(async move {
            let _turn = turn;
            run(command, CREATE_TIMEOUT).await
        });
        let error = match running.await.map_err(Error::internal)? {
            Ok(()) => match look_up(name).await? {
                Some(account) => {
                    tracing::info!(user = name, uid = account.uid, "account created at a first login");
                    return Ok(account);
                }
                None => "it succeeded, but the user is still unknown".to_owned(),
            },
            Err(error) => format!("{error:#}"),
        };
        tracing::error!(user = name, program = %program.display(), %error, "login.create failed; the login is refused");
        Err(Error::Internal(format!(
            "The account {name} could not be created. Ask an operator, who finds the reason in the controller's log."
        )))
    }
}

fn system_account(name: &str) -> Error {
    Error::Denied(format!(
        "{name} is a system account here, which the campus login does not open. Ask an operator for another account."
    ))
}

/// Returns the user name for a value of the proxy's header, in lower case. The error is the text for the person.
///
/// The name is safe as a program's argument and as a folder's name, and cannot be taken for a uid.
fn user_name(person: &str, domain: Option<&str>) -> Result<String, String> {
    let name = match (domain, person.split_once('@')) {
        (None, _) => person,
        (Some(domain), Some((name, given))) if given.eq_ignore_ascii_case(domain) => name,
        (Some(domain), _) => {
            return Err(format!("{person:.80} is not an address at {domain}. Log in with one that is."));
        }
    };
    let is_valid = name.len() <= NAME_MAX_BYTES
        && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        && !name.bytes().all(|byte| byte.is_ascii_digit());
    if !is_valid {
        return Err(format!(
            "{name:.80} cannot be a user name here. A name has at most {NAME_MAX_BYTES} letters, digits, dots, dashes \
             and underscores, begins with a letter or a digit, and is not a number. Ask an operator for an account."
        ));
    }
    Ok(name.to_ascii_lowercase())
}

/// Returns whether an account is a person's, and has no rights beyond a user's.
fn is_ordinary(account: &Identity, uids: &[(u32, u32)], trusted_uids: &[u32]) -> bool {
    account.uid != 0
        && account.gid != 0
        && !trusted_uids.contains(&account.uid)
        && uids.iter().any(|&(first, last)| (first..=last).contains(&account.uid))
}

/// Looks a user up. An error of the directory does not count as an unknown user, for whom an account would be made.
async fn look_up(name: &str) -> Result<Option<Identity>, Error> {
    let owned = name.to_owned();
    match blocking(move || User::from_name(&owned)).await? {
        Ok(user) => Ok(user.map(|user| Identity { uid: user.uid.as_raw(), gid: user.gid.as_raw() })),
        Err(error) => Err(Error::Internal(format!("The user {name} cannot be looked up ({error}). Try again later."))),
    }
}

fn create_command(program: &Path, name: &str, person: &str, cluster_dir: &str) -> Command {
    let mut command = Command::new(program);
    command.args([name, person]).current_dir("/").env_clear().env("GPUN_DIR", cluster_dir);
    command.env("PATH", format!("{cluster_dir}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"));
    command
}

/// Runs a program that must succeed. After `longest` it is killed, together with its children.
async fn run(mut command: Command, longest: Duration) -> anyhow::Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0);
    let child = command.spawn().context("it cannot be started")?;
    let group = child.id().context("it has no process id")?;
    let Ok(output) = timeout(longest, child.wait_with_output()).await else {
        killpg(Pid::from_raw(group.cast_signed()), Signal::SIGKILL).log_err();
        bail!("it was killed after {} s", longest.as_secs());
    };
    let output = output?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "it ended with {}: {:.1000}", output.status, stderr.trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_gives_a_name_only_of_the_sites_domain() {
        let edu = Some("example.edu");
        let longest = "a".repeat(NAME_MAX_BYTES);
        let too_long = format!("{longest}a");
        let rows = [
            ("alice@example.edu", edu, Some("alice")),
            ("Alice.B-c_1@Example.EDU", edu, Some("alice.b-c_1")),
            ("21ab@example.edu", edu, Some("21ab")),
            ("alice", None, Some("alice")),
            (longest.as_str(), None, Some(longest.as_str())),
            (too_long.as_str(), None, None),
            ("alice", edu, None),
            ("alice@example.edu", None, None),
            ("alice@other.edu", edu, None),
            ("alice@cs.example.edu", edu, None),
            ("alice@example.edu.other.edu", edu, None),
            ("alice@other.edu@example.edu", edu, None),
            ("alice@example.edu,bob@example.edu", edu, None),
            ("alice+lab@example.edu", edu, None),
            ("@example.edu", edu, None),
            ("0@example.edu", edu, None),
            ("-o@example.edu", edu, None),
            ("..@example.edu", edu, None),
            ("a/b@example.edu", edu, None),
            ("a b@example.edu", edu, None),
            ("\u{e4}@example.edu", edu, None),
        ];
        for (person, domain, wanted) in rows {
            assert_eq!(user_name(person, domain).ok().as_deref(), wanted, "{person}");
        }
    }

    #[test]
    fn root_system_accounts_and_the_proxy_are_not_ordinary() {
        let settings: LoginSettings = toml::from_str("socket = '/s'\nproxy_user = 'p'\nheader = 'H'").unwrap();
        let usual = settings.uids.as_slice();
        let all = [(0, u32::MAX)].as_slice();
        // Each row has a uid, a gid, the ranges of people, and whether the account is ordinary.
        let rows = [
            (1000, 1000, usual, true),
            (1_234_567, 100, usual, true),
            (999, 1000, usual, false),
            (64_030, 64_030, usual, false),
            (65_534, 65_534, usual, false),
            (1000, 0, usual, false),
            (2000, 2000, usual, false),
            (999, 999, all, true),
            (0, 1000, all, false),
        ];
        for (uid, gid, uids, wanted) in rows {
            assert_eq!(is_ordinary(&Identity { uid, gid }, uids, &[2000]), wanted, "{uid}:{gid}");
        }
    }

    #[tokio::test]
    async fn a_program_that_fails_or_hangs_is_reported() {
        let rows = [
            ("echo no room >&2; exit 3", Duration::from_secs(120), "no room"),
            ("sleep 1000", Duration::from_millis(10), "killed"),
        ];
        for (script, longest, words) in rows {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            let error = run(command, longest).await.unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }
}
