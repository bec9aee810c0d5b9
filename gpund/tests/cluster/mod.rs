//! Runs a real `gpund`, with real containers, against a fake controller.
//!
//! The fake speaks the real protocol over TLS on loopback, but schedules nothing. A test edits its list of wanted jobs,
//! and each edit sends the node a new desired document. The fake records the node's reports, and removes a job from the
//! list when its current attempt has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fs, io};

use gpun_core::command::{JobEvent, JobReport, PartEndReport};
use gpun_core::desired::{Desired, DesiredJob};
use gpun_core::job::{EndCause, EndOrder, SignalOrder};
use gpun_core::node::Inventory;
use gpun_core::{Attempt, JobId, TimeLimit, TimeMs};
use gpun_host::folders::CREDENTIAL_FILE;
use gpun_proto::known::{Node, NodeStream};
use gpun_proto::pb::{self, FromNode, ToNode, from_node, node_link_server, to_node};
use gpun_proto::trust::{Authority, Credential, MachineIdentity, MachineKey, Role, Tls};
use gpund::launcher::NodeSettings;
use gpund::shim::recover::{self, NodePlaces};
use gpund::sys::Linux;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

pub(crate) use crate::wait::{HANG_TIMEOUT, wait_until};

/// The user and group id of the jobs' user.
pub(crate) const UID: u32 = 61001;
/// The time between SIGTERM and SIGKILL, unless a test sets another.
const KILL_WAIT_S: u64 = 1;
/// A failed test prints this many lines from the end of gpund's log.
const SHOWN_LOG_LINES: usize = 60;

/// A job that the node should run: its entry in the desired document, and the launch that starts it.
#[derive(Clone)]
pub(crate) struct WantedJob {
    pub job: DesiredJob,
    pub launch: pb::Launch,
}

/// The state that the test and the controller's tasks share.
#[derive(Default)]
struct ControllerState {
    jobs: BTreeMap<JobId, WantedJob>,
    kill_wait_s: u64,
    /// The time stamp of the last document. It grows by one millisecond with each document.
    as_of: u64,
    /// All reports so far, in the order of their arrival.
    reports: Vec<JobReport>,
    report_message_count: usize,
    /// The inventory in the node's last greeting.
    inventory: Option<Inventory>,
    health_count: usize,
    session_count: usize,
    /// The attempts whose launches the node has been sent on its current stream.
    launches_sent: BTreeSet<(JobId, Attempt)>,
    /// The stream to the node, if one is attached.
    to_node: Option<mpsc::Sender<Result<ToNode, Status>>>,
    /// Whether every document carries all launches, even those that were sent before.
    repeats_launches: bool,
}

impl ControllerState {
    fn send(&self, message: to_node::Message) {
        if let Some(stream) = &self.to_node {
            let _ = stream.try_send(Ok(ToNode { message: Some(message) }));
        }
    }

    /// Sends the node a new desired document, with the launches that it lacks.
    fn sync(&mut self) {
        self.as_of += 1;
        let jobs = self.jobs.values().map(|wanted| wanted.job.clone()).collect();
        let desired = Desired {
            porters: Vec::new(),
            fetches: Vec::new(),
            as_of: TimeMs(self.as_of),
            kill_wait_s: self.kill_wait_s,
            jobs,
            ..Desired::default()
        };
        let mut launches = Vec::new();
        for wanted in self.jobs.values() {
            let is_new = self.launches_sent.insert((wanted.job.job, wanted.job.attempt));
            if is_new || self.repeats_launches {
                launches.push(wanted.launch.clone());
            }
        }
        let sync = Some(pb::Sync { desired: gpun_proto::encode(&desired), launches });
        for piece in gpun_proto::pieces::cut_sync(&pb::PacedSync { sync, deferred: Vec::new() }) {
            self.send(to_node::Message::SyncPiece(piece));
        }
    }

    /// Records and acknowledges reports. A job whose current attempt has ended is no longer wanted.
    fn receive_reports(&mut self, reports: pb::Reports) {
        self.report_message_count += 1;
        let mut has_removed_job = false;
        for report in &reports.reports {
            let report: JobReport = gpun_proto::decode(report).unwrap();
            let is_current = self.jobs.get(&report.job).is_some_and(|wanted| wanted.job.attempt == report.attempt);
            if is_current && matches!(report.event, JobEvent::Ended(_)) {
                self.jobs.remove(&report.job);
                has_removed_job = true;
            }
            self.reports.push(report);
        }
        self.send(to_node::Message::ReportsTaken(reports.number));
        if has_removed_job {
            self.sync();
        }
    }
}

/// A controller on loopback that sends its node whatever the test asks for.
pub(crate) struct FakeController {
    runtime: Runtime,
    address: SocketAddr,
    tls: Tls,
    state: Arc<Mutex<ControllerState>>,
    /// Dropping this sender stops the server.
    stop: Option<oneshot::Sender<()>>,
}

impl FakeController {
    fn new(tls: Tls) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let as_of = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as u64;
        let state = ControllerState { kill_wait_s: KILL_WAIT_S, as_of, ..ControllerState::default() };
        let mut controller =
            Self { runtime, address: ([127, 0, 0, 1], 0).into(), tls, state: Arc::new(Mutex::new(state)), stop: None };
        controller.start();
        controller
    }

    fn state(&self) -> MutexGuard<'_, ControllerState> {
        self.state.lock().unwrap()
    }

    /// Replaces the controller's certificate by one from another cluster, from the next [`Self::start`] on.
    pub(crate) fn become_impostor(&mut self) {
        let dir = tempfile::tempdir().unwrap();
        let other_authority = Authority::open(&dir.path().join("key")).unwrap();
        self.tls = issue_credential(&other_authority, Role::Controller, "1").tls().unwrap();
    }

    /// Starts serving. After a stop it uses the same port again.
    pub(crate) fn start(&mut self) {
        let listener = self.runtime.block_on(bind_when_free(self.address));
        self.address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel();
        self.stop = Some(stop);
        let service = NodeService { state: self.state.clone() };
        let (accepted, streams) = mpsc::channel(4);
        self.runtime.spawn(accept_nodes(listener, self.tls.clone(), accepted));
        self.runtime.spawn(async move {
            let server = tonic::transport::Server::builder()
                .add_service(node_link_server::NodeLinkServer::new(service))
                .serve_with_incoming(ReceiverStream::new(streams));
            tokio::select! { _ = server => {}, _ = stopped => {} }
        });
    }

    /// Stops serving, and closes the node's stream.
    pub(crate) fn stop(&mut self) {
        drop(self.stop.take());
        self.state().to_node = None;
    }

    /// Edits the wanted jobs, and sends the node the new document.
    pub(crate) fn change(&self, change: impl FnOnce(&mut BTreeMap<JobId, WantedJob>)) {
        let mut state = self.state();
        change(&mut state.jobs);
        state.sync();
    }

    pub(crate) fn want(&self, wanted: WantedJob) {
        self.want_all(vec![wanted]);
    }

    /// Adds or replaces several jobs in one document.
    pub(crate) fn want_all(&self, all: Vec<WantedJob>) {
        self.change(|jobs| {
            for wanted in all {
                jobs.insert(wanted.job.job, wanted);
            }
        });
    }

    pub(crate) fn change_job(&self, job: u32, change: impl FnOnce(&mut DesiredJob)) {
        self.change(|jobs| change(&mut jobs.get_mut(&JobId(job)).expect("the job is no longer wanted").job));
    }

    pub(crate) fn cancel(&self, job: u32) {
        let order = EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: TimeMs(0) };
        self.change_job(job, |job| job.end = Some(order));
    }

    pub(crate) fn signal(&self, job: u32, order: SignalOrder) {
        self.change_job(job, |job| job.signals.push(order));
    }

    pub(crate) fn set_kill_wait(&self, seconds: u64) {
        self.state().kill_wait_s = seconds;
    }

    pub(crate) fn repeat_launches(&self) {
        self.state().repeats_launches = true;
    }

    /// Sends the document again, with the same jobs.
    pub(crate) fn sync(&self) {
        self.state().sync();
    }

    pub(crate) fn inventory(&self) -> Option<Inventory> {
        self.state().inventory.clone()
    }

    /// Returns how often the node has reported its health.
    pub(crate) fn health_count(&self) -> usize {
        self.state().health_count
    }

    /// Returns how often the node has attached.
    pub(crate) fn session_count(&self) -> usize {
        self.state().session_count
    }

    /// Returns how many messages with reports have arrived.
    pub(crate) fn report_message_count(&self) -> usize {
        self.state().report_message_count
    }

    pub(crate) fn wanted_count(&self) -> usize {
        self.state().jobs.len()
    }

    /// Returns the events that the node has reported for an attempt, oldest first.
    pub(crate) fn reports(&self, job: u32, attempt: u32) -> Vec<JobEvent> {
        let state = self.state();
        let of_attempt = state.reports.iter().filter(|report| report.job.0 == job && report.attempt.0 == attempt);
        of_attempt.map(|report| report.event.clone()).collect()
    }

    /// Waits until the job's first attempt is reported as launched.
    pub(crate) fn wait_for_launch(&self, job: u32) {
        wait_until(&format!("job {job} is launched"), || {
            self.reports(job, 1).iter().any(|event| matches!(event, JobEvent::Launched { .. }))
        });
    }

    /// Waits until the job's first attempt is reported as ended, and returns that report.
    pub(crate) fn wait_for_end(&self, job: u32) -> PartEndReport {
        self.wait_for_attempt_end(job, 1)
    }

    pub(crate) fn wait_for_attempt_end(&self, job: u32, attempt: u32) -> PartEndReport {
        let mut ended = None;
        wait_until(&format!("job {job}.{attempt} has ended"), || {
            ended = self.reports(job, attempt).into_iter().find_map(|event| match event {
                JobEvent::Ended(ended) => Some(ended),
                _ => None,
            });
            ended.is_some()
        });
        ended.unwrap()
    }
}

/// Listens on `address`, and retries while an earlier listener still has its port.
async fn bind_when_free(address: SocketAddr) -> TcpListener {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Passes each connection whose TLS handshake succeeds to the gRPC server. Returns once the server has stopped.
async fn accept_nodes(listener: TcpListener, tls: Tls, accepted: mpsc::Sender<io::Result<NodeStream>>) {
    while let Ok((stream, from)) = listener.accept().await {
        let Ok((stream, peer)) = tls.welcome(stream).await else { continue };
        let node = Node { who: peer.who.unwrap(), address: from.ip() };
        if accepted.send(Ok(NodeStream::new(stream, node))).await.is_err() {
            return;
        }
    }
}

/// The gRPC service that the node calls.
struct NodeService {
    state: Arc<Mutex<ControllerState>>,
}

#[tonic::async_trait]
impl node_link_server::NodeLink for NodeService {
    type AttachStream = Pin<Box<dyn Stream<Item = Result<ToNode, Status>> + Send>>;
    type RelayStream = tokio_stream::Empty<Result<pb::Relayed, Status>>;

    async fn relay(&self, _: Request<Streaming<pb::Relayed>>) -> Result<Response<Self::RelayStream>, Status> {
        Err(Status::unimplemented("this controller asks for no relay"))
    }

    async fn attach(&self, request: Request<Streaming<FromNode>>) -> Result<Response<Self::AttachStream>, Status> {
        let (sender, messages) = mpsc::channel(1024);
        tokio::spawn(serve_node(self.state.clone(), request.into_inner(), sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(messages))))
    }
}

/// Answers a node's greeting, sends it the first document, and records its messages until its stream ends.
async fn serve_node(
    state: Arc<Mutex<ControllerState>>,
    mut incoming: Streaming<FromNode>,
    outgoing: mpsc::Sender<Result<ToNode, Status>>,
) {
    let Some(Ok(first)) = incoming.next().await else { return };
    let Some(from_node::Message::Hello(hello)) = first.message else { return };
    let welcome = pb::Welcome {
        node_id: 1,
        cluster_name: "test".into(),
        beat_ms: 200,
        version: gpun_core::command::ENTRY_VERSION.into(),
        ..Default::default()
    };
    outgoing.send(Ok(ToNode { message: Some(to_node::Message::Welcome(welcome)) })).await.unwrap();

    {
        let mut state = state.lock().unwrap();
        state.inventory = gpun_proto::decode(&hello.inventory).ok();
        state.to_node = Some(outgoing);
        state.launches_sent.clear();
        state.session_count += 1;
        state.sync();
    }

    while let Some(Ok(message)) = incoming.next().await {
        let mut state = state.lock().unwrap();
        match message.message {
            Some(from_node::Message::Reports(reports)) => state.receive_reports(reports),
            Some(from_node::Message::Health(_)) => state.health_count += 1,
            _ => {}
        }
    }
}

/// Creates a key for a machine, and has `authority` certify it.
fn issue_credential(authority: &Authority, role: Role, name: &str) -> Credential {
    let key = MachineKey::new().unwrap();
    let who = MachineIdentity { role, name: name.to_owned(), key: key.public().unwrap() };
    key.certified(authority.public(), authority.certify(&who).unwrap().to_vec())
}

/// Returns the line that a node writes into the output of a job that it ends. The node fills in the time.
fn cancel_notice(job: u32, cause: &str) -> String {
    format!("*** JOB {job} CANCELLED AT {{time}}{cause} ***")
}

/// A real node, `n1`, with a fake controller. Dropping it ends the node and its jobs.
pub(crate) struct TestNode {
    pub root: tempfile::TempDir,
    pub controller: FakeController,
    daemon: Option<Child>,
    /// The arguments of `gpund`, besides those that name its folder, its node and its controller.
    pub arguments: Vec<String>,
}

impl TestNode {
    /// Creates a cluster, and starts its `gpund`.
    pub(crate) fn new() -> Self {
        let mut cluster = Self::without_node();
        cluster.start();
        cluster
    }

    /// Creates a cluster whose `gpund` has a credential but is not started yet.
    pub(crate) fn without_node() -> Self {
        assert!(nix::unistd::geteuid().is_root(), "these tests make containers and need root");
        let root = tempfile::Builder::new().prefix("gpun-cluster").tempdir_in("/var/tmp").unwrap();
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let authority = Authority::open(&root.path().join("authority")).unwrap();
        fs::create_dir_all(root.path().join("nodes/n1")).unwrap();
        issue_credential(&authority, Role::Submit, "n1")
            .write(&root.path().join("nodes/n1").join(CREDENTIAL_FILE))
            .unwrap();
        let controller = FakeController::new(issue_credential(&authority, Role::Controller, "1").tls().unwrap());
        let arguments = ["--cpus", "8", "--mem", "4000"].map(str::to_owned).to_vec();
        Self { root, controller, daemon: None, arguments }
    }

    /// Returns the command that starts `gpund`.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_gpund"));
        command.arg("--dir").arg(self.root.path()).args(["--node", "n1", "--controller"]);
        command.arg(self.controller.address.to_string()).args(&self.arguments);
        command
    }

    /// Starts gpund.
    pub(crate) fn start(&mut self) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = self.command();
        command.env("GPUN_LOG", "debug,h2=info,hyper=info,tower=info").stdin(Stdio::null()).stderr(log);
        self.daemon = Some(command.spawn().unwrap());
    }

    /// Returns gpund's log, or an empty text if it cannot be read.
    pub(crate) fn log_text(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    fn log_path(&self) -> PathBuf {
        self.root.path().join("gpund.log")
    }

    /// Ends gpund by a signal and waits for it.
    pub(crate) fn stop(&mut self, signal: Signal) {
        let mut daemon = self.daemon.take().expect("gpund is not running");
        kill(Pid::from_raw(daemon.id() as i32), signal).unwrap();
        daemon.wait().unwrap();
    }

    pub(crate) fn kill_and_start(&mut self) {
        self.stop(Signal::SIGKILL);
        self.start();
    }

    pub(crate) fn node_dir(&self) -> PathBuf {
        self.root.path().join("nodes/n1")
    }

    pub(crate) fn job_dir(&self, job: u32, attempt: u32) -> PathBuf {
        self.node_dir().join(format!("jobs/{job}.{attempt}"))
    }

    /// Returns the user's home, which is also the work directory of all jobs. Creates it if it is missing.
    pub(crate) fn work_dir(&self) -> PathBuf {
        let work = self.root.path().join("work");
        fs::create_dir_all(&work).unwrap();
        chown(&work, Some(UID), Some(UID)).unwrap();
        work
    }

    /// Returns a job's output so far.
    pub(crate) fn output(&self, job: u32) -> String {
        fs::read_to_string(self.work_dir().join(format!("{job}.out"))).unwrap_or_default()
    }

    /// Returns the first attempt of a job that runs `script`.
    pub(crate) fn job(&self, id: u32, script: &str) -> WantedJob {
        self.attempt(id, 1, script)
    }

    pub(crate) fn attempt(&self, id: u32, attempt: u32, script: &str) -> WantedJob {
        let work = self.work_dir().to_str().unwrap().to_owned();
        let job = DesiredJob {
            job: JobId(id),
            attempt: Attempt(attempt),
            time_limit: TimeLimit::Infinite,
            end: None,
            signals: Vec::new(),
            messages: Vec::new(),
            suspended: false,
            steps: Vec::new(),
            checkpoint: Default::default(),
            saves: 0,
            gpus: gpun_core::IndexSet::new(),
            returns: false,
            is_preempted: false,
            is_over_budget: false,
            is_past_deadline: false,
            training: None,
            leaves_s: None,
            idle_s: None,
            yield_s: None,
            is_unused: false,
            gives_way: false,
            relays_departure: false,
            departs_after_s: None,
            script_limit_s: None,
        };
        let user =
            pb::User { uid: UID, gid: UID, groups: vec![UID], name: "alice".into(), home: work.clone().into_bytes() };
        let launch = pb::Launch {
            job_id: id,
            attempt,
            user: Some(user),
            work_dir: work.clone().into_bytes(),
            environment: vec![b"PATH=/usr/bin:/bin".to_vec()],
            std_in: b"/dev/null".to_vec(),
            std_out: format!("{work}/{id}.out").into_bytes(),
            umask: 0o022,
            limits: Some(pb::Limits { cpus: 1, cpu_list: "0".into(), memory_mib: 500, ..pb::Limits::default() }),
            script: script.as_bytes().to_vec(),
            notices: Some(pb::Notices {
                resumable: String::new(),
                broken_by_move: String::new(),
                cancelled: cancel_notice(id, ""),
                time_limit: cancel_notice(id, " DUE TO TIME LIMIT"),
                out_of_memory: "out of memory".into(),
                requeued: cancel_notice(id, " DUE TO JOB REQUEUE"),
                node_fail: String::new(),
                preempted: String::new(),
                over_budget: String::new(),
                deadline: String::new(),
                taken_back: String::new(),
            }),
            ..pb::Launch::default()
        };
        WantedJob { job, launch }
    }

    /// Returns settings from which the node's cgroup and runc folder can be derived. Only the name and the folders are
    /// the real node's.
    fn node_settings(&self) -> NodeSettings {
        NodeSettings {
            apart: false,
            image_cache: None,
            node_name: "n1".into(),
            cluster_dir: fs::canonicalize(self.root.path()).unwrap(),
            node_dir: self.node_dir(),
            runc: PathBuf::new(),
            direct_start: false,
            init: PathBuf::new(),
            writable: Vec::new(),
            pids_max: 0,
            machine_pids: 0,
            cpus: 1,
            image_percent: 0,
            hooks: Default::default(),
            means: Default::default(),
            cpus_stated: true,
            cpu_numbers: Vec::new(),
            devices: Vec::new(),
            folders: Default::default(),
            gres: Vec::new(),
            gpus: Default::default(),
        }
    }

    fn places(&self) -> NodePlaces {
        let settings = self.node_settings();
        NodePlaces { cgroup_parent: settings.cgroup_parent(), runc_root: settings.runc_root() }
    }

    /// Returns the processes that have `path` among their arguments.
    pub(crate) fn processes_with_argument(&self, path: &Path) -> Vec<i32> {
        let mut pids = Vec::new();
        for entry in fs::read_dir("/proc").unwrap().flatten() {
            let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else { continue };
            let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if command_line.split(|byte| *byte == 0).any(|argument| argument == path.as_os_str().as_encoded_bytes()) {
                pids.push(pid);
            }
        }
        pids
    }

    /// Waits until the node has removed the folders of all attempts. Then asserts that no container, cgroup or mount is
    /// left.
    pub(crate) fn assert_nothing_is_left(&self) {
        let jobs = self.node_dir().join("jobs");
        wait_until("the folder of jobs is empty", || fs::read_dir(&jobs).is_ok_and(|mut left| left.next().is_none()));
        let places = self.places();
        assert_eq!(recover::sweep(&Linux, &places, &BTreeSet::new()).unwrap(), Vec::<String>::new());
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        assert!(!mounts.contains(self.root.path().to_str().unwrap()), "a mount is left: {mounts}");
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log_text();
            let lines: Vec<&str> = log.lines().collect();
            println!("{}", lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..].join("\n"));
        }
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
        let places = self.places();
        let _ = recover::sweep(&Linux, &places, &BTreeSet::new());
        let _ = recover::remove_node_cgroup(&Linux, &places.cgroup_parent);
    }
}
