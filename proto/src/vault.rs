//! What the controller and the nodes must agree on about the vault.

/// The kind of the objects that each describe a checkpoint. One begins with a count of four bytes, little-endian, and
/// that many public names of the objects that it refers to.
pub const LISTS: &str = "lists";

/// The kind of the objects that hold the bytes of checkpoints.
pub const CHUNKS: &str = "chunks";

/// The size of one record in [`crate::pb::ChunkPlaces`].
pub const PLACE_BYTES: usize = 48;

/// The most jobs in one [`crate::pb::StoredJobs`].
pub const STORED_JOBS_MAX: usize = 1024;

/// Returns the name under which the object with this secret name is stored. It reveals nothing about the secret name.
pub fn public_name(secret: &[u8; 32]) -> [u8; 32] {
    blake3::derive_key("gpunion vault: place", secret)
}
