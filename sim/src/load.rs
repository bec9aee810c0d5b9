//! Generates the cluster and its load from the seed: nodes, submissions, users' requests and the behaviour of scripts.
//!
//! The fields of a struct literal are evaluated in the order in which they are written, so that order is the order of
//! the random draws.

use gpun_core::{
    Digest, JobId, MemoryMib, NodeId, RequestId, TimeLimit,
    accounting::{AssociationChange, Change, Limit, PreemptMode, Rule, Tres, change::AssociationKey, limit::LimitEdit},
    checkpoint::CheckpointOptions,
    client::Client,
    command::{Act, Blob, Identity, JobChange, JobRef, NodeChange, Submit},
    dependency::{Condition, Dependency, DependencyKind},
    depot::{DataAccess, DataFolder, PinnedImage, Workspace},
    job::{Owner, SignalScope},
    mail::{self, MailEvent},
    node::{GresInventory, Inventory},
    partition::Partition,
    preempt::{PreemptRules, PreemptType},
    prefetch::AHEAD_BYTES_MIN,
    priority::Weights,
    reservation::{Reservation, ReservationFlag},
    settings::{Enforce, Settings},
    spec::{ArrayRequest, GresRequest, JobSpec, MemoryRequest},
    step::{NewStep, StepSpec},
};
use gpun_node::agent::Key;

use crate::{START, dice::Dice, message::Ms};

/// The identity that is allowed to do everything.
pub const ROOT: Identity = Identity { uid: 0, gid: 0 };

/// Returns settings with short timeouts, so that much happens in a short run.
pub fn settings(dice: &mut Dice) -> Settings {
    let modes =
        [PreemptMode::Off, PreemptMode::Cancel, PreemptMode::Requeue, PreemptMode::Suspend, PreemptMode::Checkpoint];
    Settings {
        mail: dice.percent(80),
        first_job_id: 1,
        min_job_age_s: dice.choose(&[30, 300]).unwrap_or(300),
        kill_wait_s: dice.range(2, 20),
        node_down_s: 60,
        def_mem_per_cpu: Some(MemoryMib(100)),
        request_memory_s: 3600,
        launch_faults_max: 5,
        preempt: dice.choose(&modes).map(|mode| PreemptRules { by: PreemptType::Partition, mode, exempt_s: 0 }),
        ..Settings::default()
    }
}

/// The account of all jobs in a world that has a budget.
pub(crate) const LAB: &str = "lab";

/// The budget of [`LAB`] until the faults end. The jobs of most worlds want more.
pub(crate) const BUDGET_CPU_MINUTES: u64 = 10;

pub(crate) fn has_budget(seed: u64) -> bool {
    seed.is_multiple_of(5)
}

/// Makes the budget hold, without decay. Every other world with a budget has `safe`.
pub(crate) fn enforce_budget(settings: &mut Settings, seed: u64) {
    settings.enforce = Enforce { associations: true, limits: true, qos: false, safe: seed.is_multiple_of(2) };
    settings.priority = Some(Box::new(Weights { half_life_s: 0, ..Weights::default() }));
}

/// Returns the request that creates [`LAB`] with its users and its budget.
pub(crate) fn create_lab() -> Act {
    let changes =
        [vec![Change::Found], add_account(LAB, &[1000, 1001, 1002]), vec![set_budget(Some(BUDGET_CPU_MINUTES))]];
    Act::Account(changes.concat())
}

pub(crate) fn add_account(name: &str, uids: &[u32]) -> Vec<Change> {
    let mut changes = vec![Change::AddAccount {
        name: name.into(),
        description: String::new(),
        organization: String::new(),
        parent: None,
    }];
    for &uid in uids {
        changes.push(Change::AddUser { name: format!("u{uid}"), uid: Some(uid) });
        let place = AssociationKey { account: name.into(), user: Some(format!("u{uid}")), partition: None };
        changes.push(Change::AddAssociation { place });
    }
    changes
}

pub(crate) fn set_budget(cpu_minutes: Option<u64>) -> Change {
    let limit = Limit { rule: Rule::GrpTresMin, tres: Some(Tres::Cpu) };
    let limits = vec![LimitEdit { limit, value: cpu_minutes }];
    Change::ChangeAssociation {
        place: AssociationKey { account: LAB.into(), user: None, partition: None },
        change: Box::new(AssociationChange { limits, ..AssociationChange::default() }),
    }
}

/// Returns two partitions: `batch` has all nodes, and `side` has the first half, sometimes in a higher priority tier.
pub fn partitions(nodes: usize, seed: u64) -> Vec<Partition> {
    let mut dice = Dice::new(seed);
    let side = Partition {
        is_default: false,
        nodes: (0..nodes.div_ceil(2)).map(node_name).collect(),
        priority_tier: dice.percent(60).then_some(2),
        ..Partition::all_nodes("side")
    };
    vec![Partition { grace_s: dice.percent(50).then_some(10), ..Partition::all_nodes("batch") }, side]
}

/// Returns the name of the node with index `at`.
pub fn node_name(at: usize) -> String {
    format!("n{}", at + 1)
}

/// Returns a random inventory of 2 to 8 CPUs and at most 2 GPUs.
pub fn inventory(dice: &mut Dice) -> Inventory {
    let cpus = dice.range(2, 8) as u32;
    let gpu = GresInventory { name: "gpu".into(), kind: None, count: dice.range(0, 2) as u32, files: Vec::new() };
    Inventory {
        cpus,
        memory: MemoryMib(1000),
        gres: vec![gpu],
        weight: dice.range(0, 1) as u32,
        has_depot: true,
        seals: true,
        fetches_ahead: true,
        expects_jobs: true,
        fetches_saves: true,
        runs_projects: true,
        saves_trainings: true,
        resumes_trainings: true,
        ..Inventory::default()
    }
}

/// Makes the job a sealed one, with a probability of 60%, if it has one node and no client.
pub fn seal(spec: &mut JobSpec, dice: &mut Dice) {
    if spec.nodes_max.is_none() && spec.client.is_none() && dice.percent(60) {
        let digest = Digest([1; 32]);
        let bytes = AHEAD_BYTES_MIN;
        let image = PinnedImage { digest, bytes, architectures: Vec::new(), is_sent: true, is_there: true, cuda: None };
        let workspace = Workspace { porter: node_name(0), list: Some(digest), bytes: 1, ..Workspace::default() };
        (spec.nodes_max, spec.container_image) = (Some(1), Some("/image".into()));
        (spec.image, spec.workspace) = (Some(Box::new(image)), Some(Box::new(workspace)));
    }
}

/// Gives a sealed job one of three data folders, which is large enough to be fetched ahead. `number` is the index of
/// its submission.
pub(crate) fn add_data(spec: &mut JobSpec, number: u64) {
    if let Some(workspace) = &mut spec.workspace {
        let list = Digest([2 + (number % 3) as u8; 32]);
        let folder = DataFolder { path: "/data".into(), list, bytes: AHEAD_BYTES_MIN, access: DataAccess::ReadOnly };
        workspace.folders.push(folder);
    }
}

/// Adds `--checkpoint=training` to every other job that may have it, in every sixth world. Some get `best` or a
/// total too. `number` is the index of its submission.
pub(crate) fn add_training(spec: &mut JobSpec, seed: u64, number: u64) {
    if seed % 6 == 5 && number.is_multiple_of(2) && spec.client.is_none() && spec.requeue.is_none() {
        let options = spec.checkpoint.get_or_insert_default();
        options.training = true;
        options.best = number.is_multiple_of(4);
        if number.is_multiple_of(6) {
            options.total_s = 600;
        }
    }
}

/// Returns a random submission by one of three users, for a cluster of `nodes` nodes.
///
/// `number` is the submission's index, which bounds the job ids that it may depend on.
pub fn submission(request: RequestId, nodes: usize, number: u32, dice: &mut Dice) -> Submit {
    let uid = 1000 + dice.range(0, 2) as u32;
    let script = blob(dice.range(1, 9));
    let environment = blob(u64::from(uid));
    Submit {
        request,
        owner: Owner { uid, gid: uid, user: format!("u{uid}"), ..Owner::default() },
        spec: spec(nodes, number, dice),
        script: script.digest,
        environment: environment.digest,
        blobs: vec![script, environment],
        components: Vec::new(),
        submitter: None,
    }
}

/// Returns a tiny blob. Equal numbers produce equal blobs, so that jobs share them.
fn blob(number: u64) -> Blob {
    let mut digest = [0; 32];
    digest[0] = number as u8;
    Blob { digest: Digest(digest), bytes: vec![number as u8; 4] }
}

fn spec(nodes: usize, number: u32, dice: &mut Dice) -> JobSpec {
    let node_count = (nodes >= 2 && dice.percent(35)).then(|| dice.range(2, nodes.min(3) as u64) as u32);
    let array = dice.percent(20).then(|| ArrayRequest {
        tasks: (0..dice.range(1, 8) as u32).collect(),
        max_running: dice.percent(40).then(|| dice.range(1, 3) as u32),
    });
    let client_kind = dice.choose(&[Client::Srun, Client::Salloc]);
    let client = if array.is_none() && dice.percent(20) { client_kind } else { None };
    let gpu = GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false };
    JobSpec {
        name: "sim".into(),
        partitions: dice
            .choose(&[vec![], vec!["side"], vec!["side", "batch"]].each_ref())
            .map_or(Vec::new(), to_strings),
        time_limit: dice.choose(&[30, 60, 120, 300]).map(TimeLimit::Seconds),
        nodes_min: node_count,
        nodes_max: node_count,
        no_kill: dice.percent(20).then_some(true),
        ntasks: Some(node_count.unwrap_or_else(|| dice.range(1, 2) as u32)),
        memory: if dice.percent(20) {
            MemoryRequest::PerNode(MemoryMib(dice.range(0, 600)))
        } else {
            MemoryRequest::Default
        },
        gres: if dice.percent(15) { vec![gpu] } else { Vec::new() },
        exclusive: dice.percent(10),
        requeue: dice.percent(20).then_some(false),
        begin: dice.percent(15).then(|| START.plus_s(dice.range(0, 900))),
        hold: dice.percent(5),
        priority: dice.percent(30).then(|| dice.range(1, 5) as u32),
        array,
        reservation: dice.percent(8).then(|| format!("r{}", dice.range(1, 3))),
        dependency: dice.percent(20).then(|| dependency(number, dice)),
        kill_on_invalid_dep: dice.percent(20).then_some(true),
        client,
        prefer_home: dice.percent(50),
        mail: dice.percent(30).then(|| mail::MailOptions {
            on: vec![MailEvent::Begin, MailEvent::End, MailEvent::Requeue, MailEvent::Time50, MailEvent::Time90],
            each_task: dice.percent(50),
            to: None,
            is_off: false,
        }),
        checkpoint: dice.percent(30).then(|| CheckpointOptions {
            every_s: dice.range(10, 90),
            by_itself: dice.percent(20),
            ..CheckpointOptions::default()
        }),
        ..JobSpec::default()
    }
}

/// Returns a dependency on jobs that may or may not exist.
fn dependency(number: u32, dice: &mut Dice) -> Dependency {
    let count = dice.range(1, 2);
    let conditions = (0..count).map(|_| dependency_condition(number, dice)).collect();
    Dependency { conditions, any: dice.percent(30) }
}

fn dependency_condition(number: u32, dice: &mut Dice) -> Condition {
    let kinds = [
        DependencyKind::After,
        DependencyKind::AfterAny,
        DependencyKind::AfterOk,
        DependencyKind::AfterNotOk,
        DependencyKind::Singleton,
    ];
    let kind = dice.choose(&kinds).unwrap_or(DependencyKind::AfterAny);
    let job = if kind == DependencyKind::Singleton { 0 } else { dice.range(1, u64::from(number) + 1) as u32 };
    Condition::new(kind, JobId(job))
}

fn to_strings(names: &Vec<&str>) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns a random request and its sender. The job ids go up to `newest`, and the request may well be refused.
pub(crate) fn user_request(newest: u32, nodes: usize, dice: &mut Dice) -> (Identity, Act) {
    let who = if dice.percent(40) { ROOT } else { Identity { uid: 1000 + dice.range(0, 2) as u32, gid: 1000 } };
    let job = JobId(dice.range(1, u64::from(newest.max(1))) as u32);
    let tasks = dice.percent(20).then(|| (0..dice.range(1, 4) as u32).collect());
    let jobs = JobRef { job, tasks, component: None };
    let act = match dice.range(0, 17) {
        0..=3 => Act::Cancel(jobs),
        4..=5 => Act::Hold { jobs, as_user: dice.percent(50) },
        6..=8 => Act::Release(jobs),
        9..=11 => Act::Requeue { jobs, hold: dice.percent(30) },
        12 => Act::Signal { jobs, signal: 10, scope: SignalScope::Batch },
        13 => {
            let change = JobChange {
                time_limit: dice.choose(&[None, Some(TimeLimit::Seconds(20))]).flatten(),
                nice: dice.percent(30).then_some(3),
                ntasks: dice.percent(30).then_some(1),
                // A running job releases its other nodes.
                nodes_min: dice.percent(40).then_some(1),
                ..JobChange::default()
            };
            Act::UpdateJob { jobs, change: Box::new(change) }
        }
        14..=15 => reservation(nodes, dice),
        _ => {
            let name = node_name(dice.range(0, nodes as u64 - 1) as usize);
            let change = match dice.range(0, 3) {
                0 => NodeChange::Drain { reason: "sim".into() },
                1 => NodeChange::Down { reason: "sim".into() },
                _ => NodeChange::Resume,
            };
            Act::UpdateNode { name, change }
        }
    };
    (who, act)
}

/// Returns a request to reserve one node for one user, or to delete a reservation.
fn reservation(nodes: usize, dice: &mut Dice) -> Act {
    let name = format!("r{}", dice.range(1, 3));
    if dice.percent(30) {
        return Act::DeleteReservation { name };
    }
    let start = START.plus_s(dice.range(0, 900));
    let flags = [ReservationFlag::Maint, ReservationFlag::IgnoreJobs, ReservationFlag::Flex, ReservationFlag::Overlap];
    Act::CreateReservation(Box::new(Reservation {
        name,
        start,
        end: start.plus_s(dice.range(10, 600)),
        nodes: vec![node_name(dice.range(0, nodes as u64 - 1) as usize)],
        users: vec!["u".into()],
        uids: vec![1000 + dice.range(0, 2) as u32],
        flags: if dice.percent(50) { dice.choose(&flags).into_iter().collect() } else { Vec::new() },
        ..Reservation::default()
    }))
}

/// Returns a step for a random job, which may not be running or may have too few CPUs.
pub fn step(number: u64, newest: u32, dice: &mut Dice) -> NewStep {
    let mut id = [0xff; 16];
    id[8..].copy_from_slice(&number.to_be_bytes());
    let spec = StepSpec {
        name: "step".into(),
        ntasks: dice.choose(&[None, Some(1), Some(2), Some(3)]).flatten(),
        nodes: dice.percent(20).then_some(1),
        exact: dice.percent(50),
        overlap: dice.percent(30),
        overcommit: dice.percent(20),
        ..StepSpec::default()
    };
    let job = JobId(dice.range(1, u64::from(newest.max(1))) as u32);
    NewStep { job, request: RequestId(id), spec, token: Digest([7; 32]) }
}

/// Returns how long a step runs on a node.
pub(crate) fn step_runs(seed: u64, key: Key, step: u32) -> Ms {
    let mut dice = Dice::new(seed ^ (u64::from(key.job.0) << 32) ^ (u64::from(key.attempt.0) << 16) ^ u64::from(step));
    dice.choose(&[0, 100, 3_000, 30_000]).unwrap_or(0) + dice.range(0, 3_000)
}

/// Returns how long the client of an allocation lives, and whether it then finishes the job instead of dying.
pub fn client(seed: u64, job: JobId) -> (Ms, bool) {
    let mut dice = Dice::new(seed ^ (u64::from(job.0) << 24) ^ 0xc11e);
    (dice.choose(&[500, 20_000, 120_000]).unwrap_or(500) + dice.range(0, 10_000), dice.percent(60))
}

/// The behaviour of a simulated script: how long it runs, how it ends, and how it reacts to SIGTERM.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    /// The delay between the launch and the script's start.
    pub start: Ms,
    /// How long the script runs if nothing stops it.
    pub runs: Ms,
    /// Exit code and signal.
    pub exit: (u8, u8),
    /// How long the script takes to exit after SIGTERM. `None` means that it ignores the signal.
    pub after_term: Option<Ms>,
    /// Whether the launch fails, as it does when the image is missing.
    pub broken: bool,
    /// Whether the supervisor dies before the script starts.
    pub lost: bool,
    /// Whether the node lacks something for the start, and turns the job away for now.
    pub short: bool,
    /// Whether this represents a container without a script, which is held until it is ordered to end.
    pub held: bool,
}

/// Returns the script of an attempt. The same arguments always produce the same script.
pub fn script(seed: u64, job: u32, task: u32, attempt: u32) -> Script {
    let mut dice = Dice::new(seed ^ (u64::from(job) << 40) ^ (u64::from(task) << 20) ^ u64::from(attempt));
    let slowest = dice.choose(&[800, 800, 5_000]).unwrap_or(800);
    Script {
        start: dice.range(10, slowest),
        runs: dice.choose(&[0, 500, 5_000, 20_000, 60_000, 400_000]).unwrap_or(0) + dice.range(0, 2_000),
        exit: dice.choose(&[(0, 0), (0, 0), (0, 0), (1, 0), (0, 11)]).unwrap_or((0, 0)),
        after_term: (!dice.percent(20)).then(|| dice.range(1, 3_000)),
        broken: dice.percent(2),
        lost: dice.percent(4),
        short: dice.percent(4),
        held: false,
    }
}

/// Returns the placeholder for a container that `node` holds without running the attempt's script.
pub fn held(seed: u64, key: Key, node: NodeId) -> Script {
    let base = script(seed ^ (u64::from(node.0) << 60), key.job.0, 0, key.attempt.0);
    // The run time is endless in effect, but a start time can still be added to it without an overflow.
    Script { runs: Ms::MAX / 2, exit: (0, 0), after_term: Some(base.start), held: true, ..base }
}
