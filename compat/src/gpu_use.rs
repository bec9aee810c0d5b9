//! Turns the totals of [`gpun_core::gpu_use`] into the figures of `gpun report` and the dashboard.

use std::collections::BTreeSet;

use gpun_core::gpu_use::{GpuUseView, LabGpuUse, PeriodGpuUse};
use jiff::{Timestamp, tz::TimeZone};
use serde::Serialize;

use crate::figures::ratio;

const HOUR_MS: f64 = 3_600_000.0;
const KWH_MJ: f64 = 3_600_000_000.0;

/// The use of some machines' GPUs in a period. `None` means that nothing was measured.
///
/// `gpun report --json` prints these fields.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct UseFigures {
    /// This and the next two are fractions of the measured time.
    pub owners: Option<f64>,
    pub guests: Option<f64>,
    pub idle: Option<f64>,
    pub measured_hours: f64,
    pub unmeasured_hours: f64,
    pub kwh: Option<f64>,
    pub guests_kwh: Option<f64>,
    /// Some of the measured GPUs do not report their power.
    pub is_kwh_partial: bool,
}

impl UseFigures {
    pub fn of_lab(period: &PeriodGpuUse, lab: &str) -> Self {
        Self::new(period.labs.get(lab).copied().unwrap_or_default())
    }

    pub fn of_campus(period: &PeriodGpuUse) -> Self {
        let mut total = LabGpuUse::default();
        for lab in period.labs.values() {
            total.used.add(&lab.used);
            total.unmeasured_ms = total.unmeasured_ms.saturating_add(lab.unmeasured_ms);
        }
        Self::new(total)
    }

    fn new(LabGpuUse { used, unmeasured_ms }: LabGpuUse) -> Self {
        let kwh = |mj: u64| (used.metered_ms > 0).then_some(mj as f64 / KWH_MJ);
        Self {
            owners: ratio(used.owners_ms, used.measured_ms),
            guests: ratio(used.guests_ms, used.measured_ms),
            idle: ratio(used.idle_ms(), used.measured_ms),
            measured_hours: used.measured_ms as f64 / HOUR_MS,
            unmeasured_hours: unmeasured_ms as f64 / HOUR_MS,
            kwh: kwh(used.energy_mj),
            guests_kwh: kwh(used.guests_mj),
            // A few readings that failed do not count.
            is_kwh_partial: used.metered_ms < used.measured_ms / 100 * 99,
        }
    }
}

/// Returns the labs that have had GPUs in either period.
pub fn lab_names(view: &GpuUseView) -> BTreeSet<&str> {
    view.period.labs.keys().chain(view.baseline.labs.keys()).map(String::as_str).collect()
}

/// Names the first and the last day of a period, such as `2026-01-01 to 2026-01-31`.
pub fn describe_days(period: &PeriodGpuUse) -> String {
    let [first, last] = [period.days.start, period.days.end.minus(1)].map(|day| {
        let start = Timestamp::from_second(day.start().as_s() as i64).unwrap_or(Timestamp::MAX);
        TimeZone::UTC.to_datetime(start).date()
    });
    if first == last { first.to_string() } else { format!("{first} to {last}") }
}
