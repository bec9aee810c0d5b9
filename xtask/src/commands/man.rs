//! `cargo xtask man` generates the manual pages and the list of options from the option tables.

use anyhow::Result;
use clap::Args;

use super::setup;
use crate::context::{self, Context};
use crate::rocksdb::Archive;

#[derive(Args)]
pub struct Options {
    /// Only say whether the pages are what the tables say
    #[arg(long)]
    check: bool,
}

/// Selects the tests that compare the pages with the tables. `cargo xtask test` runs them too.
const TEST_FILTER: &str = "man::";

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::prepare(context, Archive::Quick)?;
    if options.check {
        let mut command = context.cargo();
        command.args(["test", "--package", "gpun-cli", "--lib"]).args(context.locked()).args(["--", TEST_FILTER]);
        return context::run(&mut command);
    }
    let mut command = context.cargo();
    command.args(["run", "--quiet", "--package", "gpun-cli", "--bin", "gpun"]).args(context.locked());
    command.args(["--", "man", "man", "--options-list", "docs/compatibility.md"]);
    context::run(&mut command)
}
