//! Builds small clusters and job requests for the tests.
//!
//! A [`Cluster`] is changed only by the commands that the controller applies, and its state is checked after each.

use std::collections::BTreeSet;

use gpun_core::{
    Command, Digest, Entry, IndexSet, JobId, MemoryMib, NodeId, Outcome, RequestId, State, TimeLimit, TimeMs,
    accounting::{AssociationChange, Change, Fairshare, QosChange, change::AssociationKey},
    checkpoint::{Checkpoint, EvictionNotice},
    command::{
        Act, Blob, ENTRY_VERSION, EndKind, Identity, JobEvent, JobRef, JobReport, NodeChange, PartEndReport, Placement,
        Submit,
    },
    job::{Job, Owner},
    mirror::Discard,
    node::{GresInventory, Inventory},
    partition::Partition,
    settings::Settings,
    spec::{ArrayRequest, GresRequest, JobSpec, MemoryRequest},
};
use gpun_sched::{Plan, PlanLimits, Verdict};

/// The time at which every cluster begins.
pub(crate) const START: TimeMs = TimeMs(1_800_000_000_000);
pub(crate) const ROOT: Identity = Identity { uid: 0, gid: 0 };

/// A cluster without daemons. The test advances the clock, runs the planner and reports for the nodes.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub state: State,
    pub now: TimeMs,
    /// The user who submits jobs.
    pub uid: u32,
    /// The last plan that was applied. The next plan keeps its promises.
    last_plan: Plan,
    /// The number of submissions so far, which serves as the request id.
    submissions: u128,
}

impl Cluster {
    /// Creates a cluster in which a job gets 1 MiB of memory per CPU by default.
    pub(crate) fn new(nodes: Vec<(&str, Inventory)>, partitions: Vec<Partition>) -> Self {
        let mut cluster =
            Self { state: State::default(), now: START, uid: 1000, last_plan: Plan::default(), submissions: 0 };
        let settings = Settings { def_mem_per_cpu: Some(MemoryMib(1)), ..Settings::default() };
        cluster.apply_ok(Command::Configure { settings: Box::new(settings), partitions });
        for (name, inventory) in nodes {
            cluster.register_node(name, inventory);
        }
        cluster
    }

    /// Creates a cluster with these nodes in the single partition `batch`.
    pub(crate) fn with_nodes(nodes: Vec<(&str, Inventory)>) -> Self {
        Self::new(nodes, vec![Partition::all_nodes("batch")])
    }

    /// Creates a cluster with `count` identical nodes `n1`, `n2`, … in the single partition `batch`.
    pub(crate) fn uniform(count: u32, inventory: Inventory) -> Self {
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        let nodes = names.iter().map(|name| (name.as_str(), inventory.clone())).collect();
        Self::with_nodes(nodes)
    }

    /// Applies a command, which may be refused, and checks the invariants of the state.
    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        let entry = Entry { version: ENTRY_VERSION, stamp: self.now, commands: vec![command] };
        let outcome = self.state.apply(entry, &mut Discard).remove(0);
        self.state.check().expect("the state is consistent");
        outcome
    }

    /// Applies a command that must not be refused.
    pub(crate) fn apply_ok(&mut self, command: Command) -> Outcome {
        let outcome = self.apply(command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    /// Submits a job of several components, and returns the first one's id.
    pub(crate) fn submit_het(&mut self, components: &[JobSpec]) -> JobId {
        match self.try_submit_all(components) {
            Outcome::Submitted { job } => job,
            other => panic!("the job was not accepted: {other:?}"),
        }
    }

    pub(crate) fn try_submit(&mut self, spec: JobSpec) -> Outcome {
        self.try_submit_all(&[spec])
    }

    fn try_submit_all(&mut self, components: &[JobSpec]) -> Outcome {
        self.submissions += 1;
        let digest = Digest([1; 32]);
        self.apply(Command::Submit(Box::new(Submit {
            request: RequestId(self.submissions.to_be_bytes()),
            owner: Owner { uid: self.uid, gid: 1000, user: format!("u{}", self.uid), ..Owner::default() },
            spec: components[0].clone(),
            script: digest,
            environment: digest,
            blobs: vec![Blob { digest, bytes: b"#!/bin/sh".to_vec() }],
            components: components[1..].to_vec(),
            // Root submits for the owner, so that a priority in the request is honoured.
            submitter: Some(0),
        })))
    }

    pub(crate) fn submit(&mut self, spec: JobSpec) -> JobId {
        match self.try_submit(spec) {
            Outcome::Submitted { job } => job,
            other => panic!("the job was not accepted: {other:?}"),
        }
    }

    /// Returns the next plan without applying it.
    pub(crate) fn plan(&self) -> Plan {
        let skipped = BTreeSet::new();
        gpun_sched::plan_after(&self.last_plan, &self.state, self.now, &PlanLimits::default(), &skipped, &mut |_| true)
    }

    /// Returns the verdict that the next plan has for a waiting job.
    pub(crate) fn verdict(&self, job: JobId) -> Verdict {
        self.plan().verdict(&self.state, self.job(job)).expect("the job is waiting")
    }

    /// Makes a plan, applies its commands, and returns it. None of the commands may be refused.
    pub(crate) fn run_plan(&mut self) -> Plan {
        let plan = self.plan();
        for command in plan.clone().take_commands() {
            self.apply_ok(command);
        }
        self.last_plan = plan.clone();
        plan
    }

    /// Submits a job as the user `uid`, who also owns the jobs that are submitted afterwards.
    pub(crate) fn submit_as(&mut self, uid: u32, spec: JobSpec) -> JobId {
        self.uid = uid;
        self.submit(spec)
    }

    /// Applies an act as root. It must not be refused.
    pub(crate) fn act(&mut self, act: Act) {
        self.apply_ok(Command::Act { who: ROOT, act });
    }

    pub(crate) fn cancel(&mut self, job: JobId) {
        self.act(Act::Cancel(job_ref(job)));
    }

    pub(crate) fn configure(&mut self, change: impl FnOnce(&mut Settings)) {
        let mut settings = Box::new(self.state.settings().clone());
        change(&mut settings);
        self.apply_ok(Command::Configure { settings, partitions: Vec::new() });
    }

    /// Adds an account and its users. Each user is a uid with that user's shares, and is named `u<uid>`.
    pub(crate) fn add_account(&mut self, name: &str, shares: u32, parent: Option<&str>, users: &[(u32, u32)]) {
        let add = Change::AddAccount {
            name: name.into(),
            description: String::new(),
            organization: String::new(),
            parent: parent.map(Into::into),
        };
        let mut changes = vec![Change::Found, add, set_shares(name, None, shares)];
        for &(uid, user_shares) in users {
            let user = format!("u{uid}");
            let place = AssociationKey { account: name.into(), user: Some(user.clone()), partition: None };
            changes.push(Change::AddUser { name: user.clone(), uid: Some(uid) });
            changes.push(Change::AddAssociation { place });
            changes.push(set_shares(name, Some(user), user_shares));
        }
        self.act(Act::Account(changes));
    }

    pub(crate) fn add_qos(&mut self, name: &str, change: QosChange) {
        let change = Change::ChangeQos { name: name.into(), change: Box::new(change) };
        self.act(Act::Account(vec![Change::Found, Change::AddQos { name: name.into() }, change]));
    }

    pub(crate) fn job(&self, id: JobId) -> &Job {
        self.state.job(id).expect("the job exists")
    }

    /// Advances the clock, and lets the state act on whatever has become due.
    pub(crate) fn advance(&mut self, seconds: u64) {
        self.now = self.now.plus_s(seconds);
        self.apply_ok(Command::Tick);
    }

    /// Reports that the job's script has started.
    pub(crate) fn launch(&mut self, job: JobId) {
        self.report(job, JobEvent::Launched { at: self.now });
    }

    /// Reports that the job's script has exited with code 0.
    pub(crate) fn end(&mut self, job: JobId) {
        self.end_as(job, EndKind::Exited, None);
    }

    /// Reports that the job has left its node with a checkpoint, which was taken on a processor with these features.
    pub(crate) fn end_with_checkpoint(&mut self, job: JobId, processor: &[&str]) {
        let checkpoint = Checkpoint { processor: strings(processor), ..self.checkpoint() };
        self.end_as(job, EndKind::Released, Some(checkpoint));
    }

    /// Returns a checkpoint that was taken now, after one second of a job without GPUs.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            manifest: Digest([7; 32]),
            at: self.now,
            ran_s: 1,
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

    pub(crate) fn end_as(&mut self, job: JobId, how: EndKind, checkpoint: Option<Checkpoint>) {
        let ended = PartEndReport { at: self.now, how, checkpoint, ..PartEndReport::default() };
        self.report(job, JobEvent::Ended(ended));
    }

    /// Reports an event of the job's current attempt from its first node.
    pub(crate) fn report(&mut self, job: JobId, event: JobEvent) {
        let record = self.job(job);
        let node = record.run.as_ref().expect("the job has started").allocs[0].node;
        let attempt = record.attempt;
        self.apply_ok(Command::Report { node, reports: vec![JobReport { job, attempt, event }] });
    }

    /// Adds a node, or replaces the inventory of a known one.
    pub(crate) fn register_node(&mut self, name: &str, inventory: Inventory) {
        self.apply_ok(Command::RegisterNode { name: name.to_owned(), inventory: Box::new(inventory) });
    }

    pub(crate) fn update_node(&mut self, name: &str, change: NodeChange) {
        self.act(Act::UpdateNode { name: name.to_owned(), change });
    }

    pub(crate) fn node_name(&self, node: NodeId) -> &str {
        &self.state.node(node).expect("the node exists").name
    }

    /// Describes each placement of a plan as `job=node:tasks,node:tasks`. A task of an array appears as `job_task`.
    pub(crate) fn starts(&self, plan: &Plan) -> Vec<String> {
        plan.placements.iter().map(|placement| self.describe(placement)).collect()
    }

    fn describe(&self, placement: &Placement) -> String {
        let mut nodes = Vec::new();
        for alloc in &placement.allocs {
            nodes.push(format!("{}:{}", self.node_name(alloc.node), alloc.tasks));
        }
        let nodes = nodes.join(",");
        match placement.task {
            Some(task) => format!("{}_{task}={nodes}", placement.job),
            None => format!("{}={nodes}", placement.job),
        }
    }
}

/// Returns the change that sets the shares of a user in an account, or of the account itself if `user` is `None`.
fn set_shares(account: &str, user: Option<String>, shares: u32) -> Change {
    let change = AssociationChange { fairshare: Some(Fairshare::Shares(shares)), ..AssociationChange::default() };
    Change::ChangeAssociation {
        place: AssociationKey { account: account.into(), user, partition: None },
        change: Box::new(change),
    }
}

/// Returns the jobs of a plan's placements, in order.
pub(crate) fn placed_jobs(plan: &Plan) -> Vec<JobId> {
    plan.placements.iter().map(|placement| placement.job).collect()
}

/// Returns a reference to a whole job.
pub(crate) fn job_ref(job: JobId) -> JobRef {
    JobRef { job, tasks: None, component: None }
}

pub(crate) fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns the inventory of a node with `cpus` CPUs and as many MiB of memory.
pub(crate) fn cpu_node(cpus: u32) -> Inventory {
    Inventory { cpus, memory: MemoryMib(u64::from(cpus)), ..Inventory::default() }
}

/// Returns the inventory of a node with `cpus` CPUs, as many MiB of memory, and the given number of GPUs of each kind.
pub(crate) fn gpu_node(cpus: u32, kinds: &[(&str, u32)]) -> Inventory {
    let mut gres = Vec::new();
    for &(kind, count) in kinds {
        gres.push(GresInventory { name: "gpu".to_owned(), kind: Some(kind.to_owned()), count, files: Vec::new() });
    }
    Inventory { gres, ..cpu_node(cpus) }
}

/// Returns the node after its owner has taken back the GPUs at these positions, or the whole machine if there are none.
/// If `until` is `None`, no return is planned.
pub(crate) fn taken_back(node: Inventory, gpus: IndexSet, until: Option<TimeMs>) -> Inventory {
    let notice = EvictionNotice { since: START, until, uid: 0, reason: String::new(), gpus };
    Inventory { taken_back: Some(Box::new(notice)), ..node }
}

/// Returns a partition that is not the default. If `nodes` is empty, it has all nodes.
pub(crate) fn partition(name: &str, nodes: &[&str]) -> Partition {
    Partition { nodes: strings(nodes), is_default: false, ..Partition::all_nodes(name) }
}

/// Returns a job with `tasks` tasks of one CPU each, and a time limit of `seconds`.
pub(crate) fn task_job(tasks: u32, seconds: u64) -> JobSpec {
    JobSpec { ntasks: Some(tasks), time_limit: Some(TimeLimit::Seconds(seconds)), ..JobSpec::default() }
}

/// Returns a job on exactly `nodes` nodes, with `tasks_per_node` tasks on each and a time limit of `seconds`.
pub(crate) fn node_job(nodes: u32, tasks_per_node: u32, seconds: u64) -> JobSpec {
    JobSpec {
        nodes_min: Some(nodes),
        nodes_max: Some(nodes),
        ntasks_per_node: Some(tasks_per_node),
        time_limit: Some(TimeLimit::Seconds(seconds)),
        ..JobSpec::default()
    }
}

pub(crate) fn as_array(spec: JobSpec, first: u32, last: u32, max_running: Option<u32>) -> JobSpec {
    JobSpec { array: Some(ArrayRequest { tasks: (first..=last).collect(), max_running }), ..spec }
}

pub(crate) fn gres_request(name: &str, kind: Option<&str>, count: u32) -> GresRequest {
    GresRequest { name: name.to_owned(), kind: kind.map(str::to_owned), count, bare: false }
}

/// Asks for `count` GPUs on each node.
pub(crate) fn with_gpus(spec: JobSpec, kind: Option<&str>, count: u32) -> JobSpec {
    JobSpec { gres: vec![gres_request("gpu", kind, count)], ..spec }
}

/// Asks for `mib` MiB of memory on each node.
pub(crate) fn with_memory(spec: JobSpec, mib: u64) -> JobSpec {
    JobSpec { memory: MemoryRequest::PerNode(MemoryMib(mib)), ..spec }
}

/// Asks for exactly `count` nodes.
pub(crate) fn with_node_count(count: u32, spec: JobSpec) -> JobSpec {
    JobSpec { nodes_min: Some(count), nodes_max: Some(count), ..spec }
}

/// Asks for these nodes by name, as `--nodelist` does.
pub(crate) fn on_nodes(spec: JobSpec, names: &[&str]) -> JobSpec {
    JobSpec { node_list: strings(names), ..spec }
}

pub(crate) fn in_partition(name: &str, spec: JobSpec) -> JobSpec {
    JobSpec { partitions: vec![name.to_owned()], ..spec }
}

pub(crate) fn in_qos(name: &str, spec: JobSpec) -> JobSpec {
    JobSpec { qos: Some(name.into()), ..spec }
}
