//! Which files of a folder travel. Nothing is read here but ignore files.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, ErrorKind, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    rc::Rc,
    time::SystemTime,
};

use gpun_proto::pb::{DepotTerms, FileEntry, FileList, file_entry::Kind};
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use nix::libc;

use crate::{list, size};

/// Has the syntax of `.gitignore`, and takes its place.
pub const IGNORE_FILE: &str = ".gpunignore";

/// What is read of an ignore file, in bytes.
const IGNORE_MAX: u64 = 256 << 10;

/// A file that was changed less long ago, in seconds, may change again without a new time.
const SETTLED_S: i64 = 2;

/// How many files a refusal names.
const LARGEST: usize = 5;

/// Why a folder is looked through.
#[derive(Debug, Clone, Copy)]
pub enum Way<'a> {
    /// It is a workspace on its way to a job.
    Out,
    /// It is a job's, which began with these files. Results are what `.gitignore` names, so that does not count.
    Back(&'a FileList),
    /// It is an image, or the file of one: all of it travels.
    Whole,
}

/// True for the names that travel in neither direction.
pub fn is_protected(name: &[u8]) -> bool {
    [&b".git"[..], b".ssh"].iter().any(|one| name.eq_ignore_ascii_case(one))
}

/// Opens a plain file: no link, and no pipe, which would wait.
///
/// # Errors
/// It is something else, or cannot be read.
pub fn open_plain(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is no plain file")) }
}

/// The ignore files that hold in a folder, the nearest first.
struct Rules(Gitignore, Option<Rc<Rules>>);

impl Rules {
    fn of(folder: &Path, file: &str, above: Option<Rc<Self>>) -> Option<Rc<Self>> {
        let mut bytes = Vec::new();
        if open_plain(&folder.join(file)).and_then(|file| file.take(IGNORE_MAX).read_to_end(&mut bytes)).is_err() {
            return above;
        }
        let mut rules = GitignoreBuilder::new(folder);
        for line in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines() {
            // As in git, a pattern that is none matches nothing.
            let _ = rules.add_line(None, line);
        }
        Some(Rc::new(Self(rules.build().unwrap_or_else(|_| Gitignore::empty()), above)))
    }

    /// None: no line is about it.
    fn ignores(&self, path: &Path, is_dir: bool) -> Option<bool> {
        let all = std::iter::successors(Some(self), |rules| rules.1.as_deref());
        all.map(|rules| rules.0.matched(path, is_dir)).find(|found| !found.is_none()).map(|found| found.is_ignore())
    }
}

/// What stays without being asked, unless a line with `!` names it.
fn stays_by_itself(path: &Path, is_dir: bool, is_out: bool) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_environment = || ["pyvenv.cfg", "conda-meta"].iter().any(|mark| path.join(mark).exists());
    let is_output = name.starts_with(b"slurm-") && name.ends_with(b".out");
    (is_dir && (name == b"__pycache__" || is_environment())) || (is_out && (name == b".env" || is_output))
}

/// Lists a folder, without the contents of its files. For [`Way::Whole`] it may be a file, which is listed as `image`.
///
/// # Errors
/// Something cannot be read, or there is more than a list may hold.
pub fn walk(root: &Path, way: Way<'_>) -> io::Result<FileList> {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs() as i64);
    let meta = fs::metadata(root).map_err(at(root))?;
    if meta.is_file() && matches!(way, Way::Whole) {
        return Ok(FileList { entries: entry(Path::new(SINGLE), root, &meta, now_s)?.into_iter().collect() });
    }
    let is_out = matches!(way, Way::Out);
    let known = if let Way::Back(before) = way { list::by_path(before) } else { BTreeMap::new() };
    let file = if is_out && !root.join(IGNORE_FILE).exists() { ".gitignore" } else { IGNORE_FILE };
    let (mut entries, mut left) = (Vec::new(), vec![(PathBuf::new(), None)]);
    while let Some((inside, above)) = left.pop() {
        let folder = root.join(&inside);
        let rules = Rules::of(&folder, file, above);
        let mut found: Vec<_> = match fs::read_dir(&folder).and_then(Iterator::collect) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            found => found.map_err(at(&folder))?,
        };
        found.sort_by_cached_key(fs::DirEntry::file_name);
        for one in found {
            let (path, inside) = (one.path(), inside.join(one.file_name()));
            let meta = match one.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                meta => meta.map_err(at(&path))?,
            };
            let is_ignored = || {
                let said = rules.as_ref().and_then(|rules| rules.ignores(&path, meta.is_dir()));
                is_protected(one.file_name().as_bytes())
                    || said.unwrap_or_else(|| stays_by_itself(&path, meta.is_dir(), is_out))
            };
            // What was sent and is missing on the way back counts as deleted.
            if matches!(way, Way::Whole) || known.contains_key(inside.as_os_str().as_bytes()) || !is_ignored() {
                entries.extend(entry(&inside, &path, &meta, now_s)?);
                left.extend(meta.is_dir().then(|| (inside, rules.clone())));
            }
        }
        if entries.len() > list::ENTRIES_MAX {
            return Err(io::Error::other(format!("the folder has more than {} files", list::ENTRIES_MAX)));
        }
    }
    Ok(FileList { entries })
}

/// The name of an image that is one file, in its list.
pub const SINGLE: &str = "image";

/// Adds the path to an error.
pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// None: it is a pipe, a socket or a device.
fn entry(inside: &Path, path: &Path, meta: &Metadata, now_s: i64) -> io::Result<Option<FileEntry>> {
    let mut entry =
        FileEntry { path: inside.as_os_str().as_bytes().to_vec(), mode: meta.mode() & 0o777, ..FileEntry::default() };
    if meta.is_dir() {
        entry.set_kind(Kind::Folder);
    } else if meta.is_symlink() {
        entry.set_kind(Kind::Link);
        entry.content = fs::read_link(path).map_err(at(path))?.as_os_str().as_bytes().to_vec();
    } else if meta.is_file() {
        entry.size = meta.len();
        entry.modified_ns = meta.mtime().saturating_mul(1_000_000_000).saturating_add(meta.mtime_nsec());
        let stamp = meta.ino().rotate_left(40) ^ (meta.ctime() as u64) << 30 ^ meta.ctime_nsec() as u64;
        entry.stamp = if now_s - meta.ctime() < SETTLED_S { 0 } else { stamp.max(1) };
    } else {
        return Ok(None);
    }
    Ok(Some(entry))
}

/// The largest files, each in a line.
pub fn largest(list: &FileList) -> String {
    let mut files: Vec<&FileEntry> = list::files(list).collect();
    files.sort_by_key(|entry| std::cmp::Reverse(entry.size));
    let line =
        |entry: &FileEntry| format!("\n  {:>10}  {}", size(entry.size), OsStr::from_bytes(&entry.path).display());
    files.into_iter().take(LARGEST).map(line).collect()
}

/// Refuses a workspace that is over the site's limits.
///
/// # Errors
/// By how much, its largest files, and what to do.
pub fn check_size(root: &Path, list: &FileList, terms: &DepotTerms) -> io::Result<()> {
    let (bytes, files) = (list::bytes(list), list.entries.len() as u64);
    let (has, most) = match () {
        () if bytes > terms.bytes_max => (size(bytes), size(terms.bytes_max)),
        () if files > terms.files_max => (format!("{files} files"), terms.files_max.to_string()),
        () => return Ok(()),
    };
    Err(io::Error::other(format!(
        "the workspace {} has {has}, and at most {most} may travel. Name what the job does not need in {IGNORE_FILE}, and let it \
         fetch large data itself. The largest files:{}",
        root.display(),
        largest(list)
    )))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Makes what [`list::tests::list`] would list; `|` in a text is a line feed.
    pub(crate) fn folder(entries: &str) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        for word in entries.split(' ').filter(|word| !word.is_empty()) {
            match (word.split_once('>'), word.split_once('=')) {
                (Some((path, to)), _) => std::os::unix::fs::symlink(to, temp.path().join(path)),
                (_, Some((path, text))) => fs::write(temp.path().join(path), text.replace('|', "\n")),
                _ => fs::create_dir(temp.path().join(word)),
            }
            .unwrap();
        }
        temp
    }

    #[test]
    fn what_is_ignored_depends_on_the_way() {
        let sent = list::tests::list("data/ data/a=1");
        let usual = ".git/ .git/x=1 .SSH/ .env=1 slurm-7.out=1 v/ v/pyvenv.cfg=1 __pycache__/ a=1 l>/etc";
        let rows = [
            (usual, Way::Out, "a l"),
            (usual, Way::Back(&sent), ".env a l slurm-7.out"),
            (".gitignore=\u{feff}*.pt\r||[|!b.pt a.pt=1 b.pt=1 d/ d/c.pt=1", Way::Out, ".gitignore b.pt d"),
            (".gitignore=*.pt a.pt=1", Way::Back(&sent), ".gitignore a.pt"),
            (".gitignore=a .gpunignore=b|!.env|!.git .git/ .env=1 a=1 b=1", Way::Out, ".env .gitignore .gpunignore a"),
            ("a=1 d/ d/.gitignore=/a d/a=1 d/e/ d/e/a=1", Way::Out, "a d d/.gitignore d/e d/e/a"),
            (".gpunignore=data|a|b data/ data/a=1 data/b=1", Way::Back(&sent), ".gpunignore data data/a"),
            (".gpunignore=a .git/ a=1", Way::Whole, ".git .gpunignore a"),
        ];
        for (entries, way, right) in rows {
            let list = walk(folder(entries).path(), way).unwrap();
            let paths: Vec<String> = list.entries.iter().map(|entry| list::path(entry).display().to_string()).collect();
            assert_eq!(paths.join(" "), right, "{entries}");
        }
    }

    #[test]
    fn a_folder_over_the_limit_is_refused_with_its_largest_files() {
        let list = list::tests::list("a=1 b=22 c=333 d=4444 e=55555 f=666666");
        let check = |bytes_max, files_max| {
            check_size(Path::new("/w"), &list, &DepotTerms { bytes_max, files_max, ..DepotTerms::default() })
        };
        check(21, 6).unwrap();
        assert!(check(21, 5).unwrap_err().to_string().contains("/w has 6 files, and at most 5"));
        let said = check(20, 6).unwrap_err().to_string();
        let named: String = said.lines().skip(1).filter_map(|line| line.chars().last()).collect();
        assert_eq!((said.contains("21 bytes, and at most 20 bytes"), named.as_str()), (true, "fedcb"), "{said}");
    }
}
