//! Measures the cost of moving a job between two machines, beside bare runc and a plain copy over the same link.
//!
//! [`plan`] chooses the cases, [`measure`] and [`bare`] take one round of one case, and [`report`] prints the medians.
//! The rounds of the cases alternate with those of bare runc, so that the machine's load affects all alike.

mod bare;
mod measure;
mod plan;
mod processor;
mod report;
mod training;

use std::process::Command;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use self::report::{CaseResults, SeriesResults};
use super::linked_cluster::MoveSite;

pub(super) use self::plan::Selection;
pub(super) use self::report::median;

/// Takes the selected measurements, and prints their tables. A missed target is no failure, but a lost job is.
pub(super) fn run(site: &MoveSite, selection: &Selection) -> Result<()> {
    if selection.training {
        return run_trainings(site, selection);
    }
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

fn run_trainings(site: &MoveSite, selection: &Selection) -> Result<()> {
    let link = selection.link();
    let mut results = Vec::new();
    for &mib in selection.sizes() {
        let rounds = (1..=selection.rounds_of(mib)).map(|round| {
            eprintln!("bench: a save of {mib} MiB: round {round}");
            training::measure(site, mib, link)
        });
        results.push((mib, rounds.collect::<Result<Vec<_>>>()?));
    }
    print!("{}", report::training_table(link, &results));
    Ok(())
}

fn measure_all(site: &MoveSite, selection: &Selection, results: &mut Vec<SeriesResults>) -> Result<()> {
    for series in selection.series() {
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

/// Flushes earlier writes to disk, so that they do not slow the next measurement down.
pub(super) fn sync_disks() -> Result<()> {
    shell::run(&mut Command::new("sync"))
}
