//! Replaces files atomically: readers see either the old contents or the new, and several processes may write at once.

use std::{
    fs::{File, Permissions},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// Replaces a file, and returns when the new contents are on disk.
///
/// The bytes go to a temporary file whose name begins with `PATH.new`, which is then renamed. The file gets `mode` less
/// the umask.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_rename(path, bytes, mode, File::sync_all)?;
    File::open(folder_of(path))?.sync_all()
}

/// Replaces a file like [`replace`], but does not wait for the disk. A power cut may leave the file empty.
pub fn replace_unsynced(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_rename(path, bytes, mode, |_| Ok(()))
}

/// Treats a `NotFound` error as success, for removing something that may not exist.
pub fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn write_and_rename(path: &Path, bytes: &[u8], mode: u32, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let prefix = path.with_added_extension("new").file_name().unwrap_or_default().to_owned();
    let mut builder = tempfile::Builder::new();
    let new = builder.prefix(&prefix).permissions(Permissions::from_mode(mode)).tempfile_in(folder_of(path))?;
    let (mut file, new) = new.into_parts();
    file.write_all(bytes)?;
    sync(&file)?;
    // A program cannot be started while it is open for writing.
    drop(file);
    Ok(new.persist(path)?)
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn a_leftover_is_not_written_through_and_the_mode_is_the_new_one() {
        for replace in [replace, replace_unsynced] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("a.key");
            let other = dir.path().join("other");
            for file in [&path, &other] {
                fs::write(file, "before").unwrap();
            }
            symlink(&other, dir.path().join("a.key.new")).unwrap();
            replace(&path, b"new", 0o600).unwrap();
            assert_eq!([&path, &other].map(|file| fs::read_to_string(file).unwrap()), ["new", "before"]);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    /// The controllers of one machine start together, and each writes `cluster.pub`.
    #[test]
    fn several_writers_at_once_all_succeed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.pub");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..25 {
                        replace(&path, b"whole", 0o644).unwrap();
                        assert_eq!(fs::read(&path).unwrap(), b"whole");
                    }
                });
            }
        });
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
