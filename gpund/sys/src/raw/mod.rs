//! Safe wrappers for the system calls that need unsafe code. Calls of libraries are in [`super::cuda`] and
//! [`super::pmix`].
//!
//! A closure passed to `pre_exec` runs between fork and exec. It must not allocate or take locks.
#![allow(unsafe_code)]

mod file;
mod loop_device;
mod mount;
mod notify;
mod process;
mod socket;
mod terminal;
mod user;

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub use self::{file::*, loop_device::*, mount::*, notify::*, process::*, socket::*, terminal::*, user::*};

/// Turns the negative result of a failed call into its error.
fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn c_path(path: &Path) -> io::Result<CString> {
    Ok(CString::new(path.as_os_str().as_bytes())?)
}
