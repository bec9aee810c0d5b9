//! Tests accounts, users, associations and qualities of service: who may change them, which account a job is charged
//! to, and which limits refuse a job or keep it waiting.

use crate::build::*;
use gpun_core::{
    JobId, Refusal, TimeLimit,
    accounting::{
        AdminLevel, AssociationChange, Change, ExceededLimit, Limit, QosChange, QosFlag, QosListChange, Rule, Tres,
        TresClass, UsageGroup, change::AssociationKey, limit::LimitEdit, usage::requested_tres,
    },
    checkpoint::CheckpointOptions,
    command::{Act, Identity, JobChange},
    job::Owner,
    node::Inventory,
    partition::Partition,
    settings::{Enforce, Settings},
    spec::JobSpec,
};

const CAROL: Identity = Identity { uid: 1003, gid: 1003 };
const DAVE: Identity = Identity { uid: 1004, gid: 1004 };

fn add_account(name: &str, parent: Option<&str>) -> Change {
    let description = name.to_owned();
    let organization = "org".to_owned();
    Change::AddAccount { name: name.to_owned(), description, organization, parent: parent.map(Into::into) }
}

fn association(account: &str, user: Option<&str>) -> AssociationKey {
    AssociationKey { account: account.to_owned(), user: user.map(Into::into), partition: None }
}

/// Returns the changes that add a user to these accounts. The first becomes the user's default.
fn add_user(name: &str, uid: u32, accounts: &[&str]) -> Vec<Change> {
    let mut changes = vec![Change::AddUser { name: name.to_owned(), uid: Some(uid) }];
    for account in accounts {
        changes.push(Change::AddAssociation { place: association(account, Some(name)) });
    }
    changes
}

fn move_account(name: &str, parent: &str) -> Change {
    Change::ChangeAccount { name: name.into(), description: None, organization: None, parent: Some(parent.into()) }
}

fn limit_edits(limits: &[(Rule, Option<Tres>, u64)]) -> Vec<LimitEdit> {
    let mut edits = Vec::new();
    for (rule, tres, value) in limits {
        edits.push(LimitEdit { limit: Limit { rule: *rule, tres: tres.clone() }, value: Some(*value) });
    }
    edits
}

fn limit_association(account: &str, user: Option<&str>, limits: &[(Rule, Option<Tres>, u64)]) -> Change {
    let change = AssociationChange { limits: limit_edits(limits), ..AssociationChange::default() };
    Change::ChangeAssociation { place: association(account, user), change: Box::new(change) }
}

fn limit_qos(name: &str, limits: &[(Rule, Option<Tres>, u64)], flags: &[QosFlag]) -> Change {
    let change = QosChange { limits: limit_edits(limits), flags_add: flags.to_vec(), ..QosChange::default() };
    Change::ChangeQos { name: name.to_owned(), change: Box::new(change) }
}

fn change_qos_list(account: &str, user: Option<&str>, qos: QosListChange) -> Change {
    let change = AssociationChange { qos, ..AssociationChange::default() };
    Change::ChangeAssociation { place: association(account, user), change: Box::new(change) }
}

fn manage(world: &mut World, who: &Identity, changes: Vec<Change>) -> Result<u32, Refusal> {
    world.act(who, Act::Account(changes))
}

/// Returns a cluster that enforces accounts and limits.
///
/// Alice is in `lab` and in its child `optics`, and Bob is in `chem`. Everybody may use the quality of service
/// `normal`, and Alice may also use `low` in `lab`.
fn world_with_accounts() -> World {
    let mut world = World::new();
    let enforce = Enforce { associations: true, limits: true, qos: true, safe: false };
    world.configure(Settings { enforce, ..settings() }, Vec::new());
    let mut changes = vec![add_account("lab", None), add_account("optics", Some("lab")), add_account("chem", None)];
    changes.extend(add_user("alice", 1001, &["lab", "optics"]));
    changes.extend(add_user("bob", 1002, &["chem"]));
    changes.push(Change::AddQos { name: "low".into() });
    changes.push(change_qos_list(
        "lab",
        Some("alice"),
        QosListChange::Differ { add: strings(&["low"]), remove: Vec::new() },
    ));
    manage(&mut world, &ROOT, changes).unwrap();
    world
}

fn submit_as(world: &mut World, who: &Identity, user: &str, spec: JobSpec) -> Result<JobId, Refusal> {
    let mut submit = world.submission(who, spec);
    submit.owner = Owner { uid: who.uid, gid: who.gid, user: user.to_owned(), ..Owner::default() };
    world.send(submit)
}

fn charged_to(account: Option<&str>, qos: Option<&str>) -> JobSpec {
    JobSpec { account: account.map(Into::into), qos: qos.map(Into::into), ..tasks(1) }
}

#[test]
fn jobs_are_charged_where_they_say_or_by_default() {
    // Each row has a user, the requested account and quality of service, and those that the job gets.
    let rows = [
        (ALICE, "alice", None, None, Ok(("lab", "normal"))),
        (ALICE, "alice", Some("Optics"), None, Ok(("optics", "normal"))),
        (ALICE, "alice", None, Some("low"), Ok(("lab", "low"))),
        (ALICE, "alice", Some("optics"), Some("low"), Err(Refusal::Qos)),
        (ALICE, "alice", Some("chem"), None, Err(Refusal::Account)),
        (ALICE, "alice", Some("nope"), None, Err(Refusal::Account)),
        (ALICE, "alice", None, Some("nope"), Err(Refusal::Qos)),
        (BOB, "bob", None, None, Ok(("chem", "normal"))),
        (BOB, "bob", None, Some("low"), Err(Refusal::Qos)),
        (CAROL, "carol", None, None, Err(Refusal::Account)),
        (ROOT, "root", None, None, Ok(("root", "normal"))),
    ];
    for (who, user, account, qos, expected) in rows {
        let mut world = world_with_accounts();
        let actual = submit_as(&mut world, &who, user, charged_to(account, qos));
        let actual = actual.map(|job| {
            let spec = &world.job(job).spec;
            (spec.account.clone().unwrap_or_default(), spec.qos.clone().unwrap_or_default())
        });
        let expected = expected.map(|(account, qos)| (account.to_owned(), qos.to_owned()));
        assert_eq!(actual, expected, "{user} {account:?} {qos:?}");
    }
}

#[test]
fn without_accounts_nothing_is_enforced() {
    let mut world = World::new();
    let enforce = Enforce { associations: true, limits: true, qos: true, safe: false };
    world.configure(Settings { enforce, ..settings() }, Vec::new());
    let job = submit_as(&mut world, &ALICE, "alice", charged_to(Some("any"), Some("thing"))).unwrap();
    assert_eq!(world.job(job).charge, None);
}

fn low_qos_job(minutes: u64) -> JobSpec {
    JobSpec { time_limit: Some(TimeLimit::Seconds(minutes * 60)), ..charged_to(None, Some("low")) }
}

fn over_qos(rule: Rule, tres: Option<TresClass>) -> ExceededLimit {
    ExceededLimit { of_qos: true, rule, tres }
}

fn over_association(rule: Rule, tres: Option<TresClass>) -> ExceededLimit {
    ExceededLimit { of_qos: false, rule, tres }
}

#[test]
fn limits_keep_jobs_out_at_once() {
    let deny = &[QosFlag::DenyOnLimit][..];
    // Each row has a limit, a request, the number of such jobs that are already submitted, and the exceeded limit.
    type Row = (Change, JobSpec, usize, Result<(), ExceededLimit>);
    let rows: Vec<Row> = vec![
        (
            limit_association("lab", None, &[(Rule::MaxSubmit, None, 2)]),
            tasks(1),
            2,
            Err(over_association(Rule::MaxSubmit, None)),
        ),
        (
            limit_association("lab", None, &[(Rule::GrpSubmit, None, 1)]),
            tasks(1),
            1,
            Err(over_association(Rule::GrpSubmit, None)),
        ),
        (
            limit_qos("normal", &[(Rule::MaxSubmitPerUser, None, 1)], &[]),
            tasks(1),
            1,
            Err(over_qos(Rule::MaxSubmitPerUser, None)),
        ),
        (limit_qos("low", &[(Rule::MaxWallMin, None, 5)], &[]), low_qos_job(6), 0, Ok(())),
        (limit_qos("low", &[(Rule::MaxWallMin, None, 5)], deny), low_qos_job(5), 0, Ok(())),
        (
            limit_qos("low", &[(Rule::MaxWallMin, None, 5)], deny),
            low_qos_job(6),
            0,
            Err(over_qos(Rule::MaxWallMin, None)),
        ),
        (
            limit_qos("normal", &[(Rule::MaxTresPerUser, Some(Tres::Cpu), 2)], deny),
            tasks(3),
            0,
            Err(over_qos(Rule::MaxTresPerUser, Some(TresClass::Cpu))),
        ),
    ];
    for (limit, spec, earlier_jobs, expected) in rows {
        let mut world = world_with_accounts();
        manage(&mut world, &ROOT, vec![limit.clone()]).unwrap();
        for _ in 0..earlier_jobs {
            submit_as(&mut world, &ALICE, "alice", spec.clone()).unwrap();
        }
        assert_eq!(
            submit_as(&mut world, &ALICE, "alice", spec).map(|_| ()),
            expected.map_err(Refusal::Policy),
            "{limit:?}"
        );
    }
}

#[test]
fn limits_keep_jobs_waiting_until_others_end() {
    // Each limit allows one job of two tasks to run, but not two.
    let rows = [
        (limit_association("lab", None, &[(Rule::MaxJobs, None, 1)]), over_association(Rule::MaxJobs, None)),
        (limit_association("lab", None, &[(Rule::GrpJobs, None, 1)]), over_association(Rule::GrpJobs, None)),
        (
            limit_association("root", None, &[(Rule::GrpTres, Some(Tres::Cpu), 3)]),
            over_association(Rule::GrpTres, Some(TresClass::Cpu)),
        ),
        (limit_qos("normal", &[(Rule::MaxJobsPerUser, None, 1)], &[]), over_qos(Rule::MaxJobsPerUser, None)),
        (
            limit_qos("normal", &[(Rule::MaxTresPerUser, Some(Tres::Cpu), 3)], &[]),
            over_qos(Rule::MaxTresPerUser, Some(TresClass::Cpu)),
        ),
        (
            limit_qos("normal", &[(Rule::MaxTresPerAccount, Some(Tres::Memory), 3)], &[]),
            over_qos(Rule::MaxTresPerAccount, Some(TresClass::Memory)),
        ),
    ];
    for (limit, expected) in rows {
        let mut world = world_with_accounts();
        manage(&mut world, &ROOT, vec![limit.clone()]).unwrap();
        let first = submit_as(&mut world, &ALICE, "alice", tasks(2)).unwrap();
        let second = submit_as(&mut world, &ALICE, "alice", tasks(2)).unwrap();
        assert_eq!(world.state.policy_of(world.job(second), None), None, "{limit:?}");

        world.place(first, &["n1"]);
        assert_eq!(world.state.policy_of(world.job(second), None), Some(expected), "{limit:?}");
        let placement = world.placement(second, None, &["n2"]);
        assert!(matches!(world.try_place(placement), Err(Refusal::StalePlacement { .. })), "{limit:?}");

        world.act(&ROOT, Act::Cancel(one(first))).unwrap();
        assert_eq!(world.state.policy_of(world.job(second), None), None, "{limit:?}");
    }
}

#[test]
fn what_a_quality_of_service_limits_the_association_does_not() {
    let mut world = world_with_accounts();
    let on_both = vec![
        limit_association("lab", Some("alice"), &[(Rule::MaxJobs, None, 1)]),
        limit_qos("normal", &[(Rule::MaxJobsPerUser, None, 2)], &[]),
    ];
    manage(&mut world, &ROOT, on_both).unwrap();
    let jobs: Vec<_> = (0..3).map(|_| submit_as(&mut world, &ALICE, "alice", tasks(1)).unwrap()).collect();
    world.place(jobs[0], &["n1"]);
    assert_eq!(world.state.policy_of(world.job(jobs[1]), None), None);
    world.place(jobs[1], &["n1"]);
    let over = world.state.policy_of(world.job(jobs[2]), None);
    assert_eq!(over, Some(over_qos(Rule::MaxJobsPerUser, None)));
}

/// Returns the running jobs, the submitted jobs and the CPUs in use that count for an association.
fn usage_of(world: &World, account: &str, user: Option<&str>) -> (u64, u64, u64) {
    let id = world.state.book().at(&association(account, user)).unwrap().id;
    let used = world.state.used(&UsageGroup::Association(id)).cloned().unwrap_or_default();
    (used.jobs, used.submitted, used.tres(&Tres::Cpu))
}

#[test]
fn jobs_count_for_their_association_and_all_above() {
    let mut world = world_with_accounts();
    let job = submit_as(&mut world, &ALICE, "alice", charged_to(Some("optics"), None)).unwrap();
    submit_as(&mut world, &BOB, "bob", tasks(1)).unwrap();
    world.place(job, &["n1"]);
    for (account, user, expected) in [
        ("optics", Some("alice"), (1, 1, 1)),
        ("optics", None, (1, 1, 1)),
        ("lab", Some("alice"), (0, 0, 0)),
        ("lab", None, (1, 1, 1)),
        ("chem", None, (0, 1, 0)),
        ("root", None, (1, 2, 1)),
    ] {
        assert_eq!(usage_of(&world, account, user), expected, "{account} {user:?}");
    }

    // The usage of an account moves with it to a new parent.
    manage(&mut world, &ROOT, vec![move_account("optics", "chem")]).unwrap();
    assert_eq!(usage_of(&world, "lab", None), (0, 0, 0));
    assert_eq!(usage_of(&world, "chem", None), (1, 2, 1));

    // The usage of a job moves with it to a new account.
    let to_lab = JobChange { account: Some("lab".into()), ..JobChange::default() };
    let waiting = submit_as(&mut world, &ALICE, "alice", charged_to(Some("optics"), None)).unwrap();
    world.act(&ALICE, update(waiting, to_lab)).unwrap();
    assert_eq!(usage_of(&world, "lab", Some("alice")), (0, 1, 0));
}

fn in_use(what: &str) -> Result<u32, Refusal> {
    Err(Refusal::RecordInUse { what: what.to_owned() })
}

#[test]
fn contradictions_are_refused_as_a_whole() {
    let rows: Vec<(Vec<Change>, Result<u32, Refusal>)> = vec![
        (vec![add_account("lab", None)], Err(Refusal::RecordExists { what: "account lab".into() })),
        (vec![add_account("x", Some("y"))], Err(Refusal::UnknownRecord { what: "account y".into() })),
        (
            vec![add_account("new", None), add_account("lab", None)],
            Err(Refusal::RecordExists { what: "account lab".into() }),
        ),
        (vec![move_account("lab", "optics")], Err(Refusal::Invalid { what: "account optics above lab".into() })),
        (vec![move_account("root", "lab")], Err(Refusal::Invalid { what: "account lab above root".into() })),
        (
            vec![Change::RemoveAssociation { place: association("lab", Some("alice")) }],
            in_use("the default account of user alice"),
        ),
        (vec![Change::RemoveAccount { name: "lab".into() }], in_use("the default account of user alice")),
        (vec![Change::RemoveAccount { name: "root".into() }], in_use("account root")),
        (vec![Change::RemoveAssociation { place: association("optics", Some("alice")) }], Ok(1)),
        (vec![Change::RemoveUser { name: "alice".into() }, Change::RemoveAccount { name: "lab".into() }], Ok(2)),
        (vec![Change::RemoveQos { name: "low".into() }], Ok(1)),
        (
            vec![Change::RemoveQos { name: "none".into() }],
            Err(Refusal::UnknownRecord { what: "quality of service none".into() }),
        ),
        (vec![change_qos_list("lab", None, QosListChange::Exactly(strings(&["none"])))], Err(Refusal::Qos)),
    ];
    for (changes, expected) in rows {
        assert_eq!(manage(&mut world_with_accounts(), &ROOT, changes.clone()), expected, "{changes:?}");
    }

    // A user who has a job cannot be removed.
    let mut world = world_with_accounts();
    submit_as(&mut world, &BOB, "bob", tasks(1)).unwrap();
    let remove_bob = vec![Change::RemoveUser { name: "bob".into() }];
    assert_eq!(manage(&mut world, &ROOT, remove_bob), in_use("an association with jobs"));
}

fn set_admin_level(user: &str, level: AdminLevel) -> Change {
    Change::ChangeUser { name: user.into(), uid: None, default_account: None, admin: Some(level), default_wckey: None }
}

fn set_default_account(user: &str, account: &str) -> Change {
    let default_account = Some(account.into());
    Change::ChangeUser { name: user.into(), uid: None, default_account, admin: None, default_wckey: None }
}

#[test]
fn operators_change_all_and_coordinators_what_is_theirs() {
    let add_bob_to_optics = Change::AddAssociation { place: association("optics", Some("bob")) };
    let limit_alice = limit_association("lab", Some("alice"), &[(Rule::MaxJobs, None, 1)]);
    // Each row has a caller, a change, and whether it is allowed. Carol coordinates `lab`; Dave is an operator.
    let rows = [
        (ALICE, add_account("new", Some("lab")), false),
        (ALICE, limit_alice.clone(), false),
        (ALICE, set_default_account("alice", "optics"), true),
        (ALICE, set_default_account("bob", "chem"), false),
        (ALICE, set_admin_level("alice", AdminLevel::Operator), false),
        (CAROL, add_account("new", Some("lab")), true),
        (CAROL, add_account("new", Some("optics")), true),
        (CAROL, add_account("new", Some("chem")), false),
        (CAROL, add_account("new", None), false),
        (CAROL, add_bob_to_optics, true),
        (CAROL, limit_alice, true),
        (CAROL, Change::AddQos { name: "x".into() }, false),
        (CAROL, set_admin_level("alice", AdminLevel::Operator), false),
        (DAVE, add_account("new", Some("chem")), true),
        (DAVE, Change::AddQos { name: "x".into() }, true),
        (DAVE, set_admin_level("alice", AdminLevel::Operator), true),
        (DAVE, set_admin_level("dave", AdminLevel::Administrator), false),
        (OPERATOR, Change::AddQos { name: "x".into() }, true),
        (ROOT, set_admin_level("dave", AdminLevel::Administrator), true),
    ];
    for (who, what, allowed) in rows {
        let mut world = world_with_accounts();
        let mut changes = add_user("carol", 1003, &["lab"]);
        changes.push(Change::AddCoordinator { account: "lab".into(), user: "carol".into() });
        changes.extend(add_user("dave", 1004, &["chem"]));
        changes.push(set_admin_level("dave", AdminLevel::Operator));
        manage(&mut world, &ROOT, changes).unwrap();
        let actual = manage(&mut world, &who, vec![what.clone()]);
        assert_eq!(actual, if allowed { Ok(1) } else { Err(Refusal::AccessDenied) }, "{} {what:?}", who.uid);
    }

    // A user with the admin level of an operator may also act on the jobs of others.
    let mut world = world_with_accounts();
    let mut changes = add_user("dave", 1004, &["chem"]);
    changes.push(set_admin_level("dave", AdminLevel::Operator));
    manage(&mut world, &ROOT, changes).unwrap();
    let job = submit_as(&mut world, &ALICE, "alice", tasks(1)).unwrap();
    assert_eq!(world.act(&DAVE, Act::Cancel(one(job))), Ok(1));
}

fn differ(add: &[&str], remove: &[&str]) -> QosListChange {
    QosListChange::Differ { add: strings(add), remove: strings(remove) }
}

fn exactly(list: &[&str]) -> QosListChange {
    QosListChange::Exactly(strings(list))
}

#[test]
fn lists_of_qualities_of_service_follow_the_account_above() {
    // Each row has changes to the lists of associations, and the resulting list of Alice in `optics`.
    let rows = [
        (vec![], vec!["normal"]),
        (vec![("lab", None, differ(&["low"], &[]))], vec!["normal", "low"]),
        (vec![("lab", None, differ(&["low"], &[])), ("optics", Some("alice"), differ(&[], &["normal"]))], vec!["low"]),
        (vec![("optics", Some("alice"), exactly(&["low"])), ("root", None, exactly(&["normal", "low"]))], vec!["low"]),
        (vec![("optics", Some("alice"), exactly(&["low"])), ("optics", Some("alice"), exactly(&[]))], vec!["normal"]),
        (
            vec![("optics", Some("alice"), differ(&["low"], &[])), ("optics", Some("alice"), differ(&[], &["low"]))],
            vec!["normal"],
        ),
    ];
    for (changes, expected) in rows {
        let mut world = world_with_accounts();
        for (account, user, list) in &changes {
            manage(&mut world, &ROOT, vec![change_qos_list(account, *user, list.clone())]).unwrap();
        }
        let book = world.state.book();
        let ids = book.qos_of(book.at(&association("optics", Some("alice"))).unwrap());
        let actual: Vec<&str> = ids.iter().filter_map(|id| book.qos(*id)).map(|qos| qos.name.as_str()).collect();
        assert_eq!(actual, expected, "{changes:?}");
    }
}

#[test]
fn limits_count_a_gpu_once_that_several_options_request() {
    let spec = JobSpec {
        nodes_min: Some(2),
        ntasks: Some(4),
        gres: gpus(2),
        gres_total: gpus(4),
        gres_per_task: gpus(1),
        ..JobSpec::default()
    };
    let requested = requested_tres(&World::new().state, &spec);
    assert_eq!(requested.get(&Tres::Gres { name: "gpu".to_owned(), kind: None }), Some(&4));

    let without_total = JobSpec { gres_total: Vec::new(), cpus_per_gpu: Some(3), ..spec };
    assert_eq!((without_total.gpus_of_job(), without_total.cpus_of_job()), (4, 12));
}

#[test]
fn deny_on_limit_counts_the_default_time_of_the_partition() {
    let too_long = Err(Refusal::Policy(over_qos(Rule::MaxWallMin, None)));
    for (default_minutes, expected) in [(None, Ok(())), (Some(5), Ok(())), (Some(10), too_long)] {
        let mut world = world_with_accounts();
        let default_time = default_minutes.map(minutes);
        let enforce = Enforce { associations: true, limits: true, qos: true, safe: false };
        let partition = Partition { default_time, ..Partition::all_nodes("timed") };
        world.configure(Settings { enforce, ..settings() }, vec![partition]);
        let limit = limit_qos("low", &[(Rule::MaxWallMin, None, 5)], &[QosFlag::DenyOnLimit]);
        manage(&mut world, &ROOT, vec![limit]).unwrap();
        let spec = JobSpec { time_limit: None, partitions: strings(&["timed"]), ..charged_to(None, Some("low")) };
        assert_eq!(submit_as(&mut world, &ALICE, "alice", spec).map(|_| ()), expected, "{default_minutes:?}");
    }
}

#[test]
fn a_limit_for_each_job_counts_all_runs_of_its_total() {
    for rule in [(Rule::MaxWallMin, None, 10), (Rule::MaxTresMin, Some(Tres::Cpu), 10)] {
        for (total_s, is_allowed) in [(600, true), (660, false)] {
            let mut world = world_with_accounts();
            world.register("n1", Inventory { saves_trainings: true, resumes_trainings: true, ..cpus(4) });
            manage(&mut world, &ROOT, vec![limit_qos("low", std::slice::from_ref(&rule), &[])]).unwrap();
            let checkpoint = Some(CheckpointOptions { total_s, ..CheckpointOptions::default() });
            let spec = JobSpec { time_limit: Some(minutes(5)), checkpoint, ..charged_to(None, Some("low")) };
            let job = submit_as(&mut world, &ALICE, "alice", spec).unwrap();
            assert_eq!(world.state.policy_of(world.job(job), None).is_none(), is_allowed, "{rule:?} {total_s}");
        }
    }
}

#[test]
fn a_job_without_any_time_limit_gets_max_wall() {
    // The columns are the job's own limit, the partition's default and maximum, and the limit that the job gets.
    let rows = [(None, None, 60, 5), (None, None, 3, 3), (None, Some(10), 60, 10), (Some(8), None, 60, 8)];
    for (own, default, max, expected) in rows {
        let mut world = world_with_accounts();
        let enforce = Enforce { associations: true, limits: true, qos: true, safe: false };
        let default_time = default.map(minutes);
        let partition = Partition { default_time, max_time: minutes(max), ..Partition::all_nodes("timed") };
        world.configure(Settings { enforce, ..settings() }, vec![partition]);
        manage(&mut world, &ROOT, vec![limit_qos("low", &[(Rule::MaxWallMin, None, 5)], &[])]).unwrap();
        let time_limit = own.map(minutes);
        let spec = JobSpec { time_limit, partitions: strings(&["timed"]), ..charged_to(None, Some("low")) };
        let job = submit_as(&mut world, &ALICE, "alice", spec).unwrap();
        assert_eq!(world.job(job).time_limit, minutes(expected), "{own:?} {default:?} {max}");
    }
}
