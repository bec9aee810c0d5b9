//! Replaces a file as a whole: readers see the old contents or the new ones.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

/// Writes `PATH.new` with that mode, less the umask, and renames it. The new contents are on disk when this returns.
pub fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_rename(path, bytes, mode, File::sync_all)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

/// Like [`replace`], without waiting for the disk. A power cut may leave the file empty.
pub fn replace_unsynced(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    write_and_rename(path, bytes, mode, |_| Ok(()))
}

fn write_and_rename(path: &Path, bytes: &[u8], mode: u32, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_added_extension("new");
    // What a crash left there may have another mode, or be a link.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().create_new(true).write(true).mode(mode).open(&new)?;
    file.write_all(bytes)?;
    sync(&file)?;
    drop(file);
    fs::rename(&new, path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_leftover_is_not_written_through_and_the_mode_is_the_new_one() {
        for replace in [replace, replace_unsynced] {
            let dir = tempfile::tempdir().unwrap();
            let (path, other) = (dir.path().join("a.key"), dir.path().join("other"));
            for file in [&path, &other] {
                fs::write(file, "before").unwrap();
            }
            symlink(&other, dir.path().join("a.key.new")).unwrap();
            replace(&path, b"new", 0o600).unwrap();
            assert_eq!([&path, &other].map(|file| fs::read_to_string(file).unwrap()), ["new", "before"]);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        }
    }
}
