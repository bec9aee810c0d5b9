//! The files that a job shares with its machine, reached from outside by their paths in the container, and as the job's user.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::container::editors;
use crate::container::pin::named;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{as_user, raw};

/// The container's mounts. Their sources exist only in the supervisor's mount namespace.
pub struct View {
    mounts: Vec<Mount>,
    /// Sources whose files are part of a checkpoint.
    private: Vec<PathBuf>,
    who: Identity,
}

#[derive(Deserialize)]
struct Mount {
    destination: PathBuf,
    source: PathBuf,
}

impl View {
    /// Of the container that is prepared in that folder.
    pub fn of(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct Config {
            mounts: Vec<Mount>,
        }
        let Config { mounts } = serde_json::from_slice(&fs::read(dir.bundle().join("config.json"))?)?;
        let staged = mounts.iter().map(|mount| mount.source.clone());
        let is_staged = |source: &Path| spec.sealed.is_some() && source.starts_with(named(spec));
        let staged = staged.filter(|source| is_staged(source) || editors::is_one(dir, source));
        let private = super::PRIVATE.into_iter().map(|name| dir.path().join(name)).chain(staged).collect();
        Ok(Self { mounts, private, who: spec.identity.clone() })
    }

    /// Whether the container has a mount there, other than its root.
    pub fn has_mount(&self, at: &Path) -> bool {
        self.mounts.iter().any(|mount| mount.destination == at)
    }

    /// The container's path of a private file, from its path on the machine.
    pub fn inside(&self, dir: &JobDir, outside: &Path) -> Option<PathBuf> {
        let depth = if outside.strip_prefix(dir.path()).ok()?.starts_with(editors::FOLDER) { 2 } else { 1 };
        // Only root can change these parts.
        let top: PathBuf = outside.components().take(dir.path().components().count() + depth).collect();
        let mut own = self.mounts.iter().filter(|mount| self.private.contains(&mount.source));
        let mount = own.find(|mount| editors::is_same(&top, &mount.source))?;
        Some(mount.destination.join(outside.strip_prefix(&top).ok()?))
    }

    /// A bind's source, and the way from there. None: it is the kernel's, the image's or the job's own.
    fn place<'a>(&'a self, name: &'a Path) -> Option<(&'a Path, &'a Path)> {
        let on = |mount: &'a Mount| Some((mount.source.as_path(), name.strip_prefix(&mount.destination).ok()?));
        let (source, rest) = self.mounts.iter().rev().find_map(on)?;
        let is_shared = source.is_absolute() && !self.private.iter().any(|own| own == source);
        (is_shared && !name.starts_with("/sys")).then_some((source, rest))
    }

    /// Whether it lies outside of what a checkpoint holds.
    pub fn is_shared(&self, name: &Path) -> bool {
        self.place(name).is_some()
    }

    /// Finds it through no link; nothing is opened yet.
    fn find(&self, name: &Path) -> io::Result<File> {
        let (source, rest) = self.place(name).ok_or(io::ErrorKind::NotFound)?;
        let source = pin(source)?;
        if rest.as_os_str().is_empty() { Ok(source) } else { self.as_user(|| raw::open_below(&source, rest, 0)) }
    }

    /// Opens a plain file.
    pub fn open(&self, name: &Path, how: &OpenOptions) -> io::Result<File> {
        self.reopen(&self.find(name)?, how)
    }

    /// Opens a plain file that was found with [`pin`].
    pub fn reopen(&self, found: &File, how: &OpenOptions) -> io::Result<File> {
        self.as_user(|| match found.metadata()?.is_file() {
            true => how.open(again(found)),
            false => Err(io::Error::other("it is not a regular file")),
        })
    }

    /// Makes a file that only the user can read.
    pub fn create(&self, folder: &Path, name: &str) -> io::Result<File> {
        let folder = self.find(folder)?;
        self.as_user(|| File::options().write(true).create_new(true).mode(0o600).open(again(&folder).join(name)))
    }

    pub fn as_user<T>(&self, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        as_user(self.who.uid, self.who.gid, &self.who.groups, act)
    }
}

/// Holds what a path leads to, without opening it.
pub fn pin(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}

fn again(found: &File) -> PathBuf {
    format!("/proc/self/fd/{}", found.as_raw_fd()).into()
}

/// Tells a file from another of its name, also on another client of its file server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    inode: u64,
    /// A new file often gets the number of the one that it replaces.
    born: Option<SystemTime>,
}

impl Origin {
    pub fn of(meta: &Metadata) -> Self {
        Self { inode: meta.ino(), born: meta.created().ok() }
    }

    pub fn is(&self, other: &Self) -> bool {
        self.inode == other.inode && self.born.zip(other.born).is_none_or(|(one, other)| one == other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_mount_over_a_path_says_whether_it_is_shared() {
        let mounts = [
            ("/dev/shm", "shm"),
            ("/sys", "/places/0"),
            ("/usr", "/places/1"),
            ("/tmp", "/job/tmp"),
            ("/tmp/work", "/places/2"),
            ("/tmp/out", "/places/3"),
        ];
        let mounts = mounts.map(|(at, source)| Mount { destination: at.into(), source: source.into() }).into();
        let view = View { mounts, private: vec!["/job/tmp".into()], who: crate::container::tests::spec().identity };
        for (name, right) in [
            ("/usr/lib/x", Some(("/places/1", "lib/x"))),
            ("/tmp/work/x", Some(("/places/2", "x"))),
            ("/tmp/out", Some(("/places/3", ""))),
            ("/tmp/output", None),
            ("/dev/shm/x", None),
            ("/sys/x", None),
            ("/of/the/image", None),
        ] {
            let right = right.map(|(source, rest)| (Path::new(source), Path::new(rest)));
            assert_eq!(view.place(Path::new(name)), right, "{name}");
        }
    }

    #[test]
    fn a_file_is_opened_as_the_user_and_through_no_link() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let shared = tempfile::tempdir().unwrap();
        let at = |name: &str| shared.path().join(name);
        for (name, mode) in [("open", 0o644), ("closed", 0o600)] {
            fs::write(at(name), "text").unwrap();
            fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        fs::set_permissions(shared.path(), fs::Permissions::from_mode(0o755)).unwrap();
        symlink("open", at("link")).unwrap();
        symlink(".", at("folder")).unwrap();
        let mounts = vec![Mount { destination: "/data".into(), source: shared.path().into() }];
        let view = View { mounts, private: Vec::new(), who: crate::container::tests::spec().identity };
        // The name, and whether it is opened for writing → whether it opens.
        let rows = [
            ("open", false, true),
            ("open", true, false),
            ("closed", false, false),
            ("link", false, false),
            ("folder/open", false, false),
        ];
        for (name, writes, opens) in rows {
            let opened = view.open(&Path::new("/data").join(name), File::options().read(true).write(writes));
            assert_eq!(opened.is_ok(), opens, "{name} {writes}: {opened:?}");
        }
    }
}
