//! `gpun man`: the manual pages.

use std::{fs, path::PathBuf};

use anyhow::Context;
use serde_json::json;

use crate::{
    args::{Args, Opt, Usage},
    man::{self, write},
    out::Out,
};

#[doc(hidden)]
pub use crate::former::command::man::*;

/// Of `gpun man`.
pub const USAGE: Usage = Usage {
    command: "gpun man",
    operands: "DIR",
    count: (1, 1),
    about: "Writes the manual pages of every command and file below DIR, as DIR/man1/sbatch.1 and so on.\n\
            `gpun up` does it for DIR/share/man of the cluster's folder, which man(1) finds by itself where DIR/bin is on the\n\
            PATH.",
    options: &[Opt {
        name: "--options-list",
        value: Some("FILE"),
        help: "renew the list of Slurm's options in this document too (for developers)",
    }],
    examples: &[("gpun man /usr/local/share/man", "every user has `man sbatch`")],
};

/// Writes the pages.
///
/// # Errors
/// A file can't be written.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let dir = PathBuf::from(&args.operands[0]);
    let files = write(&dir)?;
    if let Some(document) = args.get("--options-list") {
        let text = fs::read_to_string(document).with_context(|| format!("cannot read {document}"))?;
        let text = man::support::replace_in(&text).with_context(|| document.to_owned())?;
        fs::write(document, text).with_context(|| format!("cannot write {document}"))?;
    }
    if args.has("--json") {
        out.line(&json!({ "dir": dir, "files": files }).to_string());
    } else {
        out.line(&format!("{} pages written to {}", files.len(), dir.display()));
    }
    Ok(0)
}
