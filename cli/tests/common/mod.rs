//! A mock controller, and helpers that run the commands against it.
//!
//! The mock serves the real gRPC interface on a Unix socket in a temporary folder, and applies commands to the real
//! state machine. It has no log, planner or nodes: a job starts only when a test places it. Every caller is Alice.

use std::{
    io::Write,
    os::unix::net::UnixListener as StdListener,
    path::PathBuf,
    pin::Pin,
    process::{Command as Process, Output, Stdio},
    sync::{Arc, Mutex, MutexGuard},
    thread::JoinHandle,
};

use gpun_proto::{
    core::{
        Command, Digest, Entry, IndexSet, JobId, MemoryMib, Outcome, RequestId, Shared, State, TimeLimit, TimeMs,
        accounting::book::BookView,
        command::{Act, Blob, ENTRY_VERSION, Identity, JobRef, Placement, Submit},
        job::{ArrayRole, Job, NodeAlloc, Owner, Reason},
        mirror::Discard,
        node::{Inventory, Node},
        partition::Partition,
        settings::Settings,
        spec::JobSpec,
        view::{Cause, ClusterView, HistoryView, JobView, NodeView, PartitionView, WhyView},
    },
    decode, encode,
    pb::{
        self,
        controller_server::{Controller, ControllerServer},
        lists_server::{Lists, ListsServer},
        submit_reply,
    },
    pieces::cut_reply,
};
use tokio::{net::UnixListener, sync::oneshot};
use tokio_stream::{Stream, wrappers::UnixListenerStream};
use tonic::{Request, Response, Status};

/// 2026-12-01T04:00:00Z, the time in every test.
pub(crate) const NOW: TimeMs = TimeMs(1_796_097_600_000);
/// Alice's uid.
pub(crate) const UID: u32 = 7001;

/// The state of the mock controller, and the requests that it has received.
#[derive(Default)]
pub(crate) struct MockController {
    pub state: State,
    pub requests: Vec<pb::SubmitRequest>,
    pub acts: Vec<Act>,
    scripts: Vec<(Digest, Vec<u8>)>,
    /// A text that is appended to every string in the views of jobs, nodes, partitions and accounting.
    pub text_suffix: String,
    /// The errors with which the next submissions are answered, the last one first. With `aborted` the job is created
    /// all the same, as if only the answer had been lost.
    pub submit_errors: Vec<Status>,
    /// Whether submissions are carried out, but answered without a result.
    pub omits_submit_result: bool,
}

/// CBOR's major types for byte strings and text strings.
const CBOR_BYTES: u8 = 2;
const CBOR_TEXT: u8 = 3;
/// The low bits of an item's first byte that announce an argument of four bytes.
const CBOR_FOUR_BYTE_ARGUMENT: u8 = 26;

/// The head of a CBOR item.
struct CborHead {
    major_type: u8,
    /// The size of the head in bytes.
    size: usize,
    /// For a string, its length in bytes.
    argument: usize,
}

impl CborHead {
    fn read(bytes: &[u8]) -> Self {
        let major_type = bytes[0] >> 5;
        let low_bits = bytes[0] & 31;
        // The values 24 to 27 announce an argument of 1, 2, 4 or 8 bytes. Smaller ones are the argument themselves.
        if !(24..28).contains(&low_bits) {
            return Self { major_type, size: 1, argument: usize::from(low_bits) };
        }
        let size = 1 + (1_usize << (low_bits - 24));
        let mut argument: usize = 0;
        for byte in &bytes[1..size] {
            argument = (argument << 8) | usize::from(*byte);
        }
        Self { major_type, size, argument }
    }
}

/// Appends `suffix` to every text string of a CBOR record, whatever field it is in.
///
/// Nesting needs no attention, because the heads of lists and maps count items and not bytes.
fn append_to_texts(record: &[u8], suffix: &str) -> Vec<u8> {
    let mut out: Vec<u8> = Vec::new();
    let mut rest = record;
    while !rest.is_empty() {
        let head = CborHead::read(rest);
        let body_len = if matches!(head.major_type, CBOR_BYTES | CBOR_TEXT) { head.argument } else { 0 };
        let (item, after) = rest.split_at(head.size + body_len);
        if head.major_type == CBOR_TEXT {
            out.push((CBOR_TEXT << 5) | CBOR_FOUR_BYTE_ARGUMENT);
            out.extend(((body_len + suffix.len()) as u32).to_be_bytes());
            out.extend(&item[head.size..]);
            out.extend(suffix.as_bytes());
        } else {
            out.extend(item);
        }
        rest = after;
    }
    out
}

/// Returns a cheap substitute for a hash. Its last byte is `tag`, which keeps scripts and environments apart.
fn mock_digest(bytes: &[u8], tag: u8) -> Digest {
    let mut digest = [tag; 32];
    for (index, byte) in bytes.iter().enumerate() {
        digest[index % 31] = digest[index % 31].wrapping_mul(31) ^ byte;
    }
    Digest(digest)
}

/// Returns true if `reference` names the job, or its array and at least one of its tasks.
fn refers_to(reference: &JobRef, job: &Job) -> bool {
    if job.id != reference.job && job.array_id() != Some(reference.job) {
        return false;
    }
    let Some(tasks) = &reference.tasks else { return true };
    match &job.array {
        Some(ArrayRole::Task { task, .. }) => tasks.contains(*task),
        Some(ArrayRole::Waiting { tasks: waiting }) => !tasks.is_disjoint(waiting),
        None => false,
    }
}

fn matches_state_filter(request: &pb::ListJobsRequest, job: &Job) -> bool {
    if request.all_states {
        return true;
    }
    if request.states.is_empty() && !request.completing {
        return !job.is_over();
    }
    // A request names a state by its CBOR index, which is encoded as a single byte.
    let state_index = u32::from(encode(&job.state)[0]);
    request.states.contains(&state_index) || (request.completing && job.is_completing())
}

fn matches_user_filter(request: &pb::ListJobsRequest, job: &Job) -> bool {
    if request.users.is_empty() && !request.mine {
        return true;
    }
    (request.mine && job.owner.uid == UID) || request.users.contains(&job.owner.user)
}

/// Returns true if `names` is empty or contains `name`.
fn matches_name_filter(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|wanted| wanted == name)
}

impl MockController {
    /// Returns an encoded view with [`Self::text_suffix`] appended to its strings.
    fn with_suffix(&self, record: &[u8]) -> Vec<u8> {
        append_to_texts(record, &self.text_suffix)
    }

    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        let entry = Entry { version: ENTRY_VERSION, stamp: NOW, commands: vec![command] };
        self.state.apply(entry, &mut Discard).pop().unwrap()
    }

    fn submit(&mut self, request: &pb::SubmitRequest) -> Outcome {
        let spec: JobSpec = decode(&request.spec).unwrap();
        let script = mock_digest(&request.script, 1);
        let environment = mock_digest(&request.environment, 2);
        self.scripts.push((script, request.script.clone()));
        let submit = Submit {
            request: RequestId(request.request_id.clone().try_into().unwrap()),
            owner: alice(),
            spec,
            script,
            environment,
            blobs: vec![
                Blob { digest: script, bytes: request.script.clone() },
                Blob { digest: environment, bytes: request.environment.clone() },
            ],
            components: request
                .components
                .iter()
                .map(|spec| decode(spec).expect("a component is a valid request"))
                .collect(),
            submitter: None,
        };
        self.requests.push(request.clone());
        self.apply(Command::Submit(Box::new(submit)))
    }

    /// Starts a job, or one task of an array, on the next free CPU of the cluster's first node.
    pub(crate) fn place(&mut self, job: u32, task: Option<u32>) {
        let record = self.state.job(JobId(job)).unwrap();
        let node = self.state.nodes().next().unwrap();
        let debug = self.state.partition("debug").unwrap();
        let alloc = NodeAlloc {
            node: node.id,
            cpus: [node.taken.cpus.len() as u32].into_iter().collect(),
            memory: self.state.memory_on(record, debug, node, 1, 0),
            tasks: 1,
            gres: vec![],
        };
        let placement = Placement {
            job: JobId(job),
            task,
            seen_attempt: record.attempt,
            partition: "debug".to_owned(),
            allocs: vec![alloc],
            time_limit: None,
            priority: None,
            starts_over: false,
        };
        let outcome = self.apply(Command::Place(placement));
        assert!(matches!(outcome, Outcome::Done { .. }), "{outcome:?}");
    }

    fn job_view(&self, job: &Shared<Job>) -> JobView {
        let mut nodes = Vec::new();
        if let Some(run) = &job.run {
            for alloc in &run.allocs {
                nodes.push(self.state.node(alloc.node).unwrap().name.clone());
            }
        }
        let partitions = self.state.partitions_of(job).map(|partition| partition.name.clone()).collect();
        JobView {
            job: job.clone(),
            nodes,
            reason: if job.reason == Reason::None && job.run.is_none() { Reason::Priority } else { job.reason },
            start_estimate: None,
            planned_nodes: vec![],
            partitions,
            last_evaluated: Some(NOW),
            memory_per_node: MemoryMib(200),
            default_memory: Default::default(),
            nodes_needed: None,
            unavailable_nodes: Vec::new(),
        }
    }

    fn node_view(&self, node: &Node) -> NodeView {
        let partitions = self.state.partitions().filter(|partition| partition.has_node(&node.name));
        NodeView {
            node: node.clone(),
            cpus_taken: node.taken.cpus.len() as u32,
            memory_taken: node.taken.memory,
            gres_taken: vec![],
            jobs: node.taken.jobs.len() as u32,
            completing: 0,
            partitions: partitions.map(|partition| partition.name.clone()).collect(),
            last_contact: Some(NOW),
            load_hundredths: Some(5),
            memory_unused: Some(MemoryMib(1000)),
            cpu_numbers_taken: IndexSet::new(),
            planned: false,
            reservation: None,
            maint: false,
            readings: Vec::new(),
        }
    }

    fn partition_view(&self, partition: &Partition) -> PartitionView {
        let nodes: Vec<_> = self.state.nodes_of(partition).collect();
        PartitionView {
            partition: partition.clone(),
            cpus: nodes.iter().map(|node| u64::from(node.inventory.cpus)).sum(),
            memory: MemoryMib(nodes.iter().map(|node| node.inventory.memory.0).sum()),
            nodes: nodes.iter().map(|node| node.name.clone()).collect(),
        }
    }

    /// Returns the same explanation for every job: it waits behind job 1.
    fn why_view(&self, job: &Shared<Job>) -> WhyView {
        WhyView {
            job: self.job_view(job),
            causes: vec![Cause::Behind { job: JobId(1) }],
            ahead: 1,
            ahead_first: Vec::new(),
            is_promised: false,
            hints: Vec::new(),
            checkpoint_every_s: 0,
            training_every_s: 0,
            is_unsavable: false,
            delivery: Vec::new(),
        }
    }

    /// Answers a request for jobs. Its filters by partition and by account are ignored.
    fn list(&self, request: &pb::ListJobsRequest) -> pb::ListJobsReply {
        let references: Vec<JobRef> = request.jobs.iter().map(|job| decode(job).unwrap()).collect();
        let mut jobs = Vec::new();
        for job in self.state.jobs() {
            let view = self.job_view(job);
            let matches_ids = references.is_empty() || references.iter().any(|reference| refers_to(reference, job));
            let matches_nodes = request.nodes.is_empty() || view.nodes.iter().any(|node| request.nodes.contains(node));
            if matches_ids
                && matches_nodes
                && matches_state_filter(request, job)
                && matches_user_filter(request, job)
                && matches_name_filter(&request.names, &job.spec.name)
            {
                jobs.push(self.with_suffix(&encode(&view)));
            }
        }
        pb::ListJobsReply {
            jobs,
            now_ms: NOW.0,
            unknown_users: request.users.iter().filter(|user| *user != "alice").cloned().collect(),
            ..Default::default()
        }
    }
}

pub(crate) fn alice() -> Owner {
    Owner {
        uid: UID,
        gid: UID,
        groups: vec![],
        user: "alice".to_owned(),
        group: "alice".to_owned(),
        home: "/home/alice".to_owned(),
    }
}

#[derive(Clone)]
struct MockService(Arc<Mutex<MockController>>);

type RpcResult<T> = Result<Response<T>, Status>;
type RecordStream = Pin<Box<dyn Stream<Item = Result<pb::ListRecordsReply, Status>> + Send>>;
type JobStream = Pin<Box<dyn Stream<Item = Result<pb::ListJobsReply, Status>> + Send>>;

#[tonic::async_trait]
impl Controller for MockService {
    async fn submit(&self, request: Request<pb::SubmitRequest>) -> RpcResult<pb::SubmitReply> {
        let mut controller = self.0.lock().unwrap();
        if let Some(status) = controller.submit_errors.pop() {
            if status.code() == tonic::Code::Aborted {
                controller.submit(request.get_ref());
            }
            return Err(status);
        }
        let result = match controller.submit(request.get_ref()) {
            Outcome::Submitted { job } => submit_reply::Result::JobId(job.0),
            Outcome::Refused(refusal) => submit_reply::Result::Refusal(encode(&refusal)),
            other => panic!("unexpected outcome of a submission: {other:?}"),
        };
        let result = if controller.omits_submit_result { None } else { Some(result) };
        Ok(Response::new(pb::SubmitReply { result, filter: None }))
    }

    async fn act(&self, request: Request<pb::ActRequest>) -> RpcResult<pb::ActReply> {
        let mut controller = self.0.lock().unwrap();
        let act: Act = decode(&request.get_ref().act).unwrap();
        controller.acts.push(act.clone());
        let outcome = controller.apply(Command::Act { who: Identity { uid: UID, gid: UID }, act });
        Ok(Response::new(pb::ActReply { outcome: encode(&outcome), filter: None }))
    }

    type HoldStream = Pin<Box<dyn Stream<Item = Result<pb::HoldReply, Status>> + Send>>;

    async fn hold(&self, _: Request<pb::HoldRequest>) -> RpcResult<Self::HoldStream> {
        Err(Status::unimplemented("this controller holds no allocations"))
    }

    type ListRecordsStream = RecordStream;

    async fn list_records(&self, _: Request<pb::ListRecordsRequest>) -> RpcResult<RecordStream> {
        Ok(Response::new(Box::pin(tokio_stream::empty())))
    }

    type ListJobsStream = JobStream;

    async fn list_jobs(&self, request: Request<pb::ListJobsRequest>) -> RpcResult<JobStream> {
        let reply = self.0.lock().unwrap().list(request.get_ref());
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(reply)]))))
    }

    async fn show_cluster(&self, _: Request<pb::ShowClusterRequest>) -> RpcResult<pb::ShowClusterReply> {
        let controller = self.0.lock().unwrap();
        let cluster = ClusterView {
            settings: controller.state.settings().clone(),
            version: "0.1.0".to_owned(),
            host: "vm".to_owned(),
            started: TimeMs(NOW.0 - 60_000),
            next_job: controller.state.next_job().0,
            now: NOW,
            more: vec![],
            licenses: Vec::new(),
            history: HistoryView { bytes: 5 << 20, oldest: Some(TimeMs(NOW.0 - 86_400_000)) },
            entry_version: ENTRY_VERSION,
        };
        Ok(Response::new(pb::ShowClusterReply { cluster: encode(&cluster) }))
    }

    async fn show_script(&self, request: Request<pb::ShowScriptRequest>) -> RpcResult<pb::ShowScriptReply> {
        let controller = self.0.lock().unwrap();
        let job = controller.state.job(JobId(request.get_ref().job_id)).ok_or_else(|| Status::not_found("no job"))?;
        let (_, script) = controller.scripts.iter().find(|(digest, _)| *digest == job.script).unwrap();
        Ok(Response::new(pb::ShowScriptReply { script: script.clone() }))
    }

    async fn create_step(&self, _: Request<pb::CreateStepRequest>) -> RpcResult<pb::CreateStepReply> {
        Err(Status::unimplemented("this controller runs no steps"))
    }

    async fn find_step(&self, _: Request<pb::FindStepRequest>) -> RpcResult<pb::FindStepReply> {
        Err(Status::unimplemented("this controller runs no steps"))
    }

    async fn backup(&self, _: Request<pb::BackupRequest>) -> RpcResult<pb::BackupReply> {
        Err(Status::unimplemented("this controller keeps nothing"))
    }

    async fn show_stats(&self, _: Request<pb::ShowStatsRequest>) -> RpcResult<pb::ShowStatsReply> {
        Err(Status::unimplemented("this controller counts nothing"))
    }

    async fn admit(&self, _: Request<pb::AdmitRequest>) -> RpcResult<pb::AdmitReply> {
        Err(Status::unimplemented("this controller has no machines"))
    }

    async fn change_member(&self, _: Request<pb::ChangeMemberRequest>) -> RpcResult<pb::ChangeMemberReply> {
        Err(Status::unimplemented("this controller has no other members"))
    }
}

type Pieces = Pin<Box<dyn Stream<Item = Result<pb::ReplyPiece, Status>> + Send>>;

fn in_pieces(reply: impl prost::Message + 'static) -> Response<Pieces> {
    Response::new(Box::pin(tokio_stream::iter(cut_reply(reply).map(Ok))))
}

#[tonic::async_trait]
impl Lists for MockService {
    type ListNodesStream = Pieces;

    async fn list_nodes(&self, request: Request<pb::ListNodesRequest>) -> RpcResult<Pieces> {
        let controller = self.0.lock().unwrap();
        let names = &request.get_ref().names;
        let selected = controller.state.nodes().filter(|node| matches_name_filter(names, &node.name));
        let nodes = selected.map(|node| controller.with_suffix(&encode(&controller.node_view(node)))).collect();
        Ok(in_pieces(pb::ListNodesReply { nodes, now_ms: NOW.0 }))
    }

    type ListPartitionsStream = Pieces;

    async fn list_partitions(&self, request: Request<pb::ListPartitionsRequest>) -> RpcResult<Pieces> {
        let controller = self.0.lock().unwrap();
        let names = &request.get_ref().names;
        let selected = controller.state.partitions().filter(|partition| matches_name_filter(names, &partition.name));
        let partitions =
            selected.map(|partition| controller.with_suffix(&encode(&controller.partition_view(partition)))).collect();
        Ok(in_pieces(pb::ListPartitionsReply { partitions }))
    }

    type ListReservationsStream = Pieces;

    async fn list_reservations(&self, _: Request<pb::ListReservationsRequest>) -> RpcResult<Pieces> {
        Ok(in_pieces(pb::ListReservationsReply::default()))
    }

    type ShowAccountingStream = Pieces;

    async fn show_accounting(&self, _: Request<pb::ShowAccountingRequest>) -> RpcResult<Pieces> {
        let controller = self.0.lock().unwrap();
        let book = controller.state.book().view(&controller.state.settings().cluster_name);
        let book = BookView { caller: "alice".to_owned(), ..book };
        Ok(in_pieces(pb::ShowAccountingReply { book: controller.with_suffix(&encode(&book)) }))
    }

    type MeasureJobsStream = Pieces;

    async fn measure_jobs(&self, _: Request<pb::MeasureJobsRequest>) -> RpcResult<Pieces> {
        Err(Status::unimplemented("this controller has no nodes"))
    }

    type ShowMembersStream = Pieces;

    async fn show_members(&self, _: Request<pb::ShowMembersRequest>) -> RpcResult<Pieces> {
        let member = pb::Member {
            id: 1,
            address: "127.0.0.1:7".to_owned(),
            leader: true,
            term: 3,
            last_log_index: 12,
            applied_index: 10,
            pid: 99,
        };
        Ok(in_pieces(pb::ShowMembersReply { members: vec![member], ..Default::default() }))
    }

    type ShowContactStream = Pieces;

    async fn show_contact(&self, _: Request<pb::ShowContactRequest>) -> RpcResult<Pieces> {
        Err(Status::unimplemented("this controller has no other members"))
    }

    type WhyStream = Pieces;

    async fn why(&self, request: Request<pb::WhyRequest>) -> RpcResult<Pieces> {
        let controller = self.0.lock().unwrap();
        let reference: JobRef = decode(&request.get_ref().job).unwrap();
        let selected = controller.state.jobs().filter(|job| refers_to(&reference, job));
        let answers = selected.map(|job| controller.with_suffix(&encode(&controller.why_view(job)))).collect();
        Ok(in_pieces(pb::WhyReply { answers }))
    }
}

/// Answers requests until the sender of `stopped` is dropped.
fn serve(listener: StdListener, service: MockService, stopped: oneshot::Receiver<()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let incoming = UnixListenerStream::new(UnixListener::from_std(listener).unwrap());
        let lists = ListsServer::new(service.clone());
        let service = ControllerServer::new(service).max_decoding_message_size(gpun_proto::MESSAGE_MAX_BYTES);
        let serving =
            tonic::transport::Server::builder().add_service(service).add_service(lists).serve_with_incoming(incoming);
        tokio::select! { served = serving => served.unwrap(), _ = stopped => {} }
    });
}

/// Returns a controller of the cluster `ref`. It has the nodes n1 and n2, the partitions `debug`, `long` and
/// `rootonly`, and job ids from 17.
fn sample_controller() -> MockController {
    let mut controller = MockController::default();
    let settings = Settings {
        cluster_name: "ref".to_owned(),
        first_job_id: 17,
        max_array_size: 1001,
        def_mem_per_cpu: Some(MemoryMib(200)),
        ..Settings::default()
    };
    let debug = Partition { max_time: TimeLimit::Seconds(3600), ..Partition::all_nodes("debug") };
    let long = Partition { is_default: false, ..Partition::all_nodes("long") };
    let root_only = Partition { is_default: false, root_only: true, ..Partition::all_nodes("rootonly") };
    let partitions = vec![debug, long, root_only];
    controller.apply(Command::Configure { settings: Box::new(settings), partitions });
    for name in ["n1", "n2"] {
        let inventory = Inventory {
            cpus: 8,
            boards: 1,
            sockets: 2,
            cores_per_socket: 4,
            threads_per_core: 1,
            memory: MemoryMib(16_000),
            weight: 1,
            saves_trainings: true,
            ..Inventory::default()
        };
        controller.apply(Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory) });
    }
    controller
}

/// A temporary cluster folder with a mock controller behind its socket, and with links to `gpun` in `bin`.
pub(crate) struct MockCluster {
    pub dir: tempfile::TempDir,
    controller: Arc<Mutex<MockController>>,
    /// Dropping the sender stops the server.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl MockCluster {
    /// Creates the folder and starts the controller.
    pub(crate) fn start() -> Self {
        let mut cluster = Self::without_listener();
        cluster.listen();
        cluster
    }

    /// Creates the folder. The controller does not answer until [`Self::listen`] is called.
    pub(crate) fn without_listener() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = env!("CARGO_BIN_EXE_gpun");
        let output = Process::new(program).arg("install-links").arg(dir.path().join("bin")).output().unwrap();
        assert!(output.status.success(), "cannot install the links: {output:?}");
        Self { dir, controller: Arc::new(Mutex::new(sample_controller())), stop: None, thread: None }
    }

    /// Locks the controller's state. It answers no request until the guard is dropped.
    pub(crate) fn controller(&self) -> MutexGuard<'_, MockController> {
        self.controller.lock().unwrap()
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.path().join("ctl.sock")
    }

    pub(crate) fn listen(&mut self) {
        let _ = std::fs::remove_file(self.socket());
        let listener = StdListener::bind(self.socket()).unwrap();
        listener.set_nonblocking(true).unwrap();
        let service = MockService(self.controller.clone());
        let (stop, stopped) = oneshot::channel();
        self.stop = Some(stop);
        self.thread = Some(std::thread::spawn(move || serve(listener, service, stopped)));
    }

    /// Prepares `gpun` or one of Slurm's commands. It runs in [`Self::work_dir`] with an almost empty environment.
    pub(crate) fn command(&self, line: &[&str]) -> Process {
        let (name, args) = line.split_first().unwrap();
        let program = match *name {
            "gpun" => PathBuf::from(env!("CARGO_BIN_EXE_gpun")),
            name => self.dir.path().join("bin").join(name),
        };
        let work = self.work_dir();
        std::fs::create_dir_all(&work).unwrap();
        let mut command = Process::new(program);
        command.args(args).current_dir(work).env_clear().env("PATH", "/usr/bin:/bin").env("TZ", "UTC");
        command.env("GPUN_DIR", self.dir.path()).stdin(Stdio::null());
        command
    }

    pub(crate) fn work_dir(&self) -> PathBuf {
        self.dir.path().join("w")
    }

    pub(crate) fn run(&self, line: &[&str]) -> CommandResult {
        CommandResult::from(self.command(line).output().unwrap())
    }

    /// Runs a command line whose words are separated by single spaces.
    pub(crate) fn run_line(&self, line: &str) -> CommandResult {
        let words: Vec<&str> = line.split(' ').collect();
        self.run(&words)
    }

    pub(crate) fn run_with_input(&self, line: &[&str], input: &[u8]) -> CommandResult {
        let mut command = self.command(line);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        CommandResult::from(child.wait_with_output().unwrap())
    }

    /// Writes a file into [`Self::work_dir`], and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        std::fs::create_dir_all(self.work_dir()).unwrap();
        let path = self.work_dir().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    pub(crate) fn job(&self, id: u32) -> Job {
        let controller = self.controller();
        (**controller.state.job(JobId(id)).unwrap_or_else(|| panic!("no job {id}"))).clone()
    }

    /// Returns the environment of the last submission as sorted `NAME=value` entries.
    pub(crate) fn last_environment(&self) -> Vec<String> {
        let controller = self.controller();
        let mut variables = Vec::new();
        for entry in controller.requests.last().unwrap().environment.split(|byte| *byte == 0) {
            if !entry.is_empty() {
                variables.push(String::from_utf8_lossy(entry).into_owned());
            }
        }
        variables.sort();
        variables
    }
}

impl Drop for MockCluster {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// The exit code and the output of a command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CommandResult {
    /// The exit code, or -1 if a signal ended the command.
    pub status: i32,
    pub out: String,
    pub err: String,
}

impl From<Output> for CommandResult {
    fn from(output: Output) -> Self {
        Self {
            status: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Returns the result that a test expects of a command.
pub(crate) fn exited(status: i32, out: &str, err: &str) -> CommandResult {
    CommandResult { status, out: out.to_owned(), err: err.to_owned() }
}
