//! Remembers which image each name has last referred to.
//!
//! A name that a registry has shown to one user's login is remembered for that user alone. A name that it would show to
//! anyone is also remembered for everyone. Each is a file `OWNER/REPOSITORY/VERSION` with the image's digest, in which
//! the last two parts are hashes. The file's time is that of the registry's last confirmation.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gpun_core::Digest;
use gpun_depot::name::Name;

use crate::files::Files;

/// The users who may rely on a remembered name.
#[derive(Clone, Copy)]
pub(super) enum TagOwner {
    User(u32),
    Everyone,
}

#[derive(Clone, Copy)]
pub(super) struct KnownTag {
    pub image: Digest,
    /// The time since the registry confirmed it. `None` if the clock has been set back to before that.
    pub age: Option<Duration>,
}

pub(super) struct TagStore {
    files: Arc<dyn Files>,
    folder: PathBuf,
}

impl TagStore {
    pub(super) fn new(files: Arc<dyn Files>, folder: PathBuf) -> Self {
        Self { files, folder }
    }

    fn repository_folder(&self, owner: TagOwner, name: &Name) -> PathBuf {
        let repository = blake3::hash(format!("{}#{}", name.registry, name.repository).as_bytes());
        match owner {
            TagOwner::User(uid) => self.folder.join(format!("{uid}/{repository}")),
            TagOwner::Everyone => self.folder.join(format!("everyone/{repository}")),
        }
    }

    fn path(&self, owner: TagOwner, name: &Name) -> PathBuf {
        self.repository_folder(owner, name).join(blake3::hash(name.version.as_bytes()).to_string())
    }

    pub(super) fn get(&self, owner: TagOwner, name: &Name) -> Option<KnownTag> {
        read_tag(&*self.files, &self.path(owner, name))
    }

    pub(super) fn remember(&self, owner: TagOwner, name: &Name, image: Digest) -> io::Result<()> {
        self.files.write(&self.path(owner, name), image.to_string().as_bytes())
    }

    pub(super) fn forget(&self, owner: TagOwner, name: &Name) -> io::Result<()> {
        self.files.remove(&self.path(owner, name))
    }

    /// Forgets all tags and digests of the repository of `name`.
    pub(crate) fn forget_repository(&self, owner: TagOwner, name: &Name) -> io::Result<()> {
        self.files.remove(&self.repository_folder(owner, name))
    }

    /// Forgets the names of the images that the depot does not have any more.
    pub(super) fn sweep(&self, has_image: impl Fn(Digest) -> io::Result<bool>) -> io::Result<()> {
        let mut repositories = Vec::new();
        for owner in self.files.read_folder(&self.folder)? {
            repositories.extend(self.files.read_folder(&owner)?);
        }
        for repository in repositories {
            for path in self.files.read_folder(&repository)? {
                if let Some(tag) = read_tag(&*self.files, &path)
                    && !has_image(tag.image)?
                {
                    self.files.remove(&path)?;
                }
            }
            // A name that is remembered just now is asked for again.
            if self.files.read_folder(&repository)?.is_empty() {
                self.files.remove(&repository)?;
            }
        }
        Ok(())
    }
}

fn read_tag(files: &dyn Files, path: &Path) -> Option<KnownTag> {
    let image = Digest::from_hex(str::from_utf8(&files.read(path).ok()?).ok()?)?;
    let confirmed = files.metadata(path).ok()?.modified;
    Some(KnownTag { image, age: confirmed.elapsed().ok() })
}
