//! Names and keys of what lies in the vault. All machines of a cluster may see the vault, and each belongs to somebody: what a job
//! had in memory is readable only for who knows the checkpoint's name, which is told to the nodes that take it and go on from it.

use std::io::{self, Read};

use blake3::Hash;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};

/// What names a piece of a job to those who may read it: a hash of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Secret(Hash);

impl Secret {
    /// Of these contents. Without the salt nobody can find out whether a guess of them is right.
    pub fn of(salt: &[u8; 32], bytes: &[u8]) -> Self {
        Self(blake3::keyed_hash(salt, bytes))
    }

    /// Reads 64 hexadecimal digits.
    ///
    /// # Errors
    /// They are none.
    pub fn parse(text: &str) -> io::Result<Self> {
        let wrong = |_| io::Error::other(format!("`{text}` is not the name of a chunk"));
        Hash::from_hex(text).map(Self).map_err(wrong)
    }

    /// As [`Secret::parse`] reads it.
    pub fn text(&self) -> String {
        self.0.to_hex().to_string()
    }

    /// The name by which everybody may see it.
    pub fn place(&self) -> Hash {
        Hash::from_bytes(blake3::derive_key("gpunion vault: place", self.0.as_bytes()))
    }

    /// Shows who knows it that somebody could read it, and may say that nobody needs it any more.
    pub fn end(&self) -> [u8; 32] {
        blake3::derive_key("gpunion vault: end", self.0.as_bytes())
    }

    fn key(&self) -> io::Result<LessSafeKey> {
        let key = blake3::derive_key("gpunion vault: key", self.0.as_bytes());
        UnboundKey::new(&AES_256_GCM, &key).map(LessSafeKey::new).map_err(io::Error::other)
    }

    /// Packs and encrypts, behind what `out` holds.
    ///
    /// # Errors
    /// There is no memory for it.
    pub fn close(&self, mut out: Vec<u8>, bytes: &[u8]) -> io::Result<Vec<u8>> {
        // Few things are ever closed with one key, so a random one does not come twice.
        let nonce: [u8; NONCE_LEN] = rand::random();
        out.extend(nonce);
        out.reserve(zstd::zstd_safe::compress_bound(bytes.len()) + MAX_TAG_LEN);
        let (start, mut behind) = (out.len(), io::Cursor::new(out));
        behind.set_position(start as u64);
        zstd::bulk::Compressor::new(1)?.compress_to_buffer(bytes, &mut behind)?;
        let (mut out, nonce) = (behind.into_inner(), Nonce::assume_unique_for_key(nonce));
        let tag = self.key()?.seal_in_place_separate_tag(nonce, Aad::empty(), &mut out[start..]);
        out.extend(tag.map_err(io::Error::other)?.as_ref());
        Ok(out)
    }

    /// Gives back what was closed, at most so many bytes.
    ///
    /// # Errors
    /// It was changed, or is another's.
    pub fn open(&self, closed: &mut [u8], longest: u64) -> io::Result<Vec<u8>> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "it is damaged");
        let (nonce, closed) = closed.split_first_chunk_mut::<NONCE_LEN>().ok_or_else(damaged)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let packed = self.key()?.open_in_place(nonce, Aad::empty(), closed).map_err(|_| damaged())?;
        let mut bytes = Vec::with_capacity(super::CHUNK);
        // At once where it fits, which spares a copy.
        if zstd::bulk::Decompressor::new()?.decompress_to_buffer(packed, &mut bytes).is_err() {
            bytes.clear();
            zstd::stream::read::Decoder::new(&*packed)?.take(longest).read_to_end(&mut bytes)?;
        }
        bytes.truncate(usize::try_from(longest).unwrap_or(usize::MAX));
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_knows_the_name_reads_it() {
        let secret = Secret::of(&[1; 32], b"in memory");
        let closed = secret.close(Vec::new(), b"in memory").unwrap();
        assert_eq!(Secret::parse(&secret.text()).unwrap().open(&mut closed.clone(), 100).unwrap(), b"in memory");
        assert_eq!(secret.open(&mut closed.clone(), 2).unwrap(), b"in");
        assert!(Secret::of(&[2; 32], b"in memory").open(&mut closed.clone(), 100).is_err(), "another job's");
        assert!(Secret(secret.place()).open(&mut closed.clone(), 100).is_err(), "what everybody sees opens nothing");
        let mut changed = closed.clone();
        changed[30] ^= 1;
        assert!(secret.open(&mut changed, 100).is_err() && secret.open(&mut closed[..9].to_vec(), 100).is_err());
        assert!(Secret::parse("../../etc/passwd").is_err());
    }
}
