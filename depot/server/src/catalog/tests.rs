//! Tests catalogs under failures of the store and the log, changes of leader, restores and imports.

use std::{fs, net::Ipv4Addr};

use gpun_core::{
    Command, Entry as LogEntry, Outcome, State, TimeMs,
    command::{Act, ENTRY_VERSION, Identity},
    mirror::Discard,
};
use gpun_depot::{KEPT_FOR, error::DepotError};
use gpun_testkit::garage::{BUCKET, Garage};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{probe::probe_store, *};
use crate::{
    files::{
        Folder,
        contract::{self, Model, assert_same, change, contents},
    },
    settings::Settings,
    tests::training::noise,
};

/// Starts Garage in a folder, and returns the settings of a depot in it. Returns `None` if it is not installed.
pub(crate) fn start_garage(folder: &Path) -> Option<(Garage, Settings)> {
    let Some(garage) = Garage::start(&folder.join("garage"), Ipv4Addr::LOCALHOST.into()).unwrap() else {
        eprintln!("skipped: `cargo xtask setup` has not installed Garage");
        return None;
    };
    let options_file = folder.join("options");
    fs::write(&options_file, garage.options()).unwrap();
    let store = Some(format!("s3://{BUCKET}/of/a/test"));
    Some((garage, Settings { store, store_options_file: Some(options_file), ..Settings::default() }))
}

/// What becomes of a proposal.
#[derive(Clone, Copy, Default)]
enum LogFault {
    #[default]
    None,
    Lost,
    /// It is applied, but its proposer does not learn that.
    AnswerLost,
}

#[derive(Default)]
struct Log {
    state: Mutex<State>,
    fault: Mutex<LogFault>,
}

impl Log {
    fn apply(&self, command: Command) -> bool {
        let entry = LogEntry { version: ENTRY_VERSION, stamp: clock_now(), commands: vec![command] };
        self.state.lock().apply(entry, &mut Discard) == [Outcome::Done { count: 1 }]
    }
}

impl ClusterLink for Log {
    fn state(&self) -> State {
        self.state.lock().clone()
    }

    fn version(&self) -> u64 {
        0
    }

    fn propose(&self, event: &DepotEvent) -> Result<bool, DepotError> {
        let apply = || self.apply(Command::Act { who: Identity::ROOT, act: Act::Depot(event.clone()) });
        match *self.fault.lock() {
            LogFault::None => return Ok(apply()),
            LogFault::AnswerLost => drop(apply()),
            LogFault::Lost => {}
        }
        Err(DepotError::Unavailable("no leader".to_owned()))
    }

    fn primary_elsewhere(&self) -> Option<String> {
        None
    }

    fn has_others_rights(&self, _: &Identity) -> bool {
        false
    }

    fn own_number(&self) -> u64 {
        1
    }
}

pub(crate) struct Site {
    folder: tempfile::TempDir,
    settings: Settings,
    log: Arc<Log>,
}

impl Site {
    pub(crate) fn with_shared_folder() -> Self {
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let store = folder.path().join("share");
        fs::create_dir(&store).unwrap();
        let settings = Settings { store: Some(store.to_string_lossy().into_owned()), ..Settings::default() };
        Self::new(folder, settings)
    }

    fn new(folder: tempfile::TempDir, settings: Settings) -> Self {
        write_mark(&settings.open_store().unwrap(), 7).unwrap();
        Self { folder, settings, log: Arc::default() }
    }

    /// Claims the store as the next leader does.
    pub(crate) fn lead(&self) -> Catalogs {
        *self.log.fault.lock() = LogFault::None;
        let claim = StoreClaim::after(self.log.state().store_claim(), 1, 7, clock_now());
        assert!(self.log.propose(&DepotEvent::ClaimStore(claim)).unwrap());
        Catalogs::load(self.settings.open_store().unwrap(), claim, Some(self.log.clone()), Loss::Refused).unwrap()
    }

    /// Returns the number and the size of the packs.
    fn packs(&self) -> (usize, u64) {
        let mut packs = self.settings.open_store().unwrap().list("").unwrap();
        packs.retain(|object| object.location.as_ref().contains("/packs/"));
        (packs.len(), packs.iter().map(|object| object.size).sum())
    }
}

fn root() -> &'static Path {
    Path::new(ROOT)
}

fn put(files: &dyn Files, path: &Path, bytes: &[u8]) {
    let mut new = files.create(path).unwrap();
    new.write_all(bytes).and_then(|()| new.keep(path)).unwrap();
}

#[test]
fn a_shared_folder_keeps_the_contract() {
    let site = Site::with_shared_folder();
    contract::check(root(), &|| Arc::new(site.lead()));
    probe_store(&site.settings, &site.log.state()).unwrap();
}

#[test]
fn garage_keeps_the_contract() {
    let folder = tempfile::tempdir().unwrap();
    let Some((_garage, settings)) = start_garage(folder.path()) else { return };
    let site = Site::new(folder, settings);
    contract::check(root(), &|| Arc::new(site.lead()));
    let catalogs = site.lead();
    for user in catalogs.read_folder(&root().join("users")).unwrap().iter().chain([&root().join("images")]) {
        catalogs.remove(user).unwrap();
    }
    catalogs.collect(root()).unwrap();
    assert_eq!(site.packs(), (0, 0));
    probe_store(&site.settings, &site.log.state()).unwrap();
    write_mark(catalogs.objects(), 8).unwrap();
    assert!(probe_store(&site.settings, &site.log.state()).unwrap_err().to_string().contains("another cluster's"));
}

/// Splits a model by the owners of its files, whose catalogs are committed one by one.
fn of_owner(model: &Model, owner: CatalogOwner) -> Model {
    let owned = model.iter().filter(|(path, _)| split(path).unwrap().0 == owner);
    owned.map(|(path, bytes)| (path.clone(), bytes.clone())).collect()
}

#[test]
fn the_next_leader_finds_an_instant_since_the_last_flush_whatever_the_former_one_does() {
    for seed in 0..6 {
        let mut random = StdRng::seed_from_u64(seed);
        let site = Site::with_shared_folder();
        let mut leader = site.lead();
        let mut model = Model::new();
        for _ in 0..6 {
            let mut instants = vec![model.clone()];
            for _ in 0..25 {
                *site.log.fault.lock() =
                    [LogFault::None, LogFault::None, LogFault::Lost, LogFault::AnswerLost][random.random_range(0..4)];
                match random.random_range(0..8) {
                    0 if leader.flush_all().is_ok() => instants.clear(),
                    1 => drop(leader.collect(root())),
                    _ => {
                        *site.log.fault.lock() = LogFault::None;
                        change(&leader, root(), &mut model, &mut random).unwrap();
                    }
                }
                instants.push(model.clone());
            }
            assert_same(&contents(&leader, root()), &model);

            let former = std::mem::replace(&mut leader, site.lead());
            model = contents(&leader, root());
            for owner in [CatalogOwner::Images, CatalogOwner::User(1), CatalogOwner::User(10)] {
                assert!(
                    instants.iter().any(|instant| of_owner(instant, owner) == of_owner(&model, owner)),
                    "seed {seed}"
                );
            }
            change(&leader, root(), &mut model, &mut random).and_then(|()| leader.flush_all()).unwrap();
            for user in former.read_folder(&root().join("users")).unwrap() {
                former.remove(&user).unwrap();
            }
            former.write(&root().join("images/late"), b"late").unwrap();
            assert_eq!(former.collect(root()).unwrap_err().kind(), OUTAGE);
        }
        leader.collect(root()).unwrap();
        assert_same(&contents(&site.lead(), root()), &model);
        assert!(
            site.packs().1 <= 2 * model.values().map(|bytes| bytes.len() as u64).sum::<u64>() + (1 << 20),
            "seed {seed}"
        );
    }
}

#[test]
fn a_record_whose_commit_has_failed_is_not_read_and_its_files_stay_in_case_it_has_arrived() {
    for (fault, in_log) in [(LogFault::Lost, "old"), (LogFault::AnswerLost, "new")] {
        let site = Site::with_shared_folder();
        let leader = site.lead();
        let [record, old, new] = ["note", "old", "new"].map(|name| root().join("users/1").join(name));
        put(&leader, &old, b"old");
        leader.replace(&record, b"old").unwrap();
        put(&leader, &new, b"new");
        *site.log.fault.lock() = fault;
        assert_eq!(leader.replace(&record, b"new").unwrap_err().kind(), OUTAGE);
        assert_eq!(leader.read(&record).unwrap(), b"old");
        leader.remove(&new).unwrap();
        assert_eq!(leader.find(&record).unwrap().0.packs.in_use().len(), 2);

        let next = site.lead();
        assert_eq!(next.read(&record).unwrap(), in_log.as_bytes());
        assert_eq!(next.read(&root().join("users/1").join(in_log)).unwrap(), in_log.as_bytes());
    }
}

#[test]
fn small_files_share_packs_and_a_commit_writes_little_of_a_large_catalog() {
    let site = Site::with_shared_folder();
    let leader = site.lead();
    let file = |number: usize| root().join(format!("users/1/files/{number}"));
    for number in 0..5000 {
        put(&leader, &file(number), &noise(number as u8, 2000));
    }
    leader.flush_all().unwrap();
    // Two have the files, and one the catalog.
    let (count, bytes) = site.packs();
    assert_eq!(count, 3);
    for _ in 0..100 {
        leader.replace(&root().join("users/1/jobs/1/note"), b"record").unwrap();
    }
    assert_eq!(site.packs(), (count, bytes));

    for number in (0..5000).filter(|number| number % 10 != 0) {
        leader.remove(&file(number)).unwrap();
    }
    leader.collect(root()).unwrap();
    assert!(site.packs().1 < bytes / 8, "{:?}", site.packs());
    assert_eq!(site.lead().read(&file(4990)).unwrap(), noise(4990_usize as u8, 2000));
}

#[test]
fn a_restored_cluster_adopts_later_commits_and_spares_what_the_original_has_written() {
    let site = Site::with_shared_folder();
    let original = site.lead();
    let [early, late, of_new_user] = ["users/1/early", "users/1/late", "users/2/a"].map(|name| root().join(name));
    put(&original, &early, b"early");
    original.flush_all().unwrap();
    let backup = site.log.state();
    original.remove(&early).unwrap();
    put(&original, &late, b"late");
    put(&original, &of_new_user, b"new");
    original.collect(root()).unwrap();

    *site.log.state.lock() = backup;
    site.log.apply(Command::SkipJobNumbers { count: 1 });
    let restored = site.lead();
    let expected = Model::from([(late.clone(), b"late".to_vec()), (of_new_user, b"new".to_vec())]);
    assert_same(&contents(&restored, root()), &expected);

    put(&restored, &early, b"of the restored cluster");
    restored.flush_all().unwrap();
    restored.remove(&root().join("users/1")).unwrap();
    let catalog = restored.find(&late).unwrap().0;
    assert!(!catalog.collect(clock_now()).unwrap());
    assert_eq!((original.read(&late).unwrap(), site.packs().0), (b"late".to_vec(), 2));
    assert!(catalog.collect(TimeMs(clock_now().0 + KEPT_FOR.as_millis() as u64 + 1000)).unwrap());
    assert_eq!(site.packs().0, 1);
}

#[test]
fn a_share_that_is_not_mounted_is_an_outage_and_only_a_store_that_is_there_can_lose_a_file() {
    let site = Site::with_shared_folder();
    let path = root().join("users/1/files/a");
    let bytes = noise(1, 2 << 20);
    let leader = site.lead();
    put(&leader, &path, &bytes);
    leader.flush_all().unwrap();

    let [share, away] = ["share", "away"].map(|name| site.folder.path().join(name));
    fs::rename(&share, &away).and_then(|()| fs::create_dir(&share)).unwrap();
    assert_eq!(leader.read(&path).unwrap_err().kind(), OUTAGE);
    assert_eq!(leader.replace(&root().join("users/1/note"), b"record").unwrap_err().kind(), OUTAGE);
    assert!(leader.exists(&path) && leader.objects().problem().unwrap().contains("cluster is missing"));
    // This fails unless nothing has been written there.
    fs::rename(&away, &share).unwrap();

    let leader = site.lead();
    let pack = crate::store::entries(&share.join("gpunion-store/users/1/packs")).next().unwrap();
    fs::rename(&pack, &away).unwrap();
    assert_eq!(leader.read(&path).unwrap_err().kind(), ErrorKind::NotFound);
    assert!(!leader.exists(&path));
    leader.collect(root()).unwrap();
    fs::rename(&away, &pack).unwrap();
    leader.collect(root()).unwrap();
    assert!(leader.read(&path).unwrap() == bytes);

    // A collection finds a loss that nothing has read. It counts until no file needs the object.
    assert_eq!(leader.count_lost(), 0);
    fs::remove_file(&pack).unwrap();
    leader.collect(root()).unwrap();
    assert!(!leader.exists(&path) && leader.count_lost() == 1);
    fs::write(&pack, &bytes).unwrap();
    leader.scrub_below(&root().join("users/1/other")).unwrap();
    assert!(leader.exists(&path));
    fs::remove_file(&pack).unwrap();
    leader.scrub_below(&path).unwrap();
    assert!(leader.has_lost_below(&root().join("users/1/files")));
    leader.remove(&path).and_then(|()| leader.flush_all()).unwrap();
    assert_eq!(leader.count_lost(), 0);
}

#[test]
fn an_import_that_is_interrupted_at_each_pass_ends_with_the_folders_files() {
    let site = Site::with_shared_folder();
    let depot = site.folder.path().join("depot");
    let folder = Folder::new(depot.clone());
    let mut random = StdRng::seed_from_u64(3);
    let mut model = Model::new();
    let claim = StoreClaim::after(None, 1, 7, clock_now());
    for _ in 0..5 {
        for _ in 0..30 {
            change(&folder, &depot, &mut model, &mut random).unwrap();
        }
        // These names are no hashes, which those of contents are.
        model.retain(|path, _| !path.parent().unwrap().ends_with("files") || folder.remove(path).is_err());
        for (path, bytes) in [("users/1/files", noise(random.random(), 9000)), ("users/1/jobs/2/files", vec![1; 5000])]
        {
            let path = depot.join(path).join(blake3::hash(&bytes).to_string());
            put(&folder, &path, &bytes);
            model.insert(path, bytes);
        }
        let importer = Catalogs::load(site.settings.open_store().unwrap(), claim, None, Loss::Accepted).unwrap();
        import::copy_folder(&depot, None, &importer, &mut |_| {}).unwrap();
    }
    let in_store = |path: &Path| root().join(path.strip_prefix(&depot).unwrap());
    let leader = site.lead();
    assert_same(
        &contents(&leader, root()),
        &model.iter().map(|(path, bytes)| (in_store(path), bytes.clone())).collect(),
    );
    let job = depot.join("users/1/jobs/2");
    assert_eq!(leader.metadata(&in_store(&job)).unwrap().modified, folder.metadata(&job).unwrap().modified);
}
