//! The system calls that turn a new process into a container, as far as they need unsafe code.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr;

use libc::{c_long, syscall};
use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};

use super::raw;

/// Owns the result of a call that makes a descriptor.
///
/// # Safety
/// Nothing else owns it.
unsafe fn owned(result: c_long) -> io::Result<File> {
    // SAFETY: the caller's promise.
    Ok(unsafe { File::from_raw_fd(Errno::result(result)? as i32) })
}

fn done(result: c_long) -> io::Result<()> {
    Ok(Errno::result(result).map(drop)?)
}

/// `fork` into new namespaces. Returns the child's pid, and `None` in the child.
///
/// # Errors
/// This process has several threads, or the kernel refuses.
pub fn fork_into(spaces: CloneFlags) -> io::Result<Option<i32>> {
    // It changes nothing, and fails if there is another thread.
    unshare(CloneFlags::CLONE_VM)?;
    let flags = c_long::from(spaces.difference(CloneFlags::CLONE_VM).bits() | libc::SIGCHLD);
    // SAFETY: the child has a copy of the memory, in which no other thread holds a lock.
    let pid = Errno::result(unsafe { syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) })?;
    Ok(Some(pid as i32).filter(|pid| *pid != 0))
}

/// Ends such a child, without the parent's destructors.
pub fn exit() -> ! {
    // SAFETY: it takes an integer.
    unsafe { libc::_exit(1) }
}

/// Gives this process a session and a keyring of its own, and default signals. Only its standard streams survive `exec`.
pub fn leave_parent() -> io::Result<()> {
    nix::unistd::setsid()?;
    raw::default_signals()?;
    // SAFETY: all arguments are integers or null.
    unsafe {
        match done(syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, ptr::null::<u8>())) {
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {}
            joined => joined?,
        }
        done(syscall(libc::SYS_close_range, 3u32, u32::MAX, libc::CLOSE_RANGE_CLOEXEC))
    }
}

/// Sets `RLIMIT_NPROC` of a child.
pub fn limit_processes(pid: i32, soft: u64, hard: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: the limit lives through the call.
    done(unsafe { libc::prlimit(pid, libc::RLIMIT_NPROC, &raw const limit, ptr::null_mut()) }.into())
}

/// Removes all capabilities but these from the bounding set.
pub fn bound_capabilities(kept: u32) -> io::Result<()> {
    for number in (0..u64::from(u64::BITS)).filter(|number| u64::from(kept) >> number & 1 == 0) {
        // SAFETY: all arguments are integers.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, number, 0u64, 0u64, 0u64) }) {
            // The kernel has no more.
            Err(Errno::EINVAL) => break,
            dropped => drop(dropped?),
        }
    }
    Ok(())
}

/// Lays down all capabilities but these. None is inheritable, and so none is ambient.
pub fn keep_capabilities(effective: u32, permitted: u32) -> io::Result<()> {
    raw::capabilities(libc::SYS_capset, &mut [[effective, permitted, 0], [0; 3]])
}

/// Adds a seccomp filter to this process.
pub fn filter_calls(filter: &[libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    // SAFETY: the kernel only reads the program, which has that length and lives through the call.
    done(unsafe { syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0u32, &raw const program) })
}

/// Has an eBPF program decide which devices a group of cgroup v2 may use. Groups below it may add theirs.
pub fn limit_devices(group: &Path, program: &[[u8; 8]]) -> io::Result<()> {
    const LOAD: u32 = 5;
    const ATTACH: u32 = 8;
    const DEVICE_PROGRAM: u32 = 15;
    const TO_DEVICES: u32 = 6;
    const ALLOW_MULTI: u32 = 2;
    #[repr(C)]
    struct Load(u32, u32, *const [u8; 8], *const libc::c_char);
    let group = File::open(group)?;
    let length = u32::try_from(program.len()).map_err(io::Error::other)?;
    let load = Load(DEVICE_PROGRAM, length, program.as_ptr(), c"Apache-2.0".as_ptr());
    // SAFETY: both requests are the beginnings of `bpf_attr` with these sizes, and all they point to lives through the calls. The first
    // gives a new descriptor.
    unsafe {
        let loaded = owned(syscall(libc::SYS_bpf, LOAD, &raw const load, size_of::<Load>()))?;
        let attach = [group.as_raw_fd() as u32, loaded.as_raw_fd() as u32, TO_DEVICES, ALLOW_MULTI];
        done(syscall(libc::SYS_bpf, ATTACH, attach.as_ptr(), size_of_val(&attach)))
    }
}

/// A bind of a path that is not attached anywhere yet. It takes the flags of `mount` for recursion, propagation and restrictions.
pub fn copy_mount(source: &Path, flags: MsFlags) -> io::Result<File> {
    let source = CString::new(source.as_os_str().as_bytes())?;
    let how = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursion(flags);
    // SAFETY: the path lives through the call; the descriptor is new.
    let tree = unsafe { owned(syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), how)) }?;
    change_mount(&tree, flags).map(|()| tree)
}

/// Makes one mount read-only, without those below it.
pub fn set_mount_read_only(mount: &File) -> io::Result<()> {
    change_mount(mount, MsFlags::MS_RDONLY)
}

fn recursion(flags: MsFlags) -> u32 {
    if flags.contains(MsFlags::MS_REC) { libc::AT_RECURSIVE as u32 } else { 0 }
}

fn change_mount(mount: &File, flags: MsFlags) -> io::Result<()> {
    // These four have the same values as attributes.
    let restrictions = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let (attr_set, propagation) =
        ((flags & restrictions).bits(), (flags & (MsFlags::MS_PRIVATE | MsFlags::MS_SLAVE)).bits());
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation, userns_fd: 0 };
    let (how, size) = (libc::AT_EMPTY_PATH as u32 | recursion(flags), size_of::<libc::mount_attr>());
    // SAFETY: the attributes have that size and live through the call.
    done(unsafe { syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), how, &raw const attributes, size) })
}

/// Attaches what [`copy_mount`] made.
pub fn attach_mount(tree: &File, at: &File) -> io::Result<()> {
    let (none, how) = (c"".as_ptr(), libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH);
    // SAFETY: the empty path is static.
    done(unsafe { syscall(libc::SYS_move_mount, tree.as_raw_fd(), none, at.as_raw_fd(), none, how) })
}
