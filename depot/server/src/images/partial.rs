//! A blob of which only the beginning has arrived. Its file outlasts a failed try and a restart.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use sha2::{Digest as _, Sha256};

use crate::store::in_folder;

const BUFFER_BYTES: usize = 1 << 20;

/// Appends to a blob's file, and hashes all that it holds. Only the thread that has claimed the blob may open it.
pub(super) struct PartialBlob {
    path: PathBuf,
    file: BufWriter<File>,
    hasher: Sha256,
    length: u64,
}

impl PartialBlob {
    /// Opens or creates the file, and hashes the bytes that earlier tries have left in it.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let file = in_folder(&path, || File::options().read(true).append(true).create(true).open(&path))?;
        let (mut hasher, mut length) = (Sha256::new(), 0);
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &file);
        while let count @ 1.. = reader.fill_buf()?.len() {
            hasher.update(reader.buffer());
            reader.consume(count);
            length += count as u64;
        }
        Ok(Self { path, file: BufWriter::with_capacity(BUFFER_BYTES, file), hasher, length })
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// Adds bytes at the end. They are buffered until [`PartialBlob::keep`] or until this is dropped.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Returns the digest of the bytes so far.
    pub fn digest(&self) -> Digest {
        Digest(self.hasher.clone().finalize().into())
    }

    /// Flushes the file to the disk, and moves it to `target`.
    pub fn keep(mut self, target: &Path) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_all()?;
        in_folder(target, || fs::rename(&self.path, target))
    }

    pub fn discard(self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}
