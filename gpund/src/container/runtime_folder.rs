//! Provides a plain job without an image with a `/run/user/UID` of its own, which moves with it as `/tmp` does.
//!
//! A login session has that folder, and programs such as Podman remember its path in the user's home.

use std::path::Path;

use super::hostroot::Bind;
use crate::launch::entry::JobEntry;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Sys, ensure_dir};

/// The parent of the user's folder is bound, so that all users can share one skeleton.
const TARGET: &str = "/run/user";

/// Makes the folder, unless a checkpoint has brought it, and returns its bind. Returns `None` if one of the job's
/// `other` binds needs the place.
pub(super) fn provide(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    other: &[Bind],
) -> Result<Option<Bind>, PrepareError> {
    let folder = dir.entry(JobEntry::RunUser);
    let bind = Bind::plain(&folder, Path::new(TARGET), false);
    // A restored job must get the same mounts that it had before.
    if spec.resume.is_some() {
        return Ok(sys.kind(&folder).is_ok().then_some(bind));
    }
    if spec.sealed.is_some() || other.iter().any(|bind| overlaps(&bind.target)) {
        return Ok(None);
    }
    let user = &spec.identity;
    let own = folder.join(user.uid.to_string());
    ensure_dir(sys, &folder, 0o755, None).map_err(on_node("cannot create", &folder))?;
    ensure_dir(sys, &own, 0o700, Some((user.uid, user.gid))).map_err(on_node("cannot create", &own))?;
    Ok(Some(bind))
}

fn overlaps(target: &Path) -> bool {
    target.starts_with(TARGET) || Path::new(TARGET).starts_with(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn a_job_has_the_folder_if_it_began_with_it() {
        // Columns: the job is restored, a folder that its checkpoint has brought, another bind, and the result.
        let rows = [
            (false, "tmp", "/run/lock", true),
            (false, "tmp", "/run/user/7001/work", false),
            (false, "tmp", "/run", false),
            (true, "tmp", "/run/lock", false),
            (true, JobEntry::RunUser.name(), "/run/lock", true),
        ];
        for (is_restored, brought, other, is_provided) in rows {
            let file = format!("/j/{brought}/x");
            let sys = RecordingSys::with(&[(file.as_str(), "")]);
            let mut spec = spec();
            spec.resume = is_restored.then(|| "manifest".to_owned());
            let binds = [Bind::plain(Path::new(other), Path::new(other), false)];
            let bind = provide(&sys, &JobDir::new("/j"), &spec, &binds).unwrap();
            assert_eq!(bind.is_some(), is_provided, "{is_restored} {brought} {other}");
        }
    }
}
