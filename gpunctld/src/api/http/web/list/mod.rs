//! The dashboard's lists of jobs: the queue of the campus, and the caller's own jobs.
//!
//! A list may have many thousands of jobs and hundreds of readers. So all requests share a [`QueueSnapshot`], which has
//! a small entry for each job. A request scans the entries with its [`ListQuery`], and makes rows only for one page.

mod query;
mod snapshot;
pub(super) mod types;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::extract::RawQuery;
use gpun_core::{
    JobId,
    authz::{Call, Caller},
    job::JobState,
};
use gpun_proto::pb;

pub(super) use self::snapshot::QueueSnapshot;
use self::{
    query::{ListEntry, ListQuery},
    types::ArrayTasks,
};
use super::{
    super::RenderContext,
    Browser, Json, JsonResult, LoggedIn,
    cache::Cache,
    jobs::job_row,
    types::{Job, Jobs},
};
use crate::{
    api::{
        Error, blocking,
        read::{records::Visibility, views::job_view},
    },
    log::propose::clock_now,
};

/// How long jobs that have ended stay in the list, in seconds.
const ENDED_LISTED_S: u64 = 7 * 86_400;
/// Most jobs of the history in a user's list. Those with the highest ids are kept.
const ENDED_LISTED_MAX: usize = 10_000;
const ENDED_CACHE_TIME: Duration = Duration::from_secs(30);

/// A job of the history. Its row is kept instead of its record, which is much larger.
struct EndedJob {
    entry: ListEntry,
    row: Job,
}

/// A user's jobs of the history, by id.
type EndedJobs = BTreeMap<u32, EndedJob>;

#[derive(Default)]
pub(super) struct ListCache {
    snapshot: Cache<(), Arc<QueueSnapshot>>,
    /// The key is a uid.
    ended: Cache<u32, Arc<EndedJobs>>,
}

impl Browser {
    /// Returns a snapshot that is at most [`Browser::snapshot_lifetime`] old.
    pub(super) async fn queue_snapshot(&self) -> Result<Arc<QueueSnapshot>, Error> {
        let take = async {
            let state = self.service.fresh_view().await?;
            let plan = self.service.volatile.plan.load_full();
            blocking(move || Arc::new(QueueSnapshot::new(state, plan))).await
        };
        self.http.page_cache.lists.snapshot.get((), self.snapshot_lifetime(), take).await
    }

    /// Reads the caller's jobs that have ended recently from the history.
    async fn read_ended_jobs(&self) -> Result<Arc<EndedJobs>, Error> {
        let now = clock_now();
        let request = pb::ListRecordsRequest {
            users: vec![self.caller.uid().to_string()],
            states: JobState::ALL.into_iter().filter(|state| state.is_final()).map(JobState::number).collect(),
            from_ms: now.0.saturating_sub(ENDED_LISTED_S * 1000),
            until_ms: now.0,
            ..Default::default()
        };
        let (_slot, records) =
            self.service.open_records(&self.caller, request, Visibility::Of(self.caller.clone())).await?;
        let render = self.render_context();
        blocking(move || {
            let mut ended = EndedJobs::new();
            records.visit_unsorted(|record| {
                let view = &record.view;
                if view.job.state.is_final() {
                    let entry = ListEntry::new(&view.job, 0, view.partitions.clone(), &view.nodes);
                    ended.insert(entry.id, EndedJob { entry, row: job_row(view, &render) });
                }
                if ended.len() > ENDED_LISTED_MAX {
                    ended.pop_first();
                }
            })?;
            Ok(Arc::new(ended))
        })
        .await?
    }
}

/// Lists the caller's jobs: those in the state, and recent ones that are only in the history.
pub(super) async fn own_jobs(request: LoggedIn, RawQuery(query): RawQuery) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let uid = browser.caller.uid();
    let ended = browser.http.page_cache.lists.ended.get(uid, ENDED_CACHE_TIME, browser.read_ended_jobs()).await?;
    let snapshot = browser.queue_snapshot().await?;
    let render = browser.render_context();
    blocking(move || {
        let past = ended.values().map(|job| &job.entry).filter(|entry| snapshot.state.job(JobId(entry.id)).is_none());
        let entries = snapshot.jobs_of(uid).chain(past);
        Json::of(&job_table(&snapshot, &ended, entries, query.as_deref().unwrap_or_default(), &render))
    })
    .await
}

/// Returns a page of the unfinished jobs that the caller may see.
pub(super) fn queue_table(snapshot: &QueueSnapshot, caller: &Caller, query: &str, render: &RenderContext) -> Jobs {
    job_table(snapshot, &EndedJobs::new(), snapshot.queue(caller), query, render)
}

/// Returns the page of `entries` that `query` asks for. Each entry is of a job in `snapshot` or in `ended`.
fn job_table<'a>(
    snapshot: &QueueSnapshot,
    ended: &EndedJobs,
    entries: impl Iterator<Item = &'a ListEntry>,
    query: &str,
    render: &RenderContext,
) -> Jobs {
    let query = ListQuery::parse(query);
    let page = query.select(entries);
    let mut jobs = Vec::new();
    let mut arrays = Vec::new();
    for row in &page.rows {
        let id = row.entry.id;
        if let Some(job) = snapshot.state.job(JobId(id)) {
            jobs.push(job_row(&job_view(&snapshot.state, &snapshot.plan, job), render));
        } else if let Some(job) = ended.get(&id) {
            jobs.push(job.row.clone());
        }
        if let Some(array) = row.entry.array
            && row.counts.total() > 1
        {
            arrays.push(ArrayTasks {
                job: id,
                array,
                is_folded: row.is_folded,
                running: row.counts.running,
                waiting: row.counts.waiting,
                ended: row.counts.ended,
                failed: row.counts.failed,
            });
        }
    }
    Jobs {
        now: render.now_s,
        running: page.all.running,
        waiting: page.all.waiting,
        total: page.all.total(),
        matching: page.matching,
        page: page.number,
        pages: page.pages,
        jobs,
        arrays,
        problems: query.problems,
    }
}

#[cfg(test)]
mod tests {
    use gpun_compat::names::reason;
    use gpun_core::job::Reason;

    #[test]
    fn the_pages_have_words_for_each_reason() {
        let words = include_str!("../../../../../web/reasons.js");
        for listed in reason::ALL {
            let name = reason::text(listed).replace(' ', "_");
            assert!(listed == Reason::None || words.contains(&format!("  {name}: ")), "{name}");
        }
    }
}
