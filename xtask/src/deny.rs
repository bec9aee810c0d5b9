//! Runs `cargo deny`, which checks licences, bans, sources and advisories by the rules in `deny.toml`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use crate::context::Context;
use crate::tool;

const VERSION: &str = "0.22.3";

/// Checks licences, bans and sources. Also checks advisories if their database can be fetched, and prints a prominent
/// notice otherwise.
pub(crate) fn check(context: &Context) -> Result<()> {
    let tool = tool::install(context, "cargo-deny", VERSION, &[])?;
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
