//! Simulates machines and their network. Each machine has its own namespaces of network, mounts and host name.
//!
//! The machine `home` has a bridge, to which each lab's machine is connected by a veth pair. Nothing is changed in the
//! host's own namespaces, and no route leads there.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use gpun_testkit::Namespaces;
use gpun_testkit::{processes, shell};

/// The speed of each lab's connection, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LinkSpeed {
    Unshaped,
    /// 200 Mbit/s, at which the link is the limit even on few cores
    Slow,
    /// 1 Gbit/s
    Gigabit,
    /// 10 Gbit/s
    TenGigabit,
}

impl LinkSpeed {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Unshaped => "unshaped",
            Self::Slow => "200 Mbit/s",
            Self::Gigabit => "1 Gbit/s",
            Self::TenGigabit => "10 Gbit/s",
        }
    }

    pub(super) fn mbit_per_s(self) -> Option<u32> {
        match self {
            Self::Unshaped => None,
            Self::Slow => Some(200),
            Self::Gigabit => Some(1000),
            Self::TenGigabit => Some(10_000),
        }
    }
}

/// A simulated machine. All its processes are killed when it is dropped.
pub(super) struct Machine {
    pub name: &'static str,
    pub address: &'static str,
    namespaces: Namespaces,
    network: PathBuf,
}

impl Machine {
    fn create(name: &'static str, address: &'static str) -> Result<Self> {
        let namespaces = Namespaces::of_network_and_mounts()?;
        let network = processes::namespace(namespaces.pid(), "net").context("cannot find the new network namespace")?;
        Ok(Self { name, address, namespaces, network })
    }

    /// Returns a command that runs on this machine, in the root folder.
    pub(super) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = self.namespaces.enter();
        command.arg(program).stdin(Stdio::null());
        command
    }

    /// Runs a shell script, which stops at its first failure.
    pub(super) fn run_script(&self, script: &str) -> Result<()> {
        shell::run(self.command("sh").args(["-ec", script]))
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        let mut pids = processes::in_network(&self.network);
        pids.retain(|pid| *pid != self.namespaces.pid());
        pids
    }

    /// Returns the bytes that a lab's machine has sent, with their headers.
    pub(super) fn sent_bytes(&self) -> Result<u64> {
        // Eight counters of what was received come first.
        self.link_counter(8)
    }

    pub(super) fn received_bytes(&self) -> Result<u64> {
        self.link_counter(0)
    }

    fn link_counter(&self, column: usize) -> Result<u64> {
        let table = fs::read_to_string(format!("/proc/{}/net/dev", self.namespaces.pid()))?;
        let counters = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
        Ok(counters.and_then(|counters| counters.split_whitespace().nth(column)).context("eth0 is missing")?.parse()?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        processes::kill(&self.pids());
    }
}

/// Three connected machines.
pub(super) struct Network {
    pub home: Machine,
    pub labs: [Machine; 2],
}

impl Network {
    pub(super) fn create(speed: LinkSpeed) -> Result<Self> {
        let home = Machine::create("home", "10.78.0.1")?;
        let gateway = home.address;
        home.run_script(&format!("ip link add hub up type bridge; ip address add {gateway}/24 dev hub"))?;
        let labs = [Machine::create("lab1", "10.78.0.2")?, Machine::create("lab2", "10.78.0.3")?];
        for lab in &labs {
            let Machine { name, address, namespaces, .. } = lab;
            let pid = namespaces.pid();
            home.run_script(&format!("ip link add name {name} up master hub type veth peer name eth0 netns {pid}"))?;
            lab.run_script(&format!(
                "ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"
            ))?;
            if let Some(rate) = speed.mbit_per_s() {
                let shape = format!("tbf rate {rate}mbit burst {rate}kb latency 20ms");
                for (machine, device) in [(&home, *name), (lab, "eth0")] {
                    machine.run_script(&format!("tc qdisc add dev {device} root {shape}"))?;
                }
            }
        }
        Ok(Self { home, labs })
    }
}
