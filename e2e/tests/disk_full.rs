//! A full disk refuses writes with a clear error, loses nothing, and service returns when there is room.

use std::{fs, path::Path, process::Command};

use gpun_core::{
    JobId, Outcome, RequestId,
    command::{Act, JobRef},
    job::JobState,
    spec::JobSpec,
};
use gpun_e2e::{Cluster, Controller, User, assert_safe, assert_safe_eq, submit, wait_until};
use gpun_proto::{decode, encode, pb, quick::CallError};

/// A small file system of its own, for one test.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn new(size_mib: u32) -> Self {
        let dir = tempfile::Builder::new().prefix("gpf").tempdir_in("/var/tmp").unwrap();
        let size = format!("size={size_mib}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(dir.path()).status();
        assert!(mounted.unwrap().success());
        Self(dir)
    }

    /// Leaves so much free, in MiB.
    fn fill_to(&self, free_mib: u64) {
        // An earlier one is emptied by this.
        let file = fs::File::create(self.0.path().join("ballast")).unwrap();
        let stat = nix::sys::statvfs::statvfs(self.0.path()).unwrap();
        let free = stat.blocks_available() * stat.fragment_size() / (1 << 20);
        nix::fcntl::posix_fallocate(&file, 0, ((free - free_mib) << 20) as i64).unwrap();
    }

    fn free(&self) {
        fs::remove_file(self.0.path().join("ballast")).unwrap();
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

fn spec() -> JobSpec {
    JobSpec { name: "disk".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() }
}

fn cancel(controller: &Controller, job: u32) -> Outcome {
    let act = Act::Cancel(JobRef { job: JobId(job), tasks: None, component: None });
    let reply = controller.connect().unwrap().act(&pb::ActRequest { act: encode(&act) });
    decode(&reply.unwrap().outcome).unwrap()
}

#[test]
fn a_full_disk_refuses_and_loses_nothing_and_heals() {
    let disk = SmallDisk::new(512);
    let toml = "[cluster]\nname = \"full\"\n[controller]\nmin_free_disk_mib = 64\n";
    let mut controller = Controller::start(disk.path(), toml);
    let before = submit(&mut controller.connect().unwrap(), RequestId([1; 16]), &spec()).unwrap().unwrap();
    disk.fill_to(16);
    let refused = wait_until("a submission is refused", || {
        let mut quick = controller.connect().unwrap();
        let id: [u8; 16] = rand::random();
        submit(&mut quick, RequestId(id), &spec()).err()
    });
    let CallError::Status { message, .. } = &refused else { panic!("{refused:?}") };
    assert!(message.contains("disk") && message.contains("full"), "{message}");
    // Questions are still answered.
    assert!(controller.jobs().iter().any(|view| view.job.id.0 == before));
    // What frees resources is still taken, also when others have filled the disk to the last byte.
    disk.fill_to(0);
    assert_eq!(cancel(&controller, before), Outcome::Done { count: 1 });
    let state = |id| controller.jobs().iter().find(|view| view.job.id.0 == id).map(|view| view.job.state);
    assert_eq!(state(before), Some(JobState::Cancelled));
    assert!(submit(&mut controller.connect().unwrap(), RequestId([3; 16]), &spec()).is_err());
    disk.free();
    let after = wait_until("service returns without a restart", || {
        submit(&mut controller.connect().unwrap(), RequestId([2; 16]), &spec()).ok()
    });
    let acknowledged: Vec<u32> = controller.jobs().iter().map(|view| view.job.id.0).collect();
    assert_safe!(acknowledged.contains(&before) && acknowledged.contains(&after.unwrap()));
    controller.kill();
    controller.restart();
    assert_safe_eq!(controller.jobs().iter().map(|view| view.job.id.0).collect::<Vec<_>>(), acknowledged);
}

#[test]
fn a_job_that_fills_its_tmp_is_ended_and_others_go_on() {
    let disk = SmallDisk::new(1536);
    let cluster = Cluster::up_in(disk.path(), &["--cpus", "4"], "[controller]\nmin_free_disk_mib = 64\n");
    // Within its share, and beyond it with what it asked for.
    let writes =
        |mib: u32| format!("dd if=/dev/zero of=/tmp/x bs=1M count={mib} status=none && touch done-{mib} && sleep 1000");
    let (a_little, asked) = (writes(50), writes(420));
    let other = cluster.sbatch(User::Guest(61301), &["-c", "1", "--mem=2000", "-o", "other", "--wrap", &a_little]);
    let large =
        cluster.sbatch(User::Guest(61301), &["-c", "1", "--mem=2000", "--tmp=450", "-o", "large", "--wrap", &asked]);
    for name in ["done-50", "done-420"] {
        cluster.wait(name, || cluster.read_if(name));
    }
    let free = || nix::sys::statvfs::statvfs(disk.path()).unwrap().blocks_available() >> 8;
    let before = free();
    let filler = "i=0; while :; do dd if=/dev/zero of=/tmp/$i bs=1M count=10 status=none; i=$((i+1)); done";
    let job = cluster.sbatch(User::Guest(61302), &["-c", "1", "--mem=2000", "-o", "out", "--wrap", filler]);
    assert_eq!(cluster.wait_over(job), "FAILED");
    let reason = cluster.shown(job, "Reason");
    assert!(reason.contains("private_folders") && reason.contains("--tmp"), "{reason}");
    let why = cluster.run(User::Guest(61302), "gpun", &["why", &job.to_string()]).out;
    assert!(why.contains("to its private folders"), "{why}");
    cluster.wait("its output says why", || cluster.read("out").contains("private folders").then_some(()));
    cluster.wait("the disk is free again", || (free() + 20 >= before).then_some(()));
    assert_eq!((cluster.state(other), cluster.state(large)), ("RUNNING".into(), "RUNNING".into()));
    let ran = cluster.run(User::Guest(61301), "scancel", &[&other.to_string(), &large.to_string()]);
    assert_eq!(ran.code, 0, "{ran:?}");
    cluster.wait_clean();
}

#[test]
fn a_dump_is_not_the_jobs_own_writing_and_is_skipped_without_room() {
    let user = User::Guest(61301);
    let disk = SmallDisk::new(1536);
    let cluster = Cluster::up_in(disk.path(), &["--cpus", "4"], "[controller]\nmin_free_disk_mib = 16\n");
    // More memory than the quarter of the disk that a job may write.
    let holds = "python3 -c \"import time; held = b'x' * (420 << 20); open('ready', 'w'); time.sleep(1000)\"";
    let job = cluster.sbatch(user, &["--mem=1000", "-o", "out", "--wrap", holds]);
    cluster.wait("the job has its memory", || cluster.read_if("ready"));
    let save = ["checkpoint", "--wait", &job.to_string()];
    let saved = cluster.run(user, "gpun", &save);
    assert_eq!(saved.code, 0, "{saved:?}\n{}", cluster.logs());
    disk.fill_to(470);
    let skipped = cluster.run(user, "gpun", &save);
    assert!(skipped.code == 1 && skipped.err.contains("the node's disk has room for"), "{skipped:?}");
    assert_safe_eq!(cluster.state(job), "RUNNING");
}
