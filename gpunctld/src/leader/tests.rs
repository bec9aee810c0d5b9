//! Tests how the leader sends launches to a node, and how it notices a node that cannot start them.
//!
//! The tests use the real state and planner, on a cluster with one node.

use std::collections::BTreeSet;

use gpun_control::Now;
use gpun_core::{
    Attempt, Command, Digest, Entry, JobId, MemoryMib, NodeId, Outcome, RequestId, State, TimeMs,
    bounds::{ENVIRONMENT_MAX, SCRIPT_MAX},
    command::{
        Act, Blob, ENTRY_VERSION, EndKind, Identity, JobEvent, JobRef, JobReport, NodeChange, PartEndReport, Submit,
    },
    desired::{Desired, desired},
    job::Owner,
    mirror::Discard,
    node::{Inventory, Node},
    partition::Partition,
    spec::{JobSpec, MemoryRequest},
};
use gpun_proto::{
    MESSAGE_MAX_BYTES, decode,
    pb::{self, to_node},
    pieces::SyncReader,
};
use gpun_sched::{Plan, PlanLimits};

use super::{
    feed::NodeFeed,
    launch_queue::AttemptId,
    start_faults::{RETRY_S, STALL_MS, StartWatch, drain},
};

const NODE: NodeId = NodeId(1);
const START: TimeMs = TimeMs(1000);

/// Applies a command, and asserts that it is not refused.
fn apply(state: &mut State, command: Command) {
    let outcomes = state.apply(Entry { version: ENTRY_VERSION, stamp: START, commands: vec![command] }, &mut Discard);
    assert!(!matches!(outcomes[..], [Outcome::Refused(_)]), "{outcomes:?}");
}

fn submit(state: &mut State) {
    let digest = Digest([1; 32]);
    let submit = Submit {
        request: RequestId(u128::from(state.next_job().0).to_be_bytes()),
        owner: Owner::default(),
        spec: JobSpec { memory: MemoryRequest::PerNode(MemoryMib(50)), ..JobSpec::default() },
        script: digest,
        environment: digest,
        blobs: vec![Blob { digest, bytes: Vec::new() }],
        components: Vec::new(),
        submitter: None,
    };
    apply(state, Command::Submit(Box::new(submit)));
}

/// Returns a state in which the jobs 1 to `count` are placed.
fn state_with_placed_jobs(count: u32) -> State {
    let mut state = State::default();
    let partition = Partition { is_default: true, ..Partition::all_nodes("debug") };
    apply(&mut state, Command::Configure { settings: Box::default(), partitions: vec![partition] });
    let inventory = Box::new(Inventory { cpus: 100, memory: MemoryMib(10_000), ..Inventory::default() });
    apply(&mut state, Command::RegisterNode { name: "n1".to_owned(), inventory });
    for _ in 0..count {
        submit(&mut state);
    }
    let limits = PlanLimits::default();
    let mut plan = gpun_sched::plan_after(&Plan::default(), &state, START, &limits, &BTreeSet::new(), &mut |_| true);
    for command in plan.take_commands() {
        apply(&mut state, command);
    }
    state
}

fn the_node(state: &State) -> &Node {
    state.node(NODE).unwrap()
}

/// Returns a report about the first attempt of a job.
fn report(job: u32, event: JobEvent) -> JobReport {
    JobReport { job: JobId(job), attempt: Attempt(1), event }
}

fn apply_report(state: &mut State, job: u32, event: JobEvent) {
    apply(state, Command::Report { node: NODE, reports: vec![report(job, event)] });
}

/// Hands the feed the node's current document, and queues the launches of all its jobs.
fn offer_all(feed: &mut NodeFeed, state: &State) {
    let document = desired(state, NODE);
    let launches: Vec<AttemptId> = document.jobs.iter().map(|job| (job.job, job.attempt)).collect();
    feed.update(state, document, &launches);
}

/// Returns a launch of the largest size that a job can have, so that few of them fit into one round.
fn largest_launch((job, attempt): AttemptId) -> Option<pb::Launch> {
    let script = vec![0; SCRIPT_MAX + ENVIRONMENT_MAX];
    Some(pb::Launch { job_id: job.0, attempt: attempt.0, script, ..pb::Launch::default() })
}

/// Sends one round of the feed, and describes each document that the node would receive: the jobs that it names, the
/// launches that it carries, and the launches that it defers.
fn take_documents(feed: &mut NodeFeed, state: &State) -> Vec<String> {
    let launches = feed.take_launches(state, largest_launch);
    let mut reader = SyncReader::default();
    let mut lines = Vec::new();
    for message in feed.messages(launches) {
        assert!(message.encoded_len() <= MESSAGE_MAX_BYTES);
        let to_node::Message::SyncPiece(piece) = message else { panic!("{message:?}") };
        let Some(pb::PacedSync { sync: Some(sync), deferred }) = reader.push(&piece).unwrap() else { continue };
        let named: Vec<u32> = decode::<Desired>(&sync.desired).unwrap().jobs.iter().map(|job| job.job.0).collect();
        let launched: Vec<u32> = sync.launches.iter().map(|launch| launch.job_id).collect();
        lines.push(format!("names {named:?}, launches {launched:?}, defers {deferred:?}"));
    }
    lines
}

#[test]
fn launches_follow_as_the_node_begins_them_and_a_cancelled_one_never_does() {
    let mut state = state_with_placed_jobs(4);
    let mut feed = NodeFeed::new(NODE);
    offer_all(&mut feed, &state);
    assert_eq!(take_documents(&mut feed, &state), ["names [1, 2, 3, 4], launches [1, 2], defers [3, 4]"]);

    // The next round waits until the node has begun both launches.
    apply_report(&mut state, 1, JobEvent::Launched { at: START });
    assert!(take_documents(&mut feed, &state).is_empty());

    // Job 3 is cancelled before that round, so only the launch of job 4 is sent.
    apply_report(&mut state, 2, JobEvent::Launching { at: START });
    let act = Act::Cancel(JobRef { job: JobId(3), tasks: None, component: None });
    apply(&mut state, Command::Act { who: Identity::ROOT, act });
    assert_eq!(take_documents(&mut feed, &state), ["names [1, 2, 3, 4], launches [4], defers []"]);
}

#[test]
fn a_document_above_the_message_limit_arrives() {
    let porters = vec![Owner { home: "x".repeat(MESSAGE_MAX_BYTES), ..Owner::default() }];
    let mut feed = NodeFeed::new(NODE);
    feed.update(&State::default(), Desired { porters, ..Desired::default() }, &[]);
    assert_eq!(take_documents(&mut feed, &State::default()), ["names [], launches [], defers []"]);
}

/// The circumstances of a launch that does not come to a normal end.
#[derive(Debug, Clone, Copy)]
enum LaunchCase {
    /// Nothing but the node can explain the loss.
    Plain,
    /// The job has its own image, which may be to blame.
    OwnImage,
    /// The job is a plain one of a second user.
    OtherUser,
    /// The node blames the request.
    BadRequest,
    /// The prolog has failed, for which the node drains itself.
    PrologFailed,
    /// The job had started before it was lost.
    Started,
    /// The node has attached again in between, as after a reboot.
    Rebooted,
}

/// Tells the watch of a launch and of its failure. Returns the cause if the watch then considers the node faulty.
fn lose_launch(watch: &mut StartWatch, case: LaunchCase) -> Option<String> {
    let mut launch = pb::Launch { job_id: 1, attempt: 1, ..pb::Launch::default() };
    let mut ended = PartEndReport {
        at: START,
        how: EndKind::Lost,
        exit: Default::default(),
        text: Some("no runtime".to_owned()),
        usage: Default::default(),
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
    match case {
        LaunchCase::OwnImage => launch.image = Some(pb::Image::default()),
        LaunchCase::OtherUser => launch.user = Some(pb::User { uid: 7, ..pb::User::default() }),
        LaunchCase::BadRequest => ended.how = EndKind::LaunchFailed,
        LaunchCase::PrologFailed => ended.drain = Some("Prolog error".to_owned()),
        _ => {}
    }
    watch.note_sent(&launch);
    match case {
        LaunchCase::Started => assert_eq!(watch.note_report(&report(1, JobEvent::Launched { at: START })), None),
        LaunchCase::Rebooted => watch.note_new_stream(),
        _ => {}
    }
    watch.note_report(&report(1, JobEvent::Ended(ended)))
}

#[test]
fn lost_launches_count_against_a_node_unless_something_else_explains_them() {
    use LaunchCase::{BadRequest, OtherUser, OwnImage, Plain, PrologFailed, Rebooted, Started};
    let rows: [(&[LaunchCase], bool); 9] = [
        (&[Plain; 2], false),
        (&[Plain; 3], true),
        (&[Plain, Plain, Started, Plain], false),
        (&[OwnImage; 9], false),
        (&[OwnImage, OwnImage, OtherUser], true),
        (&[OwnImage, Plain, Plain, Plain], true),
        (&[BadRequest; 3], false),
        (&[PrologFailed; 3], false),
        (&[Rebooted; 3], false),
    ];
    for (cases, is_faulty) in rows {
        let mut watch = StartWatch::default();
        let cause = cases.iter().find_map(|&case| lose_launch(&mut watch, case));
        assert_eq!(cause.as_deref(), is_faulty.then_some("no runtime"), "{cases:?}");
    }
}

/// Has the watch check the node `ms` after [`START`], and applies its command. Returns the reason for which the node is
/// then drained, if it is.
fn drain_reason_at(watch: &mut StartWatch, state: &mut State, ms: u64) -> Option<String> {
    if let Some(command) = watch.check(state, the_node(state), Now { ms, wall: TimeMs(START.0 + ms) }) {
        apply(state, command);
    }
    the_node(state).drain.as_ref().map(|mark| mark.reason.clone())
}

#[test]
fn a_node_that_begins_nothing_is_drained_until_it_does() {
    let mut state = state_with_placed_jobs(2);
    let mut watch = StartWatch::default();
    submit(&mut state);
    assert_eq!(drain_reason_at(&mut watch, &mut state, 0), None);

    // The start of job 1 counts as progress. After that, job 2 waits in vain.
    apply_report(&mut state, 1, JobEvent::Launched { at: START });
    assert_eq!(drain_reason_at(&mut watch, &mut state, STALL_MS), None);
    for ms in [2 * STALL_MS, 3 * STALL_MS] {
        let reason = drain_reason_at(&mut watch, &mut state, ms).unwrap();
        assert_eq!(reason, "cannot start jobs: job 2 has not started after 120 s; see the log of its gpund");
    }

    apply_report(&mut state, 2, JobEvent::Launched { at: START });
    assert_eq!(drain_reason_at(&mut watch, &mut state, 4 * STALL_MS), None);
}

#[test]
fn a_slow_image_is_no_fault() {
    let mut state = state_with_placed_jobs(2);
    let mut watch = StartWatch::default();
    apply_report(&mut state, 1, JobEvent::Launching { at: START });
    for ms in [0, 10 * STALL_MS] {
        assert_eq!(drain_reason_at(&mut watch, &mut state, ms), None);
    }
}

#[test]
fn a_faulty_node_is_tried_again_for_a_waiting_job_and_an_operators_drain_stays() {
    let mut state = state_with_placed_jobs(0);
    let mut watch = StartWatch::default();
    let command = drain(the_node(&state), &"𝕏".repeat(2000)).unwrap();
    apply(&mut state, command);

    // The drain ends only when a job waits and the retry time has passed.
    assert!(drain_reason_at(&mut watch, &mut state, RETRY_S * 1000).is_some());
    submit(&mut state);
    assert!(drain_reason_at(&mut watch, &mut state, RETRY_S * 1000 - 1).is_some());
    assert_eq!(drain_reason_at(&mut watch, &mut state, RETRY_S * 1000), None);

    // The watch neither replaces nor ends an operator's drain.
    let act = Act::UpdateNode { name: "n1".to_owned(), change: NodeChange::Drain { reason: "fan".to_owned() } };
    apply(&mut state, Command::Act { who: Identity::ROOT, act });
    assert_eq!(drain(the_node(&state), "no runtime"), None);
    assert_eq!(drain_reason_at(&mut watch, &mut state, STALL_MS).as_deref(), Some("fan"));
}
