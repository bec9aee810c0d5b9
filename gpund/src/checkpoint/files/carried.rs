//! Copies files into a checkpoint that the next machine may not have: the system's programs and libraries, small files
//! that the job reads, and deleted files that it still holds.
//!
//! A restore prefers the machine's own file. Only where it finds another file or none does it move the copy into the
//! job's run folder, and point CRIU's images there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use gpun_host::folders::earlier_gpun;
use gpun_init::RUN_DIR;
use serde::{Deserialize, Serialize};

use super::held::{HeldFile, OpenFiles, is_nfs_placeholder};
use super::view::{ContainerView, FileIdentity};
use crate::checkpoint::images::{FILES_IMAGE, Image, Message, REMAPS_IMAGE, file, plain, remap};
use crate::container::hostroot;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// The size of the largest file of a user that is copied. Larger ones are expected on every machine.
const USER_FILE_MAX: u64 = 1 << 20;

/// The most bytes that are copied of all files of users together.
const USER_FILES_TOTAL_MAX: u64 = 64 << 20;

/// The size of the largest system file that is copied although it is not code, such as a data set in `/opt`.
const SYSTEM_DATA_FILE_MAX: u64 = 256 << 20;

/// The most bytes that are copied in all, whatever a job holds. The copies lie on the node's disk.
const TOTAL_MAX: u64 = 8 << 30;

/// A shared file that the job reads, or a deleted one that it holds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedFile {
    name: RawText,
    size: u64,
    /// `None` for code and system files: only their content counts, even if it was changed in place.
    #[serde(rename = "origin")]
    identity: Option<FileIdentity>,
    has_copy: bool,
    is_deleted: bool,
    is_written: bool,
}

/// The bytes that may still be copied.
struct CopyBudget(u64);

impl CopyBudget {
    /// Deducts `size` and returns `true` if that much is left.
    fn try_spend(&mut self, size: u64) -> bool {
        if size > self.0 {
            return false;
        }
        self.0 -= size;
        true
    }
}

/// Returns the name of the copy of the file at this index of the notes.
fn copy_name(index: usize) -> String {
    format!("carried-{index}")
}

/// Returns true for files of which each machine has its own, such as libraries and the cache of fonts.
fn is_system(path: &Path) -> bool {
    hostroot::is_system(path) || path.starts_with("/var/cache")
}

/// Returns whether this is the program `gpun`. A job's `srun` runs it, and an upgrade replaces it, so it is carried
/// like a system file.
fn is_gpun(path: &Path) -> bool {
    path.ends_with("gpun")
}

/// Returns the [`remap::KIND`] of each deleted file, by the file's id.
fn remap_kinds(remaps: &Image) -> BTreeMap<u64, u64> {
    let mut kinds = BTreeMap::new();
    for record in &remaps.records {
        if let Some(id) = record.number(remap::ID) {
            kinds.insert(id, record.number(remap::KIND).unwrap_or(remap::LINKED));
        }
    }
    kinds
}

fn name_of(file: &Message) -> RawText {
    RawText(file.bytes(plain::NAME).to_vec())
}

/// Notes the files that the job reads, and copies those worth carrying into `images`. Fails if a deleted file is
/// neither in CRIU's images nor can be copied.
pub(crate) fn record(open: &OpenFiles, view: &ContainerView, images: &Path) -> io::Result<Vec<CarriedFile>> {
    let linked_names = deleted_but_linked(images)?;
    let written_files = open.files.values().filter(|file| file.usage.is_written());
    let written_inodes: BTreeSet<_> = written_files.map(|file| (file.metadata.dev(), file.metadata.ino())).collect();
    let mut total_budget = CopyBudget(TOTAL_MAX);
    let mut user_budget = CopyBudget(USER_FILES_TOTAL_MAX);
    let mut carried = Vec::new();
    for file in open.files.values() {
        let path = file.name.as_path();
        let size = file.metadata.len();
        let is_written = written_inodes.contains(&(file.metadata.dev(), file.metadata.ino()));
        let is_noted =
            if file.is_deleted { linked_names.contains(&file.name) } else { view.is_shared(path) && !is_written };
        if !is_noted {
            continue;
        }
        let is_wanted = file.is_deleted || is_worth_copying(file, &mut user_budget);
        // A copy of a written file would part from its other name. A deleted file on NFS only seems to have one.
        let may_copy = !is_written || is_nfs_placeholder(path);
        let has_copy = is_wanted
            && may_copy
            && total_budget.try_spend(size)
            && copy_if_readable(file, view, &images.join(copy_name(carried.len())))?;
        if file.is_deleted && !has_copy {
            let path = path.display();
            return Err(io::Error::other(format!("cannot copy {path}, which was deleted but has another hard link")));
        }
        let only_content_counts = file.usage.is_executed || is_system(path);
        carried.push(CarriedFile {
            name: file.name.clone(),
            size,
            identity: if only_content_counts { None } else { Some(FileIdentity::of(&file.metadata)) },
            has_copy,
            is_deleted: file.is_deleted,
            is_written,
        });
    }
    Ok(carried)
}

/// Returns the names of the deleted files whose content CRIU has not saved, because they have another name.
fn deleted_but_linked(images: &Path) -> io::Result<BTreeSet<RawText>> {
    let kinds = remap_kinds(&Image::read(&images.join(REMAPS_IMAGE))?);
    let mut names = BTreeSet::new();
    for file in Image::read(&images.join(FILES_IMAGE))?.parts(file::PLAIN) {
        let is_linked = file.number(plain::ID).and_then(|id| kinds.get(&id)) == Some(&remap::LINKED);
        let name = name_of(&file);
        // CRIU saves `/dev/shm` whole, with a link of its own to each such file.
        if is_linked && !name.as_path().starts_with("/dev/shm") {
            names.insert(name);
        }
    }
    Ok(names)
}

fn is_worth_copying(file: &HeldFile, user_budget: &mut CopyBudget) -> bool {
    let path = file.name.as_path();
    let size = file.metadata.len();
    if is_system(path) || is_gpun(path) {
        return file.usage.is_executed || size <= SYSTEM_DATA_FILE_MAX;
    }
    size <= USER_FILE_MAX && user_budget.try_spend(size)
}

/// Copies a file to `target`. Returns `false` if the job's user cannot open it.
fn copy_if_readable(file: &HeldFile, view: &ContainerView, target: &Path) -> io::Result<bool> {
    let Ok(source) = file.open(view) else { return Ok(false) };
    io::copy(&mut source.take(file.metadata.len()), &mut File::create_new(target)?)?;
    Ok(true)
}

/// The facts by which a file in CRIU's images is matched with a [`CarriedFile`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileKey {
    name: RawText,
    is_deleted: bool,
    size: Option<u64>,
}

/// The file that a restore uses for a carried one.
enum RestoreSource {
    /// The very same file, whatever others have done to it meanwhile.
    Original,
    /// The copy with this name in the run folder.
    Copy(String),
}

/// Edits CRIU's lists so that the restore finds each file, and moves the copies that it needs into the run folder.
pub(crate) fn restore(
    carried: &[CarriedFile],
    files: &mut Image,
    remaps: &mut Image,
    dir: &JobDir,
    view: &ContainerView,
    spec: &LaunchSpec,
) -> io::Result<()> {
    let sources = choose_sources(carried, dir, view, spec)?;
    let written_names: BTreeSet<RawText> =
        files.parts(file::PLAIN).filter(is_open_for_writing).map(|file| name_of(&file)).collect();
    let run_mount = run_folder_mount(files);
    let kinds = remap_kinds(remaps);
    let mut replaced_ids = BTreeSet::new();
    files.edit(file::PLAIN, |file| {
        let id = file.number(plain::ID).unwrap_or(0);
        let kind = kinds.get(&id).copied();
        let key = FileKey { name: name_of(file), is_deleted: kind.is_some(), size: file.number(plain::SIZE) };
        let name_in_run_folder = match sources.get(&key) {
            // CRIU recreates such a file for a moment, as root. A shared folder may be read-only, missing, or closed to
            // root by a file server.
            _ if kind == Some(remap::GHOST) => view.is_shared(key.name.as_path()).then(|| format!("deleted-{id}")),
            Some(RestoreSource::Copy(copy)) => {
                replaced_ids.insert(id);
                Some(copy.clone())
            }
            // Others may have changed the file's size meanwhile, which CRIU would refuse.
            Some(RestoreSource::Original) => {
                file.remove(plain::SIZE);
                None
            }
            None if carried.is_empty() => copy_earlier_gpun(&key, &dir.run(), spec)?,
            None => None,
        };
        if let Some(name) = name_in_run_folder {
            file.set_bytes(plain::NAME, format!("{RUN_DIR}/{name}"));
            file.set_numbers(plain::MOUNT, run_mount);
        }
        // CRIU refuses a file whose size or mode differs from the image. The module `written` has checked the written
        // files, and `chmod` disturbs no running program.
        if written_names.contains(&key.name) {
            file.remove(plain::SIZE);
        }
        file.remove(plain::MODE);
        Ok(())
    })?;
    // A deleted file that was replaced by its copy has a name again, so CRIU must not look for its other link.
    remaps.records.retain(|record| record.number(remap::ID).is_none_or(|id| !replaced_ids.contains(&id)));
    Ok(())
}

/// Compares each carried file with this machine's, and moves its copy into the run folder if they differ. A file is
/// left out of the result if it has no copy or its content is equal.
fn choose_sources(
    carried: &[CarriedFile],
    dir: &JobDir,
    view: &ContainerView,
    spec: &LaunchSpec,
) -> io::Result<BTreeMap<FileKey, RestoreSource>> {
    let mut sources = BTreeMap::new();
    for (index, file) in carried.iter().enumerate() {
        let key = FileKey { name: file.name.clone(), is_deleted: file.is_deleted, size: Some(file.size) };
        let local =
            if file.is_deleted { None } else { view.open(file.name.as_path(), File::options().read(true)).ok() };
        if local.as_ref().is_some_and(|local| file.is_same_file(local)) {
            sources.insert(key, RestoreSource::Original);
            continue;
        }
        if !file.has_copy {
            continue;
        }
        let copy = dir.images().join(copy_name(index));
        if let Some(local) = local
            && have_equal_content(local, File::open(&copy)?)?
        {
            continue;
        }
        // The run folder is part of each checkpoint, so it may hold the copies of earlier attempts.
        let name = format!("{}.{}", copy_name(index), spec.attempt);
        // Only root writes in the run folder, and only the job sees it.
        let (mode, owner) = if file.is_written { (0o700, spec.identity.uid) } else { (0o555, 0) };
        fs::set_permissions(&copy, Permissions::from_mode(mode))?;
        chown(&copy, Some(owner), None)?;
        fs::rename(&copy, dir.run().join(&name))?;
        sources.insert(key, RestoreSource::Copy(name));
    }
    Ok(sources)
}

impl CarriedFile {
    fn is_same_file(&self, local: &File) -> bool {
        let Some(noted) = self.identity else { return false };
        local.metadata().is_ok_and(|metadata| noted.is_same_file(&FileIdentity::of(&metadata)))
    }
}

fn is_open_for_writing(file: &Message) -> bool {
    let flags = file.number(plain::FLAGS).unwrap_or(0) as i32;
    flags & libc::O_ACCMODE != libc::O_RDONLY
}

/// Returns CRIU's id of the run folder's mount. The program of process 1 is always in the list, and is on that mount.
fn run_folder_mount(files: &Image) -> Option<u64> {
    let init_path = format!("{RUN_DIR}/init");
    let init = files.parts(file::PLAIN).find(|file| file.bytes(plain::NAME) == init_path.as_bytes())?;
    init.number(plain::MOUNT)
}

/// Copies an earlier version's `gpun` into the run folder if `file` is that program, and returns the copy's name.
///
/// Checkpoints of earlier versions carry no files, but their `srun` is the `gpun` of their time. The upgrade has kept
/// it in the cluster's folder.
fn copy_earlier_gpun(file: &FileKey, run: &Path, spec: &LaunchSpec) -> io::Result<Option<String>> {
    if !is_gpun(file.name.as_path()) {
        return Ok(None);
    }
    let Some((cluster_dir, size)) = spec.cluster_dir().zip(file.size) else { return Ok(None) };
    let kept = earlier_gpun(cluster_dir, size);
    if !kept.is_file() {
        return Ok(None);
    }
    let name = kept.file_name().unwrap_or_default().to_string_lossy().into_owned();
    fs::copy(&kept, run.join(&name))?;
    Ok(Some(name))
}

fn have_equal_content(left: File, right: File) -> io::Result<bool> {
    let mut left = BufReader::with_capacity(1 << 18, left);
    let mut right = BufReader::with_capacity(1 << 18, right);
    loop {
        let left_bytes = left.fill_buf()?;
        let right_bytes = right.fill_buf()?;
        let length = left_bytes.len().min(right_bytes.len());
        if length == 0 || left_bytes[..length] != right_bytes[..length] {
            return Ok(left_bytes.is_empty() && right_bytes.is_empty());
        }
        left.consume(length);
        right.consume(length);
    }
}
