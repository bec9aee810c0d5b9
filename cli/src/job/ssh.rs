//! The system's `ssh`, with the options that lead it into a job.

use std::process::Command;

use anyhow::Context;

use crate::cluster;

/// A command line that ends with the job's host name; `options` come before that.
pub fn command(id: u32, options: &[&str]) -> anyhow::Result<Command> {
    let gpun = std::env::current_exe().context("cannot find this program's own file")?;
    let mut ssh = Command::new("ssh");
    // By a variable: ssh gives the line to a shell, and replaces what begins with `%`.
    ssh.env("GPUN_PROGRAM", gpun).env(cluster::DIR_VARIABLE, cluster::dir()).env("SHELL", "/bin/sh");
    let settings = [
        &format!("ProxyCommand=\"$GPUN_PROGRAM\" ssh --stdio {id}"),
        // The step has shown who is at its other end.
        "StrictHostKeyChecking=no",
        "UserKnownHostsFile=/dev/null",
        "LogLevel=ERROR",
        // What is set for all hosts would end a connection whose job waits for a node.
        "ServerAliveInterval=0",
        CIPHERS,
    ];
    ssh.args(settings.into_iter().flat_map(|setting| ["-o", setting])).args(options).arg(format!("gpun-{id}"));
    Ok(ssh)
}

/// Processors have instructions for it, and not for OpenSSH's first choice.
pub const CIPHERS: &str = "Ciphers=aes256-gcm@openssh.com,chacha20-poly1305@openssh.com";

/// If `ssh` cannot be started.
pub const MISSING: &str = "`ssh` cannot be started: install the package openssh-client";
