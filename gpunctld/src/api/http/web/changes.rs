//! Tells open dashboards when to refresh. This sets their pace, and with it what they cost the controller.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, response::IntoResponse};
use futures_util::{StreamExt, stream};
use gpun_core::authz::Call;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{super::HttpState, Browser, LoggedIn};
use crate::api::{Error, access::Login, service::Service};

/// Each open dashboard lengthens the pace of all by this much, so together they refresh at most 40 times a second.
const PACE_PER_DASHBOARD: Duration = Duration::from_millis(25);
const PACE_MIN: Duration = Duration::from_millis(500);
/// A page takes 15 s without a line for an outage.
const PACE_MAX: Duration = Duration::from_secs(10);
/// The time between two lines while nothing changes, unless the pace is slower.
const IDLE_INTERVAL: Duration = Duration::from_secs(4);

/// A snapshot of the queue is reused for this long for each job that it has. A job's entry takes a microsecond or two to
/// make, so snapshots take a few percent of a core however long the queue is, and a short queue is always current.
const SNAPSHOT_LIFETIME_PER_JOB: Duration = Duration::from_micros(50);
/// For each group of this many open dashboards, a snapshot is reused that long once more.
const DASHBOARDS_PER_LIFETIME: usize = 40;
const SNAPSHOT_LIFETIME_MAX: Duration = Duration::from_secs(5);

/// Counts the open streams. Each holds a clone.
#[derive(Clone, Default)]
pub(super) struct OpenDashboards(Arc<()>);

impl OpenDashboards {
    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

fn snapshot_lifetime(dashboards: usize, job_count: usize) -> Duration {
    let factor = job_count.saturating_mul((dashboards / DASHBOARDS_PER_LIFETIME).max(1));
    SNAPSHOT_LIFETIME_PER_JOB.saturating_mul(factor.try_into().unwrap_or(u32::MAX)).min(SNAPSHOT_LIFETIME_MAX)
}

/// Returns the shortest time between two refreshes of a page. It outlasts a snapshot, so that the refresh which a
/// change causes shows that change.
fn pace(dashboards: usize, job_count: usize) -> Duration {
    let for_dashboards = PACE_PER_DASHBOARD.saturating_mul(dashboards.try_into().unwrap_or(u32::MAX));
    for_dashboards.max(snapshot_lifetime(dashboards, job_count)).clamp(PACE_MIN, PACE_MAX)
}

impl Browser {
    /// Returns the present [`pace`].
    pub(super) fn refresh_pace(&self) -> Duration {
        pace(self.http.page_cache.open_dashboards.count(), self.service.view().job_count())
    }

    /// Returns for how long a snapshot of the queue is reused at present.
    pub(super) fn snapshot_lifetime(&self) -> Duration {
        snapshot_lifetime(self.http.page_cache.open_dashboards.count(), self.service.view().job_count())
    }
}

/// The stream of one open dashboard.
struct ChangeStream {
    http: Arc<HttpState>,
    service: Arc<Service>,
    login: Login,
    applied: watch::Receiver<u64>,
    open: OpenDashboards,
}

impl ChangeStream {
    fn pace(&self) -> Duration {
        pace(self.open.count(), self.service.view().job_count())
    }

    fn line(&self) -> Result<String, Infallible> {
        Ok(format!("change {}\n", self.pace().as_millis()))
    }

    /// Waits until the next line is due. Returns `None` if the login has ended or the store has shut down.
    async fn next_line(mut self) -> Option<(Result<String, Infallible>, Self)> {
        let pace = self.pace();
        if let Ok(Err(_)) = timeout(IDLE_INTERVAL.saturating_sub(pace), self.applied.changed()).await {
            return None;
        }
        sleep(pace).await;
        if !self.http.service.authenticator().is_valid(&self.login) {
            return None;
        }
        Some((self.line(), self))
    }
}

/// Streams a line at once, and another after each change of the state. While nothing changes, an occasional line shows
/// that the controller is alive. Each line has the pace in milliseconds, to which pages also slow their polling.
pub(super) async fn follow(request: LoggedIn) -> Result<impl IntoResponse, Error> {
    let Browser { http, service, login, .. } = request.permit(Call::UseDashboard)?;
    let mut applied = service.store.watch_applied();
    // The refresh after the first line may get a snapshot from before the latest change.
    applied.mark_changed();
    let open = http.page_cache.open_dashboards.clone();
    let changes = ChangeStream { http, service, login, applied, open };
    let first = changes.line();
    let lines = stream::iter([first]).chain(stream::unfold(changes, ChangeStream::next_line));
    // `x-accel-buffering` tells a proxy such as nginx to pass each line on at once.
    Ok(([("content-type", "text/plain"), ("x-accel-buffering", "no")], Body::from_stream(lines)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn many_dashboards_and_a_long_queue_slow_the_pace() {
        // Each row has the open dashboards, the jobs, the pace and the lifetime of a snapshot.
        let rows = [
            (1, 0, 500, 0),
            (20, 10_000, 500, 500),
            (200, 100, 5000, 25),
            (200, 10_000, 5000, 2500),
            (1, 40_000, 2000, 2000),
            (usize::MAX, usize::MAX, 10_000, 5000),
        ];
        for (dashboards, jobs, pace_ms, lifetime_ms) in rows {
            assert_eq!(super::pace(dashboards, jobs).as_millis(), pace_ms, "{dashboards} {jobs}");
            assert_eq!(super::snapshot_lifetime(dashboards, jobs).as_millis(), lifetime_ms, "{dashboards} {jobs}");
        }
    }
}
