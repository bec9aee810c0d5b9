//! Reads a file in blocks, so that only those are sent which have changed, and only those are copied which may change.
//!
//! A block's hash is that of a subtree of the file's BLAKE3. So one reading yields the name of the contents too.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, Cursor, Read},
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use blake3::hazmat::{self, HasherExt, Mode};
use gpun_host::log::Discard as _;
use gpun_proto::pb::DepotPatch;
use nix::libc;
use prost::Message;

use crate::upload::PATCH_BLOCK_BYTES;

type BlockHash = [u8; blake3::OUT_LEN];

#[derive(Clone, Copy)]
struct Block {
    hash: BlockHash,
    /// Where a [`Spool`] has the block's bytes.
    copy: Option<u64>,
}

/// The contents of a file. Even an empty one has a block.
pub(super) struct Blocks {
    size: u64,
    blocks: Vec<Block>,
    /// The blocks that [`Blocks::capture`] has taken from an earlier reading.
    assumed: Range<usize>,
}

/// The version of a file that the depot has last been sent.
#[derive(Clone, Message)]
pub(super) struct SentVersion {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) content: Vec<u8>,
    /// The hashes of its blocks, one after the other.
    #[prost(bytes = "vec", tag = "2")]
    hashes: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) shown_path: Vec<u8>,
}

#[derive(Message)]
pub(super) struct SentVersionList {
    #[prost(message, repeated, tag = "1")]
    pub(super) versions: Vec<SentVersion>,
}

/// Versions by their shown paths.
pub(super) type SentVersions = HashMap<Vec<u8>, SentVersion>;

impl SentVersion {
    fn has(&self, index: usize, hash: &BlockHash) -> bool {
        self.hashes.as_chunks().0.get(index) == Some(hash)
    }
}

/// A file without a name that holds copies of blocks.
pub(super) struct Spool {
    folder: PathBuf,
    file: Option<File>,
    size: u64,
}

/// Claims room on the node's disk for this many more bytes.
pub(super) type TakeRoom<'a> = dyn Fn(u64) -> io::Result<()> + 'a;

impl Spool {
    pub(super) fn in_folder(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), file: None, size: 0 }
    }

    fn add(&mut self, bytes: &[u8], take_room: &TakeRoom<'_>) -> io::Result<u64> {
        take_room(bytes.len() as u64)?;
        let file = match &mut self.file {
            Some(file) => file,
            absent => absent.insert(
                File::options().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(&self.folder)?,
            ),
        };
        let offset = self.size;
        file.write_all_at(bytes, offset)?;
        self.size += bytes.len() as u64;
        Ok(offset)
    }
}

fn block_count(size: u64) -> usize {
    size.div_ceil(PATCH_BLOCK_BYTES).max(1) as usize
}

fn block_range(index: usize, size: u64) -> Range<u64> {
    let start = index as u64 * PATCH_BLOCK_BYTES;
    start..size.min(start + PATCH_BLOCK_BYTES)
}

/// Reads one block of a file of this size into `bytes`, and returns its hash.
fn read_block(file: &File, index: usize, size: u64, bytes: &mut Vec<u8>) -> io::Result<BlockHash> {
    let range = block_range(index, size);
    bytes.resize((range.end - range.start) as usize, 0);
    file.read_exact_at(bytes, range.start)?;
    if block_count(size) == 1 {
        return Ok(blake3::hash(bytes).into());
    }
    Ok(blake3::Hasher::new().set_input_offset(range.start).update(bytes).finalize_non_root())
}

/// Returns the hashes of the two subtrees that these blocks, which are at least two, consist of.
fn subtrees(blocks: &[Block]) -> [BlockHash; 2] {
    let (left, right) = blocks.split_at(blocks.len().next_power_of_two() / 2);
    [left, right].map(|part| match part {
        [only] => only.hash,
        _ => {
            let [left, right] = subtrees(part);
            hazmat::merge_subtrees_non_root(&left, &right, Mode::Hash)
        }
    })
}

impl Blocks {
    /// Hashes the first `size` bytes of a file. Fails with `UnexpectedEof` if it is shorter.
    pub(super) fn read(file: &File, size: u64) -> io::Result<Self> {
        let mut bytes = Vec::new();
        let mut blocks = Vec::new();
        for index in 0..block_count(size) {
            blocks.push(Block { hash: read_block(file, index, size, &mut bytes)?, copy: None });
        }
        Ok(Self { size, blocks, assumed: 0..0 })
    }

    /// Like [`Blocks::read`], and copies the blocks that `sent` lacks, as far as the disk has room.
    ///
    /// With an `earlier` reading it reads only the first block and those at the end, which is all that changes in a
    /// growing file. [`Blocks::confirm_assumed`] then has to show that the others are still the same.
    pub(super) fn capture(
        file: &File,
        size: u64,
        earlier: Option<&Self>,
        sent: Option<&SentVersion>,
        spool: &mut Spool,
        take_room: &TakeRoom<'_>,
    ) -> io::Result<Self> {
        let assumed = 1..earlier.map_or(0, |earlier| (earlier.size.min(size) / PATCH_BLOCK_BYTES) as usize).max(1);
        let mut bytes = Vec::new();
        let mut blocks = Vec::new();
        for index in 0..block_count(size) {
            if let Some(earlier) = earlier
                && assumed.contains(&index)
            {
                blocks.push(earlier.blocks[index]);
                continue;
            }
            let mut block = Block { hash: read_block(file, index, size, &mut bytes)?, copy: None };
            if !sent.is_some_and(|sent| sent.has(index, &block.hash)) {
                // Without a copy the block is read again when it is sent, and the name shows whether it has changed.
                spool.add(&bytes, take_room).map(|offset| block.copy = Some(offset)).log_err();
            }
            blocks.push(block);
        }
        Ok(Self { size, blocks, assumed })
    }

    pub(super) fn has_assumed(&self) -> bool {
        !self.assumed.is_empty()
    }

    /// Returns true if the blocks that the capture has not read are as they were before it.
    pub(super) fn confirm_assumed(&self, file: &File) -> bool {
        self.confirm(file, self.assumed.clone())
    }

    pub(super) fn confirm_all(&self, file: &File) -> bool {
        self.confirm(file, 0..self.blocks.len())
    }

    fn confirm(&self, file: &File, mut indexes: Range<usize>) -> bool {
        let mut bytes = Vec::new();
        indexes.all(|index| {
            read_block(file, index, self.size, &mut bytes).is_ok_and(|hash| hash == self.blocks[index].hash)
        })
    }

    /// Returns true unless the file differs from `sent` only in the way of a growing file.
    pub(super) fn differs_inside(&self, sent: Option<&SentVersion>) -> bool {
        let Some(sent) = sent else { return true };
        let inner_end = (sent.hashes.len() / blake3::OUT_LEN).min(self.blocks.len()).saturating_sub(1);
        (1..inner_end).any(|index| !sent.has(index, &self.blocks[index].hash))
    }

    pub(super) fn name(&self) -> Vec<u8> {
        if let [only] = self.blocks[..] {
            return only.hash.to_vec();
        }
        let [left, right] = subtrees(&self.blocks);
        hazmat::merge_subtrees_root(&left, &right, Mode::Hash).as_bytes().to_vec()
    }

    /// Returns what a later snapshot needs for a patch. A file of one block is always sent whole.
    pub(super) fn as_sent(&self, shown_path: Vec<u8>) -> Option<SentVersion> {
        let hashes = self.blocks.iter().flat_map(|block| block.hash).collect();
        (self.blocks.len() > 1).then(|| SentVersion { content: self.name(), hashes, shown_path })
    }

    /// Returns the bytes that the depot needs, and the patch that they belong to unless they are the whole file.
    /// Zeros stand for what the job has meanwhile removed from `file`.
    pub(super) fn to_send<'a>(
        &'a self,
        file: Option<File>,
        sent: Option<&SentVersion>,
        spool: &'a Spool,
    ) -> (Option<DepotPatch>, impl Read + use<'a>) {
        let mut patch = DepotPatch {
            base: sent.map(|sent| sent.content.clone()).unwrap_or_default(),
            file_size: self.size,
            sent_blocks: vec![0; self.blocks.len().div_ceil(8)],
            size: 0,
        };
        let mut indexes = Vec::new();
        for (index, block) in self.blocks.iter().enumerate() {
            if !sent.is_some_and(|sent| sent.has(index, &block.hash)) {
                let range = block_range(index, self.size);
                patch.sent_blocks[index / 8] |= 1 << (index % 8);
                patch.size += range.end - range.start;
                indexes.push(index);
            }
        }
        let patch = (patch.size < self.size).then_some(patch);
        (patch, BlockReader { blocks: self, file, spool, indexes: indexes.into_iter(), block: Cursor::default() })
    }
}

struct BlockReader<'a> {
    blocks: &'a Blocks,
    file: Option<File>,
    spool: &'a Spool,
    indexes: std::vec::IntoIter<usize>,
    block: Cursor<Vec<u8>>,
}

impl Read for BlockReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64 {
            let Some(index) = self.indexes.next() else { return Ok(0) };
            let range = block_range(index, self.blocks.size);
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let (source, offset) = match self.blocks.blocks[index].copy {
                Some(offset) => (&self.spool.file, offset),
                None => (&self.file, range.start),
            };
            match source.as_ref().map(|source| source.read_exact_at(&mut bytes, offset)) {
                Some(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                _ => self.block = Cursor::new(bytes),
            }
        }
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = PATCH_BLOCK_BYTES as usize;

    fn file_with(bytes: &[u8]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(bytes, 0).unwrap();
        file
    }

    fn pattern(size: usize) -> Vec<u8> {
        let mut bytes = vec![0; size];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        bytes
    }

    #[test]
    fn the_blocks_of_a_file_give_its_name() {
        for size in [0, 1, BLOCK, BLOCK + 1, 2 * BLOCK, 3 * BLOCK, 4 * BLOCK + 5, 6 * BLOCK + 1024] {
            let bytes = pattern(size);
            let blocks = Blocks::read(&file_with(&bytes), size as u64).unwrap();
            assert_eq!(blocks.name(), blake3::hash(&bytes).as_bytes(), "{size}");
        }
    }

    #[test]
    fn of_a_growing_file_only_the_header_and_the_end_are_copied_and_sent() {
        let mut bytes = pattern(4 * BLOCK + 10);
        let file = file_with(&bytes);
        let earlier = Blocks::read(&file, bytes.len() as u64).unwrap();
        let sent = earlier.as_sent(Vec::new());
        bytes[0] ^= 1;
        bytes.extend(b"frame");
        file.write_all_at(&bytes, 0).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let mut spool = Spool::in_folder(folder.path());
        let size = bytes.len() as u64;
        let blocks = Blocks::capture(&file, size, Some(&earlier), sent.as_ref(), &mut spool, &|_| Ok(())).unwrap();
        assert_eq!(blocks.name(), blake3::hash(&bytes).as_bytes());

        // The job runs on, and writes the next header.
        file.write_all_at(b"later", 0).unwrap();
        assert!(blocks.confirm_assumed(&file) && !blocks.confirm_all(&file) && !blocks.differs_inside(sent.as_ref()));
        let (patch, mut reader) = blocks.to_send(None, sent.as_ref(), &spool);
        let mut read = Vec::new();
        reader.read_to_end(&mut read).unwrap();
        assert_eq!(patch.map(|patch| (patch.sent_blocks, patch.size)), Some((vec![0b10001], BLOCK as u64 + 15)));
        assert!(read == [&bytes[..BLOCK], &bytes[4 * BLOCK..]].concat());

        file.write_all_at(b"inside", 2 * PATCH_BLOCK_BYTES).unwrap();
        assert!(!blocks.confirm_assumed(&file));
        assert!(Blocks::read(&file, size).unwrap().differs_inside(sent.as_ref()));
    }
}
