//! Tests daemons whose wall clock jumps, by an hour or into another decade.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use gpun_e2e::{Clock, Cluster, User};

const ALICE: User = User::Guest(61001);
const HOUR_S: i64 = 3600;
/// An offset that puts the clock past 2038, when 32-bit timestamps overflow.
const DECADES_S: i64 = 20 * 365 * 24 * HOUR_S;

/// Runs a job of two seconds, checks its recorded run time, and returns its id. `offset_s` is the clock's offset, and
/// only labels a failure.
fn run_timed_job(cluster: &Cluster, offset_s: i64) -> u32 {
    let submitted = Instant::now();
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "sleep 2"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "clock offset {offset_s} s");
    let recorded = cluster.run(ALICE, "sacct", &["-nXP", "-o", "elapsedraw", "-j", &job.to_string()]).out;
    let possible = 2..=submitted.elapsed().as_secs() + 1;
    assert!(possible.contains(&recorded.trim().parse().unwrap()), "clock offset {offset_s} s: ran for {recorded} s");
    job
}

#[test]
fn run_times_are_right_whatever_the_clocks_say() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], "[cluster]\nname = \"clocks\"\n");
    cluster.kill("ctl.pid");
    let clock = Clock::new(&cluster, "clock");
    clock.start(&cluster);

    let mut jobs = Vec::new();
    for offset_s in [HOUR_S, 0, -HOUR_S, DECADES_S, 0] {
        clock.set(offset_s);
        if offset_s == DECADES_S {
            // A controller deletes old history when it starts, so restart it while its clock is far ahead.
            cluster.kill("ctl.pid");
            clock.start(&cluster);
        }
        jobs.push(run_timed_job(&cluster, offset_s));
    }

    // The cluster's time is set back to the present, and no record has been lost.
    cluster.wait("the cluster's time is set back", || {
        let log = fs::read_to_string(cluster.dir().join("log/gpunctld.log")).unwrap_or_default();
        log.contains("a clock was wrong").then_some(())
    });
    let latest = run_timed_job(&cluster, 0);
    jobs.push(latest);
    let today = cluster.run(ALICE, "sacct", &["-nXP", "-S", "now-1hour", "-o", "jobid"]).out;
    assert!(today.lines().any(|line| line == latest.to_string()), "{today}");
    for job in &jobs {
        let state = cluster.run(ALICE, "sacct", &["-nXP", "-o", "state", "-j", &job.to_string()]).out;
        assert_eq!(state, "COMPLETED\n", "a year of history is kept, and job {job} ran today");
    }

    // A time limit still ends a job if the clock is set back while the job runs.
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "-t", "0:02", "--wrap", "sleep 100"]);
    cluster.wait("the job has started", || (cluster.state(job) != "PENDING").then_some(()));
    clock.set(-HOUR_S);
    assert_eq!(cluster.wait_over(job), "TIMEOUT");
    cluster.wait_clean();
}

/// Creates a file in the vault's folder `lists` or `chunks` that was last modified `age_s` ago. Returns its path.
fn plant_in_vault(vault: &Path, folder: &str, age_s: u64) -> PathBuf {
    let path = vault.join(format!("{folder}/aa/{}", "a".repeat(64)));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    // Read as a list, these bytes name no chunk.
    fs::write(&path, [&1_u32.to_le_bytes()[..], &[0; 32]].concat()).unwrap();
    fs::File::open(&path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(age_s)).unwrap();
    path
}

#[test]
fn a_node_whose_clock_is_months_ahead_leaves_the_vault_alone() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "1000"], "");
    let vault = cluster.dir().join("vault");
    cluster.wait("the vault was swept", || vault.join("swept").exists().then_some(()));

    // Make another sweep due, and give it a new list and a chunk that has been unused for two days.
    cluster.kill("run/gpund-n1.pid");
    fs::remove_dir_all(vault.join("swept")).unwrap();
    let list = plant_in_vault(&vault, "lists", 0);
    let chunk = plant_in_vault(&vault, "chunks", 2 * 24 * HOUR_S as u64);

    // By the node's clock the list is 100 days old, but the sweep removes only the chunk.
    let clock = Clock::new(&cluster, "clock");
    clock.set(100 * 24 * HOUR_S);
    clock.start(&cluster);
    cluster.wait("the old chunk is removed", || (!chunk.exists()).then_some(()));
    assert!(list.exists());
}
