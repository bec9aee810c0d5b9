//! Removes and measures whole trees that a job made: however deep they are, with few open folders and a flat stack.
//!
//! To remove: the standard library's way opens a folder for each level and calls itself, so a job could end the process that cleans up
//! after it. Here every folder that is not empty is moved to the top first: no path ever has more than two names in it.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions, ReadDir};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Removes a file, or a folder and all below it, following no link. A missing one is no error.
///
/// Everything that can be removed is, also when something cannot.
///
/// # Errors
/// The first thing that could not be removed, such as a mount point.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => {}
        Ok(_) => return super::gone_is_fine(fs::remove_file(path)),
        Err(error) => return super::gone_is_fine(Err(error)),
    }
    let top = Folder::open(path)?;
    let mut mover = Mover { salt: RandomState::new().hash_one(0), moved: 0 };
    loop {
        let (mut progress, mut problem) = (false, None);
        for entry in fs::read_dir(top.path())? {
            match mover.take(&top, &entry?.path()) {
                Ok(()) => progress = true,
                Err(error) => problem = problem.or(Some(error)),
            }
        }
        match problem {
            // A folder that is changed while it is read may show only some of its names.
            _ if progress => {}
            Some(error) => return Err(error),
            None => return super::gone_is_fine(fs::remove_dir(path)),
        }
    }
}

/// An open folder. Its path leads to it wherever it is, and is short.
struct Folder(File);

impl Folder {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW;
        OpenOptions::new().read(true).custom_flags(flags).open(path).map(Self)
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

struct Mover {
    /// Keeps a job from guessing the names that folders are moved to.
    salt: u64,
    moved: u64,
}

impl Mover {
    /// Removes an entry of the top folder. What it holds of folders that are not empty is at the top afterwards.
    fn take(&mut self, top: &Folder, entry: &Path) -> io::Result<()> {
        if remove_one(entry)? {
            return Ok(());
        }
        let folder = Folder::open(entry)?;
        loop {
            let mut problem = None;
            for inner in fs::read_dir(folder.path())? {
                let inner = inner?.path();
                let removed = remove_one(&inner).and_then(|gone| if gone { Ok(()) } else { self.lift(top, &inner) });
                problem = problem.or(removed.err());
            }
            match fs::remove_dir(entry) {
                Err(error) if problem.is_none() && error.raw_os_error() == Some(libc::ENOTEMPTY) => {}
                removed => return problem.map_or(removed, Err),
            }
        }
    }

    fn lift(&mut self, top: &Folder, inner: &Path) -> io::Result<()> {
        self.moved += 1;
        fs::rename(inner, top.path().join(format!(".{:x}-{}", self.salt, self.moved)))
    }
}

/// Removes a file or an empty folder. False: it is a folder with something in it.
fn remove_one(path: &Path) -> io::Result<bool> {
    let removed = if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.raw_os_error() == Some(libc::ENOTEMPTY) => Ok(false),
        other => other.map(|()| true),
    }
}

/// What a tree takes of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// As the file system counts them: holes take nothing.
    pub bytes: u64,
    /// Files, folders and whatever else has a name.
    pub files: u64,
}

/// Folders that are open at the same time while a tree is measured.
const OPEN_MAX: usize = 32;
/// Folders below those that wait for their turn. No program nests so many so deep.
const LATER_MAX: usize = 10_000;

/// Measures what is below a folder, on one file system and through no link, up to where it is more than `most`. `None`: it is
/// nested deeper than can be measured.
///
/// # Errors
/// The folder itself cannot be read. What vanishes below it meanwhile is not counted.
pub fn measure(path: &Path, most: Amount) -> io::Result<Option<Amount>> {
    measure_without(path, None, most)
}

/// Measures as [`measure`] does, without the entry of the folder itself that has the name `left_out`.
pub(crate) fn measure_without(path: &Path, left_out: Option<&str>, most: Amount) -> io::Result<Option<Amount>> {
    let top = Folder::open(path)?;
    let device = top.0.metadata()?.dev();
    let mut sum = Amount::default();
    // A file with several names takes its room once.
    let mut linked = HashSet::new();
    let mut starts = vec![PathBuf::from(".")];
    while let Some(mut at) = starts.pop() {
        let mut open: Vec<ReadDir> = match read_below(&top, &at) {
            Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) => return Ok(None),
            opened => opened.into_iter().collect(),
        };
        while let Some(entries) = open.last_mut() {
            let Some(entry) = entries.next() else {
                open.pop();
                at.pop();
                continue;
            };
            let Some((entry, meta)) = entry.ok().and_then(|entry| entry.metadata().ok().map(|meta| (entry, meta)))
            else {
                continue;
            };
            if left_out.is_some_and(|name| at == Path::new(".") && entry.file_name() == name) {
                continue;
            }
            if meta.dev() != device || (!meta.is_dir() && meta.nlink() > 1 && !linked.insert(meta.ino())) {
                continue;
            }
            sum.files += 1;
            sum.bytes = sum.bytes.saturating_add(meta.blocks().saturating_mul(512));
            if sum.bytes > most.bytes || sum.files > most.files {
                return Ok(Some(sum));
            }
            if !meta.is_dir() {
                continue;
            }
            let below = at.join(entry.file_name());
            if open.len() >= OPEN_MAX {
                if starts.len() >= LATER_MAX {
                    return Ok(None);
                }
                starts.push(below);
                continue;
            }
            match read_below(&top, &below) {
                Ok(entries) => {
                    open.push(entries);
                    at = below;
                }
                Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) => return Ok(None),
                Err(_) => {}
            }
        }
    }
    Ok(Some(sum))
}

/// A job may exchange a folder for a link at any time: none is followed.
fn read_below(top: &Folder, path: &Path) -> io::Result<ReadDir> {
    fs::read_dir(Folder(super::raw::open_below(&top.0, path, libc::O_DIRECTORY)?).path())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Folders within each other, deeper than any path can name.
    fn nest(at: &Path, depth: usize) {
        let mut folder = Folder::open(at).unwrap();
        for _ in 0..depth {
            fs::create_dir(folder.path().join("d")).unwrap();
            fs::write(folder.path().join("f"), "").unwrap();
            folder = Folder::open(&folder.path().join("d")).unwrap();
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
        let all = Amount { bytes: u64::MAX, files: u64::MAX };
        let measured = |most| measure(temp.path(), most).unwrap();
        assert_eq!(measured(all), Some(Amount::default()));
        fs::create_dir_all(temp.path().join("a/b")).unwrap();
        let empty = measured(all).unwrap();
        fs::write(temp.path().join("a/b/file"), vec![1; 1 << 20]).unwrap();
        fs::hard_link(temp.path().join("a/b/file"), temp.path().join("again")).unwrap();
        File::create(temp.path().join("a/hole")).unwrap().set_len(1 << 40).unwrap();
        std::os::unix::fs::symlink("/usr", temp.path().join("a/link")).unwrap();
        let found = measured(all).unwrap();
        assert_eq!((empty.files, found.files), (2, 5));
        assert_eq!(found.bytes - empty.bytes, 1 << 20, "what is linked twice, a hole and a link");
        assert!(measured(Amount { bytes: 1 << 19, files: 9 }).unwrap().bytes > 1 << 19);
        assert_eq!(measured(Amount { files: 2, ..all }).unwrap().files, 3);
    }

    #[test]
    fn what_lies_deep_is_measured_and_what_no_path_can_name_is_told() {
        let temp = tempfile::tempdir().unwrap();
        let all = Amount { bytes: u64::MAX, files: u64::MAX };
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
        let (tree, kept) = (temp.path().join("tree"), temp.path().join("kept"));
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
