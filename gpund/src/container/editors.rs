//! A session's own folders for editors. An editor notes its server's process number and port in the home, which all jobs of a user
//! share: a window for one job would find the server of another.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gpun_init::door::EDITORS;

use super::hostroot::Bind;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Sys, as_user, ensure_dir};

/// In the job's folder.
pub(crate) const FOLDER: &str = "editors";

/// Makes the folders, unless a checkpoint has brought them, and gives their binds. Where the user cannot make the mount point in the
/// home, an editor could not install itself either.
pub(super) fn binds(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let (folder, who) = (dir.path().join(FOLDER), &spec.identity);
    let is_restored = spec.resume.is_some();
    let mut binds = Vec::new();
    for name in EDITORS.into_iter().filter(|_| spec.moves.session && who.home.as_path().parent().is_some()) {
        let (own, target) = (folder.join(name), who.home.as_path().join(name));
        let make = || Ok(target.is_dir() || fs::create_dir(&target).is_ok());
        // A restored job has the mounts that it had.
        if if is_restored {
            sys.kind(&own).is_ok()
        } else {
            as_user(who.uid, who.gid, &who.groups, make).unwrap_or(false)
        } {
            let made = ensure_dir(sys, &folder, 0o755, None)
                .and_then(|()| ensure_dir(sys, &own, 0o700, Some((who.uid, who.gid))));
            made.map_err(on_node("cannot make", &own))?;
            binds.push(Bind::plain(&own, &target, false));
        }
    }
    Ok(binds)
}

/// True if a mount's source is one of these folders, wherever the supervisor has mounted it.
pub(crate) fn is_one(dir: &JobDir, source: &Path) -> bool {
    EDITORS.into_iter().any(|name| is_same(&dir.path().join(FOLDER).join(name), source))
}

/// True if both paths lead to one file. The second is looked at only if the first is there.
pub(crate) fn is_same(own: &Path, other: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
    identity(own).is_some_and(|own| identity(other) == Some(own))
}
