//! Reads, freezes, kills and removes control groups, on machines with cgroup v1, v2 or both.
//!
//! v1 mounts a hierarchy for each controller, and v2 one for all. [`Cgroups`] finds the mounts at run time. A group is
//! named by its absolute path within a hierarchy, such as `/n1/job_7`. A job's own groups and limits are made when its
//! container starts, not here.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_host::mountinfo;
use gpun_node::phase::Usage;

use crate::{Sys, ensure_dir, ensure_dirs, fuse, ignore_not_found, raw};

/// In v2, the subgroup into which a job's own processes move once one of its steps has a memory limit or a container.
pub const BESIDE: &str = "beside_steps";

/// A mounted hierarchy of v1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hierarchy {
    /// The mount point.
    pub mount: PathBuf,
    /// The controllers, or a name such as `name=systemd`.
    pub controllers: Vec<String>,
}

impl Hierarchy {
    fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|own| own == controller)
    }
}

/// Lets the kernel move processes between groups without waiting for every processor.
///
/// Without this, each move takes about 8 ms, a container needs ten of them, and no process on the machine can start or
/// end meanwhile. The option (`favordynmods`) belongs to v2 but also applies to v1. Fails on kernels before 6.0, and if
/// this process may not change it.
pub fn favor_moves(sys: &dyn Sys) -> io::Result<()> {
    const OPTION: &str = "favordynmods";
    let table = sys.read(Path::new(mountinfo::PATH))?;
    let Some((mount, mut options)) = v2_options(&String::from_utf8_lossy(&table)) else {
        return raw::configure_cgroup2(None, &[OPTION.to_owned()]);
    };
    if options.iter().any(|option| option == OPTION) {
        return Ok(());
    }
    // The current options are passed again, or the kernel would switch them off.
    options.push(OPTION.to_owned());
    raw::configure_cgroup2(Some(&mount), &options)
}

/// Returns a mount point of v2, and the options that apply to all its mounts.
fn v2_options(table: &str) -> Option<(PathBuf, Vec<String>)> {
    let mount =
        mountinfo::parse(table).find(|mount| mount.file_system == "cgroup2" && !mount.superblock_options.is_empty())?;
    let options = mount.superblock_options.split(',').filter(|option| !matches!(*option, "rw" | "ro"));
    Some((mount.point(), options.map(str::to_owned).collect()))
}

/// Returns the controllers among the mount options of a v1 hierarchy.
fn v1_controllers(options: &str) -> Vec<String> {
    options
        .split(',')
        .filter(|option| !matches!(*option, "rw" | "ro" | "xattr" | "clone_children"))
        .filter(|option| !option.starts_with("release_agent="))
        .map(str::to_owned)
        .collect()
}

/// The machine's mounted hierarchies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroups {
    v1: Vec<Hierarchy>,
    /// The mount point of v2.
    v2: Option<PathBuf>,
}

impl Cgroups {
    /// Finds the hierarchies among this process's mounts.
    pub fn detect(sys: &dyn Sys) -> io::Result<Self> {
        let table = sys.read(Path::new(mountinfo::PATH))?;
        Ok(Self::parse(&String::from_utf8_lossy(&table)))
    }

    /// Parses the text of `/proc/PID/mountinfo`. Of several mounts of one hierarchy, the first is used.
    pub fn parse(table: &str) -> Self {
        let mut found = Self { v1: Vec::new(), v2: None };
        for mount in mountinfo::parse(table) {
            match mount.file_system {
                "cgroup2" if found.v2.is_none() => found.v2 = Some(mount.point()),
                "cgroup" => {
                    let controllers = v1_controllers(mount.superblock_options);
                    if !found.v1.iter().any(|hierarchy| hierarchy.controllers == controllers) {
                        found.v1.push(Hierarchy { mount: mount.point(), controllers });
                    }
                }
                _ => {}
            }
        }
        found
    }

    /// Returns true if limits are set through v2: it is mounted, and v1 has neither `memory` nor `cpu`.
    pub fn is_v2(&self) -> bool {
        self.v2.is_some() && !self.v1.iter().any(|hierarchy| hierarchy.has("memory") || hierarchy.has("cpu"))
    }

    /// Returns a group's folder in every hierarchy, with that of v2 last.
    pub fn folders(&self, group: &str) -> Vec<PathBuf> {
        let mounts = self.v1.iter().map(|hierarchy| &hierarchy.mount).chain(&self.v2);
        mounts.map(|mount| group_folder(mount, group)).collect()
    }

    /// Returns a group's folder in v2, which may be mounted beside v1.
    pub fn v2_folder(&self, group: &str) -> Option<PathBuf> {
        Some(group_folder(self.v2.as_ref()?, group))
    }

    /// Returns a group's folder in the hierarchy that has the controller, or `None` if that is not mounted.
    pub fn folder(&self, controller: &str, group: &str) -> Option<PathBuf> {
        let mount = match self.v1.iter().find(|hierarchy| hierarchy.has(controller)) {
            Some(hierarchy) => &hierarchy.mount,
            None if self.is_v2() => self.v2.as_ref()?,
            None => return None,
        };
        Some(group_folder(mount, group))
    }

    /// Returns the content of a group's control file, or `""` if it cannot be read.
    fn read_file(&self, sys: &dyn Sys, controller: &str, group: &str, file: &str) -> String {
        let Some(folder) = self.folder(controller, group) else { return String::new() };
        String::from_utf8_lossy(&sys.read(&folder.join(file)).unwrap_or_default()).into_owned()
    }

    /// Returns true if memory and swap can be limited together.
    pub fn can_limit_swap(&self, sys: &dyn Sys) -> bool {
        self.is_v2() || self.folder("memory", "/").is_some_and(|top| sys.kind(&top.join(V1_SWAP_LIMIT_FILE)).is_ok())
    }

    /// Returns the controllers among `wanted` that the machine lacks.
    pub fn missing_controllers(&self, sys: &dyn Sys, wanted: &[&'static str]) -> Vec<&'static str> {
        wanted.iter().copied().filter(|controller| !self.has_controller(sys, controller)).collect()
    }

    fn has_controller(&self, sys: &dyn Sys, controller: &str) -> bool {
        // v2 freezes without a controller.
        if self.is_v2() && controller != "freezer" {
            let listed = self.read_file(sys, controller, "/", "cgroup.controllers");
            return listed.split_whitespace().any(|name| name == controller);
        }
        self.folder(controller, "/").is_some()
    }

    /// Returns a group's memory limit in bytes, but only if the process `pid` is in the group.
    ///
    /// `gpun doctor` uses it to check that a restored job is under its limit.
    pub fn memory_limit_of(&self, sys: &dyn Sys, group: &str, pid: i32) -> Option<u64> {
        let folder = self.folder("memory", group)?;
        let limit = read_limit(sys, &folder.join(self.memory_limit_file()))?;
        members(sys, &folder)?.contains(&pid).then_some(limit)
    }

    fn memory_limit_file(&self) -> &'static str {
        if self.is_v2() { "memory.max" } else { "memory.limit_in_bytes" }
    }

    /// Returns the name and the memory limit in bytes of a group and its descendants, parents first. Groups without a
    /// limit are left out.
    pub fn memory_limits(&self, sys: &dyn Sys, group: &str) -> Vec<(String, u64)> {
        let mut limits = Vec::new();
        let Some(folder) = self.folder("memory", group) else { return limits };
        if let Some(bytes) = read_limit(sys, &folder.join(self.memory_limit_file())) {
            limits.push((group.to_owned(), bytes));
        }
        for child in sys.list_dirs(&folder).unwrap_or_default() {
            limits.extend(self.memory_limits(sys, &format!("{group}/{child}")));
        }
        limits
    }

    /// Sets a group's memory limit. In v1, an existing limit of memory and swap together gets the same value.
    pub fn set_memory(&self, sys: &dyn Sys, group: &str, bytes: u64) -> io::Result<()> {
        let folder = self.folder("memory", group).ok_or(io::ErrorKind::NotFound)?;
        let memory = folder.join(self.memory_limit_file());
        let with_swap = folder.join(V1_SWAP_LIMIT_FILE);
        // The limit with swap must never be the lower one, so it is raised first and lowered last.
        let files = match read_limit(sys, &with_swap) {
            Some(current) if current < bytes => vec![with_swap, memory],
            Some(_) => vec![memory, with_swap],
            None => vec![memory],
        };
        for file in files {
            sys.write(&file, bytes.to_string().as_bytes())?;
        }
        Ok(())
    }

    /// Removes the memory limit of a group that has no limit of memory and swap together.
    pub fn lift_memory_limit(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        let folder = self.folder("memory", group).ok_or(io::ErrorKind::NotFound)?;
        let unlimited = if self.is_v2() { "max" } else { "-1" };
        sys.write(&folder.join(self.memory_limit_file()), unlimited.as_bytes())
    }

    /// Waits up to five seconds for the group's anonymous memory to fall to `bytes`, and then sets that limit.
    ///
    /// A job that is back on its GPUs may not have freed its copy of their memory yet.
    pub fn lower_memory(&self, sys: &dyn Sys, group: &str, bytes: u64) -> io::Result<()> {
        let key = if self.is_v2() { "anon" } else { "total_rss" };
        for _ in 0..250 {
            if keyed_number(&self.read_file(sys, "memory", group, "memory.stat"), key) <= bytes {
                break;
            }
            sys.pause(Duration::from_millis(20));
        }
        self.set_memory(sys, group, bytes)
    }

    /// Moves this process out of the service that started it, into `shims` below the node's group `parent`. A service
    /// manager stops gpund by its group, and must not stop the jobs with it. Does nothing outside a service.
    pub fn leave_service(&self, sys: &dyn Sys, parent: &str) -> io::Result<()> {
        let own_groups = sys.read(Path::new("/proc/self/cgroup"))?;
        let Some(mount) = self.service_mount(&String::from_utf8_lossy(&own_groups)) else { return Ok(()) };
        let folder = group_folder(mount, parent).join("shims");
        ensure_dirs(sys, &folder)?;
        sys.write(&folder.join("cgroup.procs"), b"0")
    }

    /// Returns the mount point of the service manager's hierarchy, if the text of `/proc/PID/cgroup` puts the process
    /// into a service or a scope there.
    fn service_mount(&self, proc_cgroup: &str) -> Option<&Path> {
        for line in proc_cgroup.lines() {
            // A line is `ID:CONTROLLERS:GROUP`.
            let Some((_, rest)) = line.split_once(':') else { continue };
            let Some((controllers, group)) = rest.split_once(':') else { continue };
            if !group.split('/').any(|part| part.ends_with(".service") || part.ends_with(".scope")) {
                continue;
            }
            if controllers.is_empty() && self.is_v2() {
                return self.v2.as_deref();
            }
            if controllers == "name=systemd"
                && let Some(hierarchy) = self.v1.iter().find(|hierarchy| hierarchy.controllers == [controllers])
            {
                return Some(&hierarchy.mount);
            }
        }
        None
    }

    /// Creates a group in v2 ahead of its container, with the controller for devices' memory if the kernel has that.
    /// Returns its folder.
    pub fn create_for_device_limits(&self, sys: &dyn Sys, group: &str) -> io::Result<PathBuf> {
        let (Some(mount), true) = (&self.v2, self.is_v2()) else {
            return Err(io::Error::other("the machine does not use cgroup v2"));
        };
        let folder = group_folder(mount, group);
        ensure_dirs(sys, &folder)?;
        if self.missing_controllers(sys, &["dmem"]).is_empty() {
            let parents: Vec<&Path> = folder.ancestors().skip(1).take_while(|path| path.starts_with(mount)).collect();
            for parent in parents.into_iter().rev() {
                sys.write(&parent.join("cgroup.subtree_control"), b"+dmem")?;
            }
        }
        Ok(folder)
    }

    /// Limits the memory of `group`, which is below the group `job`.
    pub fn limit_memory(&self, sys: &dyn Sys, job: &str, group: &str, bytes: u64) -> io::Result<()> {
        let Some(folder) = self.folder("memory", group) else {
            return Err(io::Error::other("the kernel's memory controller is not mounted"));
        };
        if self.is_v2() {
            self.allow_limits_below(sys, job)?;
            sys.write(&self.folder("memory", job).unwrap_or_default().join("cgroup.subtree_control"), b"+memory")?;
        }
        sys.write(&folder.join(self.memory_limit_file()), bytes.to_string().as_bytes())
    }

    /// Allows limits on the groups below a job's. v2 refuses them while the parent group has processes, so the job's
    /// own move into [`BESIDE`]. Does nothing in v1.
    pub fn allow_limits_below(&self, sys: &dyn Sys, job: &str) -> io::Result<()> {
        if !self.is_v2() {
            return Ok(());
        }
        let Some(job_folder) = self.folder("memory", job) else { return Ok(()) };
        let beside = job_folder.join(BESIDE);
        ensure_dir(sys, &beside, 0o755, None)?;
        move_processes(sys, &[job_folder], &beside, &|_| true);
        Ok(())
    }

    /// Moves the job's own processes for which `belongs` returns true into `group`, in the controller's hierarchy.
    ///
    /// CRIU restores all processes into the job's group, so each step has to gather its own again.
    pub fn move_into_group(
        &self,
        sys: &dyn Sys,
        controller: &str,
        job: &str,
        group: &str,
        belongs: &dyn Fn(i32) -> bool,
    ) {
        let Some(job_folder) = self.folder(controller, job) else { return };
        let Some(destination) = self.folder(controller, group) else { return };
        move_processes(sys, &[job_folder.join(BESIDE), job_folder], &destination, belongs);
    }

    /// Moves a process among the job's own, which belong to no step.
    ///
    /// This is for a step's `PMIx` server, which starts outside the container but works for the job.
    pub fn adopt(&self, sys: &dyn Sys, job: &str, pid: u32) -> io::Result<()> {
        let mut folders = self.folders(job);
        // A job that was started without a runtime is not in every hierarchy, but always in that of memory.
        let memory = self.folder("memory", job);
        folders.retain(|folder| Some(folder) == memory.as_ref() || sys.kind(folder).is_ok());
        for folder in folders {
            let beside = folder.join(BESIDE);
            let destination = if sys.kind(&beside).is_ok() { beside } else { folder };
            sys.write(&destination.join("cgroup.procs"), pid.to_string().as_bytes())?;
        }
        Ok(())
    }

    /// Returns a group's peak memory and CPU time so far. A missing file counts as 0.
    pub fn usage(&self, sys: &dyn Sys, group: &str) -> Usage {
        if self.is_v2() {
            let cpu_stat = self.read_file(sys, "cpu", group, "cpu.stat");
            return Usage {
                max_rss_kib: number(&self.read_file(sys, "memory", group, "memory.peak")) / 1024,
                user_us: keyed_number(&cpu_stat, "user_usec"),
                sys_us: keyed_number(&cpu_stat, "system_usec"),
                gpu: None,
                energy_j: None,
            };
        }
        Usage {
            max_rss_kib: number(&self.read_file(sys, "memory", group, "memory.max_usage_in_bytes")) / 1024,
            user_us: number(&self.read_file(sys, "cpuacct", group, "cpuacct.usage_user")) / 1000,
            sys_us: number(&self.read_file(sys, "cpuacct", group, "cpuacct.usage_sys")) / 1000,
            gpu: None,
            energy_j: None,
        }
    }

    /// Returns the bytes of a group's memory that no file on a disk backs, which a checkpoint has to store. A missing
    /// file counts as 0.
    pub fn anonymous_bytes(&self, sys: &dyn Sys, group: &str) -> u64 {
        let stat = self.read_file(sys, "memory", group, "memory.stat");
        if self.is_v2() {
            let swapped = number(&self.read_file(sys, "memory", group, "memory.swap.current"));
            keyed_number(&stat, "anon") + keyed_number(&stat, "shmem") + swapped
        } else {
            keyed_number(&stat, "total_rss") + keyed_number(&stat, "total_shmem") + keyed_number(&stat, "total_swap")
        }
    }

    /// Returns the part of [`Self::anonymous_bytes`] that is shared memory, or files in memory as in `/dev/shm`.
    pub fn shared_bytes(&self, sys: &dyn Sys, group: &str) -> u64 {
        let key = if self.is_v2() { "shmem" } else { "total_shmem" };
        keyed_number(&self.read_file(sys, "memory", group, "memory.stat"), key)
    }

    /// Returns how many of a group's processes the kernel has killed because memory ran out.
    pub fn oom_kills(&self, sys: &dyn Sys, group: &str) -> u64 {
        let file = if self.is_v2() { "memory.events" } else { "memory.oom_control" };
        keyed_number(&self.read_file(sys, "memory", group, file), "oom_kill")
    }

    /// Returns true if the kernel has killed a process of the group although neither the group nor a descendant reached
    /// its own limit. Always false in v1, which does not report this.
    ///
    /// Such a kill means that memory ran out above the job, which need not be the job's fault.
    pub fn has_outside_oom_kill(&self, sys: &dyn Sys, group: &str) -> bool {
        let events = self.read_file(sys, "memory", group, "memory.events");
        keyed_number(&events, "oom_kill") > 0 && keyed_number(&events, "oom") == 0
    }

    /// Starts to freeze all processes of a group and its descendants if `on` is true, and thaws them otherwise.
    pub fn freeze(&self, sys: &dyn Sys, group: &str, on: bool) -> io::Result<()> {
        let Some(folder) = self.folder("freezer", group) else {
            return Err(io::Error::other("the kernel's freezer is not mounted"));
        };
        if self.is_v2() {
            sys.write(&folder.join("cgroup.freeze"), if on { b"1" } else { b"0" })
        } else {
            sys.write(&folder.join("freezer.state"), if on { b"FROZEN" } else { b"THAWED" })
        }
    }

    /// Freezes a group and waits until it is frozen. A process may be stuck, so it returns `Ok` after a second anyway.
    pub fn freeze_and_wait(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        self.freeze(sys, group, true)?;
        for _ in 0..1000 {
            if self.is_frozen(sys, group) {
                break;
            }
            sys.pause(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Returns true once all processes of a group that is being frozen have stopped.
    pub fn is_frozen(&self, sys: &dyn Sys, group: &str) -> bool {
        let (file, frozen) = if self.is_v2() { ("cgroup.events", "frozen 1") } else { ("freezer.state", "FROZEN") };
        self.read_file(sys, "freezer", group, file).lines().any(|line| line == frozen)
    }

    /// Returns the processes of a group and its descendants.
    pub fn processes(&self, sys: &dyn Sys, group: &str) -> Vec<i32> {
        processes_below(sys, self.folder("freezer", group).as_slice())
    }

    /// Kills all processes of a group and its descendants, until none is left. If some are still alive after
    /// `patience`, as with a hung file server, the error names them. Those that wait for a FUSE mount of their job are
    /// freed, so the job must be one that ends or leaves.
    pub fn kill(&self, sys: &dyn Sys, group: &str, patience: Duration) -> io::Result<()> {
        let before_abort = patience.min(Duration::from_secs(1));
        self.kill_while(sys, group, before_abort, &|| true).or_else(|_| {
            fuse::abort_own_mounts(sys, &self.processes(sys, group));
            self.kill_while(sys, group, patience.saturating_sub(before_abort), &|| true)
        })
    }

    /// Kills like [`Self::kill`], but leaves FUSE mounts alone and stops as soon as `is_meant` returns false. A job
    /// that starts again reuses the names of its groups, so the group may have become another attempt's.
    pub fn kill_while(
        &self,
        sys: &dyn Sys,
        group: &str,
        patience: Duration,
        is_meant: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let folders = self.folders(group);
        let v2_folder = self.v2.as_ref().map(|mount| group_folder(mount, group));
        let v1_freezer = if self.is_v2() { None } else { self.folder("freezer", group) };
        let mut waited = Duration::ZERO;
        let mut pause = Duration::from_micros(200);
        while is_meant() {
            if let Some(folder) = &v2_folder {
                // Since Linux 5.14, this one write kills all processes, even those that are forking.
                ignore_not_found(sys.write(&folder.join("cgroup.kill"), b"1")).log_err();
            }
            let pids = processes_below(sys, &folders);
            if pids.is_empty() {
                return Ok(());
            }
            if waited >= patience {
                let list: Vec<String> = pids.iter().map(i32::to_string).collect();
                return Err(io::Error::other(format!("cannot kill processes: {}", list.join(" "))));
            }
            // Frozen processes cannot fork while they are killed one by one.
            if let Some(freezer) = &v1_freezer {
                sys.write(&freezer.join("freezer.state"), b"FROZEN").log_err();
            }
            sys.kill_all(&|| processes_below(sys, &folders));
            if let Some(freezer) = &v1_freezer {
                thaw_recursively(sys, freezer);
            }
            sys.pause(pause);
            waited += pause;
            pause = (pause * 2).min(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Removes a group that is empty, which is the usual case when a job ends. Returns false if it has, or just had,
    /// processes or subgroups.
    pub fn remove_idle(&self, sys: &dyn Sys, group: &str) -> bool {
        self.folders(group).iter().all(|folder| ignore_not_found(sys.remove_dir(folder)).is_ok())
    }

    /// Removes a group and its descendants, unless one of them has a process in any hierarchy.
    pub fn remove_if_unused(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        if processes_below(sys, &self.folders(group)).is_empty() { self.remove(sys, group) } else { Ok(()) }
    }

    /// Removes a group and its descendants, which must have no processes. Tries every hierarchy, and returns the first
    /// error.
    pub fn remove(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        let mut result = Ok(());
        for folder in self.folders(group) {
            result = result.and(remove_with_retries(sys, &folder));
        }
        result
    }
}

/// v1's file for the limit of memory and swap together.
const V1_SWAP_LIMIT_FILE: &str = "memory.memsw.limit_in_bytes";

fn group_folder(mount: &Path, group: &str) -> PathBuf {
    mount.join(group.trim_start_matches('/'))
}

/// Reads a limit in bytes. Returns `None` for "unlimited", which is `max` in v2 and a huge number in v1.
fn read_limit(sys: &dyn Sys, file: &Path) -> Option<u64> {
    let bytes: u64 = String::from_utf8_lossy(&sys.read(file).ok()?).trim().parse().ok()?;
    (bytes < 1 << 62).then_some(bytes)
}

/// Moves the selected processes from some groups into another. They may fork meanwhile, so it repeats until none is
/// left.
fn move_processes(sys: &dyn Sys, from: &[PathBuf], to: &Path, is_selected: &dyn Fn(i32) -> bool) {
    const ROUNDS_MAX: usize = 100;
    for _ in 0..ROUNDS_MAX {
        let pids = from.iter().filter_map(|folder| members(sys, folder)).flatten();
        let pids: Vec<i32> = pids.filter(|pid| is_selected(*pid)).collect();
        if pids.is_empty() {
            break;
        }
        for pid in pids {
            // The process may have ended meanwhile.
            sys.write(&to.join("cgroup.procs"), pid.to_string().as_bytes()).log_err();
        }
    }
}

/// Returns the processes directly in a group, or `None` if the group does not exist.
fn members(sys: &dyn Sys, folder: &Path) -> Option<Vec<i32>> {
    let text = sys.read(&folder.join("cgroup.procs")).ok()?;
    Some(String::from_utf8_lossy(&text).lines().filter_map(|line| line.parse().ok()).filter(|&pid| pid > 0).collect())
}

/// Returns the processes of these groups and their descendants, each once.
fn processes_below(sys: &dyn Sys, folders: &[PathBuf]) -> Vec<i32> {
    let mut pids = Vec::new();
    for folder in folders {
        collect_processes(sys, folder, &mut pids);
    }
    pids.sort_unstable();
    pids.dedup();
    pids
}

fn collect_processes(sys: &dyn Sys, folder: &Path, pids: &mut Vec<i32>) {
    let Some(own) = members(sys, folder) else { return };
    pids.extend(own);
    for child in children(sys, folder) {
        collect_processes(sys, &child, pids);
    }
}

/// Thaws a group of v1 and its descendants. A killed process does not die while its group or an ancestor is frozen.
fn thaw_recursively(sys: &dyn Sys, folder: &Path) {
    sys.write(&folder.join("freezer.state"), b"THAWED").log_err();
    for child in children(sys, folder) {
        thaw_recursively(sys, &child);
    }
}

fn children(sys: &dyn Sys, folder: &Path) -> Vec<PathBuf> {
    sys.list_dirs(folder).unwrap_or_default().into_iter().map(|name| folder.join(name)).collect()
}

/// Removes a group and its descendants. A group stays busy for a moment after its last process has ended, so this
/// retries for about two seconds.
fn remove_with_retries(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    const RETRIES_MAX: u64 = 200;
    for retry in 0..RETRIES_MAX {
        match remove_recursively(sys, folder) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => sys.pause(Duration::from_millis(retry.min(10))),
            other => return other,
        }
    }
    remove_recursively(sys, folder)
}

fn remove_recursively(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    match ignore_not_found(sys.remove_dir(folder)) {
        // Most groups have no subgroups, so the folder is listed only after a failure.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENOTEMPTY)) => {
            for child in children(sys, folder) {
                remove_recursively(sys, &child)?;
            }
            ignore_not_found(sys.remove_dir(folder))
        }
        other => other,
    }
}

/// Parses a text that holds one number. Returns 0 for any other text.
fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// Returns the number for `key` in a file with lines of the form `KEY NUMBER`, or 0 if it has none.
fn keyed_number(text: &str, key: &str) -> u64 {
    let entry = text.lines().filter_map(|line| line.split_once(' ')).find(|(name, _)| *name == key);
    entry.map_or(0, |(_, value)| number(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RecordingSys;

    /// Long enough that only a hang reaches it.
    const HANG: Duration = Duration::from_secs(120);

    const V1: &str = "30 25 0:26 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n\
        31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
        32 30 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
        33 30 0:28 / /somewhere/else rw - cgroup cgroup rw,memory\n\
        34 30 0:29 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer\n\
        35 30 0:30 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,release_agent=/x,name=systemd\n\
        36 30 0:31 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
    const V2: &str = "30 25 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn the_options_of_version_2_are_found() {
        let rows = [
            (V1, Some(("/sys/fs/cgroup/unified", &[][..]))),
            (V2, Some(("/sys/fs/cgroup", &["nsdelegate"][..]))),
            ("30 25 0:26 / /a\\040b ro - cgroup2 none ro,favordynmods,x\n", Some(("/a b", &["favordynmods", "x"][..]))),
            ("31 30 0:27 / /c rw - cgroup cgroup rw,cpu\n", None),
        ];
        for (text, right) in rows {
            let right =
                right.map(|(at, options)| (PathBuf::from(at), options.iter().map(|o| (*o).to_owned()).collect()));
            assert_eq!(v2_options(text), right, "{text}");
        }
    }

    #[test]
    fn the_layout_is_found() {
        let rows: [(&str, bool, &[&str], Option<&str>); 4] = [
            (V1, false, &["/cpu,cpuacct", "/memory", "/freezer", "/systemd", "/unified"], Some("/memory")),
            (V2, true, &[""], Some("")),
            ("", false, &[], None),
            ("30 25 0:26 / /x rw cgroup2\nrubbish - \n - cgroup\n", false, &[], None),
        ];
        for (text, v2, mounts, memory) in rows {
            let found = Cgroups::parse(text);
            let at = |m: &&str| PathBuf::from(format!("/sys/fs/cgroup{m}/n1/job_7"));
            assert_eq!(found.is_v2(), v2, "{text}");
            assert_eq!(found.folders("/n1/job_7"), mounts.iter().map(at).collect::<Vec<_>>());
            assert_eq!(found.folder("memory", "/n1/job_7"), memory.as_ref().map(at));
        }
        let blank = Cgroups::parse("30 25 0:26 / /a\\040b rw - cgroup2 none rw\n");
        assert_eq!(blank.folders("/x"), [PathBuf::from("/a b/x")]);
    }

    #[test]
    fn usage_and_oom_are_read_in_both_versions() {
        let v1 = RecordingSys::with(&[
            ("/sys/fs/cgroup/memory/j/memory.max_usage_in_bytes", "2097152\n"),
            ("/sys/fs/cgroup/cpu,cpuacct/j/cpuacct.usage_user", "1500000\n"),
            ("/sys/fs/cgroup/cpu,cpuacct/j/cpuacct.usage_sys", "999\n"),
            ("/sys/fs/cgroup/memory/j/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"),
        ]);
        let v2 = RecordingSys::with(&[
            ("/sys/fs/cgroup/j/memory.peak", "2097152\n"),
            ("/sys/fs/cgroup/j/cpu.stat", "usage_usec 1510\nuser_usec 1500\nsystem_usec 0\nnr_periods 0\n"),
            ("/sys/fs/cgroup/j/memory.events", "low 0\nhigh 0\nmax 9\noom 4\noom_kill 3\noom_group_kill 0\n"),
        ]);
        let full = Usage { max_rss_kib: 2048, user_us: 1500, sys_us: 0, gpu: None, energy_j: None };
        let none = RecordingSys::default();
        let rows = [
            (V1, &v1, full, 3),
            (V2, &v2, full, 3),
            (V1, &none, Usage::default(), 0),
            (V2, &none, Usage::default(), 0),
        ];
        for (text, sys, usage, kills) in rows {
            let cgroups = Cgroups::parse(text);
            assert_eq!(cgroups.usage(sys, "/j"), usage);
            assert_eq!(cgroups.oom_kills(sys, "/j"), kills);
        }
    }

    #[test]
    fn all_are_frozen_killed_and_thawed_in_version_1() {
        let sys = RecordingSys::with(&[
            ("/sys/fs/cgroup/memory/j/cgroup.procs", "11\n12\n"),
            ("/sys/fs/cgroup/memory/j/step_0/cgroup.procs", "13\n"),
            ("/sys/fs/cgroup/freezer/j/cgroup.procs", "11\n"),
        ]);
        Cgroups::parse(V1).kill(&sys, "/j", HANG).unwrap();
        let mut acts = sys.acts.borrow().clone();
        acts.retain(|a| !a.contains("cgroup.kill"));
        let freezer = "write /sys/fs/cgroup/freezer/j/freezer.state";
        let expected = [format!("{freezer} FROZEN"), "kill -9 11".into(), "kill -9 12".into(), "kill -9 13".into()];
        assert_eq!(acts[..4], expected);
        assert_eq!(acts[4], format!("{freezer} THAWED"));
    }

    #[test]
    fn all_are_stopped_in_both_versions() {
        let rows = [
            (V1, true, "write /sys/fs/cgroup/freezer/j/freezer.state FROZEN"),
            (V1, false, "write /sys/fs/cgroup/freezer/j/freezer.state THAWED"),
            (V2, true, "write /sys/fs/cgroup/j/cgroup.freeze 1"),
            (V2, false, "write /sys/fs/cgroup/j/cgroup.freeze 0"),
        ];
        for (mounts, on, want) in rows {
            let sys = RecordingSys::with(&[
                ("/sys/fs/cgroup/freezer/j/freezer.state", "THAWED\n"),
                ("/sys/fs/cgroup/j/cgroup.freeze", "0\n"),
            ]);
            Cgroups::parse(mounts).freeze(&sys, "/j", on).unwrap();
            assert_eq!(*sys.acts.borrow(), [want]);
        }
        assert!(Cgroups::parse("").freeze(&RecordingSys::default(), "/j", true).is_err());
    }

    #[test]
    fn a_steps_memory_is_limited_beside_the_jobs_processes() {
        let sys = RecordingSys::with(&[("/sys/fs/cgroup/j/cgroup.procs", "11\n"), ("/sys/fs/cgroup/j/step_0/x", "")]);
        Cgroups::parse(V2).limit_memory(&sys, "/j", "/j/step_0", 4096).unwrap();
        let mut acts = sys.acts.borrow().clone();
        // The double never moves a process, so the move is repeated.
        acts.dedup();
        assert_eq!(
            acts,
            [
                "mkdir /sys/fs/cgroup/j/beside_steps 755",
                "write /sys/fs/cgroup/j/beside_steps/cgroup.procs 11",
                "write /sys/fs/cgroup/j/cgroup.subtree_control +memory",
                "write /sys/fs/cgroup/j/step_0/memory.max 4096",
            ]
        );
        let sys = RecordingSys::with(&[("/sys/fs/cgroup/j/beside_steps/cgroup.procs", "")]);
        Cgroups::parse(V2).adopt(&sys, "/j", 12).unwrap();
        assert_eq!(*sys.acts.borrow(), ["write /sys/fs/cgroup/j/beside_steps/cgroup.procs 12"]);
        let sys = RecordingSys::default();
        Cgroups::parse(V1).limit_memory(&sys, "/j", "/j/step_0", 4096).unwrap();
        assert_eq!(*sys.acts.borrow(), ["write /sys/fs/cgroup/memory/j/step_0/memory.limit_in_bytes 4096"]);
    }

    #[test]
    fn what_does_not_die_is_named() {
        let stubborn = RecordingSys::with(&[("/sys/fs/cgroup/j/cgroup.procs", "11\n")]);
        *stubborn.fail.borrow_mut() = Some(("kill -9".into(), libc::EPERM));
        let error = Cgroups::parse(V2).kill(&stubborn, "/j", Duration::from_millis(5)).unwrap_err();
        assert_eq!(error.to_string(), "cannot kill processes: 11");
        assert!(stubborn.acts.borrow().contains(&"write /sys/fs/cgroup/j/cgroup.kill 1".to_owned()));
    }

    #[test]
    fn groups_are_removed_from_the_inside_out() {
        let sys =
            RecordingSys::with(&[("/sys/fs/cgroup/j/step_0/cgroup.procs", ""), ("/sys/fs/cgroup/j/cgroup.procs", "")]);
        // A group with groups in it is busy.
        *sys.fail.borrow_mut() = Some(("rmdir /sys/fs/cgroup/j".into(), libc::EBUSY));
        assert!(Cgroups::parse(V2).remove(&sys, "/j").is_err(), "everything is busy");
        *sys.fail.borrow_mut() = None;
        Cgroups::parse(V2).remove(&sys, "/j").unwrap();
        assert_eq!(sys.acts.borrow().last().unwrap(), "rmdir /sys/fs/cgroup/j");
        Cgroups::parse(V2).remove(&sys, "/j").unwrap();
    }

    #[test]
    fn a_service_is_left_and_nothing_else() {
        let rows = [
            (V2, "0::/system.slice/gpund.service\n", Some("/sys/fs/cgroup")),
            (V2, "0::/user.slice/session-1.scope\n", Some("/sys/fs/cgroup")),
            (V2, "0::/\n", None),
            (
                V1,
                "4:memory:/system.slice/gpund.service\n1:name=systemd:/system.slice/gpund.service\n0::/\n",
                Some("/sys/fs/cgroup/systemd"),
            ),
            (V1, "4:memory:/a\n1:name=systemd:/\n0::/\n", None),
            (V1, "rubbish", None),
        ];
        for (mounts, own, expected) in rows {
            assert_eq!(Cgroups::parse(mounts).service_mount(own), expected.map(Path::new), "{own}");
        }
        let sys =
            RecordingSys::with(&[("/proc/self/cgroup", "0::/system.slice/gpund.service\n"), ("/sys/fs/cgroup/x", "")]);
        Cgroups::parse(V2).leave_service(&sys, "/n1").unwrap();
        let expected = ["mkdir /sys/fs/cgroup/n1/shims 755", "write /sys/fs/cgroup/n1/shims/cgroup.procs 0"];
        assert_eq!(*sys.acts.borrow(), expected);
    }
}
