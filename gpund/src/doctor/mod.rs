//! Whether this machine can run and save jobs, and what to do where it cannot. `gpun doctor` prints it.

pub mod gpus;
mod sealed_trial;
pub mod sealing;
mod trial;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Serialize;

use crate::config::Machine;
use crate::container::{allows_user_namespaces, network};
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// `mount_setattr` came with it.
const KERNEL_MIN: (u32, u32) = (5, 12);
const RUNC_MIN: (u32, u32) = (1, 1);
/// Older ones fail on current kernels.
const CRIU_MIN: (u32, u32) = (4, 0);

const INSTALL_CRIU: &str = "run /usr/lib/gpunion/install-criu (packaging/install-criu in the sources), then \
                            `gpun down --keep-jobs && gpun up`";

/// The result of one check.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What was checked.
    pub check: &'static str,
    /// What was found.
    pub found: String,
    /// What to do about it; `None`: it is in order.
    pub advice: Option<String>,
}

impl Finding {
    fn new(check: &'static str, found: impl Into<String>, is_ok: bool, advice: &str) -> Self {
        Self { check, found: found.into(), advice: (!is_ok).then(|| advice.to_owned()) }
    }
}

/// What the machine has.
#[derive(Clone, Debug)]
struct Facts {
    kernel: String,
    user_namespaces: bool,
    cgroup_v2: bool,
    lacking_controllers: Vec<&'static str>,
    /// Path and answer to `--version`; `None`: not installed.
    runc: Option<(PathBuf, String)>,
    criu: Option<(PathBuf, String)>,
}

/// Looks at kernel, control groups, runc, CRIU and what `gpund.toml` names. Changes nothing.
pub fn examine(machine: &Machine) -> Vec<Finding> {
    let cgroups = Cgroups::detect(&Linux).unwrap_or_else(|_| Cgroups::parse(""));
    let kernel = nix::sys::utsname::uname().map(|names| names.release().to_string_lossy().into_owned());
    let mut findings = judge(&Facts {
        kernel: kernel.unwrap_or_default(),
        user_namespaces: allows_user_namespaces(&Linux),
        cgroup_v2: cgroups.is_v2(),
        lacking_controllers: cgroups.lacking(&Linux, &["cpu", "cpuset", "freezer", "memory", "pids"]),
        runc: machine.runtime().ok().map(with_version),
        criu: machine.criu().map(with_version),
    });
    findings.push(match network::lacking() {
        None => Finding::new("sealed jobs", "pasta and nftables are there", true, ""),
        // Other machines are of use without.
        Some(what) => Finding::new(
            "sealed jobs",
            format!("none run here: {what}"),
            !machine.apart,
            "run `apt-get install passt nftables`",
        ),
    });
    let advice = "correct gpund.toml or create what it names, then run `gpun down --keep-jobs && gpun up`";
    findings.extend(machine.missing().into_iter().map(|what| Finding::new("gpund.toml", what, false, advice)));
    findings
}

/// Saves a small job of an ordinary user and restores it as another node would, below the cluster's folder.
pub fn try_move(machine: &Machine, cluster_dir: &Path, shim: &Path) -> Finding {
    const CHECK: &str = "trial";
    if !nix::unistd::geteuid().is_root() {
        return Finding::new(CHECK, "only root can start containers", false, "run this as root");
    }
    let moved = trial::run(machine, cluster_dir, shim);
    move_finding(CHECK, "a user's job was saved, and continued under its memory limit", moved)
}

/// Starts a sealed job, and then moves one. The machine's nodes offer or refuse sealed jobs by the first result. Nothing is tried where
/// [`examine`] or [`try_move`] names what is missing.
pub fn try_sealed(machine: &Machine, cluster_dir: &Path, shim: &Path) -> Vec<Finding> {
    const START: &str = "sealed start";
    const MOVE: &str = "sealed move";
    if !nix::unistd::geteuid().is_root() || network::lacking().is_some() {
        return Vec::new();
    }
    if let Err(error) = sealing::try_start(machine, cluster_dir, shim, sealing::Repeat::Always) {
        let advice = "mend the cause; `journalctl -k -g DENIED` shows what AppArmor has refused";
        return vec![Finding::new(START, format!("{error:#}"), false, advice)];
    }
    let started = match network::way_out() {
        Some(_) => "a sealed job ran, and had a network",
        None => "a sealed job ran; pasta was not tried, because this machine has no default route",
    };
    let moved = trial::apart(machine, cluster_dir, sealed_trial::FOLDER, |machine, dir| {
        sealed_trial::move_job(machine, dir, shim)
    });
    vec![Finding::new(START, started, true, ""), move_finding(MOVE, "a sealed job was saved, and continued", moved)]
}

fn move_finding(check: &'static str, success: &str, moved: anyhow::Result<()>) -> Finding {
    let Err(error) = moved else { return Finding::new(check, success, true, "") };
    let advice =
        format!("mend what else `gpun doctor` names; if CRIU fails, a newer one may know this kernel: {INSTALL_CRIU}");
    Finding::new(check, format!("{error:#}"), false, &advice)
}

fn with_version(program: PathBuf) -> (PathBuf, String) {
    let said = Command::new(&program).arg("--version").stdin(Stdio::null()).output();
    (program, said.map(|said| String::from_utf8_lossy(&said.stdout).into_owned()).unwrap_or_default())
}

fn judge(facts: &Facts) -> Vec<Finding> {
    let Facts { kernel, lacking_controllers: lacking, .. } = facts;
    let is_new = version(kernel).is_some_and(|(_, found)| found >= KERNEL_MIN);
    let groups = format!("version {}", if facts.cgroup_v2 { 2 } else { 1 });
    let groups = if lacking.is_empty() { groups } else { format!("{groups}, without {}", lacking.join(", ")) };
    vec![
        Finding::new("kernel", kernel, is_new, &format!("boot Linux {}.{} or later", KERNEL_MIN.0, KERNEL_MIN.1)),
        Finding::new(
            "user namespaces",
            if facts.user_namespaces { "allowed" } else { "user.max_user_namespaces is 0, so only root's jobs start" },
            facts.user_namespaces,
            "run `sysctl user.max_user_namespaces=16384`, and change the line in /etc/sysctl.d that sets it to 0",
        ),
        Finding::new(
            "cgroups",
            groups,
            lacking.is_empty(),
            "remove cgroup_disable from the kernel's command line; in a container, have these controllers delegated to it",
        ),
        program("runc", facts.runc.as_ref(), RUNC_MIN, "run `apt-get install runc`, or name one in gpund.toml"),
        program("CRIU", facts.criu.as_ref(), CRIU_MIN, INSTALL_CRIU),
    ]
}

fn program(name: &'static str, found: Option<&(PathBuf, String)>, least: (u32, u32), advice: &str) -> Finding {
    let Some((path, said)) = found else { return Finding::new(name, "not installed", false, advice) };
    let (found, is_ok) = match version(said) {
        Some((text, number)) if number >= least => (format!("{text} at {}", path.display()), true),
        Some((text, _)) => (format!("{text} at {} is older than {}.{}", path.display(), least.0, least.1), false),
        None => (format!("{} does not run, or does not tell its version", path.display()), false),
    };
    Finding::new(name, found, is_ok, advice)
}

/// The first word that is a version, and its first two numbers.
fn version(text: &str) -> Option<(&str, (u32, u32))> {
    text.split_whitespace().find_map(|word| {
        let mut numbers = word.split(|sign: char| !sign.is_ascii_digit()).map(str::parse);
        Some((word, (numbers.next()?.ok()?, numbers.next()?.ok()?)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_is_named_with_what_to_do() {
        fn has(said: &str) -> Option<(PathBuf, String)> {
            Some(("/x".into(), said.to_owned()))
        }
        let debian = Facts {
            kernel: "6.12.48+deb13-cloud-amd64".into(),
            user_namespaces: true,
            cgroup_v2: true,
            lacking_controllers: Vec::new(),
            runc: has("runc version 1.1.15+ds1\nspec: 1.0.2-dev\n"),
            criu: has("Version: 4.1.1\n"),
        };
        let rows: [(fn(&mut Facts), &[&str]); 8] = [
            (|_| {}, &[]),
            (|facts| facts.kernel = "5.4.0-216-generic".into(), &["5.4.0-216-generic: boot Linux 5.12"]),
            (|facts| facts.user_namespaces = false, &["only root's jobs start: run `sysctl"]),
            (|facts| facts.lacking_controllers = vec!["memory"], &["version 2, without memory: remove"]),
            (|facts| facts.runc = has("runc version 1.0.0~rc93"), &["is older than 1.1: run `apt-get"]),
            (|facts| facts.criu = has("Version: 3.17.1"), &["3.17.1 at /x is older than 4.0: run /usr/lib"]),
            (|facts| facts.criu = has(""), &["/x does not run"]),
            (|facts| (facts.runc, facts.criu) = (None, None), &["not installed: run `apt", "not installed: run /usr"]),
        ];
        for (change, right) in rows {
            let mut facts = debian.clone();
            change(&mut facts);
            let faults = judge(&facts).into_iter().filter_map(|one| Some(format!("{}: {}", one.found, one.advice?)));
            let faults: Vec<String> = faults.collect();
            assert_eq!(faults.len(), right.len(), "{faults:?}");
            assert!(faults.iter().zip(right).all(|(fault, words)| fault.contains(words)), "{faults:?}");
        }
    }
}
