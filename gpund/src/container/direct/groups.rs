//! A container's control groups and their limits.

use std::io;
use std::path::{Path, PathBuf};

use super::config::Resources;
use super::{about, filters};
use crate::sys::cgroup::Cgroups;
use crate::sys::{Sys, confine, ensure_dirs};

/// A limit: its controller, its file, and what is written there.
type Setting = (&'static str, &'static str, String);

/// The controllers of version 1 that every container is in, with or without a limit. Each further hierarchy would cost time.
const ALWAYS: [&str; 6] = ["cpu", "cpuacct", "devices", "freezer", "memory", "pids"];

/// The limits, in the order in which the kernel takes them.
fn settings(resources: &Resources, is_v2: bool) -> Vec<Setting> {
    let mut all = Vec::new();
    let mut set = |file: &'static str, value: String| all.push((file.split('.').next().unwrap_or(file), file, value));
    if let Some(memory) = &resources.memory {
        set(if is_v2 { "memory.max" } else { "memory.limit_in_bytes" }, memory.limit.to_string());
        match memory.swap {
            Some(both) if is_v2 => set("memory.swap.max", both.saturating_sub(memory.limit).to_string()),
            Some(both) => set("memory.memsw.limit_in_bytes", both.to_string()),
            None => {}
        }
    }
    if let Some(cpu) = &resources.cpu {
        match is_v2 {
            // As runc converts them, which starts the node's other containers.
            true => set("cpu.weight", (1 + cpu.shares.saturating_sub(2) * 9999 / 262_142).to_string()),
            false => set("cpu.shares", cpu.shares.to_string()),
        }
        match cpu.quota.map(|quota| (quota, cpu.period.unwrap_or(100_000))) {
            Some((quota, period)) if is_v2 => set("cpu.max", format!("{quota} {period}")),
            Some((quota, period)) => {
                set("cpu.cfs_period_us", period.to_string());
                set("cpu.cfs_quota_us", quota.to_string());
            }
            None => {}
        }
        cpu.cpus.iter().for_each(|list| set("cpuset.cpus", list.clone()));
    }
    resources.pids.iter().for_each(|pids| set("pids.max", pids.limit.to_string()));
    if !is_v2 {
        set("devices.deny", "a".to_owned());
        filters::device_rules().into_iter().for_each(|rule| set("devices.allow", rule));
    }
    all
}

/// Makes the groups and sets their limits. Returns their folders.
///
/// # Errors
/// One exists already, a controller is missing, or the kernel refuses a limit.
pub fn make(sys: &dyn Sys, cgroups: &Cgroups, group: &str, resources: &Resources) -> io::Result<Vec<PathBuf>> {
    let settings = settings(resources, cgroups.is_v2());
    let folder = |controller: &str| {
        cgroups.folder(controller, group).ok_or_else(|| io::Error::other(format!("no controller {controller}")))
    };
    let mut folders = Vec::new();
    for controller in ALWAYS.into_iter().chain(settings.iter().map(|(controller, ..)| *controller)) {
        let at = folder(controller)?;
        if folders.contains(&at) {
            continue;
        }
        sys.make_dir(&at, 0o755, None)
            .or_else(|_| ensure_dirs(sys, at.parent().unwrap_or(&at)).and_then(|()| sys.make_dir(&at, 0o755, None)))
            .map_err(about(&at))?;
        if cgroups.is_v2() {
            ["cpu", "cpuset", "memory", "pids"].into_iter().for_each(|controller| enable(sys, &at, controller));
            confine::limit_devices(&at, &filters::device_program()).map_err(about(&at))?;
        } else if cgroups.folder("cpuset", group).as_ref() == Some(&at) {
            ["cpuset.cpus", "cpuset.mems"].into_iter().try_for_each(|file| inherit(sys, &at, file).map(drop))?;
        }
        folders.push(at);
    }
    for (controller, file, value) in &settings {
        let path = folder(controller)?.join(file);
        match sys.write(&path, value.as_bytes()) {
            // The kernel does not count swap.
            Err(error) if error.kind() == io::ErrorKind::NotFound && *file == "memory.swap.max" => {}
            written => written.map_err(about(&path))?,
        }
    }
    Ok(folders)
}

/// Version 2: gives a group a controller, if the machine has it.
pub(in crate::container) fn enable(sys: &dyn Sys, group: &Path, controller: &str) {
    let Ok(listed) = sys.read(&group.join("cgroup.controllers")) else { return };
    if let Some(above) = group.parent()
        && !listed.split(u8::is_ascii_whitespace).any(|have| have == controller.as_bytes())
    {
        enable(sys, above, controller);
        let _ = sys.write(&above.join("cgroup.subtree_control"), format!("+{controller}").as_bytes());
    }
}

/// Version 1: a new group has no CPUs and no memory nodes. It gets those of the group above.
pub(in crate::container) fn inherit(sys: &dyn Sys, group: &Path, file: &str) -> io::Result<Vec<u8>> {
    let path = group.join(file);
    let own = sys.read(&path).map_err(about(&path))?;
    let Some(above) = group.parent().filter(|_| own.trim_ascii().is_empty()) else { return Ok(own) };
    let value = inherit(sys, above, file)?;
    sys.write(&path, &value).map_err(about(&path)).map(|()| value)
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::spec::{CpuLimit, LaunchSpec, Limits};

    #[test]
    fn each_version_gets_the_limits_in_its_own_files() {
        let cpu = Some(CpuLimit { count: 2, quota: true, list: Some("0-1".into()) });
        let limits = Limits { cpu, memory_mib: Some(100), pids_max: Some(9), ..Limits::default() };
        let resources = config(&LaunchSpec { limits, ..spec() }).linux.resources;
        let written = |is_v2| {
            let all = settings(&resources, is_v2).into_iter().map(|(_, file, value)| format!("{file}={value}"));
            all.filter(|line| !line.starts_with("devices.allow")).collect::<Vec<_>>().join(", ")
        };
        let v2 = "memory.max=104857600, memory.swap.max=0, cpu.weight=79, cpu.max=200000 100000, cpuset.cpus=0-1, pids.max=9";
        assert_eq!(written(true), v2);
        let v1 = "memory.limit_in_bytes=104857600, memory.memsw.limit_in_bytes=104857600, cpu.shares=2048, \
                  cpu.cfs_period_us=100000, cpu.cfs_quota_us=200000, cpuset.cpus=0-1, pids.max=9, devices.deny=a";
        assert_eq!(written(false), v1);
    }
}
