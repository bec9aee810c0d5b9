//! The cluster that the tests drive, and builders for its commands.
//!
//! A [`World`] holds a state, a second replica that receives the same log in encoded form, and a mirror of the stored
//! records. It compares the three after every entry, so each test also checks encoding, determinism and storage.
//!
//! The newest golden log is built with [`submission`], [`tasks`], [`one`], [`digest`] and some of the constants, so
//! their values must not change.

use std::collections::BTreeMap;

use gpun_core::{
    Attempt, Command, Digest, Entry, IndexSet, JobId, MemoryMib, NodeId, Outcome, Refusal, RequestId, State, TimeLimit,
    TimeMs,
    checkpoint::{Checkpoint, EvictionNotice},
    command::{
        Act, Blob, ENTRY_VERSION, EndKind, Identity, JobChange, JobEvent, JobRef, JobReport, NodeChange, PartEndReport,
        Placement, StepEnded, Submit,
    },
    job::{ExitStatus, GresAlloc, Job, JobState, NodeAlloc, Owner, SignalScope, Usage},
    mirror::{MirrorSink, Table, decode, encode},
    node::{Inventory, Node},
    partition::Partition,
    settings::Settings,
    spec::{ArrayRequest, GresRequest, JobSpec},
    step::{NewStep, StepSpec},
};

/// The time at which every world begins.
pub(crate) const START: TimeMs = TimeMs(1_800_000_000_000);
pub(crate) const ROOT: Identity = Identity { uid: 0, gid: 0 };
pub(crate) const OPERATOR: Identity = Identity { uid: 100, gid: 100 };
pub(crate) const ALICE: Identity = Identity { uid: 1001, gid: 1001 };
pub(crate) const BOB: Identity = Identity { uid: 1002, gid: 1002 };

pub(crate) const EXIT_OK: ExitStatus = ExitStatus { code: 0, signal: 0 };
pub(crate) const BY_SIGTERM: ExitStatus = ExitStatus { code: 0, signal: 15 };
pub(crate) const BY_SIGKILL: ExitStatus = ExitStatus { code: 0, signal: 9 };

/// The records that a controller would keep on disk, by table and key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Mirror(pub BTreeMap<(Table, Vec<u8>), Vec<u8>>);

impl MirrorSink for Mirror {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.0.insert((table, key.to_vec()), value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.0.remove(&(table, key.to_vec()));
    }
}

impl Mirror {
    /// Returns the state that a restart would read.
    pub(crate) fn load(&self) -> State {
        let mut state = State::default();
        for ((table, key), value) in self.0.iter().filter(|((table, _), _)| Table::LOADED.contains(table)) {
            state.load_record(*table, key, value).expect("record");
        }
        state.index();
        state
    }

    /// Returns the encoded records of one table, in the order of their keys.
    pub(crate) fn values(&self, wanted: Table) -> impl Iterator<Item = &Vec<u8>> {
        self.0.iter().filter(move |((table, _), _)| *table == wanted).map(|(_, value)| value)
    }

    pub(crate) fn count(&self, table: Table) -> usize {
        self.values(table).count()
    }

    pub(crate) fn blob_count(&self) -> usize {
        self.count(Table::Blob)
    }

    /// Returns the number of ended attempts in the history.
    pub(crate) fn history_count(&self) -> usize {
        self.count(Table::Record)
    }
}

/// A cluster under test. A method that returns no `Result` or `Outcome` fails the test if its command is refused.
#[derive(Debug, Clone)]
pub(crate) struct World {
    pub state: State,
    pub replica: State,
    pub mirror: Mirror,
    /// The controller's clock, which stamps the next entry.
    pub now: TimeMs,
    /// The version of the entries.
    pub version: u16,
    /// The number of request ids that have been handed out.
    requests: u128,
}

impl World {
    /// Returns a cluster without nodes and partitions.
    pub(crate) fn bare() -> Self {
        Self {
            state: State::default(),
            replica: State::default(),
            mirror: Mirror::default(),
            now: START,
            version: ENTRY_VERSION,
            requests: 0,
        }
    }

    /// Returns a cluster with the nodes `n1` and `n2` in the partition `batch`. Each has 4 CPUs and 4 MiB.
    pub(crate) fn new() -> Self {
        Self::of_version(ENTRY_VERSION)
    }

    /// Returns that cluster, whose entries have this version.
    pub(crate) fn of_version(version: u16) -> Self {
        let mut world = Self { version, ..Self::bare() };
        world.configure(settings(), vec![Partition::all_nodes("batch")]);
        world.register("n1", cpus(4));
        world.register("n2", cpus(4));
        world
    }

    pub(crate) fn configure(&mut self, settings: Settings, partitions: Vec<Partition>) {
        self.apply_ok(Command::Configure { settings: Box::new(settings), partitions });
    }

    /// Registers a node, or reports a new inventory for a known one, as its daemon does after a restart.
    pub(crate) fn register(&mut self, name: &str, inventory: Inventory) -> NodeId {
        match self.apply_ok(Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory) }) {
            Outcome::Registered { node } => node,
            other => panic!("{other:?}"),
        }
    }

    /// Applies an entry to both replicas and checks everything that must hold after any entry.
    pub(crate) fn apply_entry(&mut self, stamp: TimeMs, commands: Vec<Command>) -> Vec<Outcome> {
        let before = self.state.clone();
        let entry = Entry { version: self.version, stamp, commands };
        let turns_time_back = entry.commands.iter().any(|command| matches!(command, Command::TurnBack { .. }));

        let bytes = encode(&entry);
        let decoded: Entry = decode(&bytes).expect("an entry that was written can be read");
        assert_eq!(decoded, entry);
        assert_eq!(encode(&decoded), bytes);

        let outcomes = self.state.apply(entry, &mut self.mirror);
        assert_eq!(self.replica.apply(decoded, &mut Mirror::default()), outcomes);
        self.state.check().expect("the state's invariants hold");
        assert_eq!(self.state.fingerprint(), self.replica.fingerprint());
        assert_eq!(self.state, self.replica);
        assert_eq!(self.mirror.load(), self.state, "the mirror holds the state");

        if !turns_time_back {
            assert!(self.state.now() >= before.now() && self.state.now() >= stamp, "time does not run backwards");
        }
        assert!(self.state.count_of_time() >= before.count_of_time());

        if outcomes.iter().all(|outcome| matches!(outcome, Outcome::Refused(_))) {
            // Even an empty entry advances the time, so the comparison needs one.
            let mut unchanged = before;
            unchanged.apply(Entry { version: self.version, stamp, commands: Vec::new() }, &mut Mirror::default());
            assert_eq!(unchanged, self.state, "refused commands change nothing");
        }
        outcomes
    }

    /// Applies a node's report by the rules of an earlier version, without the checks of [`World::apply_entry`].
    pub(crate) fn report_as_of(&mut self, version: u16, node: &str, job: JobId, event: JobEvent) {
        let node = self.node_id(node);
        let reports = vec![JobReport { job, attempt: self.job(job).attempt, event }];
        let entry = Entry { version, stamp: self.now, commands: vec![Command::Report { node, reports }] };
        self.replica.apply(entry.clone(), &mut Mirror::default());
        self.state.apply(entry, &mut self.mirror);
    }

    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.apply_entry(self.now, vec![command]).remove(0)
    }

    /// Applies a command, and fails the test if it is refused.
    pub(crate) fn apply_ok(&mut self, command: Command) -> Outcome {
        let outcome = self.apply(command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    pub(crate) fn next_request_id(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests.to_be_bytes())
    }

    pub(crate) fn submission(&mut self, who: &Identity, spec: JobSpec) -> Submit {
        submission(self.next_request_id(), who, spec)
    }

    /// Applies a prepared submission.
    pub(crate) fn send(&mut self, submit: Submit) -> Result<JobId, Refusal> {
        submitted(self.apply(Command::Submit(Box::new(submit))))
    }

    pub(crate) fn try_submit(&mut self, who: &Identity, spec: JobSpec) -> Result<JobId, Refusal> {
        let submit = self.submission(who, spec);
        self.send(submit)
    }

    /// Submits a job as Alice.
    pub(crate) fn submit(&mut self, spec: JobSpec) -> JobId {
        self.try_submit(&ALICE, spec).expect("the job is accepted")
    }

    /// Submits a job as Alice, places it on `n1` and reports its launch.
    pub(crate) fn start_job(&mut self, spec: JobSpec) -> JobId {
        let job = self.submit(spec);
        self.place(job, &["n1"]);
        self.launch("n1", job, 1);
        job
    }

    /// Performs an act, and returns the number of records that it affected.
    pub(crate) fn act(&mut self, who: &Identity, act: Act) -> Result<u32, Refusal> {
        match self.apply(Command::Act { who: who.clone(), act }) {
            Outcome::Done { count } => Ok(count),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    /// Cancels a job as Alice. A running job is completing until its nodes report their ends.
    pub(crate) fn cancel(&mut self, job: JobId) {
        self.act(&ALICE, Act::Cancel(one(job))).expect("the job can be cancelled");
    }

    /// Requeues a job as Alice. A running job stays on its nodes until they report their ends.
    pub(crate) fn requeue(&mut self, job: JobId) {
        self.act(&ALICE, Act::Requeue { jobs: one(job), hold: false }).expect("the job can be requeued");
    }

    /// Changes a node as root.
    pub(crate) fn update_node(&mut self, name: &str, change: NodeChange) -> Result<u32, Refusal> {
        self.act(&ROOT, Act::UpdateNode { name: name.into(), change })
    }

    /// Sets a node down as root.
    pub(crate) fn set_down(&mut self, name: &str) {
        self.update_node(name, NodeChange::Down { reason: "smoke".into() }).expect("the node can be set down");
    }

    /// Gives a node up, as the leader does when the node has been silent for too long.
    pub(crate) fn lose_node(&mut self, name: &str) -> Outcome {
        let node = self.node_id(name);
        self.apply_ok(Command::NodeLost { node })
    }

    /// Returns a placement on the lowest free CPUs of these nodes, with the tasks spread evenly.
    pub(crate) fn placement(&self, job: JobId, task: Option<u32>, nodes: &[&str]) -> Placement {
        let record = self.job(job);
        let tasks_per_node = (record.spec.tasks() / nodes.len() as u32).max(1);
        Placement {
            job,
            task,
            seen_attempt: record.attempt,
            partition: self.state.partitions_of(record).next().expect("the job has a partition").name.clone(),
            allocs: nodes.iter().map(|name| self.allocate(record, self.node(name), tasks_per_node)).collect(),
            time_limit: None,
            priority: None,
            starts_over: false,
        }
    }

    /// Picks the lowest free CPUs and generic resources for `tasks` tasks. If too few are free, it picks those.
    fn allocate(&self, job: &Job, node: &Node, tasks: u32) -> NodeAlloc {
        let free_cpus = (0..node.inventory.cpus).filter(|cpu| !node.taken.cpus.contains(*cpu));
        let cpus: IndexSet = free_cpus.take((tasks * job.spec.cpus_per_task()) as usize).collect();
        let partition = self.state.partitions_of(job).next().expect("the job has a partition");
        let memory = self.state.memory_on(job, partition, node, cpus.len() as u32, 0);

        let mut gres = Vec::new();
        for wanted in &job.spec.gres {
            let present = node.gres_positions(&wanted.name, wanted.kind.as_deref());
            let taken = node.gres_taken(&wanted.name);
            let free = present.iter().filter(|index| !taken.contains(*index));
            let indexes = free.take(wanted.count as usize).collect();
            gres.push(GresAlloc { name: wanted.name.clone(), kind: wanted.kind.clone(), indexes });
        }
        NodeAlloc { node: node.id, cpus, memory, tasks, gres }
    }

    pub(crate) fn try_place(&mut self, placement: Placement) -> Result<(), Refusal> {
        match self.apply(Command::Place(placement)) {
            Outcome::Done { count: 1 } => Ok(()),
            Outcome::Refused(refusal) => Err(refusal),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn place(&mut self, job: JobId, nodes: &[&str]) {
        let placement = self.placement(job, None, nodes);
        self.try_place(placement).expect("the placement is accepted");
    }

    /// Places one task of a waiting array and returns the task's job id.
    pub(crate) fn place_task(&mut self, array: JobId, task: u32, node: &str) -> JobId {
        let placement = self.placement(array, Some(task), &[node]);
        self.try_place(placement).expect("the placement is accepted");
        self.task(array, task).expect("the task has its own record")
    }

    /// Returns the job id of an array task, if the task has a record of its own.
    pub(crate) fn task(&self, array: JobId, task: u32) -> Option<JobId> {
        self.state.array_tasks(array).find(|(number, _)| *number == task).map(|(_, job)| job.id)
    }

    /// Applies a node's report about one attempt of a job. Attempts count from 1.
    pub(crate) fn report(&mut self, node: &str, job: JobId, attempt: u32, event: JobEvent) -> Outcome {
        let node = self.node_id(node);
        self.apply(Command::Report { node, reports: vec![JobReport { job, attempt: Attempt(attempt), event }] })
    }

    /// Reports that a node has launched its part of the job.
    pub(crate) fn launch(&mut self, node: &str, job: JobId, attempt: u32) -> Outcome {
        self.report(node, job, attempt, JobEvent::Launched { at: self.now })
    }

    /// Reports that a node's part of the job has ended.
    pub(crate) fn end(&mut self, node: &str, job: JobId, attempt: u32, how: EndKind, exit: ExitStatus) -> Outcome {
        self.report(node, job, attempt, JobEvent::Ended(ended(self.now, how, exit)))
    }

    /// Starts a step on all nodes of a job.
    pub(crate) fn start_step(&mut self, job: JobId) -> Outcome {
        let spec = StepSpec::default();
        let new = NewStep { job, request: self.next_request_id(), spec, token: digest(1) };
        self.apply_ok(Command::CreateStep { who: ALICE, new: Box::new(new) })
    }

    /// Advances the clock, and applies a tick so that whatever is due happens.
    pub(crate) fn advance(&mut self, seconds: u64) -> Outcome {
        self.now = self.now.plus_s(seconds);
        self.apply(Command::Tick)
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        self.state.node_named(name).expect("the node exists")
    }

    pub(crate) fn node_id(&self, name: &str) -> NodeId {
        self.node(name).id
    }

    pub(crate) fn job(&self, job: JobId) -> &Job {
        self.state.job(job).expect("the job exists")
    }

    pub(crate) fn job_state(&self, job: JobId) -> JobState {
        self.job(job).state
    }
}

pub(crate) fn exit_code(code: u8) -> ExitStatus {
    ExitStatus { code, signal: 0 }
}

/// Returns a node's report that its part of a job has ended without a checkpoint.
pub(crate) fn ended(at: TimeMs, how: EndKind, exit: ExitStatus) -> PartEndReport {
    let usage = Usage::default();
    PartEndReport {
        at,
        how,
        exit,
        text: None,
        usage,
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
    }
}

/// Returns the event of a node that has saved a job and then killed it, as it does when its owner takes it back.
pub(crate) fn released_with(at: TimeMs, checkpoint: Checkpoint) -> JobEvent {
    JobEvent::Ended(PartEndReport { checkpoint: Some(checkpoint), ..ended(at, EndKind::Released, BY_SIGKILL) })
}

/// Returns a node's report that the tasks of a step have ended by themselves.
pub(crate) fn step_ended(step: u32, at: TimeMs, exit: ExitStatus) -> StepEnded {
    StepEnded {
        step,
        at,
        exit,
        usage: Usage::default(),
        cancelled: false,
        oom: false,
        timed_out: false,
        ran_ms: None,
        task_usage: None,
        job_timed_out: false,
        interrupted: false,
        precedes_checkpoint: false,
    }
}

/// Returns a checkpoint of one byte, without steps or GPUs.
pub(crate) fn small_checkpoint() -> Checkpoint {
    Checkpoint {
        manifest: digest(7),
        at: TimeMs(5),
        ran_s: 0,
        bytes: 1,
        node: None,
        failed: 0,
        steps: Vec::new(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: None,
        is_outdated: false,
    }
}

/// Converts the outcome of a submission into a `Result`.
pub(crate) fn submitted(outcome: Outcome) -> Result<JobId, Refusal> {
    match outcome {
        Outcome::Submitted { job } => Ok(job),
        Outcome::Refused(refusal) => Err(refusal),
        other => panic!("{other:?}"),
    }
}

/// Returns the settings of [`World::new`]: 1 MiB for each CPU by default, and [`OPERATOR`] as the only operator.
pub(crate) fn settings() -> Settings {
    Settings { def_mem_per_cpu: Some(MemoryMib(1)), operators: vec![OPERATOR.uid], ..Settings::default() }
}

pub(crate) fn digest(number: u8) -> Digest {
    Digest([number; 32])
}

/// Returns a submission by the user `u<uid>`, whose script is `digest(1)` and whose environment is `digest(2)`. Each of
/// the two blobs has three bytes.
pub(crate) fn submission(request: RequestId, who: &Identity, spec: JobSpec) -> Submit {
    let blob = |number: u8| Blob { digest: digest(number), bytes: vec![number; 3] };
    Submit {
        request,
        owner: Owner { uid: who.uid, gid: who.gid, user: format!("u{}", who.uid), ..Owner::default() },
        spec,
        script: digest(1),
        environment: digest(2),
        blobs: vec![blob(1), blob(2)],
        components: Vec::new(),
        submitter: None,
    }
}

/// Returns the inventory of a node with `count` CPUs and 1 MiB for each.
pub(crate) fn cpus(count: u32) -> Inventory {
    Inventory { cpus: count, memory: MemoryMib(u64::from(count)), ..Inventory::default() }
}

/// Returns the inventory of a node with 4 CPUs that the user `uid` has taken back.
pub(crate) fn taken_back_by(uid: u32) -> Inventory {
    let notice = EvictionNotice { since: TimeMs(1), until: None, uid, reason: String::new(), gpus: IndexSet::new() };
    Inventory { taken_back: Some(Box::new(notice)), ..cpus(4) }
}

/// Returns a request for `count` tasks and one minute.
pub(crate) fn tasks(count: u32) -> JobSpec {
    JobSpec { ntasks: Some(count), time_limit: Some(TimeLimit::Seconds(60)), ..JobSpec::default() }
}

pub(crate) fn gpus(count: u32) -> Vec<GresRequest> {
    vec![GresRequest { name: "gpu".into(), kind: None, count, bare: false }]
}

pub(crate) fn minutes(count: u64) -> TimeLimit {
    TimeLimit::Seconds(count * 60)
}

/// Returns a request for an array with the tasks `first..=last`.
pub(crate) fn array(first: u32, last: u32, max_running: Option<u32>) -> JobSpec {
    JobSpec { array: Some(ArrayRequest { tasks: (first..=last).collect(), max_running }), ..tasks(1) }
}

/// Returns a reference to a whole job, with all its array tasks or components.
pub(crate) fn one(job: JobId) -> JobRef {
    JobRef { job, tasks: None, component: None }
}

/// Returns a reference to some tasks of an array.
pub(crate) fn some_tasks(job: JobId, tasks: &[u32]) -> JobRef {
    JobRef { job, tasks: Some(tasks.iter().copied().collect()), component: None }
}

pub(crate) fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

pub(crate) fn update(job: JobId, change: JobChange) -> Act {
    Act::UpdateJob { jobs: one(job), change: Box::new(change) }
}

/// Returns an act that sends SIGUSR1 to all processes of a job.
pub(crate) fn signal(job: JobId) -> Act {
    Act::Signal { jobs: one(job), signal: 10, scope: SignalScope::All }
}
