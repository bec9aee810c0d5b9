//! A single job that a command names: `17`, a task of an array such as `17_3`, or a component such as `17+1`.

use anyhow::{Context, anyhow, bail};
use gpun_compat::{
    names::error::{self, Doing},
    text::jobid,
};
use gpun_proto::core::{
    Outcome, Refusal, Shared,
    command::{Act, JobRef},
    job::Job,
};

use crate::controller;

/// The job's own number, and the reference for acts.
pub(crate) fn named(text: &str) -> anyhow::Result<(u32, JobRef)> {
    let named = jobid::parse_one(text).filter(|named| named.step.is_none());
    let named = named.with_context(|| format!("`{text}` is not the id of a job, such as 17 or 17_3"))?;
    let job = named.part().as_ref().map_or(Ok(named.job), number).map_err(|words| anyhow!("job {text}: {words}"))?;
    Ok((job, named.reference()))
}

/// Asks for the number of the record that a reference means.
///
/// # Errors
/// Why there is none, in Slurm's words.
pub(crate) fn number(part: &JobRef) -> Result<u32, String> {
    let asked = controller::request_jobs([part]);
    let found = controller::connect().and_then(|mut quick| controller::list_jobs(&mut quick, &asked));
    let found = found.map_err(|error| controller::words(&error))?;
    found.jobs.first().map(|view| view.job.id.0).ok_or_else(|| error::of(&Refusal::UnknownJob, Doing::Other))
}

pub(crate) fn act(job: u32, act: &Act) -> anyhow::Result<()> {
    let mut quick = controller::connect().inspect_err(controller::hint)?;
    match controller::act(&mut quick, act)? {
        Outcome::Refused(refusal) => bail!("job {job}: {refusal}"),
        _ => Ok(()),
    }
}

pub(crate) fn look(job: u32, jobs: &JobRef) -> anyhow::Result<Shared<Job>> {
    let mut quick = controller::connect().inspect_err(controller::hint)?;
    let found = controller::list_jobs(&mut quick, &controller::request_jobs([jobs]))?;
    Ok(found.jobs.into_iter().next().with_context(|| format!("there is no job {job}"))?.job)
}
