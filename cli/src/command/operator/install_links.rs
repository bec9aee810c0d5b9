//! `gpun install-links` creates links to this program under the names of Slurm's commands.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::command::SLURM_NAMES;
use crate::{catalog::examples, machine::links::install, out::Out};

/// Make links with Slurm's command names (sbatch, squeue and so on) to this program.
///
/// A link named gpun is among them. If other users cannot reach this program, it is copied to DIR first. A file in DIR
/// that is not a link to gpun is left alone and reported.
///
/// On a machine that also has Slurm's package, links in /usr/local/bin switch its users to gpunion's commands.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun install-links /usr/local/bin", "put the commands on every user's PATH"),
]))]
pub(crate) struct Options {
    /// The folder for the links
    dir: String,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = PathBuf::from(&args.dir);
    let created = install(&dir, &SLURM_NAMES)?;
    if args.json {
        out.line(&json!({ "dir": dir, "made": created, "names": SLURM_NAMES }).to_string());
    } else {
        // The total includes the link named `gpun`.
        let total = SLURM_NAMES.len() + 1;
        out.line(&format!("{} of {total} links created in {}", created.len(), dir.display()));
    }
    Ok(0)
}
