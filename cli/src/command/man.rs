//! `gpun man` writes the manual pages into a folder.

use std::{fs, path::PathBuf};

use anyhow::Context;
use clap::Args;
use serde_json::json;

use crate::{catalog::examples, man, out::Out};

/// Write the manual pages, as DIR/man1/sbatch.1 and so on.
///
/// `gpun up` writes them to share/man in the cluster's folder, where man(1) finds them if the cluster's bin is on the
/// PATH.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun man /usr/local/share/man", "install the pages for all users"),
]))]
pub(crate) struct Options {
    /// The folder for the pages
    dir: String,
    /// Also update the list of Slurm's options in this document; for developers
    #[arg(long, value_name = "FILE")]
    options_list: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = PathBuf::from(&args.dir);
    let catalog = super::catalog();
    let files = man::write(&dir, &catalog)?;
    if let Some(document) = args.options_list.as_deref() {
        let text = fs::read_to_string(document).with_context(|| format!("cannot read {document}"))?;
        let text = man::support::replace_in(&text, &catalog).with_context(|| document.to_owned())?;
        fs::write(document, text).with_context(|| format!("cannot write {document}"))?;
    }
    if args.json {
        out.line(&json!({ "dir": dir, "files": files }).to_string());
    } else {
        out.line(&format!("{} pages written to {}", files.len(), dir.display()));
    }
    Ok(0)
}
