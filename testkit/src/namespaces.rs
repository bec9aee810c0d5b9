//! Gives a simulated machine a network of its own.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

/// A network namespace in which only the loopback interface is up. Creating one needs root.
///
/// It lasts until this value is dropped or its process dies, and then as long as a program runs in it.
pub struct Namespaces {
    /// The process that keeps the namespaces alive. It exits when its input is closed.
    holder: Child,
    /// The options that select them, which are the same for `unshare` and `nsenter`.
    kinds: &'static [&'static str],
}

impl Namespaces {
    pub fn of_network() -> Result<Self> {
        Self::create(&["--net"])
    }

    /// Commands in these namespaces start in the root folder. They may change the host name too.
    pub fn of_network_and_mounts() -> Result<Self> {
        Self::create(&["--net", "--mount", "--uts"])
    }

    fn create(kinds: &'static [&'static str]) -> Result<Self> {
        let mut unshare = Command::new("unshare");
        unshare.args(kinds).args(["sh", "-c", "ip link set lo up && echo && exec cat"]);
        let mut holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        // Until it has printed its line, the holder may still be in the caller's namespaces.
        let output = holder.stdout.as_mut().context("its output is a pipe")?;
        output.read_exact(&mut [0]).context("cannot create a network namespace: it needs root, and ip of iproute2")?;
        Ok(Self { holder, kinds })
    }

    /// Returns a process by which `ip` and `/proc` find the namespaces.
    pub fn pid(&self) -> u32 {
        self.holder.id()
    }

    /// Returns a command that runs its further arguments in the namespaces.
    pub fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(self.kinds).args(["--target", &self.pid().to_string(), "--"]);
        command
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Err(error) = self.holder.kill().and_then(|()| self.holder.wait()) {
            eprintln!("cannot end process {}, which keeps a network namespace: {error}", self.pid());
        }
    }
}
