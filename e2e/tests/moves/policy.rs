//! Tests the policy with which an owner limits how a machine is lent, and `gpun take`.

use std::{fs, process::Command};

use gpun_e2e::{
    COUNT, Campus, Cluster, Leftovers, User, add_account, assert_counted,
    gpus::{World, gpu, uuid},
    processes,
};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// Starts the nodes n1 and n2, whose owners are the members of the group `nogroup`.
fn start_cluster() -> Cluster {
    let nodes = "[[node]]\nname = \"n[1-2]\"\ncpus = 4\nmem = 1000\n";
    Cluster::up_on(
        &format!("[cluster]\ndef_mem_per_cpu = 100\n{nodes}"),
        "owners = \"nogroup\"\nwritable = [\"/var/tmp\"]",
    )
}

/// Runs `gpun policy VERB` for n1 with `text` as the policy, and returns its output and its errors.
fn run_policy(cluster: &Cluster, user: User, verb: &str, text: &str) -> String {
    let ran = cluster.run_with(user, "gpun", &["policy", "--node", "n1", verb, "-"], Some(text.as_bytes()));
    assert_eq!(ran.code == 0, ran.err.is_empty(), "{ran:?}");
    ran.out + &ran.err
}

/// Replaces the policy of n1.
fn set_policy(cluster: &Cluster, text: &str) {
    let output = run_policy(cluster, User::Root, "edit", text);
    assert!(output.contains("is in force"), "{output}");
}

/// Submits a job that runs [`COUNT`], and waits until it counts. Meanwhile n2 is drained, so the job starts on n1.
fn start_counter_on_n1(cluster: &Cluster, options: &[&str]) -> u32 {
    cluster.sh(User::Root, "gpun drain --node n2");
    let job = cluster.sbatch(ALICE, &[options, &["--wrap", COUNT]].concat());
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 2);
    cluster.sh(User::Root, "gpun resume --node n2");
    job
}

/// Waits until a counting job runs on `node` and has printed more lines.
fn wait_counting_on(cluster: &Cluster, job: u32, node: &str) {
    cluster.wait(&format!("job {job} runs on {node}"), || {
        (cluster.field(job, "%N %T")? == format!("{node} RUNNING")).then_some(())
    });
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 5);
}

/// Stops the counting jobs, and checks that none has skipped or repeated a number.
fn finish_counters(cluster: &Cluster, jobs: &[u32]) {
    cluster.touch("stop");
    for job in jobs {
        assert_eq!(cluster.wait_over(*job), "COMPLETED");
        let out = cluster.read(&format!("slurm-{job}.out"));
        // The lines with `***` are notices from the node.
        let counted: String = out.split_inclusive('\n').filter(|line| !line.contains("***")).collect();
        assert_counted(&counted);
    }
}

#[test]
fn the_disk_cap_holds_for_a_job_that_was_never_measured() {
    let cluster = start_cluster();
    set_policy(&cluster, "caps = { disk = \"5M\" }");
    let write_20_mib = "dd if=/dev/zero of=/tmp/x bs=1M count=20 status=none; sleep 1000";
    let job = cluster.sbatch(ALICE, &["-w", "n1", "--wrap", write_20_mib]);
    assert_eq!(cluster.wait_over(job), "FAILED");
    assert!(cluster.shown(job, "Reason").contains("5_MiB"), "{}", cluster.shown(job, "Reason"));
}

#[test]
fn lowered_caps_move_the_latest_job_and_a_mistake_changes_nothing() {
    let cluster = start_cluster();
    let first = start_counter_on_n1(&cluster, &["-c", "2"]);
    let second = start_counter_on_n1(&cluster, &["-c", "2"]);

    // `test` only predicts that the later job has to leave, and `edit` moves it.
    let lower_caps = "caps = { cpus = 3, memory = \"500M\" }\n";
    let output = run_policy(&cluster, User::Root, "test", lower_caps);
    assert!(
        output.contains(&format!("evicts job {second} ")) && !output.contains(&format!("job {first} ")),
        "{output}"
    );
    assert!(cluster.sh(User::Root, "gpun policy --node n1 show").contains("No policy is set"));
    set_policy(&cluster, lower_caps);
    wait_counting_on(&cluster, second, "n2");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o '%c %m'"), "3 500\n");

    // A policy is refused if it is invalid, or if the user may not set it.
    let owner = User::Guest(65_534);
    let refused = [
        (owner, "quiet = \"1m\"\nhours = [\"Mon-Fry\"]", "line 2: \"Mon-Fry\""),
        (owner, "network = \"10.0.0.0/8\"", "only root may change"),
        (User::Root, "caps = { gpus = [0] }", "this node has no GPUs"),
        (ALICE, "", "only root and the group nogroup"),
    ];
    for (user, text, expected) in refused {
        let output = run_policy(&cluster, user, "edit", text);
        assert!(output.contains(expected) && output.contains("the old policy stays"), "{output}");
    }

    // The policy survives a restart of the daemons, and the owner can change it in an editor.
    cluster.kill("run/gpund-n1.pid");
    cluster.kill("ctl.pid");
    cluster.start();
    let edited = cluster
        .sh(owner, "EDITOR='sed -i s/500M/600M/' gpun policy --node n1 edit > /dev/null; gpun policy --node n1 show");
    assert!(edited.starts_with("caps = { cpus = 3, memory = \"600M\" }\n"), "{edited}");
    wait_counting_on(&cluster, first, "n1");
    finish_counters(&cluster, &[first, second]);
}

fn submit_to_n1(cluster: &Cluster, user: User, options: [&str; 4]) -> u32 {
    cluster.sbatch(user, &[&options[..], &["-w", "n1", "--wrap", "true"]].concat())
}

#[test]
fn only_those_come_whom_the_owner_takes() {
    add_account("alice", 61001);
    add_account("bob", 61002);
    let cluster = start_cluster();
    cluster.sh(User::Root, "sacctmgr -i add account physics; sacctmgr -i add account optics parent=physics");
    cluster.sh(User::Root, "sacctmgr -i add user alice account=optics; sacctmgr -i add user bob account=physics");

    // Names that do not exist cause warnings.
    let mistyped = "lab = \"phisics\"\naccounts = [\"optics\"]\nusers = [\"alcie\", \"root\"]";
    let output = run_policy(&cluster, User::Root, "test", mistyped);
    assert!(output.contains("no account phisics.") && output.contains("no user alcie."), "{output}");
    assert_eq!(output.matches("Warning").count(), 2, "{output}");

    // The policy admits the members of an account and its subaccounts, except for Bob and for jobs of more than an hour.
    set_policy(&cluster, "accounts = [\"physics\"]\nnot_users = [\"bob\"]\ncaps = { job_time = \"1:00:00\" }");
    let rows = [
        (ALICE, ["-A", "optics", "-t", "61"], "jobs with a shorter --time"),
        (ALICE, ["-A", "biology", "-t", "60"], "jobs of other users or accounts"),
        (ALICE, ["-A", "physics", "-t", "60"], "jobs of other users or accounts"),
        (BOB, ["-A", "physics", "-t", "60"], "jobs of other users or accounts"),
    ];
    let barred = rows.map(|(user, options, expected)| (submit_to_n1(&cluster, user, options), expected));
    assert_eq!(cluster.wait_over(submit_to_n1(&cluster, ALICE, ["-A", "optics", "-t", "60"])), "COMPLETED");
    for (job, expected) in barred {
        let why = cluster.sh(User::Root, &format!("gpun why {job}"));
        assert!(why.contains(&format!("is waiting.\n  The owner of n1 accepts only {expected}.\n")), "{why}");
    }

    // With an empty policy, the waiting jobs run.
    set_policy(&cluster, "");
    for (job, _) in barred {
        assert_eq!(cluster.wait_over(job), "COMPLETED");
    }
}

#[test]
fn the_owners_commands_return_when_the_controller_has_recorded_them() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin("[cluster]\n");
    lab.sh(User::Root, "mount --bind $GPUN_DIR $GPUN_DIR");
    lab.join(home, "--apart");

    // With a slow disk on the controller, a command that returned early would leave `sinfo` with the old state.
    home.slow_disk(true);
    let changes = [
        ("gpun drain", "drained 4"),
        ("gpun resume", "idle 4"),
        ("echo 'caps = { cpus = 2 }' | gpun policy edit -", "idle 2"),
    ];
    for (line, expected) in changes {
        lab.sh(User::Root, line);
        assert_eq!(home.sh(ALICE, "sinfo -h -n m2 -o '%T %c'").trim_end(), expected, "{line}");
    }
    home.slow_disk(false);

    // The lab's folder is a mount point, which cannot be removed. `gpun leave` empties it and succeeds.
    lab.gpun("leave");
    assert_eq!(lab.sh(User::Root, "ls -A $GPUN_DIR; umount --lazy $GPUN_DIR"), "");
}

/// Returns a policy that lends the machine on these days. The shell expands `days`.
fn policy_for_days(cluster: &Cluster, days: &str) -> String {
    format!("hours = [\"{}\"]", cluster.sh(ALICE, &format!("echo {days}")).trim())
}

#[test]
fn hours_hold_without_a_controller() {
    let cluster = start_cluster();
    let job = start_counter_on_n1(&cluster, &[]);

    // The machine is lent for three days, which end in a day at the earliest. A job on two nodes cannot be saved, so it
    // starts only if its time limit ends before then.
    set_policy(&cluster, &policy_for_days(&cluster, "$(date -d yesterday +%a)-$(date -d tomorrow +%a)"));
    let long = cluster.sbatch(ALICE, &["-N2", "-t", "4-0", "--wrap", "true"]);
    let short = cluster.sbatch(ALICE, &["-N2", "-t", "1", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(short), "COMPLETED");
    assert!(cluster.sh(ALICE, &format!("gpun why {long}; scancel {long}")).contains("ends within its hours"));

    // The status names the next change: the end of a drain, or else the end of the hours.
    let status = cluster.sh(User::Root, "gpun drain --node n1 --for 2h; gpun status");
    assert!(status.contains("Lending resumes on ") && !status.contains("Lending stops"), "{status}");
    assert!(cluster.sh(User::Root, "gpun resume --node n1").contains("Lending stops on "));

    // Outside its hours the node frees the machine by itself. The job continues when the controller is back.
    cluster.kill("ctl.pid");
    set_policy(&cluster, &policy_for_days(&cluster, "$(date -d '3 days' +%a)"));
    cluster.wait("the machine is free", || cluster.leftovers().cgroups.is_empty().then_some(()));
    cluster.start();
    wait_counting_on(&cluster, job, "n2");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o %E"), "outside of its hours\n");
    finish_counters(&cluster, &[job]);
}

#[test]
fn take_waits_for_no_promise_and_lends_again() {
    let cluster = start_cluster();
    set_policy(&cluster, "promise = \"1h\"");
    let job = start_counter_on_n1(&cluster, &[]);

    // The owner's command lists the cgroups of jobs, and must find none of this cluster's. Its exit code is passed on.
    let ran = cluster.run(
        User::Root,
        "gpun",
        &["take", "--node", "n1", "--", "sh", "-c", "find /sys/fs/cgroup -path '*/gpun_*_n1/job_*' > found; exit 7"],
    );
    assert_eq!(ran.code, 7, "{ran:?}");
    let found = cluster.read("found");
    assert!(Leftovers::node_cgroups(cluster.dir()).iter().all(|group| !found.contains(group)), "{found}");
    let status = cluster.sh(User::Root, "gpun status");
    assert!(
        status.contains("n1 on this machine, lent") && status.contains("before their promised time was up: 1."),
        "{status}"
    );
    cluster.wait_more_lines(&format!("slurm-{job}.out"), 5);

    // A machine that was drained before `gpun take` stays drained.
    let status = cluster.sh(User::Root, "gpun drain --node n1; gpun take --node n1 -- true; gpun status");
    assert!(status.contains("n1 on this machine, taken back"), "{status}");

    wait_counting_on(&cluster, job, "n2");

    // A claim needs no daemon. It starts one only to have a job saved, and only its name ends it.
    cluster.kill("run/gpund-n1.pid");
    cluster.kill("run/gpund-n2.pid");
    cluster.sh(User::Root, "! gpun resume --node n1 && gpun drain --node n1 --now --claim idle");
    assert!(!cluster.sh(User::Root, "gpun status").contains("n1 on this machine"));
    cluster.sh(User::Root, "gpun drain --node n2 --now --claim busy");
    cluster.wait_state(job, "PENDING");
    cluster.start();
    let resumed = cluster.sh(User::Root, "gpun resume --node n1");
    assert!(resumed.contains("The claim idle has n1, and ends with `gpun resume --claim idle`."), "{resumed}");
    cluster.sh(User::Root, "gpun resume --node n1 --claim idle");
    wait_counting_on(&cluster, job, "n1");
    finish_counters(&cluster, &[job]);
}

#[test]
fn a_plain_drain_lets_jobs_finish_and_ends_when_its_time_is_over() {
    let cluster = start_cluster();
    set_policy(&cluster, "");
    let job = start_counter_on_n1(&cluster, &[]);
    cluster.sh(User::Root, "gpun drain --node n1");
    let for_n1 = cluster.sbatch(ALICE, &["-w", "n1", "--wrap", "true"]);
    let for_n2 = cluster.sbatch(ALICE, &["-w", "n2", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(for_n2), "COMPLETED");
    wait_counting_on(&cluster, job, "n1");
    finish_counters(&cluster, &[job]);
    assert_eq!(cluster.shown(job, "Restarts"), "0");
    assert_eq!(cluster.state(for_n1), "PENDING");

    cluster.sh(User::Root, "gpun drain --node n1 --for 1s");
    assert_eq!(cluster.wait_over(for_n1), "COMPLETED");
}

/// A script that installs a fake logind with one desktop session, which begins locked. The file `/run/session` has the
/// properties that a test changes.
const INSTALL_FAKE_LOGIND: &str = r#"set -e
mount -t tmpfs -o mode=755 empty /run; mkdir -p /run/systemd/seats; echo LockedHint=yes > /run/session
mount -t tmpfs -o mode=755 empty /usr/local/sbin; cd /usr/local/sbin
cat > loginctl <<'END'
#!/bin/sh
[ $1 = list-sessions ] && exec echo 7 1000 carol
printf 'Name=carol\nClass=user\nType=wayland\n'; cat /run/session
END
printf '#!/bin/sh\nwhile read -r line; do :; done\n' > systemd-inhibit
chmod +x loginctl systemd-inhibit"#;

/// Returns the number of processes that keep the machine from suspending.
fn count_sleep_inhibitors() -> usize {
    processes(&["systemd-inhibit", "--what=sleep", "--mode=block"]).len()
}

#[test]
fn a_login_takes_the_machine_back_and_guests_keep_it_from_suspending() {
    assert!(Command::new("sh").args(["-c", INSTALL_FAKE_LOGIND]).status().unwrap().success());
    let cluster = start_cluster();
    set_policy(&cluster, "reclaim = \"login\"\nquiet = \"1s\"");
    assert_eq!(count_sleep_inhibitors(), 0);
    let job = start_counter_on_n1(&cluster, &["-w", "n1"]);
    cluster.wait("suspend is blocked", || (count_sleep_inhibitors() == 1).then_some(()));

    // The job leaves when the session is unlocked.
    fs::write("/run/session", "LockedHint=no\n").unwrap();
    cluster.wait_state(job, "PENDING");
    let status = cluster.sh(User::Root, "gpun status");
    assert!(status.contains("somebody works at it (carol in session 7 "), "{status}");
    cluster.wait("the machine may suspend", || (count_sleep_inhibitors() == 0).then_some(()));

    // The job returns when the session is locked again.
    fs::write("/run/session", "LockedHint=yes\n").unwrap();
    wait_counting_on(&cluster, job, "n1");
    finish_counters(&cluster, &[job]);
}

#[test]
fn the_owners_program_frees_its_gpu_and_no_other() {
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2))], "", "");
    let cluster = &world.cluster;
    set_policy(cluster, "quiet = \"1s\"");
    let jobs = [(); 2].map(|()| {
        let job = cluster.sbatch(ALICE, &["--gpus=1", "--wrap", "echo starts; sleep 1000"]);
        cluster.wait("the job runs", || cluster.read(&format!("slurm-{job}.out")).contains("starts").then_some(()));
        job
    });

    let ini = fs::read_to_string(world.path("machines/n1/machine.ini")).unwrap();
    // The driver reports this process as idle on GPU 0, and as a program that computes and renders on GPU 1.
    let pid = std::process::id();
    let with_idle = ini.replacen("[gpu]\n", &format!("[gpu]\ncompute_pids = {pid}:16\n"), 1);
    world.edit("n1", |_| format!("{with_idle}compute_pids = {pid}:100:99\ngraphics_pids = {pid}:100\n"));
    cluster.wait_state(jobs[1], "PENDING");
    let status = world.gpun(&["status"]);
    assert!(status.contains("The policy withholds GPU 1 (used by "), "{status}");
    assert!(status.contains(&format!(", process {pid}, 99 %, 100 MiB).")), "{status}");

    // The GPU is lent again when the owner's program has ended.
    world.edit("n1", |_| ini);
    cluster.wait_state(jobs[1], "RUNNING");
    assert_eq!(jobs.map(|job| cluster.shown(job, "Restarts")), ["0", "1"]);

    // Two claims overlap. The first ends first, and the second outlasts its `gpun take`.
    let take = |gpu: u32| {
        let script = format!("printenv CUDA_VISIBLE_DEVICES > has{gpu}; until [ -e end{gpu} ]; do sleep 0.1; done");
        let mut command = cluster.command(User::Root, "gpun");
        let take = command.args(["take", "--gpu", &gpu.to_string(), "--", "sh", "-c", &script]).spawn().unwrap();
        cluster.wait("the command runs", || (cluster.read(&format!("has{gpu}")).trim() == uuid(gpu)).then_some(()));
        take
    };
    let [mut first, mut second] = [take(0), take(1)];
    let own_process = format!("ends with process {}.", second.id());
    cluster.wait("the command has the claim", || (!world.gpun(&["status"]).contains(&own_process)).then_some(()));
    second.kill().and_then(|()| second.wait()).unwrap();
    cluster.touch("end0");
    assert!(first.wait().unwrap().success());
    world.until(&["status"], "n1 on this machine, GPU 1 taken back by its owner");
    cluster.touch("end1");
    for job in jobs {
        cluster.wait_state(job, "RUNNING");
    }

    // A second cluster does not get these GPUs.
    let other = Cluster::empty();
    let root = world.path("machines/n1");
    fs::write(other.dir().join("gpunion.toml"), format!("[[node]]\nname = \"m1\"\ndriver_root = {root:?}\n")).unwrap();
    let refused = other.run(User::Root, "gpun", &["up"]);
    assert!(refused.code == 1 && refused.err.contains("already offers this machine's GPU"), "{refused:?}");
}

/// Returns the CPU time that a running job may take in each tenth of a second.
fn cpu_quota_us(cluster: &Cluster, job: u32) -> Option<u64> {
    for group in cluster.leftovers().cgroups {
        if !group.ends_with(&format!("/job_{job}")) {
            continue;
        }
        // These are the files of cgroup v2 and v1.
        for file in ["cpu.max", "cpu.cfs_quota_us"] {
            if let Ok(text) = fs::read_to_string(format!("{group}/{file}")) {
                return text.split_whitespace().next()?.parse().ok();
            }
        }
    }
    None
}

#[test]
fn guests_leave_when_memory_is_short_and_are_the_kernels_first_choice() {
    let cluster = start_cluster();
    set_policy(&cluster, "quiet = \"1s\"\npromise = \"1h\"");
    let job = start_counter_on_n1(&cluster, &[]);
    assert_eq!(
        cpu_quota_us(&cluster, job),
        Some(100_000),
        "the node's CPUs are configured, so the job is held to its one CPU"
    );
    let print_oom_score = format!("srun -Q --overlap --jobid {job} cat /proc/self/oom_score_adj");
    assert_eq!(cluster.sh(ALICE, &print_oom_score), "1000\n");

    // A fake `/proc/meminfo` reports that memory is short. The job leaves, despite the promise.
    fs::write(cluster.work().join("meminfo"), "MemTotal: 1024000 kB\nMemAvailable: 50000 kB\n").unwrap();
    cluster.sh(User::Root, "gpun drain --node n2; mount --make-private /proc; mount --bind meminfo /proc/meminfo");
    cluster.wait_state(job, "PENDING");
    assert_eq!(cluster.sh(ALICE, "sinfo -h -n n1 -o %E"), "its memory has run short\n");

    // A restarted daemon reads the machine's size from the same file, and keeps a reserve.
    cluster.kill("run/gpund-n1.pid");
    cluster.start();
    cluster.wait("a tenth of the memory is kept back", || {
        (cluster.sh(ALICE, "sinfo -h -n n1 -o %m") == "900\n").then_some(())
    });

    // With enough memory the job returns, and is again the kernel's first choice to kill.
    cluster.sh(User::Root, "umount --lazy /proc/meminfo");
    wait_counting_on(&cluster, job, "n1");
    assert_eq!(cluster.sh(ALICE, &print_oom_score), "1000\n");
    finish_counters(&cluster, &[job]);
}

#[test]
fn a_job_that_is_too_slow_to_save_is_told_once_and_so_is_the_owner() {
    let cluster = start_cluster();
    set_policy(&cluster, "grace = \"30s\"");
    let job = start_counter_on_n1(&cluster, &[]);
    let status = || cluster.run(User::Root, "gpun", &["status"]).out;
    let is_slow = || cluster.run(ALICE, "gpun", &["why", &job.to_string()]).out.contains("grace of 30 s leaves 29 s");
    let warnings = || cluster.read(&format!("slurm-{job}.out")).matches("unlikely to be saved").count();
    let speed_file = cluster.dir().join("nodes/n1/dump-speed.json");
    cluster.wait("the drain is forecast", || status().contains("would take about ").then_some(()));

    for _ in 0..2 {
        fs::write(&speed_file, "10").unwrap();
        cluster.wait("the job is found to be too slow", || (is_slow() && warnings() > 0).then_some(()));
        let shown = status();
        assert!(shown.contains("would take up to 60 s") && shown.contains("which is too long"), "{shown}");
        fs::remove_file(&speed_file).unwrap();
        cluster.wait("the job fits again", || (!is_slow()).then_some(()));
    }
    assert_eq!(warnings(), 1);
    finish_counters(&cluster, &[job]);
}
