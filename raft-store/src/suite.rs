//! openraft's own test suite for storage, run against this one.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, mpsc};

use arc_swap::ArcSwap;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tokio::sync::watch;

use crate::apply::{Apply, Published, Publisher};
use crate::config::Config;
use crate::db::Db;
use crate::error::BoxError;
use crate::log::LogStore;
use crate::machine::StateMachine;
use crate::mirror::{MirrorBatch, MirrorRead};
use crate::snapshot::SnapshotReceiver;
use crate::types::TypeConfig;

/// An application that counts the entries that it has applied.
#[derive(Default)]
struct Count(u64);

impl Apply for Count {
    type Response = u64;
    type View = u64;

    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError> {
        let stored = mirror.get(1, b"count")?;
        self.0 = stored.and_then(|v| v.first_chunk::<8>().copied()).map_or(0, u64::from_be_bytes);
        Ok(())
    }

    fn apply(&mut self, _: u64, _: &[u8], mirror: &mut MirrorBatch) -> u64 {
        self.0 += 1;
        mirror.put(1, b"count", self.0.to_be_bytes().to_vec());
        self.0
    }

    fn view(&self) -> u64 {
        self.0
    }
}

struct Builder {
    cache_bytes: usize,
    opened: mpsc::Sender<Arc<Db>>,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        // All of the suite's stores stay open until its end. With the usual reserve they would take 13 GB.
        let config = Config { min_free_mib: 0, reserve_mib: 1, ..Config::new(dir.path(), 1) };
        let db = Arc::new(Db::open(&config).unwrap());
        self.opened.send(db.clone()).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let published = Arc::new(ArcSwap::from_pointee(Published { applied_index: 0, view: 0 }));
        let app =
            Publisher { app: Count::default(), published, applied: watch::Sender::new(0), due_digest: Arc::default() };
        let receiver = SnapshotReceiver::new(db.clone());
        let machine = StateMachine::open(db.clone(), Box::new(app), receiver, stop.clone()).unwrap();
        Ok((dir, LogStore::open(db, self.cache_bytes, stop).unwrap(), machine))
    }
}

async fn run_suite(cache_bytes: usize) {
    let (opened, databases) = mpsc::channel();
    Suite::test_all(Builder { cache_bytes, opened }).await.unwrap();
    for db in databases {
        crate::tests::close(db).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite() {
    run_suite(32 << 20).await;
}

/// Runs the suite with every read coming from the disk.
#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite_without_cache() {
    run_suite(0).await;
}
