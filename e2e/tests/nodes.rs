//! A job on several nodes has a container on each, and all of them end with it.

use std::fs;

use gpun_e2e::{Cluster, User};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TOML: &str = "[cluster]\nname = \"nodes\"\nkill_wait_s = 2\nnode_down_s = 10\n";
const ALICE: User = User::Guest(61001);

fn cluster() -> Cluster {
    Cluster::up(&["--nodes", "3", "--cpus", "2", "--mem", "2000"], TOML)
}

/// The process 1 of the job's container on a node, if one runs there.
fn container(cluster: &Cluster, node: &str, job: u32, attempt: u32) -> Option<i32> {
    let phase = cluster.dir().join(format!("nodes/{node}/jobs/{job}.{attempt}/phase.json"));
    let phase = fs::read_to_string(phase).ok()?;
    let pid = phase.split_once("\"init_pid\":")?.1.split(',').next()?.parse().ok()?;
    fs::exists(format!("/proc/{pid}")).unwrap().then_some(pid)
}

/// Names of the nodes on which the job has a container.
fn containers(cluster: &Cluster, job: u32, attempt: u32) -> Vec<&'static str> {
    ["n1", "n2", "n3"].into_iter().filter(|node| container(cluster, node, job, attempt).is_some()).collect()
}

/// A job on two nodes, with a container on both: its script says that it runs and waits for a file.
fn patient(cluster: &Cluster, name: &str, args: &[&str]) -> u32 {
    let wrap = format!("echo $SLURM_JOB_NODELIST >> {name}.runs; while [ ! -e {name}.go ]; do sleep 0.05; done");
    let job = cluster.sbatch(ALICE, &[&["-N2", "-w", "n1", "--wrap", &wrap], args].concat());
    cluster.wait("both containers run", || {
        (containers(cluster, job, 1).len() == 2 && cluster.read_if(&format!("{name}.runs")).is_some()).then_some(())
    });
    job
}

#[test]
fn every_node_has_a_container_until_the_job_ends() {
    let cluster = cluster();
    let job = patient(&cluster, "a", &["-w", "n1,n2"]);
    assert_eq!((containers(&cluster, job, 1), cluster.state(job)), (vec!["n1", "n2"], "RUNNING".to_owned()));
    cluster.touch("a.go");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(containers(&cluster, job, 1), [""; 0], "over means that nothing is left");

    let job = patient(&cluster, "b", &[]);
    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    assert_eq!(cluster.wait_over(job), "CANCELLED");
    assert_eq!(containers(&cluster, job, 1), [""; 0]);
    cluster.wait_clean();
}

/// The machine is dead as far as the job and the controller can tell: daemon, supervisor and container.
fn lose(cluster: &Cluster, node: &str, job: u32) {
    cluster.kill(&format!("nodes/{node}/gpund.pid"));
    let init = container(cluster, node, job, 1).unwrap();
    let stat = fs::read_to_string(format!("/proc/{init}/stat")).unwrap();
    let shim = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(1)).unwrap().parse().unwrap();
    for pid in [shim, init] {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
}

#[test]
fn a_job_that_loses_a_node_ends_on_the_others() {
    let cluster = cluster();
    let again = patient(&cluster, "c", &["--mem=200"]);
    let nodes = containers(&cluster, again, 1);
    let once = patient(&cluster, "d", &["--mem=200", "--no-requeue", "-o", "d.out", "-w", &nodes.join(",")]);
    assert_eq!((nodes[0], containers(&cluster, once, 1)), ("n1", nodes.clone()));
    lose(&cluster, nodes[1], again);
    assert_eq!(cluster.wait_over(once), "NODE_FAIL");
    // The other job runs again, with the node that is left.
    let third = if nodes[1] == "n2" { "n3" } else { "n2" };
    cluster.wait("it runs on two nodes again", || (containers(&cluster, again, 2) == ["n1", third]).then_some(()));
    assert!(containers(&cluster, again, 1).is_empty());
    assert!(cluster.read("d.out").contains("DUE TO NODE FAILURE"), "{}", cluster.read("d.out"));
    cluster.touch("c.go");
    assert_eq!(cluster.wait_over(again), "COMPLETED");
    // What its second container left there is cleaned up once the machine is back.
    cluster.start();
    cluster.wait_clean();
}

#[test]
fn programs_of_the_machine_run_around_each_job_and_drain_it_when_they_fail() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "2", "--mem", "1000"], TOML);
    let log = cluster.work().join("hooks.log");
    let script = |name: &str, text: &str| {
        use std::os::unix::fs::PermissionsExt;
        let path = cluster.work().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path.display().to_string()
    };
    let tell = format!("echo $SLURM_SCRIPT_CONTEXT $SLURM_JOB_ID $SLURM_JOB_USER $(id -u) >> {}", log.display());
    let prolog = script("prolog", &format!("{tell}\n[ $SLURMD_NODENAME = n2 ]"));
    let epilog = script("epilog", &format!("{tell}\n[ ! -e {} ]", cluster.work().join("bad").display()));
    std::fs::write(cluster.dir().join("gpund.toml"), format!("prolog = {prolog:?}\nepilog = {epilog:?}\n")).unwrap();
    for node in ["n1", "n2"] {
        cluster.kill(&format!("nodes/{node}/gpund.pid"));
    }
    cluster.start();
    // It is tried on n1 first, whose prolog fails.
    let job = cluster.sbatch(User::Guest(61001), &["--mem=100", "-o", "out", "--wrap", "echo $SLURMD_NODENAME"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_eq!(cluster.read("out"), "n2\n");
    let told = std::fs::read_to_string(&log).unwrap();
    let lines: Vec<&str> = told.lines().collect();
    assert!(lines[0].starts_with(&format!("prolog_slurmd {job} ")) && lines[0].ends_with(" 0"), "{told}");
    assert!(lines.last().unwrap().starts_with(&format!("epilog_slurmd {job} ")), "{told}");
    let reasons = cluster.run(User::Root, "sinfo", &["-h", "-N", "-o", "%N %E"]).out;
    assert!(reasons.contains("n1 Prolog error") && reasons.contains("n2 none"), "{reasons}");
    cluster.touch("bad");
    let job = cluster.sbatch(User::Guest(61001), &["--mem=100", "-o", "out", "--wrap", "exit 0"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    let reasons = cluster.run(User::Root, "sinfo", &["-h", "-N", "-o", "%N %E"]).out;
    assert!(reasons.contains("n2 Epilog error"), "{reasons}");
}
