//! What a job's processes have of GPUs, and the cases in which the driver is not even asked to save them.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use crate::launch::gpus::{Found, Permit};

/// What one process has, as `/proc` tells it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holder {
    pub pid: i32,
    /// Its descriptors of the job's GPU devices.
    pub descriptors: Vec<u64>,
    /// Its mappings of them: address and length.
    pub mappings: Vec<(u64, u64)>,
    /// Something of it that cannot be saved.
    pub flaw: Option<String>,
}

impl Holder {
    /// `None` if it has nothing of these GPUs.
    pub(super) fn of(pid: i32, found: &Found) -> Option<Self> {
        let devices = || found.units.iter().flat_map(|unit| &unit.devices);
        let (process, mut holder) = (Path::new("/proc").join(pid.to_string()), Self { pid, ..Self::default() });
        for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
            // Others may lie on a file server that hangs.
            let Some(to) = fs::read_link(entry.path()).ok().filter(|to| to.starts_with("/dev")) else { continue };
            let number = fs::metadata(entry.path())
                .ok()
                .filter(|meta| meta.file_type().is_char_device())
                .map(|meta| meta.rdev());
            if devices().any(|device| Some(libc::makedev(device.major, device.minor)) == number) {
                holder.descriptors.extend(entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
            } else if to.starts_with("/dev/infiniband") || to == Path::new("/dev/gdrdrv") {
                holder.flaw = Some("it has an InfiniBand or GDRCopy device open".to_owned());
            }
        }
        holder.read_maps(&String::from_utf8_lossy(&fs::read(process.join("maps")).unwrap_or_default()), found);
        if is_stopped(pid) {
            holder.flaw = Some("its GPU program is stopped by a signal".to_owned());
        }
        if fs::read(process.join("comm")).is_ok_and(|name| name.starts_with(b"nvidia-cuda-mps")) {
            holder.flaw = Some("it uses MPS".to_owned());
        }
        (!holder.descriptors.is_empty() || !holder.mappings.is_empty()).then_some(holder)
    }

    fn read_maps(&mut self, maps: &str, found: &Found) {
        for line in maps.lines() {
            let Some(path) = line.split_whitespace().nth(5).map(Path::new) else { continue };
            let version = path.file_name().and_then(|name| name.to_str()?.strip_prefix("libcuda.so."));
            if version.is_some_and(|version| found.units.iter().all(|unit| unit.chip.driver != version)) {
                self.flaw = Some("it has loaded a libcuda that is not the machine's".to_owned());
            }
            if found.units.iter().flat_map(|unit| &unit.devices).any(|device| device.path == path) {
                let mut ends = line.split(['-', ' ']).map(|end| u64::from_str_radix(end, 16).ok());
                self.mappings
                    .extend(ends.next().flatten().zip(ends.next().flatten()).map(|(from, to)| (from, to - from)));
            }
        }
    }
}

/// True for a process that a signal has stopped. A frozen one does not show it.
pub(crate) fn is_stopped(pid: i32) -> bool {
    let stat = fs::read(format!("/proc/{pid}/stat")).unwrap_or_default();
    String::from_utf8_lossy(&stat).rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
}

/// What is known of a job before anything is done to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    /// Its processes that use CUDA.
    pub programs: usize,
    /// Those that have only inherited a GPU from one.
    pub children: usize,
    /// GPUs on which it has memory.
    pub gpus: usize,
    /// That memory, in bytes.
    pub bytes: u64,
    /// One of its processes draws.
    pub draws: bool,
    /// `MemAvailable`, in bytes.
    pub available: u64,
    /// How long the copy may take.
    pub time: Duration,
}

/// The host memory that so many bytes of GPU memory take, with a margin.
pub(super) fn room(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 10).saturating_add(1 << 30)
}

/// Why the machine cannot hold so many bytes of GPU memory.
pub(super) fn lacks_room(bytes: u64, available: u64) -> Option<String> {
    let (needed, free) = (room(bytes) >> 20, available >> 20);
    (needed > free).then(|| format!("its GPU memory needs {needed} MiB of the machine's, and {free} MiB are free"))
}

/// Why it is not tried.
pub(super) fn against(facts: &Facts, permit: Permit) -> Option<String> {
    let seconds = facts.bytes.checked_div(permit.bytes_s).unwrap_or(0);
    let why = match *facts {
        Facts { programs: 2.., gpus: 2.., .. } => {
            "it has several processes on several GPUs, and the driver hangs on NCCL".to_owned()
        }
        Facts { draws: true, .. } => "it uses its GPU for graphics".to_owned(),
        Facts { children: 1.., .. } if !permit.forks => {
            "forked processes hold its GPU, with which `gpun doctor --gpu` has failed on its node".to_owned()
        }
        _ if seconds > facts.time.as_secs() => {
            format!(
                "its {} MiB of GPU memory take {seconds} s to copy, and there are {} s",
                facts.bytes >> 20,
                facts.time.as_secs()
            )
        }
        _ => return lacks_room(facts.bytes, facts.available),
    };
    Some(why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::character_device;
    use crate::launch::gpus::Unit;
    use gpun_node::phase::Chip;

    #[test]
    fn each_case_is_named() {
        let time = Duration::from_secs(30);
        let plain =
            Facts { programs: 1, children: 0, gpus: 1, bytes: 10 << 30, draws: false, available: 12 << 30, time };
        let rows = [
            (plain, ""),
            (Facts { programs: 4, ..plain }, ""),
            (Facts { gpus: 4, ..plain }, ""),
            (Facts { programs: 2, gpus: 2, ..plain }, "NCCL"),
            (Facts { draws: true, ..plain }, "graphics"),
            (Facts { children: 2, ..plain }, "forked"),
            (Facts { available: 11 << 30, ..plain }, "needs 12288 MiB of the machine's, and 11264 MiB"),
            (Facts { time: Duration::from_secs(9), ..plain }, "take 10 s to copy, and there are 9 s"),
        ];
        for (facts, right) in rows {
            let why = against(&facts, Permit { bytes_s: 1 << 30, forks: false }).unwrap_or_default();
            assert!(why.contains(right) && why.is_empty() == right.is_empty(), "{facts:?}: {why}");
        }
    }

    #[test]
    fn mappings_of_devices_and_foreign_libraries_are_seen() {
        let chip = Chip { driver: "595.1".to_owned(), ..Chip::default() };
        let unit = Unit { chip, devices: vec![character_device("/dev/nvidia3".to_owned(), 195, 3)], ..Unit::default() };
        let found = Found { units: vec![unit], ..Found::default() };
        for (path, mappings, is_flawed) in [
            ("/dev/nvidia3", vec![(0x7000, 0x2000)], false),
            ("/usr/lib/libcuda.so.595.1", vec![], false),
            ("/usr/local/cuda/compat/libcuda.so.610.2", vec![], true),
            ("", vec![], false),
        ] {
            let mut holder = Holder::default();
            holder.read_maps(&format!("7000-9000 rw-s 00000000 00:05 9    {path}\n"), &found);
            assert_eq!((holder.mappings, holder.flaw.is_some()), (mappings, is_flawed), "{path}");
        }
    }
}
