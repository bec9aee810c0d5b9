//! Makes a restored `/dev/shm` list its names in the order of its archive, which is the order that it had.
//!
//! tar creates the files in that order, but most kernels list the newest name of a tmpfs first. Renaming each file in
//! the order of its listing reverses that, and changes nothing on a kernel that lists the oldest first.

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Forks if tar would extract an archive with these arguments, and then returns only in the child. The parent waits for
/// it, puts the files in order, and exits.
pub(crate) fn follow_extraction(arguments: &[&CStr]) {
    let Some([_, folder]) = arguments.windows(2).find(|pair| pair[0] == c"--directory") else { return };
    if !arguments.contains(&c"--extract") {
        return;
    }
    // SAFETY: this process is a child of CRIU with one thread. The only pointer leads to a live integer.
    unsafe {
        // CRIU's handler would collect the child.
        libc::signal(libc::SIGCHLD, libc::SIG_DFL);
        let child = libc::fork();
        if child == 0 {
            return;
        }
        let mut status = 0;
        let is_extracted = child > 0 && libc::waitpid(child, &raw mut status, 0) == child && status == 0;
        let is_done = is_extracted && rename_all(Path::new(OsStr::from_bytes(folder.to_bytes()))).is_ok();
        libc::_exit(if is_done { 0 } else { 1 });
    }
}

/// No process of the job runs yet, so no folder can become a link meanwhile.
fn rename_all(top: &Path) -> io::Result<()> {
    let mut pending = vec![top.to_owned()];
    while let Some(folder) = pending.pop() {
        let entries = fs::read_dir(&folder)?.collect::<io::Result<Vec<_>>>()?;
        if entries.is_empty() {
            continue;
        }
        let modified = fs::metadata(&folder)?.modified()?;
        let mut spare = folder.join("spare");
        while spare.symlink_metadata().is_ok() {
            spare.add_extension("x");
        }
        for entry in entries {
            fs::rename(entry.path(), &spare)?;
            fs::rename(&spare, entry.path())?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            }
        }
        File::open(folder)?.set_modified(modified)?;
    }
    Ok(())
}
