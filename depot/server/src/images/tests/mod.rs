//! Tests the image store against registries on loopback ([`mock`]).

mod access;
mod downloads;
mod errors;
mod indexes;
mod mock;
mod names;
mod sweeping;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use gpun_core::Digest;
use gpun_depot::name::{Name, sha256};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use self::mock::{MockRegistry, password_of};
use super::{ImageStore, pin::PinOutcome};
use crate::{
    registry::{ImageError, Login},
    settings::{Settings, SiteLogin},
    store::{BlobStore, entries},
};

#[derive(Clone, Copy)]
struct TestUser {
    uid: u32,
    /// The user's name at the registry. It is empty without a login.
    account: &'static str,
}

const ALICE: TestUser = TestUser { uid: 1, account: "alice" };
const BOB: TestUser = TestUser { uid: 2, account: "" };
const CAROL: TestUser = TestUser { uid: 3, account: "" };

impl TestUser {
    fn login(self) -> Login {
        Login { user: self.account.to_owned(), password: password_of(self.account) }
    }
}

/// An image store that may use one registry.
struct TestSite {
    registry: MockRegistry,
    images: Arc<ImageStore>,
    runtime: Runtime,
    folder: TempDir,
}

impl TestSite {
    fn new() -> Self {
        let registry = MockRegistry::start();
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let settings = Settings { registries: vec![format!("http://{}", registry.host)], ..Settings::default() };
        Self { registry, images: open_store(folder.path(), settings, &runtime), runtime, folder }
    }

    /// Replaces the store by a new one on the same folder, with changed settings.
    fn restart(&mut self, change: impl FnOnce(&mut Settings)) {
        let mut settings = Settings::clone(&self.images.settings.get());
        change(&mut settings);
        self.images = open_store(self.folder.path(), settings, &self.runtime);
    }

    /// Replaces the store by one in the catalogs of an object store's next leader.
    fn lead(&mut self, site: &crate::catalog::tests::Site) {
        let store = Arc::new(BlobStore::with_catalogs(Arc::new(site.lead())));
        let settings = Settings::clone(&self.images.settings.get());
        self.images = Arc::new(ImageStore::new(store, settings, self.runtime.handle().clone()));
    }

    /// Makes the account `campus` the site's login at `host`.
    fn add_site_login(&mut self, host: String, shared: &[&str]) {
        let password_file = self.folder.path().join("password");
        fs::write(&password_file, password_of("campus") + "\n").unwrap();
        let shared = shared.iter().map(|pattern| pattern.to_string()).collect();
        self.restart(|settings| {
            settings.logins.insert(host, SiteLogin { user: "campus".to_owned(), password_file, shared });
        });
    }

    /// Starts a mirror that keeps the registry's repositories below `hub/`.
    fn add_mirror(&mut self) -> MockRegistry {
        let mirror = MockRegistry::start();
        let host = self.registry.host.clone();
        self.restart(|settings| {
            settings.mirrors.insert(host, format!("http://{}/hub", mirror.host));
        });
        mirror
    }

    /// Pins an image of the site's registry, and starts its download as a waiting job does.
    fn pin(&self, user: TestUser, image: &str) -> Result<PinOutcome, ImageError> {
        self.pin_from(&self.registry, user, image)
    }

    fn pin_from(&self, registry: &MockRegistry, user: TestUser, image: &str) -> Result<PinOutcome, ImageError> {
        let outcome = self.pin_without_job(registry, user, image)?;
        self.images.progress(user.uid, outcome.image.digest);
        Ok(outcome)
    }

    fn pin_without_job(&self, registry: &MockRegistry, user: TestUser, image: &str) -> Result<PinOutcome, ImageError> {
        let name = Name::parse(&format!("{}#{image}", registry.host)).unwrap();
        self.images.pin(user.uid, &name, user.login(), &BTreeSet::from(["x86_64".to_owned()]))
    }

    /// Pins an image, and waits until it is complete.
    fn fetch(&self, user: TestUser, image: &str) -> PinOutcome {
        let outcome = self.pin(user, image).unwrap();
        self.wait_for_download(outcome.image.digest);
        assert!(self.images.progress(user.uid, outcome.image.digest).done);
        outcome
    }

    fn wait_for_download(&self, image: Digest) {
        assert_eq!(self.wait_for_try(image), "");
        let record = self.images.read_record(image).unwrap();
        assert!(record.blobs().all(|(blob, _)| self.images.files.exists(&self.images.blob_path(blob))));
    }

    /// Returns the name of an image in a repository of the site's registry.
    fn source(&self, repository: &str, image: Digest) -> Name {
        Name::parse(&format!("{}#{}", self.registry.host, by_digest(repository, image))).unwrap()
    }

    /// Waits until the running tries to download an image have ended, and returns their problems.
    fn wait_for_try(&self, image: Digest) -> String {
        let begun = Instant::now();
        loop {
            let transient = self.images.transient.lock();
            let of_image = transient.downloads.iter().filter(|(source, _)| sha256(&source.version) == Some(image));
            let downloads: Vec<_> = of_image.map(|(_, download)| download).collect();
            if downloads.iter().all(|download| !download.is_running) {
                return downloads.iter().map(|download| download.problem()).collect();
            }
            drop(transient);
            assert!(begun.elapsed() < Duration::from_secs(50), "the download does not end");
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Makes all remembered names three hours old, so that the registry is asked again.
    fn age_tags(&self) {
        let repositories = entries(&self.images.store.images().join("tags")).flat_map(|owner| entries(&owner));
        for tag in repositories.flat_map(|repository| entries(&repository)) {
            set_age(&tag, Duration::from_secs(3 * 3600));
        }
    }
}

fn open_store(folder: &Path, settings: Settings, runtime: &Runtime) -> Arc<ImageStore> {
    Arc::new(ImageStore::new(Arc::new(BlobStore::new(folder.to_owned(), 1, 0)), settings, runtime.handle().clone()))
}

fn set_age(path: &Path, age: Duration) {
    File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
}

fn by_digest(repository: &str, image: Digest) -> String {
    format!("{repository}@sha256:{image}")
}

#[track_caller]
fn assert_mentions(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text:?}");
    }
}
