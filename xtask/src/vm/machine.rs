//! One of two machines that share a cable. It is emulated, so it needs no KVM, and reaches nothing but the other.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::disk::Disk;
use crate::context;

/// How long anything is waited for. It only ends a hang.
const PATIENCE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(500);

/// A machine; it is switched off when this is dropped.
pub struct Machine {
    /// `n1` or `n2`.
    pub name: String,
    /// Of its files here, without an extension.
    stem: PathBuf,
    key: PathBuf,
    /// The port of this machine that leads to its ssh server.
    port: u16,
    qemu: Child,
}

impl Machine {
    /// Switches on machine 1 or 2, at the address 10.77.0.NUMBER, with its files in `folder`.
    pub fn start(disk: &Disk, folder: &Path, number: u8) -> Result<Self> {
        let name = format!("n{number}");
        let stem = folder.join(&name);
        let (own, other) = (stem.display(), folder.join(format!("n{}", 3 - number)));
        let mut copy = Command::new("qemu-img");
        context::run(
            copy.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).arg(&disk.image).arg(format!("{own}.disk")),
        )?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        // Debian's cloud kernel has NVMe and ext4 built in, so it needs no initrd.
        let kernel = format!(
            "root=/dev/nvme0n1 rw rootwait console=ttyS0 TERM=dumb mitigations=off net.ifnames=0 systemd.hostname={name} \
             ip=10.0.2.15::10.0.2.2:255.255.255.0::eth0:off ip=10.77.0.{number}:::255.255.255.0::eth1:off"
        );
        let cable =
            format!("local.type=unix,local.path={own}.cable,remote.type=unix,remote.path={}.cable", other.display());
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-nodefaults", "-display", "none", "-machine", "q35", "-smp", "3", "-m", "2048"])
            .args(["-accel", "tcg,thread=multi", "-cpu", "max,la57=off", "-device", "virtio-rng-pci"])
            .args(["-append", &kernel, "-kernel"])
            .arg(&disk.kernel)
            .args(["-serial", &format!("file:{own}.console")])
            .args([
                "-drive",
                &format!("if=none,id=disk,cache=unsafe,file={own}.disk"),
                "-device",
                "nvme,drive=disk,serial=1",
            ])
            .args(["-netdev", &format!("user,id=host,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:22")])
            .args(["-device", "virtio-net-pci,netdev=host,romfile="])
            .args(["-netdev", &format!("dgram,id=cable,{cable}")])
            .args(["-device", &format!("virtio-net-pci,netdev=cable,romfile=,mac=52:54:00:77:00:0{number}")]);
        let qemu = qemu.stdin(Stdio::null()).spawn().context("cannot start QEMU")?;
        Ok(Self { name, stem, key: disk.key.clone(), port, qemu })
    }

    /// Waits until it has booted so many times, and logs in. All commands share that connection.
    pub fn wait_for_boot(&self, count: usize) -> Result<()> {
        let (begun, console) = (Instant::now(), self.stem.with_extension("console"));
        loop {
            let said = String::from_utf8_lossy(&fs::read(&console).unwrap_or_default()).into_owned();
            let boot = said.split("] Linux version ").nth(count).unwrap_or_default();
            // Not earlier: QEMU would keep each attempt, and deliver them all at once.
            if boot.lines().any(|line| line.contains("Reached target") && line.contains("multi-user")) {
                let mut login = self.ssh();
                login
                    .args(["-M", "-N", "-f", "127.0.0.1"])
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null());
                if login.status()?.success() {
                    return Ok(());
                }
            }
            ensure!(begun.elapsed() < PATIENCE, "{} does not boot: see {}", self.name, console.display());
            std::thread::sleep(POLL);
        }
    }

    fn ssh(&self) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-q", "-F", "none", "-l", "root", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]);
        ssh.args(["-oBatchMode=yes", "-oServerAliveInterval=20", "-p", &self.port.to_string(), "-i"]).arg(&self.key);
        ssh.arg("-S").arg(self.stem.with_extension("ssh"));
        ssh
    }

    fn shell(&self, script: &str, input: Stdio) -> Result<Output> {
        let script = format!("exec 2>&1; set -e\n{script}");
        self.ssh().arg("127.0.0.1").arg(script).stdin(input).output().context("cannot start ssh")
    }

    /// Runs a script as root, shows it with what it printed, and returns that. Its first command that fails is an error.
    pub fn run(&self, script: &str) -> Result<String> {
        println!("{}# {}", self.name, script.trim().replace('\n', "\n    "));
        let ran = self.shell(script, Stdio::null())?;
        let said = String::from_utf8_lossy(&ran.stdout).into_owned();
        print!("{said}");
        ensure!(ran.status.success(), "that failed on {}: {}", self.name, ran.status);
        Ok(said)
    }

    /// Runs a script again and again until it succeeds.
    pub fn until(&self, script: &str) -> Result<()> {
        let begun = Instant::now();
        loop {
            let ran = self.shell(script, Stdio::null())?;
            if ran.status.success() {
                return Ok(());
            }
            if begun.elapsed() > PATIENCE {
                bail!("`{script}` does not come true on {}: {}", self.name, String::from_utf8_lossy(&ran.stdout));
            }
            std::thread::sleep(POLL);
        }
    }

    /// Copies a file there.
    pub fn put(&self, file: &Path, to: &str) -> Result<()> {
        let ran = self.shell(&format!("cat > {to}"), File::open(file)?.into())?;
        ensure!(ran.status.success(), "cannot write {to} on {}: {}", self.name, String::from_utf8_lossy(&ran.stdout));
        Ok(())
    }

    /// Has systemd reboot it; [`Machine::wait_for_boot`] says when it is back.
    pub fn reboot(&self) -> Result<()> {
        println!("{}# systemctl reboot", self.name);
        // The connection may end before the answer.
        self.shell("systemctl reboot", Stdio::null()).map(drop)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.ssh().args(["-O", "exit", "127.0.0.1"]).output();
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}
