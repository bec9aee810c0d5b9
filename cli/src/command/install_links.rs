//! `gpun install-links`: Slurm's names for this program.

use std::path::PathBuf;

use serde_json::json;

use super::SLURM_NAMES;
use crate::{
    args::{Args, Usage},
    machine::links::install,
    out::Out,
};

/// Of `gpun install-links`.
pub const USAGE: Usage = Usage {
    command: "gpun install-links",
    operands: "DIR",
    count: (1, 1),
    about: "Makes links with Slurm's command names (sbatch, squeue, ...) to this program in DIR.\n\
            gpun is among them. Where other users cannot reach this program, it is copied to DIR first.\n\
            A file in DIR that is no link to gpun is left alone, and said.",
    options: &[],
    examples: &[("gpun install-links /usr/local/bin", "every user has sbatch, squeue and the others on the PATH")],
};

/// Makes the links.
///
/// # Errors
/// The folder can't be written, or a name is taken by something else.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let dir = PathBuf::from(&args.operands[0]);
    let made = install(&dir)?;
    if args.has("--json") {
        out.line(&json!({ "dir": dir, "made": made, "names": SLURM_NAMES }).to_string());
    } else {
        out.line(&format!("{} of {} links made in {}", made.len(), SLURM_NAMES.len() + 1, dir.display()));
    }
    Ok(0)
}
