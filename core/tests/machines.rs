//! Tests how machines and controllers join and leave the cluster, and which entry version a leader writes.

use crate::build::*;
use gpun_core::{
    Command, Outcome, Refusal,
    client::Client,
    command::{Act, EndKind},
    job::JobState,
    machine::{Role, is_name},
    spec::JobSpec,
};

fn join(secret: u8, name: &str, key: u8) -> Command {
    Command::Join { secret: digest(secret), name: name.into(), key: digest(key) }
}

/// Returns an invitation for a provider, which is valid for one minute.
fn invite(secret: u8) -> Act {
    Act::Invite { secret: digest(secret), role: Role::Provider, valid_s: 60 }
}

/// Returns the act that admits a provider without an invitation.
fn admit(name: &str, key: u8) -> Act {
    Act::Admit { name: name.into(), role: Role::Provider, key: digest(key) }
}

/// Returns true if the machine `lab` is a provider with this key.
fn lab_has_key(world: &World, key: u8) -> bool {
    world.state.machines().has("lab", Role::Provider, digest(key))
}

fn node_names(world: &World) -> Vec<String> {
    world.state.nodes().map(|node| node.name.clone()).collect()
}

#[test]
fn an_invitation_for_many_counts_machines_and_can_be_revoked() {
    let many = |secret, role| Act::InviteMany { secret: digest(secret), role, valid_s: 60, machines: 3 };
    let mut world = World::new();
    assert_eq!(world.act(&ALICE, many(1, Role::Apart)), Err(Refusal::AccessDenied));
    assert!(world.act(&ROOT, many(1, Role::Controller)).is_err());

    // A repeated request and a name that is taken do not count.
    world.act(&ROOT, many(1, Role::Apart)).unwrap();
    let rows = [("a", 1, true), ("a", 1, true), ("a", 2, false), ("b", 2, true), ("c", 3, true), ("d", 4, false)];
    for (name, key, joins) in rows {
        assert_eq!(world.apply(join(1, name, key)) == Outcome::Joined { role: Role::Apart }, joins, "{name} {key}");
    }

    world.act(&ROOT, many(2, Role::Apart)).unwrap();
    let revoke = |secret| world.act(&ROOT, Act::Invite { secret: digest(secret), role: Role::Apart, valid_s: 0 });
    assert_eq!([9, 2, 2].map(revoke), [Ok(0), Ok(1), Ok(0)]);
    assert!(world.state.machines().invited.is_empty());
    assert_eq!(world.apply(join(2, "d", 4)), Outcome::Refused(Refusal::Invitation));
}

#[test]
fn an_invitation_lets_one_machine_in() {
    let mut world = World::new();
    assert_eq!(world.act(&ALICE, invite(1)), Err(Refusal::AccessDenied));
    world.act(&ROOT, invite(1)).unwrap();

    // The requests are applied in this order, to the same cluster.
    let joined = Outcome::Joined { role: Role::Provider };
    let name_taken = Outcome::Refused(Refusal::RecordExists { what: "a machine named n1".into() });
    let name_invalid = Outcome::Refused(Refusal::Invalid { what: "the machine's name".into() });
    let rows = [
        (join(2, "lab", 5), Outcome::Refused(Refusal::Invitation), "the secret is wrong"),
        (join(1, "n1", 5), name_taken, "a node has the name"),
        (join(1, "a b", 5), name_invalid, "the name is invalid"),
        (join(1, "lab", 5), joined.clone(), "the machine is invited"),
        (join(1, "lab", 5), joined, "the machine retries after a lost answer"),
        (join(1, "lab2", 6), Outcome::Refused(Refusal::Invitation), "the invitation is used up"),
    ];
    for (command, expected, why) in rows {
        assert_eq!(world.apply(command), expected, "{why}");
    }
    assert!(lab_has_key(&world, 5) && !lab_has_key(&world, 6));
    assert!(!world.state.machines().has("lab", Role::Submit, digest(5)));

    // A machine cannot join with an expired invitation.
    world.act(&ROOT, invite(3)).unwrap();
    world.advance(60);
    assert_eq!(world.apply(join(3, "late", 7)), Outcome::Refused(Refusal::Invitation));

    // A plain user cannot dismiss a machine.
    for (who, expected) in [(&ALICE, Err(Refusal::AccessDenied)), (&ROOT, Ok(1))] {
        assert_eq!(world.act(who, Act::Dismiss { name: "lab".into() }), expected);
    }
    assert!(!lab_has_key(&world, 5));

    // A node is removed with its machine once its jobs have ended. Another machine may then take its name.
    world.act(&ROOT, admit("n1", 4)).unwrap();
    let job = world.submit(tasks(1));
    world.place(job, &["n1"]);
    world.act(&ROOT, Act::Dismiss { name: "n1".into() }).unwrap();
    assert_eq!(node_names(&world), ["n1", "n2"], "a job still runs on n1");
    world.launch("n1", job, 1);
    world.end("n1", job, 1, EndKind::Exited, EXIT_OK);
    assert_eq!(node_names(&world), ["n2"]);
    world.act(&ROOT, invite(6)).unwrap();
    assert_eq!(world.apply(join(6, "n1", 3)), Outcome::Joined { role: Role::Provider });
    world.register("n1", cpus(4));
    assert_eq!(node_names(&world), ["n1", "n2"]);

    // A second admission replaces the machine's key.
    world.act(&ROOT, admit("lab", 8)).unwrap();
    world.act(&ROOT, admit("lab", 9)).unwrap();
    assert!(!lab_has_key(&world, 8) && lab_has_key(&world, 9));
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
    for (name, is_valid) in rows {
        assert_eq!(is_name(name), is_valid, "{name}");
    }
    assert!(!is_name(&"a".repeat(65)));
}

#[test]
fn a_node_on_which_the_user_is_somebody_else_gets_no_more_jobs_of_that_user() {
    let no_requeue = JobSpec { requeue: Some(false), ..tasks(1) };
    let two_nodes = JobSpec { nodes_min: Some(2), requeue: Some(true), ..tasks(2) };
    let two_nodes_no_requeue = JobSpec { requeue: Some(false), ..two_nodes.clone() };
    let srun = JobSpec { client: Some(Client::Srun), ..tasks(1) };
    // n1 refuses the job. Each row has the request, its nodes, the role of n1, and the job's state and restarts.
    let rows: [(JobSpec, &[&str], Role, JobState, u32); 6] = [
        (no_requeue, &["n1"], Role::Submit, JobState::Pending, 0),
        (two_nodes_no_requeue.clone(), &["n1", "n2"], Role::Provider, JobState::Pending, 0),
        // The script is on n2, and may have started.
        (two_nodes, &["n2", "n1"], Role::Provider, JobState::Pending, 1),
        (two_nodes_no_requeue, &["n2", "n1"], Role::Provider, JobState::NodeFail, 0),
        (srun.clone(), &["n1"], Role::Provider, JobState::Pending, 0),
        (srun, &["n1"], Role::Submit, JobState::NodeFail, 0),
    ];
    for (spec, nodes, role, state, restarts) in rows {
        let mut world = World::new();
        world.act(&ROOT, Act::Admit { name: "n1".into(), role, key: digest(4) }).unwrap();
        let job = world.submit(spec);
        world.place(job, nodes);
        world.end("n1", job, 1, EndKind::OtherUser, EXIT_OK);
        world.end("n2", job, 1, EndKind::Ordered, BY_SIGTERM);
        assert_eq!(
            (world.job_state(job), world.job(job).restarts, world.job(job).launch_faults),
            (state, restarts, 0),
            "{nodes:?}"
        );

        // n1 is closed to Alice, but not to others, until it registers again.
        let job_of_alice = world.submit(tasks(1));
        let job_of_root = world.try_submit(&ROOT, tasks(1)).unwrap();
        world.try_place(world.placement(job_of_alice, None, &["n1"])).unwrap_err();
        world.place(job_of_root, &["n1"]);
        world.register("n1", cpus(4));
        world.place(job_of_alice, &["n1"]);
    }
}

#[test]
fn an_invitation_for_a_controller_counts_once_and_leaves_no_machine_behind() {
    let mut world = World::new();
    world.act(&ROOT, Act::Invite { secret: digest(1), role: Role::Controller, valid_s: 60 }).unwrap();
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
    use gpun_core::version::common;
    // Each row has the version written so far, the versions that the members announce, and the version to write next.
    let rows: [(u16, &[Option<u16>], u16); 6] = [
        (34, &[Some(35), Some(34)], 34),
        (34, &[Some(35), None], 34),
        (34, &[Some(35), Some(35)], 35),
        (35, &[Some(35), Some(33)], 35),
        (9, &[Some(35), None], 34),
        (33, &[Some(35), Some(33)], 33),
    ];
    for (written, members, next) in rows {
        assert_eq!(common(written, members.iter().copied()), next, "{written}, {members:?}");
    }
}

#[test]
fn nothing_is_written_for_a_release_before_the_last() {
    use gpun_core::version::{LAST_RELEASE, check_peer};
    let versions = [LAST_RELEASE - 1, LAST_RELEASE];
    assert_eq!(versions.map(|version| Command::Tick.lower_to(version)), [Err(Refusal::Upgrading), Ok(())]);
    assert_eq!(versions.map(|version| check_peer("node n1", version).is_ok()), [false, true]);
}
