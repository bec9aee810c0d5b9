//! The fields of `squeue --steps`, and the selection and order of its steps.

use gpun_core::{history::StepRecord, job::Job};
use serde_json::{Value, json};

use super::options::Options;
use crate::{
    format::{
        CommandOutput, FormatContext, SortKey, compare_keys,
        job::{NULL, gres_list},
        letter_list, name_list, sort_fields,
        template::Template,
    },
    option::List,
    scontrol::step::{RunningStep, limit},
    text::{hostlist, moment, time},
};

const DEFAULT_FORMAT: &str = "%.15i %.8j %.9P %.8u %.9M %N";
const DEFAULT_SORT: &str = "P,i";

type FormatFn = fn(&RunningStep<'_>, &FormatContext<'_>) -> String;

/// A field that `squeue` can print for a step.
struct StepField {
    /// The letter that selects the field in `-o`.
    letter: Option<char>,
    /// The name that selects the field in `-O`.
    name: &'static str,
    header: &'static str,
    value: FormatFn,
}

const fn field(letter: Option<char>, name: &'static str, header: &'static str, value: FormatFn) -> StepField {
    StepField { letter, name, header, value }
}

fn job<'a>(row: &RunningStep<'a>) -> &'a Job {
    &row.0.view.job
}

fn step<'a>(row: &RunningStep<'a>) -> &'a StepRecord {
    row.1
}

/// Returns the step's id as it is printed, such as `7_3.0`.
fn step_id<'a>(row: &'a RunningStep<'_>) -> &'a str {
    &row.2
}

fn partition(row: &RunningStep<'_>) -> String {
    job(row).run.as_ref().map(|run| run.partition.clone()).unwrap_or_default()
}

fn used_s(row: &RunningStep<'_>, shown: &FormatContext<'_>) -> u64 {
    shown.now().since_s(step(row).started)
}

fn null(_: &RunningStep<'_>, _: &FormatContext<'_>) -> String {
    NULL.to_owned()
}

/// Formats the generic resources of a step, summed over its nodes.
fn gres(row: &RunningStep<'_>, _: &FormatContext<'_>) -> String {
    let all = step(row).gres.iter().map(|(name, count)| format!("gres/{name}:{count}"));
    all.reduce(|a, b| format!("{a},{b}")).unwrap_or_else(|| NULL.to_owned())
}

/// Formats a step's request for each node, which Slurm prints under the header `TRES_PER_JOB`.
fn gres_per_node(row: &RunningStep<'_>, _: &FormatContext<'_>) -> String {
    gres_list(&step(row).gres_per_node, ':').unwrap_or_else(|| NULL.to_owned())
}

/// Every field, in the order of `--helpFormat`. In the closures, `r` is the step's row and `s` the [`FormatContext`].
#[rustfmt::skip]
static FIELDS: &[StepField] = &[
    field(None, "ArrayJobId", "ARRAY_JOB_ID", |r, _| job(r).array_id().unwrap_or(job(r).id).to_string()),
    field(None, "ArrayTaskId", "ARRAY_TASK_ID", |r, _| job(r).array_task().map_or_else(|| "N/A".to_owned(), |task| task.to_string())),
    field(None, "Cluster", "CLUSTER", |_, s| s.cluster.to_owned()),
    field(None, "Container", "CONTAINER", null),
    field(None, "ContainerId", "CONTAINERID", null),
    field(None, "CPUFreq", "CPU_FREQ", |_, _| "Unknown-Unknown:Unknown".to_owned()),
    field(None, "cpus-per-tres", "CPUS_PER_TRES", null),
    field(None, "JobId", "JOB_ID", |r, _| job(r).id.to_string()),
    field(None, "mem-per-tres", "MEM_PER_TRES", null),
    field(None, "Network", "NETWORK", null),
    field(Some('N'), "Nodes", "NODELIST", |r, _| hostlist::compress(&step(r).nodes)),
    field(None, "NumCPUs", "NUM_CPUS", |r, _| step(r).cpus.to_string()),
    field(Some('A'), "NumTasks", "TASKS", |r, _| step(r).tasks.to_string()),
    field(Some('P'), "Partition", "PARTITION", |r, _| partition(r)),
    field(None, "ResvPorts", "RESERVED_PORTS", null),
    field(Some('S'), "StartTime", "START_TIME", |r, s| s.time(step(r).started)),
    field(Some('i'), "StepId", "STEPID", |r, _| step_id(r).to_owned()),
    field(Some('j'), "StepName", "NAME", |r, _| step(r).name.clone()),
    field(None, "StepState", "STATE", |_, _| "RUNNING".to_owned()),
    field(Some('l'), "TimeLimit", "TIME_LIMIT", |r, _| limit(step(r)).short()),
    field(Some('M'), "TimeUsed", "TIME", |r, s| time::short(used_s(r, s))),
    field(None, "tres-bind", "TRES_BIND", null),
    field(None, "tres-freq", "TRES_FREQ", null),
    field(Some('b'), "tres-per-job", "TRES_PER_JOB", gres_per_node),
    field(None, "tres-per-socket", "TRES_PER_SOCKET", null),
    field(None, "tres-per-step", "TRES_PER_STEP", gres),
    field(None, "tres-per-task", "TRES_PER_TASK", null),
    field(Some('U'), "UserId", "UID", |r, _| job(r).owner.uid.to_string()),
    field(Some('u'), "UserName", "USER", |r, _| job(r).owner.user.clone()),
];

fn by_letter(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.letter == Some(letter))
}

fn template(options: &Options) -> Template {
    match (&options.long_format, options.format.as_deref()) {
        (Some(names), _) => {
            Template::names(names, |name| FIELDS.iter().position(|field| field.name.eq_ignore_ascii_case(name)))
        }
        (_, Some("%all")) => Template::letters("%b|%i|%j|%l|%u|%A|%M|%N|%P|%S|%U|", by_letter),
        (_, letters) => Template::letters(letters.unwrap_or(DEFAULT_FORMAT), by_letter),
    }
}

/// Returns a step's sort key. As in Slurm, a letter that steps do not have leaves the order unchanged.
fn key(letter: char, row: &RunningStep<'_>, shown: &FormatContext<'_>) -> SortKey {
    match letter {
        'i' => {
            let number = step_id(row).rsplit('.').next().and_then(|suffix| suffix.parse().ok());
            SortKey::Pair(job(row).id.0.into(), number.unwrap_or(i64::MAX))
        }
        'A' => SortKey::unsigned(step(row).tasks.into()),
        'l' => SortKey::unsigned(step(row).limit_s.unwrap_or(u64::MAX)),
        'M' => SortKey::unsigned(used_s(row, shown)),
        'S' => SortKey::unsigned(step(row).started.0),
        'U' => SortKey::unsigned(job(row).owner.uid.into()),
        other => SortKey::Text(by_letter(other).map(|index| field_text(index, row, shown)).unwrap_or_default()),
    }
}

fn field_text(index: usize, row: &RunningStep<'_>, shown: &FormatContext<'_>) -> String {
    FIELDS.get(index).map(|field| (field.value)(row, shown)).unwrap_or_default()
}

/// Filters and sorts the steps. `--jobs` applies in addition to `--steps`, which the caller has applied.
fn select_and_sort<'a>(
    mut rows: Vec<RunningStep<'a>>,
    options: &Options,
    shown: &FormatContext<'_>,
) -> Vec<RunningStep<'a>> {
    rows.retain(|row| {
        options
            .jobs
            .as_ref()
            .is_none_or(|selectors| selectors.iter().any(|selector| selector.reference().means(job(row))))
            && (options.partitions.is_empty() || options.partitions.contains(&partition(row)))
            && (options.nodes.is_empty() || step(row).nodes.iter().any(|node| options.nodes.contains(node)))
    });
    let fields = sort_fields(options.sort.as_deref().unwrap_or(DEFAULT_SORT));
    let mut keyed = Vec::with_capacity(rows.len());
    for row in rows {
        let keys: Vec<SortKey> = fields.iter().map(|field| key(field.letter, &row, shown)).collect();
        keyed.push((keys, row));
    }
    keyed.sort_by(|a, b| compare_keys(&a.0, &b.0, &fields));
    keyed.into_iter().map(|(_, row)| row).collect()
}

/// Returns the output of `squeue --steps`.
pub fn report(rows: Vec<RunningStep<'_>>, options: &Options, shown: &FormatContext<'_>) -> CommandOutput {
    let mut out = CommandOutput::default();
    let template = template(options);
    if options.long {
        out.stdout.push_str(&format!("{}\n", moment::headline(shown.now_s, shown.zone)));
    }
    for name in &template.unknown {
        out.stderr.push_str(&format!("squeue: error: Invalid job step format specification: {name}\n"));
    }
    if !options.no_header {
        template.line(&mut out.stdout, |index| FIELDS.get(index).map_or("", |field| field.header).to_owned());
    }
    for row in select_and_sort(rows, options, shown) {
        template.line(&mut out.stdout, |index| field_text(index, &row, shown));
    }
    out
}

/// Returns the steps that [`report`] would list, for `--json` and `--yaml`.
pub fn values(rows: Vec<RunningStep<'_>>, options: &Options, shown: &FormatContext<'_>) -> Vec<Value> {
    select_and_sort(rows, options, shown).iter().map(|row| step_json(row, shown)).collect()
}

fn step_json(row: &RunningStep<'_>, shown: &FormatContext<'_>) -> Value {
    let step = step(row);
    let job = job(row);
    json!({
        // `u32::MAX - 1` is Slurm's number for a missing value.
        "array": {"job_id": job.array_id().map_or(0, |id| id.0), "task_id": job.array_task().unwrap_or(u32::MAX - 1)},
        "cluster": shown.cluster,
        "id": format!("{}.{}", job.id, crate::sacct::report::step_name(step.id)),
        "name": step.name,
        "nodes": hostlist::compress(&step.nodes),
        "number_cpus": step.cpus,
        "number_tasks": step.tasks,
        "partition": partition(row),
        "state": ["RUNNING"],
        "submit_line": step.submit_line.as_deref().unwrap_or_default(),
        "time": {
            "running": number_or_infinite(Some(used_s(row, shown))),
            "start": number_or_infinite(Some(step.started.as_s())),
            "limit": number_or_infinite(step.limit_s.map(|seconds| seconds.div_ceil(60))),
        },
        "user": job.owner.user,
    })
}

fn number_or_infinite(number: Option<u64>) -> Value {
    json!({"set": number.is_some(), "infinite": number.is_none(), "number": number.unwrap_or(0)})
}

/// Returns the output of `--helpformat` or `--helpFormat`, or `None` if the list is the same as for jobs.
pub fn list(what: List) -> Option<String> {
    match what {
        List::States => None,
        List::Letters => Some(letter_list("AijlMNPSuU".chars())),
        List::Names => Some(name_list(FIELDS.iter().map(|field| field.name))),
    }
}
