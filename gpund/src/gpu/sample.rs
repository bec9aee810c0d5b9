//! Asks the drivers how GPUs are used, by whom, and whether they are well. Only a child with a deadline does.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::enums::device::UsedGpuMemory;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{EventSet, Nvml};
use serde::{Deserialize, Serialize};

use super::{amd, nvidia};
use crate::launch::folder::JobDir;
use crate::launch::gpus::{Found, Sort, Unit};
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// How long the driver may take to forget a job's processes.
pub(super) const EMPTY_WITHIN: Duration = Duration::from_secs(4);

/// One GPU at one moment. What it does not tell is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// It has vanished.
    pub is_lost: bool,
    /// The errors that the driver has reported since the last sample.
    pub xids: Vec<u64>,
    pub percent: Option<u32>,
    pub used_mib: Option<u64>,
    pub free_mib: Option<u64>,
    pub celsius: Option<u32>,
    pub watts: Option<u32>,
    /// By pid.
    pub processes: Option<BTreeMap<i32, Process>>,
}

/// A process on a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub bytes: Option<u64>,
    pub percent: Option<u32>,
    /// It is in the list of graphics processes, as a desktop or a browser is.
    pub draws: bool,
}

/// Takes samples of some GPUs.
pub struct Sampler<'a> {
    found: &'a Found,
    nvml: Option<Nvml>,
    /// The time of the driver's last figure of utilisation, by UUID.
    seen_until: RefCell<BTreeMap<&'a str, u64>>,
}

impl<'a> Sampler<'a> {
    pub fn open(found: &'a Found) -> io::Result<Self> {
        let nvml = found.units.iter().any(|unit| unit.sort != Sort::Amd).then(|| nvidia::open(&found.root)).transpose();
        let nvml = nvml.map_err(|error| io::Error::other(nvidia::advice(&error)))?;
        Ok(Self { found, nvml, seen_until: RefCell::default() })
    }

    /// Of each GPU, in order.
    pub fn sample(&self) -> Vec<Seen> {
        let one = |unit: &'a Unit| match self.nvml.as_ref().filter(|_| unit.sort != Sort::Amd) {
            None => amd::look(&self.found.root, unit),
            Some(nvml) => self.look(nvml, unit).unwrap_or_else(|error| Seen {
                is_lost: matches!(error, NvmlError::GpuLost | NvmlError::NotFound),
                ..Seen::default()
            }),
        };
        self.found.units.iter().map(one).collect()
    }

    fn look(&self, nvml: &Nvml, unit: &'a Unit) -> Result<Seen, NvmlError> {
        let gpu = nvml.device_by_uuid(unit.uuid.as_str())?;
        let memory = match gpu.memory_info() {
            Err(NvmlError::GpuLost) => return Err(NvmlError::GpuLost),
            other => other.ok(),
        };
        let mut seen_until = self.seen_until.borrow_mut();
        let until = seen_until.entry(&unit.uuid).or_default();
        let figures = match gpu.process_utilization_stats(*until) {
            // Nobody has used it.
            Err(NvmlError::NotFound) => Some(Vec::new()),
            other => other.ok(),
        };
        *until = figures.iter().flatten().map(|figure| figure.timestamp).fold(*until, u64::max);
        let percent =
            |pid| Some(figures.as_ref()?.iter().filter(|one| one.pid == pid).map(|one| one.sm_util).fold(0, u32::max));
        let processes = gpu.running_compute_processes().ok().map(|computing| {
            let drawing = gpu.running_graphics_processes().unwrap_or_default();
            let all = computing.iter().map(|one| (one, false)).chain(drawing.iter().map(|one| (one, true)));
            let all = all.map(|(one, draws)| {
                let bytes = if let UsedGpuMemory::Used(bytes) = one.used_gpu_memory { Some(bytes) } else { None };
                (one.pid as i32, Process { bytes, percent: percent(one.pid), draws })
            });
            all.collect()
        });
        Ok(Seen {
            percent: gpu.utilization_rates().ok().map(|rates| rates.gpu),
            used_mib: memory.as_ref().map(|memory| memory.used >> 20),
            free_mib: memory.as_ref().map(|memory| memory.free >> 20),
            celsius: gpu.temperature(TemperatureSensor::Gpu).ok(),
            watts: gpu.power_usage().ok().map(|milliwatts| milliwatts / 1000),
            processes,
            ..Seen::default()
        })
    }

    /// Hands over a sample so often, and at once after an error of a GPU, until `tell` fails.
    pub fn watch(&self, every: Duration, mut tell: impl FnMut(&[Seen]) -> io::Result<()>) -> io::Result<()> {
        // A set for each GPU would need a thread for each. One that refuses takes the set with it, so it is asked first.
        let events = self.nvml.as_ref().and_then(|nvml| {
            let gpus = (0..nvml.device_count().ok()?).filter_map(|index| nvml.device_by_index(index).ok());
            let xids = EventTypes::CRITICAL_XID_ERROR;
            let mut gpus = gpus.filter(|gpu| gpu.supported_event_types().is_ok_and(|types| types.contains(xids)));
            gpus.try_fold(nvml.create_event_set().ok()?, |set, gpu| gpu.register_events(xids, set).ok())
        });
        let mut error: Option<(String, u64)> = None;
        loop {
            let mut sample = self.sample();
            for (unit, seen) in self.found.units.iter().zip(&mut sample) {
                seen.xids.extend(error.iter().filter(|(pci, _)| *pci == unit.pci).map(|(_, xid)| xid));
            }
            tell(&sample)?;
            let begun = Instant::now();
            error = events.as_ref().and_then(|events| next_error(events, every));
            if error.is_none() {
                // The wait ends at once while a GPU is lost.
                std::thread::sleep(every.saturating_sub(begun.elapsed()));
            }
        }
    }
}

/// The PCI address of a GPU, and its XID.
fn next_error(events: &EventSet<'_>, within: Duration) -> Option<(String, u64)> {
    let event = events.wait(within.as_millis() as u32).ok()?;
    let XidError::Value(xid) = event.event_data? else { return None };
    Some((nvidia::address(&event.device.pci_info().ok()?.bus_id), xid))
}

/// Waits until the driver lists no process of a job that has ended. Those that it lists and that exist no more count as the job's.
pub(super) fn wait_until_empty(dir: &JobDir) -> io::Result<()> {
    let (begun, spec, cgroups) = (Instant::now(), dir.read_launch()?, Cgroups::detect(&Linux)?);
    // A driver that does not answer is the monitor's matter.
    let Some(sampler) = spec.gpus.as_ref().and_then(|given| Sampler::open(&given.found).ok()) else { return Ok(()) };
    loop {
        let members = cgroups.processes(&Linux, &spec.cgroup());
        let is_guest = |pid: &i32| members.contains(pid) || !Path::new(&format!("/proc/{pid}")).exists();
        let listed = sampler.sample().into_iter().flat_map(|seen| seen.processes.unwrap_or_default());
        match listed.map(|(pid, _)| pid).find(is_guest) {
            None => return Ok(()),
            Some(pid) if begun.elapsed() > EMPTY_WITHIN => {
                return Err(io::Error::other(format!("process {pid} of job {} is still on its GPU", spec.job_id)));
            }
            Some(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}
