//! Finds the places of the machine's CPUs, and chooses those that a node with a stated size uses.

use std::fs;
use std::path::Path;

use gpun_core::cpus::{CPUS_MAX, CpuLayout, CpuPlace};

use super::{StatedResources, read_number};

/// Returns the place of a CPU. One that the kernel says nothing about counts as a core of its own in socket 0.
pub(super) fn place_in(sysfs: &Path, number: u32) -> CpuPlace {
    let folder = sysfs.join(format!("devices/system/cpu/cpu{number}"));
    // `core_id` is not unique within a socket of several dies, so a core is known by its first thread.
    let siblings = fs::read_to_string(folder.join("topology/thread_siblings_list")).unwrap_or_default();
    let first_sibling = siblings.trim().split([',', '-']).next().and_then(|first| first.parse().ok());
    let mut entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    CpuPlace {
        socket: read_number(&folder.join("topology/physical_package_id")).unwrap_or(0),
        numa: entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()),
        core: first_sibling.unwrap_or(number),
        number,
    }
}

/// Returns the layout of a node that has `count` of the `machine`'s CPUs. Returns `None` if its CPUs are not real ones,
/// because the machine has fewer or runs other nodes too.
///
/// The node gets the first cores. If sockets, cores or threads are stated, it gets at most that many of each, unless that
/// would leave it short.
pub(super) fn stated_layout(machine: &[CpuPlace], stated: &StatedResources, count: u32) -> Option<CpuLayout> {
    if stated.shares_machine || count as usize > machine.len() || count > CPUS_MAX {
        return None;
    }
    let mut all = machine.to_vec();
    all.sort_unstable();
    let [sockets_max, cores_max, threads_max] =
        [stated.sockets, stated.cores, stated.threads_in_use()].map(|max| max.map_or(usize::MAX, |max| max as usize));
    let mut within_shape: Vec<CpuPlace> = Vec::new();
    for socket in all.chunk_by(|a, b| a.socket == b.socket).take(sockets_max) {
        for core in socket.chunk_by(CpuPlace::shares_core_with).take(cores_max) {
            within_shape.extend(core.iter().take(threads_max));
        }
    }
    let cpus = within_shape.get(..count as usize).unwrap_or(&all[..count as usize]);
    Some(CpuLayout::of_machine(cpus))
}
