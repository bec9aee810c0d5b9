//! The dashboard's page of usage: the figures of `gpun report` by lab and by user, and the budgets.

use std::{ops::Range, time::Duration};

use axum::extract::RawQuery;
use gpun_compat::{
    figures::{Figures, FiguresBuilder, LabFigures, ratio, start_within_history},
    sacctmgr::limit::tres_name,
    sshare::budget::{self, BudgetUse},
};
use gpun_core::{
    State, TimeMs,
    accounting::Tres,
    authz::{Call, Viewer},
    layout::GPU,
    node::Inventory,
    settings::PrivateData,
};
use gpun_proto::pb;
use serde::Serialize;

use super::{
    Browser, Json, JsonResult, LoggedIn,
    cache::Cache,
    gpu_use::{self, GpuUseReport},
};
use crate::{
    api::{Error, blocking, read::records::Visibility},
    leader::retention,
    log::propose::clock_now,
};

const CACHE_TIME: Duration = Duration::from_secs(60);
/// The periods that end now, each with its days.
const NAMED_PERIODS: [(&str, u64); 5] = [("day", 1), ("week", 7), ("month", 30), ("quarter", 90), ("year", 365)];

/// The sums of the periods that end now, by their days and, if the caller sees only a part, by the caller's uid.
pub(super) type ReportCache = Cache<(u64, Option<u32>), PeriodUsage>;

/// A row of `gpun report`. Hours are multiplied by GPUs, or by CPUs on a campus without GPUs.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct LabUsage {
    pub name: String,
    /// The GPUs of the lab's machines. This is null in a partial report.
    pub owned: Option<u64>,
    /// The fraction of the period in which jobs had those GPUs.
    pub utilisation: Option<f64>,
    pub used_hours: f64,
    pub lent_hours: f64,
    pub borrowed_hours: f64,
    pub started: usize,
    pub median_wait_s: Option<u64>,
    pub moves: u64,
    pub lost_hours: f64,
}

/// The time of one user's jobs in one lab.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct UserUsage {
    pub user: String,
    pub lab: String,
    pub used_hours: f64,
    pub borrowed_hours: f64,
}

/// The sums of the jobs' records over a period.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct PeriodUsage {
    pub from: u64,
    pub until: u64,
    /// This is GPU or CPU.
    pub unit: &'static str,
    /// Some data is private, so the sums lack what the caller may not see.
    pub is_partial: bool,
    pub labs: Vec<LabUsage>,
    pub total: LabUsage,
    /// The user who has used the most is first.
    pub users: Vec<UserUsage>,
    /// The mean number of GPUs in use, in equal parts of the period.
    pub in_use: Vec<f64>,
}

/// A budget and its present use.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Budget {
    /// Whose it is, such as `account physics`.
    pub owner: String,
    /// The unit that the budget counts, such as `GPU hours`.
    pub unit: String,
    pub size_hours: f64,
    pub used_hours: f64,
}

/// The answer to `GET report?period=NAME`, with day, week, month, quarter or year, or to `GET report?from=&until=`.
/// `baseline_from` and `baseline_until` name the period with which the measured use is compared.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Report {
    pub usage: PeriodUsage,
    /// This is null if it is private.
    pub gpu_use: Option<GpuUseReport>,
    pub budgets: Vec<Budget>,
    pub are_budgets_enforced: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Period {
    LastDays(u64),
    Between(Range<TimeMs>),
}

impl Period {
    /// Reads the query of a request. A period never reaches into the future.
    fn parse(query: &str, now: TimeMs) -> Result<Self, Error> {
        if let Some(name) = query_value(query, "period") {
            let Some((_, days)) = NAMED_PERIODS.into_iter().find(|(known, _)| *known == name) else {
                return Err(Error::Invalid(
                    "There is no such period: choose day, week, month, quarter or year.".into(),
                ));
            };
            return Ok(Self::LastDays(days));
        }
        Ok(Self::Between(query_range(query, "from", "until", now)?))
    }

    fn gpu_use_request(&self, query: &str, now: TimeMs) -> Result<pb::ShowGpuUseRequest, Error> {
        let mut request = pb::ShowGpuUseRequest::default();
        match self {
            Self::LastDays(days) => request.from_ms = days_before(now, *days).0,
            Self::Between(period) => {
                request.from_ms = period.start.0;
                request.until_ms = (period.end < now).then_some(period.end.0);
            }
        }
        if query_value(query, "baseline_from").is_some() {
            let baseline = query_range(query, "baseline_from", "baseline_until", now)?;
            request.baseline_from_ms = Some(baseline.start.0);
            request.baseline_until_ms = Some(baseline.end.0);
        }
        Ok(request)
    }
}

fn days_before(now: TimeMs, days: u64) -> TimeMs {
    TimeMs(now.0.saturating_sub(days * 86_400_000))
}

fn query_range(query: &str, from: &str, until: &str, now: TimeMs) -> Result<Range<TimeMs>, Error> {
    let range = query_time(query, from)?..query_time(query, until)?.min(now);
    if range.is_empty() {
        return Err(Error::Invalid("The period is empty: it must begin in the past, and before its end.".into()));
    }
    Ok(range)
}

fn query_value(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| *key == name).map(|(_, value)| value.into_owned())
}

fn query_time(query: &str, name: &str) -> Result<TimeMs, Error> {
    match query_value(query, name).and_then(|text| text.parse().ok()) {
        Some(seconds) => Ok(TimeMs(0).plus_s(seconds)),
        None => Err(Error::Invalid("The period is incomplete: choose its first and last day, from 1970 on.".into())),
    }
}

pub(super) async fn show(request: LoggedIn, RawQuery(query): RawQuery) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let state = browser.service.view();
    let query = query.as_deref().unwrap_or_default();
    let now = clock_now();
    let period = Period::parse(query, now)?;
    let measured = browser.service.gpu_use(&browser.caller, period.gpu_use_request(query, now)?).await?;
    let usage = match period {
        Period::Between(period) => add_up(&browser, period).await?,
        Period::LastDays(days) => {
            let reader = is_partial(Viewer::new(&state, &browser.caller)).then_some(browser.caller.uid());
            browser.http.page_cache.report.get((days, reader), CACHE_TIME, add_up_last(&browser, days)).await?
        }
    };
    let book = browser.service.accounting(&browser.caller).await?;
    Ok(Json::of(&Report {
        usage,
        gpu_use: measured.as_ref().map(gpu_use::describe),
        budgets: budget::list(&book).iter().map(describe_budget).collect(),
        are_budgets_enforced: state.settings().enforce.limits,
    }))
}

/// Returns whether the viewer may not see all that the sums are made of.
fn is_partial(viewer: Viewer<'_>) -> bool {
    [PrivateData::Jobs, PrivateData::Usage, PrivateData::Nodes].into_iter().any(|kind| viewer.is_barred_from(kind))
}

/// Adds up the last days, or as much of them as the cluster's history covers.
async fn add_up_last(browser: &Browser, days: u64) -> Result<PeriodUsage, Error> {
    let now = clock_now();
    let earliest = days_before(now, days);
    let oldest_record = retention::history_size(&browser.service.store).map_err(Error::internal)?.oldest;
    let state = browser.service.view();
    let from = start_within_history(earliest..now, state.nodes().map(|node| &**node), oldest_record);
    add_up(browser, from..now).await
}

async fn add_up(browser: &Browser, period: Range<TimeMs>) -> Result<PeriodUsage, Error> {
    let request = pb::ListRecordsRequest::for_report(period.clone());
    let caller = browser.caller.clone();
    let (_slot, records) = browser.service.open_records(&caller, request, Visibility::Of(caller.clone())).await?;
    let state = browser.service.view();
    blocking(move || {
        let viewer = Viewer::new(&state, &caller);
        let mut sum = FiguresBuilder::new(&machines(&state, viewer), period.start, period.end);
        records.visit_unsorted(|record| {
            // The listing has all jobs in the queue, even if their usage is private.
            if viewer.sees_usage_of_job(&record.view.job) {
                sum.add(record);
            }
        })?;
        Ok(describe_usage(sum, viewer))
    })
    .await?
}

/// Returns the cluster's machines. Those that the viewer may not see name no lab.
fn machines(state: &State, viewer: Viewer<'_>) -> Vec<(String, Inventory)> {
    let mut machines = Vec::new();
    for node in state.nodes() {
        let mut inventory = (*node.inventory).clone();
        if !viewer.sees_node(&node.name) {
            inventory.lab = None;
        }
        machines.push((node.name.clone(), inventory));
    }
    machines
}

fn hours(ms: u64) -> f64 {
    ms as f64 / 3_600_000.0
}

fn describe_usage(sum: FiguresBuilder, viewer: Viewer<'_>) -> PeriodUsage {
    let mut users = Vec::new();
    for ((user, lab), figures) in sum.users().iter().filter(|(_, figures)| figures.used_ms > 0) {
        users.push(UserUsage {
            user: user.clone(),
            lab: lab.clone(),
            used_hours: hours(figures.used_ms),
            borrowed_hours: hours(figures.borrowed_ms),
        });
    }
    users.sort_by(|a, b| b.used_hours.total_cmp(&a.used_hours));

    let figures = sum.finish();
    let length_ms = figures.until.0 - figures.from.0;
    let parts = figures.parts_ms.len() as f64;
    PeriodUsage {
        from: figures.from.as_s(),
        until: figures.until.as_s(),
        unit: figures.unit(),
        is_partial: is_partial(viewer),
        labs: figures.labs.iter().map(|(name, lab)| describe_lab(&figures, name, lab, viewer)).collect(),
        total: describe_lab(&figures, "Total", &figures.total, viewer),
        users,
        in_use: figures.parts_ms.iter().map(|ms| ratio(*ms, length_ms).unwrap_or(0.0) * parts).collect(),
    }
}

fn describe_lab(figures: &Figures, name: &str, lab: &LabFigures, viewer: Viewer<'_>) -> LabUsage {
    let mut row = LabUsage {
        name: name.to_owned(),
        owned: Some(lab.owned),
        utilisation: figures.utilisation(lab),
        used_hours: hours(lab.used_ms),
        lent_hours: hours(lab.lent_ms),
        borrowed_hours: hours(lab.borrowed_ms),
        started: lab.waits_s.len(),
        median_wait_s: lab.wait_s(0.5),
        moves: lab.moves.count(),
        lost_hours: hours(lab.lost_ms),
    };
    // The machines may be private, and without all jobs they would look idle.
    if is_partial(viewer) {
        row.owned = None;
        row.utilisation = None;
    }
    row
}

fn describe_budget(budget: &BudgetUse) -> Budget {
    Budget {
        owner: match &budget.partition {
            Some(partition) => format!("{}, in partition {partition}", budget.owner),
            None => budget.owner.to_string(),
        },
        unit: match &budget.measure {
            None => "hours of run time".to_owned(),
            Some(Tres::Cpu) => "CPU hours".to_owned(),
            Some(Tres::Memory) => "MiB hours of memory".to_owned(),
            Some(Tres::Gres { name, kind: None }) if name == GPU => "GPU hours".to_owned(),
            Some(tres) => format!("hours of {}", tres_name(tres)),
        },
        size_hours: budget.size_s as f64 / 3600.0,
        used_hours: budget.used_s as f64 / 3600.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_named_or_lies_between_two_times() {
        let rows = [
            ("period=week", Some(Period::LastDays(7))),
            ("from=1&until=2", Some(Period::Between(TimeMs(1000)..TimeMs(2000)))),
            ("from=1&until=18446744073709551615", Some(Period::Between(TimeMs(1000)..TimeMs(5000)))),
            ("period=century", None),
            ("from=2&until=2", None),
            ("from=5&until=9", None),
            ("from=-1&until=2", None),
            ("from=1", None),
            ("", None),
        ];
        for (query, expected) in rows {
            assert_eq!(Period::parse(query, TimeMs(5000)).ok(), expected, "{query}");
        }
    }
}
