//! Caches expensive answers for a short time.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::api::Error;

/// A map whose entries expire.
pub(super) struct Cache<K, V>(Mutex<HashMap<K, CacheEntry<V>>>);

struct CacheEntry<V> {
    expires: Instant,
    value: Arc<OnceCell<V>>,
}

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    /// Returns the cached value, or else computes it with `make` and keeps it for `lifetime`.
    ///
    /// Concurrent callers wait for the same computation. Errors are not cached.
    pub(super) async fn get(
        &self,
        key: K,
        lifetime: Duration,
        make: impl Future<Output = Result<V, Error>>,
    ) -> Result<V, Error> {
        let cell = {
            let mut entries = self.0.lock();
            let now = Instant::now();
            entries.retain(|_, entry| entry.expires > now);
            let entry =
                entries.entry(key).or_insert_with(|| CacheEntry { expires: now + lifetime, value: Arc::default() });
            entry.value.clone()
        };
        cell.get_or_try_init(|| make).await.cloned()
    }
}
