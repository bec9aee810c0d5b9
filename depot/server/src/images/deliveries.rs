//! Records which repositories have delivered each blob.
//!
//! Any manifest can name any digest, so knowing a digest must not open a blob. A stored blob counts for a repository
//! only if that repository has sent all its bytes, or if one that has sent them shows the blob without a login. Public
//! base layers are thus fetched once, and a private layer once for each repository that has it.
//!
//! A delivery is a file `deliveries/BLOB/HASH` that contains the repository's name. Of each [`Name`] here, only the
//! registry and the repository matter.

use std::{
    io,
    path::{Path, PathBuf},
};

use gpun_core::Digest;
use gpun_depot::name::Name;

use super::{ImageStore, routes::Access};
use crate::{
    files::Files,
    registry::{ImageError, Login, digest_of},
};

/// Most repositories that are asked whether they show a blob to everyone. After that, the blob is fetched again.
const PUBLIC_CHECKS_MAX: usize = 3;

fn repository_of(name: &Name) -> String {
    format!("{}#{}", name.registry, name.repository)
}

/// Returns the name of a file that belongs to one blob of one repository.
pub(super) fn file_name(name: &Name, blob: Digest) -> String {
    digest_of(format!("{}@{blob}", repository_of(name)).as_bytes()).to_string()
}

fn read_repository(files: &dyn Files, delivery: &Path) -> Option<Name> {
    Name::parse(str::from_utf8(&files.read(delivery).ok()?).ok()?).ok()
}

impl ImageStore {
    pub(super) fn deliveries_folder(&self, blob: Digest) -> PathBuf {
        self.store.images().join(format!("deliveries/{blob}"))
    }

    fn delivery_path(&self, name: &Name, blob: Digest) -> PathBuf {
        self.deliveries_folder(blob).join(file_name(name, blob))
    }

    /// Returns whether a blob is stored, and counts for the repository of `name`.
    pub(super) fn has_blob(&self, name: &Name, blob: Digest) -> bool {
        self.files.exists(&self.delivery_path(name, blob)) && self.files.exists(&self.blob_path(blob))
    }

    pub(super) fn note_delivery(&self, name: &Name, blob: Digest) -> io::Result<()> {
        let path = self.delivery_path(name, blob);
        if self.files.exists(&path) {
            return Ok(());
        }
        self.files.replace(&path, repository_of(name).as_bytes())
    }

    /// Returns whether a blob is stored, and a repository that has delivered it shows it to everyone.
    pub(super) fn is_public_blob(&self, blob: Digest) -> bool {
        let Some(size) = self.files.size(&self.blob_path(blob)) else { return false };
        let deliveries = self.files.read_folder(&self.deliveries_folder(blob));
        let deliveries = deliveries.inspect_err(|error| tracing::warn!(%error, "fetching a stored blob again"));
        let repositories = deliveries.iter().flatten().filter_map(|path| read_repository(&*self.files, path));
        repositories.take(PUBLIC_CHECKS_MAX).any(|name| self.confirm_public_blob(&name, blob, size).is_ok())
    }

    fn confirm_public_blob(&self, name: &Name, blob: Digest, size: u64) -> Result<(), ImageError> {
        self.routes(name, &Login::default())?.first_success(|route| match route.access {
            Access::SiteIfPublic => route.repository.without_login().confirm_blob(blob, size),
            _ => route.repository.confirm_blob(blob, size),
        })
    }

    /// Counts the blobs that released versions have stored as delivered by the repositories of their images. This
    /// happens once for a depot, and must precede the first change of a record.
    pub(super) fn adopt_released_images(&self) -> io::Result<()> {
        let done = self.store.images().join("deliveries/adopted");
        let _adopting = self.adoption.lock();
        if self.files.exists(&done) {
            return Ok(());
        }
        for image in self.recorded_images()? {
            let Ok(record) = self.read_record(image) else { continue };
            let Ok(name) = Name::parse(&record.name) else { continue };
            for (blob, _) in record.blobs() {
                if self.files.exists(&self.blob_path(blob)) {
                    self.note_delivery(&name, blob)?;
                }
            }
        }
        self.files.replace(&done, b"")
    }
}
