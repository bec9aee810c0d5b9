//! Merges changes that were made at home into the workspace of a running job.
//!
//! | in the job | deleted at home | written at home |
//! | --- | --- | --- |
//! | as it was last at home | remove | replace, or create |
//! | as it is at home now | – | – |
//! | changed, deleted, or open for writing | leave it, and say so | leave it, and say so |
//!
//! The job keeps running, and owns the folder. So every step is done with the job's own rights and follows no link. A
//! file is replaced by exchanging it with a staged one, and is checked again afterwards: if the job has touched it in
//! between, it is put back.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File, Metadata, Permissions},
    io::{self, ErrorKind, Read},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink},
    path::Path,
};

use gpun_host::{file::ignore_not_found, log::Discard as _};
use gpun_proto::pb::{DepotUnsentFile, FileEntry, FileList, file_entry::Kind};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{
    compare::HomeFile,
    staging::{self, Staging, staging_name},
    writers::{JobProcesses, WrittenFiles},
};
use crate::{
    client::{Source, name},
    folder::{OpenFolder, stamp},
    list,
};

/// The inputs of a push. The lists have only the changed paths and the folders above them.
pub(crate) struct PushOrder<'a> {
    pub(crate) workspace: &'a Path,
    /// The user and group that the job has on this machine.
    pub(crate) owner: (u32, u32),
    pub(crate) before: &'a FileList,
    pub(crate) after: &'a FileList,
    pub(crate) processes: &'a JobProcesses<'a>,
}

/// True if two versions of a path differ in what a push carries: the contents, and whether a file is executable. Other
/// bits of the mode differ between a job and its home by the user's umask.
pub fn differs(one: Option<&FileEntry>, other: Option<&FileEntry>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => {
            !list::has_same_contents(one, other) || (one.kind() == Kind::File && (one.mode ^ other.mode) & 0o100 != 0)
        }
        (one, other) => one.is_some() != other.is_some(),
    }
}

/// Why the job does not get a change.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the job has changed it too")]
    Changed,
    #[error("the job has deleted it, or its folder")]
    Deleted,
    #[error("the job has it open for writing")]
    Open,
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// While it exists, this thread has the job's rights to files, and none of root's.
struct JobRights(Uid, Gid);

impl JobRights {
    fn take((uid, gid): (u32, u32)) -> io::Result<Self> {
        let uid = Uid::from_raw(uid);
        let gid = Gid::from_raw(gid);
        let earlier_gid = setfsgid(gid);
        let rights = Self(setfsuid(uid), earlier_gid);
        // These calls report no error, but they return the id that was in force.
        if setfsuid(uid) != uid || setfsgid(gid) != gid {
            return Err(io::Error::new(ErrorKind::PermissionDenied, "cannot take the ids of the job's user"));
        }
        Ok(rights)
    }
}

impl Drop for JobRights {
    fn drop(&mut self) {
        setfsuid(self.0);
        setfsgid(self.1);
    }
}

/// A file or link of the job that has been moved into the staging folder.
struct DisplacedFile<'a> {
    path: &'a [u8],
    staged_name: Vec<u8>,
    /// The file as it was compared.
    compared: Metadata,
    /// [`RenameFlags::EXCHANGE`] if another file has taken its place.
    way_back: RenameFlags,
}

struct JobMerger<'a> {
    order: &'a PushOrder<'a>,
    root: OpenFolder,
    staging: OpenFolder,
    before: BTreeMap<&'a [u8], &'a FileEntry>,
    after: BTreeMap<&'a [u8], &'a FileEntry>,
    written: WrittenFiles,
    displaced: Vec<DisplacedFile<'a>>,
    refused: BTreeMap<&'a [u8], Refusal>,
}

/// Merges two checked lists, and returns the changed paths that the job has not got. It may be repeated.
pub(crate) fn merge_into_job(order: &PushOrder<'_>, source: &mut dyn Source) -> io::Result<Vec<DepotUnsentFile>> {
    let root = OpenFolder::open(order.workspace)?;
    let staging_name = staging_name(0);
    let rights = JobRights::take(order.owner)?;
    Staging::create_folder(&root.path_of(staging_name.as_bytes()))?;
    let staging = root.subfolder(staging_name.as_bytes())?;
    drop(rights);

    let mut merger = JobMerger {
        order,
        root,
        staging,
        before: list::by_path(order.before),
        after: list::by_path(order.after),
        written: WrittenFiles::default(),
        displaced: Vec::new(),
        refused: BTreeMap::new(),
    };
    let merged = merger.run(source);
    let _rights = JobRights::take(order.owner)?;
    // A folder that is left is removed by the next push.
    staging::remove(&merger.root.path_of(staging_name.as_bytes())).log_err();
    merged?;
    let refused = merger.refused.into_iter();
    Ok(refused.map(|(path, why)| DepotUnsentFile { path: path.to_vec(), size: 0, problem: why.to_string() }).collect())
}

fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, flags)?)
}

fn is_folder(entry: &FileEntry) -> bool {
    entry.kind() == Kind::Folder
}

/// True if what is at `path` is this version of it.
fn is_version(path: &Path, metadata: &Metadata, entry: &FileEntry) -> bool {
    if is_folder(entry) {
        return metadata.is_dir();
    }
    HomeFile { path, metadata }.equals(entry)
}

fn is_untouched(compared: &Metadata, now: &Metadata) -> bool {
    let facts = [compared, now].map(|file| (file.ino(), file.len(), file.mode(), file.mtime(), file.mtime_nsec()));
    facts[0] == facts[1]
}

impl<'a> JobMerger<'a> {
    fn run(&mut self, source: &mut dyn Source) -> io::Result<()> {
        let mut changed: BTreeSet<&'a [u8]> = self.before.keys().chain(self.after.keys()).copied().collect();
        changed.retain(|path| differs(self.before.get(path).copied(), self.after.get(path).copied()));
        let arriving: Vec<&'a FileEntry> = changed.iter().filter_map(|path| self.after.get(path).copied()).collect();
        let mut leaving: Vec<&'a FileEntry> =
            changed.iter().filter_map(|path| self.before.get(path).copied()).collect();
        leaving.retain(|old| self.after.get(old.path.as_slice()).is_none_or(|new| is_folder(new) != is_folder(old)));

        self.as_job(|merger| merger.stage(&arriving, source))??;
        self.list_written();
        self.as_job(|merger| {
            for (index, old) in leaving.iter().copied().enumerate().filter(|(_, old)| !is_folder(old)) {
                let step = merger.remove_file(old, format!("old-{index}").into_bytes());
                merger.continue_after(&old.path, step);
            }
        })?;
        self.restore_touched()?;
        self.as_job(|merger| {
            // The contents of a folder are removed before it.
            for old in leaving.iter().copied().rev().filter(|old| is_folder(old)) {
                let step = merger.remove_folder(old);
                merger.continue_after(&old.path, step);
            }
            for (index, new) in arriving.iter().copied().enumerate() {
                if !merger.refused.contains_key(new.path.as_slice()) {
                    let step = merger.put(new, index.to_string().into_bytes());
                    merger.continue_after(&new.path, step);
                }
            }
        })?;
        self.restore_touched()
    }

    fn as_job<T>(&mut self, act: impl FnOnce(&mut Self) -> T) -> io::Result<T> {
        let _rights = JobRights::take(self.order.owner)?;
        Ok(act(self))
    }

    /// Looks at the job's processes, which takes root's rights.
    fn list_written(&mut self) {
        self.written = WrittenFiles::of(&(self.order.processes)());
    }

    fn continue_after(&mut self, path: &'a [u8], step: Result<(), Refusal>) {
        if let Err(why) = step {
            self.refused.insert(path, why);
        }
    }

    /// Creates the new files and links in the staging folder, each under its index.
    fn stage(&mut self, arriving: &[&'a FileEntry], source: &mut dyn Source) -> io::Result<()> {
        let mut files = Vec::new();
        let mut names = Vec::new();
        for (index, entry) in arriving.iter().copied().enumerate() {
            let staged = self.staging.path_of(index.to_string().as_bytes());
            match entry.kind() {
                Kind::Folder => {}
                Kind::Link => {
                    let step = symlink(list::as_path(&entry.content), staged);
                    self.continue_after(&entry.path, step.map_err(Refusal::from));
                }
                Kind::File => {
                    names.push(name(&entry.content)?);
                    files.push((staged, entry));
                }
            }
        }
        source.get(&names, &mut |number, _, contents| {
            let (staged, entry) = &files[number];
            let entry: &'a FileEntry = entry;
            let step = write_file(staged, entry, contents);
            self.continue_after(&entry.path, step.map_err(Refusal::from));
            Ok(())
        })
    }

    /// Checks that the job has left a file or link as it was given.
    fn check_unchanged(&self, path: &Path, found: &Metadata, given: &FileEntry) -> Result<(), Refusal> {
        if self.written.has(stamp(found)) {
            return Err(Refusal::Open);
        }
        if is_version(path, found, given) { Ok(()) } else { Err(Refusal::Changed) }
    }

    fn remove_file(&mut self, old: &'a FileEntry, staged_name: Vec<u8>) -> Result<(), Refusal> {
        let (parent, name) = list::split_path(&old.path);
        let Some(folder) = self.root.find_subfolder(parent)? else { return Ok(()) };
        let Some(found) = folder.metadata_of(name)? else { return Ok(()) };
        if found.is_dir() && self.after.contains_key(old.path.as_slice()) {
            return Ok(());
        }
        self.check_unchanged(&folder.path_of(name), &found, old)?;
        rename(&folder.path_of(name), &self.staging.path_of(&staged_name), RenameFlags::NOREPLACE)?;
        let way_back = RenameFlags::NOREPLACE;
        self.displaced.push(DisplacedFile { path: &old.path, staged_name, compared: found, way_back });
        Ok(())
    }

    fn remove_folder(&self, old: &FileEntry) -> Result<(), Refusal> {
        let (parent, name) = list::split_path(&old.path);
        let Some(folder) = self.root.find_subfolder(parent)? else { return Ok(()) };
        match ignore_not_found(fs::remove_dir(folder.path_of(name))) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Err(Refusal::Changed),
            Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(()),
            removed => Ok(removed?),
        }
    }

    fn put(&mut self, new: &'a FileEntry, staged_name: Vec<u8>) -> Result<(), Refusal> {
        let (parent, name) = list::split_path(&new.path);
        let folder = self.root.find_subfolder(parent)?.ok_or(Refusal::Deleted)?;
        let path = folder.path_of(name);
        let staged = self.staging.path_of(&staged_name);
        let given = self.before.get(new.path.as_slice()).copied().filter(|old| !is_folder(old) && !is_folder(new));
        let Some(found) = folder.metadata_of(name)? else {
            return match given {
                Some(_) => Err(Refusal::Deleted),
                None if is_folder(new) => Ok(DirBuilder::new().mode((new.mode & 0o777) | 0o700).create(path)?),
                None => Ok(rename(&staged, &path, RenameFlags::NOREPLACE)?),
            };
        };
        let has_new_mode = new.kind() != Kind::File || (found.mode() ^ new.mode) & 0o100 == 0;
        if has_new_mode && is_version(&path, &found, new) {
            return Ok(());
        }
        let given = given.ok_or(Refusal::Changed)?;
        self.check_unchanged(&path, &found, given)?;
        // A mode that the job has set stays, unless the push is about the mode too.
        if found.is_file() && new.kind() == Kind::File && (given.mode ^ new.mode) & 0o100 == 0 {
            self.staging.open_file(&staged_name)?.set_permissions(Permissions::from_mode(found.mode() & 0o777))?;
        }
        rename(&staged, &path, RenameFlags::EXCHANGE)?;
        let way_back = RenameFlags::EXCHANGE;
        self.displaced.push(DisplacedFile { path: &new.path, staged_name, compared: found, way_back });
        Ok(())
    }

    /// Puts back the displaced files that the job has written or opened since they were compared.
    fn restore_touched(&mut self) -> io::Result<()> {
        self.list_written();
        self.as_job(|merger| {
            for file in std::mem::take(&mut merger.displaced) {
                let step = merger.restore_if_touched(&file);
                merger.continue_after(file.path, step);
            }
        })
    }

    fn restore_if_touched(&self, file: &DisplacedFile<'_>) -> Result<(), Refusal> {
        let Some(now) = self.staging.metadata_of(&file.staged_name)? else { return Ok(()) };
        if is_untouched(&file.compared, &now) && !self.written.has(stamp(&now)) {
            return Ok(());
        }
        let (parent, name) = list::split_path(file.path);
        let folder = self.root.subfolder(parent)?;
        rename(&self.staging.path_of(&file.staged_name), &folder.path_of(name), file.way_back)?;
        Err(Refusal::Changed)
    }
}

fn write_file(path: &Path, entry: &FileEntry, contents: &mut dyn Read) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    io::copy(contents, &mut file)?;
    file.set_modified(list::modified(entry))?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o777))
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, io::Write};

    use gpun_core::Digest;
    use nix::unistd::{getegid, geteuid};

    use super::*;
    use crate::{
        client::Each,
        list::tests::list,
        walk::{ListingPurpose, tests::folder, walk},
    };

    /// A depot in which every file has the text `new`.
    struct NewTexts;

    impl Source for NewTexts {
        fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
            (0..names.len()).try_for_each(|index| each(index, 3, &mut &b"new"[..]))
        }
    }

    fn own_ids() -> (u32, u32) {
        (geteuid().as_raw(), getegid().as_raw())
    }

    fn own_process() -> Vec<i32> {
        vec![std::process::id() as i32]
    }

    /// Returns the refused paths.
    fn push(workspace: &Path, owner: (u32, u32), lists: [&str; 2], processes: &JobProcesses<'_>) -> String {
        let [mut before, mut after] = lists.map(list);
        for entry in before.entries.iter_mut().chain(&mut after.entries) {
            entry.mode = 0o644;
        }
        let order = PushOrder { workspace, owner, before: &before, after: &after, processes };
        let refused = merge_into_job(&order, &mut NewTexts).unwrap();
        refused.iter().map(|file| String::from_utf8_lossy(&file.path)).collect::<Vec<_>>().join(" ")
    }

    /// Describes a folder in the notation of [`folder`].
    fn shown(root: &Path) -> String {
        let mut words = Vec::new();
        for entry in walk(root, ListingPurpose::Whole).unwrap().entries {
            let path = list::path(&entry);
            words.push(match entry.kind() {
                Kind::Folder => format!("{}/", path.display()),
                Kind::Link => format!("{}>{}", path.display(), list::as_path(&entry.content).display()),
                Kind::File => format!("{}={}", path.display(), fs::read_to_string(root.join(path)).unwrap()),
            });
        }
        words.sort();
        words.join(" ")
    }

    #[test]
    fn a_push_changes_only_what_the_job_has_left_alone() {
        // Last at home, at home now, in the job → in the job afterwards, and what is refused.
        let rows = [
            ("a=old", "a=new", "a=old m=job", "a=new m=job", ""),
            ("a=old", "a=new", "a=job", "a=job", "a"),
            ("a=old", "a=new", "", "", "a"),
            ("a=old", "", "a=old", "", ""),
            ("a=old", "", "a=job", "a=job", "a"),
            ("", "a=new", "a=job", "a=job", "a"),
            ("", "d/ d/a=new l>d", "", "d/ d/a=new l>d", ""),
            ("d/ d/a=old", "", "d/ d/a=old d/m=job", "d/ d/m=job", "d"),
            ("d/ d/a=old e=old", "d=new e/ e/a=new", "d/ d/a=old e=old", "d=new e/ e/a=new", ""),
            ("d/ d/a=old", "d/ d/a=new d/b=new", "d>e e/ e/a=old", "d>e e/ e/a=old", "d/a d/b"),
            ("a=old", "a=new", "a>b b=old", "a>b b=old", "a"),
            ("", "a=new", ".gpun-job-0.part>e e/ e/0=job", "a=new e/ e/0=job", ""),
        ];
        for (before, after, in_job, right, refused) in rows {
            let workspace = folder(in_job);
            // The second push is that of a node whose report was lost.
            for _ in 0..2 {
                assert_eq!(push(workspace.path(), own_ids(), [before, after], &Vec::new), refused, "{after}, {in_job}");
                assert_eq!(shown(workspace.path()), right, "{before}, {after}, {in_job}");
            }
        }
    }

    #[test]
    fn a_file_that_the_job_has_open_or_writes_meanwhile_stays() {
        let workspace = folder("open=old raced=old");
        let _open = File::options().append(true).open(workspace.path().join("open")).unwrap();
        assert_eq!(push(workspace.path(), own_ids(), ["open=old", "open=new"], &own_process), "open");

        // The processes are listed for the third time when the files have been exchanged.
        let raced = File::options().append(true).open(workspace.path().join("raced")).unwrap();
        let listings = Cell::new(0);
        let refused = push(workspace.path(), own_ids(), ["raced=old", "raced=new"], &|| {
            if listings.replace(listings.get() + 1) == 2 {
                (&raced).write_all(b"+job").unwrap();
            }
            Vec::new()
        });
        assert_eq!(refused, "raced");
        assert_eq!(shown(workspace.path()), "open=old raced=old+job");
    }

    #[test]
    fn a_push_has_only_the_rights_of_the_job() {
        let workspace = folder("closed/");
        let owner = if geteuid().is_root() { (61001, 61001) } else { own_ids() };
        std::os::unix::fs::chown(workspace.path(), Some(owner.0), Some(owner.1)).unwrap();
        fs::set_permissions(workspace.path().join("closed"), Permissions::from_mode(0o555)).unwrap();
        assert_eq!(push(workspace.path(), owner, ["closed/", "a=new closed/ closed/a=new"], &Vec::new), "closed/a");
        assert_eq!(fs::metadata(workspace.path().join("a")).unwrap().uid(), owner.0);
    }
}
