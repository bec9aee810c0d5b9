//! Watches the memory of the programs that lie beside this one, including those that run only for a while.

use std::fs;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `work`, and also returns the largest resident memory that one of those processes has had, in MB.
pub(crate) fn with_peak_memory<T>(work: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let (running, ended) = mpsc::channel::<()>();
    let sampler = std::thread::spawn(move || -> Result<f64> {
        let mut peak = 0.0_f64;
        while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            peak = peak.max(largest_peak()?);
        }
        Ok(peak)
    });
    let result = work();
    drop(running);
    let peak = sampler.join().ok().context("a thread has panicked")??;
    Ok((result?, peak))
}

fn largest_peak() -> Result<f64> {
    let own_program = std::env::current_exe()?;
    let mut peak = 0.0_f64;
    for process in fs::read_dir("/proc")? {
        let process = process?.path();
        let Ok(program) = fs::read_link(process.join("exe")) else { continue };
        if program.parent() == own_program.parent() {
            // A process may end at any time.
            peak = peak.max(status_mb(&process, "VmHWM:").unwrap_or_default());
        }
    }
    Ok(peak)
}

/// Returns a size from the file `status` in a process's folder of `/proc`, in MB.
pub(crate) fn status_mb(process: &Path, label: &str) -> Result<f64> {
    let status = fs::read_to_string(process.join("status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next());
    Ok(kib.with_context(|| format!("no {label}"))?.parse::<f64>()? * 1024.0 / 1e6)
}
