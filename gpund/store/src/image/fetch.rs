//! Brings an image's layers into the node's store.
//!
//! Several layers are unpacked at once, the largest first, each straight from its source and without a copy on the
//! disk. A layer enters the store as soon as it is verified and on the disk, so an interrupted fetch loses only the
//! layers that were under way.
//!
//! A layer with [`LooseEnds`] depends on those below it. It is finished after them, and is stored under a name that
//! covers them too, because another image may have the same layer on top of others.
//!
//! The image is untrusted. Call these functions in a process of their own, with limited memory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use gpun_depot::client::{Depot, is_passing};
use gpun_depot::size;
use gpun_host::log::Discard as _;
use gpund_launch::error::{PrepareError, on_node};
use gpund_launch::spec::{DepotImage, ImageRoot, LaunchSpec, UNREACHABLE_TIMEOUT};
use gpund_sys::budget::{BadImage, Budget};
use gpund_sys::layer::{self, LooseEnds, is_disk_fault, is_disk_full};
use gpund_sys::text::to_hex;
use gpund_sys::{Linux, Sys};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::compression::{self, Compression};
use super::download::DepotAccess;
use super::layer_store::{StoreFolder, archive_key, depot_key, digest_key, file_system_id, stacked_ids};
use super::manifest::{Image, Layer};
use super::source::{BlobSource, ImageFile, Opened, Origin, Wanted, digest_mismatch};
use super::{IMAGE_PERCENT, collect, environment, room, squashfs};
use crate::data;

/// The most layers that are unpacked at once. Even on two cores that helps, because some wait for the disk. More could
/// exceed the process's memory: Zstandard may take 128 MiB for each.
const WORKERS_MAX: usize = 6;

/// An image that does not fit is refused for good if it has unpacked to this many times its stored size, and to at
/// least [`BOMB_MIN_BYTES`]. Real images stay below ten times.
const BOMB_RATIO: u64 = 200;
const BOMB_MIN_BYTES: u64 = 16 << 20;

/// A request for a job's image and data folders, before the job is launched on this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AheadOrder {
    /// See [`LaunchSpec::share`].
    pub share: PathBuf,
    /// The image's name in messages.
    pub name: String,
    pub image: DepotImage,
    /// The job's user, as the cluster knows them.
    pub uid: u32,
    /// See [`gpund_launch::spec::Limits::image_percent`].
    pub image_percent: Option<u32>,
    /// See [`gpund_launch::spec::Limits::image_cache`].
    pub image_cache: Option<u64>,
    /// The names of the lists of the job's data folders.
    #[serde(default)]
    pub lists: Vec<[u8; 32]>,
}

/// Fetches an image and data folders, so that the user's jobs find them in the store. The process may be killed at any
/// time.
pub fn fetch_ahead(
    order: &AheadOrder,
    open_depot: &(dyn Fn() -> io::Result<Depot> + Sync),
) -> Result<(), PrepareError> {
    let key = depot_key(order.image, order.uid);
    let request = Request {
        store: StoreFolder::new(&order.share, format!("ahead_{key}")),
        wanted: Wanted { name: Path::new(&order.name), tag: None, digest: None },
        key,
        image_percent: order.image_percent,
        image_cache: order.image_cache,
    };
    request.fetch(Origin::Depot(DepotAccess { open_depot, image: order.image, patience: UNREACHABLE_TIMEOUT }))?;
    data::fetch_ahead(order, open_depot)
}

/// Resolves a job's image, unpacks the layers that the store lacks, and holds all of them until this process ends.
pub fn fetch_for_job(spec: &LaunchSpec, root: &ImageRoot) -> Result<Image, PrepareError> {
    let wanted = Wanted { name: &root.path, tag: root.tag.as_deref(), digest: root.digest.as_deref() };
    let open_depot = || spec.open_depot();
    let (origin, key) = match root.in_depot {
        Some(image) => {
            let access = DepotAccess { open_depot: &open_depot, image, patience: UNREACHABLE_TIMEOUT };
            (Origin::Depot(access), depot_key(image, spec.user().0))
        }
        None => open_local(spec, root).map_err(|error| refused(wanted.name, error))?,
    };
    let request = Request {
        store: StoreFolder::new(&spec.share, spec.container_id()),
        wanted,
        key,
        image_percent: spec.limits.image_percent,
        image_cache: spec.limits.image_cache,
    };
    let image = request.fetch(origin)?;
    if root.in_depot.is_none() {
        let record = request.store.record_path(&digest_key(&image.digest, spec.user().0));
        StoreFolder::save_record(&record, &image).map_err(on_node("cannot write", &record))?;
    }
    Ok(image)
}

/// Opens an image on this machine as the job's user, and returns it with its key. A file is opened only once: otherwise
/// the user could exchange it in between, and so fill the record of somebody else's image.
fn open_local<'a>(spec: &'a LaunchSpec, root: &'a ImageRoot) -> io::Result<(Origin<'a>, String)> {
    let file = Linux.open_as(&root.path, &spec.identity)?;
    let key = archive_key(&file, root)?;
    if file.metadata()?.is_dir() {
        return Ok((Origin::Folder { user: &spec.identity, path: &root.path }, key));
    }
    Ok((Origin::File(file), key))
}

fn digest_of_file(mut file: &File) -> io::Result<String> {
    file.rewind()?;
    let digest = blake3::Hasher::new().update_reader(file)?.finalize();
    file.rewind()?;
    Ok(format!("blake3:{digest}"))
}

/// An image that is wanted in a store.
struct Request<'a> {
    store: StoreFolder,
    wanted: Wanted<'a>,
    /// Names the image's lock and its record.
    key: String,
    image_percent: Option<u32>,
    image_cache: Option<u64>,
}

impl Request<'_> {
    fn fetch(&self, origin: Origin<'_>) -> Result<Image, PrepareError> {
        self.store.create()?;
        // Of the jobs that start with one image, one fetches it and the others wait.
        let _lock = self.store.lock(&format!("image-{}", self.key))?;
        let record = self.store.record_path(&self.key);
        // A folder has no record, because its content may change at any time.
        let has_record = !matches!(origin, Origin::Folder { .. });
        if has_record && let Some(image) = self.store.load_record(&Linux, &record)? {
            return Ok(image);
        }
        let taken = self.store.measure_added_layers(&self.key);
        let budget = room::budget(&self.store.path, self.image_percent.unwrap_or(IMAGE_PERCENT), taken)
            .map_err(on_node("cannot find the free space of", &self.store.path))?;
        let unpacker = Unpacker { request: self, budget, stored_bytes: AtomicU64::new(0) };
        let result = self.store.begin_unfinished().and_then(|()| unpacker.unpack(origin));
        self.store.remove_unfinished();
        if result.is_ok() {
            self.store.forget_added_layers(&self.key);
        }
        if has_record && let Ok(image) = &result {
            // The record only saves the next job some work.
            StoreFolder::save_record(&record, image).log_err();
        }
        if let Some(max_bytes) = self.image_cache {
            // The image is there even if shrinking fails, and the next fetch tries again.
            collect::shrink(&self.store.path, max_bytes).log_err();
        }
        result
    }
}

/// A layer that is unpacked, and waits for those below it.
struct LooseLayer {
    /// The layer's position in the image, counted from the lowest.
    index: usize,
    ends: LooseEnds,
}

/// The unpacking of one image, which its threads share.
struct Unpacker<'a> {
    request: &'a Request<'a>,
    budget: Budget,
    /// The image's size at its source. 0 means that it is not known.
    stored_bytes: AtomicU64,
}

impl Unpacker<'_> {
    fn unpack(&self, origin: Origin<'_>) -> Result<Image, PrepareError> {
        let located = origin.locate().map_err(|error| self.blame(error))?;
        self.stored_bytes.store(located.file_bytes(), Ordering::Relaxed);
        match located.open(&self.request.store.path, &self.budget).map_err(|error| self.blame(error))? {
            Opened::Blobs(source) => self.unpack_layers(&source),
            Opened::FileSystem { file, offset } => self.unpack_file_system(&file, offset),
        }
    }

    /// Unpacks a SquashFS file system as an image of one layer.
    fn unpack_file_system(&self, file: &ImageFile, offset: u64) -> Result<Image, PrepareError> {
        let Request { store, wanted, key, .. } = self.request;
        if wanted.tag.is_some() || wanted.digest.is_some() {
            return Err(refused(wanted.name, "a SquashFS or SIF file has no tag and no digest"));
        }
        let id = file_system_id(key);
        let digest = digest_of_file(&file.file).map_err(|error| self.blame(error))?;
        if !store.hold(&Linux, &id)? {
            let folder = store.make_unfinished(0)?;
            let mut consumed = file.consumed_from(0);
            squashfs::unpack(&file.file, offset, &folder, &self.budget, &mut |position| consumed.advance_to(position))
                .map_err(|error| self.blame(error))?;
            store.publish(&folder, &id)?;
        }
        let settings = environment::describe(&store.layer_folder(&id));
        let layer = Layer { diff_id: id.clone(), blob: None, name: String::new(), bytes: 0 };
        Ok(Image { digest, user: Some(String::new()), layers: vec![layer], ..settings })
    }

    fn unpack_layers(&self, source: &BlobSource<'_>) -> Result<Image, PrepareError> {
        let store = &self.request.store;
        let mut image = source.read_image(self.request.wanted).map_err(|error| self.blame(error))?;
        for layer in &mut image.layers {
            layer.bytes = source.stored_bytes(layer);
        }
        if self.stored_bytes.load(Ordering::Relaxed) == 0 {
            let bytes = image.layers.iter().fold(0_u64, |sum, layer| sum.saturating_add(layer.bytes));
            self.stored_bytes.store(bytes, Ordering::Relaxed);
        }

        // All layers are held before any is unpacked, so that making room removes none of them.
        let stacked = stacked_ids(&image.layers);
        let mut stored_as: HashMap<String, String> = HashMap::new();
        let mut missing = Vec::new();
        for (index, layer) in image.layers.iter().enumerate() {
            if stored_as.contains_key(&layer.diff_id) {
                continue;
            }
            let is_stacked = store.has(&Linux, &stacked[index]) && store.hold(&Linux, &stacked[index])?;
            if !is_stacked && !store.hold(&Linux, &layer.diff_id)? {
                missing.push(index);
            }
            let id = if is_stacked { &stacked[index] } else { &layer.diff_id };
            stored_as.insert(layer.diff_id.clone(), id.clone());
        }

        for LooseLayer { index, ends } in self.unpack_side_by_side(source, &image.layers, missing)? {
            let below = image.layers[..index].iter().rev();
            let lower: Vec<PathBuf> = below.map(|layer| store.layer_folder(&stored_as[&layer.diff_id])).collect();
            self.finish_loose_layer(index, &ends, &lower, &stacked[index])?;
            stored_as.insert(image.layers[index].diff_id.clone(), stacked[index].clone());
        }
        for layer in &mut image.layers {
            layer.diff_id = stored_as[&layer.diff_id].clone();
        }
        Ok(image)
    }

    /// Unpacks the layers at the positions `missing`. Returns those that have loose ends, the lowest first.
    fn unpack_side_by_side(
        &self,
        source: &BlobSource<'_>,
        layers: &[Layer],
        mut missing: Vec<usize>,
    ) -> Result<Vec<LooseLayer>, PrepareError> {
        // A large layer that began last would keep one core busy while the others are idle.
        missing.sort_by_key(|&index| Reverse(layers[index].bytes));
        let workers = missing.len().min(WORKERS_MAX);
        let waiting = Mutex::new(missing.into_iter());
        let results = Mutex::new(Vec::new());
        let work = || {
            loop {
                let Some(index) = waiting.lock().next() else { return };
                let result = self.ensure_layer(source, index, &layers[index]);
                if result.is_err() {
                    *waiting.lock() = Vec::new().into_iter();
                }
                results.lock().push(result);
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..workers {
                // A thread that cannot be started leaves its work to the others.
                std::thread::Builder::new().spawn_scoped(scope, work).log_err();
            }
            work();
        });
        let mut loose: Vec<LooseLayer> = Vec::new();
        for result in results.into_inner() {
            loose.extend(result?);
        }
        loose.sort_by_key(|layer| layer.index);
        Ok(loose)
    }

    /// Unpacks a layer, unless a fetch of another image does so first. One with loose ends stays unfinished.
    fn ensure_layer(
        &self,
        source: &BlobSource<'_>,
        index: usize,
        layer: &Layer,
    ) -> Result<Option<LooseLayer>, PrepareError> {
        let store = &self.request.store;
        let _lock = store.lock_layer(&layer.diff_id)?;
        if store.has(&Linux, &layer.diff_id) {
            return Ok(None);
        }
        let folder = store.make_unfinished(index)?;
        let ends = unpack_verified(source, layer, &folder, &self.budget)
            .map_err(|error| self.blame_in(&format!("its layer {}: ", layer.name), error))?;
        if !ends.is_empty() {
            return Ok(Some(LooseLayer { index, ends }));
        }
        self.add_layer(&folder, &layer.diff_id)?;
        Ok(None)
    }

    fn finish_loose_layer(
        &self,
        index: usize,
        ends: &LooseEnds,
        lower: &[PathBuf],
        id: &str,
    ) -> Result<(), PrepareError> {
        let store = &self.request.store;
        let _lock = store.lock_layer(id)?;
        if store.hold(&Linux, id)? {
            return Ok(());
        }
        let folder = store.unfinished_folder(index);
        ends.tie(&folder, lower).map_err(|error| self.blame_in(&format!("its layer {}: ", index + 1), error))?;
        self.add_layer(&folder, id)
    }

    fn add_layer(&self, folder: &Path, id: &str) -> Result<(), PrepareError> {
        let Request { store, key, .. } = self.request;
        store.note_added_layer(key, id)?;
        store.publish(folder, id)
    }

    fn blame(&self, error: io::Error) -> PrepareError {
        self.blame_in("", error)
    }

    /// Decides whose fault an error is. `part` precedes a message that does not say itself where the image is wrong.
    fn blame_in(&self, part: &str, error: io::Error) -> PrepareError {
        let name = self.request.wanted.name;
        if let Some(bad_image) = error.get_ref().and_then(|inner| inner.downcast_ref::<BadImage>()) {
            return refused(name, bad_image);
        }
        if is_disk_full(&error) {
            return lack_of_room(name, self.budget.charged_bytes(), self.stored_bytes.load(Ordering::Relaxed));
        }
        if is_passing(&error) {
            return PrepareError::shortage(format!("cannot fetch the image {}: {error}", name.display()));
        }
        if is_disk_fault(&error) {
            return on_node("cannot unpack the image into", &self.request.store.path)(error);
        }
        refused(name, format!("{part}{error}"))
    }
}

fn refused(name: &Path, why: impl std::fmt::Display) -> PrepareError {
    PrepareError::request(format!("the image {}: {why}", name.display()))
}

/// Returns the error for an image that did not fit. Another node may have room, unless the image is made to fill any
/// disk.
fn lack_of_room(name: &Path, unpacked_bytes: u64, stored_bytes: u64) -> PrepareError {
    let mib = unpacked_bytes >> 20;
    if stored_bytes > 0 && unpacked_bytes > stored_bytes.saturating_mul(BOMB_RATIO).max(BOMB_MIN_BYTES) {
        let why = format!(
            "it unpacks to more than the {mib} MiB that an image may use on this node's disk, from only {}: use a \
             smaller image",
            size(stored_bytes)
        );
        return refused(name, why);
    }
    PrepareError::shortage(format!(
        "the disk has no room for the image {}: the share that an image may use (image_percent) was full after {mib} \
         MiB, although unused images were removed",
        name.display()
    ))
}

/// Unpacks a layer into the empty folder `into`, and checks the digests of its blob and of its uncompressed tar.
fn unpack_verified(source: &BlobSource<'_>, layer: &Layer, into: &Path, budget: &Budget) -> io::Result<LooseEnds> {
    let mut blob = HashingReader::new(source.open_layer(&layer.name)?);
    let (compression, plain) = compression::decompress(&mut blob)?;
    let mut tar = HashingReader::new(plain);
    let unpacked = layer::unpack_with_loose_ends(&mut tar, into, budget);
    if unpacked.as_ref().is_err_and(is_disk_fault) {
        return unpacked;
    }
    // Both streams are read to their ends even after an error, because a wrong digest describes a damaged blob better
    // than an error in the tar does.
    let drained = io::copy(&mut budget.reader(&mut tar), &mut io::sink());
    let result = unpacked.and_then(|ends| drained.map(|_| ends));
    let tar_digest = tar.into_digest();
    // A blob that has exceeded the budget is not read any further, because its end may be far away.
    budget.check()?;
    io::copy(&mut blob, &mut io::sink())?;
    if let Some(expected) = &layer.blob {
        check_digest(layer, expected, &blob.into_digest())?;
    }
    // After an error, a decoder may have delivered only a part of the tar.
    if result.is_ok() || compression == Compression::None {
        check_digest(layer, &layer.diff_id, &tar_digest)?;
    }
    result.map_err(|error| explain_broken_stream(error, &layer.name))
}

fn check_digest(layer: &Layer, expected: &str, found: &str) -> io::Result<()> {
    if expected == found { Ok(()) } else { Err(digest_mismatch(&layer.name, expected, found).into()) }
}

/// Reports a stream that does not decode as a corrupt blob. For a blob without a digest, that is the only sign of
/// damage.
fn explain_broken_stream(error: io::Error, name: &str) -> io::Error {
    match error.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => {
            BadImage(format!("{name} is corrupt: {error}; copy the image again")).into()
        }
        _ => error,
    }
}

/// Computes the SHA-256 digest of all bytes that are read through it.
struct HashingReader<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> HashingReader<R> {
    fn new(inner: R) -> Self {
        Self { inner, hash: Sha256::new() }
    }

    fn into_digest(self) -> String {
        format!("sha256:{}", to_hex(&self.hash.finalize()))
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use gpun_node::phase::ExitKind;

    use super::*;

    #[test]
    fn an_image_that_does_not_fit_waits_unless_it_is_a_bomb() {
        let rows = [
            (54 << 20, 34 << 20, ExitKind::Shortage),
            (54 << 20, 0, ExitKind::Shortage),
            (1 << 20, 100, ExitKind::Shortage),
            (54 << 20, 100 << 10, ExitKind::LaunchFailed),
        ];
        for (unpacked_bytes, stored_bytes, kind) in rows {
            assert_eq!(lack_of_room(Path::new("x"), unpacked_bytes, stored_bytes).kind, kind, "{stored_bytes}");
        }
    }

    #[test]
    fn an_absent_depot_is_a_shortage() {
        let share = tempfile::tempdir().unwrap();
        let open_depot = || Depot::connect(&share.path().join("absent"));
        for is_sent in [false, true] {
            let image = DepotImage { digest: [1; 32], is_sent };
            let request = Request {
                store: StoreFolder::new(share.path(), "test".to_owned()),
                wanted: Wanted { name: Path::new("ubuntu"), tag: None, digest: None },
                key: depot_key(image, 7),
                image_percent: None,
                image_cache: None,
            };
            let access = DepotAccess { open_depot: &open_depot, image, patience: std::time::Duration::ZERO };
            let error = request.fetch(Origin::Depot(access)).unwrap_err();
            assert_eq!(error.kind, ExitKind::Shortage, "{error}");
            assert!(error.reason.starts_with("cannot fetch the image ubuntu: cannot reach the depot"), "{error}");
        }
    }
}
