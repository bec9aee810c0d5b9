//! Finds AMD's GPUs in the topology that the kernel's driver shows in sysfs, and reads how they are used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_core::gpu::GPUS_MAX;
use gpun_node::phase::Chip;

use super::sample::Seen;
use super::{character_device, link};
use crate::launch::gpus::{Sort, Unit};
use crate::sys::device::Device;

const RENDER_MAJOR: u32 = 226;

/// The `type` of an XGMI link.
const XGMI: u64 = 11;

/// The numbers in a folder's `properties`; 0 for one that is missing.
struct Properties(BTreeMap<String, u64>);

impl Properties {
    fn of(folder: &Path) -> Self {
        let text = fs::read_to_string(folder.join("properties")).unwrap_or_default();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self(pairs.filter_map(|(key, value)| Some((key.to_owned(), value.trim().parse().ok()?))).collect())
    }

    fn get(&self, key: &str) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }
}

/// The folders in a folder that have a number for a name, by it.
fn numbered(folder: &Path) -> BTreeMap<u64, PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

pub(super) fn find(root: &Path) -> io::Result<Vec<Unit>> {
    let driver = fs::read_to_string(root.join("sys/module/amdgpu/version")).unwrap_or_else(|_| "amdgpu".to_owned());
    let mut gpus = Vec::new();
    for (number, folder) in numbered(&root.join("sys/class/kfd/kfd/topology/nodes")) {
        let node = Properties::of(&folder);
        if node.get("simd_count") == 0 {
            continue;
        }
        let all = |part: &str| numbered(&folder.join(part)).into_values().map(|folder| Properties::of(&folder));
        let banks = all("mem_banks").filter(|bank| matches!(bank.get("heap_type"), 1 | 2));
        let bytes = banks.map(|bank| bank.get("size_in_bytes")).reduce(u64::saturating_add);
        let peers = all("io_links").filter(|link| link.get("type") == XGMI).map(|link| link.get("node_to"));
        let (domain, location, version) = (node.get("domain"), node.get("location_id"), node.get("gfx_target_version"));
        let render = node.get("drm_render_minor") as u32;
        let kfd =
            Device::find(&root.join("dev/kfd")).map_err(|error| io::Error::other(format!("/dev/kfd: {error}")))?;
        let unit = Unit {
            // Partitions of one GPU share the id.
            uuid: format!("AMD-{:016x}-{domain:04x}-{location:04x}", node.get("unique_id")),
            pci: format!("{domain:04x}:{:02x}:{:02x}.{}", location >> 8, location >> 3 & 31, location & 7),
            chip: Chip {
                name: format!("gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100),
                device_id: node.get("device_id") as u32,
                driver: driver.trim().to_owned(),
            },
            memory_mib: bytes.map(|bytes| bytes >> 20),
            sort: Sort::Amd,
            devices: vec![
                character_device(format!("/dev/dri/renderD{render}"), RENDER_MAJOR, render),
                Device { path: "/dev/kfd".into(), ..kfd },
            ],
            ..Unit::default()
        };
        gpus.push((unit, peers.chain([number]).collect::<BTreeSet<_>>()));
    }
    // Above the numbers of NVIDIA's groups.
    Ok(link(gpus, GPUS_MAX))
}

/// How a GPU is used. The driver does not say by whom.
pub(super) fn look(root: &Path, unit: &Unit) -> Seen {
    let name = unit.devices.first().and_then(|device| device.path.file_name()).unwrap_or_default();
    let folder = root.join("sys/class/drm").join(name);
    let number = |file: &str| fs::read_to_string(folder.join("device").join(file)).ok()?.trim().parse::<u64>().ok();
    Seen {
        is_lost: !folder.exists(),
        percent: number("gpu_busy_percent").map(|percent| percent as u32),
        used_mib: number("mem_info_vram_used").map(|bytes| bytes >> 20),
        ..Seen::default()
    }
}
