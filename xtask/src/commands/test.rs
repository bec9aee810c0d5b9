//! `cargo xtask test` runs every check, and every test but those named `soak_only`.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;

use super::build::EVERYTHING;
use super::{book, build, check, ci, demo, setup};
use crate::context::Context;
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};
use crate::{clients, lint};

/// The time limit for all tests together, which only ends a hang.
pub(crate) const TIME_LIMIT: Duration = Duration::from_hours(2);

/// In CI the tests end this long after the run has begun. CI itself ends it after 90 minutes, without the times.
const CI_TIME_LIMIT: Duration = Duration::from_mins(85);

#[derive(Args)]
pub struct Options {}

/// Runs every part even if an earlier one failed, so that one run reports everything that needs fixing.
pub fn run(context: &mut Context, _options: &Options) -> Result<()> {
    let started = Instant::now();
    let mut parts = Parts::default();
    if !parts.run("setup", || set_up(context)) {
        return parts.finish();
    }
    let context = &*context;
    check::lint_sources(context, &mut parts);
    parts.run("Python tests", || lint::test_python_package(context));
    ci::run_static_checks(context, &mut parts);
    parts.run("book", || book::run(context));
    let mut tally = Tally::default();
    let mut run_tests = |command: &mut Command| {
        let limit = if context.ci { CI_TIME_LIMIT.saturating_sub(started.elapsed()) } else { TIME_LIMIT };
        runner::run(command, &context.target, Limits::of(limit), &mut tally)
    };
    if parts.run("build", || build::everything(context, "dev")) {
        parts.run("demo", || demo::test(context));
        parts.run("tests", || run_tests(runner::nextest(context, "default").args(EVERYTHING)));
        // nextest cannot run doc tests.
        parts.run("doc tests", || {
            // rustdoc would compile each library only to find nothing.
            if !crate::tidy::read(context)?.iter().any(|(path, text)| path.ends_with(".rs") && has_doc_test(text)) {
                return Ok(());
            }
            let mut command = context.cargo();
            command.args(["test", "--no-fail-fast", "--workspace", "--doc"]).args(context.locked());
            run_tests(&mut command)
        });
    } else {
        parts.not_run("tests", "the build failed");
    }
    tally.finish(parts)
}

fn set_up(context: &mut Context) -> Result<()> {
    setup::for_tests(context, Archive::Quick)?;
    clients::prepare(context)
}

/// Returns true if a doc comment has a fenced block other than one of `text`.
fn has_doc_test(source: &str) -> bool {
    let comments = source.lines().filter_map(|line| line.trim_start().strip_prefix("//")?.strip_prefix(['/', '!']));
    // Every second fence closes a block.
    comments.filter_map(|comment| comment.trim().strip_prefix("```")).step_by(2).any(|language| language != "text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_of_code_is_a_doc_test() {
        let block = |language: &str| format!("/// ```{language}\n/// a\n/// ```\n");
        assert!(!has_doc_test(&block("text").repeat(2)));
        assert!(has_doc_test(&(block("text") + &block(""))) && has_doc_test(&block("no_run")));
    }
}
