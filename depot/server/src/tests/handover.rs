//! Tests which machine gets a job's tasks when the submitting one is away.

use std::{
    thread,
    time::{Duration, Instant},
};

use gpun_core::{
    Command, Digest, JobId,
    command::{Act, EndKind},
    depot::{DepotEvent, Workspace},
    handover::HandoverStep,
    machine::Role,
    spec::JobSpec,
};
use gpun_depot::{attempt::SealedAttempt, client::Depot as Client, sync_agent::PullScope};
use gpun_proto::pb::{DepotDone, DepotNothing, DepotOccasion, DepotTask, depot_ask::Ask, depot_task::What};

use super::world::{World, write};
use crate::{ClusterLink, clock_now};

const LEASE: Ask = Ask::Lease(DepotNothing {});
const LOCATION: Option<Digest> = Some(Digest([7; 32]));

/// Runs a job whose result is then in the depot.
fn run_job(world: &World, location: Option<Digest>) -> (JobId, SealedAttempt) {
    let workspace = Some(Box::new(Workspace { location, ..Workspace::default() }));
    let job = world.submit(JobSpec { workspace, ..JobSpec::default() });
    let attempt = world.start();
    write(&attempt.files.workspace, "result", "1");
    world.end(&attempt, EndKind::Exited);
    world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();
    (job, attempt)
}

fn claim(world: &World, node: &str) -> (Client, Vec<DepotTask>) {
    let mut agent = Client::connect(&world.socket()).unwrap();
    agent.ask(LEASE).unwrap();
    let tasks = agent.ask(Ask::Claim(node.to_owned())).unwrap().tasks;
    (agent, tasks)
}

fn wait_for_tasks(world: &World, node: &str) {
    while claim(world, node).1.is_empty() {
        thread::sleep(Duration::from_millis(20));
    }
}

fn step_after(world: &World, job: JobId, seconds: u64) -> Option<HandoverStep> {
    world.state().next_handover_step(&world.job(job), clock_now().plus_s(seconds))
}

/// Asks the next node, which must be `node`, and answers for it.
fn ask(world: &World, job: JobId, node: &str, problem: &str) {
    world.tell(&DepotEvent::Handover(job, step_after(world, job, 0).unwrap())).unwrap();
    assert!(matches!(step_after(world, job, 60), Some(HandoverStep::Decline(..))));
    let (mut agent, mut tasks) = claim(world, node);
    assert!(matches!(tasks[..], [DepotTask { what: Some(What::Verify(_)), .. }]), "{tasks:?}");
    agent.ask(Ask::Done(DepotDone { task: tasks.pop(), problem: problem.to_owned(), ..DepotDone::default() })).unwrap();
}

fn register_home(world: &World) {
    let inventory = Box::new((*world.state().node_named("home").unwrap().inventory).clone());
    world.apply(Command::RegisterNode { name: "home".to_owned(), inventory });
}

fn replace_home(world: &World) {
    world.act(Act::Dismiss { name: "home".to_owned() });
    world.act(Act::Admit { name: "home".to_owned(), role: Role::Submit, key: Digest([9; 32]) });
    register_home(world);
}

#[test]
fn the_next_machine_waits_for_the_lease_of_the_first_which_gets_nothing_more() {
    let (_temp, world) = World::create();
    let (job, _) = run_job(&world, LOCATION);
    let depot = world.open_depot();
    *depot.serving_since.lock() -= 2 * world.sync_lease();
    world.while_serving(&depot, None, || {
        let (mut first, tasks) = claim(&world, "home");
        assert!(!tasks.is_empty());
        let leased = Instant::now();
        first.ask(LEASE).unwrap();
        drop(first);
        world.apply(Command::NodeLost { node: world.state().node_named("home").unwrap().id });
        ask(&world, job, "lab", "");
        wait_for_tasks(&world, "lab");
        assert!(leased.elapsed() >= world.sync_lease());
    });
    register_home(&world);
    assert_eq!(world.state().ported("home", 0).count(), 0);

    let restarted = Instant::now();
    world.with_depot(|| wait_for_tasks(&world, "lab"));
    assert!(restarted.elapsed() >= world.sync_lease());
}

#[test]
fn a_new_machine_of_the_same_name_must_prove_its_folder_and_a_lent_one_is_not_asked() {
    let (_temp, world) = World::create();
    let (job, _) = run_job(&world, LOCATION);
    world.act(Act::Admit { name: "lab".to_owned(), role: Role::Apart, key: Digest([2; 32]) });
    replace_home(&world);
    assert_eq!(world.state().stranded_jobs().count(), 0);
    world.with_depot(|| ask(&world, job, "home", "another folder"));
    world.tell(&DepotEvent::Handover(job, HandoverStep::Accept("home".to_owned()))).unwrap();
    assert_eq!(world.state().stranded_jobs().count(), 1);
    assert_eq!(world.state().ported("home", 0).count(), 0);
    assert_eq!(step_after(&world, job, 0), None);
    assert_eq!(step_after(&world, job, 3600), Some(HandoverStep::Ask("home".to_owned())));
}

#[test]
fn a_job_of_an_earlier_version_is_stranded_until_its_user_pulls() {
    let (_temp, world) = World::create();
    let (job, attempt) = run_job(&world, None);
    replace_home(&world);
    assert_eq!(step_after(&world, job, 3600), None);
    assert_eq!(world.state().ported("home", 0).count(), 0);
    let why = gpun_compat::why::delivery::sentences(&world.state(), &world.job(job)).join(" ");
    assert!(why.contains("earlier version") && why.contains("`gpun workspace pull 1`"), "{why}");
    world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    assert!(world.workspace().join("result").exists() && world.job(job).is_settled());
}
