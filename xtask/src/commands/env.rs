//! `cargo xtask env` prints the environment for cargo calls that are made by hand or by an editor.

use anyhow::Result;
use clap::Args;

use super::setup;
use crate::context::Context;
use crate::rocksdb::Archive;

#[derive(Args)]
pub struct Options {
    /// For builds whose speed counts: releases and benches
    #[arg(long)]
    release: bool,
}

/// Prints `export` lines. Nothing else may go to standard output, because a shell evaluates it.
pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    setup::prepare(context, Archive::of(options.release))?;
    for (name, value) in variables(context) {
        println!("export {name}={}", shell_quote(&value));
    }
    Ok(())
}

fn variables(context: &Context) -> Vec<(&'static str, String)> {
    let mut variables = vec![("CARGO_TARGET_DIR", context.target.display().to_string())];
    if let Some(folder) = &context.rocksdb {
        variables.push(("ROCKSDB_LIB_DIR", folder.display().to_string()));
        variables.push(("ROCKSDB_STATIC", "1".to_owned()));
    }
    variables
}

/// Returns `value` in single quotes, escaped for a shell.
fn shell_quote(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_folder_survives_the_shell() {
        for name in ["/a b", "/it's", "/$HOME/`x`"] {
            let script = format!("printf %s {}", shell_quote(name));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), name);
        }
    }
}
