//! Tests accounts, users, associations and qualities of service, from `sacctmgr` to the job: who may submit, which
//! limits apply, and what survives a crash of the controller.

use gpun_e2e::{Cluster, Ran, User};

const TOML: &str = "[cluster]\nname = \"accounts\"\nkill_wait_s = 2\n[accounting]\nenforce = [\"associations\", \"limits\", \
                    \"qos\"]\n[[partition]]\nname = \"debug\"\n";
/// The user `nobody`, who has an entry in the user database of every Debian system.
const NOBODY: User = User::Guest(65534);

/// Runs `sacctmgr` quietly and without confirmation. `words` is split at spaces.
fn sacctmgr(cluster: &Cluster, user: User, words: &str) -> Ran {
    let args: Vec<&str> = ["-i", "-Q"].into_iter().chain(words.split(' ')).collect();
    cluster.run(user, "sacctmgr", &args)
}

/// Starts a cluster on which [`NOBODY`] belongs to the account `physics`, and may use three qualities of service.
fn cluster_with_accounts() -> Cluster {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    for words in [
        "add account physics Description=physics Organization=sci",
        "add account chem Description=chem",
        "add qos low MaxJobsPerUser=1",
        "add qos tiny MaxWall=00:05:00 MaxSubmitJobsPerUser=1 Flags=DenyOnLimit",
        "add user nobody Account=physics",
        "modify user nobody set qos=normal,low,tiny",
    ] {
        let ran = sacctmgr(&cluster, User::Root, words);
        assert_eq!(ran.code, 0, "{words}: {ran:?}");
    }
    cluster
}

fn is_held_by_job_limit(cluster: &Cluster, job: u32) -> bool {
    cluster.field(job, "%r").is_some_and(|reason| reason == "QOSMaxJobsPerUserLimit")
}

fn list_associations(cluster: &Cluster) -> String {
    cluster.run(User::Root, "sacctmgr", &["-P", "show", "assoc"]).out
}

#[test]
fn who_may_submit_and_what_a_job_is_told() {
    let cluster = cluster_with_accounts();

    // A job gets its user's default account and quality of service.
    let job = cluster.sbatch(NOBODY, &["-o", "told.out", "--wrap", "echo $SLURM_JOB_ACCOUNT $SLURM_JOB_QOS"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("told.out"), "physics normal\n");
    assert_eq!((cluster.shown(job, "Account"), cluster.shown(job, "QOS")), ("physics".into(), "normal".into()));

    // Submissions outside the user's associations or limits are refused.
    let failed = "sbatch: error: Batch job submission failed:";
    let over_limit = "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)";
    let invalid_account = "Invalid account or account/partition combination specified";
    let rows: [(User, &[&str], String); 5] = [
        (NOBODY, &["-A", "chem"], format!("{failed} {invalid_account}\n")),
        (NOBODY, &["-A", "none"], format!("{failed} {invalid_account}\n")),
        (User::Guest(61001), &[], format!("{failed} {invalid_account}\n")),
        (NOBODY, &["-q", "high"], format!("{failed} Invalid qos specification\n")),
        (
            NOBODY,
            &["-q", "tiny", "-t", "10"],
            format!("sbatch: error: QOSMaxWallDurationPerJobLimit\n{failed} {over_limit}\n"),
        ),
    ];
    for (user, args, message) in rows {
        let args: Vec<&str> = args.iter().copied().chain(["--wrap", "true"]).collect();
        let ran = cluster.run(user, "sbatch", &args);
        assert_eq!((ran.code, ran.out.as_str()), (1, ""), "{args:?}: {ran:?}");
        assert!(ran.err.starts_with(&message), "{args:?}: {ran:?}");
    }

    let ran = sacctmgr(&cluster, NOBODY, "add account mine");
    assert_ne!(ran.code, 0, "an ordinary user may not add accounts: {ran:?}");
    cluster.wait_clean();
}

#[test]
fn limits_hold_back_and_let_go_also_after_a_crash() {
    let cluster = cluster_with_accounts();

    // The quality of service `low` allows one running job for each user.
    let options = ["-q", "low", "-t", "5", "--wrap", "sleep 600"];
    let first = cluster.sbatch(NOBODY, &options);
    cluster.wait_state(first, "RUNNING");
    let second = cluster.sbatch(NOBODY, &options);
    cluster.wait("the second job waits for the limit", || is_held_by_job_limit(&cluster, second).then_some(()));

    // The associations and the limit survive a crash of the controller.
    let before = list_associations(&cluster);
    assert!(before.lines().any(|line| line.contains("|physics|nobody|")), "{before}");
    cluster.kill("ctl.pid");
    cluster.start();
    assert_eq!(list_associations(&cluster), before);
    cluster.wait("the limit still holds", || is_held_by_job_limit(&cluster, second).then_some(()));

    let refused = sacctmgr(&cluster, User::Root, "delete user nobody");
    assert_ne!(refused.code, 0, "an association with jobs must not be deleted: {refused:?}");

    // The second job starts when the first has ended.
    assert_eq!(cluster.run(NOBODY, "scancel", &[&first.to_string()]).code, 0);
    cluster.wait_state(second, "RUNNING");
    assert_eq!(cluster.run(NOBODY, "scancel", &[&second.to_string()]).code, 0);
    cluster.wait_over(second);
    cluster.wait_clean();
}

#[test]
fn a_refused_change_prints_only_the_refusal() {
    const DENIED: &str = " Error with request: Access/permission denied\n";
    let cluster = cluster_with_accounts();
    cluster.sh(User::Root, "sacctmgr -i add coordinator account=physics names=nobody");
    cluster.sh(User::Root, "sacctmgr -i add user daemon account=physics adminlevel=admin");
    cluster.sh(User::Root, "sacctmgr -i add qos urgent preempt=low");

    // A refused change prints nothing else, with or without `-i`.
    let rows = [
        (NOBODY, "modify account physics set fairshare=100000", DENIED),
        (NOBODY, "modify user nobody set qos+=urgent", DENIED),
        (NOBODY, "delete user daemon", DENIED),
        (User::Root, "modify qos low set preempt=urgent", " Error with request: QOS Preemption loop detected\n"),
    ];
    for (user, words, message) in rows {
        for line in [format!("-i {words}"), words.to_owned()] {
            let ran = cluster.run(user, "sacctmgr", &line.split(' ').collect::<Vec<_>>());
            assert_eq!((ran.code, ran.out.as_str(), ran.err.as_str()), (1, "", message), "{line}");
        }
    }

    // An accepted change is reported exactly once.
    for line in ["sacctmgr -i modify user daemon set maxjobs=1", "echo y | sacctmgr modify user daemon set maxjobs=2"] {
        assert_eq!(cluster.sh(NOBODY, line).matches(" Modified user associations...").count(), 1, "{line}");
    }

    // A running job cannot change its quality of service.
    let job = cluster.sbatch(NOBODY, &["-q", "low", "-t", "60", "-w", "n1", "--wrap", "sleep 3600"]);
    cluster.wait_state(job, "RUNNING");
    let printed = cluster.sh(NOBODY, &format!("! scontrol update job={job} qos=tiny 2>&1"));
    assert_eq!(printed, format!("Job is no longer pending execution for job {job}\n"));

    // A held job can be extended. The running one is refused, each time with the reason that root has just created.
    let held = cluster.sbatch(NOBODY, &["-H", "-t", "60", "--wrap", "true"]);
    cluster.sh(NOBODY, &format!("gpun extend {held} 1h"));
    let rows = [
        ("gpun drain --node n1", "the owner of n1"),
        ("sacctmgr -i modify user nobody set qos=normal", "quality of service"),
        ("scontrol update nodename=n1 state=drain reason=repair", "drained node n1"),
    ];
    for (command, reason) in rows {
        cluster.sh(User::Root, command);
        let printed = cluster.sh(NOBODY, &format!("! gpun extend {job} 1h 2>&1"));
        assert!(printed.contains(reason), "{command}: {printed}");
    }
    cluster.sh(NOBODY, &format!("scancel {job} {held}"));
    cluster.wait_clean();
}

#[test]
fn up_warns_if_anybody_can_preempt() {
    for (enforce, warns) in [("limits", true), ("qos", false)] {
        let toml = format!("[preempt]\nby = 'qos'\n[accounting]\nenforce = ['{enforce}']\n");
        let cluster = Cluster::up(&["--nodes", "1"], &toml);
        // The harness discards the output of the first `gpun up`, so run it again.
        let args = cluster.up_args();
        let ran = cluster.run(User::Root, "gpun", &args.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(ran.err.contains("any user can preempt"), warns, "{ran:?}");
    }
}
