//! Converts between a tree of files and the entries of a checkpoint's list.
//!
//! [`scan`] lists a tree and plans its chunks. [`sanitize`] checks a list that was fetched, and [`Entry::create`]
//! recreates each of its files. Owners, modes, times of modification, hard links, the user's extended attributes and an
//! overlay's markers are kept. Sockets, devices and other extended attributes are not.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, DirBuilder, Metadata, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use gpun_core::Digest;
use gpund_sys::overlay::METACOPY;
use gpund_sys::slot::Slot;
use gpund_sys::text::RawText;
use gpund_sys::{has_xattr, set_xattr, volume};
use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek};
use serde::{Deserialize, Serialize};

use super::attributes::{self, OPAQUE, UserAttributes};
use super::pagemap::MemoryCuts;
use super::received::{ReceivedFile, ReceivedMemory};
use crate::data::CHANGES_FOLDER;

/// The size of the longest chunk. Files are cut at multiples of it, and so are the addresses of memory.
pub(super) use gpun_depot::pack::CHUNK_BYTES;

/// Files below this size share a chunk, because each object in the vault costs as much as many kilobytes.
pub(crate) const PACKED_BELOW: u64 = CHUNK_BYTES as u64 / 4;

/// A list names at most this many chunks in holes. Up to here it stays readable for earlier versions.
const LISTED_HOLES_MAX: u64 = 4096;

/// In a sealed job's list, the id of an owner who is not among the job's users or groups. That owner is the node.
const NODE_ID: u32 = u32::MAX;

/// The folders of a sealed job in which only the node writes.
const NODE_FOLDERS: [&str; 2] = ["run", "checkpoint"];

/// The files whose contents the depot has, by their paths on this machine: the name of each content, and its size.
pub type NamedFiles = HashMap<PathBuf, (Digest, u64)>;

/// An entry in a checkpoint's list, which describes one name in the saved tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The path relative to the job's folder.
    path: RawText,
    mode: u32,
    /// For a sealed job, `uid` and `gid` are ids inside its container, or [`NODE_ID`].
    uid: u32,
    gid: u32,
    /// The folder has [`OPAQUE`].
    #[serde(default)]
    opaque: bool,
    /// The lists of earlier versions have it only for the regular files of a sealed job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    modified: Option<SystemTime>,
    #[serde(default, skip_serializing_if = "UserAttributes::is_empty")]
    attributes: UserAttributes,
    #[serde(rename = "what")]
    pub kind: EntryKind,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EntryKind {
    /// A folder. It is listed before its contents.
    Folder,
    /// A symbolic link, with its target.
    Link(RawText),
    Fifo,
    /// A marker that hides a file of an overlay's lower layers.
    Whiteout,
    /// A folder of a data folder that the job has renamed, with its path in the lower layers. Earlier versions refuse
    /// a list with one.
    RenamedFolder(RawText),
    /// A file of a data folder whose name or attributes the job has changed, but not its contents. Earlier versions
    /// refuse a list with one.
    Metacopy {
        size: u64,
        /// Its path in the lower layers, if that differs.
        lower_path: Option<RawText>,
    },
    /// A regular file that has chunks of its own.
    File {
        size: u64,
        /// The names of its chunks in order. A chunk of zeros has an empty name.
        chunks: Vec<String>,
    },
    /// A regular file with so many holes that only its other chunks are listed. Earlier versions refuse a list with
    /// one.
    Sparse {
        size: u64,
        /// The ascending offsets of `chunks`, each divided by [`CHUNK_BYTES`].
        positions: Vec<u64>,
        chunks: Vec<String>,
    },
    /// One of CRIU's images, which is cut by address or by contents. Earlier versions refuse a list with one.
    Memory {
        size: u64,
        /// The length of each of `chunks`.
        lengths: Vec<u32>,
        chunks: Vec<String>,
    },
    /// A small regular file in one of the list's packs.
    Packed {
        /// The index of the pack.
        pack: usize,
        /// The offset in the pack.
        at: usize,
        size: usize,
    },
    /// A regular file whose contents are among the job's files in the depot. Earlier versions refuse a list with one.
    Named {
        size: u64,
        /// The plain BLAKE3 hash of the contents, in hexadecimal.
        content: String,
    },
    /// A hard link to the file that is listed earlier under this path.
    #[serde(rename = "same")]
    HardLink(RawText),
}

impl EntryKind {
    fn is_folder(&self) -> bool {
        matches!(self, Self::Folder | Self::RenamedFolder(_))
    }

    fn has_contents(&self) -> bool {
        matches!(
            self,
            Self::File { .. } | Self::Sparse { .. } | Self::Memory { .. } | Self::Packed { .. } | Self::Named { .. }
        )
    }

    fn is_regular_file(&self) -> bool {
        self.has_contents() || matches!(self, Self::Metacopy { .. })
    }

    /// Returns the size of the contents that the checkpoint has or names.
    pub(crate) fn content_bytes(&self) -> u64 {
        match self {
            Self::File { size, .. } | Self::Memory { size, .. } | Self::Named { size, .. } => *size,
            Self::Sparse { .. } => self.chunk_places().iter().map(|(_, length)| *length as u64).sum(),
            Self::Packed { size, .. } => *size as u64,
            Self::Folder | Self::Link(_) | Self::Fifo | Self::Whiteout | Self::HardLink(_) => 0,
            Self::RenamedFolder(_) | Self::Metacopy { .. } => 0,
        }
    }

    /// Returns whether a file's own chunks cover it exactly. What they left out would be restored as zeros.
    fn is_covered(&self) -> bool {
        match self {
            Self::File { size, chunks } => chunks.len() as u64 == size.div_ceil(CHUNK_BYTES as u64),
            Self::Sparse { size, positions, chunks } => {
                let is_inside = positions.last().is_none_or(|last| *last < size.div_ceil(CHUNK_BYTES as u64));
                positions.len() == chunks.len() && positions.is_sorted_by(|first, next| first < next) && is_inside
            }
            Self::Memory { size, lengths, chunks } => lengths.len() == chunks.len() && is_cut_of(lengths, *size),
            _ => true,
        }
    }

    /// Returns the offset and length of each of a file's own chunks. A fetched entry must have passed [`sanitize`].
    pub(crate) fn chunk_places(&self) -> Vec<(u64, usize)> {
        let place = |size: u64, offset: u64| (offset, (size - offset).min(CHUNK_BYTES as u64) as usize);
        match self {
            Self::File { size, .. } => (0..*size).step_by(CHUNK_BYTES).map(|offset| place(*size, offset)).collect(),
            Self::Sparse { size, positions, .. } => {
                positions.iter().map(|position| place(*size, position * CHUNK_BYTES as u64)).collect()
            }
            Self::Memory { lengths, .. } => {
                let next = |end: &mut u64, length: &u32| {
                    Some((std::mem::replace(end, *end + u64::from(*length)), *length as usize))
                };
                lengths.iter().scan(0, next).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn is_cut_of(lengths: &[u32], size: u64) -> bool {
    lengths.iter().all(|length| (1..=CHUNK_BYTES).contains(&(*length as usize)))
        && lengths.iter().copied().map(u64::from).sum::<u64>() == size
}

/// Checks a fetched list, which another machine has written and root will unpack. Fails at the first entry that
/// [`scan`] could not have produced.
///
/// Each entry must lie in a folder that the list itself creates, so that no link is followed. For a sealed job, which
/// has a `slot`, owners are mapped into that slot. In the node's own folders, except that of the SSH server, the
/// folders and the node's files go to root, and no links are allowed.
pub(crate) fn sanitize(entries: &mut [Entry], slot: Option<Slot>) -> io::Result<()> {
    let mut is_folder_by_path: BTreeMap<PathBuf, bool> = BTreeMap::new();
    let mut link_targets = BTreeSet::new();
    for entry in entries {
        if !entry.kind.is_covered() || !entry.attributes.are_the_users() {
            return Err(super::damaged());
        }
        let path = entry.path.as_path();
        let is_folder = entry.kind.is_folder();
        let belongs_to_node = slot.is_some() && is_in_node_folder(path);
        let is_allowed = match &entry.kind {
            EntryKind::Folder | EntryKind::File { .. } | EntryKind::Memory { .. } | EntryKind::Packed { .. } => true,
            EntryKind::Sparse { .. } => true,
            // The streams of a step's tasks are pipes that the node makes there.
            EntryKind::Fifo => !belongs_to_node || path.starts_with("run/steps"),
            EntryKind::Link(_) | EntryKind::Whiteout | EntryKind::Named { .. } => !belongs_to_node,
            // The kernel looks for a lower path only in the layers of that overlay, which are the user's own data.
            EntryKind::RenamedFolder(_) | EntryKind::Metacopy { .. } => is_in_data_folder(path),
            EntryKind::HardLink(target) => link_targets.contains(target.as_path()) && !belongs_to_node,
        };
        let is_well_placed = match path.parent() {
            // The node mounts each entry of this folder by its path.
            Some(parent) if parent == CHANGES_FOLDER && !is_folder => false,
            Some(parent) if !parent.is_empty() && parent != "checkpoint" => {
                is_folder_by_path.get(parent) == Some(&true)
            }
            // The top level and `checkpoint` exist before the fetch, and may hold only folders.
            _ => is_folder,
        };
        if !is_allowed || !is_well_placed || is_folder_by_path.contains_key(path) {
            return Err(leads_outside(&entry.path));
        }
        is_folder_by_path.insert(path.to_owned(), is_folder);
        if entry.kind.is_regular_file() && !belongs_to_node {
            link_targets.insert(path.to_owned());
        }
        if let Some(slot) = slot {
            entry.assign_owner(slot, belongs_to_node);
        }
    }
    Ok(())
}

fn is_in_data_folder(path: &Path) -> bool {
    path.strip_prefix(CHANGES_FOLDER).is_ok_and(|below| below.iter().count() > 1)
}

fn is_in_node_folder(path: &Path) -> bool {
    // The folder of the job's SSH server is an exception, because the node never looks into it.
    let ssh_folder = Path::new("run").join(gpun_init::ssh_files::FOLDER);
    !path.starts_with(ssh_folder) && NODE_FOLDERS.iter().any(|folder| path.starts_with(folder))
}

fn leads_outside(path: &RawText) -> io::Error {
    io::Error::other(format!("`{}` points outside the checkpoint", path.lossy()))
}

/// The places on disk from which one chunk is read: a part of a large file, or several small files.
#[derive(Clone, Debug)]
pub(super) struct ChunkSource {
    /// The index of the large file in the list, or `None` for a pack.
    pub entry: Option<usize>,
    ranges: Vec<FileRange>,
}

#[derive(Clone, Debug)]
struct FileRange {
    path: PathBuf,
    offset: u64,
    length: usize,
}

impl ChunkSource {
    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.length as u64).sum()
    }

    /// Returns whether the chunk is no pack, and its file is among `files`.
    pub(crate) fn is_part_of_any(&self, files: &HashSet<PathBuf>) -> bool {
        self.entry.is_some() && self.ranges.iter().all(|range| files.contains(&range.path))
    }

    /// Removes the chunk from its file, with all that follows it.
    pub(crate) fn cut_off(&self) -> io::Result<()> {
        self.ranges.iter().try_for_each(|range| open_created(&range.path)?.set_len(range.offset))
    }

    /// Reads the chunk. Fails if a file has become shorter since it was scanned.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(self.bytes() as usize);
        for FileRange { path, offset, length } in &self.ranges {
            let mut file = open_to_read(path)?;
            file.seek(SeekFrom::Start(*offset))?;
            if file.take(*length as u64).read_to_end(&mut bytes)? < *length {
                return Err(io::Error::other(format!("{} changed while it was being saved", path.display())));
            }
        }
        Ok(bytes)
    }
}

/// Assigns the regular files of a tree to chunks, in the order in which they are found.
#[derive(Default)]
struct ChunkPlan {
    file_chunks: Vec<ChunkSource>,
    packs: Vec<ChunkSource>,
    last_pack_bytes: usize,
    /// The number of chunks that lie in holes, and are listed nevertheless.
    listed_holes: u64,
    /// The first name of each file, by device and inode. Further names are hard links.
    first_names: BTreeMap<(u64, u64), RawText>,
}

impl ChunkPlan {
    /// Adds the file at `path`, which has this `index` and `name` in the list, and returns its kind of entry.
    fn add_file(
        &mut self,
        index: usize,
        name: &RawText,
        path: &Path,
        metadata: &Metadata,
        named: &NamedFiles,
        cuts: &MemoryCuts,
    ) -> io::Result<EntryKind> {
        let inode = (metadata.dev(), metadata.ino());
        if let Some(first_name) = self.first_names.get(&inode) {
            return Ok(EntryKind::HardLink(first_name.clone()));
        }
        self.first_names.insert(inode, name.clone());
        if let Some(&(content, size)) = named.get(path) {
            return Ok(EntryKind::Named { size, content: content.to_string() });
        }
        let size = metadata.len();
        if is_in_data_folder(name.as_path()) && has_xattr(path, METACOPY) {
            return Ok(EntryKind::Metacopy { size, lower_path: attributes::read_redirect(path) });
        }
        if size > 0 && size < PACKED_BELOW {
            return Ok(self.add_to_pack(path, size as usize));
        }
        let positions = if size > CHUNK_BYTES as u64 { data_positions(path, size)? } else { vec![0] };
        let kind = match cuts.get(path) {
            Some(lengths) if is_cut_of(lengths, size) => {
                EntryKind::Memory { size, lengths: lengths.clone(), chunks: Vec::new() }
            }
            _ => self.cut_file(size, &positions),
        };
        for (offset, length) in kind.chunk_places() {
            let is_hole = matches!(kind, EntryKind::File { .. })
                && positions.binary_search(&(offset / CHUNK_BYTES as u64)).is_err();
            // A hole is not read. No bytes count as zeros.
            let ranges = vec![FileRange { path: path.to_owned(), offset, length: if is_hole { 0 } else { length } }];
            self.file_chunks.push(ChunkSource { entry: Some(index), ranges });
        }
        Ok(kind)
    }

    /// The job chooses a file's length, so the work must depend only on its data.
    fn cut_file(&mut self, size: u64, positions: &[u64]) -> EntryKind {
        let holes = size.div_ceil(CHUNK_BYTES as u64).saturating_sub(positions.len() as u64);
        if self.listed_holes + holes > LISTED_HOLES_MAX {
            return EntryKind::Sparse { size, positions: positions.to_vec(), chunks: Vec::new() };
        }
        self.listed_holes += holes;
        EntryKind::File { size, chunks: Vec::new() }
    }

    fn add_to_pack(&mut self, path: &Path, size: usize) -> EntryKind {
        if self.packs.is_empty() || self.last_pack_bytes + size > CHUNK_BYTES {
            self.packs.push(ChunkSource { entry: None, ranges: Vec::new() });
            self.last_pack_bytes = 0;
        }
        let pack = self.packs.len() - 1;
        let at = self.last_pack_bytes;
        self.packs[pack].ranges.push(FileRange { path: path.to_owned(), offset: 0, length: size });
        self.last_pack_bytes += size;
        EntryKind::Packed { pack, at, size }
    }

    fn close_pack(&mut self) {
        self.last_pack_bytes = CHUNK_BYTES;
    }

    fn into_sources(mut self) -> Vec<ChunkSource> {
        self.file_chunks.append(&mut self.packs);
        self.file_chunks
    }
}

/// Returns the positions of the chunks of a file that do not lie in holes.
fn data_positions(path: &Path, size: u64) -> io::Result<Vec<u64>> {
    let file = open_to_read(path)?;
    let seek = |offset: u64, whence| lseek(&file, offset as i64, whence).map(|found| (found as u64).min(size));
    let mut positions = Vec::new();
    let mut offset = 0;
    while offset < size {
        let start = match seek(offset, Whence::SeekData) {
            Ok(start) if start < size => start,
            Ok(_) | Err(Errno::ENXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let end = seek(start, Whence::SeekHole)?.max(start + 1).div_ceil(CHUNK_BYTES as u64);
        positions.extend(start / CHUNK_BYTES as u64..end);
        offset = end * CHUNK_BYTES as u64;
    }
    Ok(positions)
}

/// Root reads a job's files, so it follows no link and waits for no pipe.
fn open_to_read(path: &Path) -> io::Result<fs::File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// Returns whether a chunk holds only zeros. Such a chunk is not stored, and becomes a hole in the restored file.
pub(crate) fn is_all_zeros(bytes: &[u8]) -> bool {
    // Slices are compared many bytes at a time, which a loop over bytes is not.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|part| part == &ZEROS[..part.len()])
}

/// Opens an existing file, such as one that [`Entry::create`] has made, to write its contents.
pub fn open_created(path: &Path) -> io::Result<fs::File> {
    OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(path)
}

/// Lists the trees with these names in `base`. Returns their entries, which name no chunks yet, and the chunks to read,
/// in the order in which their names belong into the list. The files in `named` get no chunks. In place of the folder
/// of `received`, its files of pages are listed, with their chunks. `check` may end the work with an error.
pub(super) fn scan(
    base: &Path,
    names: &[&str],
    slot: Option<Slot>,
    named: &NamedFiles,
    cuts: &MemoryCuts,
    received: Option<&ReceivedMemory>,
    check: &dyn Fn() -> io::Result<()>,
) -> io::Result<(Vec<Entry>, Vec<ChunkSource>)> {
    let mut entries = Vec::new();
    let mut plan = ChunkPlan::default();
    let mut attribute_bytes = 0;
    let parents: Vec<PathBuf> = names.iter().map(|name| volume::parent_of(base, name)).collect();
    let mut pending: Vec<_> = parents.iter().zip(names).rev().map(|(base, name)| (base, base.join(name))).collect();
    while let Some((base, path)) = pending.pop() {
        check()?;
        // A folder has the same packs whichever others are listed with it.
        if path.parent() == Some(base) {
            plan.close_pack();
        }
        let metadata = fs::symlink_metadata(&path)?;
        let name = RawText::from(path.strip_prefix(base).map_err(io::Error::other)?);
        if let Some(received) = received.filter(|received| received.folder() == path) {
            entries.extend(received.files().iter().map(|file| received_entry(file, &name, &metadata, slot)));
            continue;
        }
        let file_type = metadata.file_type();
        let kind = if file_type.is_dir() {
            for child in fs::read_dir(&path)? {
                pending.push((base, child?.path()));
            }
            let lower_path = attributes::read_redirect(&path).filter(|_| is_in_data_folder(name.as_path()));
            lower_path.map_or(EntryKind::Folder, EntryKind::RenamedFolder)
        } else if file_type.is_symlink() {
            EntryKind::Link(RawText::from(fs::read_link(&path)?.as_path()))
        } else if file_type.is_fifo() {
            EntryKind::Fifo
        } else if file_type.is_file() {
            plan.add_file(entries.len(), &name, &path, &metadata, named, cuts)?
        } else if file_type.is_char_device() && metadata.rdev() == 0 {
            EntryKind::Whiteout
        } else {
            // A socket is created again by the program that listens on it, and a job has no devices here.
            continue;
        };
        let opaque = file_type.is_dir() && has_xattr(&path, OPAQUE);
        let (uid, gid) = listed_owner(&metadata, slot);
        let modified = listed_time(&metadata);
        let attributes = UserAttributes::read(&path, &mut attribute_bytes)?;
        entries.push(Entry { path: name, mode: metadata.mode(), uid, gid, opaque, modified, attributes, kind });
    }
    Ok((entries, plan.into_sources()))
}

/// Returns the entry of a file of pages. It is beside the `folder` of the received memory, and has its owner.
fn received_entry(file: &ReceivedFile, folder: &RawText, metadata: &Metadata, slot: Option<Slot>) -> Entry {
    let size = file.lengths.iter().copied().map(u64::from).sum();
    let (uid, gid) = listed_owner(metadata, slot);
    Entry {
        path: RawText::from(folder.as_path().with_file_name(&file.name).as_path()),
        mode: libc::S_IFREG | 0o644,
        uid,
        gid,
        opaque: false,
        modified: listed_time(metadata),
        attributes: UserAttributes::default(),
        kind: EntryKind::Memory { size, lengths: file.lengths.clone(), chunks: file.chunks.clone() },
    }
}

/// Returns a file's user and group as the list stores them.
fn listed_owner(metadata: &Metadata, slot: Option<Slot>) -> (u32, u32) {
    let owner = (metadata.uid(), metadata.gid());
    let Some(slot) = slot else { return owner };
    let (uid, gid) = slot.inside(owner);
    (uid.unwrap_or(NODE_ID), gid.unwrap_or(NODE_ID))
}

/// Returns a file's time of modification. One before 1970 cannot be serialised, and becomes the start of 1970.
fn listed_time(metadata: &Metadata) -> Option<SystemTime> {
    metadata.modified().ok().map(|time| time.max(SystemTime::UNIX_EPOCH))
}

impl Entry {
    pub(super) fn path(&self) -> &Path {
        self.path.as_path()
    }

    /// Returns the names of the chunks that hold only this file.
    pub(crate) fn chunk_names(&self) -> &[String] {
        match &self.kind {
            EntryKind::File { chunks, .. } | EntryKind::Sparse { chunks, .. } | EntryKind::Memory { chunks, .. } => {
                chunks
            }
            _ => &[],
        }
    }

    /// Returns the name and size of the contents, if the entry only names them.
    pub(crate) fn named_content(&self) -> io::Result<Option<(Digest, u64)>> {
        let EntryKind::Named { size, content } = &self.kind else { return Ok(None) };
        Ok(Some((Digest::from_hex(content).ok_or_else(super::damaged)?, *size)))
    }

    /// Replaces the owner in a sealed job's list by ids of this machine. What is given to root loses its special mode
    /// bits, and is writable only by root.
    fn assign_owner(&mut self, slot: Slot, is_in_node_folder: bool) {
        let is_from_node = self.uid == NODE_ID || self.path.as_path().starts_with("checkpoint");
        if is_in_node_folder && (self.kind.is_folder() || is_from_node) {
            self.uid = 0;
            self.gid = 0;
            self.mode = if self.kind.is_folder() { 0o755 } else { self.mode & 0o755 };
            return;
        }
        // Elsewhere, the node's files go to the root of the container.
        let uid = if self.uid == NODE_ID { 0 } else { self.uid };
        let gid = if self.gid == NODE_ID { 0 } else { self.gid };
        (self.uid, self.gid) = slot.outside((uid, gid));
    }

    /// Sets the time of modification of the entry below `base`. Call it when the whole tree has been written, because a
    /// new name changes the time of its folder.
    pub(crate) fn restore_modified_time(&self, base: &Path) -> io::Result<()> {
        let Some(modified) = self.modified else { return Ok(()) };
        let time = TimeSpec::from_duration(modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        let path = join_inside(base, &self.path)?;
        Ok(utimensat(AT_FDCWD, &path, &TimeSpec::UTIME_OMIT, &time, UtimensatFlags::NoFollowSymlink)?)
    }

    /// Creates the entry below `base`. For a regular file, returns its path: it has its full size, but holds only
    /// zeros.
    pub(super) fn create(&self, base: &Path) -> io::Result<Option<PathBuf>> {
        let path = join_inside(base, &self.path)?;
        match &self.kind {
            EntryKind::Folder => create_folder(&path)?,
            EntryKind::RenamedFolder(lower_path) => {
                create_folder(&path)?;
                attributes::write_redirect(&path, lower_path)?;
            }
            EntryKind::Metacopy { size, lower_path } => {
                create_file(&path, *size)?;
                set_xattr(&path, METACOPY, b"")?;
                if let Some(lower_path) = lower_path {
                    attributes::write_redirect(&path, lower_path)?;
                }
            }
            EntryKind::Link(target) => std::os::unix::fs::symlink(target.as_path(), &path)?,
            EntryKind::Fifo => nix::unistd::mkfifo(&path, Mode::S_IRWXU)?,
            EntryKind::Whiteout => nix::sys::stat::mknod(&path, SFlag::S_IFCHR, Mode::empty(), 0)?,
            EntryKind::HardLink(target) => {
                fs::hard_link(join_inside(base, target)?, &path)?;
                return Ok(None);
            }
            EntryKind::Sparse { size, .. } => create_file(&path, *size)?,
            EntryKind::File { .. } | EntryKind::Memory { .. } | EntryKind::Named { .. } | EntryKind::Packed { .. } => {
                create_file(&path, self.kind.content_bytes())?;
            }
        }
        std::os::unix::fs::lchown(&path, Some(self.uid), Some(self.gid))?;
        if self.opaque {
            set_xattr(&path, OPAQUE, b"y")?;
        }
        self.attributes.write(&path)?;
        // The mode comes after the owner, whose change clears the set-id bits. For a link, it would change the target.
        if !matches!(self.kind, EntryKind::Link(_)) {
            fs::set_permissions(&path, Permissions::from_mode(self.mode & 0o7777))?;
        }
        Ok(self.kind.has_contents().then_some(path))
    }
}

/// Appends a listed path to `base`. Fails if it is absolute or contains `..`.
fn join_inside(base: &Path, path: &RawText) -> io::Result<PathBuf> {
    if !path.as_path().components().all(|component| matches!(component, Component::Normal(_))) {
        return Err(leads_outside(path));
    }
    Ok(base.join(path.as_path()))
}

fn create_file(path: &Path, size: u64) -> io::Result<()> {
    OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?.set_len(size)
}

fn create_folder(path: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a list from words: `a/` is a folder, `a>` a symbolic link, `a=b` a hard link to `b`, `a#` a file whose
    /// contents are named, `a~` one whose contents are in a lower layer, and `a` any other file. A path that contains
    /// `job` belongs to user 5, all others to the node.
    fn entries(words: &str) -> Vec<Entry> {
        let entry = |word: &str| {
            let (path, kind) = match word.split_once('=') {
                Some((path, other)) => (path, EntryKind::HardLink(other.into())),
                None if word.ends_with('/') => (word, EntryKind::Folder),
                None if word.ends_with('>') => (word, EntryKind::Link("/etc".into())),
                None if word.ends_with('~') => (word, EntryKind::Metacopy { size: 1, lower_path: Some("/a".into()) }),
                None if word.ends_with('#') => (word, EntryKind::Named { size: 1, content: String::new() }),
                None => (word, EntryKind::File { size: 0, chunks: Vec::new() }),
            };
            let path = path.trim_end_matches(['/', '>']).into();
            let uid = if word.contains("job") { 5 } else { NODE_ID };
            Entry {
                path,
                mode: 0o4777,
                uid,
                gid: uid,
                opaque: false,
                modified: None,
                attributes: Default::default(),
                kind,
            }
        };
        words.split(' ').map(entry).collect()
    }

    #[test]
    fn a_forged_list_makes_root_follow_no_link_and_give_nothing_away() {
        let slot = Some(Slot { first: 1 << 30, uid: 5, gid: 5 });
        let forged = [
            "upper>",
            "upper/ upper/a> upper/a/b",
            "upper/ upper/a> upper/a/",
            "upper/ upper/a> upper/b=upper/a/passwd",
            "tmp/a",
            "overlays/ overlays/0>",
            "upper/ upper/a~",
            "upper/ upper/a> upper/a/b#",
        ];
        for words in forged {
            sanitize(&mut entries(words), None).and(Ok(words)).unwrap_err();
        }
        for words in
            ["run/ run/steps>", "checkpoint/img/ checkpoint/img/a>", "run/ run/a upper/ upper/b=run/a", "run/ run/a#"]
        {
            sanitize(&mut entries(words), slot).and(Ok(words)).unwrap_err();
        }
        let mut with_capabilities = entries("upper/ upper/a");
        with_capabilities[1].attributes = serde_json::from_str(r#"[["security.capability", ""]]"#).unwrap();
        sanitize(&mut with_capabilities, None).unwrap_err();
        let mut sound = entries("run/ run/job/ run/init run/job.out upper/ upper/job");
        sanitize(&mut sound, slot).unwrap();
        let made: Vec<_> = sound.iter().map(|entry| (entry.uid, entry.mode)).collect();
        let root = 1 << 30;
        let user = root + 5;
        assert_eq!(made, [(0, 0o755), (0, 0o755), (0, 0o755), (user, 0o4777), (root, 0o4777), (user, 0o4777)]);
    }
}
