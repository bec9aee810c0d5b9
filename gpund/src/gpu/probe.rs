//! Tests whether CUDA works on each GPU, which NVML's answers do not show.
//!
//! A probe is a child process that sees one GPU and calls `cuInit`. It makes no context, so it takes no memory from a
//! program on that GPU. The daemon repeats it for each GPU, and a supervisor runs it after its job has failed. Both
//! record the result in the node's folder.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use serde::{Deserialize, Serialize};

use super::driver_command;
use crate::launch::attempts::boot_id;
use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit};
use crate::sys::cuda::{Cuda, CudaError, OUT_OF_MEMORY};
use crate::sys::{ignore_not_found, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The time between two probes of a GPU that works, and of one that does not.
const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

const UNKNOWN_ERROR: i32 = 999;
const SYSTEM_NOT_READY: i32 = 802;

/// The last probe of a GPU.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct ProbeRecord {
    boot: String,
    failure: Option<String>,
}

impl ProbeRecord {
    fn file(node_dir: &Path, unit: &GpuUnit) -> PathBuf {
        node_dir.join(format!("gpu-probe-{}.json", unit.uuid))
    }

    fn read(node_dir: &Path, unit: &GpuUnit) -> Option<Self> {
        read_json::<Self>(&Self::file(node_dir, unit)).ok().filter(|record| record.boot == boot_id())
    }
}

/// Carries out the probe in its child process, and prints why it has failed.
pub(super) fn run(root: &Path) -> io::Result<()> {
    let failure = Cuda::load(root).and_then(|cuda| cuda.init()).err().and_then(|error| explain(&error));
    Ok(serde_json::to_writer(io::stdout(), &failure)?)
}

/// Returns `None` for an error that says nothing about the GPU.
fn explain(error: &io::Error) -> Option<String> {
    let advice = match CudaError::code_of(error) {
        Some(OUT_OF_MEMORY) => return None,
        Some(SYSTEM_NOT_READY) => "see `systemctl status nvidia-fabricmanager`",
        Some(UNKNOWN_ERROR) => "reboot, or after a suspend reload the module nvidia_uvm",
        _ => "see `nvidia-smi`",
    };
    Some(format!("CUDA does not work on it: {error}; {advice}"))
}

/// Returns why the last probe of a GPU has failed.
pub(crate) fn last_failure(node_dir: &Path, unit: &GpuUnit) -> Option<String> {
    ProbeRecord::read(node_dir, unit)?.failure
}

/// Returns why a GPU gets no new job, unless its last probe has passed.
pub(super) fn reason_to_withhold(node_dir: &Path, unit: &GpuUnit) -> Option<String> {
    match ProbeRecord::read(node_dir, unit) {
        Some(record) => record.failure,
        None => is_probed(unit).then(|| "CUDA is being tested on it".to_owned()),
    }
}

/// Forgets the last probes, so that these GPUs get no job before their next.
pub(super) fn forget(node_dir: &Path, units: &[GpuUnit]) -> io::Result<()> {
    units.iter().try_for_each(|unit| ignore_not_found(std::fs::remove_file(ProbeRecord::file(node_dir, unit))))
}

fn is_probed(unit: &GpuUnit) -> bool {
    unit.sort != GpuKind::Amd
}

/// Runs and records the probes of one node's GPUs.
#[derive(Clone)]
pub(crate) struct Prober {
    shim: PathBuf,
    root: PathBuf,
    node_dir: PathBuf,
}

impl Prober {
    pub(crate) fn new(shim: &Path, found: &GpuSet, node_dir: &Path) -> Self {
        Self { shim: shim.to_owned(), root: found.root.clone(), node_dir: node_dir.to_owned() }
    }

    /// Probes a GPU now, and returns why that has failed.
    pub(crate) fn failure_now(&self, unit: &GpuUnit) -> Option<String> {
        is_probed(unit).then(|| self.probe(unit))?.warn_err("cannot probe a GPU");
        last_failure(&self.node_dir, unit)
    }

    /// Starts a thread for each GPU, so that a probe that hangs delays no other. The channel closes when each has had its
    /// first.
    pub(super) fn start(&self, units: &[GpuUnit]) -> io::Result<mpsc::Receiver<()>> {
        let (is_first_open, first_results) = mpsc::channel();
        for unit in units.iter().filter(|unit| is_probed(unit)) {
            let (prober, unit, is_first_open) = (self.clone(), unit.clone(), is_first_open.clone());
            std::thread::Builder::new()
                .name("gpu-probe".to_owned())
                .spawn(move || prober.repeat(&unit, is_first_open))?;
        }
        Ok(first_results)
    }

    fn repeat(&self, unit: &GpuUnit, is_first_open: mpsc::Sender<()>) {
        let mut probed = self.probe(unit);
        drop(is_first_open);
        loop {
            // A child that hangs in the kernel gets no successor.
            probed.and_then(|mut child| child.wait()).warn_err("cannot probe a GPU");
            let since = Instant::now();
            std::thread::sleep(RETRY_INTERVAL);
            while since.elapsed() < INTERVAL && reason_to_withhold(&self.node_dir, unit).is_none() {
                std::thread::sleep(RETRY_INTERVAL);
            }
            probed = self.probe(unit);
        }
    }

    /// Returns the child, which has been killed if it has not exited.
    fn probe(&self, unit: &GpuUnit) -> io::Result<Child> {
        let mut command = driver_command(&self.shim, "probe", &self.root);
        let mut child = command.env("CUDA_VISIBLE_DEVICES", &unit.uuid).stdout(Stdio::piped()).spawn()?;
        let failure = match wait_until(&mut child, Instant::now() + TIMEOUT)? {
            Some(status) if status.success() => {
                let mut answer = Vec::new();
                child.stdout.take().map(|mut printed| printed.read_to_end(&mut answer)).transpose()?;
                serde_json::from_slice(&answer)?
            }
            Some(status) => Some(format!("a test of CUDA on it ended with {status}; see `nvidia-smi`")),
            None => Some("CUDA does not answer on it; see `nvidia-smi`".to_owned()),
        };
        let record = ProbeRecord { boot: boot_id(), failure };
        if ProbeRecord::read(&self.node_dir, unit).as_ref() != Some(&record) {
            tracing::info!(gpu = unit.uuid, failure = record.failure, "probed CUDA");
            write_json(&ProbeRecord::file(&self.node_dir, unit), &record, false)?;
        }
        Ok(child)
    }
}
