//! The entry point of `gpun`. The name under which the program is called selects one of Slurm's commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(gpun_cli::run(std::env::args_os()))
}

/// Takes the place of `getpwuid_r`, and always fails. `build.rs` says why the C library's must not run.
///
/// `std::env::home_dir` calls it if `HOME` is unset. Without this function GNU ld does not link the program, and LLD
/// links a call of address 0.
#[expect(unsafe_code, reason = "the linker finds it by this name")]
#[unsafe(no_mangle)]
extern "C" fn __wrap_getpwuid_r() -> std::ffi::c_int {
    nix::libc::ENOSYS
}
