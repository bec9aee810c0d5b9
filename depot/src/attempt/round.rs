//! Reads the files of a job that keeps running, for a periodic snapshot from which it can start again.
//!
//! A file is *busy* if the job has it open for writing, or if it changes while it is read. A busy file may be half
//! written, so it is *held back*: the snapshot leaves it out, and the depot keeps its earlier version. Only a log is
//! sent although it is busy, because any start of it is of use.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
};

use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use prost::Message;

use super::{
    scan::{JobFile, JobScan},
    snapshot::SnapshotUpload,
};
use crate::{
    folder::{is_unchanged, stamp},
    list,
    merge::{WrittenFiles, has_one_record_per_line, hash_range},
};

/// How many bytes are read at each end of a file to tell text from other data.
const SAMPLE_BYTES: u64 = 64 << 10;

/// Files, each under its [`JobFile::shown_path`].
pub(super) type Versions = HashMap<Vec<u8>, FileEntry>;

/// How a busy file compares with a version that it had before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Succession {
    /// There is no such version, or it is empty.
    First,
    Equal,
    Extended,
    Rewritten,
}

/// Decides whether a busy text file is a log.
///
/// `deposited` compares it with the depot's version, and `seen` with what the last round has found. A file that is
/// written anew, such as a checkpoint in JSON, also grows for a while. So without a start in common with the depot's
/// version, the name or a second look must confirm it, and both if a version would be replaced.
fn is_growing_log(has_log_name: bool, deposited: Succession, seen: Succession) -> bool {
    match deposited {
        Succession::Equal | Succession::Extended => true,
        Succession::First => has_log_name || seen == Succession::Extended,
        Succession::Rewritten => has_log_name && seen == Succession::Extended,
    }
}

/// True if a file's name is that of a log.
pub fn is_log_name(name: &[u8]) -> bool {
    is_event_log(name) || has_one_record_per_line(name)
}

/// True for the event files of TensorBoard, which are logs although they are not text.
fn is_event_log(name: &[u8]) -> bool {
    String::from_utf8_lossy(name).contains(".tfevents.")
}

fn is_text(file: &File, size: u64) -> io::Result<bool> {
    let length = size.min(SAMPLE_BYTES);
    let mut sample = vec![0; length as usize];
    for offset in [0, size - length] {
        let read = file.read_at(&mut sample, offset)?;
        if sample[..read].contains(&0) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn content_name(file: &File, size: u64) -> io::Result<Vec<u8>> {
    Ok(hash_range(file, 0, size)?.as_bytes().to_vec())
}

fn succession(file: &File, size: u64, earlier: Option<&FileEntry>) -> io::Result<Succession> {
    let Some(earlier) = earlier.filter(|earlier| earlier.size > 0) else { return Ok(Succession::First) };
    Ok(if earlier.size > size || content_name(file, earlier.size)? != earlier.content {
        Succession::Rewritten
    } else if earlier.size == size {
        Succession::Equal
    } else {
        Succession::Extended
    })
}

/// Returns a hash of all that a round would act on, or nothing if a file may change again without a new stamp.
pub(super) fn fingerprint(scan: &JobScan, written: &WrittenFiles) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new();
    for file in &scan.files {
        if file.entry.kind() == Kind::File && !file.is_settled {
            return Vec::new();
        }
        hasher.update(&file.entry.encode_length_delimited_to_vec());
        hasher.update(&[file.folder as u8, file.fate as u8, u8::from(written.has(file.entry.stamp))]);
    }
    hasher.finalize().as_bytes().to_vec()
}

/// Whether a round sends a file.
enum Reading {
    Taken,
    HeldBack,
}

/// The state of a round while it reads the job's files.
pub(super) struct RoundReader<'a> {
    pub(super) written: &'a WrittenFiles,
    /// Fetches the files of the depot's latest snapshot. It is called only if a text file is busy.
    pub(super) fetch_deposited: &'a dyn Fn() -> io::Result<Versions>,
    pub(super) deposited: Option<Versions>,
    /// The busy text files of the last round.
    pub(super) seen_before: Versions,
    /// The busy text files of this round, under their shown paths.
    pub(super) seen: FileList,
}

impl RoundReader<'_> {
    /// Fills in the names of the files' contents, and takes those out of the upload that are held back.
    pub(super) fn read_files(&mut self, upload: &mut SnapshotUpload, index: &FileList) -> io::Result<()> {
        let known: HashMap<u64, &FileEntry> = index.entries.iter().map(|entry| (entry.stamp, entry)).collect();
        for mut file in std::mem::take(&mut upload.scan.files) {
            if let Some(old) = known.get(&file.entry.stamp).filter(|old| is_unchanged(old, &file.entry)) {
                file.entry.content.clone_from(&old.content);
            } else if file.entry.kind() == Kind::File && file.entry.size <= upload.quota {
                match upload.open(&file).and_then(|opened| self.read(&mut file, &opened)) {
                    Ok(Reading::Taken) => {}
                    Err(error) if error.kind() == ErrorKind::TimedOut => return Err(error),
                    // The job may have renamed the file, or have put something else in its place.
                    Ok(Reading::HeldBack) | Err(_) => {
                        upload.hold_back(&file);
                        continue;
                    }
                }
            }
            upload.scan.files.push(file);
        }
        Ok(())
    }

    fn read(&mut self, file: &mut JobFile, opened: &File) -> io::Result<Reading> {
        let size = file.entry.size;
        if !self.written.has(file.entry.stamp) && is_as_scanned(opened, &file.entry)? {
            file.entry.content = content_name(opened, size)?;
            if is_as_scanned(opened, &file.entry)? {
                return Ok(Reading::Taken);
            }
        }
        // Writes through a mapping change no stamp, so a busy file must not enter the index.
        file.is_settled = false;
        let path = file.shown_path();
        let name = list::split_path(&path).1;
        if opened.metadata()?.len() < size || !(is_event_log(name) || is_text(opened, size)?) {
            return Ok(Reading::HeldBack);
        }
        let has_log_name = is_log_name(name);
        file.entry.content = content_name(opened, size)?;
        let versions = match &mut self.deposited {
            Some(versions) => versions,
            absent => absent.insert((self.fetch_deposited)()?),
        };
        let deposited = succession(opened, size, versions.get(&path))?;
        let seen = succession(opened, size, self.seen_before.get(&path))?;
        self.seen.entries.push(FileEntry { path, ..file.entry.clone() });
        Ok(if is_growing_log(has_log_name, deposited, seen) { Reading::Taken } else { Reading::HeldBack })
    }
}

fn is_as_scanned(file: &File, entry: &FileEntry) -> io::Result<bool> {
    let metadata = file.metadata()?;
    Ok(stamp(&metadata) == entry.stamp && metadata.len() == entry.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_text_is_sent_only_if_it_is_a_log() {
        use Succession::{Equal, Extended, First, Rewritten};
        // The name is a log's, against the depot's version, against the last round's → it is sent.
        let rows = [
            (false, Extended, First, true),
            (false, Equal, Equal, true),
            (true, First, First, true),
            (false, First, First, false),
            (false, First, Equal, false),
            (false, First, Extended, true),
            (true, Rewritten, First, false),
            (true, Rewritten, Equal, false),
            (true, Rewritten, Extended, true),
            (false, Rewritten, Extended, false),
        ];
        for (has_log_name, deposited, seen, right) in rows {
            assert_eq!(is_growing_log(has_log_name, deposited, seen), right, "{has_log_name} {deposited:?} {seen:?}");
        }
    }
}
