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

use super::about;
use super::config::{Config, Mount};
use crate::sys::device::{Device, LINKS};
use crate::sys::raw::{self, open_inside};
use crate::sys::{Linux, Sys, confine};

const NONE: Option<&str> = None;

/// Mounts everything, and makes it this process's root. Nothing else of the machine stays mounted.
pub fn enter(config: &Config) -> io::Result<()> {
    let rootfs = &config.root.path;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?;
    mount(Some(rootfs), rootfs, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    // As runc 1.1.15 has it: a checkpoint then refers to no mount of the machine's.
    mount(NONE, rootfs, NONE, MsFlags::MS_PRIVATE, NONE)?;
    let root = File::open(rootfs)?;
    config.mounts.iter().try_for_each(|one| attach(&root, one).map_err(about(&one.destination)))?;
    fchdir(&open_inside(&root, Path::new("/dev"))?)?;
    fill_dev(config.linux.spaces().contains(CloneFlags::CLONE_NEWUSER)).map_err(about(Path::new("/dev")))?;
    fchdir(&root)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    if config.root.readonly {
        confine::set_mount_read_only(&root)?;
    }
    for path in config.linux.readonly_paths.iter().filter(|path| path.exists()) {
        Linux.bind(path, path).and_then(|()| raw::make_read_only(path)).map_err(about(path))?;
    }
    config.linux.masked_paths.iter().try_for_each(|path| mask(path).map_err(about(path)))
}

fn attach(root: &File, one: &Mount) -> io::Result<()> {
    let (mut flags, mut data) = (MsFlags::empty(), Vec::new());
    for option in &one.options {
        match option.as_str() {
            "bind" => flags |= MsFlags::MS_BIND,
            "rbind" => flags |= MsFlags::MS_BIND | MsFlags::MS_REC,
            "private" => flags |= MsFlags::MS_PRIVATE,
            "rslave" => flags |= MsFlags::MS_SLAVE,
            "ro" => flags |= MsFlags::MS_RDONLY,
            "nosuid" => flags |= MsFlags::MS_NOSUID,
            "nodev" => flags |= MsFlags::MS_NODEV,
            "noexec" => flags |= MsFlags::MS_NOEXEC,
            "strictatime" if one.kind != "bind" => flags |= MsFlags::MS_STRICTATIME,
            other if one.kind != "bind" => data.push(other),
            other => return Err(io::Error::other(format!("a bind has no option {other}"))),
        }
    }
    if one.kind == "bind" {
        let tree = confine::copy_mount(&one.source, flags)?;
        return confine::attach_mount(&tree, &mount_point(root, &one.destination, tree.metadata()?.is_dir())?);
    }
    let at = mount_point(root, &one.destination, true)?;
    let (held, data) = (format!("/proc/self/fd/{}", at.as_raw_fd()), data.join(","));
    Ok(mount(Some(&one.source), held.as_str(), Some(one.kind.as_str()), flags, Some(data.as_str()))?)
}

/// Opens a path of the container, and makes it if it is missing. No link leads out of the container.
fn mount_point(root: &File, path: &Path, is_dir: bool) -> io::Result<File> {
    match (open_inside(root, path), path.parent().zip(path.file_name())) {
        (Err(error), Some((above, name))) if error.kind() == io::ErrorKind::NotFound => {
            let (above, mode) = (mount_point(root, above, true)?, Mode::from_bits_truncate(0o755));
            match is_dir {
                true => mkdirat(&above, name, mode)?,
                false => drop(openat(&above, name, OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC, mode)?),
            }
            open_inside(root, path)
        }
        (opened, _) => opened,
    }
}

/// Fills the working folder, which is the container's new `/dev`. In a user namespace no device file can be made.
fn fill_dev(is_bound: bool) -> io::Result<()> {
    for device in Device::usual() {
        let name = Path::new(device.path.file_name().unwrap_or_default());
        match is_bound {
            true => File::create_new(name).and_then(|_| Linux.bind(&device.path, name))?,
            false => Linux.make_device(name, &device)?,
        }
    }
    LINKS.into_iter().try_for_each(|(name, to)| std::os::unix::fs::symlink(to, name))
}

fn mask(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => Ok(mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::MS_RDONLY, NONE)?),
        Ok(_) => Linux.bind(Path::new("/dev/null"), path),
        Err(error) => crate::sys::gone_is_fine(Err(error)),
    }
}
