//! Interprets samples, without I/O: what a job has used of its GPUs, and for how long it has been idle.

use gpun_core::MemoryMib;
use gpun_core::gpu::GpuUsage;
use gpun_core::gpu_use::sum_energy;
use gpun_core::notice::IdleGpuReport;
use serde::{Deserialize, Serialize};

use super::monitor::IdleGpuPolicy;
use super::sample::GpuSample;

/// Returns what a job with these processes uses of a GPU. Where the driver does not tell processes apart, all use of
/// the GPU counts as the job's.
pub(crate) fn job_share(sample: &GpuSample, pids: &[i32]) -> GpuUsage {
    let Some(processes) = &sample.processes else {
        return GpuUsage { percent: sample.percent, memory: MemoryMib(sample.used_mib.unwrap_or(0)) };
    };
    let job_processes = pids.iter().filter_map(|pid| processes.get(pid));
    let percent: Option<u32> = job_processes.clone().map(|process| process.percent).sum();
    let bytes: Option<u64> = job_processes.map(|process| process.bytes).sum();
    GpuUsage {
        // A GPU that reports no utilisation, as in MIG mode, never counts as idle.
        percent: sample.percent.map(|whole_gpu| percent.unwrap_or(whole_gpu).min(100)),
        memory: MemoryMib(bytes.map(|bytes| bytes >> 20).or(sample.used_mib).unwrap_or(0)),
    }
}

/// The use that a job has made of its GPUs so far. It is kept in the job's folder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GpuUsageTotals {
    /// The sum of the utilisation over all samples and GPUs.
    percent_sum: u64,
    /// The number of samples that had a utilisation.
    #[serde(rename = "figures")]
    sample_count: u64,
    #[serde(rename = "memory_mib")]
    peak_memory_mib: u64,
    /// In millijoules. `None` if no sample had a power.
    energy_mj: Option<u64>,
    /// Since when all of the job's GPUs have been idle, by the boot clock.
    idle_since_ms: Option<u64>,
    /// Nothing is left to do about the current idle period.
    #[serde(rename = "is_told")]
    is_idle_handled: bool,
    /// When the job was last warned, by the boot clock. That may have been in an earlier idle period.
    warned_ms: Option<u64>,
}

/// What is due for a job whose GPUs are idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IdleAction {
    Warn,
    End,
}

impl IdleGpuPolicy {
    /// Returns the idle time before the warning. A job that will be ended is warned halfway, so that its user can act.
    pub(super) fn warning_after_s(self) -> u64 {
        if self.ends { self.after_s / 2 } else { self.after_s }
    }

    /// Returns the time from the warning to the end. A late warning does not shorten it.
    pub(super) fn grace_s(self) -> u64 {
        self.after_s - self.warning_after_s()
    }
}

impl GpuUsageTotals {
    pub(super) fn add_energy(&mut self, more_mj: Option<u64>) {
        self.energy_mj = sum_energy([self.energy_mj, more_mj]);
    }

    pub(super) fn energy_j(&self) -> Option<u64> {
        Some(self.energy_mj? / 1000)
    }

    /// Returns a counter that grows while the GPUs compute.
    pub(crate) fn work(&self) -> u64 {
        self.percent_sum
    }

    /// Adds the job's current share of each of its GPUs. Time in which the job cannot run does not count as idle.
    ///
    /// Returns each action at most once in an idle period.
    pub(super) fn add(
        &mut self,
        shares: &[GpuUsage],
        can_run: bool,
        now_ms: u64,
        policy: IdleGpuPolicy,
    ) -> Option<IdleAction> {
        let percent: Option<u32> = shares.iter().map(|share| share.percent).sum();
        if let Some(percent) = percent {
            self.percent_sum += u64::from(percent);
            self.sample_count += 1;
        }
        self.peak_memory_mib = self.peak_memory_mib.max(shares.iter().map(|share| share.memory.0).sum());
        if percent != Some(0) || !can_run {
            self.idle_since_ms = None;
            self.is_idle_handled = false;
            return None;
        }
        let idle_s = now_ms.saturating_sub(*self.idle_since_ms.get_or_insert(now_ms)) / 1000;
        if policy.after_s == 0 || idle_s < policy.warning_after_s() || self.is_idle_handled {
            return None;
        }
        let Some(warning) = self.idle_warning(now_ms, policy) else {
            self.warned_ms = Some(now_ms);
            self.is_idle_handled = !policy.ends;
            return Some(IdleAction::Warn);
        };
        self.is_idle_handled = warning.ends_in_s == Some(0);
        self.is_idle_handled.then_some(IdleAction::End)
    }

    pub(super) fn was_ever_warned(&self) -> bool {
        self.warned_ms.is_some()
    }

    /// Returns the report for the controller, if the job was warned in its current idle period.
    pub(super) fn idle_warning(&self, now_ms: u64, policy: IdleGpuPolicy) -> Option<IdleGpuReport> {
        let since_ms = self.idle_since_ms?;
        let warned_ms = self.warned_ms.filter(|warned_ms| *warned_ms >= since_ms)?;
        let left_s = policy.grace_s().saturating_sub(now_ms.saturating_sub(warned_ms) / 1000);
        let will_end = policy.ends && policy.after_s > 0 && !self.is_idle_handled;
        Some(IdleGpuReport {
            idle_s: u32::try_from(now_ms.saturating_sub(since_ms) / 1000).unwrap_or(u32::MAX),
            ends_in_s: will_end.then(|| u32::try_from(left_s).unwrap_or(u32::MAX)),
        })
    }

    /// Returns the mean utilisation and the peak memory in MiB, for [`gpun_node::phase::Usage::gpu`].
    pub(crate) fn figures(&self) -> (Option<u32>, u64) {
        let mean_percent = self.percent_sum.checked_div(self.sample_count).map(|mean| mean as u32);
        (mean_percent, self.peak_memory_mib)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::sample::GpuProcess;

    #[test]
    fn a_job_is_not_charged_with_the_owners_desktop() {
        let process = |mib: u64, percent| GpuProcess { bytes: Some(mib << 20), percent, ..GpuProcess::default() };
        let sample = |percent, own| GpuSample {
            percent,
            used_mib: Some(900),
            processes: Some([(1, process(500, Some(30))), (2, process(400, own))].into()),
            ..GpuSample::default()
        };
        let rows = [
            (sample(Some(30), Some(0)), (Some(0), 400)),
            (sample(Some(70), None), (Some(70), 400)),
            (sample(None, Some(0)), (None, 400)),
            (GpuSample { processes: None, ..sample(Some(5), None) }, (Some(5), 900)),
        ];
        for (sample, expected) in rows {
            let usage = job_share(&sample, &[2, 3]);
            assert_eq!((usage.percent, usage.memory.0), expected, "{sample:?}");
        }
    }

    #[test]
    fn an_idle_hour_is_told_once_and_only_if_it_was_one() {
        // Each character is half an hour: a digit is the utilisation, `?` means that it is unknown, `s` that the job is
        // suspended. `!` marks the sample at which the idle period is reported.
        for (figures, expected) in
            [("00000", "..!.."), ("0090000", ".....!."), ("0009000", "..!...!"), ("?????", "....."), ("0ss00", ".....")]
        {
            assert_eq!(actions(figures, false), expected, "{figures}");
        }
    }

    #[test]
    fn a_job_is_warned_half_an_hour_before_it_is_ended() {
        // `X` marks the end, and `-` a sample that was missed.
        for (figures, expected) in [("0000", ".!X."), ("009000", ".!..!X"), ("00s0", ".!.."), ("0--00", "...!X")] {
            assert_eq!(actions(figures, true), expected, "{figures}");
        }
    }

    fn actions(figures: &str, ends: bool) -> String {
        let policy = IdleGpuPolicy { after_s: 3600, ends };
        let mut used = GpuUsageTotals::default();
        let marks = (0..).zip(figures.chars()).map(|(nth, figure)| {
            if figure == '-' {
                return '.';
            }
            let percent = figure.to_digit(10).or((figure == 's').then_some(0));
            let shares = [GpuUsage { percent, ..GpuUsage::default() }];
            match used.add(&shares, figure != 's', nth * 1_800_000, policy) {
                Some(IdleAction::Warn) => '!',
                Some(IdleAction::End) => 'X',
                None => '.',
            }
        });
        marks.collect()
    }
}
