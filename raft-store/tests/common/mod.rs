//! Provides a small key-value application for the store to replicate, and helpers to open stores and to wait.

#![allow(dead_code, clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "shared by several tests")]

pub(crate) mod crash;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gpun_raft_store::{
    Apply, BoxError, Bytes, Config, DigestTask, MirrorBatch, MirrorRead, NoTransport, OpenError, Store, Transport,
};

pub(crate) use crash::HANG_TIMEOUT;

/// The mirror's table that maps each key to its value.
pub(crate) const VALUES: u8 = 1;
/// The mirror's table whose only record is the number of applied entries.
pub(crate) const COUNTER: u8 = 2;

/// A map of texts. The entry `key=value` sets a key, `-key` deletes one, and any other entry is refused.
///
/// The response to an accepted entry is the number of entries so far, which shows the order in which they were applied.
///
/// The key `compare` asks for a digest. The entry `bug=N` is skipped by member N alone.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyValueApp {
    pub state: KeyValueView,
    node_id: u64,
    is_digest_due: bool,
}

/// The test application's state in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct KeyValueView {
    pub values: Arc<BTreeMap<String, String>>,
    /// The number of applied entries, including the refused ones.
    pub count: u64,
}

impl Apply for KeyValueApp {
    type Response = Result<u64, String>;
    type View = KeyValueView;

    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError> {
        let mut values = BTreeMap::new();
        mirror.scan_all(VALUES, &mut |key, value| {
            values.insert(String::from_utf8_lossy(key).into_owned(), String::from_utf8_lossy(value).into_owned());
            true
        })?;
        let count = match mirror.get(COUNTER, b"")? {
            Some(bytes) => u64::from_be_bytes(bytes.as_slice().try_into()?),
            None => 0,
        };
        self.state = KeyValueView { values: Arc::new(values), count };
        Ok(())
    }

    fn apply(&mut self, _index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Self::Response {
        self.state.count += 1;
        mirror.put(COUNTER, b"", self.state.count.to_be_bytes().to_vec());
        let text = std::str::from_utf8(entry).map_err(|error| error.to_string())?;
        self.is_digest_due = text.starts_with("compare=");
        if text == format!("bug={}", self.node_id) {
            return Ok(self.state.count);
        }
        if let Some(key) = text.strip_prefix('-') {
            Arc::make_mut(&mut self.state.values).remove(key);
            mirror.delete(VALUES, key.as_bytes());
        } else {
            let (key, value) = text.split_once('=').ok_or("no =")?;
            Arc::make_mut(&mut self.state.values).insert(key.into(), value.into());
            mirror.put(VALUES, key.as_bytes(), value.as_bytes().to_vec());
        }
        Ok(self.state.count)
    }

    fn take_digest_task(&mut self) -> Option<DigestTask> {
        let state = std::mem::take(&mut self.is_digest_due).then(|| self.view())?;
        Some(Box::new(move || format!("{state:?}").into_bytes()))
    }

    fn view(&self) -> KeyValueView {
        self.state.clone()
    }
}

/// Returns a configuration that works on a small disk and on a slow machine.
pub(crate) fn test_config(dir: &Path, node_id: u64) -> Config {
    Config {
        min_free_mib: 0,
        reserve_mib: 0,
        write_buffer_mib: 8,
        open_wait: HANG_TIMEOUT,
        ..Config::new(dir, node_id)
    }
}

/// Opens a store, and waits while it is in use. A stopped member holds it until the last call to it has returned.
pub(crate) async fn open_when_free(
    config: Config,
    transport: Arc<dyn Transport>,
) -> Result<Store<KeyValueApp>, OpenError> {
    let start = Instant::now();
    loop {
        let app = KeyValueApp { node_id: config.node_id, ..KeyValueApp::default() };
        match Store::open(config.clone(), app, transport.clone()).await {
            Err(OpenError::InUse { .. }) if start.elapsed() < HANG_TIMEOUT => sleep_between_polls().await,
            opened => return opened,
        }
    }
}

/// Opens the store of a member without peers, waiting while it is in use.
pub(crate) async fn open_alone(config: Config) -> Result<Store<KeyValueApp>, OpenError> {
    open_when_free(config, Arc::new(NoTransport)).await
}

/// Opens a store, and makes it a cluster of one member if it is new.
pub(crate) async fn open_single(dir: &Path) -> Result<Store<KeyValueApp>, OpenError> {
    let store = open_alone(test_config(dir, 1)).await?;
    store.initialize_single("here").await.unwrap();
    Ok(store)
}

/// Proposes an entry, and asserts that both the store and the application accept it.
pub(crate) async fn apply_entry(store: &Store<KeyValueApp>, entry: impl Into<Bytes>) {
    let (_index, response) = store.propose(entry).await.unwrap();
    response.unwrap();
}

/// Returns true if this is the soak, in which tests run at their full size.
pub(crate) fn is_soak() -> bool {
    std::env::var_os("GPUN_SOAK").is_some()
}

/// Polls `check` until it returns true. After [`HANG_TIMEOUT`] it panics with `what`, which describes the state.
pub(crate) async fn wait_until(what: &str, mut check: impl FnMut() -> bool) {
    let start = Instant::now();
    while !check() {
        assert!(start.elapsed() < HANG_TIMEOUT, "timed out waiting until {what}");
        sleep_between_polls().await;
    }
}

/// Repeats `attempt` until it returns a result. After [`HANG_TIMEOUT`] it panics with `what`, which describes success.
pub(crate) async fn retry_until_some<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let tries = async {
        loop {
            match attempt().await {
                Some(result) => return result,
                None => sleep_between_polls().await,
            }
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, tries).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

async fn sleep_between_polls() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

/// Returns the table, the key and the value of each of the application's records in the mirror.
pub(crate) fn mirror_records(store: &Store<KeyValueApp>) -> Vec<(u8, Vec<u8>, Vec<u8>)> {
    let mut records = Vec::new();
    let mirror = store.mirror();
    for table in [VALUES, COUNTER] {
        mirror
            .scan_all(table, &mut |key, value| {
                records.push((table, key.to_vec(), value.to_vec()));
                true
            })
            .unwrap();
    }
    records
}
