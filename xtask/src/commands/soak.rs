//! `cargo xtask soak`: the long proofs, optimised.
//!
//! A long proof is a test whose name contains `soak`. It runs a few rounds, so that `cargo xtask test` proves that it
//! works; with GPUN_SOAK it runs its own many, or GPUN_SOAK_ROUNDS of them. It prints each figure as a line
//! `soak: NAME = VALUE`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use clap::Args;

use super::{build, fuzz, setup};
use crate::context::{self, Context};
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};

/// The profile of the proofs, in cargo and in nextest.
const PROFILE: &str = "soak";
/// What every long proof has in its name.
const ALL: &str = "soak";

/// The last release, from which an upgrade is tried.
pub const RELEASED: &str = "04f654c";
/// That proof.
const UPGRADE: &str = "soak_daemons_are_upgraded_one_after_the_other";

/// How long and what.
#[derive(Args)]
pub struct Options {
    /// Only the tests whose name contains this
    #[arg(default_value = ALL)]
    filter: String,
    /// Rounds of each proof, instead of its own number
    #[arg(long)]
    rounds: Option<u32>,
    /// Hours after which the run is ended and fails
    #[arg(long, default_value_t = 12)]
    limit_hours: u64,
    /// Seconds for each target of the fuzzer; 0: not at all
    #[arg(long, default_value_t = 60)]
    fuzz_seconds: u32,
}

/// Runs the command.
pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::for_tests(context, Archive::Optimised)?;
    let context = &*context;
    let mut parts = Parts::default();
    let mut tally = Tally::default();
    if parts.run("build", || build::everything(context, PROFILE)) {
        parts.run("soak", || soak(context, options, &mut tally));
    }
    // A filter asks for some proof alone.
    if options.fuzz_seconds > 0 && options.filter == ALL {
        let options = fuzz::Options { target: None, seconds: options.fuzz_seconds };
        fuzz::targets(context, &options, &mut parts)?;
    }
    tally.finish(parts)
}

fn soak(context: &Context, options: &Options, tally: &mut Tally) -> Result<()> {
    let mut command = runner::nextest(context, PROFILE);
    command.args(["--cargo-profile", PROFILE, "--retries=0"]).args(build::EVERYTHING).arg(&options.filter);
    command.env("GPUN_SOAK", "1");
    if UPGRADE.contains(&options.filter) {
        command.env("GPUN_RELEASED", build_released(context)?);
    }
    if let Some(rounds) = options.rounds {
        command.env("GPUN_SOAK_ROUNDS", rounds.to_string());
    }
    let limits = Limits::of(Duration::from_secs(options.limit_hours * 3600));
    runner::run(&mut command, &context.target, limits, tally)
}

/// Unpacks the last release from the repository's history; gives a folder for its builds, and its source.
pub fn released_source(context: &Context) -> Result<(PathBuf, PathBuf)> {
    let folder = context.target.join(format!("released-{RELEASED}"));
    let (archive, source) = (folder.join("source.tar"), folder.join("source"));
    std::fs::create_dir_all(&source)?;
    context::run(Command::new("git").current_dir(&context.root).args(["archive", RELEASED, "-o"]).arg(&archive))?;
    context::run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive))?;
    Ok((folder, source))
}

/// Builds the programs of the last release; gives their folder.
fn build_released(context: &Context) -> Result<PathBuf> {
    let (folder, source) = released_source(context)?;
    let mut cargo = context.cargo();
    cargo.current_dir(&source).env("CARGO_TARGET_DIR", &folder);
    context::run(cargo.args(["build", "--locked", "--bins", "-p", "gpun-cli", "-p", "gpunctld", "-p", "gpund"]))?;
    Ok(folder.join("debug"))
}
