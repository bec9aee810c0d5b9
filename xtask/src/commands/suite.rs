//! `cargo xtask survive` and `differ` are in the crate `xtask-suites`, which is compiled only when one is called.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

use anyhow::{Context as _, Result};
use clap::Args;
use gpun_testkit::shell;

use crate::context::Context;

const PACKAGE: &str = "xtask-suites";

#[derive(Args)]
pub struct Options {
    #[arg(allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

pub fn run(context: &Context, suite: &str, options: &Options) -> Result<()> {
    shell::run(context.cargo().args(["build", "--profile", "quick", "--package", PACKAGE]).args(context.locked()))?;
    let error = shell::command(context.binaries("quick").join(PACKAGE)).arg(suite).args(&options.arguments).exec();
    Err(error).with_context(|| format!("cannot start {PACKAGE}"))
}
