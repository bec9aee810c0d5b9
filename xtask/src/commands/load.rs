//! `cargo xtask compare` and `cargo xtask scale`: the loads of `gpun-load` on the programs as they are released.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use clap::Args;

use super::{build, setup};
use crate::context::{self, Context, is_root};
use crate::rocksdb::Archive;

/// Which Slurm, and how much load.
#[derive(Args)]
pub struct Options {
    /// Such as --slurm-bin FOLDER, --user NAME and --plot FILE
    #[arg(allow_hyphen_values = true)]
    options: Vec<String>,
}

/// Runs `compare`.
pub fn compare(context: &mut Context, options: &Options) -> Result<()> {
    context::run(Command::new(program(context)?).arg("compare").args(&options.options))
}

/// Runs `scale`.
pub fn scale(context: &mut Context) -> Result<()> {
    let program = program(context)?;
    let loads = ["queue", "queue --distinct", "nodes"];
    loads.into_iter().try_for_each(|load| context::run(Command::new(&program).args(load.split(' '))))
}

fn program(context: &mut Context) -> Result<PathBuf> {
    const PROGRAM: &str = "gpun-load";
    ensure!(is_root(), "the load starts a cluster: run it as root, e.g. in `sudo -E bash`");
    setup::prepare(context, Archive::Optimised)?;
    Ok(build::programs(context, "release", &[PROGRAM])?.join(PROGRAM))
}
