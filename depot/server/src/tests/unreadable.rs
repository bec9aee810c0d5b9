//! Tests that a collector removes nothing which a root that it cannot read may name, and says so.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use gpun_core::{Digest, State, command::EndKind, spec::JobSpec};
use gpun_depot::{
    KEPT_FOR,
    attempt::{ContentPin, PINS},
    client::Depot as Client,
};
use gpun_proto::pb::{DepotOccasion, DepotSize, DepotUsers, depot_ask::Ask};

use super::{
    cases::set_age,
    pins::as_node,
    world::{World, write},
};
use crate::{
    ClusterLink,
    data::DataRecord,
    jobs::JobKey,
    store::{YOUNG, entries},
};

/// A way to make a path unreadable even for root.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Damage {
    Contents(&'static [u8]),
    Folder,
    LinkLoop,
}

pub(crate) const EMPTY: Damage = Damage::Contents(b"");
pub(crate) const TORN: Damage = Damage::Contents(&[0; 5]);

impl Damage {
    /// Runs `act` while this takes the place of `path`, which waits in the folder `aside`.
    pub(crate) fn during(self, path: &Path, aside: &Path, act: impl FnOnce()) {
        let original = aside.join("original");
        fs::rename(path, &original).unwrap();
        match self {
            Self::Contents(bytes) => fs::write(path, bytes).unwrap(),
            Self::Folder => fs::create_dir(path).unwrap(),
            Self::LinkLoop => symlink(path, path).unwrap(),
        }
        act();
        fs::remove_file(path).or_else(|_| fs::remove_dir(path)).unwrap();
        fs::rename(original, path).unwrap();
    }
}

fn name_of(text: &str) -> Digest {
    Digest(blake3::hash(text.as_bytes()).into())
}

/// Stores a file of a user that nothing names, and returns its path.
fn add_garbage(world: &World, uid: u32) -> PathBuf {
    let path = format!("depot/users/{uid}/files/{}", name_of("garbage"));
    write(&world.folder, &path, "garbage");
    world.path(&path)
}

fn only_entry(folder: &Path) -> PathBuf {
    entries(folder).next().unwrap()
}

#[test]
fn a_root_that_cannot_be_read_stops_the_sweep_of_its_user_until_it_is_repaired() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", "input");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "result", "result");
    world.with_depot(|| attempt.deposit(DepotOccasion::Checkpoint)).unwrap();
    let store = world.open_depot().store.clone();
    let unfinished = DataRecord::of(&store, 0, b"/data");
    unfinished.begin().unwrap();
    unfinished.add_hashes(&[]).unwrap();

    let user = store.user(0);
    let data = only_entry(&user.join("data"));
    let latest = only_entry(&user.join("latest"));
    let list = store.file(0, world.job(job).spec.workspace.as_ref().unwrap().list.unwrap());
    let record = JobKey::of(&world.job(job)).folder(&store).join("note");
    let rows = [
        (user.join("jobs"), &[TORN, Damage::LinkLoop][..]),
        (user.join("latest"), &[TORN, Damage::LinkLoop]),
        (user.join("pins"), &[TORN, Damage::LinkLoop]),
        (user.join("data"), &[TORN, Damage::LinkLoop]),
        (latest, &[TORN, Damage::Folder, Damage::LinkLoop]),
        (data.join("latest"), &[TORN, Damage::Folder, Damage::LinkLoop]),
        (data.join("hashes"), &[Damage::Folder, Damage::LinkLoop]),
        (list, &[EMPTY, TORN, Damage::Folder, Damage::LinkLoop]),
        (record.clone(), &[EMPTY, TORN, Damage::Folder, Damage::LinkLoop]),
    ];
    for (root, damages) in rows {
        for damage in damages {
            let case = format!("{damage:?} as {}", root.display());
            let garbage = [0, 1].map(|uid| add_garbage(&world, uid));
            // The pin stays young, so that each row has one.
            for file in entries(&user.join("files")).chain(garbage.clone()) {
                set_age(&file, YOUNG * 2);
            }
            let depot = world.open_depot();
            damage.during(&root, &world.folder, || {
                assert!(depot.sweep(&world.state()).is_err(), "{case}");
                assert_eq!(garbage.each_ref().map(|file| file.exists()), [true, false], "{case}");
                let told = depot.store.stoppages.describe(None).concat();
                let named = if root == record { root.parent().unwrap() } else { &root };
                assert!(told.contains(named.to_str().unwrap()) && told.contains("must repair"), "{case}: {told}");
            });
            if root == record && matches!(damage, Damage::Contents(_)) {
                fs::remove_file(record.with_extension("damaged")).unwrap();
            }
            depot.sweep(&world.state()).unwrap();
            assert!(!garbage[0].exists() && store.file(0, name_of("input")).exists(), "{case}");
            assert_eq!(depot.store.stoppages.describe(None), [""; 0], "{case}");
        }
    }
}

#[test]
fn a_stopped_collector_leaves_the_rest_of_the_quota_usable_and_answers_whoever_wants_room() {
    let (_temp, world) = World::create();
    world.submit(JobSpec::default());
    let free =
        |uid| world.with_depot(|| Client::connect(&world.socket())?.call::<DepotSize>(Ask::Free(DepotUsers { uid })));
    let pins = world.path("depot/users/0/pins");
    TORN.during(&pins, &world.folder, || {
        assert!(world.open_depot().quota_room(0, u64::MAX) > 0);
        for uid in [None, Some(0)] {
            let refusal = free(uid).unwrap_err().to_string();
            assert!(refusal.contains(pins.to_str().unwrap()), "{refusal}");
        }
        free(Some(1)).unwrap();
    });
    TORN.during(&world.path("depot/users"), &world.folder, || {
        assert!(free(None).unwrap_err().to_string().contains("of all users"));
    });
    free(None).unwrap();
}

#[test]
fn a_file_that_was_never_a_list_stops_nothing() {
    let (_temp, world) = World::create();
    let garbage = add_garbage(&world, 0);
    write(&world.folder, &format!("depot/users/0/files/{}", name_of("no list")), "no list");
    world.submit_with_image(JobSpec::default(), name_of("no list"), 1);
    set_age(&garbage, YOUNG * 2);
    world.open_depot().sweep(&world.state()).unwrap();
    assert!(!garbage.exists());
}

#[test]
fn the_results_of_a_forgotten_job_with_a_damaged_record_stay_as_long_as_any() {
    for bytes in [&[][..], &[0; 5]] {
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        write(&attempt.files.workspace, "result", "result");
        world.end(&attempt, EndKind::Exited);
        world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
        let folder = JobKey::of(&world.job(job)).folder(&world.open_depot().store);
        write(&folder, "note", bytes);
        for (age, stays) in [(YOUNG * 2, true), (KEPT_FOR - YOUNG, true), (KEPT_FOR + YOUNG, false)] {
            set_age(&world.path("depot"), age);
            assert_eq!(world.open_depot().sweep(&State::default()).is_err(), stays, "{age:?}");
            assert_eq!(folder.join(format!("files/{}", name_of("result"))).exists(), stays, "{age:?}");
        }
    }
}

#[test]
fn a_running_job_keeps_the_contents_that_a_damaged_record_or_pin_may_name() {
    for (case, stays) in [("whole", [false, false]), ("record", [true, false]), ("pin", [true, true])] {
        let (_temp, world) = World::create();
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        let folder = JobKey::of(&world.job(job)).folder(&world.open_depot().store);
        let deposit = |text| {
            write(&attempt.files.workspace, "state", text);
            world.with_depot(|| attempt.deposit(DepotOccasion::Checkpoint)).unwrap();
        };
        deposit("first");
        let pin = ContentPin::of([(name_of("other"), 5)]);
        as_node(&world, &attempt, |client| pin.store(client).unwrap());
        if case == "pin" {
            write(&folder, &format!("vault/{PINS}/{}", pin.name()), "");
        }
        if case == "record" {
            // The job goes on with the record that it had, as if its node had begun the attempt again.
            write(&folder, "note.damaged", "");
            set_age(&folder.join("files"), YOUNG * 2);
            set_age(&folder.join("note.damaged"), YOUNG);
        }
        deposit("the second");
        deposit("and the third");
        let found = ["first", "the second"].map(|text| folder.join(format!("files/{}", name_of(text))).exists());
        assert_eq!(found, stays, "{case}");
    }
}
