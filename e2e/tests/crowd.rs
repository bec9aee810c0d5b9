//! One user opens more connections than the daemons may have files, or asks for more listings than they have threads: the
//! others notice nothing.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Stdio},
    time::Instant,
};

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"crowd\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const MALLORY: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// Connections of Mallory's, held until this is dropped.
struct Crowd(Child);

impl Crowd {
    fn gather(cluster: &Cluster, kind: &str, socket: &str, count: u32) -> Self {
        let program = cluster.work().join("gpun-crowd");
        if !program.exists() {
            std::fs::copy(env!("CARGO_BIN_EXE_gpun-crowd"), &program).expect("the work folder takes a file");
        }
        let mut command = cluster.command_of(MALLORY, &program);
        command.arg(kind).arg(socket).arg(count.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("the crowd starts");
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

/// Bob's `squeue` answers, and his job runs a step and ends.
fn bob_notices_nothing(cluster: &Cluster) {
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
    let sockets = ["ctl.sock", "run/step-n1.sock"].map(|name| cluster.dir().join(name).to_string_lossy().into_owned());
    let link = std::fs::read_to_string(cluster.dir().join("link.addr")).unwrap().trim().to_owned();
    let crowds = [(&sockets[0], 1100), (&sockets[1], 1100), (&link, 300)]
        .map(|(socket, count)| Crowd::gather(&cluster, "idle", socket, count));
    bob_notices_nothing(&cluster);
    // A node that has to dial again gets through.
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    bob_notices_nothing(&cluster);
    drop(crowds);
    // Mallory gets in again once the connections are closed.
    let ran = cluster.run(MALLORY, "squeue", &["--me", "-h"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, ""), "{ran:?}");
    cluster.wait_clean();
}

#[test]
fn soak_unread_listings_of_one_user_stop_nothing() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    // An answer that is larger than all buffers on its way: only then does the controller notice that nobody reads it.
    let path = format!("/{}", "x".repeat(4000));
    for _ in 0..200 {
        cluster.sbatch(MALLORY, &["--hold", "-i", &path, "-o", &path, "-e", &path, "--wrap", "true"]);
    }
    let crowd = Crowd::gather(&cluster, "unread", &cluster.dir().join("ctl.sock").to_string_lossy(), 600);
    bob_notices_nothing(&cluster);
    drop(crowd);
    assert_eq!(cluster.run(MALLORY, "scancel", &["--me"]).code, 0);
    cluster.wait_clean();
}
