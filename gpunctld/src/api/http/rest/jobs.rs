//! The operations that list, submit, change and signal jobs in the queue.

use futures_util::future::join_all;
use gpun_compat::{
    names::error::Operation,
    rest::{
        answer::{Answer, Problem},
        objects, submit,
        update::{self, selector},
    },
    scancel::{self, Options},
    text::jobid::{Selector, shown_id},
};
use gpun_core::{Refusal, RequestId, command::JobRef, view::JobView};
use gpun_proto::{encode, pb};
use serde_json::{Value, json};

use super::{Handler, INVALID_JOB_ID, RestResult, optional_number};
use crate::api::{Error, blocking, http::LARGE_BODY_BYTES};

/// Most jobs that are signalled concurrently, which lets them share entries of the log.
const SIGNAL_BATCH: usize = 100;

/// Returns a request for the named jobs in any state, or for all jobs if none is named.
fn list_request(named: &[JobRef]) -> pb::ListJobsRequest {
    pb::ListJobsRequest { jobs: named.iter().map(encode).collect(), all_states: true, ..Default::default() }
}

/// A job or step to signal.
struct SignalTarget {
    /// The id by which the answer names it.
    label: String,
    jobs: JobRef,
    /// `None` means the job itself.
    step: Option<u32>,
}

impl SignalTarget {
    fn named(selector: &Selector) -> Result<Self, Problem> {
        let step = selector.step.as_deref().filter(|step| *step != "batch").map(str::parse).transpose();
        let step = step.map_err(|_| Problem::new(INVALID_JOB_ID, "Only the steps of srun can be signalled"))?;
        Ok(Self { label: selector.to_string(), jobs: selector.reference(), step })
    }
}

fn unknown_job(id: &str) -> Problem {
    Problem::new(INVALID_JOB_ID, format!("Unable to query JobId={id}"))
}

/// Returns the entry of the answer's `status` list for a job that could not be signalled.
fn refusal_status(refusal: &Refusal, target: &SignalTarget) -> Value {
    let Problem { error, number: code, .. } = Problem::refused(refusal, Operation::Other, "");
    let job_id = if *refusal == Refusal::UnknownJob { None } else { Some(target.jobs.job.0.into()) };
    json!({
        "error": {"string": error, "code": code, "message": error},
        "step_id": target.label,
        "federation": {"sibling": ""},
        "job_id": optional_number(job_id),
    })
}

impl Handler<'_> {
    pub(super) async fn jobs(&self, id: Option<&str>) -> RestResult {
        let named = match id {
            Some(id) => vec![selector(id)?.reference()],
            None => Vec::new(),
        };
        let planned_s = self.service.volatile.plan.load().made_at.as_s().try_into().ok();
        let times = json!({"last_backfill": optional_number(planned_s), "last_update": self.last_update()});
        let mut empty = Answer::of(times.clone());
        empty.fields.insert("jobs".to_owned(), json!([]));
        if self.is_unchanged()? {
            return Ok(empty.warned("No job changes since update_time").into());
        }

        let no_hidden = id.is_none() && !self.wants_all()?;
        let request = pb::ListJobsRequest { long: true, no_hidden, ..list_request(&named) };
        let (slot, views) = self.service.jobs(&self.request.caller, request).await?.views();
        let render = self.request.render.clone();
        let jobs = views.map(move |view| view.map(|view| render.show(|shown| objects::job(&view, shown))));
        if let Some(reply) = self.stream_jobs(slot, jobs, Answer::of(times)).await? {
            return Ok(reply);
        }
        Ok(match id {
            Some(id) => empty.failed(unknown_job(id)).into(),
            None => empty.warned("Zero jobs to dump").into(),
        })
    }

    pub(super) async fn job_states(&self) -> RestResult {
        let named = self.request.query.list("job_id");
        let named = named.iter().map(|id| Ok(selector(id)?.reference())).collect::<Result<Vec<_>, Problem>>()?;
        let (slot, views) = self.service.jobs(&self.request.caller, list_request(&named)).await?.views();
        let states = views.flat_map(|view| match view {
            Ok(view) => objects::job_state(&view).map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        Ok(self.stream_jobs(slot, states, Answer::default()).await?.unwrap_or(Answer::of(json!({"jobs": []})).into()))
    }

    pub(super) async fn resources(&self, id: &str) -> RestResult {
        let (_slot, mut views) =
            self.service.jobs(&self.request.caller, list_request(&[selector(id)?.reference()])).await?.views();
        let view = blocking(move || views.next()).await?.transpose()?;
        let view: JobView = view.ok_or_else(|| unknown_job(id))?;
        Ok(Answer::of(objects::resources(&view).into()).into())
    }

    pub(super) async fn submit(&mut self, body: Value) -> RestResult {
        let (job, options) =
            self.parse_body(|context, warnings| submit::read_with_options(body, context, warnings)).await?;
        // Sending a job's folders can take hours, during which others would wait for the permit.
        if job.spec.is_sealed() && self.request.has_large_body {
            let limit = LARGE_BODY_BYTES >> 10;
            let why =
                format!("the request for a sealed job may have at most {limit} KiB: put the rest into its folder");
            return Err(Problem::invalid(why));
        }
        // A repeated key yields the same request id, and so the same job. The uid keeps users' keys apart.
        let id = match &self.request.idempotency_key {
            Some(key) => {
                let material = [&self.request.caller.uid().to_be_bytes(), key.as_bytes()].concat();
                let digest = blake3::derive_key("gpunion 2026-12 Idempotency-Key", &material);
                RequestId(digest.first_chunk().copied().unwrap_or_default())
            }
            None => RequestId(rand::random()),
        };
        let mut messages = Vec::new();
        let submitted = self.service.submit_parsed(&self.request.caller, id, job, options, &mut messages).await;
        let job = submitted.map_err(|error| match error {
            Error::Refused(refusal) => {
                let why = submit::refusal_text(&refusal, &messages);
                let doing = if refusal == Refusal::AccessDenied { Operation::Change } else { Operation::Submit };
                Problem::refused(&refusal, doing, format!("Batch job submission failed: {why}"))
            }
            other => other.into(),
        })?;
        Ok(Answer::of(json!({"job_id": job.0, "step_id": "batch", "job_submit_user_msg": messages.join("\n")})).into())
    }

    pub(super) async fn update_job(&mut self, id: &str, body: Value) -> RestResult {
        let jobs = selector(id)?.reference();
        let state = self.service.view();
        let is_own = state.job(jobs.job).is_some_and(|job| state.owns(self.request.caller.uid(), job));
        let acts = self.parse_body(move |context, warnings| update::job(&jobs, body, context, warnings)).await?;
        let answer = Answer::of(json!({"results": null}));
        let Some(refusal) = self.apply_acts(acts).await? else { return Ok(answer.into()) };
        // Slurm reports a change to another user's job as "Invalid user id", and a change that the owner may not make
        // as "Access denied".
        let doing = if is_own && refusal == Refusal::AccessDenied { Operation::Other } else { Operation::Change };
        Ok(answer.failed(Problem::refused(&refusal, doing, "Job update requested failed")).into())
    }

    pub(super) async fn signal_job(&self, id: &str) -> RestResult {
        self.signal(update::signal_one(selector(id)?, &self.request.query)).await
    }

    pub(super) async fn signal_jobs(&mut self, body: Value) -> RestResult {
        let options = self.parse_body(|context, warnings| update::signal_many(body, context, warnings)).await;
        self.signal(options).await
    }

    async fn signal(&self, options: Result<Options, Problem>) -> RestResult {
        let options = match options {
            Ok(options) => options,
            Err(problem) => return Ok(Answer::of(json!({"status": []})).failed(problem).into()),
        };
        let targets = self.signal_targets(&options).await?;
        let mut statuses = Vec::new();
        for batch in targets.chunks(SIGNAL_BATCH) {
            let acts = batch.iter().map(|target| self.apply_acts(vec![options.act(target.jobs.clone(), target.step)]));
            for (target, result) in batch.iter().zip(join_all(acts).await) {
                if let Some(refusal) = result? {
                    statuses.push(refusal_status(&refusal, target));
                }
            }
        }
        Ok(Answer::of(json!({"status": statuses})).into())
    }

    /// Returns the jobs and steps that are named or, if the request has filters, the jobs that pass them.
    async fn signal_targets(&self, options: &Options) -> Result<Vec<SignalTarget>, Problem> {
        if !options.has_filter() {
            return options.jobs.iter().map(SignalTarget::named).collect();
        }
        let named: Vec<JobRef> = options.jobs.iter().map(Selector::reference).collect();
        let request = pb::ListJobsRequest {
            users: options.user.iter().cloned().collect(),
            names: options.names.clone(),
            accounts: options.accounts.clone(),
            states: options.state_numbers(),
            nodes: options.nodes.clone(),
            all_states: false,
            ..list_request(&named)
        };
        let (_slot, views) = self.service.jobs(&self.request.caller, request).await?.views();
        let options = options.clone();
        let targets = blocking(move || {
            let mut targets = Vec::new();
            for view in views {
                let view = view?;
                if options.lets_through(&view) {
                    let jobs = scancel::meant(&view.job, &named);
                    targets.push(SignalTarget { label: shown_id(&view.job), jobs, step: None });
                }
            }
            Ok::<_, Error>(targets)
        });
        Ok(targets.await??)
    }
}
