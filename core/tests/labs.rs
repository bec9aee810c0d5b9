//! Tests a lab that has brought its people to a campus.

use gpun_core::{
    Command, JobId, Outcome, Refusal,
    accounting::{Change, change::AssociationKey},
    command::{Act, EndKind, Identity, JobChange},
    desks::{Binding, DeskAccount, DeskOrigin, LabJoin, OWN_USER_IDS, SignIn},
    job::JobState,
    lending::{LendingTerms, TermsViolation},
    machine::Role,
    node::Inventory,
    people::PersonChange,
    spec::JobSpec,
};

use crate::build::{ALICE, BOB, EXIT_OK, OPERATOR, ROOT, World, cpus, digest, one, tasks, update};

const PROF: Identity = Identity { uid: 1003, gid: 1003 };

fn of_lab(lab: &str) -> Inventory {
    Inventory { lab: Some(lab.to_owned()), ..cpus(4) }
}

fn bring(world: &mut World, machine: &str, origin: u8, person: &str) -> Outcome {
    let mut join = LabJoin::new(digest(1), machine, digest(2), "vision", digest(origin));
    join.accounts.push((1000, "ubuntu".into(), person.into()));
    world.apply(Command::SignIn(Box::new(SignIn::WithLab(join))))
}

/// Returns a campus to which `ws1` has brought Anna. Alice is a member of `physics`.
fn campus() -> World {
    let mut world = World::new();
    let account = |name: &str| Change::AddAccount {
        name: name.into(),
        description: String::new(),
        organization: String::new(),
        parent: None,
    };
    let place = AssociationKey { account: "physics".into(), user: Some("u1001".into()), partition: None };
    let changes = vec![
        account("vision"),
        account("physics"),
        Change::AddUser { name: "u1001".into(), uid: Some(ALICE.uid) },
        Change::AddAssociation { place },
        Change::AddUser { name: "u1003".into(), uid: Some(PROF.uid) },
        Change::AddCoordinator { account: "vision".into(), user: "u1003".into() },
    ];
    world.act(&ROOT, Act::Account(changes)).unwrap();
    world.act(&ROOT, Act::InviteMany { secret: digest(1), role: Role::Apart, valid_s: 99, machines: 2 }).unwrap();
    assert_eq!(bring(&mut world, "ws1", 7, "anna"), Outcome::Done { count: 1 });
    world.register("ws1", of_lab("vision"));
    world
}

fn desk() -> DeskAccount {
    DeskAccount::new("ws1", 1000, "ubuntu")
}

/// Submits a job in place as the person to whom the desk's account is bound.
fn submit_at_desk(world: &mut World) -> JobId {
    try_at_desk(world).unwrap()
}

fn try_at_desk(world: &mut World) -> Result<JobId, Refusal> {
    let Binding { uid, name, .. } = world.state.binding(&desk(), world.now).unwrap().clone();
    let origin = DeskOrigin { account: desk(), ..DeskOrigin::default() };
    let mut submit =
        world.submission(&Identity { uid, gid: uid }, JobSpec { desk: Some(Box::new(origin)), ..tasks(1) });
    submit.owner.user = name;
    world.send(submit)
}

#[test]
fn equal_names_are_one_person_only_within_one_cluster_and_a_refusal_uses_no_invitation() {
    let mut world = campus();
    // The machine, its cluster, the person, and whether it joins.
    let rows =
        [("ws2", 8, "anna", false), ("ws1", 7, "eve", false), ("ws2", 7, "a@b", false), ("ws2", 7, "anna", true)];
    for (machine, origin, person, joins) in rows.into_iter().chain([("ws3", 7, "ben", false)]) {
        let before = world.state.machines().clone();
        assert_eq!(
            bring(&mut world, machine, origin, person) == Outcome::Done { count: 1 },
            joins,
            "{machine} {person}"
        );
        assert_eq!(*world.state.machines() != before, joins, "{machine} {person}");
    }
    let people: Vec<_> = world.state.bindings(world.now).map(|binding| (binding.uid, binding.name.as_str())).collect();
    assert_eq!(people, [(*OWN_USER_IDS.start(), "anna@vision"); 2]);
}

#[test]
fn a_person_of_the_lab_borrows_only_after_a_sign_in_which_keeps_her_a_member() {
    let mut world = campus();
    let brought = submit_at_desk(&mut world);
    let as_vision = JobSpec { account: Some("vision".into()), ..tasks(1) };
    assert_eq!(world.try_submit(&ALICE, as_vision.clone()), Err(Refusal::Account));

    world
        .act(&ROOT, Act::ChangePerson { uid: ALICE.uid, name: "u1001".into(), change: PersonChange::Identify })
        .unwrap();
    world.apply_ok(Command::SignIn(Box::new(SignIn::Bind(Binding::new(desk(), ALICE.uid, "u1001", None)))));
    let signed_in = submit_at_desk(&mut world);
    let elsewhere = world.submit(tasks(1));
    world.try_submit(&ALICE, as_vision).unwrap();
    for (job, is_of_lab, may_borrow) in [(brought, true, false), (signed_in, true, true), (elsewhere, false, true)] {
        let may_use = |node: Inventory| world.state.bar(&node, world.job(job), world.now).is_none();
        assert_eq!(world.state.is_of_lab(world.job(job), "vision"), is_of_lab, "{job}");
        assert_eq!([of_lab("vision"), of_lab("physics"), cpus(4)].map(may_use), [true, may_borrow, may_borrow]);
    }
}

#[test]
fn a_person_whom_the_lab_has_removed_submits_nothing() {
    let mut world = campus();
    world.act(&PROF, Act::Account(vec![Change::RemoveUser { name: "anna@vision".into() }])).unwrap();
    assert_eq!(try_at_desk(&mut world), Err(Refusal::Account));
}

#[test]
fn an_owners_accounts_admit_only_members() {
    let mut world = campus();
    let terms = LendingTerms { accounts: vec!["physics".into(), "unknown".into()], ..LendingTerms::default() };
    let node = Inventory { terms: Some(Box::new(terms)), ..cpus(4) };
    for (who, account, bar) in
        [(ALICE, "physics", None), (BOB, "physics", Some(TermsViolation::Who)), (BOB, "unknown", None)]
    {
        let job = world.try_submit(&who, JobSpec { account: Some(account.into()), ..tasks(1) }).unwrap();
        assert_eq!(world.state.bar(&node, world.job(job), world.now), bar, "{who:?} {account}");
    }
}

#[test]
fn a_coordinator_stops_and_delays_her_labs_jobs_and_does_nothing_else() {
    let rows: [(fn(JobId) -> Act, bool); 7] = [
        (|job| Act::Cancel(one(job)), true),
        (|job| Act::Hold { jobs: one(job), as_user: false }, true),
        (|job| update(job, JobChange { nice: Some(5), ..JobChange::default() }), true),
        (|job| update(job, JobChange { nice: Some(-5), ..JobChange::default() }), false),
        (|job| update(job, JobChange { nice: Some(5), std_out: Some("/x".into()), ..JobChange::default() }), false),
        (|job| Act::Requeue { jobs: one(job), hold: false }, false),
        (|job| Act::Suspend(one(job)), false),
    ];
    for (act, is_allowed) in rows {
        let mut world = campus();
        let (of_lab, other) = (submit_at_desk(&mut world), world.submit(tasks(1)));
        for (who, job) in [(PROF, other), (Identity::at_desk(PROF.uid), of_lab), (BOB, of_lab)] {
            assert_eq!(world.act(&who, act(job)), Err(Refusal::AccessDenied), "{who:?} {:?}", act(job));
        }
        assert_eq!(world.act(&PROF, act(of_lab)), if is_allowed { Ok(1) } else { Err(Refusal::AccessDenied) });
    }
}

#[test]
fn a_job_in_place_outlasts_its_nodes_silence_until_it_is_ended() {
    let returns: fn(&mut World, JobId) = |world, job| {
        world.register("ws1", of_lab("vision"));
        world.end("ws1", job, 1, EndKind::Exited, EXIT_OK);
    };
    let rows: [(fn(&mut World, JobId), JobState); 4] = [
        (returns, JobState::Completed),
        (|world, job| assert_eq!(world.act(&OPERATOR, Act::Cancel(one(job))), Ok(1)), JobState::Cancelled),
        (|world, _| assert_eq!(world.act(&ROOT, Act::Dismiss { name: "ws1".into() }), Ok(1)), JobState::Cancelled),
        (|world, _| world.set_down("ws1"), JobState::Pending),
    ];
    for (then, state) in rows {
        let mut world = campus();
        let is_awaited = |world: &World| world.state.nodes_to_hear().any(|node| node.name == "ws1");
        let job = submit_at_desk(&mut world);
        world.place(job, &["ws1"]);
        world.launch("ws1", job, 1);
        assert_eq!(gpun_core::desired::desired(&world.state, world.node_id("ws1")).jobs_in_place, [job]);
        world.lose_node("ws1");
        assert_eq!((world.job_state(job), is_awaited(&world)), (JobState::Running, false));

        then(&mut world, job);
        if is_awaited(&world) {
            world.lose_node("ws1");
        }
        assert_eq!((world.job_state(job), world.job(job).holds_resources()), (state, false));
    }
}
