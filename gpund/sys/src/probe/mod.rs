//! Finds the machine's CPUs, memory and temporary disk, unless the configuration states them, and measures its load.

pub mod cpu_list;
mod cpus;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use gpun_core::checkpoint::with_cut_memory;
use gpun_core::cpus::{CpuLayout, CpuPlace, CpuShape};
use gpun_core::node::{GresInventory, Inventory};
use gpun_core::{MemoryMib, TimeMs};
use gpun_host::gres::{self, BadGres};
use gpun_node::memory::MachineMemory;
use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::statvfs::statvfs;
use nix::sys::utsname::{UtsName, uname};
use nix::unistd::{Pid, SysconfVar, sysconf};
use thiserror::Error;

use super::device::Device;
use super::processor;

const SYSFS: &str = "/sys";

/// The resources that a node's configuration states. They replace those that would be found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatedResources {
    pub cpus: Option<u32>,
    pub sockets: Option<u32>,
    /// Cores per socket.
    pub cores: Option<u32>,
    /// Threads per core.
    pub threads: Option<u32>,
    pub memory_mib: Option<u64>,
    pub tmp_disk_mib: Option<u64>,
    pub gres: Vec<GresInventory>,
    pub features: Vec<String>,
    /// The scheduling weight. Nodes with a lower one are used first.
    pub weight: Option<u32>,
    /// Other nodes run on this machine, so stated CPUs are not real ones.
    pub shares_machine: bool,
}

/// The CPUs of a node.
#[derive(Debug, PartialEq, Eq)]
struct NodeCpus {
    count: u32,
    shape: CpuShape,
    /// `None` if the CPUs are not real ones.
    layout: Option<CpuLayout>,
}

impl StatedResources {
    fn has_shape(&self) -> bool {
        self.sockets.is_some() || self.cores.is_some() || self.threads.is_some()
    }

    /// Returns the threads of each core that count as CPUs. As in Slurm, a node may state as many CPUs as it has cores.
    fn threads_in_use(&self) -> Option<u32> {
        let all_cores = self.sockets.zip(self.cores).map(|(sockets, cores)| sockets.saturating_mul(cores));
        if all_cores.is_some() && all_cores == self.cpus { Some(1) } else { self.threads }
    }

    fn has_cpus(&self) -> bool {
        self.cpus.is_some() || self.has_shape()
    }
}

/// The machine's current load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// The load average of the last minute, in hundredths.
    pub load_hundredths: u32,
    /// Memory that is free or can be freed, in MiB.
    pub memory_unused_mib: u64,
}

/// The reason why the stated resources are refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StatedError {
    /// The number of CPUs contradicts the topology.
    #[error(
        "{cpus} CPUs do not match {sockets} sockets of {cores} cores of {threads} threads; give either the CPUs or \
         the topology"
    )]
    Shape { cpus: u32, sockets: u32, cores: u32, threads: u32 },
    /// The number of CPUs or the memory is 0.
    #[error("a node needs at least one CPU and one MiB of memory")]
    Nothing,
    /// The text of a generic resource does not parse.
    #[error(
        "{0:?} is not a valid resource; use NAME:COUNT or NAME:TYPE:COUNT[:FILES] with files below /dev, such as \
         gpu:a100:4:/dev/nvidia[0-3]"
    )]
    Gres(String),
    /// A generic resource's count differs from the number of its device files.
    #[error("{text:?} has a count of {count} but names {files} files")]
    Files { text: String, count: u32, files: usize },
    /// A device file of the generic resource `name` is missing, or is not a device.
    #[error("{name}: cannot use the device file {path}: {reason}; load its driver, or correct the node's gres")]
    Device { name: String, path: String, reason: String },
}

/// Returns the node's inventory: the stated resources, and the machine's own for all that are not stated.
pub fn inventory(stated: &StatedResources) -> Result<Inventory, StatedError> {
    let machine: Vec<CpuPlace> =
        affinity().into_iter().map(|cpu| cpus::place_in(Path::new(SYSFS), cpu as u32)).collect();
    let NodeCpus { count: cpus, shape, layout } = node_cpus(stated, &machine)?;
    let memory = stated.memory_mib.unwrap_or_else(|| meminfo(&read("/proc/meminfo"), "MemTotal"));
    if cpus == 0 || memory == 0 {
        return Err(StatedError::Nothing);
    }
    check_device_files(&stated.gres)?;
    let uname = uname().ok();
    let host_name = uname_field(&uname, UtsName::nodename);
    Ok(Inventory {
        cpus,
        boards: 1,
        has_depot: false,
        seals: false,
        saves_trainings: true,
        resumes_trainings: true,
        saves_max: None,
        apart: false,
        terms: None,
        sockets: shape.sockets,
        cores_per_socket: shape.cores,
        threads_per_core: shape.threads,
        memory: MemoryMib(memory),
        tmp_disk: MemoryMib(stated.tmp_disk_mib.unwrap_or_else(|| disk_mib(Path::new("/tmp")))),
        gres: stated.gres.clone(),
        features: stated.features.clone(),
        weight: stated.weight.unwrap_or(1),
        address: host_name.clone(),
        host_name,
        os: [UtsName::sysname, UtsName::release, UtsName::version].map(|field| uname_field(&uname, field)).join(" "),
        arch: uname_field(&uname, UtsName::machine),
        version: gpun_host::VERSION.to_owned(),
        boot_time: TimeMs(boot_time_s(&read("/proc/stat")).saturating_mul(1000)),
        daemon_start: now(),
        stated: stated.has_cpus(),
        taken_back: None,
        processor: with_cut_memory(&processor::features()),
        processor_name: processor::name(),
        cpuid: processor::cpuid_features(),
        gpu_problem: None,
        gpus: Vec::new(),
        lab: None,
        fetches_ahead: true,
        expects_jobs: true,
        fetches_saves: true,
        runs_projects: true,
        data_bytes_max: None,
        boot: None,
        disks: None,
        cpu_layout: layout.map(Box::new),
    })
}

/// Checks that all device files exist, so that no job is given a device that is missing.
fn check_device_files(resources: &[GresInventory]) -> Result<(), StatedError> {
    for gres in resources {
        for path in &gres.files {
            if let Err(error) = Device::find(Path::new(path)) {
                return Err(StatedError::Device {
                    name: gres.name.clone(),
                    path: path.clone(),
                    reason: error.to_string(),
                });
            }
        }
    }
    Ok(())
}

fn uname_field(uname: &Option<UtsName>, field: fn(&UtsName) -> &OsStr) -> String {
    uname.as_ref().map(|uname| field(uname).to_string_lossy().into_owned()).unwrap_or_default()
}

/// Returns the time on this machine's wall clock.
pub fn now() -> TimeMs {
    TimeMs(SystemTime::now().duration_since(UNIX_EPOCH).map(|time| time.as_millis() as u64).unwrap_or_default())
}

/// Measures the machine's load.
pub fn health() -> Health {
    let load = read("/proc/loadavg");
    Health {
        load_hundredths: load_hundredths(&load).unwrap_or_default(),
        memory_unused_mib: meminfo(&read("/proc/meminfo"), "MemAvailable"),
    }
}

/// Returns whether the calling thread keeps no other from running at this moment.
pub fn has_idle_processor() -> bool {
    let processors = sysconf(SysconfVar::_NPROCESSORS_ONLN).ok().flatten().unwrap_or(1);
    runnable_threads(&read("/proc/loadavg")).is_none_or(|threads| threads <= processors)
}

/// Returns the maximum number of processes and threads on this machine: the lower of the kernel's two limits, or the
/// kernel's default if neither can be read.
///
/// Jobs get shares of it, so that one that forks without end cannot keep others from starting a process.
pub fn machine_pids() -> u32 {
    const DEFAULT_PID_MAX: u32 = 32_768;
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    limits.into_iter().filter_map(|path| read_number(Path::new(path))).min().unwrap_or(DEFAULT_PID_MAX)
}

fn read_number<T: std::str::FromStr>(path: &Path) -> Option<T> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns the number of CPUs that this process may use.
pub fn usable_cpus() -> usize {
    affinity().len().max(1)
}

fn affinity() -> Vec<usize> {
    let set = sched_getaffinity(Pid::from_raw(0)).unwrap_or_else(|_| CpuSet::new());
    (0..CpuSet::count()).filter(|cpu| set.is_set(*cpu).unwrap_or(false)).collect()
}

/// Decides which CPUs a node has on a machine where its daemon may use those in `machine`.
fn node_cpus(stated: &StatedResources, machine: &[CpuPlace]) -> Result<NodeCpus, StatedError> {
    if !stated.has_cpus() {
        // The affinity cannot be read on a machine with more CPUs than a `CpuSet` holds.
        let only_first = [CpuPlace { socket: 0, numa: None, core: 0, number: 0 }];
        let machine = if machine.is_empty() { &only_first[..] } else { machine };
        let layout = CpuLayout::of_machine(machine);
        return Ok(NodeCpus { count: machine.len() as u32, shape: layout.shape(), layout: Some(layout) });
    }
    let (count, stated_shape) = stated_topology(stated)?;
    let layout = cpus::stated_layout(machine, stated, count);
    let shape = match &layout {
        Some(layout) if !stated.has_shape() => layout.shape(),
        _ => stated_shape,
    };
    Ok(NodeCpus { count, shape, layout })
}

/// Completes the stated numbers, and returns the number of CPUs and their topology.
fn stated_topology(stated: &StatedResources) -> Result<(u32, CpuShape), StatedError> {
    let cores = stated.cores.unwrap_or(1);
    let threads = stated.threads_in_use().unwrap_or(1);
    let per_socket = cores.saturating_mul(threads);
    let sockets = match (stated.sockets, stated.cpus) {
        (Some(sockets), _) => sockets,
        (None, Some(cpus)) => cpus / per_socket.max(1),
        (None, None) => 1,
    };
    let product = sockets.saturating_mul(per_socket);
    let cpus = stated.cpus.unwrap_or(product);
    if cpus != product {
        return Err(StatedError::Shape { cpus, sockets, cores, threads });
    }
    Ok((cpus, CpuShape { sockets, cores, threads }))
}

/// The socket and the core to which a CPU belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuLocation {
    pub socket: i32,
    /// A number that is equal for the threads of one core.
    pub core: i32,
    pub numa: Option<u32>,
}

/// Returns a CPU's location. A CPU that the kernel says nothing about counts as a core of its own in socket 0.
pub fn place(cpu: u32) -> CpuLocation {
    // A step asks for all its CPUs once for each of its tasks.
    static KNOWN: Mutex<BTreeMap<u32, CpuPlace>> = Mutex::new(BTreeMap::new());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let CpuPlace { socket, numa, core, .. } =
        *known.entry(cpu).or_insert_with(|| cpus::place_in(Path::new(SYSFS), cpu));
    CpuLocation { socket: socket as i32, core: core as i32, numa }
}

/// Reads one of the kernel's files. Logs a failure, and returns `""` then.
fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| {
        tracing::warn!(path, %error, "cannot read a file of the kernel; treating it as empty");
        String::new()
    })
}

/// Returns a row of `/proc/meminfo` in MiB, or 0 if it is missing.
fn meminfo(text: &str, name: &str) -> u64 {
    let row = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    row.and_then(|row| row.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()).unwrap_or_default() / 1024
}

/// Returns the machine's total and available memory, or `None` if the kernel does not report the latter.
pub fn machine_memory() -> Option<MachineMemory> {
    let text = read("/proc/meminfo");
    if !text.contains("MemAvailable:") {
        return None;
    }
    let available = meminfo(&text, "MemAvailable") + zfs_cache_mib();
    Some(MachineMemory { total: MemoryMib(meminfo(&text, "MemTotal")), available: MemoryMib(available) })
}

/// Returns how much of its cache ZFS can drop. The kernel does not count that as available.
fn zfs_cache_mib() -> u64 {
    let stats = std::fs::read_to_string("/proc/spl/kstat/zfs/arcstats").unwrap_or_default();
    let [size, minimum] = ["size ", "c_min "].map(|name| {
        let row = stats.lines().find(|line| line.starts_with(name));
        row.and_then(|row| row.split_whitespace().last()?.parse::<u64>().ok()).unwrap_or(0)
    });
    size.saturating_sub(minimum) >> 20
}

fn boot_time_s(stat: &str) -> u64 {
    stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok()).unwrap_or_default()
}

fn load_hundredths(loadavg: &str) -> Option<u32> {
    let (whole, part) = loadavg.split(' ').next()?.split_once('.')?;
    let part: u32 = format!("{part:0<2}").get(..2)?.parse().ok()?;
    whole.parse::<u32>().ok()?.checked_mul(100)?.checked_add(part)
}

fn runnable_threads(loadavg: &str) -> Option<libc::c_long> {
    let (runnable, _all) = loadavg.split(' ').nth(3)?.split_once('/')?;
    runnable.parse().ok()
}

/// Returns the size of the file system that holds `path`, or 0 if it is unknown.
pub fn disk_mib(path: &Path) -> u64 {
    statvfs(path).map(|disk| disk.blocks().saturating_mul(disk.fragment_size()) >> 20).unwrap_or_default()
}

/// Parses a generic resource of the form `NAME:COUNT` or `NAME:TYPE:COUNT[:FILES]`.
pub fn gres(text: &str) -> Result<GresInventory, StatedError> {
    gres::parse(text).map_err(|error| match error {
        BadGres::Shape | BadGres::NotDevice(_) => StatedError::Gres(text.to_owned()),
        BadGres::Files { count, files } => StatedError::Files { text: text.to_owned(), count, files },
    })
}

#[cfg(test)]
mod tests;
