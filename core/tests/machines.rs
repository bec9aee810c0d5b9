//! Tests the membership of machines in the cluster, with a table of callers and their requests.

use crate::build::{ALICE, ROOT, World, cpus, tasks};
use gpun_core::{
    Command, Digest, Outcome, Refusal,
    client::Client,
    command::{Act, EndKind},
    job::JobState,
    machine::{Role, is_name},
    spec::JobSpec,
};

fn join(secret: u8, name: &str, key: u8) -> Command {
    Command::Join { secret: Digest([secret; 32]), name: name.into(), key: Digest([key; 32]) }
}

#[test]
fn an_invitation_lets_one_machine_in() {
    let mut world = World::new();
    let invite = |secret| Act::Invite { secret: Digest([secret; 32]), role: Role::Provider, valid_s: 60 };
    assert_eq!(world.act(&ALICE, invite(1)), Err(Refusal::AccessDenied));
    world.act(&ROOT, invite(1)).unwrap();
    let joined = Outcome::Joined { role: Role::Provider };
    let exists = |name| Outcome::Refused(Refusal::RecordExists { what: format!("a machine named {name}") });
    let no = || Outcome::Refused(Refusal::Invitation);
    let rows = [
        (join(2, "lab", 5), no(), "another secret"),
        (join(1, "n1", 5), exists("n1"), "a node has the name"),
        (join(1, "a b", 5), Outcome::Refused(Refusal::Invalid { what: "the machine's name".into() }), "no name"),
        (join(1, "lab", 5), joined.clone(), "invited"),
        (join(1, "lab", 5), joined, "the answer was lost"),
        (join(1, "lab2", 6), no(), "it is used up"),
    ];
    for (command, want, why) in rows {
        assert_eq!(world.apply(command), want, "{why}");
    }
    let has = |world: &World, key| world.state.machines().has("lab", Role::Provider, Digest([key; 32]));
    assert!(has(&world, 5) && !has(&world, 6));
    assert!(!world.state.machines().has("lab", Role::Submit, Digest([5; 32])));

    // A machine cannot join with an expired invitation.
    world.act(&ROOT, invite(3)).unwrap();
    world.pass(60);
    assert_eq!(world.apply(join(3, "late", 7)), no());

    for (who, want) in [(&ALICE, Err(Refusal::AccessDenied)), (&ROOT, Ok(1))] {
        assert_eq!(world.act(who, Act::Dismiss { name: "lab".into() }), want);
    }
    assert!(!has(&world, 5));

    // A node goes with its machine, and comes back with another one.
    let shown = |world: &World| world.state.nodes().map(|node| node.name.clone()).collect::<Vec<_>>();
    world.act(&ROOT, Act::Admit { name: "n1".into(), role: Role::Provider, key: Digest([4; 32]) }).unwrap();
    let job = world.submit(tasks(1));
    world.place(job, &["n1"]);
    world.act(&ROOT, Act::Dismiss { name: "n1".into() }).unwrap();
    assert_eq!(shown(&world), ["n1", "n2"], "a job is still there");
    world.launch("n1", job, 1);
    world.end("n1", job, 1, EndKind::Exited, (0, 0));
    assert_eq!(shown(&world), ["n2"]);
    world.act(&ROOT, invite(6)).unwrap();
    assert_eq!(world.apply(join(6, "n1", 3)), Outcome::Joined { role: Role::Provider });
    world.register("n1", cpus(4));
    assert_eq!(shown(&world), ["n1", "n2"]);

    let admit = |key| Act::Admit { name: "lab".into(), role: Role::Provider, key: Digest([key; 32]) };
    world.act(&ROOT, admit(8)).unwrap();
    world.act(&ROOT, admit(9)).unwrap();
    assert!(!has(&world, 8) && has(&world, 9), "the last one counts");
}

#[test]
fn names_are_plain() {
    let rows = [
        ("n1", true),
        ("gpu_box-1.lab", true),
        ("", false),
        ("-x", false),
        (".x", false),
        ("a/b", false),
        ("ü", false),
    ];
    rows.iter().for_each(|(name, right)| assert_eq!(is_name(name), *right, "{name}"));
    assert!(!is_name(&"a".repeat(65)));
}

#[test]
fn a_node_on_which_the_user_is_somebody_else_gets_no_more_jobs_of_that_user() {
    let once = || JobSpec { requeue: Some(false), ..tasks(1) };
    let two = |requeue| JobSpec { nodes_min: Some(2), requeue: Some(requeue), ..tasks(2) };
    let srun = || JobSpec { client: Some(Client::Srun), ..tasks(1) };
    // n1 refuses. The job, its nodes, what n1 is → its state and its restarts.
    let rows: [(JobSpec, &[&str], Role, JobState, u32); 6] = [
        (once(), &["n1"], Role::Submit, JobState::Pending, 0),
        (two(false), &["n1", "n2"], Role::Provider, JobState::Pending, 0),
        // The script may have begun.
        (two(true), &["n2", "n1"], Role::Provider, JobState::Pending, 1),
        (two(false), &["n2", "n1"], Role::Provider, JobState::NodeFail, 0),
        (srun(), &["n1"], Role::Provider, JobState::Pending, 0),
        (srun(), &["n1"], Role::Submit, JobState::NodeFail, 0),
    ];
    for (spec, nodes, role, state, restarts) in rows {
        let mut world = World::new();
        world.act(&ROOT, Act::Admit { name: "n1".into(), role, key: Digest([4; 32]) }).unwrap();
        let job = world.submit(spec);
        world.place(job, nodes);
        world.end("n1", job, 1, EndKind::OtherUser, (0, 0));
        world.end("n2", job, 1, EndKind::Ordered, (0, 15));
        assert_eq!(
            (world.job_state(job), world.job(job).restarts, world.job(job).launch_faults),
            (state, restarts, 0),
            "{nodes:?}"
        );

        let (alices, roots) = (world.submit(tasks(1)), world.try_submit(&ROOT, tasks(1)).unwrap());
        world.try_place(world.placement(alices, None, &["n1"])).unwrap_err();
        world.place(roots, &["n1"]);
        world.register("n1", cpus(4));
        world.place(alices, &["n1"]);
    }
}

#[test]
fn an_invitation_for_a_controller_counts_once_and_leaves_no_machine_behind() {
    let mut world = World::new();
    world.act(&ROOT, Act::Invite { secret: Digest([1; 32]), role: Role::Controller, valid_s: 60 }).unwrap();
    assert_eq!(world.apply(join(1, "head2", 5)), Outcome::Joined { role: Role::Controller });
    assert_eq!(world.apply(join(1, "head2", 5)), Outcome::Refused(Refusal::Invitation));
}

#[test]
fn a_controllers_number_is_used_once() {
    let mut world = World::new();
    for (number, is_free) in [(2, true), (2, false), (5, true), (4, false), (6, true)] {
        let outcome = world.apply(Command::UseControllerNumber { number });
        assert_eq!(!matches!(outcome, Outcome::Refused(_)), is_free, "{number}");
    }
}

#[test]
fn the_leader_writes_what_all_read_and_never_less_than_before() {
    use gpun_core::version::{common, from_announced};
    // Each row has the version written so far, the versions that the members announce, and the version to write next.
    let rows: [(u16, &[u32], u16); 5] =
        [(12, &[17, 17, 0], 12), (12, &[17, 17, 17], 17), (17, &[17, 0, 0], 17), (17, &[18, 17], 17), (12, &[17], 17)];
    for (written, members, now) in rows {
        assert_eq!(common(written, members.iter().copied().map(from_announced)), now, "{written}, {members:?}");
    }
}
