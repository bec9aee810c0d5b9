//! Measures how much `--checkpoint=training` slows down a training whose steps take 100 ms.

use anyhow::{Context as _, Result};

use super::drains::Launcher;
use super::{TrainingSite, WITHOUT_MEMORY_CHECKPOINT, batch_line, finish};

/// The program compares blocks of steps with and without the package, so that the machine's load affects both alike.
const PROGRAM: &str = "bench_job.py";

const AIM_PERCENT: f64 = 1.0;

/// Runs the training, and returns what the table says of it.
pub(super) fn measure(site: &mut TrainingSite, launcher: Launcher) -> Result<String> {
    let line = batch_line(WITHOUT_MEMORY_CHECKPOINT, &launcher.command(PROGRAM));
    let lines = finish(&mut site.start("measured", &line)?)?;
    let result = lines.iter().find_map(|line| line.strip_prefix("result ")).context("the bench prints no result")?;
    Ok(format!("{result}; the aim is {AIM_PERCENT} %"))
}
