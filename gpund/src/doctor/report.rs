//! The result of `gpun doctor --gpu`, and the facts about the machine that `--report` adds to it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Write, stdout};

use serde::Serialize;

use super::recording::Recording;
use super::{Finding, InstalledProgram, find_runc};
use crate::config::MachineConfig;
use crate::container::network;

/// The result that `gpun doctor --gpu` prints.
#[derive(Debug, Default, Serialize)]
pub struct GpuReport {
    pub checks: Vec<Finding>,
    /// A line for each call of the driver in the checks: its name, its duration in milliseconds, and its result.
    pub calls: Vec<String>,
    /// The check that is under way. It stays in a report's file if it takes the machine down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) running: Option<&'static str>,
    /// The test program's mappings of the driver's devices, each with its permissions and its size in bytes.
    pub(super) program_mappings: Vec<String>,
    /// Only a report for a file has this.
    #[serde(flatten)]
    pub(super) machine: Option<MachineReport>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct MachineReport {
    /// Versions and sizes. One that is unknown is empty.
    pub system: BTreeMap<&'static str, String>,
    /// The findings of `gpun doctor` without `--gpu`.
    pub machine_checks: Vec<Finding>,
    /// A recording for each driver that the machine's nodes use.
    pub recordings: Vec<Recording>,
}

impl GpuReport {
    /// Prints a report for a file as one line of JSON. Each line replaces the one before, so that the file is up to
    /// date if the machine hangs.
    pub(super) fn publish(&self) {
        if self.machine.is_some()
            && let Ok(line) = serde_json::to_string(self)
        {
            #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
            let _ = writeln!(stdout(), "{line}");
        }
    }

    pub(super) fn begin(&mut self, check: &'static str) {
        self.running = Some(check);
        self.publish();
    }
}

/// Returns the versions of the system and of the programs that save jobs.
pub(super) fn describe_system(machine: &MachineConfig) -> BTreeMap<&'static str, String> {
    let kernel = nix::sys::utsname::uname().map(|names| names.release().to_string_lossy().into_owned());
    let security_modules = fs::read_to_string("/sys/kernel/security/lsm").unwrap_or_default();
    BTreeMap::from([
        ("gpund", gpun_host::VERSION.to_owned()),
        ("distribution", read_value("/etc/os-release", "PRETTY_NAME", '=')),
        ("kernel", kernel.unwrap_or_default()),
        ("security_modules", security_modules.trim().to_owned()),
        ("architecture", std::env::consts::ARCH.to_owned()),
        ("processor", read_value("/proc/cpuinfo", "model name", ':')),
        ("memory", read_value("/proc/meminfo", "MemTotal", ':')),
        ("memory_available", read_value("/proc/meminfo", "MemAvailable", ':')),
        ("runc", version_line(find_runc(machine))),
        ("criu", version_line(machine.criu().map(InstalledProgram::ask_version))),
        ("pasta", version_line(network::find_pasta().map(InstalledProgram::ask_version))),
    ])
}

/// Returns the first value of `key` in a file whose lines have a key, `separator` and a value.
fn read_value(file: &str, key: &str, separator: char) -> String {
    let text = fs::read_to_string(file).unwrap_or_default();
    let found = text.lines().filter_map(|line| line.split_once(separator)).find(|(name, _)| name.trim() == key);
    found.map(|(_, value)| value.trim().trim_matches('"').to_owned()).unwrap_or_default()
}

fn version_line(program: Option<InstalledProgram>) -> String {
    let Some(program) = program else { return String::new() };
    program.version_output.lines().next().unwrap_or_default().to_owned()
}
