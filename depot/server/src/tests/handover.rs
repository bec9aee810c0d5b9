//! Tests which machine gets a job's tasks when the submitting one is away.

use std::{
    fs, thread,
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
use gpun_depot::{
    attempt::SealedAttempt,
    client::Depot as Client,
    location,
    sync_agent::{PullScope, SyncAgent},
};
use gpun_proto::pb::{DepotDone, DepotNothing, DepotOccasion, DepotTask, depot_ask::Ask, depot_task::What};

use super::{
    cases::print_and_deliver,
    world::{World, write},
};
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

/// Checks the folder and pulls on the machine of `node`. Returns all that the user is told.
fn pull_on(world: &World, job: JobId, node: &str) -> String {
    world.with_depot(|| {
        let mut agent = SyncAgent::connect(&world.socket(), None).unwrap();
        agent.check_folder(&world.job(job), &[node.to_owned()]).unwrap();
        let report = agent.pull(job.0, PullScope::Results, &mut |_| {}).unwrap();
        [report.notes, report.status.unwrap().lines].concat().join("\n")
    })
}

#[test]
fn a_pull_replaces_a_file_only_on_the_jobs_machine_or_in_a_proven_folder() {
    for (node, is_proven, expected) in [("home", false, "1"), ("lab", true, "1"), ("lab", false, "mine")] {
        let (_temp, world) = World::create();
        write(&world.workspace(), "result", "mine");
        let paths = [world.workspace(), world.path("home/out")].map(|path| path.display().to_string());
        let (job, _) = run_job(&world, if is_proven { location::identify(&paths).ok() } else { LOCATION });
        let said = pull_on(&world, job, node);
        assert_eq!(fs::read_to_string(world.workspace().join("result")).unwrap(), expected, "{node}: {said}");
    }
}

#[test]
fn another_folder_gets_all_that_the_depot_has_and_loses_nothing() {
    let long = "x".repeat(256 << 10);
    // The output that went to the lost machine, the file on the next one → that file after the pull.
    let rows = [("one ", "", "one two"), ("one ", "on", "one two"), ("", "mine ", "mine two"), (&long, "", "two")];
    for (early, found, expected) in rows {
        let (_temp, world) = World::create();
        let home = world.workspace();
        write(&home, "log", "0");
        write(&home, "del", "sent");
        let job = world.submit(JobSpec::default());
        let attempt = world.start();
        if !early.is_empty() {
            print_and_deliver(&world, &attempt, early);
        }
        write(&attempt.files.workspace, "early", "job");
        world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
        world.apply(Command::NodeLost { node: world.state().node_named("home").unwrap().id });
        fs::write(&attempt.files.streams[0], format!("{early}two")).unwrap();
        write(&attempt.files.workspace, "log", "01");
        write(&attempt.files.workspace, "res", "job");
        fs::remove_file(attempt.files.workspace.join("del")).unwrap();
        world.end(&attempt, EndKind::Exited);
        world.with_depot(|| attempt.deposit(DepotOccasion::Ended)).unwrap();

        fs::remove_file(home.join("log")).unwrap();
        write(&home, "res", "mine");
        write(&home, "early", "mine");
        write(&world.path("home"), "out", found);
        let said = pull_on(&world, job, "lab");
        let output = world.output();
        assert_eq!(output.split("gpun: ").next(), Some(expected));
        for text in [&said, &output] {
            assert_eq!(text.contains("went to home"), early == long, "{text}");
            assert!(!text.contains("meantime") && !text.contains("truncated"), "{text}");
        }
        let files = ["log", "del", "res", "res.job-1", "early", "early.job-1"];
        let contents = files.map(|name| fs::read_to_string(home.join(name)).unwrap());
        assert_eq!(contents, ["01", "sent", "mine", "job", "mine", "job"]);
        pull_on(&world, job, "lab");
        assert!(world.output() == output && world.job(job).is_settled());
    }
}
