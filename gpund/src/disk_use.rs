//! Measures the sizes of the node's folder and of its cache, and the room in the vault, for the machine's owner. The
//! folders hold very many files and a file server may hang, so this is done in the background.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::sys::tree::{self, DiskUsage};
use gpund_store::{data, image};

/// A measurement is repeated after this many times as long as it took.
const REST_FACTOR: u32 = 200;

const REST_MIN: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_micros(200);

struct Measurement {
    /// `None` means that the folder could not be measured.
    bytes: Option<u64>,
    next_due: Instant,
}

#[derive(Default)]
pub(crate) struct DiskUse {
    /// The result of the measurement before the latest, if there is one.
    bytes: Option<u64>,
    /// The latest measurement, which is empty while its thread is at work.
    latest: Option<Arc<OnceLock<Measurement>>>,
}

/// Returns the space that everything in a folder takes.
pub(crate) fn of_folder(folder: &Path) -> Option<u64> {
    let usage = tree::measure(folder, DiskUsage { bytes: u64::MAX, files: u64::MAX }).ok()??;
    Some(usage.bytes)
}

/// Returns the space that users' files take in the cache, given [`crate::launch::spec::LaunchSpec::share`].
pub(crate) fn of_cache(share: &Path) -> Option<u64> {
    Some(data::measure(&image::store(share)))
}

impl DiskUse {
    /// Returns the last result, if there is one.
    pub(crate) fn bytes(&self) -> Option<u64> {
        self.latest.as_ref().and_then(|latest| latest.get()).map_or(self.bytes, |measurement| measurement.bytes)
    }

    /// Makes the next measurement due at once.
    pub(crate) fn expire(&mut self) {
        self.bytes = self.bytes();
        self.latest = None;
    }

    /// Measures at once, and waits up to `patience` for the result. Does nothing while an earlier measurement hangs.
    pub(crate) fn refresh(&mut self, folder: &Path, measure: fn(&Path) -> Option<u64>, patience: Duration) {
        if self.is_measuring() {
            return;
        }
        self.expire();
        self.update(folder, measure);
        let begun = Instant::now();
        while self.is_measuring() && begun.elapsed() < patience {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn is_measuring(&self) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.get().is_none())
    }

    /// Takes the result of a measurement, and starts the next one of `folder` if that is due.
    pub(crate) fn update(&mut self, folder: &Path, measure: fn(&Path) -> Option<u64>) {
        if let Some(latest) = &self.latest {
            let Some(measurement) = latest.get() else { return };
            self.bytes = measurement.bytes;
            if Instant::now() < measurement.next_due {
                return;
            }
        }
        let result = self.latest.insert(Arc::default()).clone();
        let folder = folder.to_owned();
        // This is a plain thread, because the daemon would wait for a blocking task of tokio before it exits.
        let spawned = std::thread::Builder::new().name("disk-use".to_owned()).spawn(move || {
            let begun = Instant::now();
            let bytes = measure(&folder);
            let rest = REST_MIN.max(begun.elapsed() * REST_FACTOR);
            #[expect(clippy::let_underscore_must_use, reason = "the first value stays")]
            let _ = result.set(Measurement { bytes, next_due: Instant::now() + rest });
        });
        if spawned.is_err() {
            // The next call tries again.
            self.latest = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refresh_has_the_current_figure_unless_a_measurement_hangs() {
        let mut room = DiskUse::default();
        room.refresh(Path::new("/"), |_| Some(1), Duration::MAX);
        room.refresh(Path::new("/"), |_| Some(2), Duration::MAX);
        assert_eq!(room.bytes(), Some(2));

        room.refresh(Path::new("/"), |_| *OnceLock::new().wait(), Duration::ZERO);
        room.refresh(Path::new("/"), |_| Some(3), Duration::MAX);
        assert_eq!(room.bytes(), Some(2));
    }
}
