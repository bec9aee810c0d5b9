//! Jobs, in the queue and in the history.

use gpun_core::{
    history::Record,
    job::{ArrayRole, GresAlloc},
    view::JobView,
};
use serde_json::{Map, Value, json};

use crate::{
    format::{
        Shown,
        job::JobRow,
        json::{count, number, with},
    },
    sacct::{
        self,
        report::{Line, Part},
    },
    squeue,
    text::array,
};

/// An entry of `jobs` below `/slurm`.
pub fn job(view: &JobView, shown: &Shown<'_>) -> Value {
    let job = squeue::json::job(view, shown);
    let more = json!({
        "stdin_expanded": job["standard_input"],
        "stdout_expanded": job["standard_output"],
        "stderr_expanded": job["standard_error"],
        "licenses_allocated": job["licenses"].as_str().filter(|_| view.job.holds_resources()).unwrap_or_default(),
        "segment_size": 0,
        "step_id": {"sluid": "", "job_id": count(Some(view.job.id.0)), "step_het_component": count(None), "step_id": ""},
        "submit_line": view.job.spec.submit_line.as_deref().unwrap_or_default(),
        "container_type": "",
        "memory_update_delay": 0,
        "memory_update_margin": 0,
    });
    with(job, more)
}

/// The entries of `jobs/state` for a job: one, or one for each waiting task of an array.
pub fn job_state(view: &JobView) -> impl Iterator<Item = Value> {
    let job = &*view.job;
    let (own, waiting) = match (&job.array, job.het) {
        (Some(ArrayRole::Waiting { tasks }), _) => (None, Some(tasks)),
        (Some(ArrayRole::Task { array, task }), _) => (Some(format!("{array}_{task}")), None),
        // Unlike `squeue`, Slurm names a component here by its own number.
        (None, Some(het)) => (Some(format!("{}+{}", job.id, het.offset)), None),
        (None, None) => (Some(job.id.to_string()), None),
    };
    let tasks = waiting.into_iter().flat_map(|tasks| tasks.iter()).map(move |task| format!("{}_{task}", job.id));
    let states = squeue::json::states(job);
    own.into_iter().chain(tasks).map(move |id| json!({"job_id": id, "state": states}))
}

/// The fields of the answer to `resources/{job_id}`. `core_bitmap` has the numbers of CPUs, as `scontrol -d show job`.
pub fn resources(view: &JobView) -> Map<String, Value> {
    let gres = |gres: &GresAlloc| {
        json!({
            "name": gres.name, "type": gres.kind.as_deref().unwrap_or_default(), "count": gres.indexes.len(),
            "index": array::show(&gres.indexes),
        })
    };
    let allocs = view.job.run.iter().filter(|_| JobRow::new(view).has_run()).flat_map(|run| &run.allocs);
    let nodes = allocs.zip(&view.nodes).map(|(alloc, name)| {
        json!({
            "node": name, "mem_alloc": alloc.memory.0, "core_bitmap": array::show(&alloc.cpus), "channel": count(None),
            "gres": alloc.gres.iter().map(gres).collect::<Value>(),
        })
    });
    Map::from_iter([("nodes".to_owned(), nodes.collect())])
}

/// The entries of `jobs` below `/slurmdb` for a record, with their steps.
pub fn record(record: &Record, shown: &Shown<'_>) -> Vec<Value> {
    sacct::json::values(record, shown, |line, value| with(value, added(line)))
}

/// What versions after v0.0.42 add to a job or a step of the history.
fn added(line: &Line<'_>) -> Value {
    let spec = &line.record.view.job.spec;
    let step = |files: Value, limit_s: Option<u64>, submit_line: Option<&str>| {
        let limit = number(limit_s.map(|seconds| seconds.div_ceil(60)));
        json!({"step": files, "time": {"limit": limit}, "submit_line": submit_line.unwrap_or_default()})
    };
    match line.part {
        Part::Job => json!({
            "reservation": {"requested": spec.reservation.as_deref().unwrap_or_default()},
            "segment_size": 0, "sluid": "", "original_sluid": "",
            "exclusive": super::cluster::exclusive(spec.exclusive), "oversubscribe": line.row.over_subscribe(),
        }),
        Part::Batch => step(sacct::json::files(&line.row), None, None),
        Part::Step(one) => {
            // The files of other steps are not recorded.
            let files = json!({
                "stdin": "", "stdout": "", "stderr": "", "stdin_expanded": "", "stdout_expanded": "", "stderr_expanded": "",
            });
            step(files, one.limit_s, one.submit_line.as_deref())
        }
    }
}
