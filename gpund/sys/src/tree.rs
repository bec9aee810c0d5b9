//! Removes and measures folder trees that a job has made, with few open folders and without recursion.
//!
//! A job decides how deep its trees are. The standard library's removal opens a folder and recurses for each level, so
//! a job could crash the process that cleans up after it. [`remove`] instead moves every subfolder that is not empty to
//! the top of the tree, and so never works more than two levels deep.

use std::collections::HashSet;
use std::fs::{self, File, Metadata, OpenOptions, ReadDir};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::{ignore_not_found, raw};

/// Removes a file, or a folder and everything below it, without following links. A missing path is not an error.
///
/// If something cannot be removed, such as a mount point, the rest is still removed and the first error is returned.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => {}
        Ok(_) => return ignore_not_found(fs::remove_file(path)),
        Err(error) => return ignore_not_found(Err(error)),
    }
    let top = OpenFolder::open(path)?;
    let mut remover = Remover { top: &top, salt: RandomState::new().hash_one(0), folders_moved: 0 };
    // Reading a folder that is being changed may skip names, so the passes repeat until one removes nothing.
    loop {
        let mut has_removed_any = false;
        let mut first_error = None;
        for entry in fs::read_dir(top.path())? {
            match remover.remove_top_entry(&entry?.path()) {
                Ok(()) => has_removed_any = true,
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        if !has_removed_any {
            return match first_error {
                Some(error) => Err(error),
                None => ignore_not_found(fs::remove_dir(path)),
            };
        }
    }
}

/// A folder that is held open, and so has a short path however deep it is or wherever it is moved.
struct OpenFolder(File);

impl OpenFolder {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
        OpenOptions::new().read(true).custom_flags(flags).open(path).map(Self)
    }

    fn path(&self) -> PathBuf {
        raw::descriptor_path(&self.0)
    }

    /// Lists a folder below this one. No link is followed, because a job may replace a folder by a link at any time.
    fn read_below(&self, relative: &Path) -> io::Result<ReadDir> {
        fs::read_dir(Self(raw::open_below(&self.0, relative, libc::O_DIRECTORY)?).path())
    }
}

struct Remover<'a> {
    top: &'a OpenFolder,
    /// Keeps a job from guessing the names that folders are moved to.
    salt: u64,
    folders_moved: u64,
}

impl Remover<'_> {
    /// Removes an entry of the top folder. Its subfolders that are not empty are moved to the top.
    fn remove_top_entry(&mut self, entry: &Path) -> io::Result<()> {
        if remove_file_or_empty_folder(entry)? {
            return Ok(());
        }
        let folder = OpenFolder::open(entry)?;
        loop {
            let mut first_error = None;
            for child in fs::read_dir(folder.path())? {
                first_error = first_error.or(self.remove_or_move_to_top(&child?.path()).err());
            }
            let removed = fs::remove_dir(entry);
            if let Some(error) = first_error {
                return Err(error);
            }
            match removed {
                Err(error) if error.raw_os_error() == Some(libc::ENOTEMPTY) => {}
                other => return other,
            }
        }
    }

    fn remove_or_move_to_top(&mut self, path: &Path) -> io::Result<()> {
        if remove_file_or_empty_folder(path)? {
            return Ok(());
        }
        self.folders_moved += 1;
        fs::rename(path, self.top.path().join(format!(".{:x}-{}", self.salt, self.folders_moved)))
    }
}

/// Returns false, and removes nothing, if the path is a folder that is not empty.
fn remove_file_or_empty_folder(path: &Path) -> io::Result<bool> {
    let removed = if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
    match removed {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::ENOTEMPTY) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The space and the inodes that a tree takes on its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The allocated bytes. Holes in sparse files do not count.
    pub bytes: u64,
    /// The number of files, folders and other entries.
    pub files: u64,
}

/// At most this many folders are open at once while a tree is measured. Deeper ones are deferred.
const OPEN_FOLDERS_MAX: usize = 32;

/// At most this many deep folders may be deferred at once. No ordinary program makes that many.
const DEFERRED_FOLDERS_MAX: usize = 10_000;

/// Measures everything below a folder, without following links or leaving its file system.
///
/// Stops as soon as the sum exceeds `limit`. Returns `None` if the tree is nested too deeply to be measured. Entries
/// that cannot be read, or that vanish meanwhile, are not counted.
pub fn measure(path: &Path, limit: DiskUsage) -> io::Result<Option<DiskUsage>> {
    measure_without(path, |_| false, limit)
}

/// Returns the size of a tree. A folder that is missing or cannot be measured counts as empty.
pub fn bytes_below(folder: &Path) -> u64 {
    measure(folder, DiskUsage { bytes: u64::MAX, files: u64::MAX }).ok().flatten().map_or(0, |usage| usage.bytes)
}

/// Measures like [`measure`], but skips each folder for whose relative path `is_left_out` returns true.
pub fn measure_without(path: &Path, is_left_out: fn(&Path) -> bool, limit: DiskUsage) -> io::Result<Option<DiskUsage>> {
    let top = OpenFolder::open(path)?;
    let mut measurement = Measurement {
        device: top.0.metadata()?.dev(),
        top,
        is_left_out,
        limit,
        usage: DiskUsage::default(),
        counted_inodes: HashSet::new(),
        deferred: vec![PathBuf::from(".")],
    };
    while let Some(start) = measurement.deferred.pop() {
        match measurement.walk(start) {
            WalkEnd::Complete => {}
            WalkEnd::OverLimit => break,
            WalkEnd::TooDeep => return Ok(None),
        }
    }
    Ok(Some(measurement.usage))
}

struct Measurement {
    top: OpenFolder,
    /// The file system of `top`.
    device: u64,
    is_left_out: fn(&Path) -> bool,
    limit: DiskUsage,
    usage: DiskUsage,
    /// The files with several hard links that have been counted.
    counted_inodes: HashSet<u64>,
    /// The folders that have yet to be walked, relative to `top`.
    deferred: Vec<PathBuf>,
}

enum WalkEnd {
    Complete,
    OverLimit,
    TooDeep,
}

impl Measurement {
    /// Counts the entries below `folder`, depth first, and defers the folders that are too deep for this walk.
    fn walk(&mut self, mut folder: PathBuf) -> WalkEnd {
        let mut open_folders = match self.top.read_below(&folder) {
            Ok(entries) => vec![entries],
            Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) => return WalkEnd::TooDeep,
            Err(_) => return WalkEnd::Complete,
        };
        while let Some(entries) = open_folders.last_mut() {
            let Some(entry) = entries.next() else {
                open_folders.pop();
                folder.pop();
                continue;
            };
            let Ok(entry) = entry else { continue };
            let Ok(meta) = entry.metadata() else { continue };
            let subfolder = meta.is_dir().then(|| folder.join(entry.file_name()));
            if subfolder.as_deref().is_some_and(|path| self.leaves_out(path)) || !self.count(&meta) {
                continue;
            }
            if self.usage.bytes > self.limit.bytes || self.usage.files > self.limit.files {
                return WalkEnd::OverLimit;
            }
            let Some(subfolder) = subfolder else { continue };
            if open_folders.len() >= OPEN_FOLDERS_MAX {
                if self.deferred.len() >= DEFERRED_FOLDERS_MAX {
                    return WalkEnd::TooDeep;
                }
                self.deferred.push(subfolder);
                continue;
            }
            match self.top.read_below(&subfolder) {
                Ok(entries) => {
                    open_folders.push(entries);
                    folder = subfolder;
                }
                Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) => return WalkEnd::TooDeep,
                Err(_) => {}
            }
        }
        WalkEnd::Complete
    }

    fn leaves_out(&self, folder: &Path) -> bool {
        (self.is_left_out)(folder.strip_prefix(".").unwrap_or(folder))
    }

    /// Adds an entry to the sum. Returns false if it is on another file system, or was counted under another name.
    fn count(&mut self, meta: &Metadata) -> bool {
        if meta.dev() != self.device {
            return false;
        }
        if !meta.is_dir() && meta.nlink() > 1 && !self.counted_inodes.insert(meta.ino()) {
            return false;
        }
        self.usage.files += 1;
        // `st_blocks` counts units of 512 bytes, whatever the file system's block size is.
        self.usage.bytes = self.usage.bytes.saturating_add(meta.blocks().saturating_mul(512));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes `depth` folders within each other, each with a file beside it. They may be deeper than a path can name.
    fn nest(at: &Path, depth: usize) {
        let mut folder = OpenFolder::open(at).unwrap();
        for _ in 0..depth {
            fs::create_dir(folder.path().join("d")).unwrap();
            fs::write(folder.path().join("f"), "").unwrap();
            folder = OpenFolder::open(&folder.path().join("d")).unwrap();
        }
    }

    #[test]
    fn a_tree_of_any_depth_goes_on_a_small_stack() {
        let temp = tempfile::tempdir().unwrap();
        let tree = temp.path().join("tree");
        fs::create_dir_all(tree.join("beside/empty")).unwrap();
        nest(&tree, 2_000);
        let small = std::thread::Builder::new().stack_size(64 << 10);
        small.spawn(move || remove(&tree)).unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_tree_is_measured_once_and_no_further_than_asked() {
        let temp = tempfile::tempdir().unwrap();
        let all = DiskUsage { bytes: u64::MAX, files: u64::MAX };
        let measured = |most| measure(temp.path(), most).unwrap();
        assert_eq!(measured(all), Some(DiskUsage::default()));
        fs::create_dir_all(temp.path().join("a/b")).unwrap();
        let empty = measured(all).unwrap();
        fs::write(temp.path().join("a/b/file"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(temp.path().join("a/b/file"), temp.path().join("again")).unwrap();
        File::create(temp.path().join("a/hole")).unwrap().set_len(1 << 40).unwrap();
        std::os::unix::fs::symlink("/usr", temp.path().join("a/link")).unwrap();
        let found = measured(all).unwrap();
        assert_eq!((empty.files, found.files), (2, 5));
        assert_eq!(found.bytes - empty.bytes, 1 << 20, "what is linked twice, a hole and a link");
        assert!(measured(DiskUsage { bytes: 1 << 19, files: 9 }).unwrap().bytes > 1 << 19);
        assert_eq!(measured(DiskUsage { files: 2, ..all }).unwrap().files, 3);
    }

    #[test]
    fn what_lies_deep_is_measured_and_what_no_path_can_name_is_told() {
        let temp = tempfile::tempdir().unwrap();
        let all = DiskUsage { bytes: u64::MAX, files: u64::MAX };
        nest(temp.path(), 200);
        assert_eq!(measure(temp.path(), all).unwrap().map(|found| found.files), Some(400));
        let deep = temp.path().join("deep");
        fs::create_dir(&deep).unwrap();
        nest(&deep, 3_000);
        assert_eq!(measure(temp.path(), all).unwrap(), None);
        remove(&deep).unwrap();
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let tree = temp.path().join("tree");
        let kept = temp.path().join("kept");
        fs::create_dir_all(tree.join("a/b")).unwrap();
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "x").unwrap();
        for at in ["l", "a/l", "a/b/l"] {
            std::os::unix::fs::symlink(&kept, tree.join(at)).unwrap();
        }
        let link = temp.path().join("link");
        std::os::unix::fs::symlink(&kept, &link).unwrap();
        for path in [&tree, &link, &temp.path().join("missing")] {
            remove(path).unwrap();
            assert!(fs::symlink_metadata(path).is_err());
        }
        assert!(kept.join("file").exists());
    }

    #[test]
    fn many_entries_go_whatever_the_order() {
        let temp = tempfile::tempdir().unwrap();
        let tree = temp.path().join("tree");
        for number in 0..3000 {
            fs::create_dir_all(tree.join(format!("{}/{number}/x", number % 7))).unwrap();
            fs::write(tree.join(format!("{}/{number}/x/f", number % 7)), "").unwrap();
        }
        remove(&tree).unwrap();
        assert!(!tree.exists());
    }
}
