//! The node's cache of images: the depot's, local OCI layouts, and tar, SquashFS and SIF files. See ADR 0027.
//!
//! [`fetch`] verifies an image by its digests and unpacks each layer once, into a store that all jobs of the node share.
//! [`collect`] removes layers that are no longer used.

pub mod collect;
pub mod compression;
mod download;
pub mod environment;
pub mod fetch;
pub mod layer_store;
pub mod manifest;
pub mod order;
pub mod room;
mod source;
pub mod squashfs;

use std::path::{Path, PathBuf};

pub(crate) use self::layer_store::sync_file_system;

/// The percentage of the disk's free space that an image may take, unless gpund.toml sets another.
pub const IMAGE_PERCENT: u32 = 50;

/// Returns the folder of the unpacked images, given the node's folder for files that jobs share.
pub fn store(share: &Path) -> PathBuf {
    share.join("images")
}
