//! The measured use of the labs' GPUs, for the dashboard's page of usage.

use gpun_compat::gpu_use::{UseFigures, describe_days, lab_names};
use gpun_core::gpu_use::GpuUseView;
use serde::Serialize;

/// The use of some GPUs in one period. Null means that nothing was measured.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct MeasuredUse {
    /// This and the next two are fractions of the measured time.
    pub owners: Option<f64>,
    pub guests: Option<f64>,
    pub idle: Option<f64>,
    pub unmeasured_hours: f64,
    pub kwh: Option<f64>,
    pub guests_kwh: Option<f64>,
    /// Some of the GPUs do not report their power.
    pub is_kwh_partial: bool,
}

/// One lab's GPUs, or all, in both periods.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct ComparedUse {
    pub name: String,
    pub period: MeasuredUse,
    pub baseline: MeasuredUse,
}

/// The second table of `gpun report`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct GpuUseReport {
    /// The first and the last day, as text.
    pub period: String,
    pub baseline: String,
    pub hides_today: bool,
    pub labs: Vec<ComparedUse>,
    pub total: ComparedUse,
}

pub(super) fn describe(view: &GpuUseView) -> GpuUseReport {
    let periods = [&view.period, &view.baseline];
    let labs = lab_names(view).into_iter();
    GpuUseReport {
        period: describe_days(&view.period),
        baseline: describe_days(&view.baseline),
        hides_today: view.hides_today,
        labs: labs.map(|lab| compare(lab, periods.map(|period| UseFigures::of_lab(period, lab)))).collect(),
        total: compare("All labs", periods.map(UseFigures::of_campus)),
    }
}

fn compare(name: &str, figures: [UseFigures; 2]) -> ComparedUse {
    let [period, baseline] = figures.map(|figures| {
        let UseFigures { owners, guests, idle, unmeasured_hours, kwh, guests_kwh, is_kwh_partial, .. } = figures;
        MeasuredUse { owners, guests, idle, unmeasured_hours, kwh, guests_kwh, is_kwh_partial }
    });
    ComparedUse { name: name.to_owned(), period, baseline }
}
