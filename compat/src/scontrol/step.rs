//! Which steps run, and how `scontrol show step` shows them.

use gpun_core::{
    TimeLimit,
    history::{Record, StepId, StepRecord},
    job::{ExitStatus, JobState, Usage},
};

use crate::{
    format::Shown,
    sacct::report::step_name,
    text::{hostlist, jobid::Selector, printable::printable, time::Limit, tres::Tres},
};

#[doc(hidden)]
pub use crate::former::step_table as table;

/// A step that runs, with its job's record and its id.
pub type Running<'a> = (&'a Record, &'a StepRecord, String);

/// Puts a running job's batch script before its other steps.
pub fn add_batch(record: &mut Record) {
    let job = &record.view.job;
    let run =
        job.run.as_ref().filter(|run| job.has_batch_script() && job.holds_resources() && run.script_end().is_none());
    let Some((run, alloc)) = run.and_then(|run| Some((run, run.allocs.first()?))) else { return };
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
    };
    record.steps.insert(0, batch);
}

/// A step's own time limit.
pub(crate) fn limit(step: &StepRecord) -> Limit {
    Limit::from(step.limit_s.map_or(TimeLimit::Infinite, TimeLimit::Seconds))
}

/// The steps of these records that have not ended and are meant; all if none is named.
pub fn running<'a>(records: &'a [Record], named: &[Selector]) -> Vec<Running<'a>> {
    let steps = records.iter().flat_map(|record| record.steps.iter().map(move |step| (record, step)));
    let live = steps.filter(|(_, step)| step.ended.is_none());
    live.filter_map(|(record, step)| {
        let job = &record.view.job;
        let name = step_name(step.id);
        let is_meant =
            |one: &Selector| one.reference().means(job) && one.step.as_ref().is_none_or(|step| *step == name);
        let id = match (job.array_id().zip(job.array_task()), job.het) {
            (Some((array, task)), _) => format!("{array}_{task}.{name}"),
            (_, Some(het)) => format!("{}+{}.{name}", het.leader, het.offset),
            _ => format!("{}.{name}", job.id),
        };
        (named.is_empty() || named.iter().any(is_meant)).then_some((record, step, id))
    })
    .collect()
}

/// The block of `scontrol show step`.
pub fn block((record, step, id): &Running<'_>, one_line: bool, shown: &Shown<'_>) -> String {
    let job = &record.view.job;
    let partition = job.run.as_ref().map_or("", |run| run.partition.as_str());
    let mut tres =
        Tres { cpus: step.cpus, memory_mib: step.memory.0, nodes: step.nodes.len() as u64, ..Tres::default() };
    step.gres.iter().for_each(|(name, count)| tres.add_gres(name, *count));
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
