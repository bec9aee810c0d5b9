//! Keeps the daily totals of a node's GPUs in a file, which the link sends as it is. See [`gpun_core::gpu_use`].

use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_core::gpu_use::{DAYS_KEPT, Day, GpuUse, GpuUseByDay};
use gpun_host::log::Discard as _;

use crate::sys::clock::boot_ms;
use crate::sys::probe;

/// A longer time between two samples was not measured: the machine slept, or its driver hung.
const GAP_MAX_MS: u64 = 10_000;

/// A restart of the daemon loses at most this much.
const WRITE_INTERVAL_MS: u64 = 5000;

fn totals_file(node_dir: &Path) -> PathBuf {
    node_dir.join("gpu-use")
}

/// Returns the encoded totals of a node, or `None` if it has none.
pub(crate) fn read_encoded(node_dir: &Path) -> Option<Vec<u8>> {
    match fs::read(totals_file(node_dir)) {
        Ok(bytes) => Some(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, "cannot read the totals of the GPUs' use");
            None
        }
    }
}

/// Adds up the use of a node's GPUs. Its times are by the boot clock.
pub(super) struct GpuMeter {
    node_dir: PathBuf,
    days: GpuUseByDay,
    sampled_ms: Option<u64>,
    write_due_ms: u64,
}

impl GpuMeter {
    pub(super) fn open(node_dir: &Path) -> Self {
        let mut days = GpuUseByDay::new();
        if let Some(bytes) = read_encoded(node_dir) {
            match gpun_proto::decode(&bytes) {
                Ok(stored) => days = stored,
                Err(error) => tracing::warn!(%error, "the totals of the GPUs' use are damaged; starting anew"),
            }
        }
        Self { node_dir: node_dir.to_owned(), days, sampled_ms: None, write_due_ms: 0 }
    }

    /// Returns the time for which a sample stands that was taken at `now_ms`.
    pub(super) fn elapse(&mut self, now_ms: u64) -> u64 {
        let elapsed_ms = self.sampled_ms.replace(now_ms).map_or(0, |last_ms| now_ms.saturating_sub(last_ms));
        if elapsed_ms > GAP_MAX_MS { 0 } else { elapsed_ms }
    }

    /// Adds to today's total, if the owner's policy is known to allow that.
    pub(super) fn add(&mut self, used: &GpuUse) {
        let is_allowed = crate::policy::read(&self.node_dir).is_ok_and(|active| !active.policy.hides_use);
        if !is_allowed || *used == GpuUse::default() {
            return;
        }
        self.days.entry(Day::of(probe::now())).or_default().add(used);
        if self.days.len() > DAYS_KEPT {
            self.days.pop_first();
        }
        if boot_ms() >= self.write_due_ms {
            self.write_due_ms = boot_ms() + WRITE_INTERVAL_MS;
            let bytes = gpun_proto::encode(&self.days);
            gpun_host::file::replace_unsynced(&totals_file(&self.node_dir), &bytes, 0o600).log_err();
        }
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::lending::ActivePolicy;

    use super::*;

    #[test]
    fn totals_outlast_a_restart_and_stop_when_the_owner_says_so() {
        let dir = tempfile::tempdir().unwrap();
        for (hides_use, expected_ms) in [(false, 7), (false, 14), (true, 14), (false, 21)] {
            let mut active = ActivePolicy::default();
            active.policy.hides_use = hides_use;
            fs::write(dir.path().join("policy"), gpun_proto::encode(&active)).unwrap();
            GpuMeter::open(dir.path()).add(&GpuUse { measured_ms: 7, ..GpuUse::default() });
            let stored = GpuMeter::open(dir.path()).days;
            assert_eq!(stored.values().map(|used| used.measured_ms).sum::<u64>(), expected_ms);
        }
    }

    #[test]
    fn a_gap_between_samples_is_not_measured() {
        let mut meter = GpuMeter::open(tempfile::tempdir().unwrap().path());
        assert_eq!([500, 1500, 90_000, 91_200].map(|now_ms| meter.elapse(now_ms)), [0, 1000, 0, 1200]);
    }
}
