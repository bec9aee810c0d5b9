//! Builds the command line with which the system's `ssh` connects to a job.

use std::process::Command;

use anyhow::Context;
pub(crate) use gpun_compat::ssh_config::CIPHERS;
use gpun_host::distribution::{Distribution, Package};

use crate::cluster;

/// Returns an `ssh` command for job `id`. `options` are put before the host name, which is the last argument.
pub(crate) fn command(id: u32, node: Option<&str>, options: &[&str]) -> anyhow::Result<Command> {
    let gpun = std::env::current_exe().context("cannot find this program's executable")?;
    let mut ssh = Command::new("ssh");
    // The path is passed in a variable, because ssh expands `%` in the proxy command and then hands it to a shell.
    // That is the shell in `SHELL`, so it is set to one that understands the quoting below.
    ssh.env("GPUN_PROGRAM", gpun).env(cluster::DIR_VARIABLE, cluster::dir()).env("SHELL", "/bin/sh");
    let mut target = id.to_string();
    if let Some(node) = node {
        // A shared connection could lead to another node.
        ssh.env("GPUN_SSH_NODE", node).args(["-o", "ControlPath=none"]);
        target.insert_str(0, "--node=\"$GPUN_SSH_NODE\" ");
    }
    let settings = [
        &format!("ProxyCommand=\"$GPUN_PROGRAM\" ssh --stdio {target}"),
        // The step has already authenticated the other end.
        "StrictHostKeyChecking=no",
        "UserKnownHostsFile=/dev/null",
        "LogLevel=ERROR",
        // An interval from the user's configuration would end the connection while the job waits for a node.
        "ServerAliveInterval=0",
        CIPHERS,
    ];
    for setting in settings {
        ssh.args(["-o", setting]);
    }
    ssh.args(options).arg(format!("gpun-{id}"));
    Ok(ssh)
}

/// Returns the error message for an `ssh` that cannot be started.
pub(crate) fn missing_ssh_message() -> String {
    format!("cannot run `ssh`: as root, {}", Distribution::current().install_advice(&[Package::SSH_CLIENT]))
}
