//! Tests a cluster with controllers on three machines, any of which may be cut off, lose its disk, be restored or
//! leave. A fourth machine is the login node.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{Campus, History, Site, Stop, User, add_account, rounds};
use gpun_host::folders::CLUSTER_KEY_FILE;
use gpun_proto::{pb, peers, quick::CallError};

pub(crate) const TOML: &str =
    "[cluster]\nname = \"three\"\nnode_down_s = 10\nmin_job_age_s = 3600\ndef_mem_per_cpu = 100\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// The arguments of `sbatch` for a job that never runs.
const HELD_JOB: &[&str] = &["-H", "-o", "/dev/null", "--wrap", "true"];

/// Runs a command as root, checks that it succeeds, and returns its output. `args` is split at spaces.
fn run_as_root(site: &Site, command: &str, args: &str) -> String {
    let ran = site.run(User::Root, command, &args.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{command} {args}: {ran:?}\n{}", site.logs());
    ran.out
}

/// Submits a job on the machine `from`, waits until it has completed on `node`, and returns its id.
fn run_a_job_on(node: &Site, from: &Site) -> u32 {
    let job = from.sbatch(ALICE, &["-w", &node.name, "-o", "/dev/null", "--wrap", "true"]);
    assert_eq!(from.wait_over(job), "COMPLETED");
    job
}

/// Waits until the commands of an ordinary user work on a machine.
#[track_caller]
fn wait_until_users_are_served(site: &Site) {
    site.wait(&format!("the users of {} are served", site.name), || {
        (site.run(ALICE, "sinfo", &[]).code == 0).then_some(())
    });
}

/// Checks that a machine on which no controller runs passes a user's REST request on to one.
#[track_caller]
fn assert_rest_is_passed_on(site: &Site, user: User) {
    let ping = site.sh(user, "curl -s --unix-socket $GPUN_DIR/rest.sock http://any/slurm/v0.0.42/ping");
    assert!(ping.contains(r#""pinged":"UP""#), "{ping}");
}

/// Submits and lists jobs on one machine until `stop` is set.
pub(crate) fn run_client(site: &Site, history: &History, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        // Submissions fail while the machine is cut off.
        let _ = history.submit(site);
        history.list(site);
        thread::sleep(Duration::from_millis(400));
    }
}

/// Waits until the clients have had five more jobs accepted. `when` describes the situation for the failure message.
#[track_caller]
pub(crate) fn wait_for_more_jobs(login: &Site, history: &History, when: &str) {
    let before = history.jobs().len();
    login.wait(&format!("jobs are accepted {when}"), || (history.jobs().len() >= before + 5).then_some(()));
}

fn cut_off_leader(campus: &Campus, history: &History) {
    let login = &campus.0[3];
    let leader = campus.leader(login);
    campus.split(&[leader]);
    wait_for_more_jobs(login, history, "while the leader is cut off");
    campus.split(&[]);
    campus.wait_whole(3);
}

/// Kills the leader and removes its state. It must then come back as a new member, not under its old number.
fn lose_leaders_disk(campus: &Campus, history: &History) {
    let login = &campus.0[3];
    let leader = campus.leader(login);
    leader.kill("ctl.pid");
    wait_for_more_jobs(login, history, "after the leader's death");
    let old_number = leader.number();
    fs::remove_dir_all(leader.dir().join("state")).unwrap();
    let said = leader.try_gpun("up").err;
    assert!(said.contains(&format!("`gpun controller replace {old_number}`")), "{said}");
    leader.gpun(&format!("controller replace {old_number}"));
    assert!(leader.number() > old_number.max(3), "a number was used again");
    campus.wait_whole(3);
}

/// Kills the leader while all controllers have slow disks, and leaves it dead.
fn kill_leader_on_slow_disks(campus: &Campus, history: &History) {
    let [controllers @ .., login] = &campus.0;
    for site in controllers {
        site.slow_disk(true);
    }
    wait_for_more_jobs(login, history, "on slow disks");
    campus.leader(login).kill("ctl.pid");
    wait_for_more_jobs(login, history, "after an election on slow disks");
    for site in controllers {
        site.slow_disk(false);
    }
}

/// Powers all controllers' machines off, and starts them again at the same time.
fn cut_power(campus: &Campus, history: &History) {
    let [controllers @ .., login] = &campus.0;
    for site in controllers {
        site.power_off();
    }
    thread::scope(|scope| {
        for site in controllers {
            scope.spawn(move || site.gpun("up"));
        }
    });
    campus.wait_whole(3);
    wait_for_more_jobs(login, history, "after a power cut");
}

/// Returns how many lines one attempt of the job in [`cut_off_leader_with_a_job`] has written. The first is `"0"`.
fn count_beats(login: &Site, attempt: &str) -> usize {
    login.read("beats").lines().filter(|line| *line == attempt).count()
}

/// Cuts off the leader together with the login node, on which a job runs. The majority starts that job elsewhere, and
/// its two attempts must never run at the same time.
fn cut_off_leader_with_a_job(campus: &Campus) {
    let login = &campus.0[3];
    let leader = campus.leader(login);
    let other = campus.other_than(leader);
    assert_rest_is_passed_on(login, User::Root);

    // The other nodes are drained for a moment, so that the job starts on the login node.
    run_as_root(login, "scontrol", "update node=m[1-3] state=drain reason=test");
    let script = "while :; do echo ${SLURM_RESTART_COUNT:-0} >> beats; sleep 0.05; done";
    let job = login.sbatch(ALICE, &["-o", "/dev/null", "--wrap", script]);
    login.wait("the job runs", || (count_beats(login, "0") > 0).then_some(()));
    run_as_root(login, "scontrol", "update node=m[1-3] state=resume");

    campus.split(&[leader, login]);
    other.wait("the job runs elsewhere", || (count_beats(login, "1") > 10).then_some(()));
    let ran = login.run(ALICE, "sinfo", &[]);
    assert!(ran.code != 0, "a leader without a majority has answered: {ran:?}");

    campus.split(&[]);
    campus.wait_whole(3);
    login.wait_more_lines("beats", 10);
    assert!(login.read("beats").lines().is_sorted(), "the first attempt has continued: {}", login.read("beats"));
    other.wait("the job is cancelled", || (other.run(ALICE, "scancel", &[&job.to_string()]).code == 0).then_some(()));
}

/// Returns a line with the id, name, state and submission time of each job.
fn list_jobs(site: &Site) -> String {
    run_as_root(site, "squeue", "-h -t all -S i -o %i|%j|%T|%V")
}

/// Returns the distinct values in one column of [`list_jobs`].
fn distinct_values(jobs: &str, column: usize) -> BTreeSet<&str> {
    jobs.lines().map(|line| line.split('|').nth(column).unwrap()).collect()
}

/// Returns [`list_jobs`] once nothing runs. Each submission has used a different name.
pub(crate) fn assert_each_job_exists_once(login: &Site, history: &History) -> String {
    login.wait("nothing runs", || run_as_root(login, "squeue", "-h -t R,CG").is_empty().then_some(()));
    let jobs = list_jobs(login);
    let ids = distinct_values(&jobs, 0);
    let names = distinct_values(&jobs, 1);
    assert!(history.jobs().iter().all(|job| ids.contains(job.to_string().as_str())), "a job is lost");
    assert_eq!(names.len(), ids.len(), "a job exists twice");
    jobs
}

#[test]
fn soak_only_three_machines_survive_what_happens_to_one() {
    let campus = Campus::up(TOML);
    let login = &campus.0[3];

    // A client on each machine keeps submitting jobs during all faults.
    let history = History::default();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let history = &history;
        let stop = &stop;
        let _stop_clients = Stop(stop);
        for site in &campus.0 {
            scope.spawn(move || run_client(site, history, stop));
        }
        for _ in 0..rounds(1, 5) {
            cut_off_leader(&campus, history);
            lose_leaders_disk(&campus, history);
            kill_leader_on_slow_disks(&campus, history);
            cut_power(&campus, history);
        }
        cut_off_leader_with_a_job(&campus);
    });

    let jobs = assert_each_job_exists_once(login, &history);
    history.assert_linear();

    // The leader is removed twice, so that each controller has shown its own replica.
    for remaining in [2, 1] {
        let leader = campus.leader(login);
        // The first removal is ordered on the leader's own machine, and the second on another.
        let ordering_site = if remaining == 2 { leader } else { login };
        let said = ordering_site.gpun(&format!("controller remove {}", leader.number()));
        assert!(said.contains(&format!("{remaining} remain")), "{said}");
        assert_eq!(list_jobs(login), jobs, "replicas differ");
        leader.wait("the removed controller's machine has no key", || {
            (!leader.dir().join(CLUSTER_KEY_FILE).exists()).then_some(())
        });
        wait_until_users_are_served(leader);
    }
    for site in &campus.0 {
        run_a_job_on(site, login);
    }
}

#[test]
fn soak_jobs_are_accepted_and_started_when_the_leaders_machine_is_gone() {
    let campus = Campus::up("[cluster]\nname = \"three\"\n");
    let login = &campus.0[3];
    let mut slowest_submission = Duration::ZERO;
    let mut slowest_completion = Duration::ZERO;
    for round in 0..rounds(2, 20) {
        campus.wait_whole(3);
        let leader = campus.leader(login);
        // The job is submitted on the login node and on a surviving controller's machine in turn.
        let from = if round % 2 == 0 { login } else { campus.other_than(leader) };
        campus.split(&[leader]);
        let cut_off = Instant::now();
        let job = from.sbatch(ALICE, &["-w", &login.name, "-o", "/dev/null", "--wrap", "true"]);
        slowest_submission = slowest_submission.max(cut_off.elapsed());
        assert_eq!(from.wait_over(job), "COMPLETED");
        slowest_completion = slowest_completion.max(cut_off.elapsed());
        campus.split(&[]);
    }
    println!(
        "soak: the next sbatch after the leader's machine is gone, at worst = {} ms",
        slowest_submission.as_millis()
    );
    println!("soak: that job has run, at worst = {} ms", slowest_completion.as_millis());
}

#[test]
fn a_backup_comes_back_on_a_machine_that_has_begun_another_cluster() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;

    // The backup has a held job. That job and another one run after the backup was made.
    let held_job = login.sbatch(ALICE, &["-H", "-w", "m4", "-o", "/dev/null", "--wrap", "true"]);
    let backup = second.work().join("backup").display().to_string();
    second.gpun(&format!("controller backup {backup}"));
    run_as_root(login, "scontrol", &format!("release {held_job}"));
    assert_eq!(login.wait_over(held_job), "COMPLETED");
    let last_job = run_a_job_on(login, login);
    login.wait("the node has forgotten both jobs", || {
        (fs::read_dir(login.dir().join("nodes/m4/jobs")).unwrap().count() == 0).then_some(())
    });

    // All controllers are lost. One machine starts a new cluster before the backup is restored on it.
    for site in [first, second, third] {
        site.power_off();
    }
    fs::remove_dir_all(second.dir()).unwrap();
    fs::create_dir(second.dir()).unwrap();
    second.begin("");
    second.gpun("down");
    fs::remove_dir_all(second.dir().join("state")).unwrap();
    second.gpun(&format!("controller restore {backup}"));
    second.gpun("up");

    login.wait_state(held_job, "PENDING");
    run_as_root(login, "scontrol", &format!("release {held_job}"));
    assert_eq!(
        login.wait_over(held_job),
        "COMPLETED",
        "the job must run although its node has already seen that attempt"
    );
    assert!(run_a_job_on(login, login) > last_job, "a job's number is used again");

    // A machine that had a controller before the restore finds that it is only a node.
    third.gpun("up");
    assert_eq!(third.number(), 0);
    run_a_job_on(third, third);
}

fn partition_time_limit(site: &Site) -> String {
    site.run(User::Root, "sinfo", &["-h", "-o", "%l"]).out
}

#[test]
fn a_node_becomes_a_controller_and_settings_are_changed_on_any_machine() {
    let campus = Campus::empty();
    let [first, second, third, login] = &campus.0;
    first.begin(&format!("{TOML}[[partition]]\nname = \"main\"\n"));
    add_account("alice", 61001);
    login.join(first, "--submit");

    // A job runs on m2 while that machine becomes a controller.
    second.join(first, "--for 1h");
    let job = first.sbatch(ALICE, &["-w", "m2", "-o", "/dev/null", "--wrap", "until [ -e go ]; do sleep 0.1; done"]);
    first.wait_state(job, "RUNNING");
    second.join(first, "--controller");
    third.join(first, "--controller");

    // A change in the third machine's file takes effect when its daemons restart.
    let file = third.dir().join("gpunion.toml");
    let changed = fs::read_to_string(&file).unwrap().replace("name = \"main\"", "name = \"main\"\nmax_time = \"7:00\"");
    fs::write(file, changed).unwrap();
    third.gpun("down");
    third.gpun("up");
    login.wait("the change is in effect", || (partition_time_limit(login) == "7:00\n").then_some(()));

    // A change through `scontrol` stays in effect, whatever the next leader's own file says.
    run_as_root(login, "scontrol", "update partition=main MaxTime=9:00");
    for site in [first, second, third] {
        site.kill("ctl.pid");
        campus.leader(login);
        assert_eq!(partition_time_limit(login), "9:00\n");
        site.gpun("up");
    }
    first.touch("go");
    assert_eq!(login.wait_over(job), "COMPLETED");
    assert_eq!(login.shown(job, "Restarts"), "0");

    // While one controller is silent, another cannot be removed.
    third.kill("ctl.pid");
    login.wait("the third controller is listed as silent", || {
        run_as_root(login, "gpun", "controller list").contains(" silent ").then_some(())
    });
    let said = login.try_gpun("controller remove 2").err;
    assert!(said.contains("controller 3 is not responding"), "{said}");
}

#[test]
fn users_of_a_machine_whose_controller_is_down_are_served_by_the_others() {
    let campus = Campus::empty();
    let [first, second, third, login] = &campus.0;
    first.begin(TOML);
    add_account("alice", 61001);
    login.join(first, "--submit");
    third.join(first, "--for 1h");
    assert!(third.run(ALICE, "sbatch", HELD_JOB).code != 0, "a lent machine's user has submitted");
    second.join(first, "--controller");
    third.join(first, "--controller");
    campus.wait_whole(3);

    // The controller is killed on the leader's machine, and then on the machine that had been lent. Their users keep
    // their own identities and rights.
    for site in [first, third] {
        site.kill("ctl.pid");
        wait_until_users_are_served(site);
        let job = site.sbatch(ALICE, HELD_JOB);
        assert_eq!(run_as_root(login, "squeue", &format!("-h -j {job} -o %U")), "61001\n");
        assert!(site.run(BOB, "scancel", &[&job.to_string()]).code != 0, "another user has cancelled it");
        assert!(site.run(ALICE, "gpun", &["invite"]).code != 0, "a user has invited a machine");
        run_as_root(site, "scancel", &job.to_string());
        assert_eq!(site.sh(ALICE, &format!("srun -w {} id -u", site.name)).trim(), "61001");
        assert_rest_is_passed_on(site, ALICE);
        site.gpun("up");
        campus.wait_whole(3);
    }

    // The restarted controller serves its sockets itself, so users do not need the node's daemon.
    third.kill("run/gpund-m3.pid");
    third.sbatch(ALICE, HELD_JOB);
    third.gpun("up");

    // On a controller's machine too, an id with another name is not the cluster's user.
    third.kill("ctl.pid");
    wait_until_users_are_served(third);
    third.up_with_accounts(&fs::read_to_string("/etc/passwd").unwrap().replace("alice:", "carol:"));
    third.wait("Carol is refused", || {
        third.run(ALICE, "squeue", &[]).err.contains("61001 is carol on this machine").then_some(())
    });

    // The key that a removed controller leaves behind does not let its users in.
    third.kill("ctl.pid");
    wait_until_users_are_served(third);
    first.gpun("controller remove 3");
    first.gpun("machines remove m3");
    third.wait("the users of m3 are shut out", || (third.run(ALICE, "sinfo", &[]).code != 0).then_some(()));
}

/// Adds a line to `[cluster]`, restarts the machine's daemons, and returns the warnings of `gpun up`.
fn add_and_restart(site: &Site, line: &str) -> String {
    let file = site.dir().join("gpunion.toml");
    let changed = fs::read_to_string(&file).unwrap().replace("[cluster]\n", &format!("[cluster]\n{line}\n"));
    fs::write(file, changed).unwrap();
    site.gpun("down --keep-jobs");
    let ran = site.try_gpun("up");
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.err
}

/// Returns whether `scontrol show config` shows this value for `key`.
fn has_setting(site: &Site, key: &str, value: &str) -> bool {
    let shown = site.run(User::Root, "scontrol", &["show", "config"]).out;
    shown.lines().any(|line| line.split_whitespace().take(3).eq([key, "=", value]))
}

#[test]
fn an_outdated_file_does_not_undo_newer_settings() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;
    let said = add_and_restart(second, "kill_wait_s = 7");
    assert!(!said.contains("not in effect"), "{said}");
    login.wait("the change is in effect", || has_setting(login, "KillWait", "7").then_some(()));

    // The first machine's file lacks that change, so its own change is refused.
    let difference = "[cluster] kill_wait_s: 7 in the cluster, not set in the file";
    let said = add_and_restart(first, "max_array_size = 77");
    assert!(said.contains(difference) && said.contains("`gpun controller settings --force`"), "{said}");
    first.wait("its controller refuses the file", || first.logs().contains(difference).then_some(()));
    let compared = first.try_gpun("controller settings");
    assert!(
        compared.code == 1 && compared.out.contains("max_array_size: not set in the cluster, 77 in"),
        "{compared:?}"
    );
    assert!(
        has_setting(login, "KillWait", "7") && !has_setting(login, "MaxArraySize", "77"),
        "an outdated file is in effect"
    );

    // Once the file has both changes, it takes effect.
    let said = add_and_restart(first, "kill_wait_s = 7");
    assert!(!said.contains("not in effect"), "{said}");
    login.wait("both changes are in effect", || {
        (has_setting(login, "KillWait", "7") && has_setting(login, "MaxArraySize", "77")).then_some(())
    });
    first.gpun("controller settings");
    assert!(first.try_gpun("controller settings --json").err.contains("has no --json"));

    // A misspelt key is refused, even with `--force`.
    let file = first.dir().join("gpunion.toml");
    let valid_toml = fs::read_to_string(&file).unwrap();
    fs::write(&file, valid_toml.replace("kill_wait_s", "kill_wiat_s")).unwrap();
    for line in ["controller settings", "controller settings --force"] {
        let ran = first.try_gpun(line);
        assert!(ran.code == 1 && ran.err.contains("unknown field `kill_wiat_s`"), "{ran:?}");
    }
    fs::write(&file, valid_toml).unwrap();

    // Root can force the third machine's unchanged file on the cluster, which undoes both changes.
    assert_ne!(third.run(ALICE, "gpun", &["controller", "settings", "--force"]).code, 0);
    assert!(third.gpun("controller settings --force").contains(difference));
    assert!(has_setting(login, "KillWait", "30") && !has_setting(login, "MaxArraySize", "77"));

    // The file in this backup is outdated, and its machine leads alone after the restore.
    let backup = second.work().join("backup").display().to_string();
    second.gpun(&format!("controller backup {backup}"));
    for site in [first, second, third] {
        site.power_off();
    }
    fs::remove_dir_all(second.dir()).unwrap();
    second.gpun(&format!("controller restore {backup}"));
    let said = second.try_gpun("up").err;
    assert!(said.contains("kill_wait_s: not set in the cluster, 7 in the file"), "{said}");
    login.wait("the restored cluster has its settings", || has_setting(login, "KillWait", "30").then_some(()));
}

/// Calls the controllers as one of them would, with the cluster key that is in `folder`.
fn call_with_key(folder: &Path, addresses: &[String]) -> Result<pb::ShowMembersReply, CallError> {
    peers::ask(folder, addresses, |client| client.show_members(&pb::ShowMembersRequest {}))
}

/// Returns the public key that a machine trusts.
fn public_key(site: &Site) -> String {
    fs::read_to_string(site.dir().join("cluster.pub")).unwrap()
}

#[test]
fn after_a_rekey_the_old_key_opens_nothing() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;

    // A copy of the key is enough to call the controllers.
    let leaked = tempfile::tempdir().unwrap();
    fs::copy(first.dir().join(CLUSTER_KEY_FILE), leaked.path().join(CLUSTER_KEY_FILE)).unwrap();
    let addresses = [first, second, third].map(|site| format!("{}:6817", site.machine.address()));
    call_with_key(leaked.path(), &addresses).expect("the copied key is still valid");

    // A rekey needs root, and all controllers.
    assert_ne!(first.run(ALICE, "gpun", &["controller", "rekey"]).code, 0);
    third.kill("ctl.pid");
    let said = first.try_gpun("controller rekey").err;
    assert!(said.contains("controller 3 has not accepted the new key"), "{said}");
    third.gpun("up");
    campus.wait_whole(3);

    // The login node is down during the rekey, so it keeps the old key. An earlier invitation becomes invalid.
    login.gpun("down --keep-jobs");
    let invitation = first.gpun("invite");
    let said = second.gpun("controller rekey");
    let invitation = invitation.split_whitespace().last().unwrap();
    let dir = login.work().join("late");
    let refused = login.try_gpun(&format!("join {invitation} --name late --dir {}", dir.display())).err;
    assert!(refused.contains(&gpun_core::Refusal::Invitation.to_string()), "{refused}");
    assert!(said.contains("trust the old key") && said.contains("m4"), "{said}");
    assert_ne!(public_key(login), public_key(first));

    // The call with the old key retries until its timeout, so it runs beside the checks that the cluster still works.
    thread::scope(|scope| {
        scope.spawn(|| assert!(call_with_key(leaked.path(), &addresses).is_err(), "the old key is still accepted"));
        login.gpun("up");
        login.wait("the node that was away has the key", || (public_key(login) == public_key(first)).then_some(()));
        let leader = campus.leader(login);
        leader.kill("ctl.pid");
        login.sbatch(ALICE, HELD_JOB);
        leader.gpun("up");
        for site in &campus.0 {
            run_a_job_on(site, login);
        }
    });

    // The last machine to stop has no majority, and needs none because it has no job to requeue.
    for site in [first, second, third] {
        assert!(site.gpun("down").contains(" is down"));
    }
}
