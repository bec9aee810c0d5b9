//! `gpun report` shows how much each lab has lent and borrowed in a period, and how its GPUs were used.

use std::path::PathBuf;

use clap::Args;
use gpun_compat::text::moment;
use gpun_proto::core::TimeMs;
use gpun_study::{figures::FiguresBuilder, gpu_use, json, svg, text};

use crate::{
    catalog::examples,
    history::{Period, write_picture},
    out::Out,
};

/// Show what each lab lent and borrowed, the utilisation, the moves and the work that was lost.
///
/// A lab is an account. Its machines name it as `lab` in their policy (`gpun policy edit`). Utilisation is the share of
/// the time in which the GPUs of the current machines were allocated to jobs. A cluster without GPUs is counted in
/// CPUs.
///
/// A second table shows what the machines have measured, also while they were drained: the time in which their GPUs
/// computed for owners and for guests, and their energy. It compares the period with a baseline, in whole days of UTC.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun report", "the last 30 days"),
    ("gpun report --start 2026-01-01 --end 2026-04-01 --svg q1.svg", "one quarter, with a chart"),
    ("gpun report --baseline-start 2026-01-01 --baseline-end 2026-02-01", "compare with January"),
]))]
pub(crate) struct Options {
    /// The beginning of the period, such as 2026-01-31 or now-7days [default: 30 days before its end]
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// The end of the period [default: now]
    #[arg(long, value_name = "TIME")]
    end: Option<String>,
    /// The beginning of the period to compare with [default: it is as long as the period, and precedes it]
    #[arg(long, value_name = "TIME")]
    baseline_start: Option<String>,
    /// The end of the period to compare with
    #[arg(long, value_name = "TIME")]
    baseline_end: Option<String>,
    /// Write a chart of the figures to this file; - for standard output
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut period = Period::new(args.start.as_deref(), args.end.as_deref())?;
    let measured = period.gpu_use(args.baseline_start.as_deref(), args.baseline_end.as_deref())?;
    let mut sum = FiguresBuilder::new(&period.machines, period.from, period.until);
    period.for_each_record(|record| sum.add(record))?;
    let figures = sum.finish();
    let title = format!("From {} to {}", format_local_time(figures.from), format_local_time(figures.until));
    let picture_is_on_stdout = write_picture(args.svg.as_deref(), out, || svg::draw(&title, &[("", &figures)]))?;
    if picture_is_on_stdout {
        return Ok(0);
    }
    if args.json {
        let mut report = json::figures(&figures);
        report["gpu_use"] = measured.as_ref().map(gpu_use::json).into();
        out.line(&report.to_string());
    } else {
        out.text(&format!("{title}\n\n{}", text::labs(&figures)));
        out.text(&measured.as_ref().map(gpu_use::text).unwrap_or_default());
    }
    Ok(0)
}

fn format_local_time(time: TimeMs) -> String {
    moment::show(time.as_s() as i64, 0, &crate::zone::local(), &moment::Style::Standard)
}
