//! Tests the supervisor under the conditions of a machine with systemd: only cgroup v2 is mounted, and a shutdown sends
//! SIGTERM to every process.

use std::fs;

use gpun_node::phase::Leaving;
use gpun_node::shimlink::{ShimCommand, Target};
use gpund::config::MachineConfig;
use gpund::launch::folder::JobDir;
use gpund::launch::spec::{CheckpointTools, LaunchSpec, Limits};
use nix::sys::signal::{Signal, kill};

use crate::common::{SHIM, TestNode, UID, mount_only_cgroup_v2, output_of, wait_until, write_executable};

/// Prints a number when it starts. On SIGUSR1 or SIGTERM it prints the same number again and exits. It prints a further
/// line only if it can create a cgroup, which it must not be able to.
const WAITING_SCRIPT: &str = "#!/bin/sh\nnumber=$$$PPID\ntrap 'echo $number; exit 0' USR1 TERM\necho $number\n\
                     mkdir /sys/fs/cgroup/x 2>/dev/null && echo it may write to the groups\nwhile :; do sleep 0.05; done\n";

#[test]
fn with_cgroup_v2_a_job_moves_into_the_next_nodes_group() {
    mount_only_cgroup_v2();
    let first_node = TestNode::new();
    let next_node = TestNode::new();
    let machine = MachineConfig::default();
    let means =
        CheckpointTools { criu: machine.criu(), vault: machine.place(first_node.root.path(), first_node.root.path()) };
    for (uid, direct_start) in [(UID, true), (0, true), (UID, false), (0, false)] {
        let mut spec =
            LaunchSpec { direct_start, limits: Limits::default(), means: means.clone(), ..first_node.spec() };
        spec.identity.uid = uid;
        spec.identity.gid = uid;
        // A mount with these characters in its path could not be named on CRIU's command line.
        spec.work_dir = first_node.user_dir("at 12:00 [1]").as_path().into();

        // The first node saves the job.
        let mut job = first_node.launch(&spec, WAITING_SCRIPT);
        job.wait_until_running();
        wait_until("the script has started", || !output_of(&spec).is_empty());
        job.client.send(ShimCommand::Release { within_s: 120 }).unwrap();
        let Some(Leaving::Saved { manifest, .. }) = job.wait().leaving else {
            panic!("the job of user {uid} was not saved")
        };

        // The next node restores the job into its own cgroup.
        let next = LaunchSpec {
            resume: Some(manifest),
            cgroup_parent: next_node.places.cgroup_parent.clone(),
            runc_root: next_node.places.runc_root.clone(),
            ..spec.clone()
        };
        let mut job = next_node.launch(&next, WAITING_SCRIPT);
        let init_pid = job.wait_until_running().init_pid;
        let groups = fs::read_to_string(format!("/proc/{init_pid}/cgroup")).unwrap();
        assert!(groups.ends_with(&format!("0::{}\n", next.cgroup())), "{groups}");

        // The script has continued instead of starting again, so it prints its number only once more.
        job.signal(libc::SIGUSR1, Target::Script);
        assert_eq!(job.wait().code, 0);
        let lines: Vec<String> = output_of(&spec).lines().map(str::to_owned).collect();
        assert!(matches!(&lines[..], [first, second] if first == second), "{lines:?}");
        next_node.assert_clean(&next);
    }
}

#[test]
fn a_job_that_a_shutdown_ends_has_not_come_to_its_end() {
    let node = TestNode::new();
    let spec = node.spec();

    // This wrapper becomes process 1 of a new PID namespace and starts the supervisor there. Once the job has printed,
    // it signals every process in the namespace, as systemd does at the end of a shutdown.
    let wrapper = node.root.path().join("machine");
    let shutdown_script = format!(
        "#!/bin/sh\n[ $$ = 1 ] || exec unshare --pid --fork --mount-proc \"$0\" \"$1\"\n'{SHIM}' \"$1\" &\n\
         until [ -s {} ]; do sleep 0.05; done\nkill -STOP -1; kill -TERM -1; kill -CONT -1; wait\n",
        spec.stdio.stdout.lossy()
    );
    write_executable(&wrapper, &shutdown_script);
    let dir = JobDir::prepare(node.root.path().join("job"), &spec, WAITING_SCRIPT.as_bytes()).unwrap();
    assert!(dir.shim_command(&wrapper).unwrap().status().unwrap().success());
    assert_eq!(dir.read_exit().unwrap().unwrap().leaving, Some(Leaving::Lost));

    // A SIGTERM to the supervisor alone, such as from `pkill gpund`, is not a shutdown.
    let spec = node.spec();
    let mut job = node.launch(&spec, WAITING_SCRIPT);
    job.wait_until_running();
    wait_until("the script has started", || !output_of(&spec).is_empty());
    kill(nix::unistd::Pid::from_raw(job.shim.id() as i32), Signal::SIGTERM).unwrap();
    job.signal(libc::SIGUSR1, Target::Script);
    assert_eq!(job.wait().leaving, None);
}
