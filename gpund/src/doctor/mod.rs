//! Checks whether this machine can run and save jobs, and says what to do where it cannot. `gpun doctor` prints the
//! result.

pub mod driver_child;
pub mod gpus;
mod model_trial;
mod recording;
mod report;
mod sealed_trial;
pub mod sealing;
mod trial;

use std::path::Path;
use std::time::Instant;

use gpun_host::distribution::{Distribution, Package};
use serde::Serialize;

use crate::config::{MachineConfig, locate_program};
use crate::container::{allows_user_namespaces, network};
use crate::sys::cgroup::Cgroups;
use crate::sys::version::{InstalledProgram, Version, find_version};
use crate::sys::{Linux, runc};

/// The first kernel with `mount_setattr`.
const KERNEL_MIN: Version = (5, 12);
/// The first kernel that puts an overlay on mounts with mapped owners.
const KERNEL_FOR_IMAGES: Version = (5, 19);
const RUNC_MIN: Version = (1, 1);
/// The version that the package brings.
const RUNC_SUPPORTED: Version = (1, 4);
/// Older versions of CRIU fail on current kernels.
const CRIU_MIN: Version = (4, 0);

const RESTART: &str = "`gpun down --keep-jobs && gpun up`";

const OLD_KERNEL_WARNING: &str = "before Linux 5.19, each start or move of a job with an image sets the owner of all \
                                  its files, which takes up to a minute, and such jobs may not be saved";

const OLD_RUNC_WARNING: &str = "runc before 1.4 may lack security fixes; on x86-64 the package brings a current one, \
                                which is used unless gpund.toml names another";

/// The name of the check of what `gpund.toml` names.
const CONFIG_CHECK: &str = "gpund.toml";

/// The result of one check.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check.
    pub check: &'static str,
    /// The state that the check found, in words.
    pub found: String,
    /// The remedy, or `None` if the check passed.
    pub advice: Option<String>,
    /// A drawback that remains although the check passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The duration of a check that runs a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// The number of lines that the check has added to [`gpus::GpuReport::calls`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_count: Option<usize>,
    /// The node whose GPU was checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The address of the GPU that was checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pci: Option<String>,
    /// The machine lacks what the check needs, which is no failure.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub untested: bool,
}

impl Finding {
    fn passed(check: &'static str, found: impl Into<String>) -> Self {
        Self { check, found: found.into(), ..Self::default() }
    }

    fn failed(check: &'static str, found: impl Into<String>, advice: &str) -> Self {
        let found = found.into();
        let advice = if names_full_disk(&found) { "free some space on this machine's disk" } else { advice };
        Self { check, found, advice: Some(advice.to_owned()), ..Self::default() }
    }

    fn lasted_since(self, started: Instant) -> Self {
        Self { duration_ms: Some(started.elapsed().as_millis() as u64), ..self }
    }
}

/// Returns whether a trial has failed for lack of disk space. Its error has passed through other programs as text.
fn names_full_disk(error: &str) -> bool {
    ["o space left on device", "disk only has room", "disk has no room"].iter().any(|words| error.contains(words))
}

/// The properties of the machine that the basic checks judge.
#[derive(Clone, Debug)]
struct MachineFacts {
    distribution: Distribution,
    kernel: String,
    user_namespaces: bool,
    cgroup_v2: bool,
    lacking_controllers: Vec<&'static str>,
    runc: Option<InstalledProgram>,
    criu: Option<InstalledProgram>,
}

/// Says how to get a current CRIU. The package's script takes it from the archive of Debian or Ubuntu.
fn criu_advice(distribution: Distribution) -> String {
    if matches!(distribution, Distribution::Debian | Distribution::Ubuntu) {
        let script = "/usr/lib/gpunion/install-criu (packaging/install-criu in the sources)";
        return format!("run {script} and follow it, then {RESTART}");
    }
    let (major, minor) = CRIU_MIN;
    format!("install the latest CRIU, at least {major}.{minor}, and name it in gpund.toml; then run {RESTART}")
}

fn repair_runc_advice() -> String {
    let install = Distribution::current().install_advice(&[Package::RUNC]);
    format!("correct or remove `runc` in gpund.toml, or {install}; then run {RESTART}")
}

fn find_runc(machine: &MachineConfig) -> Option<InstalledProgram> {
    let path = machine.runtime().ok()?;
    Some(InstalledProgram::ask_version(locate_program(&path)))
}

/// Checks the kernel, control groups, runc, CRIU, the tools for sealed jobs and what `gpund.toml` names. Changes
/// nothing.
pub fn examine(machine: &MachineConfig) -> Vec<Finding> {
    let cgroups = Cgroups::detect(&Linux).unwrap_or_else(|_| Cgroups::parse(""));
    let kernel = nix::sys::utsname::uname().map(|names| names.release().to_string_lossy().into_owned());
    let facts = MachineFacts {
        distribution: Distribution::current(),
        kernel: kernel.unwrap_or_default(),
        user_namespaces: allows_user_namespaces(&Linux),
        cgroup_v2: cgroups.is_v2(),
        lacking_controllers: cgroups.missing_controllers(&Linux, &["cpu", "cpuset", "freezer", "memory", "pids"]),
        runc: find_runc(machine),
        criu: machine.criu().map(InstalledProgram::ask_version),
    };
    let mut findings = judge(&facts);
    findings.push(check_job_start(machine, facts.runc.as_ref()));
    findings.push(check_sealing_tools(machine));
    let advice = format!("correct gpund.toml or create what it names, then run {RESTART}");
    for missing in machine.missing() {
        findings.push(Finding::failed(CONFIG_CHECK, missing, &advice));
    }
    findings
}

/// Saves a small job of an ordinary user, and restores it as another node would. Works below the cluster's folder.
pub fn try_move(machine: &MachineConfig, cluster_dir: &Path, shim: &Path) -> Finding {
    const CHECK: &str = "trial";
    if !nix::unistd::geteuid().is_root() {
        // `gpun doctor` recognises the skipped trial by this text.
        return Finding::failed(CHECK, "only root can start containers", "run `sudo gpun doctor`");
    }
    // The first call notes which process has asked. In the service's unit, Ctrl-C ends only that one.
    trial::is_abandoned();
    let began = Instant::now();
    let moved = trial::run(machine, cluster_dir, shim);
    move_finding(machine, CHECK, "a user's job was saved, and continued under its memory limit", moved)
        .lasted_since(began)
}

/// Starts a sealed job, and then moves one. The first result decides whether the machine's nodes offer to run sealed
/// jobs. Returns no findings if something is missing that [`examine`] or [`try_move`] reports, or nobody waits
/// for them.
pub fn try_sealed(machine: &MachineConfig, cluster_dir: &Path, shim: &Path) -> Vec<Finding> {
    const START: &str = "sealed start";
    const MOVE: &str = "sealed move";
    if !nix::unistd::geteuid().is_root() || network::lacking().is_some() || trial::is_abandoned() {
        return Vec::new();
    }
    let began = Instant::now();
    if let Err(error) = sealing::try_start(machine, cluster_dir, shim, sealing::RepeatTrial::Always) {
        let advice = "fix the cause that the error names";
        return vec![failed_trial(machine, START, &error, advice).lasted_since(began)];
    }
    let started = match network::default_route_interface() {
        Some(_) => "a sealed job ran, and had a network",
        None => "a sealed job ran; pasta was not tested, because this machine has no default route",
    };
    let started = Finding::passed(START, started).lasted_since(began);
    let began = Instant::now();
    let moved = trial::in_scratch_folder(machine, cluster_dir, sealed_trial::FOLDER, |machine, dir| {
        sealed_trial::move_job(machine, dir, shim)
    });
    let moved = match moved {
        Ok(Some(why)) => Finding::failed(
            MOVE,
            format!("a job's folders list in another order than on other machines, because this one {why}"),
            &format!(
                "{}, and allow the kernel's modules loop, ext4 and erofs",
                Distribution::current().install_advice(&[Package::E2FSPROGS])
            ),
        ),
        moved => move_finding(machine, MOVE, "a sealed job was saved, and continued", moved.map(drop)),
    };
    vec![started, moved.lasted_since(began)]
}

fn move_finding(machine: &MachineConfig, check: &'static str, success: &str, moved: anyhow::Result<()>) -> Finding {
    let Err(error) = moved else { return Finding::passed(check, success) };
    if let Some(why) = crate::sys::processor::why_unsavable() {
        return failed_trial(machine, check, &error, why);
    }
    let advice = format!(
        "fix the other problems that `gpun doctor` reports; if CRIU fails, a newer version may support this \
             kernel: {}",
        criu_advice(Distribution::current())
    );
    failed_trial(machine, check, &error, &advice)
}

/// Returns the finding of a failed trial. No trial passes without runc, so `advice` applies only if runc runs.
fn failed_trial(machine: &MachineConfig, check: &'static str, error: &anyhow::Error, advice: &str) -> Finding {
    let has_runc = find_runc(machine).is_some_and(|runc| runc.runs());
    let advice = if has_runc { advice.to_owned() } else { repair_runc_advice() };
    Finding::failed(check, format!("{error:#}"), &advice)
}

/// Says how jobs are started, or which jobs cannot start because runc does not run.
fn check_job_start(machine: &MachineConfig, runc: Option<&InstalledProgram>) -> Finding {
    const CHECK: &str = "job start";
    // The daemon does not start without runc, even with `direct_start`.
    let Some(runc) = runc else {
        return Finding::failed(CHECK, "no job can start, because runc is not installed", &repair_runc_advice());
    };
    let is_direct = machine.direct_start.unwrap_or(false);
    if runc.runs() {
        let mode = if is_direct {
            "direct_start is on, so jobs without an image or a device start without runc"
        } else {
            "direct_start is off, so runc starts every job"
        };
        return Finding::passed(CHECK, mode);
    }
    let consequence = if is_direct {
        "no sealed job and no job with an image or a device can start, and no job can be restored"
    } else {
        "no job can start"
    };
    let origin = if machine.runc.is_some() { " (`runc` in gpund.toml)" } else { "" };
    let found = format!("{consequence}, because {}{origin} cannot be run", runc.path.display());
    Finding::failed(CHECK, found, &repair_runc_advice())
}

fn judge(facts: &MachineFacts) -> Vec<Finding> {
    vec![
        check_kernel(&facts.kernel, facts.distribution),
        check_user_namespaces(facts),
        check_cgroups(facts),
        check_runc(facts.runc.as_ref(), facts.distribution),
        check_program("CRIU", facts.criu.as_ref(), CRIU_MIN, &criu_advice(facts.distribution)),
    ]
}

fn check_kernel(release: &str, distribution: Distribution) -> Finding {
    const CHECK: &str = "kernel";
    match find_version(release) {
        Some((_, version)) if version >= KERNEL_FOR_IMAGES => Finding::passed(CHECK, release),
        Some((_, version)) if version >= KERNEL_MIN => {
            let remedy = match distribution {
                Distribution::Ubuntu => {
                    "on Ubuntu 22.04, install the HWE kernel with `apt-get install linux-generic-hwe-22.04`, and reboot"
                }
                Distribution::RedHat => "Red Hat's kernels have many later features, so this may not apply",
                _ => "boot a later kernel",
            };
            Finding { warning: Some(format!("{OLD_KERNEL_WARNING}; {remedy}")), ..Finding::passed(CHECK, release) }
        }
        _ => Finding::failed(CHECK, release, &format!("boot Linux {}.{} or later", KERNEL_MIN.0, KERNEL_MIN.1)),
    }
}

fn check_user_namespaces(facts: &MachineFacts) -> Finding {
    const CHECK: &str = "user namespaces";
    if facts.user_namespaces {
        return Finding::passed(CHECK, "allowed");
    }
    let advice = "run `sysctl user.max_user_namespaces=16384`, and change the line in /etc/sysctl.d that sets it to 0";
    Finding::failed(CHECK, "user.max_user_namespaces is 0, so only root's jobs can start", advice)
}

fn check_cgroups(facts: &MachineFacts) -> Finding {
    const CHECK: &str = "cgroups";
    let version = if facts.cgroup_v2 { "version 2" } else { "version 1" };
    if facts.lacking_controllers.is_empty() {
        return Finding::passed(CHECK, version);
    }
    let advice =
        "remove cgroup_disable from the kernel's command line; in a container, have these controllers delegated to it";
    Finding::failed(CHECK, format!("{version}, without {}", facts.lacking_controllers.join(", ")), advice)
}

fn check_runc(runc: Option<&InstalledProgram>, distribution: Distribution) -> Finding {
    let advice = format!("{}, or name one in gpund.toml", distribution.install_advice(&[Package::RUNC]));
    let finding = check_program("runc", runc, RUNC_MIN, &advice);
    let unpatched = runc.map(|runc| &runc.version_output).filter(|output| !runc::is_patched(output));
    let Some([major, minor, _]) = unpatched.and_then(|output| runc::version(output)) else { return finding };
    let is_old = (RUNC_MIN..RUNC_SUPPORTED).contains(&(major, minor));
    // The line still ends with the path.
    let gap = " (lacks the fix of CVE-2026-41579, which is harmless: gpunion refuses the images that use it) at ";
    let found = finding.found.replacen(" at ", gap, 1);
    Finding { found, warning: is_old.then(|| OLD_RUNC_WARNING.to_owned()), ..finding }
}

fn check_program(name: &'static str, program: Option<&InstalledProgram>, minimum: Version, advice: &str) -> Finding {
    let Some(program) = program else { return Finding::failed(name, "not installed", advice) };
    let path = program.path.display();
    match find_version(&program.version_output) {
        Some((text, version)) if version >= minimum => Finding::passed(name, format!("{text} at {path}")),
        Some((text, _)) => {
            Finding::failed(name, format!("{text} at {path} is older than {}.{}", minimum.0, minimum.1), advice)
        }
        None => Finding::failed(name, format!("cannot run {path}, or it does not report its version"), advice),
    }
}

fn check_sealing_tools(machine: &MachineConfig) -> Finding {
    const CHECK: &str = "sealed jobs";
    let Some(lacking) = network::lacking() else { return Finding::passed(CHECK, "pasta and nftables are installed") };
    let found = format!("none can run here: {lacking}");
    // A machine that is apart runs only sealed jobs. Any other is useful without them.
    if machine.apart {
        Finding::failed(CHECK, found, &Distribution::current().install_advice(&[Package::PASST, Package::NFTABLES]))
    } else {
        Finding::passed(CHECK, found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_of_jobs_depends_on_runc_and_on_direct_start() {
        let rows = [
            (false, "runc version 1.1.15", "direct_start is off"),
            (true, "runc version 1.1.15", "direct_start is on"),
            (false, "", "no job can start, because /x (`runc` in gpund.toml) cannot be run"),
            (true, "", "no job can be restored, because /x (`runc` in gpund.toml)"),
        ];
        for (is_direct, output, words) in rows {
            let machine =
                MachineConfig { runc: Some("/x".into()), direct_start: Some(is_direct), ..MachineConfig::default() };
            let runc = InstalledProgram { path: "/x".into(), version_output: output.to_owned() };
            let finding = check_job_start(&machine, Some(&runc));
            assert!(finding.found.contains(words), "{finding:?}");
            assert_eq!(finding.advice.is_some(), output.is_empty());
        }
    }

    #[test]
    fn a_kernel_without_mapped_overlays_passes_with_a_warning() {
        for (release, warns) in [("5.12.0", true), ("5.15.0-130-generic", true), ("5.19.0", false), ("6.8.0-51", false)]
        {
            let finding = check_kernel(release, Distribution::Ubuntu);
            assert_eq!(finding.advice, None, "{release}");
            assert_eq!(finding.warning.is_some_and(|text| text.contains("linux-generic-hwe")), warns, "{release}");
        }
        for distribution in [Distribution::Debian, Distribution::RedHat, Distribution::Other] {
            let warning = check_kernel("5.14.0-503.el9.x86_64", distribution).warning.unwrap();
            assert!(!warning.contains("apt-get"), "{warning}");
        }
    }

    #[test]
    fn an_old_runc_passes_with_a_warning() {
        let rows = [("1.1.5+ds1", true, true), ("1.3.3", true, true), ("1.3.6", false, false), ("1.4.1", false, true)];
        for (version, warns, lacks_fix) in rows {
            let output = format!("runc version {version}");
            let finding =
                check_runc(Some(&InstalledProgram { path: "/x".into(), version_output: output }), Distribution::Debian);
            assert_eq!((finding.advice, finding.warning.is_some()), (None, warns), "{version}");
            assert_eq!(finding.found.contains("CVE-2026-41579"), lacks_fix, "{version}");
        }
    }

    #[test]
    fn each_fault_is_named_with_what_to_do() {
        fn installed(output: &str) -> Option<InstalledProgram> {
            Some(InstalledProgram { path: "/x".into(), version_output: output.to_owned() })
        }
        let debian = MachineFacts {
            distribution: Distribution::Debian,
            kernel: "6.12.48+deb13-cloud-amd64".into(),
            user_namespaces: true,
            cgroup_v2: true,
            lacking_controllers: Vec::new(),
            runc: installed("runc version 1.1.15+ds1\nspec: 1.0.2-dev\n"),
            criu: installed("Version: 4.1.1\n"),
        };
        let rows: [(fn(&mut MachineFacts), &[&str]); 9] = [
            (|_| {}, &[]),
            (|facts| facts.kernel = "5.4.0-216-generic".into(), &["5.4.0-216-generic: boot Linux 5.12"]),
            (|facts| facts.user_namespaces = false, &["only root's jobs can start: run `sysctl"]),
            (|facts| facts.lacking_controllers = vec!["memory"], &["version 2, without memory: remove"]),
            (|facts| facts.runc = installed("runc version 1.0.0~rc93"), &["is older than 1.1: run `apt-get"]),
            (|facts| facts.criu = installed("Version: 3.17.1"), &["3.17.1 at /x is older than 4.0: run /usr/lib"]),
            (|facts| facts.criu = installed(""), &["cannot run /x"]),
            (|facts| (facts.runc, facts.criu) = (None, None), &["not installed: run `apt", "not installed: run /usr"]),
            (
                |facts| (facts.distribution, facts.runc, facts.criu) = (Distribution::RedHat, None, None),
                &["not installed: run `dnf install runc`", "not installed: install the latest CRIU"],
            ),
        ];
        for (change, expected) in rows {
            let mut facts = debian.clone();
            change(&mut facts);
            let faults =
                judge(&facts).into_iter().filter_map(|finding| Some(format!("{}: {}", finding.found, finding.advice?)));
            let faults: Vec<String> = faults.collect();
            assert_eq!(faults.len(), expected.len(), "{faults:?}");
            assert!(faults.iter().zip(expected).all(|(fault, words)| fault.contains(words)), "{faults:?}");
        }
    }
}
