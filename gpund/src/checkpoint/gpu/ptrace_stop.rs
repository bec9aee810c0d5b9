//! Stops threads of a job with ptrace while the driver's own thread in the same process works. The stopped threads
//! continue when this process exits.

use std::{fs, io};

use nix::errno::Errno;
use nix::sys::ptrace::{self, Options};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::obstacle::GpuHolder;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, raw};

/// The signals that the driver's thread still takes: those that it causes itself, and the two with which glibc reaches
/// every thread.
const UNBLOCKED_SIGNALS: [i32; 8] =
    [libc::SIGILL, libc::SIGTRAP, libc::SIGBUS, libc::SIGFPE, libc::SIGSEGV, libc::SIGSYS, 32, 33];

/// Stops all threads of these processes of a frozen job except `free_threads`, and thaws the job.
///
/// The free threads block signals from now on, and for good, so that a killed mover leaves nothing to undo. Otherwise
/// they would run the program's handlers while the stopped threads have its locks and its GPU memory is away.
pub(super) fn stop_and_thaw(cgroups: &Cgroups, group: &str, pids: &[i32], free_threads: &[i32]) -> io::Result<()> {
    // While the job is frozen, none of its processes can exit and leave its pid to another.
    let members = cgroups.processes(&Linux, group);
    let mut stopped = Vec::new();
    for pid in pids.iter().filter(|pid| members.contains(pid)) {
        for entry in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
            let Ok(thread) = entry.file_name().to_string_lossy().parse() else { continue };
            let thread = Pid::from_raw(thread);
            match ptrace::seize(thread, Options::PTRACE_O_TRACESYSGOOD).and_then(|()| ptrace::interrupt(thread)) {
                Ok(()) => stopped.push(thread),
                Err(Errno::ESRCH) => {}
                Err(error) => {
                    let why = format!("cannot attach to its GPU program, as happens under a debugger: {error}");
                    return Err(io::Error::other(why));
                }
            }
        }
    }
    cgroups.freeze(&Linux, group, false)?;
    for thread in stopped {
        let status = wait_for_stop(thread)?;
        if free_threads.contains(&thread.as_raw()) {
            release_without_signals(thread, status)?;
        }
    }
    Ok(())
}

/// Lets a thread that has stopped with `status` continue, with its signals blocked.
fn release_without_signals(thread: Pid, status: WaitStatus) -> io::Result<()> {
    let taken_signal = match status {
        WaitStatus::Exited(..) | WaitStatus::Signaled(..) => return Ok(()),
        // The kernel queues this signal again, because it is blocked when the thread continues.
        WaitStatus::Stopped(_, signal) => Some(signal),
        _ => None,
    };
    let mut mask = u64::MAX;
    for signal in UNBLOCKED_SIGNALS {
        mask &= !(1 << (signal - 1));
    }
    raw::set_signal_mask_of(thread.as_raw(), mask)?;
    Ok(ptrace::detach(thread, taken_signal)?)
}

fn wait_for_stop(thread: Pid) -> io::Result<WaitStatus> {
    Ok(waitpid(thread, Some(WaitPidFlag::__WALL))?)
}

/// Makes a stopped process release the GPU devices that it has inherited by forking and cannot use. Its descriptors
/// become `/dev/null`, and its mappings inaccessible memory.
#[cfg(target_arch = "x86_64")]
pub(super) fn detach_from_gpus(holder: &GpuHolder) -> io::Result<()> {
    let mut injector = injection::SyscallInjector::begin(holder.pid)?;
    let path = injector.push_bytes(b"/dev/null\0")?;
    let null = injector.syscall(libc::SYS_open, [path, libc::O_RDWR as u64, 0, 0, 0, 0])?;
    for descriptor in &holder.descriptors {
        injector.syscall(libc::SYS_dup3, [null, *descriptor, libc::O_CLOEXEC as u64, 0, 0, 0])?;
    }
    injector.syscall(libc::SYS_close, [null, 0, 0, 0, 0, 0])?;
    let flags = (libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE) as u64;
    for (address, length) in &holder.mappings {
        injector.syscall(libc::SYS_mmap, [*address, *length, libc::PROT_NONE as u64, flags, u64::MAX, 0])?;
    }
    injector.finish()
}

/// Fails on this architecture. `gpun doctor --gpu` notices that, and jobs with forked processes are then not tried.
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn detach_from_gpus(_: &GpuHolder) -> io::Result<()> {
    Err(io::Error::other("detaching a forked process from a GPU works only on x86-64"))
}

#[cfg(target_arch = "x86_64")]
mod injection {
    use std::fs::{self, File};
    use std::io;
    use std::os::unix::fs::FileExt;

    use nix::sys::signal::{Signal, kill};

    use super::{Pid, WaitStatus, ptrace, wait_for_stop};

    /// The bytes below the stack pointer that belong to the running function.
    const RED_ZONE_BYTES: u64 = 128;

    /// Makes a stopped process execute system calls, with its own rights.
    pub(super) struct SyscallInjector {
        pid: Pid,
        memory: File,
        saved_registers: libc::user_regs_struct,
        /// The address of a `syscall` instruction.
        instruction: u64,
        /// The signals that arrived meanwhile. They are sent again at the end.
        signals: Vec<Signal>,
    }

    /// Returns the address of a `syscall` instruction in the vDSO, which every process has mapped.
    fn find_syscall_instruction(maps: &str, memory: &File) -> Option<u64> {
        const SYSCALL: [u8; 2] = [0x0f, 0x05];
        let line = maps.lines().find(|line| line.ends_with("[vdso]"))?;
        let start = u64::from_str_radix(line.split('-').next()?, 16).ok()?;
        let mut code = [0; 8192];
        let length = memory.read_at(&mut code, start).ok()?;
        let offset = code[..length].windows(2).position(|pair| pair == SYSCALL)?;
        Some(start + offset as u64)
    }

    fn interrupt_and_continue(pid: Pid) -> nix::Result<()> {
        ptrace::interrupt(pid)?;
        ptrace::cont(pid, None)
    }

    impl SyscallInjector {
        pub(super) fn begin(pid: i32) -> io::Result<Self> {
            let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
            let maps = fs::read(format!("/proc/{pid}/maps"))?;
            let instruction = find_syscall_instruction(&String::from_utf8_lossy(&maps), &memory)
                .ok_or_else(|| io::Error::other("a process that holds its GPU has no vDSO"))?;
            let pid = Pid::from_raw(pid);
            Ok(Self { pid, memory, saved_registers: ptrace::getregs(pid)?, instruction, signals: Vec::new() })
        }

        /// Writes bytes below the process's stack, and returns their address.
        pub(crate) fn push_bytes(&self, bytes: &[u8]) -> io::Result<u64> {
            let address = self.saved_registers.rsp.wrapping_sub(RED_ZONE_BYTES + bytes.len() as u64);
            self.memory.write_all_at(bytes, address)?;
            Ok(address)
        }

        /// Executes a system call, and returns its result.
        pub(super) fn syscall(&mut self, number: i64, [rdi, rsi, rdx, r10, r8, r9]: [u64; 6]) -> io::Result<u64> {
            let registers = libc::user_regs_struct {
                rip: self.instruction,
                rax: number as u64,
                // Otherwise the kernel would restart the system call in which the process was stopped.
                orig_rax: u64::MAX,
                rdi,
                rsi,
                rdx,
                r10,
                r8,
                r9,
                ..self.saved_registers
            };
            ptrace::setregs(self.pid, registers)?;
            for _entry_and_exit in 0..2 {
                self.resume_until(
                    |pid| ptrace::syscall(pid, None),
                    |status| matches!(status, WaitStatus::PtraceSyscall(_)),
                )?;
            }
            match ptrace::getregs(self.pid)?.rax as i64 {
                error @ -4095..0 => Err(io::Error::from_raw_os_error(-error as i32)),
                result => Ok(result as u64),
            }
        }

        /// Restores the registers, and leaves the process stopped as it was: at a stop after which the kernel restarts
        /// the system call that it was in.
        pub(super) fn finish(mut self) -> io::Result<()> {
            ptrace::setregs(self.pid, self.saved_registers)?;
            self.resume_until(interrupt_and_continue, |status| matches!(status, WaitStatus::PtraceEvent(..)))?;
            for signal in &self.signals {
                kill(self.pid, *signal)?;
            }
            Ok(())
        }

        /// Resumes the process until it reaches the wanted kind of stop, and collects the signals that it gets.
        fn resume_until(
            &mut self,
            resume: fn(Pid) -> nix::Result<()>,
            is_wanted: fn(WaitStatus) -> bool,
        ) -> io::Result<()> {
            loop {
                resume(self.pid)?;
                match wait_for_stop(self.pid)? {
                    status if is_wanted(status) => return Ok(()),
                    WaitStatus::Stopped(_, signal) if !self.signals.contains(&signal) => self.signals.push(signal),
                    WaitStatus::PtraceEvent(..) => {}
                    other => {
                        return Err(io::Error::other(format!(
                            "a process that holds its GPU has stopped unexpectedly: {other:?}"
                        )));
                    }
                }
            }
        }
    }
}
