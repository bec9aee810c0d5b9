//! The dashboard's answers about one job: its row in a table, its details and output, and actions on it.

use axum::extract::{Path, RawQuery};
use gpun_compat::{
    format::job::JobRow,
    names::{job_state, reason},
    scancel,
    text::{hostlist, jobid::shown_id, time},
    why,
};
use gpun_core::{
    JobId, Outcome, Refusal, State, TimeMs,
    authz::{Call, Subject, authorize},
    command::{Act, JobRef},
    history::{AttemptEnd, AttemptRecord},
    job::{Job, JobState},
    node::Node,
    run::Run,
    view::{JobView, WhyView},
};
use gpun_proto::{
    encode,
    pb::{self, node_answer, node_ask::Ask},
};
use jiff::tz::TimeZone;
use serde::Deserialize;
use serde_json::json;

use super::{super::RenderContext, Browser, Json, JsonBody, JsonResult, LoggedIn, campus::gpus_of, types};
use crate::{
    api::{Error, blocking, web_proxies::submitted_on},
    audit,
    log::propose::clock_now,
};

/// The explanation of a waiting job costs several plans, so it is reused for this many refreshes of a page.
const WHY_CACHE_REFRESHES: u32 = 12;
/// A recurring job can have 500,000 attempts in a year.
const ATTEMPTS_READ_MAX: u32 = 1000;

pub(super) fn job_row(view: &JobView, render: &RenderContext) -> types::Job {
    let job = &*view.job;
    let row = JobRow::new(view);
    // An expected start in the far future only means that some job has no time limit.
    let has_times =
        job.run.is_some() || view.start_estimate.is_none_or(|start| start.since_s(clock_now()) < why::FAR_S);
    let tres = render.show(|shown| row.tres(shown));
    types::Job {
        id: job.id.0,
        label: shown_id(job),
        name: job.spec.name.clone(),
        user: job.owner.user.clone(),
        state: job_state::of(job).long,
        is_over: job.state.is_final(),
        reason: reason::word(view),
        nodes: row.node_list(),
        gpus: tres.gres.iter().filter(|(name, _)| name == "gpu").map(|(_, count)| count).sum(),
        cpus: tres.cpus,
        submitted: job.submitted.as_s(),
        start: if has_times { row.start().map(TimeMs::as_s) } else { None },
        end: if has_times { row.end().map(TimeMs::as_s) } else { None },
    }
}

/// Returns when an attempt was launched, or when it was placed if it has not been launched.
pub(super) fn started_s(run: &Run) -> u64 {
    run.launched.unwrap_or(run.placed).as_s()
}

impl Browser {
    /// Returns the records of a job's latest attempts, oldest first, and the view of the last.
    pub(super) async fn find_attempts(&self, id: u32) -> Result<(Vec<AttemptRecord>, JobView), Error> {
        let request = pb::ListRecordsRequest {
            jobs: vec![encode(&JobRef { job: JobId(id), tasks: None, component: None })],
            duplicates: true,
            latest_max: Some(ATTEMPTS_READ_MAX),
            ..Default::default()
        };
        let (_slot, records) = self.service.records(&self.caller, request).await?.records();
        // An array's id also selects its tasks, which are left out here.
        let own = records.filter(move |record| record.as_ref().ok().is_none_or(|record| record.view.job.id.0 == id));
        let mut all = blocking(move || own.collect::<Result<Vec<_>, _>>()).await??;
        gpun_core::history::keep_last_round(&mut all, |record| &record.view.job);
        all.sort_by_key(|record| (record.end == AttemptEnd::WithJob, record.view.job.attempt));
        let view = all.last().ok_or_else(|| Error::NotFound(format!("There is no job {id}.")))?.view.clone();
        Ok((all, view))
    }

    pub(super) fn may(&self, call: Call, job: &Job) -> bool {
        authorize(&self.service.view(), &self.caller, call, Subject::Job(job)).is_ok()
    }

    /// Unlike [`Self::may`], this tells the audit trail.
    pub(super) fn is_allowed(&self, call: Call, job: &Job) -> bool {
        audit::check(&self.service.view(), &self.caller, call, Subject::Job(job)).is_ok()
    }

    pub(super) fn require_output_of(&self, job: &Job) -> Result<(), Error> {
        if !self.is_allowed(Call::ReadOutput, job) {
            return Err(Error::Denied(format!("Job {} belongs to {}.", job.id, job.owner.user)));
        }
        Ok(())
    }

    /// Returns the text of `gpun why` for a job, which may have left the state. Its times are in UTC, and the page
    /// converts them.
    async fn explain(&self, view: &JobView) -> Result<String, Error> {
        let answers = self.service.why(&self.caller, scancel::meant(&view.job, &[])).await?;
        let answer = answers.into_iter().find(|answer| answer.job.job.id == view.job.id);
        let mut answer = answer.unwrap_or_else(|| WhyView::of_history(view.clone()));
        // As in `gpun why`, the sizes are left out if nodes are private.
        if why::figures::lacks_sizes(&answer)
            && let Ok(nodes) = self.service.nodes(&self.caller, &[]).await
        {
            why::figures::add_sizes_in_partitions(&mut answer, &nodes);
        }
        Ok(why::sentences(&answer, &TimeZone::UTC))
    }

    /// Returns the GPUs that a job holds. As with `sstat`, their use is shown only if the caller may inspect the job.
    fn held_gpus(&self, state: &State, job: &Job, may_inspect: bool) -> Vec<types::JobGpu> {
        let mut gpus = Vec::new();
        if !job.holds_resources() {
            return gpus;
        }
        for alloc in job.run.iter().flat_map(|run| &run.allocs) {
            let Some(node) = state.node(alloc.node) else { continue };
            let readings = if may_inspect { self.service.volatile.readings_of(node) } else { Vec::new() };
            for index in gpus_of(node, alloc) {
                let reading = readings.iter().find(|reading| reading.position == index);
                let entry = reading.and_then(|reading| reading.jobs.iter().find(|(id, _)| *id == job.id));
                let usage = entry.map(|(_, usage)| usage);
                // If the job's own utilisation is not known, that of the whole GPU is shown.
                let percent = usage.and_then(|usage| usage.percent).or(reading.and_then(|reading| reading.percent));
                let memory_mib = usage.map(|usage| usage.memory.0);
                gpus.push(types::JobGpu { node: node.name.clone(), index, percent, memory_mib });
            }
        }
        gpus
    }

    /// Returns a job's present time limit in seconds, or `None` if it is unlimited.
    async fn time_limit_s(&self, id: JobId) -> Result<Option<u64>, Error> {
        let state = self.service.fresh_view().await?;
        Ok(state.job(id).ok_or(Refusal::UnknownJob)?.time_limit.seconds())
    }
}

pub(super) async fn detail(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let (attempts, view) = browser.find_attempts(id).await?;
    let job = &*view.job;
    let state = browser.service.view();
    let why = if job.state == JobState::Pending {
        // Each user has their own text, because it may name jobs that are private. A new reason shows at once.
        let key = (browser.caller.uid(), job.id, job.restarts, reason::word(&view));
        let lifetime = browser.refresh_pace() * WHY_CACHE_REFRESHES;
        browser.http.page_cache.why.get(key, lifetime, browser.explain(&view)).await?
    } else {
        browser.explain(&view).await?
    };
    audit::name("open page of job");
    let is_yours = browser.may(Call::InspectJob, job) && browser.is_allowed(Call::InspectJob, job);
    let gpus = browser.held_gpus(&state, job, is_yours);
    let may_read_output = browser.may(Call::ReadOutput, job);
    let has_notebook =
        may_read_output && !job.state.is_final() && matches!(browser.find_notebook(job).await, Ok(Some(_)));
    let render = browser.render_context();
    let mut stays: Vec<_> = attempts.iter().filter_map(|record| stay_of(&record.view)).collect();
    stays.sort_by_key(|stay| stay.start);
    Ok(Json::of(&types::JobDetail {
        now: render.now_s,
        job: job_row(&view, &render),
        comment: job.spec.comment.as_deref().unwrap_or_default(),
        why: why.lines().map(str::trim).collect(),
        setup: super::job::setup_of(job),
        stays,
        checkpoints: super::job::checkpoints_of(&state, job),
        last_save: gpun_compat::why::training::last_save_of(job),
        has_had_gpus: super::job::has_had_gpus(&attempts),
        gpus,
        is_yours,
        may_read_output,
        has_notebook,
    }))
}

/// Returns where and when an attempt ran, or `None` if it was never placed.
fn stay_of(view: &JobView) -> Option<types::Stay> {
    let start = started_s(view.job.run.as_ref()?);
    let end = view.job.ended.map(TimeMs::as_s);
    let note = if end.is_some() { view.job.reason_text.clone().unwrap_or_default() } else { String::new() };
    Some(types::Stay { nodes: hostlist::compress(&view.nodes), start, end, note })
}

/// Reads a part of a job's standard output through a node that can reach the file.
pub(super) async fn output(request: LoggedIn, Path(id): Path<u32>, RawQuery(query): RawQuery) -> JsonResult {
    audit::name("read output");
    let browser = request.permit(Call::ReadOutput)?;
    let (attempts, view) = browser.find_attempts(id).await?;
    let job = &*view.job;
    let row = JobRow::new(&view);
    browser.require_output_of(job)?;
    let state = browser.service.view();
    let path = row.expanded(&row.std_out());
    let from = query.and_then(|query| query.strip_prefix("from=")?.parse().ok());

    let mut answer = None;
    if job.spec.is_sealed() {
        answer = Some(browser.service.read_sealed_output(&state, job, &path, from).await);
    } else {
        let request = pb::ReadOutput { owner: encode(&*job.owner), path: path.clone(), from, ..Default::default() };
        for node in nodes_with_output(&state, job, &attempts).into_iter().flatten() {
            if answer.insert(browser.service.ask_node(node, Ask::Output(request.clone())).await).is_ok() {
                break;
            }
        }
    }
    let is_before_start = !job.state.is_final()
        && attempts.iter().filter_map(|record| record.view.job.run.as_ref()).all(|run| run.launched.is_none());
    match answer {
        Some(Ok(node_answer::Answer::Output(part))) => {
            let whole = whole_characters(&part.bytes);
            let next = part.from.saturating_add(whole.len() as u64);
            let text = String::from_utf8_lossy(whole).into_owned();
            Ok(Json::of(&types::Output { path, from: part.from, next, text }))
        }
        Some(Err(error)) if !is_before_start => Err(Error::NotFound(format!("Cannot read {path}. {error}"))),
        _ => Err(Error::NotFound("The job has not started.".to_owned())),
    }
}

/// Returns the nodes to ask for a plain job's output: the one that last ran its script, then the one where it was
/// submitted.
fn nodes_with_output<'a>(state: &'a State, job: &Job, attempts: &[AttemptRecord]) -> [Option<&'a Node>; 2] {
    let last = attempts.iter().rev().find_map(|record| state.node(record.view.job.run.as_ref()?.script_node()?));
    [last.map(|node| &**node), submitted_on(state, job)]
}

/// Cuts off a last UTF-8 character that is not complete yet.
///
/// The next request then begins with that character, which would otherwise be shown as invalid in both parts.
fn whole_characters(bytes: &[u8]) -> &[u8] {
    let rest = bytes.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    let is_incomplete = str::from_utf8(rest).is_err_and(|error| error.error_len().is_none());
    if is_incomplete { &bytes[..bytes.len() - rest.len()] } else { bytes }
}

pub(super) async fn cancel(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ControlJob)?;
    let (_, view) = browser.find_attempts(id).await?;
    // The bare id could also be that of the job's array, and would then cancel all of its tasks.
    match browser.service.act(&browser.caller, Act::Cancel(scancel::meant(&view.job, &[]))).await? {
        Outcome::Refused(refusal) => Err(refusal.into()),
        _ => Ok(Json(json!({}))),
    }
}

#[derive(Deserialize)]
pub(super) struct ExtendRequest {
    seconds: u64,
}

pub(super) async fn extend(
    request: LoggedIn,
    Path(id): Path<u32>,
    JsonBody(ExtendRequest { seconds }): JsonBody<ExtendRequest>,
) -> JsonResult {
    let browser = request.permit(Call::ControlJob)?;
    let id = JobId(id);
    let had_s =
        browser.time_limit_s(id).await?.ok_or_else(|| Error::Invalid("The job has no time limit.".to_owned()))?;
    let obstacle = browser.service.extend(&browser.caller, id, had_s.saturating_add(seconds)).await?;
    let got_s = browser.time_limit_s(id).await?.unwrap_or(had_s).saturating_sub(had_s);
    let message = match obstacle.as_ref().map(why::obstacle) {
        None => format!("The job gets {} more.", time::long(got_s)),
        Some(why) if got_s == 0 => format!("The job gets no more time: {why}."),
        Some(why) => format!("The job gets only {} more: {why}.", time::long(got_s)),
    };
    Ok(Json::of(&types::Extended { message: &message }))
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
