//! Creates a session's private folders for the servers of remote editors.
//!
//! An editor records its server's pid and port in the home, which all jobs of a user share. Without private folders, a
//! window for one job would connect to the server of another.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gpun_init::ssh_files::EDITORS;

use super::hostroot::Bind;
use crate::launch::entry::JobEntry;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{Sys, as_user, ensure_dir};

/// The subfolder of a job's folder that holds the editors' folders.
pub(crate) const FOLDER: &str = JobEntry::Editors.name();

/// Makes the editors' folders, unless a checkpoint has brought them, and returns their binds. An editor is skipped if
/// the user cannot make its mount point in the home, because it could not install itself there either.
pub(super) fn binds(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let user = &spec.identity;
    let home = user.home.as_path();
    let mut binds = Vec::new();
    if !spec.moves.session || home.parent().is_none() {
        return Ok(binds);
    }
    let folder = dir.entry(JobEntry::Editors);
    for name in EDITORS {
        let source = folder.join(name);
        let target = home.join(name);
        // A restored job must get the same mounts that it had before.
        let is_wanted =
            if spec.resume.is_some() { sys.kind(&source).is_ok() } else { ensure_mount_point(&target, user) };
        if !is_wanted {
            continue;
        }
        ensure_dir(sys, &folder, 0o755, None).map_err(on_node("cannot create", &source))?;
        ensure_dir(sys, &source, 0o700, Some((user.uid, user.gid))).map_err(on_node("cannot create", &source))?;
        binds.push(Bind::plain(&source, &target, false));
    }
    Ok(binds)
}

/// Makes the folder `target` as the user unless it exists. Returns false if that fails.
fn ensure_mount_point(target: &Path, user: &Identity) -> bool {
    as_user(user.uid, user.gid, &user.groups, || Ok(target.is_dir() || fs::create_dir(target).is_ok())).unwrap_or(false)
}

/// Returns true if a mount's source is one of the editors' folders, wherever the supervisor has staged it.
pub(crate) fn is_editor_folder(dir: &JobDir, source: &Path) -> bool {
    EDITORS.into_iter().any(|name| is_same_file(&dir.entry(JobEntry::Editors).join(name), source))
}

/// Returns true if both paths lead to the same file. `other` is examined only if `own` exists.
pub(crate) fn is_same_file(own: &Path, other: &Path) -> bool {
    let Ok(own) = fs::metadata(own) else { return false };
    fs::metadata(other).is_ok_and(|other| other.dev() == own.dev() && other.ino() == own.ino())
}
