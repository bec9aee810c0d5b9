//! `gpun ssh-config`: the lines by which OpenSSH, and so every editor, finds jobs.

use std::path::Path;

use anyhow::{Context, ensure};
use clap::Args;

use crate::{catalog::examples, cluster, controller, job::ssh, out::Out, people::People};

/// Print the lines for ~/.ssh/config that make `ssh gpun-7` lead into job 7.
///
/// scp, rsync, forwarded ports, VS Code, Cursor and JetBrains Gateway then work with that name too. Your own computer needs only
/// OpenSSH and your account on a login node. Run there, once: ssh LOGIN gpun ssh-config >> ~/.ssh/config
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun ssh-config --login login.example.edu", "for your own computer"),
    ("gpun ssh-config --here >> ~/.ssh/config", "for a machine of the cluster"),
]))]
pub struct Options {
    /// The name by which your computer reaches this machine (default: the address to which you are connected)
    #[arg(long, value_name = "HOST")]
    login: Option<String>,
    /// For this machine itself; the default unless you came by ssh
    #[arg(long, conflicts_with = "login")]
    here: bool,
}

/// Prints them.
///
/// # Errors
/// No controller answers, or a name cannot stand in such a file.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let name =
        controller::show_cluster(&mut controller::connect().inspect_err(controller::hint)?)?.settings.cluster_name;
    let user = People::default().name(nix::unistd::getuid().as_raw());
    let came_by = std::env::var("SSH_CONNECTION").ok().filter(|_| !args.here);
    let login = match (&args.login, came_by.as_deref().map(|text| text.split(' ').collect::<Vec<_>>()).as_deref()) {
        (Some(host), _) => Some((host.clone(), None)),
        (None, Some([_, _, address, port])) => {
            Some(((*address).to_owned(), (*port != "22").then(|| (*port).to_owned())))
        }
        _ => None,
    };
    // In a cluster's `bin` it finds that cluster, whatever the variables of a login are.
    let in_cluster = cluster::dir().join("bin/gpun");
    let gpun = if in_cluster.exists() { std::path::absolute(in_cluster)? } else { std::env::current_exe()? };
    out.text(&lines(&name, &user, login, &gpun)?);
    Ok(0)
}

/// Free of shell syntax: some editors split the command themselves.
fn lines(cluster: &str, user: &str, login: Option<(String, Option<String>)>, gpun: &Path) -> anyhow::Result<String> {
    let gpun = gpun.to_str().context("the path of gpun is not UTF-8")?;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@._-/:+".contains(c);
    let login_words = login.iter().flat_map(|(host, port)| [Some(host), port.as_ref()]).flatten().map(String::as_str);
    for word in login_words.chain([user, gpun]) {
        ensure!(word.chars().all(is_plain) && !word.starts_with('-'), "`{word}` cannot stand in ssh's ProxyCommand");
    }
    let through = login.map(|(host, port)| {
        let user = if host.contains('@') { String::new() } else { format!("-l {user} ") };
        format!("ssh -T {user}{}{host} ", port.map(|port| format!("-p {port} ")).unwrap_or_default())
    });
    let (through, cluster) = (through.unwrap_or_default(), cluster.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    // The empty line: the file may not end with a line feed.
    Ok(format!(
        "\nHost gpun-*\n  User {user}\n  ProxyCommand {through}{gpun} ssh --stdio %n\n  HostKeyAlias gpun-{cluster}-{user}\n  \
         StrictHostKeyChecking accept-new\n  ServerAliveInterval 0\n  {}\n",
        ssh::CIPHERS.replace('=', " ")
    ))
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
        for (login, gpun, right) in rows {
            let login = login.map(|(host, port): (&str, Option<&str>)| (host.to_owned(), port.map(str::to_owned)));
            let text = lines("a\nb", "alice", login, Path::new(gpun)).ok();
            let command =
                text.as_deref().and_then(|text| text.split_once("ProxyCommand ")?.1.split_once(" ssh --stdio %n\n"));
            assert_eq!(command.map(|(command, _)| command), right);
            assert!(text.is_none_or(|text| text.contains("HostKeyAlias gpun-a-b-alice\n")));
        }
    }
}
