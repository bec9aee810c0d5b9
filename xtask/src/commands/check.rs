//! `cargo xtask check` runs the quick part of `cargo xtask test`. Run it before each commit.

use std::path::Path;

use anyhow::{Result, bail};
use clap::Args;
use gpun_testkit::shell;

use super::build::EVERYTHING;
use super::{setup, test};
use crate::context::Context;
use crate::metadata::Metadata;
use crate::parts::Parts;
use crate::rocksdb::Archive;
use crate::runner::{self, Limits, Tally};
use crate::{borders, lint, tidy};

#[derive(Args)]
pub struct Options {
    /// Check only this crate, and install only what it needs: a name such as gpun-compat, or a folder such as compat
    package: Option<String>,
}

/// Runs the checks. The manual pages need no part of their own: tests of `gpun-cli` compare them with their tables.
pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    if let Some(wanted) = &options.package {
        let package = find_package(&Metadata::load(context)?.members(), &context.root, wanted)?;
        return check_package(context, &package);
    }
    setup::for_tests(context, Archive::Quick)?;
    let mut parts = Parts::default();
    let mut tally = Tally::default();
    parts.run("tidy", || tidy::check(context));
    parts.run("borders", || borders::check(context));
    lint_sources(context, &mut parts);
    parts.run("Python tests", || lint::test_python_package(context));
    parts.run("tests without daemons", || {
        let mut command = runner::nextest(context, "check");
        runner::run(command.args(EVERYTHING), &context.target, Limits::of(test::TIME_LIMIT), &mut tally)
    });
    tally.finish(parts)
}

/// Runs the formatter's check and the linters of all languages.
pub(crate) fn lint_sources(context: &Context, parts: &mut Parts) {
    parts.run("format", || shell::run(context.cargo().args(["fmt", "--all", "--check"])));
    parts.run("scripts", || lint::check(context));
    parts.run("clippy", || clippy(context, EVERYTHING));
}

fn clippy(context: &Context, selection: &[&str]) -> Result<()> {
    shell::run(context.cargo().arg("clippy").args(selection).args(context.locked()).args(["--", "--deny", "warnings"]))
}

/// Returns the name of the member that has this name or this folder. `members` are names and manifests.
fn find_package(members: &[(String, String)], root: &Path, wanted: &str) -> Result<String> {
    let in_folder = root.join(wanted).join("Cargo.toml");
    let Some((name, _)) = members.iter().find(|(name, manifest)| name == wanted || Path::new(manifest) == in_folder)
    else {
        let names: Vec<&str> = members.iter().map(|(name, _)| name.as_str()).collect();
        bail!("there is no crate {wanted}; name a crate's folder, or one of {}", names.join(", "));
    };
    Ok(name.clone())
}

/// The tests come first, because their result is what a change waits for.
fn check_package(context: &mut Context, package: &str) -> Result<()> {
    let dependencies = borders::list_dependencies(context, package, &["--edges", "dev"])?;
    if dependencies.contains("librocksdb-sys") {
        setup::only_rocksdb(context)?;
    }
    // Tests that make system calls need a process each, which only nextest gives them.
    let mut tests = if dependencies.contains("nix") || dependencies.contains("tokio") {
        runner::prepare(context)?;
        runner::nextest(context, "check")
    } else {
        let mut cargo = context.cargo();
        cargo.args(["test", "--quiet", "--no-fail-fast"]).args(context.locked());
        cargo
    };
    let selection = ["--package", package, "--all-targets"];
    let mut parts = Parts::default();
    let mut tally = Tally::default();
    parts.run("tests without daemons", || {
        runner::run(tests.args(selection), &context.target, Limits::of(test::TIME_LIMIT), &mut tally)
    });
    parts.run("format", || shell::run(context.cargo().args(["fmt", "--package", package, "--check"])));
    parts.run("clippy", || clippy(context, &selection));
    parts.run("tidy", || tidy::check(context));
    tally.finish(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_is_found_by_its_name_or_its_folder() {
        let members = [("gpun-compat".to_owned(), "/clone/compat/Cargo.toml".to_owned())];
        let find = |wanted| find_package(&members, Path::new("/clone"), wanted);
        for wanted in ["gpun-compat", "compat", "./compat/"] {
            assert_eq!(find(wanted).unwrap(), "gpun-compat");
        }
        assert!(find("compact").unwrap_err().to_string().ends_with("one of gpun-compat"));
    }
}
