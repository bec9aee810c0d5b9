//! `cargo xtask test`: every check and every test.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use clap::Args;

use super::build::EVERYTHING;
use super::{build, check, ci, setup};
use crate::clients;
use crate::context::Context;
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};

/// Longest time for all tests together; then the run is ended and fails, rather than hang.
pub const LIMIT: Duration = Duration::from_secs(60 * 60);

/// Nothing to choose.
#[derive(Args)]
pub struct Options {}

/// Runs the command: every part, even when one before it failed, so that one run tells all there is to mend.
pub fn run(context: &mut Context, _options: &Options) -> Result<()> {
    let mut parts = Parts::default();
    if !parts.run("setup", || setup::for_tests(context, Archive::Quick).and_then(|()| clients::prepare(context))) {
        return parts.finish();
    }
    let context = &*context;
    check::sources(context, &mut parts);
    ci::checks(context, &mut parts);
    let mut tally = Tally::default();
    if parts.run("build", || build::everything(context, "dev")) {
        let mut tests = |command: &mut Command| runner::run(command, &context.target, Limits::of(LIMIT), &mut tally);
        parts.run("tests", || tests(runner::nextest(context, "default").args(EVERYTHING)));
        let doc = ["test", "--no-fail-fast", "--workspace", "--doc"];
        parts.run("doc tests", || tests(context.cargo().args(doc).args(context.locked())));
        parts.run("no ignored tests", || tally.none_ignored());
    } else {
        parts.not_run("tests", "the build failed");
    }
    tally.finish(parts)
}
