//! Unpacks the tar of an image's layer into the form that overlayfs reads: a removed file (a *whiteout*) is the device
//! 0:0, and a folder that hides the lower layers' content is marked as *opaque* by an attribute.
//!
//! The tar is untrusted. Nothing is written outside the folder, because names with `..` and paths through symbolic
//! links are refused.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;

use nix::sys::stat::{Mode, SFlag, UtimensatFlags, futimens, makedev, mknod, utimensat};
use nix::sys::time::TimeSpec;
use tar::{Archive, Entry, EntryType};

use super::budget::{BadImage, Budget};
use super::{raw, set_xattr, tree};

/// In a tar, a file of this name marks its folder as opaque.
const OPAQUE_MARKER: &str = ".wh..wh..opq";
/// In a tar, a file named `.wh.NAME` is a whiteout of `NAME`.
const WHITEOUT_PREFIX: &str = ".wh.";
/// The attribute that makes a folder opaque in overlayfs.
pub const OPAQUE_ATTRIBUTE: &str = "trusted.overlay.opaque";

const LINK_TO_NOTHING: &str = "the hard link names no file of the image";

/// The size of the pieces in which a tar is read and its files are written.
const BUFFER_BYTES: usize = 128 << 10;

/// Unpacks a tar into an empty folder that nobody else can change, as the lowest layer. Reads the stream to its end.
pub fn unpack(layer: &mut dyn Read, into: &Path, budget: &Budget) -> io::Result<()> {
    unpack_with_loose_ends(layer, into, budget)?.tie(into, &[])
}

/// Unpacks like [`unpack`], but leaves what depends on lower layers to the caller.
pub fn unpack_with_loose_ends(layer: &mut dyn Read, into: &Path, budget: &Budget) -> io::Result<LooseEnds> {
    let mut archive = Archive::new(BufReader::with_capacity(BUFFER_BYTES, budget.reader(layer)));
    let mut writer = LayerWriter {
        root: into,
        budget,
        ends: LooseEnds::default(),
        folder_times: Vec::new(),
        last_parent: PathBuf::new(),
        buffer: vec![0; BUFFER_BYTES],
    };
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        writer.add(&mut entry, &name).map_err(|error| name_entry(error, &name))?;
    }
    for (folder, mtime) in writer.folder_times.iter().rev() {
        // A later entry may have replaced the folder or one of its parents, even by a link that leads out of the layer.
        if is_folder_below(into, folder)? {
            set_time(folder, *mtime)?;
        }
    }
    // The parser stops at the tar's end marker, but the layer's digest covers the padding after it too.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(writer.ends)
}

/// The parts of a layer that depend on the layers below it. Paths are relative to the layer.
#[derive(Debug, Default)]
pub struct LooseEnds {
    /// The folders that hold entries but have none of their own. They must not change the owner and mode that a lower
    /// layer gave them.
    unlisted_folders: BTreeSet<PathBuf>,
    /// The hard links that are not made yet, each with the file of a lower layer that it names.
    links: BTreeMap<PathBuf, PathBuf>,
}

impl LooseEnds {
    pub fn is_empty(&self) -> bool {
        self.unlisted_folders.is_empty() && self.links.is_empty()
    }

    /// Completes the unpacked `layer` from the layers below it, which are given topmost first.
    pub fn tie(&self, layer: &Path, lower: &[PathBuf]) -> io::Result<()> {
        for (link, original) in &self.links {
            link_to_lower(layer, link, original, lower).map_err(|error| name_entry(error, link))?;
        }
        for folder in &self.unlisted_folders {
            let path = layer.join(folder);
            if let Some((_, below)) = find_in_layers(lower, folder)?
                && below.is_dir()
                && is_folder_below(layer, &path)?
            {
                Attributes { uid: below.uid(), gid: below.gid(), mode: Some(below.mode()) }.set(&path)?;
                set_time(&path, u64::try_from(below.mtime()).unwrap_or(0))?;
            }
        }
        Ok(())
    }
}

fn link_to_lower(layer: &Path, link: &Path, original: &Path, lower: &[PathBuf]) -> io::Result<()> {
    let path = layer.join(link);
    // A later entry may have replaced the link's folder.
    let parent = link.parent().map_or_else(|| layer.to_owned(), |parent| layer.join(parent));
    if parent != layer && !is_folder_below(layer, &parent)? {
        return Ok(());
    }
    let Some((original, _)) = find_in_layers(lower, original)? else { return Err(refused(LINK_TO_NOTHING)) };
    let parent_time = fs::symlink_metadata(&parent)?.mtime();
    tree::remove(&path)?;
    fs::hard_link(original, &path)?;
    set_time(&parent, u64::try_from(parent_time).unwrap_or(0))
}

/// The state of a path in one layer.
enum Presence {
    Present(Metadata),
    /// The layer has nothing there, and hides what lower layers have.
    Hidden,
    Absent,
}

/// Looks a path up as overlayfs does. No link is followed.
fn look_up(layer: &Path, relative: &Path) -> io::Result<Presence> {
    let mut path = layer.to_owned();
    let mut last: Option<Metadata> = None;
    let mut is_below_opaque = false;
    for part in relative {
        if let Some(folder) = &last {
            if !folder.is_dir() {
                return Ok(Presence::Hidden);
            }
            is_below_opaque |= is_opaque(&path);
        }
        path.push(part);
        match fs::symlink_metadata(&path) {
            Ok(meta) => last = Some(meta),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) => return Ok(if is_below_opaque { Presence::Hidden } else { Presence::Absent }),
        }
    }
    Ok(match last {
        Some(meta) if !is_whiteout(&meta) => Presence::Present(meta),
        _ => Presence::Hidden,
    })
}

/// Returns the file that an overlay of `layers`, topmost first, shows at a path.
fn find_in_layers(layers: &[PathBuf], relative: &Path) -> io::Result<Option<(PathBuf, Metadata)>> {
    for layer in layers {
        match look_up(layer, relative)? {
            Presence::Present(meta) => return Ok(Some((layer.join(relative), meta))),
            Presence::Hidden => break,
            Presence::Absent => {}
        }
    }
    Ok(None)
}

/// Returns true if `path` is a folder that is reached from `root` through folders alone. No link is followed.
fn is_folder_below(root: &Path, path: &Path) -> io::Result<bool> {
    let relative = path.strip_prefix(root).map_err(io::Error::other)?;
    match raw::open_below(&File::open(root)?, relative, libc::O_DIRECTORY) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Puts the entry's name before an error's message. A [`BadImage`] and a fault of the disk do not concern one entry,
/// and stay as they are, so that the caller can recognise them.
fn name_entry(error: io::Error, name: &Path) -> io::Error {
    if is_disk_fault(&error) || error.get_ref().is_some_and(|inner| inner.is::<BadImage>()) {
        return error;
    }
    io::Error::new(error.kind(), format!("{}: {error}", name.display()))
}

/// Returns true if the disk is full or failing.
pub fn is_disk_fault(error: &io::Error) -> bool {
    is_disk_full(error) || error.raw_os_error() == Some(libc::EIO)
}

/// Returns true if the disk, a quota on it, or an image's share of it is full.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Checks an entry's name, and returns it as a path relative to the layer. That is empty for the layer itself.
pub fn relative_path(name: &Path) -> io::Result<PathBuf> {
    let mut relative = PathBuf::new();
    for part in name.components() {
        match part {
            Component::Normal(part) => relative.push(part),
            Component::CurDir | Component::RootDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(refused("a path with `..` points outside the layer"));
            }
        }
    }
    Ok(relative)
}

/// Writes the entries of one tar.
struct LayerWriter<'a> {
    root: &'a Path,
    budget: &'a Budget,
    ends: LooseEnds,
    /// The times of folders are set last, because adding their entries changes them.
    folder_times: Vec<(PathBuf, u64)>,
    /// The folder of the previous entry. It need not be checked again, because an entry cannot replace its own folder.
    last_parent: PathBuf,
    buffer: Vec<u8>,
}

impl LayerWriter<'_> {
    fn add(&mut self, entry: &mut Entry<'_, impl Read>, name: &Path) -> io::Result<()> {
        let relative = relative_path(name)?;
        let Some(parent) = relative.parent() else { return Ok(()) };
        if parent != self.last_parent {
            self.make_parents(parent)?;
            parent.clone_into(&mut self.last_parent);
        }
        self.budget.entry()?;
        let path = self.root.join(&relative);
        let file_name = relative.file_name().unwrap_or_default().to_string_lossy();
        if file_name == OPAQUE_MARKER {
            return mark_opaque(&self.root.join(parent));
        }
        if let Some(hidden) = file_name.strip_prefix(WHITEOUT_PREFIX) {
            if matches!(hidden, "" | "." | "..") {
                return Err(refused("the whiteout names no file"));
            }
            return make_whiteout(&path.with_file_name(hidden));
        }
        // A later entry of the same name replaces an earlier one.
        self.ends.unlisted_folders.remove(&relative);
        self.ends.links.remove(&relative);
        let kind = entry.header().entry_type();
        if !kind.is_dir() {
            tree::remove(&path)?;
        }
        let mtime = entry.header().mtime().unwrap_or(0);
        match kind {
            EntryType::Directory => {
                make_folder(&path)?;
                Attributes::of(entry)?.set(&path)?;
                self.folder_times.push((path, mtime));
                return Ok(());
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => return self.write_file(entry, &path),
            EntryType::Link => return self.link(&relative, &link_destination(entry)?),
            EntryType::Symlink => std::os::unix::fs::symlink(link_destination(entry)?, &path)?,
            EntryType::Fifo => nix::unistd::mkfifo(&path, Mode::from_bits_truncate(0o600))?,
            // Devices are skipped: the container has its own `/dev`, and could not open any other device.
            _ => return Ok(()),
        }
        Attributes::of(entry)?.set(&path)?;
        set_time(&path, mtime)
    }

    /// Makes sure that a path consists of folders alone.
    fn make_parents(&mut self, parent: &Path) -> io::Result<()> {
        let mut relative = PathBuf::new();
        for part in parent {
            relative.push(part);
            let folder = self.root.join(&relative);
            match fs::symlink_metadata(&folder) {
                Ok(meta) if meta.is_dir() => {}
                Ok(meta) if is_whiteout(&meta) => replace_whiteout_by_folder(&folder)?,
                Ok(_) => return Err(refused("the path leads through a link or a file")),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    self.budget.entry()?;
                    fs::create_dir(&folder)?;
                    self.ends.unlisted_folders.insert(relative.clone());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write_file(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let mut file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?;
        let is_sparse = entry.header().entry_type() == EntryType::GNUSparse;
        loop {
            let count = match entry.read(&mut self.buffer) {
                Ok(0) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read?,
            };
            if is_sparse {
                // The holes are written as zeros. They are not in the stream, so they have not been counted yet.
                self.budget.bytes(count as u64)?;
            }
            file.write_all(&self.buffer[..count])?;
        }
        Attributes::of(entry)?.set_on_open(&file)?;
        let time = to_time(entry.header().mtime().unwrap_or(0));
        Ok(futimens(&file, &time, &time)?)
    }

    /// Makes a hard link. One whose file is not in this layer becomes a loose end.
    fn link(&mut self, link: &Path, destination: &Path) -> io::Result<()> {
        let original = relative_path(destination)?;
        let in_lower_layer = match (self.ends.links.get(&original).cloned(), look_up(self.root, &original)?) {
            (Some(further), _) => further,
            (None, Presence::Present(_)) => return fs::hard_link(self.root.join(original), self.root.join(link)),
            (None, Presence::Hidden) => return Err(refused(LINK_TO_NOTHING)),
            (None, Presence::Absent) => original,
        };
        self.ends.links.insert(link.to_owned(), in_lower_layer);
        Ok(())
    }
}

fn is_whiteout(meta: &fs::Metadata) -> bool {
    meta.file_type().is_char_device() && meta.rdev() == 0
}

/// Replaces a whiteout by an opaque folder, which hides the same files of the lower layers.
fn replace_whiteout_by_folder(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    fs::create_dir(path)?;
    mark_opaque(path)
}

fn mark_opaque(folder: &Path) -> io::Result<()> {
    set_xattr(folder, OPAQUE_ATTRIBUTE, b"y")
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Hides what the lower layers have at `path`. An entry of this layer stays.
fn make_whiteout(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => mark_opaque(path),
        Ok(_) => Ok(()),
        Err(_) => Ok(mknod(path, SFlag::S_IFCHR, Mode::empty(), makedev(0, 0))?),
    }
}

/// Makes a folder. An existing folder is kept, and anything else is replaced.
fn make_folder(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => Ok(()),
        Ok(meta) if is_whiteout(&meta) => replace_whiteout_by_folder(path),
        _ => {
            tree::remove(path)?;
            fs::create_dir(path)
        }
    }
}

fn link_destination<'a>(entry: &'a Entry<'_, impl Read>) -> io::Result<Cow<'a, Path>> {
    entry.link_name()?.ok_or_else(|| refused("the link has no destination"))
}

/// The owner and the mode of an entry.
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    /// `None` for a symbolic link, whose mode would be set on its destination.
    pub mode: Option<u32>,
}

impl Attributes {
    fn of(entry: &Entry<'_, impl Read>) -> io::Result<Self> {
        let header = entry.header();
        let mode = if header.entry_type().is_symlink() { None } else { Some(header.mode()?) };
        Ok(Self { uid: to_id(header.uid()?), gid: to_id(header.gid()?), mode })
    }

    /// Sets the owner first, because changing it clears the set-id bits.
    pub fn set(&self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.uid), Some(self.gid))?;
        self.permissions().map_or(Ok(()), |permissions| fs::set_permissions(path, permissions))
    }

    fn set_on_open(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.uid), Some(self.gid))?;
        self.permissions().map_or(Ok(()), |permissions| file.set_permissions(permissions))
    }

    fn permissions(&self) -> Option<fs::Permissions> {
        self.mode.map(|mode| fs::Permissions::from_mode(mode & 0o7777))
    }
}

/// Converts a uid or gid from a tar. One that does not fit becomes the highest valid id.
///
/// `u32::MAX` itself would tell `lchown` to leave the owner as it is.
fn to_id(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX - 1)
}

fn to_time(mtime_s: u64) -> TimeSpec {
    TimeSpec::new(i64::try_from(mtime_s).unwrap_or(0), 0)
}

/// Sets a file's times. A link at the end of the path is not followed.
pub fn set_time(path: &Path, mtime_s: u64) -> io::Result<()> {
    let time = to_time(mtime_s);
    Ok(utimensat(nix::fcntl::AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}

/// Applies an unpacked layer to a folder, for hosts without overlayfs. The files that the layer hides are removed, and
/// its own files replace those in the folder.
pub fn copy_layer(layer: &Path, onto: &Path) -> io::Result<()> {
    for entry in fs::read_dir(layer)? {
        let entry = entry?;
        let from = entry.path();
        let to = onto.join(entry.file_name());
        let meta = fs::symlink_metadata(&from)?;
        let kind = meta.file_type();
        if is_whiteout(&meta) {
            tree::remove(&to)?;
            continue;
        }
        let merges =
            kind.is_dir() && fs::symlink_metadata(&to).is_ok_and(|existing| existing.is_dir()) && !is_opaque(&from);
        if !merges {
            tree::remove(&to)?;
        }
        if kind.is_dir() {
            if !merges {
                fs::create_dir(&to)?;
            }
            copy_layer(&from, &to)?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(&from)?, &to)?;
        } else if kind.is_fifo() {
            nix::unistd::mkfifo(&to, Mode::from_bits_truncate(0o600))?;
        } else {
            fs::copy(&from, &to)?;
        }
        lchown(&to, Some(meta.uid()), Some(meta.gid()))?;
        if !kind.is_symlink() {
            fs::set_permissions(&to, fs::Permissions::from_mode(meta.mode() & 0o7777))?;
        }
    }
    Ok(())
}

fn is_opaque(folder: &Path) -> bool {
    crate::has_xattr(folder, OPAQUE_ATTRIBUTE)
}

/// Takes a shared lock on a layer's use file, and sets its time to now. The layer counts as in use until the returned
/// file is closed.
pub fn hold(path: &Path) -> io::Result<File> {
    loop {
        let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        file.lock_shared()?;
        // A collector may have removed the layer and this file meanwhile.
        if is_at(&file, path) {
            file.set_modified(SystemTime::now())?;
            return Ok(file);
        }
    }
}

/// Returns true if `path` still leads to the open `file`.
pub fn is_at(file: &File, path: &Path) -> bool {
    let Ok(at_path) = fs::metadata(path) else { return false };
    file.metadata().is_ok_and(|open| open.dev() == at_path.dev() && open.ino() == at_path.ino())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_of_the_disk_is_not_blamed_on_an_entry() {
        for (number, is_fault) in [(libc::ENOSPC, true), (libc::EDQUOT, true), (libc::EIO, true), (libc::ELOOP, false)]
        {
            let error = name_entry(io::Error::from_raw_os_error(number), Path::new("bin/sh"));
            assert_eq!(is_disk_fault(&error), is_fault, "{error}");
            assert_eq!(error.to_string().starts_with("bin/sh: "), !is_fault, "{error}");
        }
    }
}
