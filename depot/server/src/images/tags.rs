//! Remembers on disk which image each name has last referred to.
//!
//! A name that a registry has shown to one user's login is remembered for that user alone. A name that it would show to
//! anyone is also remembered for everyone. Each is a file `OWNER/REPOSITORY/VERSION` with the image's digest, in which
//! the last two parts are hashes. The file's time is that of the registry's last confirmation.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_core::Digest;
use gpun_depot::name::Name;
use gpun_host::file::{self, ignore_not_found};
use gpun_host::log::Discard as _;

use crate::store::{in_folder, read_folder};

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
    folder: PathBuf,
}

impl TagStore {
    pub fn new(folder: PathBuf) -> Self {
        Self { folder }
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

    pub fn get(&self, owner: TagOwner, name: &Name) -> Option<KnownTag> {
        read_tag(&self.path(owner, name))
    }

    pub fn remember(&self, owner: TagOwner, name: &Name, image: Digest) -> io::Result<()> {
        let path = self.path(owner, name);
        in_folder(&path, || file::replace_unsynced(&path, image.to_string().as_bytes(), 0o600))
    }

    pub fn forget(&self, owner: TagOwner, name: &Name) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.path(owner, name)))
    }

    /// Forgets all tags and digests of the repository of `name`.
    pub fn forget_repository(&self, owner: TagOwner, name: &Name) -> io::Result<()> {
        ignore_not_found(fs::remove_dir_all(self.repository_folder(owner, name)))
    }

    /// Forgets the names of the images that the depot does not have any more.
    pub fn sweep(&self, has_image: impl Fn(Digest) -> io::Result<bool>) -> io::Result<()> {
        let mut repositories = Vec::new();
        for owner in read_folder(&self.folder)? {
            repositories.extend(read_folder(&owner)?);
        }
        for repository in repositories {
            for path in read_folder(&repository)? {
                if let Some(tag) = read_tag(&path)
                    && !has_image(tag.image)?
                {
                    ignore_not_found(fs::remove_file(path))?;
                }
            }
            // This fails unless the folder is empty.
            fs::remove_dir(repository).log_err();
        }
        Ok(())
    }
}

fn read_tag(path: &Path) -> Option<KnownTag> {
    let image = Digest::from_hex(&fs::read_to_string(path).ok()?)?;
    let confirmed = fs::metadata(path).and_then(|metadata| metadata.modified()).ok()?;
    Some(KnownTag { image, age: confirmed.elapsed().ok() })
}
