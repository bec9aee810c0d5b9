//! `cargo xtask check` runs the quick part of `cargo xtask test`. Run it before each commit.

use anyhow::Result;
use clap::Args;

use super::build::EVERYTHING;
use super::{differ, setup, test};
use crate::context::{self, Context};
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};
use crate::{borders, lint, tidy};

#[derive(Args)]
pub struct Options {}

/// Runs the checks. The manual pages need no part of their own: tests of `gpun-cli` compare them with their tables.
pub fn run(context: &mut Context, _options: &Options) -> Result<()> {
    setup::for_tests(context, Archive::Quick)?;
    let mut parts = Parts::default();
    let mut tally = Tally::default();
    parts.run("tidy", || tidy::check(context));
    parts.run("borders", || borders::check(context));
    parts.run("deliberate differences", || differ::deliberate::check_table(context));
    lint_sources(context, &mut parts);
    parts.run("Python tests", || lint::test_python_package(context));
    parts.run("tests without daemons", || {
        let mut command = runner::nextest(context, "check");
        runner::run(command.args(EVERYTHING), &context.target, Limits::of(test::TIME_LIMIT), &mut tally)
    });
    tally.finish(parts)
}

/// Runs the formatter's check and the linters of all languages.
pub fn lint_sources(context: &Context, parts: &mut Parts) {
    parts.run("format", || context::run(context.cargo().args(["fmt", "--all", "--check"])));
    parts.run("scripts", || lint::check(context));
    parts.run("clippy", || {
        let mut command = context.cargo();
        context::run(command.arg("clippy").args(EVERYTHING).args(context.locked()).args(["--", "--deny", "warnings"]))
    });
}
