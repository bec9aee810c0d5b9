//! `squeue --steps`: its fields, and which steps it shows in which order.

use gpun_core::job::Job;
use serde_json::{Value, json};

use super::options::Options;
use crate::{
    format::{Key, Report, Shown, compare_keys, job::NULL, letter_list, name_list, sort_fields, template::Template},
    option::List,
    scontrol::step::{Running, limit},
    text::{hostlist, moment, time},
};

const DEFAULT: &str = "%.15i %.8j %.9P %.8u %.9M %N";
const SORT: &str = "P,i";

/// Its letter for `-o`, its name for `-O`, its header, and its text.
type Field = (Option<char>, &'static str, &'static str, fn(&Running<'_>, &Shown<'_>) -> String);

fn job<'a>(row: &Running<'a>) -> &'a Job {
    &row.0.view.job
}

fn partition(row: &Running<'_>) -> String {
    job(row).run.as_ref().map(|run| run.partition.clone()).unwrap_or_default()
}

fn used_s(row: &Running<'_>, shown: &Shown<'_>) -> u64 {
    shown.now().since_s(row.1.started)
}

fn null(_: &Running<'_>, _: &Shown<'_>) -> String {
    NULL.to_owned()
}

/// Generic resources over all its nodes.
fn gres(row: &Running<'_>, _: &Shown<'_>) -> String {
    let all = row.1.gres.iter().map(|(name, count)| format!("gres/{name}:{count}"));
    all.reduce(|a, b| format!("{a},{b}")).unwrap_or_else(|| NULL.to_owned())
}

/// In the order of `--helpFormat`.
#[rustfmt::skip]
static FIELDS: &[Field] = &[
    (None, "ArrayJobId", "ARRAY_JOB_ID", |r, _| job(r).array_id().unwrap_or(job(r).id).to_string()),
    (None, "ArrayTaskId", "ARRAY_TASK_ID", |r, _| job(r).array_task().map_or_else(|| "N/A".to_owned(), |task| task.to_string())),
    (None, "Cluster", "CLUSTER", |_, s| s.cluster.to_owned()),
    (None, "Container", "CONTAINER", null),
    (None, "ContainerId", "CONTAINERID", null),
    (None, "CPUFreq", "CPU_FREQ", |_, _| "Unknown-Unknown:Unknown".to_owned()),
    (None, "cpus-per-tres", "CPUS_PER_TRES", null),
    (None, "JobId", "JOB_ID", |r, _| job(r).id.to_string()),
    (None, "mem-per-tres", "MEM_PER_TRES", null),
    (None, "Network", "NETWORK", null),
    (Some('N'), "Nodes", "NODELIST", |r, _| hostlist::compress(&r.1.nodes)),
    (None, "NumCPUs", "NUM_CPUS", |r, _| r.1.cpus.to_string()),
    (Some('A'), "NumTasks", "TASKS", |r, _| r.1.tasks.to_string()),
    (Some('P'), "Partition", "PARTITION", |r, _| partition(r)),
    (None, "ResvPorts", "RESERVED_PORTS", null),
    (Some('S'), "StartTime", "START_TIME", |r, s| s.time(r.1.started)),
    (Some('i'), "StepId", "STEPID", |r, _| r.2.clone()),
    (Some('j'), "StepName", "NAME", |r, _| r.1.name.clone()),
    (None, "StepState", "STATE", |_, _| "RUNNING".to_owned()),
    (Some('l'), "TimeLimit", "TIME_LIMIT", |r, _| limit(r.1).short()),
    (Some('M'), "TimeUsed", "TIME", |r, s| time::short(used_s(r, s))),
    (None, "tres-bind", "TRES_BIND", null),
    (None, "tres-freq", "TRES_FREQ", null),
    (Some('b'), "tres-per-job", "TRES_PER_JOB", gres),
    (None, "tres-per-socket", "TRES_PER_SOCKET", null),
    (None, "tres-per-step", "TRES_PER_STEP", gres),
    (None, "tres-per-task", "TRES_PER_TASK", null),
    (Some('U'), "UserId", "UID", |r, _| job(r).owner.uid.to_string()),
    (Some('u'), "UserName", "USER", |r, _| job(r).owner.user.clone()),
];

fn by_letter(letter: char) -> Option<usize> {
    FIELDS.iter().position(|field| field.0 == Some(letter))
}

fn template(options: &Options) -> Template {
    match (&options.long_format, options.format.as_deref()) {
        (Some(names), _) => {
            Template::names(names, |name| FIELDS.iter().position(|field| field.1.eq_ignore_ascii_case(name)))
        }
        (_, Some("%all")) => Template::letters("%b|%i|%j|%l|%u|%A|%M|%N|%P|%S|%U|", by_letter),
        (_, letters) => Template::letters(letters.unwrap_or(DEFAULT), by_letter),
    }
}

/// A letter that steps do not have sorts nothing, as in Slurm.
fn key(letter: char, row: &Running<'_>, shown: &Shown<'_>) -> Key {
    let number = |value: u64| Key::Number(i64::try_from(value).unwrap_or(i64::MAX));
    match letter {
        'i' => {
            Key::Pair(job(row).id.0.into(), row.2.rsplit('.').next().and_then(|n| n.parse().ok()).unwrap_or(i64::MAX))
        }
        'A' => number(row.1.tasks.into()),
        'l' => number(row.1.limit_s.unwrap_or(u64::MAX)),
        'M' => number(used_s(row, shown)),
        'S' => number(row.1.started.0),
        'U' => number(job(row).owner.uid.into()),
        other => Key::Text(by_letter(other).and_then(|at| FIELDS.get(at)).map(|f| f.3(row, shown)).unwrap_or_default()),
    }
}

/// The steps that the options let through, in their order. `--jobs` and `--steps` both hold.
fn chosen<'a>(mut rows: Vec<Running<'a>>, options: &Options, shown: &Shown<'_>) -> Vec<Running<'a>> {
    rows.retain(|row| {
        options.jobs.as_ref().is_none_or(|named| named.iter().any(|one| one.reference().means(job(row))))
            && (options.partitions.is_empty() || options.partitions.contains(&partition(row)))
            && (options.nodes.is_empty() || row.1.nodes.iter().any(|node| options.nodes.contains(node)))
    });
    let fields = sort_fields(options.sort.as_deref().unwrap_or(SORT));
    let keys = |row: &Running<'_>| fields.iter().map(|field| key(field.letter, row, shown)).collect::<Vec<_>>();
    let mut keyed: Vec<_> = rows.into_iter().map(|row| (keys(&row), row)).collect();
    keyed.sort_by(|a, b| compare_keys(&a.0, &b.0, &fields));
    keyed.into_iter().map(|(_, row)| row).collect()
}

/// Everything that `squeue` prints for these steps.
pub fn report(rows: Vec<Running<'_>>, options: &Options, shown: &Shown<'_>) -> Report {
    let (mut out, template) = (Report::default(), template(options));
    if options.long {
        out.stdout.push_str(&format!("{}\n", moment::headline(shown.now_s, shown.zone)));
    }
    for name in &template.unknown {
        out.stderr.push_str(&format!("squeue: error: Invalid job step format specification: {name}\n"));
    }
    if !options.no_header {
        template.line(&mut out.stdout, |at| FIELDS.get(at).map_or("", |field| field.2).to_owned());
    }
    for row in chosen(rows, options, shown) {
        template.line(&mut out.stdout, |at| FIELDS.get(at).map(|field| field.3(&row, shown)).unwrap_or_default());
    }
    out
}

/// The same steps for `--json` and `--yaml`.
pub fn values(rows: Vec<Running<'_>>, options: &Options, shown: &Shown<'_>) -> Vec<Value> {
    let number = |n: Option<u64>| json!({"set": n.is_some(), "infinite": n.is_none(), "number": n.unwrap_or(0)});
    let value = |row: &Running<'_>| {
        let (step, job) = (row.1, job(row));
        json!({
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
                "running": number(Some(used_s(row, shown))),
                "start": number(Some(step.started.as_s())),
                "limit": number(step.limit_s.map(|seconds| seconds.div_ceil(60))),
            },
            "user": job.owner.user,
        })
    };
    chosen(rows, options, shown).iter().map(value).collect()
}

/// `--helpformat` and `--helpFormat`; `None` for a list that is the same as for jobs.
pub fn list(what: List) -> Option<String> {
    match what {
        List::States => None,
        List::Letters => Some(letter_list("AijlMNPSuU".chars())),
        List::Names => Some(name_list(FIELDS.iter().map(|field| field.1))),
    }
}
