//! Tests clusters with several controllers, which can fail, be added and be replaced without users noticing.

use std::{
    collections::BTreeSet,
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{Cluster, History, Ran, Stop, User, rounds};

const ALICE: User = User::Guest(61001);

/// Waits until a controller leads, and returns its number.
pub(crate) fn wait_for_leader(cluster: &Cluster) -> u64 {
    cluster.wait("a controller leads", || {
        let list = cluster.run(User::Root, "gpun", &["controller", "list"]).out;
        let line = list.lines().find(|line| line.contains(" leader "))?;
        line.split_whitespace().next()?.parse().ok()
    })
}

/// Returns the path of a controller's pid file, relative to the cluster's folder.
fn pid_file(id: u64) -> String {
    if id == 1 { "ctl.pid".to_owned() } else { format!("controllers/{id}/ctl.pid") }
}

/// Runs `kill` with an option such as `-STOP`.
pub(crate) fn send_signal(option: &str, pid: i32) {
    assert!(Command::new("kill").arg(option).arg(pid.to_string()).status().unwrap().success());
}

fn submit_held_job(cluster: &Cluster) -> u32 {
    cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"])
}

/// Submits held jobs until `stop` is set, and returns their ids. Every submission must succeed.
fn submit_until_stopped(cluster: &Cluster, stop: &AtomicBool) -> Vec<u32> {
    let mut ids = Vec::new();
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        ids.push(submit_held_job(cluster));
        longest = longest.max(began.elapsed());
    }
    println!("soak: a client's longest submission while leaders die = {} ms", longest.as_millis());
    ids
}

/// A way in which the leader fails.
#[derive(Clone, Copy)]
enum LeaderFault {
    Crash,
    /// The process is stopped. This is harder to detect than a crash, because its sockets stay open.
    Hang,
}

/// Makes the leader fail, submits a job without it, and then brings it back to catch up.
fn submit_during_fault(cluster: &Cluster, fault: LeaderFault) {
    let leader_file = pid_file(wait_for_leader(cluster));
    let pid = cluster.pid(&leader_file);
    match fault {
        LeaderFault::Crash => cluster.kill(&leader_file),
        LeaderFault::Hang => send_signal("-STOP", pid),
    }
    let began = Instant::now();
    let id = submit_held_job(cluster);
    println!("soak: job {id} accepted after the leader's death = {} ms", began.elapsed().as_millis());
    match fault {
        LeaderFault::Crash => cluster.start(),
        LeaderFault::Hang => send_signal("-CONT", pid),
    }
}

#[test]
fn soak_a_cluster_outlives_its_leaders() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "2", "--cpus", "2", "--mem", "1000"], "");
    let long_job = cluster.sbatch(ALICE, &["-o", "long", "--wrap", "until [ -e go ]; do sleep 0.1; done"]);
    cluster.wait_state(long_job, "RUNNING");

    // Three clients submit all the time, while one leader after another fails.
    let stop = AtomicBool::new(false);
    let ids = thread::scope(|scope| {
        let stop_guard = Stop(&stop);
        let clients: Vec<_> = (0..3).map(|_| scope.spawn(|| submit_until_stopped(&cluster, &stop))).collect();
        for fault in [LeaderFault::Crash, LeaderFault::Hang, LeaderFault::Crash, LeaderFault::Hang] {
            submit_during_fault(&cluster, fault);
        }
        drop(stop_guard);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect::<Vec<_>>()
    });

    // No id was given twice, and no job is lost.
    let known = cluster.run(ALICE, "squeue", &["-h", "-o", "%i", "-t", "all"]);
    assert_eq!(known.code, 0, "{known:?}");
    let known: BTreeSet<u32> = known.out.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(ids.iter().copied().collect::<BTreeSet<_>>().len(), ids.len(), "an id was given twice");
    assert!(ids.iter().all(|id| known.contains(id)), "a job is lost");

    // The nodes have followed each new leader, and the running job was not disturbed.
    cluster.touch("go");
    assert_eq!(cluster.wait_over(long_job), "COMPLETED");
    let next_job = cluster.sbatch(ALICE, &["-o", "after", "--wrap", "srun hostname"]);
    assert_eq!(cluster.wait_over(next_job), "COMPLETED", "{}", cluster.logs());
}

/// Runs `gpun controller` as root, and checks that it succeeds.
fn gpun_controller(cluster: &Cluster, args: &[&str]) {
    let ran = cluster.run(User::Root, "gpun", &[&["controller"], args].concat());
    assert_eq!(ran.code, 0, "{ran:?}\n{}", cluster.logs());
}

#[test]
fn controllers_come_and_go_while_the_cluster_works() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "1000"], "");
    let first = submit_held_job(&cluster);

    // Root adds two controllers. An ordinary user cannot remove one.
    gpun_controller(&cluster, &["add"]);
    gpun_controller(&cluster, &["add"]);
    let refused = cluster.run(ALICE, "gpun", &["controller", "remove", "2"]);
    assert_ne!(refused.code, 0);

    // The node has learned of the new controllers, so it follows the new leader when the first controller dies.
    cluster.kill("ctl.pid");
    assert!(wait_for_leader(&cluster) > 1);
    assert_eq!(cluster.state(first), "PENDING");
    let job = cluster.sbatch(ALICE, &["-o", "out", "--wrap", "echo here"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());

    // After a backup, the cluster shrinks to its first controller again.
    let backup = cluster.work().join("backup.tar").to_string_lossy().into_owned();
    gpun_controller(&cluster, &["backup", &backup]);
    cluster.start();
    gpun_controller(&cluster, &["remove", "2"]);
    gpun_controller(&cluster, &["remove", "3"]);
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    assert_eq!(list.lines().count(), 2, "{list}");
    assert_eq!(wait_for_leader(&cluster), 1);
    let last = submit_held_job(&cluster);

    // The backup from one of three controllers is restored as a cluster of one, which can grow again.
    assert_eq!(cluster.run(User::Root, "gpun", &["down"]).code, 0);
    std::fs::rename(cluster.dir().join("state"), cluster.work().join("state")).unwrap();
    gpun_controller(&cluster, &["restore", &backup]);
    cluster.start();
    assert_eq!(cluster.state(first), "PENDING");
    assert_eq!(cluster.field(last, "%T"), None, "the backup is older than this job");
    assert!(submit_held_job(&cluster) > last, "a job id is used again");
    gpun_controller(&cluster, &["add"]);
}

/// While leaders hang and crash, clients get only answers that a single controller that never fails could have given.
#[test]
fn soak_answers_are_those_of_one_controller() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "500"], "");
    let history = History::default();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop_guard = Stop(&stop);

        // Two clients submit and cancel jobs, and a third lists them.
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    history.submit(&cluster).unwrap_or_else(|error| panic!("{error}\n{}", cluster.logs()));
                }
            });
        }
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                history.list(&cluster);
                thread::sleep(Duration::from_millis(150));
            }
        });

        // The leader alternately hangs and crashes.
        for round in 0..rounds(3, 20) {
            thread::sleep(Duration::from_secs(2));
            let leader_file = pid_file(wait_for_leader(&cluster));
            let pid = cluster.pid(&leader_file);
            if round % 2 == 0 {
                send_signal("-STOP", pid);
                thread::sleep(Duration::from_secs(3));
                send_signal("-CONT", pid);
            } else {
                cluster.kill(&leader_file);
                cluster.start();
            }
        }
        cluster.wait("the history has ten jobs and ten listings", || {
            (history.jobs().len() >= 10 && history.listings() >= 10).then_some(())
        });
        drop(stop_guard);
    });
    history.assert_linear();
}

/// Runs a shell line as root, which is allowed to fail.
fn try_as_root(cluster: &Cluster, line: &str) -> Ran {
    let output = cluster.shell(User::Root, line).output().unwrap();
    Ran {
        code: output.status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

#[test]
fn an_emptied_controller_does_not_start_and_says_how_to_replace_it() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "1000"], "");
    let job = cluster.sbatch(ALICE, &["-H", "--wrap", "true"]);

    // Controller 2 loses its state, and then its whole folder, as if a disk were not mounted. The others still start.
    for emptied in ["controllers/2/state", "controllers/2/*"] {
        let up = try_as_root(&cluster, &format!("gpun down; rm -r $GPUN_DIR/{emptied}; gpun up"));
        assert!(!cluster.dir().join("controllers/2/state/db").exists(), "the emptied controller has started");
        assert_eq!(up.code, 0, "{up:?}");
        assert!(up.err.contains("has lost its state") && up.err.contains("`gpun controller replace 2`"), "{up:?}");
    }
    cluster.sh(User::Root, "gpun controller replace 2");

    // If controller 1 loses its state, `gpun up` fails. Replacing the controller keeps the job.
    let up = try_as_root(&cluster, "gpun down; rm -r $GPUN_DIR/state; gpun up");
    assert!(up.code != 0 && !cluster.dir().join("state/db").exists(), "{up:?}");
    assert!(up.err.contains("controller 1 has lost its state"), "{up:?}");
    assert!(up.err.contains("`gpun controller replace 1`"), "{up:?}");
    cluster.wait("the other controllers answer", || {
        let backup = try_as_root(&cluster, "GPUN_DIR=$GPUN_DIR/controllers/3 gpun controller backup all.tar");
        (backup.code == 0).then_some(())
    });
    cluster.sh(User::Root, "gpun controller replace 1");
    assert_eq!(cluster.state(job), "PENDING");

    // No number is used again, not even the highest. But a controller serves the first one's socket again.
    cluster.sh(User::Root, "gpun controller remove 5 && squeue && gpun controller add && gpun down && gpun up");
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    let numbers: Vec<_> = list.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(numbers, ["3", "4", "6"]);
    assert!(cluster.dir().join("ctl.sock").exists());
}

#[test]
fn further_controllers_take_the_ports_that_follow_the_first() {
    let toml = "[controller]\nlink_address = \"127.0.0.1:6817\"\n";
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "1000"], toml);
    assert_eq!(cluster.run(User::Root, "gpun", &["controller", "replace", "2"]).code, 0);

    // The replacement is killed, and `gpun up` runs without waiting for it to exit.
    send_signal("-KILL", cluster.pid("controllers/4/ctl.pid"));
    cluster.start();
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    let ports: Vec<_> = list.split_whitespace().filter_map(|word| word.strip_prefix("127.0.0.1:")).collect();
    assert_eq!(ports, ["6817", "6819", "6818"]);
    assert!(
        list.contains(&format!(" {} ", cluster.pid("controllers/4/ctl.pid"))),
        "controller 4 must run again: {list}"
    );
}
