//! The long suites that `cargo xtask` starts. This crate is internal.

mod differ;
mod survive;

use clap::Parser;
use xtask::context::Context;

#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Suite {
    /// Take real programs through a drain, and measure a move beside bare runc
    Survive(survive::Options),
    /// Compare gpunion's answers to generated requests with those of a Slurm
    Differ(differ::Options),
}

fn main() -> anyhow::Result<()> {
    match Suite::parse() {
        Suite::Survive(options) => survive::run(&mut Context::new()?, &options),
        Suite::Differ(options) => differ::run(&mut Context::new()?, &options),
    }
}
