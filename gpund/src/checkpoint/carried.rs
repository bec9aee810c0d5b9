//! Files that a checkpoint carries, since the next machine may not have them: the system's programs and libraries, small files that
//! the job reads, and those that have lost their name. Where a restore finds another file or none, the job gets the copy, in its
//! run folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use gpun_init::RUN_DIR;
use gpun_proto::folders::earlier_gpun;
use serde::{Deserialize, Serialize};

use super::held::{HeldFile, Holdings};
use super::images::{Image, Message, file, plain, remap};
use super::view::{Origin, View};
use crate::container::hostroot::is_system;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// Larger files of users are expected on every machine, and so are the small ones beyond [`SMALL_ALL_BYTES`].
const SMALL_BYTES: u64 = 1 << 20;
const SMALL_ALL_BYTES: u64 = 64 << 20;

/// The same for files of the system that are no code, such as a data set in `/opt`.
const SYSTEM_DATA_BYTES: u64 = 256 << 20;

/// No more is carried, whatever a job holds: the copies lie on the node's disk.
const ALL_BYTES: u64 = 8 << 30;

/// A file that the job reads, or one that has lost its name.
#[derive(Debug, Serialize, Deserialize)]
pub struct Carried {
    name: RawText,
    size: u64,
    /// None: what counts is its content, also if that was changed in place.
    origin: Option<Origin>,
    has_copy: bool,
    is_deleted: bool,
    is_written: bool,
}

fn copy_name(number: usize) -> String {
    format!("carried-{number}")
}

fn is_gpun(name: &Path) -> bool {
    name.ends_with("gpun")
}

/// The kinds of the files that have lost their name, by their ids.
fn kinds(remaps: &Image) -> BTreeMap<u64, u64> {
    let kind =
        |record: &Message| Some((record.number(remap::ID)?, record.number(remap::KIND).unwrap_or(remap::LINKED)));
    remaps.records.iter().filter_map(kind).collect()
}

fn name_of(file: &Message) -> RawText {
    RawText(file.bytes(plain::NAME).to_vec())
}

/// Copies what is carried beside CRIU's images.
///
/// # Errors
/// There is no room, or a file that has lost its name cannot be carried.
pub fn take(held: &Holdings, view: &View, images: &Path) -> io::Result<Vec<Carried>> {
    let kinds = kinds(&Image::read(&images.join(super::REMAPS))?);
    let is_linked = |file: &Message| file.number(plain::ID).and_then(|id| kinds.get(&id)) == Some(&remap::LINKED);
    let files = Image::read(&images.join(super::FILES))?;
    let mut linked: BTreeSet<RawText> = files.parts(file::PLAIN).filter(is_linked).map(|file| name_of(&file)).collect();
    // CRIU saves that folder whole, with a link of its own to each such file.
    linked.retain(|name| !name.as_path().starts_with("/dev/shm"));
    let written = held.files.values().filter(|file| file.uses.is_written());
    let written: BTreeSet<_> = written.map(|file| (file.meta.dev(), file.meta.ino())).collect();
    let (mut carried, mut room, mut small_room) = (Vec::new(), ALL_BYTES, SMALL_ALL_BYTES);
    for file in held.files.values() {
        let (name, size, origin) = (file.name.as_path(), file.meta.len(), Origin::of(&file.meta));
        let is_written = written.contains(&(file.meta.dev(), file.meta.ino()));
        let is_wanted = match file.is_deleted {
            true if linked.contains(&file.name) => true,
            false if view.is_shared(name) && !is_written => is_worth(file, &mut small_room),
            _ => continue,
        };
        // On NFS it has no other name, and only seems to.
        let is_alone = name.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".nfs"));
        let is_copied = is_wanted && (is_alone || !is_written) && take_room(&mut room, size);
        let content = if is_copied { file.open(view).ok() } else { None };
        let has_copy = content.is_some();
        match content {
            Some(content) => {
                io::copy(&mut content.take(size), &mut File::create_new(images.join(copy_name(carried.len())))?)?;
            }
            None if file.is_deleted => {
                let name = name.display();
                return Err(io::Error::other(format!("{name} was deleted, has another name, and cannot be copied")));
            }
            None => {}
        }
        let origin = Some(origin).filter(|_| !file.uses.runs && !is_system(name));
        carried.push(Carried {
            name: file.name.clone(),
            size,
            origin,
            has_copy,
            is_deleted: file.is_deleted,
            is_written,
        });
    }
    Ok(carried)
}

fn is_worth(file: &HeldFile, room: &mut u64) -> bool {
    let (name, size) = (file.name.as_path(), file.meta.len());
    if is_system(name) || is_gpun(name) {
        return file.uses.runs || size <= SYSTEM_DATA_BYTES;
    }
    size <= SMALL_BYTES && take_room(room, size)
}

fn take_room(room: &mut u64, size: u64) -> bool {
    room.checked_sub(size).map(|left| *room = left).is_some()
}

/// What a restore uses for a file.
enum Use {
    /// The very file, whatever others have done to it meanwhile.
    Same,
    /// That one in the run folder.
    Copy(String),
}

/// Changes CRIU's lists so that the restore finds each file, and moves the copies that it needs to `run`.
///
/// # Errors
/// The images are damaged, or `run` cannot be written.
pub fn provide(
    carried: &[Carried],
    (files, remaps): (&mut Image, &mut Image),
    (images, run): (&Path, &Path),
    view: &View,
    spec: &LaunchSpec,
) -> io::Result<()> {
    let mut uses = BTreeMap::new();
    for (number, file) in carried.iter().enumerate() {
        let (copy, key) = (images.join(copy_name(number)), (file.name.clone(), file.is_deleted, Some(file.size)));
        let here = view.open(file.name.as_path(), File::options().read(true)).ok().filter(|_| !file.is_deleted);
        let origin = here.as_ref().and_then(|here| here.metadata().ok()).map(|meta| Origin::of(&meta));
        if file.origin.zip(origin).is_some_and(|(was, is)| was.is(&is)) {
            uses.insert(key, Use::Same);
        } else if file.has_copy && !here.map_or(Ok(false), |here| are_equal(here, File::open(&copy)?))? {
            let name = format!("{}.{}", copy_name(number), spec.attempt);
            // Only root writes in `run`, and only the job sees it.
            fs::set_permissions(&copy, Permissions::from_mode(if file.is_written { 0o700 } else { 0o555 }))?;
            chown(&copy, Some(if file.is_written { spec.identity.uid } else { 0 }), None)?;
            fs::rename(&copy, run.join(&name))?;
            uses.insert(key, Use::Copy(name));
        }
    }
    let is_written = |file: &Message| file.number(plain::FLAGS).unwrap_or(0) as i32 & libc::O_ACCMODE != libc::O_RDONLY;
    let written: BTreeSet<RawText> = files.parts(file::PLAIN).filter(is_written).map(|file| name_of(&file)).collect();
    // The program of process 1 is always in the list, and lies in the run folder.
    let init = files.parts(file::PLAIN).find(|file| file.bytes(plain::NAME) == format!("{RUN_DIR}/init").as_bytes());
    let (mount, kinds, mut found) = (init.and_then(|init| init.number(plain::MOUNT)), kinds(remaps), BTreeSet::new());
    files.edit(file::PLAIN, |file| {
        let (id, name, size) = (file.number(plain::ID).unwrap_or(0), name_of(file), file.number(plain::SIZE));
        let kind = kinds.get(&id).copied();
        let moved = match uses.get(&(name.clone(), kind.is_some(), size)) {
            // CRIU makes it again for a moment, as root, and the folder may be read-only, gone, or closed to root by a file server.
            _ if kind == Some(remap::GHOST) => view.is_shared(name.as_path()).then(|| format!("deleted-{id}")),
            Some(Use::Copy(copy)) => {
                found.insert(id);
                Some(copy.clone())
            }
            Some(Use::Same) => {
                file.remove(plain::SIZE);
                None
            }
            None if carried.is_empty() => kept_gpun(name.as_path(), size, run, spec)?,
            None => None,
        };
        if let Some(moved) = moved {
            file.set_bytes(plain::NAME, format!("{RUN_DIR}/{moved}"));
            file.set_numbers(plain::MOUNT, mount);
        }
        // `written` has looked at those, and `chmod` disturbs no running program.
        if written.contains(&name) {
            file.remove(plain::SIZE);
        }
        file.remove(plain::MODE);
        Ok(())
    })?;
    remaps.records.retain(|record| record.number(remap::ID).is_none_or(|id| !found.contains(&id)));
    Ok(())
}

/// Checkpoints of earlier versions carry nothing. The upgrade has kept the `gpun` that is their `srun` in the cluster's folder.
fn kept_gpun(name: &Path, size: Option<u64>, run: &Path, spec: &LaunchSpec) -> io::Result<Option<String>> {
    let kept = spec.cluster_dir().zip(size).filter(|_| is_gpun(name)).map(|(dir, size)| earlier_gpun(dir, size));
    let Some(kept) = kept.filter(|kept| kept.is_file()) else { return Ok(None) };
    let name = kept.file_name().unwrap_or_default().to_string_lossy().into_owned();
    fs::copy(&kept, run.join(&name))?;
    Ok(Some(name))
}

fn are_equal(one: File, other: File) -> io::Result<bool> {
    let [mut one, mut other] = [one, other].map(|file| BufReader::with_capacity(1 << 18, file));
    loop {
        let (these, those) = (one.fill_buf()?, other.fill_buf()?);
        let length = these.len().min(those.len());
        if length == 0 || these[..length] != those[..length] {
            return Ok(these.is_empty() && those.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}
