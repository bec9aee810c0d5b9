//! Finds AMD's GPUs in the topology that the kernel's driver shows in sysfs, and reads how they are used.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_core::gpu::GPUS_MAX;
use gpun_node::phase::Chip;

use super::sample::GpuSample;
use super::{LinkedGpu, character_device, number_link_groups};
use crate::launch::gpus::{GpuKind, GpuUnit};
use crate::sys::device::Device;

/// The major number of `/dev/dri/renderDN`.
const RENDER_MAJOR: u32 = 226;

/// The `type` of an XGMI link.
const XGMI: u64 = 11;

/// The `heap_type`s of a GPU's own memory: the public and the private frame buffer.
const VRAM_HEAPS: [u64; 2] = [1, 2];

/// The `gfx_target_version`s of the graphics units in Ryzen processors, which sysfs does not mark as such. They are
/// small, and ROCm supports few of them. gfx1151 is not listed, because it is made for computing.
const INTEGRATED_TARGETS: [u64; 11] =
    [90_002, 90_009, 90_012, 100_303, 100_305, 100_306, 100_307, 110_003, 110_500, 110_502, 110_503];

/// The named numbers in a folder's `properties` file. One that is missing counts as 0.
struct TopologyProperties(BTreeMap<String, u64>);

impl TopologyProperties {
    fn read(folder: &Path) -> Self {
        let text = fs::read_to_string(folder.join("properties")).unwrap_or_default();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self(pairs.filter_map(|(key, value)| Some((key.to_owned(), value.trim().parse().ok()?))).collect())
    }

    fn get(&self, key: &str) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }
}

/// Returns the entries of a folder that have a number for a name, by that number.
fn numbered_entries(folder: &Path) -> BTreeMap<u64, PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

/// Returns the properties of each numbered folder in `folder`.
fn properties_below(folder: &Path) -> Vec<TopologyProperties> {
    numbered_entries(folder).values().map(|child| TopologyProperties::read(child)).collect()
}

pub(super) fn find(root: &Path) -> io::Result<Vec<GpuUnit>> {
    let driver = fs::read_to_string(root.join("sys/module/amdgpu/version")).unwrap_or_else(|_| "amdgpu".to_owned());
    let mut gpus = Vec::new();
    for (number, folder) in numbered_entries(&root.join("sys/class/kfd/kfd/topology/nodes")) {
        let node = TopologyProperties::read(&folder);
        // The topology lists the CPUs too.
        if node.get("simd_count") == 0 {
            continue;
        }
        let kfd =
            Device::find(&root.join("dev/kfd")).map_err(|error| io::Error::other(format!("/dev/kfd: {error}")))?;
        let links = properties_below(&folder.join("io_links"));
        let peers = links.iter().filter(|link| link.get("type") == XGMI).map(|link| link.get("node_to"));
        let unit = describe_gpu(&node, &folder, driver.trim(), kfd);
        gpus.push(LinkedGpu { unit, endpoints: peers.chain([number]).collect() });
    }
    // The numbers below `GPUS_MAX` are left to the groups of NVIDIA's GPUs.
    Ok(number_link_groups(gpus, GPUS_MAX))
}

/// Describes the GPU that is the topology's `node` in `folder`.
fn describe_gpu(node: &TopologyProperties, folder: &Path, driver: &str, kfd: Device) -> GpuUnit {
    let banks = properties_below(&folder.join("mem_banks"));
    let vram_banks = banks.iter().filter(|bank| VRAM_HEAPS.contains(&bank.get("heap_type")));
    let vram_bytes = vram_banks.map(|bank| bank.get("size_in_bytes")).reduce(u64::saturating_add);
    let domain = node.get("domain");
    let location = node.get("location_id");
    let version = node.get("gfx_target_version");
    let render_minor = node.get("drm_render_minor") as u32;
    GpuUnit {
        // The partitions of one GPU share its unique id, so the location is added.
        uuid: format!("AMD-{:016x}-{domain:04x}-{location:04x}", node.get("unique_id")),
        pci: format!("{domain:04x}:{:02x}:{:02x}.{}", location >> 8, location >> 3 & 31, location & 7),
        chip: Chip {
            name: format!("gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100),
            device_id: node.get("device_id") as u32,
            driver: driver.to_owned(),
        },
        memory_mib: vram_bytes.map(|bytes| bytes >> 20),
        sort: GpuKind::Amd,
        is_integrated: INTEGRATED_TARGETS.contains(&version),
        devices: vec![
            character_device(format!("/dev/dri/renderD{render_minor}"), RENDER_MAJOR, render_minor),
            Device { path: "/dev/kfd".into(), ..kfd },
        ],
        ..GpuUnit::default()
    }
}

/// Reads how a GPU is used. The driver does not say by which processes.
pub(super) fn sample(root: &Path, unit: &GpuUnit) -> GpuSample {
    let name = unit.devices.first().and_then(|device| device.path.file_name()).unwrap_or_default();
    let folder = root.join("sys/class/drm").join(name);
    GpuSample {
        is_lost: !folder.exists(),
        percent: read_number(&folder.join("device/gpu_busy_percent")).map(|percent| percent as u32),
        used_mib: read_number(&folder.join("device/mem_info_vram_used")).map(|bytes| bytes >> 20),
        watts: read_watts(&folder.join("device/hwmon")),
        ..GpuSample::default()
    }
}

/// Reads the power, which a card reports in microwatts, either as an average or for the moment.
fn read_watts(hwmon: &Path) -> Option<u32> {
    let sensors = fs::read_dir(hwmon).ok()?.next()?.ok()?.path();
    let microwatts = ["power1_average", "power1_input"].iter().find_map(|name| read_number(&sensors.join(name)))?;
    u32::try_from(microwatts.saturating_add(500_000) / 1_000_000).ok()
}

fn read_number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}
