//! Tests that a move leaves servers, their clients and workflow tools no worse off than a requeue would.

use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::PermissionsExt,
        net::{UnixDatagram, UnixListener, UnixStream},
    },
};

use gpun_e2e::{Cluster, User};

const ALICE: User = User::Guest(61001);

fn start_cluster() -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "4", "--mem", "4000"], "[cluster]\nkill_wait_s = 600\n")
}

/// Drains a node and lends it again, and checks that `jobs` jobs continue on the other one.
fn move_jobs(cluster: &Cluster, from: &str, jobs: usize) {
    let said = cluster.sh(User::Root, &format!("gpun drain --now --node {from} && gpun resume --node {from}"));
    assert_eq!(said.matches(" continues on ").count(), jobs, "{said}{}", cluster.logs());
}

fn wait_for_file(cluster: &Cluster, name: &str) {
    cluster.wait(&format!("{name} exists"), || cluster.read_if(name));
}

#[test]
fn a_job_that_a_move_breaks_starts_again_or_names_the_move() {
    let cluster = start_cluster();
    let script =
        "[ -e moved ] && exec echo whole; touch $SLURM_JOB_ID.ready; until [ -e moved ]; do sleep 0.1; done; exit 3";
    cluster.sh(User::Root, "scontrol update nodename=n2 weight=10");
    let [requeued, failed] = ["--requeue", "--no-requeue"].map(|option| {
        let job = cluster.sbatch(ALICE, &[option, "--mem=100", "-o", "%j.out", "--wrap", script]);
        wait_for_file(&cluster, &format!("{job}.ready"));
        job
    });
    move_jobs(&cluster, "n1", 2);
    cluster.touch("moved");

    assert_eq!([requeued, failed].map(|job| cluster.wait_over(job)), ["COMPLETED", "FAILED"]);
    assert!(cluster.read(&format!("{requeued}.out")).ends_with(" ***\nwhole\n"));
    assert_eq!(cluster.shown(failed, "ExitCode"), "3:0");
    for job in [requeued, failed] {
        for text in [cluster.read(&format!("{job}.out")), cluster.sh(ALICE, &format!("gpun why {job}"))] {
            assert!(text.contains("the move is the likely cause") && text.contains("--checkpoint=none"), "{text}");
        }
    }
}

#[test]
fn a_workflows_job_stays_active_while_it_waits_and_keeps_its_nodes_name() {
    let cluster = start_cluster();
    let script = "touch ready; until [ -e go ]; do sleep 0.1; done; hostname > hosts; \
                  srun -N1 -n1 -w $(hostname) echo named && SLURM_HOSTFILE=hosts srun -n1 -m arbitrary echo placed";
    let job = cluster.sbatch(ALICE, &["--no-requeue", "--mem=100", "-o", "out", "--wrap", script]);
    wait_for_file(&cluster, "ready");
    assert_eq!(cluster.shown(job, "BatchHost"), "n1");
    cluster.sh(User::Root, "gpun drain --now --node n2 && gpun drain --now --node n1");
    cluster.wait_state(job, "SUSPENDED");
    // Nextflow asks with `-t all`.
    for states in ["all", "S", "PD"] {
        assert_eq!(cluster.sh(ALICE, &format!("squeue --noheader -o '%i %t' -t {states}")), format!("{job} S\n"));
    }

    cluster.sh(User::Root, "gpun resume --node n2");
    cluster.wait_state(job, "RUNNING");
    assert_eq!(cluster.sh(ALICE, &format!("srun --jobid={job} --overlap -w n1 echo outside")), "outside\n");
    cluster.touch("go");
    assert_eq!((cluster.wait_over(job).as_str(), cluster.read("out").as_str()), ("COMPLETED", "named\nplaced\n"));
}

/// A program that is a client of two Unix sockets and serves on a third. After `go`, it prints what its connections
/// give, and serves one more client.
const UNIX_PEER: &str = r"#!/usr/bin/python3
import errno, os, socket, time
client = socket.socket(socket.AF_UNIX)
client.connect('outside')
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
log.connect('log')
here, there = socket.socketpair()
here.send(b'inside')
server = socket.create_server('served', family=socket.AF_UNIX)
open('listens', 'w').close()
accepted, _ = server.accept()
open('ready', 'w').close()
while not os.path.exists('go'):
    time.sleep(0.05)
for use in [lambda: client.recv(9), lambda: accepted.recv(9), lambda: log.send(b'line'), lambda: there.recv(9)]:
    try:
        print(use())
    except OSError as error:
        print(errno.errorcode[error.errno])
server.accept()
";

#[test]
fn connections_to_unix_sockets_outside_the_job_are_reset() {
    let cluster = start_cluster();
    let work = cluster.work();
    let outside = UnixListener::bind(work.join("outside")).unwrap();
    let _log = UnixDatagram::bind(work.join("log")).unwrap();
    for name in ["outside", "log"] {
        fs::set_permissions(work.join(name), Permissions::from_mode(0o777)).unwrap();
    }
    let job = cluster.sbatch_script(ALICE, &["--mem=100", "-o", "out"], UNIX_PEER.as_bytes());
    wait_for_file(&cluster, "listens");
    let (mut accepted, _) = outside.accept().unwrap();
    std::io::Write::write_all(&mut accepted, b"unread").unwrap();
    let _client = UnixStream::connect(work.join("served")).unwrap();
    wait_for_file(&cluster, "ready");

    // The job has not noticed the first reset when it moves again.
    move_jobs(&cluster, "n1", 1);
    move_jobs(&cluster, "n2", 1);
    let _next_client = UnixStream::connect(work.join("served")).unwrap();
    cluster.touch("go");
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.read("out"));
    assert_eq!(cluster.read("out"), "ECONNRESET\nECONNRESET\nENOTCONN\nb'inside'\n");
}
