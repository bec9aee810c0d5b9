//! Tests launches and replies that exceed the largest message, and a node that cannot start its jobs.

use std::{fs, time::Instant};

use gpun_core::{
    JobId,
    bounds::{ENVIRONMENT_MAX, SCRIPT_MAX},
    command::JobRef,
};
use gpun_e2e::{Cluster, User, rounds};
use gpun_proto::{CONTROLLER_SOCKET, MESSAGE_MAX_BYTES, encode, pb, quick::BlockingClient};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
const TOML: &str = "[cluster]\nname = \"wire\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const CONTROLLER_PID_FILE: &str = "ctl.pid";
const NODE_PID_FILE: &str = "run/gpund-n1.pid";

/// How much memory each daemon may allocate beyond what it has when idle. The launches of 1,000 tasks have 6,000 MiB.
const HEADROOM_MIB: u64 = 512;

/// Starts a cluster with one node, which has 100 MiB for each CPU.
fn start_one_node(cpus: usize) -> Cluster {
    Cluster::up(&["--nodes", "1", "--cpus", &cpus.to_string(), "--mem", &(100 * cpus).to_string()], TOML)
}

/// Returns a size from a daemon's `/proc/PID/status`, in MiB.
fn status_mib(cluster: &Cluster, pid_file: &str, key: &str) -> u64 {
    let kib = cluster.sh(User::Root, &format!("awk '/^{key}:/ {{ print $2 }}' /proc/{}/status", cluster.pid(pid_file)));
    kib.trim().parse::<u64>().unwrap() >> 10
}

/// Submits an array with the largest script and environment. Each task appends a line to the file `started`, with its
/// number, the length of its last variable and the size of its script. Then it sleeps until it is cancelled.
fn submit_largest_array(cluster: &Cluster, tasks: usize) {
    const VARIABLE_BYTES: usize = 64 << 10;
    let mut script =
        b"#!/bin/sh\necho $SLURM_ARRAY_TASK_ID ${#V31} $(stat -c %s $0) >>started\nexec env -i sleep infinity\n"
            .to_vec();
    script.resize(SCRIPT_MAX, b'#');
    fs::write(cluster.work().join("job.sh"), script).unwrap();
    let mut variables = String::new();
    for number in 0..ENVIRONMENT_MAX / VARIABLE_BYTES {
        // The 36 bytes leave room for the names, and for the variables that the shell and sbatch add.
        variables += &format!("export V{number}={}\n", "x".repeat(VARIABLE_BYTES - 36));
    }
    fs::write(cluster.work().join("variables"), variables).unwrap();
    // Linux limits a program's environment to a quarter of its stack limit.
    cluster.sh(ALICE, &format!("ulimit -s 16384; . ./variables; sbatch --mem=100 -o /dev/null -a 1-{tasks} job.sh"));
}

/// Returns one line for each task that has started.
fn started_tasks(cluster: &Cluster) -> Vec<String> {
    cluster.read_if("started").unwrap_or_default().lines().map(str::to_owned).collect()
}

fn assert_each_task_starts_once(cluster: &Cluster, tasks: usize) {
    // Each task gets its own deadline, because all of them together may take longer than one.
    for count in 1..=tasks {
        cluster.wait("the next task starts", || (started_tasks(cluster).len() >= count).then_some(()));
    }
    let mut lines = started_tasks(cluster);
    let mut expected: Vec<String> = (1..=tasks).map(|task| format!("{task} 65500 {SCRIPT_MAX}")).collect();
    lines.sort();
    expected.sort();
    assert_eq!(lines, expected);
    assert_eq!(cluster.sh(ALICE, "scontrol show job | grep -o 'Restarts=[0-9]*' | sort -u"), "Restarts=0\n");
    assert_eq!(cluster.sh(ALICE, "sinfo -hR"), "");
}

fn cancel_all(cluster: &Cluster) {
    cluster.sh(User::Root, "scancel -p debug");
    cluster.wait_clean();
}

#[test]
fn soak_only_the_largest_array_starts_under_a_memory_cap_beside_another_users_job() {
    let tasks = rounds(12, 1000);
    let cluster = start_one_node(tasks + 1);
    for pid_file in [CONTROLLER_PID_FILE, NODE_PID_FILE] {
        let cap = (status_mib(&cluster, pid_file, "VmData") + HEADROOM_MIB) << 20;
        cluster.sh(User::Root, &format!("prlimit --pid {} --data={cap}", cluster.pid(pid_file)));
    }

    let begun = Instant::now();
    submit_largest_array(&cluster, tasks);
    cluster.wait("the first task starts", || cluster.read_if("started"));
    let bobs_job = cluster.sbatch(BOB, &["--mem=100", "-o", "beside", "--wrap", "wc -l <started"]);
    assert_eq!(cluster.wait_over(bobs_job), "COMPLETED", "{}", cluster.logs());
    assert_each_task_starts_once(&cluster, tasks);

    println!("soak: seconds to start {tasks} of the largest tasks = {}", begun.elapsed().as_secs());
    println!("soak: tasks that started before the other user's job = {}", cluster.read("beside").trim());
    cancel_all(&cluster);
    println!("soak: the controller's peak memory in MiB = {}", status_mib(&cluster, CONTROLLER_PID_FILE, "VmHWM"));
    println!("soak: the node's peak memory in MiB = {}", status_mib(&cluster, NODE_PID_FILE, "VmHWM"));
}

#[test]
fn launches_that_wait_survive_a_restart_of_the_controller() {
    let cluster = start_one_node(8);
    submit_largest_array(&cluster, 8);
    cluster.wait("the first task starts", || cluster.read_if("started"));
    cluster.kill(CONTROLLER_PID_FILE);
    cluster.start();
    assert_each_task_starts_once(&cluster, 8);
    cancel_all(&cluster);
}

#[test]
fn a_node_that_cannot_start_jobs_is_drained_with_the_reason() {
    let cluster = start_one_node(2);
    // Files take the place of the folders that the job's first three attempts need.
    cluster.sh(User::Root, "cd $GPUN_DIR/nodes/n1 && touch jobs/1.{1,2,3}");
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "true"]);
    cluster.wait("the node is drained", || (cluster.sh(BOB, "sinfo -ho %T") == "drained\n").then_some(()));
    let reason = cluster.sh(BOB, "sinfo -hR -o %E");
    assert!(reason.starts_with("cannot start jobs: the job's folder on node n1 cannot be created"), "{reason}");

    cluster.sh(User::Root, &format!("scontrol update nodename=n1 state=resume && scontrol release {job}"));
    assert_eq!(cluster.wait_over(job), "COMPLETED");
}

#[test]
fn a_reply_above_the_message_limit_arrives() {
    const TASKS: usize = 300;
    let cluster = start_one_node(1);

    // A constraint of about 60 kB makes the answer for each task large.
    let features: Vec<String> = (0..60).map(|number| format!("f{number:01000}")).collect();
    cluster.sh(User::Root, &format!("scontrol update nodename=n1 availablefeatures={}", features.join(",")));
    let constraint = features.join("&");
    let array = cluster.sbatch(ALICE, &["-H", "-a", &format!("1-{TASKS}"), "-C", &constraint, "--wrap", "true"]);
    // Each task gets a different comment, so that it has its own record and its own answer.
    cluster.sh(ALICE, &format!("seq {TASKS} | xargs -I@ scontrol update job={array}_@ comment=@"));

    let socket = cluster.dir().join(CONTROLLER_SOCKET);
    let mut client = BlockingClient::connect(&socket).unwrap();
    let why = pb::WhyRequest { job: encode(&JobRef { job: JobId(array), tasks: None, component: None }) };
    let answers = client.why(&why).unwrap().answers;
    assert_eq!(answers.len(), TASKS);
    assert!(answers.concat().len() > MESSAGE_MAX_BYTES);
}
