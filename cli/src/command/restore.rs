//! `gpun restore`: a job goes back to a checkpoint.

use anyhow::Context;
use clap::Args;
use gpun_proto::core::command::Act;

use crate::{
    catalog::examples,
    job::named::{act, named},
    out::Out,
};

/// Continue a job from one of its checkpoints.
///
/// Its work since then is discarded, and what it has appended to open files is cut off. If it has changed such a file in
/// another way, it starts again from the beginning, and `gpun why` names the file.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun restore 7 --at 2", "go back to the older checkpoint"),
]))]
pub struct Options {
    /// The job's number
    job: String,
    /// Which checkpoint, as `gpun checkpoints` numbers them: 1 (the latest, default) or 2
    #[arg(long, value_name = "N")]
    at: Option<String>,
}

/// Lets a job go back.
///
/// # Errors
/// It has no such checkpoint, or is somebody else's.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(&args.job)?;
    let at = args.at.as_deref().unwrap_or("1");
    let number: u32 =
        at.parse().ok().filter(|n| *n > 0).with_context(|| format!("`{at}` is not the number of a checkpoint"))?;
    act(job, &Act::Restore { jobs, back: number - 1 })?;
    out.line(&format!(
        "Job {job} is sent back to checkpoint {number}. `gpun why {job}` says whether its files allowed that."
    ));
    Ok(0)
}
