//! `cargo xtask plan-time` times this tree's planner and that of an earlier release, in alternating runs.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;
use gpun_testkit::shell;

use super::soak::unpack_release;
use crate::context::Context;

/// Release 0.2, the last that planned first come, first served.
const RELEASED: &str = "04f654c";

const PROGRAM: &str = "gpun-plan-time";

#[derive(Args)]
pub struct Options {
    /// How often each is run
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// Builds this tree's measuring program against both planners, and prints a row for each load and round.
pub fn run(context: &Context, options: &Options) -> Result<()> {
    let release = unpack_release(context, RELEASED)?;
    let programs = Path::new("bench/src/bin");
    std::fs::create_dir_all(release.source.join(programs))?;
    let file = programs.join(format!("{PROGRAM}.rs"));
    std::fs::copy(context.root.join(&file), release.source.join(&file))?;
    let old_program = build(context, &release.source, &release.target)?;
    let new_program = build(context, &context.root, &context.target)?;
    println!("{:<32}{:>12}{:>12}{:>8}", "milliseconds for a plan", "0.2", "this tree", "ratio");
    for _ in 0..options.rounds {
        let old_timings = measure(&old_program)?;
        let new_timings = measure(&new_program)?;
        for (old, new) in old_timings.iter().zip(&new_timings) {
            println!("{:<32}{:>12.2}{:>12.2}{:>8.2}", old.load, old.millis, new.millis, new.millis / old.millis);
        }
    }
    Ok(())
}

fn build(context: &Context, source: &Path, target: &Path) -> Result<PathBuf> {
    let mut cargo = context.cargo();
    cargo.current_dir(source).env("CARGO_TARGET_DIR", target);
    shell::run(cargo.args(["build", "--release", "-p", "gpun-bench", "--bin", PROGRAM]))?;
    Ok(target.join("release").join(PROGRAM))
}

/// The time that one plan takes under a load.
struct Timing {
    load: String,
    millis: f64,
}

fn measure(program: &Path) -> Result<Vec<Timing>> {
    let printed = shell::read(&mut Command::new(program))?;
    printed.lines().map(parse_timing).collect::<Option<_>>().with_context(|| format!("{PROGRAM} printed {printed:?}"))
}

/// Parses a line that consists of a load's name, a tab and microseconds.
fn parse_timing(line: &str) -> Option<Timing> {
    let (load, micros) = line.split_once('\t')?;
    Some(Timing { load: load.to_owned(), millis: micros.parse::<f64>().ok()? / 1000.0 })
}
