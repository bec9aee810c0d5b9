//! Tests the order of the queue, preemption, the explanations of `gpun why`, and the reports on labs.

use gpun_e2e::{COUNT, Cluster, User, assert_counted};
use serde_json::Value;

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
/// A user whom every machine knows by name.
const NOBODY: User = User::Guest(65_534);
/// A script that runs until [`stop_job`] is called for it.
const WAIT_FOR_STOP: &str = "until [ -e $SLURM_JOB_ID.stop ]; do sleep 0.1; done";

/// Starts a cluster with the node n1, which has `cpus` CPUs. `settings` is added to `gpunion.toml`.
fn start_cluster(cpus: u32, settings: &str) -> Cluster {
    let node = format!("[[node]]\nname = \"n1\"\ncpus = {cpus}\nmem = 1000\n");
    Cluster::up_on(&format!("[cluster]\ndef_mem_per_cpu = 100\n{settings}\n{node}"), "writable = [\"/var/tmp\"]")
}

/// Lets a job that runs [`WAIT_FOR_STOP`] complete.
fn stop_job(cluster: &Cluster, job: u32) {
    cluster.touch(&format!("{job}.stop"));
    assert_eq!(cluster.wait_over(job), "COMPLETED");
}

/// Waits until a job that runs [`COUNT`] counts again. Then stops it, and checks that it has skipped or repeated no
/// number.
fn finish_counter(cluster: &Cluster, job: u32) {
    let file = format!("slurm-{job}.out");
    cluster.wait_state(job, "RUNNING");
    cluster.wait_more_lines(&file, 5);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    // The lines with `***` are notices from the node.
    let counted: String = cluster.read(&file).split_inclusive('\n').filter(|line| !line.contains("***")).collect();
    assert_counted(&counted);
    cluster.sh(User::Root, "rm stop");
}

#[test]
fn a_second_user_goes_before_the_rest_of_a_large_array() {
    let cluster = start_cluster(1, "");
    let array = cluster.sbatch(ALICE, &["-a", "1-10000", "-t", "60", "--wrap", WAIT_FOR_STOP]);
    cluster.wait_state(array + 1, "RUNNING");

    // Bob has used nothing yet, so his job ranks first. Alice cannot raise her own priority.
    let single = cluster.sbatch(BOB, &["-t", "60", "--wrap", WAIT_FOR_STOP]);
    assert_eq!(cluster.sh(BOB, "sprio -h -S -y -o %i"), format!("{single}\n{array}\n"));
    let shares = cluster.sh(BOB, "sshare -a -n -P -o User,FairShare");
    assert!(shares.contains("61001|0.500000") && shares.contains("61002|1.000000"), "{shares}");
    assert_ne!(cluster.run(ALICE, "scontrol", &["update", &format!("jobid={array}"), "priority=99999"]).code, 0);
    let why = cluster.sh(ALICE, &format!("gpun why {array}_2"));
    assert!(why.contains(&format!("job {single} of 61002, priority 11000")), "{why}");

    stop_job(&cluster, array + 1);
    cluster.wait_state(single, "RUNNING");
    cluster.sh(User::Root, "scancel -u 61001 && scancel -u 61002");
}

/// Returns a time field of `squeue` in seconds since 1970, or `None` if the job has no such time yet.
fn time_field_s(cluster: &Cluster, job: u32, field: &str) -> Option<u64> {
    cluster.sh(ALICE, &format!("SLURM_TIME_FORMAT=%s squeue -h -j {job} -o {field}")).trim().parse().ok()
}

#[test]
fn waiting_jobs_have_start_times_and_why_names_the_limit_that_would_fit() {
    let cluster = start_cluster(2, "");
    let running = cluster.sbatch(ALICE, &["-t", "125", "--wrap", WAIT_FOR_STOP]);
    cluster.wait_state(running, "RUNNING");
    let large = cluster.sbatch(ALICE, &["-c", "2", "-t", "60", "--wrap", WAIT_FOR_STOP]);
    let small = cluster.sbatch(ALICE, &["-t", "180", "--wrap", WAIT_FOR_STOP]);

    // One CPU is free, but the small job would delay the large one. So it is planned after that job's hour.
    // All these times move once, when the node reports that the first job's script has begun.
    cluster.wait("both jobs have their start times, and a third would start with the small one", || {
        let running_end = time_field_s(&cluster, running, "%e")?;
        let large_start = time_field_s(&cluster, large, "%S")?;
        let small_start = time_field_s(&cluster, small, "%S")?;
        let estimate = cluster.run(ALICE, "sbatch", &["--test-only", "-t", "180", "--wrap", "true"]).err;
        let is_estimated = estimate.contains(&format!("to start at {}", cluster.field(small, "%S")?));
        (large_start == running_end && small_start == running_end + 3600 && is_estimated).then_some(())
    });

    // With the time limit that `gpun why` suggests, the small job starts at once.
    let why = cluster.sh(ALICE, &format!("gpun why {small}"));
    let limit = why.split("With --time=").nth(1).and_then(|rest| rest.strip_suffix(" it would start now.\n"));
    cluster.sh(ALICE, &format!("scontrol update jobid={small} timelimit={}", limit.expect(&why)));
    cluster.wait_state(small, "RUNNING");
    assert_eq!(cluster.state(large), "PENDING");
    cluster.sh(ALICE, "scancel -u 61001");
}

#[test]
fn a_higher_tier_preempts_in_each_of_the_four_ways() {
    let cluster =
        start_cluster(1, "[preempt]\nby = \"partition\"\n[[partition]]\nname = \"urgent\"\npriority_tier = 2");
    for (mode, preempted_state) in
        [("checkpoint", "PENDING"), ("suspend", "SUSPENDED"), ("requeue", "PENDING"), ("cancel", "PREEMPTED")]
    {
        cluster.sh(User::Root, &format!("scontrol create partitionname={mode} nodes=n1 preemptmode={mode}"));
        let low = cluster.sbatch(ALICE, &["-p", mode, "--wrap", COUNT]);
        cluster.wait_more_lines(&format!("slurm-{low}.out"), 5);
        let refused = cluster.run(User::Root, "scontrol", &["delete", &format!("partition={mode}")]).err;
        assert!(refused.ends_with("Partition is in use\n"), "{refused}");

        let high = cluster.sbatch(BOB, &["--wrap", WAIT_FOR_STOP]);
        cluster.wait_state(high, "RUNNING");
        assert_eq!(cluster.state(low), preempted_state);
        let is_ended = matches!(mode, "requeue" | "cancel");
        assert_eq!(cluster.read(&format!("slurm-{low}.out")).contains("DUE TO PREEMPTION"), is_ended, "{mode}");

        // When the CPU is free again, the preempted job continues, starts over or stays cancelled.
        stop_job(&cluster, high);
        match mode {
            "cancel" => {}
            "requeue" => {
                cluster.wait_state(low, "RUNNING");
                cluster.sh(ALICE, &format!("scancel {low}"));
                cluster.wait_over(low);
            }
            _ => finish_counter(&cluster, low),
        }
        let attempts = cluster.sh(ALICE, &format!("sacct -D -X -n -P -j {low} -o State"));
        assert_eq!(attempts.starts_with("PREEMPTED\n"), mode != "suspend", "{attempts}");
        cluster.sh(User::Root, &format!("scontrol delete partition={mode}"));
    }
    assert_eq!(cluster.sh(ALICE, "sinfo -h -o '%R %M'"), "urgent CHECKPOINT\n");
}

#[test]
fn srun_names_the_job_that_preempted_it() {
    let partitions = "[[partition]]\nname = \"urgent\"\npriority_tier = 2\n[[partition]]\nname = \"low\"";
    let cluster = start_cluster(1, &format!("[preempt]\nby = \"partition\"\nmode = \"cancel\"\n{partitions}"));
    let errors = std::thread::scope(|scope| {
        let srun = scope.spawn(|| cluster.run(ALICE, "srun", &["-p", "low", "sh", "-c", "touch on; sleep 600"]).err);
        cluster.wait("the task runs", || cluster.read_if("on"));
        cluster.sbatch(BOB, &["-p", "urgent", "--wrap", "true"]);
        srun.join().unwrap()
    });
    assert!(errors.contains("srun: job 1 was preempted by job 2\n"), "{errors}");
}

/// Runs a shell line as Alice, and parses its output as JSON.
fn json_output(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&cluster.sh(ALICE, line)).unwrap()
}

fn report_of_last_hour(cluster: &Cluster) -> Value {
    json_output(cluster, "gpun report --start now-1hours --json")
}

#[test]
fn a_lab_takes_its_machine_from_a_guest_who_loses_nothing_and_the_report_says_so() {
    let cluster = start_cluster(1, "");
    // The node belongs to the lab `physics`. The user `nobody` is its member, and Alice is a guest.
    cluster.sh(User::Root, "sacctmgr -i add account physics && sacctmgr -i add user nobody account=physics");
    assert_eq!(cluster.run_with(User::Root, "gpun", &["policy", "edit", "-"], Some(b"lab = \"Physics\"")).code, 0);
    cluster.wait("the report lists the lab", || {
        (report_of_last_hour(&cluster)["labs"][0]["name"] == "physics").then_some(())
    });

    let guest = cluster.sbatch(ALICE, &["--wrap", COUNT]);
    // `sreport` counts whole seconds, and the job needs more than two for these lines.
    cluster.wait_more_lines(&format!("slurm-{guest}.out"), 110);
    let why = json_output(&cluster, &format!("gpun why --json {guest}"));
    let interval_s = why["jobs"][0]["checkpoint_every_s"].as_u64();
    assert_eq!(interval_s, Some(300), "on a lent machine, a job is saved without having asked for it");

    // The member's job preempts the guest, which continues afterwards.
    let own = cluster.sbatch(NOBODY, &["--wrap", WAIT_FOR_STOP]);
    cluster.wait_state(own, "RUNNING");
    let why = cluster.sh(ALICE, &format!("gpun why {guest}"));
    assert!(why.contains(&format!("it was preempted by job {own}. It continues from the point where it")), "{why}");
    stop_job(&cluster, own);
    finish_counter(&cluster, guest);

    let report = report_of_last_hour(&cluster);
    let others = &report["labs"][0];
    let physics = &report["labs"][1];
    assert!(
        physics["lent_hours"].as_f64() > Some(0.0) && physics["lent_hours"] == others["borrowed_hours"],
        "{report}"
    );
    assert!(others["moves"]["continued"] == 1 && report["total"]["lost_hours"] == 0.0, "{report}");
    assert!(cluster.sh(ALICE, "gpun report --svg -").contains(">physics</text>"));
    let users = cluster.sh(ALICE, "sreport -n -P -t seconds user top start=now-1hours end=now+1hours format=Login");
    assert!(users.contains("61001"), "{users}");
    let simulated = cluster.sh(ALICE, "gpun sim --history");
    assert!(simulated.starts_with("Simulation: 2 jobs on 1 machines"), "{simulated}");
}

/// Submits a job as `nobody` with these options, and waits until `gpun why` prints `explanation` for it.
fn expect_explanation(cluster: &Cluster, options: &[&str], explanation: &str) {
    let job = cluster.sbatch(NOBODY, &[options, &["--wrap", "true"]].concat());
    cluster.wait(explanation, || cluster.sh(NOBODY, &format!("gpun why {job}")).contains(explanation).then_some(()));
}

#[test]
fn why_gives_the_figures_and_the_true_cause() {
    let cluster =
        start_cluster(2, "[accounting]\nenforce = [\"limits\"]\n[[node]]\nname = \"m5\"\ncpus = 1\nmem = 300");
    cluster.sh(User::Root, "sacctmgr -i add account physics && sacctmgr -i add qos soft MaxWall=5");
    cluster.sh(User::Root, "sacctmgr -i add user nobody account=physics qos=normal,soft");

    expect_explanation(&cluster, &["-q", "soft", "-t", "8"], "use --time=5:00 to stay within");
    expect_explanation(&cluster, &["-o", "/no/such/folder/out"], "could not be started");
    cluster.sh(User::Root, "scontrol update nodename=n1 state=drain reason=test");
    expect_explanation(&cluster, &["--mem", "500"], "and m5 offers 300M of memory.");
    cluster.sh(User::Root, "scancel -u nobody");
}
