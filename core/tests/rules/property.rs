//! After any changes by users and coordinators, no job has what its user would have been refused at submission.
//!
//! After each step, all jobs that have not ended are submitted to a second site that is still as the operator set it up, and those that
//! run are started there. That site must refuse nothing.

use gpun_core::{
    Refusal, TimeLimit,
    accounting::{Change, Rule},
    command::{Act, ENTRY_VERSION, Identity, JobChange},
    job::{ArrayRole, Job, JobState},
    spec::{ArrayRequest, JobSpec},
    version,
};
use proptest::{
    prelude::*,
    sample::{Index, select},
    strategy::ValueTree,
    test_runner::TestRunner,
};

use super::site::*;
use crate::build::*;

const ACCOUNTS: &[&str] = &["lab", "team", "other"];
const QOS: &[&str] = &["normal", "short", "single", "wide", "urgent"];
const MINUTES: &[u64] = &[5, 30, 600];

#[derive(Debug, Clone)]
enum Step {
    Submit(Identity, Box<JobSpec>),
    Coordinate(Change),
    OnJob(Index, JobStep),
}

#[derive(Debug, Clone)]
enum JobStep {
    Start,
    End,
    Cancel,
    Requeue,
    Update(Box<JobChange>),
    UpdateFirstTask(Box<JobChange>),
}

/// A kind of change, which an earlier version accepted unchecked.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    WaitingJob,
    RunningJob,
    Requeue,
    Coordinator,
}

fn submissions() -> impl Strategy<Value = Step> {
    let parts = (
        select(vec![ALICE, BOB]),
        select(ACCOUNTS),
        select(QOS),
        select(MINUTES),
        1..=2_u32,
        prop::bool::weighted(0.15),
    );
    parts.prop_map(|(user, account, qos, minutes, nodes, is_array)| {
        let array = is_array.then(|| ArrayRequest { tasks: (0..2).collect(), max_running: None });
        Step::Submit(user, Box::new(JobSpec { nodes_min: Some(nodes), array, ..request(account, qos, minutes) }))
    })
}

fn job_changes() -> impl Strategy<Value = Box<JobChange>> {
    let none = JobChange::default;
    let mut all = Vec::new();
    all.extend(ACCOUNTS.iter().map(|name| JobChange { account: Some(name.to_string()), ..none() }));
    all.extend(QOS.iter().map(|name| JobChange { qos: Some(name.to_string()), ..none() }));
    all.extend(
        MINUTES.iter().map(|minutes| JobChange { time_limit: Some(TimeLimit::Seconds(minutes * 60)), ..none() }),
    );
    all.extend(["batch", "debug", "admin"].map(|name| JobChange { partitions: Some(vec![name.into()]), ..none() }));
    all.extend([1, 2].map(|nodes| JobChange { nodes_min: Some(nodes), ..none() }));
    all.extend([1, 3, 5].map(|cpus| JobChange { cpus_per_task: Some(cpus), ..none() }));
    all.push(JobChange { nice: Some(-1), ..none() });
    all.push(JobChange { end_time: Some(START.plus_s(86_400)), ..none() });
    select(all).prop_map(Box::new)
}

fn accounting_changes() -> impl Strategy<Value = Change> {
    let mut all = vec![move_account("team", "other"), move_account("team", "root")];
    for account in ["lab", "team"] {
        for user in [None, Some(&ALICE), Some(&BOB)] {
            all.push(modify(account, user, more_qos(&["urgent"])));
            all.push(Change::AddAssociation { place: place(account, user) });
            all.push(Change::RemoveAssociation { place: place(account, user) });
            for value in [None, Some(20), Some(1000)] {
                all.extend(
                    [Rule::MaxWallMin, Rule::GrpSubmit].map(|rule| modify(account, user, set_limit(rule, value))),
                );
            }
        }
    }
    select(all)
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let job_steps = prop_oneof![
        2 => Just(JobStep::Start),
        1 => Just(JobStep::End),
        1 => Just(JobStep::Cancel),
        2 => Just(JobStep::Requeue),
        5 => job_changes().prop_map(JobStep::Update),
        1 => job_changes().prop_map(JobStep::UpdateFirstTask),
    ];
    let step = prop_oneof![
        2 => submissions(),
        1 => accounting_changes().prop_map(Step::Coordinate),
        5 => (any::<Index>(), job_steps).prop_map(|(index, step)| Step::OnJob(index, step)),
    ];
    prop::collection::vec(step, 1..100)
}

fn owner_of(job: &Job) -> Identity {
    Identity { uid: job.owner.uid, gid: job.owner.gid }
}

/// Takes a step. A change of the `unchecked` kind is applied by the rules of the earlier version.
fn take(site: &mut Site, step: Step, unchecked: Option<Kind>) -> Result<(), Refusal> {
    let (who, kind, act) = match step {
        Step::Submit(user, spec) => return site.submit(&user, *spec).map(drop),
        Step::Coordinate(change) => (ALICE, Kind::Coordinator, Act::Account(vec![change])),
        Step::OnJob(index, step) => {
            let state = site.world.state.clone();
            let job = state.jobs().nth(index.index(state.job_count().max(1))).ok_or(Refusal::UnknownJob)?;
            let kind = if job.state == JobState::Pending { Kind::WaitingJob } else { Kind::RunningJob };
            match step {
                JobStep::Start => return site.start(job.id),
                JobStep::End => {
                    site.end(job.id);
                    return Ok(());
                }
                JobStep::Cancel => (owner_of(job), kind, Act::Cancel(one(job.id))),
                JobStep::Requeue => (owner_of(job), Kind::Requeue, Act::Requeue { jobs: one(job.id), hold: false }),
                JobStep::Update(change) => (owner_of(job), kind, update(job.id, *change)),
                JobStep::UpdateFirstTask(change) => {
                    (owner_of(job), kind, Act::UpdateJob { jobs: some(job.id, &[0]), change })
                }
            }
        }
    };
    if unchecked == Some(kind) {
        site.version = version::DEPARTURES;
    }
    let result = site.act(&who, act);
    site.version = ENTRY_VERSION;
    result
}

fn submit_again(reference: &mut Site, job: &Job) -> Result<(), Refusal> {
    let array = match &job.array {
        Some(ArrayRole::Waiting { tasks }) => Some(ArrayRequest { tasks: tasks.clone(), max_running: None }),
        _ => None,
    };
    let spec = JobSpec { array, time_limit: Some(job.time_limit), ..(*job.spec).clone() };
    let copy = reference.submit(&owner_of(job), spec)?;
    if job.state == JobState::Running { reference.start(copy) } else { Ok(()) }
}

fn first_violation(steps: Vec<Step>, unchecked: Option<Kind>) -> Option<String> {
    let original = Site::new(ENTRY_VERSION);
    let mut site = original.clone();
    for (number, step) in steps.into_iter().enumerate() {
        if take(&mut site, step, unchecked).is_err() {
            continue;
        }
        let mut reference = original.clone();
        let state = &site.world.state;
        for job in state.jobs().filter(|job| !job.state.is_final()) {
            if job.association().and_then(|id| state.book().association(id)).is_none() {
                return Some(format!("after step {number}, job {} is charged to nobody", job.id));
            }
            if let Err(refusal) = submit_again(&mut reference, job) {
                return Some(format!("after step {number}, job {} would be refused: {refusal:?}", job.id));
            }
        }
    }
    None
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_job_has_what_a_submission_would_be_refused(steps in steps()) {
        prop_assert_eq!(first_violation(steps, None), None);
    }
}

#[test]
fn the_property_fails_if_one_kind_of_change_is_not_checked() {
    for kind in [Kind::WaitingJob, Kind::RunningJob, Kind::Requeue, Kind::Coordinator] {
        let mut runner = TestRunner::deterministic();
        let mut cases = std::iter::repeat_with(|| steps().new_tree(&mut runner).unwrap().current()).take(256);
        assert!(cases.any(|steps| first_violation(steps, Some(kind)).is_some()), "{kind:?}");
    }
}
