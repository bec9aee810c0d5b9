//! Tests that other users are not affected when one user opens more connections than the daemons may have open files,
//! or asks for more listings than they have threads.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    time::Instant,
};

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"crowd\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const MALLORY: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// A `gpun-crowd` process, which holds many connections as Mallory until this value is dropped.
struct Crowd(Child);

impl Crowd {
    /// Opens `count` connections to `socket`, and waits until that is done. `kind` is `idle` or `unread`.
    fn connect(cluster: &Cluster, kind: &str, socket: &str, count: u32) -> Self {
        let program = cluster.work().join("gpun-crowd");
        if !program.exists() {
            std::fs::copy(env!("CARGO_BIN_EXE_gpun-crowd"), &program).expect("the work folder is writable");
        }
        let mut command = cluster.command_of(MALLORY, &program);
        command.arg(kind).arg(socket).arg(count.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("gpun-crowd starts");
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        Self(child)
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

/// Checks that Bob's `squeue` is answered, and that a job of his runs a step and completes.
fn assert_bob_is_served(cluster: &Cluster) {
    let begun = Instant::now();
    let ran = cluster.run(BOB, "squeue", &["--me", "-h"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    println!("soak: squeue beside another user's connections = {} ms", begun.elapsed().as_millis());
    let job = cluster.sbatch(BOB, &["-o", "bob-%j.out", "--wrap", "srun -n1 echo stepped"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_eq!(cluster.read(&format!("bob-{job}.out")), "stepped\n");
}

#[test]
fn soak_idle_connections_of_one_user_keep_nobody_out() {
    let args = ["--nodes", "1", "--cpus", "4", "--mem", "4000"];
    let cluster = Cluster::up_with_files(&args, TOML, 1024);
    let controller_socket = cluster.dir().join("ctl.sock");
    let step_socket = cluster.dir().join("run/step-n1.sock");
    let link_address = std::fs::read_to_string(cluster.dir().join("link.addr")).unwrap();
    let crowds = [
        Crowd::connect(&cluster, "idle", &controller_socket.to_string_lossy(), 1100),
        Crowd::connect(&cluster, "idle", &step_socket.to_string_lossy(), 1100),
        Crowd::connect(&cluster, "idle", link_address.trim(), 300),
    ];
    assert_bob_is_served(&cluster);

    // A restarted node can still connect to the controller.
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    assert_bob_is_served(&cluster);

    // Mallory is served again once the connections are closed.
    drop(crowds);
    let ran = cluster.run(MALLORY, "squeue", &["--me", "-h"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, ""), "{ran:?}");
    cluster.wait_clean();
}

#[test]
fn soak_only_unread_listings_of_one_user_stop_nothing() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    // The controller notices that nobody reads a listing only if it is larger than all the buffers on its way.
    let path = format!("/{}", "x".repeat(4000));
    for _ in 0..200 {
        cluster.sbatch(MALLORY, &["--hold", "-i", &path, "-o", &path, "-e", &path, "--wrap", "true"]);
    }

    let crowd = Crowd::connect(&cluster, "unread", &cluster.dir().join("ctl.sock").to_string_lossy(), 600);
    assert_bob_is_served(&cluster);

    drop(crowd);
    assert_eq!(cluster.run(MALLORY, "scancel", &["--me"]).code, 0);
    cluster.wait_clean();
}
