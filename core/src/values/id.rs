//! Ids and digests. Each has a type of its own, so that a job's id cannot be passed as a node's.

use std::fmt;

use minicbor::{Decode, Encode};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
        #[cbor(transparent)]
        pub struct $name(#[n(0)] pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// A job's id. Ids count up from [`crate::settings::Settings::first_job_id`], and begin there again after the last.
    JobId(u32)
);
id!(
    /// The number of a job's run, counted from 1. It is 0 before the first placement.
    ///
    /// Every launch and report carries it, so that a report about an older attempt can be refused.
    Attempt(u32)
);
id!(
    /// A node's id, which is assigned at its first registration and never reused.
    NodeId(u32)
);

id!(
    /// An association's id. It is never reused.
    AssocId(u32)
);
id!(
    /// The id of a quality of service. It is never reused.
    QosId(u32)
);

impl AssocId {
    /// Returns the id as a key for the store. It is big-endian, so keys sort as ids do.
    pub fn key(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }
}

impl QosId {
    /// Returns the id as a key for the store. It is big-endian, so keys sort as ids do.
    pub fn key(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }
}

impl JobId {
    /// Returns the id as a key for the store. It is big-endian, so keys sort as ids do.
    pub fn key(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }
}

impl NodeId {
    /// Returns the id as a key for the store. It is big-endian, so keys sort as ids do.
    pub fn key(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }
}

/// An id that the client chooses for each submission, so that it can retry safely.
///
/// A repeated id returns the same job for [`crate::settings::Settings::request_memory_s`], an hour by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct RequestId(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 16]);

/// A 32-byte hash. Blobs, such as scripts and environments, are named by their BLAKE3 digest, so equal ones are stored
/// once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Digest(#[cbor(n(0), with = "minicbor::bytes")] pub [u8; 32]);

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({self})")
    }
}

impl Digest {
    /// Parses 64 hexadecimal digits. Returns `None` for any other text.
    pub fn from_hex(text: &str) -> Option<Self> {
        let mut digest = [0; 32];
        hex::decode_to_slice(text, &mut digest).ok()?;
        Some(Self(digest))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_has_only_hexadecimal_digits() {
        assert_eq!(Digest::from_hex(&"0f".repeat(32)), Some(Digest([15; 32])));
        assert_eq!(Digest::from_hex(&"+f".repeat(32)), None);
    }
}
