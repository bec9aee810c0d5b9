//! Builds the pinned version of a tool once into the cache. It is not optimised, because it runs for only seconds, and
//! such a build takes about a minute on two cores.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use gpun_testkit::shell;

use crate::context::Context;

/// Returns the path of the program of the crate `name`. `options` are for `cargo install`.
pub(crate) fn install(context: &Context, name: &str, version: &str, options: &[&str]) -> Result<PathBuf> {
    let root = context.cache.join(format!("{name}-{version}"));
    let tool = root.join("bin").join(name);
    if tool.is_file() {
        return Ok(tool);
    }
    eprintln!("setup: building {name} {version} once into {}", context.cache.display());
    let build = root.with_added_extension("build");
    let mut command = context.cargo();
    // Build outside the clone, whose pinned toolchain and configuration must not apply to the tool.
    command.current_dir("/").env("CARGO_TARGET_DIR", &build).env("CARGO_PROFILE_DEV_DEBUG", "false");
    command.args(["install", "--quiet", "--locked", "--debug", name, "--version", version, "--root"]).arg(&root);
    shell::run(command.args(options))?;
    fs::remove_dir_all(&build).with_context(|| format!("cannot remove {}", build.display()))?;
    Ok(tool)
}
