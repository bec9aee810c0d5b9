//! Writes the bytes of one catalog's files into packs, and reads them back.

use std::{
    collections::{HashMap, VecDeque},
    io::{self, ErrorKind},
    sync::{Arc, Weak, atomic::Ordering},
};

use bytes::Bytes;
use gpun_core::depot::CatalogOwner;
use gpun_depot::direct::{OWN_OBJECT_BYTES_MIN, PART_BYTES};
use parking_lot::Mutex;

use super::{
    Store,
    tree::{Extent, Pack, PackId},
};
use crate::files::if_found;

/// Small files are read in blocks of their pack, because their neighbours are usually read next.
const BLOCK_BYTES: u64 = OWN_OBJECT_BYTES_MIN;

/// The most blocks that are kept, for all catalogs.
const CACHED_BLOCKS_MAX: usize = 64;

/// The blocks that were read last, each with its pack and its offset.
#[derive(Default)]
pub(super) struct BlockCache(Mutex<VecDeque<((PackId, u64), Bytes)>>);

impl BlockCache {
    fn get_or_read(&self, place: (PackId, u64), read: impl FnOnce() -> io::Result<Bytes>) -> io::Result<Bytes> {
        if let Some((_, block)) = self.0.lock().iter().find(|(cached, _)| *cached == place) {
            return Ok(block.clone());
        }
        let block = read()?;
        let mut blocks = self.0.lock();
        blocks.push_front((place, block.clone()));
        blocks.truncate(CACHED_BLOCKS_MAX);
        Ok(block)
    }
}

/// The pack that takes small files.
struct SharedPack {
    pack: Arc<Pack>,
    /// A request to store it has been made. That may still succeed, so the pack must not change any more.
    is_sealed: bool,
}

pub(super) struct Packs {
    pub store: Arc<Store>,
    /// The beginning of the keys of the catalog's objects.
    pub prefix: String,
    known: Mutex<HashMap<PackId, Weak<Pack>>>,
    shared: Mutex<Option<SharedPack>>,
    /// The packs that were found to be lost. They may have come back, or be needed no longer.
    once_lost: Mutex<HashMap<PackId, Weak<Pack>>>,
}

impl Packs {
    pub(super) fn new(store: Arc<Store>, owner: CatalogOwner) -> Self {
        let prefix = match owner {
            CatalogOwner::User(uid) => format!("users/{uid}"),
            _ => "images".to_owned(),
        };
        Self { store, prefix, known: Mutex::default(), shared: Mutex::default(), once_lost: Mutex::default() }
    }

    pub(super) fn key_of(&self, id: PackId) -> String {
        format!("{}/packs/{id:032x}", self.prefix)
    }

    /// Returns the one value for a pack.
    pub(super) fn named(&self, id: PackId, size: u32) -> Arc<Pack> {
        let mut known = self.known.lock();
        known.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let pack = Arc::new(Pack::new(id, size));
            known.insert(id, Arc::downgrade(&pack));
            pack
        })
    }

    /// Returns a pack with a name that has never been used.
    pub(super) fn new_pack(&self, size: u32) -> Arc<Pack> {
        self.named(PackId::from(self.store.claim.epoch.0) << 64 | PackId::from(rand::random::<u64>()), size)
    }

    /// Returns the packs that anything refers to. No other is ever referred to again.
    pub(super) fn in_use(&self) -> HashMap<PackId, Arc<Pack>> {
        let mut known = self.known.lock();
        known.retain(|_, pack| pack.strong_count() > 0);
        known.iter().filter_map(|(id, pack)| Some((*id, pack.upgrade()?))).collect()
    }

    /// Returns the size of each pack that the store has.
    pub(super) fn list(&self) -> io::Result<HashMap<PackId, u64>> {
        let mut sizes = HashMap::new();
        for object in self.store.objects.list(&format!("{}/packs", self.prefix))? {
            if let Ok(id) = PackId::from_str_radix(object.location.filename().unwrap_or_default(), 16) {
                sizes.insert(id, object.size);
            }
        }
        Ok(sizes)
    }

    /// Returns the packs that are in use, and are known to be lost.
    pub(super) fn lost(&self) -> Vec<Arc<Pack>> {
        let mut once_lost = self.once_lost.lock();
        once_lost.retain(|_, pack| pack.upgrade().is_some_and(|pack| pack.is_lost.load(Ordering::SeqCst)));
        once_lost.values().filter_map(Weak::upgrade).collect()
    }

    /// Stores at most [`PART_BYTES`] as a pack of their own.
    pub(super) fn store_alone(&self, bytes: Bytes) -> io::Result<Extent> {
        let pack = self.new_pack(bytes.len() as u32);
        self.store.put(&self.key_of(pack.id), bytes)?;
        Ok(pack.whole())
    }

    /// Stores at most [`PART_BYTES`]. Few bytes reach the store only with [`Packs::send_shared`].
    pub(super) fn store(&self, bytes: &[u8]) -> io::Result<Extent> {
        if bytes.len() as u64 >= OWN_OBJECT_BYTES_MIN {
            return self.store_alone(Bytes::copy_from_slice(bytes));
        }
        let mut shared = self.shared.lock();
        let is_full = |pack: &Pack| u64::from(pack.size()) + bytes.len() as u64 > PART_BYTES;
        if shared.as_ref().is_some_and(|shared| shared.is_sealed || is_full(&shared.pack)) {
            self.send(&mut shared)?;
        }
        Ok(shared.get_or_insert_with(|| SharedPack { pack: self.new_pack(0), is_sealed: false }).pack.add(bytes))
    }

    /// Returns once the store has all bytes that were given to [`Packs::store`].
    pub(super) fn send_shared(&self) -> io::Result<()> {
        self.send(&mut self.shared.lock())
    }

    fn send(&self, slot: &mut Option<SharedPack>) -> io::Result<()> {
        let Some(shared) = slot else { return Ok(()) };
        shared.is_sealed = true;
        let bytes = shared.pack.unsent.lock().clone().unwrap_or_default();
        self.store.put(&self.key_of(shared.pack.id), bytes.into())?;
        *shared.pack.unsent.lock() = None;
        *slot = None;
        Ok(())
    }

    /// Returns at least one byte of an extent, from a position in it.
    pub(super) fn read(&self, extent: &Extent, position: u64) -> io::Result<Bytes> {
        let (pack, start, end) = match extent {
            Extent::Hole(length) => return Ok(vec![0; (length - position).min(BLOCK_BYTES) as usize].into()),
            Extent::Inline(bytes) => return Ok(bytes.slice(position as usize..)),
            Extent::Packed { pack, offset, length } => {
                (pack, u64::from(*offset) + position, u64::from(offset + length))
            }
        };
        if let Some(unsent) = &*pack.unsent.lock() {
            return Ok(Bytes::copy_from_slice(&unsent[start as usize..end as usize]));
        }
        if extent.length() >= OWN_OBJECT_BYTES_MIN {
            return self.read_range(pack, start, end);
        }
        let block_start = start - start % BLOCK_BYTES;
        let block_end = (block_start + BLOCK_BYTES).min(pack.size().into());
        let block =
            self.store.blocks.get_or_read((pack.id, block_start), || self.read_range(pack, block_start, block_end))?;
        Ok(block.slice((start - block_start) as usize..(end.min(block_end) - block_start) as usize))
    }

    /// Marks a pack of a kept file as lost, if the store no longer has it.
    pub(super) fn check(&self, pack: &Arc<Pack>) -> io::Result<()> {
        if pack.unsent.lock().is_some() || pack.size() == 0 || pack.is_lost.load(Ordering::SeqCst) {
            return Ok(());
        }
        if_found(self.read_range(pack, 0, 1)).map(drop)
    }

    fn read_range(&self, pack: &Arc<Pack>, start: u64, end: u64) -> io::Result<Bytes> {
        let key = self.key_of(pack.id);
        match self.store.objects.get_range(&key, start..end) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // A missing bucket and a share that is not mounted give the same answer.
                self.store.check_mark()?;
                self.store.check_open()?;
                if !pack.is_lost.swap(true, Ordering::SeqCst) {
                    tracing::error!(object = self.store.objects.place_of(&key), "the depot's store has lost an object");
                    self.once_lost.lock().insert(pack.id, Arc::downgrade(pack));
                }
                Err(io::Error::new(ErrorKind::NotFound, "the depot's store has lost the file"))
            }
            read => read,
        }
    }

    pub(super) fn read_whole(&self, extents: &[Extent]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for extent in extents {
            let start = bytes.len();
            while ((bytes.len() - start) as u64) < extent.length() {
                bytes.extend_from_slice(&self.read(extent, (bytes.len() - start) as u64)?);
            }
        }
        Ok(bytes)
    }
}
