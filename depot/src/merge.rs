//! A job's results come into its user's folder. It runs as that user.
//!
//! The list is another lab's word. Nothing is touched outside of the folder, through a link, or in `.git`; and a file is replaced or
//! deleted only if it still is what the job was given. Done twice, it changes nothing more.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::{
        fd::AsRawFd,
        unix::{
            ffi::OsStrExt,
            fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink},
        },
    },
    path::{Path, PathBuf},
};

use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
};

use crate::{
    client::{Source, name},
    list,
    unpack::fill,
    walk::{at, is_protected, open_plain},
};

/// So many names are tried for the job's version of a file.
const ASIDE_MAX: u32 = 100;

/// A user's folder, and the job whose results come into it.
pub struct Home {
    root: File,
    job: u32,
    umask: u32,
    /// What the user is to read.
    notes: Vec<String>,
}

/// A folder that is held open, and a name in it.
struct Place {
    folder: File,
    name: OsString,
}

impl Place {
    fn beside(&self, name: impl AsRef<OsStr>) -> PathBuf {
        Path::new("/proc/self/fd").join(self.folder.as_raw_fd().to_string()).join(name.as_ref())
    }

    fn path(&self) -> PathBuf {
        self.beside(&self.name)
    }
}

/// What lies at a path, as a list would say it; none: nothing does.
type Found = Option<(Kind, Vec<u8>)>;

fn look(path: &Path) -> io::Result<Found> {
    let meta = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        meta => meta?,
    };
    if meta.is_dir() {
        return Ok(Some((Kind::Folder, Vec::new())));
    }
    if meta.is_symlink() {
        return Ok(Some((Kind::Link, fs::read_link(path)?.as_os_str().as_bytes().to_vec())));
    }
    let hash = open_plain(path).and_then(|file| Ok(blake3::Hasher::new().update_reader(file)?.finalize()));
    let changed = |meta: &fs::Metadata| (meta.ino(), meta.ctime(), meta.ctime_nsec());
    // What cannot be read, or was written meanwhile, equals nothing.
    let hash = hash.ok().filter(|_| fs::symlink_metadata(path).is_ok_and(|now| changed(&now) == changed(&meta)));
    Ok(Some((Kind::File, hash.map(|hash| hash.as_bytes().to_vec()).unwrap_or_default())))
}

fn listed(entry: Option<&FileEntry>) -> Found {
    entry.map(|entry| (entry.kind(), entry.content.clone()))
}

/// The entries of `after` that are new, or have other contents or another mode.
pub fn changed<'a>(before: &FileList, after: &'a FileList) -> Vec<&'a FileEntry> {
    let before = list::by_path(before);
    let looks = |entry: &FileEntry| (listed(Some(entry)), entry.kind() == Kind::File && entry.mode & 0o100 != 0);
    after
        .entries
        .iter()
        .filter(|new| before.get(new.path.as_slice()).is_none_or(|old| looks(old) != looks(new)))
        .collect()
}

impl Home {
    /// Opens it.
    ///
    /// # Errors
    /// It is not there.
    pub fn open(folder: &Path, job: u32, umask: u32) -> io::Result<Self> {
        Ok(Self { root: File::open(folder).map_err(at(folder))?, job, umask, notes: Vec::new() })
    }

    /// Brings over what differs between two sound lists, and gives lines for the user about what went otherwise.
    ///
    /// # Errors
    /// A file cannot be fetched or written. What was done until then stays.
    pub fn merge(mut self, source: &mut dyn Source, before: &FileList, after: &FileList) -> io::Result<Vec<String>> {
        let (old, new) = (list::by_path(before), list::by_path(after));
        let is_folder = |entry: &FileEntry| entry.kind() == Kind::Folder;
        let is_gone = |was: &&FileEntry| new.get(was.path.as_slice()).is_none_or(|is| is_folder(is) != is_folder(was));
        for entry in before.entries.iter().rev().filter(is_gone) {
            self.delete(entry).map_err(at(list::path(entry)))?;
        }
        let mut changed = changed(before, after);
        changed.retain(|entry| self.may_come(entry));
        let (files, others): (Vec<&FileEntry>, Vec<_>) =
            changed.into_iter().partition(|entry| entry.kind() == Kind::File);
        for entry in others {
            let link = |path: &Path| symlink(OsStr::from_bytes(&entry.content), path);
            let done = if is_folder(entry) { self.make_folder(entry) } else { self.put(entry, &old, link) };
            done.map_err(at(list::path(entry)))?;
        }
        let names = files.iter().map(|entry| name(&entry.content)).collect::<io::Result<Vec<_>>>()?;
        let umask = self.umask;
        source.get(&names, &mut |number, _, contents| {
            let entry = files[number];
            let write = |path: &Path| {
                fill(&File::options().write(true).create_new(true).mode(0o600).open(path)?, entry, umask, contents)
            };
            self.put(entry, &old, write).map_err(at(list::path(entry)))
        })?;
        Ok(self.notes)
    }

    fn note(&mut self, entry: &FileEntry, what: &str) {
        self.notes.push(format!("{:?} {what}", list::path(entry)));
    }

    fn may_come(&mut self, entry: &FileEntry) -> bool {
        let is_link = entry.kind() == Kind::Link;
        let has_protected = |path: &[u8]| path.split(|byte| *byte == b'/').any(is_protected);
        let why = match () {
            () if has_protected(&entry.path) => "was left out: nothing comes back into .git or .ssh",
            () if is_link && (!list::stays_inside(entry) || has_protected(&entry.content)) => {
                "was left out: it is a link that may lead out of the workspace"
            }
            () => return true,
        };
        self.note(entry, why);
        false
    }

    /// None: the way there leads through a link or a file, or is not there and is not to be made.
    fn place(&self, entry: &FileEntry, make: bool) -> io::Result<Option<Place>> {
        let path = list::path(entry);
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let mut place = Place { folder: self.root.try_clone()?, name: OsString::new() };
        for (number, name) in path.iter().enumerate() {
            if number > 0 {
                let open = || openat2(&place.folder, place.name.as_os_str(), how);
                let opened = match open() {
                    Err(Errno::ENOENT) if make => self.folder_at(&place.path()).map(|()| open())?,
                    opened => opened,
                };
                place.folder = match opened {
                    Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(None),
                    opened => opened?.into(),
                };
            }
            place.name = name.to_owned();
        }
        Ok(Some(place))
    }

    /// Whatever is there stays.
    fn folder_at(&self, path: &Path) -> io::Result<()> {
        match DirBuilder::new().mode(0o777 & !self.umask | 0o700).create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            made => made,
        }
    }

    fn make_folder(&self, entry: &FileEntry) -> io::Result<()> {
        self.place(entry, true)?.map_or(Ok(()), |place| self.folder_at(&place.path()))
    }

    fn delete(&mut self, entry: &FileEntry) -> io::Result<()> {
        let is_safe = !entry.path.split(|byte| *byte == b'/').any(is_protected);
        let Some(place) = self.place(entry, false)?.filter(|_| is_safe) else { return Ok(()) };
        match look(&place.path())? {
            None | Some((Kind::Folder, _)) if entry.kind() != Kind::Folder => {}
            // One with files of the user's in it stays.
            _ if entry.kind() == Kind::Folder => drop(fs::remove_dir(place.path())),
            found if found == listed(Some(entry)) => fs::remove_file(place.path())?,
            _ => self.note(entry, "stays: the job has deleted it, and it was changed here meanwhile"),
        }
        Ok(())
    }

    /// Has `make` write the job's version under a name of its own, and renames it to where it belongs.
    fn put(
        &mut self,
        entry: &FileEntry,
        old: &BTreeMap<&[u8], &FileEntry>,
        make: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        // Behind a link or a file of the user's nothing is written: it lies beside that, in a folder of the job's.
        let mut aside = entry.clone();
        let place = match self.place(entry, true)? {
            Some(place) => place,
            None => {
                aside.path = [format!("job-{}/", self.job).as_bytes(), &entry.path].concat();
                self.note(entry, &format!("is at {:?}: here its folder is a link or a file", list::path(&aside)));
                self.place(&aside, true)?.ok_or_else(|| io::Error::other("a link or a file is in its way"))?
            }
        };
        let new = place.beside(format!(".gpun-job-{}.part", self.job));
        gpun_proto::file::gone_is_fine(fs::remove_file(&new))?;
        let was = listed(old.get(entry.path.as_slice()).copied());
        let done = make(&new).and_then(|()| self.free_name(&place, entry, &was)).and_then(|to| fs::rename(&new, to));
        if done.is_err() {
            let _ = fs::remove_file(&new);
        }
        done
    }

    /// The file's own path if nothing of the user's would be lost there; else `NAME.job-7`.
    fn free_name(&mut self, place: &Place, entry: &FileEntry, was: &Found) -> io::Result<PathBuf> {
        let is = listed(Some(entry));
        let is_free =
            |path: &Path| look(path).map(|found| found.is_none() || found == is || (found == *was && !path.is_dir()));
        if is_free(&place.path())? {
            return Ok(place.path());
        }
        for number in 1..=ASIDE_MAX {
            let suffix = if number == 1 { format!(".job-{}", self.job) } else { format!(".job-{}.{number}", self.job) };
            let stem = &place.name.as_bytes()[..place.name.len().min(255 - suffix.len())];
            let name = OsStr::from_bytes(&[stem, suffix.as_bytes()].concat()).to_owned();
            if is_free(&place.beside(&name))? {
                self.note(entry, &format!("was changed here meanwhile, and stays: the job's is {name:?}"));
                return Ok(place.beside(name));
            }
        }
        Err(io::Error::other("it was changed here meanwhile, and no name is free for the job's version"))
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::Digest;

    use super::*;
    use crate::{
        client::Each,
        list::tests::list,
        walk::{Way, tests::folder, walk},
    };

    /// Has these texts, and fails after so many files.
    struct Texts(usize);

    impl Source for Texts {
        fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
            for (number, name) in names.iter().enumerate() {
                let text =
                    ["old", "job", "two"].into_iter().find(|text| blake3::hash(text.as_bytes()) == name.0).unwrap();
                self.0 = self.0.checked_sub(1).ok_or(ErrorKind::TimedOut)?;
                each(number, 3, &mut text.as_bytes())?;
            }
            Ok(())
        }
    }

    fn shown(root: &Path) -> String {
        let word = |entry: &FileEntry| {
            let path = list::path(entry);
            match entry.kind() {
                Kind::Folder => format!("{}/", path.display()),
                Kind::Link => format!("{}>{}", path.display(), String::from_utf8_lossy(&entry.content)),
                Kind::File => format!("{}={}", path.display(), fs::read_to_string(root.join(path)).unwrap()),
            }
        };
        walk(root, Way::Whole).unwrap().entries.iter().map(word).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn nothing_of_the_users_is_lost_and_nothing_outside_is_touched() {
        // As it was sent, as it is at home, as the job has it → as it is afterwards, and words of the notes.
        let rows = [
            ("a=old", "a=old", "a=job d/ d/b=job l>d/b", "a=job d/ l>d/b d/b=job", ""),
            ("a=old", "a=mine", "a=old", "a=mine", ""),
            ("a=old", "a=mine", "a=job", "a=mine a.job-7=job", "the job's is \"a.job-7\""),
            ("", "a=mine a.job-7=mine", "a=job", "a=mine a.job-7=mine a.job-7.2=job", "a.job-7.2"),
            ("", "a=two", "a=job", "a=two a.job-7=job", "was changed here"),
            ("a=old", "", "a=job", "a=job", ""),
            ("a=old", "", "a=old", "", ""),
            ("a=old d/ d/b=old", "a=old d/ d/b=old", "", "", ""),
            ("a=old d/", "a=mine d/ d/b=mine", "", "a=mine d/ d/b=mine", "the job has deleted it"),
            ("a=old d/ d/b=old", "a=old d/ d/b=old", "a/ a/b=job d=job", "a/ d=job a/b=job", ""),
            ("d/", "", "d/ d/b=job", "d/ d/b=job", ""),
            ("", "a/", "a=job", "a/ a.job-7=job", "was changed here"),
            ("", "d>../x", "d/ d/b=job", "d>../x job-7/ job-7/d/ job-7/d/b=job", "is at \"job-7/d/b\""),
            ("d/ d/b=old", "d>../x", "", "d>../x", ""),
            ("", "a>../x/b", "a=job", "a>../x/b a.job-7=job", "was changed here"),
            ("", ".git/", ".git/ .git/config=job d/ d/.GIT=job", ".git/ d/", "nothing comes back into .git"),
            ("", "", "a>/etc b>../x c>.git/config", "", "may lead out"),
        ];
        for (sent, mine, theirs, right, words) in rows {
            let inside: String = mine.split_whitespace().map(|word| format!(" w/{word}")).collect();
            let temp = folder(&format!("x/ x/b=old w/{inside}"));
            let root = temp.path().join("w");
            let merge =
                |files| Home::open(&root, 7, 0o022).unwrap().merge(&mut Texts(files), &list(sent), &list(theirs));
            // Broken off, done, and done again.
            for (files, is_whole) in [(1, false), (9, true), (9, true)] {
                let notes = merge(files);
                if is_whole {
                    let notes = notes.unwrap().join("\n");
                    assert!(notes.contains(words) && notes.is_empty() == words.is_empty(), "{theirs}: {notes}");
                    assert_eq!(shown(&root), right, "{sent}, {mine}, {theirs}");
                }
            }
            assert_eq!(shown(&temp.path().join("x")), "b=old");
        }
    }

    #[test]
    fn no_file_comes_with_more_rights_than_its_user_gives() {
        let (temp, mut theirs) = (folder(""), list("a=job"));
        (theirs.entries[0].mode, theirs.entries[0].modified_ns) = (0o6777, 5_000_000_000);
        Home::open(temp.path(), 7, 0o027).unwrap().merge(&mut Texts(1), &list(""), &theirs).unwrap();
        let meta = fs::metadata(temp.path().join("a")).unwrap();
        assert_eq!((meta.mode() & 0o7777, meta.mtime()), (0o750, 5));
    }
}
