//! Jobs of the queue: listed, submitted, changed and signalled.

use futures_util::future::join_all;
use gpun_compat::{
    names::error::Doing,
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

use super::{Answered, Handler, number};
use crate::api::{Error, blocking};

/// Jobs that are signalled together, so that they share entries of the log.
const TOGETHER: usize = 100;

/// Jobs in all states; all jobs if none is named.
fn request(named: &[JobRef]) -> pb::ListJobsRequest {
    pb::ListJobsRequest { jobs: named.iter().map(encode).collect(), all_states: true, ..Default::default() }
}

/// An entry of `status`.
fn status(refusal: &Refusal, id: &str, jobs: &JobRef) -> Value {
    let Problem { error, number: code, .. } = Problem::refused(refusal, Doing::Other, "");
    json!({
        "error": {"string": error, "code": code, "message": error}, "step_id": id, "federation": {"sibling": ""},
        "job_id": number((*refusal != Refusal::UnknownJob).then_some(jobs.job.0.into())),
    })
}

impl Handler<'_> {
    pub(super) async fn jobs(&self, id: Option<&str>) -> Answered {
        let named = Vec::from_iter(id.map(selector).transpose()?.as_ref().map(Selector::reference));
        let planned = self.service.volatile.plan.load().made_at.as_s().try_into().ok();
        let fields = |more: &[(&str, Value)]| {
            let mut answer = Answer::of(json!({"last_backfill": number(planned), "last_update": self.now()}));
            answer.fields.extend(more.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
            answer
        };
        let none = fields(&[("jobs", json!([]))]);
        if self.is_unchanged()? {
            return Ok(none.warned("No job changes since update_time").into());
        }
        let request =
            pb::ListJobsRequest { long: true, no_hidden: id.is_none() && !self.wants_all()?, ..request(&named) };
        let ((slot, views), around) =
            (self.service.jobs(&self.request.caller, request).await?.views(), self.request.around.clone());
        let jobs = views.map(move |view| view.map(|view| around.show(|shown| objects::job(&view, shown))));
        Ok(self.stream(slot, jobs, fields(&[])).await?.unwrap_or_else(|| match id {
            Some(id) => none.failed(Problem::new(2017, format!("Unable to query JobId={id}"))).into(),
            None => none.warned("Zero jobs to dump").into(),
        }))
    }

    pub(super) async fn job_states(&self) -> Answered {
        let named = self.request.query.list("job_id");
        let named = named.iter().map(|id| Ok(selector(id)?.reference())).collect::<Result<Vec<_>, Problem>>()?;
        let (slot, views) = self.service.jobs(&self.request.caller, request(&named)).await?.views();
        let states = views.flat_map(|view| match view {
            Ok(view) => objects::job_state(&view).map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        Ok(self.stream(slot, states, Answer::default()).await?.unwrap_or(Answer::of(json!({"jobs": []})).into()))
    }

    pub(super) async fn resources(&self, id: &str) -> Answered {
        let (_slot, mut views) =
            self.service.jobs(&self.request.caller, request(&[selector(id)?.reference()])).await?.views();
        let view = blocking(move || views.next()).await?.transpose()?;
        let view: JobView = view.ok_or_else(|| Problem::new(2017, format!("Unable to query JobId={id}")))?;
        Ok(Answer::of(objects::resources(&view).into()).into())
    }

    pub(super) async fn submit(&mut self, body: Value) -> Answered {
        let job = self.read(|context, warnings| submit::read(body, context, warnings)).await?;
        let id = match &self.request.key {
            Some(key) => {
                let material = [&self.request.caller.uid().to_be_bytes(), key.as_bytes()].concat();
                let digest = blake3::derive_key("gpunion 2026-12 Idempotency-Key", &material);
                RequestId(digest.first_chunk().copied().unwrap_or_default())
            }
            None => RequestId(rand::random()),
        };
        let job = self.service.submit_read(&self.request.caller, id, job).await.map_err(|error| match error {
            Error::Refused(refusal) => {
                let why = submit::advice(&refusal).map_or_else(|| refusal.to_string(), str::to_owned);
                let doing = if refusal == Refusal::AccessDenied { Doing::Change } else { Doing::Submit };
                Problem::refused(&refusal, doing, format!("Batch job submission failed: {why}"))
            }
            other => other.into(),
        })?;
        Ok(Answer::of(json!({"job_id": job.0, "step_id": "batch", "job_submit_user_msg": ""})).into())
    }

    pub(super) async fn update_job(&mut self, id: &str, body: Value) -> Answered {
        let jobs = selector(id)?.reference();
        let is_own = self.service.view().job(jobs.job).is_some_and(|job| job.owner.uid == self.request.caller.uid());
        let acts = self.read(move |context, warnings| update::job(&jobs, body, context, warnings)).await?;
        let answer = Answer::of(json!({"results": null}));
        let Some(refusal) = self.act(acts).await? else { return Ok(answer.into()) };
        // To change another user's job is "Invalid user id"; to change more than a user may is "Access denied".
        let doing = if is_own && refusal == Refusal::AccessDenied { Doing::Other } else { Doing::Change };
        Ok(answer.failed(Problem::refused(&refusal, doing, "Job update requested failed")).into())
    }

    pub(super) async fn signal_job(&self, id: &str) -> Answered {
        self.signal(update::signal_one(selector(id)?, &self.request.query)).await
    }

    pub(super) async fn signal_jobs(&mut self, body: Value) -> Answered {
        let asked = self.read(|context, warnings| update::signal_many(body, context, warnings)).await;
        self.signal(asked).await
    }

    async fn signal(&self, asked: Result<Options, Problem>) -> Answered {
        let asked = match asked {
            Ok(asked) => asked,
            Err(problem) => return Ok(Answer::of(json!({"status": []})).failed(problem).into()),
        };
        let (targets, mut all) = (self.targets(&asked).await?, Vec::new());
        for some in targets.chunks(TOGETHER) {
            let refused = join_all(some.iter().map(|(_, jobs, step)| self.act(vec![asked.act(jobs.clone(), *step)])));
            for ((id, jobs, _), refused) in some.iter().zip(refused.await) {
                all.extend(refused?.map(|refusal| status(&refusal, id, jobs)));
            }
        }
        Ok(Answer::of(json!({"status": all})).into())
    }

    /// The jobs that are named, or that the filters let through: each as it is called, and with the step that is meant.
    async fn targets(&self, asked: &Options) -> Result<Vec<(String, JobRef, Option<u32>)>, Problem> {
        let named = |one: &Selector| {
            let step = one.step.as_deref().filter(|step| *step != "batch").map(str::parse).transpose();
            let step = step.map_err(|_| Problem::new(2017, "Only the steps of srun can be signalled"))?;
            Ok((one.to_string(), one.reference(), step))
        };
        if !asked.has_filter() {
            return asked.jobs.iter().map(named).collect();
        }
        let refs: Vec<JobRef> = asked.jobs.iter().map(Selector::reference).collect();
        let request = pb::ListJobsRequest {
            users: asked.user.iter().cloned().collect(),
            names: asked.names.clone(),
            accounts: asked.accounts.clone(),
            states: asked.state_numbers(),
            nodes: asked.nodes.clone(),
            all_states: false,
            ..request(&refs)
        };
        let ((_slot, views), asked) = (self.service.jobs(&self.request.caller, request).await?.views(), asked.clone());
        let views = views.filter(move |view| view.as_ref().ok().is_none_or(|view| asked.lets_through(view)));
        let target = move |view: JobView| (shown_id(&view.job), scancel::meant(&view.job, &refs), None);
        Ok(blocking(move || views.map(|view| view.map(&target)).collect::<Result<_, _>>()).await??)
    }
}
