//! Tests permissions: who may do which act to whose job, and what users may change in their own jobs.

use crate::build::*;
use gpun_core::{
    Digest, JobId, Refusal, State, TimeLimit,
    authz::{Audited, Call, Caller, Denial, Grant, Subject, authorize, authorize_act, is_operator, may_read_script},
    command::{Act, Identity, JobChange, NodeChange},
    depot::{PinnedImage, Workspace},
    job::{Hold, Owner},
    machine::Role,
    node::Inventory,
    partition::Partition,
    spec::JobSpec,
};

/// Returns a name, an act on job 1, and whether the act needs the job to be running.
fn acts_on_first_job() -> Vec<(&'static str, Act, bool)> {
    let job = JobId(1);
    vec![
        ("cancel", Act::Cancel(one(job)), false),
        ("signal", signal(job), true),
        ("hold", Act::Hold { jobs: one(job), as_user: false }, false),
        ("uhold", Act::Hold { jobs: one(job), as_user: true }, false),
        ("release", Act::Release(one(job)), false),
        ("requeue", Act::Requeue { jobs: one(job), hold: false }, true),
        ("update", update(job, JobChange { comment: Some("x".into()), ..JobChange::default() }), false),
    ]
}

#[test]
fn jobs_are_for_their_owner_and_for_operators() {
    for (name, act, needs_run) in acts_on_first_job() {
        for (who, allowed) in [(ALICE, true), (BOB, false), (OPERATOR, true), (ROOT, true)] {
            let mut world = World::new();
            let job = world.submit(tasks(1));
            if needs_run {
                world.place(job, &["n1"]);
            }
            let expected = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(world.act(&who, act.clone()), expected, "{name} by {}", who.uid);
        }
    }
}

#[test]
fn nodes_and_partitions_are_for_operators() {
    let acts = [
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Drain { reason: "x".into() } },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Down { reason: "x".into() } },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Idle },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Undrain },
        Act::UpdateNode { name: "n1".into(), change: NodeChange::Set(Box::default()) },
        Act::UpdatePartition { name: "batch".into(), change: Box::default() },
    ];
    for act in acts {
        for (who, allowed) in [(ALICE, false), (OPERATOR, true), (ROOT, true)] {
            let expected = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(World::new().act(&who, act.clone()), expected, "{act:?} by {}", who.uid);
        }
    }
}

#[test]
fn a_user_may_lower_but_not_raise() {
    // Each row has a change, and whether the job's owner may make it.
    let rows: [(&str, JobChange, bool); 11] = [
        ("shorter", JobChange { time_limit: Some(TimeLimit::Seconds(30)), ..JobChange::default() }, true),
        (
            "longer, up to the partition's limit",
            JobChange { time_limit: Some(TimeLimit::Seconds(600)), ..JobChange::default() },
            true,
        ),
        (
            "longer than the partition's limit",
            JobChange { time_limit: Some(TimeLimit::Seconds(601)), ..JobChange::default() },
            false,
        ),
        ("unlimited", JobChange { time_limit: Some(TimeLimit::Infinite), ..JobChange::default() }, false),
        ("a lower priority", JobChange { priority: Some(50), ..JobChange::default() }, true),
        ("a higher priority", JobChange { priority: Some(2_000), ..JobChange::default() }, false),
        ("a deadline", JobChange { deadline: Some(START.plus_s(9_000)), ..JobChange::default() }, false),
        ("nicer", JobChange { nice: Some(5), ..JobChange::default() }, true),
        ("less nice", JobChange { nice: Some(-1), ..JobChange::default() }, false),
        ("a name", JobChange { name: Some("x".into()), ..JobChange::default() }, true),
        ("fewer tasks", JobChange { ntasks: Some(1), ..JobChange::default() }, true),
    ];
    for (name, change, owner_may) in rows {
        for (who, allowed) in [(ALICE, owner_may), (OPERATOR, true), (BOB, false)] {
            let mut world = World::new();
            let limited = Partition { max_time: TimeLimit::Seconds(600), ..Partition::all_nodes("batch") };
            world.configure(settings(), vec![limited]);
            let job = world.submit(tasks(2));
            let initial_priority = JobChange { priority: Some(1_000), ..JobChange::default() };
            world.act(&OPERATOR, update(job, initial_priority)).expect("an operator may set a priority");

            let expected = if allowed { Ok(1) } else { Err(Refusal::AccessDenied) };
            assert_eq!(world.act(&who, update(job, change.clone())), expected, "{name} by {}", who.uid);
        }
    }
}

/// A submission that asks for an operator's privileges is treated as Slurm 24.11 treats it through `sbatch` and
/// `slurmrestd`.
#[test]
fn a_submission_overtakes_nobody() {
    const DEFAULT_PRIORITY: u32 = 1_000_000_000;
    let commented = JobSpec { admin_comment: Some("x".into()), ..tasks(1) };
    // Each row has a request, a user's priority and hold (or the refusal), and an operator's priority and hold.
    type Row = (JobSpec, Result<(u32, Hold), Refusal>, (u32, Hold));
    let rows: [Row; 10] = [
        (
            JobSpec { priority: Some(u32::MAX - 1), ..tasks(1) },
            Ok((DEFAULT_PRIORITY, Hold::None)),
            (u32::MAX - 1, Hold::None),
        ),
        (JobSpec { priority: Some(1), ..tasks(1) }, Ok((DEFAULT_PRIORITY, Hold::None)), (1, Hold::None)),
        (JobSpec { priority: Some(0), ..tasks(1) }, Ok((0, Hold::User)), (0, Hold::Admin)),
        (JobSpec { nice: -1, ..tasks(1) }, Err(Refusal::Nice), (DEFAULT_PRIORITY + 1, Hold::None)),
        (JobSpec { nice: -1, hold: true, ..tasks(1) }, Err(Refusal::Nice), (0, Hold::User)),
        (
            JobSpec { nice: 100, ..tasks(1) },
            Ok((DEFAULT_PRIORITY - 100, Hold::None)),
            (DEFAULT_PRIORITY - 100, Hold::None),
        ),
        (commented, Err(Refusal::AccessDenied), (DEFAULT_PRIORITY, Hold::None)),
        // Only operators may change these later, but anybody may submit with them.
        (
            JobSpec { contiguous: true, ntasks_per_node: Some(1), ..tasks(1) },
            Ok((DEFAULT_PRIORITY, Hold::None)),
            (DEFAULT_PRIORITY, Hold::None),
        ),
        (
            JobSpec { oversubscribe: Some(true), ..tasks(1) },
            Ok((DEFAULT_PRIORITY, Hold::None)),
            (DEFAULT_PRIORITY, Hold::None),
        ),
        (
            JobSpec { deadline: Some(START.plus_s(9_000)), ..tasks(1) },
            Ok((DEFAULT_PRIORITY, Hold::None)),
            (DEFAULT_PRIORITY, Hold::None),
        ),
    ];
    for (spec, by_user, by_operator) in rows {
        // The rights are those of the submitter, who is the owner unless another is named.
        for (owner, submitter, expected) in [
            (&ALICE, None, by_user.clone()),
            (&OPERATOR, None, Ok(by_operator)),
            (&ALICE, Some(ROOT.uid), Ok(by_operator)),
            (&OPERATOR, Some(BOB.uid), by_user),
        ] {
            // The request is sent alone, and then as the second component of a heterogeneous job.
            for offset in [0, 1] {
                let mut world = World::new();
                let mut submit = world.submission(owner, if offset == 0 { spec.clone() } else { tasks(1) });
                submit.components = vec![spec.clone(); offset as usize];
                submit.submitter = submitter;
                let actual = world.send(submit).map(|leader| {
                    let job = world.job(JobId(leader.0 + offset));
                    (job.priority, job.hold)
                });
                assert_eq!(actual, expected, "{spec:?} of {} by {submitter:?}, component {offset}", owner.uid);
            }
        }
    }
}

#[test]
fn a_priority_is_no_release() {
    let mut world = World::new();
    let job = world.submit(JobSpec { hold: true, ..tasks(1) });
    let change = JobChange { priority: Some(5), ..JobChange::default() };
    assert_eq!(world.act(&BOB, update(job, change.clone())), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&ALICE, update(job, change.clone())), Err(Refusal::JobHeld));
    assert_eq!(world.act(&OPERATOR, update(job, change)), Ok(1));
    assert_eq!(world.job(job).hold, Hold::None);
}

#[test]
fn the_limit_of_a_running_job_is_raised_by_operators() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    world.place(job, &["n1"]);
    let longer = JobChange { time_limit: Some(TimeLimit::Seconds(61)), ..JobChange::default() };
    assert_eq!(world.act(&ALICE, update(job, longer.clone())), Err(Refusal::AccessDenied));
    assert_eq!(world.act(&OPERATOR, update(job, longer)), Ok(1));
}

#[test]
fn only_an_operator_ends_an_operators_hold() {
    let user_hold = Act::Hold { jobs: one(JobId(1)), as_user: true };
    let plain_hold = Act::Hold { jobs: one(JobId(1)), as_user: false };
    let zero_priority = update(JobId(1), JobChange { priority: Some(0), ..JobChange::default() });
    // Each row has a series of holds with their callers, the resulting hold, and whether the owner may release it.
    let rows: Vec<(Vec<(&Identity, &Act)>, Hold, bool)> = vec![
        (vec![(&ALICE, &plain_hold)], Hold::User, true),
        (vec![(&OPERATOR, &plain_hold)], Hold::Admin, false),
        (vec![(&ROOT, &plain_hold)], Hold::Admin, false),
        (vec![(&OPERATOR, &user_hold)], Hold::User, true),
        (vec![(&OPERATOR, &plain_hold), (&ALICE, &plain_hold)], Hold::Admin, false),
        (vec![(&OPERATOR, &plain_hold), (&ALICE, &zero_priority)], Hold::Admin, false),
        (vec![(&ALICE, &plain_hold), (&OPERATOR, &plain_hold)], Hold::Admin, false),
        (vec![(&ALICE, &zero_priority)], Hold::User, true),
        (vec![(&OPERATOR, &zero_priority)], Hold::Admin, false),
    ];
    for (holds, expected, user_may_release) in rows {
        let mut world = World::new();
        let job = world.submit(tasks(1));
        for (who, act) in &holds {
            world.act(who, (*act).clone()).expect("the job can be held");
        }
        assert_eq!((world.job(job).hold, world.job(job).priority), (expected, 0), "{holds:?}");

        let released = world.act(&ALICE, Act::Release(one(job)));
        assert_eq!(released.is_ok(), user_may_release, "{holds:?}");
        world.act(&OPERATOR, Act::Release(one(job))).expect("an operator may release any hold");
        assert_eq!(world.job(job).hold, Hold::None);
        assert!(world.job(job).priority > 0);
    }
}

#[test]
fn scripts_are_read_by_those_who_may() {
    let mut world = World::new();
    let job = world.submit(tasks(1));
    for (who, may) in [(ALICE, true), (BOB, false), (OPERATOR, true), (ROOT, true)] {
        assert_eq!(may_read_script(&world.state, &who, world.job(job)), may, "{}", who.uid);
    }
}

#[test]
fn the_default_identity_has_no_privilege() {
    assert!(is_operator(&State::default(), &Identity::ROOT));
    assert!(!is_operator(&State::default(), &Identity::default()));
    assert_eq!((Owner::default().uid, Owner::default().gid), (Identity::NOBODY.uid, Identity::NOBODY.gid));
}

/// Returns a cluster with the lent machine `lab`, on which a plain and two sealed jobs of Alice run.
fn lab_with_jobs() -> (World, [JobId; 3]) {
    let mut world = World::new();
    let admit = Act::Admit { name: "lab".into(), role: Role::Provider, key: Digest([5; 32]) };
    assert_eq!(world.act(&ROOT, admit), Ok(1));
    world.register("lab", Inventory { has_depot: true, seals: true, ..cpus(8) });
    world.register("login", Inventory { has_depot: true, ..cpus(1) });

    let plain = JobSpec { name: "first".into(), time_limit: Some(TimeLimit::Seconds(600)), ..tasks(1) };
    let workspace =
        Some(Box::new(Workspace { porter: "login".into(), list: Some(digest(5)), bytes: 6, ..Workspace::default() }));
    let image = PinnedImage {
        digest: digest(4),
        bytes: 5,
        architectures: Vec::new(),
        is_sent: true,
        is_there: true,
        cuda: None,
    };
    let sealed = JobSpec {
        workspace,
        image: Some(Box::new(image)),
        container_image: Some("/image.tar".into()),
        nodes_max: Some(1),
        ..plain.clone()
    };
    let jobs = [plain, sealed.clone(), sealed].map(|spec| world.submit(spec));
    for job in jobs {
        world.place(job, &["lab"]);
    }
    (world, jobs)
}

#[test]
fn a_sealed_job_speaks_only_for_itself() {
    let (world, jobs) = lab_with_jobs();
    // A node of version 20 does not name the calling job, which then has access to all sealed jobs of its user there.
    for (job, wanted) in [(Some(jobs[1]), [false, true, false]), (None, [false, true, true])] {
        let caller = Caller::SealedJob { user: ALICE, machine: "lab".into(), job };
        for (target, is_allowed) in jobs.into_iter().zip(wanted) {
            let enter = authorize(&world.state, &caller, Call::EnterJob, Subject::Job(world.job(target)));
            assert_eq!(enter.is_ok(), is_allowed, "{job:?} enters job {target}");
            let cancel = authorize_act(&world.state, &caller, &Act::Cancel(one(target)));
            assert_eq!(cancel.is_ok(), is_allowed, "{job:?} cancels job {target}");
        }
    }
}

#[test]
fn a_lent_machine_changes_only_what_is_listed() {
    let (world, [plain, sealed, _]) = lab_with_jobs();
    let caller = Caller::LentMachine { user: ALICE, machine: "lab".into() };
    let rows = [
        (JobChange { comment: Some("x".into()), name: Some("y".into()), ..JobChange::default() }, true),
        (JobChange { time_limit: Some(TimeLimit::Seconds(300)), ..JobChange::default() }, true),
        (JobChange { time_limit: Some(TimeLimit::Seconds(601)), ..JobChange::default() }, false),
        (JobChange { nice: Some(-1), ..JobChange::default() }, false),
        (JobChange { comment: Some("x".into()), account: Some("lab".into()), ..JobChange::default() }, false),
        (JobChange { std_out: Some("../x".into()), ..JobChange::default() }, false),
    ];
    for (change, is_allowed) in rows {
        for job in [plain, sealed] {
            assert_eq!(
                authorize_act(&world.state, &caller, &update(job, change.clone())).is_ok(),
                is_allowed,
                "{change:?}"
            );
        }
    }
}

#[test]
fn a_sealed_job_keeps_the_name_in_its_paths() {
    let (mut world, [plain, sealed, _]) = lab_with_jobs();
    for name in ["../second", "../third"] {
        for job in [plain, sealed] {
            assert_eq!(
                world.act(&ALICE, update(job, JobChange { name: Some(name.into()), ..JobChange::default() })),
                Ok(1)
            );
            assert_eq!(world.job(job).spec.name, name);
        }
        assert_eq!([plain, sealed].map(|job| world.job(job).name_in_paths()), [name, "first"]);
    }
}

#[test]
fn nobody_of_a_removed_machine_may_do_anything() {
    let world = World::new();
    let callers = [
        Caller::LoginNode { user: ROOT, machine: "gone".into() },
        Caller::LentMachine { user: ROOT, machine: "gone".into() },
        Caller::SealedJob { user: ROOT, machine: "gone".into(), job: None },
        Caller::DashboardLogin { user: ROOT, lent_machine: Some("gone".into()) },
    ];
    for caller in callers {
        for call in Call::ALL {
            assert_eq!(authorize(&world.state, &caller, *call, Subject::Any), Err(Denial::RemovedMachine));
        }
    }
}

/// Returns the word for a grant in the table of `docs/operators/security.md`.
fn word_in_manual(grant: Grant) -> &'static str {
    match grant {
        Grant::No => "-",
        Grant::Yes => "yes",
        Grant::Root => "root",
        Grant::Operator => "operators",
        Grant::Own => "own",
        Grant::OwnOrOperator => "own, operators",
        Grant::OwnHere => "own, here",
        Grant::Guests => "guests",
        Grant::Itself => "itself",
        Grant::MachineRoot => "its root",
        Grant::OwnLab => "its lab",
        Grant::PlainJobHere => "with a job here",
        Grant::Ticket => "its owner",
    }
}

#[test]
fn the_manual_prints_the_table_of_rights() {
    let mut table = String::new();
    for call in Call::ALL {
        let row = call.rights();
        let cells =
            [row.user, row.token, row.login, row.lent_machine, row.lent_login, row.sealed_job, call.grant_at_desk()]
                .map(word_in_manual);
        let recorded = match call.audited() {
            Audited::Each => "each call",
            Audited::Looks => "calls",
            Audited::Others => "others' jobs",
            _ => "changes",
        };
        table += &format!("| {} | {} | {recorded} |\n", call.description(), cells.join(" | "));
    }
    let manual = include_str!("../../docs/operators/security.md");
    assert!(
        manual.contains(&format!("--- |\n{table}\n")),
        "docs/operators/security.md should have these rows:\n{table}"
    );
}
