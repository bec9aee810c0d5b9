//! Downloads the blobs that an image lacks, on one thread for each image.
//!
//! Nothing here has a timer. A download is started, and tried again after a failure, when somebody asks for the image's
//! progress, which the depot does every second while a job waits for it.

use std::{
    fs::File,
    io::{self, ErrorKind},
    sync::Arc,
    time::{Duration, Instant},
};

use gpun_core::Digest;
use gpun_depot::{client::is_passing, name::Name};

use super::ImageStore;
use crate::depot::registry::{Login, Repository};

/// Most images that are downloaded at the same time.
const DOWNLOADS_MAX: usize = 8;

/// A download is given up after this many hard failures. Other failures are retried for as long as a job waits.
const HARD_FAILURES_MAX: u32 = 3;

/// The delay after the first failure. It doubles with each further one, at most [`RETRY_DOUBLINGS_MAX`] times.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 5;

/// The state of an image that still lacks blobs.
#[derive(Default)]
pub(super) struct Download {
    login: Login,
    /// The bytes that have arrived of the blob that is being fetched.
    pub partial_bytes: u64,
    pub is_running: bool,
    failures: u32,
    /// The failures that another try is unlikely to mend, such as a damaged blob.
    hard_failures: u32,
    /// The last failure. It is cleared as soon as bytes arrive again.
    last_failure: Option<DownloadFailure>,
}

struct DownloadFailure {
    text: String,
    at: Instant,
}

impl Download {
    /// Returns the text of the last failure, or an empty string.
    pub fn problem(&self) -> String {
        self.last_failure.as_ref().map(|failure| failure.text.clone()).unwrap_or_default()
    }

    pub fn is_given_up(&self) -> bool {
        self.hard_failures >= HARD_FAILURES_MAX
    }

    fn is_due(&self) -> bool {
        let delay = FIRST_RETRY_DELAY * (1 << self.failures.saturating_sub(1).min(RETRY_DOUBLINGS_MAX));
        let is_backing_off = self.last_failure.as_ref().is_some_and(|failure| failure.at.elapsed() < delay);
        !self.is_running && !is_backing_off && !self.is_given_up()
    }

    fn note_failure(&mut self, error: &io::Error) {
        // The registry may come back, the user may log in, and the disk may get room.
        let may_pass =
            is_passing(error) || matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::StorageFull);
        if !may_pass {
            self.hard_failures += 1;
        }
        self.failures += 1;
        self.is_running = false;
        self.last_failure = Some(DownloadFailure { text: error.to_string(), at: Instant::now() });
    }
}

impl ImageStore {
    /// Forgets an image's failures, and starts its download with `login`. A try that is running keeps its own login.
    pub(super) fn restart_download(self: &Arc<Self>, image: Digest, login: Login) {
        let mut transient = self.transient.lock();
        let download = transient.downloads.entry(image).or_default();
        *download = Download {
            login,
            partial_bytes: download.partial_bytes,
            is_running: download.is_running,
            ..Download::default()
        };
        drop(transient);
        self.start_download_if_due(image);
    }

    pub(super) fn start_download_if_due(self: &Arc<Self>, image: Digest) {
        let mut transient = self.transient.lock();
        let running = transient.downloads.values().filter(|download| download.is_running).count();
        let download = transient.downloads.entry(image).or_default();
        if running >= DOWNLOADS_MAX || !download.is_due() {
            return;
        }
        let images = self.clone();
        let login = download.login.clone();
        let spawned = std::thread::Builder::new().name("download".to_owned()).spawn(move || {
            let result = images.download(image, &login);
            images.finish_download(image, result);
        });
        download.is_running = spawned.is_ok();
    }

    fn download(&self, image: Digest, login: &Login) -> io::Result<()> {
        let record = self.read_record(image)?;
        let name = Name::parse(&record.name).map_err(io::Error::other)?;
        let repository = self.repository(&name, login)?;
        for (blob, size) in self.missing_blobs(&record) {
            self.claim_blob(blob);
            let fetched = self.fetch_blob(&repository, image, blob, size);
            self.update_download(image, |download| download.partial_bytes = 0);
            self.release_blob(blob);
            fetched?;
        }
        // Each blob has been synced. This makes their names durable too.
        File::open(self.blobs_folder())?.sync_all()
    }

    /// Waits until no other download is fetching this blob, and marks it as being fetched. Images often share layers.
    fn claim_blob(&self, blob: Digest) {
        let mut transient = self.transient.lock();
        while !transient.claimed_blobs.insert(blob) {
            self.blob_released.wait(&mut transient);
        }
    }

    fn release_blob(&self, blob: Digest) {
        self.transient.lock().claimed_blobs.remove(&blob);
        self.blob_released.notify_all();
    }

    /// Fetches a claimed blob, unless another download has stored it meanwhile.
    fn fetch_blob(&self, repository: &Repository, image: Digest, blob: Digest, size: u64) -> io::Result<()> {
        let path = self.blob_path(blob);
        if path.exists() {
            return Ok(());
        }
        let mut new = self.store.begin(size)?;
        repository.pull_blob(blob, size, &mut new.file, |bytes| {
            self.update_download(image, |download| {
                download.partial_bytes += bytes;
                download.last_failure = None;
            });
        })?;
        new.file.sync_all()?;
        new.keep(&path)
    }

    fn update_download(&self, image: Digest, change: impl FnOnce(&mut Download)) {
        if let Some(download) = self.transient.lock().downloads.get_mut(&image) {
            change(download);
        }
    }

    fn finish_download(&self, image: Digest, result: io::Result<()>) {
        let mut transient = self.transient.lock();
        if let Err(error) = result
            && let Some(download) = transient.downloads.get_mut(&image)
        {
            tracing::warn!(%image, %error, "cannot download an image");
            download.note_failure(&error);
        } else {
            transient.downloads.remove(&image);
        }
        self.download_ended.notify_one();
    }
}
