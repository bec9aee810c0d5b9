//! Copies a depot's folder, or the objects of its former store, while that depot serves.
//!
//! Each pass over a folder makes the catalogs equal to what it finds in the folder, and commits them. So an import that was interrupted
//! continues where it was, and a pass over a folder that is closed is exact.

use std::{
    collections::{HashMap, HashSet},
    fs::{self, File},
    io::{self, Seek, SeekFrom},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use gpun_core::depot::CatalogOwner;
use gpun_depot::direct::PART_BYTES;
use gpun_proto::vault::CHUNKS;
use nix::{
    errno::Errno,
    unistd::{Whence, lseek},
};
use parking_lot::Mutex;

use super::{Catalogs, Extent, ROOT, Writer, objects::Objects, split};
use crate::{
    files::{FileWriter, Files, if_found, read_folder, read_if_present, unreadable},
    jobs::{RECORD_FILE, is_stream},
    parallel::in_parallel,
    recall::ReleasedCopy,
    store::copy_and_hash,
};

/// The folders whose files have names that follow from their contents.
const UNCHANGING: [&str; 3] = ["files", CHUNKS, "blobs"];

/// A file that changed less than this ago may change again without getting another time.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// The most work that an interruption undoes.
const COMMIT_INTERVAL: Duration = Duration::from_secs(10);

struct Pass<'a> {
    catalogs: &'a Catalogs,
    /// What this has is left to [`crate::recall`].
    copy: Option<&'a ReleasedCopy>,
    /// Is told the size of each file that the store has.
    count: &'a mut dyn FnMut(u64),
    /// The first path of each inode that has several.
    linked: HashMap<u64, PathBuf>,
    committed: Instant,
}

/// Runs one pass over the folder `root`.
pub(crate) fn copy_folder(
    root: &Path,
    copy: Option<&ReleasedCopy>,
    catalogs: &Catalogs,
    count: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let mut pass = Pass { catalogs, copy, count, linked: HashMap::new(), committed: Instant::now() };
    pass.copy(&root.join("images"), &Path::new(ROOT).join("images"))?;
    pass.copy_children(&root.join("users"), &Path::new(ROOT).join("users"))?;
    catalogs.flush_all()
}

/// Runs one pass over a store, until `check` fails. The target's collector later deletes what is garbage by then.
pub(crate) fn copy_objects(
    from: &Objects,
    to: &Objects,
    check: &(dyn Fn() -> io::Result<()> + Sync),
    count: &mut (dyn FnMut(u64) + Send),
) -> io::Result<()> {
    let count = Mutex::new(count);
    for prefix in ["users", "images"] {
        let arrived = to.sizes(prefix)?;
        in_parallel(from.sizes(prefix)?.into_iter(), |(key, size)| {
            check()?;
            // A node can write more than it was granted, but no file gets that object.
            let is_oversized = size > PART_BYTES && key.contains("/packs/");
            if !is_oversized
                && arrived.get(&key) != Some(&size)
                && let Some(bytes) = if_found(from.get(&key))?
            {
                to.put(&key, bytes)?;
            }
            count.lock()(size);
            Ok(())
        })?;
    }
    Ok(())
}

impl Pass<'_> {
    fn copy_children(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let mut gone: HashSet<PathBuf> = self.catalogs.read_folder(to)?.into_iter().collect();
        let mut children = read_folder(from)?;
        // No commit may have a job's record without its files.
        children.sort_by_key(|child| child.ends_with(RECORD_FILE));
        for child in children {
            let target = to.join(child.file_name().unwrap_or_default());
            if split(&target).is_some() {
                self.copy(&child, &target)?;
                gone.remove(&target);
            }
        }
        gone.iter().try_for_each(|path| self.catalogs.remove(path))
    }

    fn copy(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let Some(source) = read_if_present(from, fs::metadata)? else { return self.catalogs.remove(to) };
        let mut modified = source.modified()?;
        let stored = if_found(self.catalogs.metadata(to))?;
        if source.is_dir() {
            self.catalogs.add_folder(to)?;
            self.copy_children(from, to)?;
        } else {
            let is_unchanging =
                from.parent().is_some_and(|folder| UNCHANGING.iter().any(|name| folder.ends_with(name)));
            if is_unchanging && self.copy.is_some_and(|copy| copy.has(to, source.len())) {
                return Ok(());
            }
            let is_stored = stored
                .is_some_and(|stored| stored.size == source.len() && (is_unchanging || stored.modified == modified));
            match self.linked.get(&source.ino()).filter(|_| is_unchanging && source.nlink() > 1) {
                _ if is_stored => {}
                // A hash names both, so an inode that was used again meanwhile is not mistaken.
                Some(first) if first.file_name() == to.file_name() && owner_of(first) == owner_of(to) => {
                    self.catalogs.link(first, to)?
                }
                _ if self.copy_file(from, to, is_unchanging)? => {}
                _ => return self.catalogs.remove(to),
            }
            if source.nlink() > 1 {
                self.linked.insert(source.ino(), to.to_owned());
            }
            if !is_unchanging && modified.elapsed().unwrap_or_default() < TIME_RESOLUTION {
                // The times then differ, so the next pass copies the file again.
                modified -= Duration::from_nanos(1);
            }
            (self.count)(source.len().min(source.blocks() * 512));
        }
        if self.catalogs.metadata(to)?.modified != modified {
            self.catalogs.change(to, |entry| entry.modified = modified)?;
        }
        if self.committed.elapsed() > COMMIT_INTERVAL {
            self.catalogs.flush_all()?;
            self.committed = Instant::now();
        }
        Ok(())
    }

    /// Returns false if the file has been removed or cut, or its bytes do not match its name.
    fn copy_file(&self, from: &Path, to: &Path, is_unchanging: bool) -> io::Result<bool> {
        let Some(mut file) = read_if_present(from, File::open)? else { return Ok(false) };
        let delivered = if is_stream(from) { leading_hole(&file)? } else { 0 };
        file.seek(SeekFrom::Start(delivered))?;
        let (catalog, key) = self.catalogs.find_or_begin(to)?;
        let mut writer =
            Writer::new(catalog.clone(), None, Vec::from_iter((delivered > 0).then_some(Extent::Hole(delivered))));
        let mut hasher = blake3::Hasher::new();
        let length = file.metadata()?.len().saturating_sub(delivered);
        match copy_and_hash(&mut file, &mut writer, length, &mut hasher) {
            // It is being cut, and the next pass copies it.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            copied => copied.map_err(|error| unreadable(from, &error))?,
        }
        // After a power cut, a folder may have a sent file's length without its bytes. It is then sent again.
        if key.starts_with("files/") && !key.ends_with(hasher.finalize().to_hex().as_str()) {
            tracing::warn!(path = %from.display(), "a file in the depot is damaged; leaving it out of the store");
            return Ok(false);
        }
        if is_unchanging {
            Box::new(writer).keep(to)?;
        } else {
            catalog.insert(key, writer.extents()?);
        }
        Ok(true)
    }
}

fn owner_of(path: &Path) -> Option<CatalogOwner> {
    split(path).map(|(owner, _)| owner)
}

fn leading_hole(file: &File) -> io::Result<u64> {
    match lseek(file, 0, Whence::SeekData) {
        Err(Errno::ENXIO) => Ok(file.metadata()?.len()),
        found => Ok(found? as u64),
    }
}
