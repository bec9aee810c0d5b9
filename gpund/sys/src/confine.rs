//! Safe wrappers for the system calls that turn a new process into a container.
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

use super::ebpf::{Hook, Instruction};
use super::raw;

/// Takes ownership of the descriptor that a system call returned.
///
/// # Safety
/// Nothing else may own the descriptor.
unsafe fn owned(result: c_long) -> io::Result<File> {
    // SAFETY: the caller guarantees that the descriptor has no other owner.
    Ok(unsafe { File::from_raw_fd(Errno::result(result)? as i32) })
}

fn check(result: c_long) -> io::Result<()> {
    Ok(Errno::result(result).map(drop)?)
}

/// Forks into new namespaces. Returns the child's pid in the parent, and `None` in the child.
///
/// Fails if this process has more than one thread.
pub fn fork_into(spaces: CloneFlags) -> io::Result<Option<i32>> {
    // This call changes nothing, but fails if there is another thread.
    unshare(CloneFlags::CLONE_VM)?;
    let flags = c_long::from(spaces.difference(CloneFlags::CLONE_VM).bits() | libc::SIGCHLD);
    // SAFETY: the child has a copy of the memory, in which no other thread holds a lock.
    let pid = Errno::result(unsafe { syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) })?;
    Ok(if pid == 0 { None } else { Some(pid as i32) })
}

/// Ends a child of [`fork_into`] without running the parent's destructors.
pub fn exit() -> ! {
    // SAFETY: the only argument is an integer.
    unsafe { libc::_exit(1) }
}

/// Starts a new session and keyring for this process, and resets its signals. Only its standard streams survive `exec`.
///
/// Namespaces do not separate keyrings, so the job would otherwise keep the daemon's session keyring.
pub fn leave_parent() -> io::Result<()> {
    nix::unistd::setsid()?;
    raw::default_signals()?;
    // SAFETY: all arguments are integers or null.
    unsafe {
        match check(syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, ptr::null::<u8>())) {
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {}
            joined => joined?,
        }
        check(syscall(libc::SYS_close_range, 3u32, u32::MAX, libc::CLOSE_RANGE_CLOEXEC))
    }
}

/// Sets `RLIMIT_NPROC` of a child.
pub fn limit_processes(pid: i32, soft: u64, hard: u64) -> io::Result<()> {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: the limit lives through the call.
    check(unsafe { libc::prlimit(pid, libc::RLIMIT_NPROC, &raw const limit, ptr::null_mut()) }.into())
}

/// Removes all capabilities except the mask `kept` from the bounding set.
pub fn bound_capabilities(kept: u32) -> io::Result<()> {
    for number in 0..u64::from(u64::BITS) {
        if u64::from(kept) & (1 << number) != 0 {
            continue;
        }
        // SAFETY: all arguments are integers.
        match Errno::result(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, number, 0u64, 0u64, 0u64) }) {
            // The kernel knows no higher capability.
            Err(Errno::EINVAL) => break,
            dropped => drop(dropped?),
        }
    }
    Ok(())
}

/// Drops all capabilities except these masks. None stays inheritable, and therefore none is ambient.
pub fn keep_capabilities(effective: u32, permitted: u32) -> io::Result<()> {
    raw::capabilities(libc::SYS_capset, &mut [[effective, permitted, 0], [0; 3]])
}

/// Adds a seccomp filter to this process.
pub fn filter_calls(filter: &[libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_ptr().cast_mut() };
    // Without this flag, which is runc's default since 1.2, some kernels restrict speculation and slow the job down.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the kernel only reads the program, which has that length and lives through the call.
    check(unsafe { syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) })
}

/// Lets this process and its future children run on every CPU that their cgroups allow.
///
/// A job would otherwise inherit the affinity that gpund was started with, except with runc 1.3.1 or newer.
pub fn reset_cpu_affinity() -> io::Result<()> {
    // The mask has room for 8,192 CPUs. The kernel ignores those that the machine does not have.
    let all_cpus = [u64::MAX; 128];
    // SAFETY: the kernel only reads the mask, which has that size and lives through the call.
    check(unsafe { syscall(libc::SYS_sched_setaffinity, 0, size_of_val(&all_cpus), all_cpus.as_ptr()) })
}

/// Attaches an eBPF program to a cgroup v2. It also runs for the group's children, which may add their own programs.
pub fn attach_program(group: &Path, hook: Hook, program: &[Instruction]) -> io::Result<()> {
    const LOAD: u32 = 5;
    const ATTACH: u32 = 8;
    const DEVICE_PROGRAM: u32 = 15;
    const SOCKET_ADDRESS_PROGRAM: u32 = 18;
    const ALLOW_MULTI: u32 = 2;
    #[repr(C)]
    struct LoadRequest {
        program_type: u32,
        length: u32,
        instructions: *const Instruction,
        license: *const libc::c_char,
        unused: [u32; 11],
        hook: u32,
    }
    let group = File::open(group)?;
    let length = u32::try_from(program.len()).map_err(io::Error::other)?;
    let load = LoadRequest {
        program_type: if hook == Hook::Device { DEVICE_PROGRAM } else { SOCKET_ADDRESS_PROGRAM },
        length,
        instructions: program.as_ptr(),
        license: c"Apache-2.0".as_ptr(),
        unused: [0; 11],
        hook: hook as u32,
    };
    // SAFETY: both requests are the beginnings of `bpf_attr` with these sizes, and all they point to lives through
    // the calls. The first call returns a new descriptor.
    unsafe {
        let loaded = owned(syscall(libc::SYS_bpf, LOAD, &raw const load, size_of::<LoadRequest>()))?;
        let attach = [group.as_raw_fd() as u32, loaded.as_raw_fd() as u32, hook as u32, ALLOW_MULTI];
        check(syscall(libc::SYS_bpf, ATTACH, attach.as_ptr(), size_of_val(&attach)))
    }
}

/// Creates a bind mount of `source` that is not attached anywhere yet. `flags` are those of `mount` for recursion,
/// propagation and restrictions.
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
    // These four flags have the same values as the mount attributes of the same meaning.
    let restrictions = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let attr_set = (flags & restrictions).bits();
    let propagation = (flags & (MsFlags::MS_PRIVATE | MsFlags::MS_SLAVE)).bits();
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation, userns_fd: 0 };
    let how = libc::AT_EMPTY_PATH as u32 | recursion(flags);
    let size = size_of::<libc::mount_attr>();
    // SAFETY: the attributes have that size and live through the call.
    check(unsafe {
        syscall(libc::SYS_mount_setattr, mount.as_raw_fd(), c"".as_ptr(), how, &raw const attributes, size)
    })
}

/// Attaches a mount from [`copy_mount`] to the opened path `at`.
pub fn attach_mount(tree: &File, at: &File) -> io::Result<()> {
    let empty = c"".as_ptr();
    let how = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    // SAFETY: the empty path is static.
    check(unsafe { syscall(libc::SYS_move_mount, tree.as_raw_fd(), empty, at.as_raw_fd(), empty, how) })
}
