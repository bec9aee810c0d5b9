//! Drains a script of several programs with several fits, all of the same shapes: each fit must get its own state.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};

use super::super::STEPS_BEFORE_DRAIN;
use super::drains::RESUMED_PHRASE;
use super::{TrainingSite, WITHOUT_MEMORY_CHECKPOINT, batch_line, finish, numbers_after};

/// After the drain the script skips one finished program and repeats another. The last two run side by side, and are
/// drained in their second fit: `left` repeats its first fit, and `right` skips it.
const SCRIPT: &str = "set -e; \
    [ -e skipped-1.done ] || python $TRAINING/fits_job.py skipped 1; \
    python $TRAINING/fits_job.py repeated 1; \
    python $TRAINING/fits_job.py left 2 & python $TRAINING/fits_job.py right 2 --skip-finished; wait $!";

const SIDE_BY_SIDE: [&str; 2] = ["left", "right"];

/// Runs the script undisturbed and through a drain, and returns what the table says of it.
pub(super) fn check(site: &mut TrainingSite) -> Result<String> {
    // The undisturbed job has the option too: only then does another split show that jobs have different seeds.
    let line = batch_line(WITHOUT_MEMORY_CHECKPOINT, SCRIPT);
    let mut undisturbed = site.start("undisturbed", &line)?;
    let expected = finish(&mut undisturbed)?;

    let mut drained = site.start("drained", &format!("touch slow; {line}"))?;
    for name in SIDE_BY_SIDE {
        drained.wait_for_output(|output| output.contains(&format!("step {name} 2 {STEPS_BEFORE_DRAIN}\n")))?;
    }
    site.site.drain()?;
    fs::remove_file(drained.folder.join("slow"))?;
    let actual = finish(&mut drained)?;

    ensure!(sorted_steps(&actual) == sorted_steps(&expected), "steps are lost or repeated: {actual:?}");
    ensure!(results(&actual) == results(&expected), "{:?} differ from {:?}", results(&actual), results(&expected));
    let resumed = numbers_after(&drained.read("err"), RESUMED_PHRASE);
    ensure!(resumed.len() >= SIDE_BY_SIDE.len(), "standard error names only the steps {resumed:?}");

    let output = drained.output();
    let splits = splits_of_left(&output);
    ensure!(splits.len() == 2 && splits[0] == splits[1], "the two attempts have the splits {splits:?}");
    ensure!(!undisturbed.output().contains(splits[0]), "two jobs have the same split: {}", splits[0]);
    Ok("the same steps and weights in each fit; the split stays, and differs between jobs".to_owned())
}

fn sorted_steps(lines: &[String]) -> Vec<&String> {
    let mut steps: Vec<&String> = lines.iter().filter(|line| line.starts_with("step ")).collect();
    steps.sort();
    steps
}

/// Returns the distinct results. A finished fit that runs again prints its result a second time.
fn results(lines: &[String]) -> BTreeSet<&String> {
    lines.iter().filter(|line| line.starts_with("result ")).collect()
}

fn splits_of_left(output: &str) -> Vec<&str> {
    output.lines().filter(|line| line.starts_with("split left ")).collect()
}
