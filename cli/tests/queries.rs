//! Tests `squeue`, `sinfo`, `scancel`, `scontrol` and gpun's own commands, as processes against the mock controller.

use std::{fs, os::unix::fs::PermissionsExt};

use crate::common::{CommandResult, MockCluster, exited};
use gpun_proto::core::{
    JobId, TimeLimit,
    command::{Act, JobRef},
    job::{JobState, SignalScope},
    node::Liveness,
};

/// Returns a cluster with the held job 17, the array 18 whose task 1 runs as job 20, and the running job 19.
fn busy_cluster() -> MockCluster {
    let cluster = MockCluster::start();
    for line in [
        &["sbatch", "-H", "-J", "held", "--comment=https://ci/x?id=1", "--wrap", "true"][..],
        &["sbatch", "-a", "1-4%2", "-J", "arr", "--wrap", "true"],
        &["sbatch", "-J", "run", "-t", "5", "--wrap", "true"],
    ] {
        assert_eq!(cluster.run(line).status, 0);
    }
    cluster.controller().place(18, Some(1));
    cluster.controller().place(19, None);
    cluster
}

/// Returns the output of a command, which must succeed and print no error.
fn stdout_of(cluster: &MockCluster, line: &str) -> String {
    let result = cluster.run_line(line);
    assert_eq!((result.status, result.err.as_str()), (0, ""), "{line}: {result:?}");
    result.out
}

#[test]
fn listings_of_jobs() {
    let cluster = busy_cluster();
    let header = "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)\n";
    let held = "                17     debug     held    alice PD       0:00      1 (JobHeldUser)\n";
    let array = "        18_[2-4%2]     debug      arr    alice PD       0:00      1 (Priority)\n";
    let task = "              18_1     debug      arr    alice  R       0:00      1 n1\n";
    let run = "                19     debug      run    alice  R       0:00      1 n1\n";
    let rows = [
        ("squeue", format!("{header}{array}{held}{task}{run}")),
        ("squeue -h", format!("{array}{held}{task}{run}")),
        ("squeue --noheader -t R", format!("{task}{run}")),
        ("squeue -h -j 17", held.to_owned()),
        ("squeue -h -j 18_1", task.to_owned()),
        ("squeue -h -j 1,2", String::new()),
        ("squeue -h -n held", held.to_owned()),
        ("squeue -h -p long", String::new()),
        ("squeue -h -p debug -t PD", format!("{array}{held}")),
        ("squeue -h -w n1", format!("{task}{run}")),
        ("squeue -h -u alice -o %i", "18_[2-4%2]\n17\n18_1\n19\n".to_owned()),
        ("squeue -h -r -o %i", "18_2\n18_3\n18_4\n17\n18_1\n19\n".to_owned()),
        ("squeue -S -i -h -o %A", "19\n18\n20\n17\n".to_owned()),
        ("squeue -h --name=held --format=%k,%A", "https://ci/x?id=1,17\n".to_owned()),
        ("squeue -h -j 17 -O jobid:|,name:3|,state", "17|hel|PENDING             \n".to_owned()),
        ("squeue --only-job-state -h -j 17", "                17 PD\n".to_owned()),
        ("squeue --only-job-state -h -j 99999", String::new()),
        ("gpun squeue -h -j 17", held.to_owned()),
    ];
    for (line, expected) in rows {
        assert_eq!(stdout_of(&cluster, line), expected, "{line}");
    }
}

#[test]
fn what_queries_refuse() {
    let cluster = busy_cluster();
    let no_job = "slurm_load_jobs error: Invalid job id specified\n";
    let usage = "Usage: squeue [-A account]";
    let rows = [
        ("squeue -j 999", exited(1, "", no_job)),
        ("squeue -j 18_9", exited(1, "", no_job)),
        ("squeue -j junk", exited(1, "", "squeue: error: Invalid job id: junk\n")),
        ("squeue -h -u nosuch", exited(0, "", "squeue: error: Invalid user: nosuch\n\n")),
        ("squeue -w nosuch", exited(1, "", "squeue: error: Invalid node name nosuch\n")),
        ("scontrol show job 999", exited(1, "", no_job)),
        ("scontrol show job abc", exited(1, "", "scontrol_print_job error: Invalid job id specified\n")),
        ("scontrol show node zz", exited(1, "Node zz not found\n", "")),
        ("scontrol show partition zz", exited(1, "Partition zz not found\n", "")),
        ("scontrol show foo", exited(1, "", "invalid entity:foo for keyword:show \n")),
        ("scontrol show", exited(1, "", "too few arguments for keyword:show\n")),
        ("scontrol foo", exited(1, "", "invalid keyword: foo\n")),
        (
            "gpun why 999",
            exited(1, "", "gpun why: job 999 is not in the queue or the history; `sacct` lists your jobs\n"),
        ),
        (
            "gpun nosuch",
            exited(2, "", "gpun: there is no command `nosuch`\nRun `gpun --help` for a list of commands.\n"),
        ),
        (
            "gpun up --nods 2",
            exited(
                2,
                "",
                "error: unexpected argument '--nods' found\n\n  tip: a similar argument exists: '--nodes'\n\nUsage: gpun up --nodes <N>\n\n\
             For more information, try '--help'.\n",
            ),
        ),
        (
            "gpun controller grow",
            exited(
                1,
                "",
                "gpun controller: unknown action `grow`: use list, add, remove N, replace N, lead N, backup FILE, restore \
                 FILE, rekey or settings\n",
            ),
        ),
        ("sacct -j abc", exited(1, "", "sacct: fatal: Bad job/step specified: abc\n")),
        ("sacct -o foo", exited(1, "", "sacct: error: Invalid field requested: \"foo\"\n")),
        ("sacct -c", exited(1, "", "Slurm job completion is disabled\n")),
    ];
    for (line, expected) in rows {
        assert_eq!(cluster.run_line(line), expected, "{line}");
    }

    let stray = cluster.run(&["squeue", "foo"]);
    assert_eq!((stray.status, stray.err.as_str()), (1, "squeue: error: Unrecognized option: foo\n"));
    assert!(stray.out.contains(usage), "{stray:?}");

    // No controller listens in a folder that does not exist.
    let missing_dir = cluster.dir.path().join("nobody");
    for (line, prefix) in [("squeue", "slurm_load_jobs error: "), ("sinfo", "slurm_load_partitions: ")] {
        let result = CommandResult::from(cluster.command(&[line]).env("GPUN_DIR", &missing_dir).output().unwrap());
        let message = format!("{prefix}Unable to contact slurm controller (connect failure)\n");
        assert_eq!(result, exited(1, "", &message), "{line}");
    }
}

#[test]
fn nodes_and_partitions_are_listed() {
    let cluster = busy_cluster();
    let rows = [
        (
            "sinfo",
            "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST\n\
             debug*       up    1:00:00      1    mix n1\n\
             debug*       up    1:00:00      1   idle n2\n\
             long         up   infinite      1    mix n1\n\
             long         up   infinite      1   idle n2\n\
             rootonly     up   infinite      1    mix n1\n\
             rootonly     up   infinite      1   idle n2\n",
        ),
        ("sinfo -h -p debug -o %P|%D|%t|%N", "debug*|1|mix|n1\ndebug*|1|idle|n2\n"),
        ("sinfo -h -N -p debug -o %N|%t|%c|%m", "n1|mix|8|16000\nn2|idle|8|16000\n"),
        ("sinfo -s -h -p debug", "debug*       up    1:00:00          1/1/0/2 n[1-2]\n"),
        ("sinfo -h -n n2 -p long -o %n", "n2\n"),
        ("scontrol ping", "Slurmctld(primary) at vm is UP\n"),
        ("scontrol show hostnames n[1-3,07]", "n1\nn2\nn3\nn07\n"),
        ("scontrol show hostlist n1,n2,n3", "n[1-3]\n"),
        ("scontrol errnumstr 2017", "Invalid job id specified\n"),
    ];
    for (line, expected) in rows {
        assert_eq!(stdout_of(&cluster, line), expected, "{line}");
    }

    // Of longer outputs, only fragments are compared.
    for (line, fragments) in [
        ("scontrol show config", &["ClusterName             = ref", "MaxArraySize            = 1001"][..]),
        ("scontrol show JobId=17", &["JobId=17 JobName=held"]),
        ("scontrol show node=n1", &["NodeName=n1"]),
        ("scontrol show node n1", &["NodeName=n1", "CPUAlloc=2 CPUEfctv=8 CPUTot=8", "State=MIXED"]),
        (
            "scontrol -o show job 17",
            &["JobId=17 JobName=held", "JobState=PENDING Reason=JobHeldUser", "Comment=https://ci/x?id=1"],
        ),
        (
            "scontrol show partition debug",
            &["PartitionName=debug", "Default=YES", "MaxTime=01:00:00", "TotalCPUs=16 TotalNodes=2"],
        ),
        ("gpun controller list", &["leader", "127.0.0.1:7"]),
        ("gpun status", &["Cluster ref: controller 0.1.0 on vm", "2 running, 3 waiting, 1 held"]),
        ("gpun why 17", &["Job 17 (held) of alice is waiting.", "Job 1 goes first."]),
        ("gpun --help", &["gpun up", "install-links", "sbatch"]),
        ("squeue --version", &["slurm 24.11"]),
    ] {
        let result = stdout_of(&cluster, line);
        for fragment in fragments {
            assert!(result.contains(fragment), "{line}: {fragment} is missing in\n{result}");
        }
    }

    let list = stdout_of(&cluster, "gpun controller list --json");
    assert_eq!(
        list,
        "{\"controllers\":[{\"addr\":\"127.0.0.1:7\",\"applied\":10,\"id\":1,\"lag\":2,\"leader\":true,\"pid\":99,\"term\":3}]}\n"
    );

    // Expanding a job's host list needs no controller.
    let mut offline = cluster.command(&["scontrol", "show", "hostname"]);
    let result = offline.env("SLURM_JOB_NODELIST", "n[1-2]").env("GPUN_DIR", "/nowhere").output().unwrap();
    assert_eq!(CommandResult::from(result), exited(0, "n1\nn2\n", ""));
}

fn job_ref(id: u32) -> JobRef {
    JobRef { job: JobId(id), tasks: None, component: None }
}

fn kill_error(id: &str, text: &str) -> String {
    format!("scancel: error: Kill job error on job id {id}: {text}\n")
}

#[test]
fn jobs_are_cancelled_and_signalled() {
    // Each row has a command, its result, and the jobs that it cancels in a new cluster.
    let rows: [(&str, CommandResult, &[u32]); 21] = [
        ("scancel 17", exited(0, "", ""), &[17]),
        ("scancel 17 19", exited(0, "", ""), &[17, 19]),
        ("scancel 18", exited(0, "", ""), &[18, 20]),
        ("scancel 18_1", exited(0, "", ""), &[20]),
        ("scancel 999", exited(0, "", ""), &[]),
        (
            "scancel -v 999",
            exited(0, "", &format!("scancel: Terminating job 999\n{}", kill_error("999", "Invalid job id specified"))),
            &[],
        ),
        ("scancel 99999999999", exited(0, "", ""), &[]),
        ("scancel -n held 99999999999", exited(0, "", ""), &[]),
        ("scancel junk", exited(1, "", "scancel: error: Invalid job id junk\n"), &[]),
        ("scancel", exited(1, "", "scancel: error: No job identification provided\n"), &[]),
        ("scancel -n held", exited(0, "", ""), &[17]),
        ("scancel -u alice -t PD", exited(0, "", ""), &[17, 18]),
        ("scancel -t R", exited(0, "", ""), &[19, 20]),
        ("scancel --me", exited(0, "", ""), &[17, 18, 19, 20]),
        ("scancel -p long", exited(0, "", ""), &[]),
        ("scancel -p debug -n run", exited(0, "", ""), &[19]),
        ("scancel -q normal -n run", exited(0, "", ""), &[19]),
        ("scancel -q high", exited(0, "", ""), &[]),
        ("scancel -w n1", exited(0, "", ""), &[19, 20]),
        ("scancel -u nosuch", exited(1, "", "scancel: error: Invalid user name: nosuch\n"), &[]),
        (
            "scancel -v -n none",
            exited(0, "", "scancel: error: No active jobs match ALL job filters, including: job_name=none \n"),
            &[],
        ),
    ];
    for (line, expected, expected_cancelled) in rows {
        let cluster = busy_cluster();
        assert_eq!(cluster.run_line(line), expected, "{line}");
        let cancelled: Vec<u32> = (17..21).filter(|id| cluster.job(*id).state == JobState::Cancelled).collect();
        assert_eq!(cancelled, expected_cancelled, "{line}");
    }

    // The options for signals decide which act the controller receives.
    let cluster = busy_cluster();
    let signals = [
        ("scancel -s USR1 19", Act::Signal { jobs: job_ref(19), signal: 10, scope: SignalScope::Steps }),
        ("scancel -b 19", Act::Signal { jobs: job_ref(19), signal: 9, scope: SignalScope::Batch }),
        ("scancel -b --signal=TERM 19", Act::Signal { jobs: job_ref(19), signal: 15, scope: SignalScope::Batch }),
        ("scancel -f -s SIGUSR2 19", Act::Signal { jobs: job_ref(19), signal: 12, scope: SignalScope::All }),
        ("scancel -s KILL 19", Act::Cancel(job_ref(19))),
    ];
    for (line, expected) in signals {
        assert_eq!(stdout_of(&cluster, line), "", "{line}");
        assert_eq!(cluster.controller().acts.last(), Some(&expected), "{line}");
    }

    let pending = cluster.run(&["scancel", "-s", "USR1", "17"]);
    assert_eq!(pending, exited(228, "", &kill_error("17", "Job can not be altered now, try again later")));

    // With `-i`, a job is cancelled only if the user agrees.
    let declined = cluster.run_with_input(&["scancel", "-i", "17"], b"n\n");
    assert_eq!(declined, exited(0, "Cancel job_id=17 name=held partition=debug [y/n]? ", ""));
    assert_eq!(cluster.job(17).state, JobState::Pending);
    cluster.run_with_input(&["scancel", "-i", "17"], b"y\n");
    assert_eq!(cluster.job(17).state, JobState::Cancelled);
}

/// Returns the result of a failed `scontrol hold`.
fn hold_failure(id: &str, text: &str) -> CommandResult {
    exited(1, "", &format!("{text} for job {id}\nslurm_suspend error: {text}\n"))
}

#[test]
fn scontrol_changes_jobs() {
    let cluster = busy_cluster();
    // The commands run in this order on one cluster.
    let rows = [
        ("scontrol release 17", exited(0, "", "")),
        ("scontrol hold 17", exited(0, "", "")),
        ("scontrol hold name=held", exited(0, "", "")),
        ("scontrol hold 999", hold_failure("999", "Invalid job id specified")),
        ("scontrol hold abc", hold_failure("abc", "Invalid job id specified")),
        ("scontrol hold", exited(1, "", "too few arguments for keyword:hold\n")),
        ("scontrol requeue 17", exited(1, "", "Job is pending execution for job 17\n")),
        ("scontrol update jobid=17 timelimit=7 name=two", exited(0, "", "")),
        ("scontrol update jobid=17 timelimit=-2", exited(0, "", "")),
        ("scontrol update jobid=17 partition=nope", exited(1, "", "Invalid partition name specified for job 17\n")),
        ("scontrol update jobid=999 timelimit=5", exited(1, "", "Invalid job id specified for job 999\n")),
        (
            "scontrol update jobid=17 foo=bar",
            exited(1, "", "Update of this parameter is not supported: foo=bar\nRequest aborted\n"),
        ),
        ("scontrol update", exited(1, "", "too few arguments for update keyword\n")),
        ("scontrol update nodename=n1 state=drain reason=x", exited(1, "", "slurm_update error: Invalid user id\n")),
        ("scontrol update partition=debug state=down", exited(1, "", "slurm_update error: Invalid user id\n")),
        ("scontrol write batch_script 999", exited(1, "", "job script retrieval failed: Invalid job id specified\n")),
        ("scontrol requeuehold 19", exited(0, "", "")),
    ];
    for (line, expected) in rows {
        assert_eq!(cluster.run_line(line), expected, "{line}");
    }
    let changed = cluster.job(17);
    assert_eq!(changed.time_limit, TimeLimit::Seconds(5 * 60));
    assert_eq!(changed.spec.name, "two");

    assert_eq!(
        stdout_of(&cluster, "scontrol write batch_script 17"),
        "batch script for job 17 written to slurm-17.sh\n"
    );
    assert!(cluster.work_dir().join("slurm-17.sh").exists());

    // Without arguments, `scontrol` reads commands until `quit`.
    let session = cluster.run_with_input(&["scontrol"], b"show hostnames n[1-2]\nfoo\nquit\nping\n");
    assert_eq!(
        session,
        exited(1, "scontrol: show hostnames n[1-2]\nn1\nn2\nscontrol: foo\nscontrol: quit\n", "invalid keyword: foo\n")
    );
    assert!(cluster.controller().state.nodes().all(|node| node.liveness == Liveness::Up));
}

#[test]
fn scontrols_keywords_act_like_its_options() {
    let cluster = busy_cluster();
    for (keyword, option) in [("oneliner", "-o"), ("details", "-d")] {
        let expected = stdout_of(&cluster, &format!("scontrol {option} show job 19"));
        assert_ne!(expected, stdout_of(&cluster, "scontrol show job 19"), "{option}");
        let session = cluster.run_with_input(&["scontrol"], format!("{keyword}\nshow job 19\n").as_bytes());
        assert_eq!(session, exited(0, &format!("scontrol: {keyword}\nscontrol: show job 19\n{expected}"), ""));
    }

    // `quiet` suppresses the line about an empty queue.
    let session = MockCluster::start().run_with_input(&["scontrol"], b"show job\nquiet\nshow job\n");
    assert_eq!(session.out, "scontrol: show job\nNo jobs in the system\nscontrol: quiet\nscontrol: show job\n");
}

#[test]
fn scontrol_refuses_commands_for_another_cluster() {
    let cluster = busy_cluster();
    let by_option = cluster.run_line("scontrol -M other release 17");
    let by_keyword = cluster.run_with_input(&["scontrol"], b"cluster other\nrelease 17\n");
    for result in [by_option, by_keyword] {
        assert!(result.status == 1 && result.err.contains("No cluster 'other' known"), "{result:?}");
    }
    assert!(cluster.controller().acts.is_empty());

    assert_eq!(stdout_of(&cluster, "scontrol -M other show hostnames n1"), "n1\n");
    assert_eq!(stdout_of(&cluster, "scontrol -M ref release 17"), "");
}

#[test]
fn a_shutdown_drains_the_nodes_in_the_folder_that_dir_names() {
    let cluster = MockCluster::without_listener();
    let systemctl = cluster.write("systemctl", "#!/bin/sh\necho stopping\n");
    fs::set_permissions(systemctl, fs::Permissions::from_mode(0o755)).unwrap();

    // Only this folder has a node. Its socket is a plain file, so the attempt to drain it shows as an error.
    let other = cluster.dir.path().join("other");
    fs::create_dir_all(other.join("run")).unwrap();
    fs::write(other.join("run/owner-n1.sock"), "").unwrap();

    let mut down = cluster.command(&["gpun", "down", "--service", "--dir", other.to_str().unwrap()]);
    let result = CommandResult::from(down.env("PATH", cluster.work_dir()).env("MAINPID", "1").output().unwrap());
    let expected = format!("cannot reach the daemon of node n1 at {}", other.display());
    assert!(result.err.contains(&expected), "{result:?}");
}
