//! Copies a depot into a folder, loses it or puts an older one in its place, and fills it from the copy again.

use crate::store::BlobStore;
use std::sync::Arc;
use std::{
    fs, io,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use gpun_core::{
    Digest, JobId,
    command::{Act, EndKind},
    depot::{DepotEvent, DepotPrimary, Undelivered},
    spec::JobSpec,
};
use gpun_depot::{
    attempt::SealedAttempt,
    client::{Depot as Client, Source},
    error::DepotError,
};
use gpun_proto::pb::{DepotObject, DepotOccasion, depot_ask::Ask, depot_object::Act as ObjectAct};

use super::{
    unreadable::{Damage, EMPTY, TORN},
    world::{World, write},
};
use crate::{
    ClusterLink, Depot,
    copy::{Copier, QueuedUser, UserMemory},
    jobs::JobKey,
    settings::Settings,
};

const FIRST_PRIMARY: DepotPrimary = DepotPrimary { controller: 1, term: 1, previous_term: 0, cluster: 7 };

/// Runs `act` with a depot that has a copy in the folder `copy`, and a lease as the cluster's first primary.
fn as_primary<T>(world: &World, act: impl FnOnce(&Depot, &Copier) -> T) -> T {
    world.act(Act::Depot(DepotEvent::Keeper(FIRST_PRIMARY)));
    let settings = Settings { copy: Some(world.path("copy").to_string_lossy().into_owned()), ..Settings::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let entered = runtime.enter();
    let depot = Depot::new(Arc::new(world.clone()), BlobStore::new(world.path("depot"), 0, 0), settings);
    drop(entered);
    let copier = depot.copier.as_ref().unwrap();
    copier.grant_lease(FIRST_PRIMARY.term, Instant::now() + Duration::from_secs(3600));
    act(&depot, copier)
}

/// Fetches what the depot lacks, copies what is new, and then prunes this many times.
fn synchronise(world: &World, prunings: usize) {
    as_primary(world, |depot, copier| -> io::Result<()> {
        let session = copier.open(depot, FIRST_PRIMARY)?;
        let mut memory = UserMemory::new(0);
        assert!(session.copy_user(&mut memory)?);
        for _ in 0..prunings {
            session.prune_user(&mut memory)?;
        }
        Ok(())
    })
    .unwrap();
}

/// Runs `act` while a depot serves that has read its copy, or has tried to.
fn with_copied_depot<T>(world: &World, act: impl FnOnce() -> T) -> T {
    as_primary(world, |depot, copier| {
        let _session = copier.open(depot, FIRST_PRIMARY);
        world.while_serving(depot, None, act)
    })
}

fn job_folder(world: &World, job: JobId) -> PathBuf {
    JobKey::of(&world.job(job)).folder(&world.open_depot().store)
}

/// Fetches a file as the node of a job's first attempt.
fn fetch(world: &World, job: JobId, name: Digest) -> Result<(), DepotError> {
    Ok(Client::for_job(&world.socket(), job.0, 1)?.get(&[name], &mut |_, _, _| Ok(()))?)
}

/// Ends a job, and leaves its result and its output only in the depot.
fn end_in_depot(world: &World, attempt: &SealedAttempt) {
    write(&attempt.files.workspace, "result", "learned");
    fs::write(&attempt.files.streams[0], "output\n").unwrap();
    world.end(attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    fs::remove_dir_all(world.path("lab")).unwrap();
}

fn assert_comes_home(world: &World, job: JobId) {
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!(fs::read_to_string(world.workspace().join("result")).unwrap(), "learned");
    assert!(world.output().starts_with("output\n") && world.job(job).is_settled(), "{}", world.output());
}

#[test]
fn results_that_wait_come_from_the_copy_into_an_empty_an_outdated_and_a_damaged_depot() {
    for case in ["empty", "outdated", "damaged"] {
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        synchronise(&world, 0);
        assert!(
            Command::new("cp").arg("-a").args(["depot", "old"]).current_dir(&world.folder).status().unwrap().success()
        );
        end_in_depot(&world, &attempt);
        synchronise(&world, 0);

        fs::remove_dir_all(world.path(if case == "damaged" { "depot/users/0/jobs" } else { "depot" })).unwrap();
        if case == "outdated" {
            fs::rename(world.path("old"), world.path("depot")).unwrap();
        }
        if case == "damaged" {
            // The fencing tokens still agree, so it is the pruning that notices the loss.
            synchronise(&world, 1);
        }
        synchronise(&world, 2);
        assert_comes_home(&world, job);
    }
}

#[test]
fn a_users_folders_are_read_only_after_a_write() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let attempt = world.start();
    as_primary(&world, |depot, copier| {
        let session = copier.open(depot, FIRST_PRIMARY).unwrap();
        let mut user = QueuedUser::new(0);
        let mut files_after_visit = || {
            session.visit(&mut user).unwrap();
            Command::new("find").arg(world.path("copy")).output().unwrap().stdout
        };
        let before = files_after_visit();
        // These files are written by another instance, so only reading the folders would find them.
        write(&attempt.files.workspace, "result", "learned");
        world.with_depot(|| attempt.deposit(DepotOccasion::Requested)).unwrap();
        assert_eq!(files_after_visit(), before);

        world.end(&attempt, EndKind::Exited);
        world.while_serving(depot, None, || attempt.deposit(DepotOccasion::Ended)).unwrap();
        assert_ne!(files_after_visit(), before);
    });
}

#[test]
fn a_depot_that_is_ahead_of_its_copy_keeps_its_record() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    synchronise(&world, 0);
    end_in_depot(&world, &attempt);
    fs::remove_file(world.path("depot/users/mark")).unwrap();
    synchronise(&world, 0);
    assert_comes_home(&world, job);
}

#[test]
fn what_a_copy_that_lags_lacks_comes_from_the_node_and_the_sync_agent() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "raw", "data");
    let running = world.submit(JobSpec::default());
    let attempt = world.start();
    let waiting = world.submit(JobSpec::default());
    synchronise(&world, 0);
    let raw = Digest(blake3::hash(b"data").into());
    fs::remove_file(world.path(&format!("copy/users/0/files/{raw}"))).unwrap();
    fs::remove_dir_all(world.path("depot")).unwrap();
    synchronise(&world, 0);

    // The depot has the waiting job's list, but not the file that it names.
    world.place();
    world.with_depot(|| {
        assert!(matches!(fetch(&world, waiting, raw), Err(DepotError::Unavailable(_))));
        world.run_sync_agent().unwrap();
        fetch(&world, waiting, raw).unwrap();
    });

    write(&attempt.files.workspace, "result", "learned");
    fs::write(&attempt.files.streams[0], "output\n").unwrap();
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_comes_home(&world, running);
}

#[test]
fn a_removed_file_leaves_the_copy_at_the_second_pruning() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    world.start();
    let folder = job_folder(&world, job);
    let key = folder.strip_prefix(world.path("depot")).unwrap();
    let in_copy = ["kept", "removed"].map(|name| world.path("copy").join(key).join("vault/chunks").join(name));
    for name in ["kept", "removed"] {
        write(&folder, &format!("vault/chunks/{name}"), name);
    }
    synchronise(&world, 0);
    fs::remove_file(folder.join("vault/chunks/removed")).unwrap();
    synchronise(&world, 1);
    assert_eq!(in_copy.each_ref().map(|path| path.exists()), [true, true]);
    synchronise(&world, 2);
    assert_eq!(in_copy.each_ref().map(|path| path.exists()), [true, false]);
}

#[test]
fn results_that_a_running_depot_loses_stay_in_the_copy_and_are_read_there() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    end_in_depot(&world, &world.start());
    synchronise(&world, 0);
    fs::remove_dir_all(job_folder(&world, job).join("files")).unwrap();
    synchronise(&world, 2);
    with_copied_depot(&world, || world.run_sync_agent()).unwrap();
    assert_comes_home(&world, job);
}

#[test]
fn a_waiting_job_gets_lost_files_from_the_copy_and_waits_while_that_is_unreadable() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "raw", "data");
    let raw = Digest(blake3::hash(b"data").into());
    let job = world.submit(JobSpec::default());
    let folder = job_folder(&world, job);
    write(&folder, &format!("vault/chunks/{raw}"), "memory");
    synchronise(&world, 0);
    fs::remove_dir_all(folder.join("vault")).unwrap();
    fs::remove_file(world.path(&format!("depot/users/0/files/{raw}"))).unwrap();
    synchronise(&world, 2);
    world.place();

    let mut object = DepotObject { kind: "chunks".to_owned(), name: raw.0.to_vec(), ..DepotObject::default() };
    object.set_act(ObjectAct::Get);
    let token = fs::read(world.path("copy/users/mark")).unwrap();
    write(&world.path("copy"), "users/mark", "damaged");
    with_copied_depot(&world, || {
        let answer = Client::for_job(&world.socket(), job.0, 1).unwrap().ask(Ask::Object(object.clone()));
        assert!(matches!(answer.map_err(DepotError::from), Err(DepotError::Unavailable(_))));
    });

    write(&world.path("copy"), "users/mark", token);
    with_copied_depot(&world, || {
        fetch(&world, job, raw).unwrap();
        let answer = Client::for_job(&world.socket(), job.0, 1).unwrap().ask(Ask::Object(object));
        assert_eq!(answer.unwrap().size, 6);
    });
}

#[test]
fn an_empty_record_in_place_of_a_lost_one_does_not_replace_the_copys() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    end_in_depot(&world, &world.start());
    synchronise(&world, 0);
    write(&job_folder(&world, job), "note", "");
    as_primary(&world, |depot, copier| {
        let session = copier.open(depot, FIRST_PRIMARY).unwrap();
        assert!(session.copy_user(&mut UserMemory::new(0)).is_err());
    });
    synchronise(&world, 0);
    assert_comes_home(&world, job);
}

#[test]
fn results_that_only_the_lost_depot_had_are_reported_as_lost() {
    for has_copy in [false, true] {
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        synchronise(&world, 0);
        end_in_depot(&world, &attempt);
        fs::remove_dir_all(world.path("depot")).unwrap();
        if has_copy {
            synchronise(&world, 0);
        }
        world.open_depot().tell_leader(&world.state());
        world.with_depot(|| world.run_sync_agent()).unwrap();
        let undelivered = world.job(job).undelivered;
        let is_told = matches!(&undelivered, Some(Undelivered::Kept(why)) if why.contains("lost with the depot"));
        assert!(is_told, "{undelivered:?}");
    }
}

#[test]
fn a_primary_serves_and_copies_only_while_it_has_its_lease_its_term_and_its_folder() {
    for case in ["lease", "term", "folder"] {
        let (_temp, world) = World::create();
        world.submit(JobSpec::default());
        as_primary(&world, |depot, copier| {
            assert!(depot.check_open().is_err(), "it has not read the copy");
            let session = copier.open(depot, FIRST_PRIMARY).unwrap();
            depot.check_open().unwrap();
            let next = DepotPrimary { controller: 2, term: 2, previous_term: 1, ..FIRST_PRIMARY };
            match case {
                "lease" => copier.grant_lease(FIRST_PRIMARY.term, Instant::now()),
                "term" => world.tell(&DepotEvent::Keeper(next)).unwrap(),
                _ => fs::remove_file(world.path("depot/users/mark")).unwrap(),
            }
            assert!(matches!(depot.check_open(), Err(DepotError::Unavailable(_))), "{case}");
            assert!(session.copy_user(&mut UserMemory::new(0)).is_err(), "{case}");
        });
        assert!(!world.path("copy/users/0").exists(), "{case}");
    }
}

#[test]
fn another_clusters_copy_is_left_alone_and_holds_up_nothing() {
    let (_temp, world) = World::create();
    let token = r#"{"cluster":8,"term":1,"random":1}"#;
    write(&world.path("copy"), "users/mark", token);
    as_primary(&world, |depot, copier| {
        let error = copier.open(depot, FIRST_PRIMARY).err().unwrap();
        assert!(error.to_string().contains("belongs to another cluster"), "{error}");
        depot.check_open().unwrap();
    });
    assert_eq!(fs::read_to_string(world.path("copy/users/mark")).unwrap(), token);
}

#[test]
fn only_the_folder_that_the_primary_writes_is_verified_as_the_copy() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    synchronise(&world, 0);
    fs::create_dir(world.path("empty")).unwrap();
    let rows = [
        ("copy", FIRST_PRIMARY, true),
        ("copy", DepotPrimary { term: 2, ..FIRST_PRIMARY }, false),
        ("copy", DepotPrimary { cluster: 8, ..FIRST_PRIMARY }, false),
        ("empty", FIRST_PRIMARY, false),
        ("missing", FIRST_PRIMARY, false),
    ];
    for (folder, primary, passes) in rows {
        let settings =
            Settings { copy: Some(world.path(folder).to_string_lossy().into_owned()), ..Settings::default() };
        assert_eq!(crate::verify_copy(&settings, primary).is_ok(), passes, "{folder}, {primary:?}");
    }
}

#[test]
fn the_copy_keeps_all_that_a_list_which_cannot_be_read_may_name() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", "input");
    let job = world.submit(JobSpec::default());
    synchronise(&world, 0);
    let list = world.open_depot().store.file(0, world.job(job).spec.workspace.as_ref().unwrap().list.unwrap());
    let [input, garbage] = ["input", "garbage"].map(|text| format!("users/0/files/{}", blake3::hash(text.as_bytes())));
    let kept_by_pruning = || {
        as_primary(&world, |depot, copier| {
            let session = copier.open(depot, FIRST_PRIMARY).unwrap();
            let mut memory = UserMemory::new(0);
            session.prune_user(&mut memory).unwrap();
            session.prune_user(&mut memory).unwrap();
        });
        [&input, &garbage].map(|key| world.path("copy").join(key).exists())
    };
    fs::remove_file(world.path("depot").join(&input)).unwrap();
    write(&world.path("copy"), &garbage, "garbage");
    for damage in [EMPTY, TORN, Damage::Folder] {
        damage.during(&list, &world.folder, || assert_eq!(kept_by_pruning(), [true, true], "{damage:?}"));
    }
    assert_eq!(kept_by_pruning(), [true, false]);
}
