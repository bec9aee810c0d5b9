//! Launches jobs on a node that lives in a temporary folder.
//!
//! No `gpund` runs here. The test takes its place, and starts the real supervisor (the "shim") for each job.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};

use gpun_node::phase::{ExitRecord, Phase, Running};
use gpun_node::shimlink::{Event, ShimCommand, Target};
use gpund::container::embed::install_init;
use gpund::launch::folder::JobDir;
use gpund::launch::shim_client::ShimClient;
use gpund::launch::spec::{LaunchSpec, Limits, Mount, OpenMode, Stdio};
use gpund::shim::recover::{self, NodePlaces};
use gpund::sys::Linux;
use gpund::sys::cgroup::Cgroups;
use gpund::sys::identity::Identity;

pub(crate) use crate::wait::{HANG_TIMEOUT, wait_until};

pub(crate) const SHIM: &str = env!("CARGO_BIN_EXE_gpund-shim");
/// The user and group id of the test user.
pub(crate) const UID: u32 = 61001;

static NEXT_JOB_ID: AtomicU32 = AtomicU32::new(1);

/// A node's folders and cgroup. Dropping it removes them, and fails the test if a job has left something behind.
pub(crate) struct TestNode {
    pub root: tempfile::TempDir,
    /// A random name for things outside of `root`. A process id would not be unique, because tests run in different PID
    /// namespaces.
    pub name: String,
    pub places: NodePlaces,
    init: PathBuf,
}

impl TestNode {
    pub(crate) fn new() -> Self {
        assert!(nix::unistd::geteuid().is_root(), "these tests make containers and need root");
        let root = tempfile::Builder::new().prefix("gpun-node").tempdir_in("/var/tmp").unwrap();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let name = root.path().file_name().unwrap().to_str().unwrap().replace("gpun-node", "gpun_test_");
        let places = NodePlaces { cgroup_parent: format!("/{name}"), runc_root: root.path().join("runc") };
        let init = install_init(&root.path().join("bin")).unwrap();
        Self { root, name, places, init }
    }

    /// Creates a folder that belongs to the test user. It is not in `/tmp`, of which a job has a private one.
    pub(crate) fn user_dir(&self, name: &str) -> PathBuf {
        let dir = self.root.path().join(name);
        fs::create_dir_all(&dir).unwrap();
        chown(&dir, Some(UID), Some(UID)).unwrap();
        dir
    }

    /// Returns the launch of a new job of the test user, whose output goes to a work directory of its own.
    pub(crate) fn spec(&self) -> LaunchSpec {
        let job_id = NEXT_JOB_ID.fetch_add(1, Ordering::Relaxed);
        let work = self.user_dir(&format!("work{job_id}"));
        LaunchSpec {
            job_id,
            identity: Identity {
                uid: UID,
                gid: UID,
                groups: vec![UID, 7100],
                user_name: "alice".into(),
                home: self.user_dir("home").as_path().into(),
            },
            work_dir: work.as_path().into(),
            env: vec!["PATH=/usr/bin:/bin".into(), "SLURM_JOB_ID=1".into()],
            stdio: Stdio {
                stdin: "/dev/null".into(),
                stdout: work.join("out").as_path().into(),
                stderr: work.join("out").as_path().into(),
                open_mode: OpenMode::Truncate,
            },
            limits: Limits { pids_max: Some(200), ..Limits::default() },
            cgroup_parent: self.places.cgroup_parent.clone(),
            runc_root: self.places.runc_root.clone(),
            share: self.root.path().join("share"),
            init: self.init.clone(),
            direct_start: false,
            last_pid: None,
            runc: gpund::config::MachineConfig::default().runtime().unwrap(),
            ..gpund::launch::testing::spec()
        }
    }

    /// Returns the folder in which the supervisor of `spec` keeps its files.
    pub(crate) fn job_folder(&self, spec: &LaunchSpec) -> PathBuf {
        self.root.path().join("jobs").join(spec.container_id())
    }

    /// Fills the job's folder, and returns it with the command that starts its supervisor.
    fn prepare(&self, spec: &LaunchSpec, script: &str) -> (JobDir, Command) {
        let dir = JobDir::prepare(self.job_folder(spec), spec, script.as_bytes()).unwrap();
        let shim = dir.shim_command(Path::new(SHIM)).unwrap();
        (dir, shim)
    }

    /// Starts a script. The client connects before the supervisor starts, because the socket is removed as soon as the
    /// script ends.
    pub(crate) fn launch(&self, spec: &LaunchSpec, script: &str) -> LaunchedJob {
        let (dir, mut shim) = self.prepare(spec, script);
        let client = ShimClient::connect(dir.path()).unwrap();
        client.set_timeout(HANG_TIMEOUT).unwrap();
        LaunchedJob { dir, shim: shim.spawn().unwrap(), client }
    }

    /// Runs a script to its end, and returns the exit record and the output.
    pub(crate) fn run(&self, spec: &LaunchSpec, script: &str) -> (ExitRecord, String) {
        let (dir, mut command) = self.prepare(spec, script);
        let mut shim = command.spawn().unwrap();
        // The command holds the lock and the socket until it is dropped.
        drop(command);
        assert!(shim.wait().unwrap().success());
        let exit = dir.read_exit().unwrap().unwrap();
        self.assert_clean(spec);
        (exit, output_of(spec))
    }

    /// Asserts that the launch has left no cgroup, container or mount, and no files other than its records.
    pub(crate) fn assert_clean(&self, spec: &LaunchSpec) {
        let cgroups = Cgroups::detect(&Linux).unwrap();
        for folder in cgroups.folders(&spec.cgroup()) {
            assert!(!folder.exists(), "{} is left", folder.display());
        }
        assert!(!spec.runc_root.join(spec.container_id()).exists(), "the runtime's state is left");

        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let job_folder = self.job_folder(spec);
        assert!(!mounts.contains(job_folder.to_str().unwrap()), "a mount is left: {mounts}");

        let mut left = file_names(&job_folder);
        let records = ["launch.json", "exit.json", "used-earlier.json", "shim.lock", "shim.log"];
        left.retain(|name| !records.contains(&name.as_str()));
        assert!(left.is_empty(), "left in the folder: {left:?}");
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let swept = recover::sweep(&Linux, &self.places, &Default::default());
        let removed = recover::remove_node_cgroup(&Linux, &self.places.cgroup_parent);
        if !std::thread::panicking() {
            assert_eq!(swept.unwrap(), Vec::<String>::new(), "a job has left a cgroup or a container");
            removed.unwrap();
        }
    }
}

/// A job whose supervisor has been started, and a connection to that supervisor.
pub(crate) struct LaunchedJob {
    pub dir: JobDir,
    pub shim: Child,
    pub client: ShimClient,
}

impl LaunchedJob {
    pub(crate) fn wait_until_running(&mut self) -> Running {
        loop {
            match self.client.next_event().unwrap() {
                Some(Event::Phase(Phase::Running(running))) => return running,
                Some(Event::Phase(Phase::Ended(exit))) => panic!("the job ended before it ran: {exit:?}"),
                Some(_) => {}
                None => panic!("the supervisor closed the connection"),
            }
        }
    }

    pub(crate) fn signal(&mut self, signal: i32, to: Target) {
        self.client.send(ShimCommand::Signal { signal, to }).unwrap();
    }

    /// Orders the supervisor to kill the job, without waiting for its end.
    pub(crate) fn kill(&mut self) {
        self.client.send(ShimCommand::Kill).unwrap();
    }

    /// Waits until the supervisor exits, and returns the exit record. Panics if the supervisor refuses a command.
    pub(crate) fn wait(mut self) -> ExitRecord {
        let exit = loop {
            match self.client.next_event().unwrap() {
                Some(Event::Phase(Phase::Ended(exit))) => break exit,
                Some(Event::Done { error: Some(why), .. } | Event::NotSaved { why, .. }) => {
                    panic!("the supervisor refused a command: {why}")
                }
                Some(_) => {}
                None => {
                    let log = fs::read_to_string(self.dir.path().join("shim.log")).unwrap();
                    panic!("the supervisor reported no end: {log}")
                }
            }
        };
        assert!(self.shim.wait().unwrap().success());
        assert_eq!(self.dir.read_exit().unwrap().as_ref(), Some(&exit));
        exit
    }
}

/// Returns the job's standard output so far, which is empty if the file cannot be read.
pub(crate) fn output_of(spec: &LaunchSpec) -> String {
    fs::read_to_string(spec.stdio.stdout.as_path()).unwrap_or_default()
}

/// Returns the names in a folder, in the order of the file system.
pub(crate) fn file_names(folder: &Path) -> Vec<String> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

pub(crate) fn write_executable(path: &Path, script: &str) {
    fs::write(path, script).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Returns a writable bind mount, as a user would request it.
pub(crate) fn bind_mount(source: &str, target: &str) -> Mount {
    Mount { source: source.into(), target: target.into(), read_only: false, optional: false, by_user: true }
}

/// Returns the reason that an exit record states, or an empty text if it states none.
pub(crate) fn reason_of(exit: &ExitRecord) -> &str {
    exit.reason.as_deref().unwrap_or_default()
}

/// Leaves only cgroup v2 mounted in the test's own mount namespace.
///
/// On a machine whose controllers are bound to cgroup v1, the remaining hierarchy has no controllers.
pub(crate) fn mount_only_cgroup_v2() {
    const ONLY_V2: &str = r#"set -e
        v2=$(findmnt -n -f -t cgroup2 -o TARGET || true)
        [ "$v2" != /sys/fs/cgroup ] || exit 0
        if [ "$v2" ]; then mount --bind "$v2" /mnt; else mount -t cgroup2 none /mnt; fi
        umount -R -l /sys/fs/cgroup
        mount --bind /mnt /sys/fs/cgroup
        umount /mnt
        findmnt -n -l -t cgroup -o TARGET | xargs -r umount -l"#;
    assert!(Command::new("sh").args(["-c", ONLY_V2]).status().unwrap().success());
}
