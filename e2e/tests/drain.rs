//! The owner takes his machine back, and what ran there goes on elsewhere.

use std::time::Duration;

use gpun_e2e::{Cluster, User, assert_safe, assert_safe_eq};

const TOML: &str = "[cluster]\nname = \"lent\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// Counts in several ways at once, until the file `stop` exists: the numbers prove that nothing was lost or done twice.
const COUNTER: &str = r"#!/usr/bin/python3
import os, socket, tempfile, threading, time
with open('begun', 'a') as begun:
    begun.write('.')
held = bytearray(os.urandom(1 << 20)) * 64
before = hash(bytes(held))
kept = open(f'/tmp/kept-{os.getpid()}', 'w+')
gone = tempfile.TemporaryFile()
gone.write(b'still here')
here, there = socket.socketpair()
reader, writer = os.pipe()
turns = [0]
def turn():
    while True:
        turns[0] += 1
        time.sleep(0.01)
threading.Thread(target=turn, daemon=True).start()
if os.fork() == 0:
    while True:
        there.send(there.recv(100))
os.write(writer, b'in the pipe')
number = 0
while not os.path.exists('stop'):
    here.send(str(number).encode())
    echo = int(here.recv(100))
    kept.write(f'{number}\n')
    kept.flush()
    print(number, echo, flush=True)
    number += 1
    time.sleep(0.02)
gone.seek(0)
kept.seek(0)
assert hash(bytes(held)) == before and turns[0] > 0
assert os.read(reader, 100) == b'in the pipe' and gone.read() == b'still here'
assert [int(line) for line in kept] == list(range(number))
print('whole', number, flush=True)
os._exit(0)
";

/// Runs a command of the owner's.
fn gpun(cluster: &Cluster, args: &[&str]) -> String {
    let ran = cluster.run(User::Root, "gpun", args);
    assert_eq!(ran.code, 0, "{args:?}: {ran:?}\n{}", cluster.logs());
    ran.out
}

/// The node on which a job runs.
fn place(cluster: &Cluster, job: u32) -> String {
    cluster.wait_state(job, "RUNNING");
    cluster.field(job, "%N").expect("it is known")
}

fn count(cluster: &Cluster, options: &[&str]) -> u32 {
    cluster.sbatch_script(ALICE, options, COUNTER.as_bytes())
}

fn lines(cluster: &Cluster, file: &str) -> usize {
    cluster.read_if(file).map_or(0, |text| text.lines().count())
}

fn wait_lines(cluster: &Cluster, file: &str, more_than: usize) {
    cluster.wait(&format!("{file} goes on"), || (lines(cluster, file) > more_than).then_some(()));
}

/// Looks for a gap or a repeat in the output of a counter.
#[track_caller]
fn assert_no_gap(output: &str) {
    let count = output.lines().count().saturating_sub(1);
    let numbers: String = (0..count).map(|number| format!("{number} {number}\n")).collect();
    assert_safe_eq!(output, format!("{numbers}whole {count}\n"));
}

/// Lets the counter go on for some lines, stops it, and checks that it ran once and lost nothing.
#[track_caller]
fn assert_whole(cluster: &Cluster, job: u32, file: &str) {
    assert_no_gap(&finish(cluster, job, file));
}

/// The same for a counter that has gone back to a checkpoint: its output says so, and nothing else but its numbers.
#[track_caller]
fn assert_whole_after_going_back(cluster: &Cluster, job: u32, file: &str) {
    let output = finish(cluster, job, file);
    let is_notice = |line: &&str| line.contains(&format!(": *** JOB {job} AT ")) && line.contains(" goes back ");
    let (told, numbers): (Vec<&str>, Vec<&str>) = output.split_inclusive('\n').partition(is_notice);
    assert_safe!(!told.is_empty(), "{output}");
    assert_no_gap(&numbers.concat());
}

#[track_caller]
fn finish(cluster: &Cluster, job: u32, file: &str) -> String {
    cluster.wait_more_lines(file, 20);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}\n{}", cluster.read(file), cluster.logs());
    assert_eq!(cluster.read("begun"), ".", "it did not start again: {}", cluster.logs());
    cluster.read(file)
}

#[test]
fn a_job_goes_on_elsewhere_where_it_was_as_often_as_owners_want() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    let refused = cluster.run(ALICE, "gpun", &["drain", "--now", "--node", "n1"]);
    assert_eq!((refused.code, refused.err.contains("only root")), (1, true), "{refused:?}");
    wait_lines(&cluster, "count.out", 20);
    assert_eq!(containers_of_runc(&cluster, &place(&cluster, job)), 1, "runc starts jobs by default");
    for turn in 0..4 {
        let before = lines(&cluster, "count.out");
        let node = place(&cluster, job);
        let said = gpun(&cluster, &["drain", "--now", "--node", &node, "--reason", "lecture"]);
        assert!(said.starts_with(&format!("{node} is yours: free of 1 job after ")), "{said}");
        let other = if node == "n1" { "n2" } else { "n1" };
        assert!(said.contains(&format!("continues on {other}.")), "{said}");
        assert_eq!(cluster.shown(job, "Restarts"), (turn + 1).to_string());
        let drained = cluster.run(User::Root, "sinfo", &["-h", "-n", &node, "-o", "%T %E"]);
        assert_eq!(drained.out.trim(), "drained lecture");
        wait_lines(&cluster, "count.out", before);
        gpun(&cluster, &["resume", "--node", &node]);
    }
    assert_whole(&cluster, job, "count.out");
    cluster.wait_clean();
    let history = cluster.run(ALICE, "sacct", &["-D", "-X", "-n", "-o", "state", "-j", &job.to_string()]);
    let states: Vec<&str> = history.out.split_whitespace().collect();
    assert_eq!(states, ["PREEMPTED", "PREEMPTED", "PREEMPTED", "PREEMPTED", "COMPLETED"]);
}

#[test]
fn a_job_that_was_started_directly_moves_and_runc_restores_it() {
    let nodes = ["n1", "n2"].map(|name| format!("[[node]]\nname = \"{name}\"\ncpus = 4\nmem = 4000\n")).concat();
    let cluster = Cluster::up_on(&format!("{TOML}{nodes}"), "direct_start = true\nwritable = [\"/var/tmp\"]");
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    wait_lines(&cluster, "count.out", 20);
    assert_eq!(containers_of_runc(&cluster, &place(&cluster, job)), 0);

    let said = cluster.move_job(job);
    assert!(said.contains("continues on"), "{said}");
    cluster.wait_more_lines("count.out", 20);
    assert_eq!(containers_of_runc(&cluster, &place(&cluster, job)), 1);
    assert_whole(&cluster, job, "count.out");
    cluster.wait_clean();
}

fn containers_of_runc(cluster: &Cluster, node: &str) -> usize {
    std::fs::read_dir(cluster.dir().join("nodes").join(node).join("runc")).map_or(0, Iterator::count)
}

/// Whenever the owner changes his mind, the job has done each thing once: it stays, or it has gone.
#[test]
fn an_owner_may_change_his_mind_at_any_moment() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    wait_lines(&cluster, "count.out", 20);
    for pause_ms in [0, 100, 200, 300, 400] {
        let node = place(&cluster, job);
        let mut drain = cluster.command(User::Root, "gpun");
        let mut drain = drain.args(["drain", "--now", "--node", &node]).spawn().expect("gpun starts");
        std::thread::sleep(Duration::from_millis(pause_ms));
        gpun(&cluster, &["resume", "--node", &node]);
        let before = lines(&cluster, "count.out");
        wait_lines(&cluster, "count.out", before + 5);
        drain.wait().expect("gpun drain ends");
        // The second may have been heard first.
        gpun(&cluster, &["resume", "--node", &node]);
    }
    assert_whole(&cluster, job, "count.out");
}

/// Most scripts start their program by srun, whose connection leads out of the job.
#[test]
fn a_jobs_steps_go_on_with_it() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let script = format!(
        "#!/bin/bash\ncat > counter.py <<'END'\n{COUNTER}END\n(until [ -e stop ]; do sleep 0.1; done; echo from outside) | srun -l -n2 python3 counter.py > steps.out &\n\
         srun --overlap -n1 cat < <(until [ -e stop ]; do sleep 0.1; done; echo input) > input.out\nwait %1\necho ended $?\nsrun -n1 sh -c 'exit 3'\necho then $?\n"
    );
    let job = cluster.sbatch_script(ALICE, &["-n2", "--mem=600", "-o", "out"], script.as_bytes());
    wait_lines(&cluster, "steps.out", 40);
    let saved = cluster.run(ALICE, "gpun", &["checkpoint", &job.to_string()]);
    assert_eq!(saved.code, 0, "{saved:?}");
    for _ in 0..3 {
        let before = lines(&cluster, "steps.out");
        wait_lines(&cluster, "steps.out", before + 20);
        let node = place(&cluster, job);
        let said = gpun(&cluster, &["drain", "--now", "--node", &node]);
        let why = cluster.run(User::Root, "gpun", &["why", &job.to_string()]).out;
        assert!(said.contains("continues on "), "{said}\n{why}\n{}", cluster.logs());
        gpun(&cluster, &["resume", "--node", &node]);
    }
    cluster.wait_more_lines("steps.out", 20);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    let out = cluster.read("out");
    assert!(
        out.starts_with("ended 0\n") && out.ends_with("Exited with exit code 3\nthen 3\n"),
        "{out}{}",
        cluster.logs()
    );
    assert_eq!(cluster.read("input.out"), "input\n");
    assert_eq!(cluster.read("begun"), "..");
    let text = cluster.read("steps.out");
    for task in 0..2 {
        let own = text.split_inclusive('\n').filter_map(|line| line.strip_prefix(&format!("{task}: ")));
        assert_no_gap(&own.collect::<String>());
    }
    cluster.wait_clean();
}

#[test]
fn a_job_that_cannot_be_saved_saves_itself_and_starts_again() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    // The tasks of an MPI program have connections out of the container.
    let script = "#!/bin/bash\ntrap 'echo saved >> log; exit 3' USR1\necho start $SLURM_RESTART_COUNT >> log\n\
                  [ \"$SLURM_RESTART_COUNT\" = 1 ] && exit 0\nsrun --mpi=pmi2 sleep 1000 &\nwhile true; do wait; done\n";
    let job = cluster.sbatch_script(ALICE, &["--signal=B:USR1@60", "--mem=200", "-o", "out"], script.as_bytes());
    let node = place(&cluster, job);
    cluster.wait("the step runs", || {
        let steps = cluster.run(User::Root, "squeue", &["-s", "-h", "-o", "%i"]);
        steps.out.contains(&format!("{job}.0")).then_some(())
    });
    gpun(&cluster, &["checkpoint", &job.to_string()]);
    cluster.wait("its user is told why", || {
        let why = cluster.run(ALICE, "gpun", &["why", &job.to_string()]).out;
        why.contains("cannot be saved: step 0: its tasks are an MPI program.").then_some(())
    });
    gpun(&cluster, &["drain", "--now", "--node", &node]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_eq!(cluster.read("log"), "start\nsaved\nstart 1\n");
}

/// A task that notes its signals. All tasks exit with 0 once one has had SIGTERM, as ranks do whose collective fails.
const RANK: &str = r"#!/bin/bash
trap 'echo warned >> $SLURM_PROCID.log' USR1
trap 'touch broken' TERM
touch $SLURM_PROCID.ready
until [ -e broken ]; do sleep 0.05; done
";

/// Starts a job on two of three nodes whose first attempt runs [`RANK`], and returns its number.
fn start_ranks(cluster: &Cluster, options: &[&str]) -> u32 {
    let script = format!(
        "#!/bin/bash\n[ -n \"$SLURM_RESTART_COUNT\" ] && exit 0\ncat > rank <<'END'\n{RANK}END\n\
         srun bash rank\ntouch next-line\n"
    );
    let job = cluster.sbatch_script(ALICE, &[&["-N2", "--mem=200", "-o", "out"], options].concat(), script.as_bytes());
    cluster.wait("both tasks run", || cluster.read_if("0.ready").and(cluster.read_if("1.ready")));
    assert_eq!(place(cluster, job), "n[1-2]");
    job
}

#[track_caller]
fn assert_started_again(cluster: &Cluster, job: u32) {
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_safe_eq!(cluster.shown(job, "Restarts"), "1");
    assert_safe!(cluster.read_if("next-line").is_none(), "the script went on with half-done work");
}

#[test]
fn a_drain_of_a_jobs_second_node_warns_all_its_tasks_and_requeues_it() {
    let cluster = Cluster::up(&["--nodes", "3", "--cpus", "4", "--mem", "4000"], TOML);
    let job = start_ranks(&cluster, &["--signal=USR1"]);
    let said = gpun(&cluster, &["drain", "--now", "--grace", "8s", "--node", "n2"]);
    assert!(!said.contains("work lost") && !said.contains("continues"), "{said}");
    assert_started_again(&cluster, job);
    assert_eq!([cluster.read("0.log"), cluster.read("1.log")], ["warned\n"; 2]);
}

#[test]
fn a_drain_of_a_jobs_second_node_without_a_controller_leaves_nothing_half_done() {
    for how in [&["--now", "--grace", "4s"][..], &["--kill"]] {
        let cluster = Cluster::up(&["--nodes", "3", "--cpus", "4", "--mem", "4000"], TOML);
        let job = start_ranks(&cluster, &[]);
        cluster.kill("ctl.pid");
        gpun(&cluster, &[&["drain", "--node", "n2"], how].concat());
        // A task that is killed breaks the others too.
        cluster.touch("broken");
        cluster
            .wait("all tasks have ended", || gpun_e2e::processes(&["bash", "rank"]).iter().all(is_srun).then_some(()));
        cluster.start();
        assert_started_again(&cluster, job);
    }
}

fn is_srun(pid: &i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "srun\n")
}

#[test]
fn a_program_under_bash_has_time_to_save_itself() {
    let toml = TOML.replace("kill_wait_s = 2", "kill_wait_s = 600");
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], &toml);
    // The program saves only once the script's shell, its parent, is gone.
    let program = "trap 'while kill -0 $PPID; do sleep 0.05; done; sleep 0.2; touch saved; exit' TERM; touch ready; \
                   while :; do sleep 0.05; done";
    let script =
        format!("#!/bin/bash\n[ -e saved ] && exec sleep 1000\nbash <<'END'\n{program}\nEND\ntouch next-line\n");
    let job = cluster.sbatch_script(ALICE, &["--checkpoint=signal", "--mem=200", "-o", "out"], script.as_bytes());
    cluster.wait("the program runs", || cluster.read_if("ready"));
    let said = gpun(&cluster, &["drain", "--now", "--grace", "10m", "--node", &place(&cluster, job)]);
    assert_safe!(cluster.read_if("saved").is_some() && cluster.read_if("next-line").is_none(), "{said}");
    assert!(said.contains("checkpoints are turned off for it") && !said.contains("work lost"), "{said}");
}

#[test]
fn a_job_that_requeues_itself_is_not_said_to_continue() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let script = "#!/bin/bash\ntrap 'scontrol requeue $SLURM_JOB_ID' USR1\ntouch ready\nwhile :; do sleep 0.05; done\n";
    let options = ["--checkpoint=signal", "--signal=B:USR1", "--mem=200", "-o", "out"];
    let job = cluster.sbatch_script(ALICE, &options, script.as_bytes());
    cluster.wait("the script runs", || cluster.read_if("ready"));
    let said = gpun(&cluster, &["drain", "--now", "--node", &place(&cluster, job)]);
    assert!(said.contains(" starts again on n"), "{said}");
}

#[test]
fn an_owner_needs_no_controller() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    let lost = cluster.sbatch(ALICE, &["--mem=100", "-o", "/dev/null", "--wrap", "sleep 1000"]);
    wait_lines(&cluster, "count.out", 20);
    let (node, other) = (place(&cluster, job), place(&cluster, lost));
    cluster.kill("ctl.pid");
    let said = gpun(&cluster, &["drain", "--now", "--node", &node]);
    assert!(said.starts_with(&format!("{node} is yours: free of ")) && said.contains("No controller"), "{said}");
    gpun(&cluster, &["drain", "--kill", "--node", &other]);
    let left = cluster.leftovers();
    assert_eq!(left, gpun_e2e::Leftovers::default(), "no process, mount or control group of a guest");
    gpun(&cluster, &["resume", "--node", if node == "n1" { "n2" } else { "n1" }]);
    cluster.start();
    assert_whole(&cluster, job, "count.out");
    cluster.wait("the other one starts again", || {
        (cluster.state(lost) == "RUNNING" && cluster.shown(lost, "Restarts") == "1").then_some(())
    });
}

/// Whoever saves the job may die in the middle, and the vault may be gone: the owner waits no longer, and the job is not lost.
#[test]
fn whatever_dies_in_the_middle_the_owner_gets_his_machine_and_the_job_ends_well() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    let own = cluster.dir().display().to_string();
    let kill = |what: &str| {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        for pid in processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok()) {
            let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let words: Vec<&str> = line.split('\0').collect();
            if line.contains(&own) && words.contains(&what) {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
        }
    };
    wait_lines(&cluster, "count.out", 10);
    gpun(&cluster, &["checkpoint", &job.to_string()]);
    for _ in 0..100 {
        kill("keep");
        std::thread::sleep(Duration::from_millis(2));
    }
    let before = lines(&cluster, "count.out");
    wait_lines(&cluster, "count.out", before + 5);
    for victim in ["checkpoint", "dump", "save", "restore", "fetch"] {
        wait_lines(&cluster, "count.out", 20);
        let node = place(&cluster, job);
        let mut drain = cluster.command(User::Root, "gpun");
        let mut drain = drain.args(["drain", "--now", "--grace", "10s", "--node", &node]).spawn().expect("gpun starts");
        for _ in 0..200 {
            kill(victim);
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(drain.wait().expect("gpun drain ends").success(), "{victim}: {}", cluster.logs());
        gpun(&cluster, &["resume", "--node", &node]);
        cluster.wait_state(job, "RUNNING");
    }
    let vault = cluster.dir().join("vault");
    std::fs::rename(&vault, cluster.dir().join("elsewhere")).unwrap();
    std::fs::write(&vault, b"").unwrap();
    let node = place(&cluster, job);
    gpun(&cluster, &["drain", "--now", "--node", &node]);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert!(cluster.read("count.out").lines().last().is_some_and(|line| line.starts_with("whole ")));
}

/// A checkpoint may be damaged, and a user may want to go back further.
#[test]
fn a_job_goes_back_to_a_checkpoint_and_past_a_damaged_one() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    let name = job.to_string();
    let listed = || cluster.run(ALICE, "gpun", &["checkpoints", &name]).out.lines().count();
    assert_eq!(listed(), 1, "a sentence");
    for (lines, right) in [(30, 2), (100, 3)] {
        wait_lines(&cluster, "count.out", lines);
        gpun(&cluster, &["checkpoint", &name]);
        cluster.wait("it is saved", || (listed() == right).then_some(()));
    }
    wait_lines(&cluster, "count.out", 200);
    assert_eq!(cluster.run(User::Guest(61002), "gpun", &["restore", &name]).code, 1, "it is somebody else's");
    let refused = cluster.run(ALICE, "gpun", &["restore", "--at", "3", &name]);
    assert!(refused.err.contains("the number of the checkpoint is not valid"), "{refused:?}");
    assert_eq!(cluster.run(ALICE, "gpun", &["restore", &name]).code, 0);
    // It writes on as soon as it is back, so the number of lines says nothing for long.
    cluster.wait("it went back", || {
        (cluster.state(job) == "RUNNING" && cluster.shown(job, "Restarts") == "1").then_some(())
    });
    assert_eq!(listed(), 3, "both are still there");

    // Everything that the newest has alone is damaged.
    let chunks = || -> std::collections::BTreeSet<std::path::PathBuf> {
        let parts = std::fs::read_dir(cluster.dir().join("vault/chunks")).unwrap().flatten();
        parts.flat_map(|part| std::fs::read_dir(part.path()).unwrap().flatten()).map(|file| file.path()).collect()
    };
    // By how long the job had run.
    let last = |row: usize| {
        let table = cluster.run(ALICE, "gpun", &["checkpoints", &name]).out;
        table.lines().nth(row).and_then(|line| line.split_whitespace().nth(2)).map(str::to_owned)
    };
    wait_lines(&cluster, "count.out", 300);
    cluster.wait_more_lines("count.out", 60);
    let (before, newest) = (chunks(), last(1));
    gpun(&cluster, &["checkpoint", &name]);
    cluster.wait("it is saved", || (last(2) == newest && last(1) != newest).then_some(()));
    for path in chunks().iter().filter(|path| !before.contains(*path)) {
        std::fs::write(path, b"damaged").unwrap();
    }
    assert_eq!(cluster.run(ALICE, "gpun", &["restore", &name]).code, 0);
    cluster.wait("it went back again", || (cluster.shown(job, "Restarts") != "1").then_some(()));
    assert_whole_after_going_back(&cluster, job, "count.out");
}

/// A campus keeps its checkpoints in an S3 service, which is not always there.
#[test]
fn soak_jobs_move_by_way_of_an_s3_service() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let mut bucket = gpun_e2e::Bucket::serve(&cluster.dir().join("s3"));
    let toml = cluster.dir().join("gpund.toml");
    std::fs::write(&toml, bucket.toml()).unwrap();
    std::fs::set_permissions(&toml, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    for node in ["n1", "n2"] {
        cluster.kill(&format!("nodes/{node}/gpund.pid"));
    }
    cluster.start();
    let job = count(&cluster, &["--mem=500", "-o", "count.out"]);
    wait_lines(&cluster, "count.out", 20);
    gpun(&cluster, &["drain", "--now", "--node", "n1"]);
    assert_eq!(place(&cluster, job), "n2");
    cluster.wait_more_lines("count.out", 1);
    assert!(cluster.dir().join("s3/checkpoints/of/gpunion/lists").is_dir(), "it lies in the bucket");

    // The owner of n2 does not wait for a service that is away, and the job goes back to what it has.
    bucket.stop();
    gpun(&cluster, &["resume", "--node", "n1"]);
    let said = gpun(&cluster, &["drain", "--now", "--node", "n2", "--grace", "3s"]);
    let took = said.lines().next().and_then(|line| line.strip_prefix("n2 is yours: free of 1 job after "));
    println!("soak: a drain with 3 s of grace while the vault is away = {}", took.expect(&said));
    bucket.start();
    assert_whole_after_going_back(&cluster, job, "count.out");
}

/// One owner after the other wants his machine, and all sorts of jobs are on it.
#[test]
fn soak_all_sorts_of_jobs_move_together() {
    let cluster = Cluster::up(&["--nodes", "3", "--cpus", "8", "--mem", "4000"], TOML);
    for folder in ["one", "array", "steps"] {
        assert!(cluster.shell(ALICE, &format!("mkdir {folder}")).status().unwrap().success());
    }
    let folder = |name: &str| cluster.work().join(name).display().to_string();
    let one = cluster.sbatch_script(ALICE, &["--mem=300", "-D", &folder("one"), "-o", "0"], COUNTER.as_bytes());
    let array = ["--mem=300", "-a", "0-1", "-D", &folder("array"), "-o", "%a"];
    let array = cluster.sbatch_script(ALICE, &array, COUNTER.as_bytes());
    let steps = format!(
        "#!/bin/bash\ncat > counter.py <<'END'\n{COUNTER}END\nfor i in 0 1; do srun -n1 --exact --mem=250 -o out$i python3 counter.py & done\nwait\n"
    );
    let steps = cluster.sbatch_script(ALICE, &["-n2", "--mem=600", "-D", &folder("steps")], steps.as_bytes());
    let outputs = ["one/0", "array/0", "array/1", "steps/out0", "steps/out1"];
    let command = cluster.shell(ALICE, "exec srun --mem=100 -w n1 --pty bash --norc");
    let mut shell = gpun_e2e::Terminal::start(&command, 24, 80);
    shell.press("echo $((6*7))\n");
    shell.until("42");
    for round in 0..gpun_e2e::rounds(3, 10) {
        let before = outputs.map(|file| lines(&cluster, file));
        for (file, before) in outputs.iter().zip(before) {
            wait_lines(&cluster, file, before + 10);
        }
        let node = format!("n{}", round % 3 + 1);
        let said = gpun(&cluster, &["drain", "--now", "--node", &node]);
        assert!(said.starts_with(&format!("{node} is yours")), "{said}");
        gpun(&cluster, &["resume", "--node", &node]);
    }
    // It has asked for n1, and waited for that.
    shell.until("continues on n1");
    shell.press("exit 5\n");
    assert_eq!(shell.wait(), 5);
    outputs.iter().for_each(|file| cluster.wait_more_lines(file, 5));
    ["one/stop", "array/stop", "steps/stop"].iter().for_each(|file| cluster.touch(file));
    for job in [one, steps] {
        assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    }
    let is_over = || cluster.run(ALICE, "squeue", &["-h", "-j", &array.to_string()]).out.is_empty();
    cluster.wait("the array ends", || is_over().then_some(()));
    for (folder, begun) in [("one", "."), ("array", ".."), ("steps", "..")] {
        assert_eq!(cluster.read(&format!("{folder}/begun")), begun, "{folder} started again");
    }
    outputs.iter().for_each(|file| assert_no_gap(&cluster.read(file)));
}

/// The lab that has the data nearby is worth a way back.
#[test]
fn a_job_returns_when_its_machine_is_lent_again() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], TOML);
    let job = count(&cluster, &["--mem=500", "--prefer-home", "-o", "count.out"]);
    wait_lines(&cluster, "count.out", 20);
    assert_eq!(place(&cluster, job), "n1");
    gpun(&cluster, &["drain", "--now", "--node", "n1"]);
    assert_eq!(place(&cluster, job), "n2");
    cluster.wait_more_lines("count.out", 1);
    gpun(&cluster, &["resume", "--node", "n1"]);
    cluster.wait("it returns", || (cluster.field(job, "%N").as_deref() == Some("n1")).then_some(()));
    assert_whole(&cluster, job, "count.out");
    let told =
        cluster.run(ALICE, "sacct", &["-D", "-X", "-P", "-n", "-o", "nodelist,systemcomment", "-j", &job.to_string()]);
    let told: Vec<&str> = told.out.lines().collect();
    assert!(told[0].starts_with("n1|its machine was taken back by the owner; 0 s of its work lost"), "{told:?}");
    assert!(told[1].starts_with("n2|it returned to the machine from which it came; 0 s"), "{told:?}");
}

/// Who needs one GPU does not send everybody away.
#[test]
fn an_owner_may_want_only_some_of_his_gpus() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000", "--gres", "gpu:2"], TOML);
    let first = count(&cluster, &["--mem=500", "--gres=gpu:1", "-o", "count.out"]);
    cluster.wait_state(first, "RUNNING");
    let sleeps =
        |options: &[&str]| cluster.sbatch(ALICE, &[&["--mem=100"], options, &["--wrap", "sleep 1000"]].concat());
    let others = [sleeps(&["--gres=gpu:1"]), sleeps(&[])];
    others.iter().for_each(|job| cluster.wait_state(*job, "RUNNING"));
    wait_lines(&cluster, "count.out", 20);

    for (list, right) in [("2", "numbers 0 to 1"), ("all", "GPUs are numbers"), ("0%1", "GPUs are numbers")] {
        let refused = cluster.run(User::Root, "gpun", &["drain", "--gpu", list]);
        assert_eq!((refused.code, refused.err.contains(right)), (1, true), "{refused:?}");
    }
    let said = gpun(&cluster, &["drain", "--now", "--gpu", "0"]);
    assert!(said.starts_with("GPU 0 of n1 is yours: free of 1 job after "), "{said}");
    let waits = said.lines().nth(1).is_some_and(|line| line.ends_with(" waits for another node."));
    assert!(waits, "{said}");
    assert!(gpun(&cluster, &["status"]).contains("n1 on this machine, GPU 0 taken back by its owner"));
    let asked = sleeps(&["--gres=gpu:1"]);
    let free = sleeps(&[]);
    cluster.wait_state(free, "RUNNING");
    assert_eq!(cluster.state(asked), "PENDING");
    for job in others {
        assert_eq!((cluster.state(job).as_str(), cluster.shown(job, "Restarts").as_str()), ("RUNNING", "0"));
    }
    let said = gpun(&cluster, &["drain", "--gpu", "1"]);
    assert_eq!(said, "GPUs 0-1 of n1 take no more jobs. One still runs there; with --now it is sent elsewhere.\n");
    gpun(&cluster, &["resume"]);
    assert_whole(&cluster, first, "count.out");
}

/// An owner who cannot wait a second does not have to.
#[test]
fn soak_nothing_of_a_guest_is_left_soon_after_a_kill() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    for round in 0..gpun_e2e::rounds(4, 20) {
        let job = cluster.sbatch(ALICE, &["--mem=100", "-o", "/dev/null", "--wrap", "trap '' TERM; srun sleep 1000"]);
        cluster.wait_state(job, "RUNNING");
        let has_controller = round % 2 == 0;
        if !has_controller {
            cluster.kill("ctl.pid");
        }
        gpun(&cluster, &["drain", "--kill", "--node", "n1"]);
        assert_eq!(cluster.leftovers(), gpun_e2e::Leftovers::default(), "{}", cluster.logs());
        gpun(&cluster, &["resume", "--node", "n1"]);
        if !has_controller {
            cluster.start();
        }
        assert_eq!(cluster.run(ALICE, "scancel", &[&job.to_string()]).code, 0);
    }
}

/// The power of a machine is gone: its daemon, its supervisors and its jobs, all at once.
#[test]
fn a_job_goes_on_from_its_last_checkpoint_when_its_node_is_lost() {
    let toml = TOML.replace("kill_wait_s = 2", "kill_wait_s = 2\nnode_down_s = 10") + "checkpoint = \"every=2s\"\n";
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], &toml);
    let script = format!("#!/bin/bash\ncat > counter.py <<'END'\n{COUNTER}END\nsrun python3 counter.py\n");
    let job = cluster.sbatch_script(ALICE, &["--mem=500", "-o", "count.out"], script.as_bytes());
    let node = place(&cluster, job);
    // The partition has it saved without anybody asking.
    cluster.wait("it is saved", || {
        let listed = cluster.run(ALICE, "gpun", &["checkpoints", &job.to_string()]).out;
        (listed.lines().count() > 1).then_some(())
    });
    wait_lines(&cluster, "count.out", 250);
    let own = format!("{}/nodes/{node}/", cluster.dir().display());
    let processes =
        || std::fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let read = |pid: i32, name: &str| std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
    let supervisors: Vec<i32> = processes().filter(|pid| read(*pid, "cmdline").contains(&own)).collect();
    let parent = |pid: i32| read(pid, "stat").rsplit_once(") ")?.1.split(' ').nth(1)?.parse::<i32>().ok();
    let children = processes().filter(|pid| parent(*pid).is_some_and(|parent| supervisors.contains(&parent)));
    let daemon = cluster.pid(&format!("nodes/{node}/gpund.pid"));
    for pid in std::iter::once(daemon).chain(children.collect::<Vec<i32>>()).chain(supervisors.clone()) {
        let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
    }
    assert_whole_after_going_back(&cluster, job, "count.out");
}
