//! The list of a checkpoint's contents, and the way from its chunks back into files.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use gpun_core::Digest;
use gpun_depot::attempt::ContentHold;
use serde::{Deserialize, Serialize};

use super::tree::{self, Entry, EntryKind};

/// A checkpoint: its files, and the names of the chunks that hold their contents. A chunk of zeros has an empty name.
#[derive(Debug, Serialize, Deserialize)]
pub struct ContentList {
    /// The salt of the chunks' names. All checkpoints of one job share it, and no others.
    pub salt: [u8; 32],
    pub entries: Vec<Entry>,
    /// The names of the chunks that hold small files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packs: Vec<String>,
}

impl ContentList {
    /// Returns the names of all chunks that are stored.
    pub fn chunk_names(&self) -> impl Iterator<Item = &str> {
        let names = self.entries.iter().flat_map(Entry::chunk_names).chain(&self.packs);
        names.map(String::as_str).filter(|name| !name.is_empty())
    }

    /// Returns the hold of the contents that the list only names, or `None` if there are none.
    pub fn hold(&self) -> io::Result<Option<ContentHold>> {
        let mut contents = Vec::new();
        for entry in &self.entries {
            contents.extend(entry.named_content()?);
        }
        Ok(if contents.is_empty() { None } else { Some(ContentHold::of(contents)) })
    }

    /// Returns the files whose contents the list only names. `files` is as for [`ContentList::chunk_targets`].
    pub fn named_targets<'a>(&self, files: &'a [Option<PathBuf>]) -> io::Result<NamedTargets<'a>> {
        let mut targets = NamedTargets::default();
        for (entry, file) in self.entries.iter().zip(files) {
            if let (Some(content), Some(file)) = (entry.named_content()?, file) {
                targets.contents.push(content);
                targets.paths.push(file.as_path());
            }
        }
        Ok(targets)
    }

    /// Returns the name of each stored chunk, and where its bytes have to be written. `files` has an element for each
    /// entry: the path of the regular file that was created for it, if any.
    pub fn chunk_targets(&self, files: &[Option<PathBuf>]) -> Vec<(&str, Vec<ChunkTarget>)> {
        let mut chunks: Vec<_> = self.packs.iter().map(|name| (name.as_str(), Vec::new())).collect();
        for (entry, file) in self.entries.iter().zip(files) {
            let Some(file) = file else { continue };
            if let EntryKind::Packed { pack, at, size } = entry.kind
                && let Some((_, targets)) = chunks[..self.packs.len()].get_mut(pack)
            {
                targets.push(ChunkTarget { file: file.clone(), index: 0, range: Some(at..at.saturating_add(size)) });
            }
            for (index, name) in entry.chunk_names().iter().enumerate() {
                chunks.push((name.as_str(), vec![ChunkTarget { file: file.clone(), index, range: None }]));
            }
        }
        chunks.retain(|(name, _)| !name.is_empty());
        chunks
    }
}

/// The created files whose contents a checkpoint only names. Another machine has chosen those names.
#[derive(Default)]
pub(crate) struct NamedTargets<'a> {
    /// The name and size of the contents of each of `paths`.
    pub(crate) contents: Vec<(Digest, u64)>,
    pub(crate) paths: Vec<&'a Path>,
}

/// A part of a file that is filled from a chunk.
pub struct ChunkTarget {
    file: PathBuf,
    /// The position in the file, counted in chunks.
    index: usize,
    /// The bytes of a pack that belong to the file. `None` means the whole chunk.
    range: Option<Range<usize>>,
}

impl ChunkTarget {
    pub fn write(&self, chunk: &[u8]) -> io::Result<()> {
        let bytes = match &self.range {
            Some(range) => chunk.get(range.clone()).ok_or_else(|| io::Error::other("its list is damaged"))?,
            None => chunk,
        };
        tree::write_chunk(&self.file, self.index, bytes)
    }
}
