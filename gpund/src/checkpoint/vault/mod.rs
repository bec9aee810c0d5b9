//! The vault: where checkpoints lie until their job goes on.
//!
//! Contents are cut into chunks that are named by their BLAKE3, so that what a job stored before is not stored again, and what is read
//! is proved to be what was written. A checkpoint is a list of files with their chunks, itself a chunk; whoever has its name, which
//! is in the replicated log, can read and prove all of it, and nobody else can ([`secret`]). It counts once everything is on disk.
//! What was stored before a process was killed is found again by the next try.
//!
//! Lists are kept until their job has no more use for them, at most [`KEPT`]. Chunks that no list names go with the next sweep.

mod depot;
pub mod direct;
mod pace;
mod place;
mod secret;
mod tree;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use blake3::Hash;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use self::place::Shelf;
use self::secret::Secret;
use self::tree::{CHUNK, Entry, Part, What};

pub use crate::launch::spec::Pace;
pub use crate::launch::spec::Place;
use crate::sys::slot::Slot;

/// Names of the two kinds of objects.
const LISTS: &str = "lists";
const CHUNKS: &str = "chunks";

/// How long a list is kept that nobody gives back: that of a job which was cancelled while it waited.
const KEPT: Duration = Duration::from_secs(30 * 86_400);

/// A chunk that is younger may belong to a list that is being written.
const SWEPT_AFTER: Duration = Duration::from_secs(86_400);

/// One node sweeps for all, so often.
const SWEEP_EVERY: Duration = Duration::from_secs(12 * 3600);

/// The part of the free room that is kept for jobs which have to leave their nodes.
const SPARED: u64 = 5;

/// The longest list of contents that is read: that of a checkpoint of some terabytes.
const MANIFEST_MAX: u64 = 1 << 30;

fn longest(kind: &str) -> u64 {
    if kind == LISTS { MANIFEST_MAX } else { CHUNK as u64 }
}

/// The salt of lists: each holds a random number of its own.
const OF_LISTS: [u8; 32] = [0; 32];

/// What encryption adds to contents at most.
const OVERHEAD: u64 = 1 << 16;

/// A checkpoint.
#[derive(Debug, Serialize, Deserialize)]
struct List {
    /// Of all checkpoints of a job, and of no others.
    salt: [u8; 32],
    entries: Vec<Entry>,
    /// The chunks that hold small files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    packs: Vec<String>,
}

impl List {
    /// All chunks with something in them.
    fn chunks(&self) -> impl Iterator<Item = &str> {
        self.entries
            .iter()
            .flat_map(Entry::chunks)
            .chain(&self.packs)
            .map(String::as_str)
            .filter(|name| !name.is_empty())
    }

    /// Where each chunk with something in it goes, given the files that were made of the entries.
    fn places(&self, files: Vec<Option<PathBuf>>) -> Vec<(&str, Vec<Piece>)> {
        let mut all: Vec<_> = self.packs.iter().map(|name| (name.as_str(), Vec::new())).collect();
        for (entry, file) in self.entries.iter().zip(files).filter_map(|(entry, file)| Some((entry, file?))) {
            if let What::Packed { pack, at, size } = entry.what
                && let Some((_, pieces)) = all[..self.packs.len()].get_mut(pack)
            {
                pieces.push(Piece { file: file.clone(), number: 0, within: Some(at..at.saturating_add(size)) });
            }
            let piece = |number| vec![Piece { file: file.clone(), number, within: None }];
            all.extend(entry.chunks().iter().enumerate().map(|(number, name)| (name.as_str(), piece(number))));
        }
        all.retain(|(name, _)| !name.is_empty());
        all
    }
}

/// A part of a file, by its number, and where it lies in its chunk; none: it is all of that.
struct Piece {
    file: PathBuf,
    number: usize,
    within: Option<Range<usize>>,
}

impl Piece {
    fn write(&self, chunk: &[u8]) -> io::Result<()> {
        let bytes = self.within.clone().map_or(Some(chunk), |within| chunk.get(within));
        tree::write(&self.file, self.number, bytes.ok_or_else(|| io::Error::other("its list is damaged"))?)
    }
}

/// A checkpoint as it lies in the vault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// The name of its list.
    pub manifest: String,
    /// What it holds, in bytes.
    pub bytes: u64,
}

/// The vault, for root only.
#[derive(Debug)]
pub struct Vault {
    shelf: Shelf,
    runtime: Runtime,
    /// See [`Place::slot`].
    slot: Option<Slot>,
}

impl Vault {
    /// The vault at that place. An S3 service is not asked yet.
    ///
    /// # Errors
    /// The folder can't be made, or the address or an option is none.
    pub fn open(place: &Place) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Self { shelf: Shelf::open(place)?, runtime, slot: place.slot })
    }

    /// Looks whether so many bytes could be stored, before anything depends on it. `spare` leaves a part of the room for others.
    ///
    /// # Errors
    /// It can't be written, or is full.
    pub fn expect(&self, bytes: u64, spare: bool) -> io::Result<()> {
        self.time()?;
        let Some(free) = self.shelf.room()? else { return Ok(()) };
        let reserved = if spare { free / SPARED } else { 0 };
        if free - reserved < bytes { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// The time that the vault gives to objects now; a node's own clock may be far from it. It does all that saving a job does.
    ///
    /// # Errors
    /// The vault does not answer, or refuses.
    pub fn time(&self) -> io::Result<SystemTime> {
        let trial = Hash::from_bytes(rand::random());
        self.runtime.block_on(async {
            self.shelf.put("trials", &trial, b"trial".to_vec()).await?;
            let written = self.shelf.written("trials", &trial).await;
            self.shelf.delete("trials", &trial).await?;
            self.shelf.written("trials", &trial).await.map_err(|error| {
                let why = format!("the vault does not say that an object is missing (S3 needs s3:ListBucket): {error}");
                io::Error::new(error.kind(), why)
            })?;
            written?.ok_or_else(|| io::Error::other("the vault does not keep what is written"))
        })
    }

    /// Stores those names of a folder with all below them. What the job's checkpoint `before` holds is not stored again. It outlives a
    /// power cut when this returns.
    ///
    /// # Errors
    /// Something cannot be read, or there is no room.
    pub fn store(&self, base: &Path, names: &[&str], before: Option<&str>) -> io::Result<Stored> {
        self.store_and(base, names, before, || Ok(()))
    }

    /// The same. `when_read` may remove what was stored: where the vault is on the same disk, that would be flushed with it.
    pub(crate) fn store_and(
        &self,
        base: &Path,
        names: &[&str],
        before: Option<&str>,
        when_read: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Stored> {
        let before = before.and_then(|before| self.runtime.block_on(self.list(before, None)).ok());
        let salt = before.as_ref().map_or_else(rand::random, |list| list.salt);
        // They stay while that checkpoint does, which is until this one counts.
        let named: BTreeSet<&str> = before.iter().flat_map(List::chunks).collect();
        let (mut entries, parts) = tree::look(base, names, self.slot)?;
        let stored = |part: Part| {
            let named = &named;
            async move {
                let entry = part.entry;
                let (bytes, secret) = blocking(move || {
                    let bytes = part.read()?;
                    let secret = (!tree::is_zero(&bytes)).then(|| Secret::of(&salt, &bytes));
                    Ok((bytes, secret))
                })
                .await?;
                let got = bytes.len() as u64;
                let name = secret.map(|secret| secret.text()).unwrap_or_default();
                if let Some(secret) = secret {
                    self.put(CHUNKS, secret, bytes, &[], named.contains(name.as_str())).await?;
                }
                Ok::<_, io::Error>((entry, got, name))
            }
        };
        let (mut bytes, mut packs) = (0, Vec::new());
        self.runtime.block_on(async {
            let mut parts = stream::iter(parts).map(stored).buffered(self.shelf.at_once());
            while let Some((entry, got, name)) = parts.try_next().await? {
                bytes += got;
                match entry.and_then(|entry| entries.get_mut(entry)).map(|entry| &mut entry.what) {
                    Some(What::File { chunks, .. }) => chunks.push(name),
                    _ => packs.push(name),
                }
            }
            Ok::<_, io::Error>(())
        })?;
        when_read()?;
        Ok(Stored { manifest: self.enter(&List { salt, entries, packs })?, bytes })
    }

    /// Stores a list whose chunks are there, and gives its name.
    fn enter(&self, list: &List) -> io::Result<String> {
        let place = |name| Secret::parse(name).map(|name| name.place());
        let places: HashSet<Hash> = list.chunks().map(place).collect::<io::Result<_>>()?;
        let text = serde_json::to_vec(&list)?;
        let secret = Secret::of(&OF_LISTS, &text);
        // With the name of no chunk, by which [`direct`] knows who may give it back.
        let places: Vec<Hash> = places.into_iter().chain([blake3::hash(&secret.end())]).collect();
        // Nothing may name what a power cut can still take.
        self.shelf.settle()?;
        self.runtime.block_on(self.put(LISTS, secret, text, &places, false))?;
        self.shelf.settle()?;
        Ok(secret.text())
    }

    /// Puts a stored checkpoint into an empty folder. What this node's vault doesn't have comes from the node that saved it, if it is
    /// known, and is stored here too.
    ///
    /// # Errors
    /// A chunk is missing or damaged, or there is no room.
    pub fn fetch(&self, manifest: &str, into: &Path, from: Option<SocketAddr>) -> io::Result<()> {
        let from = from.filter(|_| self.shelf.is_folder());
        let place = Secret::parse(manifest)?.place();
        let is_here = self.runtime.block_on(self.shelf.written(LISTS, &place))?.is_some();
        let mut list = self.runtime.block_on(self.list(manifest, from))?;
        tree::admit(&mut list.entries, self.slot)?;
        let files = list.entries.iter().map(|entry| entry.make(into)).collect::<io::Result<Vec<_>>>()?;
        let salt = &list.salt;
        let written = |(name, pieces): (_, Vec<Piece>)| async move {
            let bytes = self.get(CHUNKS, salt, name, from).await?;
            blocking(move || pieces.iter().try_for_each(|piece| piece.write(&bytes))).await
        };
        let parts = stream::iter(list.places(files.clone())).map(written).buffer_unordered(self.shelf.at_once());
        self.runtime.block_on(parts.try_collect::<()>())?;
        list.entries.iter().zip(files).try_for_each(|(entry, file)| file.map_or(Ok(()), |file| entry.finish(&file)))?;
        if is_here { Ok(()) } else { self.enter(&list).map(drop) }
    }

    async fn list(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<List> {
        Ok(serde_json::from_slice(&self.get(LISTS, &OF_LISTS, manifest, from).await?)?)
    }

    /// Gives a checkpoint back that its job needs no more, also to the node that saved it.
    ///
    /// # Errors
    /// The vault cannot be written. A node that doesn't answer finds out by itself, after a month.
    pub fn forget(&self, manifest: &str, from: Option<SocketAddr>) -> io::Result<()> {
        let secret = Secret::parse(manifest)?;
        self.runtime.block_on(async {
            if let Some(at) = from.filter(|_| self.shelf.is_folder()) {
                let _ = direct::forget(at, &secret).await;
            }
            self.shelf.delete(LISTS, &secret.place()).await
        })
    }

    /// Removes chunks that no list names. Gives how many; nothing is done where a node did it lately. `now` is
    /// [`Vault::time`].
    ///
    /// # Errors
    /// The vault cannot be read: without all lists nothing is removed.
    pub fn sweep(&self, now: SystemTime) -> io::Result<usize> {
        self.runtime.block_on(async {
            let is_older = |at: SystemTime, than: Duration| now.duration_since(at).is_ok_and(|age| age > than);
            let mark = Hash::from_bytes([0; 32]);
            if self.shelf.written("swept", &mark).await?.is_some_and(|at| !is_older(at, SWEEP_EVERY)) {
                return Ok(0);
            }
            self.shelf.put("swept", &mark, Vec::new()).await?;
            let removed = self.remove(|_, at| is_older(at, KEPT), |at| is_older(at, SWEPT_AFTER)).await?;
            self.shelf.clear(|at| is_older(at, SWEPT_AFTER)).map(|()| removed)
        })
    }

    /// Removes all but these checkpoints from a vault in which nobody else writes.
    pub(crate) fn keep_only(&self, manifests: &[String]) -> io::Result<()> {
        let kept = manifests.iter().map(|name| Ok(Secret::parse(name)?.place())).collect::<io::Result<Vec<_>>>()?;
        self.runtime.block_on(self.remove(|list, _| !kept.contains(list), |_| true)).map(drop)
    }

    /// Removes the lists that are over, and of the chunks that no other list names those that may go. Gives how many chunks.
    async fn remove(
        &self,
        is_over: impl Fn(&Hash, SystemTime) -> bool,
        may_go: impl Fn(SystemTime) -> bool,
    ) -> io::Result<usize> {
        let mut named = HashSet::new();
        for (list, at) in self.shelf.all(LISTS).await? {
            if is_over(&list, at) {
                self.shelf.delete(LISTS, &list).await?;
            } else {
                // One that was given back meanwhile names nothing.
                match self.shelf.get(LISTS, &list, MANIFEST_MAX).await {
                    Ok(mut bytes) => named.extend(split(&mut bytes)?.0),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let mut removed = 0;
        for (chunk, at) in self.shelf.all(CHUNKS).await? {
            if !named.contains(&chunk) && may_go(at) {
                self.shelf.delete(CHUNKS, &chunk).await?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Stores contents that are not there; `chunks` are those that they name, for who collects what nobody needs. What is there stays
    /// only for certain if it is `named` by a list or young.
    async fn put(&self, kind: &str, secret: Secret, bytes: Vec<u8>, chunks: &[Hash], named: bool) -> io::Result<()> {
        let name = secret.place();
        let is_young = |at: SystemTime| at.elapsed().is_ok_and(|age| age < SWEPT_AFTER / 2);
        if self.shelf.written(kind, &name).await?.is_some_and(|at| named || is_young(at)) {
            return Ok(());
        }
        let mut object = u32::try_from(chunks.len()).map_err(io::Error::other)?.to_le_bytes().to_vec();
        chunks.iter().for_each(|chunk| object.extend_from_slice(chunk.as_bytes()));
        self.shelf.put(kind, &name, blocking(move || secret.close(object, &bytes)).await?).await
    }

    /// Contents by their name, proved.
    async fn get(&self, kind: &str, salt: &[u8; 32], name: &str, from: Option<SocketAddr>) -> io::Result<Vec<u8>> {
        let (secret, salt) = (Secret::parse(name)?, *salt);
        let place = secret.place();
        let problem = |error: io::Error| io::Error::new(error.kind(), format!("{kind} {}: {error}", place.to_hex()));
        let longest = longest(kind);
        let open = |mut object: Vec<u8>| {
            blocking(move || {
                let bytes = secret.open(split(&mut object)?.1, longest)?;
                let is_right = Secret::of(&salt, &bytes) == secret;
                is_right.then_some(bytes).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is damaged"))
            })
        };
        let opened = match self.shelf.get(kind, &place, longest + OVERHEAD).await {
            Ok(object) => match open(object).await {
                Err(error) => {
                    // The next to store it shall not rely on it.
                    let _ = self.shelf.delete(kind, &place).await;
                    Err(error)
                }
                opened => opened,
            },
            Err(error) => Err(error),
        };
        let (Err(_), Some(from)) = (&opened, from) else { return opened.map_err(problem) };
        let object = direct::ask(from, kind, &place).await.map_err(problem)?;
        self.shelf.wait(object.len()).await?;
        let bytes = open(object.clone()).await.map_err(problem)?;
        // Lists follow when all that they name is here.
        if kind == CHUNKS {
            self.shelf.put(kind, &place, object).await?;
        }
        Ok(bytes)
    }
}

/// Runs what takes a processor for a while beside the rest.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// An object's two parts: the chunks that it names, for everybody to see, and its contents.
fn split(object: &mut [u8]) -> io::Result<(Vec<Hash>, &mut [u8])> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "it is damaged");
    let (count, rest) = object.split_first_chunk_mut::<4>().ok_or_else(damaged)?;
    let names = (u32::from_le_bytes(*count) as usize).checked_mul(blake3::OUT_LEN).ok_or_else(damaged)?;
    let (names, contents) = rest.split_at_mut_checked(names).ok_or_else(damaged)?;
    let names = names.chunks_exact(blake3::OUT_LEN).filter_map(|name| name.first_chunk().copied());
    Ok((names.map(Hash::from_bytes).collect(), contents))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn what_is_stored_comes_back_and_damage_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to, vault) = (
            dir.path().join("from"),
            dir.path().join("to"),
            Vault::open(&Place::folder(dir.path().join("vault"))).unwrap(),
        );
        fs::create_dir_all(from.join("tmp/deep/empty")).unwrap();
        fs::create_dir(&to).unwrap();
        let big: Vec<u8> = (0..CHUNK * 2 + 5).map(|i| if i < CHUNK { 0 } else { (i % 251) as u8 }).collect();
        fs::write(from.join("tmp/big"), &big).unwrap();
        fs::write(from.join("tmp/none"), b"").unwrap();
        fs::hard_link(from.join("tmp/big"), from.join("tmp/deep/again")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", from.join("tmp/link")).unwrap();
        nix::unistd::mkfifo(&from.join("tmp/fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::set_permissions(from.join("tmp"), Permissions::from_mode(0o1777)).unwrap();
        fs::write(from.join("other"), b"not asked for").unwrap();

        let stored = vault.store(&from, &["tmp"], None).unwrap();
        assert_eq!(stored.bytes, big.len() as u64);
        let again = |vault: &Vault| vault.store(&from, &["tmp"], Some(&stored.manifest)).unwrap();
        assert_eq!(again(&vault), stored, "the same has the same name");
        assert_ne!(vault.store(&from, &["tmp"], None).unwrap(), stored, "but not in another job");
        vault.fetch(&stored.manifest, &to, None).unwrap();
        assert_eq!(fs::read(to.join("tmp/big")).unwrap(), big);
        assert_eq!(fs::metadata(to.join("tmp/deep/again")).unwrap().nlink(), 2);
        assert_eq!(fs::read_link(to.join("tmp/link")).unwrap(), Path::new("/etc/passwd"));
        assert!(fs::metadata(to.join("tmp/fifo")).unwrap().file_type().is_fifo());
        assert_eq!(fs::metadata(to.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
        assert!(to.join("tmp/deep/empty").is_dir() && to.join("tmp/none").is_file() && !to.join("other").exists());

        let list = vault.runtime.block_on(vault.list(&stored.manifest, None)).unwrap();
        let chunk = Secret::of(&list.salt, &big[CHUNK..CHUNK * 2]);
        let other = chunk.close(vec![0; 4], b"something else").unwrap();
        vault.runtime.block_on(vault.shelf.put(CHUNKS, &chunk.place(), other)).unwrap();
        let second = dir.path().join("second");
        fs::create_dir(&second).unwrap();
        assert!(vault.fetch(&stored.manifest, &second, None).unwrap_err().to_string().contains("damaged"));
        assert!(vault.fetch("../../etc/passwd", &second, None).is_err());
        assert_eq!(again(&vault), stored, "what was damaged is written anew");
        let third = dir.path().join("third");
        fs::create_dir(&third).unwrap();
        vault.fetch(&stored.manifest, &third, None).unwrap();
        vault.expect(1, false).unwrap();
        assert!(vault.expect(u64::MAX / 10 * 9, true).is_err());
        assert_eq!(vault.expect(u64::MAX, false).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn the_vault_shows_neither_contents_nor_names_nor_keys() {
        fn all_bytes(folder: &Path) -> Vec<u8> {
            let mut bytes = Vec::new();
            for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
                bytes.extend(path.as_os_str().as_encoded_bytes());
                bytes.extend(if path.is_dir() { all_bytes(&path) } else { fs::read(&path).unwrap() });
            }
            bytes
        }
        let shows = |folder: &Path, part: &[u8]| all_bytes(folder).windows(part.len()).any(|some| some == part);
        let dir = tempfile::tempdir().unwrap();
        let [from, vault] = ["from", "vault"].map(|name| dir.path().join(name));
        // Compression leaves such bytes as they are.
        let mut contents = [0; 4096];
        blake3::Hasher::new().finalize_xof().fill(&mut contents);
        let name = "Zq8-private_Name";
        fs::create_dir_all(from.join("tmp")).unwrap();
        fs::write(from.join("tmp").join(name), contents).unwrap();
        let stored = Vault::open(&Place::folder(vault.clone())).unwrap().store(&from, &["tmp"], None).unwrap();
        for part in [&contents[100..132], name.as_bytes()] {
            assert_eq!((shows(&from, part), shows(&vault, part)), (true, false));
        }
        assert!(all_bytes(&vault).len() > contents.len() && !shows(&vault, stored.manifest.as_bytes()));
    }

    #[test]
    fn a_fifth_of_the_free_space_is_kept_for_jobs_that_must_leave() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::open(&Place::folder(dir.path().join("vault"))).unwrap();
        for (percent, is_periodic, fits) in [(70, true, true), (90, true, false), (90, false, true)] {
            let disk = nix::sys::statvfs::statvfs(dir.path()).unwrap();
            let bytes = disk.blocks_available() * disk.fragment_size() / 100 * percent;
            assert_eq!(vault.expect(bytes, is_periodic).is_ok(), fits, "{percent} {is_periodic}");
        }
    }

    #[test]
    fn small_files_share_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let vault = Vault::open(&Place::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("tmp")).and(fs::create_dir(&to)).unwrap();
        let files = || (0..300_usize).map(|number| (format!("tmp/{number}"), vec![number as u8; number * 50]));
        files().for_each(|(name, bytes)| fs::write(from.join(name), bytes).unwrap());
        let stored = vault.store(&from, &["tmp"], None).unwrap();
        assert_eq!(vault.runtime.block_on(vault.shelf.all(CHUNKS)).unwrap().len(), 3, "of {} bytes", stored.bytes);
        vault.fetch(&stored.manifest, &to, None).unwrap();
        files().for_each(|(name, bytes)| assert_eq!(fs::read(to.join(&name)).unwrap(), bytes, "{name}"));
    }

    #[test]
    fn chunks_go_when_no_list_names_them() {
        let dir = tempfile::tempdir().unwrap();
        let (from, vault) = (dir.path().join("from"), Vault::open(&Place::folder(dir.path().join("vault"))).unwrap());
        fs::create_dir_all(from.join("a")).unwrap();
        fs::create_dir_all(from.join("b")).unwrap();
        fs::write(from.join("a/x"), b"of both".repeat(CHUNK / 8)).unwrap();
        fs::write(from.join("a/y"), b"of the first").unwrap();
        fs::write(from.join("b/x"), b"of both".repeat(CHUNK / 8)).unwrap();
        let first = vault.store(&from, &["a"], None).unwrap();
        let second = vault.store(&from, &["b"], Some(&first.manifest)).unwrap();
        let later = |days: u64| SystemTime::now() + Duration::from_secs(days * 86_400 + 60);
        assert_eq!(vault.sweep(later(1)).unwrap(), 0, "all are named");
        vault.forget(&first.manifest, None).unwrap();
        vault.forget(&first.manifest, None).unwrap();
        assert_eq!(vault.sweep(later(0)).unwrap(), 0, "somebody may be writing a list");
        assert_eq!(vault.sweep(later(1)).unwrap(), 1);
        fs::create_dir(dir.path().join("to")).unwrap();
        vault.fetch(&second.manifest, &dir.path().join("to"), None).unwrap();
        assert_eq!(vault.sweep(later(31)).unwrap(), 1, "a list that nobody gives back");
    }
}
