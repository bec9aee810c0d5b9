//! Restores a job from its checkpoint.
//!
//! The steps are `fetch`, `install_private_folders`, `prepare_restore` and `restore`, in this order. `replicate` may
//! follow while the job runs.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use gpun_disk::Need;
use gpun_host::file::ignore_not_found;
use gpun_host::log::Discard as _;
use gpun_host::outage::Outage;
use gpun_init::ssh_files;
use gpun_proto::background::TrafficClass;
use gpund_store::data::Cache;

use crate::checkpoint::files::written::FilesChanged;
use crate::checkpoint::room::{self, NodeStores};
use crate::checkpoint::saving::salt::propose_salt;
use crate::checkpoint::stages::{Stage, StageTimer, Volume};
use crate::checkpoint::vault::spool::Spool;
use crate::checkpoint::vault::{FetchRequest, Vault, is_source_silent, is_unreachable};
use crate::checkpoint::{
    IMAGES_FOLDER, PRIVATE_FOLDERS, criu, files::named_files, memory::pages_in_memory, notes, saving::in_depot,
    saving::retention,
};
use crate::container::hosts::RESOLVER_COPY;
use crate::container::{fetched_folder, scratch_folder, ssh_client};
use crate::launch::error::{EXIT_SHORTAGE, Shortage, is_shortage};
use crate::launch::folder::{JobDir, NOTICE, STREAMS};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{LaunchSpec, UNREACHABLE_TIMEOUT};
use crate::step::away;
use crate::sys::{self, Linux, Sys, volume};

/// The exit code of `gpund-shim restore` when the job cannot continue on this node. Its last line of output says why.
pub const EXIT_NOT_ON_THIS_NODE: i32 = 66;

/// The exit code of `gpund-shim restore` when the job cannot continue on any node. Its last line of output says why.
pub const EXIT_OUTDATED: i32 = 67;

/// The files of the run folder that belong to one node or attempt, and so are not taken from a checkpoint.
const NOT_RESTORED: [&str; 5] =
    [RESOLVER_COPY, ssh_client::RULES_FILE, NOTICE, ssh_files::STAY, gpun_init::KEPT_TMP_FILE];

/// The file in the checkpoint's folder by which [`fetch`] asks for [`replicate`].
const REPLICA_MARK: &str = "needs-replica";

/// The mount point that runc keeps in a container's folder while CRIU restores that container.
const RUNC_MOUNT: &str = "criu-root";

/// CRIU logs these lines just before and just after it lets the restored processes run.
const RESUME_LINES: [&str; 2] = ["Running pre-resume scripts", "Tasks resumed."];

/// Downloads the checkpoint from which the job continues, if it has one. Waits for a vault that is unreachable, and
/// reports a [`Shortage`] if it stays so. It mounts files, so it must run in the supervisor's own mount namespace.
pub fn fetch(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let Some(manifest) = &spec.resume else { return Ok(()) };
    sys::raw::keep_freed_memory();
    let folder = dir.checkpoint();
    let fetched = fetched_folder(dir);
    let timer = StageTimer::start();
    let vault = open_for_replica(&spec, TrafficClass::Background)?;
    if let Err(error) = vault.adopt(&retention::newest_manifests(dir, &spec, retention::CHECKPOINTS_KEPT)) {
        tracing::warn!(%error, "cannot add the job's checkpoints to its index; they stay until the job is over");
    }
    let cache = in_depot::uses_depot(&spec).then(|| Cache::of_job(&spec).chunks_of(spec.job_id));
    let vault = vault.with_patience(UNREACHABLE_TIMEOUT).with_cache(cache);
    let claim = Arc::new(NodeStores::of_job(&spec).fetch_claim(Need::Start));
    let spool = Spool::of(spec.node_dir(), spec.job_id);
    let hold_pages = || pages_in_memory::hold(dir, &spec);
    let request = FetchRequest::new(manifest, &fetched, spec.resume_at).with_spool(spool).on_created(&hold_pages);
    // The private folders are unpacked on the file system on which the job gets them.
    let private = fetched_folder(&JobDir::new(dir.files()));
    let request = request.with_claim(Arc::clone(&claim)).with_volume_folder(&private);
    let unpacked = retry_while_unreachable(spec.moves.source_wait_s, || {
        // An earlier try may have left files, and the vault unpacks only into an empty folder.
        pages_in_memory::release(&Linux, dir);
        sys::tree::remove(&folder)?;
        sys::tree::remove(&private)?;
        for empty in [&fetched.join("checkpoint"), &private] {
            DirBuilder::new().recursive(true).mode(0o700).create(empty)?;
        }
        vault.unpack(&request, |named| {
            // The cache claims its own room for these files, so this only makes sure that their copies fit.
            claim.reserve(named.contents.iter().map(|(_, size)| *size).fold(0, u64::saturating_add))?;
            claim.reserve(0)?;
            Ok(named_files::receive(&spec, named)?)
        })
    });
    let unpacked = unpacked.map_err(|error| room::reword(error, "the node's disk has no room for its checkpoint"))?;
    propose_salt(dir, unpacked.salt)?;
    if unpacked.needs_replica {
        if vault.postpone_replica(manifest, spec.resume_at, spec.job_id)? {
            File::create(folder.join(REPLICA_MARK))?;
        } else {
            retry_while_unreachable(spec.moves.source_wait_s, || vault.replicate(manifest, spec.resume_at))?;
        }
    }
    if in_depot::uses_depot(&spec) {
        retention::prune(dir, &spec, false);
    }
    scratch_folder::receive(&Linux, dir, &spec)?;
    fs::rename(fetched.join(IMAGES_FOLDER), folder.join("img"))?;
    DirBuilder::new().mode(0o700).create(folder.join("work"))?;
    timer.record(&spec, Stage::Fetch, Volume { bytes: unpacked.bytes, transferred_bytes: vault.transferred_bytes() });
    Ok(())
}

fn open_for_replica(spec: &LaunchSpec, class: TrafficClass) -> io::Result<Vault> {
    Ok(room::for_writing(Vault::open_as(&spec.means.vault, class)?, spec, room::vault_claim(spec, Need::Checkpoint)))
}

/// With `source_wait_s`, a node that has the checkpoint and stays silent for that long makes the restore fail.
fn retry_while_unreachable<T>(source_wait_s: Option<u64>, mut act: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut outage = Outage::default();
    let source_wait = source_wait_s.map(|seconds| Duration::from_secs(seconds).min(UNREACHABLE_TIMEOUT));
    loop {
        match act() {
            Err(error) if is_source_silent(&error) && source_wait.is_some_and(|wait| outage.note_failure() >= wait) => {
                return Err(io::Error::other(error.to_string()));
            }
            Err(error) if is_unreachable(&error) && outage.note_failure() < UNREACHABLE_TIMEOUT => {
                std::thread::sleep(Duration::from_secs(1));
            }
            Err(error) if is_unreachable(&error) => return Err(Shortage(error.to_string()).into()),
            result => return result,
        }
    }
}

/// Returns whether the fetched checkpoint came from another node, so that [`replicate`] should follow the restore.
pub(crate) fn needs_replica(sys: &dyn Sys, dir: &JobDir) -> bool {
    sys.kind(&dir.checkpoint().join(REPLICA_MARK)).is_ok()
}

/// Stores on this node a durable copy of the checkpoint from which the job was restored. The job can then roll back
/// here without the node that saved it, and its next checkpoint stores only what has changed.
pub fn replicate(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let Some(manifest) = &spec.resume else { return Ok(()) };
    sys::raw::keep_freed_memory();
    let timer = StageTimer::start();
    let vault = open_for_replica(&spec, TrafficClass::Normal)?;
    retry_while_unreachable(None, || vault.replicate(manifest, spec.resume_at))?;
    retry_while_unreachable(None, || vault.confirm_replica(manifest, spec.resume_at))?;
    timer.record(&spec, Stage::Replicate, Volume { bytes: 0, transferred_bytes: vault.transferred_bytes() });
    Ok(())
}

/// Returns the lengths of a sealed job's output streams in the fetched checkpoint, in the order of [`STREAMS`].
///
/// The depot is told them, because it may hold output that the job wrote after the checkpoint.
pub fn stream_lengths(dir: &JobDir) -> Vec<u64> {
    let run = fetched_folder(dir).join("run");
    STREAMS.iter().map(|name| fs::metadata(run.join(name)).map_or(0, |metadata| metadata.len())).collect()
}

/// Moves the fetched private folders into place, except the run folder. Call it before the container is prepared.
pub fn install_private_folders(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    for name in PRIVATE_FOLDERS {
        let parent = JobDir::new(volume::parent_of(dir.path(), name));
        let source = fetched_folder(&parent).join(name);
        if name == "run" || sys.kind(&source).is_err() {
            continue;
        }
        let target = parent.path().join(name);
        sys.remove_tree(&target)?;
        sys.rename(&source, &target)?;
    }
    Ok(())
}

/// Completes a prepared container from the checkpoint: restores its run folder and its steps, and installs CRIU's
/// wrapper. Returns the arguments with which [`restore`] must start the OCI runtime.
pub fn prepare_restore(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<Vec<String>> {
    restore_run_folder(sys, dir)?;
    away::arrive(sys, dir, &spec.node_name)?;
    if !away::saved_steps(&dir.images()).is_empty() {
        // The processes that carry the steps' streams are outside the container, and must be there before the tasks.
        let arguments = [ShimMode::Steps.word(), dir.path().to_string_lossy().into_owned()];
        let (succeeded, output) = sys.run(Path::new("/proc/self/exe"), &arguments)?;
        if !succeeded {
            return Err(io::Error::other(output));
        }
    }
    let criu = spec.means.criu.as_ref().ok_or_else(|| io::Error::other("CRIU is not installed on this node"))?;
    criu::install_wrapper(sys, dir, criu, &spec.identity)?;
    Ok(runtime_arguments(dir, spec))
}

/// Moves the files of the fetched run folder into the prepared one, which is mounted already and cannot be replaced.
/// So the job keeps the `init` program with which it started, whatever version this node has.
fn restore_run_folder(sys: &dyn Sys, dir: &JobDir) -> io::Result<()> {
    let fetched_run = fetched_folder(dir).join("run");
    for name in sys.list(&fetched_run)? {
        if NOT_RESTORED.contains(&name.as_str()) {
            continue;
        }
        let target = dir.run().join(&name);
        if sys.remove_tree(&target).is_err() {
            sys.remove_file(&target)?;
        }
        sys.rename(&fetched_run.join(&name), &target)?;
    }
    Ok(())
}

fn runtime_arguments(dir: &JobDir, spec: &LaunchSpec) -> Vec<String> {
    let mut arguments = vec!["--root".to_owned(), spec.runc_root.to_string_lossy().into_owned(), "restore".to_owned()];
    arguments.extend(criu::folder_arguments(dir));
    arguments.extend(["--detach", "--tcp-established", "--file-locks"].map(str::to_owned));
    arguments.extend(["--bundle".to_owned(), dir.bundle().to_string_lossy().into_owned()]);
    arguments.extend(["--pid-file".to_owned(), dir.pid_file().to_string_lossy().into_owned()]);
    arguments.push(spec.container_id());
    arguments
}

/// Adapts the checkpoint to this machine, and replaces this process by the OCI runtime with these arguments.
///
/// Returns only on failure, with the cause and the exit code to use: [`EXIT_NOT_ON_THIS_NODE`], [`EXIT_OUTDATED`] or
/// [`EXIT_SHORTAGE`].
pub fn restore(dir: &JobDir, arguments: impl Iterator<Item = OsString>) -> (i32, io::Error) {
    let error = match prepare_runtime(dir) {
        Ok(mut runtime) => {
            let cause = runtime.args(arguments).exec();
            let program = Path::new(runtime.get_program()).display();
            io::Error::new(cause.kind(), format!("cannot start the OCI runtime {program}: {cause}"))
        }
        Err(error) => error,
    };
    let is_outdated =
        error.get_ref().is_some_and(|cause| cause.is::<FilesChanged>() || cause.is::<notes::CopyDiffers>());
    let code = if is_outdated {
        EXIT_OUTDATED
    } else if is_shortage(&error) {
        EXIT_SHORTAGE
    } else {
        EXIT_NOT_ON_THIS_NODE
    };
    (code, error)
}

/// Adapts the images to this machine, and returns the runtime's command without arguments.
fn prepare_runtime(dir: &JobDir) -> io::Result<Command> {
    let spec = dir.read_launch()?;
    notes::apply(dir, &spec)?;
    criu::free_pages_while_restoring(dir)?;
    let (uid, gid) = spec.user();
    let mut runtime = Command::new(&spec.runc);
    runtime.env("CRIU_CONFIG_FILE", notes::restore_options_file(dir));
    // CRIU recreates pipes as root. `gpun-preload` gives them to this user, who could not open `/dev/stdout` otherwise.
    runtime.env("GPUN_PIPE_OWNER", format!("{uid} {gid}"));
    Ok(runtime)
}

/// Returns why the restore failed, in the words of CRIU or of the OCI runtime.
pub fn restore_problem(dir: &JobDir) -> String {
    criu::explain_failure(dir, criu::RESTORE_LOG)
}

/// Unmounts what an interrupted restore left in the runtime's folder. Call it before that folder is removed: the mount
/// leads to the root file system that all jobs share, which would be removed with it.
pub fn unmount_remains(sys: &dyn Sys, spec: &LaunchSpec) {
    ignore_not_found(sys.unmount(&spec.runc_root.join(spec.container_id()).join(RUNC_MOUNT))).log_err();
}

/// Returns whether a job may have run for a moment although the runtime that restored it was killed.
///
/// CRIU resumes the processes only on runc's answer, and runc writes `state.json` before it answers. That file is also
/// missing after runc has cleaned up, and if `runc` is a link to another runtime. So its absence counts only beside
/// runc's mount point, or before CRIU has begun its log.
pub(crate) fn may_have_resumed(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> bool {
    let is_missing = |path: &Path| sys.kind(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    let folder = spec.runc_root.join(spec.container_id());
    if !spec.runc.ends_with("runc") || !is_missing(&folder.join("state.json")) {
        return true;
    }
    let has_criu_begun = !is_missing(&dir.checkpoint().join("work").join(criu::RESTORE_LOG));
    has_criu_begun && sys.kind(&folder.join(RUNC_MOUNT)).is_err()
}

/// Returns whether a job may have run for a moment although the runtime that restored it exited with an error, as it
/// does if it cannot write the pid file. The runtime has removed its own state by then, so only CRIU's log can tell.
pub(crate) fn may_have_resumed_before_error(dir: &JobDir) -> bool {
    let log = criu::read_log(dir, criu::RESTORE_LOG);
    // A full disk cuts the log short, and does not stop CRIU.
    let is_cut_short = !log.is_empty() && !log.ends_with('\n');
    is_cut_short || log.lines().any(|line| RESUME_LINES.iter().any(|words| line.ends_with(words)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::testing;

    #[test]
    fn crius_log_shows_whether_a_job_may_have_run_before_runc_failed() {
        let root = tempfile::tempdir().unwrap();
        let dir = JobDir::new(root.path().join("job"));
        assert!(!may_have_resumed_before_error(&dir));
        let work = dir.checkpoint().join("work");
        fs::create_dir_all(&work).unwrap();
        let rows = [
            ("", false),
            ("(00.06) Error (criu/cr-restore.c:2419): Restoring FAILED.\n", false),
            ("(00.06) Running pre-restore scripts\n", false),
            ("(00.06) Running pre-resume scripts\n", true),
            ("(00.06) Restore finished successfully. Tasks resumed.\n(00.07) Writing stats\n", true),
            ("(00.06) Running pre-restore scripts\n(00.0", true),
        ];
        for (log, expected) in rows {
            fs::write(work.join(criu::RESTORE_LOG), log).unwrap();
            assert_eq!(may_have_resumed_before_error(&dir), expected, "{log}");
        }
    }

    #[test]
    fn a_job_has_not_run_if_runc_was_killed_before_it_wrote_its_state() {
        // Columns: the runtime, whether CRIU has a log, the entries of the container's folder, and the answer.
        let rows: [(&str, bool, &[&str], bool); 6] = [
            ("runc", false, &[], false),
            ("runc", true, &[RUNC_MOUNT], false),
            ("runc", true, &[RUNC_MOUNT, "state.json"], true),
            ("runc", true, &["state.json"], true),
            ("runc", true, &[], true),
            ("crun", false, &[], true),
        ];
        for (program, has_log, entries, expected) in rows {
            let root = tempfile::tempdir().unwrap();
            let dir = JobDir::new(root.path().join("job"));
            let runc = Path::new("/usr/bin").join(program);
            let spec = LaunchSpec { runc, runc_root: root.path().join("runc"), ..testing::spec() };
            for entry in entries {
                fs::create_dir_all(spec.runc_root.join(spec.container_id()).join(entry)).unwrap();
            }
            if has_log {
                let work = dir.checkpoint().join("work");
                fs::create_dir_all(&work).unwrap();
                fs::write(work.join(criu::RESTORE_LOG), "").unwrap();
            }
            assert_eq!(may_have_resumed(&Linux, &dir, &spec), expected, "{program} {has_log} {entries:?}");
        }
    }
}
