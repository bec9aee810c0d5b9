//! A library that is preloaded into CRIU, and replaces some functions of the C library there. See ADR 0010.
//!
//! CRIU inspects and reopens a job's files as root. An NFS server with `root_squash`, which is the default, treats root
//! as nobody, who can neither enter a private home nor write to an output file. So a call that fails with `EACCES` is
//! repeated with the file system identity in `GPUN_JOB_USER` (`UID GID [GROUP...]`). A file that is opened in this way
//! keeps that identity towards the server.
//!
//! The library also gives restored pipes to the job's user ([`pipe`]), and keeps CRIU's links out of users' folders
//! ([`linkat`]). It has `/dev/shm` saved without compression, and sent to the dumper (`file_images`), and
//! restored in its order (`tmpfs_order`). It keeps CRIU from ending the job's `waits`.

#![allow(unsafe_code)] // The library replaces functions of the C library.

mod file_images;
mod tmpfs_order;
#[cfg(target_arch = "x86_64")]
mod waits;

use std::ffi::{CStr, c_char, c_int, c_long, c_void};
use std::ptr;

/// Runs when the library is loaded; glibc passes the program's arguments.
#[used]
#[unsafe(link_section = ".init_array")]
static ON_LOAD: unsafe extern "C" fn(c_int, *const *const c_char) = hide_from_children;

/// Removes `LD_PRELOAD` from CRIU's environment. CRIU starts `tar` and other programs as root, possibly among mounts
/// that the job's user has chosen, so they must not look for this library.
///
/// runc starts CRIU as `criu swrk FD`. A wrapper script around CRIU has other arguments, and so passes the variable on.
unsafe extern "C" fn hide_from_children(count: c_int, arguments: *const *const c_char) {
    // SAFETY: there are `count` arguments, and no other thread yet.
    unsafe {
        if count > 1 && CStr::from_ptr(*arguments.add(1)) == c"swrk" {
            libc::unsetenv(c"LD_PRELOAD".as_ptr());
        }
    }
}

/// Parses an environment variable that holds numbers separated by blanks.
fn read_numbers(variable: &str) -> Option<Vec<u32>> {
    std::env::var(variable).ok()?.split(' ').map(|number| number.parse().ok()).collect()
}

/// Makes a system call, and repeats it as the job's user if it fails with `EACCES`. `errno` is that of the last
/// attempt.
fn retry_as_user(call: impl Fn() -> c_long) -> c_int {
    let result = call();
    if result >= 0 || errno() != libc::EACCES {
        return result as c_int;
    }
    let outcome = call_as_user(call).unwrap_or(CallOutcome { result, errno: libc::EACCES });
    // SAFETY: the pointer leads to this thread's `errno`.
    unsafe { *libc::__errno_location() = outcome.errno };
    outcome.result as c_int
}

struct CallOutcome {
    result: c_long,
    errno: c_int,
}

/// Makes a system call with the identity in `GPUN_JOB_USER`, and then restores this thread's own. Returns `None`,
/// without making the call, if the variable is missing or the groups cannot be set.
fn call_as_user(call: impl Fn() -> c_long) -> Option<CallOutcome> {
    let own_groups = current_groups();
    let ids = read_numbers("GPUN_JOB_USER")?;
    let [uid, gid, groups @ ..] = ids.as_slice() else { return None };
    if !set_groups(groups) {
        return None;
    }
    // SAFETY: the calls take integers, and a pointer to a live one.
    unsafe {
        // The kernel resets both of these when the identity changes, and CRIU's processes rely on them.
        let dumpable = libc::prctl(libc::PR_GET_DUMPABLE);
        let mut death_signal: c_int = 0;
        libc::prctl(libc::PR_GET_PDEATHSIG, &raw mut death_signal);
        let own_gid = libc::setfsgid(*gid);
        let own_uid = libc::setfsuid(*uid);

        let result = call();
        let outcome = CallOutcome { result, errno: errno() };

        libc::setfsuid(own_uid as u32);
        libc::setfsgid(own_gid as u32);
        set_groups(&own_groups);
        libc::prctl(libc::PR_SET_DUMPABLE, c_long::from(dumpable));
        libc::prctl(libc::PR_SET_PDEATHSIG, c_long::from(death_signal));
        Some(outcome)
    }
}

fn errno() -> c_int {
    // SAFETY: the pointer leads to this thread's `errno`.
    unsafe { *libc::__errno_location() }
}

fn current_groups() -> Vec<u32> {
    // SAFETY: the first call only counts, and the second fills a buffer of the stated length.
    unsafe {
        let mut groups = vec![0; usize::try_from(libc::getgroups(0, ptr::null_mut())).unwrap_or(0)];
        libc::getgroups(groups.len() as c_int, groups.as_mut_ptr());
        groups
    }
}

/// Sets the supplementary groups and returns true on success. The raw system call changes only this thread.
fn set_groups(groups: &[u32]) -> bool {
    // SAFETY: the pointer and the length are those of a live slice.
    unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) == 0 }
}

/// Replaces `openat(2)`, by the name under which CRIU calls it.
///
/// # Safety
/// As for the C function. Its mode is a variadic argument, which Linux passes like a fixed one.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn openat64(folder: c_int, path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    // SAFETY: `path` is a C string.
    if let Some(connection) = file_images::divert(folder, unsafe { CStr::from_ptr(path) }, flags) {
        return connection;
    }
    // SAFETY: the caller's arguments are passed on.
    retry_as_user(|| unsafe { libc::syscall(libc::SYS_openat, folder, path, flags, mode) })
}

/// Replaces `openat(2)` in a CRIU that was built with `_FORTIFY_SOURCE`.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn __openat64_2(folder: c_int, path: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are passed on.
    unsafe { openat64(folder, path, flags, 0) }
}

/// Replaces `fstatat(2)`. On 64-bit machines glibc's `struct stat64` is the kernel's.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fstatat64(folder: c_int, path: *const c_char, stat: *mut c_void, flags: c_int) -> c_int {
    // SAFETY: the caller's arguments are passed on.
    retry_as_user(|| unsafe { libc::syscall(libc::SYS_newfstatat, folder, path, stat, flags) })
}

/// Replaces `fchdir(2)`.
#[unsafe(no_mangle)]
pub extern "C" fn fchdir(folder: c_int) -> c_int {
    // SAFETY: the call takes an integer.
    retry_as_user(|| unsafe { libc::syscall(libc::SYS_fchdir, folder) })
}

/// Replaces `pipe(2)`, and gives the new pipe to the job's user.
///
/// CRIU 4.2 recreates a job's pipes as root, so the job could not open them as `/dev/stdout` or `/dev/fd/N`.
/// `GPUN_PIPE_OWNER` (`UID GID`) is set only for a restore, and holds the user's ids in the job's user namespace.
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
        match read_numbers("GPUN_PIPE_OWNER").as_deref() {
            // Root's job may have processes of any user. A pipe can be reached only by those who may trace its holder.
            Some([0, _]) => libc::fchmod(*ends, 0o666),
            Some([uid, gid]) => libc::fchown(*ends, *uid, *gid),
            _ => 0,
        };
    }
    0
}

/// Replaces `linkat(2)`, and skips CRIU's `link_remap.*` links outside `/dev/shm`.
///
/// CRIU makes such a link for a deleted file that has another name. The link is useful only in `/dev/shm`, which a
/// checkpoint stores as it is during the dump. Elsewhere the file itself is copied, and its folder may be read-only.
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
