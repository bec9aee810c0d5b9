//! Finds NVIDIA's GPUs through NVML. Their device numbers are known without their files, which are missing after a boot.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use gpun_node::phase::Chip;
use nvml_wrapper::enum_wrappers::device::GpuVirtualizationMode;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device as Handle, Nvml};

use super::{character_device, link};
use crate::launch::gpus::{Found, Sort, Unit};
use crate::sys::cuda::{self, Cuda, library};
use crate::sys::device::Device;

const MAJOR: u32 = 195;
const CONTROL_MINOR: u32 = 255;

/// `NVML_NVLINK_MAX_LINKS`.
const LINKS_MAX: u32 = 36;

pub(super) fn open(root: &Path) -> Result<Nvml, NvmlError> {
    Nvml::builder().lib_path(library(root, "libnvidia-ml.so.1").as_os_str()).init()
}

/// What an error of [`open`] means to the machine's owner.
pub(super) fn advice(error: &NvmlError) -> String {
    match error {
        NvmlError::LibRmVersionMismatch => {
            "NVIDIA's driver was updated and the old one is still loaded; reboot".to_owned()
        }
        NvmlError::DriverNotLoaded => {
            "NVIDIA's libraries are installed and its driver is not loaded; see `nvidia-smi`".to_owned()
        }
        other => format!("NVIDIA's driver does not answer: {other}"),
    }
}

pub(super) fn find(root: &Path) -> Found {
    let mut found = Found { root: root.to_owned(), ..Found::default() };
    let listed = match open(root) {
        Err(NvmlError::LibloadingError(_)) => Ok(()),
        Err(error) => Err(io::Error::other(advice(&error))),
        Ok(nvml) => list(&nvml, &mut found),
    };
    if let Err(error) = listed {
        (found.units, found.problem) = (Vec::new(), Some(error.to_string()));
    }
    found
}

fn list(nvml: &Nvml, found: &mut Found) -> io::Result<()> {
    let failed = |error| io::Error::other(advice(&error));
    let (count, driver) = (nvml.device_count().map_err(failed)?, nvml.sys_driver_version().map_err(failed)?);
    let mut gpus = Vec::new();
    for index in 0..count {
        match nvml.device_by_index(index).map_err(io::Error::other).and_then(|gpu| units(&gpu, &driver, &found.root)) {
            Ok(units) => gpus.extend(units),
            Err(error) => found.problem = Some(format!("GPU {index} of `nvidia-smi` is left out: {error}")),
        }
    }
    found.units = link(gpus, 0);
    if found.units.is_empty() {
        return Ok(());
    }
    let cuda = Cuda::load(&found.root)?;
    found.libraries = cuda::folder();
    // It is made at its first use, which a job may not be.
    let file = found.root.join("dev/nvidia-uvm");
    let uvm = Device::find(&file).or_else(|_| cuda.init().and_then(|()| Device::find(&file)));
    let uvm =
        uvm.map_err(|error| io::Error::other(format!("CUDA cannot be used without {}: {error}", file.display())))?;
    let control = [("ctl", MAJOR, CONTROL_MINOR), ("-uvm", uvm.major, 0), ("-uvm-tools", uvm.major, 1)];
    let control = control.map(|(name, major, minor)| character_device(format!("/dev/nvidia{name}"), major, minor));
    found.units.iter_mut().for_each(|unit| unit.devices.extend(control.clone()));
    Ok(())
}

/// A GPU with its NVLink peers, or its MIG instances. Only UUID, name, minor number and address are required of it.
fn units(gpu: &Handle<'_>, driver: &str, root: &Path) -> io::Result<Vec<(Unit, BTreeSet<String>)>> {
    let required = || Ok::<_, NvmlError>((gpu.uuid()?, gpu.name()?, gpu.minor_number()?, gpu.pci_info()?));
    let (uuid, name, minor, pci) = required().map_err(io::Error::other)?;
    let memory = |gpu: &Handle<'_>| gpu.memory_info().ok().map(|memory| memory.total >> 20);
    let is_virtual = matches!(gpu.virtualization_mode(), Ok(GpuVirtualizationMode::Vgpu));
    let whole = Unit {
        uuid,
        pci: address(&pci.bus_id),
        chip: Chip { name, device_id: pci.pci_device_id >> 16, driver: driver.to_owned() },
        memory_mib: memory(gpu),
        sort: if is_virtual { Sort::Virtual } else { Sort::Nvidia },
        devices: vec![character_device(format!("/dev/nvidia{minor}"), MAJOR, minor)],
        ..Unit::default()
    };
    if !gpu.mig_mode().is_ok_and(|mode| mode.current == 1) {
        let links =
            (0..LINKS_MAX).map(|number| gpu.link_wrapper_for(number)).filter(|link| link.is_active().unwrap_or(false));
        let peers = links.filter_map(|link| Some(address(&link.remote_pci_info().ok()?.bus_id)));
        let names = peers.chain([whole.pci.clone()]).collect();
        return Ok(vec![(whole, names)]);
    }
    // The count is the most that there can be, and there are gaps.
    let instances =
        (0..gpu.mig_device_count().map_err(io::Error::other)?).filter_map(|index| gpu.mig_device_by_index(index).ok());
    let units = instances.map(|instance| {
        let (outer, inner) = cuda::mig_ids(&instance)?;
        let rows = [format!("gpu{minor}/gi{outer}/access"), format!("gpu{minor}/gi{outer}/ci{inner}/access")];
        let capabilities = rows.iter().map(|row| capability(root, row)).collect::<io::Result<Vec<_>>>()?;
        let unit = Unit {
            uuid: instance.uuid().map_err(io::Error::other)?,
            chip: Chip { name: instance.name().map_err(io::Error::other)?, ..whole.chip.clone() },
            memory_mib: memory(&instance),
            sort: Sort::Mig,
            devices: [whole.devices.clone(), capabilities].concat(),
            ..whole.clone()
        };
        Ok((unit, BTreeSet::new()))
    });
    units.collect()
}

/// The device that grants a row of `mig-minors`.
fn capability(root: &Path, row: &str) -> io::Result<Device> {
    // Both files have a name and a number on each line, in either order.
    let number = |file: &str, name: &str| {
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        let line = text.lines().find(|line| line.split_whitespace().any(|word| word == name));
        let number = line.and_then(|line| line.split_whitespace().find_map(|word| word.parse().ok()));
        number.ok_or_else(|| io::Error::other(format!("/{file} has no {name}")))
    };
    let (major, minor) = (number("proc/devices", "nvidia-caps")?, number("proc/driver/nvidia-caps/mig-minors", row)?);
    Ok(character_device(format!("/dev/nvidia-caps/nvidia-cap{minor}"), major, minor))
}

/// NVML's `00000009:0A:00.0` is `0009:0a:00.0` in sysfs.
pub(super) fn address(bus_id: &str) -> String {
    let (domain, rest) = bus_id.split_once(':').unwrap_or(("", bus_id));
    format!("{:0>4}:{rest}", domain.trim_start_matches('0')).to_ascii_lowercase()
}
