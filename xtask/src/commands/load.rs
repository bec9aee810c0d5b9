//! `cargo xtask compare`, `scale`, `image-time` and `data-time` run the loads of `gpun-load` against release builds.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;
use gpun_testkit::shell::{self, is_root};

use super::{build, setup};
use crate::context::Context;
use crate::rocksdb::Archive;

#[derive(Args)]
pub struct Options {
    /// The options of the load, which `-- --help` lists
    #[arg(allow_hyphen_values = true)]
    options: Vec<String>,
}

/// Runs one load through gpunion and through Slurm. The options are passed on to `gpun-load compare`.
pub fn compare(context: &mut Context, options: &Options) -> Result<()> {
    shell::run(Command::new(build_load_program(context)?).arg("compare").args(&options.options))
}

/// Times an image's way from a registry to a job. The options are passed on to `gpun-load image`.
pub fn image_time(context: &mut Context, options: &Options) -> Result<()> {
    shell::run(Command::new(build_load_program(context)?).arg("image").args(&options.options))
}

/// Times a project's data on its way to a job. The options are passed on to `gpun-load data`.
pub fn data_time(context: &mut Context, options: &Options) -> Result<()> {
    shell::run(Command::new(build_load_program(context)?).arg("data").args(&options.options))
}

/// Measures a controller with a long queue, and one with many simulated nodes.
pub fn scale(context: &mut Context) -> Result<()> {
    let program = build_load_program(context)?;
    for load in ["queue", "queue --distinct", "nodes"] {
        shell::run(Command::new(&program).args(load.split(' ')))?;
    }
    Ok(())
}

/// Builds `gpun-load` and the cluster's programs, and returns the path of `gpun-load`.
fn build_load_program(context: &mut Context) -> Result<PathBuf> {
    const PROGRAM: &str = "gpun-load";
    ensure!(is_root(), "the load starts a cluster: run it as root, e.g. in `sudo -E bash`");
    setup::prepare(context, Archive::Optimised)?;
    Ok(build::programs(context, "release", &[PROGRAM])?.join(PROGRAM))
}
