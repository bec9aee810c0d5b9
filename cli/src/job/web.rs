//! Gives a web app in a job an address: by the machine's web proxy, or by one that runs for as long as the command does.

use std::{
    io::{self, BufRead, BufReader},
    process::{Command, Stdio},
};

use anyhow::Context;
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::{
    gate::ask,
    host_name,
    pb::{Publish, Published},
};

use crate::{cluster, machine::daemon, out::Out};

/// How an app is reached.
#[derive(Args)]
pub struct Way {
    /// Serve it from this command, on a port of this machine's loopback; the default where no web proxy runs
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    local: Option<u16>,
}

impl Way {
    /// Prints a link to the app.
    pub fn publish(&self, request: &Publish, out: &mut Out) -> anyhow::Result<u8> {
        if self.local.is_none()
            && let Some(published) = ask(&cluster::dir(), request)?
        {
            show(&published, out);
            out.line("The same command prints another link.");
            return Ok(0);
        }
        let folder = tempfile::tempdir().context("cannot make a temporary folder")?;
        let mut gate = Command::new(daemon::program("gpun-gate")?);
        gate.args(["--url=http://*.localhost", &format!("--listen=127.0.0.1:{}", self.local.unwrap_or(0))]);
        gate.arg("--private").arg(folder.path()).env(cluster::DIR_VARIABLE, cluster::dir());
        // It ends with its input, and so with this process.
        let mut gate = gate.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start gpun-gate")?;
        let _input = gate.stdin.take();
        let ready = gate.stdout.take().and_then(|said| BufReader::new(said).lines().next()?.ok());
        let port = ready.as_deref().and_then(|line| line.rsplit(':').next()).context("the web proxy did not start")?;
        let ask = || ask(folder.path(), request)?.context("the web proxy has ended");
        if std::env::var_os("SSH_CONNECTION").is_some() && self.local.is_none_or(|port| port == 0) {
            out.line(&format!("On your own computer, first run:\n  ssh -N -L {port}:localhost:{port} {}", host_name()));
        }
        show(&ask()?, out);
        out.line("Enter prints another link. Ctrl-C closes the address; the app keeps running.");
        out.flush();
        for _ in io::stdin().lines().map_while(Result::ok) {
            show(&ask()?, out);
        }
        gate.wait()?;
        Ok(1)
    }
}

/// No browser is started: other users could read the link in its command line, and use it first.
fn show(published: &Published, out: &mut Out) {
    let Published { address, link, .. } = published;
    out.line(&printable(&format!(
        "Open this link within a minute. It works once, and then {address} stays open to that browser."
    )));
    out.line(&printable(&format!("  {link}")));
    out.flush();
}
