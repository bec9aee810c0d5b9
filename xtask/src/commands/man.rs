//! `cargo xtask man` generates the manual pages and the list of options from the option tables.

use anyhow::Result;
use clap::Args;
use gpun_testkit::shell;

use crate::context::Context;

#[derive(Args)]
pub struct Options {
    /// Only say whether the pages are what the tables say
    #[arg(long)]
    check: bool,
}

/// Selects the tests that compare the pages with the tables. `cargo xtask test` runs them too.
const TEST_FILTER: &str = "man::";

pub fn run(context: &Context, options: &Options) -> Result<()> {
    if options.check {
        let mut command = context.cargo();
        command.args(["test", "--package", "gpun-cli", "--lib"]).args(context.locked()).args(["--", TEST_FILTER]);
        return shell::run(&mut command);
    }
    let mut command = context.cargo();
    command.args(["run", "--quiet", "--package", "gpun-cli", "--bin", "gpun"]).args(context.locked());
    command.args(["--", "man", "man", "--options-list", "docs/users/options.md"]);
    shell::run(&mut command)
}
