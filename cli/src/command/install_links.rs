//! `gpun install-links`: Slurm's names for this program.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::SLURM_NAMES;
use crate::{catalog::examples, machine::links::install, out::Out};

/// Make links with Slurm's command names (sbatch, squeue and so on) to this program.
///
/// A link named gpun is among them. If other users cannot reach this program, it is copied to DIR first. A file in DIR
/// that is not a link to gpun is left alone and reported.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun install-links /usr/local/bin", "put the commands on every user's PATH"),
]))]
pub struct Options {
    /// The folder for the links
    dir: String,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Makes the links.
///
/// # Errors
/// The folder can't be written, or a name is taken by something else.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = PathBuf::from(&args.dir);
    let made = install(&dir, &SLURM_NAMES)?;
    if args.json {
        out.line(&json!({ "dir": dir, "made": made, "names": SLURM_NAMES }).to_string());
    } else {
        out.line(&format!("{} of {} links made in {}", made.len(), SLURM_NAMES.len() + 1, dir.display()));
    }
    Ok(0)
}
