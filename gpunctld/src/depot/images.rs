//! Images of registries. Each blob is fetched once, for all users and nodes.
//!
//! | path | what |
//! | --- | --- |
//! | `blobs/DIGEST` | manifests, configurations and layers |
//! | `pins/DIGEST` | a [`Record`]; its time is that of the image's last use |
//! | `grants/DIGEST/UID` | the registry has shown that image to that user |

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs::{self, File},
    io::{self, ErrorKind, Write},
    path::PathBuf,
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use gpun_core::{
    Digest, State,
    depot::{News, Pinned},
    job::Job,
};
use gpun_depot::{
    client::is_passing,
    name::{self, Name},
    size,
};
use gpun_proto::{file, pb::DepotProgress};
use prost::Message;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::{runtime::Handle, sync::Notify};

use super::{
    lock,
    registry::{Login, Repository, digest_of},
    settings::{self, Settings},
    store::{BlobStore, UNUSED, YOUNG, age, entries, in_folder, name_of, touch},
};

/// For so long a tag stands for the same image, to the same user.
const TAG_HOLDS: Duration = Duration::from_secs(300);

/// The longest manifest or configuration, in bytes.
const TEXT_MAX: u64 = 8 << 20;

/// So many images are fetched at a time.
const AT_ONCE: usize = 8;

/// A download that the registry spoils is tried so often. One that gets no answer is tried for as long as a job waits.
const TRIES: u32 = 3;

/// After a failure. It doubles, five times.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// What an image consists of.
#[derive(Clone, Message)]
struct Record {
    /// A [`Name`].
    #[prost(string, tag = "1")]
    name: String,
    /// Sizes by `sha256:HEX`.
    #[prost(btree_map = "string, uint64", tag = "2")]
    blobs: BTreeMap<String, u64>,
    #[prost(string, repeated, tag = "3")]
    architectures: Vec<String>,
    /// Of the largest architecture.
    #[prost(uint64, tag = "4")]
    bytes: u64,
}

impl Record {
    fn blobs(&self) -> impl Iterator<Item = (Digest, u64)> {
        self.blobs.iter().filter_map(|(name, size)| Some((name::sha256(name)?, *size)))
    }
}

/// A manifest, or an index of them.
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<Part>,
    config: Option<Part>,
    #[serde(default)]
    layers: Vec<Part>,
}

#[derive(Deserialize)]
struct Part {
    digest: String,
    size: u64,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    architecture: String,
    os: String,
}

impl Platform {
    /// As `uname` names it.
    fn machine(&self) -> String {
        match (self.os.as_str(), self.architecture.as_str()) {
            ("linux", "amd64") => "x86_64".to_owned(),
            ("linux", "arm64") => "aarch64".to_owned(),
            ("linux", other) => other.to_owned(),
            (os, other) => format!("{os}/{other}"),
        }
    }
}

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    serde_json::from_slice(bytes).map_err(|error| io::Error::other(format!("it is no container image: {error}")))
}

/// An image that is not whole yet.
#[derive(Default)]
struct Download {
    login: Login,
    /// Of the blob that is under way.
    bytes: u64,
    runs: bool,
    failures: u32,
    /// Failures that another try will hardly mend.
    spoiled: u32,
    problem: Option<(String, Instant)>,
}

#[derive(Default)]
struct Memory {
    downloads: BTreeMap<Digest, Download>,
    /// Blobs that are under way.
    taken: BTreeSet<Digest>,
    tags: BTreeMap<(u32, Name), (Digest, Instant)>,
}

/// Returns the architectures for which images are fetched.
pub fn architectures(state: &State) -> BTreeSet<String> {
    let nodes = state.nodes().filter(|node| !node.is_gone());
    let mut all: BTreeSet<String> = nodes.map(|node| node.inventory.arch.clone()).collect();
    if all.is_empty() {
        all.insert(std::env::consts::ARCH.to_owned());
    }
    all
}

/// The images.
pub struct Images {
    store: Arc<BlobStore>,
    settings: Settings,
    runtime: Handle,
    memory: Mutex<Memory>,
    blob_free: Condvar,
    /// A download has ended.
    pub ended: Notify,
}

impl Images {
    /// Registries are dialled on that runtime.
    pub fn new(store: Arc<BlobStore>, settings: Settings, runtime: Handle) -> Self {
        Self { store, settings, runtime, memory: Mutex::default(), blob_free: Condvar::new(), ended: Notify::new() }
    }

    /// Where a blob lies.
    pub fn blob(&self, digest: Digest) -> PathBuf {
        self.store.images().join(format!("blobs/{digest}"))
    }

    fn record_file(&self, digest: Digest) -> PathBuf {
        self.store.images().join(format!("pins/{digest}"))
    }

    fn grants(&self, digest: Digest) -> PathBuf {
        self.store.images().join(format!("grants/{digest}"))
    }

    fn record(&self, digest: Digest) -> io::Result<Record> {
        let gone = |_| io::Error::new(ErrorKind::NotFound, "the depot does not have the image: submit the job again");
        Record::decode(&*fs::read(self.record_file(digest)).map_err(gone)?).map_err(io::Error::other)
    }

    fn missing(&self, record: &Record) -> Vec<(Digest, u64)> {
        record.blobs().filter(|(blob, _)| !self.blob(*blob).exists()).collect()
    }

    fn repository(&self, name: &Name, login: &Login) -> io::Result<Repository> {
        let is_plain = self.settings.is_plain(&name.registry).map_err(io::Error::other)?;
        Repository::new(name, is_plain, login, self.runtime.clone())
    }

    /// The blobs of an image, for a job of that user.
    ///
    /// # Errors
    /// The registry has never shown it to the user.
    pub fn open(&self, uid: u32, digest: Digest) -> io::Result<HashSet<Digest>> {
        let record = self.record(digest)?;
        if !self.grants(digest).join(uid.to_string()).exists() {
            return Err(io::Error::other("its registry has not granted it to the job's user"));
        }
        touch(&self.record_file(digest))?;
        Ok(record.blobs().map(|(blob, _)| blob).collect())
    }

    /// Finds which image a name stands for, as the registry shows it to that login, and begins to fetch it for these machines.
    pub fn pin(
        self: &Arc<Self>,
        uid: u32,
        name: &Name,
        login: Login,
        machines: &BTreeSet<String>,
    ) -> io::Result<Pinned> {
        let key = (uid, name.clone());
        let known =
            lock(&self.memory).tags.get(&key).filter(|(_, at)| at.elapsed() < TAG_HOLDS).map(|(digest, _)| *digest);
        let (digest, record) = match known.and_then(|digest| Some((digest, self.record(digest).ok()?))) {
            Some(known) => known,
            None => {
                let (digest, record) = self.resolve(name, &login, machines)?;
                let (file, grant) = (self.record_file(digest), self.grants(digest).join(uid.to_string()));
                in_folder(&file, || file::replace(&file, &record.encode_to_vec(), 0o600))?;
                in_folder(&grant, || file::replace(&grant, b"", 0o600))?;
                let mut memory = lock(&self.memory);
                memory.tags.retain(|_, (_, at)| at.elapsed() < TAG_HOLDS);
                memory.tags.insert(key, (digest, Instant::now()));
                (digest, record)
            }
        };
        let is_there = self.missing(&record).is_empty();
        if !is_there {
            self.try_anew(digest, login);
        }
        Ok(Pinned { digest, bytes: record.bytes, architectures: record.architectures, is_sent: false, is_there })
    }

    /// Begins to fetch a job's image again if the depot has lost it. No login is at hand, so only a public image comes back.
    fn pin_if_lost(self: &Arc<Self>, state: &State, job: &Job, digest: Digest) -> io::Result<()> {
        if !self.open(job.owner.uid, digest).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        let named = Name::parse(job.spec.container_image.as_deref().unwrap_or_default()).map_err(io::Error::other)?;
        let name = Name { version: format!("sha256:{digest}"), ..named };
        self.pin(job.owner.uid, &name, Login::default(), &architectures(state))?;
        Ok(())
    }

    fn try_anew(self: &Arc<Self>, digest: Digest, login: Login) {
        let mut memory = lock(&self.memory);
        let download = memory.downloads.entry(digest).or_default();
        *download = Download { login, bytes: download.bytes, runs: download.runs, ..Download::default() };
        drop(memory);
        self.fetch(digest);
    }

    /// Reads an image's manifests, and keeps them.
    fn resolve(&self, name: &Name, login: &Login, machines: &BTreeSet<String>) -> io::Result<(Digest, Record)> {
        let (repository, mut record) = (self.repository(name, login)?, Record::default());
        let mut manifest = |version: &str| {
            let (bytes, digest) = repository.manifest(version)?;
            let (read, mut new) = (parse::<Manifest>(&bytes)?, self.store.begin(bytes.len() as u64)?);
            new.file
                .write_all(&bytes)
                .and_then(|()| new.file.sync_all())
                .and_then(|()| new.keep(&self.blob(digest)))?;
            record.blobs.insert(format!("sha256:{digest}"), bytes.len() as u64);
            Ok::<_, io::Error>((read, digest))
        };
        let (top, digest) = manifest(&name.version)?;
        let (mut images, mut offered) = (BTreeMap::new(), BTreeSet::new());
        for (part, machine) in top.manifests.iter().filter_map(|part| Some((part, part.platform.as_ref()?.machine()))) {
            if offered.insert(machine.clone()) && machines.contains(&machine) {
                images.insert(machine, manifest(&format!("sha256:{}", digest_of(&part.digest)?))?.0);
            }
        }
        if let Some(config) = &top.config {
            let mut text = Vec::new();
            repository.blob(digest_of(&config.digest)?, config.size.min(TEXT_MAX), &mut text, drop)?;
            let machine = parse::<Platform>(&text)?.machine();
            offered.insert(machine.clone());
            images.extend(machines.contains(&machine).then_some((machine, top)));
        }
        if images.is_empty() {
            let [offered, machines] =
                [&offered, machines].map(|all| Vec::from_iter(all.iter().map(String::as_str)).join(", "));
            return Err(io::Error::other(format!("it is made for {offered}, and the cluster's nodes are {machines}")));
        }
        for (machine, image) in images {
            let mut bytes = 0_u64;
            for part in image.config.iter().chain(&image.layers) {
                record.blobs.insert(format!("sha256:{}", digest_of(&part.digest)?), part.size);
                bytes = bytes.saturating_add(part.size);
            }
            record.bytes = record.bytes.max(bytes);
            record.architectures.push(machine);
        }
        let most = settings::bytes(self.settings.images_gib);
        if record.bytes > most {
            return Err(io::Error::other(format!(
                "it has {}, and the depot keeps {} of images",
                size(record.bytes),
                size(most)
            )));
        }
        record.name = Name { version: format!("sha256:{digest}"), ..name.clone() }.to_string();
        Ok((digest, record))
    }

    /// Checks a login, and lets the user's downloads from that registry go on with it: a controller that starts has no passwords.
    pub fn log_in(self: &Arc<Self>, uid: u32, registry: &str, login: &Login) -> io::Result<()> {
        let name = Name::parse(&format!("{registry}#gpunion/login")).map_err(io::Error::other)?;
        self.repository(&name, login)?.log_in()?;
        let stalled: Vec<Digest> = lock(&self.memory).downloads.keys().copied().collect();
        let is_there = |record: Record| Name::parse(&record.name).is_ok_and(|one| one.registry == name.registry);
        for digest in stalled.into_iter().filter(|digest| self.open(uid, *digest).is_ok()) {
            if self.record(digest).is_ok_and(is_there) {
                self.try_anew(digest, login.clone());
            }
        }
        Ok(())
    }

    /// How far an image is. Its download is begun if it is due.
    pub fn progress(self: &Arc<Self>, digest: Digest) -> DepotProgress {
        let record = match self.record(digest) {
            Ok(record) => record,
            Err(error) => {
                return DepotProgress { problem: error.to_string(), failed: true, ..DepotProgress::default() };
            }
        };
        let sum = |sizes: &mut dyn Iterator<Item = (Digest, u64)>| {
            sizes.fold(0_u64, |sum, (_, size)| sum.saturating_add(size))
        };
        let (missing, of_bytes) = (self.missing(&record), sum(&mut record.blobs()));
        if missing.is_empty() {
            return DepotProgress { bytes: of_bytes, of_bytes, done: true, ..DepotProgress::default() };
        }
        self.fetch(digest);
        let (memory, none) = (lock(&self.memory), Download::default());
        let download = memory.downloads.get(&digest).unwrap_or(&none);
        DepotProgress {
            bytes: (of_bytes - sum(&mut missing.into_iter())).saturating_add(download.bytes).min(of_bytes),
            of_bytes,
            done: false,
            problem: download.problem.as_ref().map(|(why, _)| why.clone()).unwrap_or_default(),
            failed: download.spoiled >= TRIES,
        }
    }

    /// What the jobs that wait for images are to hear.
    pub fn news(self: &Arc<Self>, state: &State) -> Vec<News> {
        let mut all = Vec::new();
        let mut known = BTreeMap::new();
        for (digest, id) in state.awaiting_images() {
            let Some(job) = state.job(id) else { continue };
            let is_first = !known.contains_key(&digest);
            let progress = known.entry(digest).or_insert_with(|| self.progress_for(state, job, digest));
            if progress.done && is_first {
                all.push(News::Image(digest));
            }
            if progress.failed {
                all.push(News::Failed(id, format!("its image cannot be fetched: {}", progress.problem)));
            }
        }
        all
    }

    /// Like [`Images::progress`], and begins again if the depot has lost the image.
    pub fn progress_for(self: &Arc<Self>, state: &State, job: &Job, digest: Digest) -> DepotProgress {
        match self.pin_if_lost(state, job, digest) {
            Ok(()) => self.progress(digest),
            Err(error) => DepotProgress {
                problem: format!("the depot has lost it, and cannot fetch it again: {error}"),
                failed: !is_passing(&error),
                ..DepotProgress::default()
            },
        }
    }

    fn fetch(self: &Arc<Self>, digest: Digest) {
        let mut memory = lock(&self.memory);
        let has_room = memory.downloads.values().filter(|one| one.runs).count() < AT_ONCE;
        let download = memory.downloads.entry(digest).or_default();
        let pause = TRY_AGAIN * (1 << download.failures.saturating_sub(1).min(5));
        let rests = download.problem.as_ref().is_some_and(|(_, at)| at.elapsed() < pause);
        if has_room && !download.runs && !rests && download.spoiled < TRIES {
            let (images, login) = (self.clone(), download.login.clone());
            let thread = std::thread::Builder::new().name("download".to_owned());
            download.runs = thread.spawn(move || images.note_end(digest, images.download(digest, &login))).is_ok();
        }
    }

    fn download(&self, digest: Digest, login: &Login) -> io::Result<()> {
        let record = self.record(digest)?;
        let repository = self.repository(&Name::parse(&record.name).map_err(io::Error::other)?, login)?;
        let count = |how: &dyn Fn(&mut Download)| lock(&self.memory).downloads.get_mut(&digest).map(how);
        for (blob, size) in self.missing(&record) {
            let waited = self.blob_free.wait_while(lock(&self.memory), |memory| !memory.taken.insert(blob));
            drop(waited.unwrap_or_else(PoisonError::into_inner));
            let fetch = || {
                let mut new = self.store.begin(size)?;
                let advance = |bytes| _ = count(&|one| (one.bytes, one.problem) = (one.bytes + bytes, None));
                repository.blob(blob, size, &mut new.file, advance)?;
                new.file.sync_all().and_then(|()| new.keep(&self.blob(blob)))
            };
            let fetched = if self.blob(blob).exists() { Ok(()) } else { fetch() };
            count(&|one| one.bytes = 0);
            lock(&self.memory).taken.remove(&blob);
            self.blob_free.notify_all();
            fetched?;
        }
        File::open(self.store.images().join("blobs"))?.sync_all()
    }

    fn note_end(&self, digest: Digest, end: io::Result<()>) {
        let mut memory = lock(&self.memory);
        match (end, memory.downloads.get_mut(&digest)) {
            (Err(error), Some(download)) => {
                tracing::warn!(image = %digest, %error, "an image is not fetched");
                let may_mend =
                    is_passing(&error) || matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::StorageFull);
                download.spoiled += u32::from(!may_mend);
                (download.runs, download.problem) = (false, Some((error.to_string(), Instant::now())));
                download.failures += 1;
            }
            _ => drop(memory.downloads.remove(&digest)),
        }
        self.ended.notify_one();
    }

    /// Removes the images that no job names: those that nobody has used for long, and the longest unused while all are too large.
    pub fn sweep(&self, state: &State) -> io::Result<()> {
        let named: BTreeSet<Digest> = state.jobs().filter_map(|job| Some(job.spec.image.as_ref()?.digest)).collect();
        lock(&self.memory).downloads.retain(|digest, one| one.runs || named.contains(digest));
        let pins = entries(&self.store.images().join("pins")).filter_map(|path| Some((age(&path), name_of(&path)?)));
        let mut pins: Vec<_> =
            pins.map(|(age, digest)| (Some(age).filter(|_| !named.contains(&digest)), digest)).collect();
        pins.sort_unstable();
        let (mut kept, mut bytes) = (HashSet::new(), 0_u64);
        for (unused, digest) in pins {
            let blobs: Vec<_> =
                self.record(digest).unwrap_or_default().blobs().filter(|(blob, _)| !kept.contains(blob)).collect();
            let with_it = blobs.iter().fold(bytes, |sum, (_, size)| sum.saturating_add(*size));
            let longest = if with_it > settings::bytes(self.settings.images_gib) { YOUNG } else { UNUSED };
            if unused.is_some_and(|unused| unused > longest) {
                file::gone_is_fine(fs::remove_dir_all(self.grants(digest)))?;
                fs::remove_file(self.record_file(digest))?;
            } else {
                kept.extend(blobs.into_iter().map(|(blob, _)| blob));
                bytes = with_it;
            }
        }
        let is_left = |path: &PathBuf| name_of(path).is_none_or(|blob| !kept.contains(&blob)) && age(path) > YOUNG;
        entries(&self.store.images().join("blobs")).filter(is_left).try_for_each(fs::remove_file)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[tokio::test]
    async fn the_longest_unused_images_go_when_all_are_too_large() {
        let temp = tempfile::tempdir().unwrap();
        let settings = Settings { images_gib: 3.5, ..Settings::default() };
        let images = Images::new(Arc::new(BlobStore::new(temp.path().to_owned(), 1, 0)), settings, Handle::current());
        let write = |path: PathBuf, bytes: &[u8], age| {
            in_folder(&path, || fs::write(&path, bytes)).unwrap();
            File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
        };
        // Each has a layer of 1 GiB of its own, and one in common.
        let ages = [YOUNG * 2, YOUNG * 3, YOUNG * 4, UNUSED * 2];
        for (number, age) in (1..).zip(ages) {
            let blobs = [Digest([0; 32]), Digest([number; 32])];
            let record =
                Record { blobs: blobs.map(|blob| (format!("sha256:{blob}"), 1 << 30)).into(), ..Record::default() };
            write(images.record_file(blobs[1]), &record.encode_to_vec(), age);
            blobs.into_iter().for_each(|blob| write(images.blob(blob), b"", UNUSED));
        }
        images.sweep(&State::default()).unwrap();
        assert_eq!(
            [0, 1, 2, 3, 4].map(|number| images.blob(Digest([number; 32])).exists()),
            [true, true, true, false, false]
        );
        assert!(images.open(7, Digest([1; 32])).unwrap_err().to_string().contains("not granted"));
    }
}
