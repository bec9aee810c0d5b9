//! `gpun extend`: more time for a job.

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::{
    text::{printable::printable, time},
    why,
};
use gpun_proto::{core::Refusal, decode, pb};

use crate::{catalog::examples, controller, job::session, out::Out};

/// Give one of your jobs more time.
///
/// It gets as much as its partition and account allow, and as delays no waiting job, no reservation and no machine's owner. If that
/// is less than you ask for, it gets that, you are told why, and the exit status is 1.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun extend 7 2h", "two hours more"),
]))]
pub struct Options {
    /// The job's number
    job: String,
    /// How much more, such as 30m, 2h or 1d
    time: String,
}

/// Asks, and says what came of it.
///
/// # Errors
/// The job has ended, or is somebody else's.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    // A bare number would be seconds here, and minutes to who knows Slurm.
    let more_s = time::span(&args.time.to_lowercase()).filter(|_| args.time.ends_with(char::is_alphabetic));
    let more_s =
        more_s.with_context(|| format!("`{}`: a time is a number with s, m, h or d, such as 2h", args.time))?;
    let id = session::number(&args.job)?;
    let Some(had_s) = session::look(id)?.job.time_limit.seconds() else {
        out.line(&format!("Job {id} has no time limit."));
        return Ok(0);
    };
    let request = pb::ExtendRequest { job_id: id, limit_s: had_s.saturating_add(more_s) };
    let reply = controller::connect().inspect_err(controller::hint)?.extend(&request)?;
    if !reply.refusal.is_empty() {
        bail!("job {id}: {}", decode::<Refusal>(&reply.refusal)?);
    }
    let view = session::look(id)?;
    let standing = session::standing(&view);
    if reply.obstacle.is_empty() {
        out.line(&format!("Job {id} now {standing}."));
        return Ok(0);
    }
    let got = match view.job.time_limit.seconds().unwrap_or(had_s).saturating_sub(had_s) {
        0 => "gets no more time".to_owned(),
        got_s => format!("gets only {} more", time::long(got_s)),
    };
    out.line(&printable(&format!("Job {id} {got}, and {standing}: {}.", why::obstacle(&decode(&reply.obstacle)?))));
    Ok(1)
}
