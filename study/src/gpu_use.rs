//! Renders the measured use of the labs' GPUs in a period and in its baseline.

use gpun_compat::{
    gpu_use::{UseFigures, describe_days, lab_names},
    text::printable::printable,
};
use gpun_core::gpu_use::{GpuUseView, PeriodGpuUse};
use serde_json::{Value, json};

use crate::text::{format_hours, percent, table};

const COLUMNS: [&str; 5] = ["OWNERS", "GUESTS", "IDLE", "KWH", "UNMEASURED"];

const LEGEND: &str = "\
OWNERS, GUESTS and IDLE divide the time that was measured. A lab's own jobs count for its OWNERS.
KWH is the energy of the GPUs alone. UNMEASURED is in GPU hours. Days are in UTC.
";

/// Returns a table with both periods side by side, or nothing for a campus without GPUs.
pub fn text(view: &GpuUseView) -> String {
    let labs = lab_names(view);
    if labs.is_empty() {
        return String::new();
    }
    let periods = [&view.period, &view.baseline];
    let totals = periods.map(UseFigures::of_campus);
    let mut rows = vec![row("LAB", [COLUMNS.map(str::to_owned), COLUMNS.map(str::to_owned)])];
    for lab in labs {
        rows.push(row(lab, periods.map(|period| cells(UseFigures::of_lab(period, lab)))));
    }
    rows.push(row("total", totals.map(cells)));
    let table = table(&rows);

    let title = format!("Measured use, {}", describe_days(&view.period));
    let width = table.find('|').unwrap_or(0);
    let mut text = format!("\n{title:<width$}|  Baseline, {}\n{table}\n{LEGEND}", describe_days(&view.baseline));
    if table.contains('>') {
        text.push_str("A KWH with > lacks GPUs that do not report their power.\n");
    }
    if let [Some(now), Some(before)] = totals.map(|total| total.idle) {
        let [now, before] = [now, before].map(|idle| percent(Some(1.0 - idle)));
        text.push_str(&format!("The GPUs computed for {now} of the time, and for {before} in the baseline.\n"));
    }
    if view.hides_today {
        text.push_str("Only operators see a day before it is over.\n");
    }
    text
}

fn row(lab: &str, [period, baseline]: [[String; 5]; 2]) -> Vec<String> {
    [&[printable(lab).into_owned()][..], &period, &["|".to_owned()], &baseline].concat()
}

fn cells(figures: UseFigures) -> [String; 5] {
    let at_least = if figures.is_kwh_partial { ">" } else { "" };
    let kwh = match figures.kwh {
        None => "-".to_owned(),
        Some(kwh) if kwh < 10.0 => format!("{at_least}{kwh:.3}"),
        Some(kwh) => format!("{at_least}{kwh:.0}"),
    };
    [
        percent(figures.owners),
        percent(figures.guests),
        percent(figures.idle),
        kwh,
        format_hours(figures.unmeasured_hours),
    ]
}

/// Returns both periods. Programs read this, so fields may be added but never changed.
pub fn json(view: &GpuUseView) -> Value {
    json!({ "period": period_json(&view.period), "baseline": period_json(&view.baseline) })
}

fn period_json(period: &PeriodGpuUse) -> Value {
    let mut labs = Vec::new();
    for name in period.labs.keys() {
        let mut lab = json!(UseFigures::of_lab(period, name));
        lab["name"] = json!(name);
        labs.push(lab);
    }
    json!({
        "from_ms": period.days.start.start().0,
        "until_ms": period.days.end.start().0,
        "total": UseFigures::of_campus(period),
        "labs": labs,
    })
}

#[cfg(test)]
mod tests {
    use gpun_core::gpu_use::{Day, GpuUse, LabGpuUse};

    use super::*;

    /// Returns a lab whose GPUs draw 100 W, from its hours.
    fn lab(name: &str, hours: [u64; 5]) -> (String, LabGpuUse) {
        let [measured_ms, owners_ms, guests_ms, metered_ms, unmeasured_ms] = hours.map(|hours| hours * 3_600_000);
        let used = GpuUse { measured_ms, owners_ms, guests_ms, metered_ms, energy_mj: metered_ms * 100, guests_mj: 0 };
        (name.to_owned(), LabGpuUse { used, unmeasured_ms })
    }

    #[test]
    fn what_was_not_measured_is_neither_idle_nor_zero() {
        let now = [lab("bio", [500, 50, 200, 0, 220]), lab("physics", [500, 150, 250, 500, 0])];
        let before = [lab("bio", [0, 0, 0, 0, 720]), lab("physics", [500, 150, 0, 500, 0])];
        let view = GpuUseView {
            period: PeriodGpuUse { days: Day(31)..Day(59), labs: now.into() },
            baseline: PeriodGpuUse { days: Day(0)..Day(31), labs: before.into() },
            hides_today: false,
        };
        let expected = "
Measured use, 1970-02-01 to 1970-02-28            |  Baseline, 1970-01-01 to 1970-01-31
LAB      OWNERS  GUESTS    IDLE  KWH  UNMEASURED  |  OWNERS  GUESTS    IDLE  KWH  UNMEASURED
bio      10.0 %  40.0 %  50.0 %    -         220  |       -       -       -    -         720
physics  30.0 %  50.0 %  20.0 %   50           0  |  30.0 %   0.0 %  70.0 %   50           0
total    20.0 %  45.0 %  35.0 %  >50         220  |  30.0 %   0.0 %  70.0 %   50         720
";
        let text = text(&view);
        assert!(text.starts_with(expected), "{text}");
        assert!(text.ends_with("for 65.0 % of the time, and for 30.0 % in the baseline.\n"), "{text}");
        assert_eq!(json(&view)["baseline"]["labs"][0]["idle"], Value::Null);
    }
}
