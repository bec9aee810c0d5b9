//! Tests the workspace of sealed jobs: the submitter's folder is sent to the node, and output and results come back.
//!
//! *Home* means the submitter's folder, as in the product's messages.

use std::fs;

use gpun_e2e::{COUNT, Cluster, User, assert_counted, processes, small_image};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const ALICE: User = User::Guest(61001);

/// A cluster, and alice's folder `p`, from which she submits sealed jobs.
struct Project {
    cluster: Cluster,
    /// The path of the jobs' container image.
    image: String,
}

impl Project {
    /// Starts a cluster of two nodes. `extra_toml` is appended to its settings.
    fn new(extra_toml: &str) -> Self {
        let toml = format!("[cluster]\ndef_mem_per_cpu = 100\n{extra_toml}");
        let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "1000"], &toml);
        cluster.sh(ALICE, "mkdir p");
        Self { image: small_image(&cluster), cluster }
    }

    /// Runs a shell line as alice in her folder, and returns its output. Any failing command fails the test.
    #[track_caller]
    fn sh(&self, line: &str) -> String {
        self.cluster.sh(ALICE, &format!("set -e; cd p; {line}"))
    }

    /// Returns the shell line that submits a sealed job.
    fn sbatch_line(&self, options: &str, script: &str) -> String {
        format!("sbatch --parsable --workspace=sync --container-image={} {options} --wrap '{script}'", self.image)
    }

    /// Submits a sealed job, and returns its id.
    #[track_caller]
    fn submit(&self, options: &str, script: &str) -> u32 {
        self.sh(&self.sbatch_line(options, script)).trim().parse().unwrap()
    }

    /// Tries a submission that must be refused, and returns the message.
    #[track_caller]
    fn refusal(&self, options: &str) -> String {
        self.sh(&format!("! {} 2>&1", self.sbatch_line(options, "true")))
    }

    /// Waits until a file contains `text`. Its path is relative to alice's folder.
    fn wait_for_text(&self, file: &str, text: &str) {
        let path = format!("p/{file}");
        self.cluster
            .wait(&format!("{path} contains {text:?}"), || self.cluster.read(&path).contains(text).then_some(()));
    }

    /// Lets a job continue that is blocked in [`WAIT`].
    fn unblock(&self, job: u32) {
        self.sh(&format!("srun -Q --overlap --jobid {job} sh -c ': > /tmp/go'"));
    }
}

/// A shell line that prints `waits`, and blocks until [`Project::unblock`] is called.
const WAIT: &str = "echo waits; until [ -e /tmp/go ]; do sleep 0.1; done";

#[test]
fn results_come_home_and_overwrite_nothing_that_was_changed_there() {
    let project = Project::new("");

    // Most files are named after who changes them while the job runs: the job, its user (`me`), or both. The job
    // deletes `gone`, and also `kept`, which the user changes.
    project.sh("mkdir .git d; echo results > .gitignore; for f in .env .git/a results both job me gone kept d/a; do echo old > $f; done");
    let script = format!(
        "find . -type f | sort | xargs; {WAIT}; for f in both job results d/new; do echo job > $f; done; rm gone kept; \
         mkdir .git; echo job > .git/a; ln -s /etc link; ln -s d/new near; exit 3"
    );
    let job = project.submit("-o ../out", &script);
    project.wait_for_text("../out", "waits");
    project.sh("for f in both me kept; do echo mine > $f; done");
    project.unblock(job);
    assert_eq!(project.cluster.wait_over(job), "FAILED");

    // The user's changes stay, and the job's version of `both` is put beside it. No file is deleted.
    let files = project.sh("grep -R --exclude-dir=.gpun-kept . . | sort | xargs; find . ! -user 61001");
    let expected = "./.env:old ./.git/a:old ./.gitignore:results ./both.job-1:job ./both:mine ./d/a:old ./d/new:job ./gone:old \
                 ./job:job ./kept:mine ./me:mine ./near:job ./results:job\n";
    assert_eq!(files, expected);

    // The job has not seen `.env`, `.git` or ignored files. Its output says what was not delivered as it was, and where
    // the overwritten files are kept.
    let out = project.cluster.read("out");
    assert!(out.starts_with("./.gitignore ./both ./d/a ./gone ./job ./kept ./me\nwaits\n"), "{out}");
    let notices =
        ["both.job-1", "\"link\" was left out", "\".git/a\" (4 bytes) did not come home", "nothing is deleted here"];
    assert!(notices.iter().all(|words| out.contains(words)), "{out}");
    let backup = out.split_once("are kept for 14 days in ").expect(&out).1.lines().next().unwrap();
    assert_eq!(project.sh(&format!("cat {backup}/job {backup}/results")), "old\nold\n");

    // `pull --all` fetches the rest and applies the deletions, except of the file that the user has changed.
    let pulled = project.sh("gpun workspace pull --all 1");
    assert!(pulled.contains("1 file (4 bytes) came home") && pulled.contains("\"kept\" was kept"), "{pulled}");
    assert_eq!(project.sh("test ! -e gone; cat .git/a job-1.git/a kept"), "old\njob\nmine\n");
    project.cluster.wait_clean();
}

#[test]
fn a_job_finds_what_those_before_it_have_brought() {
    let project = Project::new("[[partition]]\nname = \"labs\"\nworkspace = \"sync\"\n");
    let first = project.submit("-H -a 1-2", "echo $SLURM_ARRAY_TASK_ID > same");
    // The second job is sealed by its partition's default.
    let line = format!("sbatch --parsable --container-image={} -d afterok:{first}", project.image);
    let second = project.sh(&format!("{line} --wrap 'cat same* | sort > sum; ls /opt >> sum'")).trim().parse().unwrap();
    project.sh(&format!("scontrol release {first}"));
    assert_eq!(project.cluster.wait_over(second), "COMPLETED");
    assert_eq!(project.sh("cat sum"), "1\n2\ngpunion\n");
}

#[test]
fn what_is_over_a_limit_is_refused_or_waits_for_a_pull() {
    let project = Project::new("[depot]\nworkspace_gib = 0.001\nresults_gib = 0.001\nuser_gib = 0.02\n");

    // A workspace that is too large is refused, and so are options that sealed jobs do not support.
    project.sh("head -c 2M /dev/zero > large; echo small > small");
    assert!(
        project.refusal("").contains("large") && project.refusal("").contains(".gpunignore"),
        "{}",
        project.refusal("")
    );
    assert_eq!(
        project.sh("printf 'large\\r\\n' > .gpunignore; gpun workspace show | tail -n 1"),
        "13 bytes in 2 files\n"
    );
    assert!(
        project.refusal("-N2").contains("one node")
            && project.refusal("--container-mounts=/etc:/x").contains("can only use files in")
    );

    // A result above `results_gib` waits for its user to pull it, and so does a job that depends on it.
    let job = project.submit("", "head -c 2000000 /dev/urandom > result");
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    let next = project.cluster.sbatch(ALICE, &["-d", &format!("afterok:{job}"), "--wrap", "test -s p/result"]);
    let why = project.sh(&format!("test ! -e result; gpun why {job}"));
    assert!(project.sh(&format!("gpun why {next}")).contains("some of its files have not come home"));
    assert!(why.contains("gpun workspace pull") && project.cluster.state(next) == "PENDING", "{why}");
    assert!(project.cluster.run(User::Guest(61002), "gpun", &["workspace", "pull", &job.to_string()]).code != 0);
    project.sh(&format!("gpun workspace pull {job}"));
    assert_eq!(project.cluster.wait_over(next), "COMPLETED");

    // A result above the user's quota stays on the node, while the small files arrive.
    project.sh("rm result");
    let job = project.submit("-o out", "head -c 30000000 /dev/urandom > result; echo 1 > metrics");
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    let why = project.sh(&format!("test -s metrics; gpun why {job}; grep -q still out"));
    assert!(why.contains("user_gib") && why.contains("\"result\" (28.6 MiB) is still on n"), "{why}");
    assert!(project.sh("gpun workspace list").contains("1 file, 28.6 MiB"));
    let pulled = project.sh(&format!("! gpun workspace pull --all {job} 2>&1"));
    assert!(pulled.contains("larger than your quota") && !pulled.contains("to send the job's files"), "{pulled}");

    // The large result arrives once an operator has raised the quota.
    let toml = project.cluster.dir().join("gpunion.toml");
    let raised = fs::read_to_string(&toml).unwrap().replace("results_gib = 0.001\nuser_gib = 0.02", "user_gib = 1");
    fs::write(toml, raised).unwrap();
    project.cluster.kill("ctl.pid");
    project.cluster.start();
    project.wait_for_text("out", "all of its files have now come home");
    assert_eq!(project.sh("wc -c < result"), "30000000\n");
}

#[test]
fn a_folder_that_cannot_be_written_at_home_is_named_and_holds_up_no_other_file() {
    let project = Project::new("[depot]\ndeliver_within_s = 8\n");
    project.sh("mkdir closed; echo old > other");
    let script = format!("{WAIT}; echo x > /tmp/x; echo x > /var/tmp/x && echo new | tee closed/a closed/b > other");
    let job = project.submit("-o out", &script);
    project.wait_for_text("out", "waits");

    project.sh("chmod 555 closed");
    project.unblock(job);
    project.wait_for_text("out", "not all of its results came home");
    let out = project.sh("cat other out");
    for words in ["new\n", "\"closed/a\" cannot be changed here", "nor \"closed/b\"", "are kept for 14 days"] {
        assert!(out.contains(words), "{out}");
    }

    project.sh(&format!("chmod 755 closed; gpun workspace pull {job}; test -s closed/b"));
}

#[test]
fn a_chain_continues_from_what_git_ignores_and_tasks_append_to_one_file() {
    let project = Project::new("");
    project.sh("echo checkpoints/ > .gitignore; echo task > rows.csv");
    let train = "mkdir -p checkpoints; echo epoch >> checkpoints/last";
    let first = project.submit("-a 1-2%1", train);
    let last = project.submit(&format!("-d afterok:{first}"), train);
    let tasks = project.submit("-a 1-3", "echo $SLURM_ARRAY_TASK_ID >> rows.csv");
    assert_eq!(project.cluster.wait_over(last), "COMPLETED");
    project.cluster.wait_clean();
    assert_eq!(project.sh("cat checkpoints/last; sort rows.csv"), "epoch\nepoch\nepoch\n1\n2\n3\ntask\n");
    assert!(project.sh(&format!("gpun workspace pull {tasks}_2")).contains(": the results in "));
}

#[test]
fn a_second_job_continues_from_the_ignored_results_of_the_first() {
    let project = Project::new("[depot]\nworkspace_gib = 0.001\n");
    project.sh("printf 'results/\\nlogs/\\nold/\\n*.cfg\\n' > .gitignore; echo 3 > epochs.cfg; mkdir logs; echo 1 > logs/a.log");
    project.sh("git init -q; git add -f epochs.cfg");
    // The weights alone are over the limit of a workspace.
    let train = "mkdir -p results; touch results/last; from=$(wc -l < results/last); echo from $from; \
                 seq $((from + 1)) $(cat epochs.cfg) >> results/last; head -c 2000000 /dev/zero > results/weights";
    let run = |options: &str| {
        let job = project.sh(&format!("{} 2> ../said", project.sbatch_line(options, train)));
        assert_eq!(project.cluster.wait_over(job.trim().parse().unwrap()), "COMPLETED");
        project.cluster.read("said")
    };
    assert_eq!(run(""), "");

    project.sh("echo 4 > epochs.cfg; mkdir old; echo 1 > old/best.pt");
    let said = run("");
    assert_eq!(project.sh("head -qn 1 slurm-1.out slurm-2.out; xargs < results/last"), "from 0\nfrom 3\n1 2 3 4\n");
    assert!(said.contains("add the line `!old/` to .gpunignore") && !said.contains("logs"), "{said}");

    let shown = project.sh("gpun workspace show 2>&1");
    for words in ["results/ (what earlier jobs have returned", "epochs.cfg (what git tracks)", "not sent: logs/"] {
        assert!(shown.contains(words), "{shown}");
    }
    let said = run("--data=results:scratch");
    assert!(said.contains("what the job writes to results is dropped"), "{said}");
}

#[test]
fn folders_keep_their_times_in_both_directions() {
    let project = Project::new("");
    project.sh("mkdir new old ../set ../set/d; touch new/f old/f; touch -d @2000 new ../set/d; touch -d @1000 old");
    let script = "stat -c %Y new old ../set/d; echo changed > old/f; mkdir made; touch made/f; touch -d @3000 made";
    let job = project.submit("-o out --data=../set", script);
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("cat out; stat -c %Y new old made"), "2000\n1000\n2000\n2000\n1000\n3000\n");
}

#[test]
fn a_job_frees_its_cpus_at_its_end_and_its_results_outlast_the_depots_disk() {
    let project = Project::new("");
    let cluster = &project.cluster;
    project.sh("echo data > raw");
    let job = project.submit("-w n2 -o out", &format!("{WAIT}; mkdir done; mv raw done/; echo over"));
    project.wait_for_text("out", "waits");

    // A file in the place of the depot's folder makes it refuse everything.
    let depot = cluster.dir().join("depot");
    cluster.kill("ctl.pid");
    fs::remove_dir_all(&depot).unwrap();
    fs::write(&depot, "").unwrap();
    cluster.start();
    cluster.wait("a step unblocks the job", || {
        let args = ["-Q", "--overlap", "--jobid", &job.to_string(), "sh", "-c", ": > /tmp/go"];
        (cluster.run(ALICE, "srun", &args).code == 0 || cluster.state(job) == "COMPLETING").then_some(())
    });
    cluster.wait("the job's CPUs are free", || (project.sh("sinfo -h -n n2 -o %C") == "0/4/0/4\n").then_some(()));
    assert_eq!(cluster.state(job), "COMPLETING");

    // The depot works again but is empty, and the node delivers the results.
    fs::remove_file(&depot).unwrap();
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("test ! -e raw; cat done/raw; head -n 2 out"), "data\nwaits\nover\n");
    cluster.wait("the node's outbox is empty", || {
        fs::read_dir(cluster.dir().join("nodes/n2/outbox")).ok()?.next().is_none().then_some(())
    });
}

#[test]
fn a_power_cut_costs_neither_the_checkpoints_files_nor_those_on_the_machine() {
    let project = Project::new("");
    let cluster = &project.cluster;

    // The job writes `early` before its checkpoint and `late` after it. It is held, so that it does not run again.
    let job = project.submit("-w n2 -o out", &format!("echo 1 > early; {WAIT}; echo 2 > late; echo later; sleep 1000"));
    project.wait_for_text("out", "waits");
    project.sh(&format!("gpun checkpoint --wait {job}; scontrol hold {job}"));
    project.unblock(job);
    project.wait_for_text("out", "later");

    // The checkpoint's file is delivered when the job is cancelled. The later one can be pulled.
    cluster.power_off();
    cluster.start();
    cluster.wait_state(job, "PENDING");
    project.sh(&format!("scancel {job}"));
    assert_eq!(cluster.wait_over(job), "CANCELLED");
    assert_eq!(project.sh("test ! -e late; cat early"), "1\n");
    assert!(cluster.read("p/out").contains("\"late\" (2 bytes) did not come home"), "{}", cluster.read("p/out"));
    assert_eq!(project.sh(&format!("gpun workspace pull --all {job} > /dev/null; cat job-1.attempt-1/late")), "2\n");
}

#[test]
fn a_requeued_job_runs_the_corrected_code_on_its_own_files() {
    let project = Project::new("");
    project.sh(&format!("echo 'echo 1 > state; {WAIT}' > code"));
    let job = project.submit("-o out", "sh code");
    project.wait_for_text("out", "waits");
    project.sh(&format!("echo 'echo 2 >> state' > code; scontrol requeue {job}"));
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("cat state code"), "1\n2\necho 2 >> state\n");
    assert!(project.sh("cat out").ends_with("got the changes made here to \"code\"\n"), "{}", project.sh("cat out"));
}

/// Returns a shell line that fills a file in the job's `/tmp` with new random bytes, which a checkpoint must include.
fn rewrite_state_line(job: u32, bytes: u32) -> String {
    format!("srun -Q --overlap --jobid {job} sh -c 'head -c {bytes} /dev/urandom > /tmp/state'")
}

#[test]
fn checkpoints_leave_room_for_results() {
    let project = Project::new("[depot]\nuser_gib = 0.02\n");
    let job = project.submit("-o out", &format!("{WAIT}; head -c 12000000 /dev/urandom > result"));
    project.wait_for_text("out", "waits");

    // Of three checkpoints, the depot keeps two.
    for _ in 0..3 {
        project.sh(&format!("{}; gpun checkpoint --wait {job}", rewrite_state_line(job, 4_000_000)));
    }
    let count_checkpoints = format!("ls {}/depot/users/*/jobs/*/vault/lists | wc -l", project.cluster.dir().display());
    project
        .cluster
        .wait("two checkpoints remain", || (project.cluster.sh(User::Root, &count_checkpoints) == "2\n").then_some(()));

    // A checkpoint that would take the room for the results is refused.
    let refused = project.sh(&format!("{}; ! gpun checkpoint --wait {job} 2>&1", rewrite_state_line(job, 16_000_000)));
    assert!(refused.contains("is not reserved for results"), "{refused}");
    project.unblock(job);
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("wc -c < result"), "12000000\n");
}

/// Kills the cluster's processes whose command line contains `role`, and returns their number.
fn kill_all(cluster: &Cluster, role: &str) -> usize {
    let mut killed = 0;
    for pid in processes(&[role, &cluster.dir().to_string_lossy()]) {
        if kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok() {
            killed += 1;
        }
    }
    killed
}

#[test]
fn nothing_is_lost_or_repeated_whoever_is_killed() {
    let project = Project::new("");
    let cluster = &project.cluster;
    let count = COUNT.replace("-e stop", "-e /tmp/go");
    let job = project.submit("-w n2 -o out", &format!("echo early > early; {count}; seq 300 | xargs touch"));

    // Each process that carries the output is killed in turn while the job counts.
    for victim in ["porter", "courier", "ctl.pid", "run/gpund-n1.pid", "run/gpund-n2.pid"] {
        cluster.wait_more_lines("p/out", 5);
        if victim.ends_with(".pid") {
            cluster.kill(victim);
            cluster.start();
        } else {
            assert!(kill_all(cluster, victim) > 0, "no {victim} was running");
        }
    }
    cluster.wait_more_lines("p/out", 5);
    assert_eq!(project.sh(&format!("gpun workspace pull {job} > /dev/null; cat early")), "early\n");

    // The sync agent, which writes the results at home, and the controller are killed in the middle of the delivery.
    project.unblock(job);
    cluster.wait("the first result has arrived", || cluster.read_if("p/1"));
    kill_all(cluster, "porter");
    cluster.kill("ctl.pid");
    cluster.start();
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("p/out"));
    assert_eq!(project.sh("ls -A | wc -l"), "302\n");
    cluster.wait_clean();
}
