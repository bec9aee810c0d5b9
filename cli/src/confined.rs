//! Tells a command that it runs for an SSH key, in the sandbox of `gpun-shell`.

use std::{io, path::Path};

/// Exists only in the sandbox. A variable would be passed on to jobs.
pub(crate) const MARKER_FILE: &str = "/.gpun-shell";

pub(crate) fn is_confined() -> bool {
    Path::new(MARKER_FILE).exists()
}

/// Call this before starting a program for an option. The start would fail anyway, but without saying why.
pub(crate) fn check_local_program() -> io::Result<()> {
    if is_confined() {
        return Err(io::Error::other("this account starts no programs outside of its jobs"));
    }
    Ok(())
}

/// Refuses a sealed job whose results would be written outside of the home. The first path is the job's folder.
///
/// This is no barrier: the sync agent runs outside of the sandbox, and follows links that are made later.
pub(crate) fn check_delivery(paths: &[String]) -> anyhow::Result<()> {
    let Some(home) = std::env::var_os("HOME").filter(|_| is_confined()) else { return Ok(()) };
    for path in paths.iter().map(|path| Path::new(&paths[0]).join(path)) {
        // The last parts need not exist yet, unless they lead upwards.
        let existing = path.ancestors().find(|above| above.ends_with("..") || above.symlink_metadata().is_ok());
        let is_in_home = existing.is_some_and(|above| above.canonicalize().is_ok_and(|real| real.starts_with(&home)));
        anyhow::ensure!(is_in_home, "{} is outside of your home: choose a path in {}", path.display(), home.display());
    }
    Ok(())
}
