//! Gives a data folder or an image one order on every node: each of its folders lists its names sorted by their bytes.
//!
//! A disk's own order cannot be chosen, and ext4 has another on each disk. But an overlay lists the names of its lowest
//! layer first, in that layer's order. So the lowest layer is an EROFS image with only the names, which that format
//! keeps sorted. The layers above hide all of its entries (ADR 0064).

use std::collections::HashMap;
use std::io::{self, Write};

use gpun_depot::list;
use gpun_proto::pb::{FileList, file_entry::Kind};

const BLOCK_BYTES: usize = 4096;
const SUPERBLOCK_OFFSET: usize = 1024;
const MAGIC: u32 = 0xe0f5_e1e2;
const INODE_BYTES: usize = 32;
const DIRENT_BYTES: usize = 12;

/// An inode's number is its place in the image. The second block begins with the one empty file that stands for all
/// files and links, and the folders follow.
const FILE_INODE: usize = BLOCK_BYTES / INODE_BYTES;
const ROOT_INODE: usize = FILE_INODE + 1;

/// A name in a folder, and its inode.
type Dirent<'a> = (&'a [u8], usize);

/// Returns the entries of each folder of a checked list, sorted. The folders are in the order of their inodes.
fn folders_of(files: &FileList) -> Vec<Vec<Dirent<'_>>> {
    let mut folders: Vec<Vec<Dirent<'_>>> = vec![vec![(b".", ROOT_INODE), (b"..", ROOT_INODE)]];
    let mut indexes: HashMap<&[u8], usize> = HashMap::new();
    for entry in &files.entries {
        let (parent, name) = list::split_path(&entry.path);
        let parent = indexes.get(parent).copied().unwrap_or(0);
        let mut inode = FILE_INODE;
        if entry.kind() == Kind::Folder {
            inode = ROOT_INODE + folders.len();
            indexes.insert(&entry.path, folders.len());
            folders.push(vec![(b".", inode), (b"..", ROOT_INODE + parent)]);
        }
        folders[parent].push((name, inode));
    }
    for folder in &mut folders {
        folder.sort_unstable();
    }
    folders
}

/// Splits a folder's entries into those of each of its blocks.
fn blocks_of<'a>(folder: &'a [Dirent<'a>]) -> Vec<&'a [Dirent<'a>]> {
    let mut blocks = Vec::new();
    let mut first = 0;
    let mut used = 0;
    for (index, (name, _)) in folder.iter().enumerate() {
        used += DIRENT_BYTES + name.len();
        if used > BLOCK_BYTES {
            blocks.push(&folder[first..index]);
            first = index;
            used = DIRENT_BYTES + name.len();
        }
    }
    blocks.push(&folder[first..]);
    blocks
}

/// Encodes `struct erofs_dirent` for each entry, and then their names.
fn encode_block(entries: &[Dirent<'_>]) -> Vec<u8> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    let mut name_offset = entries.len() * DIRENT_BYTES;
    for (name, inode) in entries {
        let file_type = if *inode == FILE_INODE { 1 } else { 2 };
        block.extend((*inode as u64).to_le_bytes());
        block.extend((name_offset as u16).to_le_bytes());
        block.extend([file_type, 0]);
        name_offset += name.len();
    }
    block.extend(entries.iter().flat_map(|(name, _)| *name));
    block.resize(BLOCK_BYTES, 0);
    block
}

/// Encodes `struct erofs_inode_compact`, for contents that lie in consecutive blocks.
fn encode_inode(mode: u32, first_block: usize, blocks: usize) -> [u8; INODE_BYTES] {
    let mut inode = [0; INODE_BYTES];
    inode[4..6].copy_from_slice(&(mode as u16).to_le_bytes());
    // The number of links.
    inode[6] = 1;
    inode[8..12].copy_from_slice(&((blocks * BLOCK_BYTES) as u32).to_le_bytes());
    inode[16..20].copy_from_slice(&(first_block as u32).to_le_bytes());
    inode
}

/// Encodes the first block, which has `struct erofs_super_block`.
fn encode_superblock(inodes: usize, blocks: usize) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    let superblock = &mut block[SUPERBLOCK_OFFSET..];
    superblock[..4].copy_from_slice(&MAGIC.to_le_bytes());
    superblock[12] = BLOCK_BYTES.ilog2() as u8;
    superblock[14..16].copy_from_slice(&(ROOT_INODE as u16).to_le_bytes());
    superblock[16..24].copy_from_slice(&(inodes as u64).to_le_bytes());
    superblock[36..40].copy_from_slice(&(blocks as u32).to_le_bytes());
    // An overlay wants a UUID to tell its layers' file systems apart.
    superblock[48..64].copy_from_slice(b"gpunion-order-v1");
    block
}

/// Writes the image for a checked list whose names fit into a folder. `take_room` is first told its size.
pub(crate) fn write_image(
    files: &FileList,
    mut image: impl Write,
    take_room: impl FnOnce(u64) -> io::Result<()>,
) -> io::Result<()> {
    let folders = folders_of(files);
    let blocks: Vec<_> = folders.iter().map(|folder| blocks_of(folder)).collect();
    let inode_count = 1 + folders.len();
    let inode_blocks = (inode_count * INODE_BYTES).div_ceil(BLOCK_BYTES);
    let mut next_block = 1 + inode_blocks;
    let mut inodes = encode_inode(libc::S_IFREG | 0o444, 0, 0).to_vec();
    for of_folder in &blocks {
        inodes.extend(encode_inode(libc::S_IFDIR | 0o755, next_block, of_folder.len()));
        next_block += of_folder.len();
    }
    inodes.resize(inode_blocks * BLOCK_BYTES, 0);

    take_room((next_block * BLOCK_BYTES) as u64)?;
    image.write_all(&encode_superblock(inode_count, next_block))?;
    image.write_all(&inodes)?;
    blocks.iter().flatten().try_for_each(|entries| image.write_all(&encode_block(entries)))?;
    image.flush()
}
