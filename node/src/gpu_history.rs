//! Thins the samples of a job's GPUs to a [`GpuHistory`] of bounded size.
//!
//! Samples are summed up in steps of equal length. When the steps run out, neighbours are joined and the length doubles.

use gpun_core::TimeMs;
use gpun_core::gpu::GpuUsage;
use gpun_core::gpu_history::{GpuHistory, GpuPoint, POINTS_MAX};
use serde::{Deserialize, Serialize};

const FIRST_STEP_S: u64 = 5;

/// The samples of one attempt's GPUs so far. The node keeps them in the attempt's folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRecorder {
    /// When the first step began, by the boot clock.
    first_ms: u64,
    step_s: u64,
    steps: Vec<StepSums>,
}

/// The samples of one step. They are stored as a list, because field names would make up most of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u64, u64, Option<u64>)", into = "(u64, u64, Option<u64>)")]
struct StepSums {
    percent_sum: u64,
    /// The number of figures in `percent_sum`: one for each sample and GPU.
    percent_count: u64,
    /// `None` if the step has no sample.
    peak_mib: Option<u64>,
}

impl From<(u64, u64, Option<u64>)> for StepSums {
    fn from((percent_sum, percent_count, peak_mib): (u64, u64, Option<u64>)) -> Self {
        Self { percent_sum, percent_count, peak_mib }
    }
}

impl From<StepSums> for (u64, u64, Option<u64>) {
    fn from(sums: StepSums) -> Self {
        (sums.percent_sum, sums.percent_count, sums.peak_mib)
    }
}

impl StepSums {
    fn of(share: &GpuUsage) -> Self {
        Self {
            percent_sum: share.percent.unwrap_or(0).into(),
            percent_count: share.percent.is_some().into(),
            peak_mib: Some(share.memory.0),
        }
    }

    fn join(self, other: Self) -> Self {
        Self {
            percent_sum: self.percent_sum + other.percent_sum,
            percent_count: self.percent_count + other.percent_count,
            peak_mib: self.peak_mib.max(other.peak_mib),
        }
    }

    fn point(self) -> Option<GpuPoint> {
        let memory_mib = u32::try_from(self.peak_mib?).unwrap_or(u32::MAX);
        let percent = self.percent_sum.checked_div(self.percent_count).map(|mean| mean.min(100) as u8);
        Some(GpuPoint { percent, memory_mib })
    }
}

impl GpuRecorder {
    pub fn new(now_ms: u64) -> Self {
        Self { first_ms: now_ms, step_s: FIRST_STEP_S, steps: Vec::new() }
    }

    /// Adds the job's current share of each of its GPUs.
    pub fn add(&mut self, shares: &[GpuUsage], now_ms: u64) {
        let elapsed_s = now_ms.saturating_sub(self.first_ms) / 1000;
        while elapsed_s / self.step_s >= POINTS_MAX as u64 {
            let pairs = self.steps.chunks(2);
            self.steps = pairs.map(|pair| pair.iter().copied().fold(StepSums::default(), StepSums::join)).collect();
            self.step_s *= 2;
        }
        let index = (elapsed_s / self.step_s) as usize;
        if self.steps.len() <= index {
            self.steps.resize(index + 1, StepSums::default());
        }
        self.steps[index] = shares.iter().map(StepSums::of).fold(self.steps[index], StepSums::join);
    }

    /// Returns the history for the controller, which sets its start.
    pub fn report(&self) -> GpuHistory {
        let points = self.steps.iter().map(|step| step.point()).collect();
        GpuHistory { start: TimeMs(0), step_s: self.step_s, points }
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::MemoryMib;
    use gpun_core::mirror::encode;

    use super::*;

    fn share(percent: Option<u32>, mib: u64) -> GpuUsage {
        GpuUsage { percent, memory: MemoryMib(mib) }
    }

    fn point(percent: Option<u8>, memory_mib: u32) -> Option<GpuPoint> {
        Some(GpuPoint { percent, memory_mib })
    }

    #[test]
    fn a_step_has_the_mean_use_and_the_fullest_gpu_or_is_a_gap() {
        let mut recorder = GpuRecorder::new(70_000);
        recorder.add(&[share(Some(100), 10), share(Some(0), 30)], 70_000);
        recorder.add(&[share(Some(100), 10), share(Some(40), 20)], 74_999);
        recorder.add(&[share(None, 7)], 80_000);
        assert_eq!(recorder.report().points, [point(Some(60), 30), None, point(None, 7)]);
    }

    #[test]
    fn a_month_fits_into_a_kilobyte_and_keeps_its_shape_and_its_peak() {
        const MONTH_S: u64 = 30 * 86_400;
        let mut recorder = GpuRecorder::new(0);
        for second in (0..MONTH_S).step_by(60) {
            let percent = if second < MONTH_S / 2 { 90 } else { 30 };
            let mib = if second == 60 { 140_000 } else { 80_000 };
            recorder.add(&[share(Some(percent), mib)], second * 1000);
            assert!(recorder.steps.len() <= POINTS_MAX);
        }
        let history = recorder.report();
        assert_eq!((history.step_s, history.points.len()), (40_960, 64));
        assert_eq!(history.points[..2], [point(Some(90), 140_000), point(Some(90), 80_000)]);
        assert_eq!(history.points[63], point(Some(30), 80_000));

        let longest = GpuHistory { points: vec![history.points[0]; POINTS_MAX], ..history };
        assert!(encode(&longest).len() <= 1024);
    }
}
