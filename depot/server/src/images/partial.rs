//! A blob of which only the beginning has arrived. Its file outlasts a failed try and a restart.

use std::{
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::Path,
};

use gpun_core::Digest;
use sha2::{Digest as _, Sha256};

use crate::files::{FileWriter, Files};

const BUFFER_BYTES: usize = 1 << 20;

/// Appends to a blob's file, and hashes all that it holds. Only the thread that has claimed the blob may open it.
pub(super) struct PartialBlob {
    file: BufWriter<Box<dyn FileWriter>>,
    hasher: Sha256,
    length: u64,
}

impl PartialBlob {
    /// Opens or creates the file, and hashes the bytes that earlier tries have left in it.
    pub(super) fn open(files: &dyn Files, path: &Path) -> io::Result<Self> {
        let file = files.append(path, files.size(path).unwrap_or(0))?;
        let (mut hasher, mut length) = (Sha256::new(), 0);
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, files.open(path)?);
        while let count @ 1.. = reader.fill_buf()?.len() {
            hasher.update(reader.buffer());
            reader.consume(count);
            length += count as u64;
        }
        Ok(Self { file: BufWriter::with_capacity(BUFFER_BYTES, file), hasher, length })
    }

    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Adds bytes at the end. They are buffered until [`PartialBlob::keep`] or until this is dropped.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Returns the digest of the bytes so far.
    pub(super) fn digest(&self) -> Digest {
        Digest(self.hasher.clone().finalize().into())
    }

    /// Flushes the file to the disk, and moves it to `target`.
    pub(super) fn keep(self, target: &Path) -> io::Result<()> {
        let mut file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync()?;
        file.keep(target)
    }
}
