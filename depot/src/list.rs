//! Lists of files. Users and other labs make them, so no list is used before [`check`] has passed it.

use std::{
    collections::{BTreeMap, HashSet},
    ffi::OsStr,
    io::{self, BufRead, Read},
    os::unix::ffi::OsStrExt,
    path::{Component, Path},
    time::{Duration, SystemTime},
};

use gpun_core::Digest;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use crate::{
    client::{Source, name, read_whole},
    error::DepotError,
    pack,
    walk::is_protected,
};

/// The longest list, in bytes.
pub const BYTES_MAX: u64 = 128 << 20;

/// The most entries of a list.
pub const ENTRIES_MAX: usize = 1_000_000;

/// The longest path and the longest link, in bytes. It leaves room for the workspace's own path.
pub const PATH_MAX: usize = 3072;

/// The longest name in a folder, in bytes.
pub const NAME_MAX: usize = 255;

/// Each file counts for at least this many bytes of a quota, because even a tiny one takes a block of the disk.
pub const BLOCK_BYTES: u64 = 4096;

/// The longest encoded entry, in bytes. Decoding can take thirty times as much memory.
const ENTRY_BYTES_MAX: usize = 5 << 20;

/// Protobuf's tag for `entries`, the only field of a list.
const ENTRY_TAG: u8 = 0x0a;

/// Returns what a plain file takes of a quota.
pub(crate) fn charged_size(file: &FileEntry) -> u64 {
    file.size.max(BLOCK_BYTES)
}

pub fn path(entry: &FileEntry) -> &Path {
    as_path(&entry.path)
}

pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Splits a path of a list into its folder, which is empty at the top, and its last name.
pub fn split_path(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

/// The reverse of [`split_path`].
pub fn join_path(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, name].join(&b'/') }
}

/// Returns the paths of the folders that lead to a path, the outermost first.
pub fn ancestors(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    (0..path.len()).filter(|index| path[*index] == b'/').map(|slash| &path[..slash])
}

/// Returns a short path for a file whose own does not fit into a list: a folder named after that path, and the file's name.
pub fn shortened(path: &[u8]) -> Vec<u8> {
    let hash = blake3::hash(path).to_hex();
    join_path(&hash.as_bytes()[..12], split_path(path).1)
}

pub fn modified(entry: &FileEntry) -> SystemTime {
    let distance = Duration::from_nanos(entry.modified_ns.unsigned_abs());
    if entry.modified_ns < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

/// Returns the folders whose time of modification is known. Programs find their newest checkpoint by that time.
pub(crate) fn dated_folders(list: &FileList) -> impl Iterator<Item = &FileEntry> {
    list.entries.iter().filter(|entry| entry.kind() == Kind::Folder && entry.modified_ns != 0)
}

pub fn by_path(list: &FileList) -> BTreeMap<&[u8], &FileEntry> {
    list.entries.iter().map(|entry| (entry.path.as_slice(), entry)).collect()
}

/// Returns the plain files, without folders and links.
pub fn files(list: &FileList) -> impl Iterator<Item = &FileEntry> {
    list.entries.iter().filter(|entry| entry.kind() == Kind::File)
}

/// Returns the names of the plain files' contents.
pub fn contents(list: &FileList) -> impl Iterator<Item = Digest> {
    files(list).filter_map(|entry| name(&entry.content).ok())
}

/// Returns the name and size of what the depot stores of an entry: a plain file's packs, or else its contents.
pub fn stored_parts(entry: &FileEntry) -> impl Iterator<Item = (Digest, u64)> {
    let whole = (entry.kind() == Kind::File && entry.packs.is_empty()).then_some((&entry.content, entry.size));
    let packs = entry.packs.iter().map(|pack| (&pack.name, pack.size));
    whole.into_iter().chain(packs).filter_map(|(content, size)| Some((name(content).ok()?, size)))
}

/// Returns the names of all [`stored_parts`] of a list.
pub fn stored(list: &FileList) -> impl Iterator<Item = Digest> {
    list.entries.iter().flat_map(stored_parts).map(|(content, _)| content)
}

/// Returns the sum of the plain files' sizes.
pub fn bytes(list: &FileList) -> u64 {
    files(list).fold(0, |sum, entry| sum.saturating_add(entry.size))
}

/// True if both are folders, links to the same place, or files with the same bytes.
pub fn has_same_contents(one: &FileEntry, other: &FileEntry) -> bool {
    one.kind == other.kind && one.content == other.content
}

/// True if two entries of one kind have the same mode and time. A folder's time alone is no change to deliver.
pub fn has_same_attributes(one: &FileEntry, other: &FileEntry) -> bool {
    match one.kind() {
        Kind::Link => true,
        Kind::Folder => one.mode == other.mode,
        Kind::File => one.mode == other.mode && one.modified_ns == other.modified_ns,
    }
}

/// Returns the entries of `after` that `before` lacks, or has with other contents. Modes and times do not count.
pub fn with_new_contents<'a>(before: &FileList, after: &'a FileList) -> Vec<&'a FileEntry> {
    let before = by_path(before);
    let mut changed = Vec::new();
    for entry in &after.entries {
        if before.get(entry.path.as_slice()).is_none_or(|old| !has_same_contents(old, entry)) {
            changed.push(entry);
        }
    }
    changed
}

/// Returns an entry for a folder that a list needs only because of what is in it.
pub fn folder_entry(path: &[u8]) -> FileEntry {
    FileEntry { path: path.to_vec(), kind: Kind::Folder.into(), mode: 0o700, ..FileEntry::default() }
}

/// Checks that each path is below the top, occurs once, and leads only through folders that the list has before it.
pub fn check(list: &FileList) -> io::Result<()> {
    let mut folders: HashSet<&[u8]> = HashSet::new();
    let mut seen = HashSet::new();
    for entry in &list.entries {
        let (parent, _) = split_path(&entry.path);
        let is_inside = parent.is_empty() || folders.contains(parent);
        if !(is_inside && has_valid_path(entry) && has_valid_content(entry) && seen.insert(&entry.path)) {
            return Err(DepotError::Invalid(format!("a list of files is not valid at {:?}", path(entry))).into());
        }
        if entry.kind() == Kind::Folder {
            folders.insert(&entry.path);
        }
    }
    Ok(())
}

fn has_valid_path(entry: &FileEntry) -> bool {
    let (_, name) = split_path(&entry.path);
    let is_name = !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    is_name && !entry.path.starts_with(b"/") && entry.path.len() <= PATH_MAX
}

fn has_valid_content(entry: &FileEntry) -> bool {
    match Kind::try_from(entry.kind) {
        Ok(Kind::File) => name(&entry.content).is_ok() && pack::has_valid_packs(entry),
        _ if !entry.packs.is_empty() => false,
        Ok(Kind::Link) => (1..=PATH_MAX).contains(&entry.content.len()) && !entry.content.contains(&0),
        Ok(Kind::Folder) => entry.content.is_empty(),
        Err(_) => false,
    }
}

/// Decodes a list and checks it.
pub fn decode(mut bytes: &[u8]) -> io::Result<FileList> {
    let mut list = FileList::default();
    // Two bytes encode an entry that takes fifty times as much memory, so entries are counted while they are decoded.
    while !bytes.is_empty() {
        bytes = bytes.strip_prefix(&[ENTRY_TAG]).ok_or_else(damaged)?;
        if list.entries.len() >= ENTRIES_MAX {
            return Err(damaged());
        }
        let length = read_length(&mut bytes)?;
        let (encoded, rest) = bytes.split_at_checked(length).ok_or_else(damaged)?;
        bytes = rest;
        list.entries.push(FileEntry::decode(encoded).ok().filter(pack::has_valid_packs).ok_or_else(damaged)?);
    }
    check(&list)?;
    Ok(list)
}

/// Calls `visit` with the name of each plain file's contents in an encoded list, which is never in memory as a whole.
/// The paths of the entries are not checked.
pub fn visit_contents(encoded: impl BufRead, mut visit: impl FnMut(Digest)) -> io::Result<()> {
    let mut rest = encoded.take(BYTES_MAX);
    let mut bytes = Vec::new();
    while let Some(tag) = rest.by_ref().bytes().next() {
        if tag? != ENTRY_TAG {
            return Err(damaged());
        }
        let length = read_length(&mut rest)?;
        bytes.clear();
        if rest.by_ref().take(length as u64).read_to_end(&mut bytes)? < length {
            return Err(damaged());
        }
        let entry = FileEntry::decode(bytes.as_slice()).map_err(|_| damaged())?;
        if entry.kind() == Kind::File {
            visit(name(&entry.content).map_err(|_| damaged())?);
        }
    }
    Ok(())
}

/// Reads the length that precedes an entry. Four groups of seven bits hold any length that is allowed.
fn read_length(from: &mut impl BufRead) -> io::Result<usize> {
    let mut length = 0;
    for (group, byte) in from.bytes().take(4).enumerate() {
        let byte = byte?;
        length |= usize::from(byte & 0x7f) << (7 * group);
        if byte < 0x80 {
            return if length <= ENTRY_BYTES_MAX { Ok(length) } else { Err(damaged()) };
        }
    }
    Err(damaged())
}

fn damaged() -> io::Error {
    DepotError::Invalid("a list of files is damaged, or has too many entries".to_owned()).into()
}

/// Fetches a list and checks it.
pub fn fetch(source: &mut dyn Source, name: Digest) -> io::Result<FileList> {
    decode(&fetch_encoded(source, name)?)
}

pub(crate) fn fetch_encoded(source: &mut dyn Source, name: Digest) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.get(&[name], &mut |_, size, from| {
        bytes = read_whole(from, size, BYTES_MAX)?;
        Ok(())
    })?;
    Ok(bytes)
}

/// True if a relative link leads to something inside the folder, whatever other such links are on its way.
///
/// `..` is allowed only at the start. After a name it could lead anywhere, because that name may be a link itself.
pub fn stays_inside(link: &FileEntry) -> bool {
    let depth = ancestors(&link.path).count();
    let parts: Vec<&[u8]> = link.content.split(|byte| *byte == b'/').filter(|part| *part != b".").collect();
    let up = parts.iter().take_while(|part| **part == b"..").count();
    !link.content.starts_with(b"/") && up <= depth && parts[up..].iter().all(|part| *part != b"..")
}

/// True if a link leads into the workspace at `root`, by a relative path or by the workspace's own.
fn leads_into(link: &FileEntry, root: &Path) -> bool {
    match as_path(&link.content).strip_prefix(root) {
        Ok(inside) if root.is_absolute() => inside.components().all(|part| part != Component::ParentDir),
        _ => stays_inside(link),
    }
}

/// True if any part of a path is [protected](is_protected).
pub fn has_protected_part(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(is_protected)
}

/// True if a job's entry may be created in the workspace at `root`. Another lab wrote the list, so a link must not lead out, and
/// nothing may be in or lead into `.git` or `.ssh`.
pub fn is_safe_at_home(entry: &FileEntry, root: &Path) -> bool {
    let is_unsafe_link = entry.kind() == Kind::Link && (!leads_into(entry, root) || has_protected_part(&entry.content));
    !is_unsafe_link && !has_protected_part(&entry.path)
}

/// Returns the links of a workspace whose targets a job lacks: they are outside of it, and not in an image's own folders.
pub fn leading_out<'a>(list: &'a FileList, root: &'a Path) -> impl Iterator<Item = &'a Path> {
    list.entries.iter().filter(move |entry| entry.kind() == Kind::Link && dangles_in_a_job(entry, root)).map(path)
}

fn dangles_in_a_job(link: &FileEntry, root: &Path) -> bool {
    let target = as_path(&link.content);
    !leads_into(link, root) && !target.starts_with("/usr") && !target.starts_with("/dev")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// `a/` is a folder, `a>b` a link and `a=text` a file.
    pub(crate) fn list(entries: &str) -> FileList {
        let entry = |word: &str| {
            let (kind, path, content, size) = match (word.split_once('>'), word.split_once('=')) {
                (Some((path, to)), _) => (Kind::Link, path, to.into(), 0),
                (_, Some((path, text))) => {
                    (Kind::File, path, blake3::hash(text.as_bytes()).as_bytes().into(), text.len())
                }
                _ => (Kind::Folder, word.strip_suffix('/').unwrap(), Vec::new(), 0),
            };
            FileEntry {
                path: path.into(),
                kind: kind.into(),
                content,
                size: size as u64,
                mode: 0o755,
                ..FileEntry::default()
            }
        };
        FileList { entries: entries.split_whitespace().map(entry).collect() }
    }

    #[test]
    fn no_path_leads_out_or_through_a_link() {
        for sound in ["", "a=1 b/ b/c/ b/c/d=2 e>/etc", "..a=1"] {
            assert_eq!(decode(&list(sound).encode_to_vec()).unwrap(), list(sound));
        }
        let wrong = [
            "../",
            "../a=1",
            "/a=1",
            "a/ a/../",
            "a/ a//b=1",
            "./",
            "a/b=1",
            "a>/etc a/b=1",
            "a>/etc a/",
            "a=1 a=2",
            "a>",
            "a\0=1",
        ];
        for entries in wrong {
            decode(&list(entries).encode_to_vec()).unwrap_err();
        }
        decode(b"\x0a\x05a").unwrap_err();
        decode(b"text").unwrap_err();
    }

    #[test]
    fn the_contents_of_a_list_are_read_entry_by_entry() {
        let files = list(&format!("a=1 d/ l>a {}=2", "n".repeat(200)));
        let encoded = files.encode_to_vec();
        let mut names = Vec::new();
        visit_contents(encoded.as_slice(), |name| names.push(name)).unwrap();
        assert_eq!(names, contents(&files).collect::<Vec<_>>());
        let wrong: [&[u8]; 4] = [&encoded[..encoded.len() - 1], b"text", b"\x0a", b"\x0a\xff\xff\xff\xff\x01"];
        for bytes in wrong {
            assert_eq!(visit_contents(bytes, |_| {}).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn a_link_stays_inside_or_may_not() {
        let rows = [
            ("a>b", true),
            ("a/b>../c/d", true),
            ("a>./b", true),
            ("a>../b", false),
            ("a>/b", false),
            ("a/b>c/../d", false),
        ];
        for (link, right) in rows {
            assert_eq!(stays_inside(&list(link).entries[0]), right, "{link}");
        }
    }

    #[test]
    fn a_link_by_the_workspaces_own_path_may_come_home() {
        let rows = [
            ("a>/w/r/e3.pt", true),
            ("a>/w", true),
            ("a>/w/../x", false),
            ("a>/work/x", false),
            ("a>/w/.git/config", false),
            ("a>b", true),
        ];
        for (link, right) in rows {
            assert_eq!(is_safe_at_home(&list(link).entries[0], Path::new("/w")), right, "{link}");
        }
    }
}
