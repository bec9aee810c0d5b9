//! Tests `srun` inside a job: tasks, streams, exit statuses, signals, shares of the job's CPUs, and accounting records.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
};

use gpun_core::step::StepSpec;
use gpun_e2e::{Cluster, User};
use gpun_proto::{
    CONTROLLER_SOCKET, encode,
    pb::{self, to_step::Message},
    quick::BlockingClient,
    step::{PIECE_BYTES, RELAY_SOCKET, frame},
};
use nix::unistd::{Uid, seteuid};

const TOML: &str = "[cluster]\nname = \"steps\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

fn start_cluster() -> Cluster {
    Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML)
}

/// Runs a script as a job of four tasks that must complete, and returns its output. The job's id is replaced by `J` in
/// step ids.
fn run_job(cluster: &Cluster, script: &str) -> String {
    let job = cluster.sbatch_script(ALICE, &["-n4", "-o", "job-%j.out"], format!("#!/bin/bash\n{script}").as_bytes());
    let state = cluster.wait_over(job);
    let out = cluster.read(&format!("job-{job}.out"));
    assert_eq!(state, "COMPLETED", "{script}\n{out}\n{}", cluster.logs());
    out.replace(&format!("StepId={job}."), "StepId=J.")
}

/// Removes the node's own lines from a job's output, and replaces the id in `for job N:` by `J`.
fn normalize_output(output: &str) -> String {
    let lines = output.lines().filter(|line| !line.starts_with("slurmstepd-"));
    let output: String = lines.map(|line| format!("{line}\n")).collect();
    let Some((_, rest)) = output.split_once("for job ") else { return output };
    let job = rest.split(':').next().unwrap();
    output.replace(&format!("for job {job}"), "for job J")
}

/// Returns the id and state of all jobs and steps, as lines such as `1.0|RUNNING`.
fn list_states(cluster: &Cluster) -> String {
    cluster.run(User::Root, "sacct", &["-a", "-n", "-P", "-o", "jobid,state"]).out
}

#[test]
fn streams_and_exit_statuses_are_slurms() {
    let cluster = start_cluster();
    let rows = [
        ("srun -n1 echo hi", "hi\n"),
        (
            "srun -n4 sh -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NTASKS $SLURM_STEP_ID' | sort",
            "0 0 4 0\n1 1 4 0\n2 2 4 0\n3 3 4 0\n",
        ),
        (
            "srun -l -n2 sh -c 'echo hi; echo err >&2; printf end' 2>&1 | sort",
            "0: end\n0: err\n0: hi\n1: end\n1: err\n1: hi\n",
        ),
        ("echo abc | srun -n2 cat", "abc\nabc\n"),
        ("echo abc | srun -n2 -i 1 cat", "abc\n"),
        ("echo abc | srun -n2 -i none cat", ""),
        (
            "srun -n2 sh -c 'exit $((SLURM_PROCID+3))'; echo rc $?",
            "srun: error: n1: task 0: Exited with exit code 3\nsrun: error: n1: task 1: Exited with exit code 4\nrc 4\n",
        ),
        ("srun nonexist; echo rc $?", "srun: error: n1: tasks 0-3: Exited with exit code 2\nrc 2\n"),
        ("srun -n1 /etc/passwd 2>/dev/null; echo rc $?", "rc 13\n"),
        // If the program exists but its interpreter does not, the error names the interpreter.
        (
            "printf '#!/none/python\n' > tool; chmod +x tool; PATH=$PWD:$PATH srun -n1 tool 2>&1 | grep -o 'bad .*'",
            "bad interpreter(/none/python): No such file or directory\n",
        ),
        (
            "srun -n1 sh -c 'kill -9 $$'; echo rc $?",
            "srun: error: n1: task 0: Killed\nsrun: Force Terminated StepId=J.0\nrc 137\n",
        ),
        (
            "srun -n5 true; echo rc $?",
            "srun: error: Unable to create step for job J: More processors requested than permitted\nrc 1\n",
        ),
        ("srun; echo rc $?", "srun: fatal: No command given to execute.\nrc 1\n"),
        (
            "srun -n2 -K sh -c 'if [ $SLURM_PROCID = 0 ]; then exit 2; else sleep 300; fi'; echo rc $?",
            "srun: error: n1: task 0: Exited with exit code 2\nsrun: Terminating StepId=J.0\nsrun: error: n1: task 1: Terminated\nsrun: Force Terminated StepId=J.0\nrc 143\n",
        ),
        (
            "printf '0 echo zero %%t\\n* echo other %%t %%o\\n' > mp; srun -l -n3 --multi-prog mp | sort",
            "0: zero 0\n1: other 1 0\n2: other 2 1\n",
        ),
        ("srun -n2 -o out-%t echo x; cat out-0 out-1; srun -n2 -o both echo y; cat both", "x\nx\ny\ny\n"),
        ("ulimit -Sn 300; srun -n1 sh -c 'ulimit -n'", "300\n"),
        ("cd /; srun -n1 pwd; srun -n1 -D /usr pwd", "/\n/usr\n"),
        ("A=1 srun -n1 --export=NONE sh -c 'echo ${A-none}'; A=1 srun -n1 sh -c 'echo $A'", "none\n1\n"),
        ("srun -n1 sh -c 'srun --overlap -n1 echo inner'", "inner\n"),
    ];
    for (script, expected) in rows {
        assert_eq!(normalize_output(&run_job(&cluster, script)), expected, "{script}");
    }
    cluster.wait_clean();
}

#[test]
fn a_step_that_srun_ends_has_slurms_record() {
    let cluster = start_cluster();
    let second_waits = "sh -c '[ $SLURM_PROCID = 0 ] && exit $0; exec sleep 1000'";
    let signal_when_ready = |options: &str, signal: &str| {
        format!(
            "rm -f ready; srun {options} sh -c 'touch ready; exec sleep 1000' & \
             until [ -e ready ]; do sleep 0.1; done; kill -{signal} $!; wait $!"
        )
    };
    // Each row has a command line, srun's exit status, a part of its messages, and the records of its job and its step.
    let rows = [
        (format!("srun -n2 -K {second_waits} 3"), 143, "Terminating", "FAILED|0:15\nCANCELLED|0:15\n"),
        (format!("srun -n2 -W1 {second_waits} 0"), 137, "First task", "FAILED|0:9\nCANCELLED by 61001|0:9\n"),
        (signal_when_ready("", "TERM"), 137, "forcing job termination", "FAILED|0:9\nCANCELLED by 61001|0:9\n"),
        (
            signal_when_ready("--quit-on-interrupt", "INT"),
            130,
            "sending Ctrl-C",
            "CANCELLED by 61001|0:0\nCANCELLED by 61001|0:2\n",
        ),
        (
            "srun sh -c 'scancel $SLURM_JOB_ID.0; exec sleep 1000'".to_owned(),
            137,
            "CANCELLED AT",
            "FAILED|0:9\nCANCELLED by 61001|0:9\n",
        ),
        (
            "srun sh -c 'scontrol update jobid=$SLURM_JOB_ID timelimit=0:01; exec sleep 1000'".to_owned(),
            143,
            "DUE TO TIME LIMIT",
            "TIMEOUT|0:0\nCANCELLED|0:15\n",
        ),
    ];
    for (job, (line, status, message, records)) in (1..).zip(rows) {
        let ran = cluster.shell(ALICE, &line).output().unwrap();
        let messages = String::from_utf8_lossy(&ran.stderr);
        assert!(ran.status.code() == Some(status) && messages.contains(message), "{line}: {ran:?}");
        cluster.wait_over(job);
        assert_eq!(cluster.sh(ALICE, &format!("sacct -nP -o state,exitcode -j {job}")), records, "{line}");
    }
    cluster.wait_clean();
}

#[test]
fn bytes_pass_whole_and_a_slow_reader_holds_the_task() {
    let cluster = start_cluster();
    // The cases are a round trip, a slow reader, a reader that begins after the task has ended, a reader that closes
    // its pipe, and a task that leaves a process behind.
    let out = run_job(
        &cluster,
        "head -c 20000000 /dev/urandom > data\nsrun -n1 cat < data | cmp - data && echo same\n\
         srun -n1 cat data | (sleep 1; cmp - data) && echo slow\n\
         srun -n1 head -c 900000 data | (sleep 6; cat) | cmp - <(head -c 900000 data) && echo late\nsrun -n1 yes | head -c 4 >/dev/null; echo ${PIPESTATUS[0]}\n\
         srun -n1 sh -c 'sleep 300 & echo left'; echo over\n",
    );
    assert_eq!(out, "same\nslow\nlate\n141\nleft\nover\n");
    cluster.wait_clean();
}

#[test]
fn steps_share_out_the_jobs_cpus_and_are_remembered() {
    let cluster = start_cluster();
    // While the first step has all CPUs, another one starts only with `--overlap`. Steps with `--exact` take only the
    // CPUs that they need, so two of them run at the same time.
    let script = "srun -n1 -J first sh -c 'touch begun; until [ -e go ]; do sleep 0.1; done' &\n\
        until [ -e begun ]; do sleep 0.1; done\n\
        srun -n1 --immediate=0 true 2>&1 | sed 's/job [0-9]*/job J/'\nsrun -n1 --overlap echo beside\ntouch go; wait\n\
        srun -n1 --exact sh -c 'touch two; until [ -e three ]; do sleep 0.1; done' &\n\
        until [ -e two ]; do sleep 0.1; done\nsrun -n1 --exact touch three; wait; srun -n2 false; echo end";
    let out = run_job(&cluster, script);
    assert!(
        out.starts_with("srun: error: Unable to create step for job J: Requested nodes are busy\nbeside\n"),
        "{out}"
    );

    // A step without `-J` has the name of its program.
    let sacct =
        cluster.run(User::Root, "sacct", &["-a", "-n", "-P", "-o", "jobid,jobname,state,exitcode,ntasks,ncpus"]);
    let records = &sacct.out;
    let job = records.split('|').next().unwrap();
    let steps = [
        ".0|first|COMPLETED|0:0|1|4",
        ".1|echo|COMPLETED|0:0|1|4",
        ".2|sh|COMPLETED|0:0|1|1",
        ".3|touch|COMPLETED|0:0|1|1",
        ".4|false|FAILED|1:0|2|4",
    ];
    for step in steps {
        let step = format!("{job}{step}");
        assert!(records.lines().any(|line| line == step), "{step} in {sacct:?}");
    }
    cluster.wait_clean();
}

#[test]
fn a_step_ends_with_its_srun_and_with_its_job() {
    let cluster = start_cluster();
    let script = "srun -n1 sh -c 'echo $$ > one; exec sleep 1000' & pid=$!\nuntil [ -s one ]; do sleep 0.1; done\n\
        kill -9 $pid; srun -n1 echo after\nsrun -n2 sleep 1000";
    let job = cluster.sbatch_script(ALICE, &["-n4", "-o", "end.out"], format!("#!/bin/bash\n{script}").as_bytes());
    cluster.wait("the CPUs of the killed srun are free", || {
        cluster.read_if("end.out").is_some_and(|out| out.contains("after")).then_some(())
    });

    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    assert_eq!(cluster.wait_over(job), "CANCELLED");
    cluster.wait_clean();
    let records = list_states(&cluster);
    assert!(records.lines().any(|line| line == format!("{job}.0|CANCELLED")), "{records}");
}

#[test]
fn steps_go_on_while_the_daemons_are_killed() {
    let cluster = start_cluster();
    let script = "srun -n2 -l sh -c 'echo begun; until [ -e go ]; do sleep 0.1; done; echo ended' | sort; srun -Q -n1 echo later";
    let job = cluster.sbatch_script(
        ALICE,
        &["-n4", "-o", "kill.out"],
        format!("#!/bin/bash\ntouch ready; {script}").as_bytes(),
    );
    cluster.wait("the step runs", || {
        let records = list_states(&cluster);
        records.lines().any(|line| line == format!("{job}.0|RUNNING")).then_some(())
    });

    for file in ["run/gpund-n1.pid", "ctl.pid"] {
        cluster.kill(file);
    }
    cluster.start();
    cluster.touch("go");
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("kill.out"), "0: begun\n0: ended\n1: begun\n1: ended\nlater\n");
    cluster.wait_clean();
}

/// Returns whether the controller relays a connection of the user `uid` to the job's node.
fn is_relayed(cluster: &Cluster, uid: u32, job_id: u32) -> bool {
    // The controller learns from the kernel which user has connected.
    let _paused = gpun_e2e::pause_traffic();
    seteuid(Uid::from_raw(uid)).unwrap();
    let connected = UnixStream::connect(cluster.dir().join(RELAY_SOCKET));
    seteuid(Uid::from_raw(0)).unwrap();
    let mut stream = connected.unwrap();
    stream.write_all(&frame(&pb::RelayTo { job_id, node: "n1".into(), ..pb::RelayTo::default() })).unwrap();
    let mut answer = [0; 1024];
    let length = stream.read(&mut answer).unwrap();
    length > 0 && !String::from_utf8_lossy(&answer).contains("you have no job")
}

#[test]
fn nobody_else_gets_in() {
    let cluster = start_cluster();
    let job = cluster.sbatch(ALICE, &["-n1", "--wrap", "sleep 600"]);
    cluster.wait_state(job, "RUNNING");

    // Another user can neither start a step in the job, nor reach its node through the relay.
    let other = cluster.run(User::Guest(61002), "srun", &["--jobid", &job.to_string(), "--overlap", "id"]);
    assert_eq!(other.out, "");
    let text = format!("srun: error: Unable to create step for job {job}: Access/permission denied\n");
    assert_eq!((other.code, other.err.as_str()), (1, text.as_str()));
    assert_eq!([61001, 61002].map(|uid| is_relayed(&cluster, uid, job)), [true, false]);

    let unknown = cluster.run(ALICE, "srun", &["--jobid", "4000", "id"]);
    let text = "srun: error: Unable to confirm allocation for job 4000: Invalid job id specified\n\
                srun: Check SLURM_JOB_ID environment variable. Expired or invalid job 4000\n";
    assert_eq!((unknown.code, unknown.err.as_str()), (1, text));
    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    cluster.wait_clean();
}

/// Sends one message of srun's protocol to a node.
fn send(stream: &mut UnixStream, message: Message) -> io::Result<()> {
    stream.write_all(&frame(&pb::ToStep { message: Some(message) }))
}

/// A custom client sends input to a task that never reads it, without waiting for acknowledgements. The node must not
/// keep that input, because no limit of the job covers the node's memory.
#[test]
fn input_beyond_its_window_ends_the_step() {
    let cluster = start_cluster();
    let job = cluster.sbatch(ALICE, &["--wrap", "sleep 300"]);
    cluster.wait_state(job, "RUNNING");

    // The test creates and launches a step as srun would.
    let token = b"0123456789abcdef".to_vec();
    let request = pb::CreateStepRequest {
        job_id: job,
        request_id: vec![7; 16],
        spec: encode(&StepSpec::default()),
        token: token.clone(),
        ssh: false,
    };
    let reply = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap().create_step(&request).unwrap();
    let Some(pb::create_step_reply::Result::Made(made)) = reply.result else { panic!("{reply:?}") };
    let mut stream = UnixStream::connect(cluster.dir().join("run/step-n1.sock")).unwrap();
    send(&mut stream, Message::Hello(pb::StepHello { job_id: job, step: made.step, token, ..Default::default() }))
        .unwrap();
    let task = pb::StepTask { input: true, ..Default::default() };
    let argv = [b"sleep".to_vec(), b"300".to_vec()];
    let launch = pb::StepLaunch { argv: argv.into(), work_dir: b"/".into(), tasks: vec![task], ..Default::default() };
    send(&mut stream, Message::Launch(Box::new(launch))).unwrap();

    let piece = pb::TaskBytes { task: 0, bytes: vec![0; PIECE_BYTES] };
    // This is far more than all sockets and pipes on the way can hold.
    let refused = (0..1000).any(|_| send(&mut stream, Message::Input(piece.clone())).is_err());
    assert!(refused, "the node took {} MiB", (1000 * PIECE_BYTES) >> 20);

    let step_id = format!("{job}.{}", made.step);
    cluster.wait("the step has ended", || {
        let ran = cluster.run(ALICE, "sacct", &["-n", "-P", "-o", "state", "-j", &step_id]);
        (ran.code == 0 && ran.out.starts_with("CANCELLED")).then_some(())
    });
    assert_eq!(cluster.state(job), "RUNNING", "the job must outlive the step");
    assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    cluster.wait_clean();
}

/// Processes that still watch the steps of a job's first attempt must not mistake the next attempt's steps for those.
#[test]
fn the_steps_of_a_requeued_job_run_to_their_end() {
    let cluster = start_cluster();
    let step = "srun -n1 sh -c 'trap \"\" TERM; echo begun ${SLURM_RESTART_COUNT-0} >> log; until [ -e log.go ]; do sleep 0.1; done; sleep 0.9; echo ended >> log'";
    let mut jobs = Vec::new();
    for index in 0..3 {
        let step = step.replace("log", &format!("log{index}"));
        jobs.push(cluster.sbatch(ALICE, &["-n1", "--mem=100", "-o", "out", "--wrap", &step]));
    }
    for (index, job) in jobs.iter().enumerate() {
        cluster.wait("the step begins", || cluster.read_if(&format!("log{index}")));
        assert_eq!(cluster.run(ALICE, "scontrol", &["requeue", &job.to_string()]).code, 0);
        cluster.touch(&format!("log{index}.go"));
    }
    for (index, job) in jobs.iter().enumerate() {
        assert_eq!(cluster.wait_over(*job), "COMPLETED", "{}", cluster.logs());
        let log = cluster.read(&format!("log{index}"));
        // The first attempt's step ignores SIGTERM, so it may reach its end before it is killed.
        assert!(["begun 0\nended\nbegun 1\nended\n", "begun 0\nbegun 1\nended\n"].contains(&log.as_str()), "{log}");
    }
    cluster.wait_clean();
}

/// The cases come from users of other systems. The node has the machine's real CPUs and memory.
#[test]
fn steps_are_what_users_of_slurm_expect() {
    let cluster = Cluster::up(&[], TOML);
    let cpus = std::thread::available_parallelism().unwrap().to_string();
    let rows = [
        // A task inherits its job's CPUs per task, even if srun does not ask for them.
        (vec!["-c", cpus.as_str()], "srun nproc", format!("{cpus}\n")),
        (vec!["-c", "1"], "srun nproc", "1\n".to_owned()),
        (vec!["-n1"], "srun -n1 grep -c job_$SLURM_JOB_ID /proc/self/cgroup | head -c1 | tr 1-9 y", "y".to_owned()),
        // The job's `--mem-per-cpu` does not conflict with `--mem` in the commands that it runs.
        (
            vec!["--mem-per-cpu=100"],
            "srun --mem=50 echo ran; sbatch --parsable --mem=50 -H --wrap true | grep -c .",
            "ran\n1\n".to_owned(),
        ),
        (vec!["-n1"], "echo $SLURM_TASKS_PER_NODE; srun printenv SLURM_STEP_TASKS_PER_NODE", "1\n1\n".to_owned()),
    ];
    for (options, line, expected) in rows {
        let mut args = options.clone();
        args.extend(["-W", "-o", "said", "--wrap", line]);
        cluster.run(ALICE, "sbatch", &args);
        assert_eq!(cluster.read("said"), expected, "{options:?} {line}\n{}", cluster.logs());
    }

    // The derived exit code is the highest of the job's steps.
    let script = "srun sh -c 'exit 7'; srun sh -c 'exit 3'";
    let job = cluster.sbatch(ALICE, &["--wrap", script]);
    cluster.wait_over(job);
    let codes =
        cluster.run(ALICE, "sacct", &["-X", "-n", "-P", "-o", "exitcode,derivedexitcode", "-j", &job.to_string()]);
    assert_eq!(codes.out, "3:0|7:0\n", "{codes:?}");

    // A shortened time limit also ends a running step.
    let job = cluster.sbatch(ALICE, &["-t", "60", "--wrap", "srun sleep 1000"]);
    cluster.wait_state(job, "RUNNING");
    let change = format!("jobid={job}");
    assert_eq!(cluster.run(ALICE, "scontrol", &["update", &change, "timelimit=0:01"]).code, 0);
    assert_eq!(cluster.wait_over(job), "TIMEOUT");
    cluster.run(User::Root, "scancel", &["-u", "61001"]);
    cluster.wait_clean();
}
