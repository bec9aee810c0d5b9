//! `sacct --json`: records as Slurm's data parser v0.0.42 writes them.

use gpun_core::{
    TimeMs,
    history::AttemptRecord,
    job::{ArrayRole, Hold},
    spec::MemoryRequest,
    task_usage::{Extreme, Metric},
};
use serde_json::{Value, json};

use super::{
    report::{LinePart, SacctLine, as_requested, lines_of},
    usage::StepUsage,
};
use crate::{
    format::{
        FormatContext,
        job::{JobRow, qos},
        json::{Meta, Syntax, association_id, exit_value, limit, merge, number, time},
    },
    text::{array, hostlist, license, tres::Tres},
};

/// A document of `sacct --json` or `--yaml` that is being built.
#[derive(Debug, Default)]
pub struct Document {
    jobs: Vec<Value>,
}

impl Document {
    /// Adds the job of a record, with its steps.
    pub fn add(&mut self, record: &AttemptRecord, shown: &FormatContext<'_>) {
        self.jobs.extend(values(record, shown, |_, value| value));
    }

    /// Returns the text of the document.
    pub fn finish(self, meta: &Meta, syntax: Syntax) -> String {
        let document = json!({"jobs": self.jobs, "meta": meta.value(), "errors": [], "warnings": []});
        syntax.text(&document)
    }
}

/// Returns the JSON objects of a record's job, which contain its steps. `finish` may add fields to each job and step.
pub(crate) fn values(
    record: &AttemptRecord,
    shown: &FormatContext<'_>,
    finish: impl Fn(&SacctLine<'_>, Value) -> Value,
) -> Vec<Value> {
    let asked = as_requested(&record.view);
    let lines = lines_of(record, &asked);
    let (steps, jobs): (Vec<_>, Vec<_>) = lines.iter().partition(|line| !line.is_job());
    let steps: Vec<Value> = steps.into_iter().map(|line| finish(line, step_value(line, shown))).collect();
    jobs.into_iter().map(|line| finish(line, job_value(line, &steps, shown))).collect()
}

fn cpu_time_value(ms: u64) -> Value {
    json!({"seconds": ms / 1000, "microseconds": ms % 1000 * 1000})
}

fn tres_entry(kind: &str, name: &str, id: u32, count: u64) -> Value {
    json!({"type": kind, "name": name, "id": id, "count": count})
}

fn tres_value(tres: &Tres) -> Value {
    let mut all = Vec::new();
    for (kind, id, count) in [("cpu", 1, tres.cpus), ("mem", 2, tres.memory_mib), ("node", 4, tres.nodes)] {
        if count > 0 {
            all.push(tres_entry(kind, "", id, count));
        }
    }
    all.extend(tres.billing.map(|count| tres_entry("billing", "", 5, count)));
    // Generic resources are numbered from 1001, in the order in which they are counted.
    all.extend((1001..).zip(&tres.gres).map(|(id, (name, count))| tres_entry("gres", name, id, *count)));
    Value::Array(all)
}

/// Returns the state without the `by UID` of a cancellation, which has its own field.
fn state_word(line: &SacctLine<'_>) -> String {
    line.state().split(' ').next().unwrap_or_default().to_owned()
}

fn times(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> Value {
    let usage = line.usage();
    json!({
        "elapsed": line.elapsed_s(shown),
        "suspended": line.suspended_s(shown),
        "system": cpu_time_value(usage.system_ms),
        "user": cpu_time_value(usage.user_ms),
        "total": cpu_time_value(usage.system_ms.saturating_add(usage.user_ms)),
    })
}

fn cancelled_by(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> String {
    line.record.view.job.cancelled_by.map_or_else(String::new, |uid| shown.user(uid))
}

fn or_empty(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

fn job_times(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> Value {
    let job = &line.record.view.job;
    let job_only = json!({
        "eligible": line.row.eligible().map_or(0, TimeMs::as_s),
        "end": line.ended().map_or(0, TimeMs::as_s),
        "planned": number(line.planned_s(shown)),
        "start": line.started().map_or(0, TimeMs::as_s),
        "submission": job.submitted.as_s(),
        "limit": limit(job.time_limit),
    });
    merge(times(line, shown), job_only)
}

fn job_value(line: &SacctLine<'_>, steps: &[Value], shown: &FormatContext<'_>) -> Value {
    let job = &line.record.view.job;
    let row = &line.row;
    let spec = &job.spec;
    let owner = &job.owner;
    let (task, waiting) = match &job.array {
        Some(ArrayRole::Task { task, .. }) => (Some(u64::from(*task)), String::new()),
        Some(ArrayRole::Waiting { tasks }) => (None, array::show(tasks)),
        None => (None, String::new()),
    };
    let (per_cpu, per_node) = match line.row.memory(shown) {
        MemoryRequest::PerCpu(memory) => (Some(memory.0), None),
        MemoryRequest::PerNode(memory) => (None, Some(memory.0)),
        MemoryRequest::Default | MemoryRequest::PerGpu(_) => (None, None),
    };
    let nodes = match line.nodes() {
        [] => "None assigned".to_owned(),
        nodes => hostlist::compress(nodes),
    };
    let flags: &[&str] = if row.has_run() { &["STARTED_ON_SCHEDULE", "START_RECEIVED"] } else { &["START_RECEIVED"] };
    let mut allocated = if row.has_run() { tres_value(&row.tres(shown)) } else { json!([]) };
    if let Some(joules @ 1..) = line.energy_j()
        && let Some(entries) = allocated.as_array_mut()
    {
        entries.push(tres_entry("energy", "", 3, joules));
    }
    let account = or_empty(&spec.account);
    let het = job.het;
    // The object is built in parts, because `json!` recurses for each member.
    let first = json!({
        "account": account,
        "comment": {"administrator": or_empty(&spec.admin_comment), "job": or_empty(&spec.comment), "system": row.system_comment()},
        "allocation_nodes": line.nodes().len(),
        "array": {
            "job_id": job.array_id().map_or(0, |id| id.0),
            "limits": {"max": {"running": {"tasks": row.throttle().unwrap_or(0)}}},
            "task_id": number(task),
            "task": waiting,
        },
        "association": {"account": account, "cluster": shown.cluster, "partition": "", "user": owner.user, "id": association_id(job)},
        "block": "",
        "cluster": shown.cluster,
        "constraints": spec.features_text.clone().unwrap_or_else(|| spec.features.join("&")),
        "container": or_empty(&spec.container_image),
        "derived_exit_code": exit_value(line.derived_exit()),
        "time": job_times(line, shown),
        "exit_code": exit_value(line.exit()),
        "extra": or_empty(&spec.extra),
        "failed_node": "",
        "flags": flags,
        "group": owner.group,
        "het": {
            "job_id": het.map_or(0, |het| het.leader.0),
            "job_offset": number(het.map(|het| u64::from(het.offset))),
        },
        "job_id": job.id.0,
        "name": spec.name,
        "licenses": license::text(&spec.licenses),
        "mcs": {"label": ""},
        "nodes": nodes,
        "partition": row.partition(),
        "hold": job.hold != Hold::None,
        "priority": number(Some(u64::from(job.priority))),
        "qos": qos(row),
        "qosreq": line.requested_qos(),
    });
    let second = json!({
        "required": {
            "CPUs": line.asked.cpu_count(),
            "memory_per_cpu": number(per_cpu),
            "memory_per_node": number(per_node),
        },
        "kill_request_user": cancelled_by(line, shown),
        "restart_cnt": job.restarts,
        "reservation": {"id": 0, "name": or_empty(&spec.reservation)},
        "script": "",
        "state": {"current": [state_word(line)], "reason": line.last_wait()},
        "steps": steps,
        "submit_line": or_empty(&spec.submit_line),
        "tres": {"allocated": allocated, "requested": tres_value(&line.asked.tres(shown))},
        "used_gres": "",
        "user": owner.user,
        "wckey": {"wckey": or_empty(&spec.wckey), "flags": []},
        "working_directory": spec.work_dir,
    });
    merge(merge(first, second), files(row))
}

/// Returns the names of a job's three standard files, both as patterns and expanded.
pub(crate) fn files(row: &JobRow<'_>) -> Value {
    let files = [Some(row.std_in()), Some(row.std_out()), row.std_err()].map(Option::unwrap_or_default);
    let [stdin_expanded, stdout_expanded, stderr_expanded] = files.each_ref().map(|pattern| row.expanded(pattern));
    let [stdin, stdout, stderr] = files;
    json!({
        "stdin_expanded": stdin_expanded,
        "stdout_expanded": stdout_expanded,
        "stderr_expanded": stderr_expanded,
        "stdout": stdout,
        "stderr": stderr,
        "stdin": stdin,
    })
}

/// A metric with the type, name and id under which Slurm lists it.
type ListedMetric = (Metric, &'static str, &'static str, u32);

/// The metrics of a step's input, which Slurm's documents call `requested`.
const USAGE_IN: &[ListedMetric] = &[
    (Metric::Cpu, "cpu", "", 1),
    (Metric::Resident, "mem", "", 2),
    (Metric::Read, "fs", "disk", 6),
    (Metric::Virtual, "vmem", "", 7),
    (Metric::PageFaults, "pages", "", 8),
];

/// The metrics of a step's output, which Slurm's documents call `consumed`.
const USAGE_OUT: &[ListedMetric] = &[(Metric::Written, "fs", "disk", 6)];

/// Returns a step's usage, with CPU time in milliseconds and sizes in bytes. Unknown metrics are left out.
fn usage_value(line: &SacctLine<'_>, shown: &FormatContext<'_>, metrics: &[ListedMetric]) -> Value {
    let [mut max, mut min, mut average, mut total]: [Vec<Value>; 4] = Default::default();
    if let Some(usage) = StepUsage::of(line, shown) {
        for &(metric, kind, name, id) in metrics {
            let Some(spread) = usage.spread(metric) else { continue };
            let entry = |count| tres_entry(kind, name, id, count);
            let located = |at: Extreme| merge(entry(at.amount), json!({"task": at.task, "node": usage.node(at)}));
            max.push(located(spread.max));
            min.push(located(spread.min));
            average.push(entry(usage.average(spread)));
            total.push(entry(spread.total));
        }
    }
    json!({"max": max, "min": min, "average": average, "total": total})
}

fn step_value(line: &SacctLine<'_>, shown: &FormatContext<'_>) -> Value {
    let killer = if state_word(line) == "CANCELLED" { cancelled_by(line, shown) } else { String::new() };
    let governor = if matches!(line.part, LinePart::Batch) { "0" } else { "Unknown" };
    json!({
        "time": merge(times(line, shown), json!({"start": time(line.started()), "end": time(line.ended())})),
        "exit_code": exit_value(line.exit()),
        "nodes": {"count": line.nodes().len(), "range": hostlist::compress(line.nodes()), "list": line.nodes()},
        "tasks": {"count": line.tasks().unwrap_or(0)},
        "pid": "",
        "CPU": {
            "requested_frequency": {"min": number(Some(0)), "max": number(Some(0))},
            "governor": governor,
        },
        "kill_request_user": killer,
        "state": [state_word(line)],
        "statistics": {"CPU": {"actual_frequency": 0}, "energy": {"consumed": number(line.energy_j())}},
        "step": {"id": line.raw_id(), "name": line.name()},
        "task": {"distribution": line.layout()},
        "tres": {
            "requested": usage_value(line, shown, USAGE_IN),
            "consumed": usage_value(line, shown, USAGE_OUT),
            "allocated": tres_value(&line.allocated(shown)),
        },
    })
}
