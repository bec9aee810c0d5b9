//! Opens the files that a job shares with its machine from outside the container: by their paths in the container, with
//! the rights of the job's user, and without following links.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use gpun_host::log::Discard as _;
use serde::{Deserialize, Serialize};

use crate::checkpoint::PRIVATE_FOLDERS;
use crate::container::editors;
use crate::container::pin::user_sources_folder;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::identity::Identity;
use crate::sys::{as_user, raw};

pub(crate) const SHARED_MEMORY: &str = "/dev/shm";

/// The file system as a job sees it. The sources of its mounts exist only in the supervisor's mount namespace.
pub(crate) struct ContainerView {
    /// In the order of mounting, so a later one covers an earlier one.
    mounts: Vec<Mount>,
    root: PathBuf,
    has_image: bool,
    /// The mount sources whose files are part of a checkpoint.
    private_sources: Vec<PathBuf>,
    user: Identity,
}

/// The part of a bundle's `config.json` that is needed here.
#[derive(Deserialize)]
struct BundleConfig {
    mounts: Vec<Mount>,
    #[serde(default)]
    root: BundleRoot,
}

#[derive(Default, Deserialize)]
struct BundleRoot {
    path: PathBuf,
}

/// A mount of the container.
#[derive(Deserialize)]
pub(crate) struct Mount {
    pub destination: PathBuf,
    pub source: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

impl Mount {
    /// Returns true for the bind of an automounter's folder. No other bind brings the mounts below it.
    pub(crate) fn is_recursive(&self) -> bool {
        self.options.iter().any(|option| option == "rbind")
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.options.iter().any(|option| option == "ro")
    }
}

/// Returns true for paths in the folders that show the kernel and its devices.
pub(crate) fn is_of_kernel(path: &Path) -> bool {
    ["/proc", "/sys", "/dev"].iter().any(|folder| path.starts_with(folder))
}

impl ContainerView {
    /// Reads the mounts of the container that is prepared in `dir`.
    pub(crate) fn read(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Self> {
        let BundleConfig { mounts, root } = serde_json::from_slice(&fs::read(dir.bundle().join("config.json"))?)?;
        let mut private_sources: Vec<PathBuf> = PRIVATE_FOLDERS.iter().map(|name| dir.private_folder(name)).collect();
        let has_editors = dir.entry(JobEntry::Editors).exists();
        for Mount { source, .. } in &mounts {
            let is_staged = spec.sealed.is_some() && source.starts_with(user_sources_folder(spec));
            if is_staged || (has_editors && editors::is_editor_folder(dir, source)) {
                private_sources.push(source.clone());
            }
        }
        let has_image = matches!(spec.root, Root::Image(_));
        Ok(Self { mounts, root: dir.bundle().join(root.path), has_image, private_sources, user: spec.identity.clone() })
    }

    /// Returns whether something is mounted at `path`. The container's root does not count as a mount.
    pub(crate) fn has_mount(&self, path: &Path) -> bool {
        self.mounts.iter().any(|mount| mount.destination == path)
    }

    /// Returns the binds of files and folders, private ones included, in the order of mounting.
    pub(crate) fn node_binds(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| !is_of_kernel(&mount.destination))
    }

    /// Returns the source of the root file system or of the bind at `point`.
    pub(crate) fn source_of(&self, point: &Path) -> Option<&Path> {
        if point == Path::new("/") {
            return Some(&self.root);
        }
        Some(&self.node_binds().filter(|bind| bind.destination == point).last()?.source)
    }

    /// Translates the path of a private file on the machine into its path in the container.
    pub(crate) fn container_path(&self, dir: &JobDir, host_path: &Path) -> Option<PathBuf> {
        // The job sees the cluster's folder under the controller's path, which need not be this machine's.
        let attempt = dir.path().strip_prefix(dir.path().ancestors().nth(2)?).ok()?;
        let job_folder = host_path.ancestors().filter(|folder| folder.ends_with(attempt)).last()?;
        let in_job_folder = host_path.strip_prefix(job_folder).ok()?;
        let host_path = dir.path().join(in_job_folder);
        // Each editor's folder is a mount of its own, one level further down.
        let depth = if in_job_folder.starts_with(editors::FOLDER) { 2 } else { 1 };
        // Only root can change these components of the path.
        let mounted_folder: PathBuf = host_path.components().take(dir.path().components().count() + depth).collect();
        let mut private_mounts = self.mounts.iter().filter(|mount| self.private_sources.contains(&mount.source));
        let mount = private_mounts.find(|mount| editors::is_same_file(&mounted_folder, &mount.source))?;
        Some(mount.destination.join(host_path.strip_prefix(&mounted_folder).ok()?))
    }

    /// Returns the source of the bind mount that holds a shared file, and the file's path below that source. Returns
    /// `None` for files of the kernel, of the image and of the job's private folders.
    fn locate_shared<'a>(&'a self, path: &'a Path) -> Option<(&'a Path, &'a Path)> {
        for mount in self.mounts.iter().rev() {
            let Ok(below) = path.strip_prefix(&mount.destination) else { continue };
            let is_shared = mount.source.is_absolute() && !self.private_sources.contains(&mount.source);
            return (is_shared && !path.starts_with("/sys")).then_some((mount.source.as_path(), below));
        }
        None
    }

    /// Returns whether the file is shared with the machine, and so is not part of a checkpoint.
    pub(crate) fn is_shared(&self, path: &Path) -> bool {
        self.locate_shared(path).is_some()
    }

    /// Returns the source of the mount that holds a file of which the next node gets a copy, and the file's path below
    /// that source. These are the files of the image, of data folders and of the job's private folders.
    fn locate_copied<'a>(&'a self, path: &'a Path) -> Option<(&'a Path, &'a Path)> {
        match self.mounts.iter().rfind(|mount| path.starts_with(&mount.destination)) {
            Some(mount) if self.private_sources.contains(&mount.source) && !is_of_kernel(path) => {
                Some((&mount.source, path.strip_prefix(&mount.destination).ok()?))
            }
            None if self.has_image => Some((&self.root, path.strip_prefix("/").ok()?)),
            _ => None,
        }
    }

    pub(crate) fn is_copied(&self, path: &Path) -> bool {
        path.starts_with(SHARED_MEMORY) || self.locate_copied(path).is_some()
    }

    /// Returns an `O_PATH` descriptor of a copied file. No link is followed below the mount's source.
    pub(crate) fn pin_copied(&self, path: &Path) -> io::Result<File> {
        let (source, below) = self.locate_copied(path).ok_or(io::ErrorKind::NotFound)?;
        let source = pin(source)?;
        if below.as_os_str().is_empty() { Ok(source) } else { raw::open_below(&source, below, 0) }
    }

    /// Returns an `O_PATH` descriptor of a shared file. No link is followed below the mount's source.
    pub(crate) fn pin_shared(&self, path: &Path) -> io::Result<File> {
        let (source, below) = self.locate_shared(path).ok_or(io::ErrorKind::NotFound)?;
        let source = pin(source)?;
        if below.as_os_str().is_empty() {
            return Ok(source);
        }
        self.as_user(|| raw::open_below(&source, below, 0))
    }

    /// Returns the identity of a shared file or folder.
    pub(crate) fn identity(&self, path: &Path) -> io::Result<FileIdentity> {
        let pinned = self.pin_shared(path)?;
        Ok(FileIdentity::of(&self.as_user(|| pinned.metadata())?))
    }

    /// Opens a shared regular file.
    pub(crate) fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        self.open_pinned(&self.pin_shared(path)?, options)
    }

    /// Opens a regular file that was found with [`pin`].
    pub(crate) fn open_pinned(&self, pinned: &File, options: &OpenOptions) -> io::Result<File> {
        self.as_user(|| {
            // The type is checked before the file is opened, because opening a pipe or a device could block.
            if !pinned.metadata()?.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            options.open(proc_link(pinned))
        })
    }

    /// Creates a file in a shared folder. Only the job's user can read it.
    pub(crate) fn create(&self, folder: &Path, name: &str) -> io::Result<File> {
        let folder = self.pin_shared(folder)?;
        self.as_user(|| File::options().write(true).create_new(true).mode(0o600).open(proc_link(&folder).join(name)))
    }

    /// Renames a file within a shared folder, and flushes the folder where that is possible.
    pub(crate) fn rename(&self, folder: &Path, from: &str, to: &str) -> io::Result<()> {
        let pinned = self.pin_shared(folder)?;
        let folder = proc_link(&pinned);
        self.as_user(|| {
            fs::rename(folder.join(from), folder.join(to))?;
            File::open(&folder).and_then(|opened| opened.sync_all()).log_err();
            Ok(())
        })
    }

    /// Removes a file from a shared folder.
    pub(crate) fn remove(&self, folder: &Path, name: &str) -> io::Result<()> {
        let folder = self.pin_shared(folder)?;
        self.as_user(|| fs::remove_file(proc_link(&folder).join(name)))
    }

    pub(crate) fn is_owned_by_user(&self, file: &File) -> io::Result<bool> {
        Ok(self.as_user(|| file.metadata())?.uid() == self.user.uid)
    }

    /// Returns whether the job has `path` on a read-only mount. The mount's source may still be writable.
    pub(crate) fn is_read_only(&self, path: &Path) -> bool {
        let mount = self.mounts.iter().rfind(|mount| path.starts_with(&mount.destination));
        mount.is_some_and(|mount| mount.options.iter().any(|option| option == "ro"))
    }

    #[cfg(test)]
    pub(crate) fn with_shared_folder(destination: &str, source: &Path) -> Self {
        let mounts = vec![Mount { destination: destination.into(), source: source.into(), options: Vec::new() }];
        Self {
            mounts,
            root: PathBuf::new(),
            has_image: false,
            private_sources: Vec::new(),
            user: crate::container::tests::spec().identity,
        }
    }

    pub(crate) fn as_user<T>(&self, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        as_user(self.user.uid, self.user.gid, &self.user.groups, action)
    }
}

/// Returns an `O_PATH` descriptor, which holds on to a file without opening it.
pub(crate) fn pin(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}

fn proc_link(pinned: &File) -> PathBuf {
    format!("/proc/self/fd/{}", pinned.as_raw_fd()).into()
}

/// Distinguishes a file from another of the same name, also on another client of its file server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    inode: u64,
    /// The time of creation, if known. A new file often gets the inode number of the one that it replaces.
    born: Option<SystemTime>,
}

impl FileIdentity {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        Self { inode: metadata.ino(), born: metadata.created().ok() }
    }

    pub(crate) fn is_same_file(&self, other: &Self) -> bool {
        match (self.born, other.born) {
            (Some(born), Some(other_born)) => self.inode == other.inode && born == other_born,
            _ => self.inode == other.inode,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(destination: &str, source: &Path) -> Mount {
        Mount { destination: destination.into(), source: source.into(), options: Vec::new() }
    }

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
        let mounts = mounts.map(|(at, source)| mount(at, Path::new(source))).into();
        let view = ContainerView {
            root: PathBuf::new(),
            has_image: false,
            mounts,
            private_sources: vec!["/job/tmp".into()],
            user: crate::container::tests::spec().identity,
        };
        for (name, expected) in [
            ("/usr/lib/x", Some(("/places/1", "lib/x"))),
            ("/tmp/work/x", Some(("/places/2", "x"))),
            ("/tmp/out", Some(("/places/3", ""))),
            ("/tmp/output", None),
            ("/dev/shm/x", None),
            ("/sys/x", None),
            ("/of/the/image", None),
        ] {
            let expected = expected.map(|(source, rest)| (Path::new(source), Path::new(rest)));
            assert_eq!(view.locate_shared(Path::new(name)), expected, "{name}");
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
        let mounts = vec![mount("/data", shared.path())];
        let view = ContainerView {
            mounts,
            root: PathBuf::new(),
            has_image: false,
            private_sources: Vec::new(),
            user: crate::container::tests::spec().identity,
        };
        // Each row has a name, whether it is opened for writing, and whether that succeeds.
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
