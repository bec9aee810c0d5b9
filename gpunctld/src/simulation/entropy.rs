//! Replaces the system's random numbers on one thread. Hash maps, tokio and openraft all take their seeds from them.

use std::cell::RefCell;

use gpun_sim::dice::Dice;
use nix::libc;

thread_local! {
    static DICE: RefCell<Option<Dice>> = const { RefCell::new(None) };
}

pub(super) fn seed_this_thread(seed: u64) {
    DICE.set(Some(Dice::new(seed)));
}

/// Takes the place of the C library's function in the test program.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[allow(unsafe_code, reason = "the libraries take no generator as an argument")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    DICE.with_borrow_mut(|dice| {
        // SAFETY: the system call has the same contract as this function.
        let Some(dice) = dice else {
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize };
        };
        for index in 0..length {
            // SAFETY: the index is within the caller's buffer.
            unsafe { buffer.add(index).write(dice.number() as u8) };
        }
        length as isize
    })
}
