//! Explains early what [`gpun_depot::sandbox`] would refuse. Nothing here is a barrier.

use std::{io, path::Path};

pub(crate) use gpun_depot::sandbox::is_confined;

/// Call this before starting a program for an option. The start would fail anyway, but without saying why.
pub(crate) fn check_local_program() -> io::Result<()> {
    if is_confined() {
        return Err(io::Error::other("this account starts no programs outside of its jobs"));
    }
    Ok(())
}

/// Refuses a sealed job that would run, only to find that its results cannot be written. The first path is its folder.
pub(crate) fn check_delivery(paths: &[String]) -> anyhow::Result<()> {
    let Some(home) = std::env::var_os("HOME").filter(|_| is_confined()) else { return Ok(()) };
    let home = Path::new(&home).canonicalize()?;
    for path in paths.iter().map(|path| Path::new(&paths[0]).join(path)) {
        // The last parts need not exist yet, unless they lead upwards.
        let existing = path.ancestors().find(|above| above.ends_with("..") || above.symlink_metadata().is_ok());
        let is_in_home = existing.is_some_and(|above| above.canonicalize().is_ok_and(|real| real.starts_with(&home)));
        anyhow::ensure!(is_in_home, "{} is outside of your home: choose a path in {}", path.display(), home.display());
    }
    Ok(())
}
