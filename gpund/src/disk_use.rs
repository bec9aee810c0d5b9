//! Measures the size of the node's folder for the machine's owner. Images hold very many files, so this is done seldom,
//! and in the background.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::sys::tree::{self, DiskUsage};

/// A measurement is repeated after this many times as long as it took.
const REST_FACTOR: u32 = 200;

const REST_MIN: Duration = Duration::from_secs(10);

struct Measurement {
    /// `None` means that the folder could not be measured.
    bytes: Option<u64>,
    next_due: Instant,
}

#[derive(Default)]
pub(crate) struct DiskUse {
    /// The last result, if there is one.
    pub(crate) bytes: Option<u64>,
    /// The latest measurement, which is empty while its thread is at work.
    latest: Option<Arc<OnceLock<Measurement>>>,
}

impl DiskUse {
    /// Takes the result of a measurement, and starts the next one if that is due.
    pub(crate) fn update(&mut self, node_dir: &Path) {
        if let Some(latest) = &self.latest {
            let Some(measurement) = latest.get() else { return };
            self.bytes = measurement.bytes;
            if Instant::now() < measurement.next_due {
                return;
            }
        }
        let result = self.latest.insert(Arc::default()).clone();
        let node_dir = node_dir.to_owned();
        // This is a plain thread, because the daemon would wait for a blocking task of tokio before it exits.
        let spawned = std::thread::Builder::new().name("disk-use".to_owned()).spawn(move || {
            let begun = Instant::now();
            let amount = tree::measure(&node_dir, DiskUsage { bytes: u64::MAX, files: u64::MAX }).ok().flatten();
            let rest = REST_MIN.max(begun.elapsed() * REST_FACTOR);
            let _ =
                result.set(Measurement { bytes: amount.map(|amount| amount.bytes), next_due: Instant::now() + rest });
        });
        if spawned.is_err() {
            // The next call tries again.
            self.latest = None;
        }
    }
}
