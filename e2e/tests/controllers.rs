//! Several controllers: the cluster outlives each of them, and nobody who uses it notices.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{Cluster, History, Stop, User, assert_safe, assert_safe_eq, rounds};

const ALICE: User = User::Guest(61001);

/// The number and the pid file of the controller that leads.
fn leader(cluster: &Cluster) -> (u64, String) {
    cluster.wait("somebody leads", || {
        let list = cluster.run(User::Root, "gpun", &["controller", "list"]).out;
        let id = list.lines().find(|line| line.contains(" leader "))?.split_whitespace().next()?.parse().ok()?;
        Some((id, pid_file(id)))
    })
}

fn pid_file(id: u64) -> String {
    if id == 1 { "ctl.pid".to_owned() } else { format!("controllers/{id}/ctl.pid") }
}

fn signal(signal: &str, pid: &str) {
    assert!(std::process::Command::new("kill").args([signal, pid]).status().unwrap().success());
}

#[test]
fn soak_a_cluster_outlives_its_leaders() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "2", "--cpus", "2", "--mem", "1000"], "");
    let long = cluster.sbatch(ALICE, &["-o", "long", "--wrap", "until [ -e go ]; do sleep 0.1; done"]);
    cluster.wait_state(long, "RUNNING");
    let stop = AtomicBool::new(false);
    // Clients submit all the time; each id is seen once, and no client sees an error.
    let ids = thread::scope(|scope| {
        let running = Stop(&stop);
        let clients: Vec<_> = (0..3)
            .map(|_| {
                scope.spawn(|| {
                    let (mut ids, mut longest) = (Vec::new(), Duration::ZERO);
                    while !stop.load(Ordering::Relaxed) {
                        let began = Instant::now();
                        ids.push(cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"]));
                        longest = longest.max(began.elapsed());
                    }
                    println!("soak: a client's longest submission while leaders die = {} ms", longest.as_millis());
                    ids
                })
            })
            .collect();
        for round in 0..4 {
            let (_, file) = leader(&cluster);
            let pid = cluster.pid(&file).to_string();
            // One that hangs is worse than one that is dead: its sockets are still there.
            let hangs = round % 2 == 1;
            if hangs {
                signal("-STOP", &pid);
            } else {
                cluster.kill(&file);
            }
            let began = Instant::now();
            let id = cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"]);
            println!("soak: job {id} accepted after the leader's death = {} ms", began.elapsed().as_millis());
            // What is missing comes back, and learns what it missed.
            if hangs {
                signal("-CONT", &pid);
            } else {
                cluster.start();
            }
        }
        drop(running);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect::<Vec<_>>()
    });
    let known = cluster.run(ALICE, "squeue", &["-h", "-o", "%i", "-t", "all"]);
    assert_eq!(known.code, 0, "{known:?}");
    let known: BTreeSet<u32> = known.out.lines().map(|line| line.parse().unwrap()).collect();
    assert_safe_eq!(ids.iter().copied().collect::<BTreeSet<_>>().len(), ids.len(), "an id was given twice");
    assert_safe!(ids.iter().all(|id| known.contains(id)), "a job is lost");
    // The nodes have found each leader, and the job noticed nothing.
    cluster.touch("go");
    assert_eq!(cluster.wait_over(long), "COMPLETED");
    let after = cluster.sbatch(ALICE, &["-o", "after", "--wrap", "srun hostname"]);
    assert_eq!(cluster.wait_over(after), "COMPLETED", "{}", cluster.logs());
}

#[test]
fn controllers_come_and_go_while_the_cluster_works() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "1000"], "");
    let first = cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"]);
    let change = |args: &[&str]| {
        let ran = cluster.run(User::Root, "gpun", &[&["controller"], args].concat());
        assert_eq!(ran.code, 0, "{ran:?}\n{}", cluster.logs());
        ran.out
    };
    change(&["add"]);
    change(&["add"]);
    // A user may look, and change nothing.
    let refused = cluster.run(ALICE, "gpun", &["controller", "remove", "2"]);
    assert_ne!(refused.code, 0);
    // The node that was there before learned of them: it serves whoever leads now.
    cluster.kill("ctl.pid");
    assert!(leader(&cluster).0 > 1);
    assert_eq!(cluster.state(first), "PENDING");
    let job = cluster.sbatch(ALICE, &["-o", "out", "--wrap", "echo here"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    let backup = cluster.work().join("backup.tar").to_string_lossy().into_owned();
    change(&["backup", &backup]);
    cluster.start();
    change(&["remove", "2"]);
    change(&["remove", "3"]);
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    assert_eq!(list.lines().count(), 2, "{list}");
    assert_eq!(leader(&cluster).0, 1);
    let last = cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"]);
    // What one of three knew begins a cluster of one.
    assert_eq!(cluster.run(User::Root, "gpun", &["down"]).code, 0);
    std::fs::rename(cluster.dir().join("state"), cluster.work().join("state")).unwrap();
    change(&["restore", &backup]);
    cluster.start();
    assert_eq!(cluster.state(first), "PENDING");
    assert_eq!(cluster.field(last, "%T"), None, "the backup was older");
    assert_safe!(cluster.sbatch(ALICE, &["-H", "-o", "/dev/null", "--wrap", "true"]) > last, "a number is used again");
    change(&["add"]);
}

/// Whatever happens to controllers, all answers are such as one that never dies would give.
#[test]
fn soak_answers_are_those_of_one_controller() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "500"], "");
    let (history, stop) = (History::default(), AtomicBool::new(false));
    thread::scope(|scope| {
        let running = Stop(&stop);
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    history.submit(&cluster).unwrap_or_else(|said| panic!("{said}\n{}", cluster.logs()));
                }
            });
        }
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                history.list(&cluster);
                thread::sleep(Duration::from_millis(150));
            }
        });
        for round in 0..rounds(3, 20) {
            thread::sleep(Duration::from_secs(2));
            let (_, file) = leader(&cluster);
            let pid = cluster.pid(&file).to_string();
            if round % 2 == 0 {
                signal("-STOP", &pid);
                thread::sleep(Duration::from_secs(3));
                signal("-CONT", &pid);
            } else {
                cluster.kill(&file);
                cluster.start();
            }
        }
        cluster.wait("ten jobs and ten listings", || {
            (history.jobs().len() >= 10 && history.listings() >= 10).then_some(())
        });
        drop(running);
    });
    history.assert_linear();
}

#[test]
fn an_emptied_controller_does_not_start_and_says_how_to_replace_it() {
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "1000"], "");
    let job = cluster.sbatch(ALICE, &["-H", "--wrap", "true"]);
    let gpun = |line: &str| {
        let ran = cluster.shell(User::Root, line).output().unwrap();
        (ran.status.success(), String::from_utf8_lossy(&ran.stderr).into_owned())
    };
    // Its state, and then its whole folder, as if a disk were not mounted.
    for emptied in ["controllers/2/state", "controllers/2/*"] {
        let (is_up, said) = gpun(&format!("gpun down; rm -r $GPUN_DIR/{emptied}; gpun up"));
        assert_safe!(!cluster.dir().join("controllers/2/state/db").exists(), "it has started");
        assert!(is_up && said.contains("has lost its state") && said.contains("`gpun controller replace 2`"), "{said}");
    }
    let (done, said) = gpun("gpun controller replace 2");
    assert!(done, "{said}");

    let (is_up, said) = gpun("gpun down; rm -r $GPUN_DIR/state; gpun up");
    assert_safe!(!is_up && !cluster.dir().join("state/db").exists(), "{said}");
    assert!(said.contains("controller 1 has lost its state") && said.contains("`gpun controller replace 1`"), "{said}");
    cluster.wait("the others answer", || {
        gpun("GPUN_DIR=$GPUN_DIR/controllers/3 gpun controller backup all.tar").0.then_some(())
    });
    let (done, said) = gpun("gpun controller replace 1");
    assert!(done, "{said}");
    assert_safe_eq!(cluster.state(job), "PENDING");

    // No number comes back, not even the highest. The first one's place is taken again.
    let (done, said) = gpun("gpun controller remove 5 && squeue && gpun controller add && gpun down && gpun up");
    assert!(done, "{said}");
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    let numbers: Vec<_> = list.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    assert_safe_eq!(numbers, ["3", "4", "6"]);
    assert!(cluster.dir().join("ctl.sock").exists());
}

#[test]
fn further_controllers_take_the_ports_that_follow_the_first() {
    let toml = "[controller]\nlink_address = \"127.0.0.1:6817\"\n";
    let cluster = Cluster::up(&["--controllers", "3", "--nodes", "1", "--cpus", "1", "--mem", "1000"], toml);
    assert_eq!(cluster.run(User::Root, "gpun", &["controller", "replace", "2"]).code, 0);
    // Killed, and not waited for.
    signal("-KILL", &cluster.pid("controllers/4/ctl.pid").to_string());
    cluster.start();
    let list = cluster.run(ALICE, "gpun", &["controller", "list"]).out;
    let ports: Vec<_> = list.split_whitespace().filter_map(|word| word.strip_prefix("127.0.0.1:")).collect();
    assert_eq!(ports, ["6817", "6819", "6818"]);
    assert!(list.contains(&format!(" {} ", cluster.pid("controllers/4/ctl.pid"))), "it runs again: {list}");
}
