//! Tests `srun` and `salloc` outside of a job: their output, their exit status, and what happens to the allocation.

use std::{
    io::Write,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{Cluster, User};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::controllers::wait_for_leader;

const TOML: &str = "[cluster]\nname = \"allocations\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n[[partition]]\nname = \"shut\"\nstate = \"down\"\n";
const ALICE: User = User::Guest(61001);

fn start_cluster() -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML)
}

/// The result of a shell line, with every job id in its output replaced by `J`.
#[derive(Debug, PartialEq, Eq)]
struct MaskedOutput {
    code: i32,
    out: String,
    err: String,
}

/// Runs a shell line as Alice.
fn run_masked(cluster: &Cluster, line: &str) -> MaskedOutput {
    let output = cluster.shell(ALICE, line).output().expect("the shell starts");
    MaskedOutput {
        code: output.status.code().unwrap_or(-1),
        out: mask_job_ids(&output.stdout),
        err: mask_job_ids(&output.stderr),
    }
}

/// Replaces each job id by `J`. Ids are recognised by the words that Slurm's messages put before them.
fn mask_job_ids(output: &[u8]) -> String {
    let mut text = String::from_utf8_lossy(output).into_owned();
    for prefix in ["allocation ", "StepId=", "JobId=", "srun: job ", "salloc: job "] {
        while let Some(start) = find_number_after(&text, prefix) {
            let digits = text[start..].chars().take_while(char::is_ascii_digit).count();
            text.replace_range(start..start + digits, "J");
        }
    }
    text
}

/// Returns the offset of the first number that directly follows `prefix`.
fn find_number_after(text: &str, prefix: &str) -> Option<usize> {
    let mut ends = text.match_indices(prefix).map(|(start, _)| start + prefix.len());
    ends.find(|end| text[*end..].starts_with(|next: char| next.is_ascii_digit()))
}

/// Returns a shell line that runs `line`, and sends it SIGINT once it reports that its job is queued.
fn interrupt_when_queued(line: &str) -> String {
    format!(
        ": > told; {line} 2>> told & until grep -q queued told; do sleep 0.1; done; kill -INT $!; wait $!; s=$?; cat told >&2; exit $s"
    )
}

#[test]
fn texts_and_statuses_are_slurms() {
    let cluster = start_cluster();
    let granted = "salloc: Granted job allocation J\nsalloc: Nodes n1 are ready for job\n";
    let relinquished = "salloc: Relinquishing job allocation J\n";
    let granted_and_relinquished = format!("{granted}{relinquished}");
    // Each row is a shell line, its exit status, its standard output and its standard error.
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
        ("salloc true", 0, "", &granted_and_relinquished),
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
            "salloc sh -c 'scancel $SLURM_JOB_ID; until ! squeue -h -j $SLURM_JOB_ID | grep -q .; do sleep 0.1; done; echo survived'",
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
            &interrupt_when_queued("salloc -p shut true"),
            1,
            "",
            "salloc: Partition in DOWN state\nsalloc: Pending job allocation J\nsalloc: job J queued and waiting for resources\nsalloc: Job allocation J has been revoked.\nsalloc: Job aborted due to signal\n",
        ),
        (
            &interrupt_when_queued("srun -H true"),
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
    for &(line, code, out, err) in rows {
        let expected = MaskedOutput { code, out: out.to_owned(), err: err.to_owned() };
        assert_eq!(run_masked(&cluster, line), expected, "{line}\n{}", cluster.logs());
        // While this job is still ending on n1, the next would get n2.
        cluster.wait_clean();
    }
}

/// Starts `srun` or `salloc` in the background, and waits until its job has written its id to the file `job`. Returns
/// the client's process and that id.
fn start_client(cluster: &Cluster, line: &str) -> (Child, u32) {
    let mut command = cluster.shell(ALICE, &format!("exec {line}"));
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let child = child.spawn().expect("the shell starts");
    let job = cluster.wait(&format!("{line} runs"), || cluster.read_if("job")?.trim().parse().ok());
    std::fs::remove_file(cluster.work().join("job")).expect("the file can be removed");
    (child, job)
}

/// A command that writes its job's id for [`start_client`], and then sleeps.
const WRITE_JOB_ID: &str = "sh -c 'echo $SLURM_JOB_ID > job.new; mv job.new job; exec sleep 1000'";

#[test]
fn an_allocation_ends_with_its_client() {
    let cluster = start_cluster();
    for client in ["srun", "srun -N2 -n2", "salloc"] {
        let (mut child, job) = start_client(&cluster, &format!("{client} {WRITE_JOB_ID}"));
        child.kill().expect("the client can be killed");
        child.wait().expect("the client exits");
        assert_ne!(cluster.wait_over(job), "COMPLETED", "{client}");
        cluster.wait_clean();
        // Either the node or the controller notices first.
        let program = client.split(' ').next().unwrap();
        let record = cluster.sh(ALICE, &format!("sacct -nXP -j {job} -o state,systemcomment"));
        let cause = format!("{program} has exited or stopped answering");
        assert!(record.starts_with("CANCELLED|") && record.contains(&cause), "{client}: {record}");
        let why = cluster.sh(ALICE, &format!("gpun why {job}"));
        assert!(why.contains(&cause), "{client}: {why}");
    }

    // With `--no-shell`, the allocation outlives its client and accepts steps.
    let salloc = cluster.run(ALICE, "salloc", &["--no-shell"]);
    let job: u32 = salloc.err.split_whitespace().find_map(|word| word.parse().ok()).expect("salloc prints the job id");
    assert_eq!((salloc.code, cluster.state(job).as_str()), (0, "RUNNING"));
    assert_eq!(run_masked(&cluster, &format!("srun --jobid {job} echo in")).out, "in\n");
    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    cluster.wait_clean();
}

#[test]
fn the_controller_restarts_and_allocations_go_on() {
    let cluster = start_cluster();
    let (mut srun, srun_job) = start_client(&cluster, &format!("srun --mem=100 {WRITE_JOB_ID}"));
    let (mut salloc, salloc_job) = start_client(&cluster, &format!("salloc --mem=100 {WRITE_JOB_ID}"));

    // Both jobs survive the restart, and a new one runs.
    cluster.kill("ctl.pid");
    cluster.start();
    let expected = MaskedOutput { code: 0, out: "after\n".into(), err: String::new() };
    assert_eq!(run_masked(&cluster, "srun --mem=100 echo after"), expected);
    for job in [srun_job, salloc_job] {
        assert_eq!(cluster.state(job), "RUNNING");
    }

    // Both clients are still tied to their jobs: `srun` ends with its job, and a SIGHUP ends `salloc` and its job.
    assert_eq!(cluster.run(ALICE, "scancel", &[&srun_job.to_string()]).code, 0);
    assert_eq!(srun.wait().expect("srun exits").code(), Some(143));
    kill(Pid::from_raw(salloc.id() as i32), Signal::SIGHUP).expect("salloc can be signalled");
    assert_eq!(salloc.wait().expect("salloc exits").code(), Some(1));
    cluster.wait_over(salloc_job);
    let _ = std::io::stderr().flush();
    cluster.wait_clean();
}

/// A client waits a minute for a reply, and a new leader as long for a client. The nodes' leases are shorter.
#[test]
fn allocations_outlast_a_minute_on_a_busy_cluster_with_a_new_leader() {
    let args = ["--controllers", "3", "--nodes", "1", "--cpus", "2", "--mem", "1000"];
    let cluster = Cluster::up(&args, "[cluster]\nnode_down_s = 40\ndef_mem_per_cpu = 100\n");
    let command = "sh -c 'echo $SLURM_JOB_ID > job.new; mv job.new job; until [ -e stop ]; do sleep 1; done'";
    let clients = ["srun", "salloc srun"].map(|client| start_client(&cluster, &format!("{client} {command}")));

    let successor = wait_for_leader(&cluster) % 3 + 1;
    cluster.wait("another controller leads", || {
        (cluster.run(User::Root, "gpun", &["controller", "lead", &successor.to_string()]).code == 0).then_some(())
    });
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(70) {
        cluster.sbatch(User::Guest(61002), &["-H", "-o", "/dev/null", "--wrap", "true"]);
        thread::sleep(Duration::from_secs(5));
    }

    cluster.touch("stop");
    for (client, job) in clients {
        assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
        let ended = client.wait_with_output().expect("the client exits");
        assert_eq!(ended.status.code(), Some(0), "{ended:?}");
    }
}

fn squeue(cluster: &Cluster, args: &[&str]) -> String {
    cluster.run(ALICE, "squeue", args).out
}

/// Returns the id of the step whose line in a listing of `squeue -s` contains `name`.
fn step_id<'a>(listing: &'a str, name: &str) -> &'a str {
    let line = listing.lines().find(|line| line.contains(name)).expect("the step is listed");
    line.split_whitespace().next().expect("the line begins with an id")
}

#[test]
fn steps_are_seen_and_ended_one_by_one() {
    let cluster = start_cluster();
    let line = "salloc -Q -n2 sh -c 'srun -Q -n1 --exact -J one sleep 1000 & srun -Q -n1 --exact -J two sleep 1000 & \
        while [ $(squeue -hs | wc -l) -lt 2 ]; do sleep 0.1; done; \
        echo $SLURM_JOB_ID > job.new; mv job.new job; wait'";
    let (mut salloc, job) = start_client(&cluster, line);

    // Both steps are listed and shown.
    let listing = squeue(&cluster, &["-s"]);
    assert!(listing.starts_with("         STEPID     NAME PARTITION     USER      TIME NODELIST\n"), "{listing}");
    let one = step_id(&listing, " one ");
    let two = step_id(&listing, " two ");
    let shown = cluster.run(ALICE, "scontrol", &["show", "step", one]).out;
    assert!(shown.contains("Tasks=1 Name=one") && shown.contains("TRES=cpu=1"), "{shown}");

    // Another user cannot cancel a step. The job's user cancels one step after the other.
    let denied = cluster.run(User::Guest(61002), "scancel", &[one]);
    assert!(denied.err.contains(&format!("job step id {one}: Access/permission denied")), "{denied:?}");
    assert_eq!(cluster.run(ALICE, "scancel", &["--me", one]).code, 0, "a filter must not widen it to the job");
    cluster.wait("one step is left", || (squeue(&cluster, &["-hs"]).lines().count() == 1).then_some(()));
    assert!(squeue(&cluster, &["-hs", two]).contains("two"));
    assert_eq!(cluster.run(ALICE, "scancel", &["-s", "TERM", two]).code, 0);
    assert_eq!(salloc.wait().expect("salloc exits").code(), Some(0));
    cluster.wait_over(job);

    // The records show how the job and each step ended.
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
        assert!(records.out.lines().any(|record| record == line), "{line} in {}", records.out);
    }
    cluster.wait_clean();
}
