//! The system calls that process 1 needs. This is the crate's only unsafe code.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::ptr;
use std::time::Duration;

pub(crate) use gpun_init::ResourceUsage;

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn all_signals() -> libc::sigset_t {
    // SAFETY: an all-zero sigset_t is a valid value, and sigfillset writes only to it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigfillset(&mut set);
        set
    }
}

/// Blocks every signal, so that they wait for [`next_signal`].
pub(crate) fn block_signals() -> io::Result<()> {
    // SAFETY: the set lives through the call; the old mask is not asked for.
    check(unsafe { libc::sigprocmask(libc::SIG_SETMASK, &all_signals(), ptr::null_mut()) }).map(drop)
}

pub(crate) struct ReceivedSignal {
    pub number: i32,
    /// True if the sender is outside this pid namespace.
    pub from_outside: bool,
    /// The value that was queued with the signal, if any.
    pub value: Option<i32>,
}

/// Sleeps until a signal arrives. Returns `None` if `time` passes first, or the sleep is interrupted.
pub(crate) fn next_signal_within(time: Option<Duration>) -> Option<ReceivedSignal> {
    let limit = time.map(|time| libc::timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos() as _ });
    let limit = limit.as_ref().map_or(ptr::null(), ptr::from_ref);
    // SAFETY: an all-zero siginfo_t is a valid value, which sigtimedwait fills in. si_pid and si_value are plain
    // integers whatever the signal's origin. The limit is null, which means no limit, or lives through the call.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let number = libc::sigtimedwait(&all_signals(), &mut info, limit);
        let queued = info.si_code == libc::SI_QUEUE;
        (number > 0).then(|| ReceivedSignal {
            number,
            from_outside: info.si_pid() == 0,
            value: queued.then(|| info.si_value().sival_ptr as usize as i32),
        })
    }
}

pub(crate) enum ReapOutcome {
    /// A child has ended with this wait status.
    Ended {
        pid: i32,
        status: i32,
        usage: ResourceUsage,
    },
    /// There are children, but none has ended.
    AllRunning,
    NoChildren,
}

/// Waits for any child to end, and reaps it.
pub(crate) fn reap() -> ReapOutcome {
    wait_for_child(-1, 0)
}

/// Reaps a child that has ended, without waiting.
pub(crate) fn try_reap() -> ReapOutcome {
    // SAFETY: an all-zero siginfo_t is valid.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // The child is left unreaped at first, because its counters disappear with it.
    // SAFETY: the pointer leads to a live value.
    if unsafe { libc::waitid(libc::P_ALL, 0, &mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT) } != 0 {
        return wait_for_child(-1, libc::WNOHANG);
    }
    // SAFETY: waitid has set the pid, or left it 0.
    let pid = unsafe { info.si_pid() };
    if pid == 0 {
        return ReapOutcome::AllRunning;
    }
    // Some kernels show this file of an ended process only to root.
    let io_counters = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let mut outcome = wait_for_child(pid, libc::WNOHANG);
    if let ReapOutcome::Ended { usage, .. } = &mut outcome {
        usage.add_io_counters(&io_counters);
    }
    outcome
}

/// `wanted` is a child's pid, or -1 for any child.
fn wait_for_child(wanted: i32, options: libc::c_int) -> ReapOutcome {
    let mut status = 0;
    loop {
        // SAFETY: an all-zero rusage is valid.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: both pointers lead to live values.
        let pid = unsafe { libc::wait4(wanted, &mut status, options, &mut usage) };
        match pid {
            0 => return ReapOutcome::AllRunning,
            1.. => {
                let usage = ResourceUsage {
                    max_rss_kib: u64::try_from(usage.ru_maxrss).unwrap_or(0),
                    user_us: to_microseconds(usage.ru_utime),
                    system_us: to_microseconds(usage.ru_stime),
                    major_faults: u64::try_from(usage.ru_majflt).unwrap_or(0),
                    read_bytes: blocks_to_bytes(usage.ru_inblock),
                    written_bytes: blocks_to_bytes(usage.ru_oublock),
                };
                return ReapOutcome::Ended { pid, status, usage };
            }
            _ if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            _ => return ReapOutcome::NoChildren,
        }
    }
}

fn blocks_to_bytes(blocks: libc::c_long) -> u64 {
    u64::try_from(blocks).unwrap_or(0).saturating_mul(512)
}

fn to_microseconds(time: libc::timeval) -> u64 {
    (time.tv_sec as u64).saturating_mul(1_000_000) + time.tv_usec as u64
}

/// Sends a signal. Returns false if no process has received it.
pub(crate) fn kill(pid: i32, signal: u8) -> bool {
    // SAFETY: kill takes two integers.
    unsafe { libc::kill(pid, libc::c_int::from(signal)) == 0 }
}

/// Signals the process group that a child leads. A child that has not started its session yet has no group, and is
/// signalled alone. It keeps the signal pending until it is ready for it.
pub(crate) fn kill_group(leader: i32, signal: u8) {
    if !kill(-leader, signal) {
        kill(leader, signal);
    }
}

/// Returns the exit code and the signal in a wait status. At least one of them is 0.
pub(crate) fn split_status(status: i32) -> (u8, u8) {
    if libc::WIFSIGNALED(status) { (0, libc::WTERMSIG(status) as u8) } else { (libc::WEXITSTATUS(status) as u8, 0) }
}

/// Returns the peak memory of the largest child that has been reaped.
pub(crate) fn max_rss_kib() -> u64 {
    // SAFETY: an all-zero rusage is valid, getrusage fills it in.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage);
        u64::try_from(usage.ru_maxrss).unwrap_or(0)
    }
}

/// Makes this process the parent of its descendants whose own parent ends, as process 1 is anyway.
pub(crate) fn adopt_orphans() {
    // SAFETY: all arguments are integers.
    unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, libc::c_ulong::from(true), 0, 0, 0) };
}

/// Sets whether other processes of the same user may inspect this one.
pub(crate) fn set_dumpable(is_dumpable: bool) {
    // SAFETY: all arguments are integers.
    unsafe { libc::prctl(libc::PR_SET_DUMPABLE, libc::c_ulong::from(is_dumpable), 0, 0, 0) };
}

/// Adds a seccomp filter to those of this process and its descendants.
pub(crate) fn add_seccomp_filter(program: &[libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
    // Without this flag, some kernels restrict speculation and slow the job down.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the kernel only reads the program, which lives through the call.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    check(result as i32).map(drop)
}

/// Adds the filter of [`gpun_init::Task::filter`].
pub(crate) fn add_encoded_seccomp_filter(bytes: &[u8]) -> io::Result<()> {
    let decode = |&[c0, c1, jt, jf, k0, k1, k2, k3]: &[u8; 8]| libc::sock_filter {
        code: u16::from_ne_bytes([c0, c1]),
        jt,
        jf,
        k: u32::from_ne_bytes([k0, k1, k2, k3]),
    };
    add_seccomp_filter(&bytes.as_chunks().0.iter().map(decode).collect::<Vec<_>>())
}

/// Lets the other processes of the container trace this one, where Yama would allow that only to its ancestors. The
/// permission lasts through `exec`, but children do not inherit it. Without Yama the call fails, and is not needed.
pub(crate) fn allow_debuggers() {
    const PROCESS_1: libc::c_ulong = 1;
    // SAFETY: all arguments are integers.
    unsafe { libc::prctl(libc::PR_SET_PTRACER, PROCESS_1, 0, 0, 0) };
}

/// Sets the file mode creation mask.
pub(crate) fn umask(mask: u32) {
    // SAFETY: umask takes an integer and cannot fail.
    unsafe {
        libc::umask(mask & 0o777);
    }
}

/// Opens a file that is closed on exec and does not become the controlling terminal.
pub(crate) fn open(path: &CStr, flags: i32, mode: u32) -> io::Result<RawFd> {
    // SAFETY: path ends in NUL and lives through the call.
    check(unsafe { libc::open(path.as_ptr(), flags | libc::O_CLOEXEC | libc::O_NOCTTY, mode) })
}

pub(crate) fn mkdir(path: &CStr, mode: libc::mode_t) -> io::Result<()> {
    // SAFETY: path ends in NUL and lives through the call.
    check(unsafe { libc::mkdir(path.as_ptr(), mode) }).map(drop)
}

pub(crate) fn set_controlling_terminal(fd: RawFd) -> io::Result<()> {
    // SAFETY: TIOCSCTTY takes an integer.
    check(unsafe { libc::ioctl(fd, libc::TIOCSCTTY, 0) }).map(drop)
}

pub(crate) fn close(fd: RawFd) {
    // SAFETY: close takes an integer; the caller does not use the descriptor again.
    unsafe {
        libc::close(fd);
    }
}

/// Blocks until it has read one byte, or the input has ended.
pub(crate) fn read_byte(fd: RawFd) {
    let mut byte = 0u8;
    // SAFETY: the pointer is that of a live byte.
    while unsafe { libc::read(fd, (&raw mut byte).cast(), 1) } < 0
        && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
    {}
}

pub(crate) fn own_pid() -> i32 {
    // SAFETY: getpid takes nothing and cannot fail.
    unsafe { libc::getpid() }
}

pub(crate) fn chdir(path: &CStr) -> io::Result<()> {
    // SAFETY: path ends in NUL and lives through the call.
    check(unsafe { libc::chdir(path.as_ptr()) }).map(drop)
}

/// Makes the descriptor `to` a copy of `from` that stays open on exec.
pub(crate) fn dup_to(from: RawFd, to: RawFd) -> io::Result<()> {
    // SAFETY: dup2 takes two integers; no Rust value owns the descriptor that it may close.
    check(unsafe { libc::dup2(from, to) }).map(drop)
}

/// Writes all bytes at the descriptor's position.
pub(crate) fn write_all(fd: RawFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        // SAFETY: the pointer and the length are those of a live slice.
        let written = unsafe { libc::write(fd, bytes.as_ptr().cast(), bytes.len()) };
        match usize::try_from(written) {
            Ok(written) => bytes = bytes.get(written..).unwrap_or(&[]),
            Err(_) if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return Err(io::Error::last_os_error()),
        }
    }
    Ok(())
}

fn socket_address(path: &CStr) -> io::Result<libc::sockaddr_un> {
    // SAFETY: an all-zero sockaddr_un is a valid value.
    let mut address: libc::sockaddr_un = unsafe { std::mem::zeroed() };
    address.sun_family = libc::AF_UNIX as libc::sa_family_t;
    let name = path.to_bytes();
    if name.len() >= address.sun_path.len() {
        return Err(io::Error::from_raw_os_error(libc::ENAMETOOLONG));
    }
    for (slot, byte) in address.sun_path.iter_mut().zip(name) {
        *slot = *byte as libc::c_char;
    }
    Ok(address)
}

/// Connects to the stream socket at `path`. The descriptor stays open on exec.
pub(crate) fn connect(path: &CStr) -> io::Result<RawFd> {
    let address = socket_address(path)?;
    // SAFETY: the address lives through the call and has the stated size.
    unsafe {
        let fd = check(libc::socket(libc::AF_UNIX, libc::SOCK_STREAM, 0))?;
        let size = size_of::<libc::sockaddr_un>() as libc::socklen_t;
        if let Err(error) = check(libc::connect(fd, (&raw const address).cast(), size)) {
            close(fd);
            return Err(error);
        }
        Ok(fd)
    }
}

/// Connects to the socket at `path`, and receives the descriptor that its listener sends at once. The descriptor is
/// closed on exec.
pub(crate) fn fetch_descriptor(path: &str) -> io::Result<OwnedFd> {
    /// A control message with one descriptor.
    #[repr(C)]
    struct ControlMessage {
        header: libc::cmsghdr,
        fd: RawFd,
    }
    let socket = UnixStream::connect(path)?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut byte = 0_u8;
    let mut data = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
    // SAFETY: all-zero values of these types are valid; the pointers and lengths are those of live values; the
    // descriptor is new.
    unsafe {
        let mut control: ControlMessage = std::mem::zeroed();
        let mut message: libc::msghdr = std::mem::zeroed();
        message.msg_iov = &raw mut data;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut control).cast();
        message.msg_controllen = size_of::<ControlMessage>() as _;
        check(libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_CMSG_CLOEXEC) as libc::c_int)?;
        if control.header.cmsg_type != libc::SCM_RIGHTS {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(OwnedFd::from_raw_fd(control.fd))
    }
}

/// Sends one datagram to the socket at `path`. The kernel tells the receiver which process it came from.
pub(crate) fn send_to(path: &CStr, bytes: &[u8]) -> io::Result<()> {
    let address = socket_address(path)?;
    let address_size = size_of_val(&address) as libc::socklen_t;
    // A full queue must not block process 1 for ever, because it has other work.
    let timeout = libc::timeval { tv_sec: 10, tv_usec: 0 };
    let timeout_size = size_of_val(&timeout) as libc::socklen_t;
    // SAFETY: all pointers and lengths are those of live values; the descriptor is closed once.
    unsafe {
        let fd = check(libc::socket(libc::AF_UNIX, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0))?;
        libc::setsockopt(fd, libc::SOL_SOCKET, libc::SO_SNDTIMEO, (&raw const timeout).cast(), timeout_size);
        let sent = libc::sendto(fd, bytes.as_ptr().cast(), bytes.len(), 0, (&raw const address).cast(), address_size);
        let result = if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) };
        libc::close(fd);
        result
    }
}

/// Sets a soft limit, capped at the hard one. A limit that the kernel refuses stays as it is.
pub(crate) fn set_soft_limit(resource: u32, soft: u64) {
    // SAFETY: limit is a valid place for the result and lives through both calls.
    unsafe {
        let mut limit: libc::rlimit = std::mem::zeroed();
        if libc::getrlimit(resource as _, &mut limit) == 0 {
            limit.rlim_cur = soft.min(limit.rlim_max);
            libc::setrlimit(resource as _, &limit);
        }
    }
}

/// Runs `child` in a new process and returns its pid. If `child` returns, its result is that process's exit code.
pub(crate) fn fork(child: impl FnOnce() -> i32) -> io::Result<i32> {
    // SAFETY: this process has one thread, so the child may call anything. It never returns from this function.
    unsafe {
        match libc::fork() {
            0 => {
                let code = child();
                libc::_exit(code)
            }
            pid => check(pid),
        }
    }
}

/// Starts a new session in a forked child, with no signal blocked or ignored.
pub(crate) fn start_clean_session() {
    // This uses the raw system call, because glibc refuses the two signals that it reserves, and an ancestor may have
    // ignored those. All zeros mean the default action, no flags and an empty mask.
    let default_action = [0u64; 4];
    let set_size = 8;
    // SAFETY: setsid takes nothing; rt_sigaction reads the 32 bytes of `default_action`; the empty set lives through
    // sigprocmask.
    unsafe {
        libc::setsid();
        for number in 1..=64 {
            libc::syscall(libc::SYS_rt_sigaction, number, default_action.as_ptr(), ptr::null_mut::<u64>(), set_size);
        }
        let mut no_signals = std::mem::zeroed();
        libc::sigemptyset(&mut no_signals);
        libc::sigprocmask(libc::SIG_SETMASK, &no_signals, ptr::null_mut());
    }
}

/// Returns this process's effective uid and gid.
pub(crate) fn own_ids() -> (u32, u32) {
    // SAFETY: these take nothing and always succeed.
    unsafe { (libc::geteuid(), libc::getegid()) }
}

/// Moves this process into a new user namespace, in which no id is mapped yet.
pub(crate) fn enter_new_user_namespace() -> io::Result<()> {
    // SAFETY: it takes an integer; this process has one thread.
    check(unsafe { libc::unshare(libc::CLONE_NEWUSER) }).map(drop)
}

/// Executes the program at `argv[0]`. Returns only if that fails.
pub(crate) fn exec(argv: &[CString], env: &[CString]) -> io::Error {
    match argv.first() {
        Some(program) => exec_at(program, argv, env),
        None => io::Error::from_raw_os_error(libc::EINVAL),
    }
}

/// Executes the program at `path`. Returns only if that fails.
pub(crate) fn exec_at(path: &CStr, argv: &[CString], env: &[CString]) -> io::Error {
    let argv = null_terminated(argv);
    let env = null_terminated(env);
    // SAFETY: path ends in NUL, both arrays end in a null pointer, and the strings they point to outlive the call.
    unsafe {
        libc::execve(path.as_ptr(), argv.as_ptr(), env.as_ptr());
    }
    io::Error::last_os_error()
}

fn null_terminated(strings: &[CString]) -> Vec<*const libc::c_char> {
    strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect()
}

/// Returns the number of the signal that carries orders.
pub(crate) fn order_signal() -> i32 {
    libc::SIGRTMIN() + gpun_init::Order::RT_OFFSET
}
