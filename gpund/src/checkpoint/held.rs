//! What the processes of a frozen job have open or mapped, as `/proc` tells it.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::view::{View, pin};
use crate::sys::text::RawText;

/// Its plain files and its sockets, each once.
#[derive(Default)]
pub struct Holdings {
    /// By name and inode number.
    pub files: BTreeMap<(RawText, u64), HeldFile>,
    /// A process and a descriptor for each, by inode number.
    pub sockets: BTreeMap<u64, (i32, i32)>,
}

/// A plain file, and all the ways in which the job uses it.
pub struct HeldFile {
    /// Its path in the container, or the one that it had.
    pub name: RawText,
    /// It has lost that name.
    pub is_deleted: bool,
    /// A link in `/proc` that leads to it.
    link: PathBuf,
    pub meta: Metadata,
    pub uses: Uses,
}

/// How a file is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uses {
    /// Open or mapped for reading and writing.
    pub updates: bool,
    /// Open for writing only, at a position of the job's.
    pub writes: bool,
    /// The positions of those descriptors that append.
    pub appends: Vec<u64>,
    /// Mapped as code.
    pub runs: bool,
    pub locks: bool,
    /// It is the job's standard output or error.
    pub is_stream: bool,
}

impl Uses {
    pub fn is_written(&self) -> bool {
        self.updates || self.writes || !self.appends.is_empty()
    }

    /// Takes in the text of `/proc/PID/fdinfo/N`.
    fn open(&mut self, info: &str) {
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let flags = field("flags:").and_then(|text| i32::from_str_radix(text, 8).ok()).unwrap_or(0);
        match flags & libc::O_ACCMODE {
            libc::O_RDONLY => {}
            _ if flags & libc::O_APPEND != 0 => {
                self.appends.extend(field("pos:").and_then(|at| at.parse::<u64>().ok()))
            }
            libc::O_WRONLY => self.writes = true,
            _ => self.updates = true,
        }
        self.locks |= field("lock:").is_some();
    }
}

impl HeldFile {
    /// Opens it for reading, if its user may.
    pub fn open(&self, view: &View) -> io::Result<File> {
        view.reopen(&pin(&self.link)?, File::options().read(true))
    }
}

impl Holdings {
    /// Of these processes, of which `init` has the job's standard streams.
    pub fn of(pids: &[i32], init: i32, view: &View) -> io::Result<Self> {
        let mut all = Self::default();
        for pid in pids {
            let process = PathBuf::from(format!("/proc/{pid}"));
            // One that has ended holds nothing.
            for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
                let Ok(to) = fs::read_link(entry.path()) else { continue };
                let socket = to.to_str().and_then(|to| to.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok());
                if let Some((inode, fd)) = socket.zip(entry.file_name().to_str().and_then(|fd| fd.parse().ok())) {
                    all.sockets.insert(inode, (*pid, fd));
                } else if let Some(uses) = all.file(&entry.path(), &to, view)? {
                    uses.open(&fs::read_to_string(process.join("fdinfo").join(entry.file_name()))?);
                    uses.is_stream |= *pid == init;
                }
            }
            let maps = fs::read(process.join("maps")).unwrap_or_default();
            for (range, rights) in String::from_utf8_lossy(&maps).lines().filter_map(mapping) {
                let link = process.join("map_files").join(range);
                let Ok(to) = fs::read_link(&link) else { continue };
                if let Some(uses) = all.file(&link, &to, view)? {
                    uses.runs |= rights.contains('x');
                    // The link has the rights with which the file was opened, whatever the mapping's are just now.
                    uses.updates |= rights.contains('s') && fs::symlink_metadata(&link)?.mode() & 0o200 != 0;
                }
            }
        }
        Ok(all)
    }

    /// Notes what a link in `/proc` leads to, if that is a plain file.
    fn file(&mut self, link: &Path, to: &Path, view: &View) -> io::Result<Option<&mut Uses>> {
        if !to.is_absolute() {
            return Ok(None);
        }
        let meta = match pin(link).and_then(|found| found.metadata().or_else(|_| view.as_user(|| found.metadata()))) {
            Ok(meta) if meta.is_file() => meta,
            Err(error) if view.is_shared(to) => return Err(io::Error::other(format!("{}: {error}", to.display()))),
            _ => return Ok(None),
        };
        let text = to.as_os_str().as_bytes();
        let former = text.strip_suffix(b" (deleted)");
        let name = RawText(former.unwrap_or(text).to_vec());
        // An NFS client keeps a deleted file under such a name while it is open.
        let is_deleted = former.is_some() || to.file_name().is_some_and(|name| name.as_bytes().starts_with(b".nfs"));
        let key = (name.clone(), meta.ino());
        let new = || HeldFile { name, is_deleted, link: link.to_owned(), meta, uses: Uses::default() };
        Ok(Some(&mut self.files.entry(key).or_insert_with(new).uses))
    }
}

/// The name in `map_files` and the rights of a line of `/proc/PID/maps` that is about a file.
fn mapping(line: &str) -> Option<(String, &str)> {
    let mut words = line.split_whitespace();
    let ((from, to), rights) = (words.next()?.split_once('-')?, words.next()?);
    let range = format!("{}-{}", from.trim_start_matches('0'), to.trim_start_matches('0'));
    (words.nth(2)? != "0").then_some((range, rights))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_and_mappings_are_read_as_the_kernel_prints_them() {
        let lock = "lock:\t1: POSIX  ADVISORY  WRITE 5 fe:00:7 1073741825 1073741825\n";
        for (flags, more, right) in [
            ("0100000", "", Uses::default()),
            ("0100001", "", Uses { writes: true, ..Uses::default() }),
            ("02102001", "", Uses { appends: vec![12], ..Uses::default() }),
            ("02500002", lock, Uses { updates: true, locks: true, ..Uses::default() }),
        ] {
            let mut uses = Uses::default();
            uses.open(&format!("pos:\t12\nflags:\t{flags}\nmnt_id:\t25\n{more}"));
            assert_eq!(uses, right);
        }
        let program = "00400000-0041f000 r-xp 00000000 fe:00 77   /usr/bin/a b";
        assert_eq!(mapping(program), Some(("400000-41f000".to_owned(), "r-xp")));
        assert_eq!(mapping("7f00000-7f01000 rw-p 00000000 00:00 0   [heap]"), None);
    }
}
