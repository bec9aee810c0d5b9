//! `gpun checkpoint`: saves a running job.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::core::{
    command::Act,
    job::{Job, JobState},
};

use crate::{
    catalog::examples,
    job::named::{act, look, named},
    out::Out,
};

/// Save a running job.
///
/// The job pauses for a moment and then continues. If its node is lost, it continues from this checkpoint. `#GPUN
/// --checkpoint=every=30m` in the script does the same at intervals.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun checkpoint --wait 7", "before the power is switched off"),
]))]
pub struct Options {
    /// The job's number
    job: String,
    /// Wait until the job is saved; if it cannot be, say why and fail
    #[arg(long)]
    wait: bool,
}

/// How long `--wait` waits, and between two looks.
const SAVE_WAIT: Duration = Duration::from_secs(900);
const PAUSE: Duration = Duration::from_millis(100);

/// Saves a job.
///
/// # Errors
/// The job does not run, or is somebody else's.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(&args.job)?;
    let before = args.wait.then(|| look(job, &jobs)).transpose()?;
    act(job, &Act::Save(jobs.clone()))?;
    let Some(before) = before else {
        out.line(&format!("A checkpoint of job {job} is asked for. If it cannot be taken, `gpun why {job}` says why."));
        return Ok(0);
    };
    let begun = Instant::now();
    loop {
        let now = look(job, &jobs)?;
        // By its time: listings hide a checkpoint's manifest.
        let taken = |job: &Job| job.checkpoint.as_ref().map(|saved| saved.at);
        if taken(&now).is_some() && taken(&now) != taken(&before) {
            out.line(&format!("Job {job} is saved."));
            return Ok(0);
        }
        let why = match &now.unsaved {
            Some(why) => why,
            None if now.spec.checkpoint.is_some_and(|wanted| wanted.by_itself) => "checkpoints are turned off for it",
            None if now.state != JobState::Running || now.attempt != before.attempt => "it does not run any more",
            None if begun.elapsed() > SAVE_WAIT => {
                "its node has not answered; `gpun checkpoints` shows if it still does"
            }
            None => {
                thread::sleep(PAUSE);
                continue;
            }
        };
        bail!("job {job} was not saved: {}", printable(why));
    }
}
