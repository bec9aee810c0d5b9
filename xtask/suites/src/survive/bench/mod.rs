//! Measures the cost of moving a job between two machines, beside bare runc and a plain copy over the same link.
//!
//! [`plan`] chooses the cases, [`measure`] and [`bare`] take one round of one case, and [`report`] prints the medians.
//! The rounds of the cases alternate with those of bare runc, so that the machine's load affects all alike.

mod bare;
mod measure;
mod plan;
mod processor;
mod report;

use std::process::Command;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use self::report::{CaseResults, SeriesResults};
use super::linked_cluster::MoveSite;
use super::machine::LinkSpeed;

pub(super) use self::plan::Selection;
pub(super) use self::report::median;

/// A plain copy fills a link if it reaches this share of its rate. Headers take about 5 %.
const FILLED_SHARE: f64 = 0.85;

/// Takes the selected measurements, and prints their tables. A missed target is no failure, but a lost job is.
pub(super) fn run(site: &MoveSite, selection: &Selection) -> Result<()> {
    let mut results = Vec::new();
    let measured = measure_all(site, selection, &mut results);
    // The results from before a failure are printed too.
    print!("{}", report::tables(&results));
    measured?;
    if selection.includes_files() {
        let mut one_file = Vec::new();
        let mut many_files = Vec::new();
        for _ in 0..selection.small_rounds() {
            one_file.push(measure::pause_with_files(site, 1, 100_000_000)?);
            many_files.push(measure::pause_with_files(site, 10_000, 10_000)?);
        }
        print!("{}", report::files_table(&one_file, &many_files));
    }
    Ok(())
}

fn measure_all(site: &MoveSite, selection: &Selection, results: &mut Vec<SeriesResults>) -> Result<()> {
    for series in selection.series() {
        if series.link == LinkSpeed::TenGigabit && selection.link.is_none() && !can_fill(site, series.mib, series.link)?
        {
            continue;
        }
        let cases = series.cases.iter().map(|case| CaseResults { case: *case, rounds: Vec::new() }).collect();
        let result = results.push_mut(SeriesResults { mib: series.mib, link: series.link, bare: Vec::new(), cases });
        for round in 1..=series.rounds {
            result.bare.push(bare::measure(site, series.mib, series.link)?);
            for CaseResults { case, rounds } in &mut result.cases {
                eprintln!("bench: {case}: round {round} of {}", series.rounds);
                rounds.push(measure::move_job(site, *case).with_context(|| format!("cannot measure {case}"))?);
            }
        }
    }
    Ok(())
}

/// Returns whether a plain copy fills the link, and says so if not. The cases would then only repeat the unshaped ones.
fn can_fill(site: &MoveSite, mib: u64, link: LinkSpeed) -> Result<bool> {
    let reached = (mib << 20) as f64 * 8e-9 / bare::measure(site, mib, link)?.copy_s;
    let is_filled = link.gbit_per_s().is_none_or(|rate| reached >= FILLED_SHARE * f64::from(rate));
    if !is_filled {
        println!("\n{mib} MiB at {} is left out, because a plain copy reaches only {reached:.1} Gbit/s.", link.label());
    }
    Ok(is_filled)
}

/// Flushes earlier writes to disk, so that they do not slow the next measurement down.
pub(super) fn sync_disks() -> Result<()> {
    shell::run(&mut Command::new("sync"))
}
