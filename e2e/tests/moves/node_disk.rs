//! Tests nodes with small disks: the owner's reserve holds, and no job loses work while something could give way.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use gpun_e2e::{Cluster, Disk, User, small_image};

const ALICE: User = User::Guest(61311);
const BOB: User = User::Guest(61312);
const MIB: u64 = 1 << 20;

/// A cluster of one node, whose vault is a small ext4 file system. The fields are dropped in this order.
struct SmallVault {
    cluster: Cluster,
    disk: Disk,
    _parent: tempfile::TempDir,
}

impl SmallVault {
    fn up(mib: u64) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let disk = Disk::mount(&parent.path().join("vault"), mib);
        let toml = "[cluster]\nkill_wait_s = 2\n[[node]]\nname = \"n1\"\ncpus = 2\nmem = 2000\n";
        let cluster = Cluster::up_on(toml, &format!("vault = {:?}\n", disk.path()));
        Self { cluster, disk, _parent: parent }
    }

    /// Returns the size of all chunks.
    fn stored_bytes(&self) -> u64 {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        let files = entries(&self.disk.path().join("chunks")).flat_map(|folder| entries(&folder.path()));
        files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
    }

    fn wait_until_empty(&self) {
        self.cluster.wait("the vault has no chunks", || (self.stored_bytes() == 0).then_some(()));
    }
}

/// Runs `work`, and returns the greatest value that `measure` has had meanwhile.
fn peak_during(measure: impl Fn() -> u64 + Sync, work: impl FnOnce()) -> u64 {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak = 0;
            while !is_done.load(Ordering::Relaxed) {
                peak = peak.max(measure());
                std::thread::sleep(Duration::from_millis(20));
            }
            peak
        });
        let worked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        worked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        sampler.join().unwrap()
    })
}

fn size_and_free(path: &Path) -> (u64, u64) {
    let disk = nix::sys::statvfs::statvfs(path).unwrap();
    (disk.blocks() * disk.fragment_size(), disk.blocks_available() * disk.fragment_size())
}

/// Starts a job that fills `mib` of its memory with new random bytes whenever the file `NAME.ready` is missing.
fn start_rewriting(cluster: &Cluster, user: User, name: &str, mib: u32) -> u32 {
    let script = format!(
        "#!/usr/bin/python3\nimport os, time\nopen('{name}.starts', 'a').write('x')\nheld = bytearray({mib} << 20)\n\
         while not os.path.exists('stop'):\n  if not os.path.exists('{name}.ready'):\n    \
         open('/dev/urandom', 'rb').readinto(held); open('{name}.ready', 'w').close()\n  time.sleep(0.02)\n"
    );
    let job = cluster.sbatch_script(user, &["--mem=300", "-o", "/dev/null"], script.as_bytes());
    cluster.wait("the job has its memory", || cluster.read_if(&format!("{name}.ready")));
    job
}

fn rewrite_and_save(cluster: &Cluster, job: u32, name: &str) {
    let ready = format!("{name}.ready");
    fs::remove_file(cluster.work().join(&ready)).unwrap();
    cluster.wait("the memory is rewritten", || cluster.read_if(&ready));
    cluster.sh(User::Root, &format!("gpun checkpoint --wait {job}"));
}

#[test]
fn soak_only_fifty_checkpoints_take_at_most_three_times_the_job_and_go_with_it() {
    let vault = SmallVault::up(128);
    let cluster = &vault.cluster;
    let job = start_rewriting(cluster, ALICE, "a", 6);
    rewrite_and_save(cluster, job, "a");
    let job_bytes = vault.stored_bytes();
    let peak = peak_during(|| vault.stored_bytes(), || (1..50).for_each(|_| rewrite_and_save(cluster, job, "a")));
    assert!(job_bytes > 6 * MIB && peak <= 3 * job_bytes, "the job has {job_bytes} bytes, and the vault held {peak}");

    // No attempt is left to release the checkpoints of a job that is cancelled while it waits.
    cluster.sh(User::Root, "gpun drain --now");
    cluster.wait_state(job, "PENDING");
    assert!(vault.stored_bytes() > 6 * MIB);
    cluster.sh(ALICE, &format!("scancel {job}"));
    vault.wait_until_empty();
}

#[test]
fn an_older_checkpoint_gives_way_to_a_job_that_has_to_leave() {
    let vault = SmallVault::up(160);
    let cluster = &vault.cluster;
    let first = start_rewriting(cluster, ALICE, "a", 35);
    (0..2).for_each(|_| rewrite_and_save(cluster, first, "a"));
    let second = start_rewriting(cluster, BOB, "b", 60);
    assert!(size_and_free(vault.disk.path()).1 < 60 * MIB, "the test needs a vault in which room is short");

    cluster.sh(User::Root, "gpun drain --now; gpun resume");
    cluster.touch("stop");
    for (job, starts) in [(first, "a.starts"), (second, "b.starts")] {
        assert_eq!(cluster.wait_over(job), "COMPLETED");
        assert_eq!(cluster.read(starts), "x", "{}", cluster.sh(User::Root, &format!("gpun why {job}")));
    }
    vault.wait_until_empty();
}

#[test]
fn a_job_is_killed_for_a_drain_only_if_its_files_fit() {
    let vault = SmallVault::up(64);
    let cluster = &vault.cluster;
    let submit = |user, name: &str, fill: &str| {
        let script = format!(
            "trap 'touch {name}.warned; exit' TERM; printf x >> {name}.starts; [ -e stop ] && exit; {fill}; \
             touch {name}.ready; until [ -e stop ]; do sleep 0.1; done; cksum /tmp/a > {name}.sum"
        );
        let job = cluster.sbatch(user, &["--mem=300", "-o", "/dev/null", "--wrap", &script]);
        cluster.wait("the job has its files", || cluster.read_if(&format!("{name}.ready")));
        job
    };

    // These files are larger than the vault, but compress well. The holes would take hours to read.
    let fitting = submit(BOB, "b", "yes | head -c 90M > /tmp/a; truncate -s 2T /tmp/db; echo end >> /tmp/db");
    cluster.sh(User::Root, "gpun drain --now; gpun resume");
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(fitting), "COMPLETED");
    assert_eq!(cluster.read("b.starts"), "x", "{}", cluster.sh(BOB, &format!("gpun why {fitting}")));
    assert_eq!(cluster.read("b.sum"), cluster.sh(BOB, "yes | head -c 90M | cksum").replace('\n', " /tmp/a\n"));
    vault.wait_until_empty();

    fs::remove_file(cluster.work().join("stop")).unwrap();
    let too_large = submit(ALICE, "a", "head -c 90M /dev/urandom > /tmp/a");
    let (size, _) = size_and_free(vault.disk.path());
    let used = || size - size_and_free(vault.disk.path()).1;
    let peak = peak_during(used, || drop(cluster.sh(User::Root, "gpun drain --now")));
    assert!(peak < size, "the disk was full");
    cluster.wait_state(too_large, "PENDING");
    assert!(cluster.read_if("a.warned").is_some());
    let why = cluster.sh(ALICE, &format!("gpun why {too_large}"));
    assert!(why.contains("the checkpoint needs about "), "{why}");
    assert_eq!(vault.stored_bytes(), 0);
}

/// Starts a cluster whose node `n1` has a disk of its own. The node `n2` is drained.
fn up_with_node_disk(mib: u32) -> Cluster {
    let cluster = Cluster::empty();
    let node_dir = cluster.dir().join("nodes/n1");
    cluster.sh(User::Root, &format!("mkdir -p {0:?} && mount -t tmpfs -o size={mib}m,mode=755 none {0:?}", node_dir));
    let toml = "[cluster]\nkill_wait_s = 2\n[[node]]\nname = \"n1\"\ncpus = 2\nmem = 2000\n";
    fs::write(cluster.dir().join("gpunion.toml"), format!("{toml}[[node]]\nname = \"n2\"\ncpus = 2\nmem = 2000\n"))
        .unwrap();
    cluster.start();
    cluster.sh(User::Root, "gpun drain --node n2");
    cluster
}

/// Fills the disk of `n1` until only this much is free, and returns the file that does so.
fn fill_node_disk(cluster: &Cluster, free_mib: u64) -> PathBuf {
    let ballast = cluster.dir().join("nodes/n1/ballast");
    // The node may write between the measurement and the allocation.
    cluster.wait("the disk is filled", || {
        let file = fs::File::create(&ballast).unwrap();
        let bytes = size_and_free(ballast.parent().unwrap()).1 - free_mib * MIB;
        nix::fcntl::posix_fallocate(file, 0, bytes.cast_signed()).ok()
    });
    ballast
}

#[test]
fn a_file_without_a_name_counts_against_its_own_job() {
    let cluster = up_with_node_disk(400);
    let hold = "head -c 20M /dev/zero > /tmp/a; touch ready; sleep 1000";
    let neighbour = cluster.sbatch(BOB, &["--mem=300", "-o", "/dev/null", "--wrap", hold]);
    cluster.wait("the neighbour has its files", || cluster.read_if("ready"));
    let fill = "exec 3> /tmp/a; rm /tmp/a; while head -c 5M /dev/zero >&3; do sleep 0.1; done";
    let filler = cluster.sbatch(ALICE, &["--mem=600", "-o", "/dev/null", "--wrap", fill]);
    assert_eq!(cluster.wait_over(filler), "FAILED");
    let why = cluster.sh(ALICE, &format!("gpun why {filler}"));
    assert!(why.contains("it wrote more than the allowed 100 MiB"), "{why}");
    assert_eq!((cluster.state(neighbour), cluster.shown(neighbour, "Restarts")), ("RUNNING".into(), "0".into()));
}

#[test]
fn a_full_disk_requeues_a_job_within_its_limit_and_the_owner_can_take_the_machine_back() {
    let cluster = up_with_node_disk(400);
    let hold = "[ -e ready ] || head -c 20M /dev/zero > /tmp/a; touch ready; sleep 1000";
    let job = cluster.sbatch(BOB, &["--mem=300", "--requeue", "--checkpoint=none", "-o", "/dev/null", "--wrap", hold]);
    cluster.wait("the job has its files", || cluster.read_if("ready"));
    let ballast = fill_node_disk(&cluster, 10);
    cluster.wait("the job has started again", || {
        (cluster.state(job) == "RUNNING" && cluster.shown(job, "Restarts") == "1").then_some(())
    });

    cluster.sh(User::Root, &format!("! cat /dev/zero >> {ballast:?}"));
    let said = cluster.sh(User::Root, "gpun drain --now --node n1");
    assert!(said.starts_with("n1 is yours"), "{said}");
    cluster.wait_state(job, "PENDING");
    cluster.sh(User::Root, &format!("truncate -s -1M {ballast:?}"));
    cluster.wait("the order is stored", || cluster.dir().join("nodes/n1/owner.json").exists().then_some(()));

    for _ in 0..2 {
        cluster.kill("nodes/n1/gpund.pid");
        cluster.sh(User::Root, &format!("! cat /dev/zero >> {ballast:?}"));
        cluster.start();
        assert!(cluster.sh(User::Root, "gpun drain --kill --node n1").starts_with("n1 is yours"));
    }
}

#[test]
fn a_full_disk_moves_only_the_largest_job_and_keeps_its_work() {
    let cluster = up_with_node_disk(400);
    let [large, small] = [("large", 30), ("small", 5)].map(|(name, mib)| {
        let script = format!(
            "[ -e {name}.ready ] || head -c {mib}M /dev/urandom > /tmp/a; touch {name}.ready; while sleep 0.1; do echo; done"
        );
        let job = cluster.sbatch(BOB, &["--mem=100", "-o", name, "--wrap", &script]);
        cluster.wait("the job has its files", || cluster.read_if(&format!("{name}.ready")));
        job
    });
    cluster.sh(User::Root, "gpun drain --now --node n1; gpun resume --node n1");
    for name in ["large", "small"] {
        cluster.wait_more_lines(name, 5);
    }
    let history = |job| cluster.sh(BOB, &format!("sacct -D -X -n -P -j {job} -o state,systemcomment"));
    let small_before = history(small);
    let count_in = |name| fs::read_dir(cluster.dir().join("nodes/n1").join(name)).unwrap().count();
    cluster
        .wait("the first attempts' files are gone", || ([count_in("jobs"), count_in("trash")] == [2, 0]).then_some(()));

    cluster.sh(User::Root, "gpun resume --node n2");
    fill_node_disk(&cluster, 15);
    let ended = cluster.wait("the large job is ended", || Some(history(large)).filter(|text| text.lines().count() > 2));
    assert!(ended.contains("disk is full") && !ended.contains("could not be restored"), "{ended}");
    cluster.wait("it runs on the other node", || cluster.field(large, "%T %N").filter(|shown| shown == "RUNNING n2"));
    cluster.wait_more_lines("large", 5);
    let why = cluster.sh(BOB, &format!("gpun why {large}"));
    assert!(why.contains("it had to leave its node: the node's disk is full") && why.contains("It continues"), "{why}");
    cluster.wait_more_lines("small", 10);
    assert_eq!(history(small), small_before);
}

#[test]
fn a_sealed_job_neither_takes_the_reserve_nor_completes_with_lost_writes() {
    let cluster = up_with_node_disk(400);
    let options = format!("--mem=100 --workspace=sync --container-image={}", small_image(&cluster));
    // There is room for the image, but not for the job's copy of `gpun`.
    let ballast = fill_node_disk(&cluster, 50);
    let submit = |script: &str| -> u32 {
        let line = format!("mkdir -p p; cd p; sbatch --parsable -o out {options} --wrap '{script}'");
        cluster.sh(BOB, &line).trim().parse().unwrap()
    };
    let job = submit(
        "echo ready; until [ -e go -o $SLURM_RESTART_COUNT. = 1. ]; do sleep 0.1; done; yes | head -c 9000000 > result",
    );
    cluster.wait("the job waits", || cluster.sh(BOB, &format!("gpun why {job}")).find("a copy of gpun needs about"));
    fs::remove_file(ballast).unwrap();
    cluster.wait("the job runs", || cluster.read_if("p/out")?.find("ready"));

    // Its write succeeds in its volume, and finds no room later.
    end_script_on_full_disk(&cluster, job, |attempt| attempt.join("workspace/go"));
    assert!(cluster.read("p/result") == "y\n".repeat(4_500_000), "the result is damaged");

    cluster.sh(User::Root, "gpun drain --node n2");
    let greedy = submit("exec 3> a; rm a; head -c 110000000 /dev/zero >&3; sleep 1000");
    assert_eq!(cluster.wait_over(greedy), "FAILED");
    let why = cluster.sh(BOB, &format!("gpun why {greedy}"));
    assert!(why.contains("it wrote more than the allowed 100 MiB"), "{why}");
}

#[test]
fn a_small_job_is_paused_while_others_fill_the_disk_and_loses_no_write() {
    let cluster = up_with_node_disk(400);
    let script = "set -e; until [ -e stop ]; do echo $((i += 1)) > /tmp/$((i % 9)); echo $i; sleep 0.1; done";
    let job = cluster.sbatch(BOB, &["--mem=100", "-o", "out", "--wrap", script]);
    cluster.wait_more_lines("out", 2);
    let is_paused = || cluster.sh(BOB, &format!("gpun why {job}")).contains("is paused on n1");
    let ballast = fill_node_disk(&cluster, 2);
    cluster.wait("the job is paused", || is_paused().then_some(()));
    cluster.sh(User::Root, &format!("! cat /dev/zero >> {ballast:?}"));

    // The room comes back while no daemon runs.
    cluster.kill("nodes/n1/gpund.pid");
    fs::remove_file(ballast).unwrap();
    cluster.start();
    cluster.wait_more_lines("out", 2);
    cluster.wait("the pause is no longer shown", || (!is_paused()).then_some(()));
    cluster.touch("stop");
    assert_eq!((cluster.wait_over(job), cluster.shown(job, "Restarts")), ("COMPLETED".into(), "0".into()));
}

#[test]
fn a_job_is_warned_of_a_disk_that_filled_before_its_pause() {
    let cluster = up_with_node_disk(400);
    let job = cluster.sbatch(BOB, &["--mem=100", "-o", "out", "--wrap", "touch /tmp/a ready; sleep 1000"]);
    cluster.wait("the job runs", || cluster.read_if("ready"));
    // The daemon might otherwise pause the job before the disk is quite full.
    let daemon = fs::read_to_string(cluster.dir().join("nodes/n1/gpund.pid")).unwrap();
    let daemon = daemon.split_whitespace().next().unwrap();
    cluster.sh(User::Root, &format!("kill -STOP {daemon}"));
    let ballast = fill_node_disk(&cluster, 0);
    cluster.sh(User::Root, &format!("kill -CONT {daemon}"));
    cluster.wait("the job is paused", || cluster.sh(BOB, &format!("gpun why {job}")).find("is paused on n1"));
    fs::remove_file(ballast).unwrap();
    cluster.wait("the warning is written", || cluster.read_if("out")?.find("some of its writes may have failed"));
}

#[test]
fn a_job_whose_write_fails_on_a_full_disk_runs_elsewhere() {
    check_failed_write_runs_elsewhere("exit 1");
}

#[test]
fn a_job_that_crashes_on_a_full_disk_runs_elsewhere() {
    check_failed_write_runs_elsewhere("kill -BUS $$");
}

fn check_failed_write_runs_elsewhere(failure: &str) {
    let cluster = up_with_node_disk(400);
    let script =
        format!("touch ready; until [ -e go ]; do sleep 0.1; done; head -c 1M /dev/zero > /tmp/a || {failure}");
    let job = cluster.sbatch(BOB, &["--mem=100", "-o", "out", "--wrap", &script]);
    cluster.wait("the job runs", || cluster.read_if("ready"));
    end_script_on_full_disk(&cluster, job, |_| cluster.work().join("go"));
}

/// Fills the disk of `n1`, creates the file for which the job waits, and checks that it completes at its second start.
fn end_script_on_full_disk(cluster: &Cluster, job: u32, go_file: impl Fn(&Path) -> PathBuf) {
    let mut attempts = fs::read_dir(cluster.dir().join("nodes/n1/jobs")).unwrap().map(|entry| entry.unwrap().path());
    let attempt = attempts.find(|attempt| !attempt.join("exit.json").exists()).unwrap();
    cluster.sh(User::Root, "gpun resume --node n2");
    // Without the daemon, nothing pauses the job in time.
    cluster.kill("nodes/n1/gpund.pid");
    let ballast = fill_node_disk(cluster, 0);
    // The node may have ended a job with a volume already.
    fs::write(go_file(&attempt), "").ok();
    cluster.wait("the script has ended", || attempt.join("exit.json").exists().then_some(()));
    fs::remove_file(ballast).unwrap();
    cluster.start();
    assert_eq!((cluster.wait_over(job), cluster.shown(job, "Restarts")), ("COMPLETED".into(), "1".into()));
}

#[test]
fn srun_says_why_the_disk_has_ended_its_job() {
    let cluster = up_with_node_disk(400);
    let check = |job: u32, mib: u32, state: &str, words: &str| {
        let task = format!("head -c {mib}M /dev/zero > /tmp/a; sleep 1000");
        let said = cluster.sh(BOB, &format!("! srun --mem=300 --checkpoint=none sh -c '{task}' 2>&1"));
        let ended = cluster.wait_over(job);
        let why = cluster.sh(BOB, &format!("gpun why {job}"));
        assert!(said.contains(words) && why.contains(words) && ended == state, "{said}{why}");
    };
    let ballast = fill_node_disk(&cluster, 40);
    check(1, 28, "PREEMPTED", "the node's disk is full");
    fs::remove_file(ballast).unwrap();
    check(2, 150, "FAILED", "it wrote more than the allowed 100 MiB");
}
