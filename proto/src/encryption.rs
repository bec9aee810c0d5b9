//! Encrypts the frames between `srun` and a step's process from end to end, when they cross a network.
//!
//! The secret is the digest of the step's token. Both ends know it, and so do the controllers, which store it. Each
//! connection derives a [`Session`] key from that secret and from random bytes of both sides, and each direction
//! derives an AES-256-GCM key from that. The nonce is the frame's number, so a frame that is dropped, repeated or
//! reordered fails to decrypt.
//!
//! TLS does not suit: the node's daemon hands the connected socket to the step's process, and could not pass a TLS
//! session on with it.

use std::fmt;

use gpun_core::Digest;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};

use crate::pb::StepHello;

/// How many random bytes each side contributes to the key of a connection.
pub const RANDOM_BYTES: usize = 32;

/// The side that sends a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// `srun`, or a client that attaches to the step.
    Client,
    /// The step's process.
    Step,
}

/// The key of one connection, derived from the step's secret and from random bytes of each side.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Session([u8; 32]);

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session")
    }
}

impl Session {
    /// Derives the key from the node's `nonce` and the client's random bytes in `hello`.
    pub fn new(secret: &Digest, nonce: &[u8], hello: &StepHello) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(&secret.0);
        hasher.update(b"gpunion step: connection");
        for part in [nonce, &hello.random] {
            // With the lengths, no other split of the same bytes gives the same key.
            hasher.update(&(part.len() as u64).to_be_bytes()).update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }

    /// Reads the result of [`Session::bytes`]. Returns `None` for any other length; empty bytes mean a local
    /// connection, which is not encrypted.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the key's bytes, for handing it to the step's process.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the cipher for the frames that `side` sends. That side encrypts with it, and the other decrypts.
    ///
    /// Each direction needs a key of its own, because both count their nonces from 0.
    pub fn seal(&self, side: Side) -> Option<Seal> {
        let context = match side {
            Side::Client => "gpunion step: from the client",
            Side::Step => "gpunion step: from the step",
        };
        let key = UnboundKey::new(&AES_256_GCM, &blake3::derive_key(context, &self.0)).ok()?;
        Some(Seal { key: LessSafeKey::new(key), count: 0 })
    }
}

/// Encrypts or decrypts the frames of one direction, which must pass through it in order.
pub struct Seal {
    key: LessSafeKey,
    count: u64,
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seal after {}", self.count)
    }
}

impl Seal {
    /// Encrypts the body of a frame in place, and updates its length. If that fails, the frame is emptied.
    pub fn close(&mut self, frame: &mut Vec<u8>) {
        let nonce = self.next_nonce();
        let Some((length, body)) = frame.split_first_chunk_mut::<4>() else { return };
        *length = ((body.len() + MAX_TAG_LEN) as u32).to_le_bytes();
        match self.key.seal_in_place_separate_tag(nonce, Aad::empty(), body) {
            Ok(tag) => frame.extend_from_slice(tag.as_ref()),
            Err(_) => frame.clear(),
        }
    }

    /// Decrypts the body of the next frame. Returns `None` if it was changed, or is not the next one.
    pub fn open<'a>(&mut self, body: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let nonce = self.next_nonce();
        self.key.open_in_place(nonce, Aad::empty(), body).ok()
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.count.to_be_bytes());
        self.count += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        pb::{ToStep, to_step},
        step::{BadFrame, FrameReader, frame},
    };

    fn hello(random: u8) -> StepHello {
        StepHello { random: vec![random; RANDOM_BYTES], ..StepHello::default() }
    }

    fn message(number: u64) -> ToStep {
        ToStep { message: Some(to_step::Message::Heard(number)) }
    }

    /// Decrypts and decodes `said` as frames that `side` has sent.
    fn hear(session: Session, side: Side, said: &[&[u8]]) -> Result<Vec<ToStep>, BadFrame> {
        let mut frames = FrameReader::default();
        frames.open_with(session.seal(side));
        for bytes in said {
            frames.push(bytes);
        }
        std::iter::from_fn(|| frames.next_message().transpose()).take(4).collect()
    }

    #[test]
    fn only_the_other_side_reads_and_in_order() {
        let session = Session::new(&Digest([1; 32]), b"nonce", &hello(1));
        assert_eq!(Session::read(session.bytes()), Some(session));
        assert_eq!(Session::read(b""), None);
        let mut seal = session.seal(Side::Client).unwrap();
        let said = [1, 2, 3].map(|number| {
            let mut frame = frame(&message(number));
            seal.close(&mut frame);
            frame
        });
        let all = said.concat();
        assert_eq!(hear(session, Side::Client, &[&all[..9], &all[9..]]), Ok([1, 2, 3].map(message).to_vec()));
        let mut changed = said[0].clone();
        changed[5] ^= 1;
        let strangers = [
            hear(session, Side::Step, &[&said[0]]),
            hear(Session::new(&Digest([2; 32]), b"nonce", &hello(1)), Side::Client, &[&said[0]]),
            hear(Session::new(&Digest([1; 32]), b"other", &hello(1)), Side::Client, &[&said[0]]),
            hear(Session::new(&Digest([1; 32]), b"nonce", &hello(2)), Side::Client, &[&said[0]]),
            hear(session, Side::Client, &[&said[1]]),
            hear(session, Side::Client, &[&said[0], &said[0]]),
            hear(session, Side::Client, &[&frame(&message(1))]),
            hear(session, Side::Client, &[&changed]),
        ];
        for heard in strangers {
            heard.unwrap_err();
        }
    }
}
