//! Measures the processor time of all simulated machines together.
//!
//! It is that of the whole host, so that it includes the kernel's work for disks and network, and processes that have
//! ended. Only this program's own time is deducted. So the host must be idle otherwise.

use std::fs;

use anyhow::{Context as _, Result};

const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the processor seconds since the boot. Only differences mean anything.
pub(super) fn seconds() -> Result<f64> {
    let ticks = busy_ticks(&fs::read_to_string("/proc/stat")?, &fs::read_to_string("/proc/self/stat")?);
    Ok(ticks.context("cannot read the processor time in /proc")? / TICKS_PER_SECOND)
}

fn busy_ticks(host_stat: &str, own_stat: &str) -> Option<f64> {
    // The host's columns are user, nice, system, irq and softirq. Our own are utime and stime.
    Some(sum_columns(host_stat, &[1, 2, 3, 6, 7])? - sum_columns(own_stat.rsplit_once(')')?.1, &[11, 12])?)
}

fn sum_columns(line: &str, columns: &[usize]) -> Option<f64> {
    columns.iter().map(|column| line.split_whitespace().nth(*column)?.parse::<f64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_stolen_and_own_time_do_not_count() {
        let own = "7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 1 2 50 50 20 0";
        assert_eq!(busy_ticks("cpu  10 20 40 9000 900 80 160 700 0 0\ncpu0 1", own), Some(307.0));
        assert_eq!(busy_ticks("cpu", own), None);
    }
}
