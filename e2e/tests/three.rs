//! Controllers on three machines: any of them may be cut off, burn, be restored or leave.

use std::{
    collections::BTreeSet,
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{Campus, History, Site, Stop, User, assert_safe, assert_safe_eq, rounds};
use gpun_proto::{folders::CLUSTER_KEY_FILE, pb, peers};

const TOML: &str = "[cluster]\nname = \"three\"\nnode_down_s = 10\nmin_job_age_s = 3600\ndef_mem_per_cpu = 100\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
const HELD: &[&str] = &["-H", "-o", "/dev/null", "--wrap", "true"];

fn out(site: &Site, command: &str, args: &str) -> String {
    let ran = site.run(User::Root, command, &args.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{command} {args}: {ran:?}\n{}", site.logs());
    ran.out
}

fn run_a_job_on(node: &Site, from: &Site) -> u32 {
    let job = from.sbatch(ALICE, &["-w", &node.name, "-o", "/dev/null", "--wrap", "true"]);
    assert_eq!(from.wait_over(job), "COMPLETED");
    job
}

/// The leader is cut off with the login node, on which a job runs that is then started elsewhere.
fn split_with_a_job(campus: &Campus) {
    let login = &campus.0[3];
    let (leader, other) = (campus.leader(login), campus.other_than(campus.leader(login)));
    let beat = "while :; do echo ${SLURM_RESTART_COUNT:-0} >> beats; sleep 0.05; done";
    let ping = login.sh(User::Root, "curl -s --unix-socket $GPUN_DIR/rest.sock http://any/slurm/v0.0.42/ping");
    assert!(ping.contains(r#""pinged":"UP""#), "a login node passes it on: {ping}");
    out(login, "scontrol", "update node=m[1-3] state=drain reason=test");
    let job = login.sbatch(ALICE, &["-o", "/dev/null", "--wrap", beat]);
    let beats = |run: &str| login.read("beats").lines().filter(|line| *line == run).count();
    login.wait("it runs", || (beats("0") > 0).then_some(()));
    out(login, "scontrol", "update node=m[1-3] state=resume");
    campus.split(&[leader, login]);
    other.wait("it runs elsewhere", || (beats("1") > 10).then_some(()));
    let ran = login.run(ALICE, "sinfo", &[]);
    assert_safe!(ran.code != 0, "a leader without a majority has answered: {ran:?}");
    campus.split(&[]);
    campus.wait_whole(3);
    login.wait_more_lines("beats", 10);
    assert_safe!(login.read("beats").lines().is_sorted(), "the first run went on: {}", login.read("beats"));
    other.wait("it is cancelled", || (other.run(ALICE, "scancel", &[&job.to_string()]).code == 0).then_some(()));
}

#[test]
fn soak_three_machines_survive_what_happens_to_one() {
    let campus = Campus::up(TOML);
    let (controllers, login) = (&campus.0[..3], &campus.0[3]);
    let (history, stop) = (History::default(), AtomicBool::new(false));
    let more_jobs = |what: &str| {
        let before = history.jobs().len();
        login.wait(&format!("jobs are accepted {what}"), || (history.jobs().len() >= before + 5).then_some(()));
    };
    thread::scope(|scope| {
        let _running = Stop(&stop);
        for site in &campus.0 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    // On a machine that is cut off it fails.
                    let _ = history.submit(site);
                    history.list(site);
                    thread::sleep(Duration::from_millis(400));
                }
            });
        }
        for _ in 0..rounds(1, 5) {
            let leader = campus.leader(login);
            campus.split(&[leader]);
            more_jobs("while the leader is cut off");
            campus.split(&[]);
            campus.wait_whole(3);

            let leader = campus.leader(login);
            leader.kill("ctl.pid");
            more_jobs("after the leader's death");
            let old = leader.number();
            fs::remove_dir_all(leader.dir().join("state")).unwrap();
            let said = leader.try_gpun("up").err;
            assert_safe!(said.contains(&format!("`gpun controller replace {old}`")), "{said}");
            leader.gpun(&format!("controller replace {old}"));
            assert_safe!(leader.number() > old.max(3), "a number was used again");
            campus.wait_whole(3);

            controllers.iter().for_each(|site| site.slow_disk(true));
            more_jobs("on slow disks");
            let leader = campus.leader(login);
            leader.kill("ctl.pid");
            more_jobs("after an election on slow disks");
            controllers.iter().for_each(|site| site.slow_disk(false));

            controllers.iter().for_each(|site| site.power_off());
            thread::scope(|scope| controllers.iter().for_each(|site| drop(scope.spawn(|| site.gpun("up")))));
            campus.wait_whole(3);
            more_jobs("after a power cut");
        }
        split_with_a_job(&campus);
    });

    // Each leader shows its own replica, and then leaves.
    let jobs = || out(login, "squeue", "-h -t all -S i -o %i|%j|%T|%V");
    login.wait("nothing runs", || out(login, "squeue", "-h -t R,CG").is_empty().then_some(()));
    let first = jobs();
    let column = |at: usize| first.lines().map(|line| line.split('|').nth(at).unwrap()).collect::<BTreeSet<_>>();
    let (ids, names) = (column(0), column(1));
    assert_safe!(history.jobs().iter().all(|job| ids.contains(job.to_string().as_str())), "a job is lost");
    assert_safe_eq!(names.len(), ids.len(), "a job exists twice");
    history.assert_linear();
    for left in [2, 1] {
        let leader = campus.leader(login);
        // On its own machine, and from another.
        let said = if left == 2 { leader } else { login }.gpun(&format!("controller remove {}", leader.number()));
        assert!(said.contains(&format!("{left} remain")), "{said}");
        assert_safe_eq!(jobs(), first, "replicas differ");
        leader.wait("its machine is a node only", || (!leader.dir().join(CLUSTER_KEY_FILE).exists()).then_some(()));
        leader.wait("its users are served", || (leader.run(ALICE, "sinfo", &[]).code == 0).then_some(()));
    }
    campus.0.iter().for_each(|site| _ = run_a_job_on(site, login));
}

#[test]
fn soak_jobs_are_accepted_and_started_when_the_leaders_machine_is_gone() {
    let campus = Campus::up("[cluster]\nname = \"three\"\n");
    let login = &campus.0[3];
    let (mut accepted, mut ran) = (Duration::ZERO, Duration::ZERO);
    for round in 0..rounds(2, 20) {
        campus.wait_whole(3);
        let leader = campus.leader(login);
        let from = if round % 2 == 0 { login } else { campus.other_than(leader) };
        campus.split(&[leader]);
        let gone = Instant::now();
        let job = from.sbatch(ALICE, &["-w", &login.name, "-o", "/dev/null", "--wrap", "true"]);
        accepted = accepted.max(gone.elapsed());
        assert_eq!(from.wait_over(job), "COMPLETED");
        ran = ran.max(gone.elapsed());
        campus.split(&[]);
    }
    println!("soak: the next sbatch after the leader's machine is gone, at worst = {} ms", accepted.as_millis());
    println!("soak: that job has run, at worst = {} ms", ran.as_millis());
}

#[test]
fn a_backup_comes_back_on_a_machine_that_has_begun_another_cluster() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;
    let waits = login.sbatch(ALICE, &["-H", "-w", "m4", "-o", "/dev/null", "--wrap", "true"]);
    let backup = second.work().join("backup").display().to_string();
    second.gpun(&format!("controller backup {backup}"));
    let release = || out(login, "scontrol", &format!("release {waits}"));
    release();
    assert_eq!(login.wait_over(waits), "COMPLETED");
    let last = run_a_job_on(login, login);
    login.wait("the node has forgotten them", || {
        (fs::read_dir(login.dir().join("nodes/m4/jobs")).unwrap().count() == 0).then_some(())
    });

    [first, second, third].iter().for_each(|site| site.power_off());
    fs::remove_dir_all(second.dir()).unwrap();
    fs::create_dir(second.dir()).unwrap();
    second.begin("");
    second.gpun("down");
    fs::remove_dir_all(second.dir().join("state")).unwrap();
    second.gpun(&format!("controller restore {backup}"));
    second.gpun("up");
    login.wait_state(waits, "PENDING");
    release();
    assert_eq!(login.wait_over(waits), "COMPLETED", "the node has had that attempt");
    assert_safe!(run_a_job_on(login, login) > last, "a job's number is used again");
    // A controller of before finds that it is none any more.
    third.gpun("up");
    assert_eq!(third.number(), 0);
    run_a_job_on(third, third);
}

#[test]
fn a_node_becomes_a_controller_and_settings_are_changed_on_any_machine() {
    let campus = Campus::empty();
    let [first, second, third, login] = &campus.0;
    first.begin(&format!("{TOML}[[partition]]\nname = \"main\"\n"));
    login.join(first, "--submit");
    second.join(first, "--for 1h");
    let job = first.sbatch(ALICE, &["-w", "m2", "-o", "/dev/null", "--wrap", "until [ -e go ]; do sleep 0.1; done"]);
    first.wait_state(job, "RUNNING");
    second.join(first, "--controller");
    third.join(first, "--controller");

    let file = third.dir().join("gpunion.toml");
    let changed = fs::read_to_string(&file).unwrap().replace("name = \"main\"", "name = \"main\"\nmax_time = \"7:00\"");
    fs::write(file, changed).unwrap();
    third.gpun("down");
    third.gpun("up");
    let limit = || login.run(User::Root, "sinfo", &["-h", "-o", "%l"]).out;
    login.wait("the change is in effect", || (limit() == "7:00\n").then_some(()));
    // No new leader brings back what its own file says.
    out(login, "scontrol", "update partition=main MaxTime=9:00");
    for site in [first, second, third] {
        site.kill("ctl.pid");
        campus.leader(login);
        assert_eq!(limit(), "9:00\n");
        site.gpun("up");
    }
    first.touch("go");
    assert_eq!(login.wait_over(job), "COMPLETED");
    assert_eq!(login.shown(job, "Restarts"), "0");

    third.kill("ctl.pid");
    login.wait("it is missed", || out(login, "gpun", "controller list").contains(" silent ").then_some(()));
    let said = login.try_gpun("controller remove 2").err;
    assert!(said.contains("controller 3 does not answer"), "{said}");
}

#[test]
fn users_of_a_machine_whose_controller_is_down_are_served_by_the_others() {
    let campus = Campus::empty();
    let [first, second, third, login] = &campus.0;
    first.begin(TOML);
    login.join(first, "--submit");
    third.join(first, "--for 1h");
    assert_safe!(third.run(ALICE, "sbatch", HELD).code != 0, "a lent machine's user has submitted");
    second.join(first, "--controller");
    third.join(first, "--controller");
    campus.wait_whole(3);

    // The leader's machine, and one that was lent before.
    for site in [first, third] {
        site.kill("ctl.pid");
        site.wait("its users are served", || (site.run(ALICE, "sinfo", &[]).code == 0).then_some(()));
        let job = site.sbatch(ALICE, HELD);
        assert_safe_eq!(out(login, "squeue", &format!("-h -j {job} -o %U")), "61001\n");
        assert_safe!(site.run(BOB, "scancel", &[&job.to_string()]).code != 0, "another user has cancelled it");
        assert_safe!(site.run(ALICE, "gpun", &["invite"]).code != 0, "a user has invited a machine");
        out(site, "scancel", &job.to_string());
        assert_eq!(site.sh(ALICE, &format!("srun -w {} id -u", site.name)).trim(), "61001");
        let ping = site.sh(ALICE, "curl -s --unix-socket $GPUN_DIR/rest.sock http://any/slurm/v0.0.42/ping");
        assert!(ping.contains(r#""pinged":"UP""#), "{ping}");
        site.gpun("up");
        campus.wait_whole(3);
    }
    // The controller has its sockets back.
    third.kill("run/gpund-m3.pid");
    third.sbatch(ALICE, HELD);
    third.gpun("up");

    // The key that a removed controller leaves behind does not let its users in.
    third.kill("ctl.pid");
    third.wait("its users are served", || (third.run(ALICE, "sinfo", &[]).code == 0).then_some(()));
    first.gpun("controller remove 3");
    first.gpun("machines remove m3");
    third.wait("its users are shut out", || (third.run(ALICE, "sinfo", &[]).code != 0).then_some(()));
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

    let difference = "[cluster] kill_wait_s: 7 in the cluster, not set in the file";
    let said = add_and_restart(first, "max_array_size = 77");
    assert!(said.contains(difference) && said.contains("`gpun controller settings --force`"), "{said}");
    first.wait("its controller refuses the file", || first.logs().contains(difference).then_some(()));
    let compared = first.try_gpun("controller settings");
    assert!(
        compared.code == 1 && compared.out.contains("max_array_size: not set in the cluster, 77 in"),
        "{compared:?}"
    );
    assert_safe!(
        has_setting(login, "KillWait", "7") && !has_setting(login, "MaxArraySize", "77"),
        "an outdated file is in effect"
    );

    let said = add_and_restart(first, "kill_wait_s = 7");
    assert!(!said.contains("not in effect"), "{said}");
    login.wait("both changes are in effect", || {
        (has_setting(login, "KillWait", "7") && has_setting(login, "MaxArraySize", "77")).then_some(())
    });
    first.gpun("controller settings");
    assert!(first.try_gpun("controller settings --json").err.contains("has no --json"));
    let file = first.dir().join("gpunion.toml");
    let right = fs::read_to_string(&file).unwrap();
    fs::write(&file, right.replace("kill_wait_s", "kill_wiat_s")).unwrap();
    for line in ["controller settings", "controller settings --force"] {
        let ran = first.try_gpun(line);
        assert!(ran.code == 1 && ran.err.contains("unknown field `kill_wiat_s`"), "{ran:?}");
    }
    fs::write(&file, right).unwrap();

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

#[test]
fn after_a_rekey_the_old_key_opens_nothing() {
    let campus = Campus::up(TOML);
    let [first, second, third, login] = &campus.0;
    let leaked = tempfile::tempdir().unwrap();
    fs::copy(first.dir().join(CLUSTER_KEY_FILE), leaked.path().join(CLUSTER_KEY_FILE)).unwrap();
    let addresses = [first, second, third].map(|site| format!("{}:6817", site.machine.address()));
    let ask = |cluster| peers::ask(cluster, &addresses, |quick| quick.show_members(&pb::ShowMembersRequest {}));
    ask(leaked.path()).expect("it is a key of the cluster");
    assert_ne!(first.run(ALICE, "gpun", &["controller", "rekey"]).code, 0);

    third.kill("ctl.pid");
    let said = first.try_gpun("controller rekey").err;
    assert!(said.contains("controller 3 has not taken the new key"), "{said}");
    third.gpun("up");
    campus.wait_whole(3);
    login.gpun("down --keep-jobs");
    let invitation = first.gpun("invite");
    let said = second.gpun("controller rekey");
    let (invitation, dir) = (invitation.split_whitespace().last().unwrap(), login.work().join("late"));
    let refused = login.try_gpun(&format!("join {invitation} --name late --dir {}", dir.display())).err;
    assert_safe!(refused.contains(&gpun_core::Refusal::Invitation.to_string()), "{refused}");
    assert!(said.contains("trust the old key") && said.contains("m4"), "{said}");
    let public = |site: &Site| fs::read_to_string(site.dir().join("cluster.pub")).unwrap();
    assert_ne!(public(login), public(first));
    thread::scope(|scope| {
        scope.spawn(|| assert_safe!(ask(leaked.path()).is_err(), "the old key still makes a controller"));
        login.gpun("up");
        login.wait("the node that was away has the key", || (public(login) == public(first)).then_some(()));
        let leader = campus.leader(login);
        leader.kill("ctl.pid");
        login.sbatch(ALICE, HELD);
        leader.gpun("up");
        campus.0.iter().for_each(|site| _ = run_a_job_on(site, login));
    });

    // The last machine has no majority, and needs none because it has no job.
    for site in [first, second, third] {
        assert!(site.gpun("down").contains(" is down"));
    }
}
