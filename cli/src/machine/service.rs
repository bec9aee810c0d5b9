//! The package's systemd service, which keeps the daemons up, starts them at boot and drains the machine at shutdown.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use anyhow::{Context, ensure};
use nix::unistd::Pid;

use crate::cluster::DEFAULT_DIR;

const UNIT: &str = "gpunion.service";

/// True if systemd runs this machine and has a service for the cluster in `dir`.
pub fn exists(dir: &Path) -> bool {
    dir == Path::new(DEFAULT_DIR) && Path::new("/run/systemd/system").is_dir() && order(&["cat"]).is_ok()
}

/// Starts the service, now and at each boot.
///
/// # Errors
/// systemd refuses.
pub fn enable() -> anyhow::Result<()> {
    order(&["enable", "--now"])
}

/// Stops the service for good; jobs run on.
///
/// # Errors
/// systemd refuses.
pub fn disable() -> anyhow::Result<()> {
    order(&["disable", "--now"])
}

/// Starts the service if it is enabled: it ends when `gpun down` has stopped the daemons.
///
/// # Errors
/// systemd refuses.
pub fn start_if_enabled() -> anyhow::Result<()> {
    if order(&["is-enabled"]).is_ok() { order(&["start"]) } else { Ok(()) }
}

/// In `ExecStop`: false if the service has ended by itself. The daemons that run then are somebody's new ones.
pub fn is_being_stopped() -> bool {
    std::env::var_os("MAINPID").is_some()
}

/// True while the machine shuts down or reboots.
pub fn machine_shuts_down() -> bool {
    systemctl(&["is-system-running"]).is_ok_and(|ran| ran.stdout.trim_ascii() == b"stopping")
}

/// Moves a daemon into the service of this process, if it has one. In the login session that started it, a shutdown would end it
/// before it has saved the jobs.
pub fn adopt(pid: Pid) {
    let group_of = |process: &str| {
        let groups = fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
        groups.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
    };
    let (own, pid) = (group_of("self"), pid.to_string());
    if let Some(own) = own.filter(|own| own.ends_with(UNIT) && group_of(&pid).as_ref() != Some(own)) {
        // Without cgroup v2 there is no such file.
        let _ = fs::write(format!("/sys/fs/cgroup{own}/cgroup.procs"), pid);
    }
}

fn order(words: &[&str]) -> anyhow::Result<()> {
    let words = [words, &[UNIT]].concat();
    let ran = systemctl(&words)?;
    ensure!(ran.status.success(), "`systemctl {}`: {}", words.join(" "), String::from_utf8_lossy(&ran.stderr).trim());
    Ok(())
}

fn systemctl(words: &[&str]) -> anyhow::Result<Output> {
    Command::new("systemctl").args(words).stdin(Stdio::null()).output().context("cannot run systemctl")
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_service_starts_at_boot_spares_jobs_and_delays_a_shutdown_by_five_minutes_at_most() {
        let unit = include_str!("../../../packaging/gpunion.service");
        let settings = [
            "WantedBy=multi-user.target",
            "KillMode=process",
            "ExecStop=/usr/bin/gpun down --service",
            "TimeoutStopSec=5min",
        ];
        for setting in settings {
            assert!(unit.lines().any(|line| line == setting), "docs/owners.md relies on {setting}");
        }
    }
}
