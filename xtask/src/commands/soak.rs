//! `cargo xtask soak` runs the soak tests in an optimised build, and then the fuzzer.
//!
//! A soak test is a test whose name contains `soak`. Normally it runs a few rounds, so that `cargo xtask test` shows
//! that it works, unless its name begins with `soak_only`.
//! With `GPUN_SOAK` set it runs its full number of rounds, or `GPUN_SOAK_ROUNDS` of them. It prints each
//! figure as a line `soak: NAME = VALUE`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use gpun_testkit::shell;

use super::{build, fuzz, setup};
use crate::context::Context;
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};

/// The name of both the cargo profile and the nextest profile.
const PROFILE: &str = "soak";
/// The filter that selects every soak test.
const ALL_SOAK_TESTS: &str = "soak";

/// The commit of release 0.6, from which a cluster upgrades without a stop.
const LAST_RELEASE: &str = "4f86cf1";

/// Tests that need the programs of releases.
struct UpgradeTests {
    names: &'static [&'static str],
    commits: &'static [&'static str],
    /// The variable in which the tests expect the folders of those programs, in the notation of `PATH`.
    variable: &'static str,
}

const UPGRADE_TESTS: [UpgradeTests; 3] = [
    UpgradeTests {
        names: &[
            "soak_only_a_rolling_upgrade_keeps_running_saved_and_sealed_jobs",
            "soak_a_job_moves_between_both_kinds_of_machine_with_its_connection_and_its_files",
        ],
        commits: &[LAST_RELEASE],
        variable: "GPUN_LAST_RELEASE",
    },
    UpgradeTests {
        names: &[
            "soak_only_an_earlier_release_is_refused_until_all_machines_have_stopped",
            "soak_only_a_released_copy_becomes_the_store",
        ],
        commits: &["979107db"],
        variable: "GPUN_EARLIER_RELEASE",
    },
    UpgradeTests {
        names: &["soak_only_the_depots_and_checkpoints_of_releases_open_whole"],
        commits: &["52651ca", "69059f5", "979107db", LAST_RELEASE],
        variable: "GPUN_DEPOT_RELEASES",
    },
];

#[derive(Args)]
pub struct Options {
    /// Only the tests whose name contains this
    #[arg(default_value = ALL_SOAK_TESTS)]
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

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::for_tests(context, Archive::Optimised)?;
    let context = &*context;
    let mut parts = Parts::default();
    let mut tally = Tally::default();
    if parts.run("build", || build::everything(context, PROFILE)) {
        parts.run("soak", || run_soak_tests(context, options, &mut tally));
    }
    // With a filter, the user wants only the matching tests.
    if options.fuzz_seconds > 0 && options.filter == ALL_SOAK_TESTS {
        let options = fuzz::Options { target: None, seconds: options.fuzz_seconds };
        fuzz::run_targets(context, &options, &mut parts)?;
    }
    tally.finish(parts)
}

fn run_soak_tests(context: &Context, options: &Options, tally: &mut Tally) -> Result<()> {
    let mut command = runner::nextest(context, PROFILE);
    command.args(["--cargo-profile", PROFILE]).args(build::EVERYTHING).arg(&options.filter);
    command.env("GPUN_SOAK", "1");
    // nextest selects tests by a part of their name. A release is built only if that selects its test.
    for tests in &UPGRADE_TESTS {
        if tests.names.iter().any(|name| name.contains(&options.filter)) {
            let folders = tests.commits.iter().map(|commit| build_release(context, commit));
            command.env(tests.variable, std::env::join_paths(folders.collect::<Result<Vec<_>>>()?)?);
        }
    }
    if let Some(rounds) = options.rounds {
        command.env("GPUN_SOAK_ROUNDS", rounds.to_string());
    }
    let limits = Limits::of(Duration::from_secs(options.limit_hours * 3600));
    runner::run(&mut command, &context.target, limits, tally)
}

/// A checkout of a release.
pub struct ReleaseTree {
    pub source: PathBuf,
    /// The cargo target folder for its builds.
    pub target: PathBuf,
}

/// Unpacks a release from the repository's history.
pub(crate) fn unpack_release(context: &Context, commit: &str) -> Result<ReleaseTree> {
    let target = context.target.join(format!("released-{commit}"));
    let archive = target.join("source.tar");
    let source = target.join("source");
    std::fs::create_dir_all(&source)?;
    let mut git = Command::new("git");
    shell::run(git.current_dir(&context.root).args(["archive", commit, "-o"]).arg(&archive)).with_context(|| {
        format!("cannot read release {commit}: use a git clone with its history, as after `git fetch --unshallow`")
    })?;
    shell::run(Command::new("tar").current_dir(&source).arg("-xf").arg(&archive))?;
    Ok(ReleaseTree { source, target })
}

/// Builds the programs of a release, and returns their folder.
fn build_release(context: &Context, commit: &str) -> Result<PathBuf> {
    let release = unpack_release(context, commit)?;
    let mut cargo = context.cargo();
    cargo.current_dir(&release.source).env("CARGO_TARGET_DIR", &release.target);
    cargo.args(["build", "--locked", "--profile", "quick"]);
    shell::run(cargo.args(["--bins", "-p", "gpun-cli", "-p", "gpunctld", "-p", "gpund"]))?;
    Ok(release.target.join("quick"))
}
