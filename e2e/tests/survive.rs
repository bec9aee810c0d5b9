//! The kinds of programs that a checkpoint has trouble with, each by its smallest input, and what people are told of them.

use std::{fs, io::Write, net::TcpListener, process::Stdio};

use gpun_e2e::{COUNT, Cluster, Network, Terminal, User, assert_counted, assert_safe, assert_safe_eq};

const ALICE: User = User::Guest(61001);

fn cluster(nodes: &str) -> Cluster {
    let cluster = Cluster::up(&["--nodes", nodes, "--cpus", "8", "--mem", "4000"], "[cluster]\nkill_wait_s = 600\n");
    fs::write(cluster.work().join("small.py"), include_bytes!("../programs/small.py")).unwrap();
    cluster
}

fn gpun(cluster: &Cluster, line: &str) -> String {
    let ran = cluster.run(User::Root, "gpun", &line.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", cluster.logs());
    ran.out
}

/// Starts one of the small programs on n1, and waits until it takes steps.
fn start(cluster: &Cluster, kind: &str, options: &[&str]) -> u32 {
    let line = format!("exec python3 small.py {kind}");
    let job = cluster.sbatch(ALICE, &[&["--mem=300", "-o", kind, "--wrap", &line], options].concat());
    cluster.wait_more_lines(kind, 3);
    assert_eq!(cluster.shown(job, "BatchHost"), "n1");
    job
}

/// Takes n1 back and lends it again, then n2. All jobs continue each time.
fn there_and_back(cluster: &Cluster, jobs: usize) {
    for (from, to) in [("n1", "n2"), ("n2", "n1")] {
        let said = gpun(cluster, &format!("drain --now --node {from}"));
        assert_eq!(said.matches(&format!(" continues on {to}.\n")).count(), jobs, "{said}{}", cluster.logs());
        gpun(cluster, &format!("resume --node {from}"));
    }
}

/// Stops a small program, and checks how often it has begun. Gives its steps, and apart from them what else its output says.
#[track_caller]
fn finish(cluster: &Cluster, job: u32, kind: &str, starts: usize) -> (String, String) {
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{kind}: {}", cluster.read(kind));
    assert_safe_eq!(cluster.read(&format!("{kind}.begun")).len(), starts, "{kind}: {}", cluster.read(kind));
    let output = cluster.read(kind);
    let lines = output.strip_suffix("whole\n").expect(&output).split_inclusive('\n');
    let (steps, told): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.trim().parse::<u32>().is_ok());
    assert_safe_eq!(steps.concat(), (0..steps.len()).map(|number| format!("{number}\n")).collect::<String>());
    (steps.concat(), told.concat())
}

fn history(cluster: &Cluster, job: u32) -> Vec<String> {
    let fields = ["-D", "-X", "-P", "-n", "-o", "nodelist,state,systemcomment", "-j", &job.to_string()];
    cluster.run(ALICE, "sacct", &fields).out.lines().map(str::to_owned).collect()
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    let rest = parts.iter().try_fold(text, |rest, part| Some(rest.split_once(part)?.1));
    assert_safe!(rest.is_some(), "not {parts:?} in: {text}");
}

#[test]
fn deleted_files_semaphores_and_connections_move_with_their_job() {
    let cluster = cluster("2");
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(cluster.work().join("port"), server.local_addr().unwrap().port().to_string()).unwrap();
    let kinds = ["deleted", "semaphore", "linked", "ring", "connections", "outside"];
    let jobs = kinds.map(|kind| start(&cluster, kind, &[]));
    let mut download = server.accept().unwrap().0;
    download.write_all(b"the first half").unwrap();
    // It disturbs nothing that is under way.
    gpun(&cluster, &format!("checkpoint --wait {}", jobs[4]));
    there_and_back(&cluster, kinds.len());
    for (job, kind) in jobs.into_iter().zip(kinds) {
        assert_eq!(finish(&cluster, job, kind, 1).1, "");
    }
    assert!(cluster.read_if("io_uring-hidden").is_some());
}

#[test]
fn everybody_is_told_that_a_job_starts_again_and_why() {
    let cluster = cluster("3");
    let own = start(&cluster, "ring", &["--checkpoint=none"]);
    assert!(cluster.read_if("io_uring-there").is_some(), "a job that is never saved keeps it");
    let spread = start(&cluster, "wait", &["-N2"]);
    let whole = start(&cluster, "deleted", &["-e", "errors"]);
    let refused = cluster.run(ALICE, "gpun", &["checkpoint", "--wait", &spread.to_string()]);
    assert!(refused.code == 1 && refused.err.contains("it runs on several nodes"), "{refused:?}");
    let said = gpun(&cluster, "drain --now --node n1");
    for (job, kind, why) in
        [(own, "ring", "checkpoints are turned off for it"), (spread, "wait", "it runs on several nodes")]
    {
        let line = said.lines().find(|line| line.starts_with(&format!("Job {job} "))).expect(&said);
        assert_says(line, &["starts again on n", "taken back by the owner", why]);
        assert_eq!(line.contains("s of its work lost"), job == spread, "{line}");
        cluster.wait("it has begun again", || (cluster.read(&format!("{kind}.begun")) == "..").then_some(()));
        assert_says(&cluster.read(kind), &["*** JOB", "starts again on n", why]);
        assert_says(&gpun(&cluster, &format!("why {job}")), &["taken back by the owner", why, "starts again"]);
        assert_says(&history(&cluster, job)[0], &["taken back by the owner", "it starts again", why]);
    }
    assert_eq!(finish(&cluster, whole, "deleted", 1).1, "", "its standard output is that of an undisturbed run");
    assert_says(&cluster.read("errors"), &["*** JOB", "continues on n", "taken back by the owner"]);
    assert_says(&gpun(&cluster, &format!("why {whole}")), &["completed", "continued where it was"]);
    assert_says(&history(&cluster, whole)[0], &["n1|PREEMPTED|", "; 0 s of its work lost; it continues"]);
}

#[test]
fn a_job_goes_back_only_if_its_files_can() {
    let cluster = cluster("2");
    let kinds = ["appended", "mapped", "database"];
    let jobs = kinds.map(|kind| start(&cluster, kind, &[]));
    for (job, kind) in jobs.into_iter().zip(kinds) {
        gpun(&cluster, &format!("checkpoint --wait {job}"));
        cluster.wait_more_lines(kind, 16);
    }
    assert_says(&gpun(&cluster, "drain --kill --node n1"), &["Job 1 ", "goes back ", "s to a checkpoint on n2"]);
    for (job, kind, file) in [(jobs[1], "mapped", "/counter"), (jobs[2], "database", "/base.db")] {
        cluster.wait("it has begun again", || (cluster.read(&format!("{kind}.begun")) == "..").then_some(()));
        let cause = ["have changed since its checkpoint", file];
        assert_says(&gpun(&cluster, &format!("why {job}")), &cause);
        assert_says(&history(&cluster, job)[1], &[&["n2|REQUEUED|", "it starts again"], &cause[..]].concat());
    }
    cluster.wait_more_lines("appended", 3);
    let (steps, told) = finish(&cluster, jobs[0], "appended", 1);
    assert_safe_eq!([cluster.read("log"), cluster.read("rows")], [steps.clone(), steps]);
    assert_says(&told, &["goes back ", "/log since the checkpoint has been moved to ", "/gpun-1.2.cut"]);
    assert!(cluster.read("gpun-1.2.cut").lines().count() > 15);
    assert_says(&finish(&cluster, jobs[1], "mapped", 2).1, &["starts again", "/counter"]);
    assert_says(&finish(&cluster, jobs[2], "database", 2).1, &["starts again", "/base.db"]);
}

#[test]
fn a_job_continues_although_its_programs_and_inputs_were_replaced() {
    let cluster = cluster("1");
    let system = tempfile::tempdir_in("/opt").unwrap();
    let shell = |line: &str| {
        let ran = cluster.shell(User::Root, line).env("SYSTEM", system.path()).output().unwrap();
        assert!(ran.status.success(), "{line}: {ran:?}");
    };
    shell("chmod 755 $SYSTEM; install -o 61001 -m 4755 /bin/bash $SYSTEM/sh; echo input > input; echo first > growing");
    fs::write(cluster.work().join("run.sh"), format!("{COUNT}\n")).unwrap();
    let line = format!("{}/sh run.sh", system.path().display());
    let script = cluster.sbatch(ALICE, &["--mem=100", "-o", "counted", "--wrap", &line]);
    let reader = start(&cluster, "renamed", &[]);
    cluster.wait_more_lines("counted", 3);
    // The second time it has the copy.
    for change in
        ["cp /bin/dash $SYSTEM/sh; echo '# note' >> run.sh; mv input other; echo second >> growing", "rm $SYSTEM/sh"]
    {
        gpun(&cluster, "drain --now");
        shell(change);
        gpun(&cluster, "resume");
        ["counted", "renamed"].iter().for_each(|file| cluster.wait_more_lines(file, 3));
        let copies = format!("stat -c '%u %a' $GPUN_DIR/nodes/n1/jobs/{script}.*/run/carried-* | uniq");
        assert_safe_eq!(cluster.sh(User::Root, &copies), "0 555\n");
    }
    finish(&cluster, reader, "renamed", 1);
    assert_eq!(cluster.wait_over(script), "COMPLETED");
    assert_counted(&cluster.read("counted"));
}

#[test]
fn a_job_gets_the_next_nodes_address_and_passes_over_one_that_has_its_port() {
    let network = Network::new();
    let cluster = cluster("3");
    let machines = [1, 2, 3].map(|number| network.machine(&cluster, &format!("n{number}"), number));
    let mut other = machines[1].command();
    let other = other.args(["python3", "-u", "-m", "http.server", "29500"]).stdout(Stdio::null()).spawn();
    cluster.wait("the port is taken", || std::net::TcpStream::connect("10.77.2.2:29500").ok());
    let job = start(&cluster, "address", &[]);
    assert_says(&gpun(&cluster, "drain --now --node n1"), &["continues on n3."]);
    finish(&cluster, job, "address", 1);
    let failed = ["n2|REQUEUED|it could not be restored on n2; 0 s", "it continues", "another program has port 29500"];
    assert_says(&history(&cluster, job)[1], &failed);
    other.and_then(|mut other| other.kill().and_then(|()| other.wait())).unwrap();
}

#[test]
fn a_shell_follows_its_job_with_its_terminal() {
    let cluster = cluster("2");
    let mut shell = Terminal::start(&cluster.shell(ALICE, "exec srun --mem=100 --pty bash --norc"), 24, 80);
    shell.press(&format!("kept=6; sh -c '{COUNT}' > counted; echo $((kept*7))\n"));
    cluster.wait_more_lines("counted", 3);
    there_and_back(&cluster, 1);
    shell.until("srun: StepId=1.0 continues on n2");
    cluster.touch("stop");
    shell.until("42");
    assert_counted(&cluster.read("counted"));

    // With no node to go to it waits, and so does a program that was stopped.
    shell.press("echo $((kept*8)); cat\n");
    shell.until("48");
    shell.press("line\n");
    shell.until("line\r\nline\r\n");
    shell.press("\x1a");
    shell.until("Stopped");
    ["n2", "n1"].iter().for_each(|node| drop(gpun(&cluster, &format!("drain --now --node {node}"))));
    shell.until("waits for a node");
    gpun(&cluster, "resume --node n2");
    shell.until("continues on n2");
    shell.resize(30, 100);
    shell.press("ps -o stat= -C cat | sed s/^/state:/\n");
    shell.until("state:T");
    shell.press("stty size; exec sh -c 'exit 3'\n");
    shell.until("30 100");
    assert_eq!(shell.wait(), 3);
    cluster.wait_clean();
}

#[test]
fn srun_and_salloc_follow_their_jobs() {
    let cluster = cluster("2");
    fs::write(cluster.work().join("count"), COUNT).unwrap();
    let lines = [
        "srun --mem=100 sh count > alone",
        "salloc --mem=100 sh -c 'srun true; srun sh count > first && srun printenv SLURM_STEP_ID > next'",
        // Steps begin at any moment of a move.
        "salloc --mem=100 sh -c 'i=0; until [ -e stop ]; do i=$((i+1)); srun echo $i || exit; done > many; echo last $i >> many'",
    ];
    let clients = lines.map(|line| cluster.shell(ALICE, line).stdout(Stdio::null()).stderr(Stdio::piped()).spawn());
    let files = ["alone", "first", "many"];
    files.iter().for_each(|file| cluster.wait_more_lines(file, 3));
    there_and_back(&cluster, lines.len());
    files.iter().for_each(|file| cluster.wait_more_lines(file, 3));
    cluster.touch("stop");
    for (client, file) in clients.into_iter().zip(files) {
        let ran = client.unwrap().wait_with_output().unwrap();
        assert!(ran.status.success(), "{file}: {ran:?}");
        assert_says(&String::from_utf8_lossy(&ran.stderr), &["continues on n2"]);
        assert_counted(&cluster.read(file));
    }
    assert_eq!(cluster.read("next"), "2\n");
}

/// Both the grace and `kill_wait_s` are longer than a test waits.
#[test]
fn nobody_waits_for_a_shell_that_cannot_move() {
    let cluster = cluster("1");
    let start = |options: &str| {
        let line = format!("exec srun --mem=100 {options} --pty bash --norc");
        let mut shell = Terminal::start(&cluster.shell(ALICE, &line), 24, 80);
        shell.press("echo $((6*7))\n");
        shell.until("42");
        shell
    };
    let (mut unsaved, mut waiting) = (start("--checkpoint=none"), start(""));
    let mut drain = cluster.command(User::Root, "gpun");
    let drain = drain.args(["drain", "--now", "--grace", "10m"]).stdout(Stdio::piped()).spawn().unwrap();
    unsaved.until("took the machine back: checkpoints are turned off for it");
    assert_eq!(unsaved.wait(), 129);
    assert_says(
        &String::from_utf8(drain.wait_with_output().unwrap().stdout).unwrap(),
        &["Job 1 ", "has ended for good"],
    );
    waiting.until("waits for a node");
    waiting.press("\x03");
    waiting.until("one more within 1 sec");
    // However long that took.
    cluster.wait("it gives up", || {
        waiting.press("\x03");
        (cluster.state(2) == "CANCELLED").then_some(())
    });
}
