//! Handles of processes, children and their signals.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::ptr;

use gpun_init::Order;
use nix::poll::{PollFd, PollFlags, PollTimeout};

use super::check;

/// A pidfd. Unlike a pid, it never comes to refer to another process.
#[derive(Debug)]
pub struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    /// Opens the process that has this pid now.
    pub fn open(pid: i32) -> io::Result<Self> {
        // SAFETY: both arguments are integers; the descriptor is new.
        unsafe {
            let fd = check(libc::syscall(libc::SYS_pidfd_open, pid, 0) as libc::c_int)?;
            Ok(Self(OwnedFd::from_raw_fd(fd)))
        }
    }

    /// Returns true if the process has not ended.
    pub fn lives(&self) -> bool {
        let mut poll = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        nix::poll::poll(&mut poll, PollTimeout::ZERO).is_ok_and(|ready| ready == 0)
    }

    /// Duplicates one of the process's descriptors into this process.
    pub fn descriptor(&self, fd: i32) -> io::Result<OwnedFd> {
        // SAFETY: all arguments are integers; the descriptor is new.
        unsafe {
            let new = libc::syscall(libc::SYS_pidfd_getfd, self.0.as_raw_fd(), fd, 0);
            Ok(OwnedFd::from_raw_fd(check(new as libc::c_int)?))
        }
    }

    pub fn signal(&self, signal: i32) -> io::Result<()> {
        self.send(signal, ptr::null())
    }

    /// Queues an order for a container's process 1.
    pub fn order(&self, order: Order) -> io::Result<()> {
        let signal = libc::SIGRTMIN() + Order::RT_OFFSET;
        let info = QueuedSignalInfo {
            signal,
            error: 0,
            code: libc::SI_QUEUE,
            padding: 0,
            pid: std::process::id() as i32,
            uid: 0,
            value: u64::from(order.encode() as u32),
            rest: [0; 12],
        };
        self.send(signal, &raw const info)
    }

    fn send(&self, signal: i32, info: *const QueuedSignalInfo) -> io::Result<()> {
        // SAFETY: the pointer is null or that of a live value as large as the kernel's siginfo_t.
        let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.0.as_raw_fd(), signal, info, 0) };
        check(sent as libc::c_int).map(drop)
    }
}

/// The kernel's `siginfo_t` for a signal that is queued with a value (`SI_QUEUE`).
#[repr(C)]
struct QueuedSignalInfo {
    signal: i32,
    error: i32,
    code: i32,
    padding: i32,
    pid: i32,
    uid: u32,
    value: u64,
    rest: [u64; 12],
}

/// A child that has ended and has been waited for.
pub struct ReapedChild {
    pub pid: i32,
    /// The status that `waitpid` reported.
    pub status: i32,
}

impl ReapedChild {
    /// Returns the exit code and the signal that ended the child. At least one of them is 0.
    pub fn code_signal(&self) -> (i32, i32) {
        if libc::WIFSIGNALED(self.status) {
            (0, libc::WTERMSIG(self.status))
        } else {
            (libc::WEXITSTATUS(self.status), 0)
        }
    }
}

/// Reaps any child that has ended, without waiting.
pub fn reap() -> Option<ReapedChild> {
    let mut status = 0;
    // SAFETY: status is a valid place for the result.
    let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
    (pid > 0).then_some(ReapedChild { pid, status })
}

/// Returns true if two processes have the same address space.
pub(crate) fn share_memory(one: i32, other: i32) -> bool {
    const KCMP_VM: libc::c_int = 1;
    // SAFETY: all arguments are integers.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, 0, 0) == 0 }
}

/// Returns true if two descriptors, each given with its process, come from the same call of `open`.
pub fn share_open_file((one, one_fd): (i32, u64), (other, other_fd): (i32, u64)) -> bool {
    const KCMP_FILE: libc::c_int = 0;
    // SAFETY: all arguments are integers.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_FILE, one_fd, other_fd) == 0 }
}

/// Sets the blocked signals of a thread that this process holds with ptrace. Bit 0 of `mask` is signal 1.
pub fn set_signal_mask_of(thread: i32, mask: u64) -> io::Result<()> {
    const PTRACE_SETSIGMASK: libc::c_long = 0x420b;
    // SAFETY: the pointer leads to a live value of the size that is passed with it.
    let result =
        unsafe { libc::syscall(libc::SYS_ptrace, PTRACE_SETSIGMASK, thread, size_of::<u64>(), &raw const mask) };
    check(result as libc::c_int).map(drop)
}

/// Makes the allocator keep freed memory. This suits a short-lived process that allocates a megabyte at a time, which
/// the kernel would otherwise have to clear each time.
pub fn keep_freed_memory() {
    // SAFETY: both calls take integers.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 16 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 256 << 20);
    }
}

/// Makes this process the parent of its orphaned descendants.
///
/// The OCI runtime exits once the container runs, and the supervisor must still be able to wait for process 1.
pub fn become_subreaper() -> io::Result<()> {
    // SAFETY: prctl with this option takes an integer.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }).map(drop)
}

/// Starts a new session, detached from the caller's terminal and process group.
pub fn become_session_leader() {
    // SAFETY: setsid takes nothing; it fails only for a process that leads a group already.
    unsafe {
        libc::setsid();
    }
}

/// The signals that [`child_signal_fd`] ignores.
const IGNORED_SIGNALS: [libc::c_int; 4] = [libc::SIGPIPE, libc::SIGHUP, libc::SIGINT, libc::SIGTERM];

/// Blocks SIGCHLD and SIGTERM, and returns a descriptor that is readable when one has arrived. SIGPIPE, SIGHUP, SIGINT
/// and SIGTERM are ignored, because a supervisor must end only when its job does.
pub fn child_signal_fd() -> io::Result<OwnedFd> {
    // SAFETY: the set lives through the calls; signalfd returns a new descriptor that nobody else owns.
    unsafe {
        for number in IGNORED_SIGNALS {
            libc::signal(number, libc::SIG_IGN);
        }
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        // A blocked signal is queued even though it is ignored.
        libc::sigaddset(&mut set, libc::SIGTERM);
        check(libc::sigprocmask(libc::SIG_BLOCK, &set, ptr::null_mut()))?;
        let fd = check(libc::signalfd(-1, &set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK))?;
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Lets SIGTERM end a child of a supervisor, which inherits what [`child_signal_fd`] has done to that signal.
pub fn die_of_sigterm() -> io::Result<()> {
    // SAFETY: the default action runs no code of this process.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_DFL) };
    Ok(nix::sys::signal::SigSet::from(nix::sys::signal::Signal::SIGTERM).thread_unblock()?)
}

/// Reads all pending signals from [`child_signal_fd`]. Returns true if one is a SIGTERM from process 1, which sends it
/// to every process when the machine shuts down.
pub fn read_shutdown_signal(signals: &OwnedFd) -> bool {
    let mut info = [0; size_of::<libc::signalfd_siginfo>()];
    let mut is_shutdown = false;
    while nix::unistd::read(signals, &mut info) == Ok(info.len()) {
        let signal = &info[offset_of!(libc::signalfd_siginfo, ssi_signo)..];
        let sender = &info[offset_of!(libc::signalfd_siginfo, ssi_pid)..];
        is_shutdown |= signal.starts_with(&libc::SIGTERM.to_ne_bytes()) && sender.starts_with(&1_u32.to_ne_bytes());
    }
    is_shutdown
}

/// Undoes [`child_signal_fd`] in a child. Safe to call between fork and exec.
pub(crate) fn default_signals() -> io::Result<()> {
    for number in IGNORED_SIGNALS {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
    Ok(nix::sys::signal::SigSet::empty().thread_set_mask()?)
}

/// Has the kernel kill the command's child when the thread that starts it ends. The child starts with default signal
/// handling and an empty mask.
pub fn die_with_parent(command: &mut Command) {
    let parent = std::process::id();
    // SAFETY: the closure calls only async-signal-safe functions and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0))?;
            // The parent may have died before the call above.
            if libc::getppid() as u32 != parent {
                libc::_exit(1);
            }
            default_signals()
        });
    }
}

/// Has the kernel kill a child when this value is dropped, or when this process ends in any way.
///
/// AppArmor clears the signal of [`die_with_parent`] when it confines a program, but leaves this one alone. A lifeline
/// holds both ends of a pipe, and the kernel signals the owner of one end when the other is closed.
pub struct Lifeline([OwnedFd; 2]);

impl Lifeline {
    pub fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        Ok(Self([reader.into(), writer.into()]))
    }

    /// Ties the command's child to the lifeline, replacing any earlier child. The child starts with default signal
    /// handling and an empty mask.
    ///
    /// Call it before [`super::as_root_of`], so that the signal is sent with root's rights.
    pub fn tie(&self, command: &mut Command) {
        const F_SETSIG: libc::c_int = 10;
        let ends = self.0.each_ref().map(AsRawFd::as_raw_fd);
        // SAFETY: the closure calls only async-signal-safe functions, which take integers, and allocates nothing.
        unsafe {
            command.pre_exec(move || {
                for end in ends {
                    check(libc::fcntl(end, libc::F_SETOWN, libc::getpid()))?;
                    check(libc::fcntl(end, F_SETSIG, libc::SIGKILL))?;
                    check(libc::fcntl(end, libc::F_SETFL, libc::O_ASYNC))?;
                }
                default_signals()
            });
        }
    }
}

/// Moves this process into control groups, given their open `cgroup.procs` files.
pub fn join_cgroups(member_lists: &[File]) -> io::Result<()> {
    for list in member_lists {
        // 0 stands for the process that writes.
        nix::unistd::write(list, b"0")?;
    }
    Ok(())
}

/// Has a child call [`join_cgroups`] before its program starts.
pub fn start_in_cgroups(command: &mut Command, member_lists: Vec<File>) {
    // SAFETY: the closure calls only `write`, which is async-signal-safe, and allocates nothing.
    unsafe {
        command.pre_exec(move || join_cgroups(&member_lists));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_has_lost_its_death_signal_ends_with_its_lifeline() {
        use std::os::unix::process::ExitStatusExt;

        let lifeline = Lifeline::new().unwrap();
        let mut earlier = Command::new("true");
        lifeline.tie(&mut earlier);
        assert!(earlier.status().unwrap().success());
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "clear", "sleep", "120"]);
        lifeline.tie(&mut command);
        let mut child = command.spawn().unwrap();
        drop(lifeline);
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
