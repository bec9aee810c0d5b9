//! A container's file systems. Its first process mounts them, in its own namespaces, and then enters them.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::fcntl::{OFlag, openat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::CloneFlags;
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{fchdir, pivot_root};

use super::config::{Config, Mount};
use super::with_path;
use crate::sys::device::{Device, LINKS};
use crate::sys::raw::{self, open_inside};
use crate::sys::{Linux, Sys, confine};

const NONE: Option<&str> = None;

/// The kind of file that is created where a mount point is missing.
#[derive(Clone, Copy)]
enum MountPointKind {
    Folder,
    File,
}

/// Mounts the container's file systems and makes them this process's root. No other mount of the machine stays visible.
pub(super) fn enter(config: &Config) -> io::Result<()> {
    let rootfs = &config.root.path;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    // `pivot_root` needs the new root to be a mount point.
    mount(Some(rootfs), rootfs, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    // The root is private, as with runc 1.1.15, so that a checkpoint refers to no mount of the machine.
    mount(NONE, rootfs, NONE, MsFlags::MS_PRIVATE, NONE)?;
    let root = File::open(rootfs)?;
    for entry in &config.mounts {
        attach(&root, entry).map_err(with_path(&entry.destination))?;
    }
    fchdir(&open_inside(&root, Path::new("/dev"))?)?;
    fill_dev(config).map_err(with_path(Path::new("/dev")))?;

    fchdir(&root)?;
    // This stacks the old root on the new one, from where it is detached. So no folder is needed to hold it.
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;

    if config.root.readonly {
        confine::set_mount_read_only(&root)?;
    }
    for path in &config.linux.readonly_paths {
        if path.exists() {
            Linux.bind(path, path).and_then(|()| raw::make_read_only(path)).map_err(with_path(path))?;
        }
    }
    for path in &config.linux.masked_paths {
        mask(path).map_err(with_path(path))?;
    }
    Ok(())
}

/// Mounts one entry of the configuration below `root`.
fn attach(root: &File, entry: &Mount) -> io::Result<()> {
    let is_bind = entry.kind == "bind";
    let mut flags = MsFlags::empty();
    let mut data = Vec::new();
    for option in &entry.options {
        match option.as_str() {
            "bind" => flags |= MsFlags::MS_BIND,
            "rbind" => flags |= MsFlags::MS_BIND | MsFlags::MS_REC,
            "private" => flags |= MsFlags::MS_PRIVATE,
            "rslave" => flags |= MsFlags::MS_SLAVE,
            "ro" => flags |= MsFlags::MS_RDONLY,
            "nosuid" => flags |= MsFlags::MS_NOSUID,
            "nodev" => flags |= MsFlags::MS_NODEV,
            "noexec" => flags |= MsFlags::MS_NOEXEC,
            "strictatime" if !is_bind => flags |= MsFlags::MS_STRICTATIME,
            other if !is_bind => data.push(other),
            other => return Err(io::Error::other(format!("a bind mount has no option {other}"))),
        }
    }
    if is_bind {
        let tree = confine::copy_mount(&entry.source, flags)?;
        let kind = if tree.metadata()?.is_dir() { MountPointKind::Folder } else { MountPointKind::File };
        return confine::attach_mount(&tree, &open_mount_point(root, &entry.destination, kind)?);
    }
    let mount_point = open_mount_point(root, &entry.destination, MountPointKind::Folder)?;
    // The mount goes through the descriptor, so that the path is not resolved again outside the container's root.
    let target = format!("/proc/self/fd/{}", mount_point.as_raw_fd());
    let data = data.join(",");
    Ok(mount(Some(&entry.source), target.as_str(), Some(entry.kind.as_str()), flags, Some(data.as_str()))?)
}

/// Opens a path of the container, and creates it if it is missing. Links cannot lead out of the container.
fn open_mount_point(root: &File, path: &Path, kind: MountPointKind) -> io::Result<File> {
    let missing = match open_inside(root, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => error,
        opened => return opened,
    };
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Err(missing) };
    let parent = open_mount_point(root, parent, MountPointKind::Folder)?;
    let mode = Mode::from_bits_truncate(0o755);
    match kind {
        MountPointKind::Folder => mkdirat(&parent, name, mode)?,
        MountPointKind::File => drop(openat(&parent, name, OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC, mode)?),
    }
    open_inside(root, path)
}

/// Creates the usual devices and links in the working folder, which is the container's new `/dev`.
fn fill_dev(config: &Config) -> io::Result<()> {
    // A process in a user namespace cannot create device files, so it binds those of the machine.
    let has_user_namespace = config.linux.spaces().contains(CloneFlags::CLONE_NEWUSER);
    for device in Device::usual() {
        let name = Path::new(device.path.file_name().unwrap_or_default());
        if has_user_namespace {
            File::create_new(name)?;
            Linux.bind(&device.path, name)?;
        } else {
            Linux.make_device(name, &device)?;
        }
    }
    for (name, target) in LINKS {
        std::os::unix::fs::symlink(target, name)?;
    }
    Ok(())
}

/// Covers a folder with an empty one, and a file with `/dev/null`. A missing path needs no cover.
fn mask(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => Ok(mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::MS_RDONLY, NONE)?),
        Ok(_) => Linux.bind(Path::new("/dev/null"), path),
        Err(error) => crate::sys::ignore_not_found(Err(error)),
    }
}
