//! The audit trail for operators and for each user, the list of people, and the past guests of a machine.

use std::{collections::BTreeMap, path::Path, time::Duration};

use axum::extract::RawQuery;
use gpun_compat::{
    audit::{origin, summary},
    text::jobid,
};
use gpun_core::{audit::AuditEntry, authz::Call};
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{self, depot_ask::Ask},
};
use serde::Serialize;

use super::{Json, JsonResult, LoggedIn};
use crate::api::{Error, blocking, health::ask_depot};

/// A page shows only so many of the latest entries.
pub(super) const ENTRIES_SHOWN_MAX: u32 = 200;
/// The depot visits all its files, and a page waits only 15 s for an answer.
const DEPOT_WAIT: Duration = Duration::from_secs(10);

/// The answer to `GET audit` and `GET machines/NAME/guests`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Trail {
    /// The latest is first.
    pub entries: Vec<TrailEntry>,
    /// There may be earlier entries.
    pub is_cut: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct TrailEntry {
    pub time: u64,
    pub user: Option<String>,
    pub origin: String,
    pub outcome: &'static str,
    pub what: String,
}

impl Trail {
    pub(super) fn of(entries: &[AuditEntry]) -> Self {
        let shown = entries.iter().rev().map(|entry| TrailEntry {
            time: entry.time.as_s(),
            user: entry.call.actor.person.as_ref().map(|person| person.name.clone()),
            origin: origin(entry),
            outcome: entry.call.outcome.name(),
            what: summary(entry),
        });
        Self { entries: shown.collect(), is_cut: entries.len() >= ENTRIES_SHOWN_MAX as usize }
    }
}

/// A row of the answer to `GET people`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Person {
    pub name: String,
    pub uid: u32,
    pub accounts: Vec<String>,
    pub jobs: u32,
    /// This is null if the depot has not answered in time.
    pub depot_bytes: Option<u64>,
    pub is_barred: bool,
    /// The directory of users no longer has her name for the id.
    pub is_gone: bool,
}

pub(super) async fn show(request: LoggedIn, RawQuery(query): RawQuery) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let query: BTreeMap<_, _> = form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned().collect();
    let text = |name: &str| query.get(name).map(|value| value.trim().to_owned()).unwrap_or_default();
    let job = jobid::parse(&text("job"));
    if job.is_none() && !text("job").is_empty() {
        return Err(Error::Invalid("A job's number has a form such as 17.".to_owned()));
    }
    let request = pb::ListAuditRequest {
        user: text("user"),
        action: text("action"),
        job_id: job.map(|job| job.job),
        only_refused: query.contains_key("refused"),
        until_ms: text("until_ms").parse().ok(),
        last: Some(ENTRIES_SHOWN_MAX),
        ..Default::default()
    };
    let (_slot, entries) =
        browser.service.audit_trail(&browser.caller, request).await?.entries(|chunk| Ok(chunk.items));
    let entries = blocking(move || entries.collect::<Result<Vec<_>, _>>()).await??;
    Ok(Json::of(&Trail::of(&entries)))
}

pub(super) async fn people(request: LoggedIn) -> JsonResult {
    let service = request.permit(Call::ShowHealth)?.service;
    let socket = Path::new(&service.about.cluster_dir).join(DEPOT_SOCKET);
    let usage = ask_depot::<pb::DepotUsage>(socket, Ask::Usage(pb::DepotUsers::default()), DEPOT_WAIT).await;
    let bytes: Option<BTreeMap<u32, u64>> =
        usage.map(|usage| usage.users.iter().map(|user| (user.uid, user.bytes)).collect());
    let state = service.view();
    let people = service.people(String::new()).await?.people.into_iter().map(|person| Person {
        depot_bytes: bytes
            .as_ref()
            .map(|bytes| bytes.get(&person.uid).copied().filter(|_| person.is_holder).unwrap_or(0)),
        is_barred: state.barred_users().any(|name| name == person.name),
        is_gone: person.name_of_uid.as_ref() != Some(&person.name),
        jobs: person.jobs + person.recurring_jobs,
        name: person.name,
        uid: person.uid,
        accounts: person.accounts,
    });
    Ok(Json::of(&people.collect::<Vec<_>>()))
}
