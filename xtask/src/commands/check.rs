//! `cargo xtask check`: the quick part of `cargo xtask test`, for before each commit.

use anyhow::Result;
use clap::Args;

use super::build::EVERYTHING;
use super::{setup, test};
use crate::context::{self, Context};
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};
use crate::{borders, lint, tidy};

/// Nothing to choose.
#[derive(Args)]
pub struct Options {}

/// Runs the command. The manual pages are compared with their tables by tests of `gpun-cli`.
pub fn run(context: &mut Context, _options: &Options) -> Result<()> {
    setup::for_tests(context, Archive::Quick)?;
    let (mut parts, mut tally) = (Parts::default(), Tally::default());
    parts.run("tidy", || tidy::check(context));
    parts.run("borders", || borders::check(context));
    sources(context, &mut parts);
    parts.run("tests without daemons", || {
        let mut command = runner::nextest(context, "check");
        runner::run(command.args(EVERYTHING), &context.target, Limits::of(test::LIMIT), &mut tally)
    });
    tally.finish(parts)
}

/// The formatter and the linters of all languages.
pub fn sources(context: &Context, parts: &mut Parts) {
    parts.run("format", || context::run(context.cargo().args(["fmt", "--all", "--check"])));
    parts.run("scripts", || lint::check(context));
    parts.run("clippy", || {
        let mut command = context.cargo();
        context::run(command.arg("clippy").args(EVERYTHING).args(context.locked()).args(["--", "--deny", "warnings"]))
    });
}
