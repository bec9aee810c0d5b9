//! The dashboard's page for the owner of a machine.
//!
//! The controller only relays these requests. The machine's own daemon decides, by the ticket that it gave to the
//! owner.

use axum::extract::Path;
use gpun_compat::policy;
use gpun_core::{JobId, State, audit::Action, authz::Call, lending::ActivePolicy};
use gpun_proto::{
    EVICTION_GRACE_S, decode, encode,
    pb::{self, node_answer, node_ask, owner_ask::Ask},
};
use gpun_sched::Ranking;
use serde::Deserialize;

use super::{
    Browser, Json, JsonBody, JsonResult, LoggedIn,
    audit::{ENTRIES_SHOWN_MAX, Trail},
    campus::gpus_of,
    types::{self, GuestStage},
};
use crate::{
    api::{Error, blocking},
    audit,
    log::propose::clock_now,
};

impl Browser {
    /// Sends a request to a machine with the login's ticket for it. Returns the answer and the policy in force.
    async fn ask_as_owner(&self, name: &str, ask: Ask) -> Result<(pb::OwnerAnswer, ActivePolicy), Error> {
        let Some(ticket) = self.login.tickets.get(name).cloned() else {
            return Err(Error::Denied(format!(
                "Only the machine's owner can do that: run `gpun web` on {name} itself."
            )));
        };
        let state = self.service.view();
        let node = state.node_named(name).ok_or_else(|| Error::NotFound(format!("{name} is not in the cluster.")))?;
        let ask = node_ask::Ask::Owner(pb::ByTicket { ticket, ask: Some(pb::OwnerAsk { ask: Some(ask) }) });
        let answer = self.service.ask_node(node, ask).await.map_err(|error| {
            Error::Invalid(format!("{error} On the machine itself, `gpun drain --now` always works."))
        })?;
        match answer {
            node_answer::Answer::Owner(answer) if answer.refused.is_empty() => {
                let in_force = decode(&answer.policy).map_err(Error::unreadable)?;
                Ok((answer, in_force))
            }
            node_answer::Answer::Owner(answer) => Err(Error::Invalid(format!("{name}: {}", answer.refused))),
            _ => Err(Error::internal("the node sent an answer of the wrong kind")),
        }
    }

    /// Sends a request to a machine, and returns its page as it is afterwards.
    async fn machine_page(&self, name: String, ask: Ask) -> JsonResult {
        let (answer, ActivePolicy { policy, .. }) = self.ask_as_owner(&name, ask).await?;
        let state = self.service.view();
        blocking(move || {
            Json::of(&types::Machine {
                now: clock_now().as_s(),
                name: &name,
                guests: answer.guests.iter().map(|guest| describe_guest(&state, &name, guest)).collect(),
                taken: optional_time_s(answer.taken_ms),
                until: optional_time_s(answer.until_ms),
                taken_gpus: &answer.gpus,
                withheld: &answer.withheld,
                hours: policy::hours_of(&policy),
                hours_change: optional_time_s(answer.hours_change_ms),
                earned: policy.lab.as_deref().map(|lab| earned_by(&state, lab)),
                drain: drain_forecast(&answer),
                vault_warning: &answer.vault_warning,
            })
        })
        .await
    }
}

fn drain_forecast(answer: &pb::OwnerAnswer) -> Option<types::DrainForecast> {
    if answer.guests.iter().any(|guest| guest.in_the_way && !guest.gone) {
        return None;
    }
    Some(types::DrainForecast {
        seconds: answer.drain_forecast_s()?,
        is_limit: answer.is_drain_ms_a_limit,
        files: answer.notable_file_bytes().map(gpun_depot::size),
    })
}

/// Converts a time of the protocol, in which 0 means none, to seconds.
fn optional_time_s(time_ms: u64) -> Option<u64> {
    if time_ms > 0 { Some(time_ms / 1000) } else { None }
}

fn describe_guest<'a>(state: &State, node_name: &str, guest: &'a pb::Guest) -> types::Guest<'a> {
    let stage = if guest.gone {
        GuestStage::Left
    } else if guest.in_the_way || guest.sent_away {
        GuestStage::Leaving
    } else {
        GuestStage::Running
    };
    types::Guest {
        job: guest.job_id,
        user: &guest.user,
        since: optional_time_s(guest.since_ms),
        cpus: guest.cpus,
        gpus: gpus_held(state, node_name, JobId(guest.job_id)).unwrap_or(0),
        stage,
        slow_save_s: guest.exceeds_grace.then(|| guest.save_ms.unwrap_or(0).div_ceil(1000)),
    }
}

/// Returns how many GPUs a job has on a node, or `None` if the state does not place it there.
fn gpus_held(state: &State, node_name: &str, job: JobId) -> Option<usize> {
    let run = state.job(job)?.run.as_ref()?;
    let node = state.node_named(node_name)?;
    let alloc = run.allocs.iter().find(|alloc| alloc.node == node.id)?;
    Some(gpus_of(node, alloc).len())
}

/// Returns what a lab has earned by lending. The lab that has lent the most gets the full weight as its priority.
fn earned_by<'a>(state: &State, lab: &'a str) -> types::Earned<'a> {
    let mut accounts = Ranking::new(state, clock_now()).shares(state);
    accounts.retain(|share| share.user.is_none() && share.uid.is_none());
    let own_s = accounts.iter().find(|share| share.account == lab).map_or(0, |share| share.lent_s) as f64;
    let most_s = accounts.iter().map(|share| share.lent_s).max().unwrap_or(0).max(1) as f64;
    types::Earned {
        lab,
        has_account: state.book().account(lab).is_some(),
        gpu_hours: own_s / 3600.0,
        half_life_s: state.weights().half_life_s,
        priority: (own_s / most_s * f64::from(state.weights().lent)).round(),
        priority_max: state.weights().lent,
        waiting_priority_max: state.weights().age,
    }
}

pub(super) async fn show(request: LoggedIn, Path(name): Path<String>) -> JsonResult {
    let browser = request.permit(Call::OrderMachine)?;
    browser.machine_page(name, Ask::Look(pb::OwnerLook {})).await
}

pub(super) async fn past_guests(request: LoggedIn, Path(name): Path<String>) -> JsonResult {
    let browser = request.permit(Call::ListGuests)?;
    browser.ask_as_owner(&name, Ask::Look(pb::OwnerLook {})).await?;
    let request = pb::ListAuditRequest { machine: name, last: Some(ENTRIES_SHOWN_MAX), ..Default::default() };
    Ok(Json::of(&Trail::of(&browser.service.guests(&browser.caller, request).await?)))
}

pub(super) async fn take_back(request: LoggedIn, Path(name): Path<String>) -> JsonResult {
    audit::note(Action::new("order node back", format!("node {name}")));
    let browser = request.permit(Call::OrderMachine)?;
    let drain =
        pb::OwnerDrain { leave: pb::OwnerLeave::Saved.into(), within_s: EVICTION_GRACE_S, ..Default::default() };
    browser.machine_page(name, Ask::Drain(drain)).await
}

pub(super) async fn lend(request: LoggedIn, Path(name): Path<String>) -> JsonResult {
    audit::note(Action::new("order node to be lent", format!("node {name}")));
    let browser = request.permit(Call::OrderMachine)?;
    browser.machine_page(name, Ask::Resume(pb::OwnerResume {})).await
}

#[derive(Deserialize)]
pub(super) struct HoursRequest {
    hours: Vec<String>,
}

pub(super) async fn set_hours(
    request: LoggedIn,
    Path(name): Path<String>,
    JsonBody(HoursRequest { hours }): JsonBody<HoursRequest>,
) -> JsonResult {
    audit::note(Action::new("set lending hours", format!("node {name}")).with_change(hours.join(", ")));
    let browser = request.permit(Call::OrderMachine)?;
    let (_, in_force) = browser.ask_as_owner(&name, Ask::Look(pb::OwnerLook {})).await?;
    let policy = policy::with_hours(&in_force.policy, &hours).map_err(|error| Error::Invalid(error.to_string()))?;
    browser.machine_page(name, Ask::Policy(pb::OwnerPolicy { policy: encode(&policy), is_test: false })).await
}
