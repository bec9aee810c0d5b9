//! `cargo xtask build` builds every target of every crate.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;

use super::setup;
use crate::context::{self, Context};
use crate::rocksdb::Archive;

#[derive(Args)]
pub struct Options {
    /// Optimised, in the release profile
    #[arg(long)]
    release: bool,
}

/// The package selection that all cargo calls share. A different selection would resolve different features, and build
/// the dependencies again.
pub const EVERYTHING: &[&str] = &["--workspace", "--all-targets"];

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::prepare(context, Archive::of(options.release))?;
    everything(context, if options.release { "release" } else { "dev" })
}

/// Builds every target in a profile. The end-to-end tests run the programs that this leaves in the target folder.
pub fn everything(context: &Context, profile: &str) -> Result<()> {
    let mut command = context.cargo();
    command.arg("build").args(EVERYTHING).args(context.locked()).args(["--profile", profile]);
    context::run(&mut command)
}

/// The programs that a cluster needs.
pub const PROGRAMS: [&str; 5] = ["gpun", "gpunctld", "gpund", "gpund-shim", "gpun-gate"];

/// Builds only [`PROGRAMS`] and `others`, and returns the folder that contains them.
pub fn programs(context: &Context, profile: &str, others: &[&str]) -> Result<PathBuf> {
    let mut command = context.cargo();
    command.args(["build", "--workspace", "--profile", profile]).args(context.locked());
    context::run(command.args(PROGRAMS.iter().chain(others).flat_map(|name| ["--bin", name])))?;
    Ok(context.binaries(if profile == "dev" { "debug" } else { profile }))
}
