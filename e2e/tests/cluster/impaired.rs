//! Tests that all users are served while one of three controllers hangs, is out of disk or cannot be reached.

use std::fs;

use gpun_e2e::{Campus, Cluster, Site, User, small_image};

use crate::cluster::controllers::send_signal;

const ALICE: User = User::Guest(61001);
const TOML: &str = "[cluster]\nnode_down_s = 10\ndef_mem_per_cpu = 200\n";

#[track_caller]
fn wait_until_a_job_is_accepted(site: &Site) {
    site.wait("a job is accepted", || (site.run(ALICE, "sbatch", &["-H", "--wrap", "true"]).code == 0).then_some(()));
}

#[test]
fn users_and_results_leave_a_controller_that_hangs() {
    let store = tempfile::tempdir().unwrap();
    let campus = Campus::up(&format!("{TOML}[depot]\nstore = \"{}\"\n", store.path().display()));
    let primary = &campus.0[0];
    campus.wait_whole(3);
    crate::depot::lost_depot::wait_until_served(primary, &store.path().to_string_lossy(), 0);
    primary.gpun("controller lead 1");
    small_image(primary);
    let script = "trap \"echo done > result; exit\" USR1; echo begun; while :; do sleep 0.1; done";
    let options = "--parsable -w m1 --workspace=sync --container-image=../e.tar -o out";
    let job = primary.sh(ALICE, &format!("mkdir p; cd p; sbatch {options} --wrap '{script}'"));
    primary.wait("the output comes home", || primary.read_if("p/out")?.find("begun"));

    let pid = primary.pid("ctl.pid");
    send_signal("-STOP", pid);
    wait_until_a_job_is_accepted(primary);
    primary.sh(ALICE, &format!("scancel -b -s USR1 {job}"));
    primary.wait("the result comes home", || primary.read_if("p/result"));

    // The controller takes its sockets back, and so serves without the node's daemon.
    primary.kill("run/gpund-m1.pid");
    send_signal("-CONT", pid);
    wait_until_a_job_is_accepted(primary);
}

#[test]
fn a_leader_with_a_full_disk_hands_over_and_one_behind_a_firewall_finds_the_next() {
    let campus = Campus::up(TOML);
    let [first, second, _, login] = &campus.0;
    second.kill("ctl.pid");
    let state = second.dir().join("state");
    let mount = format!("mount -t tmpfs -o size=700M,mode=700 state {state:?}");
    second.sh(User::Root, &format!("mv {state:?}/db .; {mount}; mv db {state:?}"));
    second.gpun("up");
    campus.wait_whole(3);
    assert_eq!(login.gpun("controller lead 2"), "controller 2 is the leader\n");

    second.sh(User::Root, &format!("! cat /dev/zero > {state:?}/ballast"));
    wait_until_a_job_is_accepted(second);
    login.wait("the disk is named", || login.try_gpun("status").out.find("Controller 2: its disk is full"));
    assert!(login.try_gpun("controller lead 2").err.contains("cannot lead: its disk is full"));
    assert!(login.try_gpun("controller lead 9").err.contains("there is no controller 9"));
    fs::remove_file(state.join("ballast")).unwrap();
    login.wait("the disk has room", || (login.try_gpun("controller lead 2").code == 0).then_some(()));

    first.machine.run("iptables -A INPUT -i eth0 -p tcp --dport 6817 -j DROP");
    login.wait("the third leads", || (second.try_gpun("controller lead 3").code == 0).then_some(()));
    wait_until_a_job_is_accepted(first);
    second.kill("ctl.pid");
    second.sh(User::Root, &format!("umount -l {state:?}"));
}

#[test]
fn a_large_log_is_rotated_and_two_old_ones_are_kept() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "100"], "");
    for round in 1..=3 {
        let grow = format!("echo round {round} > gpunctld.log; truncate -s 16M gpunctld.log");
        cluster.sh(User::Root, &format!("cd $GPUN_DIR/log; {grow}; scontrol setdebug info"));
    }
    assert_eq!(cluster.sh(User::Root, "head -qn1 $GPUN_DIR/log/gpunctld.log.*"), "round 3\nround 2\n");
    cluster.sh(User::Root, "grep -q 'log level was changed' $GPUN_DIR/log/gpunctld.log");
}

#[test]
fn a_controller_that_has_hung_does_not_take_its_nodes_for_lost() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "100"], "[cluster]\nnode_down_s = 20\n");
    let job = cluster.sbatch(User::Root, &["--no-requeue", "-o", "out", "--wrap", gpun_e2e::COUNT]);
    cluster.wait_more_lines("out", 2);
    let pid = cluster.pid("ctl.pid");
    cluster.sh(User::Root, &format!("kill -STOP {pid}; sleep 25; kill -CONT {pid}"));
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
}
