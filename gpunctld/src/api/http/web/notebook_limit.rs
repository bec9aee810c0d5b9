//! Shortens a notebook that would otherwise wait until a reservation, such as a maintenance, is over.
//!
//! The page asks for this while its user waits, so a notebook that nobody waits for keeps its whole time. `--time-min`
//! would not do: it shortens a job for any gap between other jobs, and not for a reservation.

use axum::extract::Path;
use gpun_compat::scancel;
use gpun_core::{
    JobId, Outcome, Refusal, TimeLimit,
    authz::Call,
    command::{Act, JobChange},
};
use serde_json::Value;

use super::{Json, JsonResult, LoggedIn, types};
use crate::{
    api::{blocking, read::hints},
    log::propose::clock_now,
};

/// A notebook that would have less time left than this waits instead.
const USEFUL_MIN_S: u64 = 600;

/// Answers as an extension does, or with null if the time limit stays.
pub(super) async fn shorten(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ControlJob)?;
    let _slot = browser.service.listings.slot(browser.caller.uid()).await?;
    let state = browser.service.fresh_view().await?;
    let job = state.job(JobId(id)).ok_or(Refusal::UnknownJob)?.clone();
    if !browser.is_allowed(Call::ControlJob, &job) {
        return Err(Refusal::AccessDenied.into());
    }
    if !job.is_ready() {
        return Ok(Json(Value::Null));
    }
    let jobs = scancel::meant(&job, &[]);
    let used_s = job.saved_run_s();
    let plan = browser.service.volatile.plan.load_full();
    let fitting = blocking(move || hints::limit_before_reservation(&state, &plan, &job, clock_now())).await?;
    let Some(limit_s) = fitting.filter(|limit_s| limit_s.saturating_sub(used_s) >= USEFUL_MIN_S) else {
        return Ok(Json(Value::Null));
    };
    let change = Box::new(JobChange { time_limit: Some(TimeLimit::Seconds(limit_s)), ..JobChange::default() });
    if let Outcome::Refused(refusal) = browser.service.act(&browser.caller, Act::UpdateJob { jobs, change }).await? {
        return Err(refusal.into());
    }
    let message = format!(
        "This notebook runs for only {}, because it must end before a maintenance or another reservation begins. Save \
         your work by then.",
        hints::limit_text(limit_s - used_s)
    );
    Ok(Json::of(&types::Extended { message: &message }))
}
