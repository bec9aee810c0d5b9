//! Measures the node's folder for its owner. Images hold so many files that this is done seldom, and in the background.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::sys::tree::{self, Amount};

/// A measurement is repeated after this many times as long as it took.
const REST_FACTOR: u32 = 200;

const REST_MIN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct DiskUse {
    /// The last result, if there is one.
    pub(crate) bytes: Option<u64>,
    /// The latest measurement, with the time for the next one.
    latest: Option<Arc<OnceLock<(Option<u64>, Instant)>>>,
}

impl DiskUse {
    /// Takes the result of a measurement, and starts the next one if that is due.
    pub(crate) fn update(&mut self, node_dir: &Path) {
        if let Some(latest) = &self.latest {
            let Some((bytes, next)) = latest.get() else { return };
            self.bytes = *bytes;
            if Instant::now() < *next {
                return;
            }
        }
        let result = self.latest.insert(Arc::default()).clone();
        let node_dir = node_dir.to_owned();
        // The daemon would wait for a blocking task of tokio before it exits.
        let _ = std::thread::Builder::new().name("disk-use".to_owned()).spawn(move || {
            let begun = Instant::now();
            let amount = tree::measure(&node_dir, Amount { bytes: u64::MAX, files: u64::MAX }).ok().flatten();
            let rest = REST_MIN.max(begun.elapsed() * REST_FACTOR);
            result.set((amount.map(|amount| amount.bytes), Instant::now() + rest))
        });
    }
}
