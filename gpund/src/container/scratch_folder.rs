//! Provides a job with a folder of its own on the node's local disk, at the path of `scratch` in `gpund.toml`.
//!
//! The files lie in a *store* on that disk, which only root can enter. The supervisor binds them into the job's folder,
//! where a checkpoint finds them beside `/tmp`. A job keeps its path when it moves. On a node without such a disk its
//! files lie in the job's folder itself.
//!
//! The folder is private to the job, so `--container-mounts` does not find it. Every image has it under its own path.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;

use super::hostroot::Bind;
use super::{check_target, fetched_folder, saved_order};
use crate::launch::entry::JobEntry;
use crate::launch::error::{PrepareError, Shortage, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;
use crate::sys::{FileKind, Sys, ensure_dir, ignore_not_found};

/// The subfolder of a job's folder in which the supervisor sees the files.
pub(crate) const FOLDER: &str = JobEntry::Scratch.name();

/// The subfolder of a store that the job sees.
const FILES: &str = "files";

/// The file in the run folder with the value of `SLURM_TMPDIR`, which `gpun-init` reads.
const TMPDIR_FILE: &str = "tmpdir";

/// The folder's path in a job that works in the node's folder itself, or writes its output there.
const SPARE_TARGET: &str = "/run/gpunion-scratch";

/// Prepares the job's scratch folder and returns its bind, or `None` if the job has none. `needed` are the node's
/// folders that the bind must not cover.
pub(super) fn provide(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    needed: &[&Path],
) -> Result<Option<Bind>, PrepareError> {
    if spec.sealed.is_some() {
        return Ok(None);
    }
    let provided = if spec.part.is_some() {
        Ok(share_with_step(sys, dir))
    } else if spec.resume.is_some() {
        reopen(sys, dir)
    } else {
        create(sys, dir, spec, needed)
    };
    let disk = spec.folders.scratch.as_deref().unwrap_or(dir.path());
    let Some(bind) = provided.map_err(on_node("cannot make the job's scratch folder in", disk))? else {
        return Ok(None);
    };
    let file = dir.run().join(TMPDIR_FILE);
    let tmpdir = bind.target.join(spec.job_id.to_string());
    sys.create(&file, tmpdir.as_os_str().as_bytes(), 0o644, None).map_err(on_node("cannot write", &file))?;
    Ok(Some(bind))
}

fn create(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, needed: &[&Path]) -> io::Result<Option<Bind>> {
    let Some(disk) = &spec.folders.scratch else { return Ok(None) };
    let disk = disk.canonicalize()?;
    let files = make_store(sys, dir, &disk)?.join(FILES);
    sys.make_dir(&files, 0o1777, None)?;
    let owner = (spec.identity.uid, spec.identity.gid);
    sys.make_dir(&files.join(spec.job_id.to_string()), 0o700, Some(owner))?;
    let target = if needed.contains(&disk.as_path()) { Path::new(SPARE_TARGET) } else { disk.as_path() };
    Ok(Some(Bind::plain(&mount_store(sys, dir)?, target, false)))
}

/// Returns a line for the user of a new job if its scratch folder covers files that the node has for the job, as a
/// site's prolog may put into `/local/JOBID`. They are not moved, because they may be older, and would go with the job.
pub(super) fn warning(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Option<String> {
    if spec.resume.is_some() || spec.part.is_some() {
        return None;
    }
    let covered = recorded_target(sys, &dir.run())?.join(spec.job_id.to_string());
    if !matches!(sys.kind(&covered), Ok(FileKind::Dir)) || sys.list(&covered).ok()?.is_empty() {
        return None;
    }
    Some(format!(
        "{}: warning: this job has a {} of its own, and cannot see the files that {} has there; copy input in the job \
         or in a task prolog\n",
        spec.signature(),
        covered.display(),
        spec.node_name
    ))
}

/// Returns the bind of a restored job's folder, whose files are in place already.
fn reopen(sys: &dyn Sys, dir: &JobDir) -> io::Result<Option<Bind>> {
    let Some(target) = recorded_target(sys, &fetched_folder(dir).join("run")) else { return Ok(None) };
    Ok(Some(Bind::plain(&mount_store(sys, dir)?, &target, false)))
}

/// Returns the bind of a job's folder for the container of one of its steps, which is two levels below the job's.
fn share_with_step(sys: &dyn Sys, dir: &JobDir) -> Option<Bind> {
    let job = JobDir::new(dir.path().ancestors().nth(2)?);
    let target = recorded_target(sys, &job.run())?;
    let source = if saved_order::is_overlaid(&job, FOLDER) { job.entry(JobEntry::Scratch) } else { files(sys, &job) };
    Some(Bind::plain(&source, &target, false))
}

/// Returns the path of the job's scratch folder on its disk.
pub(super) fn files(sys: &dyn Sys, dir: &JobDir) -> PathBuf {
    store_of(sys, dir).map_or_else(|| dir.entry(JobEntry::Scratch), |store| store.join(FILES))
}

/// Returns the path at which the job with this run folder has its scratch folder.
fn recorded_target(sys: &dyn Sys, run: &Path) -> Option<PathBuf> {
    let tmpdir = RawText(sys.read(&run.join(TMPDIR_FILE)).ok()?);
    let target = tmpdir.as_path().parent()?;
    check_target(target).ok().map(|()| target.to_owned())
}

pub(crate) fn store_of(sys: &dyn Sys, dir: &JobDir) -> Option<PathBuf> {
    match sys.kind(&dir.entry(JobEntry::ScratchLink)) {
        Ok(FileKind::Link(store)) => Some(store),
        _ => None,
    }
}

/// Makes an empty store in `disk`, a path without links. Its name is random, because users may write there too.
fn make_store(sys: &dyn Sys, dir: &JobDir, disk: &Path) -> io::Result<PathBuf> {
    remove(sys, dir)?;
    let store = nix::unistd::mkdtemp(&disk.join(".gpunion.XXXXXX"))?;
    if !sys.only_root_changes(&store)? {
        sys.remove_dir(&store)?;
        return Err(io::Error::other("users could rename what is in it: give it to root, with mode 755 or 1777"));
    }
    sys.symlink(&store, &dir.entry(JobEntry::ScratchLink))?;
    Ok(store)
}

/// Binds the store's files into the job's folder, if the job has a store. Returns the path in the job's folder.
fn mount_store(sys: &dyn Sys, dir: &JobDir) -> io::Result<PathBuf> {
    let folder = dir.entry(JobEntry::Scratch);
    ensure_dir(sys, &folder, 0o1777, None)?;
    if let Some(store) = store_of(sys, dir) {
        sys.bind(&store.join(FILES), &folder)?;
    }
    Ok(folder)
}

/// Moves the scratch folder of a fetched checkpoint onto this node's local disk, if there are both.
pub(crate) fn receive(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    let fetched = fetched_folder(dir).join(FOLDER);
    let Some(disk) = &spec.folders.scratch else { return Ok(()) };
    if spec.sealed.is_some() || !matches!(sys.kind(&fetched), Ok(FileKind::Dir)) {
        return Ok(());
    }
    let files = make_store(sys, dir, &disk.canonicalize()?)?.join(FILES);
    // `mv` copies if the disk is another file system.
    let arguments = ["LC_ALL=C", "mv", "--", &fetched.to_string_lossy(), &files.to_string_lossy()].map(str::to_owned);
    let (succeeded, output) = sys.run(Path::new("env"), &arguments)?;
    if !succeeded && output.contains("No space left on device") {
        return Err(Shortage(format!("{} has no room for its scratch folder", disk.display())).into());
    }
    if !succeeded {
        let cause = output.lines().next().unwrap_or_default();
        return Err(io::Error::other(format!("cannot move its scratch folder to {}: {cause}", disk.display())));
    }
    Ok(())
}

/// Removes the job's store, if it has one.
pub(crate) fn remove(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    let Some(store) = store_of(sys, dir) else { return Ok(()) };
    // The bind exists only in the supervisor's mount namespace.
    sys.unmount(&dir.entry(JobEntry::Scratch)).log_err();
    // An epilog may have removed the store, and a user may have made something else under its name since.
    if matches!(sys.only_root_changes(&store), Ok(true)) {
        sys.remove_tree(&store)?;
    }
    ignore_not_found(sys.remove_file(&dir.entry(JobEntry::ScratchLink)))
}
