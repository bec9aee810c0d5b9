//! Tests the settings that a site chooses: limits at submission, nodes that stay down, and private data.

use crate::build::*;
use gpun_core::{
    JobId, MemoryMib, Refusal, TimeLimit,
    accounting::{Change, change::AssociationKey},
    authz::{Call, Caller, Subject, Viewer, authorize},
    command::{Act, Identity, JobChange, NodeChange},
    machine::Role,
    node::Liveness,
    partition::{MemoryLimit, Partition, PartitionState},
    reservation::Reservation,
    settings::{PartitionCheck, PrivateData, Settings, StayDown},
    spec::{JobSpec, MemoryRequest},
    view::{Cause, JobView, ShareView, WhyView},
};

const CAROL: Identity = Identity { uid: 1003, gid: 1003 };

fn side_partition(name: &str) -> Partition {
    Partition { is_default: false, ..Partition::all_nodes(name) }
}

fn world_with_limits(check: Option<PartitionCheck>) -> World {
    let mut world = World::new();
    let partitions = vec![
        Partition { max_time: TimeLimit::Seconds(60), ..side_partition("short") },
        Partition { max_nodes: Some(1), ..side_partition("narrow") },
        Partition { max_mem: Some(MemoryLimit::PerNode(MemoryMib(1))), ..side_partition("lean") },
        Partition { allow_accounts: strings(&["lab"]), ..side_partition("lab") },
        Partition { allow_qos: strings(&["high"]), ..side_partition("high") },
        Partition { root_only: true, ..side_partition("root") },
        Partition { state: PartitionState::Inactive, max_nodes: Some(1), ..side_partition("off") },
        Partition { max_cpus_per_node: Some(2), ..side_partition("two") },
    ];
    world.configure(Settings { enforce_partition_limits: check, ..settings() }, partitions);
    world
}

/// Returns a request for two nodes, two minutes and 2 MiB.
fn large_job(partitions: &[&str]) -> JobSpec {
    JobSpec {
        partitions: strings(partitions),
        time_limit: Some(TimeLimit::Seconds(120)),
        nodes_min: Some(2),
        memory: MemoryRequest::PerNode(MemoryMib(2)),
        ..tasks(2)
    }
}

#[test]
fn limits_of_partitions_refuse_a_job_where_the_site_says_so() {
    // Each row has the job's partitions, and the refusals with `Any` and with `All`.
    let rows: [(&[&str], Option<Refusal>, Option<Refusal>); 10] = [
        (&[], None, None),
        (&["short"], Some(Refusal::TimeLimit), Some(Refusal::TimeLimit)),
        (&["narrow"], Some(Refusal::NodeCount), Some(Refusal::NodeCount)),
        (&["lean"], Some(Refusal::Memory), Some(Refusal::Memory)),
        (&["lab"], Some(Refusal::Account), Some(Refusal::Account)),
        (&["high"], Some(Refusal::Qos), Some(Refusal::Qos)),
        (&["short", "batch"], None, Some(Refusal::TimeLimit)),
        (&["batch", "root"], None, Some(Refusal::PartitionAccess)),
        (&["batch", "off"], None, None),
        (&["short", "narrow"], Some(Refusal::TimeLimit), Some(Refusal::TimeLimit)),
    ];
    for (partitions, with_any, with_all) in rows {
        let cases = [(None, None), (Some(PartitionCheck::Any), with_any), (Some(PartitionCheck::All), with_all)];
        for (check, expected) in cases {
            let refusal = world_with_limits(check).try_submit(&ALICE, large_job(partitions)).err();
            assert_eq!(refusal, expected, "{partitions:?} with {check:?}");
        }
    }
}

#[test]
fn a_user_cannot_move_a_job_beyond_the_limits_of_a_partition() {
    let mut world = world_with_limits(Some(PartitionCheck::Any));
    let job = world.submit(large_job(&[]));
    let change = JobChange { partitions: Some(strings(&["narrow"])), ..JobChange::default() };
    assert_eq!(world.act(&ALICE, update(job, change)), Err(Refusal::NodeCount));
}

#[test]
fn a_job_that_needs_more_cpus_of_a_node_than_its_partition_gives_is_refused() {
    let mut world = world_with_limits(None);
    for (spec, is_accepted) in [
        (tasks(4), true),
        (tasks(5), false),
        (JobSpec { cpus_per_task: Some(3), ..tasks(1) }, false),
        (JobSpec { exclusive: true, ..tasks(1) }, false),
    ] {
        let result = world.try_submit(&ALICE, JobSpec { partitions: strings(&["two"]), ..spec });
        assert_eq!(result.err(), (!is_accepted).then_some(Refusal::NodeConfigUnavailable));
    }
}

#[test]
fn a_lent_machine_that_was_switched_off_returns_unless_an_operator_has_set_it_down() {
    let mut world = World::new();
    world.configure(Settings { stay_down: Some(StayDown::All), ..settings() }, Vec::new());
    world.act(&ROOT, Act::Admit { name: "lab".into(), role: Role::Provider, key: digest(5) }).unwrap();
    world.register("lab", cpus(4));
    world.lose_node("lab");
    world.register("lab", cpus(4));
    assert!(world.node("lab").takes_jobs());
    world.set_down("lab");
    world.register("lab", cpus(4));
    assert!(!world.node("lab").takes_jobs());
}

#[test]
fn a_node_that_is_down_returns_as_the_site_says() {
    // Each row says whether a silent node returns, and whether one does that was set down.
    for (stay_down, expected) in
        [(None, [true, true]), (Some(StayDown::Marked), [true, false]), (Some(StayDown::All), [false, false])]
    {
        let mut world = World::new();
        world.configure(Settings { stay_down, ..settings() }, Vec::new());
        world.lose_node("n1");
        world.set_down("n2");
        for (name, returns) in ["n1", "n2"].into_iter().zip(expected) {
            world.register(name, cpus(4));
            assert_eq!(world.node(name).takes_jobs(), returns, "{name} with {stay_down:?}");
            assert!(!world.node(name).wants_back(), "the leader must not register it again and again");
            if !returns {
                world.update_node(name, NodeChange::Resume).unwrap();
                assert!(world.node(name).wants_back());
                world.register(name, cpus(4));
                assert_eq!(world.node(name).liveness, Liveness::Up);
            }
        }
    }
}

/// Returns a cluster in which Alice is in `lab`, and Bob and Carol are in `chem`, which Carol coordinates.
fn world_with_private(kinds: &[PrivateData]) -> World {
    let mut world = World::new();
    world.configure(Settings { private_data: kinds.to_vec(), ..settings() }, Vec::new());
    let mut changes = Vec::new();
    for name in ["lab", "chem"] {
        let name = name.to_owned();
        changes.push(Change::AddAccount { name, description: "d".into(), organization: "o".into(), parent: None });
    }
    for (uid, account) in [(ALICE.uid, "lab"), (BOB.uid, "chem"), (CAROL.uid, "chem")] {
        let user = Some(format!("u{uid}"));
        changes.push(Change::AddUser { name: format!("u{uid}"), uid: Some(uid) });
        changes
            .push(Change::AddAssociation { place: AssociationKey { account: account.into(), user, partition: None } });
    }
    changes.push(Change::AddCoordinator { account: "chem".into(), user: "u1003".into() });
    world.act(&ROOT, Act::Account(changes)).unwrap();
    world
}

/// Returns the answer of `sees` for Alice, Bob, Carol and an operator.
fn for_each_user<T>(world: &World, sees: impl Fn(Viewer<'_>, &Caller) -> T) -> [T; 4] {
    [ALICE, BOB, CAROL, OPERATOR].map(|who| {
        let caller = Caller::User(who);
        sees(Viewer::new(&world.state, &caller), &caller)
    })
}

#[test]
fn a_private_job_is_seen_by_its_user_its_coordinators_and_operators() {
    for (kinds, expected) in [(&[PrivateData::Usage], [true; 4]), (&[PrivateData::Jobs], [false, true, true, true])] {
        let mut world = world_with_private(kinds);
        let job = world.try_submit(&BOB, tasks(1)).unwrap();
        let subject = Subject::Job(world.job(job));
        let seen = for_each_user(&world, |_, caller| authorize(&world.state, caller, Call::ListJobs, subject).is_ok());
        assert_eq!(seen, expected, "{kinds:?}");
        let named = for_each_user(&world, |viewer, _| {
            let mut obstacle = gpun_core::session::Obstacle::Waiting(job);
            viewer.redact_obstacle(&mut obstacle);
            obstacle == gpun_core::session::Obstacle::Waiting(job)
        });
        assert_eq!(named, expected, "{kinds:?}");
    }
}

#[test]
fn private_usage_hides_what_another_users_job_has_used() {
    let mut world = world_with_private(&[PrivateData::Usage]);
    let job = world.try_submit(&BOB, tasks(1)).unwrap();
    assert_eq!(for_each_user(&world, |viewer, _| viewer.sees_usage_of_job(world.job(job))), [false, true, true, true]);
}

#[test]
fn an_explanation_names_no_private_job() {
    let mut world = world_with_private(&[PrivateData::Jobs]);
    let own = world.submit(tasks(1));
    let other = world.try_submit(&BOB, tasks(1)).unwrap();
    let view = JobView {
        job: world.state.job(own).unwrap().clone(),
        nodes: Vec::new(),
        reason: world.job(own).reason,
        start_estimate: None,
        planned_nodes: Vec::new(),
        partitions: Vec::new(),
        last_evaluated: None,
        memory_per_node: MemoryMib(0),
        default_memory: MemoryRequest::Default,
        nodes_needed: None,
        unavailable_nodes: Vec::new(),
    };
    let answer = WhyView {
        causes: vec![Cause::Behind { job: other }, Cause::WaitsFor { jobs: vec![other], until: None }],
        ahead_first: vec![(other, "u1002".into(), 1)],
        ..WhyView::of_history(view)
    };
    let named: [(Vec<JobId>, usize); 4] = for_each_user(&world, |viewer, _| {
        let mut answer = answer.clone();
        viewer.redact_why(&mut answer);
        let with_ids = answer.causes.iter().filter(|cause| !matches!(cause, Cause::Limit { .. })).count();
        (answer.ahead_first.iter().map(|(id, _, _)| *id).collect(), with_ids)
    });
    assert_eq!(named, [(Vec::new(), 0), (vec![other], 2), (vec![other], 2), (vec![other], 2)]);
}

/// Returns for each user the accounts, the users of the associations, and the number of users that are left.
fn names_in_book(private: PrivateData) -> [String; 4] {
    let world = world_with_private(&[private]);
    for_each_user(&world, |viewer, _| {
        let mut view = world.state.book().view("c");
        viewer.redact_book(&mut view);
        let accounts: Vec<&str> = view.accounts.iter().map(|account| account.name.as_str()).collect();
        let users: Vec<&str> = view.associations.iter().filter_map(|row| row.user.as_deref()).collect();
        format!("{}; {}; {}", accounts.join(" "), users.join(" "), view.users.len())
    })
}

#[test]
fn private_accounts_and_users_leave_the_book() {
    let all = "chem lab root; root u1001 u1002 u1003; 4";
    let chem = "chem root; root u1002 u1003; 4";
    assert_eq!(names_in_book(PrivateData::Jobs), [all; 4]);
    assert_eq!(names_in_book(PrivateData::Accounts), ["lab root; root u1001; 4", chem, chem, all]);
    assert_eq!(
        names_in_book(PrivateData::Users),
        ["chem lab root; u1001; 1", "chem lab root; u1002; 1", "chem lab root; u1002 u1003; 4", all]
    );
}

#[test]
fn private_usage_reservations_and_nodes_are_hidden() {
    let world = world_with_private(&[PrivateData::Nodes, PrivateData::Reservations, PrivateData::Usage]);
    let of_bob = ShareView { account: "chem".into(), user: Some("u1002".into()), ..ShareView::default() };
    assert_eq!(for_each_user(&world, |viewer, _| viewer.sees_share(&of_bob)), [false, true, true, true]);
    let of_chem = ShareView { account: "chem".into(), ..ShareView::default() };
    assert_eq!(for_each_user(&world, |viewer, _| viewer.sees_share(&of_chem)), [false, false, true, true]);
    let hides_usage = for_each_user(&world, |viewer, _| {
        let mut view = world.state.book().view("c");
        viewer.redact_book(&mut view);
        !view.hidden_usage.is_empty()
    });
    assert_eq!(hides_usage, [true, true, true, false]);

    let reservation = Reservation {
        name: "r".into(),
        start: START,
        end: START.plus_s(60),
        nodes: Vec::new(),
        users: strings(&["u1002"]),
        uids: vec![BOB.uid],
        accounts: strings(&["lab"]),
        partition: None,
        flags: Vec::new(),
        node_count: None,
        created: START,
    };
    assert_eq!(for_each_user(&world, |viewer, _| viewer.sees_reservation(&reservation)), [true, true, false, true]);

    assert_eq!(for_each_user(&world, |viewer, _| viewer.sees_any_node()), [false, false, false, true]);
    // A lent machine that names an operator or root gains nothing by it.
    for user in [OPERATOR, ROOT] {
        let lent = Caller::LentMachine { user, machine: "n1".into() };
        let viewer = Viewer::new(&world.state, &lent);
        assert_eq!([viewer.sees_node("n1"), viewer.sees_node("n2"), viewer.sees_share(&of_bob)], [true, false, false]);
    }
}
