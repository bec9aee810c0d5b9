//! Tells a command that it runs for an SSH key, in the sandbox of `gpun-shell`.

use std::{io, path::Path};

/// Exists only in the sandbox. A variable would be passed on to jobs.
pub(crate) const MARKER_FILE: &str = "/.gpun-shell";

/// Call this before starting a program for an option. The start would fail anyway, but without saying why.
pub(crate) fn check_local_program() -> io::Result<()> {
    if Path::new(MARKER_FILE).exists() {
        return Err(io::Error::other("this account starts no programs outside of its jobs"));
    }
    Ok(())
}
