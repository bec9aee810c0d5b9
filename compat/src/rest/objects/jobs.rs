//! The JSON objects of jobs, in the queue and in the history.

use gpun_core::{
    history::AttemptRecord,
    job::{ArrayRole, GresAlloc},
    view::JobView,
};
use serde_json::{Map, Value, json};

use crate::{
    format::{
        FormatContext,
        job::JobRow,
        json::{count, merge, number},
    },
    sacct::{
        self,
        report::{LinePart, SacctLine},
    },
    squeue,
    text::array,
};

/// Returns an entry of `jobs` below `/slurm`.
pub fn job(view: &JobView, shown: &FormatContext<'_>) -> Value {
    let job = squeue::json::job(view, shown);
    let licenses_allocated = if view.job.holds_resources() { job["licenses"].as_str() } else { None };
    let more = json!({
        "stdin_expanded": job["standard_input"],
        "stdout_expanded": job["standard_output"],
        "stderr_expanded": job["standard_error"],
        "licenses_allocated": licenses_allocated.unwrap_or_default(),
        "segment_size": 0,
        "step_id": {"sluid": "", "job_id": count(Some(view.job.id.0)), "step_het_component": count(None), "step_id": ""},
        "submit_line": view.job.spec.submit_line.as_deref().unwrap_or_default(),
        "container_type": "",
        "memory_update_delay": 0,
        "memory_update_margin": 0,
    });
    merge(job, more)
}

/// Returns a job's entries of `jobs/state`: one, or one for each pending task of an array.
pub fn job_state(view: &JobView) -> impl Iterator<Item = Value> {
    let job = &*view.job;
    let (own, waiting) = match (&job.array, job.het) {
        (Some(ArrayRole::Waiting { tasks }), _) => (None, Some(tasks)),
        (Some(ArrayRole::Task { array, task }), _) => (Some(format!("{array}_{task}")), None),
        // Unlike `squeue`, this names a component by its own id rather than by the leader's.
        (None, Some(het)) => (Some(format!("{}+{}", job.id, het.offset)), None),
        (None, None) => (Some(job.id.to_string()), None),
    };
    let tasks = waiting.into_iter().flat_map(|tasks| tasks.iter()).map(move |task| format!("{}_{task}", job.id));
    let states = squeue::json::states(job);
    own.into_iter().chain(tasks).map(move |id| json!({"job_id": id, "state": states}))
}

/// Returns the members of the answer to `resources/{job_id}`.
///
/// `core_bitmap` lists CPU numbers, as `scontrol -d show job` does.
pub fn resources(view: &JobView) -> Map<String, Value> {
    let allocs = match &view.job.run {
        Some(run) if JobRow::new(view).has_run() => run.allocs.as_slice(),
        _ => &[],
    };
    let nodes = allocs.iter().zip(&view.nodes).map(|(alloc, name)| {
        json!({
            "node": name, "mem_alloc": alloc.memory.0, "core_bitmap": array::show(&alloc.cpus), "channel": count(None),
            "gres": alloc.gres.iter().map(gres_json).collect::<Value>(),
        })
    });
    Map::from_iter([("nodes".to_owned(), nodes.collect())])
}

fn gres_json(gres: &GresAlloc) -> Value {
    json!({
        "name": gres.name, "type": gres.kind.as_deref().unwrap_or_default(), "count": gres.indexes.len(),
        "index": array::show(&gres.indexes),
    })
}

/// Returns a record's entries of `jobs` below `/slurmdb`, with their steps.
pub fn record(record: &AttemptRecord, shown: &FormatContext<'_>) -> Vec<Value> {
    sacct::json::values(record, shown, |line, value| merge(value, newer_fields(line)))
}

/// Returns the fields that versions after v0.0.42 add to a job or a step of the history.
fn newer_fields(line: &SacctLine<'_>) -> Value {
    let spec = &line.record.view.job.spec;
    match line.part {
        LinePart::Job => json!({
            "reservation": {"requested": spec.reservation.as_deref().unwrap_or_default()},
            "segment_size": 0, "sluid": "", "original_sluid": "",
            "exclusive": if spec.exclusive_user { "USER" } else { super::cluster::exclusive(spec.exclusive) },
            "oversubscribe": line.row.over_subscribe(),
        }),
        LinePart::Batch => newer_step_fields(sacct::json::files(&line.row), None, None),
        LinePart::Step(step) => {
            // The files of other steps are not recorded.
            let files = json!({
                "stdin": "", "stdout": "", "stderr": "", "stdin_expanded": "", "stdout_expanded": "", "stderr_expanded": "",
            });
            newer_step_fields(files, step.limit_s, step.submit_line.as_deref())
        }
    }
}

fn newer_step_fields(files: Value, limit_s: Option<u64>, submit_line: Option<&str>) -> Value {
    let limit = number(limit_s.map(|seconds| seconds.div_ceil(60)));
    json!({"step": files, "time": {"limit": limit}, "submit_line": submit_line.unwrap_or_default()})
}
