//! Requests that change jobs and nodes: each field becomes a word of `scontrol update` or an option of `scancel`.

use gpun_core::command::{Act, JobRef};
use serde_json::Value;

use super::{
    answer::Problem,
    fields::{Fields, Number, Warnings},
    job_fields::{self, ROWS},
    query::Query,
};
use crate::{
    option::Context,
    scancel::{self, Options},
    scontrol::update::{self, Update},
    text::{hostlist, jobid, signal},
};

/// Most jobs that one request names.
const JOBS_MAX: usize = 10_000;

/// The states that a node can be given, and those that Slurm knows besides.
const NODE_STATES: [&str; 12] = [
    "DRAIN",
    "UNDRAIN",
    "RESUME",
    "DOWN",
    "FAIL",
    "IDLE",
    "ALLOCATED",
    "MIXED",
    "FUTURE",
    "POWER_DOWN",
    "POWER_UP",
    "UNKNOWN",
];

const SIGNAL_FLAGS: [&str; 5] = ["BATCH_JOB", "FULL_JOB", "ARRAY_TASK", "VERBOSE", "HURRY"];

/// What POST `job/{id}` does, in this order.
///
/// # Errors
/// A field is wrong.
pub fn job(jobs: &JobRef, body: Value, context: &Context<'_>, warnings: &Warnings) -> Result<Vec<Act>, Problem> {
    let mut fields = Fields::of(body, warnings)?;
    let mut words = vec![format!("JobId={}", jobs.job)];
    for row in ROWS.iter().filter(|row| !row.key.is_empty()) {
        words.extend(row.read(&mut fields)?.map(|value| format!("{}={value}", row.key)));
    }
    words.extend(job_fields::nodes(&mut fields)?.map(|nodes| format!("NumNodes={nodes}")));
    for (name, key) in [("contiguous", "Contiguous"), ("requeue", "Requeue")] {
        words.extend(fields.flag(name)?.map(|is_on| format!("{key}={}", u8::from(is_on))));
    }
    let mut acts = Vec::new();
    if let Some(Update::Jobs { change, .. }) = parse(&words, context, "Job update requested failed")? {
        acts.push(Act::UpdateJob { jobs: jobs.clone(), change });
    }
    match fields.flag("hold")? {
        Some(true) => acts.push(Act::Hold { jobs: jobs.clone(), as_user: false }),
        Some(false) => acts.push(Act::Release(jobs.clone())),
        None => {}
    }
    Ok(acts)
}

/// What POST `node/{name}` does, or POST `nodes` if there is no name.
///
/// # Errors
/// A field is wrong.
pub fn nodes(name: Option<&str>, body: Value, context: &Context<'_>, warnings: &Warnings) -> Result<Vec<Act>, Problem> {
    let mut fields = Fields::of(body, warnings)?;
    let listed = fields.list("name")?.unwrap_or_default().join(",");
    let names = name.unwrap_or(&listed);
    let failure = format!("Failure to update node {names:.200}");
    let all = hostlist::expand(names).ok().filter(|all| !all.is_empty());
    let all = all.ok_or_else(|| Problem::new(2018, &failure))?;
    let mut words = vec![format!("NodeName={names}")];
    if let Some(first) = fields.words("state", &NODE_STATES)?.into_iter().min() {
        words.push(format!("State={}", NODE_STATES[first]));
        // Unlike `scontrol`, Slurm's interface needs none. A later word replaces it.
        words.push("Reason=none given".to_owned());
    }
    words.extend(fields.text("reason")?.filter(|text| !text.is_empty()).map(|text| format!("Reason={text}")));
    for (name, key) in [("comment", "Comment"), ("extra", "Extra"), ("gres", "Gres")] {
        words.extend(fields.text(name)?.map(|text| format!("{key}={text}")));
    }
    for (name, key) in [("features", "AvailableFeatures"), ("features_act", "ActiveFeatures")] {
        words.extend(fields.list(name)?.map(|all| format!("{key}={}", all.join(","))));
    }
    for (name, key) in [("weight", "Weight"), ("resume_after", "ResumeAfter")] {
        if let Some(Number::Is(number)) = fields.number(name)? {
            words.push(format!("{key}={number}"));
        }
    }
    let Some(Update::Nodes { changes, .. }) = parse(&words, context, &failure)? else { return Ok(Vec::new()) };
    if all.len() > JOBS_MAX {
        return Err(Problem::invalid(format!("A request may name at most {JOBS_MAX} nodes")));
    }
    let of_node =
        |name: String| changes.iter().map(move |one| Act::UpdateNode { name: name.clone(), change: one.clone() });
    // One copy of the changes for each node is bounded only if their texts are.
    if words.iter().skip(1).map(String::len).sum::<usize>() > 4096 {
        return Err(Problem::new(2012, failure));
    }
    Ok(all.into_iter().flat_map(of_node).collect())
}

/// Nothing, if the words only say what is meant.
fn parse(words: &[String], context: &Context<'_>, failure: &str) -> Result<Option<Update>, Problem> {
    let read = || update::parse(words, context).map_err(|error| Problem::worded(error.0.replace('\n', ": "), failure));
    (words.len() > 1).then(read).transpose()
}

/// What DELETE `job/{id}` asks for.
///
/// # Errors
/// The signal or a flag is unknown.
pub fn signal_one(job: jobid::Selector, query: &Query) -> Result<Options, Problem> {
    // Unlike scancel, this signals the batch script too unless flags say otherwise.
    let (warnings, all) =
        (Warnings::default(), query.text("flags").map_or(vec!["FULL_JOB".to_owned()], |_| query.list("flags")));
    let mut fields = Fields::of(serde_json::json!({"signal": query.text("signal"), "flags": all}), &warnings)?;
    with_signal(Options { jobs: vec![job], ..Options::default() }, &mut fields)
}

/// What DELETE `jobs` asks for.
///
/// # Errors
/// A field is wrong, or neither a job nor a filter is named.
pub fn signal_many(body: Value, context: &Context<'_>, warnings: &Warnings) -> Result<Options, Problem> {
    const FILTERS: [(&str, &str); 9] = [
        ("account", "account"),
        ("job_name", "name"),
        ("job_state", "state"),
        ("nodes", "nodelist"),
        ("partition", "partition"),
        ("qos", "qos"),
        ("reservation", "reservation"),
        ("user_id", "user"),
        ("wckey", "wckey"),
    ];
    let mut fields = Fields::of(body, warnings)?;
    let mut args = Vec::new();
    for (name, option) in FILTERS.into_iter().chain([("user_name", "user")]) {
        let value = fields.list(name)?.unwrap_or_default().join(",");
        args.extend((!value.trim_matches(',').is_empty()).then(|| format!("--{option}={value}")));
    }
    let read = scancel::COMMAND.split(&args).and_then(|line| {
        let mut asked = Options::default();
        scancel::COMMAND.apply(&mut asked, &line.options, crate::option::Source::CommandLine, context).map(|()| asked)
    });
    let mut asked = read.map_err(|error| Problem::invalid(error.text.trim_end()))?;
    let named = fields.list("jobs")?.unwrap_or_default();
    if named.len() > JOBS_MAX {
        return Err(Problem::invalid(format!("A request may name at most {JOBS_MAX} jobs")));
    }
    asked.jobs = named.iter().map(|text| selector(text)).collect::<Result<_, _>>()?;
    if asked.jobs.is_empty() && !asked.has_filter() {
        return Err(Problem::new(2173, "Signal request failed"));
    }
    with_signal(asked, &mut fields)
}

fn with_signal(asked: Options, fields: &mut Fields<'_>) -> Result<Options, Problem> {
    let flags = fields.words("flags", &SIGNAL_FLAGS)?;
    // Slurm says this with the status 200.
    let unknown = |text: &str| Problem::new(0, format!("Unknown signal {text:.80}")).at("#/signal/");
    let signal = fields.text("signal")?.filter(|text| !text.is_empty());
    let signal = signal.map(|text| signal::parse(&text).ok_or_else(|| unknown(&text))).transpose()?;
    Ok(Options { signal, batch: flags.contains(&0), full: flags.contains(&1), ..asked })
}

/// A job's id in a request.
///
/// # Errors
/// It is none.
pub fn selector(text: &str) -> Result<jobid::Selector, Problem> {
    jobid::parse(text).ok_or_else(|| Problem::invalid(format!("Rejecting request. \"{text:.80}\" is not a job id")))
}
