//! The names and keys of the vault's objects, and of the chunks in packs.
//!
//! All machines of a cluster may see the vault, and each belongs to somebody. So what a job had in memory must be
//! readable only with the checkpoint's secret name, which only the nodes that save and restore the job are told. The
//! node that expects a job which is leaving learns the secret names of that dump's memory.

use std::io;

use blake3::Hash;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};

use super::{compression, damaged};

/// The secret name of an object: a keyed hash of its contents. Its public name and its key are derived from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecretName(Hash);

impl SecretName {
    /// Returns the name of these contents. Without the salt, nobody can test a guess of them.
    pub fn of(salt: &[u8; 32], bytes: &[u8]) -> Self {
        Self(blake3::keyed_hash(salt, bytes))
    }

    /// Parses 64 hexadecimal digits.
    pub fn parse(text: &str) -> io::Result<Self> {
        Hash::from_hex(text).map(Self).map_err(|_| io::Error::other(format!("`{text}` is not the name of a chunk")))
    }

    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Hash::from_bytes(bytes))
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    pub fn to_hex(self) -> String {
        self.0.to_hex().to_string()
    }

    /// Returns the name under which the object is stored. It reveals nothing about the secret name.
    pub fn public_name(&self) -> Hash {
        Hash::from_bytes(gpun_proto::vault::public_name(self.0.as_bytes()))
    }

    /// Returns a token which proves that its sender can read the object, and so may have it removed.
    pub fn removal_token(&self) -> [u8; 32] {
        blake3::derive_key("gpunion vault: end", self.0.as_bytes())
    }

    fn key(&self) -> io::Result<LessSafeKey> {
        let key = blake3::derive_key("gpunion vault: key", self.0.as_bytes());
        UnboundKey::new(&AES_256_GCM, &key).map(LessSafeKey::new).map_err(io::Error::other)
    }

    /// Compresses and encrypts `bytes`, and appends the nonce, the ciphertext and the tag to `out`.
    pub fn encrypt(&self, mut out: Vec<u8>, bytes: &[u8]) -> io::Result<Vec<u8>> {
        // A key encrypts only a few messages, so a random nonce does not repeat.
        let nonce: [u8; NONCE_LEN] = rand::random();
        out.extend(nonce);
        out.reserve(compression::frame_bound(bytes.len()) + MAX_TAG_LEN);
        let start = out.len();
        compression::append_frame(&mut out, bytes)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.key()?.seal_in_place_separate_tag(nonce, Aad::empty(), &mut out[start..]);
        out.extend(tag.map_err(io::Error::other)?.as_ref());
        Ok(out)
    }

    /// Decrypts and decompresses at most `limit` bytes. Fails if the object was changed, or has another name.
    pub fn decrypt(&self, encrypted: &mut [u8], limit: u64) -> io::Result<Vec<u8>> {
        let (nonce, encrypted) = encrypted.split_first_chunk_mut::<NONCE_LEN>().ok_or_else(damaged)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let compressed = self.key()?.open_in_place(nonce, Aad::empty(), encrypted).map_err(|_| damaged())?;
        compression::read_frame(compressed, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_knows_the_name_reads_it() {
        let secret = SecretName::of(&[1; 32], b"in memory");
        let encrypted = secret.encrypt(Vec::new(), b"in memory").unwrap();
        assert_eq!(
            SecretName::parse(&secret.to_hex()).unwrap().decrypt(&mut encrypted.clone(), 100).unwrap(),
            b"in memory"
        );
        assert_eq!(secret.decrypt(&mut encrypted.clone(), 2).unwrap(), b"in");
        assert!(SecretName::of(&[2; 32], b"in memory").decrypt(&mut encrypted.clone(), 100).is_err(), "another job's");
        assert!(
            SecretName(secret.public_name()).decrypt(&mut encrypted.clone(), 100).is_err(),
            "what everybody sees opens nothing"
        );
        let mut changed = encrypted.clone();
        changed[30] ^= 1;
        assert!(
            secret.decrypt(&mut changed, 100).is_err() && secret.decrypt(&mut encrypted[..9].to_vec(), 100).is_err()
        );
        assert!(SecretName::parse("../../etc/passwd").is_err());
    }
}
