//! The owner's policy, and `gpun take`.

use std::{fs, process::Command};

use gpun_e2e::{
    COUNT, Campus, Cluster, User, assert_counted,
    gpus::{World, gpu, uuid},
    processes,
};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

fn cluster() -> Cluster {
    let nodes = "[[node]]\nname = \"n[1-2]\"\ncpus = 4\nmem = 1000\n";
    Cluster::up_on(
        &format!("[cluster]\ndef_mem_per_cpu = 100\n{nodes}"),
        "owners = \"nogroup\"\nwritable = [\"/var/tmp\"]",
    )
}

/// Runs `gpun policy` for n1 on this text.
fn policy(cluster: &Cluster, user: User, verb: &str, text: &str) -> String {
    let ran = cluster.run_with(user, "gpun", &["policy", "--node", "n1", verb, "-"], Some(text.as_bytes()));
    assert_eq!(ran.code == 0, ran.err.is_empty(), "{ran:?}");
    ran.out + &ran.err
}

fn set(cluster: &Cluster, text: &str) {
    let said = policy(cluster, User::Root, "edit", text);
    assert!(said.contains("is in force"), "{said}");
}

/// A job that counts, and runs on n1.
fn counter(cluster: &Cluster, options: &[&str]) -> u32 {
    cluster.sh(User::Root, "gpun drain --node n2");
    let job = cluster.sbatch(ALICE, &[options, &["--wrap", COUNT]].concat());
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 2);
    cluster.sh(User::Root, "gpun resume --node n2");
    job
}

fn runs_on(cluster: &Cluster, job: u32, node: &str) {
    cluster.wait(node, || (cluster.field(job, "%N %T")? == format!("{node} RUNNING")).then_some(()));
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 5);
}

fn finish(cluster: &Cluster, jobs: &[u32]) {
    cluster.touch("stop");
    for job in jobs {
        assert_eq!(cluster.wait_over(*job), "COMPLETED");
        let out = cluster.read(&format!("slurm-{job}.out"));
        assert_counted(&out.split_inclusive('\n').filter(|line| !line.contains("***")).collect::<String>());
    }
}

#[test]
fn the_disk_cap_holds_for_a_job_that_was_never_measured() {
    let cluster = cluster();
    set(&cluster, "caps = { disk = \"5M\" }");
    let writes = "dd if=/dev/zero of=/tmp/x bs=1M count=20 status=none; sleep 1000";
    let job = cluster.sbatch(ALICE, &["-w", "n1", "--wrap", writes]);
    assert_eq!(cluster.wait_over(job), "FAILED");
    assert!(cluster.shown(job, "Reason").contains("5_MiB"), "{}", cluster.shown(job, "Reason"));
}

#[test]
fn lowered_caps_move_the_latest_job_and_a_mistake_changes_nothing() {
    let cluster = cluster();
    let [first, second] = [(); 2].map(|()| counter(&cluster, &["-c", "2"]));
    let lower = "caps = { cpus = 3, memory = \"500M\" }\n";
    let said = policy(&cluster, User::Root, "test", lower);
    assert!(said.contains(&format!("sends job {second} ")) && !said.contains(&format!("job {first} ")), "{said}");
    assert!(cluster.sh(User::Root, "gpun policy --node n1 show").contains("No policy is set"));
    set(&cluster, lower);
    runs_on(&cluster, second, "n2");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o '%c %m'"), "3 500\n");

    let owner = User::Guest(65_534);
    let refused = [
        (owner, "quiet = \"1m\"\nhours = [\"Mon-Fry\"]", "line 2: \"Mon-Fry\""),
        (owner, "network = \"10.0.0.0/8\"", "only root may change"),
        (User::Root, "caps = { gpus = [0] }", "this node has 0"),
        (ALICE, "", "only root and the group nogroup"),
    ];
    for (user, text, words) in refused {
        let said = policy(&cluster, user, "edit", text);
        assert!(said.contains(words) && said.contains("the old policy stays"), "{said}");
    }
    cluster.kill("run/gpund-n1.pid");
    cluster.kill("ctl.pid");
    cluster.start();
    let edited = cluster
        .sh(owner, "EDITOR='sed -i s/500M/600M/' gpun policy --node n1 edit > /dev/null; gpun policy --node n1 show");
    assert!(edited.starts_with("caps = { cpus = 3, memory = \"600M\" }\n"), "{edited}");
    runs_on(&cluster, first, "n1");
    finish(&cluster, &[first, second]);
}

#[test]
fn only_those_come_whom_the_owner_takes() {
    let cluster = cluster();
    cluster.sh(User::Root, "sacctmgr -i add account physics; sacctmgr -i add account optics parent=physics");
    let mistyped = "lab = \"phisics\"\naccounts = [\"optics\"]\nusers = [\"alcie\", \"root\"]";
    let said = policy(&cluster, User::Root, "test", mistyped);
    assert!(said.contains("no account phisics.") && said.contains("no user alcie."), "{said}");
    assert_eq!(said.matches("Warning").count(), 2, "{said}");
    set(&cluster, "accounts = [\"physics\"]\nnot_users = [\"61002\"]\ncaps = { job_time = \"1:00:00\" }");
    let rows = [
        (ALICE, ["-A", "optics", "-t", "61"], "jobs with a shorter --time"),
        (ALICE, ["-A", "biology", "-t", "60"], "jobs of other users or accounts"),
        (BOB, ["-A", "physics", "-t", "60"], "jobs of other users or accounts"),
    ];
    let submit =
        |user, options: [&str; 4]| cluster.sbatch(user, &[&options[..], &["-w", "n1", "--wrap", "true"]].concat());
    let barred = rows.map(|(user, options, words)| (submit(user, options), words));
    assert_eq!(cluster.wait_over(submit(ALICE, ["-A", "optics", "-t", "60"])), "COMPLETED");
    for (job, words) in barred {
        let why = cluster.sh(User::Root, &format!("gpun why {job}"));
        assert!(why.contains(&format!("waits.\n  The owner of n1 takes only {words}.\n")), "{why}");
    }
    set(&cluster, "");
    barred.iter().for_each(|(job, _)| assert_eq!(cluster.wait_over(*job), "COMPLETED"));
}

#[test]
fn the_owners_commands_return_when_the_controller_has_recorded_them() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin("[cluster]\n");
    lab.sh(User::Root, "mount --bind $GPUN_DIR $GPUN_DIR");
    lab.join(home, "--apart");
    home.slow_disk(true);
    let changes = [
        ("gpun drain", "drained 4"),
        ("gpun resume", "idle 4"),
        ("echo 'caps = { cpus = 2 }' | gpun policy edit -", "idle 2"),
    ];
    for (line, right) in changes {
        lab.sh(User::Root, line);
        assert_eq!(home.sh(ALICE, "sinfo -h -n m2 -o '%T %c'").trim_end(), right, "{line}");
    }
    home.slow_disk(false);

    // A cluster's folder that is a mount point cannot be removed, and need not be.
    lab.gpun("leave");
    assert_eq!(lab.sh(User::Root, "ls -A $GPUN_DIR; umount --lazy $GPUN_DIR"), "");
}

#[test]
fn hours_hold_without_a_controller() {
    let cluster = cluster();
    let days = |range: &str| format!("hours = [\"{}\"]", cluster.sh(ALICE, &format!("echo {range}")).trim());
    let job = counter(&cluster, &[]);
    // Three days, which end in a day at the earliest. A job on two nodes cannot be saved then.
    set(&cluster, &days("$(date -d yesterday +%a)-$(date -d tomorrow +%a)"));
    let [long, short] = ["4-0", "1"].map(|time| cluster.sbatch(ALICE, &["-N2", "-t", time, "--wrap", "true"]));
    assert_eq!(cluster.wait_over(short), "COMPLETED");
    assert!(cluster.sh(ALICE, &format!("gpun why {long}; scancel {long}")).contains("ends within its hours"));
    let status = cluster.sh(User::Root, "gpun drain --node n1 --for 2h; gpun status");
    assert!(status.contains("Lending resumes on ") && !status.contains("Lending stops"), "{status}");
    assert!(cluster.sh(User::Root, "gpun resume --node n1").contains("Lending stops on "));

    cluster.kill("ctl.pid");
    set(&cluster, &days("$(date -d '3 days' +%a)"));
    cluster.wait("the machine is free", || cluster.leftovers().cgroups.is_empty().then_some(()));
    cluster.start();
    runs_on(&cluster, job, "n2");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o %E"), "outside of its hours\n");
    finish(&cluster, &[job]);
}

#[test]
fn take_waits_for_no_promise_and_lends_again() {
    let cluster = cluster();
    set(&cluster, "promise = \"1h\"");
    let job = counter(&cluster, &[]);
    let ran = cluster.run(
        User::Root,
        "gpun",
        &["take", "--node", "n1", "--", "sh", "-c", "find /sys/fs/cgroup -path '*/gpun_*_n1/job_*' > found; exit 7"],
    );
    assert_eq!(ran.code, 7, "{ran:?}");
    let own = cluster.read("found");
    assert!(gpun_e2e::Leftovers::node_cgroups(cluster.dir()).iter().all(|group| !own.contains(group)), "{own}");
    let status = cluster.sh(User::Root, "gpun status");
    assert!(status.contains("n1 on this machine, lent") && status.contains("within the promised time: 1."), "{status}");
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 5);
    let status = cluster.sh(User::Root, "gpun drain --node n1; gpun take --node n1 -- true; gpun status");
    assert!(status.contains("n1 on this machine, taken back"), "{status}");
    finish(&cluster, &[job]);
}

#[test]
fn a_plain_drain_lets_jobs_finish_and_ends_when_its_time_is_over() {
    let cluster = cluster();
    set(&cluster, "");
    let job = counter(&cluster, &[]);
    cluster.sh(User::Root, "gpun drain --node n1");
    let [bound, free] = ["n1", "n2"].map(|node| cluster.sbatch(ALICE, &["-w", node, "--wrap", "true"]));
    assert_eq!(cluster.wait_over(free), "COMPLETED");
    runs_on(&cluster, job, "n1");
    finish(&cluster, &[job]);
    assert_eq!((cluster.shown(job, "Restarts"), cluster.state(bound)), ("0".to_owned(), "PENDING".to_owned()));
    cluster.sh(User::Root, "gpun drain --node n1 --for 1s");
    assert_eq!(cluster.wait_over(bound), "COMPLETED");
}

/// Makes a logind that has one desktop session, whose further properties are in `/run/session`.
const LOGIND: &str = r#"set -e
mount -t tmpfs -o mode=755 empty /run; mkdir -p /run/systemd/seats; echo LockedHint=yes > /run/session
mount -t tmpfs -o mode=755 empty /usr/local/sbin; cd /usr/local/sbin
cat > loginctl <<'END'
#!/bin/sh
[ $1 = list-sessions ] && exec echo 7 1000 carol
printf 'Name=carol\nClass=user\nType=wayland\n'; cat /run/session
END
printf '#!/bin/sh\nwhile read -r line; do :; done\n' > systemd-inhibit
chmod +x loginctl systemd-inhibit"#;

#[test]
fn a_login_takes_the_machine_back_and_guests_keep_it_from_suspending() {
    assert!(Command::new("sh").args(["-c", LOGIND]).status().unwrap().success());
    let cluster = cluster();
    let locks = || processes(&["systemd-inhibit", "--what=sleep", "--mode=block"]).len();
    set(&cluster, "reclaim = \"login\"\nquiet = \"1s\"");
    assert_eq!(locks(), 0);
    let job = counter(&cluster, &["-w", "n1"]);
    cluster.wait("suspend is blocked", || (locks() == 1).then_some(()));

    fs::write("/run/session", "LockedHint=no\n").unwrap();
    cluster.wait_state(job, "PENDING");
    let status = cluster.sh(User::Root, "gpun status");
    assert!(status.contains("somebody works at it (carol in session 7 "), "{status}");
    cluster.wait("the machine may suspend", || (locks() == 0).then_some(()));
    fs::write("/run/session", "LockedHint=yes\n").unwrap();
    runs_on(&cluster, job, "n1");
    finish(&cluster, &[job]);
}

#[test]
fn the_owners_program_frees_its_gpu_and_no_other() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2))], "", "");
    let cluster = &world.cluster;
    set(cluster, "quiet = \"1s\"");
    let jobs = [(); 2].map(|()| {
        let job = cluster.sbatch(ALICE, &["--gpus=1", "--wrap", "echo starts; sleep 1000"]);
        cluster.wait("it runs", || cluster.read(&format!("slurm-{job}.out")).contains("starts").then_some(()));
        job
    });
    let ini = fs::read_to_string(world.path("machines/n1/machine.ini")).unwrap();
    // The driver reports this process as a desktop on GPU 0, and as the owner's program on GPU 1.
    let pid = std::process::id();
    let with_desktop = ini.replacen("[gpu]\n", &format!("[gpu]\ngraphics_pids = {pid}\n"), 1);
    world.edit("n1", |_| format!("{with_desktop}compute_pids = {pid}\n"));
    cluster.wait_state(jobs[1], "PENDING");
    assert!(world.gpun(&["status"]).contains("The policy keeps back GPU 1."));
    world.edit("n1", |_| ini);
    cluster.wait_state(jobs[1], "RUNNING");
    assert_eq!(jobs.map(|job| cluster.shown(job, "Restarts")), ["0", "1"]);
    let visible = cluster.sh(User::Root, "gpun take --gpu 1 -- printenv CUDA_VISIBLE_DEVICES");
    assert_eq!(visible.trim(), uuid(1));
}

/// Returns the CPU time that a running job may take in each tenth of a second.
fn cpu_quota_us(cluster: &Cluster, job: u32) -> Option<u64> {
    let groups = cluster.leftovers().cgroups.into_iter().filter(|group| group.ends_with(&format!("/job_{job}")));
    let mut files = groups.flat_map(|group| ["cpu.max", "cpu.cfs_quota_us"].map(|file| format!("{group}/{file}")));
    files.find_map(|file| fs::read_to_string(file).ok())?.split_whitespace().next()?.parse().ok()
}

#[test]
fn guests_leave_when_memory_is_short_and_are_the_kernels_first_choice() {
    let cluster = cluster();
    set(&cluster, "quiet = \"1s\"\npromise = \"1h\"");
    let job = counter(&cluster, &[]);
    assert_eq!(cpu_quota_us(&cluster, job), Some(100_000), "the node's CPUs are stated, and the job has one");
    let score = format!("srun -Q --overlap --jobid {job} cat /proc/self/oom_score_adj");
    assert_eq!(cluster.sh(ALICE, &score), "1000\n");

    fs::write(cluster.work().join("meminfo"), "MemTotal: 1024000 kB\nMemAvailable: 50000 kB\n").unwrap();
    cluster.sh(User::Root, "gpun drain --node n2; mount --make-private /proc; mount --bind meminfo /proc/meminfo");
    cluster.wait_state(job, "PENDING");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o %E"), "its memory has run short\n");
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    cluster.wait("a tenth is not lent", || (cluster.sh(ALICE, "sinfo -h -n n1 -o %m") == "900\n").then_some(()));
    cluster.sh(User::Root, "umount --lazy /proc/meminfo");
    runs_on(&cluster, job, "n1");
    assert_eq!(cluster.sh(ALICE, &score), "1000\n");
    finish(&cluster, &[job]);
}
