//! Tests a controller whose store cannot be written or is damaged. It must exit and say why, and its next start must
//! have every job that it has acknowledged, unless the operator chooses otherwise.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use gpun_core::{RequestId, spec::JobSpec};
use gpun_e2e::{Controller, Disk, program, rounds, submit, wait_until};

fn held_job() -> JobSpec {
    JobSpec { name: "kept".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() }
}

/// Submits a job that must be accepted, and returns its id. `request` must differ for each job of a cluster.
fn submit_job(controller: &Controller, request: u8, spec: &JobSpec) -> u32 {
    submit(&mut controller.connect().unwrap(), RequestId([request; 16]), spec).unwrap().unwrap()
}

fn submit_ten_jobs(controller: &Controller, first_request: u8) {
    for request in first_request..first_request + 10 {
        submit_job(controller, request, &held_job());
    }
}

/// Runs `gpun` for the cluster in `dir`, and returns its standard output followed by its standard error.
fn gpun(dir: &Path, args: &[&str]) -> String {
    let ran = Command::new(program("gpun")).args(args).env("GPUN_DIR", dir).output().unwrap();
    format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr))
}

fn files_with_extension(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

fn last_log_line(controller: &Controller) -> String {
    controller.log().lines().last().unwrap().to_owned()
}

#[test]
fn a_controller_with_a_broken_store_ends_and_says_why() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"broken\"\n");
    let kept = submit_job(&controller, 1, &held_job());

    // A limit on file sizes makes writes to the log fail, with another error than that of a full disk.
    let pid = controller.pid().to_string();
    let limited = Command::new("prlimit").args(["--pid", &pid, "--fsize=65536"]).status().unwrap();
    assert!(limited.success());
    let status = wait_until("the controller ends", || {
        // Each argument is different, because the controller does not write one again that it already has.
        let argument = format!("{}{}", rand::random::<u64>(), "x".repeat(20_000));
        let large = JobSpec { args: vec![argument], ..held_job() };
        if let Ok(mut client) = controller.connect()
            && client.set_timeout(Some(Duration::from_secs(1))).is_ok()
        {
            let _ = submit(&mut client, RequestId(rand::random()), &large);
        }
        controller.ended()
    });
    assert_eq!(status.code(), Some(1), "{}", controller.log());
    let log = controller.log();
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("ERROR") && last.contains("its store failed"), "{log}");

    controller.restart();
    assert!(controller.jobs().iter().any(|view| view.job.id.0 == kept));
}

#[test]
fn a_controller_whose_disk_turned_read_only_ends_and_says_why() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let disk = Disk::mount(&dir.path().join("state"), 1024);
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"dying\"\n");
    let kept = submit_job(&controller, 1, &held_job());

    // The controller notices the failure even without a request.
    disk.die();
    let status = wait_until("the controller ends", || controller.ended());
    let log = controller.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.lines().last().unwrap_or_default().contains("its store failed"), "{log}");
    let ran = Command::new(program("gpun")).args(["sbatch", "--wrap", "true"]).env("GPUN_DIR", dir.path()).output();
    let said = String::from_utf8(ran.unwrap().stderr).unwrap();
    assert!(said.contains("Unable to contact") && said.contains("is read-only"), "{said}");

    // Once the disk is repaired, the job is still there.
    disk.mend();
    controller.restart();
    assert!(controller.jobs().iter().any(|view| view.job.id.0 == kept));
}

#[test]
fn a_damaged_state_is_named_and_comes_back_from_a_backup_or_is_cut() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"hurt\"\n");

    // Ten jobs are in the backup, and ten more are only in the store.
    submit_ten_jobs(&controller, 1);
    gpun(dir.path(), &["announce", "in the backup"]);
    let backup = dir.path().join("backup").to_string_lossy().into_owned();
    assert!(gpun(dir.path(), &["controller", "backup", &backup]).contains("holds a backup of the cluster in"));
    submit_ten_jobs(&controller, 11);
    controller.kill();

    // With one bit flipped in RocksDB's newest log, the controller names that file and both remedies.
    let log = files_with_extension(&dir.path().join("state/db"), "log").into_iter().max().unwrap();
    let mut bytes = fs::read(&log).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used * 3 / 4] ^= 4;
    fs::write(&log, bytes).unwrap();
    controller.spawn();
    let status = wait_until("the controller refuses to start", || controller.ended());
    assert_eq!(status.code(), Some(1));
    let message = last_log_line(&controller);
    let name = log.file_name().unwrap().to_string_lossy().into_owned();
    for words in [name.as_str(), "--cut-damaged-log", "gpun controller restore"] {
        assert!(message.contains(words), "{message}");
    }

    // Cutting the log keeps the jobs before the damage.
    controller.spawn_with(&["--cut-damaged-log"]);
    controller.wait_serving();
    let left = controller.jobs().len();
    assert!((10..20).contains(&left), "{left} jobs");
    controller.kill();

    // A restore needs the old state out of the way, and brings back the first ten jobs.
    assert!(gpun(dir.path(), &["controller", "restore", &backup]).contains("already holds a cluster's state"));
    fs::rename(dir.path().join("state"), dir.path().join("hurt")).unwrap();
    assert!(gpun(dir.path(), &["controller", "restore", &backup]).contains("has been restored"));
    controller.restart();
    assert_eq!(controller.jobs().len(), 10);
    let trail = gpun(dir.path(), &["audit"]);
    assert!(trail.split_once("in the backup").is_some_and(|(_, later)| later.contains("restore backup")), "{trail}");
    submit_ten_jobs(&controller, 21);
    assert_eq!(controller.jobs().len(), 20);
}

/// Replaces the folder `to` with a copy of `from`.
fn copy_folder(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Waits until a starting controller lists its jobs, and returns their number. Returns `None` if it exits instead.
fn count_jobs_unless_exited(controller: &mut Controller) -> Option<usize> {
    wait_until("the controller serves or ends", || {
        let mut jobs = 0;
        if let Ok(mut client) = controller.connect()
            && client.list_jobs(&Default::default(), |reply| jobs += reply.jobs.len()).is_ok()
        {
            return Some(Some(jobs));
        }
        controller.ended().is_some().then_some(None)
    })
}

/// Wherever the bit is and whenever it is read, the controller either has all jobs, or exits and names the remedy.
#[test]
fn soak_a_flipped_bit_in_a_table_is_named_with_what_to_do() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"hurt\"\n");

    // Each start writes tables, and the fourth merges them during the controller's election.
    for number in 0..60 {
        if number > 0 && number % 15 == 0 {
            controller.kill();
            controller.restart();
        }
        let noise = (0..500).map(|_| format!("{:x}", rand::random::<u64>())).collect();
        submit_job(&controller, number, &JobSpec { args: vec![noise], ..held_job() });
    }
    controller.kill();
    let db = dir.path().join("state/db");
    let intact_db = dir.path().join("sound");
    copy_folder(&db, &intact_db);

    // Each table is damaged at evenly spaced positions, one at a time.
    let positions = rounds(1, 20);
    let mut reported = 0;
    for table in files_with_extension(&db, "sst") {
        for position in 0..positions {
            copy_folder(&intact_db, &db);
            let mut bytes = fs::read(&table).unwrap();
            let offset = bytes.len() * (2 * position + 1) / (2 * positions);
            bytes[offset] ^= 4;
            fs::write(&table, bytes).unwrap();

            controller.spawn();
            if let Some(jobs) = count_jobs_unless_exited(&mut controller) {
                assert!(jobs == 60, "byte {offset} of {table:?}: {jobs} jobs");
            } else {
                let message = last_log_line(&controller);
                assert!(message.contains("gpun controller restore"), "byte {offset} of {table:?}: {message}");
                reported += 1;
            }
            controller.kill();
        }
    }
    assert!(reported > 0, "no damage was noticed");
}
