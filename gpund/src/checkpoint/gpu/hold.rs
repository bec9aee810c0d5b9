//! Holds threads of a job with ptrace while the driver's own thread in the same process works. They go on when this process ends.

use std::{fs, io};

use nix::errno::Errno;
use nix::sys::ptrace::{self, Options};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::obstacle::Holder;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// Holds all threads of these processes of a frozen job but those in `except`, and thaws the job.
pub(super) fn hold(cgroups: &Cgroups, group: &str, pids: &[i32], except: &[i32]) -> io::Result<()> {
    // Frozen, none of them can end and leave its number to another.
    let members = cgroups.processes(&Linux, group);
    let mut held = Vec::new();
    for pid in pids.iter().filter(|pid| members.contains(pid)) {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        for thread in threads.filter(|thread| !except.contains(thread)).map(Pid::from_raw) {
            match ptrace::seize(thread, Options::PTRACE_O_TRACESYSGOOD).and_then(|()| ptrace::interrupt(thread)) {
                Ok(()) => held.push(thread),
                Err(Errno::ESRCH) => {}
                Err(error) => {
                    return Err(io::Error::other(format!(
                        "its GPU program cannot be held, as under a debugger: {error}"
                    )));
                }
            }
        }
    }
    cgroups.freeze(&Linux, group, false)?;
    held.into_iter().try_for_each(|thread| stop_of(thread).map(drop))
}

fn stop_of(thread: Pid) -> io::Result<WaitStatus> {
    Ok(waitpid(thread, Some(WaitPidFlag::__WALL))?)
}

/// Makes a held process let go of the devices that it has inherited and cannot use: its descriptors become `/dev/null`, and its
/// mappings inaccessible memory.
#[cfg(target_arch = "x86_64")]
pub(super) fn detach(holder: &Holder) -> io::Result<()> {
    let mut calls = calls::Calls::begin(holder.pid)?;
    let path = calls.put(b"/dev/null\0")?;
    let null = calls.make(libc::SYS_open, [path, libc::O_RDWR as u64, 0, 0, 0, 0])?;
    for descriptor in &holder.descriptors {
        calls.make(libc::SYS_dup3, [null, *descriptor, libc::O_CLOEXEC as u64, 0, 0, 0])?;
    }
    calls.make(libc::SYS_close, [null, 0, 0, 0, 0, 0])?;
    let flags = (libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE) as u64;
    for (address, length) in &holder.mappings {
        calls.make(libc::SYS_mmap, [*address, *length, libc::PROT_NONE as u64, flags, u64::MAX, 0])?;
    }
    calls.end()
}

/// `gpun doctor --gpu` finds this, and jobs with such processes are not tried then.
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn detach(_: &Holder) -> io::Result<()> {
    Err(io::Error::other("a forked process can be made to let go of a GPU on x86-64 only"))
}

#[cfg(target_arch = "x86_64")]
mod calls {
    use std::fs::{self, File};
    use std::io;
    use std::os::unix::fs::FileExt;

    use nix::sys::signal::{Signal, kill};

    use super::{Pid, WaitStatus, ptrace, stop_of};

    /// Below the stack pointer, so much belongs to the running function.
    const RED_ZONE: u64 = 128;

    /// System calls that a held process makes for us, with its own rights.
    pub struct Calls {
        pid: Pid,
        memory: File,
        before: libc::user_regs_struct,
        /// The address of a `syscall` instruction.
        instruction: u64,
        /// They came meanwhile, and are sent again.
        signals: Vec<Signal>,
    }

    impl Calls {
        pub fn begin(pid: i32) -> io::Result<Self> {
            let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
            let maps = fs::read(format!("/proc/{pid}/maps"))?;
            let find = || {
                let maps = String::from_utf8_lossy(&maps);
                let line = maps.lines().find(|line| line.ends_with("[vdso]"))?;
                let (start, mut code) = (u64::from_str_radix(line.split('-').next()?, 16).ok()?, [0; 8192]);
                let length = memory.read_at(&mut code, start).ok()?;
                Some(start + code[..length].windows(2).position(|pair| pair == [0x0f, 0x05])? as u64)
            };
            let instruction = find().ok_or_else(|| io::Error::other("a process that holds its GPU has no vDSO"))?;
            let pid = Pid::from_raw(pid);
            Ok(Self { pid, memory, before: ptrace::getregs(pid)?, instruction, signals: Vec::new() })
        }

        /// Puts bytes below its stack, and gives their address.
        pub fn put(&self, bytes: &[u8]) -> io::Result<u64> {
            let address = self.before.rsp.wrapping_sub(RED_ZONE + bytes.len() as u64);
            self.memory.write_all_at(bytes, address).map(|()| address)
        }

        pub fn make(&mut self, number: i64, [rdi, rsi, rdx, r10, r8, r9]: [u64; 6]) -> io::Result<u64> {
            // With `orig_rax` the kernel would restart the call in which the process was held.
            let (rip, rax, orig_rax) = (self.instruction, number as u64, u64::MAX);
            ptrace::setregs(
                self.pid,
                libc::user_regs_struct { rip, rax, orig_rax, rdi, rsi, rdx, r10, r8, r9, ..self.before },
            )?;
            for _entry_and_exit in 0..2 {
                self.until(|pid| ptrace::syscall(pid, None), |status| matches!(status, WaitStatus::PtraceSyscall(_)))?;
            }
            match ptrace::getregs(self.pid)?.rax as i64 {
                error @ -4095..0 => Err(io::Error::from_raw_os_error(-error as i32)),
                result => Ok(result as u64),
            }
        }

        /// Leaves it held as it was: at a stop after which the kernel restarts the call that it was in.
        pub fn end(mut self) -> io::Result<()> {
            ptrace::setregs(self.pid, self.before)?;
            let resume = |pid| ptrace::interrupt(pid).and_then(|()| ptrace::cont(pid, None));
            self.until(resume, |status| matches!(status, WaitStatus::PtraceEvent(..)))?;
            Ok(self.signals.iter().try_for_each(|signal| kill(self.pid, *signal))?)
        }

        fn until(&mut self, resume: fn(Pid) -> nix::Result<()>, is_there: fn(WaitStatus) -> bool) -> io::Result<()> {
            loop {
                resume(self.pid)?;
                match stop_of(self.pid)? {
                    status if is_there(status) => return Ok(()),
                    WaitStatus::Stopped(_, signal) if !self.signals.contains(&signal) => self.signals.push(signal),
                    WaitStatus::PtraceEvent(..) => {}
                    other => {
                        return Err(io::Error::other(format!("a process that holds its GPU does not obey: {other:?}")));
                    }
                }
            }
        }
    }
}
