//! Lists a folder for one of three purposes, and checks a workspace against the site's limits.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use gpun_proto::pb::{DepotTerms, FileEntry, FileList};
use nix::libc;

use crate::{
    attempt,
    error::with_path,
    folder::{OpenFolder, ScannedEntry, unix_time_s},
    list, merge, outgoing, size,
};

/// Names what is neither sent nor returned, in the syntax of `.gitignore`.
pub const IGNORE_FILE: &str = ".gpunignore";

/// The path of an image that is one file, in its list.
pub const SINGLE: &str = "image";

/// The top folder, in a list of a job's files, of those whose own paths are too long for a list.
pub const LONG_PATHS_FOLDER: &str = ".gpun-long-paths";

/// How many files a refusal names.
const LARGEST_NAMED: usize = 5;

/// Why a folder is listed.
#[derive(Debug, Clone, Copy)]
pub enum ListingPurpose<'a> {
    /// The folder is a workspace on its way to a job. See [`outgoing`].
    Out,
    /// The folder belongs to a job that began with these files. Its results are listed, to which git's rules do not apply.
    Back(&'a FileList),
    /// The folder or file is an image, which is sent whole.
    Whole,
}

/// True for the names that travel in neither direction: `.git`, `.ssh` and gpunion's own.
///
/// Going out, they could show secrets to another lab. Coming back, a git hook or an authorised key would let that lab
/// run programs as the user. Case is ignored, because some file systems ignore it too.
pub fn is_protected(name: &[u8]) -> bool {
    let is_own = merge::is_own_folder(name) || name == LONG_PATHS_FOLDER.as_bytes();
    is_own || name.eq_ignore_ascii_case(b".git") || name.eq_ignore_ascii_case(b".ssh")
}

/// Opens a plain file. Refuses a link, and a pipe, which would block.
pub fn open_plain(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    check_plain(file)
}

pub(crate) fn check_plain(file: File) -> io::Result<File> {
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
    }
    Ok(file)
}

/// Lists a folder without reading its files. For [`ListingPurpose::Whole`] the root may be a file, which is listed as [`SINGLE`].
pub fn walk(root: &Path, way: ListingPurpose<'_>) -> io::Result<FileList> {
    match way {
        ListingPurpose::Out => Ok(outgoing::scan(root, &FileList::default())?.list),
        ListingPurpose::Back(before) => attempt::list_results(root, before),
        ListingPurpose::Whole => list_whole(root),
    }
}

fn list_whole(root: &Path) -> io::Result<FileList> {
    let now_s = unix_time_s();
    let metadata = fs::metadata(root).map_err(with_path(root))?;
    let mut found = FileList::default();
    if metadata.is_file() {
        let single = ScannedEntry::new(SINGLE.into(), root, &metadata)?;
        found.entries.extend(single.map(|scanned| scanned.into_entry(now_s)));
        return Ok(found);
    }
    let top = OpenFolder::open(root)?;
    let mut pending = vec![Vec::new()];
    while let Some(folder) = pending.pop() {
        for scanned in top.scan(&folder).map_err(with_path(&root.join(list::as_path(&folder))))? {
            if scanned.is_folder() {
                pending.push(scanned.entry.path.clone());
            }
            outgoing::add_entry(&mut found, scanned.into_entry(now_s))?;
        }
    }
    Ok(found)
}

/// Returns the largest files, each on a new line.
pub fn largest(list: &FileList) -> String {
    let mut files: Vec<&FileEntry> = list::files(list).collect();
    files.sort_by_key(|entry| std::cmp::Reverse(entry.size));
    files.truncate(LARGEST_NAMED);
    files.iter().map(|entry| format!("\n  {:>10}  {}", size(entry.size), list::path(entry).display())).collect()
}

/// Refuses a workspace that is over the site's limits, and names its largest files.
pub fn check_size(root: &Path, list: &FileList, terms: &DepotTerms) -> io::Result<()> {
    let bytes = list::bytes(list);
    let files = list.entries.len() as u64;
    let excess = if bytes > terms.bytes_max {
        format!("{}, but at most {}", size(bytes), size(terms.bytes_max))
    } else if files > terms.files_max {
        format!("{files} files, but at most {}", terms.files_max)
    } else {
        return Ok(());
    };
    let problem = format!(
        "the workspace {} has {excess} can be sent. List what the job does not need in .gitignore, and name large \
         data with --data=FOLDER. {IGNORE_FILE} works too, but also holds back what the job writes there. The largest \
         files:{}",
        root.display(),
        largest(list)
    );
    Err(io::Error::new(ErrorKind::FileTooLarge, problem))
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
            (usual, ListingPurpose::Out, "a l"),
            (usual, ListingPurpose::Back(&sent), ".env a l slurm-7.out"),
            (".gitignore=\u{feff}*.pt\r||[|!b.pt a.pt=1 b.pt=1 d/ d/c.pt=1", ListingPurpose::Out, ".gitignore b.pt d"),
            (".gitignore=*.pt a.pt=1", ListingPurpose::Back(&sent), ".gitignore a.pt"),
            (
                ".gitignore=a .gpunignore=b|!.env|!.git .git/ .env=1 a=1 b=1",
                ListingPurpose::Out,
                ".env .gitignore .gpunignore",
            ),
            (".gitignore=a .gpunignore=!a a=1", ListingPurpose::Out, ".gitignore .gpunignore a"),
            ("a=1 d/ d/.gitignore=/a d/a=1 d/e/ d/e/a=1", ListingPurpose::Out, "a d d/.gitignore d/e d/e/a"),
            (".gpunignore=data|a|b data/ data/a=1 data/b=1", ListingPurpose::Back(&sent), ".gpunignore data data/a"),
            (".gpunignore=a .git/ a=1", ListingPurpose::Whole, ".git .gpunignore a"),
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
        assert!(check(21, 5).unwrap_err().to_string().contains("/w has 6 files, but at most 5"));
        let said = check(20, 6).unwrap_err().to_string();
        let named: String = said.lines().skip(1).filter_map(|line| line.chars().last()).collect();
        assert_eq!((said.contains("21 bytes, but at most 20 bytes"), named.as_str()), (true, "fedcb"), "{said}");
    }
}
