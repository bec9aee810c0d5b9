//! The supervisor on a machine with systemd: only cgroup v2 is mounted, and a shutdown sends SIGTERM to every process.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use gpun_node::phase::Leaving;
use gpun_node::shimlink::{ShimCommand, Target};
use gpund::config::MachineConfig;
use gpund::launch::folder::JobDir;
use gpund::launch::spec::{CheckpointTools, LaunchSpec, Limits};
use nix::sys::signal::{Signal, kill};

use crate::common::{Node, SHIM, UID, out, until};

/// Says its number when it gets SIGUSR1, and ends.
const WAITS: &str = "#!/bin/sh\nnumber=$$$PPID\ntrap 'echo $number; exit 0' USR1 TERM\necho $number\n\
                     mkdir /sys/fs/cgroup/x 2>/dev/null && echo it may write to the groups\nwhile :; do sleep 0.05; done\n";

#[test]
fn with_cgroup_v2_a_job_moves_into_the_next_nodes_group() {
    crate::common::only_cgroup_v2();
    let (from, to) = (Node::new(), Node::new());
    let machine = MachineConfig::default();
    let means = CheckpointTools { criu: machine.criu(), vault: machine.place(from.root.path(), from.root.path()) };
    for (uid, direct_start) in [(UID, true), (0, true), (UID, false), (0, false)] {
        let mut spec = LaunchSpec { direct_start, limits: Limits::default(), means: means.clone(), ..from.spec() };
        (spec.identity.uid, spec.identity.gid) = (uid, uid);
        // CRIU's command line could not name such a mount.
        spec.work_dir = from.user_dir("at 12:00 [1]").as_path().into();
        let mut job = from.launch(&spec, WAITS);
        job.until_running();
        until("it has begun", || !out(&spec).is_empty());
        job.client.send(ShimCommand::Release { within_s: 120 }).unwrap();
        let Some(Leaving::Saved { manifest, .. }) = job.wait().leaving else { panic!("{uid} is not saved") };

        let (cgroup_parent, runc_root) = (to.places.cgroup_parent.clone(), to.places.runc_root.clone());
        let next = LaunchSpec { resume: Some(manifest), cgroup_parent, runc_root, ..spec.clone() };
        let mut job = to.launch(&next, WAITS);
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", job.until_running().init_pid)).unwrap();
        assert!(groups.ends_with(&format!("0::{}\n", next.cgroup())), "{groups}");
        job.signal(libc::SIGUSR1, Target::Script);
        assert_eq!(job.wait().code, 0);
        let lines: Vec<String> = out(&spec).lines().map(str::to_owned).collect();
        assert!(matches!(&lines[..], [first, second] if first == second), "{lines:?}");
        to.assert_clean(&next);
    }
}

#[test]
fn a_job_that_a_shutdown_ends_has_not_come_to_its_end() {
    let node = Node::new();
    let spec = node.spec();
    // Process 1 of a machine of its own, which does what systemd does last.
    let machine = node.root.path().join("machine");
    let last = format!(
        "#!/bin/sh\n[ $$ = 1 ] || exec unshare --pid --fork --mount-proc \"$0\" \"$1\"\n{SHIM} \"$1\" &\n\
         until [ -s {} ]; do sleep 0.05; done\nkill -STOP -1; kill -TERM -1; kill -CONT -1; wait\n",
        spec.stdio.stdout.lossy()
    );
    fs::write(&machine, last).unwrap();
    fs::set_permissions(&machine, fs::Permissions::from_mode(0o755)).unwrap();
    let dir = JobDir::prepare(node.root.path().join("job"), &spec, WAITS.as_bytes()).unwrap();
    assert!(dir.shim_command(&machine).unwrap().status().unwrap().success());
    assert_eq!(dir.read_exit().unwrap().unwrap().leaving, Some(Leaving::Lost));

    // Such as `pkill gpund`.
    let spec = node.spec();
    let mut job = node.launch(&spec, WAITS);
    job.until_running();
    until("it has begun", || !out(&spec).is_empty());
    kill(nix::unistd::Pid::from_raw(job.shim.id() as i32), Signal::SIGTERM).unwrap();
    job.signal(libc::SIGUSR1, Target::Script);
    assert_eq!(job.wait().leaving, None);
}
