//! `sstat`: shows the resources that the tasks of running steps are using.

use std::collections::BTreeMap;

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
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    out::{Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let options = match options::parse(args, &slurm::context(&utc)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] JOB[.STEP]", "JOB[.STEP]");
    }
    let mut out = Out::default();
    if options.list {
        out.text(&fields());
        return out.finish(0);
    }
    let mut listing = match Listing::new(&options) {
        Ok(listing) => listing,
        Err(message) => {
            complain(&format!("sstat: error: {message}"));
            return 1;
        }
    };
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("sstat: error: ", &error),
    };
    for selector in &options.jobs {
        let steps = match measure(&mut client, selector, &options) {
            Ok(steps) => steps,
            Err(error) => return slurm::failed("sstat: error: ", &error),
        };
        for step in &steps {
            listing.add(step);
        }
        out.text(&listing.take());
        out.flush();
    }
    // This prints the header if the loop has printed nothing.
    out.text(&listing.take());
    out.finish(0)
}

/// Returns the usage of the steps that `selector` names. As in Slurm, a problem with the job is printed and does not
/// stop the command.
fn measure(client: &mut BlockingClient, selector: &Selector, options: &Options) -> Result<Vec<Step>, CallError> {
    let reply = client.measure_jobs(&pb::MeasureJobsRequest { job: encode(&selector.reference()) })?;
    let job = selector.job;
    if !reply.refusal.is_empty() {
        match decode::<Refusal>(&reply.refusal) {
            Ok(Refusal::UnknownJob) => complain(&format!("sstat: error: couldn't get steps for job {job}")),
            Ok(refusal) => {
                complain(&format!("sstat: error: job {job}: {}", error::of(&refusal, error::Operation::Other)))
            }
            Err(error) => complain(&format!("sstat: error: cannot decode the controller's answer: {error}")),
        }
        return Ok(Vec::new());
    }
    for node in reply.jobs.iter().flat_map(|job| &job.nodes).filter(|node| node.silent) {
        complain(&format!(
            "sstat: error: node {} is not responding; the usage of job {job} there is left out",
            node.name
        ));
    }
    let is_anything_running = reply.jobs.iter().flat_map(|job| &job.nodes).any(|node| !node.steps.is_empty());
    let mut steps: Vec<Step> = Vec::new();
    for job in reply.jobs {
        let mut job_steps = merge_nodes(job);
        match &selector.step {
            Some(step) => job_steps.retain(|(number, _)| number.as_deref().unwrap_or("batch") == step),
            None if options.all_steps => {}
            // By default only the first numbered step is shown.
            None => {
                job_steps.retain(|(number, _)| number.is_some());
                job_steps.truncate(1);
            }
        }
        steps.extend(job_steps.into_iter().map(|(_, step)| step));
    }
    match &selector.step {
        Some(step) if steps.is_empty() => complain(&format!("sstat: error: StepId={job}.{step} not found running.")),
        None if !is_anything_running => {
            complain(&format!("sstat: error: No steps running for job {job}"));
        }
        _ => {}
    }
    Ok(steps)
}

/// Merges the nodes' measurements into one entry for each step, paired with the step's number. The batch script has no
/// number and comes first.
fn merge_nodes(job: pb::JobUse) -> Vec<(Option<String>, Step)> {
    let mut steps: BTreeMap<Option<u32>, Step> = BTreeMap::new();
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
                energy_j: task.energy_j,
            }));
            step.nodes.push((node.name.clone(), part.pids));
        }
    }
    let mut merged = Vec::new();
    for (number, mut step) in steps {
        let number = number.map(|number| number.to_string());
        step.id = format!("{}.{}", job.job_id, number.as_deref().unwrap_or("batch"));
        step.tasks.sort_by_key(|task| task.number);
        merged.push((number, step));
    }
    merged
}
