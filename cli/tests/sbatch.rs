//! Tests `sbatch` as a process against the mock controller.

use std::{
    io::Read,
    os::unix::net::UnixListener,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use crate::common::{CommandResult, MockCluster, NOW, exited};
use gpun_proto::core::{
    Attempt, Command, JobId, MemoryMib, TimeLimit, TimeMs,
    command::{EndKind, JobEvent, JobReport, PartEndReport},
    job::{ExitStatus, Hold, Usage},
    spec::{MemoryRequest, WarnSignal},
};
use tonic::Status;

/// How long to wait for a submission. The limit only ends a test that hangs.
const SUBMISSION_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn what_is_printed_and_the_exit_status() {
    let cluster = MockCluster::start();
    cluster.write("job.sh", "#!/bin/sh\n#SBATCH -J fromscript -n2\nhostname\n");
    cluster.write("empty.sh", "");
    cluster.write("plain.sh", "hostname\n");
    cluster.write("dos.sh", "#!/bin/sh\r\nhostname\r\n");
    cluster.write("bad.sh", "#!/bin/sh\n#SBATCH -D /home/u/work with space\n");
    let refused = "sbatch: error: Batch job submission failed: ";

    // Each row has a command, its exit code, its standard output and its standard error.
    let rows: [(&[&str], i32, &str, String); 18] = [
        (&["sbatch", "--wrap", "true"], 0, "Submitted batch job 17\n", String::new()),
        (&["sbatch", "job.sh", "a", "b"], 0, "Submitted batch job 18\n", String::new()),
        (&["sbatch", "--parsable", "--wrap", "true"], 0, "19\n", String::new()),
        (&["sbatch", "--parsable", "-M", "ref", "--wrap", "true"], 0, "20;ref\n", String::new()),
        (&["sbatch", "-Q", "--wrap", "true"], 0, "", String::new()),
        (&["gpun", "sbatch", "-a", "1-3", "--wrap", "true"], 0, "Submitted batch job 22\n", String::new()),
        (
            &["sbatch", "-p", "nope", "--wrap", "true"],
            1,
            "",
            format!("sbatch: error: invalid partition specified: nope\n{refused}Invalid partition name specified\n"),
        ),
        (&["sbatch", "-N", "5", "--wrap", "true"], 1, "", format!("{refused}Requested node configuration is not available\n")),
        (
            &["sbatch", "--mem=1T", "--wrap", "true"],
            1,
            "",
            format!("sbatch: error: Memory specification can not be satisfied\n{refused}Requested node configuration is not available\n"),
        ),
        (&["sbatch", "-a", "0-2000", "--wrap", "true"], 1, "", format!("{refused}Invalid job array specification\n")),
        (&["sbatch", "-w", "n9", "--wrap", "true"], 1, "", format!("{refused}Invalid node name specified\n")),
        (&["sbatch", "--wrap", "a", "b"], 1, "", "sbatch: error: Script arguments not permitted with --wrap option\n".to_owned()),
        (&["sbatch", "nosuch.sh"], 1, "", "sbatch: error: Unable to open file nosuch.sh\n".to_owned()),
        (&["sbatch", "/tmp"], 1, "", "sbatch: error: Batch script is empty!\n".to_owned()),
        (&["sbatch", "empty.sh"], 1, "", "sbatch: error: Batch script is empty!\n".to_owned()),
        (
            &["sbatch", "dos.sh"],
            1,
            "",
            "sbatch: error: Batch script contains DOS line breaks (\\r\\n)\nsbatch: error: instead of expected UNIX line breaks (\\n).\n".to_owned(),
        ),
        (&["sbatch", "bad.sh"], 255, "", "sbatch: error: Invalid directive found in batch script: with\n".to_owned()),
        (&["sbatch", "-t", "banana", "--wrap", "x"], 255, "", "sbatch: error: Invalid --time specification\n".to_owned()),
    ];
    for (line, status, out, err) in rows {
        assert_eq!(cluster.run(line), exited(status, out, &err), "{line:?}");
    }
}

#[test]
fn the_controller_gets_what_was_asked_for() {
    let cluster = MockCluster::start();
    let script = cluster.write("job.sh", "#!/bin/sh\n#SBATCH -J fromscript -t 5 --comment=\"a b\"\nhostname\n");
    let result = cluster.run(&[
        "sbatch",
        "-H",
        "-t",
        "2-12",
        "-n2",
        "-c2",
        "--mem=2G",
        "-o",
        "o-%j",
        "--signal=B:USR1@30",
        "job.sh",
        "x y",
    ]);
    assert_eq!(result.status, 0, "{result:?}");

    let job = cluster.job(17);
    let spec = &job.spec;
    assert_eq!(spec.name, "fromscript");
    assert_eq!(spec.comment.as_deref(), Some("a b"));
    assert_eq!(spec.time_limit, Some(TimeLimit::Seconds(216_000)));
    assert_eq!((spec.ntasks, spec.cpus_per_task), (Some(2), Some(2)));
    assert_eq!(spec.memory, MemoryRequest::PerNode(MemoryMib(2048)));
    assert_eq!(spec.warn, Some(WarnSignal { signal: 10, before_s: 30, batch_only: true }));
    assert_eq!(job.hold, Hold::User);
    assert_eq!(spec.std_out.as_deref(), Some("o-%j"));
    let work = std::fs::canonicalize(cluster.work_dir()).unwrap();
    assert_eq!(spec.work_dir, work.to_str().unwrap());
    assert_eq!(spec.command.as_deref(), script.canonicalize().unwrap().to_str());
    assert_eq!(spec.args, ["x y"]);
    assert!(spec.submit_line.as_ref().is_some_and(|line| line.starts_with("sbatch -H -t 2-12")));
    assert!(spec.rlimits.len() == 10 && spec.umask.is_some() && spec.submit_host.is_some(), "{spec:?}");

    let controller = cluster.controller();
    let sent = controller.requests.last().unwrap();
    assert_eq!(sent.script, std::fs::read(script).unwrap());
    assert_eq!(sent.request_id.len(), 16);
}

#[test]
fn names_and_scripts_from_every_source() {
    let cluster = MockCluster::start();
    let result = cluster.run_with_input(&["sbatch", "-H"], b"#!/bin/sh\n#SBATCH -J x\n");
    assert_eq!(result.out, "Submitted batch job 17\n", "{result:?}");
    let result = cluster.run_with_input(&["sbatch", "-H"], b"#!/bin/sh\n");
    assert_eq!(result.out, "Submitted batch job 18\n", "{result:?}");
    let result = cluster.run_with_input(&["sbatch", "-H", "/dev/stdin"], b"#!/bin/sh\n#SBATCH -n3\n");
    assert_eq!(result.out, "Submitted batch job 19\n", "{result:?}");
    cluster.run(&["sbatch", "-H", "-D", "sub", "--wrap", "echo hi"]);

    let names: Vec<_> = (17..21).map(|id| cluster.job(id).spec.name.clone()).collect();
    assert_eq!(names, ["x", "sbatch", "stdin", "wrap"]);
    assert_eq!(cluster.job(19).spec.ntasks, Some(3));
    assert!(cluster.job(20).spec.work_dir.ends_with("/w/sub"), "{}", cluster.job(20).spec.work_dir);
    assert_eq!(cluster.job(18).spec.command, None);

    let shown = cluster.run(&["scontrol", "write", "batch_script", "20", "-"]);
    assert_eq!(shown, exited(0, "#!/bin/sh\n# This script was created by sbatch --wrap.\n\necho hi\n", ""));
}

#[test]
fn a_bare_name_is_looked_for_along_the_path() {
    let cluster = MockCluster::start();
    let folder = cluster.work_dir().join("scripts");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("tool.sh"), "#!/bin/sh\n").unwrap();
    let output = cluster.command(&["sbatch", "-H", "tool.sh"]).env("PATH", &folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(cluster.job(17).spec.command.as_deref(), folder.join("tool.sh").to_str());
}

#[test]
fn the_environment_wins_over_the_script_and_gives_way_to_the_command_line() {
    let cluster = MockCluster::start();
    cluster.write("job.sh", "#!/bin/sh\n#SBATCH -t 1 -p long\n");
    for line in [&["sbatch", "-H", "job.sh"][..], &["sbatch", "-H", "-t", "3", "job.sh"]] {
        let output = cluster.command(line).env("SBATCH_TIMELIMIT", "9").env("SBATCH_ACCOUNT", "opt").output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    assert_eq!(cluster.job(17).spec.time_limit, Some(TimeLimit::Seconds(540)));
    assert_eq!(cluster.job(18).spec.time_limit, Some(TimeLimit::Seconds(180)));
    assert_eq!(cluster.job(17).spec.partitions, ["long"]);
    assert_eq!(cluster.job(17).spec.account.as_deref(), Some("opt"));
}

#[test]
fn the_callers_environment_goes_along() {
    let cluster = MockCluster::start();
    // A list of names implies a login. The short limit keeps a slow profile from delaying the test.
    let output = cluster
        .command(&["sbatch", "-H", "--export=FOO,A=1", "--get-user-env=1", "--wrap", "true"])
        .env("FOO", "x y")
        .env("BAR", "z")
        .output();
    assert!(output.unwrap().status.success());
    let environment = cluster.last_environment();
    for expected in ["FOO=x y", "A=1", "SLURM_EXPORT_ENV=FOO,A=1", "SLURM_GET_USER_ENV=1"] {
        assert!(environment.iter().any(|variable| variable == expected), "{expected} is missing in {environment:?}");
    }
    assert!(!environment.iter().any(|variable| variable.starts_with("BAR=")), "{environment:?}");

    // Without `--export`, all variables are sent.
    cluster.command(&["sbatch", "-H", "--wrap", "true"]).env("BAR", "z").output().unwrap();
    assert!(cluster.last_environment().contains(&"BAR=z".to_owned()));
}

/// Accepts one connection and reads a submission up to its script, which follows the request id. Returns the bytes, and
/// closes the connection and the listener without an answer.
fn read_request_and_hang_up(listener: UnixListener) -> Vec<u8> {
    let (mut stream, _) = listener.accept().unwrap();
    let mut received: Vec<u8> = Vec::new();
    let mut buffer = [0; 4096];
    while !received.windows(9).any(|window| window == b"#!/bin/sh") {
        let count = stream.read(&mut buffer).unwrap();
        assert!(count > 0, "sbatch closed the connection before it sent the script");
        received.extend(&buffer[..count]);
    }
    received
}

#[test]
fn a_controller_that_comes_back_gets_the_same_request_once() {
    let mut cluster = MockCluster::without_listener();
    let listener = UnixListener::bind(cluster.socket()).unwrap();
    let child = cluster.command(&["sbatch", "-H", "--wrap", "true"]).stdout(Stdio::piped()).spawn().unwrap();
    let first_try = read_request_and_hang_up(listener);

    // The controller comes back, and `sbatch` tries again.
    thread::sleep(Duration::from_millis(100));
    cluster.listen();
    let output = child.wait_with_output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "Submitted batch job 17\n");
    let controller = cluster.controller();
    assert_eq!(controller.state.job_count(), 1);
    let id = &controller.requests[0].request_id;
    assert!(first_try.windows(16).any(|window| window == id.as_slice()), "the first try carried another request id");
}

#[test]
fn after_a_lost_answer_it_says_that_the_job_may_exist() {
    let cluster = MockCluster::start();
    let line = ["sbatch", "-J", "fit", "--wrap", "true"];

    // The first try is aborted but creates the job. The second is refused, which proves nothing about the first.
    cluster.controller().submit_errors = vec![Status::resource_exhausted("disk full"), Status::aborted("deposed")];
    let text = "sbatch: error: The submission is not confirmed: disk full\n\
        sbatch: error: The job may exist. Before you submit it again, look for \"fit\" in `squeue --me --states=all`\n";
    assert_eq!(cluster.run(&line), exited(1, "", text));
    assert_eq!(cluster.controller().state.job_count(), 1);

    // An unavailable controller has not accepted the first try, so here the refusal is certain.
    cluster.controller().submit_errors = vec![Status::resource_exhausted("disk full"), Status::unavailable("busy")];
    assert_eq!(cluster.run(&line), exited(1, "", "sbatch: error: Batch job submission failed: disk full\n"));
    assert_eq!(cluster.controller().state.job_count(), 1);
}

#[test]
fn after_an_unreadable_answer_it_says_that_the_job_may_exist() {
    let cluster = MockCluster::start();
    cluster.controller().omits_submit_result = true;
    let text = "sbatch: error: The submission is not confirmed: cannot read the controller's answer: it is empty\n\
        sbatch: error: The job may exist. Before you submit it again, look for \"fit\" in `squeue --me --states=all`\n";
    assert_eq!(cluster.run_line("sbatch -J fit --wrap true"), exited(1, "", text));
    assert_eq!(cluster.controller().state.job_count(), 1);

    // A test creates no job, so there is no doubt.
    let text = "sbatch: error: Batch job submission failed: cannot read the controller's answer: it is empty\n";
    assert_eq!(cluster.run_line("sbatch --test-only --wrap true"), exited(1, "", text));
}

#[test]
fn without_a_cluster_it_says_so_at_once() {
    let cluster = MockCluster::start();
    let nowhere = cluster.dir.path().join("nowhere");
    let output = cluster.command(&["sbatch", "--wrap", "true"]).env("GPUN_DIR", nowhere).output().unwrap();
    let text = "sbatch: error: Batch job submission failed: Unable to contact slurm controller (connect failure)\n";
    assert_eq!(CommandResult::from(output), exited(1, "", text));
}

#[test]
fn wait_gives_the_jobs_exit_code() {
    let cluster = MockCluster::start();
    let child = cluster.command(&["sbatch", "-W", "--wrap", "exit 7"]).spawn().unwrap();
    let deadline = Instant::now() + SUBMISSION_TIMEOUT;
    while cluster.controller().state.job_count() == 0 {
        assert!(Instant::now() < deadline, "sbatch has not submitted its job");
        thread::sleep(Duration::from_millis(5));
    }

    // Start the job, and report for its node that it has exited.
    let mut controller = cluster.controller();
    controller.place(17, None);
    let node = controller.state.nodes().next().unwrap().id;
    let ended = PartEndReport {
        at: TimeMs(NOW.0 + 5),
        how: EndKind::Exited,
        exit: ExitStatus { code: 7, signal: 0 },
        text: None,
        usage: Usage::default(),
        drain: None,
        checkpoint: None,
        ran_ms: None,
        training: None,
        script_usage: None,
        delivered: None,
        saved_steps: Vec::new(),
        gpu_history: None,
        cause: None,
        files: Default::default(),
    };
    let report = JobReport { job: JobId(17), attempt: Attempt(1), event: JobEvent::Ended(ended) };
    controller.apply(Command::Report { node, reports: vec![report] });
    drop(controller);

    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(7));
}

#[test]
fn a_tilde_without_a_home_does_not_crash() {
    let result = MockCluster::start().run(&["sbatch", "--container-image=~/image.tar", "--wrap", "true"]);
    assert_ne!(result.status, -1, "a signal ended it");
}
