//! `sacct --json`: records as Slurm's data parser v0.0.42 writes them.

use gpun_core::{
    TimeLimit,
    history::Record,
    job::{ArrayRole, JobState},
    spec::MemoryRequest,
};
use serde_json::{Value, json};

use super::report::{Line, Part, lines_of};
use crate::{
    format::{
        Shown,
        job::JobRow,
        json::{Meta, Syntax, association_id, exit_value, number, with},
    },
    text::{array, hostlist, license, tres::Tres},
};

/// A document under way.
#[derive(Debug, Default)]
pub struct Document {
    jobs: Vec<Value>,
}

impl Document {
    /// Adds a record.
    pub fn add(&mut self, record: &Record, shown: &Shown<'_>) {
        self.jobs.extend(values(record, shown, |_, value| value));
    }

    /// The whole text.
    pub fn finish(self, meta: &Meta, syntax: Syntax) -> String {
        let document = json!({"jobs": self.jobs, "meta": meta.value(), "errors": [], "warnings": []});
        syntax.text(&document)
    }
}

/// The jobs of a record, with their steps. `finish` may add to each job and each step.
pub(crate) fn values(record: &Record, shown: &Shown<'_>, finish: impl Fn(&Line<'_>, Value) -> Value) -> Vec<Value> {
    let mut asked = record.view.clone();
    let job = asked.job.make_mut();
    (job.run, job.state) = (None, JobState::Pending);
    let lines = lines_of(record, &asked);
    let (steps, jobs): (Vec<_>, Vec<_>) = lines.iter().partition(|line| !line.is_job());
    let steps: Vec<Value> = steps.into_iter().map(|line| finish(line, step(line, shown))).collect();
    jobs.into_iter().map(|line| finish(line, job_value(line, &steps, shown))).collect()
}

fn processor_time(ms: u64) -> Value {
    json!({"seconds": ms / 1000, "microseconds": ms % 1000 * 1000})
}

fn one_tres(kind: &str, name: &str, id: u32, count: u64) -> Value {
    json!({"type": kind, "name": name, "id": id, "count": count})
}

fn tres_value(tres: &Tres) -> Value {
    let mut all = Vec::new();
    let fixed = [("cpu", 1, tres.cpus), ("mem", 2, tres.memory_mib), ("node", 4, tres.nodes)];
    all.extend(
        fixed.into_iter().filter(|(_, _, count)| *count > 0).map(|(kind, id, count)| one_tres(kind, "", id, count)),
    );
    all.extend(tres.billing.map(|count| one_tres("billing", "", 5, count)));
    // Generic resources have numbers from 1001 on, in the order in which they are counted.
    all.extend((1001..).zip(&tres.gres).map(|(id, (name, count))| one_tres("gres", name, id, *count)));
    Value::Array(all)
}

/// The first word of a state: who cancelled a job stands elsewhere.
fn state_word(line: &Line<'_>) -> String {
    line.state().split(' ').next().unwrap_or_default().to_owned()
}

fn times(line: &Line<'_>, shown: &Shown<'_>) -> Value {
    let usage = line.usage();
    json!({
        "elapsed": line.elapsed_s(shown),
        "suspended": line.suspended_s(shown),
        "system": processor_time(usage.system_ms),
        "user": processor_time(usage.user_ms),
        "total": processor_time(usage.system_ms.saturating_add(usage.user_ms)),
    })
}

fn killer(line: &Line<'_>, shown: &Shown<'_>) -> String {
    line.record.view.job.cancelled_by.map_or_else(String::new, |uid| shown.user(uid))
}

fn job_value(line: &Line<'_>, steps: &[Value], shown: &Shown<'_>) -> Value {
    let (job, row) = (&line.record.view.job, &line.row);
    let (spec, owner) = (&job.spec, &job.owner);
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let seconds = |at: Option<gpun_core::TimeMs>| at.map_or(0, gpun_core::TimeMs::as_s);
    let limit = match job.time_limit {
        TimeLimit::Seconds(seconds) => number(Some(seconds.div_ceil(60))),
        _ => json!({"set": false, "infinite": true, "number": 0}),
    };
    let time = with(
        times(line, shown),
        json!({
            "eligible": seconds(row.eligible()),
            "end": seconds(line.ended()),
            "planned": number(line.planned_s(shown)),
            "start": seconds(line.started()),
            "submission": job.submitted.as_s(),
            "limit": limit,
        }),
    );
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
    let allocated = if row.has_run() { tres_value(&row.tres(shown)) } else { json!([]) };
    let account = text(&spec.account);
    let het = job.het;
    let first = json!({
        "account": account,
        "comment": {"administrator": text(&spec.admin_comment), "job": text(&spec.comment), "system": ""},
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
        "container": text(&spec.container_image),
        "derived_exit_code": exit_value(line.derived_exit()),
        "time": time,
        "exit_code": exit_value(line.exit()),
        "extra": text(&spec.extra),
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
        "hold": job.hold != gpun_core::job::Hold::None,
        "priority": number(Some(u64::from(job.priority))),
        "qos": spec.qos.clone().unwrap_or_else(|| "normal".to_owned()),
        "qosreq": text(&spec.qos),
    });
    let second = json!({
        "required": {
            "CPUs": line.asked.cpu_count(),
            "memory_per_cpu": number(per_cpu),
            "memory_per_node": number(per_node),
        },
        "kill_request_user": killer(line, shown),
        "restart_cnt": job.restarts,
        "reservation": {"id": 0, "name": text(&spec.reservation)},
        "script": "",
        "state": {"current": [state_word(line)], "reason": "None"},
        "steps": steps,
        "submit_line": text(&spec.submit_line),
        "tres": {"allocated": allocated, "requested": tres_value(&line.asked.tres(shown))},
        "used_gres": "",
        "user": owner.user,
        "wckey": {"wckey": text(&spec.wckey), "flags": []},
        "working_directory": spec.work_dir,
    });
    with(with(first, second), files(row))
}

/// A job's three files, as patterns and with these filled in.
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

/// Processor time in milliseconds and memory in bytes. Tasks are not measured one by one, so all count as equal.
fn used(line: &Line<'_>, shown: &Shown<'_>) -> Value {
    let list = |tasks: u32| -> Vec<Value> {
        let both = line.sampled(shown).map(|usage| {
            let cpu_ms = usage.user_ms.saturating_add(usage.system_ms) / u64::from(tasks.max(1));
            [one_tres("cpu", "", 1, cpu_ms), one_tres("mem", "", 2, usage.max_rss_kib.saturating_mul(1024))]
        });
        both.into_iter().flatten().collect()
    };
    let average = list(line.tasks().unwrap_or(1));
    let place = json!({"task": 0, "node": line.nodes().first().map_or("", String::as_str)});
    let placed: Vec<Value> = average.iter().map(|one| with(one.clone(), place.clone())).collect();
    json!({"max": placed, "min": placed, "average": average, "total": list(1)})
}

fn step(line: &Line<'_>, shown: &Shown<'_>) -> Value {
    let at = |at: Option<gpun_core::TimeMs>| number(Some(at.map_or(0, gpun_core::TimeMs::as_s)));
    let killer = if state_word(line) == "CANCELLED" { killer(line, shown) } else { String::new() };
    let governor = if matches!(line.part, Part::Batch) { "0" } else { "Unknown" };
    json!({
        "time": with(times(line, shown), json!({"start": at(line.started()), "end": at(line.ended())})),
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
        "statistics": {"CPU": {"actual_frequency": 0}, "energy": {"consumed": number(Some(0))}},
        "step": {"id": line.raw_id(), "name": line.name()},
        "task": {"distribution": "Unknown"},
        "tres": {
            "requested": used(line, shown),
            "consumed": {"max": [], "min": [], "average": [], "total": []},
            "allocated": tres_value(&line.allocated(shown)),
        },
    })
}
