//! Publishes a web app that runs in a job: through the machine's web proxy, or through a private one that runs for as
//! long as the command does.

use std::{
    io::{self, BufRead, BufReader},
    process::{Child, ChildStdin, Command, Stdio},
};

use anyhow::Context;
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::{
    core::TimeMs,
    gate::ask,
    host_name,
    pb::{AppKey, Publish, Published},
};
use tempfile::TempDir;

use super::session;
use crate::{
    cluster,
    machine::daemon,
    out::{Out, complain},
};

/// How an app is reached.
#[derive(Args)]
pub(crate) struct PublishOptions {
    /// Serve the app from this command, on a loopback port of this machine; the default if no web proxy is running
    #[arg(long, value_name = "PORT", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    local: Option<u16>,
}

impl PublishOptions {
    /// Publishes the app, prints a link to it, and returns the exit status.
    pub(crate) fn publish(&self, request: &Publish, out: &mut Out) -> anyhow::Result<u8> {
        if self.local.is_none()
            && let Some(published) = ask(&cluster::dir(), request)?
        {
            print_link(&published, out);
            out.line("Run the same command again for another link.");
            return Ok(0);
        }
        let proxy = PrivateProxy::start(self.local.unwrap_or(0))?;
        if let Some(hint) = &proxy.forwarding_hint {
            out.line(hint);
        }
        print_link(&proxy.ask(request)?, out);
        out.line("Press Enter for another link. Ctrl-C closes the address; the app keeps running.");
        out.flush();
        for _ in io::stdin().lines().map_while(Result::ok) {
            print_link(&proxy.ask(request)?, out);
        }
        proxy.wait()
    }

    /// Sends a request that adds a key, prints the key, and returns the exit status.
    pub(crate) fn publish_with_key(&self, request: &Publish, out: &mut Out) -> anyhow::Result<u8> {
        if self.local.is_none()
            && let Some(published) = ask(&cluster::dir(), request)?
        {
            print_key(&published, out)?;
            return Ok(0);
        }
        let proxy = PrivateProxy::start(self.local.unwrap_or(0))?;
        if let Some(hint) = &proxy.forwarding_hint {
            complain(hint);
        }
        print_key(&Published { address: format!("http://localhost:{}", proxy.port), ..proxy.ask(request)? }, out)?;
        complain("This command serves the address, so leave it running. Ctrl-C ends the key; the app keeps running.");
        proxy.wait()
    }
}

/// A web proxy on the loopback, which ends with this process.
struct PrivateProxy {
    process: Child,
    /// The proxy exits when its input is closed. The pipe is taken out of `process`, because `wait` would close it.
    _input: Option<ChildStdin>,
    folder: TempDir,
    port: String,
    forwarding_hint: Option<String>,
}

impl PrivateProxy {
    /// Port 0 means any free port.
    fn start(requested_port: u16) -> anyhow::Result<Self> {
        crate::confined::check_local_program().context("this needs the site's web proxy on this machine")?;
        let folder = tempfile::tempdir().context("cannot create a temporary folder")?;
        let mut command = Command::new(daemon::program("gpun-gate")?);
        command.args(["--url=http://*.localhost", &format!("--listen=127.0.0.1:{requested_port}")]);
        command.arg("--private").arg(folder.path()).env(cluster::DIR_VARIABLE, cluster::dir());
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("cannot start gpun-gate")?;
        let port = read_port(&mut process).context("the web proxy did not start")?;
        // A user who names the port has usually forwarded it already, as in `ssh -L PORT:localhost:PORT`.
        let needs_forwarding = std::env::var_os("SSH_CONNECTION").is_some() && requested_port == 0;
        let forwarding_hint = needs_forwarding
            .then(|| format!("On your own computer, first run:\n  ssh -N -L {port}:localhost:{port} {}", host_name()));
        Ok(Self { _input: process.stdin.take(), process, folder, port, forwarding_hint })
    }

    fn ask(&self, request: &Publish) -> anyhow::Result<Published> {
        ask(self.folder.path(), request)?.context("the web proxy has exited")
    }

    /// Returns the command's exit status if the proxy ends first.
    fn wait(mut self) -> anyhow::Result<u8> {
        self.process.wait()?;
        Ok(1)
    }
}

/// Waits for the proxy's first line of output, and returns the port with which it ends.
fn read_port(proxy: &mut Child) -> Option<String> {
    let line = BufReader::new(proxy.stdout.take()?).lines().next()?.ok()?;
    line.rsplit(':').next().map(str::to_owned)
}

/// Prints a new key. Standard output gets nothing else, so that a script can capture it.
fn print_key(published: &Published, out: &mut Out) -> anyhow::Result<()> {
    let key = published.keys.first().context("the web proxy sent no key")?;
    complain(&describe_key(key, &published.address));
    complain("It is shown only once. Send it as `Authorization: Bearer KEY`.");
    out.line(&printable(&key.text));
    out.flush();
    Ok(())
}

pub(crate) fn describe_key(key: &AppKey, address: &str) -> String {
    let expiry = session::format_time(TimeMs(key.expires_s.saturating_mul(1000)));
    printable(&format!("Key {} opens {address} until {expiry}, or until the job ends.", key.id)).into_owned()
}

/// Prints a one-time link. No browser is started, because other users could read the link in its command line and use
/// it first.
fn print_link(published: &Published, out: &mut Out) {
    let Published { address, link, .. } = published;
    out.line(&printable(&format!(
        "Open this link within a minute. It works once, and then {address} stays open to that browser."
    )));
    out.line(&printable(&format!("  {link}")));
    out.flush();
}
