//! Lets work outlast the request that has begun it.
//!
//! A site's proxy gives up on a request, oauth2-proxy after 30 seconds. So a request waits only for a short time, and
//! the page then repeats it to wait for the same work.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use crate::api::Error;

const REQUEST_WAIT: Duration = Duration::from_secs(15);
/// A request that comes this long after the last one is no repetition, and begins new work.
const REPETITION_WINDOW: Duration = Duration::from_secs(10);

/// The work for which no request is waiting at the moment.
pub(super) struct SlowWork<K, T>(Mutex<BTreeMap<K, UnfinishedWork<T>>>);

struct UnfinishedWork<T> {
    task: JoinHandle<Result<T, Error>>,
    last_awaited: Instant,
}

impl<K: Ord, T: Send + 'static> SlowWork<K, T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Waits for the work of an earlier request with this key, or else begins `work`. Returns `None` if it is still in
    /// progress. It goes on even if this future is dropped.
    pub(super) async fn wait(
        &self,
        key: K,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let earlier = {
            let mut all = self.0.lock();
            all.retain(|_, unfinished| unfinished.last_awaited.elapsed() < REPETITION_WINDOW);
            all.remove(&key)
        };
        let mut task = earlier.map_or_else(|| tokio::spawn(work), |unfinished| unfinished.task);
        let Ok(joined) = timeout(REQUEST_WAIT, &mut task).await else {
            self.0.lock().insert(key, UnfinishedWork { task, last_awaited: Instant::now() });
            return Ok(None);
        };
        joined.map_err(Error::internal)?.map(Some)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_request_gets_the_result_of_the_first_and_a_later_one_does_not() {
        let slow = SlowWork::new();
        // Each row has the pause before a request, its key, how long its own work takes, and its answer, in seconds.
        let rows = [
            (0, 'a', 40, None),
            (0, 'b', 1, Some(1)),
            (0, 'a', 2, None),
            (0, 'a', 3, Some(40)),
            (0, 'a', 16, None),
            (5, 'a', 4, Some(16)),
            (0, 'a', 17, None),
            (60, 'a', 5, Some(5)),
        ];
        for (pause_s, key, work_s, expected) in rows {
            sleep(Duration::from_secs(pause_s)).await;
            let work = async move {
                sleep(Duration::from_secs(work_s)).await;
                Ok(work_s)
            };
            assert_eq!(slow.wait(key, work).await.unwrap(), expected, "{work_s}");
        }
    }
}
