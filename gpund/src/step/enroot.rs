//! Provides `enroot list` and `enroot remove` for a job's named containers.
//!
//! Under Pyxis such containers are enroot's, and SkyPilot gives up unless it finds its own there. The script is in the
//! `PATH` only of steps that start after the job's first named container, so no other job seems to have enroot.

use std::io;

use crate::launch::folder::JobDir;
use crate::sys::{FileKind, Linux, Sys, ensure_dir};

/// The script's folder in the job's run folder.
const FOLDER: &str = "pyxis";

/// The caller must hold the lock for the creation of containers.
pub(super) fn install(job: &JobDir) -> io::Result<()> {
    let folder = job.run().join(FOLDER);
    ensure_dir(&Linux, &folder, 0o755, None)?;
    // A forged checkpoint may have brought a link of that name.
    if Linux.kind(&folder)? != FileKind::Dir {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let script = folder.join("enroot");
    if Linux.kind(&script).is_err() {
        Linux.create(&script, include_bytes!("enroot.sh"), 0o755, None)?;
    }
    Ok(())
}

/// Puts the script, if the job has it, first in the `PATH` of a step in the job's own container.
pub(super) fn add_to_path(job: &JobDir, environment: &mut [Vec<u8>]) {
    if Linux.kind(&job.run().join(FOLDER)).is_err() {
        return;
    }
    for entry in environment {
        if let Some(folders) = entry.strip_prefix(b"PATH=") {
            *entry = [format!("PATH={}/{FOLDER}:", gpun_init::RUN_DIR).as_bytes(), folders].concat();
        }
    }
}
