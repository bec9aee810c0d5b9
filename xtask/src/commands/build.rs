//! `cargo xtask build` builds every target of every crate.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::Result;
use clap::Args;
use gpun_testkit::{Cluster, shell};

use super::package::version;
use super::setup;
use crate::context::Context;
use crate::parts::seconds;
use crate::rocksdb::Archive;

#[derive(Args)]
pub struct Options {
    /// Optimised, in the release profile
    #[arg(long)]
    release: bool,
}

/// The package selection that all cargo calls share. A different selection would resolve different features, and build
/// the dependencies again.
pub(crate) const EVERYTHING: &[&str] = &["--workspace", "--all-targets"];

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::prepare(context, Archive::of(options.release))?;
    if !options.release {
        return everything(context, "dev");
    }
    let mut command = command_for_everything(context, "release");
    match version::of_clone(&context.root, env!("CARGO_PKG_VERSION")) {
        Ok(version) => {
            command.env(version::VARIABLE, version);
        }
        Err(error) => eprintln!("build: the programs will not show their commit: {error:#}"),
    }
    shell::run(&mut command)
}

/// Builds every target in a profile. The end-to-end tests run the programs that this leaves in the target folder.
pub fn everything(context: &Context, profile: &str) -> Result<()> {
    shell::run(&mut command_for_everything(context, profile))
}

fn command_for_everything(context: &Context, profile: &str) -> Command {
    let mut command = context.cargo();
    command.arg("build").args(EVERYTHING).args(context.locked()).args(["--profile", profile]);
    command
}

/// The programs that a cluster needs.
pub const PROGRAMS: [&str; 5] = ["gpun", "gpunctld", "gpund", "gpund-shim", "gpun-gate"];

/// Builds only [`PROGRAMS`] and `others`, and returns the folder that contains them.
pub fn programs(context: &Context, profile: &str, others: &[&str]) -> Result<PathBuf> {
    shell::run(&mut command_for_programs(context, profile, others))?;
    Ok(context.binaries(profile))
}

pub(crate) fn command_for_programs(context: &Context, profile: &str, others: &[&str]) -> Command {
    let mut command = context.cargo();
    command.args(["build", "--workspace", "--profile", profile]).args(context.locked());
    command.args(PROGRAMS.iter().chain(others).flat_map(|name| ["--bin", name]));
    command
}

/// Builds the programs for a cluster in `dir`, and does not start it. The rest of the workspace would take two minutes more.
pub fn cluster(context: &Context, profile: &str, dir: &Path) -> Result<Cluster> {
    println!("==> build (profile {profile}; the first time takes some minutes)");
    let started = Instant::now();
    let mut command = context.cargo();
    command.args(["build", "--bins", "--profile", profile]).args(context.locked());
    shell::run(command.args(["gpun-cli", "gpund", "gpunctld"].map(|name| format!("--package={name}"))))?;
    println!("built in {}", seconds(started.elapsed()));
    Ok(Cluster { gpun: context.binaries(profile).join("gpun"), dir: dir.to_owned() })
}
