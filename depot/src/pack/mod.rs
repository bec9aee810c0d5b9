//! Packs: the encrypted pieces in which a training's save travels, and lies in the depot. See ADR 0074.
//!
//! A file is cut into chunks of [`CHUNK_BYTES`], and each is compressed and encrypted under its [`SecretName`]. A pack is
//! a series of records: a chunk's public name, the length of what follows as four bytes in little-endian order, and the
//! encrypted chunk. The depot stores a pack like any other content of the job, under the hash of its bytes.
//!
//! The file's entry in a list is its manifest. It names the packs in order, and has the secret names of their chunks.
//! So a machine can be given the packs before it may read them.

mod compression;
pub mod secret;

use std::io;

use gpun_proto::pb::{DepotPack, FileEntry};

use self::secret::SecretName;

pub const CHUNK_BYTES: usize = 1 << 20;

/// A larger file is not packed, because its entry would be longer than a list allows.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 30;

/// The most chunks in a pack.
const CHUNKS_MAX: usize = 64;

/// A record is at most this much longer than a chunk that does not compress.
pub(crate) const RECORD_OVERHEAD_BYTES: u64 = 128;

/// The size of the largest pack. Compression may lengthen a chunk a little.
pub const BYTES_MAX: u64 = ((CHUNKS_MAX + 1) * CHUNK_BYTES) as u64;

pub fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged")
}

/// Returns the value of [`DepotPack::keys`] for these bytes.
pub(crate) fn keys_of(salt: &[u8; 32], plain: &[u8]) -> Vec<u8> {
    plain.chunks(CHUNK_BYTES).flat_map(|chunk| *SecretName::of(salt, chunk).as_bytes()).collect()
}

fn secrets(keys: &[u8]) -> impl ExactSizeIterator<Item = SecretName> {
    keys.as_chunks().0.iter().copied().map(SecretName::from_bytes)
}

/// Returns the pack of bytes that have these keys.
pub(crate) fn encrypt(keys: &[u8], plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut pack = Vec::with_capacity(plain.len() + CHUNK_BYTES);
    for (secret, chunk) in secrets(keys).zip(plain.chunks(CHUNK_BYTES)) {
        pack.extend(secret.public_name().as_bytes());
        pack.extend([0; 4]);
        let start = pack.len();
        pack = secret.encrypt(pack, chunk)?;
        let length = (pack.len() - start) as u32;
        pack[start - 4..start].copy_from_slice(&length.to_le_bytes());
    }
    Ok(pack)
}

/// A pack, and the part of its file that it holds.
#[derive(Clone, Copy)]
pub struct FilePart<'a> {
    pub pack: &'a DepotPack,
    pub offset: u64,
    pub length: u64,
}

/// Returns the parts of a file, which are none unless it is packed.
pub fn parts(entry: &FileEntry) -> impl Iterator<Item = FilePart<'_>> {
    entry.packs.iter().scan(0, |offset, pack| {
        let length = ((secrets(&pack.keys).len() * CHUNK_BYTES) as u64).min(entry.size - *offset);
        let part = FilePart { pack, offset: *offset, length };
        *offset += length;
        Some(part)
    })
}

/// Returns true if a file is not packed, or its packs have exactly the chunks that its size needs.
pub(crate) fn has_valid_packs(entry: &FileEntry) -> bool {
    let is_valid = |pack: &DepotPack| {
        let has_keys = pack.keys.len().is_multiple_of(32) && (1..=CHUNKS_MAX).contains(&secrets(&pack.keys).len());
        has_keys && pack.name.len() == 32 && pack.size <= BYTES_MAX
    };
    let chunks: usize = entry.packs.iter().map(|pack| secrets(&pack.keys).len()).sum();
    entry.packs.is_empty()
        || (entry.packs.iter().all(is_valid) && chunks as u64 == entry.size.div_ceil(CHUNK_BYTES as u64))
}

impl FilePart<'_> {
    /// Decrypts the pack in `records`, and calls `write` with the offset in the file and the bytes of each chunk.
    /// Fails with `InvalidData` unless they are the chunks that the manifest names.
    pub fn decrypt(
        &self,
        mut records: &mut [u8],
        mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = self.offset + self.length;
        for (secret, offset) in secrets(&self.pack.keys).zip((self.offset..end).step_by(CHUNK_BYTES)) {
            let (_, rest) = records.split_first_chunk_mut::<32>().ok_or_else(damaged)?;
            let (length, rest) = rest.split_first_chunk_mut().ok_or_else(damaged)?;
            let (encrypted, rest) =
                rest.split_at_mut_checked(u32::from_le_bytes(*length) as usize).ok_or_else(damaged)?;
            records = rest;
            let chunk = secret.decrypt(encrypted, CHUNK_BYTES as u64).map_err(|_| damaged())?;
            if chunk.len() as u64 != (end - offset).min(CHUNK_BYTES as u64) {
                return Err(damaged());
            }
            write(offset, &chunk)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns bytes that do not compress.
    pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
        bytes
    }

    fn packed(plain: &[u8]) -> (FileEntry, Vec<Vec<u8>>) {
        let mut entry = FileEntry { size: plain.len() as u64, ..FileEntry::default() };
        let mut stored = Vec::new();
        for piece in plain.chunks(2 * CHUNK_BYTES) {
            let keys = keys_of(&[1; 32], piece);
            let bytes = encrypt(&keys, piece).unwrap();
            assert!(bytes.len() <= piece.len() + keys.len() / 32 * RECORD_OVERHEAD_BYTES as usize);
            entry.packs.push(DepotPack { name: vec![0; 32], size: bytes.len() as u64, keys });
            stored.push(bytes);
        }
        (entry, stored)
    }

    fn read(entry: &FileEntry, mut stored: Vec<Vec<u8>>) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        for (part, bytes) in parts(entry).zip(&mut stored) {
            part.decrypt(bytes, |offset, chunk| {
                assert_eq!(offset, plain.len() as u64);
                plain.extend(chunk);
                Ok(())
            })?;
        }
        Ok(plain)
    }

    #[test]
    fn a_file_comes_back_only_from_the_packs_that_its_manifest_names() {
        for length in [1, CHUNK_BYTES, 2 * CHUNK_BYTES, 3 * CHUNK_BYTES + 1] {
            let plain = noise(1, length);
            let (entry, stored) = packed(&plain);
            assert!(has_valid_packs(&entry) && read(&entry, stored.clone()).unwrap() == plain);

            let damages: [fn(&mut Vec<u8>); 4] =
                [|pack| pack[35] ^= 1, |pack| pack[50] ^= 1, |pack| pack.truncate(pack.len() - 1), Vec::clear];
            for damage in damages {
                let mut changed = stored.clone();
                damage(&mut changed[0]);
                assert_eq!(read(&entry, changed).unwrap_err().kind(), io::ErrorKind::InvalidData);
            }
            read(&entry, packed(&noise(2, length)).1).unwrap_err();
            let longer = FileEntry { size: entry.size + 1, ..entry };
            assert!(!has_valid_packs(&longer) || read(&longer, stored).is_err());
        }
    }
}
