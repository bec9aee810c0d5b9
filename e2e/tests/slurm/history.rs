//! Tests that `sacct` reports jobs that have left the queue, also after a crash of the controller.

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"past\"\nkill_wait_s = 2\nmin_job_age_s = 1\n[accounting]\nkeep_days = 30\n\
                    [[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// Runs `sacct`, which must succeed without a warning, and returns its output.
fn sacct(cluster: &Cluster, user: User, args: &[&str]) -> String {
    let ran = cluster.run(user, "sacct", args);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""), "sacct {args:?}: {ran:?}");
    ran.out
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines
}

/// The ids of Alice's jobs. All have ended except `held`.
struct Jobs {
    good: u32,
    bad: u32,
    array: u32,
    held: u32,
}

/// Checks which records `sacct` shows when it selects by id, by user, by time and by state.
fn check_records(cluster: &Cluster, jobs: &Jobs) {
    let Jobs { good, bad, array, held } = jobs;
    let ended = format!(
        "{good}|good|COMPLETED|0:0\n{good}.batch|batch|COMPLETED|0:0\n{bad}|bad|FAILED|3:0\n{bad}.batch|batch|FAILED|3:0\n\
         {array}_1|many|COMPLETED|0:0\n{array}_1.batch|batch|COMPLETED|0:0\n\
         {array}_2|many|COMPLETED|0:0\n{array}_2.batch|batch|COMPLETED|0:0\n"
    );
    let fields = ["-n", "-P", "-o", "jobid,jobname,state,exitcode"];
    let ended_ids = format!("{good},{bad},{array}");
    let queries: [(User, &[&str]); 3] =
        [(BOB, &["-j", &ended_ids]), (ALICE, &["-S", "now-1hour"]), (User::Root, &["-u", "61001", "-S", "now-1hour"])];
    for (user, filter) in queries {
        let listed = sacct(cluster, user, &[&fields[..], filter].concat());
        // The held job is not eligible, so only its id selects it.
        // The order of jobs within one second is not specified.
        assert_eq!(sorted_lines(&listed), sorted_lines(&ended), "{filter:?}");
    }

    let pending = sacct(cluster, BOB, &["-n", "-P", "-j", &held.to_string(), "-o", "jobname,state,start"]);
    assert_eq!(pending, "held|PENDING|Unknown\n");
    let failed = sacct(cluster, ALICE, &["-n", "-X", "-P", "-s", "F", "-S", "now-1hour", "-E", "now", "-o", "jobname"]);
    assert_eq!(failed, "bad\n");
    assert_eq!(sacct(cluster, BOB, &["-n", "-S", "now-1hour"]), "", "other users' jobs are listed only on request");
}

#[test]
fn jobs_are_remembered_after_they_left_the_queue() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    let good = cluster.sbatch(ALICE, &["-J", "good", "-o", "/dev/null", "--wrap", "echo from good"]);
    let bad = cluster.sbatch(ALICE, &["-J", "bad", "-o", "/dev/null", "--wrap", "exit 3"]);
    let array = cluster.sbatch(ALICE, &["-J", "many", "-a", "1-2", "-o", "/dev/null", "--wrap", "true"]);
    let held = cluster.sbatch(ALICE, &["-J", "held", "-H", "--wrap", "true"]);
    let jobs = Jobs { good, bad, array, held };
    cluster.wait("only the held job is in the queue", || {
        let queue = cluster.run(User::Root, "squeue", &["-h", "-t", "all", "-o", "%A"]);
        (queue.out.trim() == held.to_string()).then_some(())
    });

    assert!(cluster.sh(ALICE, &format!("gpun why {bad}")).contains("failed with exit code 3"));
    assert_eq!(cluster.sh(ALICE, &format!("gpun why {array}; gpun why {array}_1")).matches("completed").count(), 3);
    check_records(&cluster, &jobs);

    // The script is shown to its owner, but not to another user.
    let script = sacct(&cluster, ALICE, &["-B", "-j", &good.to_string()]);
    assert!(script.starts_with(&format!("Batch Script for {good}\n")) && script.contains("echo from good"), "{script}");
    let refused = cluster.run(BOB, "sacct", &["-B", "-j", &good.to_string()]);
    assert!(refused.code != 0 && !refused.out.contains("echo from good"), "{refused:?}");

    cluster.kill("ctl.pid");
    cluster.start();
    check_records(&cluster, &jobs);
}
