//! Provides axe-core, with which the end-to-end tests check that the dashboard is accessible.

use std::fs;

use anyhow::{Context as _, Result};

use crate::context::Context;
use crate::lint;

/// Installs axe-core, and copies it into the target folder, which the tests' sandbox never hides.
/// `e2e/src/browser/audit.rs` has the same path.
pub(crate) fn prepare(context: &Context) -> Result<()> {
    let source = lint::install_dashboard_tools(context)?.with_file_name("axe-core/axe.min.js");
    fs::create_dir_all(&context.target)?;
    fs::copy(&source, context.target.join("axe.min.js"))
        .with_context(|| format!("cannot copy {}", source.display()))?;
    Ok(())
}
