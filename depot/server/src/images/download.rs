//! Downloads the blobs that an image lacks, several at a time.
//!
//! A blob whose connection is cut continues at once where it stopped, as long as each connection brings new bytes. The
//! bytes so far are in a file ([`super::partial`]), so the next try continues there too, also after a restart.
//!
//! Nothing here has a timer. A download is started, and tried again after a failure, when somebody asks for the image's
//! progress, which the depot does every second while a job waits for it.

use std::{
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_depot::name::Name;
use gpun_host::log::Discard as _;
use parking_lot::Mutex;

use super::{ImageStore, partial::PartialBlob, total_size};
use crate::{
    disk::Reservation,
    registry::{Cause, ImageError, Login, Repository},
};

/// Most images that are downloaded at the same time.
const DOWNLOADS_MAX: usize = 8;

/// Most blobs of one image that are fetched at the same time.
const PARALLEL_BLOBS_MAX: usize = 6;

/// A download is given up after this many hard failures. Other failures are retried for as long as a job waits.
const HARD_FAILURES_MAX: u32 = 3;

/// The delay after the first failure. It doubles with each further one, at most [`RETRY_DOUBLINGS_MAX`] times.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 5;

/// A server's `Retry-After` is obeyed up to this delay. The header may be wrong, and a mirror may be back sooner.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(900);

/// The state of an image that still lacks blobs.
#[derive(Default)]
pub(super) struct Download {
    /// The login is anonymous after a restart.
    login: Login,
    pub is_running: bool,
    failures: u32,
    /// The failures that another try is unlikely to mend, such as a damaged blob.
    pub hard_failures: u32,
    /// The last failure. It is cleared as soon as bytes arrive again.
    last_failure: Option<DownloadFailure>,
}

struct DownloadFailure {
    text: String,
    retry_at: Instant,
}

impl Download {
    /// Returns the text of the last failure, or an empty string.
    pub(super) fn problem(&self) -> String {
        self.last_failure.as_ref().map(|failure| failure.text.clone()).unwrap_or_default()
    }

    pub(crate) fn is_given_up(&self) -> bool {
        self.hard_failures >= HARD_FAILURES_MAX
    }

    fn is_due(&self) -> bool {
        let is_backing_off = self.last_failure.as_ref().is_some_and(|failure| Instant::now() < failure.retry_at);
        !self.is_running && !is_backing_off && !self.is_given_up()
    }

    fn note_failure(&mut self, error: &ImageError) {
        // The registry may come back, the user may log in, and the disk may get room.
        let may_pass = error.is_outage() || matches!(error.cause, Cause::Denied | Cause::NoRoom);
        if !may_pass {
            self.hard_failures += 1;
        }
        let retry_at = Instant::now() + retry_delay(self.failures, error.retry_after);
        self.failures += 1;
        self.is_running = false;
        self.last_failure = Some(DownloadFailure { text: error.to_string(), retry_at });
    }
}

/// Returns the delay after a failure that follows `earlier_failures` others.
fn retry_delay(earlier_failures: u32, retry_after: Option<Duration>) -> Duration {
    let own = FIRST_RETRY_DELAY * (1 << earlier_failures.min(RETRY_DOUBLINGS_MAX));
    own.max(retry_after.unwrap_or_default().min(RETRY_AFTER_MAX))
}

/// The work that the threads of one download share.
struct BlobQueue {
    /// The digest and size of each blob that no thread has taken, with the largest last.
    waiting: Vec<(Digest, u64)>,
    first_error: Option<ImageError>,
}

impl BlobQueue {
    /// Records a failure. The blobs that are under way are finished, but no others are begun.
    fn fail(&mut self, error: ImageError) {
        self.waiting.clear();
        self.first_error.get_or_insert(error);
    }
}

impl ImageStore {
    /// Forgets the failures of a download, and has its next try use `login`.
    pub(super) fn reset_download(&self, source: &Name, login: Login) {
        let mut transient = self.transient.lock();
        let download = transient.downloads.entry(source.clone()).or_default();
        *download = Download { login, is_running: download.is_running, ..Download::default() };
    }

    pub(super) fn start_download_if_due(self: &Arc<Self>, image: Digest, source: &Name) {
        let mut transient = self.transient.lock();
        let running = transient.downloads.values().filter(|download| download.is_running).count();
        let download = transient.downloads.entry(source.clone()).or_default();
        if running >= DOWNLOADS_MAX || !download.is_due() {
            return;
        }
        let images = self.clone();
        let source = source.clone();
        let login = download.login.clone();
        let spawned = thread::Builder::new().name("download".to_owned()).spawn(move || {
            let result = images.download(image, &source, &login);
            images.finish_download(&source, result);
        });
        download.is_running = spawned.is_ok();
    }

    fn download(&self, image: Digest, source: &Name, login: &Login) -> Result<(), ImageError> {
        self.adopt_released_images()?;
        let record = self.read_record(image)?;
        let routes = self.routes(source, login)?;
        let fetched = routes
            .first_success(|route| self.fetch_blobs(&route.repository, source, self.missing_blobs(source, &record)));
        if fetched.as_ref().is_err_and(|error| error.cause == Cause::NoRoom) {
            self.note_lacking_room(source, self.missing_blobs(source, &record));
        }
        fetched.map_err(|error| routes.explain(error, &source.registry))?;
        self.files.touch(&self.record_path(image))?;
        // Each blob has been synced. This makes their names durable too.
        Ok(self.files.flush(&[self.blobs_folder()])?)
    }

    /// Fetches blobs side by side. The largest begin first, because they decide when the image is complete.
    fn fetch_blobs(
        &self,
        repository: &Repository,
        source: &Name,
        mut blobs: Vec<(Digest, u64)>,
    ) -> Result<(), ImageError> {
        blobs.sort_unstable_by_key(|(_, size)| *size);
        let threads = blobs.len().min(PARALLEL_BLOBS_MAX);
        let queue = Mutex::new(BlobQueue { waiting: blobs, first_error: None });
        thread::scope(|scope| {
            for _ in 1..threads {
                // If a thread cannot be started, the others do its share.
                let builder = thread::Builder::new().name("download".to_owned());
                builder.spawn_scoped(scope, || self.work_off(&queue, repository, source)).log_err();
            }
            self.work_off(&queue, repository, source);
        });
        queue.into_inner().first_error.map_or(Ok(()), Err)
    }

    fn work_off(&self, queue: &Mutex<BlobQueue>, repository: &Repository, source: &Name) {
        loop {
            let Some((blob, size)) = queue.lock().waiting.pop() else { return };
            self.claim_blob(blob, self.partial_path(source, blob));
            let fetched = self.fetch_blob(repository, source, blob, size);
            self.release_blob(blob);
            if let Err(error) = fetched {
                queue.lock().fail(error);
            }
        }
    }

    /// Waits until no other download is fetching this blob, and marks it as being fetched. Images often share layers.
    fn claim_blob(&self, blob: Digest, partial: PathBuf) {
        let mut transient = self.transient.lock();
        while transient.claimed_blobs.contains_key(&blob) {
            self.blob_released.wait(&mut transient);
        }
        transient.claimed_blobs.insert(blob, partial);
    }

    fn release_blob(&self, blob: Digest) {
        self.transient.lock().claimed_blobs.remove(&blob);
        self.blob_released.notify_all();
    }

    /// Asks the depot to make room for the rest of these blobs.
    fn note_lacking_room(&self, source: &Name, missing: Vec<(Digest, u64)>) {
        let to_come =
            missing.into_iter().map(|(blob, size)| (blob, self.bytes_to_come(&self.partial_path(source, blob), size)));
        let bytes = total_size(to_come);
        let mut transient = self.transient.lock();
        transient.lacking_room = transient.lacking_room.max(bytes);
    }

    /// Fetches a claimed blob, unless the depot has it from this repository or from a public one.
    fn fetch_blob(&self, repository: &Repository, source: &Name, blob: Digest, size: u64) -> Result<(), ImageError> {
        if !self.has_blob(source, blob) && self.is_public_blob(blob) {
            self.note_delivery(source, blob)?;
        }
        while !self.has_blob(source, blob) {
            let mut partial = PartialBlob::open(&*self.files, &self.partial_path(source, blob))?;
            let room = self.store.disk.reserve(size.saturating_sub(partial.length()))?;
            let is_resumed = partial.length() > 0;
            match self.complete_blob(repository, source, blob, size, &mut partial, room) {
                Ok(()) => {
                    self.note_delivery(source, blob)?;
                    partial.keep(&self.blob_path(blob))?;
                }
                Err(error) if error.cause == Cause::Damaged => {
                    self.files.remove(&self.partial_path(source, blob))?;
                    // A power cut or a mirror may have spoilt the earlier bytes, so they are fetched again.
                    if !is_resumed {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Asks for the rest of a blob until `partial` has its digest, or until an answer brings nothing new.
    fn complete_blob(
        &self,
        repository: &Repository,
        source: &Name,
        blob: Digest,
        size: u64,
        partial: &mut PartialBlob,
        mut room: Reservation<'_>,
    ) -> Result<(), ImageError> {
        while partial.digest() != blob {
            let offset = partial.length();
            if offset >= size {
                return Err(repository.damaged(blob));
            }
            let pulled = repository.pull_blob(blob, size, offset, |bytes| {
                self.note_arrival(source);
                room.consume(bytes.len() as u64);
                partial.append(bytes)
            });
            let has_grown = partial.length() > offset;
            match pulled {
                Ok(()) if !has_grown => return Err(repository.damaged(blob)),
                Err(error) if !has_grown || error.cause != Cause::Unreachable => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn note_arrival(&self, source: &Name) {
        if let Some(download) = self.transient.lock().downloads.get_mut(source) {
            download.last_failure = None;
        }
    }

    fn finish_download(&self, source: &Name, result: Result<(), ImageError>) {
        let mut transient = self.transient.lock();
        if let Err(error) = result
            && let Some(download) = transient.downloads.get_mut(source)
        {
            tracing::warn!(image = %source, %error, "cannot download an image");
            download.note_failure(&error);
        } else {
            transient.downloads.remove(source);
        }
        self.download_ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_may_lengthen_the_delay_up_to_a_limit() {
        let rows = [(0, None, 1), (9, None, 32), (0, Some(120), 120), (3, Some(0), 8), (0, Some(u64::MAX), 900)];
        for (failures, asked, expected) in rows {
            assert_eq!(retry_delay(failures, asked.map(Duration::from_secs)).as_secs(), expected);
        }
    }
}
