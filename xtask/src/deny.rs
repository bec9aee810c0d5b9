//! Runs `cargo deny`, which checks licences, bans, sources and advisories by the rules in `deny.toml`.
//!
//! The pinned version of the tool is built once into the cache. It is not optimised, because it runs for only a second
//! and such a build takes less than a minute on two cores.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use crate::context::Context;

const VERSION: &str = "0.20.2";

/// Checks licences, bans and sources. Also checks advisories if their database can be fetched, and prints a prominent
/// notice otherwise.
pub fn check(context: &Context) -> Result<()> {
    let tool = install(context)?;
    shell::run(deny_command(context, &tool).args(["check", "licenses", "bans", "sources"]))?;
    let fetched = deny_command(context, &tool)
        .args(["--log-level", "off", "fetch", "db"])
        .output()
        .context("cannot start cargo-deny")?;
    if fetched.status.success() {
        return shell::run(deny_command(context, &tool).args(["check", "--disable-fetch", "advisories"]));
    }
    println!("****************************************************************************");
    println!("* ADVISORIES WERE NOT CHECKED: their database cannot be reached from here. *");
    println!("* Run `cargo xtask ci` where it can before a release.                      *");
    println!("****************************************************************************");
    Ok(())
}

fn deny_command(context: &Context, tool: &Path) -> Command {
    let mut command = Command::new(tool);
    command.current_dir(&context.root);
    command
}

/// Returns the path of `cargo-deny`, building it first if the cache lacks it.
fn install(context: &Context) -> Result<PathBuf> {
    let root = context.cache.join(format!("cargo-deny-{VERSION}"));
    let tool = root.join("bin/cargo-deny");
    if tool.is_file() {
        return Ok(tool);
    }
    println!("deny: building cargo-deny {VERSION} once into {}", context.cache.display());
    let build = context.cache.join(format!("cargo-deny-{VERSION}.build"));
    let mut command = context.cargo();
    // Build outside the clone, whose pinned toolchain and configuration must not apply to the tool.
    command.current_dir("/").env("CARGO_TARGET_DIR", &build);
    command
        .args(["install", "--quiet", "--locked", "--debug", "cargo-deny", "--version", VERSION, "--root"])
        .arg(&root);
    shell::run(&mut command)?;
    fs::remove_dir_all(&build).with_context(|| format!("cannot remove {}", build.display()))?;
    Ok(tool)
}
