//! Controls the package's systemd service, which starts the daemons at boot, keeps them up, and drains the machine at
//! shutdown.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use nix::unistd::Pid;

use super::daemon::{Daemon, POLL_INTERVAL};
use crate::cluster::DEFAULT_DIR;

const UNIT: &str = "gpunion.service";

/// How long the service may take to start the daemons.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The unit's optional file of environment variables, such as `HTTPS_PROXY`.
const ENVIRONMENT_FILE: &str = "/etc/default/gpunion";

/// Returns whether systemd runs this machine and has a service for the cluster in `dir`.
///
/// The package's unit runs `gpun up` without `--dir`, so no other folder than the default has a service.
pub(crate) fn exists(dir: &Path) -> bool {
    dir == Path::new(DEFAULT_DIR) && Path::new("/run/systemd/system").is_dir() && control_unit(&["cat"]).is_ok()
}

/// Returns the unit's file, followed by the site's drop-ins.
pub(crate) fn text() -> anyhow::Result<String> {
    let output = systemctl(&["cat", UNIT])?;
    ensure!(output.status.success(), "`systemctl cat {UNIT}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Adds the variables of the unit's environment file to the command of a daemon, if `dir` is the service's folder. The
/// service adopts the daemons that a shell has started, so they would lack the variables otherwise. A variable that
/// this process has stays as it is.
pub(crate) fn add_environment(dir: &Path, daemon: &mut Command) -> anyhow::Result<()> {
    if dir != Path::new(DEFAULT_DIR) || !Path::new(ENVIRONMENT_FILE).exists() {
        return Ok(());
    }
    let bytes = fs::read(ENVIRONMENT_FILE).with_context(|| format!("cannot read {ENVIRONMENT_FILE}"))?;
    for (name, value) in String::from_utf8_lossy(&bytes).lines().filter_map(parse_assignment) {
        if std::env::var_os(name).is_none() {
            daemon.env(name, value);
        }
    }
    Ok(())
}

/// Parses a line `NAME=VALUE`, whose value may be in quotes. Returns `None` for other lines, which systemd skips too.
fn parse_assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let name = name.trim();
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return None;
    }
    let value = value.trim();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    Some((name, unquoted.unwrap_or(value)))
}

/// Starts the service, and has it start at each boot.
pub(crate) fn enable() -> anyhow::Result<()> {
    control_unit(&["enable", "--now"])
}

/// Stops the service, and keeps it from starting at boot. Jobs keep running.
pub(crate) fn disable() -> anyhow::Result<()> {
    control_unit(&["disable", "--now"])
}

/// Has systemd start the service, unless it runs, and does not wait for that.
pub(crate) fn begin_start() -> anyhow::Result<()> {
    control_unit(&["start", "--no-block"])
}

/// Starts the service if it is enabled. It ends by itself whenever `gpun down` stops the daemons.
pub(crate) fn start_if_enabled() -> anyhow::Result<()> {
    if control_unit(&["is-enabled"]).is_ok() { control_unit(&["start"]) } else { Ok(()) }
}

/// Has an enabled service start the daemons in `dir` if none runs, and waits until it has done that or failed. Daemons that
/// a shell starts lack the service's confinement, although it adopts them.
pub(crate) fn start_daemons_if_enabled(dir: &Path) -> anyhow::Result<()> {
    let has_daemon =
        || Daemon::controllers(dir).iter().chain(&super::stop::node_daemons(dir)).any(|daemon| daemon.pid().is_some());
    if has_daemon() || !exists(dir) || control_unit(&["is-enabled"]).is_err() {
        return Ok(());
    }
    // The service outlasts its daemons by a moment.
    control_unit(&["restart"])?;
    let begun = Instant::now();
    let has_started = || has_daemon() && super::daemon::lock(dir).is_ok();
    while !has_started() && begun.elapsed() < START_TIMEOUT && control_unit(&["is-active"]).is_ok() {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns, in `ExecStop`, whether systemd is stopping the service. If the service has ended by itself instead, any
/// daemons that are running were started anew by somebody else.
pub(crate) fn is_being_stopped() -> bool {
    // systemd sets this variable only while the service's main process is running.
    std::env::var_os("MAINPID").is_some()
}

/// Returns, in `ExecStop`, whether systemd is going to start the service again.
pub(crate) fn is_being_restarted() -> bool {
    systemctl(&["list-jobs", "--no-legend", UNIT])
        .is_ok_and(|jobs| String::from_utf8_lossy(&jobs.stdout).contains("restart"))
}

/// Returns whether the machine is shutting down or rebooting.
pub(crate) fn machine_shuts_down() -> bool {
    systemctl(&["is-system-running"]).is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}

/// Moves a daemon into the service's cgroup, if this process runs in the service. If the daemon stayed in the login
/// session that started it, a shutdown would kill it before it has saved the jobs.
pub(crate) fn adopt(pid: Pid) {
    let Some(own_cgroup) = cgroup_of("self") else { return };
    let pid = pid.to_string();
    if own_cgroup.ends_with(UNIT) && cgroup_of(&pid).as_ref() != Some(&own_cgroup) {
        #[expect(clippy::let_underscore_must_use, reason = "the file does not exist without cgroup v2")]
        let _ = fs::write(format!("/sys/fs/cgroup{own_cgroup}/cgroup.procs"), pid);
    }
}

/// Returns the cgroup v2 path of a process, which is named as in `/proc`.
fn cgroup_of(process: &str) -> Option<String> {
    let cgroups = fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    cgroups.lines().find_map(|line| line.strip_prefix("0::")).map(str::to_owned)
}

/// Runs `systemctl` with `args` on the service, and fails unless it succeeds.
fn control_unit(args: &[&str]) -> anyhow::Result<()> {
    let args = [args, &[UNIT]].concat();
    let output = systemctl(&args)?;
    ensure!(
        output.status.success(),
        "`systemctl {}`: {}",
        args.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

fn systemctl(args: &[&str]) -> anyhow::Result<Output> {
    Command::new("systemctl").args(args).stdin(Stdio::null()).output().context("cannot run systemctl")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_and_a_shell_read_the_same_environment_file() {
        let unit = include_str!("../../../packaging/gpunion.service");
        assert!(unit.lines().any(|line| line == format!("EnvironmentFile=-{ENVIRONMENT_FILE}")));
        for (line, expected) in [
            ("HTTPS_PROXY=http://proxy:3128/?a=b", Some(("HTTPS_PROXY", "http://proxy:3128/?a=b"))),
            (" no_proxy = \"a, b\" ", Some(("no_proxy", "a, b"))),
            ("SSL_CERT_FILE='/etc/site.pem'", Some(("SSL_CERT_FILE", "/etc/site.pem"))),
            ("EMPTY=", Some(("EMPTY", ""))),
            ("#HTTPS_PROXY=x", None),
            ("; HTTPS_PROXY=x", None),
            ("export HTTPS_PROXY=x", None),
            ("=x", None),
            ("", None),
        ] {
            assert_eq!(parse_assignment(line), expected, "{line}");
        }
    }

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
            assert!(unit.lines().any(|line| line == setting), "docs/owners/ relies on {setting}");
        }
    }
}
