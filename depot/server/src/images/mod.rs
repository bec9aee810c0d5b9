//! The depot's cache of container images from registries. Each blob is fetched once, for all users and nodes.
//! See ADR 0025.
//!
//! A submission *pins* its image ([`pin`]): the name is resolved to a digest ([`resolve`]), and the job refers to that
//! digest from then on. The layers follow in the background ([`download`]), once the job has been admitted and
//! waits. Both steps try a mirror, the site's login and the user's login in turn ([`routes`]).
//!
//! Blobs are shared, but the right to them is not. A user gets a *grant* when the registry shows the image to that
//! user's login or to everyone, and a node may fetch an image only for a job whose owner has one. Users' logins are
//! kept in memory only. After a restart, the download of a private image therefore waits until its user logs in or
//! submits it again. A manifest alone opens no blob that another repository has sent ([`deliveries`]).
//!
//! | path | contents |
//! | --- | --- |
//! | `blobs/DIGEST` | manifests, configurations and layers |
//! | `deliveries/` | see [`deliveries`] |
//! | `partial/HASH` | the beginning of a blob from one repository, not verified yet |
//! | `pins/DIGEST` | an [`ImageRecord`]; the file's time is that of the image's last use |
//! | `grants/DIGEST/UID` | this user may use this image; holds the [`Name`] under which the user has it |
//! | `tags/` | see [`tags`] |

mod deliveries;
mod download;
mod partial;
mod pin;
mod resolve;
mod routes;
mod tags;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gpun_core::{Digest, JobId, State, depot::DepotEvent, job::Job};
use gpun_depot::name::{self, Name};
use gpun_proto::pb::DepotProgress;
use parking_lot::{Condvar, Mutex};
use prost::Message;
use tokio::{runtime::Handle, sync::Notify};

use self::{download::Download, tags::TagStore};
use super::{
    collector::may_read_data,
    disk::account::{Holding, Worth},
    files::{Files, OUTAGE, if_found, if_usable, read_if_present},
    registry::{Cause, HttpClient, ImageError, Login, Repository},
    settings::{CurrentSettings, Settings},
    stoppages::Collector,
    store::{BlobStore, SUBMISSION_WAIT, UNUSED, YOUNG, damaged, name_of},
};

/// How long the beginning of a blob is kept after its last byte has arrived.
const PARTIAL_LIFETIME: Duration = Duration::from_secs(86_400);

/// How long a login is remembered for an image whose job has not been submitted. Its data may take hours to send.
const LOGIN_LIFETIME: Duration = Duration::from_secs(86_400);

/// The stored description of a pinned image.
#[derive(Clone, Message)]
struct ImageRecord {
    /// The image's [`Name`], with its digest in place of a tag.
    #[prost(string, tag = "1")]
    name: String,
    /// The size of each blob, by `sha256:HEX`.
    #[prost(btree_map = "string, uint64", tag = "2")]
    blobs: BTreeMap<String, u64>,
    #[prost(string, repeated, tag = "3")]
    architectures: Vec<String>,
    /// The size of the image for the architecture for which it is largest.
    #[prost(uint64, tag = "4")]
    bytes: u64,
    /// The least CUDA version that the image asks for, such as `12.4`. Empty if it asks for none.
    #[prost(string, tag = "5")]
    cuda: String,
}

impl ImageRecord {
    fn add_blob(&mut self, digest: Digest, size: u64) {
        self.blobs.insert(format!("sha256:{digest}"), size);
    }

    /// Returns the digest and size of each blob.
    fn blobs(&self) -> impl Iterator<Item = (Digest, u64)> {
        self.blobs.iter().filter_map(|(name, size)| Some((name::sha256(name)?, *size)))
    }
}

/// Returns the name with a digest in place of its tag, and without a user.
fn with_digest(name: &Name, image: Digest) -> Name {
    Name { user: None, version: format!("sha256:{image}"), ..name.clone() }
}

/// The part of an [`ImageStore`] that is lost at a restart.
#[derive(Default)]
struct TransientState {
    /// Each repository has its own download of an image, under a name from [`with_digest`]. So a password is never
    /// sent to another registry that has the same image.
    downloads: BTreeMap<Name, Download>,
    /// The blobs that some download is fetching, each with the path of its beginning.
    claimed_blobs: BTreeMap<Digest, PathBuf>,
    /// The most bytes for which a download has found no room since [`ImageStore::take_lacking_room`].
    lacking_room: u64,
    /// The jobs for which a problem of their download has been logged.
    warned_jobs: BTreeSet<JobId>,
}

/// Returns the architectures for which images are fetched: those of the nodes, or this machine's if there is no node.
pub(crate) fn architectures(state: &State) -> BTreeSet<String> {
    let nodes = state.nodes().filter(|node| !node.is_gone());
    let mut architectures: BTreeSet<String> = nodes.map(|node| node.inventory.arch.clone()).collect();
    if architectures.is_empty() {
        architectures.insert(std::env::consts::ARCH.to_owned());
    }
    architectures
}

/// The images in the depot, and their downloads. The methods block.
pub(crate) struct ImageStore {
    store: Arc<BlobStore>,
    files: Arc<dyn Files>,
    tags: TagStore,
    pub(crate) settings: CurrentSettings,
    /// The runtime on which registries are dialled.
    runtime: Handle,
    transient: Mutex<TransientState>,
    /// Signalled when a blob leaves [`TransientState::claimed_blobs`].
    blob_released: Condvar,
    /// Held during [`ImageStore::adopt_released_images`].
    adoption: Mutex<()>,
    /// Notified when a download succeeds or fails.
    pub download_ended: Notify,
}

impl ImageStore {
    pub(crate) fn new(store: Arc<BlobStore>, settings: Settings, runtime: Handle) -> Self {
        Self {
            tags: TagStore::new(store.files.clone(), store.images().join("tags")),
            files: store.files.clone(),
            store,
            settings: CurrentSettings::new(settings),
            runtime,
            transient: Mutex::default(),
            blob_released: Condvar::new(),
            adoption: Mutex::default(),
            download_ended: Notify::new(),
        }
    }

    fn blobs_folder(&self) -> PathBuf {
        self.store.images().join("blobs")
    }

    pub(crate) fn blob_path(&self, blob: Digest) -> PathBuf {
        self.blobs_folder().join(blob.to_string())
    }

    fn partial_folder(&self) -> PathBuf {
        self.store.images().join("partial")
    }

    /// Each repository has its own file. Otherwise one could deliver a blob by sending only its last bytes.
    fn partial_path(&self, name: &Name, blob: Digest) -> PathBuf {
        self.partial_folder().join(deliveries::file_name(name, blob))
    }

    fn record_path(&self, image: Digest) -> PathBuf {
        self.store.images().join(format!("pins/{image}"))
    }

    fn grants_folder(&self, image: Digest) -> PathBuf {
        self.store.images().join(format!("grants/{image}"))
    }

    fn grant_path(&self, image: Digest, uid: u32) -> PathBuf {
        self.grants_folder(image).join(uid.to_string())
    }

    pub(crate) fn withdraw_grants(&self, uid: u32) -> io::Result<()> {
        for image in self.files.read_folder(&self.store.images().join("grants"))? {
            self.files.remove(&image.join(uid.to_string()))?;
        }
        Ok(())
    }

    fn is_granted(&self, uid: u32, image: Digest) -> bool {
        self.files.exists(&self.grant_path(image, uid))
    }

    /// Returns the name under which a user has an image. Grants of released versions have none.
    fn granted_name(&self, uid: u32, image: Digest) -> io::Result<Option<Name>> {
        let text = if_found(self.files.read(&self.grant_path(image, uid)))?;
        Ok(text.and_then(|text| Name::parse(&String::from_utf8_lossy(&text)).ok()))
    }

    /// Returns the name from whose repository an image is downloaded for a user.
    fn source_for(&self, uid: u32, image: Digest, record: &ImageRecord) -> io::Result<Name> {
        match self.granted_name(uid, image)? {
            Some(name) => Ok(name),
            None => Name::parse(&record.name).map_err(io::Error::other),
        }
    }

    fn read_record(&self, image: Digest) -> io::Result<ImageRecord> {
        let path = self.record_path(image);
        let Some(bytes) = read_if_present(&path, |path| self.files.read(path))? else {
            return Err(io::Error::new(ErrorKind::NotFound, "the depot does not have the image: submit the job again"));
        };
        match ImageRecord::decode(&*bytes) {
            // An empty file decodes too, but each image has blobs.
            Ok(record) if !record.blobs.is_empty() => Ok(record),
            _ => Err(damaged(&path)),
        }
    }

    /// Returns the blobs by which an image's size is judged. Its record expires like any other if it cannot be read,
    /// and until then [`ImageStore::remove_garbage`] reports it.
    fn recorded_blobs(&self, image: Digest) -> Vec<(Digest, u64)> {
        self.read_record(image).map(|record| record.blobs().collect()).unwrap_or_default()
    }

    /// Returns the images that have a record.
    fn recorded_images(&self) -> io::Result<Vec<Digest>> {
        Ok(self.files.read_folder(&self.store.images().join("pins"))?.iter().filter_map(|path| name_of(path)).collect())
    }

    /// Returns the blobs of an image that the repository of `name` has yet to deliver.
    fn missing_blobs(&self, name: &Name, record: &ImageRecord) -> Vec<(Digest, u64)> {
        record.blobs().filter(|(blob, _)| !self.has_blob(name, *blob)).collect()
    }

    /// Returns the blobs that a user lacks of an image. For a grant without a name, each stored blob counts.
    fn missing_for(&self, uid: u32, image: Digest, record: &ImageRecord) -> io::Result<Vec<(Digest, u64)>> {
        Ok(match self.granted_name(uid, image)? {
            Some(name) => self.missing_blobs(&name, record),
            None => record.blobs().filter(|(blob, _)| !self.files.exists(&self.blob_path(*blob))).collect(),
        })
    }

    /// Returns the blobs of an image for a job of the user `uid`, and marks the image as used.
    ///
    /// Fails with `NotFound` if the depot does not have the image, and with another kind if the user has no grant or
    /// lacks blobs. A node may have those blobs unpacked already, so it must not even get the manifest before.
    pub(crate) fn open(&self, uid: u32, image: Digest) -> io::Result<HashSet<Digest>> {
        let record = self.read_record(image)?;
        if !self.is_granted(uid, image) {
            return Err(io::Error::other("its registry has not given the job's user access to it"));
        }
        self.files.touch(&self.record_path(image))?;
        if !self.missing_for(uid, image, &record)?.is_empty() {
            return Err(io::Error::other("its registry has not delivered all of it yet"));
        }
        Ok(record.blobs().map(|(blob, _)| blob).collect())
    }

    /// Pins a job's image again if the depot has lost its record, or cannot read it. The user's login is not at hand,
    /// so this works only for an image that everyone may use.
    fn pin_if_lost(self: &Arc<Self>, state: &State, job: &Job, image: Digest) -> Result<(), ImageError> {
        if if_usable(self.read_record(image))?.is_some() {
            return Ok(());
        }
        let submitted = parse_name(job.spec.container_image.as_deref().unwrap_or_default())?;
        self.pin(job.owner.uid, &with_digest(&submitted, image), Login::default(), &architectures(state))?;
        Ok(())
    }

    /// Checks a login, and gives it to the user's unfinished downloads from that registry. They need that after a
    /// restart of the controller, which loses all passwords.
    pub(crate) fn log_in(self: &Arc<Self>, uid: u32, registry: &str, login: &Login) -> Result<(), ImageError> {
        let endpoint = self.endpoint_of(registry)?;
        // A login can only be checked against a repository. This one need not exist.
        let probe = Repository::new(&HttpClient::new(self.runtime.clone())?, &endpoint, "gpunion/login", login.clone());
        probe.check_login().map_err(|error| match error.cause {
            Cause::Denied => {
                ImageError::new(Cause::Denied, format!("{registry} rejected this name and password: {error}"))
            }
            _ => error,
        })?;
        let unfinished: Vec<Name> = self.transient.lock().downloads.keys().cloned().collect();
        for source in unfinished {
            if source.registry == registry
                && let Some(image) = name::sha256(&source.version)
                && self.is_granted(uid, image)
                && let Ok(record) = self.read_record(image)
                && self.source_for(uid, image, &record).is_ok_and(|own| own == source)
            {
                self.reset_download(&source, login.clone());
            }
        }
        Ok(())
    }

    /// Returns how much of an image has arrived for a user, and starts its download if that is due.
    pub(crate) fn progress(self: &Arc<Self>, uid: u32, image: Digest) -> DepotProgress {
        self.read_progress(uid, image).unwrap_or_else(|error| DepotProgress {
            problem: error.to_string(),
            failed: error.kind() != OUTAGE,
            ..DepotProgress::default()
        })
    }

    fn read_progress(self: &Arc<Self>, uid: u32, image: Digest) -> io::Result<DepotProgress> {
        let record = self.read_record(image)?;
        let missing = self.missing_for(uid, image, &record)?;
        let of_bytes = total_size(record.blobs());
        if missing.is_empty() {
            // The next leader must find what a job has been started for.
            self.store.catalogs.iter().try_for_each(|catalogs| catalogs.flush(&[self.store.images()]))?;
            return Ok(DepotProgress { bytes: of_bytes, of_bytes, done: true, ..DepotProgress::default() });
        }
        let source = self.source_for(uid, image, &record)?;
        self.start_download_if_due(image, &source);
        let to_come = total_size(
            missing.into_iter().map(|(blob, size)| (blob, self.bytes_to_come(&self.partial_path(&source, blob), size))),
        );
        let mut progress = DepotProgress { bytes: of_bytes - to_come, of_bytes, ..DepotProgress::default() };
        if let Some(download) = self.transient.lock().downloads.get(&source) {
            progress.problem = download.problem();
            progress.failed = download.is_given_up();
        }
        Ok(progress)
    }

    /// Like [`ImageStore::progress`], but first pins the job's image again if the depot has lost it.
    pub(crate) fn progress_for(self: &Arc<Self>, state: &State, job: &Job, image: Digest) -> DepotProgress {
        match self.pin_if_lost(state, job, image) {
            Ok(()) => self.progress(job.owner.uid, image),
            Err(error) => DepotProgress {
                problem: format!("the depot has lost it, and cannot fetch it again: {error}"),
                failed: !error.is_outage(),
                ..DepotProgress::default()
            },
        }
    }

    /// Returns the news for the jobs that wait for images: one item for each complete image, and one for each job whose
    /// image cannot be fetched.
    pub(crate) fn news(self: &Arc<Self>, state: &State) -> Vec<DepotEvent> {
        let mut news = Vec::new();
        let mut progress_by_user = BTreeMap::new();
        let mut complete = BTreeSet::new();
        self.transient.lock().warned_jobs.retain(|id| state.job(*id).is_some());
        for (image, id) in state.awaiting_images() {
            let Some(job) = state.job(id) else { continue };
            let progress =
                progress_by_user.entry((image, job.owner.uid)).or_insert_with(|| self.progress_for(state, job, image));
            // This also releases a job that has the image from another repository. Its node waits for that download.
            if progress.done && complete.insert(image) {
                news.push(DepotEvent::Image(image));
            }
            if progress.failed {
                news.push(DepotEvent::Failed(id, format!("cannot fetch its image: {}", progress.problem)));
            } else if !progress.problem.is_empty() && self.transient.lock().warned_jobs.insert(id) {
                tracing::warn!(job = %id, why = progress.problem, "cannot fetch the job's image; retrying");
            }
        }
        news
    }

    /// Returns the room that downloads have lacked since the last call. They try again by themselves.
    pub(crate) fn take_lacking_room(&self) -> u64 {
        std::mem::take(&mut self.transient.lock().lacking_room)
    }

    /// Removes images that no job names, and then the blobs and names that no image needs.
    ///
    /// Images are counted from the most recently used one on. Those that fit into `images_gib` stay for [`UNUSED`]
    /// after their last use, and the others only for [`YOUNG`].
    pub(crate) fn sweep(&self, state: &State) -> io::Result<()> {
        let swept = self.remove_expired(state).and_then(|()| self.remove_garbage(YOUNG, PARTIAL_LIFETIME));
        self.store.stoppages.note(Collector::Images, swept)
    }

    fn remove_expired(&self, state: &State) -> io::Result<()> {
        let named: BTreeSet<Digest> = state.jobs().filter_map(|job| Some(job.spec.image.as_ref()?.digest)).collect();
        let mut kept_blobs = HashSet::new();
        let mut kept_bytes = 0_u64;
        let mut lately_pinned = BTreeSet::new();
        for ImageUsage { unused_for, image } in self.images_by_last_use(&named)? {
            let mut added = self.recorded_blobs(image);
            added.retain(|(blob, _)| !kept_blobs.contains(blob));
            let bytes_with_image = kept_bytes.saturating_add(total_size(added.iter().copied()));
            let lifetime = if bytes_with_image > self.settings.get().images_bytes() { YOUNG } else { UNUSED };
            if unused_for.is_some_and(|unused_for| unused_for > lifetime) {
                self.remove_record(image)?;
                continue;
            }
            kept_blobs.extend(added.into_iter().map(|(blob, _)| blob));
            kept_bytes = bytes_with_image;
            if unused_for.is_some_and(|unused_for| unused_for <= LOGIN_LIFETIME) {
                lately_pinned.insert(image);
            }
        }
        self.transient.lock().downloads.retain(|source, download| {
            let image = name::sha256(&source.version);
            download.is_running || image.is_some_and(|image| named.contains(&image) || lately_pinned.contains(&image))
        });
        Ok(())
    }

    /// Returns the images, each with what its loss would cost.
    pub(crate) fn holdings(&self, state: &State) -> io::Result<Vec<Holding<Digest>>> {
        let jobs = state.jobs().filter(|job| may_read_data(job));
        let mut needed: BTreeSet<Digest> = jobs.filter_map(|job| Some(job.spec.image.as_ref()?.digest)).collect();
        for (source, download) in &self.transient.lock().downloads {
            if download.is_running {
                needed.extend(name::sha256(&source.version));
            }
        }
        let mut holdings = Vec::new();
        for ImageUsage { unused_for, image } in self.images_by_last_use(&needed)? {
            let unused_for = unused_for.unwrap_or_default();
            let worth = if unused_for > SUBMISSION_WAIT { Worth::Cache } else { Worth::Needed };
            let bytes = total_size(
                self.recorded_blobs(image).into_iter().filter(|(blob, _)| self.files.exists(&self.blob_path(*blob))),
            );
            holdings.push(Holding { id: image, worth, unused_for, bytes });
        }
        Ok(holdings)
    }

    /// Removes those of these images that are caches, and all garbage, because the disk is short of room.
    pub(crate) fn remove_spare(&self, state: &State, images: &[Digest]) -> io::Result<()> {
        let removed = self.remove_caches(state, images);
        let swept = removed.and_then(|()| self.remove_garbage(SUBMISSION_WAIT, SUBMISSION_WAIT));
        self.store.stoppages.note(Collector::Images, swept)
    }

    fn remove_caches(&self, state: &State, images: &[Digest]) -> io::Result<()> {
        for holding in self.holdings(state)? {
            if holding.worth == Worth::Cache && images.contains(&holding.id) {
                self.remove_record(holding.id)?;
            }
        }
        Ok(())
    }

    fn remove_record(&self, image: Digest) -> io::Result<()> {
        self.files.remove(&self.grants_folder(image))?;
        self.files.remove(&self.record_path(image))
    }

    /// Removes the blobs and names that no image needs, and the beginnings of blobs that no download continues. Nothing
    /// is removed unless all records can be read.
    fn remove_garbage(&self, blob_lifetime: Duration, partial_lifetime: Duration) -> io::Result<()> {
        let mut needed = HashSet::new();
        for image in self.recorded_images()? {
            match self.read_record(image) {
                Ok(record) => needed.extend(record.blobs().map(|(blob, _)| blob)),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        for path in self.files.read_folder(&self.blobs_folder())? {
            let is_needed = name_of(&path).is_some_and(|blob| needed.contains(&blob));
            // A young blob may be a manifest whose record has not been written yet.
            if !is_needed && self.files.age(&path) > blob_lifetime {
                if let Some(blob) = name_of(&path) {
                    self.files.remove(&self.deliveries_folder(blob))?;
                }
                self.files.remove(&path)?;
            }
        }
        for path in self.files.read_folder(&self.partial_folder())? {
            // The lock keeps a download from claiming the blob while its file is removed.
            let transient = self.transient.lock();
            let is_claimed = transient.claimed_blobs.values().any(|partial| *partial == path);
            if !is_claimed && self.files.age(&path) > partial_lifetime {
                self.files.remove(&path)?;
            }
        }
        self.tags.sweep(|image| Ok(if_found(self.files.metadata(&self.record_path(image)))?.is_some()))
    }

    /// Returns all images: first those that jobs name, then the others from the most recently used one on.
    fn images_by_last_use(&self, named: &BTreeSet<Digest>) -> io::Result<Vec<ImageUsage>> {
        let mut usages = Vec::new();
        for image in self.recorded_images()? {
            let unused_for = if named.contains(&image) { None } else { Some(self.files.age(&self.record_path(image))) };
            usages.push(ImageUsage { unused_for, image });
        }
        usages.sort_unstable_by_key(|usage| (usage.unused_for, usage.image));
        Ok(usages)
    }

    /// Returns how many bytes of a blob are still to arrive in the file `partial`.
    fn bytes_to_come(&self, partial: &Path, size: u64) -> u64 {
        size.saturating_sub(self.files.size(partial).unwrap_or(0))
    }
}

struct ImageUsage {
    /// `None` while a job names the image.
    unused_for: Option<Duration>,
    image: Digest,
}

fn total_size(blobs: impl IntoIterator<Item = (Digest, u64)>) -> u64 {
    blobs.into_iter().fold(0, |sum, (_, size)| sum.saturating_add(size))
}

fn parse_name(text: &str) -> Result<Name, ImageError> {
    Name::parse(text).map_err(|why| ImageError::new(Cause::Other, why))
}
