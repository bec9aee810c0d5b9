//! Finds NVIDIA's GPUs through NVML.
//!
//! The numbers of their devices are computed rather than read from the device files, which are missing after a boot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_node::phase::Chip;
use nvml_wrapper::enum_wrappers::device::GpuVirtualizationMode;
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION;
use nvml_wrapper::{Device as NvmlDevice, Nvml};

use super::{LinkedGpu, character_device, number_link_groups};
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit};
use crate::sys::cuda::{self, Cuda, library_path};
use crate::sys::device::Device;

/// The major number of `/dev/nvidiaN` and `/dev/nvidiactl`.
pub(crate) const NVIDIA_MAJOR: u32 = 195;
const CONTROL_MINOR: u32 = 255;

/// The value of `NVML_NVLINK_MAX_LINKS`.
pub(crate) const NVLINKS_MAX: u32 = 36;

pub(super) const DRIVER_UPDATED: &str = "the NVIDIA driver was updated, but the old one is still loaded; reboot";

pub(crate) fn load_nvml(root: &Path) -> Result<Nvml, NvmlError> {
    Nvml::builder().lib_path(library_path(root, "libnvidia-ml.so.1").as_os_str()).init()
}

/// Turns an error of NVML into one that tells the machine's owner what to do.
pub(super) fn explain(error: NvmlError) -> io::Error {
    match error {
        NvmlError::LibRmVersionMismatch => io::Error::other(DRIVER_UPDATED),
        NvmlError::DriverNotLoaded => {
            io::Error::other("the NVIDIA libraries are installed, but the driver is not loaded; see `nvidia-smi`")
        }
        other => io::Error::other(format!("the NVIDIA driver is not responding: {other}")),
    }
}

/// Returns NVIDIA's GPUs below `root`. [`GpuSet::problem`] reports a failure; a missing library is not one.
pub(super) fn find(root: &Path) -> GpuSet {
    let mut found = GpuSet { root: root.to_owned(), ..GpuSet::default() };
    let listed = match load_nvml(root) {
        Ok(nvml) => list_gpus(&nvml, &mut found),
        Err(NvmlError::LibloadingError(_)) => Ok(()),
        Err(error) => Err(explain(error)),
    };
    if let Err(error) = listed {
        found.units.clear();
        found.problem = Some(error.to_string());
    }
    found
}

fn list_gpus(nvml: &Nvml, found: &mut GpuSet) -> io::Result<()> {
    let count = nvml.device_count().map_err(explain)?;
    let driver = nvml.sys_driver_version().map_err(explain)?;
    let mut gpus = Vec::new();
    for index in 0..count {
        match units_of(nvml, index, &driver, &found.root) {
            Ok(units) => gpus.extend(units),
            Err(error) => found.problem = Some(format!("GPU {index} of `nvidia-smi` is left out: {error}")),
        }
    }
    found.units = number_link_groups(gpus, 0);
    if found.units.is_empty() {
        return Ok(());
    }
    let cuda = Cuda::load(&found.root)?;
    found.libraries = cuda::loaded_library_folder();
    found.cuda_file = installed_cuda_file(found);
    found.cuda = nvml.sys_cuda_driver_version().ok().and_then(|version| u32::try_from(version).ok());
    let uvm_major = find_uvm_major(&cuda, &found.root)?;
    let shared_devices = [
        character_device("/dev/nvidiactl".to_owned(), NVIDIA_MAJOR, CONTROL_MINOR),
        character_device("/dev/nvidia-uvm".to_owned(), uvm_major, 0),
        character_device("/dev/nvidia-uvm-tools".to_owned(), uvm_major, 1),
    ];
    for unit in &mut found.units {
        unit.devices.extend_from_slice(&shared_devices);
    }
    Ok(())
}

fn installed_cuda_file(found: &GpuSet) -> Option<PathBuf> {
    fs::canonicalize(found.libraries.as_ref()?.join("libcuda.so.1")).ok()
}

/// Returns whether the driver's libraries were replaced or removed since the GPUs were found. A new program then cannot
/// use the GPUs, while a process that has loaded the old libraries, such as the sampler, notices nothing.
pub(crate) fn is_driver_replaced(found: &GpuSet) -> bool {
    found.cuda_file.is_some() && installed_cuda_file(found) != found.cuda_file
}

/// Returns a GPU or a MIG instance. NVML's own search by UUID may fail while any other GPU is lost.
pub(super) fn device_by_uuid<'a>(nvml: &'a Nvml, uuid: &str) -> Result<NvmlDevice<'a>, NvmlError> {
    nvml.device_by_uuid(uuid).or_else(|error| {
        let is_wanted = |device: &NvmlDevice<'_>| device.uuid().is_ok_and(|own| own == uuid);
        for gpu in (0..nvml.device_count()?).filter_map(|index| nvml.device_by_index(index).ok()) {
            let instances = 0..gpu.mig_device_count().unwrap_or(0);
            let instance = instances.filter_map(|index| gpu.mig_device_by_index(index).ok()).find(is_wanted);
            if let Some(device) = instance.or(Some(gpu)).filter(is_wanted) {
                return Ok(device);
            }
        }
        Err(error)
    })
}

/// Returns what the driver asks to be done about a GPU, as a `nvmlDeviceGpuRecoveryAction_t`. Old drivers do not say.
pub(crate) fn recovery_action(gpu: &NvmlDevice<'_>) -> Option<u32> {
    let mut fields = gpu.field_values_for(&[FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION)]).ok()?;
    match fields.pop()?.ok()?.value.ok()? {
        SampleValue::U32(action) => Some(action),
        SampleValue::U64(action) => u32::try_from(action).ok(),
        SampleValue::I64(action) => u32::try_from(action).ok(),
        SampleValue::F64(_) => None,
    }
}

/// Returns the major number of `/dev/nvidia-uvm`. The first use of CUDA creates that device, but a job could not, so
/// CUDA is initialised here if it is missing.
fn find_uvm_major(cuda: &Cuda, root: &Path) -> io::Result<u32> {
    let file = root.join("dev/nvidia-uvm");
    if let Ok(device) = Device::find(&file) {
        return Ok(device.major);
    }
    match cuda.init().and_then(|()| Device::find(&file)) {
        Ok(device) => Ok(device.major),
        Err(error) => Err(io::Error::other(format!("CUDA cannot be used without {}: {error}", file.display()))),
    }
}

/// Returns the GPU at `index` with its NVLink peers, or its instances if it is in MIG mode. The GPU has to report only
/// its UUID, name, minor number and PCI address.
fn units_of(nvml: &Nvml, index: u32, driver: &str, root: &Path) -> io::Result<Vec<LinkedGpu<String>>> {
    let gpu = nvml.device_by_index(index).map_err(io::Error::other)?;
    let uuid = gpu.uuid().map_err(io::Error::other)?;
    let name = gpu.name().map_err(io::Error::other)?;
    let minor = gpu.minor_number().map_err(io::Error::other)?;
    let pci = gpu.pci_info().map_err(io::Error::other)?;
    let is_virtual = matches!(gpu.virtualization_mode(), Ok(GpuVirtualizationMode::Vgpu));
    // Some drivers report the machine's memory as that of a DGX Spark's GB10, and others report none.
    let is_unified = name.ends_with(" GB10") || matches!(gpu.memory_info(), Err(NvmlError::NotSupported));
    let whole = GpuUnit {
        uuid,
        pci: sysfs_address(&pci.bus_id),
        chip: Chip { name, device_id: pci.pci_device_id >> 16, driver: driver.to_owned() },
        memory_mib: memory_mib(&gpu),
        reserved_mib: reserved_mib(&gpu),
        is_unified,
        sort: if is_virtual { GpuKind::Virtual } else { GpuKind::Nvidia },
        capability: compute_capability(&gpu),
        devices: vec![character_device(format!("/dev/nvidia{minor}"), NVIDIA_MAJOR, minor)],
        ..GpuUnit::default()
    };
    let is_in_mig_mode = gpu.mig_mode().is_ok_and(|mode| mode.current == 1);
    if !is_in_mig_mode {
        let mut endpoints = nvlink_peers(&gpu);
        endpoints.insert(whole.pci.clone());
        return Ok(vec![LinkedGpu { unit: whole, endpoints }]);
    }
    let mut instances = Vec::new();
    // The count is the most instances that there can be, so some indices are unused.
    for index in 0..gpu.mig_device_count().map_err(io::Error::other)? {
        if let Ok(instance) = gpu.mig_device_by_index(index) {
            instances.push(LinkedGpu { unit: mig_unit(&instance, &whole, minor, root)?, endpoints: BTreeSet::new() });
        }
    }
    Ok(instances)
}

fn compute_capability(gpu: &NvmlDevice<'_>) -> Option<(u32, u32)> {
    let capability = gpu.cuda_compute_capability().ok()?;
    Some((u32::try_from(capability.major).ok()?, u32::try_from(capability.minor).ok()?))
}

fn memory_mib(gpu: &NvmlDevice<'_>) -> Option<u64> {
    gpu.memory_info().ok().map(|memory| memory.total >> 20)
}

fn reserved_mib(gpu: &NvmlDevice<'_>) -> Option<u64> {
    gpu.memory_info().ok().map(|memory| memory.reserved.div_ceil(1 << 20))
}

/// Returns the PCI addresses at the other ends of a GPU's active NVLinks.
fn nvlink_peers(gpu: &NvmlDevice<'_>) -> BTreeSet<String> {
    let mut peers = BTreeSet::new();
    for number in 0..NVLINKS_MAX {
        let link = gpu.link_wrapper_for(number);
        if link.is_active().unwrap_or(false)
            && let Ok(peer) = link.remote_pci_info()
        {
            peers.insert(sysfs_address(&peer.bus_id));
        }
    }
    peers
}

/// Describes a MIG instance of the GPU `whole`, which has this minor number.
fn mig_unit(instance: &NvmlDevice<'_>, whole: &GpuUnit, minor: u32, root: &Path) -> io::Result<GpuUnit> {
    let (gpu_instance, compute_instance) = cuda::mig_ids(instance)?;
    let mut devices = whole.devices.clone();
    devices.push(capability_device(root, &format!("gpu{minor}/gi{gpu_instance}/access"))?);
    devices.push(capability_device(root, &format!("gpu{minor}/gi{gpu_instance}/ci{compute_instance}/access"))?);
    Ok(GpuUnit {
        uuid: instance.uuid().map_err(io::Error::other)?,
        chip: Chip { name: instance.name().map_err(io::Error::other)?, ..whole.chip.clone() },
        memory_mib: memory_mib(instance),
        reserved_mib: reserved_mib(instance),
        is_unified: false,
        sort: GpuKind::Mig,
        devices,
        ..whole.clone()
    })
}

/// Returns the device that grants the capability with this name in `mig-minors`.
fn capability_device(root: &Path, capability: &str) -> io::Result<Device> {
    let major = look_up_number(root, "proc/devices", "nvidia-caps")?;
    let minor = look_up_number(root, "proc/driver/nvidia-caps/mig-minors", capability)?;
    Ok(character_device(format!("/dev/nvidia-caps/nvidia-cap{minor}"), major, minor))
}

/// Returns the number for `name` in a file that has a name and a number on each line, in either order.
fn look_up_number(root: &Path, file: &str, name: &str) -> io::Result<u32> {
    let text = fs::read_to_string(root.join(file)).unwrap_or_default();
    let line = text.lines().find(|line| line.split_whitespace().any(|word| word == name));
    let number = line.and_then(|line| line.split_whitespace().find_map(|word| word.parse().ok()));
    number.ok_or_else(|| io::Error::other(format!("/{file} has no {name}")))
}

/// Converts a PCI address from NVML's form, `00000009:0A:00.0`, into that of sysfs, `0009:0a:00.0`.
pub(super) fn sysfs_address(bus_id: &str) -> String {
    let (domain, rest) = bus_id.split_once(':').unwrap_or(("", bus_id));
    format!("{:0>4}:{rest}", domain.trim_start_matches('0')).to_ascii_lowercase()
}
