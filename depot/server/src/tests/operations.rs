//! Draws random operations on a folder, applies them, and reads the folder back.
//!
//! Each write adds a line that occurs nowhere else, so a test can follow contents through renames and copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

// A name that is listed twice is drawn twice as often.
const FOLDERS: [&str; 7] = ["", "", "data", "data/raw", "out", "done", "repo/.git"];
const NAMES: [&str; 5] = ["a", "b", "last.pt", "log.csv", "last.pt"];

/// A change to a folder. Its paths are relative to that folder.
#[derive(Debug, Clone)]
pub(super) enum Operation {
    /// Creates the file and its folders, or overwrites it.
    Write(PathBuf, String),
    Append(PathBuf, String),
    /// Moves a file or a folder to the second path, and creates the folders above that.
    Rename(PathBuf, PathBuf),
    Delete(PathBuf),
    Chmod(PathBuf, u32),
    HardLink(PathBuf, PathBuf),
    SymbolicLink(PathBuf, &'static str),
}

/// Draws operations on paths below a prefix.
pub(super) struct OperationSource {
    pub random: StdRng,
    /// The number of lines drawn so far, which makes each line unique.
    lines: u32,
}

impl OperationSource {
    pub(super) fn new(random: StdRng) -> Self {
        Self { random, lines: 0 }
    }

    /// Returns a new line. Most lines are short and of equal length, so that many files differ only in their contents.
    pub(super) fn line(&mut self) -> String {
        self.lines += 1;
        let padding = if self.random.random_bool(0.25) { self.random.random_range(0..30_000) } else { 0 };
        format!("line-{:04} {}\n", self.lines, "x".repeat(padding))
    }

    /// Draws the path of a file below `prefix`, which may or may not exist.
    pub(super) fn file(&mut self, prefix: &str) -> PathBuf {
        let folder = FOLDERS.choose(&mut self.random).unwrap();
        let name = NAMES.choose(&mut self.random).unwrap();
        Path::new(prefix).join(folder).join(name)
    }

    /// Draws the path of a file that probably exists in `root`, or sometimes that of a folder.
    fn likely_existing(&mut self, root: &Path, prefix: &str) -> PathBuf {
        if self.random.random_bool(0.15) {
            return Path::new(prefix).join(["data", "out", "done"].choose(&mut self.random).unwrap());
        }
        let candidates: Vec<PathBuf> = (0..12).map(|_| self.file(prefix)).collect();
        candidates.iter().find(|path| root.join(path).is_file()).unwrap_or(&candidates[0]).clone()
    }

    /// Draws an operation that suits the current contents of `root`. It may fail nevertheless.
    pub(super) fn draw(&mut self, root: &Path, prefix: &str) -> Operation {
        let existing = self.likely_existing(root, prefix);
        let other = self.file(prefix);
        match self.random.random_range(0..20) {
            0..4 => Operation::Write(other, self.line()),
            4..7 => Operation::Write(existing, self.line()),
            7..11 => Operation::Append(existing, self.line()),
            11..15 => Operation::Rename(existing, other),
            15..17 => Operation::Delete(existing),
            17 => Operation::Chmod(existing, *[0o700, 0o755, 0o750].choose(&mut self.random).unwrap()),
            18 => Operation::HardLink(existing, other),
            _ => Operation::SymbolicLink(other, ["a", "last.pt", "/outside"].choose(&mut self.random).unwrap()),
        }
    }
}

/// Returns the absolute path. A path that leads through a link is refused, so no operation leaves the folder.
fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    if path.ancestors().any(|part| root.join(part).is_symlink()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(root.join(path))
}

fn resolve_and_create_parents(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let path = resolve(root, path)?;
    fs::create_dir_all(path.parent().unwrap())?;
    Ok(path)
}

fn resolve_existing(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let path = resolve(root, path)?;
    fs::metadata(&path)?;
    Ok(path)
}

impl Operation {
    /// Applies the operation in `root`. Fails if it is not possible there.
    pub(super) fn apply(&self, root: &Path) -> io::Result<()> {
        match self {
            Self::Write(path, line) => fs::write(resolve_and_create_parents(root, path)?, line),
            Self::Append(path, line) => File::options()
                .append(true)
                .create(true)
                .open(resolve_and_create_parents(root, path)?)?
                .write_all(line.as_bytes()),
            Self::Rename(from, to) if to.starts_with(from) => Err(io::ErrorKind::InvalidInput.into()),
            Self::Rename(from, to) => fs::rename(resolve_existing(root, from)?, resolve_and_create_parents(root, to)?),
            Self::Delete(path) if root.join(path).is_dir() => fs::remove_dir_all(resolve(root, path)?),
            Self::Delete(path) => fs::remove_file(resolve(root, path)?),
            Self::Chmod(path, mode) => fs::set_permissions(resolve(root, path)?, Permissions::from_mode(*mode)),
            Self::HardLink(from, _) if !root.join(from).is_file() => Err(io::ErrorKind::InvalidInput.into()),
            Self::HardLink(from, to) => {
                fs::hard_link(resolve_existing(root, from)?, resolve_and_create_parents(root, to)?)
            }
            Self::SymbolicLink(path, target) => symlink(target, resolve_and_create_parents(root, path)?),
        }
    }
}

/// A file or link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FoundFile {
    Plain {
        /// The first word of each line, which identifies the line without its padding.
        lines: Vec<String>,
        mode: u32,
    },
    Link(PathBuf),
}

/// Returns the files and links below a folder.
pub(crate) fn files_in(root: &Path) -> BTreeMap<PathBuf, FoundFile> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|item| item.unwrap().path()));
            continue;
        }
        let file = if metadata.is_symlink() {
            FoundFile::Link(fs::read_link(&path).unwrap())
        } else {
            let text = String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
            let lines = text.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect();
            FoundFile::Plain { lines, mode: metadata.permissions().mode() & 0o777 }
        };
        found.insert(path.strip_prefix(root).unwrap().to_owned(), file);
    }
    found
}

impl FoundFile {
    pub(super) fn lines(&self) -> &[String] {
        match self {
            Self::Plain { lines, .. } => lines,
            Self::Link(_) => &[],
        }
    }
}

/// Returns the first word of each line of an [`OperationSource`] that occurs in a file below `root`.
pub(crate) fn lines_in(root: &Path) -> BTreeSet<String> {
    files_in(root).values().flat_map(FoundFile::lines).filter(|line| line.starts_with("line-")).cloned().collect()
}
