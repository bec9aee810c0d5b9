//! The stored form of a catalog. Fields are added, never changed or reused.
//!
//! A manifest lists *segments*, the oldest first. Each has the entries that have changed since the one before. A new
//! segment takes in those that are not much larger, so there are few, and an entry is written again only a few times.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use gpun_core::{Digest, TimeMs, depot::ManifestName};
use gpun_depot::direct::PART_BYTES;
use prost::Message;

use super::{
    INLINE_BYTES_MAX,
    packs::Packs,
    tree::{Entry, Extent, Key, PackId, Tree},
};

#[derive(Message)]
struct ManifestRecord {
    #[prost(message, repeated, tag = "1")]
    segments: Vec<SegmentRecord>,
}

#[derive(Message)]
struct SegmentRecord {
    /// They hold a series of [`EntryRecord`]s, each after its length.
    #[prost(message, repeated, tag = "1")]
    extents: Vec<ExtentRecord>,
    #[prost(bytes = "vec", tag = "2")]
    hash: Vec<u8>,
}

#[derive(Message)]
struct EntryRecord {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bool, tag = "2")]
    is_removed: bool,
    #[prost(bool, tag = "3")]
    is_folder: bool,
    #[prost(bool, tag = "4")]
    is_linked: bool,
    #[prost(fixed64, tag = "5")]
    modified_ns: u64,
    #[prost(message, repeated, tag = "6")]
    extents: Vec<ExtentRecord>,
}

/// It is a hole if it has neither a pack nor bytes.
#[derive(Message)]
struct ExtentRecord {
    #[prost(uint64, tag = "1")]
    length: u64,
    #[prost(bytes = "vec", tag = "2")]
    inline: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pack: Vec<u8>,
    #[prost(uint32, tag = "4")]
    pack_size: u32,
    #[prost(uint32, tag = "5")]
    offset: u32,
}

fn damaged() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "it is damaged")
}

impl ExtentRecord {
    /// A pack must have been sent, or its size may still grow.
    fn of(extent: &Extent) -> Self {
        let record = Self { length: extent.length(), ..Self::default() };
        match extent {
            Extent::Hole(_) => record,
            Extent::Inline(bytes) => Self { inline: bytes.to_vec(), ..record },
            Extent::Packed { pack, offset, .. } => {
                Self { pack: pack.id.to_be_bytes().into(), pack_size: pack.size(), offset: *offset, ..record }
            }
        }
    }

    fn into_extent(self, packs: &Packs) -> Extent {
        match self.pack.try_into().map(PackId::from_be_bytes) {
            Ok(id) => Extent::Packed {
                pack: packs.named(id, self.pack_size),
                offset: self.offset,
                length: self.length as u32,
            },
            Err(_) if self.inline.is_empty() => Extent::Hole(self.length),
            Err(_) => Extent::Inline(self.inline.into()),
        }
    }
}

impl EntryRecord {
    fn of(key: &str, entry: Option<&Entry>) -> Self {
        let record = Self { key: key.to_owned(), ..Self::default() };
        let Some(entry) = entry else { return Self { is_removed: true, ..record } };
        Self {
            is_folder: entry.extents.is_none(),
            is_linked: entry.is_linked,
            modified_ns: entry.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos() as u64,
            extents: entry.extents().iter().map(ExtentRecord::of).collect(),
            ..record
        }
    }

    fn into_entry(self, packs: &Packs) -> Option<Entry> {
        let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.modified_ns);
        let extents =
            (!self.is_folder).then(|| self.extents.into_iter().map(|extent| extent.into_extent(packs)).collect());
        (!self.is_removed).then_some(Entry { modified, extents, is_linked: self.is_linked })
    }
}

pub(super) struct Segment {
    keys: Vec<Key>,
    pub extents: Vec<Extent>,
    hash: blake3::Hash,
}

/// The entries of the next segment. `None` marks a removal.
pub(super) struct NextSegment {
    /// How many segments stay before it.
    pub position: usize,
    entries: Vec<(Key, Option<Entry>)>,
}

impl NextSegment {
    /// Collects the entries with these keys, and with those of the segments that it replaces.
    pub(super) fn plan(segments: &[Segment], changed: &BTreeSet<Key>, tree: &Tree) -> Self {
        let mut keys = changed.clone();
        let mut position = segments.len();
        while let Some(last) = segments[..position].last().filter(|last| last.keys.len() <= 2 * keys.len()) {
            keys.extend(last.keys.iter().cloned());
            position -= 1;
        }
        let entries = keys.into_iter().map(|key| (key.clone(), tree.entries.get(&key).cloned()));
        Self { position, entries: entries.filter(|(_, entry)| entry.is_some() || position > 0).collect() }
    }

    pub(super) fn store(self, packs: &Packs) -> io::Result<Segment> {
        packs.send_shared()?;
        let mut bytes = Vec::new();
        for (key, entry) in &self.entries {
            EntryRecord::of(key, entry.as_ref()).encode_length_delimited(&mut bytes)?;
        }
        let hash = blake3::hash(&bytes);
        let extents = match bytes.len() {
            0 => Vec::new(),
            1..=INLINE_BYTES_MAX => vec![Extent::Inline(bytes.into())],
            _ => {
                let parts = bytes.chunks(PART_BYTES as usize);
                parts.map(|part| packs.store_alone(Bytes::copy_from_slice(part))).collect::<io::Result<_>>()?
            }
        };
        Ok(Segment { keys: self.entries.into_iter().map(|(key, _)| key).collect(), extents, hash })
    }
}

pub(super) fn encode<'a>(segments: impl Iterator<Item = &'a Segment>) -> Vec<u8> {
    let record = |segment: &Segment| SegmentRecord {
        extents: segment.extents.iter().map(ExtentRecord::of).collect(),
        hash: segment.hash.as_bytes().to_vec(),
    };
    ManifestRecord { segments: segments.map(record).collect() }.encode_to_vec()
}

/// Reads a catalog. Fails with `NotFound` or `InvalidData` if the store does not have all of it.
pub(super) fn load(packs: &Packs, name: ManifestName) -> io::Result<(Tree, Vec<Segment>)> {
    let bytes = packs.store.objects.get(&key_of(packs, name))?;
    if blake3::hash(&bytes) != name.hash.0 {
        return Err(damaged());
    }
    let mut tree = Tree::default();
    let mut segments = Vec::new();
    for record in ManifestRecord::decode(bytes)?.segments {
        let extents: Vec<Extent> = record.extents.into_iter().map(|extent| extent.into_extent(packs)).collect();
        let bytes = packs.read_whole(&extents)?;
        let hash = blake3::hash(&bytes);
        if hash != *record.hash {
            return Err(damaged());
        }
        let mut keys = Vec::new();
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let record = EntryRecord::decode_length_delimited(&mut rest)?;
            let key: Key = record.key.as_str().into();
            match record.into_entry(packs) {
                Some(entry) => tree.entries.insert(key.clone(), entry),
                None => tree.entries.remove(&key),
            };
            keys.push(key);
        }
        segments.push(Segment { keys, extents, hash });
    }
    Ok((tree, segments))
}

pub(super) fn key_of(packs: &Packs, name: ManifestName) -> String {
    format!("{}/manifests/{}-{}-{}-{}", packs.prefix, name.term, name.number, name.epoch.0, name.hash)
}

/// Parses the last part of a manifest's key.
pub(super) fn parse_name(text: &str) -> Option<ManifestName> {
    let [term, number, epoch, hash] = text.split('-').collect::<Vec<_>>().try_into().ok()?;
    Some(ManifestName::new(
        term.parse().ok()?,
        number.parse().ok()?,
        TimeMs(epoch.parse().ok()?),
        Digest::from_hex(hash)?,
    ))
}
