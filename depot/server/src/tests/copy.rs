//! Upgrades a cluster whose depot has the copy of a released version, with its folder whole, outdated or lost.

use std::{fs, process::Command, sync::Arc};

use gpun_core::{
    Command as LogCommand, Digest, JobId,
    command::{Act, EndKind},
    depot::{DepotEvent, DepotPrimary, Undelivered},
    job::JobState,
    partition::Partition,
    spec::JobSpec,
};
use gpun_depot::{
    attempt::SealedAttempt,
    client::{Depot as Client, Source},
    error::DepotError,
};
use gpun_proto::pb::{DepotObject, DepotOccasion, depot_ask::Ask, depot_object::Act as ObjectAct};

use super::world::{World, write};
use crate::{ClusterLink, DepotHost, jobs::JobKey};

const MARK: &str = r#"{"cluster":7,"term":1,"random":1}"#;

fn sh(world: &World, script: &str) -> String {
    let ran = Command::new("sh").args(["-ec", script]).current_dir(&world.folder).output().unwrap();
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8(ran.stdout).unwrap()
}

/// Writes the folder `copy` as release 0.5 does, for first attempts of which no output is at home.
fn write_copy(world: &World) {
    world.act(Act::Depot(DepotEvent::Keeper(DepotPrimary { controller: 1, term: 1, previous_term: 0, cluster: 7 })));
    write(&world.path("copy"), "users/mark", MARK);
    sh(
        world,
        "cd depot; for path in users/*/files users/*/returned users/*/jobs/*/note users/*/jobs/*/files users/*/jobs/*/vault
         do [ ! -e $path ] || cp -R --parents $path ../copy; done
         for path in users/*/jobs/*/stream-0; do [ ! -s $path ] || cp $path ../copy/${path%/*}/output-1-0-0; done",
    );
}

fn upgrade(world: &World) {
    write(&world.folder, "store.toml", format!("copy = '{}'", world.path("copy").display()));
}

/// Returns the host of a leader that serves from the store, and has fetched nothing from the copy yet.
fn serve_store(world: &World) -> Arc<DepotHost> {
    let host = world.host();
    while host.depot().is_none() {
        host.step().unwrap();
    }
    host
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
fn results_come_home_from_a_copy_whose_folder_is_whole_lost_outdated_damaged_or_ahead() {
    let cases = [
        ":",
        "rm -r depot",
        "rm -r depot; mv old-depot depot",
        "rm -r depot/users/0/jobs",
        "truncate -s 0 depot/users/0/jobs/*/note depot/users/0/jobs/*/files/*",
        "rm -r copy; mv old-copy copy",
    ];
    for (case, is_emptied_first) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
        println!("{case}, {is_emptied_first}");
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        write_copy(&world);
        sh(&world, "cp -a depot old-depot; cp -a copy old-copy");
        end_in_depot(&world, &attempt);
        write_copy(&world);
        sh(&world, case);

        upgrade(&world);
        let host = serve_store(&world);
        sh(&world, "rm -r depot");
        if is_emptied_first {
            host.gather_files().unwrap();
            assert_eq!(sh(&world, "find copy/users -type f"), "");
        }
        assert_comes_home(&world, job);
    }
}

#[test]
fn the_depot_opens_without_copying_what_the_copy_has_and_a_node_waits_while_that_is_away() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "raw", "data");
    let raw = Digest(blake3::hash(b"data").into());
    let job = world.submit(JobSpec::default());
    let folder = JobKey::of(&world.job(job)).folder_below(&world.path("depot"));
    write(&folder, &format!("vault/chunks/{raw}"), "memory");
    write_copy(&world);
    world.place();
    upgrade(&world);

    let object = DepotObject { act: ObjectAct::Get.into(), kind: "chunks".to_owned(), name: raw.0.to_vec(), size: 0 };
    let get_chunk = || Client::for_job(&world.socket(), job.0, 1)?.ask(Ask::Object(object.clone()));
    let depot = world.open_depot();
    assert!(!depot.store.files.exists(&depot.store.root().join(format!("users/0/files/{raw}"))));
    sh(&world, "mv copy away");
    let answer = world.while_serving(&depot, None, get_chunk);
    assert!(matches!(answer.map_err(DepotError::from), Err(DepotError::Unavailable(_))));

    sh(&world, "mv away copy");
    world.with_depot(|| {
        fetch(&world, job, raw).unwrap();
        assert_eq!(get_chunk().unwrap().size, 6);
    });
}

#[test]
fn a_leader_goes_on_from_the_copy_if_the_primary_is_down_at_the_upgrade() {
    let (_temp, world) = World::create();
    let job = world.submit(JobSpec::default());
    end_in_depot(&world, &world.start());
    write_copy(&world);
    upgrade(&world);
    sh(&world, "rm -r depot; touch primary-is-down");
    let host = world.host();
    host.step().unwrap();
    assert!(host.depot().is_none() && world.state().store_claim().is_none(), "the primary may still return");

    let settings = gpun_core::settings::Settings { node_down_s: 1, ..world.state().settings().clone() };
    world.apply(LogCommand::Configure { settings: Box::new(settings), partitions: vec![Partition::all_nodes("all")] });
    assert_comes_home(&world, job);
}

#[test]
fn what_a_copy_that_lags_lacks_comes_from_the_node_and_the_sync_agent() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "raw", "data");
    let running = world.submit(JobSpec::default());
    let attempt = world.start();
    let waiting = world.submit(JobSpec::default());
    write_copy(&world);
    let raw = Digest(blake3::hash(b"data").into());
    sh(&world, &format!("rm -r depot copy/users/0/files/{raw}"));
    upgrade(&world);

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
fn results_that_only_the_lost_depot_had_are_reported_as_lost() {
    for has_copy in [false, true] {
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        write_copy(&world);
        end_in_depot(&world, &attempt);
        fs::remove_dir_all(world.path("depot")).unwrap();
        if has_copy {
            upgrade(&world);
        }
        world.open_depot().tell_leader(&world.state());
        world.with_depot(|| world.run_sync_agent()).unwrap();
        let undelivered = world.job(job).undelivered;
        let is_told = matches!(&undelivered, Some(Undelivered::Kept(why)) if why.contains("lost with the depot"));
        assert!(is_told, "{undelivered:?}");
        assert_eq!(world.output().matches("the depot has lost the job's last files").count(), 1, "{}", world.output());

        world.with_depot(|| {
            Client::connect(&world.socket()).unwrap().ask(Ask::Discard(job.0)).unwrap();
            world.run_sync_agent().unwrap();
        });
        assert_eq!(world.job(job).state, JobState::Failed, "no job may start that depends on its success");
    }
}

#[test]
fn a_copy_that_is_not_mounted_or_another_clusters_does_not_become_the_store() {
    for case in ["rm -r copy", "sed -i s/7/8/ copy/users/mark"] {
        let (_temp, world) = World::create();
        world.submit(JobSpec::default());
        write_copy(&world);
        sh(&world, &format!("{case}; mkdir -p copy"));
        upgrade(&world);
        let before = sh(&world, "find copy -type f");
        let host = world.host();
        assert!(host.step().unwrap_err().to_string().contains("users/mark is missing or another cluster's"));
        assert!(host.depot().is_none() && sh(&world, "find copy -type f") == before);
    }
}
