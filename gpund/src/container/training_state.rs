//! Checks, before a container with `--checkpoint=training` starts, where its saves will end up.
//!
//! Only the node knows which of the container's folders are removed with it. The ranks would report a save there like
//! any other. A script can name another folder after this check, so the ranks get a list with which they repeat it.

use std::io;
use std::path::{Path, PathBuf};

use super::hostroot::Bind;
use super::rootfs::{PreparedRoot, below};
use super::target::ContainerView;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::launch::training::{FOLDER_LIST, has_run_before, state_folder_in};
use crate::sys::Sys;

/// The storage behind a path of the container.
#[derive(Debug, PartialEq, Eq)]
enum Backing {
    /// The path is this one on the host, which outlives the container.
    Host(PathBuf),
    /// The path is in a folder that is removed with the container.
    Private,
    /// The path is in the container's root file system.
    Root,
}

/// Refuses a state folder that is removed with the container. Adds a warning to `root` if a job that has run before
/// finds no saves.
pub(super) fn check(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    root: &mut PreparedRoot,
) -> Result<(), PrepareError> {
    let Some(training) = &spec.training else { return Ok(()) };
    // A sealed job's save counts only once it is in the depot, and a restored job has passed this check before.
    if spec.sealed.is_some() || spec.resume.is_some() {
        return Ok(());
    }
    let Some(state) = state_folder_in(&root.env) else { return Ok(()) };
    let view = ContainerView { sys, root: &|path| sys.kind(&below(&root.rootfs, path)), private: dir.path() };
    // Nothing can be saved behind a loop of links, and the ranks report that themselves.
    let Ok(resolved) = view.resolve(&root.binds, &state) else { return Ok(()) };
    match backing_of(&resolved, &root.binds, dir) {
        Backing::Host(folder) => {
            let expects_saves = training.has_saves || (!training.is_best && has_run_before(&spec.env));
            if spec.part.is_none() && expects_saves && is_missing_or_empty(sys, &folder) {
                root.warning.get_or_insert_default().push_str(&no_saves_warning(spec, &state));
            }
            Ok(())
        }
        // The root of a job without an image is read-only, so the ranks report that they cannot save.
        Backing::Root if matches!(spec.root, Root::Host { .. }) => Ok(()),
        // A fit finds in the list of folders that it cannot be saved, and says so.
        _ if training.is_best => Ok(()),
        Backing::Root | Backing::Private => Err(refusal(&state)),
    }
}

/// Writes the list of the folders that outlive the container, and of the job's output files.
/// `docs/users/training-protocol.md` has its format.
pub(super) fn write_folder_list(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    root: &PreparedRoot,
) -> Result<(), PrepareError> {
    let Some(state) = spec.training_folder_in_container() else { return Ok(()) };
    let mut list = list_entry(b'=', &state);
    if spec.sealed.is_some() {
        // A sealed job's save counts only if it is in the folder that the node sends to the depot.
        let view = ContainerView { sys, root: &|path| sys.kind(&below(&root.rootfs, path)), private: dir.path() };
        let resolved = view.resolve(&root.binds, &state).unwrap_or_else(|_| state.clone());
        list.extend(list_entry(b'+', &resolved));
    } else {
        for bind in &root.binds {
            list.extend(list_entry(if is_private(bind, dir) { b'-' } else { b'+' }, &bind.target));
        }
    }
    for output in [&root.stdio.stdout, &root.stdio.stderr] {
        list.extend(list_entry(b'>', output.as_path()));
    }
    let file = dir.run().join(FOLDER_LIST);
    sys.create(&file, &list, 0o644, None).map_err(on_node("cannot write", &file))?;
    Ok(())
}

fn list_entry(sign: u8, folder: &Path) -> Vec<u8> {
    let mut entry = vec![sign];
    entry.extend_from_slice(folder.as_os_str().as_encoded_bytes());
    entry.push(0);
    entry
}

fn is_private(bind: &Bind, dir: &JobDir) -> bool {
    bind.source.starts_with(dir.path())
}

/// Returns the storage behind a path without links. `binds` are in the order in which they are mounted.
fn backing_of(path: &Path, binds: &[Bind], dir: &JobDir) -> Backing {
    for bind in binds.iter().rev() {
        let Ok(rest) = path.strip_prefix(&bind.target) else { continue };
        if is_private(bind, dir) {
            return Backing::Private;
        }
        return Backing::Host(bind.source.join(rest));
    }
    if path.starts_with("/dev") { Backing::Private } else { Backing::Root }
}

/// Returns false if that is not known, as when a file server does not let root look.
fn is_missing_or_empty(sys: &dyn Sys, folder: &Path) -> bool {
    match sys.list(folder) {
        Ok(names) => names.is_empty(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn refusal(state: &Path) -> PrepareError {
    PrepareError::request(format!(
        "cannot save the training in {}, which is removed with the container; set GPUN_TRAINING_STATE to a folder \
         that all nodes share, and mount it if you use an image",
        state.display()
    ))
}

fn no_saves_warning(spec: &LaunchSpec, state: &Path) -> String {
    format!(
        "{}: warning: this job has run before, but {} has nothing in {}, so a training that saves there begins at \
         step 0; if that folder is on a local disk, set GPUN_TRAINING_STATE to one that all nodes share\n",
        spec.signature(),
        spec.node_name,
        state.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::training::TrainingSpec;
    use crate::sys::record::RecordingSys;
    use crate::sys::text::RawText;

    /// Returns a job without an image that works in `/var/tmp/w`, and its root.
    fn job_and_root(state: &str, variable: &str) -> (LaunchSpec, PreparedRoot) {
        let env = vec![RawText::from(format!("GPUN_TRAINING_STATE={state}").as_str()), RawText::from(variable)];
        let training = Some(TrainingSpec { seed: 1, state: state.into(), is_named: true, ..TrainingSpec::default() });
        let job = LaunchSpec { training, env: env.clone(), ..spec() };
        let mounts = [
            ("/jobs/7.2/tmp", "/tmp"),
            ("/jobs/7.2/scratch", "/local"),
            ("/jobs/7.2/vartmp", "/var/tmp"),
            ("/var/tmp/w", "/var/tmp/w"),
        ];
        let binds = mounts.map(|(source, target)| Bind::plain(Path::new(source), Path::new(target), false));
        let root = PreparedRoot {
            rootfs: "/skeleton".into(),
            read_only: true,
            binds: binds.into(),
            placements: Vec::new(),
            entrypoint: Vec::new(),
            env,
            work_dir: job.work_dir.clone(),
            stdio: job.stdio.clone(),
            warning: None,
        };
        (job, root)
    }

    /// Checks such a job, and returns its warning.
    fn check_job(state: &str, variable: &str) -> Result<Option<String>, PrepareError> {
        let sys = RecordingSys::with(&[("/var/tmp/w/saved/1", "")]);
        let (job, mut root) = job_and_root(state, variable);
        check(&sys, &JobDir::new("/jobs/7.2"), &job, &mut root)?;
        Ok(root.warning)
    }

    #[test]
    fn the_ranks_are_told_which_folders_outlive_the_container() {
        let sys = RecordingSys::with(&[("/jobs/7.2/run/script", "")]);
        let (job, mut root) = job_and_root("/var/tmp/w/s", "A=1");
        (root.stdio.stdout, root.stdio.stderr) = ("/out".into(), "/err".into());
        write_folder_list(&sys, &JobDir::new("/jobs/7.2"), &job, &root).unwrap();
        let list = sys.files.borrow()[Path::new("/jobs/7.2/run/training-folders")].clone().unwrap();
        assert_eq!(list, b"=/var/tmp/w/s\0-/tmp\0-/local\0-/var/tmp\0+/var/tmp/w\0>/out\0>/err\0");
    }

    #[test]
    fn a_state_folder_that_is_removed_with_the_container_is_refused() {
        for state in ["/tmp/s", "/var/tmp/s", "/dev/shm/s", "/local/7/s", "/var/tmp/w/../s"] {
            let error = check_job(state, "A=1").unwrap_err();
            assert!(error.reason.contains("set GPUN_TRAINING_STATE"), "{state}: {}", error.reason);
        }
        assert_eq!(check_job("/var/tmp/w/.gpun-training/7", "A=1").unwrap(), None);
    }

    #[test]
    fn a_job_that_starts_again_is_told_if_its_node_has_no_saves() {
        let warning = check_job("/var/tmp/w/lost", "SLURM_RESTART_COUNT=1").unwrap().unwrap();
        assert!(warning.contains("has nothing in /var/tmp/w/lost"), "{warning}");
        assert_eq!(check_job("/var/tmp/w/saved", "SLURM_RESTART_COUNT=1").unwrap(), None);
    }
}
