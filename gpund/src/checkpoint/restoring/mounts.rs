//! Lets a job move between nodes that have different folders and mounts.
//!
//! CRIU restores the mounts of the dump, and fails if one is missing or has other flags. Before a restore, its table is
//! therefore rewritten to the binds that this node has prepared. CRIU opens files by their paths, and takes from their
//! mounts' ids only the namespace. A job with an image has the same binds everywhere, so only their flags change.
//!
//! The runtime does not know what an automounter has mounted in the job. A dump declares those mounts to CRIU. A
//! restore hands CRIU the automounter's folder and each mount in it one by one, because CRIU binds nothing recursively.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_host::mountinfo;
use nix::mount::MsFlags;
use nix::sys::statvfs::{FsFlags, statvfs};

use super::foreign::{MOUNT_POINT, files_with_prefix};
use crate::checkpoint::files::view::{ContainerView, Mount, is_of_kernel};
use crate::checkpoint::files::watches::{HANDLE, INOTIFY, WATCH};
use crate::checkpoint::images::{Image, Message, file, plain};
use crate::container::hostroot::mount_points;
use crate::container::pin::user_sources_folder;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Linux, Sys};

/// Further fields of a record of `mountpoints-N.img`.
mod entry {
    pub(crate) const FILE_SYSTEM: u64 = 1;
    pub(crate) const ID: u64 = 2;
    pub(crate) const DEVICE: u64 = 3;
    pub(crate) const PARENT: u64 = 4;
    pub(crate) const FLAGS: u64 = 5;
    pub(crate) const ROOT: u64 = 6;
    pub(crate) const SOURCE: u64 = 8;
    pub(crate) const OPTIONS: u64 = 9;
    pub(crate) const PEER_GROUP: u64 = 10;
    pub(crate) const MASTER: u64 = 11;
    pub(crate) const IS_DELETED: u64 = 16;
    pub(crate) const SUPERBLOCK_FLAGS: u64 = 17;
    /// The name under which the restore supplies a mount from outside the container.
    pub(crate) const KEY: u64 = 18;
}

/// The field of [`file::UNIX`] with the id of the socket's mount.
const SOCKET_MOUNT: u64 = 17;
/// The field of [`HANDLE`] with the id of the watched file's mount.
const HANDLE_MOUNT: u64 = 5;

/// A major number that no driver has. CRIU takes mounts with the same device for views of one file system.
const UNUSED_DEVICES: u64 = 0xfff0_0000;

/// A mount that the restored job must have.
#[derive(Debug)]
pub(super) struct WantedMount {
    point: PathBuf,
    key: PathBuf,
    flags: MsFlags,
    /// The mount receives what the node mounts below it later.
    is_slave: bool,
}

/// Returns the options that tell CRIU of the automounted folders of a frozen job, whose process 1 is `init_pid`.
pub(crate) fn dump_options(spec: &LaunchSpec, view: &ContainerView, init_pid: i32) -> io::Result<String> {
    if !spec.has_node_folders() || !view.node_binds().any(Mount::is_recursive) {
        return Ok(String::new());
    }
    let table = fs::read(format!("/proc/{init_pid}/mountinfo"))?;
    let mut options = String::new();
    for point in mount_points(&String::from_utf8_lossy(&table)) {
        let is_automounted = view.node_binds().any(|bind| bind.is_recursive() && point.starts_with(&bind.destination));
        if is_automounted && !view.has_mount(&point) {
            options.push_str(&external_option(&point, Path::new("automounted"))?);
        }
    }
    Ok(options)
}

/// Returns a line of CRIU's configuration file, in which a value can have no blank. A user may have chosen the names.
pub(super) fn external_option(key: &Path, value: &Path) -> io::Result<String> {
    let option = format!("mnt[{}]:{}", key.display(), value.display());
    if option.contains(|c: char| c.is_control() || c == ' ' || "\"\\#".contains(c)) {
        return Err(io::Error::other(format!("CRIU cannot be told of the mount {option:?}")));
    }
    Ok(format!("external {option}\n"))
}

/// Rewrites the table of mounts in `images`, and the references to it in `files`. Returns options for CRIU.
pub(crate) fn adapt(images: &Path, files: &mut Image, spec: &LaunchSpec, view: &ContainerView) -> io::Result<String> {
    let mut options = String::new();
    adopt_flags(images, view)?;
    if !spec.has_node_folders() {
        return Ok(options);
    }
    let mut wanted = Vec::new();
    for bind in view.node_binds() {
        if bind.is_recursive() {
            trigger_automounter(bind, files, view);
            options.push_str(&split_automounter(bind, spec, &mut wanted)?);
        } else {
            add(&mut wanted, WantedMount::new(&bind.destination, &bind.destination, &bind.source));
        }
    }
    for path in files_with_prefix(images, "mountpoints-")? {
        let mut table = Image::read(&path)?;
        let root = id_above(&table, Path::new("/"))?;
        let removed = rewrite_table(&mut table.records, root, &wanted);
        redirect_files(files, &removed, root)?;
        table.write(&path)?;
    }
    Ok(options)
}

/// Gives the root and the binds the flags of this node's disks, such as `noatime`.
fn adopt_flags(images: &Path, view: &ContainerView) -> io::Result<()> {
    let of_disk = ((mount_flags(FsFlags::all()) | MsFlags::MS_STRICTATIME) - MsFlags::MS_RDONLY).bits();
    for path in files_with_prefix(images, "mountpoints-")? {
        let mut table = Image::read(&path)?;
        for record in &mut table.records {
            if let Some(Ok(disk)) = view.source_of(point_of(record)).map(statvfs) {
                let others = record.number(entry::FLAGS).unwrap_or(0) & !of_disk;
                record.set_numbers(entry::FLAGS, [others | (mount_flags(disk.flags()).bits() & of_disk)]);
            }
        }
        table.write(&path)?;
    }
    Ok(())
}

impl WantedMount {
    pub(super) fn new(point: &Path, key: &Path, source: &Path) -> Self {
        // A user namespace may not change the flags with which a mount comes from the node.
        let flags = statvfs(source).map_or(MsFlags::MS_RELATIME, |found| mount_flags(found.flags()));
        Self { point: point.to_owned(), key: key.to_owned(), flags, is_slave: false }
    }

    pub(super) fn with_flag(self, flag: MsFlags) -> Self {
        Self { flags: self.flags | flag, ..self }
    }

    /// Makes `record` describe this mount. `group` is an unused peer group.
    fn fill(&self, record: &mut Message, parent: u64, group: u64) {
        let sharing = if self.is_slave { MsFlags::MS_SLAVE } else { MsFlags::MS_PRIVATE };
        record.set_numbers(entry::PARENT, [parent]);
        record.set_numbers(entry::FLAGS, [(self.flags | sharing).bits()]);
        record.set_numbers(entry::PEER_GROUP, [0]);
        record.set_numbers(entry::MASTER, [if self.is_slave { group } else { 0 }]);
        record.remove(entry::IS_DELETED);
        record.set_bytes(entry::KEY, self.key.as_os_str().as_bytes());
    }
}

/// Appends a mount, and removes those that it covers.
fn add(wanted: &mut Vec<WantedMount>, mount: WantedMount) {
    wanted.retain(|earlier| !earlier.point.starts_with(&mount.point));
    wanted.push(mount);
}

fn mount_flags(found: FsFlags) -> MsFlags {
    let pairs = [
        (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ];
    let mut flags = MsFlags::empty();
    for (reported, flag) in pairs {
        flags.set(flag, found.contains(reported));
    }
    flags.set(MsFlags::MS_STRICTATIME, !found.intersects(FsFlags::ST_NOATIME | FsFlags::ST_RELATIME));
    flags
}

/// Has the automounter mount the folders in which the job holds files.
fn trigger_automounter(bind: &Mount, files: &Image, view: &ContainerView) {
    for held in files.parts(file::PLAIN) {
        if let Ok(below) = Path::new(OsStr::from_bytes(held.bytes(plain::NAME))).strip_prefix(&bind.destination) {
            // CRIU reports a file that is missing.
            #[expect(clippy::let_underscore_must_use, reason = "the access itself triggers the mount")]
            let _ = view.as_user(|| fs::metadata(bind.source.join(below).join(".")));
        }
    }
}

/// Stages an automounter's folder and each mount in it without the mounts below, and adds them to `wanted`. Returns
/// the options that supply them to CRIU.
fn split_automounter(bind: &Mount, spec: &LaunchSpec, wanted: &mut Vec<WantedMount>) -> io::Result<String> {
    let table = Linux.read(Path::new(mountinfo::PATH))?;
    let points: BTreeSet<PathBuf> = mount_points(&String::from_utf8_lossy(&table)).into_iter().collect();
    let source = bind.source.canonicalize()?;
    let mut options = String::new();
    for point in &points {
        let Ok(below) = point.strip_prefix(&source) else { continue };
        let is_automounter = below.as_os_str().is_empty();
        let staged = nix::unistd::mkdtemp(&user_sources_folder(spec).join("automounted.XXXXXX"))?;
        match Linux.bind(point, &staged) {
            Ok(()) => {}
            Err(error) if is_automounter => return Err(error),
            // The mount has just expired, or is closed to root.
            Err(_) => continue,
        }
        let key = Path::new(staged.file_name().unwrap_or_default());
        options.push_str(&external_option(key, &staged)?);
        let target: PathBuf = bind.destination.iter().chain(below).collect();
        add(wanted, WantedMount { is_slave: is_automounter, ..WantedMount::new(&target, key, &staged) });
    }
    Ok(options)
}

fn point_of(record: &Message) -> &Path {
    Path::new(OsStr::from_bytes(record.bytes(MOUNT_POINT)))
}

/// Returns the id of the mount in which a path lies.
fn id_above(table: &Image, path: &Path) -> io::Result<u64> {
    let record = path.ancestors().find_map(|folder| table.records.iter().find(|record| point_of(record) == folder));
    record
        .and_then(|record| record.number(entry::ID))
        .ok_or_else(|| io::Error::other("its checkpoint has no root mount"))
}

/// Returns the highest id or peer group that is in use.
fn highest_number(records: &[Message]) -> u64 {
    let fields = [entry::ID, entry::PARENT, entry::PEER_GROUP, entry::MASTER];
    records.iter().flat_map(|record| fields.map(|field| record.number(field).unwrap_or(0))).max().unwrap_or(0)
}

/// Removes the mounts at `points` from a table, and the references to them from `files`.
pub(super) fn remove_mounts(table: &mut Image, files: &mut Image, points: &[&str]) -> io::Result<()> {
    let removed =
        table.records.extract_if(.., |record| points.iter().any(|point| point_of(record) == Path::new(point)));
    let removed: BTreeSet<u64> = removed.filter_map(|record| record.number(entry::ID)).collect();
    redirect_files(files, &removed, id_above(table, Path::new("/"))?)
}

pub(super) fn append_mount(table: &mut Image, mount: &WantedMount) -> io::Result<()> {
    let id = highest_number(&table.records).saturating_add(1);
    let mut record = new_record(&mount.point, id);
    mount.fill(&mut record, id_above(table, &mount.point)?, id);
    table.records.push(record);
    Ok(())
}

/// Replaces the mounts of the node's folders by `wanted`, in which each comes before those below it. A mount keeps its
/// id if its point stays. Returns the ids that no longer exist.
fn rewrite_table(records: &mut Vec<Message>, root: u64, wanted: &[WantedMount]) -> BTreeSet<u64> {
    let mut unused = highest_number(records);
    let mut removed = BTreeSet::new();
    let mut earlier = BTreeMap::new();
    for mut record in std::mem::take(records) {
        let point = point_of(&record).to_owned();
        if point == Path::new("/") || is_of_kernel(&point) {
            make_private(&mut record);
            records.push(record);
        } else {
            removed.extend(record.number(entry::ID));
            earlier.insert(point, record);
        }
    }
    let mut ids: BTreeMap<&Path, u64> = BTreeMap::new();
    for mount in wanted {
        unused += 1;
        let mut record = earlier.remove(&mount.point).unwrap_or_else(|| new_record(&mount.point, unused));
        let id = record.number(entry::ID).unwrap_or(unused);
        let parent = mount.point.ancestors().find_map(|folder| ids.get(folder).copied()).unwrap_or(root);
        mount.fill(&mut record, parent, unused);
        records.push(record);
        ids.insert(&mount.point, id);
        removed.remove(&id);
    }
    removed
}

/// Takes a slave's master away. CRIU would look for it among the binds of the same file system, which are private.
fn make_private(record: &mut Message) {
    if record.number(entry::MASTER).unwrap_or(0) == 0 {
        return;
    }
    let flags = record.number(entry::FLAGS).unwrap_or(0) & !MsFlags::MS_SLAVE.bits();
    record.set_numbers(entry::FLAGS, [flags | MsFlags::MS_PRIVATE.bits()]);
    record.set_numbers(entry::MASTER, [0]);
}

fn new_record(point: &Path, id: u64) -> Message {
    let mut record = Message::default();
    // CRIU needs no type for a mount from outside.
    record.set_numbers(entry::FILE_SYSTEM, [0]);
    record.set_numbers(entry::ID, [id]);
    record.set_numbers(entry::DEVICE, [UNUSED_DEVICES | id]);
    record.set_bytes(entry::ROOT, "/");
    record.set_bytes(MOUNT_POINT, point.as_os_str().as_bytes());
    record.set_bytes(entry::SOURCE, "none");
    record.set_bytes(entry::OPTIONS, "");
    // Without this field, CRIU takes the record for an old one and forgets that the mount is read-only.
    record.set_numbers(entry::SUPERBLOCK_FLAGS, [0]);
    record
}

/// Points the files, sockets and watches on removed mounts to the root mount.
fn redirect_files(files: &mut Image, removed: &BTreeSet<u64>, root: u64) -> io::Result<()> {
    for (kind, field) in [(file::PLAIN, plain::MOUNT), (file::UNIX, SOCKET_MOUNT)] {
        files.edit(kind, |part| {
            // These fields are signed, so protobuf stores an id doubled.
            if part.number(field).is_some_and(|doubled| doubled.is_multiple_of(2) && removed.contains(&(doubled / 2))) {
                part.set_numbers(field, [root * 2]);
            }
            Ok(())
        })?;
    }
    files.edit(INOTIFY, |inotify| {
        let watches: Vec<Message> = inotify.parts(WATCH).collect();
        inotify.remove(WATCH);
        for mut watch in watches {
            if let Some(mut handle) = watch.part(HANDLE)
                && handle.number(HANDLE_MOUNT).is_some_and(|id| removed.contains(&id))
            {
                handle.set_numbers(HANDLE_MOUNT, [root]);
                watch.set_bytes(HANDLE, handle.encode());
            }
            inotify.add_bytes(WATCH, watch.encode());
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(point: &str, is_slave: bool) -> WantedMount {
        WantedMount { point: point.into(), key: point.into(), flags: MsFlags::MS_NODEV, is_slave }
    }

    #[test]
    fn the_table_gets_the_mounts_of_this_node() {
        let dumped = [("/", 10), ("/dev/shm", 11), ("/srv", 12), ("/srv/old", 13), ("/srv/a/b", 14)];
        let mut records: Vec<Message> = dumped.iter().map(|(point, id)| new_record(Path::new(point), *id)).collect();
        records[0].set_numbers(entry::MASTER, [3]);
        let mut mounts = Vec::new();
        for point in ["/srv/covered", "/srv", "/srv/a", "/srv/a/b"] {
            add(&mut mounts, wanted(point, false));
        }
        add(&mut mounts, wanted("/cvmfs", true));

        assert_eq!(rewrite_table(&mut records, 10, &mounts), BTreeSet::from([13]));
        let mut table = Vec::new();
        for record in &records {
            let numbers = [entry::ID, entry::PARENT, entry::MASTER].map(|field| record.number(field).unwrap_or(0));
            table.push((point_of(record).to_str().unwrap(), numbers));
        }
        let expected = [
            ("/", [10, 0, 0]),
            ("/dev/shm", [11, 0, 0]),
            ("/srv", [12, 10, 0]),
            ("/srv/a", [16, 12, 0]),
            ("/srv/a/b", [14, 16, 0]),
            ("/cvmfs", [18, 10, 18]),
        ];
        assert_eq!(table, expected);
        assert_eq!(records[2].number(entry::FLAGS), Some((MsFlags::MS_NODEV | MsFlags::MS_PRIVATE).bits()));
    }

    #[test]
    fn files_on_a_removed_mount_get_the_root_mount() {
        let mut files = Image::default();
        for id in [12, 13] {
            let mut part = Message::default();
            part.set_numbers(plain::MOUNT, [id * 2]);
            let mut record = Message::default();
            record.set_bytes(file::PLAIN, part.encode());
            files.records.push(record);
        }
        redirect_files(&mut files, &BTreeSet::from([13]), 10).unwrap();
        let doubled: Vec<_> = files.parts(file::PLAIN).filter_map(|part| part.number(plain::MOUNT)).collect();
        assert_eq!(doubled, [24, 20]);
    }

    #[test]
    fn a_name_cannot_add_an_option() {
        let option = |name: &str| external_option(Path::new(name), Path::new("key")).ok();
        assert_eq!(option("/net/a").as_deref(), Some("external mnt[/net/a]:key\n"));
        for name in ["/net/a\nb", "/net/a b", "/net/a\"", "/net/a\\"] {
            assert_eq!(option(name), None, "{name}");
        }
    }
}
