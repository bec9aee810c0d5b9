//! Finds the processes that hold a job's GPUs, and the cases in which the driver is not even asked to save them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use nix::unistd::{Pid, getsid};

use crate::checkpoint::{DumpPurpose, handlers::dies_of};
use crate::launch::gpus::{GpuSet, SavePermit};
use crate::sys::device::Device;
use crate::sys::raw;

/// How much of `/dev/nvidia-uvm` a process without managed memory is expected to map for each GPU. In published traces
/// of earlier drivers, a context takes 2 MiB of it, and managed memory its own size.
const UVM_BYTES_PER_GPU_MAX: u64 = 16 << 20;

/// The size of a context's mapping in those traces.
const UVM_CONTEXT_BYTES: u64 = 2 << 20;

/// The driver keeps the events that programs share in such files. PyTorch shares one with each tensor.
const IPC_FILE_PREFIX: &str = "/dev/shm/cuda.shm.";

const MAY_BE_MANAGED: &str = "it seems to use managed memory, which the GPU driver cannot save";
const MAY_BE_SHARED: &str = "its programs may share GPU memory, which the GPU driver cannot save";

/// A process that has one of the job's GPU devices open or mapped, according to `/proc`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GpuHolder {
    pub pid: i32,
    /// The process's descriptors of the devices.
    pub descriptors: Vec<u64>,
    /// The address and length of each of its mappings of the devices.
    pub mappings: Vec<(u64, u64)>,
    /// The process has mapped more of `/dev/nvidia-uvm` than its contexts explain.
    pub seems_managed: bool,
    /// The process is `nvidia-smi`. That initialises CUDA, but the driver leaves one of its devices open at a checkpoint.
    pub is_nvidia_smi: bool,
    /// A reason why the process cannot be saved.
    pub obstacle: Option<&'static str>,
    /// A weaker sign that an attempt to save the process would kill it.
    risk: Option<&'static str>,
    /// The id of its Unix session.
    session_id: Option<Pid>,
}

impl GpuHolder {
    /// Inspects a process. Returns `None` if it holds none of these GPUs.
    pub(super) fn inspect(pid: i32, found: &GpuSet) -> Option<Self> {
        let process = Path::new("/proc").join(pid.to_string());
        let mut holder = Self { pid, session_id: getsid(Some(Pid::from_raw(pid))).ok(), ..Self::default() };
        holder.read_descriptors(&process.join("fd"), found);
        holder.read_maps(&String::from_utf8_lossy(&fs::read(process.join("maps")).unwrap_or_default()), found);
        if is_stopped(pid) {
            holder.obstacle = Some("its GPU program is stopped by a signal");
        }
        let name = fs::read(process.join("comm")).unwrap_or_default();
        holder.is_nvidia_smi = name == b"nvidia-smi\n";
        if name.starts_with(b"nvidia-cuda-mps") {
            holder.obstacle = Some("it uses MPS");
        }
        if holder.descriptors.is_empty() && holder.mappings.is_empty() {
            return None;
        }
        Some(holder)
    }

    /// Returns whether the process has its devices from one of `programs`, by forking. If not, it has opened them
    /// itself and uses them, as a monitor does through NVML.
    pub(super) fn has_inherited_from(&self, programs: &[&Self]) -> bool {
        // A child has its parent's descriptors under the same numbers.
        self.descriptors.is_empty()
            || programs.iter().any(|program| {
                self.descriptors.iter().any(|&fd| raw::share_open_file((self.pid, fd), (program.pid, fd)))
            })
    }

    fn read_descriptors(&mut self, fd_folder: &Path, found: &GpuSet) {
        let Ok(entries) = fs::read_dir(fd_folder) else { return };
        for entry in entries.flatten() {
            let Ok(target) = fs::read_link(entry.path()) else { continue };
            // Other files are not touched, because they may lie on a file server that hangs.
            if !target.starts_with("/dev") {
                continue;
            }
            if is_gpu_device(&entry.path(), found) {
                if let Ok(descriptor) = entry.file_name().to_string_lossy().parse() {
                    self.descriptors.push(descriptor);
                }
            } else if target.starts_with("/dev/infiniband") || target == Path::new("/dev/gdrdrv") {
                self.obstacle = Some("it has an InfiniBand or GDRCopy device open");
            }
        }
    }

    fn read_maps(&mut self, maps: &str, found: &GpuSet) {
        let mut uvm_bytes = 0;
        for line in maps.lines() {
            let Some(path) = line.split_whitespace().nth(5).map(Path::new) else { continue };
            if path.ends_with("nvidia-uvm") {
                let length = parse_address_range(line).map_or(0, |(_, length)| length);
                uvm_bytes += length;
                if length != UVM_CONTEXT_BYTES {
                    self.risk = Some(MAY_BE_MANAGED);
                }
            } else if path.to_string_lossy().starts_with(IPC_FILE_PREFIX) {
                self.risk = Some(MAY_BE_SHARED);
            }
            let libcuda_version = path.file_name().and_then(|name| name.to_str()?.strip_prefix("libcuda.so."));
            if libcuda_version.is_some_and(|version| found.units.iter().all(|unit| unit.chip.driver != version)) {
                self.obstacle = Some("it has loaded a libcuda other than the machine's");
            }
            if devices(found).any(|device| device.path == path)
                && let Some(mapping) = parse_address_range(line)
            {
                self.mappings.push(mapping);
            }
        }
        self.seems_managed = uvm_bytes > UVM_BYTES_PER_GPU_MAX * found.units.len() as u64;
    }
}

/// Returns any sign that an attempt to save these processes could kill one. The driver cannot be asked beforehand.
pub(super) fn find_risk(holders: &[GpuHolder]) -> Option<&'static str> {
    if let Some(risk) = holders.iter().find_map(|holder| holder.risk) {
        return Some(risk);
    }
    // Programs that share memory are started together, whereas each terminal and each Jupyter kernel has its own session.
    let mut first_of_session = BTreeMap::new();
    for holder in holders.iter().filter(|holder| !holder.descriptors.is_empty()) {
        let first: &GpuHolder = first_of_session.entry(holder.session_id).or_insert(holder);
        if first.pid != holder.pid && !holder.has_inherited_from(&[first]) {
            return Some(MAY_BE_SHARED);
        }
    }
    None
}

fn devices(found: &GpuSet) -> impl Iterator<Item = &Device> {
    found.units.iter().flat_map(|unit| &unit.devices)
}

fn is_gpu_device(path: &Path, found: &GpuSet) -> bool {
    let Ok(metadata) = fs::metadata(path) else { return false };
    metadata.file_type().is_char_device()
        && devices(found).any(|device| libc::makedev(device.major, device.minor) == metadata.rdev())
}

/// Returns the address and length of the mapping in a line of `/proc/PID/maps`.
fn parse_address_range(line: &str) -> Option<(u64, u64)> {
    let mut words = line.split(['-', ' ']);
    let start = u64::from_str_radix(words.next()?, 16).ok()?;
    let end = u64::from_str_radix(words.next()?, 16).ok()?;
    Some((start, end - start))
}

/// Returns whether a signal has stopped the process. A frozen process does not show it.
pub(crate) fn is_stopped(pid: i32) -> bool {
    let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    String::from_utf8_lossy(&stat).rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}

/// Returns whether a process survives one of the signals on which programs commonly save their own work.
pub(super) fn heeds_warnings(status: &str) -> bool {
    [libc::SIGTERM, libc::SIGUSR1, libc::SIGUSR2].into_iter().any(|signal| !dies_of(status, signal))
}

/// Whether a job has managed memory, in which case an attempt to save it kills its program. The evidence is uncertain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ManagedMemory {
    Unlikely,
    /// A job that has to leave is tried, because it loses its work otherwise too.
    Likely,
    /// The job has another way to keep its work, which a failed attempt would cost it.
    LikelyWithFallback,
}

/// The facts that decide whether a job is taken off its GPUs, gathered before anything is done to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct GpuWorkload {
    /// The number of processes that use CUDA and have memory on a GPU.
    pub programs: usize,
    /// The number of processes that have only inherited a GPU from a CUDA process.
    pub forked: usize,
    /// The number of processes that have opened a GPU themselves, without CUDA. A dump takes it away from them.
    pub monitors: usize,
    /// The number of GPUs on which the job has memory.
    pub gpus: usize,
    /// The size of that memory.
    pub bytes: u64,
    /// A process of the job uses a GPU for graphics.
    pub draws: bool,
    pub managed: ManagedMemory,
    pub purpose: DumpPurpose,
    /// How long the copy may take.
    pub time: Duration,
}

impl GpuWorkload {
    /// Fails with the reason why the driver is not asked to save this job.
    pub(super) fn check(&self, permit: SavePermit) -> Result<(), String> {
        if self.programs > 1 && self.gpus > 1 {
            return Err("it has several processes on several GPUs, and the driver hangs on NCCL".to_owned());
        }
        if self.draws {
            return Err("it uses its GPU for graphics".to_owned());
        }
        let has_more_to_lose = match self.managed {
            ManagedMemory::Unlikely => false,
            ManagedMemory::Likely => self.purpose == DumpPurpose::Periodic,
            ManagedMemory::LikelyWithFallback => true,
        };
        if has_more_to_lose {
            return Err(MAY_BE_MANAGED.to_owned());
        }
        if self.monitors > 0 && self.purpose == DumpPurpose::Periodic {
            return Err("one of its processes has opened the GPU without CUDA, as a monitor does, and would lose it; \
                        the job is saved only when it has to leave"
                .to_owned());
        }
        if self.forked + self.monitors > 0 && !permit.forks {
            return Err(
                "forked processes hold its GPU, and `gpun doctor --gpu` failed that test on its node".to_owned()
            );
        }
        check_copy_time(self.bytes, permit, self.time)
    }
}

/// Returns how long the driver takes to copy GPU memory, in whole seconds. An unknown speed counts as no time.
pub(super) fn copy_time(bytes: u64, permit: SavePermit) -> Duration {
    Duration::from_secs(bytes.checked_div(permit.bytes_s).unwrap_or(0))
}

/// Fails with a reason for the job's user if the driver cannot copy this much GPU memory within `time`.
pub(super) fn check_copy_time(bytes: u64, permit: SavePermit, time: Duration) -> Result<(), String> {
    let copy_s = copy_time(bytes, permit).as_secs();
    let time_s = time.as_secs();
    if copy_s > time_s {
        let mib = bytes >> 20;
        return Err(format!("its {mib} MiB of GPU memory take {copy_s} s to copy, but only {time_s} s are allowed"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::character_device;
    use crate::launch::gpus::GpuUnit;
    use gpun_node::phase::Chip;

    #[test]
    fn each_case_is_named() {
        let time = Duration::from_secs(30);
        let plain = GpuWorkload {
            programs: 1,
            forked: 0,
            monitors: 0,
            gpus: 1,
            bytes: 10 << 30,
            draws: false,
            managed: ManagedMemory::Unlikely,
            purpose: DumpPurpose::Leaving,
            time,
        };
        let rows = [
            (plain, ""),
            (GpuWorkload { programs: 4, ..plain }, ""),
            (GpuWorkload { gpus: 4, ..plain }, ""),
            (GpuWorkload { programs: 2, gpus: 2, ..plain }, "NCCL"),
            (GpuWorkload { draws: true, ..plain }, "graphics"),
            (GpuWorkload { managed: ManagedMemory::Likely, ..plain }, ""),
            (GpuWorkload { managed: ManagedMemory::Likely, purpose: DumpPurpose::Periodic, ..plain }, "managed"),
            (GpuWorkload { managed: ManagedMemory::LikelyWithFallback, ..plain }, "managed"),
            (GpuWorkload { forked: 2, ..plain }, "forked"),
            (GpuWorkload { monitors: 1, ..plain }, "forked"),
            (GpuWorkload { monitors: 1, purpose: DumpPurpose::Periodic, ..plain }, "as a monitor does"),
            (GpuWorkload { time: Duration::from_secs(9), ..plain }, "take 10 s to copy, but only 9 s"),
        ];
        for (workload, expected) in rows {
            let why = workload.check(SavePermit { bytes_s: 1 << 30, forks: false }).err().unwrap_or_default();
            assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{workload:?}: {why}");
        }
    }

    #[test]
    fn managed_memory_is_told_from_the_mappings_of_contexts() {
        let found = GpuSet { units: vec![GpuUnit::default(); 2], ..GpuSet::default() };
        let contexts = "20d200000-20d400000 rw-s 20d200000 00:06 461 /dev/nvidia-uvm\n\
                        214000000-214200000 rw-s 214000000 00:06 461 /dev/nvidia-uvm\n";
        let large = "7ea03a000000-7ea04a000000 rw-s 7ea03a000000 00:06 461";
        for (path, is_managed) in [("/dev/nvidia-uvm", true), ("/dev/nvidiactl", false)] {
            let mut holder = GpuHolder::default();
            holder.read_maps(&format!("{contexts}{large} {path}\n"), &found);
            assert_eq!(holder.seems_managed, is_managed, "{path}");
        }
    }

    #[test]
    fn any_sign_of_managed_or_shared_memory_is_a_risk() {
        let rows = [
            ("200000-400000", "/dev/nvidia-uvm", None),
            ("200000-300000", "/dev/nvidia-uvm", Some(MAY_BE_MANAGED)),
            ("200000-600000", "/dev/nvidia-uvm", Some(MAY_BE_MANAGED)),
            ("200000-400000", "/dev/shm/cuda.shm.3e8.2a.1", Some(MAY_BE_SHARED)),
            ("200000-300000", "/dev/shm/torch_7", None),
        ];
        for (range, path, risk) in rows {
            let mut holder = GpuHolder::default();
            holder.read_maps(&format!("{range} rw-s 0 00:06 461 {path}\n"), &GpuSet::default());
            assert_eq!(find_risk(&[holder]), risk, "{range} {path}");
        }

        let program = |pid, session_id| GpuHolder {
            pid,
            descriptors: vec![9],
            session_id: Some(Pid::from_raw(session_id)),
            ..GpuHolder::default()
        };
        assert_eq!(find_risk(&[program(-1, 5), program(-2, 6)]), None);
        assert_eq!(find_risk(&[program(-1, 5), program(-2, 5)]), Some(MAY_BE_SHARED));
    }

    #[test]
    fn a_process_dies_of_a_signal_that_it_neither_handles_nor_ignores_nor_blocks() {
        for (line, dies) in [("SigPnd", true), ("SigBlk", false), ("SigIgn", false), ("SigCgt", false)] {
            let status = format!("Name:\tpython\n{line}:\t0000000000004002\n");
            assert_eq!(dies_of(&status, libc::SIGTERM), dies, "{line}");
            assert!(dies_of(&status, libc::SIGKILL));
            assert_eq!(heeds_warnings(&status), !dies, "{line}");
        }
    }

    #[test]
    fn mappings_of_devices_and_foreign_libraries_are_seen() {
        let chip = Chip { driver: "595.1".to_owned(), ..Chip::default() };
        let unit =
            GpuUnit { chip, devices: vec![character_device("/dev/nvidia3".to_owned(), 195, 3)], ..GpuUnit::default() };
        let found = GpuSet { units: vec![unit], ..GpuSet::default() };
        for (path, mappings, has_obstacle) in [
            ("/dev/nvidia3", vec![(0x7000, 0x2000)], false),
            ("/usr/lib/libcuda.so.595.1", vec![], false),
            ("/usr/local/cuda/compat/libcuda.so.610.2", vec![], true),
            ("", vec![], false),
        ] {
            let mut holder = GpuHolder::default();
            holder.read_maps(&format!("7000-9000 rw-s 00000000 00:05 9    {path}\n"), &found);
            assert_eq!((holder.mappings, holder.obstacle.is_some()), (mappings, has_obstacle), "{path}");
        }
    }
}
