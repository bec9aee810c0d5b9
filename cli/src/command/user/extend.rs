//! `gpun extend` raises the time limit of a job.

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
/// The job gets as much time as its partition and account allow without delaying a waiting job, a reservation or a
/// machine's owner. If that is less than you ask for, the job gets the shorter time, the reason is printed, and the
/// exit status is 1.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun extend 7 2h", "two more hours"),
]))]
pub(crate) struct Options {
    /// The job's number
    job: String,
    /// The time to add, such as 30m, 2h or 1d
    time: String,
}

/// Runs the command. The exit status is 1 if the job gets less time than was requested.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let requested_s = parse_time_with_unit(&args.time)
        .with_context(|| format!("`{}`: expected a number followed by s, m, h or d, such as 2h", args.time))?;
    let id = session::parse_job_name(&args.job)?;
    let Some(old_limit_s) = session::fetch_live_job(id)?.job.time_limit.seconds() else {
        out.line(&format!("Job {id} has no time limit."));
        return Ok(0);
    };
    let request = pb::ExtendRequest { job_id: id, limit_s: old_limit_s.saturating_add(requested_s) };
    let reply = controller::connect().inspect_err(controller::hint)?.extend(&request)?;
    if !reply.refusal.is_empty() {
        bail!("job {id}: {}", decode::<Refusal>(&reply.refusal)?);
    }

    // The controller may have granted less than was requested, so the new limit is read from the job.
    let view = session::fetch_live_job(id)?;
    let state = session::describe_state(&view);
    if reply.obstacle.is_empty() {
        out.line(&format!("Job {id} now {state}."));
        return Ok(0);
    }
    let new_limit_s = view.job.time_limit.seconds().unwrap_or(old_limit_s);
    let outcome = match new_limit_s.saturating_sub(old_limit_s) {
        0 => "gets no more time".to_owned(),
        granted_s => format!("gets only {} more", time::long(granted_s)),
    };
    let obstacle = why::obstacle(&decode(&reply.obstacle)?);
    out.line(&printable(&format!("Job {id} {outcome}, and {state}: {obstacle}.")));
    Ok(1)
}

/// Parses a time such as `2h` into seconds. A bare number is refused: it would mean seconds here, but minutes to a user
/// of Slurm.
fn parse_time_with_unit(text: &str) -> Option<u64> {
    if !text.ends_with(char::is_alphabetic) {
        return None;
    }
    time::span(&text.to_lowercase())
}
