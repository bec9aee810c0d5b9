//! Provides the Python package and the control directory to the containers of a job with `--checkpoint=training`. A job
//! with a slice of a GPU gets the package too.
//!
//! Both are ordinary files in the run folder, and no mounts. So a checkpoint of memory carries them, and CRIU finds a
//! file of the control directory that a rank had open. They belong to root, except the control directory's `reports`.
//! What the job writes there counts towards the limit on its private folders, like `/tmp`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::hostroot::Bind;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::launch::training::{CONTROL_DIR, PYTHON, REPORTS, SAVES, in_container};
use crate::sys::{FileKind, Linux, Sys, ensure_dir, ensure_dirs, ignore_not_found};

/// The files of the Python package, each with its path below `/.gpun/python`. The build script lists them.
static PACKAGE: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/python_package.rs"));

/// The folder beside `gpun-init` that holds this build's package. A supervisor may be of another build than its daemon.
const INSTALLED_FOLDER: &str = concat!("python-", env!("PYTHON_PACKAGE_HASH"));

const REPORTS_MODE: u32 = 0o700;
const STATE_MODE: u32 = 0o700;

/// Fills the run folder, and returns the binds that the container needs besides. Does nothing for other jobs.
pub(super) fn provide(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let mut binds = Vec::new();
    let run = dir.run();
    if spec.training.is_some() || spec.gpu_slices().next().is_some() {
        write_package(sys, &run, spec).map_err(on_node("cannot fill", &run))?;
    }
    let Some(training) = &spec.training else { return Ok(binds) };
    make_folders(sys, &run, spec).map_err(on_node("cannot fill", &run))?;
    // The container of a step is two levels below its job's folder, and shares the job's control directory.
    if spec.part.is_some()
        && let Some(job) = dir.path().ancestors().nth(2)
    {
        binds.push(Bind::plain(&JobDir::new(job).run().join(CONTROL_DIR), &in_container(CONTROL_DIR), false));
        // The spool is sent to the state folder of the job's own container, and this step has another one.
        let holder = spec.mounts.iter().rfind(|mount| training.state.as_path().starts_with(mount.target.as_path()));
        if !spec.mounts_training_folder() && holder.is_some_and(|mount| mount.source != mount.target) {
            let room = super::spool::room_file(&JobDir::new(job));
            ignore_not_found(sys.remove_file(&room)).map_err(on_node("cannot remove", &room))?;
        }
    }
    if spec.mounts_training_folder() {
        let state = training.state.as_path();
        match make_state_folder(sys, spec, state) {
            Ok(real) => binds.push(Bind::of_user(&real, &in_container(SAVES), false)),
            // The folder is then not in the list of those that outlive the container, and a fit says so.
            Err(error) if training.is_best => tracing::debug!(%error, "cannot create the folder of the saves"),
            Err(error) => {
                return Err(PrepareError::request(format!(
                    "cannot create {}, in which the training is saved: {error}; set GPUN_TRAINING_STATE to a mounted \
                     folder",
                    state.display()
                )));
            }
        }
    }
    Ok(binds)
}

/// Makes the state folder below the working folder, and returns its real path. It acts as the user, so a link leads
/// only where the user may go, and a file server need not trust root.
fn make_state_folder(sys: &dyn Sys, spec: &LaunchSpec, state: &Path) -> io::Result<PathBuf> {
    let folders: Vec<&Path> = state.ancestors().take_while(|folder| *folder != spec.work_dir.as_path()).collect();
    for folder in folders.into_iter().rev() {
        let mode = if folder == state { STATE_MODE } else { 0o777 & !spec.umask };
        if let Err(error) = sys.make_dir_as(folder, mode, &spec.identity)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }
    }
    sys.reach(state, &spec.identity)
}

/// Puts the package into a node's folder, so that a job's start need not write it.
pub(crate) fn install_package(node_dir: &Path) -> io::Result<()> {
    for (name, content) in PACKAGE {
        let file = node_dir.join(INSTALLED_FOLDER).join(name);
        if !fs::read(&file).is_ok_and(|found| found == *content) {
            ensure_dirs(&Linux, file.parent().unwrap_or(node_dir))?;
            ignore_not_found(fs::remove_file(&file))?;
            let new = file.with_added_extension("new");
            Linux.create(&new, content, 0o644, None)?;
            Linux.set_mode(&new, 0o644)?;
            fs::rename(new, file)?;
        }
    }
    Ok(())
}

fn write_package(sys: &dyn Sys, run: &Path, spec: &LaunchSpec) -> io::Result<()> {
    let installed = spec.init.with_file_name(INSTALLED_FOLDER);
    // A job that may be able to change root's files gets its own.
    let may_link = spec.identity.uid != 0 && spec.sealed.is_none() && sys.kind(&installed).is_ok();
    ensure_dirs(sys, &run.join(PYTHON).join("gpunion"))?;
    for (name, content) in PACKAGE {
        let file = run.join(PYTHON).join(name);
        if !may_link || sys.link(&installed.join(name), &file).is_err() {
            sys.create(&file, content, 0o644, None)?;
        }
    }
    Ok(())
}

fn make_folders(sys: &dyn Sys, run: &Path, spec: &LaunchSpec) -> io::Result<()> {
    if spec.mounts_training_folder() {
        ensure_dir(sys, &run.join(SAVES), 0o755, None)?;
    }
    ensure_dir(sys, &run.join(CONTROL_DIR), 0o755, None)?;
    ensure_dir(sys, &run.join(CONTROL_DIR).join(REPORTS), REPORTS_MODE, Some((spec.identity.uid, spec.identity.gid)))
}

/// Makes the job's user the owner of the restored `reports`. The run folder of a sealed job's checkpoint arrives as
/// root's.
pub(crate) fn reopen_control_dir(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if spec.training.is_none() {
        return Ok(());
    }
    let control_dir = dir.run().join(CONTROL_DIR);
    let reports = control_dir.join(REPORTS);
    if sys.kind(&control_dir)? != FileKind::Dir || sys.kind(&reports)? != FileKind::Dir {
        return Err(io::Error::other(format!(
            "{} in its checkpoint is not a folder",
            in_container(CONTROL_DIR).display()
        )));
    }
    sys.own(&reports, REPORTS_MODE, (spec.identity.uid, spec.identity.gid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::launch::training::TrainingSpec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn only_a_job_with_the_option_gets_package_and_control_dir_and_its_steps_share_the_control_dir() {
        let training =
            Some(TrainingSpec { seed: 1, state: "/data/p/saves".into(), is_named: true, ..TrainingSpec::default() });
        let sys = RecordingSys::with(&[("/jobs/7.2/run/script", ""), ("/jobs/7.2/containers/step_0/run/script", "")]);
        let dir = JobDir::new("/jobs/7.2");
        assert!(provide(&sys, &dir, &spec()).unwrap().is_empty());
        assert!(sys.acts.borrow().is_empty());

        let job = LaunchSpec { training, ..spec() };
        assert!(provide(&sys, &dir, &job).unwrap().is_empty());
        for name in ["python/sitecustomize.py", "python/gpunion/__init__.py", "training/reports"] {
            assert!(sys.kind(&dir.run().join(name)).is_ok(), "{name}");
        }

        let step = LaunchSpec { part: Some("step_0".to_owned()), ..job };
        let binds = provide(&sys, &JobDir::new("/jobs/7.2/containers/step_0"), &step).unwrap();
        assert_eq!(binds, [Bind::plain(Path::new("/jobs/7.2/run/training"), Path::new("/.gpun/training"), false)]);
    }

    #[test]
    fn jobs_share_the_installed_package_unless_they_could_change_it() {
        use std::os::unix::fs::MetadataExt;

        let node = tempfile::tempdir().unwrap();
        let installed = node.path().join(INSTALLED_FOLDER);
        let [(torn, _), (missing, _)] = [PACKAGE[0], PACKAGE[1]];
        install_package(node.path()).unwrap();
        fs::write(installed.join(torn), "torn").unwrap();
        install_package(node.path()).unwrap();
        fs::remove_file(installed.join(missing)).unwrap();
        for (uid, links) in [(0, 1), (1000, 2)] {
            let mut job = LaunchSpec { init: node.path().join("gpun-init"), ..spec() };
            job.identity.uid = uid;
            let run = node.path().join(uid.to_string());
            write_package(&Linux, &run, &job).unwrap();
            assert!(PACKAGE.iter().all(|(name, content)| fs::read(run.join(PYTHON).join(name)).unwrap() == *content));
            assert_eq!(fs::metadata(run.join(PYTHON).join(torn)).unwrap().nlink(), links);
        }
    }

    #[test]
    fn the_state_folder_is_made_once_and_as_the_user() {
        let sys = RecordingSys::with(&[("/w/train.py", "")]);
        let job = LaunchSpec { work_dir: "/w".into(), umask: 0o002, ..spec() };
        let state = Path::new("/w/all/7");
        for _ in 0..2 {
            assert_eq!(make_state_folder(&sys, &job, state).unwrap(), state);
        }
        let uid = job.identity.uid;
        assert_eq!(*sys.acts.borrow(), [format!("mkdir /w/all 775 as {uid}"), format!("mkdir /w/all/7 700 as {uid}")]);
    }
}
