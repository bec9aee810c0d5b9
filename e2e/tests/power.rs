//! Power cuts of the only machine, at random moments, on a disk that then has what was synced and little more.

use std::{
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use gpun_e2e::{Cluster, Disk, User, assert_safe, rounds};

const ALICE: User = User::Guest(61101);

#[test]
fn soak_power_cuts_lose_no_job_and_leave_none_stuck() {
    let temp = tempfile::Builder::new().prefix("gpp").tempdir_in("/var/tmp").unwrap();
    let disk = Disk::mount(&temp.path().join("disk"), 4096);
    let toml = "[cluster]\nname = \"power\"\nkill_wait_s = 2\n";
    let cluster = Cluster::up_in(disk.path(), &["--nodes", "2", "--cpus", "4", "--mem", "4000"], toml);
    let nodes = || cluster.run(ALICE, "sinfo", &["-hN", "-o", "%N %c %m %P"]).out;
    let shape = nodes();
    let accepted = Mutex::new(BTreeSet::new());
    for round in 0..rounds(3, 20) {
        let off = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !off.load(Ordering::Relaxed) {
                    let length = ["0", "0.3", "2"][rand::random_range(0..3)];
                    let line = format!("sbatch --parsable --mem=100 -o /dev/null --wrap 'sleep {length}'");
                    // Without power nothing starts any more.
                    let Ok(ran) = cluster.shell(ALICE, &line).output() else { return };
                    if let Ok(job) = String::from_utf8_lossy(&ran.stdout).trim().parse::<u32>() {
                        accepted.lock().unwrap().insert(job);
                    }
                    std::thread::sleep(Duration::from_millis(50));
                }
            });
            std::thread::sleep(Duration::from_millis(rand::random_range(100..3000)));
            disk.cut();
            off.store(true, Ordering::Relaxed);
            cluster.power_off();
        });
        disk.mend();
        cluster.start();
        assert_eq!(nodes(), shape, "round {round}");
    }
    let accepted = accepted.into_inner().unwrap();
    assert!(!accepted.is_empty());
    let listed = |args: &[&str]| -> BTreeSet<u32> {
        let ran = cluster.run(User::Root, args[0], &args[1..]);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.out.lines().filter_map(|line| line.trim().parse().ok()).collect()
    };
    cluster.wait("no job is stuck", || {
        // A job that was running at three of the cuts is held, as it might be their cause.
        for job in listed(&["squeue", "-h", "-t", "PD", "-o", "%A"]) {
            if cluster.sh(ALICE, &format!("gpun why {job}")).contains("held after 3 node failures") {
                cluster.sh(ALICE, &format!("scontrol release {job}"));
            }
        }
        listed(&["squeue", "-h", "-o", "%A"]).is_empty().then_some(())
    });
    let known = listed(&["sacct", "-anX", "-S", "now-1hour", "-o", "JobID%20"]);
    let lost: Vec<_> = accepted.difference(&known).collect();
    assert_safe!(lost.is_empty(), "{lost:?} of {} jobs are lost", accepted.len());
    cluster.wait_clean();
}
