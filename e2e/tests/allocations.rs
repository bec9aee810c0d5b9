//! `srun` and `salloc` outside of a job: what they print, what they return, and what becomes of the allocation.

use std::{
    io::Write,
    process::{Child, Stdio},
};

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"allocations\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n[[partition]]\nname = \"shut\"\nstate = \"down\"\n";
const ALICE: User = User::Guest(61001);

fn cluster() -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML)
}

/// Runs a line in a shell; gives the exit status, standard output and standard error, with the job's number as `J`.
fn ran(cluster: &Cluster, line: &str) -> (i32, String, String) {
    let out = cluster.shell(ALICE, line).output().expect("a shell");
    let text = |bytes: &[u8]| {
        let mut text = String::from_utf8_lossy(bytes).into_owned();
        // Of each job that is named in a way that Slurm has.
        for before in ["allocation ", "StepId=", "JobId=", "srun: job ", "salloc: job "] {
            while let Some(at) = text
                .match_indices(before)
                .map(|(at, found)| at + found.len())
                .find(|at| text[*at..].starts_with(|c: char| c.is_ascii_digit()))
            {
                let digits = text[at..].chars().take_while(char::is_ascii_digit).count();
                text.replace_range(at..at + digits, "J");
            }
        }
        text
    };
    (out.status.code().unwrap_or(-1), text(&out.stdout), text(&out.stderr))
}

/// A line that is interrupted once it waits.
fn interrupted(line: &str) -> String {
    format!(
        ": > told; {line} 2>> told & until grep -q queued told; do sleep 0.02; done; kill -INT $!; wait $!; s=$?; cat told >&2; exit $s"
    )
}

#[test]
fn texts_and_statuses_are_slurms() {
    let cluster = cluster();
    let (granted, left) = (
        "salloc: Granted job allocation J\nsalloc: Nodes n1 are ready for job\n",
        "salloc: Relinquishing job allocation J\n",
    );
    let whole = format!("{granted}{left}");
    let rows: &[(&str, i32, &str, &str)] = &[
        ("srun echo hi", 0, "hi\n", ""),
        ("srun -N2 -l printenv SLURMD_NODENAME | sort", 0, "0: n1\n1: n2\n", ""),
        (
            "srun -n3 sh -c 'exit $SLURM_PROCID'",
            2,
            "",
            "srun: error: n1: task 1: Exited with exit code 1\nsrun: error: n1: task 2: Exited with exit code 2\n",
        ),
        (
            "srun -N2 sh -c '[ $SLURM_NODEID = 0 ] || exit 3'",
            3,
            "",
            "srun: error: n2: task 1: Exited with exit code 3\n",
        ),
        ("srun sh -c 'echo $SLURM_JOB_NAME $SLURM_JOB_NUM_NODES'", 0, "sh 1\n", ""),
        (
            "srun --pty -J x sh -c 'echo $SLURM_JOB_NAME' </dev/null",
            0,
            "x\n",
            "srun: error: ioctl(TIOCGWINSZ): Inappropriate ioctl for device\nsrun: error: Not using a pseudo-terminal, disregarding --pty option\n",
        ),
        (
            "script -qec 'srun --pty sh -c \"tty; exit 7\"' /dev/null | tr -d '\\r^@'",
            0,
            "/dev/pts/0\nsrun: error: n1: task 0: Exited with exit code 7\n",
            "",
        ),
        ("script -qec 'stty rows 33 cols 99; srun --pty stty size' /dev/null | tr -d '\\r^@'", 0, "33 99\n", ""),
        (
            "srun -N2 -n4 -m cyclic sh -c 'echo $SLURM_PROCID $SLURM_NODEID $SLURM_LOCALID' | sort",
            0,
            "0 0 0\n1 1 0\n2 0 1\n3 0 2\n",
            "",
        ),
        ("echo a | srun -N2 cat", 0, "a\na\n", ""),
        ("srun -N2 -o %n-%t echo x; cat 0-0 1-1", 0, "x\nx\n", ""),
        (
            "srun -p nope true",
            1,
            "",
            "srun: error: invalid partition specified: nope\nsrun: error: Unable to allocate resources: Invalid partition name specified\n",
        ),
        (
            "SLURM_EXIT_ERROR=42 srun -n100 true",
            42,
            "",
            "srun: error: Unable to allocate resources: Requested node configuration is not available\n",
        ),
        ("salloc true", 0, "", &whole),
        ("salloc -Q sh -c 'echo $SLURM_NTASKS $SLURM_PROCID; exit 5' -n2", 5, "\n", ""),
        ("salloc -Q -n2 sh -c 'echo $SLURM_NTASKS'", 0, "2\n", ""),
        ("salloc -Q -N2 srun -l printenv SLURMD_NODENAME | sort", 0, "0: n1\n1: n2\n", ""),
        (
            "salloc -Q -N2 sh -c 'srun -N1 -n1 -w n2 printenv SLURMD_NODENAME; srun -r1 -N1 printenv SLURMD_NODENAME; srun -N1 -n1 -x n1 printenv SLURMD_NODENAME'",
            0,
            "n2\nn2\nn2\n",
            "",
        ),
        (
            "salloc -Q -N2 srun -n1 true",
            0,
            "",
            "srun: warning: can't run 1 processes on 2 nodes, setting nnodes to 1\n",
        ),
        ("salloc -Q -D /tmp pwd", 0, "/tmp\n", ""),
        ("echo 'echo $SLURM_JOB_NAME; exit 6' | salloc -Q", 6, "interactive\n", ""),
        (
            "salloc -p nope true",
            1,
            "",
            "salloc: error: invalid partition specified: nope\nsalloc: error: Job submit/allocate failed: Invalid partition name specified\n",
        ),
        (
            "salloc sh -c 'scancel $SLURM_JOB_ID; until ! squeue -h -j $SLURM_JOB_ID | grep -q .; do sleep 0.05; done; echo survived'",
            0,
            "survived\n",
            &format!("{granted}salloc: Job allocation J has been revoked.\n"),
        ),
        (
            "salloc -K sh -c 'scancel $SLURM_JOB_ID; sleep 100; echo survived'",
            1,
            "",
            &format!("{granted}salloc: Job allocation J has been revoked.\n"),
        ),
        (
            &interrupted("salloc -p shut true"),
            1,
            "",
            "salloc: Partition in DOWN state\nsalloc: Pending job allocation J\nsalloc: job J queued and waiting for resources\nsalloc: Job allocation J has been revoked.\nsalloc: Job aborted due to signal\n",
        ),
        (
            &interrupted("srun -H true"),
            1,
            "",
            "srun: Job is in held state, pending scheduler release\nsrun: job J queued and waiting for resources\nsrun: Force Terminated JobId=J\nsrun: Job allocation J has been revoked\n",
        ),
        (
            "srun -H -I1 true",
            1,
            "",
            "srun: Job is in held state, pending scheduler release\nsrun: job J queued and waiting for resources\nsrun: error: Unable to allocate resources: Immediate execution impossible, insufficient priority\n",
        ),
    ];
    for (line, status, out, err) in rows {
        assert_eq!(ran(&cluster, line), (*status, (*out).to_owned(), (*err).to_owned()), "{line}\n{}", cluster.logs());
        // While this job is still ending on n1, the next would get n2.
        cluster.wait_clean();
    }
}

/// Starts a line in the background and waits until a file says that it runs; gives it and the job's number.
fn begun(cluster: &Cluster, line: &str) -> (Child, u32) {
    let mut command = cluster.shell(ALICE, &format!("exec {line}"));
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = child.spawn().expect("a shell");
    let job = cluster.wait(&format!("{line} runs"), || cluster.read_if("job")?.trim().parse().ok());
    std::fs::remove_file(cluster.work().join("job")).expect("removed");
    (child, job)
}

const WRITES_ITS_JOB: &str = "sh -c 'echo $SLURM_JOB_ID > job.new; mv job.new job; exec sleep 1000'";

#[test]
fn an_allocation_ends_with_its_client() {
    let cluster = cluster();
    for client in ["srun", "srun -N2 -n2", "salloc"] {
        let (mut child, job) = begun(&cluster, &format!("{client} {WRITES_ITS_JOB}"));
        child.kill().expect("killed");
        child.wait().expect("reaped");
        assert_ne!(cluster.wait_over(job), "COMPLETED", "{client}");
        cluster.wait_clean();
    }
    let out = cluster.run(ALICE, "salloc", &["--no-shell"]);
    let job: u32 = out.err.split_whitespace().find_map(|word| word.parse().ok()).expect("a number");
    assert_eq!((out.code, cluster.state(job).as_str()), (0, "RUNNING"));
    assert_eq!(ran(&cluster, &format!("srun --jobid {job} echo in")).1, "in\n");
    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    cluster.wait_clean();
}

#[test]
fn the_controller_restarts_and_allocations_go_on() {
    let cluster = cluster();
    let (mut srun, first) = begun(&cluster, &format!("srun --mem=100 {WRITES_ITS_JOB}"));
    let (mut salloc, second) = begun(&cluster, &format!("salloc --mem=100 {WRITES_ITS_JOB}"));
    cluster.kill("ctl.pid");
    cluster.start();
    assert_eq!(ran(&cluster, "srun --mem=100 echo after"), (0, "after\n".into(), String::new()));
    for job in [first, second] {
        assert_eq!(cluster.state(job), "RUNNING");
    }
    assert_eq!(cluster.run(ALICE, "scancel", &[&first.to_string()]).code, 0);
    assert_eq!(srun.wait().expect("ended").code(), Some(143));
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(salloc.id() as i32), nix::sys::signal::Signal::SIGHUP)
        .expect("told");
    assert_eq!(salloc.wait().expect("ended").code(), Some(1));
    cluster.wait_over(second);
    let _ = std::io::stderr().flush();
    cluster.wait_clean();
}

#[test]
fn steps_are_seen_and_ended_one_by_one() {
    let cluster = cluster();
    let line = "salloc -Q -n2 sh -c 'srun -Q -n1 --exact -J one sleep 1000 & srun -Q -n1 --exact -J two sleep 1000 & \
        while [ $(squeue -hs | wc -l) -lt 2 ]; do sleep 0.05; done; \
        echo $SLURM_JOB_ID > job.new; mv job.new job; wait'";
    let (mut salloc, job) = begun(&cluster, line);
    let seen = |args: &[&str]| cluster.run(ALICE, "squeue", args).out;
    let all = seen(&["-s"]);
    assert!(all.starts_with("         STEPID     NAME PARTITION     USER      TIME NODELIST\n"), "{all}");
    let id = |name: &str| {
        let line = all.lines().find(|line| line.contains(name)).expect("a step");
        line.split_whitespace().next().expect("its id").to_owned()
    };
    let (one, two) = (id(" one "), id(" two "));
    let shown = cluster.run(ALICE, "scontrol", &["show", "step", &one]).out;
    assert!(shown.contains("Tasks=1 Name=one") && shown.contains("TRES=cpu=1"), "{shown}");
    let denied = cluster.run(User::Guest(61002), "scancel", &[&one]);
    assert!(denied.err.contains(&format!("job step id {one}: Access/permission denied")), "{denied:?}");
    assert_eq!(cluster.run(ALICE, "scancel", &["--me", &one]).code, 0, "a filter must not widen it to the job");
    cluster.wait("one step is left", || (seen(&["-hs"]).lines().count() == 1).then_some(()));
    assert!(seen(&["-hs", &two]).contains("two"));
    assert_eq!(cluster.run(ALICE, "scancel", &["-s", "TERM", &two]).code, 0);
    assert_eq!(salloc.wait().expect("ended").code(), Some(0));
    cluster.wait_over(job);
    let records = cluster.run(
        ALICE,
        "sacct",
        &["-n", "-P", "-j", &job.to_string(), "-o", "jobid,state,exitcode,derivedexitcode"],
    );
    for line in [
        format!("{job}|COMPLETED|0:0|0:15"),
        format!("{one}|CANCELLED by 61001|0:9|"),
        format!("{two}|CANCELLED|0:15|"),
    ] {
        assert!(records.out.lines().any(|have| have == line), "{line} in {}", records.out);
    }
    cluster.wait_clean();
}
