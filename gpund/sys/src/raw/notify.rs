//! The calls for a fanotify group that reports files by their handles.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::atomic::{AtomicIsize, Ordering};

use nix::errno::Errno;
use nix::sched::{CloneFlags, clone, setns};
use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags};
use nix::sys::signal::SigSet;
use nix::sys::wait::{WaitPidFlag, waitpid};

use super::check;

const READER_STACK_BYTES: usize = 64 << 10;

/// Runs `action` in a thread of its own, so that what it changes of that thread has no lasting effect.
fn in_own_thread<T: Send>(action: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, action)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Makes a group with root's rights that counts against `fs.fanotify.max_user_groups` of the user `uid`.
pub fn new_fanotify_group(flags: InitFlags, uid: u32) -> io::Result<Fanotify> {
    in_own_thread(|| {
        let unchanged = libc::uid_t::MAX;
        // SAFETY: the arguments are integers. Unlike the C library's setresuid, the raw one changes only this thread.
        unsafe {
            check(libc::prctl(libc::PR_SET_SECUREBITS, libc::SECBIT_NO_SETUID_FIXUP as libc::c_ulong))?;
            check(libc::syscall(libc::SYS_setresuid, unchanged, uid, unchanged) as libc::c_int)?;
        }
        Ok(Fanotify::init(flags, EventFFlags::O_RDONLY)?)
    })
}

/// Returns the number of events that wait in a group.
pub fn count_queued_events(group: &Fanotify) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: FIONREAD writes one int.
    check(unsafe { libc::ioctl(group.as_raw_fd(), libc::FIONREAD, &raw mut bytes) })?;
    // The kernel counts only the fixed part of each event.
    Ok(bytes as usize / size_of::<libc::fanotify_event_metadata>())
}

/// Reads from a group that does not block, as a process of a pid namespace. Returns the number of bytes.
///
/// The reader exists only for this one call. It sends no SIGCHLD, so no other wait of this process finds it.
pub fn read_in_pid_namespace(group: &Fanotify, namespace: &File, buffer: &mut [u8]) -> io::Result<usize> {
    in_own_thread(|| {
        setns(namespace, CloneFlags::CLONE_NEWPID)?;
        SigSet::all().thread_block()?;
        // The value is a count or a negated error number. It stays as it is if the reader is killed.
        let result = AtomicIsize::new(-(libc::EINTR as isize));
        let read = Box::new(|| {
            let count = nix::unistd::read(group, buffer).map_or_else(|errno| -(errno as isize), |count| count as isize);
            result.store(count, Ordering::SeqCst);
            0
        });
        let mut stack = vec![0; READER_STACK_BYTES];
        let flags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK | CloneFlags::CLONE_FILES;
        // SAFETY: this thread is suspended until the child has exited, so the borrows hold. The child makes one system
        // call, allocates nothing and runs no signal handler.
        let reader = unsafe { clone(read, &mut stack, flags, None) }?;
        waitpid(reader, Some(WaitPidFlag::__WCLONE))?;
        match result.load(Ordering::SeqCst) {
            count if count >= 0 => Ok(count as usize),
            error if error == -(libc::EAGAIN as isize) => Ok(0),
            error => Err(Errno::from_raw(-error as i32).into()),
        }
    })
}

/// Opens a file with `O_PATH` through the mount of the open file `on_mount`. `handle` is a `struct file_handle`.
pub fn open_by_handle(on_mount: &File, handle: &[u8]) -> io::Result<File> {
    // The length and the type come first, and the kernel reads at most `MAX_HANDLE_SZ` bytes after them.
    let mut whole = [0_u8; 8 + libc::MAX_HANDLE_SZ as usize];
    whole.get_mut(..handle.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(handle);
    let flags = libc::O_PATH | libc::O_CLOEXEC;
    // SAFETY: the buffer is live and as long as the longest handle; the descriptor is new.
    unsafe {
        let fd = libc::syscall(libc::SYS_open_by_handle_at, on_mount.as_raw_fd(), whole.as_ptr(), flags);
        Ok(File::from_raw_fd(check(fd as libc::c_int)?))
    }
}
