//! Carries the job's place in the folders that it is listing. See ADR 0062.
//!
//! CRIU restores a descriptor's position, which in a folder is a number that only its file system understands. In a copy
//! on another disk it would make the program skip and repeat files. So a checkpoint notes which names are still to
//! come, and a restore looks for the position from which the copy gives exactly those.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use rustix::fs::RawDir;
use serde::{Deserialize, Serialize};

use super::held::fdinfo_field;
use super::view::{ContainerView, SHARED_MEMORY};
use super::walks;
use crate::checkpoint::images::{Image, file, plain};
use crate::sys::raw;
use crate::sys::text::RawText;

/// The position at the end of a folder on ext4.
const EXT4_END: u64 = i64::MAX as u64;

/// An overlay counts the names of a merged folder. From here on, a position is a hash that it passes on from ext4.
const HASHED_POSITION_MIN: u64 = 1 << 32;

/// A position at or beyond the end of every folder on tmpfs.
const TMPFS_END: u64 = i32::MAX as u64;

/// The longest that a dump waits for the job to finish its listings, and how often it looks.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A folder that the job has begun to list.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenListing {
    /// The folder's path in the container.
    name: RawText,
    position: u64,
    /// `None` if it is not known which names the job would still get.
    rest: Option<Names>,
}

/// A sequence of names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Names {
    count: u64,
    hash: String,
}

impl Names {
    fn empty() -> Self {
        Self { count: 0, hash: blake3::hash(b"").to_string() }
    }
}

/// Calls `visit` with each name from a position on, and the position after it, until that returns false.
fn read_from(mut folder: &File, position: u64, mut visit: impl FnMut(&[u8], u64) -> bool) -> io::Result<()> {
    folder.seek(SeekFrom::Start(position))?;
    let mut buffer = vec![MaybeUninit::uninit(); 32 << 10];
    let mut entries = RawDir::new(folder, &mut buffer);
    while let Some(entry) = entries.next() {
        let entry = entry?;
        if !visit(entry.file_name().to_bytes(), entry.next_entry_cookie()) {
            break;
        }
    }
    Ok(())
}

fn is_dot(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

fn names_from(folder: &File, position: u64) -> io::Result<Names> {
    let mut hasher = blake3::Hasher::new();
    let mut count = 0;
    read_from(folder, position, |name, _| {
        if !is_dot(name) {
            hasher.update(name).update(b"/");
            count += 1;
        }
        true
    })?;
    Ok(Names { count, hash: hasher.finalize().to_string() })
}

/// Returns the position from which a folder gives exactly these names, if there is one.
fn position_of(folder: &File, rest: &Names) -> io::Result<Option<u64>> {
    let Some(mut before) = names_from(folder, 0)?.count.checked_sub(rest.count) else { return Ok(None) };
    let mut position = 0;
    read_from(folder, 0, |name, next| {
        if !is_dot(name) {
            let Some(left) = before.checked_sub(1) else { return false };
            before = left;
        }
        position = next;
        true
    })?;
    Ok((names_from(folder, position)? == *rest).then_some(position))
}

fn open_folder(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path)
}

/// A descriptor of a copied folder that is not at its start.
struct Descriptor {
    pid: i32,
    number: i32,
    name: RawText,
    position: u64,
}

impl Descriptor {
    /// Opens the folder anew, because reading through the job's own descriptor would move that.
    fn open(&self) -> io::Result<File> {
        open_folder(format!("/proc/{}/fd/{}", self.pid, self.number).as_ref())
    }

    /// Asks the job's own descriptor. That stays where it is, because no name fits into the buffer.
    fn is_at_end(&self) -> io::Result<bool> {
        let own = raw::ProcessHandle::open(self.pid)?.descriptor(self.number)?;
        Ok(RawDir::new(own, &mut [MaybeUninit::uninit(); 16]).next().is_none())
    }
}

fn find_descriptors(pids: &[i32], view: &ContainerView) -> Vec<Descriptor> {
    let mut found = Vec::new();
    for pid in pids {
        let process = PathBuf::from(format!("/proc/{pid}"));
        // A process that has exited holds nothing.
        for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
            let link = entry.path();
            if let Ok(name) = fs::read_link(&link)
                && view.is_copied(&name)
                && fs::metadata(&link).is_ok_and(|metadata| metadata.is_dir() && metadata.nlink() > 0)
                && let Ok(fdinfo) = fs::read_to_string(process.join("fdinfo").join(entry.file_name()))
                && let Some(position @ 1..) = fdinfo_field(&fdinfo, "pos:").and_then(|text| text.parse::<u64>().ok())
                && let Ok(number) = entry.file_name().to_string_lossy().parse()
            {
                found.push(Descriptor { pid: *pid, number, name: name.as_path().into(), position });
            }
        }
    }
    found
}

/// Gives a running job a moment to finish its listings and walks. Most take less than a second.
pub(crate) fn wait_for_ends(pids: &dyn Fn() -> Vec<i32>, view: &ContainerView, dump_deadline: Instant) {
    let deadline = Instant::now() + WAIT_MAX.min(dump_deadline.saturating_duration_since(Instant::now()) / 10);
    let is_unfinished = |descriptor: &Descriptor| {
        let mut has_more = false;
        let read = descriptor.open().and_then(|folder| {
            read_from(&folder, descriptor.position, |name, _| {
                has_more = !is_dot(name);
                !has_more
            })
        });
        read.is_ok() && has_more
    };
    while (find_descriptors(&pids(), view).iter().any(is_unfinished) || walks::find(&pids()).is_some())
        && Instant::now() < deadline
    {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Notes the listings of a frozen job whose attempt has begun at `started_ms`.
pub(crate) fn record(
    pids: &[i32],
    view: &ContainerView,
    started_ms: u64,
    deadline: Instant,
) -> io::Result<Vec<OpenListing>> {
    let mut descriptors = BTreeMap::new();
    for descriptor in find_descriptors(pids, view) {
        descriptors.insert((descriptor.name.clone(), descriptor.position), descriptor);
    }
    let mut listings = Vec::new();
    for ((name, position), descriptor) in descriptors {
        if Instant::now() >= deadline {
            return Err(io::Error::other("reading the folders that it is listing took too long"));
        }
        let folder = descriptor.open()?;
        // An overlay goes on with the names that a folder had when the listing began, which a new one cannot see.
        let is_changed = folder.metadata()?.modified()? > UNIX_EPOCH + Duration::from_millis(started_ms);
        let is_merged = position < HASHED_POSITION_MIN && fstatfs(&folder)?.filesystem_type() == OVERLAYFS_SUPER_MAGIC;
        let rest = if is_changed && is_merged {
            descriptor.is_at_end()?.then(Names::empty)
        } else {
            Some(names_from(&folder, position)?)
        };
        listings.push(OpenListing { name, position, rest });
    }
    Ok(listings)
}

/// Sets the positions of the job's listings in CRIU's `files`. Returns the folders in which that is not possible. Their
/// descriptors then fail when they are read, in case the job continues.
pub(crate) fn restore(listings: &[OpenListing], files: &mut Image, view: &ContainerView) -> io::Result<Vec<RawText>> {
    let rests: BTreeMap<_, _> = listings.iter().map(|one| ((&one.name, one.position), one.rest.as_ref())).collect();
    let nothing = Names::empty();
    let mut lost = Vec::new();
    files.edit(file::PLAIN, |file| {
        let name = RawText(file.bytes(plain::NAME).to_vec());
        let is_folder = file.number(plain::MODE).is_some_and(|mode| mode as u32 & libc::S_IFMT == libc::S_IFDIR);
        let Some(position @ 1..=EXT4_END) = file.number(plain::POSITION) else { return Ok(()) };
        if !is_folder || !view.is_copied(name.as_path()) {
            return Ok(());
        }
        // A checkpoint of an earlier version has no notes on its listings.
        let rest = rests.get(&(&name, position)).copied().unwrap_or((position == EXT4_END).then_some(&nothing));
        let position = match view.pin_copied(name.as_path()) {
            // Only CRIU fills that folder, so its order is not known yet.
            _ if name.as_path().starts_with(SHARED_MEMORY) => (rest == Some(&nothing)).then_some(TMPFS_END),
            // CRIU makes an empty folder for one that was deleted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            pinned => {
                let folder = open_folder(&raw::descriptor_path(&pinned?))?;
                rest.map(|rest| position_of(&folder, rest)).transpose()?.flatten()
            }
        };
        match position {
            Some(position) => file.set_numbers(plain::POSITION, [position]),
            None => {
                file.set_numbers(plain::POSITION, [0]);
                file.set_numbers(plain::FLAGS, [(libc::O_PATH | libc::O_DIRECTORY) as u64]);
                lost.push(name);
            }
        }
        Ok(())
    })?;
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a folder whose file system lists names by the order of their creation, or its reverse.
    fn folder_with(names: impl Iterator<Item = u32>) -> (tempfile::TempDir, File) {
        let temp = tempfile::tempdir_in("/dev/shm").unwrap();
        for name in names {
            File::create(temp.path().join(name.to_string())).unwrap();
        }
        let folder = open_folder(temp.path()).unwrap();
        (temp, folder)
    }

    #[test]
    fn a_listing_continues_only_where_the_same_names_follow() {
        let (_temp, first) = folder_with(0..50);
        let mut positions = Vec::new();
        read_from(&first, 0, |_, next| {
            positions.push(next);
            true
        })
        .unwrap();
        let [middle, end] = [positions[20], positions[51]].map(|position| names_from(&first, position).unwrap());
        assert_eq!([middle.count, end.count], [31, 0]);

        // The deleted files shift the positions, and leave the order as it is.
        let (temp, same_order) = folder_with((100..110).chain(0..50));
        (100..110).for_each(|name| fs::remove_file(temp.path().join(name.to_string())).unwrap());
        let (_temp, other_order) = folder_with((0..50).rev());
        let rows = [(&same_order, &middle, true), (&other_order, &middle, false), (&other_order, &end, true)];
        for (folder, rest, continues) in rows {
            let found = position_of(folder, rest).unwrap().map(|position| names_from(folder, position).unwrap());
            assert_eq!(found.as_ref(), continues.then_some(rest));
        }
    }
}
