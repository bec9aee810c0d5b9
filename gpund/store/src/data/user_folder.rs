//! The folder with one user's contents: its paths, its locks, and the removal of loose contents.

use std::collections::HashSet;
use std::fs::{self, File, Metadata, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use gpun_core::Digest;
use gpun_depot::client::names;
use gpun_host::log::Discard as _;
use gpund_sys::{Linux, Sys, ignore_not_found};

use super::{cache_folder, create_private_folders, entries_of};
use crate::listing::{candidates_in, or_kept, read_folder, unreadable};

const FILES: &str = "files";
const INCOMING: &str = "incoming";
const CHUNKS: &str = "chunks";
const PINS: &str = "holds";

/// The length of a content's name in hexadecimal digits. Earlier versions have left copies with longer names.
const NAME_DIGITS: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct UserFolder(PathBuf);

/// Keeps the collector from removing some contents, also future ones, until it is dropped or its process ends.
#[derive(Debug)]
pub(super) struct CachePin {
    path: PathBuf,
    _locked: File,
}

impl Drop for CachePin {
    fn drop(&mut self) {
        // The collector removes a file that is no longer locked.
        fs::remove_file(&self.path).log_err();
    }
}

impl UserFolder {
    pub(super) fn of(store: &Path, uid: u32) -> Self {
        Self(users_folder(store).join(uid.to_string()))
    }

    /// Returns the folder with the contents of the tree that has this name.
    pub(crate) fn of_tree(store: &Path, tree: &str) -> Self {
        Self(users_folder(store).join(tree.split_once('-').map_or(tree, |(uid, _)| uid)))
    }

    pub(crate) fn all(store: &Path) -> Vec<Self> {
        candidates_in(&users_folder(store)).into_iter().map(Self).collect()
    }

    pub(super) fn create(&self) -> io::Result<()> {
        [FILES, INCOMING, PINS].iter().try_for_each(|name| create_private_folders(&self.0.join(name)))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn file(&self, name: Digest) -> PathBuf {
        self.0.join(FILES).join(name.to_string())
    }

    pub(super) fn incoming(&self, name: Digest) -> PathBuf {
        self.0.join(INCOMING).join(name.to_string())
    }

    pub(super) fn chunks(&self, job: u32) -> PathBuf {
        self.0.join(CHUNKS).join(job.to_string())
    }

    /// Waits until no other process adds small contents here. The turn lasts as long as the file.
    pub(super) fn take_turn(&self) -> io::Result<File> {
        // Locks are not fair. With this one, a process that ends its turn cannot pass the one that waits for it.
        let _next_in_line = Linux.lock_file(&self.0.join("queue"))?;
        Linux.lock_file(&self.0.join("turn"))
    }

    /// Pins contents. One that exists afterwards stays as long as the pin.
    pub(super) fn pin(&self, names: impl Iterator<Item = Digest>) -> io::Result<CachePin> {
        let pins = self.0.join(PINS);
        let against_collector = File::open(&pins)?;
        against_collector.lock_shared()?;
        let path = pins.join(format!("{:032x}", rand::random::<u128>()));
        let mut file = File::create_new(&path)?;
        file.lock()?;
        file.write_all(&names.flat_map(|name| name.0).collect::<Vec<u8>>())?;
        Ok(CachePin { path, _locked: file })
    }

    /// Sets [`Self::last_used`] to now.
    pub(super) fn note_use(&self) -> io::Result<()> {
        self.pin(std::iter::empty()).map(drop)
    }

    /// Returns when contents were last held.
    pub(crate) fn last_used(&self) -> io::Result<SystemTime> {
        fs::metadata(self.0.join(PINS))?.modified()
    }

    fn stored(&self) -> impl Iterator<Item = (PathBuf, Metadata)> + use<> {
        let folders = [FILES, INCOMING].map(|name| self.0.join(name)).into_iter().chain(self.chunk_folders());
        let paths = folders.flat_map(|folder| candidates_in(&folder));
        paths.filter_map(|path| or_kept(&path, fs::symlink_metadata(&path)).map(|meta| (path, meta)))
    }

    fn chunk_folders(&self) -> Vec<PathBuf> {
        candidates_in(&self.0.join(CHUNKS))
    }

    pub(super) fn measure(&self) -> u64 {
        self.stored().map(|(_, meta)| allocated_bytes(&meta)).sum()
    }

    /// Removes the loose contents that are not held, and for whose last use `is_due` returns true. Returns the space
    /// that has become free. Nothing is removed unless all pins can be read.
    pub(crate) fn remove_loose(&self, is_due: impl Fn(SystemTime) -> bool) -> io::Result<u64> {
        let against_new_pins = match File::open(self.0.join(PINS)) {
            // The folder is just being made.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            other => other.map_err(|error| unreadable(&self.0.join(PINS), error))?,
        };
        against_new_pins.lock()?;
        let held = self.held_names()?;
        let mut freed_bytes = 0;
        for (path, meta) in self.stored() {
            let file_name = path.file_name().unwrap_or_default();
            let Some(name) = file_name.to_string_lossy().get(..NAME_DIGITS).and_then(Digest::from_hex) else {
                continue;
            };
            if meta.nlink() == 1 && !held.contains(&name) && is_due(last_use(&meta)) {
                ignore_not_found(fs::remove_file(&path))?;
                freed_bytes += allocated_bytes(&meta);
            }
        }
        for folder in self.chunk_folders().iter().filter(|folder| entries_of(folder).next().is_none()) {
            fs::remove_dir(folder).log_err();
        }
        Ok(freed_bytes)
    }

    /// Reads the pins, and removes those whose process has ended.
    fn held_names(&self) -> io::Result<HashSet<Digest>> {
        let mut held = HashSet::new();
        for pin in read_folder(&self.0.join(PINS))? {
            ignore_not_found(read_pin(&pin, &mut held)).map_err(|error| unreadable(&pin, error))?;
        }
        Ok(held)
    }
}

fn read_pin(path: &Path, held: &mut HashSet<Digest>) -> io::Result<()> {
    let mut file = File::open(path)?;
    match file.try_lock() {
        Ok(()) => fs::remove_file(path),
        Err(TryLockError::WouldBlock) => {
            let mut bytes = Vec::new();
            io::copy(&mut file, &mut bytes)?;
            held.extend(names(&bytes));
            Ok(())
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn users_folder(store: &Path) -> PathBuf {
    cache_folder(store).join("users")
}

fn allocated_bytes(meta: &Metadata) -> u64 {
    meta.blocks().saturating_mul(512)
}

/// Returns when a content was last read, or gained or lost a link.
fn last_use(meta: &Metadata) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(meta.atime().max(meta.ctime())).unwrap_or(0))
}
