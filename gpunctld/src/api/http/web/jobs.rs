//! The pages of a user's jobs.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use axum::extract::{Path, RawQuery};
use gpun_compat::{
    format::job::JobRow,
    names::{job_state, reason},
    rest::submit::{advice, of_script},
    scancel,
    text::{hostlist, jobid::shown_id, time},
    why,
};
use gpun_core::{
    JobId, Outcome, Refusal, RequestId, Shared, State, TimeMs,
    authz::{Call, Subject, authorize},
    command::{Act, JobRef},
    history::{AttemptEnd, Record},
    job::{Job, JobState},
    node::Node,
    view::{JobView, WhyView},
};
use gpun_proto::{
    encode, gate,
    pb::{self, node_answer, node_ask::Ask},
};
use gpun_sched::Plan;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{super::Surroundings, Answer, Browser, Json, LoggedIn, Sent, campus::gpus_of};
use crate::{
    api::{Error, blocking, read::views::job_view},
    log::propose::clock_now,
};

/// Most rows of a table.
const ROWS_MAX: usize = 200;
/// Jobs that have ended are listed for so long, in seconds.
const ENDED_S: u64 = 7 * 86_400;

fn reference(job: JobId) -> JobRef {
    JobRef { job, tasks: None, component: None }
}

fn row(view: &JobView, around: &Surroundings) -> Value {
    let (job, row) = (&*view.job, JobRow::new(view));
    // A start that is far away only says that some job has no time limit.
    let is_known = job.run.is_some() || view.start_estimate.is_none_or(|at| at.since_s(clock_now()) < why::FAR_S);
    let time = |at: Option<TimeMs>| at.filter(|_| is_known).map(|at| at.as_s());
    let tres = around.show(|shown| row.tres(shown));
    json!({
        "id": job.id.0, "label": shown_id(job), "name": job.spec.name, "user": job.owner.user,
        "state": job_state::of(job).long, "is_over": job.state.is_final(), "reason": reason::word(view),
        "nodes": row.node_list(), "cpus": tres.cpus,
        "gpus": tres.gres.iter().filter(|(name, _)| name == "gpu").map(|(_, count)| count).sum::<u64>(),
        "submitted": job.submitted.as_s(), "start": time(row.start()), "end": time(row.end()),
    })
}

/// The first of these jobs, and how many there are.
pub fn table(state: &State, plan: &Plan, jobs: &[&Shared<Job>], around: &Surroundings) -> Value {
    let count = |wanted| jobs.iter().filter(|job| job.state == wanted).count();
    let rows = jobs.iter().take(ROWS_MAX).map(|job| row(&job_view(state, plan, job), around));
    json!({
        "now": around.now_s, "running": count(JobState::Running), "waiting": count(JobState::Pending), "total": jobs.len(),
        "jobs": Value::from_iter(rows),
    })
}

/// From when and until when an attempt had its nodes.
pub fn stay(job: &Job) -> Option<(u64, Option<u64>)> {
    let run = job.run.as_ref()?;
    Some((run.launched.unwrap_or(run.placed).as_s(), job.ended.map(|at| at.as_s())))
}

impl Browser {
    /// The attempts of a job, oldest first, and how it is now.
    async fn find(&self, id: u32) -> Result<(Vec<Record>, JobView), Error> {
        let request = pb::ListRecordsRequest {
            jobs: vec![encode(&reference(JobId(id)))],
            duplicates: true,
            ..Default::default()
        };
        let (_slot, records) = self.service.records(&self.caller, request).await?.records();
        // The number of an array also means its tasks.
        let own = records.filter(move |record| record.as_ref().ok().is_none_or(|record| record.view.job.id.0 == id));
        let mut all = blocking(move || own.collect::<Result<Vec<_>, _>>()).await??;
        all.sort_by_key(|record| (record.end == AttemptEnd::WithJob, record.view.job.attempt));
        let view = all.last().ok_or_else(|| Error::NotFound(format!("There is no job {id}.")))?.view.clone();
        Ok((all, view))
    }

    fn may(&self, call: Call, job: &Job) -> bool {
        authorize(&self.service.view(), &self.caller, call, Subject::Job(job)).is_ok()
    }

    fn require_output_of(&self, job: &Job) -> Result<(), Error> {
        if !self.may(Call::ReadOutput, job) {
            return Err(Error::Denied(format!("Job {} belongs to {}.", job.id, job.owner.user)));
        }
        Ok(())
    }

    /// Asks the web proxy of this machine, or else that of the machine where the job was submitted.
    async fn app(&self, job: &Job, wants_link: bool) -> Result<Option<pb::Published>, Error> {
        self.require_output_of(job)?;
        let service = &self.service;
        let again = Some(pb::PublishAgain { uid: job.owner.uid, wants_link });
        let request =
            pb::Publish { name: gate::notebook_name(job.id.0), job_id: job.id.0, again, ..Default::default() };
        let (dir, asked) = (service.about.cluster_dir.clone(), request.clone());
        if let Ok(Some(published)) = blocking(move || gate::ask(dir.as_ref(), &asked)).await? {
            return Ok(Some(published));
        }
        let state = service.view();
        let Some(node) = submitted_on(&state, job) else { return Ok(None) };
        Ok(match service.ask_node(node, Ask::App(request)).await {
            Ok(node_answer::Answer::App(published)) => Some(published),
            _ => None,
        })
    }
}

fn submitted_on<'a>(state: &'a State, job: &Job) -> Option<&'a Node> {
    let is_it = |node: &Node| job.spec.submit_host.as_ref() == Some(&node.inventory.host_name) && !node.inventory.apart;
    state.nodes().map(|node| &**node).find(|node| is_it(node))
}

pub async fn list(request: LoggedIn) -> Answer {
    let browser = request.permit(Call::ShowRecords)?;
    let Browser { http, service, caller, .. } = &browser;
    let uid = caller.uid();
    let around = browser.surroundings();
    let make = async {
        let (now, around) = (clock_now(), around.clone());
        let (users, from_ms) = (vec![uid.to_string()], now.0.saturating_sub(ENDED_S * 1000));
        let request = pb::ListRecordsRequest { users, from_ms, until_ms: now.0, ..Default::default() };
        let (_slot, records) = service.records(caller, request).await?.records();
        blocking(move || {
            let mut newest = BTreeMap::new();
            for record in records {
                let view = record?.view;
                newest.extend(view.job.state.is_final().then_some((view.job.id, view)));
                (newest.len() > ROWS_MAX).then(|| newest.pop_first());
            }
            Ok(newest.values().rev().map(|view| row(view, &around)).collect())
        })
        .await?
    };
    let ended: Vec<Value> = http.kept.ended.get(uid, Duration::from_secs(30), make).await?;
    let state = service.fresh_view().await?;
    let plan = service.volatile.plan.load_full();
    blocking(move || {
        let mut own: Vec<_> = state.jobs().filter(|job| job.owner.uid == uid).collect();
        own.sort_by_key(|job| (job.state.is_final(), Reverse(job.id)));
        let mut table = table(&state, &plan, &own, &around);
        let is_gone = |row: &Value| row["id"].as_u64().is_some_and(|id| state.job(JobId(id as u32)).is_none());
        let gone: Vec<Value> = ended.into_iter().filter(is_gone).collect();
        table["total"] = json!(own.len() + gone.len());
        if let Value::Array(rows) = &mut table["jobs"] {
            rows.extend(gone.into_iter().take(ROWS_MAX - rows.len()));
        }
        Json(table)
    })
    .await
}

pub async fn detail(request: LoggedIn, Path(id): Path<u32>) -> Answer {
    let browser = request.permit(Call::ShowRecords)?;
    let (attempts, view) = browser.find(id).await?;
    let Browser { http, service, caller, .. } = &browser;
    let job = &*view.job;
    let state = service.view();
    let explain = async {
        let answer =
            service.why(caller, scancel::meant(job, &[])).await?.into_iter().find(|one| one.job.job.id == job.id);
        let answer = answer.unwrap_or_else(|| WhyView::of_history(view.clone()));
        Ok(why::sentences(&answer, &http.zone))
    };
    let why = http.kept.why.get((job.id, job.restarts, job.state.number()), Duration::from_secs(3), explain).await?;
    let stays = attempts.iter().filter_map(|Record { view, .. }| {
        let (start, end) = stay(&view.job)?;
        Some(json!({"nodes": hostlist::compress(&view.nodes), "start": start, "end": end}))
    });
    let is_yours = browser.may(Call::InspectJob, job);
    let mut gpus = Vec::new();
    for alloc in job.run.iter().filter(|_| job.holds_resources()).flat_map(|run| &run.allocs) {
        let Some(node) = state.node(alloc.node) else { continue };
        // As with sstat, what a job uses is not for others.
        let readings = if is_yours { service.volatile.readings_of(node) } else { Vec::new() };
        gpus.extend(gpus_of(node, alloc).into_iter().map(|index| {
            let reading = readings.iter().find(|one| one.position == index);
            let own = reading.and_then(|one| one.jobs.iter().find(|(id, _)| *id == job.id)).map(|(_, usage)| usage);
            let percent = own.and_then(|usage| usage.percent).or(reading.and_then(|one| one.percent));
            json!({"node": node.name, "index": index, "percent": percent, "memory_mib": own.map(|usage| usage.memory.0)})
        }));
    }
    let has_notebook = !job.state.is_final() && matches!(browser.app(job, false).await, Ok(Some(_)));
    let around = browser.surroundings();
    Ok(Json(json!({
        "now": around.now_s, "job": row(&view, &around), "comment": job.spec.comment.as_deref().unwrap_or_default(),
        "why": Vec::from_iter(why.lines().map(str::trim)), "stays": Value::from_iter(stays), "gpus": gpus,
        "is_yours": is_yours, "has_notebook": has_notebook,
    })))
}

pub async fn output(request: LoggedIn, Path(id): Path<u32>, RawQuery(query): RawQuery) -> Answer {
    let browser = request.permit(Call::ReadOutput)?;
    let (attempts, view) = browser.find(id).await?;
    let service = &browser.service;
    let job = &*view.job;
    let row = JobRow::new(&view);
    browser.require_output_of(job)?;
    let (state, path) = (service.view(), row.expanded(&row.std_out()));
    let from = query.and_then(|query| query.strip_prefix("from=")?.parse().ok());
    let last = attempts.iter().rev().find_map(|record| state.node(record.view.job.run.as_ref()?.script_node()?));
    let nodes = match &job.spec.workspace {
        Some(workspace) => [state.node_named(&workspace.porter).map(|node| &**node), None],
        None => [last.map(|node| &**node), submitted_on(&state, job)],
    };
    let mut why = Error::NotFound("The job has not started.".to_owned());
    for node in nodes.into_iter().flatten() {
        let ask = Ask::Output(pb::ReadOutput { owner: encode(&*job.owner), path: path.clone(), from });
        match service.ask_node(node, ask).await {
            Ok(node_answer::Answer::Output(part)) => {
                let whole = whole_characters(&part.bytes);
                let next = part.from.saturating_add(whole.len() as u64);
                return Ok(Json(
                    json!({"path": path, "from": part.from, "next": next, "text": String::from_utf8_lossy(whole)}),
                ));
            }
            Ok(_) => {}
            Err(error) => why = Error::NotFound(format!("{path} cannot be read. {error}")),
        }
    }
    Err(why)
}

/// Without a last character that is not complete yet.
fn whole_characters(bytes: &[u8]) -> &[u8] {
    let rest = bytes.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    let is_begun = str::from_utf8(rest).is_err_and(|error| error.error_len().is_none());
    if is_begun { &bytes[..bytes.len() - rest.len()] } else { bytes }
}

#[derive(Deserialize)]
pub struct Script {
    script: String,
    directory: String,
}

pub async fn submit(request: LoggedIn, Sent(Script { script, directory }): Sent<Script>) -> Answer {
    let browser = request.permit(Call::Submit)?;
    let Browser { service, caller, .. } = &browser;
    let owner = service.owner(caller.identity().clone()).await?;
    let around = browser.surroundings();
    let login = [
        ("HOME", &*owner.home),
        ("USER", &owner.user),
        ("LOGNAME", &owner.user),
        ("PATH", "/usr/local/bin:/usr/bin:/bin"),
    ];
    let variables = login.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let job =
        blocking(move || of_script(script, &directory, variables, &around.context())).await?.map_err(Error::Invalid)?;
    match service.submit_read(caller, RequestId(rand::random()), job).await {
        Err(Error::Refused(refusal)) if let Some(advice) = advice(&refusal) => Err(Error::Invalid(advice.to_owned())),
        submitted => Ok(Json(json!({"id": submitted?.0}))),
    }
}

pub async fn cancel(request: LoggedIn, Path(id): Path<u32>) -> Answer {
    let browser = request.permit(Call::ControlJob)?;
    let (_, view) = browser.find(id).await?;
    match browser.service.act(&browser.caller, Act::Cancel(scancel::meant(&view.job, &[]))).await? {
        Outcome::Refused(refusal) => Err(refusal.into()),
        _ => Ok(Json(json!({}))),
    }
}

#[derive(Deserialize)]
pub struct More {
    seconds: u64,
}

pub async fn extend(request: LoggedIn, Path(id): Path<u32>, Sent(More { seconds }): Sent<More>) -> Answer {
    let browser = request.permit(Call::ControlJob)?;
    let service = &browser.service;
    let limit = async || {
        Ok::<_, Error>(service.fresh_view().await?.job(JobId(id)).ok_or(Refusal::UnknownJob)?.time_limit.seconds())
    };
    let had_s = limit().await?.ok_or_else(|| Error::Invalid("The job has no time limit.".to_owned()))?;
    let obstacle = service.extend(&browser.caller, JobId(id), had_s.saturating_add(seconds)).await?;
    let got_s = limit().await?.unwrap_or(had_s).saturating_sub(had_s);
    let message = match obstacle.as_ref().map(why::obstacle) {
        None => format!("The job gets {} more.", time::long(got_s)),
        Some(why) if got_s == 0 => format!("The job gets no more time: {why}."),
        Some(why) => format!("The job gets only {} more: {why}.", time::long(got_s)),
    };
    Ok(Json(json!({"message": message})))
}

pub async fn notebook(request: LoggedIn, Path(id): Path<u32>) -> Answer {
    let browser = request.permit(Call::ReadOutput)?;
    let (_, view) = browser.find(id).await?;
    let none = || Error::NotFound(format!("The job has no notebook: `gpun notebook {id}` starts one."));
    Ok(Json(json!({"link": browser.app(&view.job, true).await?.ok_or_else(none)?.link})))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_character_that_is_cut_waits_for_its_rest() {
        let rows: [(&[u8], usize); 5] =
            [(b"", 0), ("aé".as_bytes(), 3), (b"a\xc3", 1), (b"\xff\xe2\x82", 1), (b"a\xff", 2)];
        for (bytes, length) in rows {
            assert_eq!(super::whole_characters(bytes).len(), length, "{bytes:?}");
        }
    }
}
