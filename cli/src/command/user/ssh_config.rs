//! `gpun ssh-config` prints the configuration with which OpenSSH, and so every editor that uses it, reaches jobs.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::ssh_config::job_hosts;

use crate::{catalog::examples, cluster, controller, out::Out, people::People};

/// Print the lines for ~/.ssh/config that make `ssh gpun-7` connect to job 7.
///
/// scp, rsync, forwarded ports, VS Code, Cursor and JetBrains Gateway then work with that name too. Your own computer
/// needs only OpenSSH and your account on a login node. Run this once on your computer: ssh LOGIN gpun ssh-config >>
/// ~/.ssh/config
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun ssh-config --login login.example.edu", "for your own computer"),
    ("gpun ssh-config --here >> ~/.ssh/config", "for a machine of the cluster"),
]))]
pub(crate) struct Options {
    /// The name by which your computer reaches this machine (default: the address to which you are connected)
    #[arg(long, value_name = "HOST")]
    login: Option<String>,
    /// Print the lines for this machine itself; the default unless you are connected by ssh
    #[arg(long, conflicts_with = "login")]
    here: bool,
}

/// The machine of the cluster through which a user's own computer reaches jobs.
struct LoginNode {
    /// A name or an address, which may begin with `USER@`.
    host: String,
    /// `None` means ssh's default port.
    port: Option<String>,
}

impl LoginNode {
    /// Returns the address to which the current SSH connection was made, if there is one.
    fn from_current_connection() -> Option<Self> {
        let connection = std::env::var("SSH_CONNECTION").ok()?;
        let fields: Vec<&str> = connection.split(' ').collect();
        let [_client_address, _client_port, address, port] = fields[..] else { return None };
        let port = if port == "22" { None } else { Some(port.to_owned()) };
        Some(Self { host: address.to_owned(), port })
    }

    /// Returns the words that run a command on this node, with a space at the end.
    fn command_prefix(&self, user: &str) -> anyhow::Result<String> {
        check_word(&self.host)?;
        let mut prefix = "ssh -T ".to_owned();
        if !self.host.contains('@') {
            prefix.push_str(&format!("-l {user} "));
        }
        if let Some(port) = &self.port {
            check_word(port)?;
            prefix.push_str(&format!("-p {port} "));
        }
        Ok(format!("{prefix}{} ", self.host))
    }
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let cluster = controller::show_cluster(&mut controller::connect().inspect_err(controller::hint)?)?;
    let user = People::default().name(nix::unistd::getuid().as_raw());
    let login = match &args.login {
        Some(host) => Some(LoginNode { host: host.clone(), port: None }),
        None if args.here => None,
        None => LoginNode::from_current_connection(),
    };
    out.text(&format_config(&cluster.settings.cluster_name, &user, login.as_ref(), &gpun_path()?)?);
    Ok(0)
}

/// Returns the path by which the configuration runs `gpun`. The link in the cluster's `bin` is preferred, because a
/// `gpun` that is started there finds its cluster whatever variables a login has.
fn gpun_path() -> std::io::Result<PathBuf> {
    let in_cluster = cluster::dir().join("bin/gpun");
    if in_cluster.exists() { std::path::absolute(in_cluster) } else { std::env::current_exe() }
}

fn format_config(cluster: &str, user: &str, login: Option<&LoginNode>, gpun: &Path) -> anyhow::Result<String> {
    let gpun = gpun.to_str().context("the path of gpun is not UTF-8")?;
    let prefix = match login {
        Some(login) => login.command_prefix(user)?,
        None => String::new(),
    };
    check_word(user)?;
    check_word(gpun)?;
    Ok(job_hosts(cluster, user, &format!("{prefix}{gpun}")))
}

/// Refuses a word of the ProxyCommand that would need quoting or that looks like an option. The command has to be free
/// of shell syntax, because some editors split it themselves.
fn check_word(word: &str) -> anyhow::Result<()> {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "@._-/:+".contains(c));
    ensure!(is_plain && !word.starts_with('-'), "`{word}` cannot be used in ssh's ProxyCommand");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_no_shell_syntax() {
        let rows = [
            (None, "/c/gpun", Some("/c/gpun")),
            (Some(("login", None)), "/c/gpun", Some("ssh -T -l alice login /c/gpun")),
            (Some(("::1", Some("2222"))), "/c/gpun", Some("ssh -T -l alice -p 2222 ::1 /c/gpun")),
            (Some(("al@login", None)), "/c/gpun", Some("ssh -T al@login /c/gpun")),
            (Some(("a;b", None)), "/c/gpun", None),
            (Some(("-oX", None)), "/c/gpun", None),
            (None, "/my cluster/gpun", None),
        ];
        for (login, gpun, expected) in rows {
            let login = login.map(|(host, port): (&str, Option<&str>)| LoginNode {
                host: host.to_owned(),
                port: port.map(str::to_owned),
            });
            let text = format_config("a\nb", "alice", login.as_ref(), Path::new(gpun)).ok();
            let command =
                text.as_deref().and_then(|text| text.split_once("ProxyCommand ")?.1.split_once(" ssh --stdio %n\n"));
            assert_eq!(command.map(|(command, _)| command), expected);
            assert!(text.is_none_or(|text| text.contains("HostKeyAlias gpun-a-b-alice\n")));
        }
    }
}
