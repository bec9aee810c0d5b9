//! The page of an owner's machine. The machine's own daemon decides, by the ticket that it gave to the owner.

use axum::extract::Path;
use gpun_compat::policy;
use gpun_core::{State, authz::Call, lending::InForce};
use gpun_proto::{
    EVICTION_GRACE_S, decode, encode,
    pb::{self, node_answer, node_ask, owner_ask::Ask},
};
use gpun_sched::Ranking;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Answer, Browser, Json, LoggedIn, Sent};
use crate::{
    api::{Error, blocking},
    log::propose::clock_now,
};

impl Browser {
    async fn ask_as_owner(&self, name: &str, ask: Ask) -> Result<(pb::OwnerAnswer, InForce), Error> {
        let not_yours = || Error::Denied(format!("Only its owner may do that: run `gpun web` on {name} itself."));
        let ticket = self.login.tickets.get(name).ok_or_else(not_yours)?.clone();
        let state = self.service.view();
        let node = state.node_named(name).ok_or_else(|| Error::NotFound(format!("{name} is not in the cluster.")))?;
        let ask = node_ask::Ask::Owner(pb::ByTicket { ticket, ask: Some(pb::OwnerAsk { ask: Some(ask) }) });
        let advice = |error| Error::Invalid(format!("{error} On the machine itself, `gpun drain --now` always works."));
        match self.service.ask_node(node, ask).await.map_err(advice)? {
            node_answer::Answer::Owner(answer) if answer.refused.is_empty() => {
                let force = decode(&answer.policy).map_err(Error::unreadable)?;
                Ok((answer, force))
            }
            node_answer::Answer::Owner(answer) => Err(Error::Invalid(format!("{name}: {}", answer.refused))),
            _ => Err(Error::internal("the node has answered another question")),
        }
    }

    async fn machine(&self, name: String, ask: Ask) -> Answer {
        let (answer, InForce { policy, .. }) = self.ask_as_owner(&name, ask).await?;
        let state = self.service.view();
        let time = |ms: u64| (ms > 0).then_some(ms / 1000);
        blocking(move || {
            let guest = |guest: &pb::Guest| {
                let job = state.job(gpun_core::JobId(guest.job_id)).and_then(|job| job.run.as_ref());
                let node = state.node_named(&name);
                let here = job.zip(node).and_then(|(run, node)| Some((node, run.allocs.iter().find(|one| one.node == node.id)?)));
                let stage = match guest.in_the_way || guest.sent_away {
                    _ if guest.gone => "left",
                    true => "leaving",
                    false => "running",
                };
                json!({
                    "job": guest.job_id, "user": guest.user, "since": time(guest.since_ms), "cpus": guest.cpus, "stage": stage,
                    "gpus": here.map_or(0, |(node, alloc)| super::campus::gpus_of(node, alloc).len()),
                })
            };
            Json(json!({
                "now": clock_now().as_s(), "name": name, "guests": Value::from_iter(answer.guests.iter().map(guest)),
                "taken": time(answer.taken_ms), "until": time(answer.until_ms), "taken_gpus": answer.gpus,
                "withheld": answer.withheld, "hours": policy::hours_of(&policy), "hours_change": time(answer.hours_change_ms),
                "earned": policy.lab.as_deref().map(|lab| earned(&state, lab)),
            }))
        })
        .await
    }
}

/// What a lab has lent, and what that adds to the priority of its jobs.
fn earned(state: &State, lab: &str) -> Value {
    let shares = Ranking::new(state, clock_now()).shares(state);
    let accounts = || shares.iter().filter(|view| view.user.is_none() && view.uid.is_none());
    let own = accounts().find(|view| view.account == lab).map_or(0, |view| view.lent_s) as f64;
    let most = accounts().map(|view| view.lent_s).max().unwrap_or(0).max(1) as f64;
    json!({"lab": lab, "gpu_hours": own / 3600.0, "priority": (own / most * f64::from(state.weights().lent)).round()})
}

pub async fn look(request: LoggedIn, Path(name): Path<String>) -> Answer {
    let browser = request.permit(Call::OrderMachine)?;
    browser.machine(name, Ask::Look(pb::OwnerLook {})).await
}

pub async fn take_back(request: LoggedIn, Path(name): Path<String>) -> Answer {
    let browser = request.permit(Call::OrderMachine)?;
    let drain =
        pb::OwnerDrain { leave: pb::OwnerLeave::Saved.into(), within_s: EVICTION_GRACE_S, ..Default::default() };
    browser.machine(name, Ask::Drain(drain)).await
}

pub async fn lend(request: LoggedIn, Path(name): Path<String>) -> Answer {
    let browser = request.permit(Call::OrderMachine)?;
    browser.machine(name, Ask::Resume(pb::OwnerResume {})).await
}

#[derive(Deserialize)]
pub struct Hours {
    hours: Vec<String>,
}

pub async fn hours(request: LoggedIn, Path(name): Path<String>, Sent(Hours { hours }): Sent<Hours>) -> Answer {
    let browser = request.permit(Call::OrderMachine)?;
    let (_, force) = browser.ask_as_owner(&name, Ask::Look(pb::OwnerLook {})).await?;
    let policy = policy::with_hours(&force.policy, &hours).map_err(|error| Error::Invalid(error.to_string()))?;
    browser.machine(name, Ask::Policy(pb::OwnerPolicy { policy: encode(&policy), is_test: false })).await
}
