//! Launches and replies that exceed the largest message, and a node that cannot start its jobs.

use std::{fs, time::Instant};

use gpun_core::{
    JobId,
    bounds::{ENVIRONMENT_MAX, SCRIPT_MAX},
    command::JobRef,
};
use gpun_e2e::{Cluster, User, assert_safe_eq, rounds};
use gpun_proto::{CONTROLLER_SOCKET, MESSAGE_MAX_BYTES, client::connect_local, encode, pb, quick::BlockingClient};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
const TOML: &str = "[cluster]\nname = \"wire\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const CONTROLLER: &str = "ctl.pid";
const NODE: &str = "run/gpund-n1.pid";

/// How much memory each daemon may allocate beyond what it has when idle. The launches of 1,000 tasks have 6,000 MiB.
const HEADROOM_MIB: u64 = 512;

fn one_node(cpus: usize) -> Cluster {
    Cluster::up(&["--nodes", "1", "--cpus", &cpus.to_string(), "--mem", &(100 * cpus).to_string()], TOML)
}

fn status_mib(cluster: &Cluster, daemon: &str, key: &str) -> u64 {
    let kib = cluster.sh(User::Root, &format!("awk '/^{key}:/ {{ print $2 }}' /proc/{}/status", cluster.pid(daemon)));
    kib.trim().parse::<u64>().unwrap() >> 10
}

/// Submits an array with the largest script and environment. Each task adds its number to the file `started`, and stays.
fn submit_largest_array(cluster: &Cluster, tasks: usize) {
    const VARIABLE_BYTES: usize = 64 << 10;
    let mut script =
        b"#!/bin/sh\necho $SLURM_ARRAY_TASK_ID ${#V31} $(stat -c %s $0) >>started\nexec env -i sleep infinity\n"
            .to_vec();
    script.resize(SCRIPT_MAX, b'#');
    fs::write(cluster.work().join("job.sh"), script).unwrap();
    let mut variables = String::new();
    for number in 0..ENVIRONMENT_MAX / VARIABLE_BYTES {
        // The rest is for the names, and for the variables of the shell and of sbatch.
        variables += &format!("export V{number}={}\n", "x".repeat(VARIABLE_BYTES - 36));
    }
    fs::write(cluster.work().join("variables"), variables).unwrap();
    // Linux limits a program's environment to a quarter of its stack limit.
    cluster.sh(ALICE, &format!("ulimit -s 16384; . ./variables; sbatch --mem=100 -o /dev/null -a 1-{tasks} job.sh"));
}

fn started(cluster: &Cluster) -> Vec<String> {
    cluster.read_if("started").unwrap_or_default().lines().map(str::to_owned).collect()
}

fn assert_each_task_starts_once(cluster: &Cluster, tasks: usize) {
    for count in 1..=tasks {
        cluster.wait("the next task starts", || (started(cluster).len() >= count).then_some(()));
    }
    let mut lines = started(cluster);
    let mut expected: Vec<String> = (1..=tasks).map(|task| format!("{task} 65500 {SCRIPT_MAX}")).collect();
    lines.sort();
    expected.sort();
    assert_safe_eq!(lines, expected);
    assert_eq!(cluster.sh(ALICE, "scontrol show job | grep -o 'Restarts=[0-9]*' | sort -u"), "Restarts=0\n");
    assert_eq!(cluster.sh(ALICE, "sinfo -hR"), "");
}

fn cancel_all(cluster: &Cluster) {
    cluster.sh(User::Root, "scancel -p debug");
    cluster.wait_clean();
}

#[test]
fn soak_the_largest_array_starts_under_a_memory_cap_beside_another_users_job() {
    let tasks = rounds(12, 1000);
    let cluster = one_node(tasks + 1);
    for daemon in [CONTROLLER, NODE] {
        let cap = (status_mib(&cluster, daemon, "VmData") + HEADROOM_MIB) << 20;
        cluster.sh(User::Root, &format!("prlimit --pid {} --data={cap}", cluster.pid(daemon)));
    }
    let begun = Instant::now();
    submit_largest_array(&cluster, tasks);
    cluster.wait("the first task starts", || cluster.read_if("started"));
    let beside = cluster.sbatch(BOB, &["--mem=100", "-o", "beside", "--wrap", "wc -l <started"]);
    assert_eq!(cluster.wait_over(beside), "COMPLETED", "{}", cluster.logs());
    assert_each_task_starts_once(&cluster, tasks);
    println!("soak: seconds to start {tasks} of the largest tasks = {}", begun.elapsed().as_secs());
    println!("soak: tasks that started before the other user's job = {}", cluster.read("beside").trim());
    cancel_all(&cluster);
    println!("soak: the controller's peak memory in MiB = {}", status_mib(&cluster, CONTROLLER, "VmHWM"));
    println!("soak: the node's peak memory in MiB = {}", status_mib(&cluster, NODE, "VmHWM"));
}

#[test]
fn launches_that_wait_survive_a_restart_of_the_controller() {
    let cluster = one_node(8);
    submit_largest_array(&cluster, 8);
    cluster.wait("the first task starts", || cluster.read_if("started"));
    cluster.kill(CONTROLLER);
    cluster.start();
    assert_each_task_starts_once(&cluster, 8);
    cancel_all(&cluster);
}

#[test]
fn a_node_that_cannot_start_jobs_is_drained_with_the_reason() {
    let cluster = one_node(2);
    cluster.sh(User::Root, "cd $GPUN_DIR/nodes/n1 && touch jobs/1.{1,2,3}");
    let job = cluster.sbatch(ALICE, &["-o", "/dev/null", "--wrap", "true"]);
    cluster.wait("the node is drained", || (cluster.sh(BOB, "sinfo -ho %T") == "drained\n").then_some(()));
    let reason = cluster.sh(BOB, "sinfo -hR -o %E");
    assert!(reason.starts_with("cannot start jobs: the job's folder on node n1 can't be made"), "{reason}");
    cluster.sh(User::Root, &format!("scontrol update nodename=n1 state=resume && scontrol release {job}"));
    assert_eq!(cluster.wait_over(job), "COMPLETED");
}

#[test]
fn a_reply_above_the_message_limit_arrives_and_the_former_calls_still_answer() {
    const TASKS: usize = 300;
    let cluster = one_node(1);
    let features: Vec<String> = (0..60).map(|number| format!("f{number:01000}")).collect();
    cluster.sh(User::Root, &format!("scontrol update nodename=n1 availablefeatures={}", features.join(",")));
    let constraint = features.join("&");
    let array = cluster.sbatch(ALICE, &["-H", "-a", &format!("1-{TASKS}"), "-C", &constraint, "--wrap", "true"]);
    // A task that differs from the others has a record, and so an answer, of its own.
    cluster.sh(ALICE, &format!("seq {TASKS} | xargs -I@ scontrol update job={array}_@ comment=@"));
    let socket = cluster.dir().join(CONTROLLER_SOCKET);
    let mut quick = BlockingClient::connect(&socket).unwrap();
    let why = pb::WhyRequest { job: encode(&JobRef { job: JobId(array), tasks: None, component: None }) };
    let answers = quick.why(&why).unwrap().answers;
    assert_eq!(answers.len(), TASKS);
    assert!(answers.concat().len() > MESSAGE_MAX_BYTES);

    let partitions = quick.list_partitions(&pb::ListPartitionsRequest::default()).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut former = connect_local(&socket).await.unwrap();
        let reply = former.list_partitions(pb::ListPartitionsRequest::default()).await.unwrap();
        assert_eq!(reply.into_inner(), partitions);
        let refusal = former.why(why).await.unwrap_err();
        assert!(refusal.message().contains("upgrade it, or name one task"), "{refusal}");
    });
}
