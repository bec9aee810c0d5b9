//! Reads and writes single files of a catalog.

use std::{
    io::{self, ErrorKind, Read, Seek, SeekFrom, Write},
    path::Path,
    sync::Arc,
    time::SystemTime,
};

use bytes::{Buf, Bytes};
use gpun_depot::{direct::PART_BYTES, error::DepotError};
use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotGrant, DepotLink};

use super::{
    FILES_MAX, INLINE_BYTES_MAX,
    commit::Catalog,
    objects::LINK_LIFETIME,
    split,
    tree::{Entry, Extent, size_of},
};
use crate::{
    files::{FileReader, FileWriter, if_found},
    traffic::WITH_STORE,
};

pub(super) struct Reader {
    catalog: Arc<Catalog>,
    extents: Arc<[Extent]>,
    /// Where each extent ends.
    ends: Vec<u64>,
    position: u64,
    /// The bytes from `position` on, as far as they have been fetched.
    fetched: Bytes,
}

impl Reader {
    pub(super) fn new(catalog: Arc<Catalog>, extents: Arc<[Extent]>) -> Self {
        let mut end = 0;
        let ends = extents.iter().map(|extent| {
            end += extent.length();
            end
        });
        Self { catalog, ends: ends.collect(), extents, position: 0, fetched: Bytes::new() }
    }

    /// Returns the extent at the present position, and that position in it.
    fn current(&self) -> Option<(&Extent, u64)> {
        let index = self.ends.partition_point(|end| *end <= self.position);
        let extent = self.extents.get(index)?;
        Some((extent, extent.length() - (self.ends[index] - self.position)))
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.prefetch()?;
        let count = buffer.len().min(self.fetched.len());
        self.fetched.copy_to_slice(&mut buffer[..count]);
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.size()?.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
        };
        let position = position.ok_or(ErrorKind::InvalidInput)?;
        let skipped = position.checked_sub(self.position).unwrap_or(u64::MAX);
        self.fetched.advance(skipped.min(self.fetched.len() as u64) as usize);
        self.position = position;
        Ok(position)
    }
}

impl FileReader for Reader {
    fn size(&self) -> io::Result<u64> {
        Ok(self.ends.last().copied().unwrap_or(0))
    }

    fn prefetch(&mut self) -> io::Result<()> {
        if self.fetched.is_empty()
            && let Some((extent, position)) = self.current()
        {
            self.fetched = self.catalog.packs.read(extent, position)?;
        }
        Ok(())
    }

    fn link(&self) -> io::Result<Option<DepotLink>> {
        // A link opens the whole object, so that must hold nothing else.
        let Some((Extent::Packed { pack, length, .. }, offset)) = self.current() else { return Ok(None) };
        if pack.unsent.lock().is_some() || *length != pack.size() {
            return Ok(None);
        }
        let packs = &self.catalog.packs;
        let link = packs.store.objects.link_to_get(&packs.key_of(pack.id), pack.size().into())?;
        Ok(link.map(|link| DepotLink { offset, ..link }).inspect(|link| WITH_STORE.count_sent(link.size)))
    }
}

pub(super) struct Writer {
    catalog: Arc<Catalog>,
    /// The file to which it appends. `None` for a new one.
    key: Option<String>,
    stored: Vec<Extent>,
    /// The bytes behind `stored`.
    tail: Vec<u8>,
}

impl Writer {
    pub(super) fn new(catalog: Arc<Catalog>, key: Option<String>, mut stored: Vec<Extent>) -> Self {
        let tail = match stored.pop_if(|last| matches!(last, Extent::Inline(_))) {
            Some(Extent::Inline(bytes)) => bytes.to_vec(),
            _ => Vec::new(),
        };
        Self { catalog, key, stored, tail }
    }

    fn store_tail(&mut self) -> io::Result<()> {
        if !self.tail.is_empty() {
            self.stored.push(self.catalog.packs.store(&self.tail)?);
            self.tail.clear();
        }
        Ok(())
    }

    /// Returns the file so far. A short end stays in the catalog, so that many small writes make few extents.
    pub(super) fn extents(&mut self) -> io::Result<Vec<Extent>> {
        if self.tail.len() > INLINE_BYTES_MAX {
            self.store_tail()?;
        }
        let inline = (!self.tail.is_empty()).then(|| Extent::Inline(Bytes::copy_from_slice(&self.tail)));
        Ok(self.stored.iter().cloned().chain(inline).collect())
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.tail.len() as u64 == PART_BYTES {
            self.store_tail()?;
            self.flush()?;
        }
        let count = bytes.len().min(PART_BYTES as usize - self.tail.len());
        self.tail.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(key) = self.key.clone() else { return Ok(()) };
        let entry = Entry::file(self.extents()?, SystemTime::now());
        let mut tree = self.catalog.tree.lock();
        // A file that has been removed meanwhile stays so.
        if tree.entries.contains_key(key.as_str()) {
            tree.set(&key, Some(entry));
        }
        Ok(())
    }
}

impl FileWriter for Writer {
    fn keep(mut self: Box<Self>, at: &Path) -> io::Result<()> {
        self.store_tail()?;
        keep(&self.catalog, at, std::mem::take(&mut self.stored))?;
        if let Some(former) = self.key.take() {
            self.catalog.tree.lock().remove(&former, SystemTime::now());
        }
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // A later try continues behind what has been stored.
        self.flush().log_err();
    }
}

fn keep(catalog: &Catalog, at: &Path, extents: Vec<Extent>) -> io::Result<()> {
    let (_, key) = split(at).filter(|(owner, _)| *owner == catalog.owner).ok_or(ErrorKind::CrossesDevices)?;
    if catalog.tree.lock().entries.len() >= FILES_MAX {
        let why =
            format!("a user may have at most {FILES_MAX} files in the depot; `gpun workspace free` removes spare ones");
        return Err(DepotError::NoRoom(why).into());
    }
    catalog.insert(key, extents);
    Ok(())
}

/// A file whose parts a node writes into the store by itself.
pub(crate) struct GrantedFile {
    pub(super) catalog: Arc<Catalog>,
    pub(super) parts: Vec<Extent>,
}

impl GrantedFile {
    /// Names a new object for the next part, and presigns the one request that writes it.
    pub(crate) fn grant(&mut self, part: &DepotGrant) -> Result<Option<DepotLink>, DepotError> {
        let follows_whole_parts =
            part.offset == self.parts.len() as u64 * PART_BYTES && part.offset == size_of(&self.parts);
        if !follows_whole_parts || !(1..=PART_BYTES).contains(&part.size) || part.md5.len() != 16 {
            return Err(DepotError::Invalid("the depot cannot grant such a part".to_owned()));
        }
        let packs = &self.catalog.packs;
        let pack = packs.new_pack(part.size as u32);
        self.catalog.note_use();
        self.parts.push(pack.whole());
        WITH_STORE.count_received(part.size);
        Ok(packs.store.objects.link_to_put(&packs.key_of(pack.id), part.size, &part.md5, LINK_LIFETIME)?)
    }

    /// Drops the parts behind `size`, and checks that the store has the others.
    pub(crate) fn confirm(mut self, size: u64) -> Result<Self, DepotError> {
        self.parts.truncate(size.div_ceil(PART_BYTES) as usize);
        let packs = &self.catalog.packs;
        let mut stored = 0;
        for pack in self.parts.iter().filter_map(Extent::pack) {
            let found = if_found(packs.store.objects.size(&packs.key_of(pack.id)))?;
            stored += found.filter(|found| *found == u64::from(pack.size())).unwrap_or(0);
        }
        if stored == size && size == size_of(&self.parts) {
            return Ok(self);
        }
        Err(DepotError::Unavailable("the depot's store lacks a part that the node has written".to_owned()))
    }

    pub(crate) fn into_reader(self) -> impl Read {
        Reader::new(self.catalog, self.parts.into())
    }

    pub(crate) fn keep(self, at: &Path) -> io::Result<()> {
        keep(&self.catalog, at, self.parts)
    }
}
