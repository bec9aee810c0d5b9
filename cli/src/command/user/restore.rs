//! `gpun restore` sends a job back to one of its checkpoints.

use anyhow::bail;
use clap::Args;
use gpun_proto::core::{Outcome, Refusal, command::Act};

use crate::{
    catalog::examples,
    controller,
    job::{depot, named},
    out::Out,
};

/// Continue a job from one of its checkpoints.
///
/// The job's work since the checkpoint is discarded, and data that it has appended to open files is cut off. If it has
/// changed such a file in another way, it restarts from the beginning, and `gpun why` names the file.
///
/// With `--at 2`, the newer checkpoint is discarded once the job runs again. If the older one cannot be restored, the
/// job tries the newer one before it restarts, and `gpun why` says so.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun restore 7 --at 2", "go back to the older checkpoint"),
]))]
pub(crate) struct Options {
    /// The job's number
    job: String,
    /// Which checkpoint, as `gpun checkpoints` numbers them: 1 (the latest, default) or 2
    #[arg(long, value_name = "N")]
    at: Option<String>,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (id, reference) = named::resolve(&args.job)?;
    let text = args.at.as_deref().unwrap_or("1");
    let Ok(number @ 1..) = text.parse::<u32>() else { bail!("`{text}` is not a checkpoint number") };
    if number > 1 && depot::lacks_older_checkpoint(&*named::fetch_job(id, &reference)?) {
        bail!("job {id} has only its last checkpoint: the one before was removed to make room in the depot");
    }
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let outcome = controller::act(&mut client, &Act::Restore { jobs: reference, back: number - 1 })?;
    if let Outcome::Refused(refusal) = outcome {
        if matches!(refusal, Refusal::Invalid { .. }) {
            bail!("job {id}: {refusal}; `gpun checkpoints {id}` lists its checkpoints by number");
        }
        bail!("job {id}: {refusal}");
    }
    out.line(&format!(
        "Job {id} is going back to checkpoint {number}. `gpun why {id}` shows whether its files allowed that."
    ));
    if number > 1 {
        out.line("Its other checkpoint is kept as a fallback until the job runs again.");
    }
    Ok(0)
}
