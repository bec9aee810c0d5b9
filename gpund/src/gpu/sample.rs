//! Asks the drivers how the GPUs are used, by whom, and whether they are healthy.
//!
//! This code calls NVML, so it runs only in child processes with a deadline.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::device::ProcessUtilizationSample;
use nvml_wrapper::{Device as NvmlDevice, EventSet, Nvml};
use serde::{Deserialize, Serialize};

use super::guests::GuestProcesses;
use super::{amd, nvidia};
use crate::launch::folder::JobDir;
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit};

/// How long the driver may take to forget the processes of a job that has ended.
pub(super) const EMPTY_TIMEOUT: Duration = Duration::from_secs(4);

/// The state of one GPU at one moment. A value that the driver does not report is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GpuSample {
    /// The GPU has vanished.
    pub is_lost: bool,
    /// The driver answers "Unknown Error" for it, as many do for a GPU that has vanished.
    #[serde(default)]
    pub has_unknown_error: bool,
    /// The error codes that the driver has reported since the last sample.
    pub xids: Vec<u64>,
    /// See [`nvidia::recovery_action`].
    #[serde(default)]
    pub recovery_action: Option<u32>,
    pub percent: Option<u32>,
    pub used_mib: Option<u64>,
    pub free_mib: Option<u64>,
    pub celsius: Option<u32>,
    /// The parts of a card, such as MIG instances, have equal shares of its power.
    pub watts: Option<u32>,
    /// The processes on the GPU, by pid.
    pub processes: Option<BTreeMap<i32, GpuProcess>>,
}

/// The share of one process in a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GpuProcess {
    pub bytes: Option<u64>,
    pub percent: Option<u32>,
    /// The driver lists it as a graphics process, like a desktop or a browser.
    pub draws: bool,
    /// The driver does not list it as a compute process too.
    #[serde(default)]
    pub only_draws: bool,
}

/// An error that the driver has reported for the GPU at a PCI address.
struct XidEvent {
    pci: String,
    xid: u64,
}

/// Takes samples of a list of GPUs.
pub(crate) struct Sampler<'a> {
    found: &'a GpuSet,
    /// `None` if all GPUs are AMD's.
    nvml: Option<Nvml>,
    /// For each UUID, the driver's timestamp of the newest utilisation that has been read.
    read_until: RefCell<BTreeMap<&'a str, u64>>,
}

impl<'a> Sampler<'a> {
    pub(crate) fn open(found: &'a GpuSet) -> io::Result<Self> {
        let has_nvidia = found.units.iter().any(|unit| unit.sort != GpuKind::Amd);
        let nvml = if has_nvidia { Some(nvidia::load_nvml(&found.root).map_err(nvidia::explain)?) } else { None };
        Ok(Self { found, nvml, read_until: RefCell::default() })
    }

    /// Returns a sample of each GPU, in the order of the list.
    pub(crate) fn sample(&self) -> Vec<GpuSample> {
        let mut samples = Vec::new();
        for unit in &self.found.units {
            let sample = self.sample_gpu(unit);
            let parts = self.found.units.iter().filter(|other| other.pci == unit.pci).count() as u32;
            samples.push(GpuSample { watts: sample.watts.map(|watts| (watts + parts / 2) / parts), ..sample });
        }
        samples
    }

    fn sample_gpu(&self, unit: &'a GpuUnit) -> GpuSample {
        let nvml = match &self.nvml {
            Some(nvml) if unit.sort != GpuKind::Amd => nvml,
            _ => return amd::sample(&self.found.root, unit),
        };
        match self.sample_nvidia(nvml, unit) {
            Ok(sample) => sample,
            Err(error) => GpuSample {
                is_lost: matches!(error, NvmlError::GpuLost | NvmlError::NotFound),
                has_unknown_error: matches!(error, NvmlError::Unknown),
                ..GpuSample::default()
            },
        }
    }

    fn sample_nvidia(&self, nvml: &Nvml, unit: &'a GpuUnit) -> Result<GpuSample, NvmlError> {
        let gpu = nvidia::device_by_uuid(nvml, &unit.uuid)?;
        // A GPU need not report its memory, so only its loss counts as an error.
        let memory = match gpu.memory_info() {
            Err(error @ (NvmlError::GpuLost | NvmlError::Unknown)) => return Err(error),
            other => other.ok(),
        };
        let utilization = self.read_new_utilization(&gpu, &unit.uuid);
        let processes = list_processes(&gpu, utilization.as_deref());
        let used_bytes = if unit.is_unified {
            processes.as_ref().map(|listed| listed.values().filter_map(|process| process.bytes).sum())
        } else {
            memory.as_ref().map(|memory| memory.used)
        };
        Ok(GpuSample {
            recovery_action: nvidia::recovery_action(&gpu),
            percent: gpu.utilization_rates().ok().map(|rates| rates.gpu),
            used_mib: used_bytes.map(|bytes: u64| bytes >> 20),
            free_mib: memory.as_ref().map(|memory| memory.free >> 20),
            celsius: gpu.temperature(TemperatureSensor::Gpu).ok(),
            watts: read_watts(nvml, &gpu, unit),
            processes,
            ..GpuSample::default()
        })
    }

    /// Returns what the driver has measured for each process since the last call, or `None` if it does not measure.
    fn read_new_utilization(&self, gpu: &NvmlDevice<'_>, uuid: &'a str) -> Option<Vec<ProcessUtilizationSample>> {
        let mut read_until = self.read_until.borrow_mut();
        let newest = read_until.entry(uuid).or_default();
        let measurements = match gpu.process_utilization_stats(*newest) {
            Ok(measurements) => measurements,
            // No process has used the GPU.
            Err(NvmlError::NotFound) => Vec::new(),
            Err(_) => return None,
        };
        *newest = measurements.iter().map(|measurement| measurement.timestamp).fold(*newest, u64::max);
        Some(measurements)
    }

    /// Passes samples to `report` at this interval, and at once after an error of a GPU, until `report` fails.
    pub(crate) fn watch(
        &self,
        interval: Duration,
        mut report: impl FnMut(&[GpuSample]) -> io::Result<()>,
    ) -> io::Result<()> {
        let events = self.nvml.as_ref().and_then(subscribe_to_xids);
        let mut last_event: Option<XidEvent> = None;
        loop {
            let mut samples = self.sample();
            for (unit, sample) in self.found.units.iter().zip(&mut samples) {
                if let Some(event) = &last_event
                    && event.pci == unit.pci
                {
                    sample.xids.push(event.xid);
                }
            }
            report(&samples)?;
            let started = Instant::now();
            last_event = events.as_ref().and_then(|events| wait_for_xid(events, interval));
            if last_event.is_none() {
                // While a GPU is lost, the wait for an event returns at once.
                std::thread::sleep(interval.saturating_sub(started.elapsed()));
            }
        }
    }
}

/// Returns the power of the card that a GPU is, or is a part of.
fn read_watts(nvml: &Nvml, gpu: &NvmlDevice<'_>, unit: &GpuUnit) -> Option<u32> {
    let milliwatts = if unit.sort == GpuKind::Mig {
        let mut cards = (0..nvml.device_count().ok()?).filter_map(|index| nvml.device_by_index(index).ok());
        cards
            .find(|card| card.pci_info().is_ok_and(|pci| nvidia::sysfs_address(&pci.bus_id) == unit.pci))?
            .power_usage()
    } else {
        gpu.power_usage()
    };
    Some(milliwatts.ok()?.saturating_add(500) / 1000)
}

/// Returns the processes on a GPU, each with its highest utilisation.
fn list_processes(
    gpu: &NvmlDevice<'_>,
    utilization: Option<&[ProcessUtilizationSample]>,
) -> Option<BTreeMap<i32, GpuProcess>> {
    let computing = gpu.running_compute_processes().ok()?;
    let drawing = gpu.running_graphics_processes().unwrap_or_default();
    let mut processes: BTreeMap<i32, GpuProcess> = BTreeMap::new();
    for (listed, draws) in [(computing, false), (drawing, true)] {
        for process in listed {
            let bytes = match process.used_gpu_memory {
                UsedGpuMemory::Used(bytes) => Some(bytes),
                UsedGpuMemory::Unavailable => None,
            };
            let percent = utilization.map(|measurements| peak_percent(measurements, process.pid));
            let first_listing = GpuProcess { bytes, percent, draws, only_draws: draws };
            processes.entry(process.pid as i32).or_insert(first_listing).draws |= draws;
        }
    }
    Some(processes)
}

fn peak_percent(measurements: &[ProcessUtilizationSample], pid: u32) -> u32 {
    let own = measurements.iter().filter(|measurement| measurement.pid == pid);
    own.map(|measurement| measurement.sm_util).max().unwrap_or(0)
}

/// Returns one event set for the errors of all GPUs. A set for each GPU would need a thread for each.
fn subscribe_to_xids(nvml: &Nvml) -> Option<EventSet<'_>> {
    let xids = EventTypes::CRITICAL_XID_ERROR;
    let count = nvml.device_count().ok()?;
    let mut events = nvml.create_event_set().ok()?;
    for index in 0..count {
        let Ok(gpu) = nvml.device_by_index(index) else { continue };
        // A GPU that refuses the registration destroys the set, so it is asked first.
        if gpu.supported_event_types().is_ok_and(|types| types.contains(xids)) {
            events = gpu.register_events(xids, events).ok()?;
        }
    }
    Some(events)
}

fn wait_for_xid(events: &EventSet<'_>, timeout: Duration) -> Option<XidEvent> {
    let event = events.wait(timeout.as_millis() as u32).ok()?;
    let XidError::Value(xid) = event.event_data? else { return None };
    Some(XidEvent { pci: nvidia::sysfs_address(&event.device.pci_info().ok()?.bus_id), xid })
}

/// Waits until the driver lists none of the processes that the monitor has seen in a job that has ended.
pub(super) fn wait_until_empty(dir: &JobDir) -> io::Result<()> {
    let started = Instant::now();
    let spec = dir.read_launch()?;
    let Some(given) = &spec.gpus else { return Ok(()) };
    let job_pids = GuestProcesses::read(&given.node_dir).pids_of(spec.job_id);
    // A driver that does not answer is left to the monitor.
    let Ok(sampler) = Sampler::open(&given.found) else { return Ok(()) };
    loop {
        let mut listed =
            sampler.sample().into_iter().flat_map(|sample| sample.processes.unwrap_or_default().into_keys());
        let Some(pid) = listed.find(|pid| job_pids.contains(pid)) else { return Ok(()) };
        if started.elapsed() > EMPTY_TIMEOUT {
            return Err(io::Error::other(format!("process {pid} of job {} is still on its GPU", spec.job_id)));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
