//! Tests that what releases have stored opens whole.
//!
//! `e2e/released` has clusters of each release, without checkpoints: CRIU's images fit only the machine that
//! made them. For those, `cargo xtask soak` builds the releases, and lists the folders of their programs in
//! `GPUN_DEPOT_RELEASES`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use gpun_e2e::{COUNT, Clock, Cluster, User, assert_counted, released_gpuns, small_image};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::sethostname;

const ALICE: User = User::Guest(61001);

/// Results above 100 KiB wait in the depot for a pull.
const TOML: &str = "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n[depot]\nresults_gib = 0.0001\n";

/// Keeps a random word in its memory, its home, its `/tmp` and an open file. It prints all four once `stop` exists.
const REMEMBER: &str = "word=$(cat /proc/sys/kernel/random/uuid); echo $word > ~/word; echo $word > /tmp/word\n\
                        exec 3> open; printf %s $word >&3; rm removed; echo $word\n\
                        until [ -e stop ]; do sleep 0.1; done\n\
                        echo >&3; echo $word; cat ~/word /tmp/word open link; ./tool";

/// Submits a sealed job from a new workspace called `name`. Its output is the file `out` there.
fn submit_sealed(cluster: &Cluster, name: &str, options: &str, script: &str) -> u32 {
    fs::write(cluster.work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
    let files = "mkdir sub; echo input > sub/input; ln -s sub/input link; : > removed\n\
                 printf '#!/bin/sh\\necho tool\\n' > tool; chmod +x tool";
    let sbatch = format!("sbatch --parsable --workspace=sync --container-image=../e.tar -o out {options} ../script");
    cluster.sh(ALICE, &format!("mkdir {name}; cd {name}; {files}; {sbatch}")).trim().parse().unwrap()
}

/// Release 52651ca gives a sealed job a home only if its user has an account.
fn add_alice() {
    for (file, line) in [("/etc/passwd", "alice:x:61001:61001::/home/alice:/bin/sh"), ("/etc/group", "alice:x:61001:")]
    {
        writeln!(fs::File::options().append(true).open(file).unwrap(), "{line}").unwrap();
    }
}

/// What becomes of a release's depot.
#[derive(Clone, Copy, PartialEq)]
enum Depot {
    Absent,
    Stays,
    MovesIntoStore,
}

#[test]
fn the_clusters_of_0_1_and_0_2_start_with_their_jobs() {
    open_each(&[("01d2a64", Depot::Absent), ("04f654c", Depot::Absent)]);
}

#[test]
fn the_clusters_of_0_3_to_0_6_start_with_their_jobs_and_their_files() {
    open_each(&["52651ca", "69059f5", "979107db", "4f86cf1", "4f86cf1-store"].map(|name| (name, Depot::Stays)));
}

#[test]
fn the_depots_of_0_3_to_0_6_move_into_a_store() {
    open_each(&["52651ca", "69059f5", "979107db", "4f86cf1"].map(|name| (name, Depot::MovesIntoStore)));
}

#[test]
fn a_cluster_of_0_6_that_was_killed_under_load_runs_each_job_that_it_had_accepted() {
    enter_released_machine();
    let cluster = open("4f86cf1-killed", Depot::Stays);
    let accepted = cluster.read("accepted");
    assert!(accepted.lines().count() >= 20, "{accepted}");
    for job in accepted.lines() {
        assert_eq!(cluster.wait_over(job.parse().unwrap()), "COMPLETED", "job {job}");
        assert!(cluster.read(&format!("load/{job}")).ends_with("done\n"), "job {job}");
    }
}

fn enter_released_machine() {
    add_alice();
    unshare(CloneFlags::CLONE_NEWUTS).unwrap();
    sethostname("released").unwrap();
}

fn open_each(archives: &[(&str, Depot)]) {
    enter_released_machine();
    for (name, depot) in archives {
        open(name, *depot);
    }
}

/// Starts the cluster in an archive, and runs the jobs that each of them has.
fn open(name: &str, depot: Depot) -> Cluster {
    println!("opening the cluster {name}");
    let cluster = Cluster::of_release(name);
    if depot == Depot::MovesIntoStore {
        let store = cluster.work().join("store").display().to_string();
        cluster
            .sh(User::Root, &format!("mkdir store; sed -i '/^.depot.$/a store = \"{store}\"' $GPUN_DIR/gpunion.toml"));
    }
    start_at_former_date(&cluster);
    if depot == Depot::MovesIntoStore {
        cluster.wait("the depot has moved", || cluster.sh(User::Root, "gpun status").find("its files are in"));
        fs::remove_dir_all(cluster.dir().join("depot")).unwrap();
    }

    assert_eq!(cluster.sh(ALICE, "squeue -h -t all -S i -o '%i %j %u %T' | grep -vw load"), cluster.read("listed"));
    assert_eq!(cluster.sh(ALICE, "sacct -nXP -j 1 -o state,exitcode"), "FAILED|3:0\n");
    cluster.sh(ALICE, "scontrol release 2");
    cluster.wait("the plain jobs run in order", || (cluster.read("plain") == "stored\n1\n2\n").then_some(()));
    if depot != Depot::Absent {
        check_sealed_jobs(&cluster);
    }
    cluster
}

/// Starts a cluster just after it was packed. Today it would drop old records and results.
fn start_at_former_date(cluster: &Cluster) {
    let packed_s = fs::metadata(cluster.work().join("listed")).unwrap().mtime();
    let clock = Clock::new(cluster, "clock");
    clock.set(packed_s + 10 - SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64);
    // `gpun up` would wait in vain for a node that has started after itself.
    let mut up = clock.up(cluster).spawn().unwrap();
    cluster.wait("the machine is lent", || (cluster.run(User::Root, "gpun", &["resume"]).code == 0).then_some(()));
    up.kill().unwrap();
    up.wait().unwrap();
    cluster.start();
}

/// Checks the jobs `ended`, `held` and `drained`, whose program is `e2e/released/job.c`.
fn check_sealed_jobs(cluster: &Cluster) {
    let [ended, held, drained] = ["ended", "held", "drained"]
        .map(|name| cluster.sh(ALICE, &format!("squeue -h -t all -n {name} -o %i")).trim().parse::<u32>().unwrap());

    assert_eq!(cluster.read_if("ended/log"), None);
    cluster.sh(ALICE, &format!("gpun workspace pull {ended}; cmp ended/input ended/log"));

    cluster.sh(ALICE, &format!("scontrol release {held}"));
    assert_eq!(cluster.wait_over(held), "COMPLETED");
    assert_eq!([cluster.read("held/out"), cluster.read("held/log")], ["held\n"; 2]);

    // The second run finds the line of the first.
    cluster.sh(ALICE, &format!("scontrol release {drained}"));
    cluster.wait("the job runs again", || cluster.read("drained/out").ends_with("drained\ndrained\n").then_some(()));
    cluster.sh(ALICE, &format!("scancel {drained}"));
    assert_eq!(cluster.wait_over(drained), "CANCELLED");
    assert_eq!(cluster.read("drained/log"), "drained\ndrained\n");
}

#[test]
fn soak_only_the_depots_and_checkpoints_of_releases_open_whole() {
    add_alice();
    released_gpuns("GPUN_DEPOT_RELEASES").iter().for_each(|gpun| check_upgrade(gpun));
}

fn check_upgrade(old_gpun: &Path) {
    println!("upgrading from {}", old_gpun.display());
    let cluster = Cluster::empty();
    fs::write(cluster.dir().join("gpunion.toml"), TOML).unwrap();
    // `gpun up` puts its own version of the commands on the PATH of `Cluster::sh`.
    cluster.sh(User::Root, &format!("'{}' up --dir $GPUN_DIR --cpus 4 --mem 2000", old_gpun.display()));
    small_image(&cluster);

    let ended = submit_sealed(&cluster, "ended", "", "dd if=/dev/urandom of=large bs=1024 count=200; md5sum large >&2");
    assert_eq!(cluster.wait_over(ended), "COMPLETED");
    assert_eq!(cluster.read_if("ended/large"), None);
    let held = submit_sealed(&cluster, "held", "--hold", "cat link; ./tool");
    let saved = submit_sealed(&cluster, "saved", "-e err", REMEMBER);
    let word = cluster.wait("the job runs", || cluster.read_if("saved/out").filter(|out| out.ends_with('\n')));
    let plain = cluster.sbatch(ALICE, &["-o", "count", "--wrap", COUNT]);
    cluster.wait_more_lines("count", 1);
    cluster.sh(User::Root, "gpun drain --now");
    cluster.wait_state(saved, "PENDING");
    cluster.wait_state(plain, "PENDING");
    cluster.sh(User::Root, &format!("'{}' down --dir $GPUN_DIR", old_gpun.display()));

    // Only the depot has the image and the held job's input from here on.
    cluster.sh(User::Root, "rm e.tar held/sub/input");
    cluster.start();
    cluster.sh(User::Root, "gpun resume");

    cluster.wait_more_lines("count", 1);
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(plain), "COMPLETED");
    assert_counted(&cluster.read("count"));

    let stop = format!("srun -Q --overlap --jobid {saved} --chdir $PWD/saved sh -c ': > stop'");
    cluster.wait("the sealed job has stopped", || {
        // The step fails while the job is starting, and may be ended with the job.
        let _ = cluster.shell(ALICE, &stop).output();
        cluster.read_if("saved/stop")
    });
    assert_eq!(cluster.wait_over(saved), "COMPLETED");
    assert_eq!(cluster.read("saved/out"), format!("{}input\ntool\n", word.repeat(5)));
    assert_eq!(cluster.read("saved/open"), word);

    cluster.sh(ALICE, &format!("scontrol release {held}"));
    assert_eq!(cluster.wait_over(held), "COMPLETED");
    assert_eq!(cluster.read("held/out"), "input\ntool\n");

    cluster.sh(ALICE, &format!("gpun workspace pull {ended}; cd ended; grep large out | md5sum --check"));
}
