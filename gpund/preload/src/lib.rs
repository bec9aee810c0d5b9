//! Preloaded into CRIU: opens as the job's user what a file server refuses to root, and keeps CRIU's links out of users' folders.
//!
//! CRIU looks at a job's files, and opens them again, as root. To an NFS server with `root_squash`, the default, root is nobody: it
//! can enter no private home and write to no output file. So a call that fails with `EACCES` is made once more with the file system
//! identity in `GPUN_JOB_USER` (`UID GID [GROUP...]`). A file that is opened so keeps that identity towards the server.
//!
//! At a restore it also makes the job's user the owner of the job's pipes: see [`pipe`].

#![allow(unsafe_code)] // It stands in for functions of the C library.

use std::ffi::{CStr, c_char, c_int, c_long, c_void};
use std::ptr;

/// Runs when the library is loaded; glibc passes the program's arguments.
#[used]
#[unsafe(link_section = ".init_array")]
static ON_LOAD: unsafe extern "C" fn(c_int, *const *const c_char) = keep_from_children;

/// CRIU starts `tar` and other programs as root, perhaps among mounts that the job's user chose: they must not look for this library.
/// runc starts CRIU as `criu swrk FD`; a shell script that leads to it has other arguments, and passes the variable on.
unsafe extern "C" fn keep_from_children(count: c_int, arguments: *const *const c_char) {
    // SAFETY: there are `count` arguments, and no other thread yet.
    unsafe {
        if count > 1 && CStr::from_ptr(*arguments.add(1)) == c"swrk" {
            libc::unsetenv(c"LD_PRELOAD".as_ptr());
        }
    }
}

fn numbers_in(variable: &str) -> Option<Vec<u32>> {
    std::env::var(variable).ok()?.split(' ').map(|number| number.parse().ok()).collect()
}

/// Makes a system call, and again as the job's user if it is refused.
fn or_as_user(call: impl Fn() -> c_long) -> c_int {
    let result = call();
    // SAFETY: the calls take integers, and buffers of the stated lengths; all of them change this thread only.
    unsafe {
        let errno = libc::__errno_location();
        if result >= 0 || *errno != libc::EACCES {
            return result as c_int;
        }
        let (mut result, mut error) = (result, *errno);
        let mut own_groups = vec![0; usize::try_from(libc::getgroups(0, ptr::null_mut())).unwrap_or(0)];
        libc::getgroups(own_groups.len() as c_int, own_groups.as_mut_ptr());
        let set_groups = |groups: &[u32]| libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) == 0;
        if let Some([uid, gid, groups @ ..]) = numbers_in("GPUN_JOB_USER").as_deref()
            && set_groups(groups)
        {
            // The kernel resets both when the identity changes, and CRIU's processes rely on them.
            let (dumpable, mut death_signal) = (libc::prctl(libc::PR_GET_DUMPABLE), 0 as c_int);
            libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut death_signal);
            let (own_gid, own_uid) = (libc::setfsgid(*gid), libc::setfsuid(*uid));
            result = call();
            error = *errno;
            libc::setfsuid(own_uid as u32);
            libc::setfsgid(own_gid as u32);
            set_groups(&own_groups);
            libc::prctl(libc::PR_SET_DUMPABLE, c_long::from(dumpable));
            libc::prctl(libc::PR_SET_PDEATHSIG, c_long::from(death_signal));
        }
        *errno = error;
        result as c_int
    }
}

/// `openat(2)`, by the name under which CRIU calls it.
///
/// # Safety
/// As for the C function. Its mode is a variadic argument, which Linux passes like a fixed one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn openat64(folder: c_int, path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    // SAFETY: the caller's arguments are passed on.
    or_as_user(|| unsafe { libc::syscall(libc::SYS_openat, folder, path, flags, mode) })
}

/// The same in a build with `_FORTIFY_SOURCE`.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn __openat64_2(folder: c_int, path: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are passed on.
    unsafe { openat64(folder, path, flags, 0) }
}

/// `fstatat(2)`. On 64-bit machines glibc's `struct stat64` is the kernel's.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fstatat64(folder: c_int, path: *const c_char, found: *mut c_void, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are passed on.
    or_as_user(|| unsafe { libc::syscall(libc::SYS_newfstatat, folder, path, found, flags) })
}

/// `fchdir(2)`.
#[unsafe(no_mangle)]
pub extern "C" fn fchdir(folder: c_int) -> c_int {
    // SAFETY: it takes an integer.
    or_as_user(|| unsafe { libc::syscall(libc::SYS_fchdir, folder) })
}

/// `pipe(2)`. CRIU 4.2 makes a job's pipes anew as root, and the job could then not open them as `/dev/stdout` or `/dev/fd/N`.
/// `GPUN_PIPE_OWNER` (`UID GID`) is set for a restore, and names the job's user as the job's user namespace counts.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pipe(ends: *mut c_int) -> c_int {
    // SAFETY: the caller has room for two descriptors, and the first is read only after the kernel has written it.
    unsafe {
        if libc::syscall(libc::SYS_pipe2, ends, 0) < 0 {
            return -1;
        }
        // A failure is no reason to lose the checkpoint: most jobs never open a pipe by its name.
        match numbers_in("GPUN_PIPE_OWNER").as_deref() {
            // Root's job may have processes of any user. Only who may trace a pipe's holder reaches the pipe at all.
            Some([0, _]) => libc::fchmod(*ends, 0o666),
            Some([uid, gid]) => libc::fchown(*ends, *uid, *gid),
            _ => 0,
        };
    }
    0
}

/// `linkat(2)`. CRIU gives a deleted file that has a second name a third one, which is of use only in `/dev/shm`: a checkpoint holds
/// that folder as it is during the dump. Elsewhere the file itself is copied, and its folder may be read-only.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn linkat(from: c_int, old: *const c_char, to: c_int, new: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are passed on, and `new` is a C string.
    unsafe {
        let path = CStr::from_ptr(new).to_bytes();
        let is_remap = path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"link_remap."));
        if is_remap && !path.strip_prefix(b"./").unwrap_or(path).starts_with(b"dev/shm/") {
            return 0;
        }
        libc::syscall(libc::SYS_linkat, from, old, to, new, flags) as c_int
    }
}
