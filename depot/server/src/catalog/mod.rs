//! The depot's [files](crate::files) in an object store (`[depot] store`, ADR 0086).
//!
//! Each user has a *catalog*, and so have the images. It lists the files, and for each the ranges of *packs* that hold
//! its bytes. The leader keeps all catalogs in memory. A flush is a *commit*: the store gets the packs and then a
//! *manifest* of the catalog, and the log gets the manifest's name. So the next leader finds each catalog as it was at
//! one instant, with all that was flushed.
//!
//! | key | contents |
//! | --- | --- |
//! | `cluster` | the *mark*: the number of the cluster whose depot this is |
//! | `adopt` | an operator's order to take the store as it is |
//! | `users/UID/packs/ID`, `images/packs/ID` | [`packs`] |
//! | `users/UID/manifests/NAME`, `images/manifests/NAME` | see [`manifest`] |
//! | `controllers/NUMBER` | shows that a controller reaches the store, before the depot moves into it |
//! | `probes/` | what [`probe`] writes for a moment |
//!
//! No pack or manifest is ever changed, and no name is used twice.

mod commit;
pub(crate) mod import;
mod manifest;
pub(crate) mod objects;
mod open_files;
mod packs;
pub(crate) mod probe;
#[cfg(test)]
pub(crate) mod tests;
mod tree;

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::SystemTime,
};

use bytes::Bytes;
use gpun_core::depot::{CatalogOwner, DepotEvent, ManifestName, StoreClaim};
use gpun_host::log::Discard as _;
use parking_lot::Mutex;

pub(crate) use self::open_files::GrantedFile;
use self::{
    commit::Catalog,
    objects::Objects,
    open_files::{Reader, Writer},
    packs::BlockCache,
    tree::{Entry, Extent, cut, size_of},
};
use crate::{
    ClusterLink, clock_now,
    files::{FileReader, FileWriter, Files, Metadata, OUTAGE, if_found},
    parallel::in_parallel,
};

/// The beginning of all paths. No folder can have this name.
pub(crate) const ROOT: &str = "/dev/null/store";

pub(crate) const MARK: &str = "cluster";
pub(crate) const ADOPT: &str = "adopt";

/// A record up to this size is in its catalog itself, and so is the end of a file that grows.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// The most files and folders in a catalog, which bounds the leader's memory.
const FILES_MAX: usize = 5_000_000;

/// For more packs than these, a listing of all is quicker than a request for each.
const SINGLY_CHECKED_MAX: usize = 256;

/// The store as one claim uses it.
struct Store {
    objects: Objects,
    claim: StoreClaim,
    /// `None` during an import, whose manifests the first leader adopts.
    cluster: Option<Arc<dyn ClusterLink>>,
    is_closed: AtomicBool,
    has_lacked_mark: AtomicBool,
    blocks: BlockCache,
}

impl Store {
    fn check_open(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::SeqCst) {
            return Err(io::Error::new(OUTAGE, "the depot is moving to the next leader"));
        }
        Ok(())
    }

    /// Returns once the log has accepted an event of this claim.
    fn log(&self, event: &DepotEvent) -> io::Result<()> {
        if let Some(cluster) = &self.cluster
            && !cluster.propose(event).map_err(|error| io::Error::new(OUTAGE, error.to_string()))?
        {
            self.is_closed.store(true, Ordering::SeqCst);
        }
        self.check_open()
    }

    /// Fails unless the store is still the one that was opened.
    fn check_mark(&self) -> io::Result<()> {
        if read_mark(&self.objects)? == Some(self.claim.cluster) {
            return Ok(());
        }
        self.has_lacked_mark.store(true, Ordering::SeqCst);
        Err(self.objects.fail(format!("{} is missing or has changed", self.objects.place_of(MARK))))
    }

    fn put(&self, key: &str, bytes: Bytes) -> io::Result<()> {
        // Without its share, a folder would take the object onto the machine's own disk.
        if !self.objects.is_bucket() {
            self.check_mark()?;
        }
        self.objects.put(key, bytes)
    }
}

pub(crate) fn read_mark(objects: &Objects) -> io::Result<Option<u64>> {
    let mark = if_found(objects.get_small(MARK))?;
    Ok(mark.map(|mark| String::from_utf8_lossy(&mark).trim().parse().unwrap_or_default()))
}

pub(crate) fn write_mark(objects: &Objects, cluster: u64) -> io::Result<()> {
    objects.put(MARK, format!("{cluster}\n").into())
}

/// Returns the owner of a path, and the path below that owner's folder.
fn split(path: &Path) -> Option<(CatalogOwner, &str)> {
    let inside = path.to_str()?.strip_prefix(ROOT)?.strip_prefix('/')?;
    let (top, rest) = inside.split_once('/').unwrap_or((inside, ""));
    if top == "images" {
        return Some((CatalogOwner::Images, rest));
    }
    let (uid, key) = rest.split_once('/').unwrap_or((rest, ""));
    Some((CatalogOwner::User(uid.parse().ok().filter(|_| top == "users")?), key))
}

/// Says whether an earlier manifest may be adopted in place of one that is damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Accepted,
    Refused,
}

/// All catalogs, as one claim serves them.
pub(crate) struct Catalogs {
    store: Arc<Store>,
    catalogs: Mutex<BTreeMap<CatalogOwner, Arc<Catalog>>>,
}

impl Catalogs {
    /// Reads all catalogs. `cluster` must have the claim in its state.
    pub(crate) fn load(
        objects: Objects,
        claim: StoreClaim,
        cluster: Option<Arc<dyn ClusterLink>>,
        loss: Loss,
    ) -> io::Result<Self> {
        let mut logged: BTreeMap<CatalogOwner, Option<ManifestName>> = [(CatalogOwner::Images, None)].into();
        for uid in objects.list_prefixes("users")? {
            logged.extend(uid.parse().map(|uid| (CatalogOwner::User(uid), None)));
        }
        if let Some(cluster) = &cluster {
            logged.extend(cluster.state().depot_catalogs().map(|(owner, name)| (owner, Some(name))));
        }
        let store = Arc::new(Store {
            objects,
            claim,
            cluster,
            is_closed: false.into(),
            has_lacked_mark: false.into(),
            blocks: BlockCache::default(),
        });
        let catalogs = Mutex::new(BTreeMap::new());
        in_parallel(logged.into_iter(), |(owner, name)| {
            let catalog =
                Catalog::load(store.clone(), owner, name, loss).map_err(|error| explain(&store.objects, error))?;
            catalogs.lock().insert(owner, Arc::new(catalog));
            Ok(())
        })?;
        // A share that was unmounted meanwhile has looked like a store without catalogs.
        store.check_mark().map_err(|error| explain(&store.objects, error))?;
        Ok(Self { store, catalogs })
    }

    pub(crate) fn claim(&self) -> StoreClaim {
        self.store.claim
    }

    pub(crate) fn objects(&self) -> &Objects {
        &self.store.objects
    }

    pub(crate) fn check_open(&self) -> io::Result<()> {
        self.store.check_open()
    }

    pub(crate) fn check_mark(&self) -> io::Result<()> {
        self.store.check_mark()
    }

    /// Returns true once any check has found that the store is not the one that was opened.
    pub(crate) fn has_lacked_mark(&self) -> bool {
        self.store.has_lacked_mark.load(Ordering::SeqCst)
    }

    /// Returns true if a leader has written one of the manifests, and not an import.
    pub(crate) fn were_served(&self) -> bool {
        self.all().iter().any(|catalog| catalog.latest().is_some_and(|name| name.term > 0))
    }

    pub(crate) fn add_folder(&self, path: &Path) -> io::Result<()> {
        let (catalog, key) = self.find_or_begin(path)?;
        let mut tree = catalog.tree.lock();
        if !tree.entries.contains_key(key) {
            tree.insert(key, Entry::folder(SystemTime::now()), SystemTime::now());
        }
        Ok(())
    }

    /// Like [`Catalogs::scrub`], for the files below a path. It is quick if those are few.
    pub(crate) fn scrub_below(&self, path: &Path) -> io::Result<()> {
        let Some((catalog, key)) = if_found(self.find(path))? else { return Ok(()) };
        let packs = catalog.tree.lock().packs_below(key);
        if packs.len() > SINGLY_CHECKED_MAX || !catalog.packs.lost().is_empty() {
            return catalog.scrub().map(drop);
        }
        in_parallel(packs.into_values(), |pack| catalog.packs.check(&pack))
    }

    /// Compares the catalog of a path with the store. Until then, a lost file counts as present unless it was read.
    pub(crate) fn scrub(&self, path: &Path) -> io::Result<()> {
        if_found(self.find(path))?.map_or(Ok(()), |(catalog, _)| catalog.scrub().map(drop))
    }

    /// Returns true if a file below a folder is known to be lost.
    pub(crate) fn has_lost_below(&self, folder: &Path) -> bool {
        self.find(folder).is_ok_and(|(catalog, key)| catalog.tree.lock().below(key).any(|(_, entry)| entry.is_lost()))
    }

    /// Returns the number of objects that files still need, and that are known to be lost.
    pub(crate) fn count_lost(&self) -> u64 {
        self.all().iter().map(|catalog| catalog.packs.lost().len() as u64).sum()
    }

    fn all(&self) -> Vec<Arc<Catalog>> {
        self.catalogs.lock().values().cloned().collect()
    }

    /// Returns the catalog of a path, and the path in it.
    fn find<'p>(&self, path: &'p Path) -> io::Result<(Arc<Catalog>, &'p str)> {
        let (owner, key) = split(path).ok_or(ErrorKind::NotFound)?;
        Ok((self.catalogs.lock().get(&owner).ok_or(ErrorKind::NotFound)?.clone(), key))
    }

    fn find_or_begin<'p>(&self, path: &'p Path) -> io::Result<(Arc<Catalog>, &'p str)> {
        let (owner, key) = split(path).ok_or(ErrorKind::InvalidInput)?;
        let mut catalogs = self.catalogs.lock();
        Ok((catalogs.entry(owner).or_insert_with(|| Arc::new(Catalog::empty(self.store.clone(), owner))).clone(), key))
    }

    fn entry(&self, path: &Path) -> io::Result<(Arc<Catalog>, Entry)> {
        let (catalog, key) = self.find(path)?;
        let entry = catalog.tree.lock().entries.get(key).filter(|entry| !entry.is_lost()).cloned();
        Ok((catalog, entry.ok_or(ErrorKind::NotFound)?))
    }

    /// Changes an entry, and returns it.
    fn change(&self, path: &Path, change: impl FnOnce(&mut Entry)) -> io::Result<Entry> {
        let (catalog, key) = self.find(path)?;
        let mut tree = catalog.tree.lock();
        let mut entry = tree.entries.get(key).filter(|entry| !entry.is_lost()).ok_or(ErrorKind::NotFound)?.clone();
        change(&mut entry);
        tree.set(key, Some(entry.clone()));
        Ok(entry)
    }

    /// Replaces a file, and returns the former.
    fn swap(&self, path: &Path, bytes: &[u8]) -> io::Result<Option<Entry>> {
        let (catalog, key) = self.find_or_begin(path)?;
        let mut writer = Writer::new(catalog.clone(), None, Vec::new());
        writer.write_all(bytes)?;
        Ok(catalog.insert(key, writer.extents()?))
    }

    /// Begins a file that a node writes by itself. `near` is any path of its user.
    pub(crate) fn begin_granted(&self, near: &Path) -> io::Result<GrantedFile> {
        Ok(GrantedFile { catalog: self.find_or_begin(near)?.0, parts: Vec::new() })
    }

    /// Deletes the objects that the files below a path no longer need.
    pub(crate) fn collect(&self, top: &Path) -> io::Result<()> {
        let catalogs = if top == Path::new(ROOT) {
            self.all()
        } else {
            Vec::from_iter(if_found(self.find(top))?.map(|found| found.0))
        };
        catalogs.iter().try_for_each(|catalog| catalog.collect(clock_now()).map(drop))
    }

    /// Commits what nobody has flushed, and collects where that is due. The store's failures are logged where they occur.
    pub(crate) fn keep_up(&self) {
        // This notices a store that has got room while nobody uses it.
        if self.store.objects.refuses_writes() {
            self.store.put("probes/write", Bytes::from_static(b"probe")).log_err();
        }
        for catalog in self.all() {
            catalog.commit().log_err();
            catalog.collect_if_due().log_err();
        }
    }
}

/// Adds the store's own words to an error, for root.
pub(crate) fn explain(objects: &Objects, error: io::Error) -> io::Error {
    objects.problem().filter(|_| error.kind() == OUTAGE).map_or(error, io::Error::other)
}

impl Files for Catalogs {
    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        Ok(self.entry(path)?.1.metadata())
    }

    fn read_folder(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        if folder == Path::new(ROOT).join("users") {
            let catalogs = self.all().into_iter().filter(|catalog| !catalog.tree.lock().entries.is_empty());
            let users =
                catalogs.filter_map(|catalog| catalog.packs.prefix.strip_prefix("users/").map(|uid| folder.join(uid)));
            return Ok(users.collect());
        }
        let Some((catalog, key)) = if_found(self.find(folder))? else { return Ok(Vec::new()) };
        Ok(catalog.tree.lock().names_in(key).into_iter().map(|name| folder.join(name)).collect())
    }

    fn bytes_below(&self, top: &Path) -> u64 {
        if top == Path::new(ROOT) {
            return self.all().iter().map(|catalog| catalog.tree.lock().bytes_below("")).sum();
        }
        self.find(top).map_or(0, |(catalog, key)| catalog.tree.lock().bytes_below(key))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileReader>> {
        let (catalog, entry) = self.entry(path)?;
        Ok(Box::new(Reader::new(catalog, entry.extents.ok_or(ErrorKind::IsADirectory)?)))
    }

    fn create(&self, near: &Path) -> io::Result<Box<dyn FileWriter>> {
        Ok(Box::new(Writer::new(self.find_or_begin(near)?.0, None, Vec::new())))
    }

    fn append(&self, path: &Path, length: u64) -> io::Result<Box<dyn FileWriter>> {
        let (catalog, key) = self.find_or_begin(path)?;
        let former = if_found(self.entry(path))?.map(|(_, entry)| entry);
        let extents = cut(former.as_ref().map_or(&[], Entry::extents), 0..length);
        if former.is_none_or(|former| size_of(former.extents()) != length) {
            catalog.insert(key, extents.clone());
        }
        Ok(Box::new(Writer::new(catalog, Some(key.to_owned()), extents)))
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.swap(path, bytes).map(drop)
    }

    fn replace(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let former = self.swap(path, bytes)?;
        let (catalog, key) = self.find(path)?;
        // The caller could otherwise take what it reads next for committed.
        catalog.commit().inspect_err(|_| drop(catalog.tree.lock().set(key, former)))
    }

    fn punch_hole(&self, path: &Path, length: u64) -> io::Result<()> {
        let punch = |entry: &mut Entry| {
            let size = size_of(entry.extents());
            let rest = cut(entry.extents(), length.min(size)..size);
            entry.extents = Some([Extent::Hole(length.min(size))].into_iter().chain(rest).collect());
        };
        self.change(path, punch).map(drop)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (catalog, _) = self.find(from)?;
        let (_, key) = split(to).filter(|(owner, _)| *owner == catalog.owner).ok_or(ErrorKind::CrossesDevices)?;
        let entry = self.change(from, |entry| entry.is_linked = true)?;
        catalog.tree.lock().insert(key, entry, SystemTime::now());
        Ok(())
    }

    fn touch(&self, path: &Path) -> io::Result<()> {
        self.change(path, |entry| entry.modified = SystemTime::now()).map(drop)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        if let Some((catalog, key)) = if_found(self.find(path))? {
            catalog.tree.lock().remove(key, SystemTime::now());
        }
        Ok(())
    }

    fn flush(&self, paths: &[PathBuf]) -> io::Result<()> {
        let catalogs = paths.iter().filter_map(|path| self.find(path).ok());
        let catalogs: BTreeMap<_, _> = catalogs.map(|(catalog, _)| (catalog.owner, catalog)).collect();
        catalogs.values().try_for_each(|catalog| catalog.commit())
    }

    fn flush_all(&self) -> io::Result<()> {
        self.store.check_open()?;
        in_parallel(self.all().into_iter(), |catalog| catalog.commit())
    }

    fn close(&self) {
        self.store.is_closed.store(true, Ordering::SeqCst);
    }
}
