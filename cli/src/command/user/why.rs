//! `gpun why` explains why a job waits, or how it ended.
//!
//! The causes come from the scheduler that made the decision. This module fetches them together with the figures that
//! they refer to, and [`gpun_compat::why`] turns them into sentences.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::{
    text::jobid,
    why::{
        self, array,
        containers::{self, ContainerSign},
        figures, sentence,
    },
};
use gpun_depot::{client::Depot, error::DepotError};
use gpun_proto::{
    core::{
        JobId,
        accounting::book::Book,
        command::JobRef,
        depot::PinnedImage,
        job::{Job, JobState},
        moves::Course,
        view::{Cause, WhyView},
    },
    decode, encode,
    pb::{self, DepotJobStatus, DepotJobStatuses, DepotProgress, depot_ask::Ask},
    quick::BlockingClient,
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::{catalog::examples, controller, job::depot, out::Out};

/// The depot is asked about at most this many tasks of an array.
const DEPOT_QUERIES_MAX: usize = 50;

/// Explain why a job is waiting, when it will start and what would help; or how it ended.
///
/// The answer comes from the scheduler's last plan, or from the history.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun why 17", "show what job 17 is waiting for"),
]))]
pub struct Options {
    /// A number, a task of an array such as 17_3, or a whole array
    job: String,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let name = &args.job;
    let selector = jobid::parse(name)
        .with_context(|| format!("`{name}` is not a job id: use a form such as 17, 17_3 or 17_[1-4]"))?;
    let reference = selector.reference();
    let mut client = controller::connect()?;
    let mut answers = fetch_from_queue(&mut client, &reference)?;
    if answers.is_empty() {
        answers = fetch_from_history(&mut client, &reference)?;
    }
    if answers.is_empty() {
        bail!("job {name} is not in the queue or the history; `sacct` lists your jobs");
    }
    array::sort(&mut answers);
    add_node_sizes(&mut client, &mut answers);
    add_limit_values(&mut client, &mut answers);
    let warnings = fetch_container_warnings(&mut client, &reference, &answers);
    if args.json {
        let jobs: Vec<Value> = answers.iter().map(|answer| answer_json(answer, &warnings)).collect();
        out.line(&json!({ "jobs": jobs }).to_string());
        return Ok(0);
    }
    let zone = crate::zone::local();
    let statuses = fetch_depot_statuses(&answers);
    for job in answers.iter_mut().map(|answer| &mut answer.job.job) {
        if job.is_resumable() && statuses.get(&job.id).is_some_and(|status| status.has_lost_saves) {
            job.make_mut().give_up_saves();
        }
    }
    out.text(&array::summary(&answers, &zone, |job: &Job| {
        let mut lines = depot_lines(job, &statuses);
        lines.extend(warnings.get(&job.id).cloned());
        lines
    }));
    Ok(0)
}

fn fetch_from_queue(client: &mut BlockingClient, reference: &JobRef) -> anyhow::Result<Vec<WhyView>> {
    let reply = client.why(&pb::WhyRequest { job: encode(reference) })?;
    let mut answers = Vec::new();
    for bytes in &reply.answers {
        answers.push(decode(bytes)?);
    }
    Ok(answers)
}

/// Returns answers for jobs that have ended and left the queue.
fn fetch_from_history(client: &mut BlockingClient, reference: &JobRef) -> anyhow::Result<Vec<WhyView>> {
    let request = pb::ListRecordsRequest { jobs: vec![encode(reference)], ..pb::ListRecordsRequest::default() };
    let mut answers = Vec::new();
    controller::each_records(client, &request, |page| {
        answers.extend(page.records.into_iter().map(|record| WhyView::of_history(record.view)));
    })?;
    Ok(answers)
}

/// Adds the sizes of the nodes in each job's partitions. They are left out if the controller refuses to show them.
fn add_node_sizes(client: &mut BlockingClient, answers: &mut [WhyView]) {
    if !answers.iter().any(figures::lacks_sizes) {
        return;
    }
    let Ok((views, _)) = controller::list_nodes(client, Vec::new()) else { return };
    for answer in answers {
        figures::add_sizes_in_partitions(answer, &views);
    }
}

/// Adds the values of the limits that hold jobs back. They are left out if the controller refuses to show them.
fn add_limit_values(client: &mut BlockingClient, answers: &mut [WhyView]) {
    if !answers.iter().any(figures::lacks_limit) {
        return;
    }
    let Ok(accounting) = controller::show_accounting(client) else { return };
    let Ok(views) = controller::list_partitions(client, Vec::new()) else { return };
    let book = Book::from_view(&accounting);
    for answer in answers {
        let mut partitions: Vec<_> = views.iter().map(|view| &view.partition).collect();
        partitions.retain(|partition| answer.job.partitions.contains(&partition.name));
        figures::add_limit(answer, &book, &partitions);
    }
}

/// Returns a warning for each job that runs a container of its own, or whose script will. The controller shows scripts
/// and processes only to a job's user and to operators, so others get none.
fn fetch_container_warnings(
    client: &mut BlockingClient,
    reference: &JobRef,
    answers: &[WhyView],
) -> BTreeMap<JobId, String> {
    let mut jobs: Vec<&Job> = answers.iter().map(|answer| &*answer.job.job).collect();
    jobs.retain(|job| containers::may_be_saved(job));
    let mut warnings = BTreeMap::new();
    let Some(first) = jobs.first() else { return warnings };
    // The tasks of an array share one script.
    let request = pb::ShowScriptRequest { job_id: first.id.0, ..pb::ShowScriptRequest::default() };
    let in_script = client.show_script(&request).ok().and_then(|reply| containers::find_in_script(&reply.script));
    let is_any_running = jobs.iter().any(|job| job.state == JobState::Running);
    let running = if is_any_running { fetch_jobs_with_containers(client, reference) } else { BTreeSet::new() };
    for job in jobs {
        let sign = if running.contains(&job.id) { Some(ContainerSign::Running) } else { in_script };
        if let Some(sign) = sign {
            warnings.insert(job.id, containers::warning(job, sign));
        }
    }
    warnings
}

/// Asks the nodes which of the referenced jobs run a container of their own at this moment.
fn fetch_jobs_with_containers(client: &mut BlockingClient, reference: &JobRef) -> BTreeSet<JobId> {
    let reply = client.measure_jobs(&pb::MeasureJobsRequest { job: encode(reference) }).unwrap_or_default();
    let mut ids = BTreeSet::new();
    for job in &reply.jobs {
        if job.nodes.iter().flat_map(|node| &node.steps).any(|step| step.has_own_namespaces) {
            ids.insert(JobId(job.job_id));
        }
    }
    ids
}

/// Returns the lines about a job's files from `statuses`, and the progress of an image that the job waits for.
fn depot_lines(job: &Job, statuses: &BTreeMap<JobId, DepotJobStatus>) -> Vec<String> {
    let mut lines = statuses.get(&job.id).map(|status| status.lines.clone()).unwrap_or_default();
    // The sentences about the job itself have said this.
    lines.retain(|line| !line.ends_with(&why::training::how_to_continue(job)));
    lines.extend(job.awaited_image().and_then(|image| download_line(image, depot::progress)));
    lines
}

/// Describes the depot's download of an image, if there is one. A job also awaits its image while a node fetches that
/// or the job's data from the depot, and its causes then say so.
fn download_line(image: &PinnedImage, ask_depot: impl Fn(&PinnedImage) -> io::Result<DepotProgress>) -> Option<String> {
    if image.is_sent {
        return None;
    }
    match ask_depot(image) {
        Ok(progress) if progress.done => None,
        Ok(progress) => Some(format!("Image download: {}.", depot::progress_text(&progress))),
        Err(error) => Some(format!("The depot cannot be asked how far the image is: {error}.")),
    }
}

/// Returns the depot's lines on the transfers of sealed jobs, and on the missing files of those that have ended or started
/// again. The depot answers only for the caller's own jobs.
fn fetch_depot_statuses(answers: &[WhyView]) -> BTreeMap<JobId, DepotJobStatus> {
    let has_past_run = |job: &Job| job.state.is_final() || job.restarts > 0;
    let sealed = answers.iter().map(|answer| &answer.job.job).filter(|job| job.spec.is_sealed());
    let (with_past_run, others): (Vec<_>, Vec<_>) = sealed.partition(|job| has_past_run(job));
    let running = others.into_iter().filter(|job| job.holds_resources());
    let mut statuses = BTreeMap::new();
    for job in with_past_run.into_iter().chain(running).take(DEPOT_QUERIES_MAX) {
        let Ok(mut depot) = Depot::connect(&depot::socket()) else { break };
        match depot.call::<DepotJobStatuses>(Ask::Jobs(job.id.to_string())) {
            Ok(found) => {
                for mut status in found.jobs {
                    let mut lines: Vec<String> = status.transfers.iter().map(depot::transfer_line).collect();
                    if has_past_run(job) {
                        lines.append(&mut status.lines);
                    }
                    statuses.entry(JobId(status.job_id)).or_insert(DepotJobStatus { lines, ..status });
                }
            }
            Err(DepotError::Unavailable(_)) => break,
            Err(_) => {}
        }
    }
    let mut unsettled =
        answers.iter().map(|answer| &answer.job.job).filter(|job| job.spec.is_sealed() && !job.is_settled()).peekable();
    if unsettled.peek().is_some()
        && let Some(why) = depot::socket().parent().and_then(crate::machine::depot_state::outage)
    {
        for job in unsettled {
            statuses
                .entry(job.id)
                .or_default()
                .lines
                .push(format!("its files wait where they are until the depot is back: {why}"));
        }
    }
    statuses
}

fn answer_json(answer: &WhyView, container_warnings: &BTreeMap<JobId, String>) -> Value {
    let job = &answer.job.job;
    let mut ahead_first = Vec::new();
    for (id, user, priority) in &answer.ahead_first {
        ahead_first.push(json!({ "job_id": id.0, "user": user, "priority": priority }));
    }
    let causes: Vec<Value> = answer.causes.iter().map(cause_json).collect();
    json!({
        "job_id": job.id.0,
        "id": jobid::shown_id(job),
        "name": job.spec.name,
        "user": job.owner.user,
        "state": format!("{:?}", job.state).to_uppercase(),
        "ahead": answer.ahead,
        "ahead_first": ahead_first,
        "priority": job.priority,
        "promised": answer.is_promised,
        "would_start_with": answer.hints,
        "checkpoint_every_s": answer.checkpoint_every_s,
        "causes": causes,
        "start_estimate_ms": answer.job.start_estimate.map(|at| at.0),
        "planned_nodes": answer.job.planned_nodes,
        "nodes": answer.job.nodes,
        "container_warning": container_warnings.get(&job.id),
        "last_move": last_move_json(job),
        "training": training_json(answer),
        "text": why::sentences(answer, &TimeZone::UTC),
    })
}

fn cause_json(cause: &Cause) -> Value {
    let text = sentence(cause, &TimeZone::UTC);
    match cause {
        Cause::WaitsFor { jobs, until } => {
            let ids: Vec<_> = jobs.iter().map(|job| job.0).collect();
            json!({ "kind": "waits_for", "jobs": ids, "until_ms": until.map(|at| at.0), "text": text })
        }
        Cause::Behind { job } => json!({ "kind": "behind", "job": job.0, "text": text }),
        Cause::Short { what, nodes, of, names } => {
            json!({ "kind": "short", "what": what, "nodes": nodes, "of": of, "names": names, "text": text })
        }
        Cause::Limit { what } => json!({ "kind": "limit", "what": what, "text": text }),
        Cause::Held { by_operator } => json!({ "kind": "held", "by_operator": by_operator, "text": text }),
        Cause::Begin { at } => json!({ "kind": "begin", "at_ms": at.0, "text": text }),
    }
}

/// Describes what the job's trainings have reported, or returns `null` if it has no `--checkpoint=training`.
fn training_json(answer: &WhyView) -> Value {
    let job = &answer.job.job;
    if !job.spec.saves_training() {
        return Value::Null;
    }
    let status = job.training_status();
    let status = status.as_ref();
    json!({
        "has_reported": status.is_some_and(|status| status.has_reported),
        "saved_step": job.training_save().map(|save| save.step),
        "resumed_step": status.and_then(|status| status.resumed_step),
        "problem": status.and_then(|status| status.problem).map(|problem| &problem.reason),
        "every_s": answer.training_every_s,
        "progress": job.map_progress().map(|progress| json!({
            "items_done": progress.done,
            "items_total": progress.total,
            "time": progress.at.as_s(),
            "expected_end": progress.expected_end().map(|end| end.as_s()),
        })),
    })
}

/// Describes the job's last move, or returns `null` if it has never moved.
fn last_move_json(job: &Job) -> Value {
    let Some(moved) = &job.moved else { return Value::Null };
    let course = match moved.course {
        Course::Continues => "continues",
        Course::GoesBack => "goes_back",
        Course::StartsAgain => "starts_again",
    };
    json!({
        "course": course,
        "lost_s": moved.lost_s,
        "lost_s_is_upper_bound": moved.course != Course::Continues,
        "cause": moved.cause(),
    })
}

#[cfg(test)]
mod tests {
    use gpun_proto::core::Digest;

    use super::*;

    #[test]
    fn a_download_is_shown_only_while_the_depot_downloads() {
        let unknown = DepotProgress { problem: "submit the job again".to_owned(), failed: true, ..Default::default() };
        let halfway = DepotProgress { bytes: 2, of_bytes: 4, ..DepotProgress::default() };
        // Whether the user has sent the image, what the depot says of it, and the line.
        let rows = [
            (true, unknown, None),
            (false, DepotProgress { bytes: 4, done: true, ..halfway.clone() }, None),
            (false, halfway, Some("Image download: 2 bytes of 4 bytes are in the depot.")),
        ];
        for (is_sent, progress, right) in rows {
            let digest = Digest([1; 32]);
            let image =
                PinnedImage { digest, bytes: 4, architectures: Vec::new(), is_sent, is_there: false, cuda: None };
            assert_eq!(download_line(&image, |_| Ok(progress.clone())).as_deref(), right);
        }
    }
}
