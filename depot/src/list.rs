//! Lists of files. Users and other labs make them, so none is used before [`check`] has passed it.

use std::{
    collections::{BTreeMap, HashSet},
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt,
    path::Path,
    time::{Duration, SystemTime},
};

use gpun_core::Digest;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use crate::client::{Source, name, read_whole};

/// The longest list, in bytes.
pub const BYTES_MAX: u64 = 128 << 20;

/// The most entries of a list.
pub const ENTRIES_MAX: usize = 1_000_000;

/// The longest path and the longest link, in bytes. The workspace's own path comes before it.
const PATH_MAX: usize = 3072;

/// An entry's path.
pub fn path(entry: &FileEntry) -> &Path {
    Path::new(OsStr::from_bytes(&entry.path))
}

/// When an entry was changed.
pub fn modified(entry: &FileEntry) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(entry.modified_ns.try_into().unwrap_or(0))
}

/// The entries by their paths.
pub fn by_path(list: &FileList) -> BTreeMap<&[u8], &FileEntry> {
    list.entries.iter().map(|entry| (entry.path.as_slice(), entry)).collect()
}

/// The plain files.
pub fn files(list: &FileList) -> impl Iterator<Item = &FileEntry> {
    list.entries.iter().filter(|entry| entry.kind() == Kind::File)
}

/// The names of the plain files' contents, of a list that is sound.
pub fn contents(list: &FileList) -> impl Iterator<Item = Digest> {
    files(list).filter_map(|entry| name(&entry.content).ok())
}

/// What the plain files hold.
pub fn bytes(list: &FileList) -> u64 {
    files(list).fold(0, |sum, entry| sum.saturating_add(entry.size))
}

/// Checks that each path lies below the folder, stands once, and leads through nothing but folders of the list.
///
/// # Errors
/// The first entry that does not.
pub fn check(list: &FileList) -> io::Result<()> {
    let (mut folders, mut all) = (HashSet::from([&[][..]]), HashSet::new());
    for entry in &list.entries {
        let mut parts = entry.path.rsplitn(2, |byte| *byte == b'/');
        let (last, parent) = (parts.next().unwrap_or_default(), parts.next());
        let has_content = match Kind::try_from(entry.kind) {
            Ok(Kind::File) => name(&entry.content).is_ok(),
            Ok(Kind::Link) => (1..=PATH_MAX).contains(&entry.content.len()) && !entry.content.contains(&0),
            Ok(Kind::Folder) => entry.content.is_empty(),
            Err(_) => false,
        };
        let is_named = !matches!(last, b"" | b"." | b"..") && !last.contains(&0) && entry.path.len() <= PATH_MAX;
        let is_inside = parent.is_none_or(|parent| !parent.is_empty() && folders.contains(parent));
        if !(has_content && is_named && is_inside && all.insert(&entry.path)) {
            let why = format!("a list of files is not sound at {:?}", path(entry));
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        folders.extend((entry.kind() == Kind::Folder).then_some(entry.path.as_slice()));
    }
    Ok(())
}

/// Reads a list, and checks it.
///
/// # Errors
/// It is none, or not sound.
pub fn decode(mut bytes: &[u8]) -> io::Result<FileList> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a list of files is damaged, or has too many entries");
    let mut list = FileList::default();
    // One entry after the other: two bytes make one, which takes fifty times as much memory.
    while let Some(rest) = bytes.strip_prefix(b"\x0a").filter(|_| list.entries.len() < ENTRIES_MAX) {
        bytes = rest;
        list.entries.push(FileEntry::decode_length_delimited(&mut bytes).map_err(|_| damaged())?);
    }
    if bytes.is_empty() { check(&list).map(|()| list) } else { Err(damaged()) }
}

/// Fetches a list.
///
/// # Errors
/// It is not there, or not sound.
pub fn fetch(source: &mut dyn Source, name: Digest) -> io::Result<FileList> {
    let mut bytes = Vec::new();
    source.get(&[name], &mut |_, size, from| read_whole(from, size, BYTES_MAX).map(|whole| bytes = whole))?;
    decode(&bytes)
}

/// True if a link leads to something inside of the folder, whatever other such links there are on its way.
pub fn stays_inside(link: &FileEntry) -> bool {
    let depth = link.path.iter().filter(|byte| **byte == b'/').count();
    let parts = || link.content.split(|byte| *byte == b'/').filter(|part| *part != b".");
    let up = parts().take_while(|part| *part == b"..").count();
    !link.content.starts_with(b"/") && up <= depth && parts().skip(up).all(|part| part != b"..")
}

/// The links of a workspace that lead to nothing that a job has: out of it, and not into an image's own folders.
pub fn leading_out<'a>(list: &'a FileList, root: &'a Path) -> impl Iterator<Item = &'a Path> {
    let leads_out = move |link: &&FileEntry| {
        let to = Path::new(OsStr::from_bytes(&link.content));
        !stays_inside(link) && !to.starts_with(root) && !to.starts_with("/usr") && !to.starts_with("/dev")
    };
    list.entries.iter().filter(|entry| entry.kind() == Kind::Link).filter(leads_out).map(path)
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
}
