//! `gpun workspace`: what `sbatch --workspace=sync` would send, and a job's files before they come by themselves.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use gpun_compat::text::printable::printable;
use gpun_depot::{client::Depot, list, porter, size, walk};
use gpun_proto::pb::{DepotDue, file_entry::Kind};

use crate::{
    catalog::examples,
    job::depot::{self, with_depot},
    out::Out,
};

/// Show what a job with --workspace=sync would get of a folder, or fetch its files.
///
/// `show [FOLDER]` lists what would travel. A file `.gpunignore`, else `.gitignore`, names what stays; so do .git, .ssh,
/// .env, virtual environments and slurm-*.out. `pull JOB` brings a job's new and changed files into its folder now: of one
/// that runs, or one whose files wait in the depot. A file that you have changed stays, and the job's becomes NAME.job-JOB.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun workspace show", "what would go of this folder"),
    ("gpun workspace pull 17", "the files of job 17 as they are now"),
]))]
pub struct Options {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List what would travel of a folder
    Show {
        /// Which (default: this one)
        folder: Option<PathBuf>,
    },
    /// Bring a job's files into its folder now
    Pull {
        /// The job's number, as `squeue -o %A` shows it
        job: String,
    },
}

/// Shows or pulls.
///
/// # Errors
/// The folder is over the limits, or the job's files cannot be fetched.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        Verb::Show { folder } => {
            let folder = std::path::absolute(folder.as_deref().unwrap_or(".".as_ref()))?;
            let found = depot::look(&folder)?;
            for entry in found.entries.iter().filter(|entry| entry.kind() != Kind::Folder) {
                let what = if entry.kind() == Kind::Link { "link".to_owned() } else { size(entry.size) };
                out.line(&printable(&format!("{what:>10}  {}", list::path(entry).display())));
            }
            out.line(&format!("{} in {} files", size(list::bytes(&found)), list::files(&found).count()));
            walk::check_size(&folder, &found, &with_depot(Depot::terms)?)?;
        }
        Verb::Pull { job } => {
            let pull = job.parse().ok().filter(|id| *id > 0);
            let pull = pull.with_context(|| {
                format!("`{job}` is not a job's number: `squeue -o %A` shows that of an array's task")
            })?;
            let notes = with_depot(|_| porter::work(&depot::socket(), &DepotDue { node: String::new(), pull }))?;
            notes.iter().for_each(|note| out.line(&printable(note)));
            out.line(&format!("The files of job {pull} are in its folder."));
        }
    }
    Ok(0)
}
