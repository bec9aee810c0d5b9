//! Lets a job's `poll` and `sleep` go on after a checkpoint.
//!
//! The kernel continues such a wait from a state that CRIU cannot read, so CRIU makes it fail with `EINTR`. A program
//! without signal handlers does not expect that: `tail -f` exits, and `sleep(3)` returns early. So CRIU is shown the
//! registers of a call that is simply made again.

use std::ffi::{c_long, c_uint, c_void};

use libc::{pid_t, user_regs_struct};

/// The kernel's own results of an interrupted call that it would continue, and of one that it would make again.
const ERESTART_RESTARTBLOCK: u64 = -516_i64 as u64;
const ERESTARTNOHAND: u64 = -514_i64 as u64;

/// A longer wait is not begun anew, because with periodic checkpoints it might never end.
const REPEATED_MAX_S: u64 = 30;

type Ptrace = unsafe extern "C" fn(c_uint, pid_t, *mut c_void, *mut c_void) -> c_long;

/// Replaces `ptrace(2)`.
///
/// # Safety
/// As for the C function. Linux passes its variadic arguments like fixed ones.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn ptrace(request: c_uint, pid: pid_t, address: *mut c_void, data: *mut c_void) -> c_long {
    // SAFETY: the C library has this function. For this request `data` is an `iovec`, whose length the kernel has set.
    unsafe {
        let real = std::mem::transmute::<*mut c_void, Ptrace>(libc::dlsym(libc::RTLD_NEXT, c"ptrace".as_ptr()));
        let result = real(request, pid, address, data);
        if result == 0 && request == libc::PTRACE_GETREGSET && address.addr() == libc::NT_PRSTATUS as usize {
            let buffer = *data.cast::<libc::iovec>();
            if buffer.iov_len == size_of::<user_regs_struct>() {
                let read_word = |at: u64| real(libc::PTRACE_PEEKDATA, pid, at as _, std::ptr::null_mut()) as u64;
                repeat_wait(&mut *buffer.iov_base.cast(), read_word);
            }
        }
        result
    }
}

/// `read_word` reads the process's memory, and returns `u64::MAX` after an error.
fn repeat_wait(registers: &mut user_regs_struct, read_word: impl Fn(u64) -> u64) {
    if registers.rax != ERESTART_RESTARTBLOCK {
        return;
    }
    let mut call = registers.orig_rax as c_long;
    // After an earlier pause only the code says which call it was, if that is `mov eax, NUMBER; syscall`.
    if call == libc::SYS_restart_syscall
        && let [_, 0xb8, number, 0, 0, 0, 0x0f, 0x05] = read_word(registers.rip.wrapping_sub(8)).to_le_bytes()
    {
        call = number.into();
    }
    // The kernel has written the rest of the time to `rest`. A program that asks for it in another place uses it itself.
    let is_repeatable_sleep = |time: u64, rest: u64| rest == time || (rest == 0 && read_word(time) < REPEATED_MAX_S);
    let is_repeatable = match call {
        // A negative time has no end.
        libc::SYS_poll => (registers.rdx as i32) < REPEATED_MAX_S as i32 * 1000,
        libc::SYS_nanosleep => is_repeatable_sleep(registers.rdi, registers.rsi),
        libc::SYS_clock_nanosleep => is_repeatable_sleep(registers.rdx, registers.r10),
        _ => false,
    };
    if is_repeatable {
        registers.orig_rax = call as u64;
        registers.rax = ERESTARTNOHAND;
    }
}
