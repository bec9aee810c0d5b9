//! Reads a file at home to find its [`HomeState`].

use std::{
    fs::{self, File, Metadata},
    io::{self, BufRead, BufReader, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt},
    },
    path::Path,
};

use gpun_proto::pb::{FileEntry, file_entry::Kind};

use super::{
    MergeOrder,
    decision::{HomeState, has_header_line, has_one_record_per_line, may_be_header},
};
use crate::{folder::stamp, list, walk::open_plain};

/// How many bytes are read to tell text from other data, and to find a table's header.
const SAMPLE_BYTES: u64 = 64 << 10;

/// The versions of one path.
pub(super) struct Versions<'a> {
    /// `None` if the job has deleted it.
    pub(super) job: Option<&'a FileEntry>,
    /// The version that was last delivered, or else the one that was sent.
    pub(super) given: Option<&'a FileEntry>,
    /// The version that was sent at the submission.
    pub(super) sent: Option<&'a FileEntry>,
    /// The job's version on disk, if its contents are new.
    pub(super) staged: Option<&'a Path>,
}

/// A file, link or folder at home.
pub(super) struct HomeFile<'a> {
    pub(super) path: &'a Path,
    pub(super) metadata: &'a Metadata,
}

impl HomeFile<'_> {
    pub(super) fn state(&self, versions: &Versions<'_>, order: &MergeOrder<'_>) -> HomeState {
        if self.metadata.is_dir() {
            return HomeState::Folder;
        }
        // A file that cannot be read is not appended to.
        if let Ok(Some(from)) = self.append_offset(versions, order) {
            return HomeState::Appendable { from };
        }
        if versions.given.is_some_and(|given| self.equals(given)) {
            return HomeState::AsGiven;
        }
        if let Some(job) = versions.job.filter(|job| self.equals(job)) {
            let is_new_lines = versions.given.is_none() && job.size > 0 && has_one_record_per_line(&job.path);
            let may_be_appended = order.may_append && is_new_lines && !self.is_unsent(versions, order);
            return if may_be_appended { HomeState::SameLines } else { HomeState::AsJobs };
        }
        // In a shared folder the job's write would have gone through a link, and not have replaced it.
        let is_replaceable = self.metadata.is_file() || versions.job.is_some_and(|job| job.kind() == Kind::Link);
        if is_replaceable && self.is_unsent(versions, order) { HomeState::Unsent } else { HomeState::Changed }
    }

    fn is_unsent(&self, versions: &Versions<'_>, order: &MergeOrder<'_>) -> bool {
        versions.given.is_none() && order.is_older_than_copy(self.metadata)
    }

    /// False also if the file cannot be read, or was written while it was read.
    pub(super) fn equals(&self, entry: &FileEntry) -> bool {
        match entry.kind() {
            Kind::Folder => false,
            Kind::Link => fs::read_link(self.path).is_ok_and(|target| target.as_os_str().as_bytes() == entry.content),
            Kind::File => {
                self.metadata.len() == entry.size
                    && open_plain(self.path).and_then(|file| starts_with(&file, entry)).unwrap_or(false)
                    && fs::symlink_metadata(self.path).is_ok_and(|now| stamp(&now) == stamp(self.metadata))
            }
        }
    }

    /// Returns from which offset the job's version is appended, if both sides have only appended to a text file.
    fn append_offset(&self, versions: &Versions<'_>, order: &MergeOrder<'_>) -> io::Result<Option<u64>> {
        let (Some(job), Some(staged)) = (versions.job, versions.staged) else { return Ok(None) };
        let is_writable = self.metadata.is_file() && self.metadata.mode() & 0o200 != 0;
        let were_files = job.kind() == Kind::File && versions.given.is_none_or(|given| given.kind() == Kind::File);
        let given_size = versions.given.map_or(0, |given| given.size);
        if !(order.may_append && is_writable && were_files && job.size > given_size) {
            return Ok(None);
        }
        let texts = TextPair { home: open_plain(self.path)?, job: open_plain(staged)?, job_size: job.size };
        // A zero byte means that the file is not text, and joining two such files would damage it.
        if sample(&texts.home, 0)?.contains(&0) || sample(&texts.job, given_size)?.contains(&0) {
            return Ok(None);
        }
        let name = list::split_path(&job.path).1;
        match versions.given {
            Some(given) if given.size > 0 => texts.offset_after_common_start(given, versions.sent, name, order),
            // A file is made empty beforehand in order to be appended to.
            Some(_) if self.metadata.len() > 0 => texts.offset_of_new_lines(name),
            _ if self.is_unsent(versions, order) || self.equals(job) => Ok(None),
            // Without a common start, `>` and `>>` look the same. Tasks that overwrite each other's file with other contents are a
            // mistake that nobody relies on.
            None if order.is_array_task() => texts.offset_of_new_lines(name),
            _ => Ok(None),
        }
    }
}

/// A text file at home, and the job's version of it.
struct TextPair {
    home: File,
    job: File,
    job_size: u64,
}

impl TextPair {
    fn offset_after_common_start(
        &self,
        given: &FileEntry,
        sent: Option<&FileEntry>,
        name: &[u8],
        order: &MergeOrder<'_>,
    ) -> io::Result<Option<u64>> {
        if !starts_with(&self.job, given)? {
            return Ok(None);
        }
        let home_has_only_grown = match sent {
            _ if starts_with(&self.home, given)? => true,
            // An earlier delivery has appended behind somebody else's lines.
            Some(sent) if sent.kind() == Kind::File && sent.size > 0 => starts_with(&self.home, sent)?,
            _ if (sent.is_some() || order.is_array_task()) && has_one_record_per_line(name) => true,
            _ => self.home_has_lines_up_to(given.size)?,
        };
        Ok(home_has_only_grown.then_some(given.size))
    }

    /// True if the file at home has all lines in the first `length` bytes of the job's, in their order.
    fn home_has_lines_up_to(&self, length: u64) -> io::Result<bool> {
        let mut home = BufReader::new(ReaderAt(&self.home, 0));
        let mut job = BufReader::new(ReaderAt(&self.job, 0).take(length));
        loop {
            let wanted = next_line(&mut job)?;
            if wanted.is_empty() {
                return Ok(true);
            }
            if !read_past_line(&mut home, &wanted)? {
                return Ok(false);
            }
        }
    }

    fn offset_of_new_lines(&self, name: &[u8]) -> io::Result<Option<u64>> {
        if !(has_one_record_per_line(name) && ends_with_newline(&self.home)? && ends_with_newline(&self.job)?) {
            return Ok(None);
        }
        let start = sample(&self.job, 0)?;
        let first_line = start.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
        let has_rows = (first_line.len() as u64) < self.job_size;
        let repeats_header = has_header_line(name)
            && has_rows
            && may_be_header(first_line)
            && sample(&self.home, 0)?.starts_with(first_line);
        Ok(Some(if repeats_header { first_line.len() as u64 } else { 0 }))
    }
}

/// Returns the next line with its line feed, or a piece of a long one. It is empty at the end of the text.
fn next_line(text: &mut dyn BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    Read::take(text, SAMPLE_BYTES).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// Reads until a line has passed, and returns false if the text lacks it. A delivery may end within a line, so
/// somebody else's lines may stand between its two parts.
fn read_past_line(text: &mut dyn BufRead, wanted: &[u8]) -> io::Result<bool> {
    let mut longest_start = 0;
    loop {
        let line = next_line(text)?;
        if line.is_empty() {
            return Ok(false);
        }
        let is_second_part = wanted.ends_with(&line) && longest_start + line.len() >= wanted.len();
        if line.starts_with(wanted) || is_second_part {
            return Ok(true);
        }
        longest_start = longest_start.max(line.iter().zip(wanted).take_while(|(one, other)| one == other).count());
    }
}

/// Reads a file from an offset, without moving its position.
pub(super) struct ReaderAt<'a>(pub(super) &'a File, pub(super) u64);

impl Read for ReaderAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read_at(buffer, self.1)?;
        self.1 += read as u64;
        Ok(read)
    }
}

pub(crate) fn hash_range(file: &File, offset: u64, length: u64) -> io::Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(ReaderAt(file, offset).take(length))?.finalize())
}

/// True if a file begins with the contents that an entry names.
fn starts_with(file: &File, entry: &FileEntry) -> io::Result<bool> {
    Ok(hash_range(file, 0, entry.size)?.as_bytes()[..] == entry.content)
}

/// True if `whole` begins with all of `start`.
pub(super) fn is_prefix(start: &File, whole: &File) -> io::Result<bool> {
    let length = start.metadata()?.len();
    if length > whole.metadata()?.len() || !sample(whole, 0)?.starts_with(&sample(start, 0)?) {
        return Ok(false);
    }
    Ok(hash_range(start, 0, length)? == hash_range(whole, 0, length)?)
}

fn sample(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    ReaderAt(file, offset).take(SAMPLE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn ends_with_newline(file: &File) -> io::Result<bool> {
    Ok(sample(file, file.metadata()?.len().saturating_sub(1))? == b"\n")
}
