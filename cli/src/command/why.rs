//! `gpun why JOB`: what keeps a job from starting, in sentences, from the code that decided.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::{
    text::jobid,
    why::{self, array, figures, sentence},
};
use gpun_depot::{client::Depot, error::DepotError};
use gpun_proto::{
    core::{
        JobId,
        accounting::book::Book,
        command::JobRef,
        job::Job,
        moves::Course,
        view::{Cause, WhyView},
    },
    decode, encode,
    pb::{self, DepotJobStatuses, depot_ask::Ask},
    quick::Quick,
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::{catalog::examples, controller, job::depot, out::Out};

#[doc(hidden)]
pub use crate::former::command::why::*;

/// The depot is asked about at most this many tasks of an array.
const STATUSES_MAX: usize = 50;

/// Say why a job waits, when it will start and what would help; or how it ended.
///
/// The answer comes from the scheduler's last plan, or from the history.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun why 17", "what job 17 waits for"),
]))]
pub struct Options {
    /// A number, a task of an array such as 17_3, or a whole array
    job: String,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Asks and prints.
///
/// # Errors
/// Nobody answers, or there is no such job.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let text = &args.job;
    let wanted = jobid::parse(text)
        .with_context(|| format!("`{text}` is not a job id: write 17, 17_3 or 17_[1-4]"))?
        .reference();
    let mut quick = controller::connect()?;
    let reply = quick.why(&pb::WhyRequest { job: encode(&wanted) })?;
    let mut answers: Vec<WhyView> = reply.answers.iter().map(|answer| decode(answer)).collect::<Result<_, _>>()?;
    if answers.is_empty() {
        answers = from_history(&mut quick, &wanted)?;
    }
    if answers.is_empty() {
        bail!("no job {text} is in the queue or in the history; `sacct` lists your jobs");
    }
    array::sort(&mut answers);
    add_figures(&mut quick, &mut answers);
    if args.json {
        let list: Vec<Value> = answers.iter().map(as_json).collect();
        out.line(&json!({ "jobs": list }).to_string());
        return Ok(0);
    }
    let zone = crate::zone::local();
    let statuses = depot_statuses(&answers);
    let depot_lines = |job: &Job| {
        let mut lines = statuses.get(&job.id).cloned().unwrap_or_default();
        if let Some(Ok(progress)) = job.awaited_image().map(depot::progress) {
            lines.push(format!("Of its image, {}.", depot::progress_text(&progress)));
        }
        lines
    };
    out.text(&array::summary(&answers, &zone, depot_lines));
    Ok(0)
}

/// Adds the sizes of nodes and the values of limits. They are left out if the controller refuses to show them.
fn add_figures(quick: &mut Quick, answers: &mut [WhyView]) {
    if answers.iter().any(figures::lacks_sizes)
        && let Ok((views, _)) = controller::list_nodes(quick, Vec::new())
    {
        for answer in &mut *answers {
            let own =
                views.iter().filter(|view| view.partitions.iter().any(|name| answer.job.partitions.contains(name)));
            let nodes: Vec<_> = own.map(|view| &view.node).collect();
            figures::add_sizes(answer, &nodes);
        }
    }
    if answers.iter().any(figures::lacks_limit)
        && let Ok(book) = controller::show_accounting(quick)
        && let Ok(views) = controller::list_partitions(quick, Vec::new())
    {
        let book = Book::from_view(&book);
        for answer in answers {
            let all = views.iter().map(|view| &view.partition);
            let partitions: Vec<_> = all.filter(|partition| answer.job.partitions.contains(&partition.name)).collect();
            figures::add_limit(answer, &book, &partitions);
        }
    }
}

/// Returns the jobs that have ended and left the queue.
fn from_history(quick: &mut Quick, wanted: &JobRef) -> anyhow::Result<Vec<WhyView>> {
    let request = pb::ListRecordsRequest { jobs: vec![encode(wanted)], ..pb::ListRecordsRequest::default() };
    let mut answers = Vec::new();
    controller::each_records(quick, &request, |found| {
        answers.extend(found.records.into_iter().map(|record| WhyView::of_history(record.view)));
    })?;
    Ok(answers)
}

/// Returns the depot's lines on the missing files of sealed jobs that have ended or started again. It tells only a job's own user.
fn depot_statuses(answers: &[WhyView]) -> BTreeMap<JobId, Vec<String>> {
    let sealed = answers.iter().map(|answer| &answer.job.job).filter(|job| job.spec.is_sealed());
    let with_past_run = sealed.filter(|job| job.state.is_final() || job.restarts > 0);
    let mut statuses = BTreeMap::new();
    for job in with_past_run.take(STATUSES_MAX) {
        let Ok(mut depot) = Depot::connect(&depot::socket()) else { break };
        match depot.call::<DepotJobStatuses>(Ask::Jobs(job.id.to_string())) {
            Ok(found) => statuses.extend(found.jobs.into_iter().map(|status| (JobId(status.job_id), status.lines))),
            Err(DepotError::Unavailable(_)) => break,
            Err(_) => {}
        }
    }
    statuses
}

fn as_json(answer: &WhyView) -> Value {
    let job = &answer.job.job;
    let ahead =
        |(job, user, priority): &(JobId, String, u32)| json!({ "job_id": job.0, "user": user, "priority": priority });
    let causes: Vec<Value> = answer
        .causes
        .iter()
        .map(|cause| {
            let text = sentence(cause, &TimeZone::UTC);
            match cause {
                Cause::WaitsFor { jobs, until } => json!({
                    "kind": "waits_for", "jobs": jobs.iter().map(|job| job.0).collect::<Vec<_>>(),
                    "until_ms": until.map(|at| at.0), "text": text,
                }),
                Cause::Behind { job } => json!({ "kind": "behind", "job": job.0, "text": text }),
                Cause::Short { what, nodes, of, names } => {
                    json!({ "kind": "short", "what": what, "nodes": nodes, "of": of, "names": names, "text": text })
                }
                Cause::Limit { what } => json!({ "kind": "limit", "what": what, "text": text }),
                Cause::Held { by_operator } => json!({ "kind": "held", "by_operator": by_operator, "text": text }),
                Cause::Begin { at } => json!({ "kind": "begin", "at_ms": at.0, "text": text }),
            }
        })
        .collect();
    json!({
        "job_id": job.id.0, "id": jobid::shown_id(job), "name": job.spec.name, "user": job.owner.user,
        "state": format!("{:?}", job.state).to_uppercase(), "ahead": answer.ahead,
        "ahead_first": answer.ahead_first.iter().map(ahead).collect::<Vec<_>>(), "priority": job.priority,
        "promised": answer.is_promised, "would_start_with": answer.hints, "checkpoint_every_s": answer.checkpoint_every_s,
        "causes": causes,
        "start_estimate_ms": answer.job.start_estimate.map(|at| at.0),
        "planned_nodes": answer.job.planned_nodes, "nodes": answer.job.nodes,
        "last_move": job.moved.as_ref().map(|moved| {
            let course = match moved.course {
                Course::Continues => "continues",
                Course::GoesBack => "goes_back",
                Course::StartsAgain => "starts_again",
            };
            let is_bound = moved.course == Course::StartsAgain;
            json!({ "course": course, "lost_s": moved.lost_s, "lost_s_is_upper_bound": is_bound, "cause": moved.cause() })
        }),
        "text": why::sentences(answer, &TimeZone::UTC),
    })
}
