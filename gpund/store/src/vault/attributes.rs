//! The extended attributes that a checkpoint keeps: the user's, and those by which an overlay refers to lower layers.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use gpund_sys::text::RawText;
use serde::{Deserialize, Serialize};

const USER_PREFIX: &[u8] = b"user.";

/// The most that the user's attributes of all files may hold together. The saver has them in memory.
const TOTAL_BYTES_MAX: usize = 8 << 20;

/// Marks a folder as hiding the lower layers.
pub(super) const OPAQUE: &str = "trusted.overlay.opaque";

/// Names the path that a file or folder has in the lower layers, if that differs.
const REDIRECT: &str = "trusted.overlay.redirect";

/// A file's attributes whose names begin with `user.`, each with its value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct UserAttributes(Vec<(RawText, RawText)>);

impl UserAttributes {
    /// Reads those of a file, without following a link, and adds their size to `total_bytes`.
    pub(super) fn read(path: &Path, total_bytes: &mut usize) -> io::Result<Self> {
        let names = match xattr::list(path) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(Self::default()),
            listed => listed?,
        };
        let mut attributes = Vec::new();
        for name in names.filter(|name| name.as_bytes().starts_with(USER_PREFIX)) {
            let value = xattr::get(path, &name)?.unwrap_or_default();
            *total_bytes += name.len() + value.len();
            if *total_bytes > TOTAL_BYTES_MAX {
                let why = format!("its files have more than {} MiB of extended attributes", TOTAL_BYTES_MAX >> 20);
                return Err(io::Error::other(why));
            }
            attributes.push((RawText(name.as_bytes().to_vec()), RawText(value)));
        }
        attributes.sort_by(|(first, _), (second, _)| first.0.cmp(&second.0));
        Ok(Self(attributes))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns false if a fetched list has added one of another kind, such as a program's capabilities.
    pub(crate) fn are_the_users(&self) -> bool {
        self.0.iter().all(|(name, _)| name.0.starts_with(USER_PREFIX))
    }

    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        for (name, value) in &self.0 {
            xattr::set(path, name.as_path(), &value.0).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot set an extended attribute of {}: {error}", path.display()))
            })?;
        }
        Ok(())
    }
}

pub(super) fn read_redirect(path: &Path) -> Option<RawText> {
    // A file system without attributes holds no overlay.
    xattr::get(path, REDIRECT).ok().flatten().map(RawText)
}

pub(super) fn write_redirect(path: &Path, lower_path: &RawText) -> io::Result<()> {
    xattr::set(path, REDIRECT, &lower_path.0)
}
