//! Tests that only new bytes travel between a node and the depot. The depot's metrics count them.

use std::{fs, net::TcpListener};

use gpun_e2e::{Cluster, User, http, small_image};

const ALICE: User = User::Guest(61001);

const MB: u64 = 1_000_000;

/// The most bytes that lists and requests take, for one job or for eight.
const OVERHEAD: u64 = MB / 4;

/// The most bytes that a checkpoint of a small shell takes besides its files.
const PROCESSES: u64 = 3 * MB;

/// The bytes that have travelled between the depot and nodes.
#[derive(Debug, Clone, Copy)]
struct Traffic {
    to_nodes: u64,
    from_nodes: u64,
}

impl Traffic {
    /// Checks that the nodes have fetched and sent these new bytes, and at most `slack` more in each direction.
    #[track_caller]
    fn assert_only(self, to_nodes: u64, from_nodes: u64, slack: u64) {
        assert!((to_nodes..to_nodes + slack).contains(&self.to_nodes), "{self:?}");
        assert!((from_nodes..from_nodes + slack).contains(&self.from_nodes), "{self:?}");
    }
}

/// A cluster of one node, with alice's workspace `p` and her folder `data`.
struct Project {
    cluster: Cluster,
    image: String,
    metrics_port: u16,
}

impl Project {
    fn new(more_toml: &str) -> Self {
        let metrics_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let metrics = format!("[controller]\nmetrics_address = \"127.0.0.1:{metrics_port}\"\n");
        let toml = format!("[cluster]\ndef_mem_per_cpu = 100\n{metrics}{more_toml}");
        let cluster = Cluster::up(&["--nodes", "1", "--cpus", "8", "--mem", "1000"], &toml);
        cluster.sh(ALICE, "mkdir p data");
        let image = small_image(&cluster);
        // A file that has just changed is listed without a stamp, so the image would have another name the next time.
        let written = fs::metadata(&image).unwrap().modified().unwrap();
        cluster.wait("the image is no longer new", || written.elapsed().ok().filter(|age| age.as_secs() >= 3));
        Self { cluster, image, metrics_port }
    }

    /// Runs a shell line as alice in her workspace, and returns its output.
    #[track_caller]
    fn sh(&self, line: &str) -> String {
        self.cluster.sh(ALICE, &format!("set -e; cd p; {line}"))
    }

    /// Fills a file of the workspace, and one of the data folder, each with `bytes` new random bytes.
    fn write_inputs(&self, name: &str, bytes: u64) {
        self.sh(&format!("{}; {}", random_file(name, bytes), random_file(&format!("../data/{name}"), bytes)));
    }

    /// Submits a sealed job with the data folder, and returns its id.
    #[track_caller]
    fn submit(&self, options: &str, script: &str) -> u32 {
        let data = self.cluster.work().join("data");
        let sealed = format!("--workspace=sync --container-image={} --data={}", self.image, data.display());
        self.sh(&format!("sbatch --parsable {sealed} {options} --wrap '{script}'")).trim().parse().unwrap()
    }

    /// Runs a job to its end, and checks that each of its `tasks` has seen the inputs as they are at home.
    #[track_caller]
    fn run_tasks(&self, tasks: usize) {
        self.submit(&format!("--wait --array=1-{tasks} -o ../sum.%a"), SUM_OF_INPUTS);
        let expected = self.sh(SUM_OF_INPUTS);
        for task in 1..=tasks {
            assert_eq!(self.cluster.read(&format!("sum.{task}")), expected);
        }
    }

    /// Waits until a job runs, and returns the output of a shell line in it.
    fn in_job(&self, job: u32, script: &str) -> String {
        let line = format!("cd p; srun -Q --overlap --jobid {job} sh -c '{script}'");
        self.cluster.wait("a step runs in the job", || {
            let ran = self.cluster.shell(ALICE, &line).output().unwrap();
            ran.status.success().then(|| String::from_utf8_lossy(&ran.stdout).into_owned())
        })
    }

    fn drain(&self, job: u32) {
        let printed = self.cluster.sh(User::Root, "gpun drain --now --node n1");
        assert!(!printed.contains("starts again"), "{printed}");
        self.cluster.wait_state(job, "PENDING");
    }

    /// Lends the node again, and returns the sum of all files that the restored job has.
    fn restore(&self, job: u32) -> String {
        self.cluster.sh(User::Root, "gpun resume --node n1");
        self.in_job(job, SUM_OF_ALL)
    }

    fn total_traffic(&self) -> Traffic {
        let page = http::request(&format!("GET http://127.0.0.1:{}/metrics/depot", self.metrics_port), &[], None).text;
        let [to_nodes, from_nodes] = ["to", "from"].map(|direction| {
            let name = format!("gpunion_depot_{direction}_nodes_bytes_total ");
            page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok()).expect(&page)
        });
        Traffic { to_nodes, from_nodes }
    }

    fn traffic_of(&self, act: impl FnOnce()) -> Traffic {
        let before = self.total_traffic();
        act();
        let after = self.total_traffic();
        Traffic { to_nodes: after.to_nodes - before.to_nodes, from_nodes: after.from_nodes - before.from_nodes }
    }
}

const SUM_OF_INPUTS: &str = "cat large small ../data/large ../data/small | md5sum";
const SUM_OF_ALL: &str = "cat large small ../data/large ../data/small state | md5sum";

/// Returns a shell line that fills a file with random bytes, which no compression shortens.
fn random_file(path: &str, bytes: u64) -> String {
    format!("head -c {bytes} /dev/urandom > {path}")
}

#[test]
fn only_new_bytes_travel_between_a_node_and_the_depot() {
    let project = Project::new("");
    project.write_inputs("large", 6 * MB);
    project.write_inputs("small", MB);
    project.run_tasks(1);
    assert!(project.total_traffic().to_nodes > 14 * MB, "{:?}", project.total_traffic());

    // A second job fetches nothing, and then only the changed files, also if eight tasks start at once.
    project.traffic_of(|| project.run_tasks(1)).assert_only(0, 0, OVERHEAD);
    for tasks in [1, 8] {
        project.write_inputs("small", MB);
        project.traffic_of(|| project.run_tasks(tasks)).assert_only(2 * MB, 0, OVERHEAD);
    }

    let job = project.submit("-o ../out", "exec 3< ../data/large; echo start; while sleep 1; do :; done");
    check_checkpoints(&project, job);
    check_lost_content(&project, job);
    assert_eq!(project.cluster.read("out").lines().filter(|line| *line == "start").count(), 1);
    project.sh(&format!("scancel {job}"));
}

/// Checks that a checkpoint sends each new byte once, and that a restore fetches only what the node lacks.
fn check_checkpoints(project: &Project, job: u32) {
    project.in_job(job, &random_file("state", 4 * MB));
    let checkpoint = project.traffic_of(|| drop(project.sh(&format!("gpun checkpoint --wait {job}"))));
    checkpoint.assert_only(0, 4 * MB, PROCESSES);

    // The second move finds the job's own file both in the depot and in the cache.
    let sum = project.in_job(job, &format!("{}; {SUM_OF_ALL}", random_file("state", 4 * MB)));
    for new_bytes in [4 * MB, 0] {
        project.traffic_of(|| project.drain(job)).assert_only(0, new_bytes, PROCESSES);
        project.traffic_of(|| assert_eq!(project.restore(job), sum)).assert_only(new_bytes, 0, PROCESSES);
    }
}

/// Checks that a job goes back to its previous checkpoint if the depot has lost a file that the last one names. The
/// previous one names a version that no snapshot has any more.
fn check_lost_content(project: &Project, job: u32) {
    let earlier_sum = project.in_job(job, SUM_OF_ALL);
    project.in_job(job, &random_file("state", 777_777));
    project.drain(job);
    let depot = project.cluster.dir().join("depot");
    let remove = format!("find {}/users/*/jobs/*/files -size 777777c -print -delete", depot.display());
    assert_eq!(project.cluster.sh(User::Root, &remove).lines().count(), 1);
    assert_eq!(project.restore(job), earlier_sum);
}

#[test]
fn a_drain_gives_up_the_older_checkpoint_if_the_quota_is_full() {
    let project = Project::new("[depot]\nuser_gib = 0.024\n");
    project.write_inputs("large", 2);
    project.write_inputs("small", 1);
    let job = project.submit("-o ../out", "while sleep 1; do :; done");
    for _ in 0..2 {
        project.in_job(job, &random_file("state", 5 * MB));
        project.sh(&format!("gpun checkpoint --wait {job}"));
    }

    // The new version fits beside one of the two that the checkpoints name, but not beside both.
    let sum = project.in_job(job, &format!("{}; {SUM_OF_ALL}", random_file("state", 12 * MB)));
    project.drain(job);
    assert_eq!(project.restore(job), sum);
    project.sh(&format!("scancel {job}"));
}
