//! Tests the cache against a depot in a thread, which counts what it sends and can cut a connection.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use gpun_core::Digest;
use gpun_depot::client::{self, Depot, Each, Source, read_frame};
use gpun_depot::error::DepotError;
use gpun_depot::turn::TurnRequest;
use gpun_node::phase::ExitKind;
use gpun_proto::pb::{
    DepotAnswer, DepotAsk, DepotContents, DepotSavePacks, FileEntry, FileList, depot_ask::Ask, file_entry::Kind,
};
use gpun_proto::step::frame;
use gpund_sys::layer::hold;
use gpund_sys::overlay::METACOPY_LAYER;
use parking_lot::Mutex;

use super::contents::{HeldContents, LARGE_BYTES};
use super::states::fetch_state;
use super::{Cache, Content, measure, trees};
use crate::image::collect;

const MIB: usize = 1 << 20;
const DAY: Duration = Duration::from_secs(86_400);

#[derive(Default)]
struct Served {
    files: HashMap<Digest, Vec<u8>>,
    /// The names that were asked for, each with the offset of its answer.
    requests: Vec<(Digest, usize)>,
    /// The next answer for this name ends after this many bytes.
    cut: Option<(Digest, usize)>,
    /// The state of the job that is fetched ahead.
    state: DepotSavePacks,
}

impl Served {
    fn answer(&mut self, stream: &mut UnixStream, name: Digest, offset: usize) -> io::Result<()> {
        self.requests.push((name, offset));
        let Some(file) = self.files.get(&name) else {
            stream.write_all(&frame(&DepotError::Missing("the depot lacks a file".to_owned()).to_answer()))?;
            return Err(io::ErrorKind::NotFound.into());
        };
        stream.write_all(&frame(&DepotAnswer { size: (file.len() - offset) as u64, ..DepotAnswer::default() }))?;
        if let Some((_, end)) = self.cut.take_if(|(cut, _)| *cut == name) {
            stream.write_all(&file[offset..end])?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        stream.write_all(&file[offset..])
    }
}

fn serve(served: &Mutex<Served>, mut stream: UnixStream) -> io::Result<()> {
    loop {
        match read_frame::<DepotAsk>(&mut stream)?.ask.unwrap() {
            Ask::Get(names) => client::names(&names).try_for_each(|name| served.lock().answer(&mut stream, name, 0))?,
            Ask::GetFrom(at) => served.lock().answer(&mut stream, client::name(&at.name)?, at.offset as usize)?,
            Ask::Job(_) => stream.write_all(&frame(&DepotAnswer::default()))?,
            Ask::SavePacks(_) => {
                let body = frame(&served.lock().state).split_off(4);
                stream.write_all(
                    &[frame(&DepotAnswer { size: body.len() as u64, ..DepotAnswer::default() }), body].concat(),
                )?;
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A node's store and its depot.
struct World {
    temp: tempfile::TempDir,
    served: Arc<Mutex<Served>>,
}

impl World {
    fn new() -> Self {
        let world = Self { temp: tempfile::tempdir().unwrap(), served: Arc::default() };
        let listener = UnixListener::bind(world.temp.path().join("depot")).unwrap();
        let served = world.served.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let served = served.clone();
                std::thread::spawn(move || serve(&served, stream));
            }
        });
        world
    }

    fn store(&self) -> PathBuf {
        self.temp.path().join("images")
    }

    fn cache(&self, uid: u32, cap: Option<usize>) -> Cache {
        let cache = Cache { store: self.store(), uid, cap: cap.map(|cap| cap as u64), percent: 100, desk: None };
        cache.create().unwrap();
        cache
    }

    fn open_depot(&self) -> io::Result<Depot> {
        Depot::connect(&self.temp.path().join("depot"))
    }

    fn put(&self, bytes: &[u8]) -> Content {
        let name = Digest(*blake3::hash(bytes).as_bytes());
        self.served.lock().files.insert(name, bytes.to_vec());
        Content { name, size: bytes.len() as u64 }
    }

    /// Puts bytes into the depot, and returns their entry with mode 644 and the time 1 ns.
    fn file(&self, path: &str, bytes: &[u8]) -> FileEntry {
        let Content { name, size } = self.put(bytes);
        FileEntry { path: path.into(), content: name.0.into(), size, mode: 0o644, modified_ns: 1, ..Default::default() }
    }

    fn put_list(&self, entries: Vec<FileEntry>) -> Digest {
        // A frame is the message after four bytes of length.
        self.put(&frame(&FileList { entries })[4..]).name
    }

    /// Fetches a data folder as a job does. Returns its root, and the file that holds it.
    fn start_job(&self, cache: &Cache, list: Digest) -> io::Result<(PathBuf, File)> {
        let held = hold(&cache.use_file(list))?;
        cache.ensure_tree(list, &|| self.open_depot(), Duration::ZERO)?;
        Ok((cache.tree_folder(list).join(trees::ROOT), held))
    }

    fn fetch(&self, cache: &Cache, contents: &[Content]) -> io::Result<HeldContents> {
        cache.fetch(contents, &|| self.open_depot())
    }

    /// Runs a collector that keeps things for 30 days, and returns the names of the trees that it removes.
    fn collect_after(&self, days: u32) -> Vec<String> {
        collect::collect(&self.store(), SystemTime::now() + days * DAY, 30 * DAY).unwrap().layers
    }

    /// Returns the requests since the last call.
    fn requests(&self) -> Vec<(Digest, usize)> {
        std::mem::take(&mut self.served.lock().requests)
    }
}

fn name_of(entry: &FileEntry) -> Digest {
    client::name(&entry.content).unwrap()
}

fn of_kind(kind: Kind, path: &str, content: &str) -> FileEntry {
    FileEntry { path: path.into(), kind: kind.into(), content: content.into(), mode: 0o750, ..Default::default() }
}

fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

#[test]
fn a_tree_has_its_lists_modes_and_times_and_only_new_contents_are_fetched() {
    let world = World::new();
    let cache = world.cache(7, None);
    let plain = world.file("d/a", b"same");
    let program = FileEntry { mode: 0o4755, ..world.file("b", b"same") };
    let later = FileEntry { modified_ns: 5_000_000_007, ..world.file("c", b"same") };
    let entries = vec![of_kind(Kind::Folder, "d", ""), plain.clone(), program, later, of_kind(Kind::Link, "l", "d/a")];
    let first = world.put_list(entries.clone());
    let (root, _held) = world.start_job(&cache, first).unwrap();
    assert_eq!(world.requests(), [(first, 0), (name_of(&plain), 0)]);
    assert_eq!(fs::metadata(world.store().join("data")).unwrap().mode() & 0o777, 0o700);

    let new = world.file("e", b"new");
    let second = world.put_list([entries, vec![new.clone()]].concat());
    let (second_root, _held) = world.start_job(&cache, second).unwrap();
    world.start_job(&cache, first).unwrap();
    assert_eq!(world.requests(), [(second, 0), (name_of(&new), 0)]);
    for (path, mode, time) in [("d/a", 0o644, (0, 1)), ("b", 0o755, (0, 1)), ("c", 0o644, (5, 7))] {
        let meta = fs::metadata(root.with_file_name(METACOPY_LAYER).join(path)).unwrap();
        assert_eq!((meta.mode() & 0o7777, (meta.mtime(), meta.mtime_nsec())), (mode, time), "{path}");
        assert_eq!((meta.len(), meta.nlink()), (4, 1), "{path}");
        assert_eq!(fs::read(root.join(path)).unwrap(), b"same");
        assert_eq!(inode(&second_root.join(path)), inode(&root.join("l")), "{path} is stored twice");
    }

    // Another user gets nothing of this from the cache.
    let (others_root, _held) = world.start_job(&world.cache(8, None), first).unwrap();
    assert_eq!(world.requests(), [(first, 0), (name_of(&plain), 0)]);
    assert_ne!(inode(&others_root.join("d/a")), inode(&root.join("d/a")));
}

#[test]
fn a_content_may_have_more_names_than_a_file_may_have_links() {
    let world = World::new();
    let cache = world.cache(7, None);
    let empty = world.file("", b"");
    let entries = (0..65_010).map(|number| FileEntry { path: number.to_string().into(), ..empty.clone() });
    let (root, _held) = world.start_job(&cache, world.put_list(entries.collect())).unwrap();
    assert_eq!(fs::read_dir(root).unwrap().count(), 65_010);
}

#[test]
fn jobs_that_start_together_share_one_download() {
    let world = World::new();
    let cache = world.cache(7, None);
    let shared: Vec<FileEntry> = (0..40_u8).map(|number| world.file(&number.to_string(), &[number])).collect();
    let lists = ["x", "y"].map(|own| world.put_list([shared.clone(), vec![world.file(own, own.as_bytes())]].concat()));
    std::thread::scope(|scope| {
        for list in lists.repeat(4) {
            let world = &world;
            let cache = &cache;
            scope.spawn(move || world.start_job(cache, list).unwrap());
        }
    });
    assert_eq!(world.requests().len(), shared.len() + 2 + lists.len());
}

#[test]
fn a_wrong_list_or_content_makes_no_tree_and_fails_the_job() {
    let world = World::new();
    let cache = world.cache(7, None);
    let forged = world.file("a", b"true");
    world.served.lock().files.insert(name_of(&forged), b"fake".to_vec());
    let lost = world.file("a", b"lost");
    world.served.lock().files.remove(&name_of(&lost));
    let rows = [
        vec![world.file("../a", b"1")],
        vec![of_kind(Kind::Link, "l", world.temp.path().to_str().unwrap()), world.file("l/a", b"1")],
        vec![FileEntry { size: 9, ..world.file("a", b"1") }],
        vec![world.file("a", b"2"), FileEntry { size: 0, ..world.file("b", b"2") }],
        vec![world.file(&"n".repeat(300), b"3")],
        vec![forged.clone()],
        vec![lost],
    ];
    for entries in rows {
        let list = world.put_list(entries.clone());
        let error = trees::blame("it", world.start_job(&cache, list).unwrap_err());
        assert_eq!(error.kind, ExitKind::LaunchFailed, "{error}: {entries:?}");
        assert!(!cache.tree_folder(list).exists() && !world.temp.path().join("a").exists(), "{entries:?}");
    }
    assert!(!cache.user().file(name_of(&forged)).exists());
}

#[test]
fn an_interrupted_fetch_continues_and_trusts_nothing_that_it_finds() {
    let world = World::new();
    let cache = world.cache(7, None);
    let [whole, torn, cut] = [b"whole", b"torn!", b"cut!!"].map(|bytes| world.put(bytes));
    let large_bytes: Vec<u8> = b"0123456".repeat(LARGE_BYTES as usize / 7 + 1);
    let large = world.put(&large_bytes);
    let contents = [whole, torn, cut, large];

    world.served.lock().cut = Some((cut.name, 2));
    assert!(client::is_passing(&world.fetch(&cache, &contents).unwrap_err()));
    // A power cut leaves files of the right length with other bytes.
    fs::write(cache.user().incoming(torn.name), [0; 5]).unwrap();
    fs::write(cache.user().incoming(large.name), vec![0; large_bytes.len() - 1]).unwrap();
    world.requests();

    drop(world.fetch(&cache, &contents[..3]).unwrap());
    assert_eq!(world.requests(), [(torn.name, 0), (cut.name, 0)]);
    drop(world.fetch(&cache, &contents).unwrap());
    assert_eq!(world.requests(), [(large.name, large_bytes.len() - 1), (large.name, 0)]);

    fs::remove_file(cache.user().file(large.name)).unwrap();
    world.served.lock().cut = Some((large.name, MIB));
    assert!(client::is_passing(&world.fetch(&cache, &contents).unwrap_err()));
    let held = world.fetch(&cache, &contents).unwrap();
    assert_eq!(world.requests(), [(large.name, 0), (large.name, MIB)]);
    assert!(fs::read(held.path(large.name)).unwrap() == large_bytes);
    assert_eq!(fs::read(held.path(torn.name)).unwrap(), b"torn!");
}

#[test]
fn the_cap_holds_and_spares_what_runs() {
    let world = World::new();
    let cap = 5 * MIB / 2;
    let [alice, bob] = [7, 8].map(|uid| world.cache(uid, Some(cap)));
    let [first, second, third] = [1, 2, 3].map(|byte| world.put_list(vec![world.file("a", &vec![byte; MIB])]));
    let (first_root, first_job) = world.start_job(&alice, first).unwrap();
    let (second_root, _second_job) = world.start_job(&alice, second).unwrap();

    let huge = world.put_list(vec![world.file("a", &vec![4; 3 * MIB])]);
    for (list, words) in [(third, "jobs are using 2.0 MiB"), (huge, "whole cache may hold 2.5 MiB")] {
        let error = trees::blame("it", world.start_job(&bob, list).unwrap_err());
        assert!(error.kind == ExitKind::Shortage && error.reason.contains(words), "{error}");
    }
    assert!(first_root.join("a").exists());

    drop(first_job);
    let _third_job = world.start_job(&bob, third).unwrap();
    assert!(!first_root.exists() && second_root.join("a").exists());
    assert!((2 * MIB..cap).contains(&(measure(&world.store()) as usize)));
}

#[test]
fn a_tree_that_a_killed_job_has_left_unfinished_is_not_in_use() {
    let world = World::new();
    let cache = world.cache(7, Some(3 * MIB / 2));
    let [first, second] = [1, 2].map(|byte| world.put_list(vec![world.file("a", &vec![byte; MIB])]));
    world.start_job(&cache, first).unwrap();
    let unfinished = cache.tree_folder(first).with_file_name(format!(".7-{first}-2.new"));
    fs::rename(cache.tree_folder(first), &unfinished).unwrap();

    world.start_job(&cache, second).unwrap();
    assert!(!unfinished.exists());
}

/// A reader without bytes, which calls a function when it is read.
struct Pause<F>(F);

impl<F: FnMut()> Read for Pause<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        (self.0)();
        Ok(0)
    }
}

/// A source of one content of 40 MiB of zeros, which calls a function before the first byte.
struct LateZeros<F>(F);

impl<F: FnMut()> Source for LateZeros<F> {
    fn get(&mut self, _: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        each(0, 40 * MIB as u64, &mut Pause(&mut self.0).chain(io::repeat(0)))
    }
}

#[test]
fn two_large_fetches_at_once_do_not_count_on_the_same_room() {
    let world = World::new();
    let cap = 50 * MIB;
    let [alice, bob] = [7, 8].map(|uid| world.cache(uid, Some(cap)));
    let zeros = world.put(&vec![0; 40 * MIB]);
    let list = world.put_list(vec![world.file("a", &vec![1; 30 * MIB])]);
    let mut bobs_job = None;
    let mut source = LateZeros(|| bobs_job = Some(world.start_job(&bob, list).unwrap()));
    drop(alice.fetch_from(&[zeros], &mut source).unwrap());
    assert!(bobs_job.is_some_and(|(root, _held)| root.join("a").exists()));
    assert!(measure(&world.store()) <= cap as u64);
}

/// A source whose every content is two MiB of zeros.
struct Zeros;

impl Source for Zeros {
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        (0..names.len()).try_for_each(|index| each(index, 2 * MIB as u64, &mut io::repeat(0)))
    }
}

#[test]
fn contents_that_are_only_copied_exceed_the_cap_while_they_are_held() {
    let world = World::new();
    let cache = world.cache(7, Some(MIB));
    let zeros = world.put(&vec![0; 2 * MIB]);
    let held = cache.fetch_from(&[zeros], &mut Zeros).unwrap();
    collect::shrink(&world.store(), 0).unwrap();
    assert_eq!(fs::metadata(held.path(zeros.name)).unwrap().len(), zeros.size);
    drop(held);
    assert_eq!(measure(&world.store()), 0);
}

#[test]
fn the_collector_removes_what_is_old_and_leaves_what_a_tree_needs() {
    let world = World::new();
    let cache = world.cache(7, None);
    let shared = world.file("a", b"shared");
    let touched = FileEntry { modified_ns: 2, ..shared.clone() };
    let old = world.put_list(vec![shared.clone(), world.file("b", b"only in the old one")]);
    let (old_root, old_job) = world.start_job(&cache, old).unwrap();
    let (new_root, new_job) = world.start_job(&cache, world.put_list(vec![touched])).unwrap();

    drop(old_job);
    assert_eq!(world.collect_after(29), [""; 0]);
    assert_eq!(world.collect_after(31).len(), 1);
    assert!(!old_root.exists());
    assert_eq!(inode(&cache.user().file(name_of(&shared))), inode(&new_root.join("a")));

    drop(new_job);
    world.collect_after(31);
    assert_eq!(measure(&world.store()), 0);
}

#[test]
fn a_state_is_fetched_as_far_as_the_cache_lacks_it_and_has_room_and_expires_like_any_content() {
    for is_checkpoint in [false, true] {
        let world = World::new();
        let parts = [1, 2, 3].map(|byte| world.put(&vec![byte; MIB]));
        let queue = TurnRequest::for_download(world.temp.path().join("depot"), 7, world.temp.path().to_owned());
        // The cache's cap, the parts of the state, and those that are requested.
        let rows = [(MIB, 0..2, 0..0), (9 * MIB, 0..2, 0..2), (9 * MIB, 1..3, 2..3), (9 * MIB, 1..3, 0..0)];
        for (cap, state, expected) in rows {
            let names = parts[state].iter().flat_map(|part| part.name.0).collect();
            let packs = Some(DepotContents { names, sizes: vec![MIB as u64; 2] });
            world.served.lock().state =
                DepotSavePacks { packs, total_bytes: 2 << 20, is_complete: true, is_checkpoint };
            fetch_state(world.cache(1, Some(cap)), 7, &queue).unwrap();
            assert_eq!(world.requests(), parts[expected].iter().map(|part| (part.name, 0)).collect::<Vec<_>>());
        }
        assert_eq!(measure(&world.store()) >> 20, if is_checkpoint { 2 } else { 3 });
        world.collect_after(31);
        assert_eq!(measure(&world.store()), 0);
        assert!(!world.cache(1, None).chunks_of(7).path().exists());
    }
}

#[test]
fn a_desk_fetches_only_the_files_that_it_no_longer_has() {
    // The name, what the folder has under it now, its time in nanoseconds, and whether the depot must send it.
    let same = [("kept", Some("kept"), 1, false), ("edited", Some("EDITED"), 2, true), ("gone", None, 1, true)];
    let disguised = [("kept", Some("KEPT"), 1, true)];
    for rows in [&same[..], &disguised] {
        let world = World::new();
        let (folder, desk) = (world.temp.path().join("data"), gpun_proto::desk::DeskFolder::new(world.temp.path()));
        [&folder, desk.path()].into_iter().try_for_each(fs::create_dir).unwrap();
        let mut entries: Vec<FileEntry> = rows.iter().map(|(name, ..)| world.file(name, name.as_bytes())).collect();
        entries.sort_by(|one, other| one.path.cmp(&other.path));
        let list = world.put_list(entries);
        for (name, text, modified_ns, _) in rows {
            let Some(text) = text else { continue };
            fs::write(folder.join(name), text).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_nanos(*modified_ns);
            File::open(folder.join(name)).unwrap().set_modified(time).unwrap();
        }
        let path = folder.into_os_string().into_encoded_bytes();
        let paths = vec![gpun_proto::pb::NamedPath { path, list: list.0.into(), ..Default::default() }];
        fs::write(desk.paths_file(0), &frame(&gpun_proto::pb::NamedPaths { paths, ..Default::default() })[4..])
            .unwrap();

        let (root, _held) = world.start_job(&Cache { desk: Some(desk), ..world.cache(7, None) }, list).unwrap();
        for (name, _, _, is_fetched) in rows {
            assert_eq!(fs::read_to_string(root.join(name)).unwrap(), *name);
            let request = (world.put(name.as_bytes()).name, 0);
            assert_eq!(world.served.lock().requests.contains(&request), *is_fetched, "{name}");
        }
    }
}
