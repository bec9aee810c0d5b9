//! `sstat`: what the tasks of running steps use at this moment.

use gpun_compat::{
    names::error,
    sstat::{
        options::{self, COMMAND, Options},
        report::{Listing, Step, Task, fields},
    },
    text::jobid::Selector,
};
use gpun_proto::{
    core::Refusal,
    decode, encode, pb,
    quick::{CallError, Quick},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let asked = match options::parse(args, &slurm::context(&utc)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] JOB[.STEP]", "JOB[.STEP]");
    }
    let mut out = Out::default();
    if asked.list {
        out.text(&fields());
        return out.finish(0);
    }
    let mut listing = match Listing::new(&asked) {
        Ok(listing) => listing,
        Err(wrong) => {
            complain(&format!("sstat: error: {wrong}"));
            return 1;
        }
    };
    let mut quick = match controller::connect() {
        Ok(quick) => quick,
        Err(error) => return slurm::failed("sstat: error: ", &error),
    };
    for wanted in &asked.jobs {
        let steps = match measure(&mut quick, wanted, &asked) {
            Ok(steps) => steps,
            Err(error) => return slurm::failed("sstat: error: ", &error),
        };
        steps.iter().for_each(|step| listing.add(step));
        out.text(&listing.take());
        out.flush();
    }
    // The header, where no job was asked about with success.
    out.text(&listing.take());
    out.finish(0)
}

/// Asks about one job or step; what is wrong with it is said, and the next one follows, as with Slurm.
fn measure(quick: &mut Quick, wanted: &Selector, asked: &Options) -> Result<Vec<Step>, CallError> {
    let reply = quick.measure_jobs(&pb::MeasureJobsRequest { job: encode(&wanted.reference()) })?;
    let job = wanted.job;
    if !reply.refusal.is_empty() {
        match decode::<Refusal>(&reply.refusal) {
            Ok(Refusal::UnknownJob) => complain(&format!("sstat: error: couldn't get steps for job {job}")),
            Ok(refusal) => complain(&format!("sstat: error: job {job}: {}", error::of(&refusal, error::Doing::Other))),
            Err(error) => complain(&format!("sstat: error: the controller's answer can't be read: {error}")),
        }
        return Ok(Vec::new());
    }
    for node in reply.jobs.iter().flat_map(|job| &job.nodes).filter(|node| node.silent) {
        complain(&format!("sstat: error: node {} does not answer; what job {job} uses there is left out", node.name));
    }
    let mut steps: Vec<Step> = Vec::new();
    for job in reply.jobs {
        let mut of_job = steps_of(job);
        match &wanted.step {
            Some(step) => of_job.retain(|(number, _)| number.as_deref().unwrap_or("batch") == step),
            None if asked.all_steps => {}
            None => {
                of_job.retain(|(number, _)| number.is_some());
                of_job.truncate(1);
            }
        }
        steps.extend(of_job.into_iter().map(|(_, step)| step));
    }
    match &wanted.step {
        Some(step) if steps.is_empty() => complain(&format!("sstat: error: StepId={job}.{step} not found running.")),
        None if steps.is_empty() && asked.all_steps => {
            complain(&format!("sstat: error: No steps running for job {job}"));
        }
        _ => {}
    }
    Ok(steps)
}

/// The steps of a job over all its nodes, the batch script first.
fn steps_of(job: pb::JobUse) -> Vec<(Option<String>, Step)> {
    let mut steps: std::collections::BTreeMap<Option<u32>, Step> = std::collections::BTreeMap::new();
    for node in job.nodes {
        for part in node.steps {
            let step = steps.entry(part.step).or_default();
            step.tasks.extend(part.tasks.iter().map(|task| Task {
                number: task.task,
                node: node.name.clone(),
                resident: task.resident_bytes,
                peak: task.peak_bytes,
                virtual_size: task.virtual_bytes,
                cpu_ms: task.cpu_ms,
                pages: task.page_faults,
                read: task.read_bytes,
                written: task.written_bytes,
                cpu_khz: task.cpu_khz,
                gpu_bytes: task.gpu_bytes,
                gpu_percent: task.gpu_percent,
            }));
            step.nodes.push((node.name.clone(), part.pids));
        }
    }
    let named = steps.into_iter().map(|(number, mut step)| {
        let name = number.map(|number| number.to_string());
        step.id = format!("{}.{}", job.job_id, name.as_deref().unwrap_or("batch"));
        step.tasks.sort_by_key(|task| task.number);
        (name, step)
    });
    named.collect()
}
