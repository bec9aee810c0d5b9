//! Tests how data folders reach the depot, how long they stay there, and who may fetch them.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::{
        fs::{MetadataExt, PermissionsExt, symlink},
        net::UnixStream,
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use gpun_core::{
    Command, Digest, JobId,
    command::EndKind,
    depot::{DataAccess, DataFolder, Workspace},
    node::{GresInventory, Inventory},
    prefetch::{AHEAD_BYTES_MIN, ATTEMPT_AHEAD},
    spec::{GresRequest, JobSpec},
};
use gpun_depot::{
    client::{Depot as Client, Source},
    data::{self, DataStage, LARGE_FILE_BYTES, Submission},
    list,
    unpack::unpack,
};
use gpun_proto::{
    pb::{DepotAsk, DepotContent, DepotOccasion, depot_ask::Ask},
    step::frame,
};

use super::world::{World, own_ids, write};
use crate::{
    ClusterLink, FolderUpload,
    disk::account::Demand,
    jobs::JobKey,
    store::{UNUSED, YOUNG, entries},
};

struct SentFolder {
    list: Digest,
    /// The bytes that were done at each report of the sending.
    progress: Vec<u64>,
}

/// Creates a cluster whose node `lab` takes data, has a GPU, and fetches ahead.
fn world_with_data() -> (tempfile::TempDir, World) {
    let (temp, world) = World::create();
    let gres = vec![GresInventory { name: "gpu".to_owned(), kind: None, count: 1, files: Vec::new() }];
    let before = Inventory::clone(&world.state().node_named("lab").unwrap().inventory);
    let inventory = Box::new(Inventory { runs_projects: true, fetches_ahead: true, gres, ..before });
    world.apply(Command::RegisterNode { name: "lab".to_owned(), inventory });
    (temp, world)
}

/// Sends the folder at this path in the cluster's folder, or at this absolute path.
fn send(world: &World, folder: &str) -> io::Result<SentFolder> {
    let scans = [data::scan(&world.path(folder), None)?];
    let mut progress = Vec::new();
    let lists = world.with_depot(|| {
        data::send(&mut Client::connect(&world.socket())?, &Submission { data: &scans, others: &[] }, &mut |report| {
            if report.stage == DataStage::Sending {
                progress.push(report.done_bytes);
            }
        })
    })?;
    Ok(SentFolder { list: lists[0], progress })
}

fn spec_with(lists: &[Digest]) -> JobSpec {
    let mut workspace = Workspace::default();
    for (number, list) in lists.iter().enumerate() {
        let path = format!("/data/{number}");
        workspace.folders.push(DataFolder { path, list: *list, bytes: 1, access: DataAccess::ReadOnly });
    }
    JobSpec { workspace: Some(Box::new(workspace)), ..JobSpec::default() }
}

fn name_of(contents: impl AsRef<[u8]>) -> Digest {
    Digest(blake3::hash(contents.as_ref()).into())
}

fn stored(world: &World, contents: impl AsRef<[u8]>) -> PathBuf {
    world.open_depot().store.file(0, name_of(contents))
}

/// Returns a number that changes when a stored file is received again.
fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

/// Makes all below a path older by this much.
fn make_older(path: &Path, by: Duration) {
    for inner in entries(path) {
        make_older(&inner, by);
    }
    let file = File::open(path).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() - by).unwrap();
}

/// Lets time pass for the depot's files, and sweeps them.
fn sweep_after(world: &World, time: Duration) {
    make_older(&world.path("depot"), time);
    world.open_depot().sweep(&world.state()).unwrap();
}

fn can_fetch(world: &World, machine: &str, job: JobId, attempt: u32, name: Digest) -> bool {
    world.with_depot_for(Some(machine), || {
        let Ok(mut client) = Client::for_job(&world.socket(), job.0, attempt) else { return false };
        client.get(&[name], &mut |_, _, _| Ok(())).is_ok()
    })
}

#[test]
fn a_folder_arrives_with_its_links_modes_and_times() {
    let (_temp, world) = World::create();
    let large = vec![7_u8; LARGE_FILE_BYTES as usize + 1];
    write(&world.folder, "d/large", large);
    for (path, contents) in [("d/bin/run", "run"), ("d/twin", "run"), ("d/empty", "")] {
        write(&world.folder, path, contents);
    }
    fs::set_permissions(world.path("d/bin/run"), Permissions::from_mode(0o750)).unwrap();
    symlink("bin/run", world.path("d/link")).unwrap();
    let sent = send(&world, "d").unwrap();
    assert_eq!(sent.progress.last(), Some(&(LARGE_FILE_BYTES + 7)));

    world.with_depot(|| {
        let mut client = Client::connect(&world.socket()).unwrap();
        let files = list::fetch(&mut client, sent.list).unwrap();
        unpack(&mut client, &files, &world.path("copy"), own_ids()).unwrap();
    });
    assert_eq!(fs::read(world.path("copy/link")).unwrap(), b"run");
    assert_eq!(fs::metadata(world.path("copy/bin/run")).unwrap().mode() & 0o777, 0o750);
    // The list holds paths, contents, modes and times, and nothing of the files' place on the disk.
    assert_eq!(send(&world, "copy").unwrap().list, sent.list);
}

#[test]
fn an_unchanged_folder_is_not_read_again_and_a_lost_file_is_sent_again() {
    let (_temp, world) = World::create();
    // The stamps of new files are not trusted, and these are older than the test's program.
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/registry");
    let first = send(&world, folder).unwrap();
    assert!(!first.progress.is_empty());
    let second = send(&world, folder).unwrap();
    assert_eq!((second.list, second.progress), (first.list, Vec::new()));

    // An upload that broke off before its last request has left its hashes.
    let record = entries(&world.path("depot/users/0/data")).next().unwrap();
    fs::write(record.join("latest"), "").unwrap();
    let third = send(&world, folder).unwrap();
    assert_eq!((third.list, third.progress), (first.list, Vec::new()));

    // A power cut has left one file empty.
    let source = fs::read(Path::new(folder).join("mod.rs")).unwrap();
    fs::write(stored(&world, &source), "").unwrap();
    let again = world.with_depot(|| data::send_again(&mut Client::connect(&world.socket())?, Path::new(folder)));
    assert_eq!(again.unwrap(), first.list);
    assert_eq!(fs::read(stored(&world, &source)).unwrap(), source);
}

#[test]
fn a_file_that_a_power_cut_has_left_with_its_length_alone_is_sent_again() {
    let (_temp, world) = world_with_data();
    write(&world.folder, "d/file", "bytes");
    let file = stored(&world, "bytes");
    let cut_power = || {
        write(&world.folder, file.to_str().unwrap(), [0_u8; 5]);
        make_older(&file, Duration::from_secs(1));
    };
    cut_power();
    let list = send(&world, "d").unwrap().list;
    assert_eq!(fs::read(&file).unwrap(), b"bytes");

    // A node finds such a file missing, as it does a lost one.
    let job = world.submit(spec_with(&[list]));
    let attempt = world.start();
    cut_power();
    assert!(!can_fetch(&world, "lab", job, attempt.number, name_of("bytes")));
    assert!(!file.exists());
}

#[test]
fn an_interrupted_upload_continues_within_a_file() {
    let large: Vec<u8> = (0..LARGE_FILE_BYTES).map(|position| (position % 251) as u8).collect();
    let half = large.len() / 2;
    for (beginning, is_sound) in [(large[..half].to_vec(), true), (vec![0; half], false)] {
        let (_temp, world) = World::create();
        write(&world.folder, "d/large", &large);
        world.with_depot(|| {
            let content = DepotContent { name: name_of(&large).0.to_vec(), size: LARGE_FILE_BYTES, offset: 0 };
            let mut stream = UnixStream::connect(world.socket()).unwrap();
            stream.write_all(&frame(&DepotAsk { ask: Some(Ask::PutContent(content)) })).unwrap();
            stream.write_all(&beginning).unwrap();
        });
        assert!(!stored(&world, &large).exists());

        let progress = send(&world, "d").unwrap().progress;
        assert_eq!(progress[0], half as u64);
        // A beginning that is not the file's is dropped, and the file is sent from its start.
        assert_eq!(progress.contains(&0), !is_sound);
        assert!(fs::read(stored(&world, &large)).unwrap() == large);
    }
}

#[test]
fn unneeded_data_gives_way_to_new_data_the_oldest_first() {
    let (_temp, world) = world_with_data();
    world.set_quota(1000 << 10);
    let folders = ["a", "b", "c"];
    let has_folders = || folders.map(|folder| stored(&world, folder.repeat(400 << 10)).exists());
    let mut lists = Vec::new();
    for folder in folders {
        write(&world.path(folder), "file", folder.repeat(400 << 10));
        lists.push(send(&world, folder).unwrap().list);
        sweep_after(&world, YOUNG * 2);
    }
    assert_eq!(has_folders(), [false, true, true]);

    world.submit(spec_with(&lists[1..]));
    let attempt = world.start();
    let problem = send(&world, "a").err().unwrap().to_string();
    assert!(problem.contains("user_gib") && problem.ends_with("/a"), "{problem}");
    assert_eq!(has_folders(), [false, true, true]);

    // The job's own end, which wants a reserve for results, drives nothing out.
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_eq!(has_folders(), [false, true, true]);
    send(&world, "a").unwrap();
    assert_eq!(has_folders().iter().filter(|is_there| **is_there).count(), 2);
}

#[test]
fn a_folder_that_fills_the_quota_can_be_moved_and_rewritten() {
    let (_temp, world) = World::create();
    world.set_quota(1000 << 10);
    let [old, new] = ["o", "n"].map(|letter| letter.repeat(600 << 10));
    write(&world.folder, "a/file", &old);
    send(&world, "a").unwrap();
    // The link keeps the inode's number from being used again.
    fs::hard_link(stored(&world, &old), world.path("first")).unwrap();

    sweep_after(&world, YOUNG * 2);
    fs::rename(world.path("a"), world.path("b")).unwrap();
    send(&world, "b").unwrap();
    assert_eq!(inode(&stored(&world, &old)), inode(&world.path("first")));

    sweep_after(&world, YOUNG * 2);
    write(&world.folder, "b/file", &new);
    send(&world, "b").unwrap();
    assert_eq!([&old, &new].map(|contents| stored(&world, contents).exists()), [false, true]);
}

#[test]
fn a_full_disk_takes_the_caches_and_nothing_that_a_job_needs_or_has_made() {
    let (_temp, world) = world_with_data();
    let folders = ["needed", "unused"];
    let lists = folders.map(|folder| {
        write(&world.path(folder), "file", folder);
        send(&world, folder).unwrap().list
    });
    write(&world.workspace(), "input", "first");
    world.submit(JobSpec::default());
    let attempt = world.start();
    write(&attempt.files.workspace, "result", "only copy");
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    fs::remove_dir_all(&attempt.files.workspace).unwrap();
    write(&world.workspace(), "input", "second");
    let held = world.submit(JobSpec { hold: true, ..spec_with(&lists[..1]) });
    sweep_after(&world, YOUNG * 2);

    let depot = world.open_depot();
    assert!(!depot.make_disk_room(Demand::Parts(u64::MAX)).unwrap());
    assert!(depot.store.disk.describe().unwrap().unwrap().is_full);
    assert_eq!(["needed", "second", "unused"].map(|text| stored(&world, text).exists()), [true, true, false]);
    assert!(depot.quota_holders(0).contains(&format!("job {held} (")));
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert_eq!(fs::read_to_string(world.workspace().join("result")).unwrap(), "only copy");
}

#[test]
fn data_stays_while_a_job_needs_it_and_for_a_time_after_its_upload() {
    let (_temp, world) = world_with_data();
    let folders = ["needed", "unused"];
    let lists = folders.map(|folder| {
        write(&world.path(folder), "file", folder);
        send(&world, folder).unwrap().list
    });
    world.submit(JobSpec { hold: true, ..spec_with(&lists[..1]) });
    for (time, right) in [(UNUSED / 2, [true, true]), (UNUSED, [true, false])] {
        sweep_after(&world, time);
        assert_eq!(folders.map(|folder| stored(&world, folder).exists()), right);
    }
}

#[test]
fn the_collector_spares_what_a_long_upload_has_sent() {
    let (_temp, world) = World::create();
    let file = stored(&world, "sent");
    write(&world.folder, file.to_str().unwrap(), "sent");
    make_older(&file, YOUNG * 2);
    let depot = world.open_depot();
    depot.uploads.lock().push(FolderUpload { uid: 0, started: Instant::now() - YOUNG * 3 });
    depot.sweep(&world.state()).unwrap();
    depot.quota_room(0, u64::MAX);
    assert!(file.exists());
    depot.uploads.lock().clear();
    depot.sweep(&world.state()).unwrap();
    assert!(!file.exists());
}

#[test]
fn a_machine_fetches_only_the_data_of_a_job_that_it_runs_or_prepares() {
    let (_temp, world) = world_with_data();
    let [own, other, foreign] = ["own", "other", "foreign"].map(|folder| {
        write(&world.path(folder), "file", folder);
        send(&world, folder).unwrap().list
    });
    // The job also names a list that only another user has sent.
    let store = world.open_depot().store.clone();
    for name in [foreign, name_of("foreign")] {
        fs::create_dir_all(store.user(7).join("files")).unwrap();
        fs::rename(store.file(0, name), store.file(7, name)).unwrap();
    }
    let gres = vec![GresRequest { name: "gpu".to_owned(), kind: None, count: 1, bare: false }];
    let spec = JobSpec { gres, ..spec_with(&[own, foreign]) };
    let job = world.submit_with_image(spec, name_of("the image"), AHEAD_BYTES_MIN);
    let names = [own, name_of("own"), other, name_of("other"), foreign, name_of("foreign")];
    let fetchable = |machine, attempt| names.map(|name| can_fetch(&world, machine, job, attempt, name));
    let only_own = [true, true, false, false, false, false];

    assert!(world.place().is_empty());
    assert_eq!(fetchable("lab", ATTEMPT_AHEAD.0), only_own);
    assert_eq!(fetchable("another", ATTEMPT_AHEAD.0), [false; 6]);

    let before = Inventory::clone(&world.state().node_named("lab").unwrap().inventory);
    let inventory = Box::new(Inventory { fetches_ahead: false, ..before });
    world.apply(Command::RegisterNode { name: "lab".to_owned(), inventory });
    let attempt = world.start();
    assert_eq!(fetchable("lab", attempt.number), only_own);
    assert_eq!(fetchable("another", attempt.number), [false; 6]);
    world.end(&attempt, EndKind::Exited);
    assert_eq!(fetchable("lab", attempt.number), [false; 6]);
}

#[test]
fn a_file_made_just_before_the_submission_does_not_return_as_a_result() {
    let (_temp, world) = World::create();
    write(&world.workspace(), "input", "fresh");
    let job = world.submit(JobSpec::default());
    let attempt = world.start();
    let at_home = inode(&world.workspace().join("input"));
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    let of_job = JobKey::of(&world.job(job)).folder(&world.open_depot().store);
    assert!(!of_job.join(format!("files/{}", name_of("fresh"))).exists());
    world.deliver(&attempt);
    assert_eq!(inode(&world.workspace().join("input")), at_home);
}
