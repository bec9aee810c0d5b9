//! `cargo xtask plan-time`: the planner of this tree beside that of the last release, in turns.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::Args;

use super::soak::{RELEASED, released_source};
use crate::context::{self, Context};

const PROGRAM: &str = "gpun-plan-time";

/// How long.
#[derive(Args)]
pub struct Options {
    /// How often each is run
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// Runs the command.
pub fn run(context: &Context, options: &Options) -> Result<()> {
    let (folder, source) = released_source(context)?;
    let programs = Path::new("bench/src/bin");
    std::fs::create_dir_all(source.join(programs))?;
    let file = programs.join(format!("{PROGRAM}.rs"));
    std::fs::copy(context.root.join(&file), source.join(&file))?;
    let (old, new) = (build(context, &source, &folder)?, build(context, &context.root, &context.target)?);
    println!("{:<32}{RELEASED:>12}{:>12}{:>8}", "milliseconds for a plan", "this tree", "ratio");
    for _ in 0..options.rounds {
        for ((name, old), (_, new)) in times(&old)?.into_iter().zip(times(&new)?) {
            println!("{name:<32}{old:>12.2}{new:>12.2}{:>8.2}", new / old);
        }
    }
    Ok(())
}

fn build(context: &Context, source: &Path, target: &Path) -> Result<PathBuf> {
    let mut cargo = context.cargo();
    cargo.current_dir(source).env("CARGO_TARGET_DIR", target);
    context::run(cargo.args(["build", "--release", "-p", "gpun-bench", "--bin", PROGRAM]))?;
    Ok(target.join("release").join(PROGRAM))
}

/// Each load with its milliseconds.
fn times(program: &Path) -> Result<Vec<(String, f64)>> {
    let row = |line: &str| {
        let (name, micros) = line.split_once('\t')?;
        Some((name.to_owned(), micros.parse::<f64>().ok()? / 1000.0))
    };
    let printed = context::read(&mut Command::new(program))?;
    printed.lines().map(row).collect::<Option<_>>().with_context(|| format!("{PROGRAM} printed {printed:?}"))
}
