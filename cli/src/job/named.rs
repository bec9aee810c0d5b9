//! A job that a command names by its number.

use anyhow::{Context, bail};
use gpun_compat::text::array;
use gpun_proto::core::{
    JobId, Outcome, Shared,
    command::{Act, JobRef},
    job::{ArrayRole, Job},
};

use crate::controller;

pub(crate) fn named(text: &str) -> anyhow::Result<(u32, JobRef)> {
    let job: u32 = text.parse().with_context(|| format!("`{text}` is not the number of a job"))?;
    Ok((job, JobRef { job: JobId(job), tasks: None, component: None }))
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

/// A job as users write it: `17`, `17_3`, `17_[4-9]`.
pub fn shown_id(job: &Job) -> String {
    match &job.array {
        None => job.id.to_string(),
        Some(ArrayRole::Task { array, task }) => format!("{array}_{task}"),
        Some(ArrayRole::Waiting { tasks }) => {
            format!("{}_[{}]", job.id, array::show_short(tasks, array::DEFAULT_SHOWN_LEN))
        }
    }
}
