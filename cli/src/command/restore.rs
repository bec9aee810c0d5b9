//! `gpun restore`: a job goes back to a checkpoint.

use anyhow::Context;
use gpun_proto::core::command::Act;

use crate::{
    args::{Args, Opt, Usage},
    job::named::{act, named},
    out::Out,
};

/// Of `gpun restore`.
pub const RESTORE: Usage = Usage {
    command: "gpun restore",
    operands: "JOB",
    count: (1, 1),
    about: "Lets a job go on from a checkpoint. What it has done since is forgotten, and what it has added to open files is cut off.\n\
            If it has changed such a file in another way, it starts again from its beginning, and `gpun why` names the file.",
    options: &[Opt {
        name: "--at",
        value: Some("N"),
        help: "which, as `gpun checkpoints` counts them: 1, the last, or 2",
    }],
    examples: &[("gpun restore 7 --at 2", "before it went wrong")],
};

/// Lets a job go back.
///
/// # Errors
/// It has no such checkpoint, or is somebody else's.
pub fn restore(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(args)?;
    let at = args.get("--at").unwrap_or("1");
    let number: u32 =
        at.parse().ok().filter(|n| *n > 0).with_context(|| format!("`{at}` is no number of a checkpoint"))?;
    act(job, &Act::Restore { jobs, back: number - 1 })?;
    out.line(&format!(
        "Job {job} is sent back to checkpoint {number}. `gpun why {job}` says whether its files allowed that."
    ));
    Ok(0)
}
