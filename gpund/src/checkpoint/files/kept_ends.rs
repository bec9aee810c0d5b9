//! Keeps what a restore cuts off a job's files while the job has a newer checkpoint, which depends on those bytes.
//!
//! The ends go into one file in the job's working folder, which is named after the newer checkpoint and is complete
//! before anything is cut. A restore of that checkpoint puts them back first, on whichever node it runs. So nothing has
//! to be undone by a restore that fails or is killed. The file names its own targets, because the job may have closed
//! one of them before the newer checkpoint.
//!
//! The user can change that file, so it reaches only files that the job itself could write.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path};
use std::time::SystemTime;

use gpun_host::log::Discard as _;
use serde::{Deserialize, Serialize};

use super::view::ContainerView;
use super::written::digest_of;
use crate::sys::text::RawText;

const HEADER_BYTES_MAX: u64 = 64 << 10;

/// A file that is about to be truncated.
pub(crate) struct PlannedCut<'a> {
    pub name: &'a RawText,
    pub size: u64,
    /// Others may append to the file, so nothing in it may be overwritten.
    pub has_other_writers: bool,
}

/// The line of JSON that precedes the bytes of an end.
#[derive(Serialize, Deserialize)]
struct EndHeader {
    name: RawText,
    start: u64,
    length: u64,
    /// The digest of the file up to `start`.
    digest: String,
    modified: Option<SystemTime>,
    has_other_writers: bool,
}

/// The file with the ends on which one checkpoint depends.
pub(crate) struct KeptEnds<'a> {
    view: &'a ContainerView,
    folder: &'a Path,
    name: String,
}

impl<'a> KeptEnds<'a> {
    pub(crate) fn new(view: &'a ContainerView, folder: &'a Path, job_id: u32, manifest: &str) -> Self {
        let checkpoint: String = manifest.chars().take(16).collect();
        Self { view, folder, name: format!("gpun-{job_id}.{checkpoint}.ends") }
    }

    /// Saves the ends, and returns a notice for the user. The ends that an earlier try has saved stay as they are,
    /// because the files no longer have them.
    pub(crate) fn keep(&self, cuts: &[PlannedCut<'_>]) -> io::Result<String> {
        let path = self.folder.join(&self.name).display().to_string();
        self.write_once(cuts).map_err(|error| {
            io::Error::other(format!("cannot save what it wrote after this checkpoint in {path}: {error}"))
        })?;
        Ok(format!("What the job wrote after this checkpoint was saved in {path}. You can delete that file now."))
    }

    fn write_once(&self, cuts: &[PlannedCut<'_>]) -> io::Result<()> {
        if self.open()?.is_some() {
            return Ok(());
        }
        let partial = format!("{}.part", self.name);
        self.view.remove(self.folder, &partial).log_err();
        let target = self.view.create(self.folder, &partial)?;
        if let Err(error) = self.write_ends(cuts, target) {
            self.view.remove(self.folder, &partial).log_err();
            return Err(error);
        }
        self.view.rename(self.folder, &partial, &self.name)
    }

    fn write_ends(&self, cuts: &[PlannedCut<'_>], mut target: File) -> io::Result<()> {
        if !self.view.is_owned_by_user(&target)? {
            return Err(io::Error::other("new files in that folder do not belong to the job's user"));
        }
        for cut in cuts {
            let mut source = self.view.open(cut.name.as_path(), File::options().read(true))?;
            let metadata = source.metadata()?;
            let header = EndHeader {
                name: cut.name.clone(),
                start: cut.size,
                length: metadata.len().saturating_sub(cut.size),
                digest: digest_of(&mut source, cut.size)?,
                modified: metadata.modified().ok(),
                has_other_writers: cut.has_other_writers,
            };
            let line = serde_json::to_string(&header)?;
            source.seek(SeekFrom::Start(cut.size))?;
            self.view.as_user(|| {
                writeln!(target, "{line}")?;
                copy_exactly(&mut source, &mut target, header.length)
            })?;
        }
        target.sync_all()
    }

    /// Opens the file, if there is one of the job's user. A working folder that cannot be opened has none.
    fn open(&self) -> io::Result<Option<File>> {
        match self.view.open(&self.folder.join(&self.name), File::options().read(true)) {
            Ok(file) => Ok(self.view.is_owned_by_user(&file)?.then_some(file)),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::ESTALE | libc::ENOMEM)) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Puts the ends back, if any were saved. This can be repeated after an interruption. If a file is gone or has been
    /// changed, the file with the ends is renamed, and the returned notice tells the user its name.
    pub(crate) fn put_back(&self) -> io::Result<Option<String>> {
        let path = self.folder.join(&self.name).display().to_string();
        let explain = |error: io::Error| io::Error::other(format!("cannot put back the data in {path}: {error}"));
        let Some(file) = self.open().map_err(explain)? else { return Ok(None) };
        if self.put_back_all(file).map_err(explain)? {
            self.view.remove(self.folder, &self.name).map_err(explain)?;
            return Ok(None);
        }
        self.view.rename(self.folder, &self.name, &format!("{}.unused", self.name)).map_err(explain)?;
        Ok(Some(format!("A file that a failed restore had truncated has changed since. Its end is in {path}.unused.")))
    }

    /// Returns whether every file has its end again.
    fn put_back_all(&self, file: File) -> io::Result<bool> {
        let mut ends = BufReader::new(file);
        let mut is_complete = true;
        loop {
            let mut line = Vec::new();
            if ends.by_ref().take(HEADER_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
                return Ok(is_complete);
            }
            let header: EndHeader = serde_json::from_slice(&line)?;
            let next = ends.stream_position()?.saturating_add(header.length);
            is_complete &= self.put_back_one(&header, &mut ends)?;
            ends.seek(SeekFrom::Start(next))?;
        }
    }

    /// Returns false if the end no longer fits its file.
    fn put_back_one(&self, header: &EndHeader, ends: &mut BufReader<File>) -> io::Result<bool> {
        let path = header.name.as_path();
        if self.view.is_read_only(path) || path.components().any(|part| part == Component::ParentDir) {
            return Ok(false);
        }
        let mut file = match self.view.open(path, File::options().read(true).write(true)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let Some(present) = file.metadata()?.len().checked_sub(header.start) else { return Ok(false) };
        if digest_of(&mut file, header.start)? != header.digest {
            return Ok(false);
        }
        file.seek(SeekFrom::Start(header.start))?;
        // Without other writers, what follows the cut is from an attempt that was given up, and is overwritten.
        let skipped = if header.has_other_writers { present.min(header.length) } else { 0 };
        if hash_next(&mut file, skipped)? != hash_next(ends, skipped)? {
            return Ok(false);
        }
        self.view.as_user(|| copy_exactly(ends, &mut file, header.length - skipped))?;
        // A large file is also compared by its time of modification, which only its owner can set.
        if present <= header.length
            && let Some(modified) = header.modified
        {
            self.view.as_user(|| file.set_modified(modified)).log_err();
        }
        file.sync_all()?;
        Ok(true)
    }
}

fn copy_exactly(source: &mut impl Read, target: &mut File, length: u64) -> io::Result<()> {
    if io::copy(&mut source.take(length), target)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn hash_next(source: &mut impl Read, length: u64) -> io::Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(source.take(length))?.finalize())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_end_is_put_back_unless_that_would_overwrite_the_work_of_others() {
        // Columns: whether others append, the file after the failed restores, and the file after the fallback.
        let rows = [
            (false, "old ", "old new"),
            (false, "old x", "old new"),
            (false, "odd ", "odd "),
            (false, "", ""),
            (true, "old ", "old new"),
            (true, "old n", "old new"),
            (true, "old x", "old x"),
        ];
        for (has_other_writers, left, expected) in rows {
            let shared = tempfile::tempdir().unwrap();
            let log = shared.path().join("log");
            fs::write(&log, "old new").unwrap();
            fs::set_permissions(&log, fs::Permissions::from_mode(0o666)).unwrap();
            fs::set_permissions(shared.path(), fs::Permissions::from_mode(0o777)).unwrap();
            let view = ContainerView::with_shared_folder("/data", shared.path());
            let ends = KeptEnds::new(&view, Path::new("/data"), 7, "abc");
            let name = RawText::from("/data/log");
            let cuts = [PlannedCut { name: &name, size: 4, has_other_writers }];
            ends.keep(&cuts).unwrap();
            fs::write(&log, left).unwrap();
            // A second try of the older checkpoint must not replace the ends.
            ends.keep(&cuts).unwrap();

            let notice = ends.put_back().unwrap();
            assert_eq!(fs::read_to_string(&log).unwrap(), expected, "{has_other_writers} {left}");
            let is_unused = expected != "old new";
            assert_eq!(notice.is_some(), is_unused);
            assert_eq!(shared.path().join("gpun-7.abc.ends.unused").exists(), is_unused);
            assert!(!shared.path().join("gpun-7.abc.ends").exists());
        }
    }
}
