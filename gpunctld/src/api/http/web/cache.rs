//! Keeps answers for a while.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::sync::OnceCell;

use crate::api::Error;

/// Each value with the time until which it is used.
pub struct Cache<K, V>(Mutex<HashMap<K, (Instant, Arc<OnceCell<V>>)>>);

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    /// The value that is kept, or that `make` gives. Those who ask meanwhile wait for it. Errors are not kept.
    pub async fn get(&self, key: K, keep: Duration, make: impl Future<Output = Result<V, Error>>) -> Result<V, Error> {
        let cell = {
            let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
            all.retain(|_, (until, _)| *until > now);
            all.entry(key).or_insert_with(|| (now + keep, Arc::default())).1.clone()
        };
        cell.get_or_try_init(|| make).await.cloned()
    }
}
