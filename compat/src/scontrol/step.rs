//! Steps that run, as `squeue --steps` and `scontrol show step` show them.

use std::fmt::Write as _;

use gpun_core::history::{Record, StepRecord};

use crate::{
    format::Shown,
    sacct::report::step_name,
    text::{hostlist, jobid::Selector, printable::printable, time, tres::Tres},
};

/// The steps of these records that have not ended and are meant; all if none is named. Each with its record and its id.
pub fn running<'a>(records: &'a [Record], named: &[Selector]) -> Vec<(&'a Record, &'a StepRecord, String)> {
    let steps = records.iter().flat_map(|record| record.steps.iter().map(move |step| (record, step)));
    let live = steps.filter(|(_, step)| step.ended.is_none());
    live.filter_map(|(record, step)| {
        let job = &record.view.job;
        let name = step_name(step.id);
        let is_meant = |one: &Selector| {
            let same = one.job == job.id.0 || Some(one.job) == job.array_id().map(|array| array.0);
            let task = one.tasks.as_ref().is_none_or(|tasks| job.array_task().is_some_and(|task| tasks.contains(task)));
            same && task && one.step.as_ref().is_none_or(|step| *step == name)
        };
        let id = match (job.array_id(), job.array_task()) {
            (Some(array), Some(task)) => format!("{array}_{task}.{name}"),
            _ => format!("{}.{name}", job.id),
        };
        (named.is_empty() || named.iter().any(is_meant)).then_some((record, step, id))
    })
    .collect()
}

/// The table of `squeue --steps`.
pub fn table(steps: &[(&Record, &StepRecord, String)], header: bool, shown: &Shown<'_>) -> String {
    let mut out = String::new();
    let mut line = |fields: [&str; 6]| {
        let [id, name, partition, user, used, nodes] = fields;
        let cut = |text: &str, width: usize| text.chars().take(width).collect::<String>();
        let (id, name, partition, user) = (cut(id, 15), cut(name, 8), cut(partition, 9), cut(user, 8));
        let _ = writeln!(out, "{id:>15} {name:>8} {partition:>9} {user:>8} {used:>9} {nodes}");
    };
    if header {
        line(["STEPID", "NAME", "PARTITION", "USER", "TIME", "NODELIST"]);
    }
    for (record, step, id) in steps {
        let job = &record.view.job;
        let partition = job.run.as_ref().map_or("", |run| run.partition.as_str());
        let used = time::short(shown.now().0.saturating_sub(step.started.0) / 1000);
        let nodes = hostlist::compress(step.nodes.iter().map(String::as_str));
        line([id, &printable(&step.name), partition, &job.owner.user, &used, &nodes]);
    }
    out
}

/// The block of `scontrol show step`.
pub fn block((record, step, id): &(&Record, &StepRecord, String), one_line: bool, shown: &Shown<'_>) -> String {
    let job = &record.view.job;
    let partition = job.run.as_ref().map_or("", |run| run.partition.as_str());
    let mut tres =
        Tres { cpus: step.cpus, memory_mib: step.memory.0, nodes: step.nodes.len() as u64, ..Tres::default() };
    step.gres.iter().for_each(|(name, count)| tres.add_gres(name, *count));
    let lines = [
        format!("StepId={id} UserId={} StartTime={} TimeLimit=UNLIMITED", job.owner.uid, shown.time(step.started)),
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
