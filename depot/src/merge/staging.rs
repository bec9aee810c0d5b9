//! The folder in which a job's files wait until all of them are on disk, and the journal that lets a killed merge continue.
//!
//! A staged file is named by its index in the job's list, and disappears when it has been merged. The journal holds what cannot be
//! seen from the files: notes for the user, diversions, where copies are kept, and where an append began. It is only appended to,
//! and a torn last record is dropped.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink},
    path::{Path, PathBuf},
};

use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotDiversion, FileEntry, file_entry::Kind};
use prost::Message;

use super::durable::PendingFlush;
use crate::{
    client::{Source, name},
    error::{if_present, with_path},
    list,
    unpack::fill,
};

pub(super) const STAGING_PREFIX: &str = ".gpun-job-";

const JOURNAL_FILE: &str = "journal";

/// A record of the journal. Each record sets only the fields that it is about.
#[derive(Clone, Message)]
pub(super) struct JournalRecord {
    /// The first record, written when all files are staged: which two lists the merge is between.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) merge_id: Vec<u8>,
    #[prost(string, optional, tag = "2")]
    pub(super) note: Option<String>,
    #[prost(message, optional, tag = "3")]
    pub(super) diversion: Option<DepotDiversion>,
    #[prost(bytes = "vec", optional, tag = "4")]
    pub(super) kept_folder: Option<Vec<u8>>,
    #[prost(message, optional, tag = "5")]
    pub(super) append: Option<BegunAppend>,
    /// Which new folders are set aside is decided once: later they also hold this job's own files.
    #[prost(bool, tag = "6")]
    pub(super) has_checked_new_folders: bool,
}

#[derive(Clone, Copy, Message)]
pub(super) struct BegunAppend {
    /// Of the staged file.
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    /// The offset in the staged file.
    #[prost(uint64, tag = "2")]
    pub(super) from: u64,
    /// The length of the file at home before the append.
    #[prost(uint64, tag = "3")]
    pub(super) at: u64,
}

/// A staging folder in which all files have arrived.
pub(super) struct Staging {
    folder: PathBuf,
    journal: File,
    /// The records of earlier tries.
    pub(super) earlier: Vec<JournalRecord>,
}

pub(super) fn staging_name(job_id: u32) -> String {
    format!("{STAGING_PREFIX}{job_id}.part")
}

/// Removes a staging folder, or the single file of that name that version 20 used.
pub(super) fn remove(folder: &Path) -> io::Result<()> {
    match if_present(fs::symlink_metadata(folder))? {
        Some(metadata) if metadata.is_dir() => {
            // Without its journal, a folder that is half removed is not mistaken for one that is half merged.
            if_present(fs::remove_file(folder.join(JOURNAL_FILE)))?;
            fs::remove_dir_all(folder)
        }
        Some(_) => fs::remove_file(folder),
        None => Ok(()),
    }
}

impl Staging {
    /// Opens the folder of an earlier try of the same merge.
    pub(super) fn resume(folder: &Path, merge_id: &[u8]) -> io::Result<Option<Self>> {
        if !fs::symlink_metadata(folder).is_ok_and(|metadata| metadata.is_dir()) {
            return Ok(None);
        }
        let opened = File::options().read(true).append(true).open(folder.join(JOURNAL_FILE));
        let Some(mut journal) = if_present(opened)? else { return Ok(None) };
        let mut bytes = Vec::new();
        journal.read_to_end(&mut bytes)?;
        let mut earlier = Vec::new();
        let mut whole_length = 0;
        let mut rest = bytes.as_slice();
        while let Ok(record) = JournalRecord::decode_length_delimited(&mut rest) {
            earlier.push(record);
            whole_length = bytes.len() - rest.len();
        }
        if earlier.first().is_none_or(|first| first.merge_id != merge_id) {
            return Ok(None);
        }
        // Records that were appended behind a torn one could not be read.
        journal.set_len(whole_length as u64)?;
        Ok(Some(Self { folder: folder.to_owned(), journal, earlier }))
    }

    /// Creates the folder, in place of one that another merge has left.
    pub(super) fn create_folder(folder: &Path) -> io::Result<()> {
        remove(folder)?;
        DirBuilder::new().recursive(true).mode(0o700).create(folder)
    }

    /// Fetches these entries into a new folder. If that fails, the folder is removed, so that it does not fill the user's quota.
    pub(super) fn fill(
        folder: &Path,
        merge_id: &[u8],
        entries: &BTreeMap<usize, &FileEntry>,
        source: &mut dyn Source,
    ) -> io::Result<Self> {
        let staged = fetch(folder, entries, source).and_then(|()| Self::begin_journal(folder, merge_id));
        if staged.is_err() {
            remove(folder).log_err();
        }
        staged
    }

    fn begin_journal(folder: &Path, merge_id: &[u8]) -> io::Result<Self> {
        let journal = File::options().append(true).create_new(true).mode(0o600).open(folder.join(JOURNAL_FILE))?;
        let mut staging = Self { folder: folder.to_owned(), journal, earlier: Vec::new() };
        staging.write_durably(&JournalRecord { merge_id: merge_id.to_vec(), ..JournalRecord::default() })?;
        File::open(folder)?.sync_all()?;
        Ok(staging)
    }

    /// Returns the path of a staged file, unless it has been merged.
    pub(super) fn staged(&self, index: usize) -> io::Result<Option<PathBuf>> {
        let path = self.folder.join(index.to_string());
        Ok(if_present(fs::symlink_metadata(&path))?.map(|_| path))
    }

    pub(super) fn write(&mut self, record: &JournalRecord) -> io::Result<()> {
        self.journal.write_all(&record.encode_length_delimited_to_vec())
    }

    pub(super) fn write_durably(&mut self, record: &JournalRecord) -> io::Result<()> {
        self.write(record)?;
        self.journal.sync_data()
    }

    /// Adds the folder and its journal to what is flushed.
    pub(super) fn add_to(&self, pending: &mut PendingFlush) -> io::Result<()> {
        pending.add(self.journal.try_clone()?)?;
        pending.add(File::open(&self.folder)?)
    }
}

fn fetch(folder: &Path, entries: &BTreeMap<usize, &FileEntry>, source: &mut dyn Source) -> io::Result<()> {
    let mut files = Vec::new();
    let mut names = Vec::new();
    for (index, entry) in entries {
        let path = folder.join(index.to_string());
        if entry.kind() == Kind::Link {
            symlink(list::as_path(&entry.content), path).map_err(with_path(list::path(entry)))?;
        } else {
            names.push(name(&entry.content)?);
            files.push((path, *entry));
        }
    }
    let mut pending = PendingFlush::default();
    source.get(&names, &mut |number, size, contents| {
        let (path, entry) = &files[number];
        let written = write_file(path, entry, size, contents).and_then(|file| pending.add(file));
        written.map_err(with_path(list::path(entry)))
    })?;
    pending.add(File::open(folder)?)?;
    pending.add_folder_of(folder)?;
    pending.flush()
}

fn write_file(path: &Path, entry: &FileEntry, size: u64, contents: &mut dyn Read) -> io::Result<File> {
    if size != entry.size {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "the size of its copy in the depot does not match the file list",
        ));
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    fill(&file, entry, contents)?;
    Ok(file)
}
