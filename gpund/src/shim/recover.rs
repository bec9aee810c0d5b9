//! Finds and removes what a launch left behind when its supervisor or its runtime was killed, or the power failed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_host::mountinfo;
use gpun_init::ScriptExit;
use gpun_node::agent::Key;
use gpun_node::phase::{ExitCause, ExitKind, ExitRecord, Inspection, Leaving, Phase, Usage};
use gpun_proto::pb::DepotOccasion;

use super::spool_sender::SpoolSender;
use super::{socket, spool_target, supervisor};
use crate::checkpoint::saving::waiting_dump;
use crate::container::hostroot::mount_points;
use crate::container::spool;
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, is_missing_or_torn, read_json};
use crate::launch::pending_upload::PendingUpload;
use crate::launch::spec::LaunchSpec;
use crate::sys::Sys;
use crate::sys::cgroup::Cgroups;
use crate::sys::volume::Volume;

/// The most rounds of killing an orphaned OCI runtime, a millisecond apart.
const RUNTIME_KILL_ROUNDS: u32 = 2_000;

/// The reason why [`clean_orphan`] failed.
#[derive(Debug, thiserror::Error)]
pub enum CleanError {
    /// The job is not an orphan.
    #[error("the supervisor of {0} is still running; send the request to it instead")]
    Alive(PathBuf),
    /// A file in the job's folder cannot be read or written.
    #[error("cannot read or write in {path}")]
    Folder {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// Something of the job could not be removed. The caller should try again later.
    #[error("cannot clean up {path} completely; will try again")]
    Left {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl CleanError {
    fn folder(dir: &JobDir) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Folder { path: dir.path().into(), source }
    }

    fn left(dir: &JobDir) -> impl FnOnce(io::Error) -> Self {
        |source| Self::Left { path: dir.path().into(), source }
    }
}

/// Reads a job's phase from its folder, and tests the supervisor's lock. Fails with `NotFound` if there is no folder.
pub fn inspect(job_dir: &Path) -> io::Result<Inspection> {
    let dir = JobDir::new(job_dir);
    std::fs::metadata(dir.path())?;
    // The lock is tested first, because a supervisor writes exit.json before it releases the lock.
    let shim_alive = dir.shim_alive()?;
    let phase = match (dir.read_exit()?, dir.read_running()?) {
        (Some(exit), _) => Phase::Ended(exit),
        (None, Some(running)) => Phase::Running(running),
        (None, None) => Phase::Creating,
    };
    Ok(Inspection { phase, shim_alive })
}

/// Removes everything of a launch whose supervisor has died, and writes its `exit.json`.
///
/// The record holds the script's own end if the script got that far, the checkpoint of a dump that has outlasted the
/// supervisor, or else [`ExitKind::NodeFailed`]. If there is a record already, it is returned and nothing else is done.
pub fn clean_orphan(sys: &dyn Sys, job_dir: &Path) -> Result<ExitRecord, CleanError> {
    let dir = JobDir::new(job_dir);
    // The lock is held to the end, so that no supervisor starts meanwhile.
    let Some(_lock) = dir.lock().map_err(CleanError::folder(&dir))? else {
        return Err(CleanError::Alive(job_dir.into()));
    };
    if let Some(exit) = dir.read_exit().map_err(CleanError::folder(&dir))? {
        return Ok(exit);
    }
    let record = match dir.read_launch() {
        Ok(spec) => {
            // The record is built first, because it reads the cgroup and files that are removed next.
            let record = orphan_record(sys, &dir, &spec).map_err(CleanError::folder(&dir))?;
            remove_remains(sys, &dir, &spec, &record).map_err(CleanError::left(&dir))?;
            record
        }
        // launch.json is not flushed to disk, so a power cut can take it, together with all of the job's processes.
        Err(error) if is_missing_or_torn(&error) => clean_after_power_cut(sys, &dir)?,
        Err(error) => return Err(CleanError::folder(&dir)(error)),
    };
    dir.write_exit(&record).map_err(CleanError::folder(&dir))?;
    Ok(record)
}

/// Cleans up after an attempt that has lost its `launch.json`, and returns its end.
fn clean_after_power_cut(sys: &dyn Sys, dir: &JobDir) -> Result<ExitRecord, CleanError> {
    let record = power_cut_record(sys, dir.path()).map_err(CleanError::folder(dir))?;
    unmount_below(sys, &[dir.path()]).map_err(CleanError::left(dir))?;
    // Without a readable label the files cannot be sent, but they stay in the outbox for the operator.
    if PendingUpload::unpacked(dir).path().exists() && has_files(dir) {
        PendingUpload::pack(dir, DepotOccasion::Rescued).map_err(CleanError::folder(dir))?;
    }
    // Without the launch, the runtime's state is looked for where a node normally keeps it.
    if let Some(node_dir) = dir.path().ancestors().nth(2) {
        let container_id = format!("job_{}.{}", record.job_id, record.attempt);
        sys.remove_tree(&node_dir.join("runc").join(container_id)).log_err();
    }
    Ok(record)
}

/// Builds the end of an attempt of which only the folder's name is left.
fn power_cut_record(sys: &dyn Sys, job_dir: &Path) -> io::Result<ExitRecord> {
    let key = job_dir.file_name().and_then(|name| name.to_str()).and_then(Key::parse);
    let key = key.ok_or_else(|| io::Error::other("it is not a job's folder, and its launch.json is damaged"))?;
    let reason = "the machine lost power, and the job's files with it".to_owned();
    Ok(ExitRecord::unstarted(key, ExitKind::NodeFailed, reason, sys.now_ms()))
}

/// Reads the script's end, which process 1 writes before it exits.
pub(super) fn read_script_end(sys: &dyn Sys, dir: &JobDir) -> Option<ScriptExit> {
    ScriptExit::decode(&sys.read(&dir.run().join("exit")).ok()?)
}

fn orphan_record(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<ExitRecord> {
    // The supervisor died during the epilog or an upload. Its record may name the job's checkpoint or its save.
    if let Ok(record) = read_json(&dir.before_epilog()).or_else(|_| read_json(&dir.entry(JobEntry::BeforeUpload))) {
        return Ok(record);
    }
    let cgroups = Cgroups::detect(sys)?;
    let cgroup = spec.cgroup();
    let started_ms = dir.read_running()?.map_or(0, |running| running.started_ms);
    let end = read_script_end(sys, dir);
    let saved_steps = crate::step::record::StepFiles::usage_of_saved_steps(dir.path());
    let tasks = crate::launch::usage::at_end(dir, end.as_ref(), saved_steps);
    // The depot takes a sealed job's results after its end only if the node has announced that.
    let can_deliver = spec.sealed.is_none() || (is_announced(dir) && !may_have_lost_writes(dir));
    let leaving = waiting_dump::stored(dir);
    let (kind, end) = match end {
        _ if leaving.is_some() => {
            (ExitKind::Exited, ScriptExit { signal: libc::SIGKILL as u8, ..ScriptExit::default() })
        }
        Some(end) if can_deliver => (ExitKind::Exited, end),
        _ => {
            let reason = "the job's supervisor was killed, and the job with it".to_owned();
            (ExitKind::NodeFailed, ScriptExit { reason, ..ScriptExit::default() })
        }
    };
    Ok(ExitRecord {
        job_id: spec.job_id,
        attempt: spec.attempt,
        kind,
        code: end.code,
        signal: end.signal,
        oom: cgroups.oom_kills(sys, &cgroup) > 0,
        reason: Some(end.reason).filter(|reason| !reason.is_empty()),
        started_ms,
        ended_ms: sys.now_ms(),
        usage: Usage { energy_j: crate::gpu::monitor::read_energy_j(dir), ..cgroups.usage(sys, &cgroup) },
        drain: None,
        leaving,
        training: None,
        tasks,
        gpu_history: crate::gpu::monitor::read_history(dir).map(Box::new),
        cause: Some(ExitCause::Other),
        files: Default::default(),
    })
}

/// Only the supervisor can find out whether all of a volume has reached the disk. It does so before it packs the files.
fn may_have_lost_writes(dir: &JobDir) -> bool {
    Volume::of(dir.path()).is_some() || matches!(PendingUpload::packed(dir).occasion(), Ok(DepotOccasion::Rescued))
}

fn is_announced(dir: &JobDir) -> bool {
    let uploads = [PendingUpload::unpacked(dir), PendingUpload::packed(dir)];
    uploads.iter().any(|upload| upload.attempt().is_ok_and(|attempt| attempt.files.ticket().is_some()))
}

/// Returns whether a sealed job's files are in its folder, where they may be half packed.
fn has_files(dir: &JobDir) -> bool {
    dir.has_own_files() || JobDir::new(PendingUpload::unpacked(dir).path()).has_own_files()
}

/// Moves a sealed job's files into the node's outbox, unless its supervisor has done so.
fn rescue_files(dir: &JobDir, spec: &LaunchSpec, record: &ExitRecord) -> io::Result<()> {
    let is_prepared = PendingUpload::unpacked(dir).path().exists();
    // The supervisor of an earlier version prepares no pending upload.
    if spec.sealed.is_none() || !spec.has_depot() || !(is_prepared || dir.has_own_files()) {
        return Ok(());
    }
    let occasion = if !has_files(dir) || !dir.running().exists() {
        DepotOccasion::NotStarted
    } else if matches!(record.leaving, Some(Leaving::Saved { .. })) {
        DepotOccasion::Saved
    } else if record.kind == ExitKind::Exited {
        DepotOccasion::Ended
    } else {
        DepotOccasion::Rescued
    };
    PendingUpload::prepare(dir, spec)?;
    PendingUpload::pack(dir, occasion)?;
    Ok(())
}

/// Sends a plain job's spool, unless its supervisor has done so. The ranks find out whether the save is complete.
fn rescue_spool(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, cgroups: &Cgroups) -> io::Result<()> {
    if !spool::folder(dir).exists() {
        return Ok(());
    }
    let state = spool_target::read(dir)?;
    let state = state.ok_or_else(|| io::Error::other("only its container could reach the folder of its saves"))?;
    supervisor::release_resources(sys, spec, cgroups)?;
    let sent = SpoolSender::of_orphan(dir, spec, state)?.send();
    sent.and(spool::remove(dir))
}

/// Removes an orphan's runtime, mounts, processes, cgroups, files and socket.
fn remove_remains(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, record: &ExitRecord) -> io::Result<()> {
    kill_workers(sys, &dir.bundle())?;
    let state = spec.runc_root.join(spec.container_id());
    if sys.kind(&state).is_ok() {
        let args = ["--root", &spec.runc_root.to_string_lossy(), "delete", "--force", &spec.container_id()];
        // This may fail for a half-made container. The steps below remove what it leaves.
        sys.run(&spec.runc, &args.map(str::to_owned)).log_err();
    }
    let unmounted = unmount_below(sys, &[dir.path(), &state]);
    let cgroups = Cgroups::detect(sys)?;
    // This comes before the clean-up and stops it on failure, because that would remove the only copy of a sealed job's
    // results.
    rescue_files(dir, spec, record)?;
    rescue_spool(sys, dir, spec, &cgroups).warn_err("cannot send the spool of a job without a supervisor");
    let cleaned = supervisor::clean(sys, dir, spec, &cgroups);
    let socket_removed = socket::remove_socket(sys, dir);
    unmounted.and(cleaned).and(socket_removed)
}

/// Kills the processes that have `folder` as an argument, and waits for them.
///
/// The OCI runtime dies with its supervisor, but a moment after the supervisor's lock is released. The clean-up would
/// miss what it creates in that moment.
fn kill_workers(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    for _ in 0..RUNTIME_KILL_ROUNDS {
        if processes_with_argument(sys, folder).is_empty() {
            return Ok(());
        }
        sys.kill_all(&|| processes_with_argument(sys, folder));
        sys.pause(Duration::from_millis(1));
    }
    Err(io::Error::other(format!("cannot kill the processes that work on {}", folder.display())))
}

fn processes_with_argument(sys: &dyn Sys, path: &Path) -> Vec<i32> {
    let wanted = path.as_os_str().as_encoded_bytes();
    let mut pids = Vec::new();
    for name in sys.list(Path::new("/proc")).unwrap_or_default() {
        let Ok(pid) = name.parse() else { continue };
        let command_line = sys.read(Path::new(&format!("/proc/{pid}/cmdline"))).unwrap_or_default();
        if command_line.split(|&byte| byte == 0).any(|argument| argument == wanted) {
            pids.push(pid);
        }
    }
    pids
}

/// Detaches what is mounted below these folders in this mount namespace, the innermost first.
pub(crate) fn unmount_below(sys: &dyn Sys, folders: &[&Path]) -> io::Result<()> {
    let table = sys.read(Path::new(mountinfo::PATH))?;
    let mut result = Ok(());
    for mount_point in mount_points(&String::from_utf8_lossy(&table)).iter().rev() {
        if folders.iter().any(|folder| mount_point.starts_with(folder)) {
            result = result.and(sys.unmount(mount_point));
        }
    }
    result
}

/// The places in which a node's launches can leave something behind.
#[derive(Clone, Debug)]
pub struct NodePlaces {
    /// [`LaunchSpec::cgroup_parent`] of this node's launches.
    pub cgroup_parent: String,
    /// [`LaunchSpec::runc_root`] of this node's launches.
    pub runc_root: PathBuf,
}

/// Removes the cgroups, processes and runtime state of all launches except those in `keep`, and describes what it has
/// removed.
///
/// `keep` holds container ids, such as `job_7.1`. No launch outside of it may start meanwhile.
pub fn sweep(sys: &dyn Sys, places: &NodePlaces, keep: &BTreeSet<String>) -> io::Result<Vec<String>> {
    let cgroups = Cgroups::detect(sys)?;
    let mut removed = Vec::new();
    let mut job_cgroups = BTreeSet::new();
    for folder in cgroups.folders(&places.cgroup_parent) {
        job_cgroups.extend(sys.list(&folder).unwrap_or_default().into_iter().filter(|name| name.starts_with("job_")));
    }
    for name in &job_cgroups {
        // A cgroup's name lacks the attempt: `job_7`.
        if keep.iter().any(|id| id.split('.').next() == Some(name)) {
            continue;
        }
        let path = format!("{}/{name}", places.cgroup_parent.trim_end_matches('/'));
        cgroups.kill(sys, &path, Duration::from_secs(10))?;
        cgroups.remove(sys, &path)?;
        removed.push(format!("cgroup {path}"));
    }
    for id in sys.list(&places.runc_root).unwrap_or_default() {
        if keep.contains(&id) {
            continue;
        }
        let state = places.runc_root.join(&id);
        unmount_below(sys, &[&state])?;
        sys.remove_tree(&state)?;
        removed.push(format!("container {id}"));
    }
    Ok(removed)
}

/// Removes the control groups of a node whose daemon stops, unless a job or a helper may still need them.
pub fn remove_unused_cgroups(sys: &dyn Sys, node_dir: &Path, cgroup_parent: &str) -> io::Result<()> {
    let jobs = node_dir.join("jobs");
    // The group of a job that is starting has no process yet.
    if sys.list(&jobs)?.iter().any(|name| sys.kind(&JobDir::new(jobs.join(name)).exit()).is_err()) {
        return Ok(());
    }
    Cgroups::detect(sys)?.remove_if_unused(sys, cgroup_parent)
}

/// Kills a node's supervisors and their children, which may be waiting for a cluster that the node has left.
pub fn kill_supervisors(sys: &dyn Sys, node_dir: &Path) -> io::Result<()> {
    let jobs = node_dir.join("jobs");
    sys.list(&jobs).unwrap_or_default().iter().try_for_each(|name| kill_workers(sys, &jobs.join(name)))
}

/// Removes the node's own, empty cgroup when the node is taken down for good.
pub fn remove_node_cgroup(sys: &dyn Sys, cgroup_parent: &str) -> io::Result<()> {
    Cgroups::detect(sys)?.remove(sys, cgroup_parent)
}

/// Kills whatever is left in the node's own cgroup, and then removes it.
pub fn end_node_cgroup(sys: &dyn Sys, cgroup_parent: &str) -> io::Result<()> {
    Cgroups::detect(sys)?.kill(sys, cgroup_parent, Duration::from_secs(30))?;
    remove_node_cgroup(sys, cgroup_parent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::{MOUNTS, spec};
    use crate::sys::record::RecordingSys;

    /// Creates a half-made launch without a supervisor. The folder is real, and the rest of the system is a double.
    fn orphan(more: &[(&str, &str)]) -> (tempfile::TempDir, RecordingSys) {
        let folder = tempfile::tempdir().unwrap();
        JobDir::prepare(folder.path(), &spec(), b"#!/bin/sh\n").unwrap();
        let mut files = vec![("/proc/1/cmdline", "init\0")];
        files.extend(more);
        let sys = RecordingSys::with(&files);
        let mounts = format!(
            "{MOUNTS}40 1 0:9 / {0}/bundle/rootfs rw - overlay o rw\n41 1 0:9 / {0}/bundle/rootfs/x rw - tmpfs t rw\n",
            folder.path().display()
        );
        sys.files.borrow_mut().insert("/proc/self/mountinfo".into(), Some(mounts.into_bytes()));
        (folder, sys)
    }

    #[test]
    fn what_a_power_cut_left_empty_is_a_lost_attempt() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path().join(Key::new(7, 2).to_string());
        let dir = JobDir::prepare(&folder, &spec(), b"").unwrap();
        dir.reserve_exit().unwrap();
        for file in [dir.launch(), dir.running(), dir.entry(crate::launch::entry::JobEntry::AgentRecord), dir.exit()] {
            std::fs::write(file, "").unwrap();
        }
        let sys = RecordingSys::with(&[("/proc/self/mountinfo", "")]);
        let exit = clean_orphan(&sys, &folder).unwrap();
        assert_eq!((exit.job_id, exit.attempt, exit.kind), (7, 2, ExitKind::NodeFailed));
        assert_eq!(clean_orphan(&sys, &folder).unwrap(), exit, "it is told again");
        std::fs::remove_file(dir.launch()).unwrap();
        std::fs::remove_file(dir.exit()).unwrap();
        assert_eq!(clean_orphan(&sys, &folder).unwrap().kind, ExitKind::NodeFailed);
    }

    #[test]
    fn the_runtime_ends_first_then_mounts_processes_groups_state_and_files_go() {
        let (folder, sys) =
            orphan(&[("/node/runc/job_7.2/state.json", "{}"), ("/sys/fs/cgroup/n1/job_7/cgroup.procs", "31\n32\n")]);
        let bundle = folder.path().join("bundle");
        let runc = format!("runc\0run\0--bundle\0{}\0job_7.2\0", bundle.display());
        sys.files.borrow_mut().insert("/proc/55/cmdline".into(), Some(runc.into_bytes()));
        let exit = clean_orphan(&sys, folder.path()).unwrap();
        assert_eq!((exit.kind, exit.code, exit.signal), (ExitKind::NodeFailed, 0, 0));
        let acts = sys.acts.borrow().clone();
        let order = [
            "kill -9 55".to_owned(),
            "run /usr/sbin/runc --root /node/runc delete --force job_7.2".to_owned(),
            format!("unmount {}/bundle/rootfs/x", folder.path().display()),
            format!("unmount {}/bundle/rootfs", folder.path().display()),
            "write /sys/fs/cgroup/n1/job_7/cgroup.kill 1".to_owned(),
            "kill -9 31".to_owned(),
            "kill -9 32".to_owned(),
            "rmdir /sys/fs/cgroup/n1/job_7".to_owned(),
            "rm -r /node/runc/job_7.2".to_owned(),
            format!("rm -r {}/tmp", folder.path().display()),
        ];
        let mut at = 0;
        for act in &order {
            let found = acts[at..].iter().position(|a| a == act);
            at += found.unwrap_or_else(|| panic!("no `{act}` from {at} on in {acts:#?}")) + 1;
        }
        let count = acts.len();
        assert_eq!(clean_orphan(&sys, folder.path()).unwrap(), exit);
        assert_eq!(sys.acts.borrow().len(), count, "once cleaned, nothing is done again");
    }

    #[test]
    fn what_cannot_be_taken_away_is_tried_again_and_no_end_is_told() {
        let (folder, sys) = orphan(&[("/sys/fs/cgroup/n1/job_7/cgroup.procs", "")]);
        *sys.fail.borrow_mut() = Some(("rmdir".into(), libc::EIO));
        let error = clean_orphan(&sys, folder.path()).unwrap_err();
        assert!(matches!(error, CleanError::Left { .. }), "{error}");
        assert!(!matches!(inspect(folder.path()).unwrap().phase, Phase::Ended(_)));
        *sys.fail.borrow_mut() = None;
        clean_orphan(&sys, folder.path()).unwrap();
        assert!(matches!(inspect(folder.path()).unwrap().phase, Phase::Ended(_)));
    }

    #[test]
    fn a_script_that_had_ended_keeps_its_end() {
        let (folder, sys) = orphan(&[]);
        let exit = folder.path().join("run/exit");
        sys.files.borrow_mut().insert(exit, Some(b"end 3 0 99 \n".to_vec()));
        let record = clean_orphan(&sys, folder.path()).unwrap();
        assert_eq!((record.kind, record.code, record.signal), (ExitKind::Exited, 3, 0));
    }
}
