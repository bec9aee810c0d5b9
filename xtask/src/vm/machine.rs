//! Runs one of two QEMU machines that share a virtual cable. The machine is emulated, so it needs no KVM. It can reach
//! only the other machine, and the host controls it over ssh.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use gpun_testkit::shell;

use super::disk::Disk;

/// The limit of every wait. It is generous, because it only has to end a hang.
const WAIT_LIMIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A running machine, which is switched off on drop.
pub(crate) struct Machine {
    /// `n1` or `n2`.
    pub name: String,
    /// The common path of the machine's files on the host, which differ only in their extension.
    stem: PathBuf,
    key: PathBuf,
    /// The host's port that is forwarded to the machine's ssh server.
    port: u16,
    qemu: Child,
}

impl Machine {
    /// Switches on machine 1 or 2, with the address 10.77.0.NUMBER and its files in `folder`.
    pub(crate) fn start(disk: &Disk, folder: &Path, number: u8) -> Result<Self> {
        let name = format!("n{number}");
        let stem = folder.join(&name);
        let own = stem.display();
        let other = folder.join(format!("n{}", 3 - number));
        let mut copy = Command::new("qemu-img");
        shell::run(
            copy.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]).arg(&disk.image).arg(format!("{own}.disk")),
        )?;
        // This only finds a free port. The listener is closed at once, so that QEMU can bind it.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        // Debian's cloud kernel has NVMe and ext4 built in, so it needs no initrd.
        let kernel_command_line = format!(
            "root=/dev/nvme0n1 rw rootwait console=ttyS0 TERM=dumb mitigations=off net.ifnames=0 systemd.hostname={name} \
             ip=10.0.2.15::10.0.2.2:255.255.255.0::eth0:off ip=10.77.0.{number}:::255.255.255.0::eth1:off"
        );
        let cable =
            format!("local.type=unix,local.path={own}.cable,remote.type=unix,remote.path={}.cable", other.display());
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-nodefaults", "-display", "none", "-machine", "q35", "-smp", "3", "-m", "2048"])
            .args(["-accel", "tcg,thread=multi", "-cpu", "max,la57=off", "-device", "virtio-rng-pci"])
            .args(["-append", &kernel_command_line, "-kernel"])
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

    /// Waits until the machine has booted `count` times in total, and logs in. All later commands share that
    /// connection.
    pub(crate) fn wait_for_boot(&self, count: usize) -> Result<()> {
        let started = Instant::now();
        let console = self.stem.with_extension("console");
        loop {
            // Do not try to log in earlier: QEMU would queue the attempts, and deliver them all at once.
            if has_booted(&console, count) {
                let mut login = self.ssh();
                login.args(["-M", "-N", "-f", "127.0.0.1"]);
                login.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
                if login.status()?.success() {
                    return Ok(());
                }
            }
            ensure!(started.elapsed() < WAIT_LIMIT, "{} does not boot: see {}", self.name, console.display());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn ssh(&self) -> Command {
        let mut ssh = Command::new("ssh");
        ssh.args(["-q", "-F", "none", "-l", "root", "-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]);
        ssh.args(["-oBatchMode=yes", "-oServerAliveInterval=20", "-p", &self.port.to_string(), "-i"]).arg(&self.key);
        ssh.arg("-S").arg(self.stem.with_extension("ssh"));
        ssh
    }

    /// Runs a script with `set -e`. Its standard error is merged into its standard output.
    fn shell(&self, script: &str, input: Stdio) -> Result<Output> {
        let script = format!("exec 2>&1; set -e\n{script}");
        self.ssh().arg("127.0.0.1").arg(script).stdin(input).output().context("cannot start ssh")
    }

    /// Runs a script as root, prints the script and its output, and returns the output. Fails at the script's first
    /// failing command.
    pub(crate) fn run(&self, script: &str) -> Result<String> {
        println!("{}# {}", self.name, script.trim().replace('\n', "\n    "));
        let output = self.shell(script, Stdio::null())?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        print!("{printed}");
        ensure!(output.status.success(), "the script failed on {}: {}", self.name, output.status);
        Ok(printed)
    }

    /// Repeats a script until it succeeds.
    pub(crate) fn wait_until(&self, script: &str) -> Result<()> {
        let started = Instant::now();
        loop {
            let output = self.shell(script, Stdio::null())?;
            if output.status.success() {
                return Ok(());
            }
            if started.elapsed() > WAIT_LIMIT {
                bail!("`{script}` still fails on {}: {}", self.name, String::from_utf8_lossy(&output.stdout));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Copies a file of the host to the path `to` on the machine.
    pub(crate) fn put(&self, file: &Path, to: &str) -> Result<()> {
        let output = self.shell(&format!("cat > {to}"), File::open(file)?.into())?;
        ensure!(
            output.status.success(),
            "cannot write {to} on {}: {}",
            self.name,
            String::from_utf8_lossy(&output.stdout)
        );
        Ok(())
    }

    /// Asks systemd to reboot the machine. Use [`Machine::wait_for_boot`] to wait until it is back.
    pub(crate) fn reboot(&self) -> Result<()> {
        println!("{}# systemctl reboot", self.name);
        // The connection may end before the answer.
        self.shell("systemctl reboot", Stdio::null())?;
        Ok(())
    }
}

/// Returns whether the console's log shows that boot number `count`, counted from 1, has completed.
fn has_booted(console: &Path, count: usize) -> bool {
    let bytes = fs::read(console).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);
    let boot = log.split("] Linux version ").nth(count).unwrap_or_default();
    boot.lines().any(|line| line.contains("Reached target") && line.contains("multi-user"))
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.ssh().args(["-O", "exit", "127.0.0.1"]).output();
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}
