//! The files of one catalog, in memory. Nothing here reaches the store.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    ops::{Bound, Range},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::SystemTime,
};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{files::Metadata, jobs::is_stream, quota::BLOCK_BYTES};

/// The epoch in which a pack was written is the upper half, and a random number the lower.
pub(super) type PackId = u128;

/// An object with the bytes of files. It is not collected while anything has a reference to it.
#[derive(Debug)]
pub(super) struct Pack {
    pub id: PackId,
    size: AtomicU32,
    /// Its bytes, until the store has them.
    pub unsent: Mutex<Option<Vec<u8>>>,
    /// The store has lost it. Its files then count as missing, but stay listed in case that it comes back.
    pub is_lost: AtomicBool,
}

impl Pack {
    pub(super) fn new(id: PackId, size: u32) -> Self {
        Self { id, size: size.into(), unsent: Mutex::default(), is_lost: false.into() }
    }

    pub(super) fn size(&self) -> u32 {
        self.size.load(Ordering::SeqCst)
    }

    /// Adds bytes to a pack that has not been sent, and returns their place.
    pub(super) fn add(self: &Arc<Self>, bytes: &[u8]) -> Extent {
        self.unsent.lock().get_or_insert_default().extend_from_slice(bytes);
        let length = bytes.len() as u32;
        Extent::Packed { pack: self.clone(), offset: self.size.fetch_add(length, Ordering::SeqCst), length }
    }

    pub(super) fn whole(self: &Arc<Self>) -> Extent {
        Extent::Packed { pack: self.clone(), offset: 0, length: self.size() }
    }
}

/// A piece of a file.
#[derive(Debug, Clone)]
pub(super) enum Extent {
    Hole(u64),
    /// Bytes that are in the catalog itself.
    Inline(Bytes),
    Packed {
        pack: Arc<Pack>,
        offset: u32,
        length: u32,
    },
}

impl Extent {
    pub(super) fn length(&self) -> u64 {
        match self {
            Self::Hole(length) => *length,
            Self::Inline(bytes) => bytes.len() as u64,
            Self::Packed { length, .. } => (*length).into(),
        }
    }

    pub(super) fn pack(&self) -> Option<&Arc<Pack>> {
        if let Self::Packed { pack, .. } = self { Some(pack) } else { None }
    }

    fn part(&self, range: Range<u64>) -> Self {
        let length = range.end - range.start;
        match self {
            Self::Hole(_) => Self::Hole(length),
            Self::Inline(bytes) => Self::Inline(bytes.slice(range.start as usize..range.end as usize)),
            Self::Packed { pack, offset, .. } => {
                Self::Packed { pack: pack.clone(), offset: offset + range.start as u32, length: length as u32 }
            }
        }
    }
}

pub(super) fn size_of(extents: &[Extent]) -> u64 {
    extents.iter().map(Extent::length).sum()
}

/// Returns a range of a file. What lies behind its end is a hole.
pub(super) fn cut(extents: &[Extent], range: Range<u64>) -> Vec<Extent> {
    let mut parts = Vec::new();
    let mut start = 0;
    for extent in extents {
        let end = start + extent.length();
        if range.start.max(start) < range.end.min(end) {
            parts.push(extent.part(range.start.max(start) - start..range.end.min(end) - start));
        }
        start = end;
    }
    parts.extend((range.end > start.max(range.start)).then(|| Extent::Hole(range.end - start.max(range.start))));
    parts
}

#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub modified: SystemTime,
    /// `None` for a folder.
    pub extents: Option<Arc<[Extent]>>,
    pub is_linked: bool,
}

impl Entry {
    pub(super) fn file(extents: Vec<Extent>, modified: SystemTime) -> Self {
        Self { modified, extents: Some(extents.into()), is_linked: false }
    }

    pub(super) fn folder(modified: SystemTime) -> Self {
        Self { modified, extents: None, is_linked: false }
    }

    pub(super) fn extents(&self) -> &[Extent] {
        self.extents.as_deref().unwrap_or_default()
    }

    pub(super) fn is_lost(&self) -> bool {
        self.extents().iter().filter_map(Extent::pack).any(|pack| pack.is_lost.load(Ordering::SeqCst))
    }

    pub(super) fn metadata(&self) -> Metadata {
        let (size, is_folder) = (size_of(self.extents()), self.extents.is_none());
        Metadata { size, modified: self.modified, is_folder, is_linked: self.is_linked }
    }
}

/// A path below the owner's folder, which has the empty one.
pub(super) type Key = Arc<str>;

/// What has happened to a tree since its last commit.
#[derive(Default)]
pub(super) struct Changes {
    pub keys: BTreeSet<Key>,
    /// The packs that the last commit may still need.
    pub released: HashMap<PackId, Arc<Pack>>,
}

impl Changes {
    pub(super) fn release<'a>(&mut self, extents: impl IntoIterator<Item = &'a Extent>) {
        self.released.extend(extents.into_iter().filter_map(Extent::pack).map(|pack| (pack.id, pack.clone())));
    }
}

#[derive(Default)]
pub(super) struct Tree {
    pub entries: BTreeMap<Key, Entry>,
    pub changes: Changes,
}

fn parent_of(key: &str) -> Option<&str> {
    (!key.is_empty()).then(|| key.rsplit_once('/').map_or("", |(parent, _)| parent))
}

/// Returns the beginning of the keys below a folder.
fn prefix_of(folder: &str) -> String {
    if folder.is_empty() { String::new() } else { format!("{folder}/") }
}

impl Tree {
    /// Replaces or removes one entry, and returns the former.
    pub(super) fn set(&mut self, key: &str, entry: Option<Entry>) -> Option<Entry> {
        let key: Key = self.entries.get_key_value(key).map_or_else(|| key.into(), |(known, _)| known.clone());
        let former = match entry {
            Some(entry) => self.entries.insert(key.clone(), entry),
            None => self.entries.remove(&key),
        };
        self.changes.keys.insert(key);
        self.changes.release(former.iter().flat_map(Entry::extents));
        former
    }

    /// Works like [`Tree::set`], and also makes the entry's folders.
    pub(super) fn insert(&mut self, key: &str, entry: Entry, now: SystemTime) -> Option<Entry> {
        match parent_of(key) {
            Some(parent) if self.entries.contains_key(parent) => self.set(parent, Some(Entry::folder(now))),
            Some(parent) => self.insert(parent, Entry::folder(now), now),
            None => None,
        };
        self.set(key, Some(entry))
    }

    pub(super) fn remove(&mut self, key: &str, now: SystemTime) {
        let removed: Vec<Key> = self.below(key).map(|(key, _)| key.clone()).collect();
        if let Some(parent) = parent_of(key).filter(|_| !removed.is_empty()) {
            self.set(parent, Some(Entry::folder(now)));
        }
        for key in removed {
            self.set(&key, None);
        }
    }

    /// Returns an entry and all below it.
    pub(super) fn below<'a>(&'a self, top: &str) -> impl Iterator<Item = (&'a Key, &'a Entry)> + use<'a> {
        let prefix = prefix_of(top);
        let inside = self.entries.range::<str, _>((Bound::Excluded(prefix.as_str()), Bound::Unbounded));
        self.entries.get_key_value(top).into_iter().chain(inside.take_while(move |(key, _)| key.starts_with(&prefix)))
    }

    /// Returns the packs of an entry and all below it.
    pub(super) fn packs_below(&self, top: &str) -> HashMap<PackId, Arc<Pack>> {
        let extents = self.below(top).flat_map(|(_, entry)| entry.extents());
        extents.filter_map(Extent::pack).map(|pack| (pack.id, pack.clone())).collect()
    }

    /// Returns the names in a folder, without visiting what its folders hold.
    pub(super) fn names_in(&self, folder: &str) -> Vec<&str> {
        let prefix = prefix_of(folder);
        let mut names = Vec::new();
        let mut rest = self.entries.range::<str, _>((Bound::Excluded(prefix.as_str()), Bound::Unbounded));
        while let Some(inside) = rest.next().and_then(|(key, _)| key.strip_prefix(&prefix)) {
            match inside.split_once('/') {
                None => names.push(inside),
                Some((name, _)) => {
                    // `0` is the character after `/`.
                    let behind = format!("{prefix}{name}0");
                    rest = self.entries.range::<str, _>((Bound::Included(behind.as_str()), Bound::Unbounded));
                }
            }
        }
        names
    }

    /// See [`crate::files::Files::bytes_below`].
    pub(super) fn bytes_below(&self, top: &str) -> u64 {
        let mut linked = HashSet::new();
        let mut sum = 0;
        for (key, entry) in self.below(top).filter(|(_, entry)| entry.extents.is_some()) {
            if let (true, Some(Extent::Packed { pack, offset, .. })) = (entry.is_linked, entry.extents().first())
                && !linked.insert((pack.id, *offset))
            {
                continue;
            }
            let stored = entry.extents().iter().filter(|extent| !matches!(extent, Extent::Hole(_)));
            let bytes: u64 = stored.map(Extent::length).sum();
            sum += if is_stream(key.as_ref().as_ref()) { bytes } else { bytes.max(BLOCK_BYTES) };
        }
        sum
    }

    /// Returns the files that use a pack of which less than half is still needed, and those packs.
    pub(super) fn files_in_sparse_packs(&self) -> (Vec<(Key, Entry)>, HashSet<PackId>) {
        let mut below_half: HashMap<PackId, i64> = HashMap::new();
        let mut linked = HashSet::new();
        for entry in self.entries.values() {
            for extent in entry.extents() {
                if let Extent::Packed { pack, offset, length } = extent
                    && pack.unsent.lock().is_none()
                    && (!entry.is_linked || linked.insert((pack.id, *offset)))
                {
                    *below_half.entry(pack.id).or_insert((pack.size() / 2).into()) -= i64::from(*length);
                }
            }
        }
        let sparse: HashSet<PackId> =
            below_half.into_iter().filter(|(_, bytes)| *bytes > 0).map(|(id, _)| id).collect();
        let uses_one =
            |entry: &Entry| entry.extents().iter().filter_map(Extent::pack).any(|pack| sparse.contains(&pack.id));
        let files = self.entries.iter().filter(|(_, entry)| uses_one(entry) && !entry.is_lost());
        (files.map(|(key, entry)| (key.clone(), entry.clone())).collect(), sparse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_holds_nothing_of_one_whose_name_begins_alike() {
        let mut tree = Tree::default();
        let now = SystemTime::UNIX_EPOCH;
        for key in ["jobs/1/note", "jobs/1/files/a", "jobs/1-2/note", "jobs/1.x", "jobs/10/note", "jobs0"] {
            tree.insert(key, Entry::file(Vec::new(), now), now);
        }
        assert_eq!(tree.names_in(""), ["jobs", "jobs0"]);
        assert_eq!(tree.names_in("jobs"), ["1", "1-2", "1.x", "10"]);
        assert_eq!(tree.bytes_below("jobs/1"), 2 * BLOCK_BYTES);
        tree.remove("jobs/1", now);
        assert_eq!(tree.names_in("jobs"), ["1-2", "1.x", "10"]);
        assert_eq!(tree.bytes_below(""), 4 * BLOCK_BYTES);
    }
}
