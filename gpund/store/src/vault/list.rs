//! The list of a checkpoint's contents, and the way from its chunks back into files.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gpun_core::Digest;
use gpun_depot::attempt::ContentPin;
use gpun_disk::Claim;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::draft::Draft;
use super::tree::{self, Entry, EntryKind};

/// A checkpoint: its files, and the names of the chunks that hold their contents. A chunk of zeros has an empty name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ContentList {
    /// The salt of the chunks' names. All checkpoints of one job share it, and no others.
    pub salt: [u8; 32],
    pub entries: Vec<Entry>,
    /// The names of the chunks that hold small files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<String>,
    /// The size in the vault of each of [`ContentList::chunk_names`], or 0 if it is unknown. Earlier versions neither
    /// write nor read this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored_sizes: Vec<u64>,
}

impl ContentList {
    /// Appends a chunk to the file with the index `entry`, or to the packs.
    pub(crate) fn add_chunk(&mut self, entry: Option<usize>, name: String) {
        match entry.and_then(|index| self.entries.get_mut(index)).map(|entry| &mut entry.kind) {
            Some(
                EntryKind::File { chunks, .. } | EntryKind::Sparse { chunks, .. } | EntryKind::Memory { chunks, .. },
            ) => chunks.push(name),
            _ => self.packs.push(name),
        }
    }

    /// Adds the trees of another list with the same salt.
    pub(super) fn extend(&mut self, other: &Self) {
        for mut entry in other.entries.iter().cloned() {
            if let EntryKind::Packed { pack, .. } = &mut entry.kind {
                *pack += self.packs.len();
            }
            self.entries.push(entry);
        }
        self.packs.extend_from_slice(&other.packs);
    }

    /// Returns the size of all files together, without the holes that the list leaves out.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.kind.content_bytes()).fold(0, u64::saturating_add)
    }

    /// Returns the names of all chunks that are stored.
    pub(crate) fn chunk_names(&self) -> impl Iterator<Item = &str> {
        let names = self.entries.iter().flat_map(Entry::chunk_names).chain(&self.packs);
        names.map(String::as_str).filter(|name| !name.is_empty())
    }

    /// Returns the name of each stored chunk, with the size that it must have in the vault if the list records that.
    pub(crate) fn chunk_sizes(&self) -> HashMap<&str, Option<u64>> {
        let size_at = |index: usize| self.stored_sizes.get(index).copied().filter(|size| *size > 0);
        self.chunk_names().enumerate().map(|(index, name)| (name, size_at(index))).collect()
    }

    /// Returns the pin of the contents that the list only names, or `None` if there are none.
    pub(super) fn pin(&self) -> io::Result<Option<ContentPin>> {
        let mut contents = Vec::new();
        for entry in &self.entries {
            contents.extend(entry.named_content()?);
        }
        Ok(if contents.is_empty() { None } else { Some(ContentPin::of(contents)) })
    }

    /// Returns the files whose contents the list only names. `files` is as for [`ContentList::chunk_targets`].
    pub(crate) fn named_targets<'a>(&self, files: &'a [Option<PathBuf>]) -> io::Result<NamedTargets<'a>> {
        let mut targets = NamedTargets::default();
        for (entry, file) in self.entries.iter().zip(files) {
            if let (Some(content), Some(file)) = (entry.named_content()?, file) {
                targets.contents.push(content);
                targets.paths.push(file.as_path());
            }
        }
        Ok(targets)
    }

    /// Returns the name of each stored chunk once, and where its bytes have to be written. `files` has an element for
    /// each entry: the path of the regular file that was created for it, if any. `drafts` has those paths as its keys.
    pub(super) fn chunk_targets(
        &self,
        files: &[Option<PathBuf>],
        drafts: &HashMap<&Path, Draft>,
    ) -> io::Result<Vec<(&str, Vec<ChunkTarget>)>> {
        let mut placed = Vec::new();
        for (entry, file) in self.entries.iter().zip(files) {
            let Some(file) = file else { continue };
            let draft = drafts.get(file.as_path());
            let file = Arc::new(Mutex::new(file.clone()));
            if let EntryKind::Packed { pack, at, size } = entry.kind {
                let name = self.packs.get(pack).ok_or_else(list_damaged)?;
                let part = ChunkPart::Packed(at..at.saturating_add(size));
                placed.push((name.as_str(), ChunkTarget { file: Arc::clone(&file), offset: 0, part, draft: None }));
            }
            for (name, (offset, length)) in entry.chunk_names().iter().zip(entry.kind.chunk_places()) {
                let part = ChunkPart::Whole { length };
                placed.push((
                    name.as_str(),
                    ChunkTarget { file: Arc::clone(&file), offset, part, draft: draft.cloned() },
                ));
            }
        }
        Ok(group_by_chunk(placed))
    }
}

/// Gathers the targets of each chunk, in the order in which the chunks first occur. Chunks of zeros are left out.
fn group_by_chunk(placed: Vec<(&str, ChunkTarget)>) -> Vec<(&str, Vec<ChunkTarget>)> {
    let mut chunks: Vec<(&str, Vec<ChunkTarget>)> = Vec::new();
    let mut positions = HashMap::new();
    for (name, target) in placed {
        if name.is_empty() {
            continue;
        }
        let position = *positions.entry(name).or_insert(chunks.len());
        if position == chunks.len() {
            chunks.push((name, Vec::new()));
        }
        chunks[position].1.push(target);
    }
    chunks
}

fn list_damaged() -> io::Error {
    io::Error::other("its list is damaged")
}

/// The created files whose contents a checkpoint only names. Another machine has chosen those names.
#[derive(Default)]
pub struct NamedTargets<'a> {
    /// The name and size of the contents of each of `paths`.
    pub contents: Vec<(Digest, u64)>,
    pub paths: Vec<&'a Path>,
}

/// A part of a file that is filled from a chunk.
pub(super) struct ChunkTarget {
    /// Writers of one file take turns. They would have to in the kernel too, where they spin while they wait.
    file: Arc<Mutex<PathBuf>>,
    offset: u64,
    part: ChunkPart,
    draft: Option<Draft>,
}

/// The bytes of a chunk that belong to a file.
enum ChunkPart {
    Whole { length: usize },
    Packed(Range<usize>),
}

impl ChunkTarget {
    pub(super) fn is_drafted(&self) -> bool {
        self.draft.as_ref().is_some_and(|draft| draft.has_data_at(self.offset))
    }

    /// Returns what the file's draft has in this part, unverified.
    pub(super) fn read_draft(&self) -> Option<Vec<u8>> {
        let ChunkPart::Whole { length } = self.part else { return None };
        self.draft.as_ref()?.read(self.offset, length)
    }

    /// Returns whether the draft has become the file itself.
    pub(super) fn is_in_draft(&self) -> bool {
        self.draft.as_ref().is_some_and(|draft| draft.0 == *self.file.lock())
    }

    pub(super) fn write(&self, chunk: &[u8], claim: Option<&Claim>) -> io::Result<()> {
        let bytes = match &self.part {
            ChunkPart::Whole { length } => (chunk.len() == *length).then_some(chunk),
            ChunkPart::Packed(range) => chunk.get(range.clone()),
        };
        let bytes = bytes.ok_or_else(list_damaged)?;
        claim.map_or(Ok(()), |claim| claim.take(bytes.len() as u64))?;
        let path = self.file.lock();
        tree::open_created(&path)?.write_all_at(bytes, self.offset)
    }
}
