//! System calls that need unsafe code. Calls of libraries are in [`super::cuda`] and [`super::pmix`].
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::ptr;

use gpun_init::Order;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::sys::stat::{Mode, mkdirat};

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// A process that is held: its number may become another's, this never does.
#[derive(Debug)]
pub struct Held(OwnedFd);

/// What the kernel reads of a signal that is queued with a value (`siginfo_t`, its part for `SI_QUEUE`).
#[repr(C)]
struct Queued {
    signal: i32,
    error: i32,
    code: i32,
    padding: i32,
    pid: i32,
    uid: u32,
    value: u64,
    rest: [u64; 12],
}

impl Held {
    /// The process that has this number now.
    pub fn open(pid: i32) -> io::Result<Self> {
        // SAFETY: both arguments are integers; the descriptor is new.
        unsafe {
            let fd = check(libc::syscall(libc::SYS_pidfd_open, pid, 0) as libc::c_int)?;
            Ok(Self(OwnedFd::from_raw_fd(fd)))
        }
    }

    /// It has not ended.
    pub fn lives(&self) -> bool {
        let mut poll = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        nix::poll::poll(&mut poll, PollTimeout::ZERO).is_ok_and(|ready| ready == 0)
    }

    /// A copy of one of its descriptors.
    pub fn descriptor(&self, fd: i32) -> io::Result<OwnedFd> {
        // SAFETY: all arguments are integers; the descriptor is new.
        unsafe {
            let new = libc::syscall(libc::SYS_pidfd_getfd, self.0.as_raw_fd(), fd, 0);
            Ok(OwnedFd::from_raw_fd(check(new as libc::c_int)?))
        }
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        self.send(signal, ptr::null())
    }

    /// Queues an order for a container's process 1.
    pub fn order(&self, order: Order) -> io::Result<()> {
        let signal = libc::SIGRTMIN() + Order::RT_OFFSET;
        let (code, value) = (libc::SI_QUEUE, order.encode() as u32 as u64);
        let (pid, uid) = (std::process::id() as i32, 0);
        let info = Queued { signal, error: 0, code, padding: 0, pid, uid, value, rest: [0; 12] };
        self.send(signal, &raw const info)
    }

    fn send(&self, signal: i32, info: *const Queued) -> io::Result<()> {
        // SAFETY: the pointer is null or that of a live value as large as the kernel's siginfo_t.
        let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, self.0.as_raw_fd(), signal, info, 0) };
        check(sent as libc::c_int).map(drop)
    }
}

/// Receives a message that comes with a descriptor, without waiting; gives how many bytes it has, and the descriptor.
pub fn receive_with_descriptor(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = nix::cmsg_space!(libc::c_int);
    let mut parts = [IoSliceMut::new(buffer)];
    let how = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let received = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), how)?;
    let mut found = Vec::new();
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(new) = message {
            // SAFETY: the kernel made these descriptors for this process just now, and nobody else knows them.
            found.extend(new.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok((received.bytes, found.pop()))
}

/// Has the allocator keep what is freed. For a short process that takes a megabyte at a time: the kernel would clear each anew.
pub fn keep_freed_memory() {
    // SAFETY: both calls take integers.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 16 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 256 << 20);
    }
}

/// The value of a socket's option, or the first bytes of a long one.
pub fn socket_option(socket: BorrowedFd<'_>, level: i32, name: i32) -> io::Result<Vec<u8>> {
    let (mut value, mut length) = (vec![0; 16], 16);
    // SAFETY: the buffer has the stated length, and both live through the call.
    check(unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut length) })?;
    value.truncate(length as usize);
    Ok(value)
}

/// Sets an option of a socket whose value holds no pointer.
pub fn set_socket_option(socket: BorrowedFd<'_>, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    // SAFETY: the buffer has the stated length.
    check(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), value.len() as u32) })
        .map(drop)
}

/// True if two processes have the same address space.
pub(crate) fn share_memory(one: i32, other: i32) -> bool {
    const KCMP_VM: libc::c_int = 1;
    // SAFETY: all arguments are integers.
    unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, 0, 0) == 0 }
}

/// The bytes in a socket's queue: `FIONREAD` for those received, `TIOCOUTQ` for those sent and not acknowledged.
pub fn queued(socket: BorrowedFd<'_>, which: libc::Ioctl) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: both requests take a pointer to an integer, which lives through the call.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), which, &raw mut bytes) })?;
    Ok(bytes.unsigned_abs() as usize)
}

/// A terminal of a container.
#[derive(Debug)]
pub struct Terminal {
    /// Its number there.
    pub number: u32,
    /// Our side.
    pub ours: OwnedFd,
    /// The job's side. Once nobody has it open any more, ours reads as ended.
    pub theirs: File,
}

/// Opens a new terminal in a container with this root folder, and gives the job's side to a user.
///
/// The job may have changed what is mounted there, so no link is followed, and the job's side is reached through ours instead
/// of by its name.
pub fn open_terminal(root: &File, uid: u32) -> io::Result<Terminal> {
    let how = libc::O_RDWR | libc::O_NOCTTY;
    let ours: OwnedFd = open_at(root, Path::new("dev/pts/ptmx"), how, THROUGH_NO_LINK)?.into();
    let (unlocked, mut number): (libc::c_int, libc::c_uint) = (0, 0);
    // SAFETY: the first two calls take a pointer to an integer that lives through them, the third an integer; its result is a
    // new descriptor.
    let theirs = unsafe {
        check(libc::ioctl(ours.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked))?;
        check(libc::ioctl(ours.as_raw_fd(), libc::TIOCGPTN, &raw mut number))?;
        File::from_raw_fd(check(libc::ioctl(ours.as_raw_fd(), libc::TIOCGPTPEER, how | libc::O_CLOEXEC))?)
    };
    std::os::unix::fs::fchown(&theirs, Some(uid), None)?;
    Ok(Terminal { number, ours, theirs })
}

/// Tells a terminal how big its window is.
pub fn set_window_size(terminal: BorrowedFd<'_>, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the size lives through the call.
    check(unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) }).map(drop)
}

/// Sets the options of cgroup version 2 as a whole, where it is mounted; without a mount, for those to come.
pub fn configure_cgroup2(mount: Option<&Path>, options: &[String]) -> io::Result<()> {
    const CLOSE_ON_EXEC: libc::c_int = 1;
    const SET_FLAG: libc::c_int = 0;
    const CREATE: libc::c_int = 6;
    const RECONFIGURE: libc::c_int = 7;
    let none = ptr::null::<libc::c_char>();
    let path = CString::new(mount.map_or(&b"cgroup2"[..], |path| path.as_os_str().as_bytes()))?;
    // SAFETY: the path lives through the call; the result is a new descriptor.
    let filesystem = unsafe {
        let fd = match mount {
            Some(_) => libc::syscall(libc::SYS_fspick, libc::AT_FDCWD, path.as_ptr(), CLOSE_ON_EXEC),
            None => libc::syscall(libc::SYS_fsopen, path.as_ptr(), CLOSE_ON_EXEC),
        };
        OwnedFd::from_raw_fd(check(fd as libc::c_int)?)
    };
    let configure = |command: libc::c_int, key: *const libc::c_char| {
        // SAFETY: the key is null or a string that lives through the call; these commands take no value.
        let done = unsafe { libc::syscall(libc::SYS_fsconfig, filesystem.as_raw_fd(), command, key, none, 0) };
        check(done as libc::c_int).map(drop)
    };
    for option in options {
        configure(SET_FLAG, CString::new(option.as_str())?.as_ptr())?;
    }
    configure(if mount.is_some() { RECONFIGURE } else { CREATE }, none)
}

/// The highest number of a user or group that images have files of.
const IMAGE_IDS_MAX: u32 = 65_535;

/// A user namespace by which [`mount_mapped`] shows root's files as those of this user and group, and all others as they are.
pub fn user_space(uid: u32, gid: u32) -> io::Result<OwnedFd> {
    let of = |id: u32| {
        let below = id.clamp(1, IMAGE_IDS_MAX + 1) - 1;
        let above = IMAGE_IDS_MAX.saturating_sub(id);
        vec![(0, id, 1), (1, 1, below), (id.saturating_add(1), id.saturating_add(1), above)]
    };
    new_spaces(&[of(uid), of(gid)], false).map(|[user, _]| user)
}

/// A new user namespace with these maps of users and groups, and a network: a new one that belongs to it, or this process's.
pub fn new_spaces(maps: &[Vec<(u32, u32, u32)>; 2], with_network: bool) -> io::Result<[OwnedFd; 2]> {
    let mut command = Command::new("/bin/cat");
    command.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::null());
    let kinds = libc::CLONE_NEWUSER | if with_network { libc::CLONE_NEWNET } else { 0 };
    // SAFETY: between fork and exec only unshare(2) is called, which touches no memory of ours.
    unsafe { command.pre_exec(move || check(libc::unshare(kinds)).map(drop)) };
    // It ends when its input does.
    let mut child = command.spawn()?;
    let [users, groups] = maps.each_ref().map(|map| {
        let lines = map.iter().filter(|(.., count)| *count > 0);
        lines.map(|(inside, outside, count)| format!("{inside} {outside} {count}\n")).collect::<String>()
    });
    let process = format!("/proc/{}", child.id());
    let open = |kind: &str| File::open(format!("{process}/ns/{kind}")).map(OwnedFd::from);
    let spaces = std::fs::write(format!("{process}/uid_map"), users)
        .and_then(|()| std::fs::write(format!("{process}/gid_map"), groups))
        .and_then(|()| Ok([open("user")?, open("net")?]));
    drop(child.stdin.take());
    child.wait()?;
    spaces
}

/// The child is root of that user namespace, which has to stay open until it is started, and nothing else.
pub fn as_root_of(command: &mut Command, user_space: &OwnedFd) {
    let space = user_space.as_raw_fd();
    // SAFETY: the closure makes only system calls, in a child with one thread.
    unsafe {
        command.pre_exec(move || {
            check(libc::setgroups(0, ptr::null()))?;
            check(libc::setns(space, libc::CLONE_NEWUSER))?;
            check(libc::setresgid(0, 0, 0))?;
            check(libc::setresuid(0, 0, 0)).map(drop)
        });
    }
}

/// Sets up the loopback interface of this thread's network.
pub fn loopback_up() -> io::Result<()> {
    let socket = std::net::UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0))?;
    // SAFETY: a request of zeros is valid, and it lives through the call.
    unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        (request.ifr_name[0], request.ifr_name[1]) = (b'l' as libc::c_char, b'o' as libc::c_char);
        request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
        check(libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS as libc::Ioctl, &raw const request)).map(drop)
    }
}

/// What `mount_setattr` takes.
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_space: u64,
}

/// Shows a folder at another place, with the owners that a user namespace gives its files.
pub fn mount_mapped(source: &Path, target: &Path, user_space: &OwnedFd) -> io::Result<()> {
    const CLONE: libc::c_uint = 1;
    const MAP_OWNERS: u64 = 0x0010_0000;
    const FROM_DESCRIPTOR: libc::c_uint = 4;
    let (source, target) = (CString::new(source.as_os_str().as_bytes())?, CString::new(target.as_os_str().as_bytes())?);
    let attributes =
        MountAttributes { set: MAP_OWNERS, clear: 0, propagation: 0, user_space: user_space.as_raw_fd() as u64 };
    // SAFETY: all strings and the attributes live through the calls; the first gives a new descriptor.
    unsafe {
        let tree = libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, source.as_ptr(), CLONE | libc::O_CLOEXEC as u32);
        let tree = OwnedFd::from_raw_fd(check(tree as libc::c_int)?);
        let (fd, none, size) = (tree.as_raw_fd(), c"".as_ptr(), size_of::<MountAttributes>());
        let set = libc::syscall(libc::SYS_mount_setattr, fd, none, libc::AT_EMPTY_PATH, &raw const attributes, size);
        check(set as libc::c_int)?;
        let moved = libc::syscall(libc::SYS_move_mount, fd, none, libc::AT_FDCWD, target.as_ptr(), FROM_DESCRIPTOR);
        check(moved as libc::c_int).map(drop)
    }
}

/// A child that ended.
pub struct Reaped {
    /// Its process id.
    pub pid: i32,
    /// Its wait status.
    pub status: i32,
}

impl Reaped {
    /// Exit code and signal, one of them 0.
    pub fn code_signal(&self) -> (i32, i32) {
        if libc::WIFSIGNALED(self.status) {
            (0, libc::WTERMSIG(self.status))
        } else {
            (libc::WEXITSTATUS(self.status), 0)
        }
    }
}

/// Collects a child that has ended, without waiting.
pub fn reap() -> Option<Reaped> {
    let mut status = 0;
    // SAFETY: status is a valid place for the result.
    let pid = unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG) };
    (pid > 0).then_some(Reaped { pid, status })
}

/// Makes this process the parent of its orphaned descendants.
pub fn become_subreaper() -> io::Result<()> {
    // SAFETY: prctl with this option takes an integer.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }).map(drop)
}

/// A session of its own, away from the caller's terminal and process group.
pub fn become_session_leader() {
    // SAFETY: setsid takes nothing; it fails only for a process that leads a group already.
    unsafe {
        libc::setsid();
    }
}

/// Blocks SIGCHLD and SIGTERM and gives a descriptor that is readable when one has come. SIGPIPE, SIGHUP, SIGINT and SIGTERM
/// end nothing: a supervisor ends when its job does.
pub fn child_signal_fd() -> io::Result<OwnedFd> {
    // SAFETY: the set lives through the calls; signalfd gives a new descriptor that nobody else owns.
    unsafe {
        for number in [libc::SIGPIPE, libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
            libc::signal(number, libc::SIG_IGN);
        }
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        // Blocked, it is queued although it is ignored.
        libc::sigaddset(&mut set, libc::SIGTERM);
        check(libc::sigprocmask(libc::SIG_BLOCK, &set, ptr::null_mut()))?;
        let fd = check(libc::signalfd(-1, &set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK))?;
        Ok(OwnedFd::from_raw_fd(fd))
    }
}

/// Reads what has come to [`child_signal_fd`]. True: SIGTERM from process 1, which sends it to all when the machine shuts down.
pub fn hears_shutdown(signals: &OwnedFd) -> bool {
    use std::mem::offset_of;
    type Info = libc::signalfd_siginfo;
    let (mut info, mut shutdown) = ([0; size_of::<Info>()], false);
    while nix::unistd::read(signals, &mut info) == Ok(info.len()) {
        let has = |at: usize, value: u32| info[at..].starts_with(&value.to_ne_bytes());
        shutdown |= has(offset_of!(Info, ssi_signo), libc::SIGTERM as u32) && has(offset_of!(Info, ssi_pid), 1);
    }
    shutdown
}

/// The child is killed when the thread that starts it ends, and starts with default signals and an empty mask.
pub fn die_with_parent(command: &mut Command) {
    let parent = std::process::id();
    // SAFETY: the closure calls only async-signal-safe functions and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0))?;
            if libc::getppid() as u32 != parent {
                libc::_exit(1);
            }
            default_signals()
        });
    }
}

/// Moves this process into the control groups whose `cgroup.procs` these are.
pub(crate) fn join_cgroups(member_lists: &[File]) -> io::Result<()> {
    for list in member_lists {
        nix::unistd::write(list, b"0")?;
    }
    Ok(())
}

/// Has a child call [`join_cgroups`] before its program starts.
pub(crate) fn start_in_cgroups(command: &mut Command, member_lists: Vec<File>) {
    // SAFETY: the closure calls only `write`, which is async-signal-safe, and allocates nothing.
    unsafe {
        command.pre_exec(move || join_cgroups(&member_lists));
    }
}

/// Has the kernel kill a child when this is dropped, or when this process ends in any way.
///
/// AppArmor clears the signal of [`die_with_parent`] when it confines a program, and leaves this one alone. A lifeline holds both ends
/// of a pipe, and the kernel signals the owner of one end when the other is closed.
pub(crate) struct Lifeline([OwnedFd; 2]);

impl Lifeline {
    pub(crate) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        Ok(Self([reader.into(), writer.into()]))
    }

    /// Ties the child to it in the place of any earlier one. The child starts with default signals and an empty mask.
    ///
    /// Call it before [`as_root_of`], so that the signal is sent with root's rights.
    pub(crate) fn tie(&self, command: &mut Command) {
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

/// Undoes [`child_signal_fd`] in a child.
pub(super) fn default_signals() -> io::Result<()> {
    for number in [libc::SIGPIPE, libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }
    Ok(nix::sys::signal::SigSet::empty().thread_set_mask()?)
}

/// Capabilities as the kernel reads them (version 3): effective, permitted and inheritable, in two halves.
type Capabilities = [[u32; 3]; 2];

/// Reads (`capget`) or sets (`capset`) this thread's capabilities.
pub(super) fn capabilities(call: libc::c_long, sets: &mut Capabilities) -> io::Result<()> {
    const VERSION_3: u32 = 0x2008_0522;
    let mut header = [VERSION_3, 0];
    // SAFETY: the header's second number is this thread; both arrays have the kernel's layout and live through the call.
    check(unsafe { libc::syscall(call, header.as_mut_ptr(), sets.as_mut_ptr()) } as libc::c_int).map(drop)
}

/// Runs `act` as a user, as far as files are concerned: path permissions are checked as the user's. This thread only.
///
/// All capabilities are laid down meanwhile. The kernel itself takes away only those over files, and with the one over other
/// processes a user's path could lead through `/proc/PID/cwd` into a folder that is closed to the user.
pub fn as_user<T>(uid: u32, gid: u32, groups: &[u32], act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    /// Restores the identity, also when `act` panics.
    struct Back(u32, u32, Vec<libc::gid_t>, Capabilities);
    impl Drop for Back {
        fn drop(&mut self) {
            // First, as the groups need one. It cannot fail: the thread still may have them.
            let _ = capabilities(libc::SYS_capset, &mut self.3);
            // SAFETY: plain integers and a live slice; these are the values that held before.
            unsafe {
                libc::setfsuid(self.0);
                libc::setfsgid(self.1);
                libc::syscall(libc::SYS_setgroups, self.2.len(), self.2.as_ptr());
            }
        }
    }
    let mut held = Capabilities::default();
    capabilities(libc::SYS_capget, &mut held)?;
    // SAFETY: getgroups fills a buffer of the length it is told. The raw setgroups changes this thread alone, as the
    // two setfs calls do. setfsuid reports through its next call whether it took effect.
    let back = unsafe {
        let count = check(libc::getgroups(0, ptr::null_mut()))?;
        let mut old = vec![0; count as usize];
        check(libc::getgroups(count, old.as_mut_ptr()))?;
        if libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) < 0 {
            return Err(io::Error::last_os_error());
        }
        let old_gid = libc::setfsgid(gid) as u32;
        Back(libc::setfsuid(uid) as u32, old_gid, old, held)
    };
    // SAFETY: setfsuid and setfsgid with -1 change nothing and tell the present value.
    let took = unsafe { libc::setfsuid(u32::MAX) as u32 == uid && libc::setfsgid(u32::MAX) as u32 == gid };
    let laid_down = if uid == 0 {
        Ok(())
    } else {
        capabilities(libc::SYS_capset, &mut held.map(|[_, permitted, inheritable]| [0, permitted, inheritable]))
    };
    let result = if took { laid_down.and_then(|()| act()) } else { Err(io::ErrorKind::PermissionDenied.into()) };
    drop(back);
    result
}

/// Sets an extended attribute, not following a link.
pub fn set_xattr(path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let name = CString::new(name)?;
    // SAFETY: both strings end in NUL and the value is a live slice of that length.
    check(unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) }).map(drop)
}

/// Whether a path has an extended attribute; a link is not followed.
pub fn has_xattr(path: &Path, name: &str) -> bool {
    let (Ok(path), Ok(name)) = (CString::new(path.as_os_str().as_bytes()), CString::new(name)) else { return false };
    // SAFETY: both strings end in NUL; with size 0 nothing is written.
    unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), ptr::null_mut(), 0) >= 0 }
}

/// Makes a mount, and all that is mounted below it, read-only.
pub fn make_read_only(at: &Path) -> io::Result<()> {
    let path = CString::new(at.as_os_str().as_bytes())?;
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

/// The path leads through no link and never out of the folder where it starts.
const THROUGH_NO_LINK: u64 = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS | libc::RESOLVE_NO_MAGICLINKS;

/// Opens a path that starts at a folder; `resolve` says which ways it may take (`RESOLVE_...`).
fn open_at(dir: &File, path: &Path, flags: libc::c_int, resolve: u64) -> io::Result<File> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: an all-zero open_how is valid; the pointer and size are those of a live one; the descriptor is new.
    unsafe {
        let mut how: libc::open_how = std::mem::zeroed();
        how.flags = (flags | libc::O_CLOEXEC) as u64;
        how.resolve = resolve;
        let size = std::mem::size_of::<libc::open_how>();
        let fd = libc::syscall(libc::SYS_openat2, dir.as_raw_fd(), path.as_ptr(), &raw const how, size);
        Ok(File::from_raw_fd(check(fd as libc::c_int)?))
    }
}

/// Opens a path below a folder, through no link and never leading out of it.
pub fn open_below(dir: &File, path: &Path, flags: libc::c_int) -> io::Result<File> {
    open_at(dir, path, flags | libc::O_PATH, THROUGH_NO_LINK)
}

/// As [`open_below`]; what is missing is made: folders, and at the end a folder or an empty file.
pub fn open_or_make(base: &File, path: &Path, is_dir: bool, umask: u32) -> io::Result<File> {
    match open_below(base, path, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        other => return other,
    }
    let mode = |mode: u32| Mode::from_bits_truncate(mode & !umask);
    let mut folder = base.try_clone()?;
    let mut names = path.components().peekable();
    while let Some(name) = names.next() {
        let name = Path::new(name.as_os_str());
        let made = if is_dir || names.peek().is_some() {
            mkdirat(&folder, name, mode(0o777))
        } else {
            let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            openat(&folder, name, flags, mode(0o666)).map(drop)
        };
        match made {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }
        folder = open_below(&folder, name, 0)?;
    }
    Ok(folder)
}

/// The folder where the path starts is its `/`: no link leads out of it.
const IN_ROOT: u64 = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;

/// Opens a file below `root` as if `root` were `/`.
pub fn open_in_root(root: &Path, path: &Path) -> io::Result<File> {
    open_at(&File::open(root)?, path, libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY, IN_ROOT)
}

/// The same, only to name it in other calls.
pub fn open_inside(root: &File, path: &Path) -> io::Result<File> {
    open_at(root, path, libc::O_PATH, IN_ROOT)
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

    #[test]
    fn a_user_comes_no_further_through_other_processes() {
        let mut other = Command::new("sleep").arg("1000").spawn().unwrap();
        let look = || std::fs::read_link(format!("/proc/{}/cwd", other.id())).map_err(|error| error.kind());
        let as_user = |uid| as_user(uid, uid, &[], || look().map_err(io::Error::from)).map_err(|error| error.kind());
        let seen = [look(), as_user(7001), look(), as_user(0)];
        other.kill().unwrap();
        other.wait().unwrap();
        let here = Ok(std::env::current_dir().unwrap());
        assert_eq!(seen, [here.clone(), Err(io::ErrorKind::PermissionDenied), here.clone(), here]);
    }
}
