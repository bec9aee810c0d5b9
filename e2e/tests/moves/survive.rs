//! Tests the kinds of programs that are hard to checkpoint, and what users are told when a job cannot continue.
//!
//! `programs/small.py` has the smallest program of each *kind*. It prints a number at each step until the file `stop`
//! exists, checks its own state, and prints `whole`. Its output goes to a file with the name of its kind, and each
//! start adds a dot to the file `KIND.begun`.

use std::{
    fs,
    io::Write,
    net::{TcpListener, TcpStream},
    path::Path,
    process::Stdio,
};

use gpun_e2e::{COUNT, Cluster, Network, Terminal, User, assert_counted};

const ALICE: User = User::Guest(61001);

fn start_cluster(nodes: &str) -> Cluster {
    let cluster = Cluster::up(&["--nodes", nodes, "--cpus", "8", "--mem", "4000"], "[cluster]\nkill_wait_s = 600\n");
    copy_programs(&cluster);
    cluster
}

fn copy_programs(cluster: &Cluster) {
    fs::write(cluster.work().join("small.py"), include_bytes!("../../programs/small.py")).unwrap();
}

/// Runs `gpun` as root, checks that it succeeds, and returns its output. `line` is split into arguments at spaces.
fn gpun(cluster: &Cluster, line: &str) -> String {
    let ran = cluster.run(User::Root, "gpun", &line.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", cluster.logs());
    ran.out
}

/// Starts one of the small programs on n1, and waits until it counts.
fn start_program(cluster: &Cluster, kind: &str, options: &[&str]) -> u32 {
    let line = format!("exec python3 small.py {kind}");
    let job = cluster.sbatch(ALICE, &[&["--mem=300", "-o", kind, "--wrap", &line], options].concat());
    cluster.wait_more_lines(kind, 3);
    assert_eq!(cluster.shown(job, "BatchHost"), "n1");
    job
}

/// Drains and resumes n1 and then n2, and checks that `jobs` jobs continue on the other node each time.
fn move_there_and_back(cluster: &Cluster, jobs: usize) {
    move_jobs(cluster, jobs, "n1", "n2");
    move_jobs(cluster, jobs, "n2", "n1");
}

fn move_jobs(cluster: &Cluster, jobs: usize, from: &str, to: &str) {
    let said = gpun(cluster, &format!("drain --now --node {from}"));
    assert_eq!(said.matches(&format!(" continues on {to}.\n")).count(), jobs, "{said}{}", cluster.logs());
    gpun(cluster, &format!("resume --node {from}"));
}

/// The output of a small program, in two parts.
struct ProgramOutput {
    /// The lines with the numbers of its steps.
    steps: String,
    /// All other lines, which are gpunion's notices to the user.
    notices: String,
}

/// Stops a small program, and checks that it has started `starts` times and that its count has no gap or repeat.
#[track_caller]
fn finish(cluster: &Cluster, job: u32, kind: &str, starts: usize) -> ProgramOutput {
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{kind}: {}", cluster.read(kind));
    assert_eq!(cluster.read(&format!("{kind}.begun")).len(), starts, "{kind}: {}", cluster.read(kind));
    let output = cluster.read(kind);
    let lines = output.strip_suffix("whole\n").expect(&output).split_inclusive('\n');
    let (steps, notices): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.trim().parse::<u32>().is_ok());
    assert_eq!(steps.concat(), (0..steps.len()).map(|number| format!("{number}\n")).collect::<String>());
    ProgramOutput { steps: steps.concat(), notices: notices.concat() }
}

/// Waits until a small program has started for the second time.
#[track_caller]
fn wait_for_second_start(cluster: &Cluster, kind: &str) {
    cluster
        .wait(&format!("{kind} has started again"), || (cluster.read(&format!("{kind}.begun")) == "..").then_some(()));
}

/// Returns the nodes, state and system comment of each attempt of a job.
fn list_attempts(cluster: &Cluster, job: u32) -> Vec<String> {
    let fields = ["-D", "-X", "-P", "-n", "-o", "nodelist,state,systemcomment", "-j", &job.to_string()];
    cluster.run(ALICE, "sacct", &fields).out.lines().map(str::to_owned).collect()
}

/// Checks that `text` contains all `parts`, in this order.
#[track_caller]
fn assert_contains_in_order(text: &str, parts: &[&str]) {
    let mut rest = text;
    for part in parts {
        assert!(rest.contains(part), "expected {parts:?} in this order in: {text}");
        rest = rest.split_once(part).unwrap().1;
    }
}

#[test]
fn deleted_files_semaphores_and_connections_move_with_their_job() {
    let cluster = Cluster::empty();
    cluster.mount_own_disk("nodes/n2");
    let toml = "[cluster]\nkill_wait_s = 600\n[[node]]\nname = \"n[1-2]\"\ncpus = 9\nmem = 4000\n";
    fs::write(cluster.dir().join("gpunion.toml"), toml).unwrap();
    cluster.start();
    copy_programs(&cluster);

    // The program `outside` downloads from this server.
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(cluster.work().join("port"), server.local_addr().unwrap().port().to_string()).unwrap();
    let kinds =
        ["deleted", "semaphore", "linked", "ring", "connections", "outside", "listing", "shared_listing", "waits"];
    let jobs = kinds.map(|kind| start_program(&cluster, kind, &[]));
    let mut download = server.accept().unwrap().0;
    download.write_all(b"the first half").unwrap();

    // A checkpoint without a move does not disturb the traffic of `connections`.
    gpun(&cluster, &format!("checkpoint --wait {}", jobs[4]));
    move_there_and_back(&cluster, kinds.len());
    for (job, kind) in jobs.into_iter().zip(kinds) {
        assert_eq!(finish(&cluster, job, kind, 1).notices, "");
    }
    assert!(cluster.read_if("io_uring-hidden").is_some());
}

#[test]
fn everybody_is_told_that_a_job_starts_again_and_why() {
    let cluster = start_cluster("3");
    let unsaved = start_program(&cluster, "ring", &["--checkpoint=none"]);
    assert!(cluster.read_if("io_uring-there").is_some(), "a job that is never saved must have io_uring");
    let spread = start_program(&cluster, "wait", &["-N2"]);
    let saved = start_program(&cluster, "deleted", &["-e", "errors"]);
    let listing = start_program(&cluster, "long_listing", &[]);
    let database = start_program(&cluster, "private_database", &[]);
    let walk = start_program(&cluster, "walk", &[]);
    let ordered = start_program(&cluster, "shared_order", &[]);
    let refused = cluster.run(ALICE, "gpun", &["checkpoint", "--wait", &spread.to_string()]);
    assert!(refused.code == 1 && refused.err.contains("it runs on several nodes"), "{refused:?}");

    // For the two jobs that start again, the reason is in the drain's report, the job's output, `gpun why` and `sacct`.
    let said = gpun(&cluster, "drain --now --node n1");
    for (job, kind, why) in
        [(unsaved, "ring", "checkpoints are turned off for it"), (spread, "wait", "it runs on several nodes")]
    {
        let line = said.lines().find(|line| line.starts_with(&format!("Job {job} "))).expect(&said);
        assert_contains_in_order(line, &["starts again on n", "taken back by the owner", why]);
        assert_eq!(line.contains("s of its work lost"), job == spread, "{line}");
        wait_for_second_start(&cluster, kind);
        assert_contains_in_order(&cluster.read(kind), &["*** JOB", "starts again on n", why]);
        assert_contains_in_order(
            &gpun(&cluster, &format!("why {job}")),
            &["taken back by the owner", why, "starts again"],
        );
        assert_contains_in_order(
            &list_attempts(&cluster, job)[0],
            &["taken back by the owner", "it starts again", why],
        );
    }

    // These would not find their copied files as they have left them.
    let differing = [
        (walk, "walk", "middle of a walk"),
        (listing, "long_listing", "middle of listing"),
        (database, "private_database", "the SQLite database"),
    ];
    for (job, kind, why) in differing {
        wait_for_second_start(&cluster, kind);
        cluster.wait(&format!("{kind} is told why"), || cluster.read(kind).contains(why).then_some(()));
        assert_contains_in_order(&gpun(&cluster, &format!("why {job}")), &[why]);
    }

    // The third job continues, and is told so on its standard error only.
    assert_eq!(finish(&cluster, saved, "deleted", 1).notices, "", "a notice has reached the standard output");
    assert_contains_in_order(&cluster.read("errors"), &["*** JOB", "continues on n", "taken back by the owner"]);
    assert_contains_in_order(&gpun(&cluster, &format!("why {saved}")), &["completed", "It continued from the point"]);
    assert_contains_in_order(
        &list_attempts(&cluster, saved)[0],
        &["n1|PREEMPTED|", "; 0 s of its work lost; it continues"],
    );
    finish(&cluster, ordered, "shared_order", 1);
    for (job, kind, _) in differing {
        finish(&cluster, job, kind, 2);
    }
}

#[test]
fn a_job_goes_back_only_if_its_files_can() {
    let cluster = start_cluster("2");
    let kinds = ["appended", "mapped", "database"];
    let jobs = kinds.map(|kind| start_program(&cluster, kind, &[]));
    for (job, kind) in jobs.into_iter().zip(kinds) {
        gpun(&cluster, &format!("checkpoint --wait {job}"));
        cluster.wait_more_lines(kind, 16);
    }

    // Two jobs have changed files in place since their checkpoints, so they must start again.
    assert_contains_in_order(
        &gpun(&cluster, "drain --kill --node n1"),
        &["Job 1 ", "goes back ", "s to a checkpoint on n2"],
    );
    for (job, kind, file) in [(jobs[1], "mapped", "/counter"), (jobs[2], "database", "/base.db")] {
        wait_for_second_start(&cluster, kind);
        let cause = ["have changed since its checkpoint", file];
        assert_contains_in_order(&gpun(&cluster, &format!("why {job}")), &cause);
        assert_contains_in_order(
            &list_attempts(&cluster, job)[1],
            &[&["n2|REQUEUED|", "it starts again"], &cause[..]].concat(),
        );
    }

    // The job that only appends goes back. Its files are cut to their old lengths, and the log's rest is kept aside.
    cluster.wait_more_lines("appended", 3);
    let ProgramOutput { steps, notices } = finish(&cluster, jobs[0], "appended", 1);
    assert_eq!([cluster.read("log"), cluster.read("rows")], [steps.clone(), steps]);
    assert_contains_in_order(
        &notices,
        &["goes back ", "/log since the checkpoint has been moved to ", "/gpun-1.2.cut"],
    );
    assert!(cluster.read("gpun-1.2.cut").lines().count() > 15);
    assert_contains_in_order(&finish(&cluster, jobs[1], "mapped", 2).notices, &["starts again", "/counter"]);
    assert_contains_in_order(&finish(&cluster, jobs[2], "database", 2).notices, &["starts again", "/base.db"]);
}

/// Runs a shell line as root that must succeed, with the folder `system` in the variable `SYSTEM`.
fn run_as_root(cluster: &Cluster, system: &Path, line: &str) {
    let ran = cluster.shell(User::Root, line).env("SYSTEM", system).output().unwrap();
    assert!(ran.status.success(), "{line}: {ran:?}");
}

#[test]
fn a_job_continues_although_its_programs_and_inputs_were_replaced() {
    let cluster = start_cluster("1");
    let system = tempfile::tempdir_in("/opt").unwrap();

    // The first job runs a script with a setuid shell from a system folder. The second reads two files.
    run_as_root(
        &cluster,
        system.path(),
        "chmod 755 $SYSTEM; install -o 61001 -m 4755 /bin/bash $SYSTEM/sh; echo input > input; echo first > growing",
    );
    fs::write(cluster.work().join("run.sh"), format!("{COUNT}\n")).unwrap();
    let line = format!("{}/sh run.sh", system.path().display());
    let script = cluster.sbatch(ALICE, &["--mem=100", "-o", "counted", "--wrap", &line]);
    let reader = start_program(&cluster, "renamed", &[]);
    cluster.wait_more_lines("counted", 3);

    // The files change while the jobs are saved. In the second round, the shell already runs from the copy that its
    // checkpoint has carried. That copy must belong to root and must not be setuid.
    for change in
        ["cp /bin/dash $SYSTEM/sh; echo '# note' >> run.sh; mv input other; echo second >> growing", "rm $SYSTEM/sh"]
    {
        gpun(&cluster, "drain --now");
        run_as_root(&cluster, system.path(), change);
        gpun(&cluster, "resume");
        cluster.wait_more_lines("counted", 3);
        cluster.wait_more_lines("renamed", 3);
        let copies = format!("stat -c '%u %a' $GPUN_DIR/nodes/n1/jobs/{script}.*/run/carried-* | uniq");
        assert_eq!(cluster.sh(User::Root, &copies), "0 555\n");
    }

    finish(&cluster, reader, "renamed", 1);
    assert_eq!(cluster.wait_over(script), "COMPLETED");
    assert_counted(&cluster.read("counted"));
}

#[test]
fn a_job_gets_the_next_nodes_address_and_passes_over_one_that_has_its_port() {
    let network = Network::new();
    let cluster = start_cluster("3");
    let machines = [1, 2, 3].map(|number| network.machine(&cluster, &format!("n{number}"), number));

    // Another program on n2 has the port on which the job listens.
    let mut command = machines[1].command();
    command.args(["python3", "-u", "-m", "http.server", "29500"]).stdout(Stdio::null());
    let mut port_holder = command.spawn().unwrap();
    cluster.wait("the port is taken", || TcpStream::connect("10.77.2.2:29500").ok());

    let job = start_program(&cluster, "address", &[]);
    assert_contains_in_order(&gpun(&cluster, "drain --now --node n1"), &["continues on n3."]);
    finish(&cluster, job, "address", 1);
    let failed = ["n2|REQUEUED|it could not be restored on n2; it tries another restore", "it listens on port 29500"];
    assert_contains_in_order(&list_attempts(&cluster, job)[1], &failed);
    port_holder.kill().unwrap();
    port_holder.wait().unwrap();
}

#[test]
fn a_jobs_first_address_leads_to_its_own_node_except_for_the_ports_of_others() {
    let network = Network::new();
    let cluster = start_cluster("3");
    let machines = [1, 2, 3].map(|number| network.machine(&cluster, &format!("n{number}"), number));
    let listen = |machine: usize, port| machines[machine].within(|| TcpListener::bind(("0.0.0.0", port)).unwrap());
    let others = [listen(0, 29501), listen(0, 29502)];
    let _same_port_on_the_last_machine = listen(2, 29501);

    let job = start_program(&cluster, "remembered", &[]);
    for (from, to) in [("n1", "n2"), ("n2", "n3")] {
        let said = gpun(&cluster, &format!("drain --now --node {from}"));
        assert_contains_in_order(&said, &[&format!("continues on {to}.")]);
        cluster.wait_more_lines("remembered", 3);
    }
    let notices = finish(&cluster, job, "remembered", 1).notices;
    assert!(!notices.contains("first address"), "{notices}");
    for other in others {
        other.set_nonblocking(true).unwrap();
        assert_eq!(other.incoming().map_while(Result::ok).count(), 1, "connections to {other:?}");
    }
}

#[test]
fn a_shell_follows_its_job_with_its_terminal() {
    let cluster = start_cluster("2");
    let mut shell = Terminal::start(&cluster.shell(ALICE, "exec srun --mem=100 --pty bash --norc"), 24, 80);
    shell.press(&format!("kept=6; sh -c '{COUNT}' > counted; echo $((kept*7))\n"));
    cluster.wait_more_lines("counted", 3);
    move_there_and_back(&cluster, 1);
    shell.until("srun: StepId=1.0 continues on n2");
    cluster.touch("stop");
    shell.until("42");
    assert_counted(&cluster.read("counted"));

    // The shell waits while no node is available. A program that was stopped with Ctrl-Z is still stopped afterwards.
    shell.press("echo $((kept*8)); cat\n");
    shell.until("48");
    shell.press("line\n");
    shell.until("line\r\nline\r\n");
    shell.press("\x1a");
    shell.until("Stopped");
    gpun(&cluster, "drain --now --node n2");
    gpun(&cluster, "drain --now --node n1");
    shell.until("is waiting for a node");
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
    let cluster = start_cluster("2");
    fs::write(cluster.work().join("count"), COUNT).unwrap();
    let lines = [
        "srun --mem=100 sh count > alone",
        "salloc --mem=100 sh -c 'srun true; srun sh count > first && srun printenv SLURM_STEP_ID > next'",
        // This job starts one step after another, so that steps begin at any moment of a move.
        "salloc --mem=100 sh -c 'i=0; until [ -e stop ]; do i=$((i+1)); srun echo $i || exit; done > many; echo last $i >> many'",
    ];
    let files = ["alone", "first", "many"];
    let said = |file: &str| cluster.read(&format!("{file}.err"));
    let mut clients = Vec::new();
    for (line, file) in lines.into_iter().zip(files) {
        clients.push(cluster.shell(ALICE, &format!("{line} 2> {file}.err")).stdout(Stdio::null()).spawn().unwrap());
    }
    for file in files {
        cluster.wait_more_lines(file, 3);
    }
    move_jobs(&cluster, lines.len(), "n1", "n2");
    // A client reports the job's latest state, so it would miss a stay that ends at once.
    for file in files {
        cluster.wait("the client reports the move", || said(file).contains("continues on n2").then_some(()));
    }
    move_jobs(&cluster, lines.len(), "n2", "n1");
    for file in files {
        cluster.wait_more_lines(file, 3);
    }

    cluster.touch("stop");
    for (mut client, file) in clients.into_iter().zip(files) {
        assert!(client.wait().unwrap().success(), "{file}: {}", said(file));
        assert_counted(&cluster.read(file));
    }
    assert_eq!(cluster.read("next"), "2\n");
}

/// Starts an interactive shell with these options of `srun`, and waits until it runs commands.
fn start_shell(cluster: &Cluster, options: &str) -> Terminal {
    let line = format!("exec srun --mem=100 {options} --pty bash --norc");
    let mut shell = Terminal::start(&cluster.shell(ALICE, &line), 24, 80);
    shell.press("echo $((6*7))\n");
    shell.until("42");
    shell
}

/// The drain's grace and `kill_wait_s` are both longer than the test's deadline, so waiting for either fails the test.
#[test]
fn nobody_waits_for_a_shell_that_cannot_move() {
    let cluster = start_cluster("1");
    let mut unsaved = start_shell(&cluster, "--checkpoint=none");
    let mut waiting = start_shell(&cluster, "");

    // The shell that cannot be saved ends at once with SIGHUP.
    let mut drain = cluster.command(User::Root, "gpun");
    let drain = drain.args(["drain", "--now", "--grace", "10m"]).stdout(Stdio::piped()).spawn().unwrap();
    unsaved.until("took the machine back: checkpoints are turned off for it");
    assert_eq!(unsaved.wait(), 129);
    assert_contains_in_order(
        &String::from_utf8(drain.wait_with_output().unwrap().stdout).unwrap(),
        &["Job 1 ", "has ended and will not run again"],
    );

    // The other shell waits for a node, until its user presses Ctrl-C twice within a second.
    waiting.until("is waiting for a node");
    waiting.press("\x03");
    waiting.until("one more within 1 sec");
    // The second for the next Ctrl-C may already be over, so Ctrl-C is repeated.
    cluster.wait("srun gives up", || {
        waiting.press("\x03");
        (cluster.state(2) == "CANCELLED").then_some(())
    });
}
