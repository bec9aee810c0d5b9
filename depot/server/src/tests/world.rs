//! A cluster with one user, who submits on the node `home`, and whose sealed jobs run on the lent node `lab`.
//!
//! All of its state is in one folder, so any process can take a step in it. Each step meets a depot that has just
//! started.
//!
//! | path | contents |
//! | --- | --- |
//! | `log` | the cluster's entries, each after its length in four bytes |
//! | `quota` | the user's quota in the depot, in bytes |
//! | `depot`, `socket` | the depot's store and its socket |
//! | `store.toml` | the settings of its object store, if it has one |
//! | `primary-is-down` | if it exists, the depot's folder is on a controller that does not answer |
//! | `has-second-controller` | if it exists, the cluster has a controller that never runs |
//! | `address` | the address for bulk connections, if there is one |
//! | `home` | the user's home, with the workspace `w` and the jobs' output `out` |
//! | `lab/JOB.ATTEMPT` | the files of an attempt on its node |

use std::{
    fs::{self, File},
    io::Write,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use gpun_core::{
    Command, Digest, Entry, JobId, MemoryMib, Outcome, RequestId, State, TimeMs,
    authz::Caller,
    command::{Act, Blob, ENTRY_VERSION, EndKind, Identity, JobEvent, JobReport, PartEndReport, Submit},
    depot::{DepotEvent, PinnedImage, Workspace},
    job::{ExitStatus, Job, Owner, Usage},
    machine::Role,
    mirror::Discard,
    node::Inventory,
    partition::Partition,
    spec::JobSpec,
};
use gpun_depot::{
    attempt::{AttemptFiles, DepositOutcome, SealedAttempt},
    client::Depot as Client,
    error::DepotError,
    outgoing, returned, send,
    sync_agent::{PullReport, PullScope, SyncAgent},
};
use gpun_proto::{decode, encode, pb::DepotOccasion};
use gpun_testkit::garage::Garage;

use crate::{ClusterLink, Depot, DepotHost, catalog::tests::start_garage, clock_now, session, settings::Settings};

/// If this variable names a `store.toml`, each world has its depot in a part of that store.
pub(crate) const STORE_VARIABLE: &str = "GPUN_TEST_STORE";

const ROOT: Identity = Identity { uid: 0, gid: 0 };

/// A handle to the cluster in `folder`. It has no state of its own.
#[derive(Clone)]
pub(super) struct World {
    pub folder: PathBuf,
}

impl ClusterLink for World {
    fn state(&self) -> State {
        let log = fs::read(self.path("log")).unwrap();
        let mut rest = log.as_slice();
        let mut state = State::default();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let Some((entry, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize) else { break };
            state.apply(decode(entry).unwrap(), &mut Discard);
            rest = after;
        }
        state
    }

    fn version(&self) -> u64 {
        fs::metadata(self.path("log")).unwrap().len()
    }

    fn propose(&self, event: &DepotEvent) -> Result<bool, DepotError> {
        Ok(self.apply(Command::Act { who: ROOT, act: Act::Depot(event.clone()) }) != Outcome::Done { count: 0 })
    }

    fn keeps_folder(&self) -> bool {
        !self.path("primary-is-down").exists()
    }

    fn hears_primary(&self) -> bool {
        self.keeps_folder()
    }

    fn primary_elsewhere(&self) -> Option<String> {
        None
    }

    fn has_others_rights(&self, _who: &Identity) -> bool {
        false
    }

    fn other_controllers(&self) -> Vec<u64> {
        Vec::from_iter(self.path("has-second-controller").exists().then_some(2))
    }

    fn own_number(&self) -> u64 {
        1
    }

    fn own_address(&self) -> Option<String> {
        fs::read_to_string(self.path("address")).ok()
    }

    fn idle_wait(&self) -> Duration {
        Duration::ZERO
    }

    fn sync_lease(&self) -> Duration {
        Duration::from_secs(2)
    }
}

impl World {
    /// Creates a cluster, which exists until the returned folder is dropped.
    pub(super) fn create() -> (tempfile::TempDir, Self) {
        // The folder is in memory if possible, where syncing a file takes no time.
        let temp = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let world = Self { folder: temp.path().to_owned() };
        fs::create_dir_all(world.workspace()).unwrap();
        fs::write(world.path("log"), "").unwrap();
        world.set_quota(1 << 30);
        if let Some(file) = std::env::var_os(STORE_VARIABLE) {
            let mut settings: Settings = toml::from_str(&fs::read_to_string(file).unwrap()).unwrap();
            settings.store = settings.store.map(|store| format!("{store}/{:x}", rand::random::<u64>()));
            world.use_store(&settings);
        }

        let settings = gpun_core::settings::Settings { def_mem_per_cpu: Some(MemoryMib(1)), ..Default::default() };
        world.apply(Command::Configure { settings: Box::new(settings), partitions: vec![Partition::all_nodes("all")] });
        for (name, seals) in [("home", false), ("lab", true)] {
            let inventory =
                Inventory { cpus: 8, memory: MemoryMib(100), has_depot: true, seals, ..Inventory::default() };
            world.apply(Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory) });
            let act = Act::Admit { name: name.to_owned(), role: Role::Submit, key: Digest([0; 32]) };
            world.apply(Command::Act { who: ROOT, act });
        }
        // This lent machine belongs to the cluster but runs no job, so the depot has to deny it every job's files.
        let act = Act::Admit { name: "another".to_owned(), role: Role::Provider, key: Digest([1; 32]) };
        world.apply(Command::Act { who: ROOT, act });
        (temp, world)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Returns the user's folder from which all jobs are submitted.
    pub(super) fn workspace(&self) -> PathBuf {
        self.path("home/w")
    }

    /// Returns the contents of the file at home that receives the output and the errors of all jobs.
    pub(super) fn output(&self) -> String {
        fs::read_to_string(self.path("home/out")).unwrap_or_default()
    }

    pub(crate) fn set_quota(&self, bytes: u64) {
        fs::write(self.path("quota"), bytes.to_string()).unwrap();
    }

    /// Appends a command to the log, and returns its outcome. Panics if it is refused.
    pub(super) fn apply(&self, command: Command) -> Outcome {
        // The stamp must be later than the time of any existing file. Those times lag behind the clock.
        let entry = Entry { version: ENTRY_VERSION, stamp: TimeMs(clock_now().0 + 1), commands: vec![command] };
        let bytes = encode(&entry);
        let outcome = self.state().apply(entry, &mut Discard).remove(0);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        let record = [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat();
        File::options().append(true).open(self.path("log")).unwrap().write_all(&record).unwrap();
        outcome
    }

    pub(super) fn job(&self, id: JobId) -> Job {
        Job::clone(self.state().job(id).unwrap())
    }

    fn use_store(&self, settings: &Settings) {
        let store = settings.store.as_deref().unwrap();
        let mut text = format!("store = {store:?}\n");
        match &settings.store_options_file {
            Some(file) => text += &format!("store_options_file = '{}'\n", file.display()),
            None => fs::create_dir_all(store).unwrap(),
        }
        fs::write(self.path("store.toml"), text).unwrap();
    }

    /// Has the next depot move into a shared folder.
    pub(crate) fn use_shared_folder(&self) {
        self.use_store(&Settings {
            store: Some(self.path("share").to_string_lossy().into_owned()),
            ..Settings::default()
        });
    }

    /// Has the next depot move into a bucket, unless Garage is not installed.
    pub(crate) fn use_garage(&self) -> Option<Garage> {
        let (garage, settings) = start_garage(&self.folder)?;
        self.use_store(&settings);
        Some(garage)
    }

    pub(super) fn settings(&self) -> Settings {
        let quota: u64 = fs::read_to_string(self.path("quota")).unwrap().parse().unwrap();
        let of_store = toml::from_str(&fs::read_to_string(self.path("store.toml")).unwrap_or_default()).unwrap();
        Settings { user_gib: Some(quota as f64 / f64::from(1 << 30)), deliver_within_s: 0, ..of_store }
    }

    /// Returns the depot of a controller that has just started.
    pub(super) fn host(&self) -> Arc<DepotHost> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _entered = runtime.enter();
        DepotHost::new(Arc::new(self.clone()), &self.folder, self.settings(), 0)
    }

    /// Returns the room that all files in the depot count for.
    pub(super) fn depot_bytes(&self) -> u64 {
        let store = &self.open_depot().store;
        store.files.bytes_below(store.root())
    }

    /// Starts a depot on the stored files, with the current quota. It does not listen yet.
    pub(crate) fn open_depot(&self) -> Arc<Depot> {
        let host = self.host();
        while self.path("store.toml").exists() && host.depot().is_none_or(|depot| depot.store.catalogs.is_none()) {
            host.step().unwrap();
        }
        host.depot().unwrap()
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.path("socket")
    }

    pub(super) fn listen(&self) -> UnixListener {
        let _ = fs::remove_file(self.socket());
        UnixListener::bind(self.socket()).unwrap()
    }

    /// Runs `act` while a new depot serves callers of the home machine.
    pub(crate) fn with_depot<T>(&self, act: impl FnOnce() -> T) -> T {
        self.with_depot_for(None, act)
    }

    /// Runs `act` while a new depot serves callers of the machine `lent`, or of the home machine if that is `None`.
    pub(crate) fn with_depot_for<T>(&self, lent: Option<&str>, act: impl FnOnce() -> T) -> T {
        self.while_serving(&self.open_depot(), lent, act)
    }

    /// Like [`World::with_depot_for`], with a depot that the caller has opened.
    pub(crate) fn while_serving<T>(&self, depot: &Depot, lent: Option<&str>, act: impl FnOnce() -> T) -> T {
        let listener = self.listen();
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                for stream in listener.incoming() {
                    if is_over.load(Ordering::SeqCst) {
                        break;
                    }
                    scope.spawn(move || serve(depot, &stream.unwrap(), lent));
                }
            });
            // A failed assertion must stop the depot too, or the scope would wait for it.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(act));
            if std::env::var_os(STORE_VARIABLE).is_some() {
                // The tests for a folder rely on the next depot to find what was not flushed.
                depot.store.files.flush_all().unwrap();
            }
            is_over.store(true, Ordering::SeqCst);
            // This connection wakes the thread that waits in `accept`.
            UnixStream::connect(self.socket()).unwrap();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Submits the workspace as `sbatch` does. The files of a job with a dependency are sent later, by the sync agent.
    pub(super) fn submit(&self, spec: JobSpec) -> JobId {
        self.submit_with_image(spec, Digest([1; 32]), 1)
    }

    /// Like [`World::submit`], for an image that its user has sent and that has this digest and size.
    pub(crate) fn submit_with_image(&self, mut spec: JobSpec, image: Digest, bytes: u64) -> JobId {
        let mut list = None;
        if spec.dependency.is_none() {
            let sent = self.with_depot(|| {
                let root = self.workspace();
                let mut depot = Client::connect(&self.socket())?;
                let mut found = outgoing::scan(&root, &returned::of_folder(&mut depot, &root)?)?;
                returned::fit_into_quota(&mut depot, &root, &mut found)?;
                send::for_user(&mut depot, &root, found.list, &mut |_, _| {})
            });
            list = Some(sent.unwrap());
        }

        let digest = Digest([1; 32]);
        spec.work_dir = self.workspace().to_string_lossy().into_owned();
        spec.std_out = Some(self.path("home/out").to_string_lossy().into_owned());
        spec.nodes_max = Some(1);
        spec.container_image = Some("/image".into());
        spec.image = Some(Box::new(PinnedImage {
            digest: image,
            bytes,
            architectures: Vec::new(),
            cuda: None,
            is_sent: true,
            is_there: true,
        }));
        let named = spec.workspace.take().unwrap_or_default();
        spec.workspace = Some(Box::new(Workspace { porter: "home".into(), list, bytes: 1, ..*named }));
        let submit = Submit {
            request: RequestId(u128::from(self.version()).to_be_bytes()),
            owner: Owner { uid: 0, user: "root".into(), ..Owner::default() },
            spec,
            script: digest,
            environment: digest,
            blobs: vec![Blob { digest, bytes: b"#!/bin/sh".to_vec() }],
            components: Vec::new(),
            submitter: Some(0),
        };
        let Outcome::Submitted { job } = self.apply(Command::Submit(Box::new(submit))) else {
            panic!("the job was not submitted")
        };
        self.wait_for_file_times_after(self.job(job).submitted);
        job
    }

    /// Waits until a file that is written gets a modification time after `time`.
    fn wait_for_file_times_after(&self, time: TimeMs) {
        let marker = self.path("clock");
        while fs::write(&marker, "now").is_ok() && modified_ms(&marker) <= time.0 {
            thread::yield_now();
        }
    }

    /// Places the jobs that can start, and returns them.
    pub(super) fn place(&self) -> Vec<JobId> {
        let before = self.state();
        let mut plan = gpun_sched::plan(&before, TimeMs(clock_now().0 + 1), &gpun_sched::PlanLimits::default());
        for command in plan.take_commands() {
            self.apply(command);
        }
        let after = self.state();
        let mut placed = Vec::new();
        for job in after.jobs() {
            let was_placed = before.job(job.id).is_some_and(|old| old.holds_resources());
            if job.holds_resources() && !was_placed {
                placed.push(job.id);
            }
        }
        placed
    }

    /// Places the one job that can start, and has its node fetch its files.
    pub(super) fn start(&self) -> SealedAttempt {
        let [id] = self.place()[..] else { panic!("exactly one job must be able to start") };
        let attempt = self.attempt(id, self.job(id).attempt.0);
        self.with_depot(|| attempt.start(own_ids())).unwrap();
        self.report_launch(&attempt);
        attempt
    }

    /// Creates the job's own home on its node, and reports that the attempt has started.
    pub(crate) fn report_launch(&self, attempt: &SealedAttempt) {
        fs::create_dir_all(&attempt.files.home).unwrap();
        self.report(attempt, JobEvent::Launched { at: clock_now() });
    }

    /// Returns the node's handle to an attempt. It creates no file.
    pub(super) fn attempt(&self, id: JobId, number: u32) -> SealedAttempt {
        let folder = self.path(&format!("lab/{id}.{number}"));
        let files = AttemptFiles {
            workspace: folder.join("workspace"),
            home: folder.join("home"),
            streams: [folder.join("stdout"), folder.join("stderr")],
            notes: folder.join("notes"),
        };
        SealedAttempt { socket: self.socket(), job_id: id.0, number, uid: 0, files }
    }

    pub(super) fn report(&self, attempt: &SealedAttempt, event: JobEvent) {
        let job = self.job(JobId(attempt.job_id));
        let node = job.run.as_ref().unwrap().allocs[0].node;
        self.apply(Command::Report { node, reports: vec![JobReport { job: job.id, attempt: job.attempt, event }] });
    }

    /// Reports the end of the job's current attempt. Its files stay on the node.
    pub(super) fn end(&self, attempt: &SealedAttempt, how: EndKind) {
        let ended = PartEndReport {
            at: clock_now(),
            how,
            exit: ExitStatus::default(),
            text: None,
            usage: Usage::default(),
            drain: None,
            checkpoint: None,
            ran_ms: None,
            training: None,
            script_usage: None,
            delivered: None,
            saved_steps: Vec::new(),
            gpu_history: None,
            cause: None,
            files: Default::default(),
        };
        self.report(attempt, JobEvent::Ended(ended));
    }

    pub(super) fn act(&self, act: Act) {
        self.apply(Command::Act { who: ROOT, act });
    }

    pub(crate) fn sync_agent(&self) -> Result<SyncAgent, DepotError> {
        Ok(SyncAgent::connect(&self.socket(), Some(&self.path("home")))?.with_store_access())
    }

    /// Does all that the sync agent has to do now. It needs a running depot.
    pub(crate) fn run_sync_agent(&self) -> Result<(), DepotError> {
        self.sync_agent()?.serve("home")
    }

    /// Lets the node deposit an ended attempt's files and the sync agent bring them home, in turn, until neither has
    /// anything more to do.
    pub(super) fn deliver(&self, attempt: &SealedAttempt) {
        let mut idle_rounds = 0;
        while idle_rounds < 2 {
            let outcome = self.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
            self.with_depot(|| self.run_sync_agent()).unwrap();
            idle_rounds = if outcome == DepositOutcome::Partial { 0 } else { idle_rounds + 1 };
        }
    }

    /// Pulls a job's files as its user does, while another thread acts as the job's node. It needs a running depot.
    pub(super) fn pull(&self, attempt: &SealedAttempt, scope: PullScope) -> Result<PullReport, DepotError> {
        let is_over = AtomicBool::new(false);
        let is_running = self.state().job(JobId(attempt.job_id)).is_some_and(|job| job.holds_resources());
        thread::scope(|threads| {
            threads.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    // Errors are expected, because a test may kill the depot.
                    if is_running {
                        let _ = deposit_if_requested(attempt);
                    } else {
                        let _ = attempt.deposit(DepotOccasion::Ended);
                    }
                    thread::sleep(Duration::from_millis(5));
                }
            });
            let report = self.sync_agent().and_then(|mut agent| agent.pull(attempt.job_id, scope, &mut |_| {}));
            is_over.store(true, Ordering::SeqCst);
            report
        })
    }
}

/// Sends a running job's output, and also a snapshot of its files if the depot answers that the user waits for one.
fn deposit_if_requested(attempt: &SealedAttempt) -> Result<(), DepotError> {
    let is_requested = attempt.open_output()?.send()?;
    if is_requested {
        attempt.deposit(DepotOccasion::Requested)?;
    }
    Ok(())
}

/// Serves one connection until it ends. The caller is root on the machine `lent`, or at home if that is `None`.
pub(super) fn serve(depot: &Depot, stream: &UnixStream, lent: Option<&str>) {
    let caller = match lent {
        Some(machine) => Caller::LentMachine { user: ROOT, machine: machine.to_owned() },
        None => Caller::User(ROOT),
    };
    let Err(_) = session::serve(depot, stream, caller);
}

fn modified_ms(path: &Path) -> u64 {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    modified.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Writes a file, and the folders above it.
pub(super) fn write(folder: &Path, path: &str, contents: impl AsRef<[u8]>) {
    let path = folder.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
}

/// Returns the user and group that unpacked files get, so that the tests also run without root.
pub(crate) fn own_ids() -> (u32, u32) {
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}
