//! The calls of the kernel's newer mount interface, which `nix` lacks.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::ptr;

use nix::sched::{CloneFlags, setns, unshare};

use super::{c_path, check};

/// Sets the machine-wide options of cgroup v2. `mount` is one of its mount points. Without one, the options apply to
/// future mounts.
pub(crate) fn configure_cgroup2(mount: Option<&Path>, options: &[String]) -> io::Result<()> {
    const CLOSE_ON_EXEC: libc::c_int = 1;
    const FSCONFIG_SET_FLAG: libc::c_int = 0;
    const FSCONFIG_CMD_CREATE: libc::c_int = 6;
    const FSCONFIG_CMD_RECONFIGURE: libc::c_int = 7;
    let path_or_type = c_path(mount.unwrap_or(Path::new("cgroup2")))?;
    // SAFETY: the string lives through the call; the result is a new descriptor.
    let context = unsafe {
        let fd = match mount {
            Some(_) => libc::syscall(libc::SYS_fspick, libc::AT_FDCWD, path_or_type.as_ptr(), CLOSE_ON_EXEC),
            None => libc::syscall(libc::SYS_fsopen, path_or_type.as_ptr(), CLOSE_ON_EXEC),
        };
        OwnedFd::from_raw_fd(check(fd as libc::c_int)?)
    };
    for option in options {
        fsconfig(&context, FSCONFIG_SET_FLAG, Some(&CString::new(option.as_str())?))?;
    }
    fsconfig(&context, if mount.is_some() { FSCONFIG_CMD_RECONFIGURE } else { FSCONFIG_CMD_CREATE }, None)
}

/// Calls `fsconfig` with a command that takes no value.
fn fsconfig(context: &OwnedFd, command: libc::c_int, key: Option<&CStr>) -> io::Result<()> {
    let key = key.map_or(ptr::null(), CStr::as_ptr);
    let no_value = ptr::null::<libc::c_char>();
    // SAFETY: the key is null or a string that lives through the call.
    let result = unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, key, no_value, 0) };
    check(result as libc::c_int).map(drop)
}

/// The kernel's `struct mount_attr`.
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Returns a bind mount of `source` that is attached nowhere yet.
pub(crate) fn clone_mount(source: &Path) -> io::Result<OwnedFd> {
    const OPEN_TREE_CLONE: libc::c_uint = 1;
    let source = c_path(source)?;
    let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC as u32;
    // SAFETY: the string lives through the call; the result is a new descriptor.
    unsafe {
        let tree = libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), flags);
        Ok(OwnedFd::from_raw_fd(check(tree as libc::c_int)?))
    }
}

/// Attaches a result of [`clone_mount`], which may come from another mount namespace.
pub fn attach_mount(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    const MOVE_MOUNT_F_EMPTY_PATH: libc::c_uint = 4;
    let target = c_path(target)?;
    let fd = tree.as_raw_fd();
    // SAFETY: both strings live through the call.
    let moved = unsafe {
        libc::syscall(libc::SYS_move_mount, fd, c"".as_ptr(), libc::AT_FDCWD, target.as_ptr(), MOVE_MOUNT_F_EMPTY_PATH)
    };
    check(moved as libc::c_int).map(drop)
}

/// Mounts `folder` of the mount namespace `mounts` on the same path in this thread's.
pub fn mount_from(mounts: &File, folder: &Path) -> io::Result<()> {
    let clone_there = || -> io::Result<OwnedFd> {
        unshare(CloneFlags::CLONE_FS)?;
        setns(mounts, CloneFlags::CLONE_NEWNS)?;
        clone_mount(folder)
    };
    let tree = std::thread::scope(|scope| -> io::Result<OwnedFd> {
        let thread = std::thread::Builder::new().spawn_scoped(scope, clone_there)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    attach_mount(&tree, folder)?;
    // A later mount on this one must not propagate to the machine.
    make_private(folder)
}

/// Binds `source` to `target`, with the owners of its files mapped by the user namespace.
pub(crate) fn mount_mapped(source: &Path, target: &Path, user_namespace: &OwnedFd) -> io::Result<()> {
    const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;
    let attributes = MountAttributes {
        set: MOUNT_ATTR_IDMAP,
        clear: 0,
        propagation: 0,
        user_namespace: user_namespace.as_raw_fd() as u64,
    };
    let no_path = c"".as_ptr();
    let size = size_of::<MountAttributes>();
    let tree = clone_mount(source)?;
    let fd = tree.as_raw_fd();
    // SAFETY: the string and the attributes live through the call.
    let set = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, no_path, libc::AT_EMPTY_PATH, &raw const attributes, size)
    };
    check(set as libc::c_int)?;
    attach_mount(&tree, target)
}

/// Makes a mount private, so that no mount propagates to it.
pub fn make_private(at: &Path) -> io::Result<()> {
    const UNUSED: Option<&str> = None;
    Ok(nix::mount::mount(UNUSED, at, UNUSED, nix::mount::MsFlags::MS_PRIVATE, UNUSED)?)
}

/// Makes a mount and all mounts below it read-only.
pub fn make_read_only(at: &Path) -> io::Result<()> {
    let path = c_path(at)?;
    // SAFETY: an all-zero mount_attr is valid; the pointers are those of live values, the size is that of the second.
    unsafe {
        let mut attributes: libc::mount_attr = std::mem::zeroed();
        attributes.attr_set = libc::MOUNT_ATTR_RDONLY;
        let size = std::mem::size_of::<libc::mount_attr>();
        let flags = libc::AT_RECURSIVE;
        let done =
            libc::syscall(libc::SYS_mount_setattr, libc::AT_FDCWD, path.as_ptr(), flags, &raw const attributes, size);
        check(done as libc::c_int).map(drop)
    }
}
