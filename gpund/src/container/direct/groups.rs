//! Creates a container's cgroups and writes their limits, for cgroup v1 and v2.

use std::io;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;

use super::config::{Cpu, Memory, Resources};
use super::{filters, with_path};
use crate::sys::cgroup::Cgroups;
use crate::sys::ebpf::Hook;
use crate::sys::{Sys, confine, ensure_dirs};

/// The controllers of cgroup v1 that every container joins, with or without a limit. Each further hierarchy would
/// cost time.
const ALWAYS_JOINED: [&str; 6] = ["cpu", "cpuacct", "devices", "freezer", "memory", "pids"];

/// The kernel's default period for a CPU quota.
const DEFAULT_PERIOD_US: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum CgroupVersion {
    V1,
    V2,
}

/// A value to write to one file of a cgroup.
struct CgroupSetting {
    file: &'static str,
    value: String,
}

impl CgroupSetting {
    fn new(file: &'static str, value: impl ToString) -> Self {
        Self { file, value: value.to_string() }
    }

    fn controller(&self) -> &'static str {
        self.file.split_once('.').map_or(self.file, |(controller, _)| controller)
    }
}

/// Returns the limits in an order that the kernel accepts.
fn settings(resources: &Resources, version: CgroupVersion) -> Vec<CgroupSetting> {
    let mut settings = Vec::new();
    if let Some(memory) = &resources.memory {
        add_memory_settings(&mut settings, memory, version);
    }
    if let Some(unified) = &resources.unified {
        settings.push(CgroupSetting::new("cpu.weight", &unified.cpu_weight));
    }
    if let Some(cpu) = &resources.cpu {
        add_cpu_settings(&mut settings, cpu, version);
    }
    if let Some(pids) = &resources.pids {
        settings.push(CgroupSetting::new("pids.max", pids.limit));
    }
    if version == CgroupVersion::V1 {
        settings.push(CgroupSetting::new("devices.deny", "a"));
        for rule in filters::device_rules(&resources.devices) {
            settings.push(CgroupSetting::new("devices.allow", rule));
        }
    }
    settings
}

fn add_memory_settings(settings: &mut Vec<CgroupSetting>, memory: &Memory, version: CgroupVersion) {
    match version {
        CgroupVersion::V1 => {
            settings.push(CgroupSetting::new("memory.limit_in_bytes", memory.limit));
            if let Some(with_swap) = memory.swap {
                settings.push(CgroupSetting::new("memory.memsw.limit_in_bytes", with_swap));
            }
        }
        CgroupVersion::V2 => {
            settings.push(CgroupSetting::new("memory.max", memory.limit));
            if let Some(with_swap) = memory.swap {
                settings.push(CgroupSetting::new("memory.swap.max", with_swap.saturating_sub(memory.limit)));
            }
        }
    }
}

fn add_cpu_settings(settings: &mut Vec<CgroupSetting>, cpu: &Cpu, version: CgroupVersion) {
    let period = cpu.period.unwrap_or(DEFAULT_PERIOD_US);
    match version {
        CgroupVersion::V1 => {
            settings.push(CgroupSetting::new("cpu.shares", cpu.shares));
            if let Some(quota) = cpu.quota {
                settings.push(CgroupSetting::new("cpu.cfs_period_us", period));
                settings.push(CgroupSetting::new("cpu.cfs_quota_us", quota));
            }
        }
        // The weight is in `unified`, and takes the place of the shares.
        CgroupVersion::V2 => {
            if let Some(quota) = cpu.quota {
                settings.push(CgroupSetting::new("cpu.max", format!("{quota} {period}")));
            }
        }
    }
    if let Some(list) = &cpu.cpus {
        settings.push(CgroupSetting::new("cpuset.cpus", list));
    }
}

/// Creates the cgroups named `group` and sets their limits. Returns their folders.
///
/// Fails if one of the cgroups exists already.
pub(crate) fn create(sys: &dyn Sys, cgroups: &Cgroups, group: &str, resources: &Resources) -> io::Result<Vec<PathBuf>> {
    let version = if cgroups.is_v2() { CgroupVersion::V2 } else { CgroupVersion::V1 };
    let settings = settings(resources, version);
    let mut folders = Vec::new();
    for controller in ALWAYS_JOINED.into_iter().chain(settings.iter().map(CgroupSetting::controller)) {
        let folder = folder_of(cgroups, controller, group)?;
        // Controllers share a folder in v2, and in v1 if they are mounted together.
        if folders.contains(&folder) {
            continue;
        }
        create_folder(sys, &folder).map_err(with_path(&folder))?;
        if version == CgroupVersion::V2 {
            for controller in ["cpu", "cpuset", "memory", "pids"] {
                enable(sys, &folder, controller);
            }
            let program = filters::device_program(&resources.devices);
            confine::attach_program(&folder, Hook::Device, &program).map_err(with_path(&folder))?;
        } else if cgroups.folder("cpuset", group).as_ref() == Some(&folder) {
            inherit(sys, &folder, "cpuset.cpus")?;
            inherit(sys, &folder, "cpuset.mems")?;
        }
        folders.push(folder);
    }
    for setting in &settings {
        let path = folder_of(cgroups, setting.controller(), group)?.join(setting.file);
        match sys.write(&path, setting.value.as_bytes()) {
            // A kernel that does not count swap has no such file.
            Err(error) if error.kind() == io::ErrorKind::NotFound && setting.file == "memory.swap.max" => {}
            written => written.map_err(with_path(&path))?,
        }
    }
    Ok(folders)
}

fn folder_of(cgroups: &Cgroups, controller: &str, group: &str) -> io::Result<PathBuf> {
    cgroups.folder(controller, group).ok_or_else(|| io::Error::other(format!("no controller {controller}")))
}

/// Creates a cgroup's folder. Its parents usually exist, so they are created only after a first attempt has failed.
fn create_folder(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    if sys.make_dir(folder, 0o755, None).is_ok() {
        return Ok(());
    }
    ensure_dirs(sys, folder.parent().unwrap_or(folder))?;
    sys.make_dir(folder, 0o755, None)
}

/// Makes a controller of cgroup v2 available in `group`, by enabling it in the groups above. Does nothing if the
/// machine lacks the controller.
pub(in crate::container) fn enable(sys: &dyn Sys, group: &Path, controller: &str) {
    let Ok(available) = sys.read(&group.join("cgroup.controllers")) else { return };
    if available.split(u8::is_ascii_whitespace).any(|name| name == controller.as_bytes()) {
        return;
    }
    if let Some(parent) = group.parent() {
        enable(sys, parent, controller);
        sys.write(&parent.join("cgroup.subtree_control"), format!("+{controller}").as_bytes()).log_err();
    }
}

/// Fills an empty `file` of a cgroup v1 with its parent's value, and returns the file's value. A new cpuset has no
/// CPUs and no memory nodes, and no process can join it until it has both.
pub(in crate::container) fn inherit(sys: &dyn Sys, group: &Path, file: &str) -> io::Result<Vec<u8>> {
    let path = group.join(file);
    let own = sys.read(&path).map_err(with_path(&path))?;
    if !own.trim_ascii().is_empty() {
        return Ok(own);
    }
    let Some(parent) = group.parent() else { return Ok(own) };
    let inherited = inherit(sys, parent, file)?;
    sys.write(&path, &inherited).map_err(with_path(&path))?;
    Ok(inherited)
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::spec::{CpuLimit, LaunchSpec, Limits};

    /// Returns what is written for a job with every limit, without the rules that allow devices.
    fn written(version: CgroupVersion) -> String {
        let cpu = Some(CpuLimit { count: 2, quota: true, list: Some("0-1".into()) });
        let limits = Limits { cpu, memory_mib: Some(100), pids_max: Some(9), ..Limits::default() };
        let mut resources = config(&LaunchSpec { limits, ..spec() }).linux.resources;
        if version == CgroupVersion::V1 {
            resources.unified = None;
        }
        let mut lines = Vec::new();
        for CgroupSetting { file, value } in settings(&resources, version) {
            if file != "devices.allow" {
                lines.push(format!("{file}={value}"));
            }
        }
        lines.join(", ")
    }

    #[test]
    fn each_version_gets_the_limits_in_its_own_files() {
        let v2 = "memory.max=104857600, memory.swap.max=0, cpu.weight=79, cpu.max=200000 100000, cpuset.cpus=0-1, pids.max=9";
        assert_eq!(written(CgroupVersion::V2), v2);
        let v1 = "memory.limit_in_bytes=104857600, memory.memsw.limit_in_bytes=104857600, cpu.shares=2048, \
                  cpu.cfs_period_us=100000, cpu.cfs_quota_us=200000, cpuset.cpus=0-1, pids.max=9, devices.deny=a";
        assert_eq!(written(CgroupVersion::V1), v1);
    }
}
