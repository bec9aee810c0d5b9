//! Records a machine's GPUs in the forms that the test doubles load, which `e2e/gpu/README.md` describes.
//!
//! A recording has the numbers of the processes on a GPU, but never their names or their users.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::io::{Write, stdout};
use std::path::Path;

use anyhow::{Result, bail};
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::device::{ProcessInfo, ProcessUtilizationSample};
use nvml_wrapper::{Device as NvmlDevice, Nvml};
use serde::Serialize;

use super::driver_child::{DriverTask, traced};
use crate::gpu::nvidia::{NVLINKS_MAX, load_nvml, recovery_action};
use crate::sys::cuda::{library_folders, mig_ids};
use crate::sys::device::Device;

/// The folder in which AMD's driver describes its GPUs, relative to `/`.
const KFD_TOPOLOGY: &str = "sys/class/kfd/kfd/topology";

/// The name of each of NVIDIA's libraries contains one of these.
const LIBRARY_MARKS: [&str; 4] = ["libcuda", "libnvcuvid", "libnvoptix", "nvidia"];

/// The GPUs and the driver that are installed below one folder.
#[derive(Debug, Default, Serialize)]
pub(super) struct Recording {
    /// NVIDIA's GPUs as a `machine.ini`. It ends early if the driver has failed.
    machine_ini: String,
    /// AMD's GPUs, with a line for each file of the driver's topology.
    kfd_topology: String,
    /// The version of NVIDIA's kernel module, which also says whether it is the open one.
    kernel_module: Option<String>,
    /// The paths of NVIDIA's libraries, relative to the driver's root.
    libraries: BTreeSet<String>,
    /// The calls of NVML from which `machine_ini` was made.
    calls: Vec<String>,
    /// The reason why `machine_ini` is empty or incomplete.
    problem: Option<String>,
}

impl Recording {
    pub(super) fn take(root: &Path) -> Self {
        let module = fs::read_to_string(root.join("proc/driver/nvidia/version")).ok();
        let facts = Self {
            kfd_topology: read_kfd_topology(&root.join(KFD_TOPOLOGY)),
            kernel_module: module.as_deref().map(module_version),
            libraries: list_libraries(root),
            ..Self::default()
        };
        let task = DriverTask::Record { root: root.to_owned() };
        match task.run_in_child() {
            Ok(child) => Self { machine_ini: child.printed, calls: child.calls, problem: child.failure, ..facts },
            Err(error) => {
                Self { problem: Some(format!("cannot start a process to call the driver: {error}")), ..facts }
            }
        }
    }
}

/// Returns the first line of `/proc/driver/nvidia/version` without its end, which names the user who built the module.
fn module_version(text: &str) -> String {
    text.split(['(', '\n']).next().unwrap_or_default().trim().to_owned()
}

/// Returns the names in a folder, in order. A folder that cannot be read counts as empty.
fn names_in(folder: &Path) -> BTreeSet<String> {
    let Ok(entries) = fs::read_dir(folder) else { return BTreeSet::new() };
    entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn list_libraries(root: &Path) -> BTreeSet<String> {
    let mut libraries = BTreeSet::new();
    for usual in library_folders() {
        // Debian has most of the driver in a folder of its own.
        for folder in [format!("{usual}/nvidia/current"), usual] {
            for name in names_in(&root.join(&folder)) {
                if name.contains(".so") && LIBRARY_MARKS.iter().any(|mark| name.contains(mark)) {
                    libraries.insert(format!("{folder}/{name}"));
                }
            }
        }
    }
    libraries
}

fn read_kfd_topology(topology: &Path) -> String {
    let mut files = Vec::new();
    for node in names_in(&topology.join("nodes")) {
        files.push(format!("nodes/{node}/properties"));
        for kind in ["io_links", "mem_banks"] {
            for part in names_in(&topology.join("nodes").join(&node).join(kind)) {
                files.push(format!("nodes/{node}/{kind}/{part}/properties"));
            }
        }
    }
    let mut recording = String::new();
    for file in files {
        let Ok(text) = fs::read_to_string(topology.join(&file)) else { continue };
        let words: Vec<&str> = text.split_whitespace().collect();
        recording += &format!("{file} {}\n", words.join(" "));
    }
    recording
}

/// Prints a `machine.ini`, each line as soon as the driver has answered. This calls NVML, so it runs only in a child.
pub(super) fn print_nvidia_gpus(root: &Path) -> Result<()> {
    let nvml = match traced("nvmlInit", || load_nvml(root)) {
        Ok(nvml) => nvml,
        Err(NvmlError::LibloadingError(_)) => bail!("NVML is not installed"),
        Err(error) => {
            let why = format!("cannot initialise NVML: {error}");
            print_key("nvml_init", u32::from(error));
            bail!(why);
        }
    };
    print_answer("driver", "nvmlSystemGetDriverVersion", || nvml.sys_driver_version());
    print_answer("cuda", "nvmlSystemGetCudaDriverVersion", || nvml.sys_cuda_driver_version());
    if let Ok(uvm) = Device::find(&root.join("dev/nvidia-uvm")) {
        print_key("uvm_major", uvm.major);
    }
    for index in 0..traced("nvmlDeviceGetCount", || nvml.device_count())? {
        print_gpu(&nvml, index);
    }
    Ok(())
}

fn print_key(key: &str, value: impl Display) {
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = writeln!(stdout(), "{key} = {}", value.to_string().replace(char::is_control, " "));
}

/// Prints the result of a call under `key`. A key that is missing means that the call is not supported.
fn print_answer<T: Display>(key: &str, name: &str, call: impl FnOnce() -> Result<T, NvmlError>) {
    if let Ok(value) = traced(name, call) {
        print_key(key, value);
    }
}

fn print_gpu(nvml: &Nvml, index: u32) {
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = writeln!(stdout(), "\n[gpu]");
    let Ok(gpu) = traced("nvmlDeviceGetHandleByIndex", || nvml.device_by_index(index)) else {
        return print_key("lost", 1);
    };
    print_identity_and_memory(&gpu);
    print_answer("minor", "nvmlDeviceGetMinorNumber", || gpu.minor_number());
    if let Ok(pci) = traced("nvmlDeviceGetPciInfo", || gpu.pci_info()) {
        print_key("pci", &pci.bus_id);
        print_key("device_id", format!("0x{:08X}", pci.pci_device_id));
    }
    if let Ok(capability) = traced("nvmlDeviceGetCudaComputeCapability", || gpu.cuda_compute_capability()) {
        print_key("capability", format!("{}.{}", capability.major, capability.minor));
    }
    print_answer("utilisation", "nvmlDeviceGetUtilizationRates", || Ok(gpu.utilization_rates()?.gpu));
    print_answer("temperature", "nvmlDeviceGetTemperature", || gpu.temperature(TemperatureSensor::Gpu));
    print_answer("power_mw", "nvmlDeviceGetPowerUsage", || gpu.power_usage());
    print_answer("power_limit_mw", "nvmlDeviceGetEnforcedPowerLimit", || gpu.enforced_power_limit());
    print_answer("virtualization", "nvmlDeviceGetVirtualizationMode", || Ok(gpu.virtualization_mode()?.as_c()));
    print_answer("persistence", "nvmlDeviceGetPersistenceMode", || gpu.is_in_persistent_mode().map(u8::from));
    print_answer("recovery_action", "nvmlDeviceGetFieldValues", || {
        recovery_action(&gpu).ok_or(NvmlError::NotSupported)
    });
    if let Ok(events) = traced("nvmlDeviceGetSupportedEventTypes", || gpu.supported_event_types()) {
        print_key("events", format!("{:#x}", events.bits()));
    }
    print_nvlinks(&gpu);
    print_processes(&gpu);
    // The sections of instances end that of their GPU.
    print_mig_instances(&gpu);
}

/// Prints the keys that a MIG instance has too.
fn print_identity_and_memory(device: &NvmlDevice<'_>) {
    print_answer("uuid", "nvmlDeviceGetUUID", || device.uuid());
    print_answer("name", "nvmlDeviceGetName", || device.name());
    if let Ok(memory) = traced("nvmlDeviceGetMemoryInfo", || device.memory_info()) {
        print_key("memory_mib", memory.total >> 20);
        print_key("reserved_mib", memory.reserved >> 20);
        print_key("used_mib", memory.used >> 20);
    }
}

fn print_nvlinks(gpu: &NvmlDevice<'_>) {
    let mut peers = Vec::new();
    for number in 0..NVLINKS_MAX {
        let link = gpu.link_wrapper_for(number);
        if traced("nvmlDeviceGetNvLinkState", || link.is_active()).unwrap_or(false)
            && let Ok(peer) = traced("nvmlDeviceGetNvLinkRemotePciInfo", || link.remote_pci_info())
        {
            peers.push(peer.bus_id);
        }
    }
    if !peers.is_empty() {
        print_key("nvlink", peers.join(" "));
    }
}

fn print_processes(gpu: &NvmlDevice<'_>) {
    let loads = traced("nvmlDeviceGetProcessUtilization", || gpu.process_utilization_stats(0_u64)).unwrap_or_default();
    let computing = traced("nvmlDeviceGetComputeRunningProcesses", || gpu.running_compute_processes());
    let drawing = traced("nvmlDeviceGetGraphicsRunningProcesses", || gpu.running_graphics_processes());
    for (key, listed) in [("compute_pids", computing), ("graphics_pids", drawing)] {
        let entries: Vec<String> = listed.iter().flatten().map(|process| process_entry(process, &loads)).collect();
        if !entries.is_empty() {
            print_key(key, entries.join(" "));
        }
    }
}

/// Returns `PID`, `PID:MIB` or `PID:MIB:PERCENT`, as far as the driver has figures.
fn process_entry(process: &ProcessInfo, loads: &[ProcessUtilizationSample]) -> String {
    let pid = process.pid;
    let UsedGpuMemory::Used(bytes) = process.used_gpu_memory else { return pid.to_string() };
    match loads.iter().filter(|load| load.pid == pid).map(|load| load.sm_util).max() {
        Some(percent) => format!("{pid}:{}:{percent}", bytes >> 20),
        None => format!("{pid}:{}", bytes >> 20),
    }
}

fn print_mig_instances(gpu: &NvmlDevice<'_>) {
    let Ok(mode) = traced("nvmlDeviceGetMigMode", || gpu.mig_mode()) else { return };
    print_key("mig_mode", mode.current);
    let Ok(most) = traced("nvmlDeviceGetMaxMigDeviceCount", || gpu.mig_device_count()) else { return };
    print_key("mig_max", most);
    for index in 0..most {
        let Ok(instance) = traced("nvmlDeviceGetMigDeviceHandleByIndex", || gpu.mig_device_by_index(index)) else {
            continue;
        };
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = writeln!(stdout(), "\n[mig]");
        print_identity_and_memory(&instance);
        print_key("index", index);
        if let Ok((gpu_instance, compute_instance)) = traced("nvmlDeviceGetGpuInstanceId", || mig_ids(&instance)) {
            print_key("gi", gpu_instance);
            print_key("ci", compute_instance);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_the_module_does_not_name_who_built_it() {
        let text = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  595.84  Release Build  (alice@lab)  Mon\n\
                    GCC version:  gcc version 13.3.0\n";
        let expected = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  595.84  Release Build";
        assert_eq!(module_version(text), expected);
    }
}
