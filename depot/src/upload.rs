//! Sends files to the depot. Workspaces, pushes, snapshots, the files of checkpoints and data all go through here.
//!
//! Each of those finds out which contents the depot lacks, puts them, and then commits a list that names them. Files
//! that no list names are collected, so an upload that breaks changes nothing, and can be repeated.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use gpun_core::Digest;
use gpun_proto::pb::{
    DepotContent, DepotContents, DepotLacking, DepotPatch, DepotSize, FileEntry, FileList, depot_ask::Ask,
    file_entry::Kind,
};

use crate::{
    client::{Depot, NAMES_MAX},
    error::{DepotError, if_present, with_path},
    list,
    send::Progress,
};

/// The size of the blocks of a [`DepotPatch`].
pub const PATCH_BLOCK_BYTES: u64 = 1 << 20;

/// Any number of files on their way to the depot, each under a key of the caller's.
///
/// The depot names the bytes that arrive, so a file that changes meanwhile still gets a true name. Nothing waits for
/// a single file: a refusal may be that of an earlier one. The connection stays usable after a refusal, but not after
/// a file could not be read to its stated size.
pub struct Upload<'a, K> {
    depot: &'a mut Depot,
    keys: Vec<K>,
    /// The names of the files that are on the depot's disk, which are the first of `keys`.
    names: Vec<Digest>,
}

impl<'a, K> Upload<'a, K> {
    pub fn new(depot: &'a mut Depot) -> Self {
        Self { depot, keys: Vec::new(), names: Vec::new() }
    }

    pub fn put(&mut self, key: K, size: u64, contents: impl Read) -> io::Result<()> {
        self.begin_file(key)?.put(size, contents)
    }

    /// Sends an encoded list of a snapshot, which the depot takes beyond the quota.
    pub(crate) fn put_list(&mut self, key: K, list: &[u8]) -> io::Result<()> {
        let size = list.len() as u64;
        self.begin_file(key)?.write_file(Ask::PutList(DepotSize { size }), size, list)
    }

    /// Sends a file as the blocks in which it differs from one that the depot has.
    pub(crate) fn put_patch(&mut self, key: K, patch: DepotPatch, blocks: impl Read) -> io::Result<()> {
        let size = patch.size;
        self.begin_file(key)?.write_file(Ask::PutPatch(patch), size, blocks)
    }

    /// Waits until all files are on the depot's disk, and returns their names.
    pub fn finish(mut self) -> io::Result<Vec<(K, Digest)>> {
        if self.names.len() < self.keys.len() {
            self.settle()?;
        }
        Ok(self.keys.into_iter().zip(self.names).collect())
    }

    fn begin_file(&mut self, key: K) -> io::Result<&mut Depot> {
        if self.keys.len() - self.names.len() == NAMES_MAX {
            self.settle()?;
        }
        self.keys.push(key);
        Ok(self.depot)
    }

    fn settle(&mut self) -> io::Result<()> {
        self.names.extend(self.depot.settle()?);
        if self.names.len() == self.keys.len() { Ok(()) } else { Err(unfitting_answer().into()) }
    }
}

/// Sends the files of a list that have no names yet, and fills those in. Each is sent with the size that it has
/// now, and one that has been deleted is dropped. `root` is for messages.
pub(crate) fn send_unnamed(
    depot: &mut Depot,
    list: &mut FileList,
    root: &Path,
    open: &dyn Fn(&FileEntry) -> io::Result<File>,
    progress: &mut Progress<'_>,
) -> io::Result<()> {
    let is_unnamed = |entry: &FileEntry| entry.kind() == Kind::File && entry.content.is_empty();
    let total_bytes: u64 = list.entries.iter().filter(|entry| is_unnamed(entry)).map(|entry| entry.size).sum();
    let mut sent_bytes = 0;
    let mut upload = Upload::new(depot);
    for entry in list.entries.iter_mut().filter(|entry| is_unnamed(entry)) {
        let path = root.join(list::path(entry));
        let Some(file) = if_present(open(entry)).map_err(with_path(&path))? else { continue };
        entry.size = file.metadata()?.len();
        // The refusal of earlier files must not get this one's path.
        upload.begin_file(&mut entry.content)?.put(entry.size, file).map_err(with_path(&path))?;
        sent_bytes += entry.size;
        progress(total_bytes.min(sent_bytes), total_bytes);
    }
    for (content, name) in upload.finish()? {
        *content = name.0.to_vec();
    }
    list.entries.retain(|entry| !is_unnamed(entry));
    Ok(())
}

/// Asks for contents by their names and sizes. Returns the position of each that the depot lacks, with the number of
/// its bytes that the depot has.
pub(crate) fn find_lacking(depot: &mut Depot, contents: &[(Digest, u64)]) -> Result<Vec<(usize, u64)>, DepotError> {
    let request = DepotContents {
        names: contents.iter().flat_map(|(name, _)| name.0).collect(),
        sizes: contents.iter().map(|(_, size)| *size).collect(),
    };
    let answer: DepotLacking = depot.call(Ask::Lacks(request))?;
    let mut lacking = Vec::new();
    for (position, offset) in answer.positions.into_iter().zip(answer.offsets) {
        if contents.get(position as usize).is_none_or(|(_, size)| offset > *size) {
            return Err(unfitting_answer());
        }
        lacking.push((position as usize, offset));
    }
    Ok(lacking)
}

/// Sends a file whose name is known, from the offset that [`find_lacking`] has returned. The next call of that, or the
/// commit, reports a refusal.
pub(crate) fn put_rest(depot: &mut Depot, content: DepotContent, rest: impl Read) -> io::Result<()> {
    let length = content.size - content.offset;
    depot.write_file(Ask::PutContent(content), length, rest)
}

pub(crate) fn unfitting_answer() -> DepotError {
    DepotError::Invalid("the depot's answer does not fit the request".to_owned())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufReader, Write},
        os::unix::net::UnixListener,
        thread,
    };

    use gpun_proto::{
        pb::{DepotAnswer, DepotAsk},
        step::frame,
    };

    use super::*;
    use crate::client::read_frame;

    /// Connects to a depot that only names files, and at most `names_max` in one answer.
    fn connect(folder: &Path, names_max: usize) -> Depot {
        let listener = UnixListener::bind(folder.join("socket")).unwrap();
        thread::spawn(move || {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let mut names = Vec::new();
            while let Ok(DepotAsk { ask }) = read_frame(&mut stream) {
                if let Some(Ask::Put(file)) = ask {
                    names.push(
                        *blake3::hash(&crate::client::read_whole(&mut stream, file.size, 99).unwrap()).as_bytes(),
                    );
                } else {
                    let names = names.drain(..).take(names_max).flatten().collect();
                    stream.get_mut().write_all(&frame(&DepotAnswer { names, ..DepotAnswer::default() })).unwrap();
                }
            }
        });
        Depot::connect(&folder.join("socket")).unwrap()
    }

    #[test]
    fn each_of_many_files_gets_its_name_and_a_short_answer_is_an_error() {
        for (count, names_max, named) in [(NAMES_MAX + 1, NAMES_MAX, Some(NAMES_MAX + 1)), (3, 2, None)] {
            let folder = tempfile::tempdir().unwrap();
            let mut depot = connect(folder.path(), names_max);
            let mut upload = Upload::new(&mut depot);
            for bytes in (0..count as u64).map(u64::to_le_bytes) {
                upload.put(bytes, 8, &bytes[..]).unwrap();
            }
            let names = upload.finish().ok();
            assert_eq!(names.as_ref().map(Vec::len), named);
            assert!(names.iter().flatten().all(|(bytes, name)| blake3::hash(bytes) == name.0));
        }
    }

    #[test]
    fn a_file_that_has_grown_since_it_was_listed_arrives_whole_and_a_deleted_one_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        std::fs::write(root.join("grown"), "saved again").unwrap();
        let listed = |path: &str| FileEntry { path: path.into(), size: 5, ..FileEntry::default() };
        let mut list = FileList { entries: vec![listed("deleted"), listed("grown")] };
        let open = |entry: &FileEntry| File::open(root.join(list::path(entry)));
        send_unnamed(&mut connect(root, NAMES_MAX), &mut list, root, &open, &mut |_, _| {}).unwrap();
        let content = blake3::hash(b"saved again").as_bytes().to_vec();
        assert_eq!(list.entries, [FileEntry { size: 11, content, ..listed("grown") }]);
    }
}
