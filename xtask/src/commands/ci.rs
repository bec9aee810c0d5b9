//! `cargo xtask ci` checks for forbidden text, dependencies and licences.

use anyhow::Result;
use clap::Args;

use crate::context::Context;
use crate::parts::Parts;
use crate::{borders, deny, tidy};

#[derive(Args)]
pub struct Options {}

pub fn run(context: &Context, _options: &Options) -> Result<()> {
    let mut parts = Parts::default();
    run_static_checks(context, &mut parts);
    parts.finish()
}

/// Runs the checks that need not compile our code.
pub(crate) fn run_static_checks(context: &Context, parts: &mut Parts) {
    parts.run("tidy", || tidy::check(context));
    parts.run("borders", || borders::check(context));
    parts.run("licences and sources", || deny::check(context));
}
