//! Selects the running steps of jobs, and formats them for `scontrol show step`.

use gpun_core::{
    TimeLimit,
    history::{AttemptRecord, StepId, StepRecord},
    job::{ExitStatus, Job, JobState, Usage},
};

use crate::{
    format::FormatContext,
    sacct::report::step_name,
    text::{hostlist, jobid::Selector, printable::printable, time::Limit, tres::Tres},
};

/// A running step: the record of its job, the step, and its full id such as `17.0`.
pub type RunningStep<'a> = (&'a AttemptRecord, &'a StepRecord, String);

/// Inserts a step for the batch script before the job's other steps, if the script is running.
///
/// Slurm lists the script as the step `batch`, but gpunion keeps no step record for it.
pub fn add_batch(record: &mut AttemptRecord) {
    let job = &record.view.job;
    if !job.has_batch_script() || !job.holds_resources() {
        return;
    }
    let Some(run) = &job.run else { return };
    if run.script_end().is_some() {
        return;
    }
    let Some(alloc) = run.allocs.first() else { return };
    let batch = StepRecord {
        id: StepId::Batch,
        name: "batch".to_owned(),
        state: JobState::Running,
        exit: ExitStatus::default(),
        started: run.launched.unwrap_or(run.placed),
        ended: None,
        nodes: record.view.nodes.iter().take(1).cloned().collect(),
        cpus: alloc.cpus.len(),
        tasks: 1,
        memory: alloc.memory,
        gres: alloc.gres.iter().map(|gres| (gres.name.clone(), gres.indexes.len())).collect(),
        usage: Usage::default(),
        submit_line: None,
        cancelled_by: None,
        limit_s: None,
        task_usage: None,
        layout: None,
        gres_per_node: Vec::new(),
    };
    record.steps.insert(0, batch);
}

/// Returns the step's own time limit, regardless of the job's.
pub(crate) fn limit(step: &StepRecord) -> Limit {
    Limit::from(step.limit_s.map_or(TimeLimit::Infinite, TimeLimit::Seconds))
}

/// Returns the steps that have not ended and match one of the selectors in `named`. An empty `named` matches all.
pub fn running<'a>(records: &'a [AttemptRecord], named: &[Selector]) -> Vec<RunningStep<'a>> {
    let mut found = Vec::new();
    for record in records {
        let job = &record.view.job;
        for step in record.steps.iter().filter(|step| step.ended.is_none()) {
            let name = step_name(step.id);
            if named.is_empty() || named.iter().any(|selector| selects(selector, job, &name)) {
                found.push((record, step, full_step_id(job, &name)));
            }
        }
    }
    found
}

fn selects(selector: &Selector, job: &Job, step_name: &str) -> bool {
    selector.reference().means(job) && selector.step.as_deref().is_none_or(|step| step == step_name)
}

/// Returns `17.0`, or `17_3.0` for an array task, or `17+1.0` for a component of a heterogeneous job.
fn full_step_id(job: &Job, step_name: &str) -> String {
    if let (Some(array), Some(task)) = (job.array_id(), job.array_task()) {
        format!("{array}_{task}.{step_name}")
    } else if let Some(het) = job.het {
        format!("{}+{}.{step_name}", het.leader, het.offset)
    } else {
        format!("{}.{step_name}", job.id)
    }
}

/// Formats a step for `scontrol show step`, as a block or as one line.
pub fn block((record, step, id): &RunningStep<'_>, one_line: bool, shown: &FormatContext<'_>) -> String {
    let job = &record.view.job;
    let partition = job.run.as_ref().map_or("", |run| run.partition.as_str());
    let mut tres =
        Tres { cpus: step.cpus, memory_mib: step.memory.0, nodes: step.nodes.len() as u64, ..Tres::default() };
    for (name, count) in &step.gres {
        tres.add_gres(name, *count);
    }
    let lines = [
        format!(
            "StepId={id} UserId={} StartTime={} TimeLimit={}",
            job.owner.uid,
            shown.time(step.started),
            limit(step).long()
        ),
        format!(
            "State=RUNNING Partition={partition} NodeList={}",
            hostlist::compress(step.nodes.iter().map(String::as_str))
        ),
        format!(
            "Nodes={} CPUs={} Tasks={} Name={} Network=(null)",
            step.nodes.len(),
            step.cpus,
            step.tasks,
            printable(&step.name)
        ),
        format!("TRES={}", tres.show()),
        "ResvPorts=(null)".to_owned(),
        "CPUFreqReq=Default Dist=Block".to_owned(),
    ];
    if one_line { format!("{}\n", lines.join(" ")) } else { format!("{}\n\n", lines.join("\n   ")) }
}
