//! Shows all processes of a machine what each has been promised of which disk.
//!
//! Each promise is a file in one folder. It counts for as long as its process holds a lock on it, so a process that is
//! killed leaves no promise behind. The folder is in memory, because it is needed most when a disk is full.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

pub(crate) const FOLDER: &str = "/run/gpunion-disk";

/// How long a promise that has been handed over counts without a process. Its file's time is that far in the future.
const HANDOVER_TIME: Duration = Duration::from_secs(120);

/// A promise as the other processes see it. Its file is named `DEVICE.RANDOM.OWNER`, and holds `bytes` and `fills`.
#[derive(Debug)]
pub(crate) struct Promise {
    pub(crate) path: PathBuf,
    pub(crate) device: u64,
    pub(crate) owner: String,
    pub(crate) bytes: u64,
    /// The folder whose size is the part of `bytes` that has been written.
    pub(crate) fills: Option<PathBuf>,
    pub(crate) is_handed_over: bool,
}

/// The folder of promises. No other process reads it or adds to it while this value exists.
pub(crate) struct LockedFolder<'a> {
    path: &'a Path,
    _lock: File,
}

impl<'a> LockedFolder<'a> {
    pub(crate) fn open(path: &'a Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let lock = File::open(path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the promises that count, and removes the others.
    pub(crate) fn promises(&self) -> io::Result<Vec<Promise>> {
        let mut promises = Vec::new();
        for entry in fs::read_dir(self.path)? {
            let path = entry?.path();
            match read_promise(&path) {
                Some(promise) => promises.push(promise),
                None => remove(&path),
            }
        }
        Ok(promises)
    }

    pub(crate) fn add(&self, device: u64, owner: &str, fills: Option<&Path>) -> io::Result<OwnPromise> {
        let path = self.path.join(format!("{device}.{:x}.{owner}", rand::random::<u64>()));
        let file = File::create_new(&path)?;
        file.lock()?;
        let fills = fills.map_or(&[][..], |folder| folder.as_os_str().as_bytes());
        file.write_all_at(&[&0_u64.to_le_bytes(), fills].concat(), 0)?;
        Ok(OwnPromise { path, file, is_handed_over: false })
    }
}

fn read_promise(path: &Path) -> Option<Promise> {
    let mut file = File::open(path).ok()?;
    let is_handed_over = file.try_lock_shared().is_ok();
    if is_handed_over && file.metadata().ok()?.modified().ok()?.duration_since(SystemTime::now()).ok()? > HANDOVER_TIME
    {
        return None;
    }
    let mut contents = Vec::new();
    file.read_to_end(&mut contents).ok()?;
    let (bytes, fills) = contents.split_first_chunk()?;
    let mut name = path.file_name()?.to_str()?.splitn(3, '.');
    Some(Promise {
        path: path.to_owned(),
        device: name.next()?.parse().ok()?,
        owner: name.nth(1)?.to_owned(),
        bytes: u64::from_le_bytes(*bytes),
        fills: (!fills.is_empty()).then(|| PathBuf::from(OsStr::from_bytes(fills))),
        is_handed_over,
    })
}

pub(crate) fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::debug!(path = %path.display(), %error, "cannot remove a promise of disk space");
    }
}

/// Returns the owners of the machine's promises. A folder that cannot be read counts as empty.
pub fn owners() -> Vec<String> {
    let promises = LockedFolder::open(Path::new(FOLDER)).and_then(|folder| folder.promises());
    promises.unwrap_or_default().into_iter().map(|promise| promise.owner).collect()
}

/// A promise to this process, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct OwnPromise {
    pub(crate) path: PathBuf,
    file: File,
    is_handed_over: bool,
}

impl OwnPromise {
    pub(crate) fn set(&self, bytes: u64) -> io::Result<()> {
        self.file.write_all_at(&bytes.to_le_bytes(), 0)
    }

    pub(crate) fn hand_over(mut self) -> io::Result<()> {
        self.file.set_modified(SystemTime::now() + HANDOVER_TIME)?;
        self.is_handed_over = true;
        Ok(())
    }
}

impl Drop for OwnPromise {
    fn drop(&mut self) {
        if !self.is_handed_over {
            remove(&self.path);
        }
    }
}
