//! Adds files to a job's mounted image before the job starts.
//!
//! The image is untrusted, and root writes here. So each path is resolved as if the image were `/`: its links cannot
//! lead out of it, and none of its programs runs.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, chown, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use crate::launch::error::{PrepareError, on_node};
use crate::launch::spec::LaunchSpec;
use crate::sys::{ignore_not_found, raw};

/// Writes a file of the job's user into the image that is mounted at `rootfs`.
pub(super) fn add_file(spec: &LaunchSpec, rootfs: &Path, path: &str, content: &[u8]) -> Result<(), PrepareError> {
    ImageFiles::open(rootfs, (spec.identity.uid, spec.identity.gid))
        .and_then(|files| files.put_file(Path::new(path), content))
        .map_err(on_node("cannot write in", rootfs))
}

/// A mounted image. All paths are those that the job sees.
pub(super) struct ImageFiles {
    root: File,
    /// The ids of the job's user on this machine, who gets all that is added. In a sealed job, nobody could change a
    /// file of the machine's root, or make a mount point in such a folder.
    owner: (u32, u32),
}

impl ImageFiles {
    pub(super) fn open(rootfs: &Path, owner: (u32, u32)) -> io::Result<Self> {
        Ok(Self { root: File::open(rootfs)?, owner })
    }

    pub(super) fn root(&self) -> &File {
        &self.root
    }

    pub(super) fn has(&self, path: &Path) -> bool {
        raw::open_inside(&self.root, path).is_ok()
    }

    pub(crate) fn has_folder(&self, path: &Path) -> bool {
        self.open_folder(path).is_ok()
    }

    fn open_folder(&self, path: &Path) -> io::Result<File> {
        let folder = raw::open_inside(&self.root, path)?;
        if folder.metadata()?.is_dir() { Ok(folder) } else { Err(io::ErrorKind::NotADirectory.into()) }
    }

    /// Opens a folder with `O_PATH`, and makes it and its ancestors if they are missing.
    pub(crate) fn ensure_folder(&self, path: &Path) -> io::Result<File> {
        let mut folder = self.root.try_clone()?;
        let mut reached = PathBuf::new();
        for name in path.components() {
            reached.push(name);
            folder = match self.open_folder(&reached) {
                // Neither `/` nor `..` can be missing, so `name` is an entry of `folder`.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let new = raw::descriptor_path(&folder).join(name);
                    fs::create_dir(&new)?;
                    lchown(&new, Some(self.owner.0), Some(self.owner.1))?;
                    fs::set_permissions(&new, Permissions::from_mode(0o755))?;
                    self.open_folder(&reached)?
                }
                other => other?,
            };
        }
        Ok(folder)
    }

    /// Gives a folder or a regular file to the job's user, if the image has it.
    pub(crate) fn hand_over(&self, path: &Path) -> io::Result<()> {
        let Ok(entry) = raw::open_inside(&self.root, path) else { return Ok(()) };
        if !entry.metadata().is_ok_and(|found| found.is_dir() || found.is_file()) {
            return Ok(());
        }
        chown(raw::descriptor_path(&entry), Some(self.owner.0), Some(self.owner.1))
    }

    /// Makes a symbolic link at `path`, in place of any file of the image.
    pub(crate) fn put_link(&self, path: &Path, destination: &Path) -> io::Result<()> {
        self.replace(path, |at| {
            symlink(destination, at)?;
            lchown(at, Some(self.owner.0), Some(self.owner.1))
        })
    }

    /// Writes a file that everybody may read, in place of any file of the image.
    pub(crate) fn put_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.put_with_mode(path, content, 0o644)
    }

    /// Like [`Self::put_file`], for a file that everybody may run.
    pub(crate) fn put_program(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.put_with_mode(path, content, 0o755)
    }

    fn put_with_mode(&self, path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
        self.replace(path, |at| {
            let mut file = OpenOptions::new().create_new(true).write(true).open(at)?;
            fchown(&file, Some(self.owner.0), Some(self.owner.1))?;
            file.set_permissions(Permissions::from_mode(mode))?;
            file.write_all(content)
        })
    }

    /// Removes the file at `path`, and calls `create` with its path on the machine. Does nothing if the image is in the
    /// way, with a folder at `path` or with something other than folders above it.
    fn replace(&self, path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let result = self.ensure_folder(parent).and_then(|folder| {
            let at = raw::descriptor_path(&folder).join(name);
            ignore_not_found(fs::remove_file(&at))?;
            create(&at)
        });
        match result {
            Err(error) if is_in_the_way(&error) => Ok(()),
            other => other,
        }
    }
}

/// Returns true for the errors that an image's own files cause. A link that leads nowhere results in `AlreadyExists`.
fn is_in_the_way(error: &io::Error) -> bool {
    use io::ErrorKind::{AlreadyExists, InvalidFilename, IsADirectory, NotADirectory};
    matches!(error.kind(), AlreadyExists | InvalidFilename | IsADirectory | NotADirectory)
        || error.raw_os_error() == Some(libc::ELOOP)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn nothing_is_added_outside_the_image() {
        let temp = tempfile::tempdir().unwrap();
        let [host, image] = ["host", "image"].map(|name| temp.path().join(name));
        let within = image.join(host.strip_prefix("/").unwrap());
        for folder in [&host, &within, &image.join("folder")] {
            fs::create_dir_all(folder).unwrap();
        }
        fs::write(host.join("kept"), "the host's").unwrap();
        symlink(&host, image.join("absolute")).unwrap();
        symlink("../host", image.join("relative")).unwrap();
        symlink("loop", image.join("loop")).unwrap();
        symlink(host.join("kept"), image.join("file")).unwrap();

        let files = ImageFiles::open(&image, (7001, 7002)).unwrap();
        for path in ["/absolute/a/b", "/relative/b", "/loop/b", "/file", "/file/b", "/folder"] {
            files.put_file(Path::new(path), b"added").expect(path);
        }
        assert_eq!(fs::read_dir(&host).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(host.join("kept")).unwrap(), "the host's");
        for added in [within.join("a/b"), image.join("file")] {
            assert_eq!(fs::read_to_string(added).unwrap(), "added");
        }
        assert_eq!(fs::metadata(within.join("a")).unwrap().uid(), 7001);
    }
}
