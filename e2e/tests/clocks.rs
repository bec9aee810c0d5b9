//! A daemon's clock jumps, by an hour or into another decade.

use std::time::{Duration, Instant, SystemTime};

use gpun_e2e::{Clock, Cluster, User};

const ALICE: User = User::Guest(61001);
const HOUR_S: i64 = 3600;
/// From here to after 2038.
const DECADES_S: i64 = 20 * 365 * 24 * HOUR_S;

#[test]
fn run_times_are_right_whatever_the_clocks_say() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], "[cluster]\nname = \"clocks\"\n");
    cluster.kill("ctl.pid");
    let clock = Clock::new(&cluster, "clock");
    clock.start(&cluster);

    let elapsed = |off_s: i64| {
        let submitted = Instant::now();
        let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "sleep 2"]);
        assert_eq!(cluster.wait_over(job), "COMPLETED", "{off_s:?}");
        let shown = cluster.run(ALICE, "sacct", &["-nXP", "-o", "elapsedraw", "-j", &job.to_string()]).out;
        let possible = 2..=submitted.elapsed().as_secs() + 1;
        assert!(possible.contains(&shown.trim().parse().unwrap()), "{off_s:?}: {shown} s");
        job
    };
    let mut jobs = Vec::new();
    for off_s in [HOUR_S, 0, -HOUR_S, DECADES_S, 0] {
        clock.set(off_s);
        if off_s == DECADES_S {
            // A controller looks for old history when it starts.
            cluster.kill("ctl.pid");
            clock.start(&cluster);
        }
        jobs.push(elapsed(off_s));
    }
    // The cluster's time comes back from 2038, and the queue empties again.
    cluster.wait("the time is right", || {
        let log = std::fs::read_to_string(cluster.dir().join("log/gpunctld.log")).unwrap_or_default();
        (log.contains("a clock was wrong")).then_some(())
    });
    jobs.push(elapsed(0));
    let today = cluster.run(ALICE, "sacct", &["-nXP", "-S", "now-1hour", "-o", "jobid"]).out;
    assert!(today.lines().any(|line| line == jobs.last().unwrap().to_string()), "{today}");
    for job in &jobs {
        let known = cluster.run(ALICE, "sacct", &["-nXP", "-o", "state", "-j", &job.to_string()]).out;
        assert_eq!(known, "COMPLETED\n", "a year of history is kept, and job {job} is of today");
    }
    // A limit is as long as it says.
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "-t", "0:02", "--wrap", "sleep 100"]);
    cluster.wait("it has started", || (cluster.state(job) != "PENDING").then_some(()));
    clock.set(-HOUR_S);
    assert_eq!(cluster.wait_over(job), "TIMEOUT");
    cluster.wait_clean();
}

#[test]
fn a_node_whose_clock_is_months_ahead_leaves_the_vault_alone() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], "");
    let vault = cluster.dir().join("vault");
    cluster.wait("the vault was swept", || vault.join("swept").exists().then_some(()));
    cluster.kill("run/gpund-n1.pid");
    std::fs::remove_dir_all(vault.join("swept")).unwrap();
    let [list, chunk] = [("lists", 0), ("chunks", 2 * 24 * HOUR_S as u64)].map(|(kind, age_s)| {
        let path = vault.join(format!("{kind}/aa/{}", "a".repeat(64)));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        // A list that names no chunk.
        std::fs::write(&path, [0; 4]).unwrap();
        std::fs::File::open(&path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(age_s)).unwrap();
        path
    });
    let clock = Clock::new(&cluster, "clock");
    clock.set(100 * 24 * HOUR_S);
    clock.start(&cluster);
    cluster.wait("the old chunk goes", || (!chunk.exists()).then_some(()));
    assert!(list.exists());
}
