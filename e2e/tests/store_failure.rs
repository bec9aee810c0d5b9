//! A controller whose store can't be written any more ends, and its next start has everything that was answered.

use std::{fs, path::Path, process::Command, time::Duration};

use gpun_core::{RequestId, spec::JobSpec};
use gpun_e2e::{Controller, Disk, assert_safe, program, rounds, submit, wait_until};

#[test]
fn a_controller_with_a_broken_store_ends_and_says_why() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"broken\"\n");
    let spec = JobSpec { name: "kept".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() };
    let kept = submit(&mut controller.connect().unwrap(), RequestId([1; 16]), &spec).unwrap().unwrap();
    // No file may grow beyond this any more: writes to the log fail, and not for lack of room.
    let pid = controller.pid().to_string();
    let limited = Command::new("prlimit").args(["--pid", &pid, "--fsize=65536"]).status().unwrap();
    assert!(limited.success());
    let status = wait_until("the controller ends", || {
        // Arguments that the log has already are not written again.
        let argument = format!("{}{}", rand::random::<u64>(), "x".repeat(20_000));
        let large = JobSpec { args: vec![argument], ..spec.clone() };
        let _ = controller.connect().and_then(|mut quick| {
            quick.set_timeout(Some(Duration::from_secs(1)))?;
            submit(&mut quick, RequestId(rand::random()), &large)
        });
        controller.ended()
    });
    assert_eq!(status.code(), Some(1), "{}", controller.log());
    let log = controller.log();
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("ERROR") && last.contains("the store failed"), "{log}");
    controller.restart();
    assert_safe!(controller.jobs().iter().any(|view| view.job.id.0 == kept));
}

#[test]
fn a_controller_whose_disk_turned_read_only_ends_and_says_why() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let disk = Disk::mount(&dir.path().join("state"), 1024);
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"dying\"\n");
    let spec = JobSpec { name: "kept".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() };
    let kept = submit(&mut controller.connect().unwrap(), RequestId([1; 16]), &spec).unwrap().unwrap();
    disk.die();
    // Nobody has to ask for it: a controller that can't write is of no use.
    let status = wait_until("the controller ends", || controller.ended());
    let log = controller.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.lines().last().unwrap_or_default().contains("the store failed"), "{log}");
    let ran = Command::new(program("gpun")).args(["sbatch", "--wrap", "true"]).env("GPUN_DIR", dir.path()).output();
    let said = String::from_utf8(ran.unwrap().stderr).unwrap();
    assert!(said.contains("Unable to contact") && said.contains("is read-only"), "{said}");
    // The disk is mended, and nothing is lost.
    disk.mend();
    controller.restart();
    assert_safe!(controller.jobs().iter().any(|view| view.job.id.0 == kept));
}

#[test]
fn a_damaged_state_is_named_and_comes_back_from_a_backup_or_is_cut() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"hurt\"\n");
    let spec = JobSpec { name: "kept".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() };
    let submit_ten = |controller: &Controller, first: u8| {
        for number in first..first + 10 {
            submit(&mut controller.connect().unwrap(), RequestId([number; 16]), &spec).unwrap().unwrap();
        }
    };
    submit_ten(&controller, 1);
    let gpun = |args: &[&str]| {
        let ran = Command::new(program("gpun")).args(args).env("GPUN_DIR", dir.path()).output().unwrap();
        format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr))
    };
    let backup = dir.path().join("backup").to_string_lossy().into_owned();
    assert!(gpun(&["controller", "backup", &backup]).contains("has the cluster in"));
    submit_ten(&controller, 11);
    controller.kill();

    // One bit in the middle of what was written last.
    let db = dir.path().join("state/db");
    let logs = fs::read_dir(&db).unwrap().map(|entry| entry.unwrap().path());
    let log = logs.filter(|path| path.extension().is_some_and(|e| e == "log")).max().unwrap();
    let mut bytes = fs::read(&log).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used * 3 / 4] ^= 4;
    fs::write(&log, bytes).unwrap();
    controller.spawn();
    let status = wait_until("the controller refuses", || controller.ended());
    assert_eq!(status.code(), Some(1));
    let told = controller.log().lines().last().unwrap().to_owned();
    let name = log.file_name().unwrap().to_string_lossy().into_owned();
    for words in [name.as_str(), "--cut-damaged-log", "gpun controller restore"] {
        assert!(told.contains(words), "{told}");
    }

    controller.spawn_with(&["--cut-damaged-log"]);
    controller.wait_serving();
    let left = controller.jobs().len();
    assert!((10..20).contains(&left), "{left} jobs");
    controller.kill();

    assert!(gpun(&["controller", "restore", &backup]).contains("has a state already"));
    fs::rename(dir.path().join("state"), dir.path().join("hurt")).unwrap();
    assert!(gpun(&["controller", "restore", &backup]).contains("again"));
    controller.restart();
    assert_eq!(controller.jobs().len(), 10);
    submit_ten(&controller, 21);
    assert_eq!(controller.jobs().len(), 20);
}

/// Wherever the bit is, and whenever it is read.
#[test]
fn soak_a_flipped_bit_in_a_table_is_named_with_what_to_do() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut controller = Controller::start(dir.path(), "[cluster]\nname = \"hurt\"\n");
    let spec = JobSpec { name: "kept".to_owned(), work_dir: "/tmp".to_owned(), hold: true, ..JobSpec::default() };
    // Each start writes tables, and the fourth merges them while the controller is elected.
    for number in 0..60 {
        if number > 0 && number % 15 == 0 {
            controller.kill();
            controller.restart();
        }
        let noise = (0..500).map(|_| format!("{:x}", rand::random::<u64>())).collect();
        let spec = JobSpec { args: vec![noise], ..spec.clone() };
        submit(&mut controller.connect().unwrap(), RequestId([number; 16]), &spec).unwrap().unwrap();
    }
    controller.kill();
    let (db, sound) = (dir.path().join("state/db"), dir.path().join("sound"));
    let copy = |from: &Path, to: &Path| {
        let _ = fs::remove_dir_all(to);
        assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    copy(&db, &sound);
    let tables = fs::read_dir(&db).unwrap().map(|entry| entry.unwrap().path());
    let tables: Vec<_> = tables.filter(|path| path.extension().is_some_and(|end| end == "sst")).collect();
    let (places, mut named) = (rounds(1, 20), 0);
    for (table, place) in tables.iter().flat_map(|table| (0..places).map(move |place| (table, place))) {
        copy(&sound, &db);
        let mut bytes = fs::read(table).unwrap();
        let at = bytes.len() * (2 * place + 1) / (2 * places);
        bytes[at] ^= 4;
        fs::write(table, bytes).unwrap();
        controller.spawn();
        let listed = wait_until("the controller serves or ends", || {
            let mut jobs = 0;
            let listed = controller
                .connect()
                .and_then(|mut quick| quick.list_jobs(&Default::default(), |some| jobs += some.jobs.len()));
            (listed.is_ok() || controller.ended().is_some()).then_some(listed.ok().map(|()| jobs))
        });
        if let Some(jobs) = listed {
            assert_safe!(jobs == 60, "byte {at} of {table:?}: {jobs} jobs");
        } else {
            let told = controller.log().lines().last().unwrap().to_owned();
            assert!(told.contains("gpun controller restore"), "byte {at} of {table:?}: {told}");
            named += 1;
        }
        controller.kill();
    }
    assert!(named > 0);
}
