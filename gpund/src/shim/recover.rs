//! What a launch left behind, and how to take it away when its supervisor or its runtime was killed.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_init::End;
use gpun_node::agent::Key;
use gpun_node::phase::{ExitKind, ExitRecord, Inspection, Phase};
use gpun_proto::pb::DepotOccasion;

use super::{socket, supervisor};
use crate::container::hostroot::mount_points;
use crate::launch::folder::JobDir;
use crate::launch::parcel::Parcel;
use crate::launch::spec::LaunchSpec;
use crate::sys::Sys;
use crate::sys::cgroup::Cgroups;

/// Why an orphan could not be cleaned.
#[derive(Debug, thiserror::Error)]
pub enum CleanError {
    /// There is nothing to clean: the supervisor lives.
    #[error("the supervisor of {0} lives; talk to it instead")]
    Alive(PathBuf),
    /// A file of the folder cannot be read or written.
    #[error("cannot read or write in {path}")]
    Folder {
        /// The job's folder.
        path: PathBuf,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// Something is left; try again later.
    #[error("something of {path} is left on the node; it will be tried again")]
    Left {
        /// The job's folder.
        path: PathBuf,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
}

/// What the job's folder says. Reads only files and the shim's lock; fails with `NotFound` when there is none.
pub fn inspect(job_dir: &Path) -> io::Result<Inspection> {
    let dir = JobDir::new(job_dir);
    std::fs::metadata(dir.path())?;
    // The lock first: a shim that ends between the two looks writes exit.json before it lets go.
    let shim_alive = dir.shim_alive()?;
    let phase = match (dir.read_exit()?, dir.read_running()?) {
        (Some(exit), _) => Phase::Ended(exit),
        (None, Some(running)) => Phase::Running(running),
        (None, None) => Phase::Creating,
    };
    Ok(Inspection { phase, shim_alive })
}

/// Takes away all that a launch left whose supervisor is gone, and writes its `exit.json`: the script's own end when it
/// had come to it, else [`ExitKind::NodeFailed`]. Idempotent; the record of a launch that ended in order is only read.
pub fn clean_orphan(sys: &dyn Sys, job_dir: &Path) -> Result<ExitRecord, CleanError> {
    let dir = JobDir::new(job_dir);
    let folder = |source| CleanError::Folder { path: job_dir.into(), source };
    // Held to the end, so that no supervisor starts meanwhile.
    let Some(_lock) = dir.lock().map_err(folder)? else { return Err(CleanError::Alive(job_dir.into())) };
    if let Some(exit) = dir.read_exit().map_err(folder)? {
        return Ok(exit);
    }
    let spec = match dir.read_launch() {
        Ok(spec) => spec,
        // Files that nothing waits for are not written at once: a power cut takes them, and with them all that ran.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) => {
            let record = record_of_nothing(sys, job_dir).map_err(folder)?;
            unmount_below(sys, &[dir.path()]).map_err(|source| CleanError::Left { path: job_dir.into(), source })?;
            if Parcel::unpacked(&dir).is_labelled() && dir.workspace().exists() {
                Parcel::pack(&dir, DepotOccasion::Rescued).map_err(folder)?;
            }
            // The runtime's folder of it, where the node keeps those of all its jobs.
            let name = format!("job_{}.{}", record.job_id, record.attempt);
            if let Some(node) = job_dir.ancestors().nth(2) {
                let _ = sys.remove_tree(&node.join("runc").join(name));
            }
            dir.write_exit(&record).map_err(folder)?;
            return Ok(record);
        }
        Err(error) => return Err(folder(error)),
    };
    let record = orphan_record(sys, &dir, &spec).map_err(folder)?;
    take_away(sys, &dir, &spec, &record).map_err(|source| CleanError::Left { path: job_dir.into(), source })?;
    dir.write_exit(&record).map_err(folder)?;
    Ok(record)
}

/// The end of an attempt of which only the folder's name is left.
fn record_of_nothing(sys: &dyn Sys, job_dir: &Path) -> io::Result<ExitRecord> {
    let name = job_dir.file_name().and_then(|name| name.to_str()).and_then(Key::parse);
    let key = name.ok_or_else(|| io::Error::other("it is not a job's folder, and its launch.json is damaged"))?;
    let reason = "the machine lost power, and the job's files with it".to_owned();
    Ok(ExitRecord::unstarted(key, ExitKind::NodeFailed, reason, sys.now_ms()))
}

fn orphan_record(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<ExitRecord> {
    let cgroups = Cgroups::detect(sys)?;
    let group = spec.cgroup();
    let started_ms = dir.read_running()?.map_or(0, |r| r.started_ms);
    let end = sys.read(&dir.run().join("exit")).ok().and_then(|bytes| End::decode(&bytes));
    let lost = "the job's supervisor was killed, and the job with it".to_owned();
    // The depot takes a sealed job's results after its end only if the node has announced that.
    let may_end = spec.sealed.is_none() || is_announced(dir);
    let (kind, end) = match end {
        Some(end) if may_end => (ExitKind::Exited, end),
        _ => (ExitKind::NodeFailed, End { reason: lost, ..End::default() }),
    };
    Ok(ExitRecord {
        job_id: spec.job_id,
        attempt: spec.attempt,
        kind,
        code: end.code,
        signal: end.signal,
        oom: cgroups.oom_kills(sys, &group) > 0,
        reason: Some(end.reason).filter(|r| !r.is_empty()),
        started_ms,
        ended_ms: sys.now_ms(),
        usage: cgroups.usage(sys, &group),
        drain: None,
        leaving: None,
    })
}

fn is_announced(dir: &JobDir) -> bool {
    let parcels = [Parcel::unpacked(dir), Parcel::packed(dir)];
    parcels.iter().any(|parcel| parcel.attempt().is_ok_and(|attempt| attempt.files.ticket().is_some()))
}

/// Moves a sealed job's files into the node's outbox, unless its supervisor has done so.
fn rescue_files(dir: &JobDir, spec: &LaunchSpec, record: &ExitRecord) -> io::Result<()> {
    let is_prepared = Parcel::unpacked(dir).path().exists();
    // The supervisor of an earlier version prepares no parcel.
    if spec.sealed.is_none() || !spec.has_depot() || !(is_prepared || dir.workspace().exists()) {
        return Ok(());
    }
    let has_files = dir.workspace().exists() || Parcel::unpacked(dir).path().join("workspace").exists();
    let occasion = match record.kind {
        _ if !has_files || !dir.running().exists() => DepotOccasion::NotStarted,
        ExitKind::Exited => DepotOccasion::Ended,
        _ => DepotOccasion::Rescued,
    };
    Parcel::prepare(dir, spec)?;
    Parcel::pack(dir, occasion)?;
    Ok(())
}

fn take_away(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, record: &ExitRecord) -> io::Result<()> {
    end_runtime(sys, &dir.bundle())?;
    let state = spec.runc_root.join(spec.container_id());
    if sys.kind(&state).is_ok() {
        let args = ["--root", &spec.runc_root.to_string_lossy(), "delete", "--force", &spec.container_id()];
        // Its own opinion of a half-made container does not matter: what is left goes below.
        let _ = sys.run(&spec.runc, &args.map(str::to_owned));
    }
    let mounts = unmount_below(sys, &[dir.path(), &state]);
    let cgroups = Cgroups::detect(sys)?;
    rescue_files(dir, spec, record)?;
    mounts.and(supervisor::clean(sys, dir, spec, &cgroups)).and(socket::remove_socket(sys, dir))
}

/// The runtime dies with its supervisor, but a moment later than the supervisor's lock is free; what it makes in that
/// moment would be missed.
fn end_runtime(sys: &dyn Sys, bundle: &Path) -> io::Result<()> {
    let bundle = bundle.as_os_str().as_encoded_bytes();
    let named = |pid: &i32| {
        let line = sys.read(Path::new(&format!("/proc/{pid}/cmdline"))).unwrap_or_default();
        line.split(|&b| b == 0).any(|arg| arg == bundle)
    };
    let runtimes = || {
        let processes = sys.list(Path::new("/proc")).unwrap_or_default();
        processes.iter().filter_map(|name| name.parse().ok()).filter(named).collect::<Vec<i32>>()
    };
    for _ in 0..2_000 {
        if runtimes().is_empty() {
            return Ok(());
        }
        sys.kill_all(&runtimes);
        sys.pause(Duration::from_millis(1));
    }
    Err(io::Error::other("the OCI runtime does not die"))
}

/// Detaches what is mounted below these folders in this mount namespace, the innermost first.
pub(crate) fn unmount_below(sys: &dyn Sys, folders: &[&Path]) -> io::Result<()> {
    let mountinfo = sys.read(Path::new("/proc/self/mountinfo"))?;
    let mut result = Ok(());
    for at in mount_points(&String::from_utf8_lossy(&mountinfo)).iter().rev() {
        if folders.iter().any(|f| at.starts_with(f)) {
            result = result.and(sys.unmount(at));
        }
    }
    result
}

/// Where a node's leftovers can lie.
#[derive(Clone, Debug)]
pub struct NodePlaces {
    /// [`LaunchSpec::cgroup_parent`] of this node's launches.
    pub cgroup_parent: String,
    /// [`LaunchSpec::runc_root`].
    pub runc_root: PathBuf,
}

/// Takes away what belongs to no launch in `keep` (container ids, `job_7.1`): cgroups with all their processes, the
/// runtime's state. Says what it took. Not while launches start that `keep` does not name.
pub fn sweep(sys: &dyn Sys, places: &NodePlaces, keep: &BTreeSet<String>) -> io::Result<Vec<String>> {
    let cgroups = Cgroups::detect(sys)?;
    let mut taken = Vec::new();
    let mut groups = BTreeSet::new();
    for folder in cgroups.folders(&places.cgroup_parent) {
        groups.extend(sys.list(&folder).unwrap_or_default().into_iter().filter(|n| n.starts_with("job_")));
    }
    for group in groups.iter().filter(|g| !keep.iter().any(|id| id.split('.').next() == Some(g))) {
        let path = format!("{}/{group}", places.cgroup_parent.trim_end_matches('/'));
        cgroups.kill(sys, &path, Duration::from_secs(10))?;
        cgroups.remove(sys, &path)?;
        taken.push(format!("cgroup {path}"));
    }
    for id in sys.list(&places.runc_root).unwrap_or_default().iter().filter(|id| !keep.contains(*id)) {
        let state = places.runc_root.join(id);
        unmount_below(sys, &[&state])?;
        sys.remove_tree(&state)?;
        taken.push(format!("container {id}"));
    }
    Ok(taken)
}

/// Removes the node's own, empty cgroup when the node is taken down for good.
pub fn remove_node_cgroup(sys: &dyn Sys, cgroup_parent: &str) -> io::Result<()> {
    Cgroups::detect(sys)?.remove(sys, cgroup_parent)
}

/// The same, after killing whatever is left in it.
pub fn end_node_cgroup(sys: &dyn Sys, cgroup_parent: &str) -> io::Result<()> {
    Cgroups::detect(sys)?.kill(sys, cgroup_parent, Duration::from_secs(30))?;
    remove_node_cgroup(sys, cgroup_parent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::{MOUNTS, spec};
    use crate::sys::record::Record;

    /// A launch whose supervisor is gone, half made: the folder is real, the rest of the system a double.
    fn orphan(more: &[(&str, &str)]) -> (tempfile::TempDir, Record) {
        let folder = tempfile::tempdir().unwrap();
        JobDir::prepare(folder.path(), &spec(), b"#!/bin/sh\n").unwrap();
        let mut files = vec![("/proc/1/cmdline", "init\0")];
        files.extend(more);
        let sys = Record::with(&files);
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
        for file in [dir.launch(), dir.running(), folder.join("agent.json"), dir.exit()] {
            std::fs::write(file, "").unwrap();
        }
        let sys = Record::with(&[("/proc/self/mountinfo", "")]);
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
