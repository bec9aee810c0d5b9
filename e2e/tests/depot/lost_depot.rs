//! Tests a depot that is lost under jobs of every kind, with and without a store, and one that follows the
//! leader.
//!
//! Each job has a name, which is also that of its workspace. Its output is the file `out` there.

use std::{fs, thread, time::SystemTime};

use gpun_e2e::{Bucket, Campus, LinkDirection, Site, User, program, released_gpun, small_image};
use gpun_testkit::garage::{BUCKET, Garage};
use serde_json::Value;

pub(crate) const ALICE: User = User::Guest(61001);

/// Results above 100 KiB wait in the depot for a pull.
const TOML: &str =
    "[cluster]\nnode_down_s = 10\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n[depot]\nresults_gib = 0.0001\n";

/// Prints a random word, waits for the file `stop`, and writes the word from its memory into `result`.
const REMEMBER: &str = "word=$(cat /proc/sys/kernel/random/uuid); echo $word\n\
                        until [ -e stop ]; do sleep 0.1; done; echo $word > result; echo done";

pub(crate) fn submit(site: &Site, name: &str, options: &str, script: &str) -> u32 {
    fs::write(site.work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
    let sbatch = format!("sbatch --parsable --workspace=sync --container-image=../e.tar -o out {options} ../script");
    site.sh(ALICE, &format!("mkdir {name}; cd {name}; {sbatch}")).trim().parse().unwrap()
}

/// Starts [`REMEMBER`] on `node`, and returns the job's id and its word.
pub(crate) fn start_remembering(home: &Site, name: &str, node: &Site) -> (u32, String) {
    let job = submit(home, name, &format!("-w {}", node.name), REMEMBER);
    let word = home.wait("the job runs", || home.read_if(&format!("{name}/out")).filter(|out| out.ends_with('\n')));
    (job, word)
}

/// Lets a job that runs [`REMEMBER`] end, and returns its result.
pub(crate) fn finish_remembering(home: &Site, name: &str, job: u32) -> String {
    let stop = format!("srun -Q --overlap --jobid {job} --chdir $PWD/{name} sh -c ': > stop'");
    home.wait("the job has stopped", || {
        // The step fails while the job is starting, and may be ended with the job.
        let _ = home.shell(ALICE, &stop).output();
        home.read_if(&format!("{name}/result"))
    });
    assert_eq!(home.wait_over(job), "COMPLETED");
    home.read(&format!("{name}/result"))
}

/// Submits a held job that prints the file of a data folder of its own, which holds `old`.
fn submit_with_data(home: &Site, name: &str) -> u32 {
    let folder = home.work().join(format!("{name}-data")).to_string_lossy().into_owned();
    home.sh(ALICE, &format!("mkdir {folder}; echo old {name} > {folder}/file"));
    submit(home, name, &format!("-H -w {} --data={folder}", home.name), &format!("cat {folder}/file"))
}

fn release_and_read(home: &Site, name: &str, job: u32) -> String {
    home.sh(ALICE, &format!("scontrol release {job}"));
    assert_eq!(home.wait_over(job), "COMPLETED", "{}", home.sh(ALICE, &format!("gpun why {job}")));
    home.read(&format!("{name}/out"))
}

/// Runs a job whose results are then only in the depot.
fn leave_results_in_depot(home: &Site, name: &str) -> u32 {
    let job = submit(home, name, &format!("-w {}", home.name), "dd if=/dev/urandom of=large bs=1024 count=200");
    assert_eq!(home.wait_over(job), "COMPLETED");
    assert_eq!(home.read_if(&format!("{name}/large")), None);
    job
}

fn assert_pulled(home: &Site, name: &str, job: u32) {
    home.wait("the pull succeeds", || {
        (home.run(ALICE, "gpun", &["workspace", "pull", &job.to_string()]).code == 0).then_some(())
    });
    assert_eq!(fs::metadata(home.work().join(name).join("large")).unwrap().len(), 200 << 10);
}

/// Returns null while the controllers do not answer.
fn status(site: &Site) -> Value {
    serde_json::from_str(&site.try_gpun("status --json").out).unwrap_or_default()
}

/// Waits until a controller other than `former` serves the depot from a store, and returns its number.
pub(crate) fn wait_until_served(site: &Site, store: &str, former: u64) -> u64 {
    site.wait("a leader serves the store", || {
        let shown = &status(site)["depot_store"];
        let is_there = shown["store"] == store && shown["is_moving"] == false;
        shown["controller"].as_u64().filter(|number| *number != former && is_there)
    })
}

/// The jobs under which the depot is lost. Those that run [`REMEMBER`] come with their words.
struct Jobs {
    running: (u32, String),
    ended: (u32, String),
    saved: (u32, String),
    waiting: u32,
    /// A waiting job whose data folder has changed since its submission.
    changed: u32,
}

impl Jobs {
    fn start(home: &Site, lab: &Site) -> Self {
        lab.join(home, "--apart");
        small_image(home);
        let jobs = Self {
            running: start_remembering(home, "running", home),
            ended: start_remembering(home, "ended", home),
            saved: start_remembering(home, "saved", lab),
            waiting: submit_with_data(home, "waiting"),
            changed: submit_with_data(home, "changed"),
        };
        home.sh(ALICE, "echo new contents > changed-data/file");
        lab.gpun("drain --now");
        home.wait_state(jobs.saved.0, "PENDING");
        jobs
    }

    /// Restarts the controller with an empty depot. One job ends meanwhile, so only its node has its results.
    fn lose_depot(&self, home: &Site) {
        home.kill("ctl.pid");
        let node = home.dir().join("nodes").join(&home.name);
        let attempt = format!("{}.1", self.ended.0);
        fs::write(node.join("jobs").join(&attempt).join("workspace/stop"), "").unwrap();
        home.wait("the job has ended", || node.join("outbox").join(&attempt).exists().then_some(()));
        home.wait("the owner is told", || home.try_gpun("status").out.find("wait here for the depot"));
        fs::remove_dir_all(home.dir().join("depot")).unwrap();
        home.gpun("up");
    }

    /// Checks the jobs that need no store.
    fn assert_nothing_is_lost_that_exists_elsewhere(&self, home: &Site) {
        assert_eq!(home.wait_over(self.ended.0), "COMPLETED");
        assert_eq!(home.read("ended/result"), self.ended.1);
        assert_eq!(finish_remembering(home, "running", self.running.0), self.running.1);
        for (name, word) in [("ended", &self.ended.1), ("running", &self.running.1)] {
            let out = home.read(&format!("{name}/out"));
            assert!(out.starts_with(&format!("{word}done\n")), "{name}: {out}");
        }
        assert_eq!(release_and_read(home, "waiting", self.waiting), "old waiting\n");
    }
}

#[test]
fn without_a_store_a_lost_depot_costs_only_the_checkpoints_of_jobs_that_wait() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    home.begin(&TOML.replace("node_down_s = 10\n", ""));
    let jobs = Jobs::start(home, lab);
    jobs.lose_depot(home);
    jobs.assert_nothing_is_lost_that_exists_elsewhere(home);

    let changed = jobs.changed;
    home.sh(ALICE, &format!("scontrol release {changed}"));
    home.wait("the job is held", || {
        let is_explained = home.sh(ALICE, &format!("gpun why {changed}")).contains("has changed since the submission");
        (is_explained && home.state(changed) == "PENDING").then_some(())
    });
    assert_eq!(release_and_read(home, "changed", changed), "new contents\n");

    lab.gpun("resume");
    assert_ne!(finish_remembering(home, "saved", jobs.saved.0), jobs.saved.1, "it starts again");
}

#[test]
fn a_depot_that_has_moved_from_store_to_store_loses_nothing_with_its_controllers_disk() {
    let campus = Campus::empty();
    let [home, lab, ..] = &campus.0;
    // The released key `copy` names a store too.
    let share = home.work().join("share").display().to_string();
    let toml = TOML.replace("node_down_s = 10\n", "");
    home.begin(&format!("{toml}copy = '{share}'\n"));
    let jobs = Jobs::start(home, lab);
    let kept = leave_results_in_depot(home, "kept");
    let shown = &status(home)["depot"];
    assert!(shown["copy"] == *share && shown["complete_ms"].is_u64(), "{shown}");

    let bucket = home.machine.within(|| Bucket::serve(&home.work().join("s3")));
    let keys = format!("{}former_store = '{share}'", bucket.depot_toml(&home.dir().join("store.toml")));
    let file = home.dir().join("gpunion.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&format!("copy = '{share}'"), &keys)).unwrap();
    home.gpun("reload");
    wait_until_served(home, "s3://checkpoints/depot", 0);
    fs::remove_dir_all(share).unwrap();

    jobs.lose_depot(home);
    jobs.assert_nothing_is_lost_that_exists_elsewhere(home);
    assert_eq!(release_and_read(home, "changed", jobs.changed), "old changed\n");
    assert_pulled(home, "kept", kept);
    lab.gpun("resume");
    assert_eq!(finish_remembering(home, "saved", jobs.saved.0), jobs.saved.1, "it continues from its checkpoint");

    let said = home.gpun(&format!("controller backup {}", home.work().join("backup").display()));
    assert!(said.contains("It holds none of the depot's files; its files are in s3://"), "{said}");
}

#[test]
fn in_a_bucket_the_depot_follows_the_leader_and_states_pass_beside_the_controllers() {
    const STATE_MIB: u64 = 24;
    let campus = Campus::empty();
    let [first, second, third, login] = &campus.0;
    // The store is on the job's machine, so what crosses that machine's link has gone to a controller.
    let host = login.machine.address().parse().unwrap();
    let Some(garage) = login.machine.within(|| Garage::start(&login.work().join("garage"), host)).unwrap() else {
        return eprintln!("skipped: `cargo xtask setup` has not installed Garage");
    };
    let options = login.work().join("store.toml");
    fs::write(&options, garage.options()).unwrap();
    campus.start(&format!("{TOML}store = 's3://{BUCKET}'\nstore_options_file = '{}'\n", options.display()));
    campus.wait_whole(3);
    let store = format!("s3://{BUCKET}");
    let leader = wait_until_served(login, &store, 0);
    small_image(login);
    let kept = leave_results_in_depot(login, "kept");
    let script = format!("dd if=/dev/urandom of=/dev/shm/state bs=1048576 count={STATE_MIB} 2>/dev/null\n{REMEMBER}");
    let saved = submit(login, "saved", &format!("-w {}", login.name), &script);
    let word = login.wait("the job runs", || login.read_if("saved/out").filter(|out| out.ends_with('\n')));

    let crossed = || login.link_bytes(LinkDirection::Sent) + login.link_bytes(LinkDirection::Received);
    let before = crossed();
    login.gpun("drain --now");
    login.wait_state(saved, "PENDING");
    assert!(crossed() - before < (STATE_MIB << 20) / 4, "{} bytes", crossed() - before);

    // No controller has anything of the depot on its disk, and the leader is cut off, but keeps running.
    for site in [first, second, third] {
        let _ = fs::remove_dir_all(site.dir().join("depot"));
    }
    campus.split(&[campus.0.iter().find(|site| site.number() == leader).unwrap()]);
    wait_until_served(login, &store, leader);
    assert_pulled(login, "kept", kept);
    login.gpun("resume");
    assert_eq!(finish_remembering(login, "saved", saved), word, "it continues from its checkpoint");
    assert!(login.read("saved/out").starts_with(&format!("{word}done\n")));
}

/// `cargo xtask soak` builds the release, because this version cannot write a copy.
#[test]
fn soak_only_a_released_copy_becomes_the_store() {
    for loses_primary in [false, true] {
        // Each campus moves its thread into a network of its own.
        thread::scope(|scope| drop(scope.spawn(|| upgrade_with_copy(loses_primary))));
    }
}

fn upgrade_with_copy(loses_primary: bool) {
    let campus = Campus::empty();
    let [_, second, _, login] = &campus.0;
    campus.0.iter().for_each(|site| site.install(released_gpun("GPUN_EARLIER_RELEASE")));
    let copy = login.work().join("copy").display().to_string();
    campus.start(&format!("{}copy = '{copy}'\n", TOML.replace("node_down_s = 10", "node_down_s = 30")));
    campus.wait_whole(3);
    small_image(login);
    let kept = leave_results_in_depot(login, "kept");
    let waiting = submit_with_data(login, "waiting");
    login.sh(ALICE, "echo new > waiting-data/file");
    let (saved, word) = start_remembering(login, "saved", login);
    login.gpun("drain --now");
    login.wait_state(saved, "PENDING");
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    login.wait("the copy is complete", || status(login)["depot"]["complete_ms"].as_u64().filter(|ms| *ms > now_ms));

    for site in &campus.0 {
        site.gpun("down --keep-jobs");
        site.install(program("gpun"));
    }
    Site::start_together(&campus.0[usize::from(loses_primary)..]);
    if loses_primary {
        login.wait("it is removed", || (second.try_gpun("controller remove 1").code == 0).then_some(()));
    }
    wait_until_served(login, &copy, 0);

    assert_pulled(login, "kept", kept);
    login.gpun("resume");
    assert_eq!(release_and_read(login, "waiting", waiting), "old waiting\n");
    assert_eq!(finish_remembering(login, "saved", saved), word, "it continues from its checkpoint");
    login.wait("the copy is empty", || login.sh(User::Root, "find copy/users -type f").is_empty().then_some(()));
}
