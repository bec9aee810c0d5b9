//! A folder's tree as a checkpoint holds it: what is there by name, and contents in parts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use nix::sys::stat::{Mode, SFlag};
use serde::{Deserialize, Serialize};

use crate::sys::slot::Slot;
use crate::sys::text::RawText;
use crate::sys::{has_xattr, set_xattr};

/// Contents are cut at multiples of this.
pub const CHUNK: usize = 1 << 20;

/// Smaller files share a chunk: each object in the vault costs as much as many kilobytes.
const PACKED_BELOW: u64 = CHUNK as u64 / 4;

/// Marks a folder of an overlay that hides what is below it.
const OPAQUE: &str = "trusted.overlay.opaque";

/// What a checkpoint's list says of one name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry {
    path: RawText,
    mode: u32,
    uid: u32,
    gid: u32,
    #[serde(default)]
    opaque: bool,
    /// Of a sealed job's file, whose results are found by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    modified: Option<SystemTime>,
    /// What it is.
    pub what: What,
}

/// Stands for an owner who is nobody of a sealed job: the node.
const NODE: u32 = u32::MAX;

/// The folders of a sealed job that only the node writes in.
const NODES_FOLDERS: [&str; 2] = ["run", "checkpoint"];

/// Checks that each entry lies in a folder that the list itself has made, so that no link is followed; and, for a sealed job, gives all
/// to its slot and leaves it no more than files in the node's own folders. Root makes them, and another machine has written the list.
///
/// # Errors
/// The first entry that is not as [`look`] makes them.
pub fn admit(entries: &mut [Entry], slot: Option<Slot>) -> io::Result<()> {
    let mut known: BTreeMap<PathBuf, bool> = BTreeMap::new();
    let mut files = BTreeSet::new();
    for entry in entries {
        let (path, is_folder) = (entry.path.as_path(), matches!(entry.what, What::Folder));
        let parent = path.parent().filter(|parent| !["", "checkpoint"].iter().any(|top| parent == top));
        // The node never looks into the folder of the job's SSH server.
        let is_doors = path.starts_with(Path::new("run").join(gpun_init::door::FOLDER));
        let is_nodes = slot.is_some() && !is_doors && NODES_FOLDERS.iter().any(|folder| path.starts_with(folder));
        let is_allowed = match &entry.what {
            What::Folder | What::File { .. } | What::Packed { .. } => true,
            What::Fifo => !is_nodes || path.starts_with("run/steps"),
            What::Link(_) | What::Whiteout => !is_nodes,
            What::Same(other) => files.contains(other.as_path()) && !is_nodes,
        };
        let is_placed = parent.map_or(is_folder, |parent| known.get(parent) == Some(&true));
        if !is_allowed || !is_placed || known.insert(path.to_owned(), is_folder).is_some() {
            return Err(io::Error::other(format!("`{}` leads out of the checkpoint", entry.path.lossy())));
        }
        files.extend(
            (matches!(entry.what, What::File { .. } | What::Packed { .. }) && !is_nodes).then(|| path.to_owned()),
        );
        let Some(slot) = slot else { continue };
        let of_job = |id| if id == NODE { 0 } else { id };
        (entry.uid, entry.gid, entry.mode) = match () {
            () if is_nodes && is_folder => (0, 0, 0o755),
            () if is_nodes && (entry.uid == NODE || path.starts_with("checkpoint")) => (0, 0, entry.mode & 0o755),
            () => {
                let (uid, gid) = slot.outside((of_job(entry.uid), of_job(entry.gid)));
                (uid, gid, entry.mode)
            }
        };
    }
    Ok(())
}

/// What a name stands for.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum What {
    /// A folder; each comes before what is in it.
    Folder,
    /// A symbolic link.
    Link(RawText),
    /// A pipe.
    Fifo,
    /// Hides a file of an overlay's lower folders.
    Whiteout,
    /// A file.
    File {
        /// In bytes.
        size: u64,
        /// Names of its parts; one of nothing but zeros has none.
        chunks: Vec<String>,
    },
    /// A small file, in one of the list's packs.
    Packed {
        /// In which.
        pack: usize,
        /// Where in it.
        at: usize,
        /// In bytes.
        size: usize,
    },
    /// Another name of a file that stands before.
    Same(RawText),
}

/// What becomes one chunk: a part of a file, or a pack of small ones.
#[derive(Debug)]
pub struct Part {
    /// The file's place in the list; none: it is a pack.
    pub entry: Option<usize>,
    /// Files, and where in each how many bytes lie.
    pieces: Vec<(PathBuf, u64, usize)>,
}

impl Part {
    /// Its contents.
    ///
    /// # Errors
    /// A file cannot be read, or has become shorter.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(self.pieces.iter().map(|(.., size)| size).sum());
        for (path, at, size) in &self.pieces {
            let mut file =
                OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
            file.seek(SeekFrom::Start(*at))?;
            if file.take(*size as u64).read_to_end(&mut bytes)? < *size {
                return Err(io::Error::other(format!("{} has changed while it was saved", path.display())));
            }
        }
        Ok(bytes)
    }
}

/// The parts of all files, as they are found.
#[derive(Default)]
struct Parts {
    of_files: Vec<Part>,
    packs: Vec<Part>,
    /// How much the last pack holds.
    filled: usize,
}

impl Parts {
    fn add(&mut self, entry: usize, path: &Path, size: u64) -> What {
        if size == 0 || size >= PACKED_BELOW {
            let piece = |at: u64| vec![(path.to_owned(), at, (size - at).min(CHUNK as u64) as usize)];
            self.of_files.extend((0..size).step_by(CHUNK).map(|at| Part { entry: Some(entry), pieces: piece(at) }));
            return What::File { size, chunks: Vec::new() };
        }
        let size = size as usize;
        if self.packs.is_empty() || self.filled + size > CHUNK {
            self.packs.push(Part { entry: None, pieces: Vec::new() });
            self.filled = 0;
        }
        let (pack, at) = (self.packs.len() - 1, self.filled);
        self.packs[pack].pieces.push((path.to_owned(), 0, size));
        self.filled += size;
        What::Packed { pack, at, size }
    }
}

/// Nothing but zeros takes no room, here and there.
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Writes a part of a file that [`Entry::make`] made.
///
/// # Errors
/// The disk is full.
pub fn write(path: &Path, number: usize, bytes: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
    file.write_all_at(bytes, (number * CHUNK) as u64)
}

/// All that is below those names of a folder, and the parts that are to be read, in the order of their names in the list.
///
/// # Errors
/// Something cannot be read.
pub fn look(base: &Path, names: &[&str], slot: Option<Slot>) -> io::Result<(Vec<Entry>, Vec<Part>)> {
    let (mut entries, mut parts) = (Vec::new(), Parts::default());
    // Files with several names, by device and number.
    let mut seen: BTreeMap<(u64, u64), RawText> = BTreeMap::new();
    let mut left: Vec<PathBuf> = names.iter().rev().map(|name| base.join(name)).collect();
    while let Some(at) = left.pop() {
        let meta = fs::symlink_metadata(&at)?;
        let inside = at.strip_prefix(base).map_err(io::Error::other)?;
        let name = RawText::from(inside);
        let kind = meta.file_type();
        let what = if kind.is_dir() {
            for entry in fs::read_dir(&at)? {
                left.push(entry?.path());
            }
            What::Folder
        } else if kind.is_symlink() {
            What::Link(RawText::from(fs::read_link(&at)?.as_path()))
        } else if kind.is_fifo() {
            What::Fifo
        } else if kind.is_file() {
            match seen.get(&(meta.dev(), meta.ino())) {
                Some(other) => What::Same(other.clone()),
                None => {
                    seen.insert((meta.dev(), meta.ino()), name.clone());
                    parts.add(entries.len(), &at, meta.len())
                }
            }
        } else if kind.is_char_device() && meta.rdev() == 0 {
            What::Whiteout
        } else {
            // Sockets are made again by the program that listens, and there are no devices.
            continue;
        };
        let opaque = kind.is_dir() && has_xattr(&at, OPAQUE);
        let owner = (meta.uid(), meta.gid());
        let (uid, gid) =
            slot.map(|slot| slot.inside(owner)).map_or(owner, |(uid, gid)| (uid.unwrap_or(NODE), gid.unwrap_or(NODE)));
        let modified =
            meta.modified().ok().filter(|at| slot.is_some() && kind.is_file() && *at >= SystemTime::UNIX_EPOCH);
        entries.push(Entry { path: name, mode: meta.mode(), uid, gid, opaque, modified, what });
    }
    parts.of_files.append(&mut parts.packs);
    Ok((entries, parts.of_files))
}

impl Entry {
    /// Names of a file's parts.
    pub fn chunks(&self) -> &[String] {
        if let What::File { chunks, .. } = &self.what { chunks } else { &[] }
    }

    /// Gives the file that was made of it its time, once it is written.
    ///
    /// # Errors
    /// It is gone.
    pub fn finish(&self, file: &Path) -> io::Result<()> {
        self.modified.map_or(Ok(()), |at| File::open(file)?.set_modified(at))
    }

    /// Makes it in a folder, a file with nothing but zeros. Gives a file's path.
    ///
    /// # Errors
    /// It leads out of the folder, or is there already.
    pub fn make(&self, into: &Path) -> io::Result<Option<PathBuf>> {
        let inside = |path: &RawText| {
            let plain = path.as_path().components().all(|part| matches!(part, Component::Normal(_)));
            let error = || io::Error::other(format!("`{}` leads out of the checkpoint", path.lossy()));
            plain.then(|| into.join(path.as_path())).ok_or_else(error)
        };
        let at = inside(&self.path)?;
        match &self.what {
            What::Folder => DirBuilder::new().mode(0o700).create(&at).or_else(exists)?,
            What::Link(to) => std::os::unix::fs::symlink(to.as_path(), &at)?,
            What::Fifo => nix::unistd::mkfifo(&at, nix::sys::stat::Mode::S_IRWXU)?,
            What::Whiteout => nix::sys::stat::mknod(&at, SFlag::S_IFCHR, Mode::empty(), 0)?,
            What::Same(other) => return fs::hard_link(inside(other)?, &at).map(|()| None),
            What::File { size, .. } => create(&at)?.set_len(*size)?,
            What::Packed { size, .. } => create(&at)?.set_len(*size as u64)?,
        }
        std::os::unix::fs::lchown(&at, Some(self.uid), Some(self.gid))?;
        if self.opaque {
            set_xattr(&at, OPAQUE, b"y")?;
        }
        if !matches!(self.what, What::Link(_)) {
            fs::set_permissions(&at, Permissions::from_mode(self.mode & 0o7777))?;
        }
        Ok(matches!(self.what, What::File { .. } | What::Packed { .. }).then_some(at))
    }
}

fn create(at: &Path) -> io::Result<File> {
    OpenOptions::new().create_new(true).write(true).mode(0o600).open(at)
}

fn exists(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a/` is a folder, `a>` a link, `a=b` another name of b, and `a` a file.
    fn entries(words: &str) -> Vec<Entry> {
        let entry = |word: &str| {
            let (path, what) = match word.split_once('=') {
                Some((path, other)) => (path, What::Same(other.into())),
                None if word.ends_with('/') => (word, What::Folder),
                None if word.ends_with('>') => (word, What::Link("/etc".into())),
                None => (word, What::File { size: 0, chunks: Vec::new() }),
            };
            let (path, uid) = (path.trim_end_matches(['/', '>']).into(), if word.contains("job") { 5 } else { NODE });
            Entry { path, mode: 0o4777, uid, gid: uid, opaque: false, modified: None, what }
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
        ];
        for words in forged {
            admit(&mut entries(words), None).and(Ok(words)).unwrap_err();
        }
        for words in ["run/ run/steps>", "checkpoint/img/ checkpoint/img/a>", "run/ run/a upper/ upper/b=run/a"] {
            admit(&mut entries(words), slot).and(Ok(words)).unwrap_err();
        }
        let mut sound = entries("run/ run/job/ run/init run/job.out upper/ upper/job");
        admit(&mut sound, slot).unwrap();
        let made: Vec<_> = sound.iter().map(|entry| (entry.uid, entry.mode)).collect();
        let (root, user) = (1 << 30, (1 << 30) + 5);
        assert_eq!(made, [(0, 0o755), (0, 0o755), (0, 0o755), (user, 0o4777), (root, 0o4777), (user, 0o4777)]);
    }
}
