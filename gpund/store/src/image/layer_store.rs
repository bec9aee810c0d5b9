//! The node's store of unpacked layers, which all its jobs share.
//!
//! | path in the store | content |
//! | --- | --- |
//! | `layers/NAME` | a complete, verified layer |
//! | `layers/.NAME.used` | locked by every launch that uses the layer, see [`collect`] |
//! | `layers/.NAME.lock` | locked by the fetch that unpacks the layer, so that others wait |
//! | `layers/.image-KEY.lock` | the same for a whole image |
//! | `layers/.FETCHER.new/INDEX` | a layer that is being unpacked, renamed once it is verified and on the disk |
//! | `orders/NAME` | see [`super::order`] |
//! | `refs/KEY` | a *record*: the [`Image`] that an archive, a digest or an image of the depot was resolved to |
//! | `refs/KEY.part` | the ids of the layers that unfinished fetches of that image have added, one in each line |

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;
use gpund_launch::error::{PrepareError, on_node};
use gpund_launch::spec::{DepotImage, ImageRoot, LaunchSpec};
use gpund_sys::text::{RawText, to_hex};
use gpund_sys::tree::{self, DiskUsage};
use gpund_sys::{FileKind, Linux, Sys, ensure_dirs};
use sha2::{Digest, Sha256};

use super::manifest::{Image, Layer};
use super::{collect, environment};

/// Returns a layer's name in the store, which is the first half of its id.
pub fn layer_name(id: &str) -> String {
    id.trim_start_matches("sha256:").chars().take(32).collect()
}

/// Returns for each layer the id under which it is stored if it depends on the layers below it.
///
/// This id and that of [`file_system_id`] begin with letters that no digest has, so no manifest can name them.
pub(super) fn stacked_ids(layers: &[Layer]) -> Vec<String> {
    let mut stack = Sha256::new();
    let mut ids = Vec::new();
    for layer in layers {
        stack.update(&layer.diff_id);
        ids.push(format!("up{}", to_hex(&stack.clone().finalize())));
    }
    ids
}

/// Returns the id of the only layer of a SquashFS or SIF file, given the key of its record.
pub(super) fn file_system_id(key: &str) -> String {
    format!("sq{}", to_hex(&Sha256::digest(key)))
}

/// Returns the name of the record of an image in the depot. Each user has a separate one, because a user who may not
/// fetch an image must not use what others have unpacked from it.
pub(super) fn depot_key(image: DepotImage, uid: u32) -> String {
    format!("{}-{uid}", to_hex(&image.digest))
}

/// Returns the name of the record by which a user's restored jobs find a local image that its path has lost.
pub(super) fn digest_key(digest: &str, uid: u32) -> String {
    format!("{}-{uid}", to_hex(&Sha256::digest(digest)))
}

/// Returns the name of an archive's record. It changes whenever the file or the requested tag or digest does.
pub(super) fn archive_key(file: &File, wanted: &ImageRoot) -> io::Result<String> {
    let meta = file.metadata()?;
    let identity = (
        // The records of earlier versions have a digest of a SquashFS file that differs between nodes.
        "with a digest of the contents",
        meta.dev(),
        meta.ino(),
        meta.size(),
        meta.mtime(),
        meta.mtime_nsec(),
        meta.ctime(),
        meta.ctime_nsec(),
        &wanted.tag,
        &wanted.digest,
    );
    Ok(to_hex(&Sha256::digest(format!("{identity:?}"))))
}

/// The store, as the supervisor of one launch uses it.
pub struct LayerStore<'a> {
    sys: &'a dyn Sys,
    spec: &'a LaunchSpec,
    folder: StoreFolder,
}

impl<'a> LayerStore<'a> {
    pub fn new(sys: &'a dyn Sys, spec: &'a LaunchSpec) -> Self {
        Self { sys, spec, folder: StoreFolder::new(&spec.share, spec.container_id()) }
    }

    pub fn layers_folder(&self) -> PathBuf {
        self.folder.layers_folder()
    }

    /// Returns the folder in which this launch unpacks layers.
    pub fn unfinished_layer(&self) -> PathBuf {
        self.folder.unfinished()
    }

    pub fn unfinished_use_file(&self) -> PathBuf {
        self.folder.unfinished_use_file()
    }

    /// Returns the image if it has been resolved before and all its layers are in the store, and holds the layers. The
    /// job's own record is preferred to the store's. The image's environment is the one for this job.
    pub fn find_unpacked(&self, job_record: &Path, wanted: &ImageRoot) -> Result<Option<Image>, PrepareError> {
        let record = if self.sys.kind(job_record).is_ok() {
            job_record.to_owned()
        } else {
            // After an error the image is fetched, which reports it.
            let Ok(Some(key)) = self.record_key(wanted) else { return Ok(None) };
            self.folder.record_path(&key)
        };
        self.load(&record)
    }

    /// Works like [`LayerStore::find_unpacked`], for a local image that the user's jobs have had on this node.
    pub fn find_by_digest(&self, digest: &str) -> Result<Option<Image>, PrepareError> {
        self.load(&self.folder.record_path(&digest_key(digest, self.spec.user().0)))
    }

    fn load(&self, record: &Path) -> Result<Option<Image>, PrepareError> {
        let Some(mut image) = self.folder.load_record(self.sys, record)? else { return Ok(None) };
        if !image.env_script.is_empty() {
            let job_env: Vec<String> = self.spec.env.iter().map(RawText::lossy).collect();
            image.env = environment::evaluate(&image.env_script, &job_env);
        }
        Ok(Some(image))
    }

    /// Returns the name of the image's record. A folder has none. An archive is opened as the user, who must be able to
    /// read it.
    fn record_key(&self, wanted: &ImageRoot) -> io::Result<Option<String>> {
        if let Some(image) = wanted.in_depot {
            return Ok(Some(depot_key(image, self.spec.user().0)));
        }
        let file = self.sys.open_as(&wanted.path, &self.spec.identity)?;
        if file.metadata()?.is_file() { archive_key(&file, wanted).map(Some) } else { Ok(None) }
    }
}

/// The store's files. Layers are named by their ids.
pub(super) struct StoreFolder {
    pub(super) path: PathBuf,
    /// Names the folder of the layers that this process unpacks. No two processes may use a name at the same time.
    fetcher: String,
}

/// An exclusive lock in the store. Dropping it removes its file.
pub(super) struct StoreLock {
    path: PathBuf,
    _file: File,
}

impl Drop for StoreLock {
    fn drop(&mut self) {
        Linux.remove_file(&self.path).log_err();
    }
}

impl StoreFolder {
    pub(super) fn new(share: &Path, fetcher: String) -> Self {
        Self { path: super::store(share), fetcher }
    }

    pub(super) fn create(&self) -> Result<(), PrepareError> {
        for folder in [self.layers_folder(), self.path.join("refs")] {
            ensure_dirs(&Linux, &folder).map_err(on_node("cannot create", &folder))?;
        }
        Ok(())
    }

    fn layers_folder(&self) -> PathBuf {
        self.path.join("layers")
    }

    pub(super) fn layer_folder(&self, id: &str) -> PathBuf {
        self.layers_folder().join(layer_name(id))
    }

    pub(super) fn record_path(&self, key: &str) -> PathBuf {
        self.path.join("refs").join(key)
    }

    pub(super) fn has(&self, sys: &dyn Sys, id: &str) -> bool {
        matches!(sys.kind(&self.layer_folder(id)), Ok(FileKind::Dir))
    }

    /// Protects a layer from removal until this process ends, even a future one. Returns true if it is there.
    pub(super) fn hold(&self, sys: &dyn Sys, id: &str) -> Result<bool, PrepareError> {
        let use_file = collect::use_file(&self.layers_folder(), &layer_name(id));
        sys.hold_layer(&use_file).map_err(on_node("cannot lock", &use_file))?;
        Ok(self.has(sys, id))
    }

    /// Waits for the lock of this name.
    pub(super) fn lock(&self, name: &str) -> Result<StoreLock, PrepareError> {
        let path = self.layers_folder().join(format!(".{name}.lock"));
        let file = Linux.lock_file(&path).map_err(on_node("cannot lock", &path))?;
        Ok(StoreLock { path, _file: file })
    }

    /// Waits until nobody else unpacks this layer. A thread must not wait for another lock while it has this one.
    pub(super) fn lock_layer(&self, id: &str) -> Result<StoreLock, PrepareError> {
        self.lock(&layer_name(id))
    }

    /// Reads a record and holds its layers. Returns `None` if it is unreadable or a layer has been removed.
    pub(super) fn load_record(&self, sys: &dyn Sys, path: &Path) -> Result<Option<Image>, PrepareError> {
        let Ok(text) = sys.read(path) else { return Ok(None) };
        let Ok(image) = serde_json::from_slice::<Image>(&text) else { return Ok(None) };
        // A record of an earlier version lacks the image's user, so the image is resolved again.
        if image.user.is_none() {
            return Ok(None);
        }
        let mut is_complete = true;
        for layer in &image.layers {
            is_complete &= self.hold(sys, &layer.diff_id)?;
        }
        Ok(is_complete.then_some(image))
    }

    pub(super) fn save_record(path: &Path, image: &Image) -> io::Result<()> {
        let text = serde_json::to_vec(image).unwrap_or_default();
        let temporary = path.with_extension(std::process::id().to_string());
        Linux.create(&temporary, &text, 0o600, None)?;
        Linux.rename(&temporary, path)
    }

    fn added_layers_path(&self, key: &str) -> PathBuf {
        self.record_path(&format!("{key}.part"))
    }

    /// Notes that a fetch of the image `key` adds this layer to the store.
    pub(super) fn note_added_layer(&self, key: &str, id: &str) -> Result<(), PrepareError> {
        let path = self.added_layers_path(key);
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(format!("{id}\n").as_bytes())).map_err(on_node("cannot write", &path))
    }

    /// Returns the space of the layers that unfinished fetches of the image `key` have left in the store.
    pub(super) fn measure_added_layers(&self, key: &str) -> DiskUsage {
        let text = std::fs::read_to_string(self.added_layers_path(key)).unwrap_or_default();
        let ids: BTreeSet<&str> = text.lines().filter(|id| !id.is_empty()).collect();
        let unlimited = DiskUsage { bytes: u64::MAX, files: u64::MAX };
        let mut sum = DiskUsage::default();
        for id in ids {
            if let Ok(Some(usage)) = tree::measure(&self.layer_folder(id), unlimited) {
                sum.bytes += usage.bytes;
                sum.files += usage.files;
            }
        }
        sum
    }

    pub(super) fn forget_added_layers(&self, key: &str) {
        ignore_not_found(Linux.remove_file(&self.added_layers_path(key))).log_err();
    }

    fn unfinished(&self) -> PathBuf {
        self.layers_folder().join(format!(".{}.new", self.fetcher))
    }

    /// Returns the file that is locked during unpacking, so that no collector takes the unfinished layers for
    /// leftovers.
    fn unfinished_use_file(&self) -> PathBuf {
        collect::use_file(&self.layers_folder(), &self.fetcher)
    }

    /// Makes an empty folder for the layers that this process unpacks.
    pub(super) fn begin_unfinished(&self) -> Result<(), PrepareError> {
        let use_file = self.unfinished_use_file();
        Linux.hold_layer(&use_file).map_err(on_node("cannot lock", &use_file))?;
        let folder = self.unfinished();
        Linux.remove_tree(&folder).map_err(on_node("cannot remove", &folder))?;
        Linux.make_dir(&folder, 0o700, None).map_err(on_node("cannot create", &folder))
    }

    /// Returns the folder for the layer at this position of the image.
    pub(super) fn unfinished_folder(&self, index: usize) -> PathBuf {
        self.unfinished().join(index.to_string())
    }

    pub(super) fn make_unfinished(&self, index: usize) -> Result<PathBuf, PrepareError> {
        let folder = self.unfinished_folder(index);
        Linux.make_dir(&folder, 0o755, None).map_err(on_node("cannot create", &folder))?;
        Ok(folder)
    }

    /// Removes the layers that were not published. The collector removes what cannot be removed now.
    pub(super) fn remove_unfinished(&self) {
        Linux.remove_tree(&self.unfinished()).log_err();
        Linux.remove_file(&self.unfinished_use_file()).log_err();
    }

    /// Makes an unpacked folder the store's layer with this id.
    pub(super) fn publish(&self, folder: &Path, id: &str) -> Result<(), PrepareError> {
        let finished = self.layer_folder(id);
        rename_after(sync_file_system, folder, &finished).map_err(on_node("cannot create", &finished))
    }
}

/// Renames a folder once `sync` has put it on the disk. Otherwise a power cut could leave a layer with empty files,
/// which would count as whole.
fn rename_after(sync: impl FnOnce(&Path) -> io::Result<()>, folder: &Path, to: &Path) -> io::Result<()> {
    sync(folder)?;
    Linux.rename(folder, to)
}

/// Writes all of the file system that holds `path` to the disk, which is faster than a sync of each of many files.
pub(crate) fn sync_file_system(path: &Path) -> io::Result<()> {
    Ok(nix::unistd::syncfs(File::open(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_gets_its_name_only_after_it_is_on_the_disk() {
        let store = tempfile::tempdir().unwrap();
        let unfinished = store.path().join("unfinished");
        let finished = store.path().join("finished");
        std::fs::create_dir(&unfinished).unwrap();

        rename_after(|_| Err(io::Error::from_raw_os_error(libc::EIO)), &unfinished, &finished).unwrap_err();
        assert!(!finished.exists());

        let mut was_named_at_sync = None;
        let sync = |folder: &Path| {
            was_named_at_sync = Some(finished.exists());
            sync_file_system(folder)
        };
        rename_after(sync, &unfinished, &finished).unwrap();
        assert_eq!(was_named_at_sync, Some(false));
        assert!(finished.is_dir());
    }
}
