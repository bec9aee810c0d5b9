//! A sealed job's folder goes out, and its output and results come home.

use std::fs;

use gpun_e2e::{COUNT, Cluster, User, assert_counted, processes, small_image};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const ALICE: User = User::Guest(61001);

/// A cluster, and alice's folder `p`.
struct Project {
    cluster: Cluster,
    image: String,
}

impl Project {
    fn new(more: &str) -> Self {
        let toml = format!("[cluster]\ndef_mem_per_cpu = 100\n{more}");
        let cluster = Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "1000"], &toml);
        cluster.sh(ALICE, "mkdir p");
        Self { image: small_image(&cluster), cluster }
    }

    #[track_caller]
    fn sh(&self, line: &str) -> String {
        self.cluster.sh(ALICE, &format!("set -e; cd p; {line}"))
    }

    fn sbatch(&self, options: &str, script: &str) -> String {
        format!("sbatch --parsable --workspace=sync --container-image={} {options} --wrap '{script}'", self.image)
    }

    #[track_caller]
    fn submit(&self, options: &str, script: &str) -> u32 {
        self.sh(&self.sbatch(options, script)).trim().parse().unwrap()
    }

    fn wait_for(&self, file: &str, text: &str) {
        self.cluster.wait(text, || self.cluster.read(&format!("p/{file}")).contains(text).then_some(()));
    }

    /// Lets a job go on that runs [`WAIT`].
    fn go_on(&self, job: u32) {
        self.sh(&format!("srun -Q --overlap --jobid {job} sh -c ': > /tmp/go'"));
    }
}

const WAIT: &str = "echo waits; until [ -e /tmp/go ]; do sleep 0.05; done";

#[test]
fn results_come_home_and_overwrite_nothing_that_was_changed_there() {
    let project = Project::new("");
    project.sh("mkdir .git d; echo results > .gitignore; for f in .env .git/a results both job me gone kept d/a; do echo old > $f; done");
    let script = format!(
        "find . -type f | sort | xargs; {WAIT}; for f in both job results d/new; do echo job > $f; done; rm gone kept; \
         mkdir .git; echo job > .git/a; ln -s /etc link; ln -s d/new near; exit 3"
    );
    let job = project.submit("-o ../out", &script);
    project.wait_for("../out", "waits");
    project.sh("for f in both me kept; do echo mine > $f; done");
    project.go_on(job);
    assert_eq!(project.cluster.wait_over(job), "FAILED");
    let files = project.sh("grep -R --exclude-dir=.gpun-kept . . | sort | xargs; find . ! -user 61001");
    let right = "./.env:old ./.git/a:old ./.gitignore:results ./both.job-1:job ./both:mine ./d/a:old ./d/new:job ./gone:old \
                 ./job:job ./kept:mine ./me:mine ./near:job ./results:job\n";
    assert_eq!(files, right);
    let out = project.cluster.read("out");
    assert!(out.starts_with("./.gitignore ./both ./d/a ./gone ./job ./kept ./me\nwaits\n"), "{out}");
    let told =
        ["both.job-1", "\"link\" was left out", "\".git/a\" (4 bytes) did not come home", "nothing is deleted here"];
    assert!(told.iter().all(|words| out.contains(words)), "{out}");
    let kept = out.split_once("is kept for 14 days in ").expect(&out).1.lines().next().unwrap();
    assert_eq!(project.sh(&format!("cat {kept}/job {kept}/results")), "old\nold\n");

    let pulled = project.sh("gpun workspace pull --all 1");
    assert!(pulled.contains("1 file (4 bytes) came home") && pulled.contains("\"kept\" stays"), "{pulled}");
    assert_eq!(project.sh("test ! -e gone; cat .git/a job-1.git/a kept"), "old\njob\nmine\n");
    project.cluster.wait_clean();
}

#[test]
fn a_job_finds_what_those_before_it_have_brought() {
    let project = Project::new("[[partition]]\nname = \"labs\"\nworkspace = \"sync\"\n");
    let first = project.submit("-H -a 1-2", "echo $SLURM_ARRAY_TASK_ID > same");
    // Sealed by its partition's default.
    let line = format!("sbatch --parsable --container-image={} -d afterok:{first}", project.image);
    let second = project.sh(&format!("{line} --wrap 'cat same* | sort > sum; ls /opt >> sum'")).trim().parse().unwrap();
    project.sh(&format!("scontrol release {first}"));
    assert_eq!(project.cluster.wait_over(second), "COMPLETED");
    assert_eq!(project.sh("cat sum"), "1\n2\ngpunion\n");
}

#[test]
fn what_is_over_a_limit_is_refused_or_waits_for_a_pull() {
    let project = Project::new("[depot]\nworkspace_gib = 0.001\nresults_gib = 0.001\nuser_gib = 0.02\n");
    let refused = |options: &str| project.sh(&format!("! {} 2>&1", project.sbatch(options, "true")));
    project.sh("head -c 2M /dev/zero > large; echo small > small");
    assert!(refused("").contains("large") && refused("").contains(".gpunignore"), "{}", refused(""));
    assert_eq!(
        project.sh("printf 'large\\r\\n' > .gpunignore; gpun workspace show | tail -n 1"),
        "13 bytes in 2 files\n"
    );
    assert!(refused("-N2").contains("one node") && refused("--container-mounts=/etc:/x").contains("only what is in"));

    let job = project.submit("", "head -c 2000000 /dev/urandom > result");
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    let next = project.cluster.sbatch(ALICE, &["-d", &format!("afterok:{job}"), "--wrap", "test -s p/result"]);
    let why = project.sh(&format!("test ! -e result; gpun why {job}"));
    assert!(project.sh(&format!("gpun why {next}")).contains("not all of its files are at home"));
    assert!(why.contains("gpun workspace pull") && project.cluster.state(next) == "PENDING", "{why}");
    assert!(project.cluster.run(User::Guest(61002), "gpun", &["workspace", "pull", &job.to_string()]).code != 0);
    project.sh(&format!("gpun workspace pull {job}"));
    assert_eq!(project.cluster.wait_over(next), "COMPLETED");

    project.sh("rm result");
    let job = project.submit("-o out", "head -c 30000000 /dev/urandom > result; echo 1 > metrics");
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    let why = project.sh(&format!("test -s metrics; gpun why {job}; grep -q still out"));
    assert!(why.contains("user_gib") && why.contains("\"result\" (28.6 MiB) is still on n"), "{why}");
    assert!(project.sh("gpun workspace list").contains("1 file, 28.6 MiB"));
    let pulled = project.sh(&format!("! gpun workspace pull --all {job} 2>&1"));
    assert!(pulled.contains("larger than your quota") && !pulled.contains("to send the job's files"), "{pulled}");

    // The result has waited on the node, and comes once the operators have made room.
    let toml = project.cluster.dir().join("gpunion.toml");
    let raised = fs::read_to_string(&toml).unwrap().replace("results_gib = 0.001\nuser_gib = 0.02", "user_gib = 1");
    fs::write(toml, raised).unwrap();
    project.cluster.kill("ctl.pid");
    project.cluster.start();
    project.wait_for("out", "all of its files are at home now");
    assert_eq!(project.sh("wc -c < result"), "30000000\n");
}

#[test]
fn a_folder_that_cannot_be_written_at_home_is_named_and_holds_up_no_other_file() {
    let project = Project::new("[depot]\ndeliver_within_s = 8\n");
    project.sh("mkdir closed; echo old > other");
    let script = format!("{WAIT}; echo x > /tmp/x; echo x > /var/tmp/x && echo new | tee closed/a closed/b > other");
    let job = project.submit("-o out", &script);
    project.wait_for("out", "waits");
    project.sh("chmod 555 closed");
    project.go_on(job);
    project.wait_for("out", "not all of its results came home");
    let out = project.sh("cat other out");
    for words in ["new\n", "\"closed/a\" cannot be changed here", "nor \"closed/b\"", "is kept for 14 days"] {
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
    assert!(project.sh(&format!("gpun workspace pull {tasks}_2")).contains("no new files came"));
}

#[test]
fn a_job_frees_its_cpus_at_its_end_and_its_results_outlast_the_depots_disk() {
    let project = Project::new("");
    let cluster = &project.cluster;
    project.sh("echo data > raw");
    let job = project.submit("-w n2 -o out", &format!("{WAIT}; mkdir done; mv raw done/; echo over"));
    project.wait_for("out", "waits");
    // A file in the place of the depot's folder makes it refuse everything.
    let depot = cluster.dir().join("depot");
    cluster.kill("ctl.pid");
    fs::remove_dir_all(&depot).and_then(|()| fs::write(&depot, "")).unwrap();
    cluster.start();
    cluster.wait("the step starts", || {
        let go = ["-Q", "--overlap", "--jobid", &job.to_string(), "sh", "-c", ": > /tmp/go"];
        (cluster.run(ALICE, "srun", &go).code == 0 || cluster.state(job) == "COMPLETING").then_some(())
    });
    cluster.wait("its CPUs are free", || (project.sh("sinfo -h -n n2 -o %C") == "0/4/0/4\n").then_some(()));
    assert_eq!(cluster.state(job), "COMPLETING");

    fs::remove_file(&depot).unwrap();
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("test ! -e raw; cat done/raw; head -n 2 out"), "data\nwaits\nover\n");
    cluster.wait("the node keeps nothing", || {
        fs::read_dir(cluster.dir().join("nodes/n2/outbox")).ok()?.next().is_none().then_some(())
    });
}

#[test]
fn a_power_cut_costs_neither_the_checkpoints_files_nor_those_on_the_machine() {
    let project = Project::new("");
    let cluster = &project.cluster;
    let job = project.submit("-w n2 -o out", &format!("echo 1 > early; {WAIT}; echo 2 > late; echo later; sleep 1000"));
    project.wait_for("out", "waits");
    project.sh(&format!("gpun checkpoint --wait {job}; scontrol hold {job}"));
    project.go_on(job);
    project.wait_for("out", "later");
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
    project.wait_for("out", "waits");
    project.sh(&format!("echo 'echo 2 >> state' > code; scontrol requeue {job}"));
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("cat state code"), "1\n2\necho 2 >> state\n");
    assert!(project.sh("cat out").ends_with("got the changes made here to \"code\"\n"), "{}", project.sh("cat out"));
}

#[test]
fn checkpoints_leave_room_for_results() {
    let project = Project::new("[depot]\nuser_gib = 0.02\n");
    let job = project.submit("-o out", &format!("{WAIT}; head -c 12000000 /dev/urandom > result"));
    project.wait_for("out", "waits");
    let change =
        |bytes: u32| format!("srun -Q --overlap --jobid {job} sh -c 'head -c {bytes} /dev/urandom > /tmp/state'");
    for _ in 0..3 {
        project.sh(&format!("{}; gpun checkpoint --wait {job}", change(4_000_000)));
    }
    let lists = format!("ls {}/depot/users/*/jobs/*/vault/lists | wc -l", project.cluster.dir().display());
    project.cluster.wait("two stay", || (project.cluster.sh(User::Root, &lists) == "2\n").then_some(()));
    let refused = project.sh(&format!("{}; ! gpun checkpoint --wait {job} 2>&1", change(16_000_000)));
    assert!(refused.contains("is not kept for results"), "{refused}");
    project.go_on(job);
    assert_eq!(project.cluster.wait_over(job), "COMPLETED");
    assert_eq!(project.sh("wc -c < result"), "12000000\n");
}

#[test]
fn nothing_is_lost_or_repeated_whoever_is_killed() {
    let project = Project::new("");
    let cluster = &project.cluster;
    let count = COUNT.replace("-e stop", "-e /tmp/go");
    let job = project.submit("-w n2 -o out", &format!("echo early > early; {count}; seq 300 | xargs touch"));
    let kill_all = |words: &[&str]| {
        processes(words).into_iter().filter(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok()).count()
    };
    for victim in ["porter", "courier", "ctl.pid", "run/gpund-n1.pid", "run/gpund-n2.pid"] {
        cluster.wait_more_lines("p/out", 5);
        if victim.ends_with(".pid") {
            cluster.kill(victim);
            cluster.start();
        } else {
            assert!(kill_all(&[victim, &cluster.dir().to_string_lossy()]) > 0, "{victim}");
        }
    }
    cluster.wait_more_lines("p/out", 5);
    assert_eq!(project.sh(&format!("gpun workspace pull {job} > /dev/null; cat early")), "early\n");
    project.go_on(job);
    cluster.wait("its files begin to come", || cluster.read_if("p/1"));
    kill_all(&["porter", &cluster.dir().to_string_lossy()]);
    cluster.kill("ctl.pid");
    cluster.start();
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_counted(&cluster.read("p/out"));
    assert_eq!(project.sh("ls -A | wc -l"), "302\n");
    cluster.wait_clean();
}
