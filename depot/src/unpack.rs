//! Creates a folder from a list of files and the contents in the depot, on a node.

use std::{
    collections::VecDeque,
    fs::{self, File, Permissions},
    io::{self, BufWriter, Read},
    os::unix::fs::{FileExt, PermissionsExt, fchown, lchown, symlink},
    panic::resume_unwind,
    path::{Path, PathBuf},
    thread::{self, ScopedJoinHandle},
};

use gpun_core::Digest;
use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use crate::{
    client::{BUFFER, Source, name},
    error::{DepotError, with_path},
    list, pack,
};

/// The most packs that are decrypted at once.
const DECRYPTERS_MAX: usize = 4;

/// A node's store of contents, which spares the depot sending them again.
///
/// The cache has the files of all of a user's jobs, so callers ask only for names that the depot has given to the job.
pub trait ContentCache {
    /// Returns a list, or `None` if it must be fetched from the depot.
    fn list(&self, name: Digest) -> Option<FileList>;

    /// Fetches those of the contents, given by name and size, that it lacks. Returns `None` if it cannot take them.
    fn fetch(&self, contents: &[(Digest, u64)]) -> io::Result<Option<CachedPaths>>;
}

/// Returns the paths of contents in a [`ContentCache`]. The files stay there until this is dropped.
pub type CachedPaths = Box<dyn Fn(Digest) -> PathBuf>;

/// The bytes of one file, on their way from the cache or the depot.
pub struct Incoming<'a> {
    name: Digest,
    size: u64,
    origin: Origin<'a>,
}

enum Origin<'a> {
    Cache(PathBuf),
    Depot(&'a mut dyn Read),
}

impl Incoming<'_> {
    /// Returns the bytes unverified.
    fn into_bytes(self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(self.size as usize);
        match self.origin {
            Origin::Cache(path) => File::open(path)?.take(self.size).read_to_end(&mut bytes)?,
            Origin::Depot(stream) => stream.take(self.size).read_to_end(&mut bytes)?,
        };
        Ok(bytes)
    }

    /// Writes the bytes into a file that has just been opened. Fails if they are not those that were named.
    pub fn write_to(self, mut file: &File) -> io::Result<()> {
        let is_whole = match self.origin {
            // Between two files this is `copy_file_range`, which shares their blocks where the file system can.
            Origin::Cache(path) => io::copy(&mut File::open(path)?, &mut file)? == self.size,
            Origin::Depot(stream) => {
                let mut hashed = HashedReader { inner: stream.take(self.size), hasher: blake3::Hasher::new() };
                copy_buffered(&mut hashed, file)?;
                hashed.hasher.count() == self.size && hashed.hasher.finalize() == self.name.0
            }
        };
        if !is_whole {
            return Err(DepotError::Invalid(format!("the stored contents {} are damaged", self.name)).into());
        }
        Ok(())
    }
}

struct HashedReader<R> {
    inner: R,
    hasher: blake3::Hasher,
}

impl<R: Read> Read for HashedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

/// Calls `write` with the index and the bytes of each of `contents`, which are given by name and size. They come from
/// the cache if that can take them, and otherwise from `source`.
pub fn receive(
    source: &mut dyn Source,
    cache: Option<&dyn ContentCache>,
    contents: &[(Digest, u64)],
    write: &mut dyn FnMut(usize, Incoming<'_>) -> io::Result<()>,
) -> io::Result<()> {
    if let Some(cache) = cache
        && let Some(path_of) = cache.fetch(contents)?
    {
        for (index, &(name, size)) in contents.iter().enumerate() {
            write(index, Incoming { name, size, origin: Origin::Cache(path_of(name)) })?;
        }
        return Ok(());
    }
    let names: Vec<Digest> = contents.iter().map(|(name, _)| *name).collect();
    source.get(&names, &mut |index, _, stream| {
        let (name, size) = contents[index];
        write(index, Incoming { name, size, origin: Origin::Depot(stream) })
    })
}

/// Returns the bytes of a list, from the cache if it can supply them.
pub(crate) fn receive_list(
    source: &mut dyn Source,
    cache: Option<&dyn ContentCache>,
    list_name: Digest,
) -> io::Result<Vec<u8>> {
    if let Some(list) = cache.and_then(|cache| cache.list(list_name)) {
        // A list of a later version may have fields that decoding has dropped.
        let encoded = list.encode_to_vec();
        if blake3::hash(&encoded) == list_name.0 {
            return Ok(encoded);
        }
    }
    list::fetch_encoded(source, list_name)
}

/// Creates `into` with all of a checked list below it, owned by that user and group.
///
/// Files are created by their paths, so nobody else may be able to change the parent of `into`: a link that appeared
/// there would be followed.
pub fn unpack(source: &mut dyn Source, list: &FileList, into: &Path, owner: (u32, u32)) -> io::Result<()> {
    unpack_with_cache(source, None, list, into, owner)
}

/// Like [`unpack`], and copies the contents from the cache if that can take them.
pub(crate) fn unpack_with_cache(
    source: &mut dyn Source,
    cache: Option<&dyn ContentCache>,
    list: &FileList,
    into: &Path,
    (uid, gid): (u32, u32),
) -> io::Result<()> {
    fs::create_dir(into).and_then(|()| lchown(into, Some(uid), Some(gid))).map_err(with_path(into))?;
    for entry in list.entries.iter().filter(|entry| entry.kind() != Kind::File) {
        let path = into.join(list::path(entry));
        let made = create_folder_or_link(&path, entry).and_then(|()| lchown(&path, Some(uid), Some(gid)));
        made.map_err(with_path(list::path(entry)))?;
    }
    let (files, packed): (Vec<&FileEntry>, Vec<_>) = list::files(list).partition(|entry| entry.packs.is_empty());
    let mut contents = Vec::with_capacity(files.len());
    for entry in &files {
        contents.push((name(&entry.content)?, entry.size));
    }
    receive(source, cache, &contents, &mut |index, incoming| {
        let entry = files[index];
        let filled = create_file(into, entry, (uid, gid)).and_then(|file| incoming.write_to(&file).map(|()| file));
        filled.and_then(|file| finish_file(&file, entry)).map_err(with_path(list::path(entry)))
    })?;
    for entry in &packed {
        create_file(into, entry, (uid, gid)).map_err(with_path(list::path(entry)))?;
    }
    fill_from_packs(source, cache, &packed, into)?;
    for entry in packed {
        let opened = File::open(into.join(list::path(entry)));
        opened.and_then(|file| finish_file(&file, entry)).map_err(with_path(list::path(entry)))?;
    }
    date_folders(list, into)
}

/// Fills the empty files of packed entries below `root`. Several packs are decrypted at once.
fn fill_from_packs(
    source: &mut dyn Source,
    cache: Option<&dyn ContentCache>,
    packed: &[&FileEntry],
    root: &Path,
) -> io::Result<()> {
    if packed.is_empty() {
        return Ok(());
    }
    let parts: Vec<_> = packed.iter().flat_map(|entry| pack::parts(entry).map(move |part| (*entry, part))).collect();
    let contents: Vec<(Digest, u64)> = packed.iter().flat_map(|entry| list::stored_parts(entry)).collect();
    let fill = |index: usize, mut records: Vec<u8>| {
        let (entry, part) = parts[index];
        let file = File::options().write(true).open(root.join(list::path(entry)))?;
        let filled = part.decrypt(&mut records, |offset, chunk| file.write_all_at(chunk, offset));
        filled.map_err(with_path(list::path(entry)))
    };
    let at_once = thread::available_parallelism().map_or(1, usize::from).min(DECRYPTERS_MAX);
    let join =
        |worker: ScopedJoinHandle<'_, io::Result<()>>| worker.join().unwrap_or_else(|panic| resume_unwind(panic));
    thread::scope(|scope| {
        let mut workers = VecDeque::new();
        receive(source, cache, &contents, &mut |index, incoming| {
            let records = incoming.into_bytes()?;
            if workers.len() == at_once {
                workers.pop_front().map_or(Ok(()), join)?;
            }
            workers.push_back(thread::Builder::new().spawn_scoped(scope, move || fill(index, records))?);
            Ok(())
        })?;
        workers.into_iter().try_for_each(join)
    })
}

/// Gives the folders of a checked list their times. Call it when all that is in them has been created below `root`.
pub fn date_folders(list: &FileList, root: &Path) -> io::Result<()> {
    for entry in list::dated_folders(list) {
        let dated =
            File::open(root.join(list::path(entry))).and_then(|folder| folder.set_modified(list::modified(entry)));
        dated.map_err(with_path(list::path(entry)))?;
    }
    Ok(())
}

fn create_folder_or_link(path: &Path, entry: &FileEntry) -> io::Result<()> {
    if entry.kind() == Kind::Link {
        return symlink(list::as_path(&entry.content), path);
    }
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o777))
}

fn create_file(root: &Path, entry: &FileEntry, (uid, gid): (u32, u32)) -> io::Result<File> {
    let file = File::create_new(root.join(list::path(entry)))?;
    fchown(&file, Some(uid), Some(gid))?;
    Ok(file)
}

fn finish_file(file: &File, entry: &FileEntry) -> io::Result<()> {
    file.set_modified(list::modified(entry))?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o777))
}

/// Writes a new file's contents, and sets its time to the entry's.
pub(crate) fn fill(file: &File, entry: &FileEntry, contents: &mut dyn Read) -> io::Result<()> {
    copy_buffered(contents, file)?;
    file.set_modified(list::modified(entry))
}

fn copy_buffered(contents: &mut dyn Read, file: &File) -> io::Result<()> {
    let mut buffered = BufWriter::with_capacity(BUFFER, file);
    io::copy(contents, &mut buffered)?;
    buffered.into_inner()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::{client::Each, list::tests::list};

    /// A depot that answers each name with the same bytes.
    struct Repeating {
        text: &'static str,
        sent_files: usize,
    }

    impl Source for Repeating {
        fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
            self.sent_files += names.len();
            (0..names.len()).try_for_each(|index| each(index, self.text.len() as u64, &mut self.text.as_bytes()))
        }
    }

    /// A cache that has each content in this file, or else has no room.
    struct OneFile(Option<PathBuf>);

    impl ContentCache for OneFile {
        fn list(&self, _: Digest) -> Option<FileList> {
            None
        }

        fn fetch(&self, _: &[(Digest, u64)]) -> io::Result<Option<CachedPaths>> {
            let Some(path) = self.0.clone() else { return Ok(None) };
            Ok(Some(Box::new(move |_| path.clone())))
        }
    }

    #[test]
    fn files_are_copies_from_the_cache_or_else_come_checked_from_the_depot() {
        // Each row has the cache's text, the depot's, and how many files the depot sends or `None` for a failure.
        let rows = [
            (Some("text"), "text", Some(0)),
            (None, "text", Some(2)),
            (Some("te"), "text", None),
            (None, "test", None),
            (None, "te", None),
        ];
        for (cached, in_depot, expected) in rows {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path().join("cached");
            fs::write(&path, cached.unwrap_or_default()).unwrap();
            let metadata = fs::metadata(&path).unwrap();
            let owner = (metadata.uid(), metadata.gid());
            let cache = OneFile(cached.and(Some(path)));
            let mut depot = Repeating { text: in_depot, sent_files: 0 };
            let into = temp.path().join("w");

            let unpacked = unpack_with_cache(&mut depot, Some(&cache), &list("a=text d/ d/b=text"), &into, owner);
            assert_eq!(unpacked.ok().map(|()| depot.sent_files), expected, "{cached:?} {in_depot}");
            if expected.is_some() {
                assert_eq!(fs::read_to_string(into.join("d/b")).unwrap(), "text");
                let copy = fs::metadata(into.join("a")).unwrap();
                assert_eq!((copy.nlink(), copy.mode() & 0o777, copy.mtime()), (1, 0o755, 0));
            }
        }
    }
}
