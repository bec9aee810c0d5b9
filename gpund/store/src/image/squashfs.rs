//! Unpacks a SquashFS file system into a layer.
//!
//! The file is untrusted, so the kernel never mounts it. `backhand` parses its tables, under the memory limit of the
//! process that unpacks. The contents are read here, in the order in which they are stored: the library would keep all
//! small files in memory, and this way a copy of the image can shrink while the layer grows.
//!
//! Nothing is written outside the layer. An entry is made only in a folder that was made before, and never replaces
//! another. Devices, sockets and extended attributes are left out.
//!
//! A file system is refused if the destination of a symbolic link has more than 255 bytes.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use backhand::compression::{CompressionAction, Compressor};
use backhand::kind::Kind;
use backhand::{
    BackhandError, DataSize, FilesystemCompressor, FilesystemReader, Fragment, InnerNode, NodeHeader, Squashfs,
    SquashfsFileReader, SuperBlock,
};
use gpund_sys::budget::{BadImage, Budget};
use gpund_sys::layer::{Attributes, relative_path, set_time};
use nix::sys::stat::Mode;

/// The size of a block of the tables when it is decompressed.
const METADATA_BLOCK_BYTES: usize = 8192;

/// The memory that xz may ask for. Its dictionary is as large as a block at most.
const XZ_MEMORY_MAX_KIB: u32 = 16 << 10;

/// The fragment index of a file whose last block is stored with its others.
const NO_FRAGMENT: usize = 0xffff_ffff;

/// Unpacks the file system that begins at `offset` in `file` into an empty folder that nobody else can change.
///
/// `done_with` is called with rising positions, each of which says that the file is not read before it any more.
pub fn unpack(
    file: &File,
    offset: u64,
    into: &Path,
    budget: &Budget,
    done_with: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let tables = Squashfs::from_reader_with_offset_and_kind(BufReader::new(file), offset, Kind::new_v4(&TableCodec))
        .map_err(explain_library_error)?;
    let compressor = tables.superblock.compressor;
    let tree = tables.into_filesystem_reader().map_err(explain_library_error)?;
    let entries = make_entries(&tree, into, budget)?;
    let blocks = Blocks { file, offset, compressor, block_bytes: tree.block_size as usize };
    fill_files(&entries, tree.fragments.as_deref().unwrap_or_default(), &blocks, budget, done_with)?;
    // The attributes come last, because writing changes times and clears set-id bits.
    for entry in &entries {
        let NodeHeader { permissions, uid, gid, mtime } = entry.header;
        let mode = if entry.is_link { None } else { Some(u32::from(permissions)) };
        Attributes { uid, gid, mode }.set(&entry.path)?;
        set_time(&entry.path, u64::from(mtime))?;
    }
    Ok(())
}

/// A file, folder, link or pipe that has been made in the layer.
struct MadeEntry<'a> {
    path: PathBuf,
    header: NodeHeader,
    is_link: bool,
    /// The place of a plain file's contents.
    contents: Option<&'a SquashfsFileReader>,
}

/// Makes all entries, with the files still empty.
fn make_entries<'a>(tree: &'a FilesystemReader<'_>, into: &Path, budget: &Budget) -> io::Result<Vec<MadeEntry<'a>>> {
    let mut entries = Vec::new();
    let mut folders = HashSet::from([PathBuf::new()]);
    let mut first_names: HashMap<LinkedFile, PathBuf> = HashMap::new();
    for node in tree.files() {
        let relative = relative_path(&node.fullpath)?;
        let Some(parent) = relative.parent() else { continue };
        if !folders.contains(parent) {
            return Err(damaged("an entry lies in something that is not a folder"));
        }
        budget.entry()?;
        let path = into.join(&relative);
        let mut entry = MadeEntry { path, header: node.header, is_link: false, contents: None };
        match &node.inner {
            InnerNode::Dir(_) => {
                fs::create_dir(&entry.path)?;
                folders.insert(relative);
            }
            InnerNode::File(contents) => {
                if let Some(linked) = LinkedFile::of(contents, node.header) {
                    if let Some(first_name) = first_names.get(&linked) {
                        fs::hard_link(first_name, &entry.path)?;
                        continue;
                    }
                    first_names.insert(linked, entry.path.clone());
                }
                OpenOptions::new().create_new(true).write(true).mode(0o600).open(&entry.path)?;
                entry.contents = Some(contents);
            }
            InnerNode::Symlink(link) => {
                symlink(&link.link, &entry.path)?;
                entry.is_link = true;
            }
            InnerNode::NamedPipe => nix::unistd::mkfifo(&entry.path, Mode::from_bits_truncate(0o600))?,
            InnerNode::CharacterDevice(_) | InnerNode::BlockDevice(_) | InnerNode::Socket => continue,
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// Identifies a file with several names. The library does not tell inode numbers, so its place and attributes serve.
#[derive(PartialEq, Eq, Hash)]
struct LinkedFile {
    blocks_start: u64,
    fragment: (u32, u32),
    bytes: u64,
    attributes: (u16, u32, u32, u32),
}

impl LinkedFile {
    fn of(contents: &SquashfsFileReader, header: NodeHeader) -> Option<Self> {
        let SquashfsFileReader::Extended(file) = contents else { return None };
        // All empty files have the same place.
        if file.link_count < 2 || file.file_size == 0 {
            return None;
        }
        Some(Self {
            blocks_start: file.blocks_start,
            fragment: (file.frag_index, file.block_offset),
            bytes: file.file_size,
            attributes: (header.permissions, header.uid, header.gid, header.mtime),
        })
    }
}

/// A part of a file that is stored in one place.
struct Piece<'a> {
    /// The position in the file system.
    start: u64,
    path: &'a Path,
    contents: &'a SquashfsFileReader,
    /// `None` for the file's own blocks. Otherwise this is the block that its end shares with the ends of other files.
    fragment: Option<&'a Fragment>,
}

/// Returns the pieces of all files, in the order in which they are stored.
fn list_pieces<'a>(entries: &'a [MadeEntry<'a>], fragments: &'a [Fragment]) -> io::Result<Vec<Piece<'a>>> {
    let mut pieces = Vec::new();
    for entry in entries {
        let Some(contents) = entry.contents else { continue };
        let path = entry.path.as_path();
        if !contents.block_sizes().is_empty() {
            pieces.push(Piece { start: contents.blocks_start(), path, contents, fragment: None });
        }
        if contents.frag_index() != NO_FRAGMENT {
            let fragment = fragments.get(contents.frag_index()).ok_or_else(|| damaged("a fragment is missing"))?;
            pieces.push(Piece { start: fragment.start, path, contents, fragment: Some(fragment) });
        }
    }
    pieces.sort_by_key(|piece| piece.start);
    Ok(pieces)
}

fn fill_files(
    entries: &[MadeEntry<'_>],
    fragments: &[Fragment],
    blocks: &Blocks<'_>,
    budget: &Budget,
    done_with: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let mut loaded_fragment = None;
    let mut fragment_bytes = Vec::new();
    for piece in list_pieces(entries, fragments)? {
        done_with(blocks.offset.saturating_add(piece.start));
        let file = OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(piece.path)?;
        let Some(fragment) = piece.fragment else {
            write_blocks(&file, piece.contents, blocks, budget)?;
            continue;
        };
        if loaded_fragment != Some(*fragment) {
            fragment_bytes = blocks.read(fragment.start, fragment.size)?;
            loaded_fragment = Some(*fragment);
        }
        let position = piece.contents.block_sizes().len() * blocks.block_bytes;
        let start = piece.contents.block_offset() as usize;
        let end = start + piece.contents.file_len().saturating_sub(position);
        let tail = fragment_bytes.get(start..end).ok_or_else(|| damaged("a fragment is too short"))?;
        budget.bytes(tail.len() as u64)?;
        file.write_all_at(tail, position as u64)?;
    }
    Ok(())
}

fn write_blocks(file: &File, contents: &SquashfsFileReader, blocks: &Blocks<'_>, budget: &Budget) -> io::Result<()> {
    let mut stored_at = contents.blocks_start();
    for (index, &size) in contents.block_sizes().iter().enumerate() {
        let position = index * blocks.block_bytes;
        let length = contents.file_len().saturating_sub(position).min(blocks.block_bytes);
        // A block of zeros is not stored.
        let block = if size.size() == 0 { vec![0; length] } else { blocks.read(stored_at, size)? };
        if block.len() != length {
            return Err(damaged("a block has the wrong length"));
        }
        budget.bytes(length as u64)?;
        file.write_all_at(&block, position as u64)?;
        stored_at = stored_at.saturating_add(u64::from(size.size()));
    }
    Ok(())
}

/// The blocks that hold the files' contents.
struct Blocks<'a> {
    file: &'a File,
    /// The position of the file system in `file`.
    offset: u64,
    compressor: Compressor,
    /// The most bytes in a block, stored or decompressed.
    block_bytes: usize,
}

impl Blocks<'_> {
    fn read(&self, start: u64, size: DataSize) -> io::Result<Vec<u8>> {
        let length = size.size() as usize;
        if length > self.block_bytes {
            return Err(damaged("a block is too long"));
        }
        let mut stored = vec![0; length];
        self.file.read_exact_at(&mut stored, self.offset.saturating_add(start)).map_err(explain_read_error)?;
        if size.uncompressed() {
            return Ok(stored);
        }
        decompress(self.compressor, &stored, self.block_bytes).ok_or_else(|| damaged("a block does not decompress"))
    }
}

/// Decompresses a block. Returns `None` if it is damaged or has more than `max_bytes`.
fn decompress(compressor: Compressor, stored: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
    let mut block = Vec::with_capacity(max_bytes);
    match compressor {
        Compressor::Gzip => {
            flate2::bufread::ZlibDecoder::new(stored).take(max_bytes as u64 + 1).read_to_end(&mut block).ok()?;
        }
        Compressor::Xz => {
            let decoder = lzma_rust2::XzReader::new_mem_limit(stored, false, XZ_MEMORY_MAX_KIB);
            decoder.take(max_bytes as u64 + 1).read_to_end(&mut block).ok()?;
        }
        Compressor::Zstd => block = zstd::bulk::decompress(stored, max_bytes).ok()?,
        Compressor::Lzo => {
            block.resize(max_bytes, 0);
            let length = lzokay::decompress::decompress(stored, &mut block).ok()?;
            block.truncate(length);
        }
        Compressor::Lz4 => {
            block.resize(max_bytes, 0);
            let length = lz4_flex::block::decompress_into(stored, &mut block).ok()?;
            block.truncate(length);
        }
        Compressor::Lzma | Compressor::Uncompressed => return None,
    }
    (block.len() <= max_bytes).then_some(block)
}

/// Decompresses the tables for the library. Its own codec for LZO, which enroot uses, is under the GPL.
struct TableCodec;

impl CompressionAction for TableCodec {
    type Error = BackhandError;
    type Compressor = Compressor;
    type FilesystemCompressor = FilesystemCompressor;
    type SuperBlock = SuperBlock;

    fn decompress(&self, bytes: &[u8], out: &mut Vec<u8>, compressor: Compressor) -> Result<(), BackhandError> {
        let block = decompress(compressor, bytes, METADATA_BLOCK_BYTES);
        out.extend(block.ok_or(BackhandError::CorruptedOrInvalidSquashfs)?);
        Ok(())
    }

    fn compress(&self, _: &[u8], _: FilesystemCompressor, _: u32) -> Result<Vec<u8>, BackhandError> {
        Err(BackhandError::UnsupportedCompression("this codec only reads".to_owned()))
    }
}

fn damaged(why: impl std::fmt::Display) -> io::Error {
    BadImage(format!("its SquashFS file system is damaged ({why}); copy the image again")).into()
}

/// Blames the image for a position that does not exist, and leaves a fault of the disk as it is.
fn explain_read_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput => damaged("it ends too early"),
        _ => error,
    }
}

fn explain_library_error(error: BackhandError) -> io::Error {
    match error {
        BackhandError::StdIo(error) => explain_read_error(error),
        BackhandError::Deku(_) => damaged("a table cannot be read, or a link's destination has more than 255 bytes"),
        other => damaged(other),
    }
}
