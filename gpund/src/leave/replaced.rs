//! Programs that an upgrade has replaced under a job, above all the `gpun` that is its `srun`. A restore needs the very file that was
//! mapped, and gets it in the job's run folder.
//!
//! One that was replaced before the dump is in the checkpoint as a deleted file, and CRIU cannot make it again where the container is
//! read-only. A `gpun` that was replaced after the dump was kept by the upgrade, in the cluster's folder.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use gpun_proto::folders::earlier_gpun;

use super::files;
use crate::hostroot::is_system;
use crate::spec::LaunchSpec;

/// Returns the list of files with their new paths, and puts what the checkpoint lacks into `run`.
///
/// # Errors
/// The images are damaged, or `run` cannot be written.
pub fn provide(spec: &LaunchSpec, images: &Path, list: &[u8], run: &Path) -> io::Result<Vec<u8>> {
    let deleted = match fs::read(images.join("remap-fpath.img")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        remaps => files::deleted(&remaps?)?,
    };
    let mut needed = BTreeSet::new();
    let list = files::relocated(list, |file| {
        let path = Path::new(OsStr::from_bytes(file.name));
        let is_gpun = path.ends_with("gpun");
        if deleted.contains(&file.id) {
            return (is_gpun || is_system(path)).then(|| format!("deleted-{}", file.id));
        }
        let kept = earlier_gpun(spec.cluster_dir()?, file.size.filter(|_| is_gpun)?);
        let name = kept.file_name().filter(|_| kept.is_file())?.to_string_lossy().into_owned();
        needed.insert((kept, name.clone()));
        Some(name)
    })?;
    // Only root writes in `run`.
    needed.into_iter().try_for_each(|(kept, name)| fs::copy(kept, run.join(name)).map(drop))?;
    Ok(list)
}
